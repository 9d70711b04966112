"""The routes that take, read, export and import points."""

from __future__ import annotations

from functools import partial

from formation.api.backups import GET_POINT_ROOT, IMPORT_POINT
from formation.backup.archive import MEDIA_TYPE
from formation.node.backups.access import is_read_permitted
from formation.node.backups.create import PointRequests
from formation.node.backups.export import PointExports
from formation.node.backups.imports import PointImports
from formation.node.backups.targets.api import TargetApi
from formation.node.backups.targets.restore_api import RestoreApi
from formation.node.backups.targets.service import BackupTargets
from formation.node.http.route import ApiRoute, job_route, json_route
from formation.node.queries.node import NodeQueries
from formation.node.submit import IntentSubmitter
from formation.pack.service import PackService


def serve_backups(reads: NodeQueries) -> None:
    """Serve the requests that other nodes make for an owner."""
    PointRequests(reads).serve()
    reads.vmm.copies.transfer.allow_readers(partial(is_read_permitted, reads))


def backup_routes(
    reads: NodeQueries, pack: PackService, submitter: IntentSubmitter, targets: BackupTargets
) -> tuple[ApiRoute, ...]:
    """Return the HTTP routes. Each needs a permit of the owner."""
    exports, imports = PointExports(reads, pack), PointImports(reads, pack, submitter)
    export_path = "/v1/backups/{id}/points/{number}/export"
    return (
        *PointRequests(reads).routes(),
        json_route(GET_POINT_ROOT, exports.get_point_root, into_guest=True),
        ApiRoute("GET", export_path, exports.get_point_export, query=("no_image",), answer=MEDIA_TYPE, into_guest=True),
        job_route(IMPORT_POINT, imports.post_import, takes_stream=True, body=MEDIA_TYPE),
        *TargetApi(reads, targets).routes(),
        *RestoreApi(reads, pack, imports, targets).routes(),
    )

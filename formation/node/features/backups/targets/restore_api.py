"""The routes that read and fetch the backups at a target. Only a node's admins may give it a location."""

from __future__ import annotations

from contextlib import AsyncExitStack, closing, suppress

import trio

from formation.api.backups import (
    BackupProgress,
)
from formation.api.restores import (
    FETCH_APP_BACKUP,
    GET_BACKUP_TRANSFER,
    READ_APP_BACKUP,
    DataProgress,
    FetchBackupLine,
    ReadBackupLine,
    ShownTransfer,
)
from formation.backup.target.location import Access
from formation.backup.target.repository import broken_records, list_backups, read_record
from formation.backup.target.restore_messages import FetchBackup, ReadTarget, backup_name
from formation.core.errors import FormationError
from formation.core.units import MIB
from formation.node.features.backups.points.imports import PointImports
from formation.node.features.backups.targets.browse_api import BrowseApi
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.download import Download
from formation.node.features.backups.targets.jobs import permitted_account, pieces, target_job
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.http.route import ApiRoute, Job, RouteRequest, SendLine, check_admin, job_route, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.vmm.copies.service import Copies
from formation.vmm.disks.sets import DiskSets

# The keyrings and image files of the largest app.
FETCH_SIZE_MAX_BYTES = 4 * MIB
# About 1,500 typical records. A client requests further ones singly.
RECORDS_SIZE_MAX_BYTES = 32 * MIB


class RestoreApi:
    """Handlers for these routes. Each job requires a `backup.targets` permit for this node."""

    def __init__(
        self,
        local: LocalNode,
        copies: Copies,
        disk_sets: DiskSets,
        pack: PackService,
        imports: PointImports,
        targets: BackupTargets,
    ) -> None:
        self._local = local
        self._copies = copies
        self._disk_sets = disk_sets
        self._pack = pack
        self._imports = imports
        self._targets = targets
        self._fetching = trio.Lock()

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            *BrowseApi(self._local, self._targets).routes(),
            job_route(READ_APP_BACKUP, self.post_backup_read, body=ReadTarget),
            job_route(FETCH_APP_BACKUP, self.post_backup_fetch, body=FetchBackup, body_size_max_bytes=FETCH_SIZE_MAX_BYTES),
            json_route(GET_BACKUP_TRANSFER, self.get_backup_transfer),
        )

    async def post_backup_read(self, request: RouteRequest) -> Job[ReadBackupLine]:
        """Read a backup's encrypted record, or else the names of all records, one per line. Each `piece` is in base64.

        Raises:
          DeniedError: the `backup.targets` permit is missing, or the caller gives a location and is not an admin.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        account, body = permitted_account(self._local, request), parse_body(request.body, ReadTarget)
        access = self._access(request, account, body)

        async def read(send: SendLine[ReadBackupLine]) -> ReadBackupLine:
            with closing(Connection(access)) as connection:
                if body.backup:
                    for piece in pieces(await connection.run(read_record, connection.storage, backup_name(body.backup))):
                        await send({"piece": piece})
                else:
                    await _send_listing(connection, body.app, send)
            return {"result": None}

        return target_job(read)

    async def post_backup_fetch(self, request: RouteRequest) -> Job[FetchBackupLine]:
        """Fetch a backup's volumes and images. Each volume gets a line with its `disk`, or a `receipt` as for an import.

        Raises:
          DeniedError: the caller is not an admin, or the `backup.targets` permit is missing.
          NotFoundError: this node has no such target.
          UsageError: the body is invalid.
        """
        check_admin(request, "restore from a backup target")
        account, body, status = permitted_account(self._local, request), parse_body(request.body, FetchBackup), BackupProgress()
        access, name = self._access(request, account, body), backup_name(body.backup)
        others = [self._targets.get(account, each).access for each in body.other_targets]

        async def fetch(send: SendLine[FetchBackupLine]) -> FetchBackupLine:
            async with self._fetching, AsyncExitStack() as stack:
                if isinstance(body.source, str):
                    await stack.enter_async_context(self._targets.paused(account, body.source))
                download = Download(
                    local=self._local,
                    copies=self._copies,
                    disk_sets=self._disk_sets,
                    pack=self._pack,
                    imports=self._imports,
                    transfers=self._targets.transfers,
                    owner=account,
                    status=status,
                    send=send,
                )
                await download.run(access, others, name, body)
            return {"result": None}

        return target_job(fetch, lambda: status)

    async def get_backup_transfer(self, request: RouteRequest) -> ShownTransfer:
        """Get the progress of the volumes that a fetch with this `transfer_id` has left incomplete."""
        if (found := self._targets.transfers.progress(request.path["id"])) is None:
            return {"progress": None}
        progress = DataProgress(
            done_bytes=found.done_bytes, total_bytes=found.total_bytes, problem=found.problem, is_damaged=found.is_damaged
        )
        return {"progress": progress}

    def _access(self, request: RouteRequest, account: str, body: ReadTarget) -> Access:
        if isinstance(body.source, str):
            return self._targets.get(account, body.source).access
        check_admin(request, "read backups from a location")
        return body.source


async def _send_listing(connection: Connection, app: str, send: SendLine[ReadBackupLine]) -> None:
    names, size_bytes = await connection.run(list_backups, connection.storage), 0
    for piece in pieces("\n".join(map(str, names)).encode()):
        await send({"piece": piece})
    if not app:
        return
    for name in await connection.run(broken_records, connection.storage):
        if name.app == app:
            await send({"truncated": str(name)})
    # If the client needs a record that has failed here, it requests that one and gets the error.
    with suppress(FormationError):
        for name in sorted((each for each in names if each.app == app), key=lambda each: -each.taken_ms):
            if (size_bytes := size_bytes + name.size_bytes) > RECORDS_SIZE_MAX_BYTES:
                return
            for piece in pieces(await connection.run(read_record, connection.storage, name)):
                await send({"record": str(name), "piece": piece})

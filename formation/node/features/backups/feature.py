"""Backups of apps, VMs and host folders, in the cluster and at targets, and their restores."""

from __future__ import annotations

from functools import partial

from formation.api.backups import GET_POINT_ROOT, IMPORT_POINT
from formation.backup.archive import MEDIA_TYPE
from formation.node.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.features.backups.access import is_read_permitted
from formation.node.features.backups.capture.volume_keys import VolumeKeys
from formation.node.features.backups.drills.disks import DrillDisks
from formation.node.features.backups.drills.fetch import DrillApi
from formation.node.features.backups.drills.problems import drill_problems
from formation.node.features.backups.folder_api import FolderTaskApi
from formation.node.features.backups.folder_tasks import FolderTasks
from formation.node.features.backups.folders.peers import serve_folder_tasks
from formation.node.features.backups.points.create import PointRequests
from formation.node.features.backups.points.export import PointExports
from formation.node.features.backups.points.extracts import Extracts
from formation.node.features.backups.points.imports import PointImports
from formation.node.features.backups.points.keys_api import BackupKeysApi
from formation.node.features.backups.points.records import BackupRecords
from formation.node.features.backups.project_api import ProjectApi
from formation.node.features.backups.targets.api import TargetApi
from formation.node.features.backups.targets.restore_api import RestoreApi
from formation.node.features.backups.targets.saved_settings import add_replicated_settings
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.backups.unfinished import interrupted_restores, unfinished_recoveries
from formation.node.http.route import ApiRoute, job_route, json_route
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.supervision import Task
from formation.vmm.copies.service import Copies
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.disks.sets import DiskSets


def points_feature(local: LocalNode, copies: Copies, disk_sets: DiskSets, pack: PackService, imports: PointImports) -> Feature:
    """Declare the API of the points that the cluster holds, with their exports and imports."""
    extracts = Extracts(local, copies)
    requests, exports = PointRequests(local, copies, disk_sets), PointExports(local, copies, pack, extracts)
    requests.serve()
    extracts.serve()
    copies.transfer.allow_readers(partial(is_read_permitted, local))
    export_path = "/v1/backups/{id}/points/{number}/export"
    return Feature(
        name="points",
        routes=[
            *BackupRecords(local, extracts).routes(),
            *requests.routes(),
            json_route(GET_POINT_ROOT, exports.get_point_root, into_guest=True),
            ApiRoute(
                "GET", export_path, exports.get_point_export, query=("no_image", "whole"), answer=MEDIA_TYPE, into_guest=True
            ),
            job_route(IMPORT_POINT, imports.post_import, takes_stream=True, body=MEDIA_TYPE),
            *BackupKeysApi(local, copies).routes(),
        ],
    )


def backup_targets_feature(
    local: LocalNode,
    targets: BackupTargets,
    copies: Copies,
    disk_sets: DiskSets,
    host_folders: FolderOffers | None,
    pack: PackService,
    imports: PointImports,
    advertiser: Advertiser,
) -> Feature:
    """Declare the backups to places outside the cluster."""
    serve_folder_tasks(local, host_folders)
    folder_tasks = FolderTasks(local, host_folders, targets, advertiser)
    return Feature(
        name="backup targets",
        tasks=[
            Task("backups", targets.run),
            Task("folder restores", folder_tasks.expire),
            Task("volume keys", partial(VolumeKeys(local).follow, copies)),
        ],
        routes=[
            *TargetApi(local, targets).routes(),
            *RestoreApi(local, copies, disk_sets, pack, imports, targets).routes(),
            *ProjectApi(local, targets.sources).routes(),
            *FolderTaskApi(local, folder_tasks).routes(),
            *DrillApi(local, targets, DrillDisks(local, copies, disk_sets, targets.transfers), host_folders).routes(),
        ],
        problems=[
            targets.problems,
            partial(drill_problems, local, targets),
            partial(interrupted_restores, local),
            partial(unfinished_recoveries, local),
        ],
        settings=[partial(add_replicated_settings, local)],
    )

"""Backups of apps and host folders to places outside the cluster, and their restores."""

from __future__ import annotations

from functools import partial

from formation.node.backups.drills.disks import DrillDisks
from formation.node.backups.drills.fetch import DrillApi
from formation.node.backups.drills.problems import drill_problems
from formation.node.backups.folder_api import FolderTaskApi
from formation.node.backups.folder_tasks import FolderTasks
from formation.node.backups.folders.peers import serve_folder_tasks
from formation.node.backups.imports import PointImports
from formation.node.backups.targets.api import TargetApi
from formation.node.backups.targets.restore_api import RestoreApi
from formation.node.backups.targets.service import BackupTargets
from formation.node.cluster.advertise import Advertiser
from formation.node.feature import Feature
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.supervision import Task
from formation.vmm.copies.service import Copies
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.disks.sets import DiskSets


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
    """Declare the feature."""
    serve_folder_tasks(local, host_folders)
    folder_tasks = FolderTasks(local, host_folders, targets, advertiser)
    return Feature(
        name="backup targets",
        tasks=[Task("backups", targets.run), Task("folder restores", folder_tasks.expire)],
        routes=[
            *TargetApi(local, targets).routes(),
            *RestoreApi(local, copies, disk_sets, pack, imports, targets).routes(),
            *FolderTaskApi(local, folder_tasks).routes(),
            *DrillApi(local, targets, DrillDisks(local, copies, disk_sets, targets.transfers), host_folders).routes(),
        ],
        problems=[targets.problems, partial(drill_problems, local, targets)],
    )

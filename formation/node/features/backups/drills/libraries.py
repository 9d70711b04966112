"""Compares a sample of each library in a drill's backup with its folder."""

from __future__ import annotations

from formation.backup.folders.files import recorded_files
from formation.backup.folders.messages import FolderTask
from formation.backup.target.record import AppBackup, SavedFolder, folder_password
from formation.node.features.backups.folders.peers import is_included, run_task
from formation.node.features.backups.folders.serving import FileService
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.settings import StoredTarget
from formation.node.queries.local import LocalNode
from formation.vmm.devices.folders.offers import FolderOffers


async def find_damaged_library(
    local: LocalNode, offers: FolderOffers | None, connection: Connection, target: StoredTarget, backup: AppBackup, owner: str
) -> tuple[SavedFolder, str] | None:
    """Return the first folder whose sample is wrong, and the file. Raises `FormationError` if one cannot be compared."""
    for folder in backup.folders:
        if folder.repository is None or not folder.snapshots or not is_included(local, owner, folder.share):
            continue
        task = FolderTask(
            action="sample",
            node_id=folder.node_id,
            account=owner,
            share=folder.share,
            path=folder.path,
            password=folder_password(target.key.keyring, folder.repository.name),
            snapshots=folder.snapshots[:1],
        )
        files = await connection.run(recorded_files, connection.storage, folder.repository)
        service = FileService(connection=connection, files=files, may_write=False, report=lambda _done, _total: None)
        if (result := await run_task(local, offers, task, service.respond)).failed:
            return folder, result.failed[0]
    return None

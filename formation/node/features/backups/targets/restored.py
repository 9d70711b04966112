"""Lets a machine's first backup of an app start from the backup that it has restored.

Two machines never share a pack, because the other one may be alive and prune it. The target copies the packs instead.
"""

from __future__ import annotations

import structlog

from formation.backup.target.packs import Packs
from formation.backup.target.repository import packs_folder
from formation.core.app import AppRecord
from formation.core.errors import FormationError
from formation.node.features.backups.capture.messages import Base
from formation.node.features.backups.capture.volume_keys import VolumeKeys
from formation.node.features.backups.targets.connection import Connection
from formation.node.queries.local import LocalNode
from formation.node.scratch import scratch_directory

log = structlog.get_logger(__name__)


async def restored_bases(local: LocalNode, connection: Connection, packs: Packs, app: AppRecord) -> dict[str, Base]:
    """Copy the trees from which the app's volumes were restored on this node. Return them by volume."""
    keys, bases = VolumeKeys(local), {}
    origins = {name: found for name in sorted(app.volumes) if (found := await keys.restored(app.owner, name))}
    for app_name, writer in sorted({(each.app, each.writer) for each in origins.values()}):
        roots = {each.root for each in origins.values() if (each.app, each.writer) == (app_name, writer)}
        try:
            async with scratch_directory(local.settings.data_dir) as cache:
                await connection.run(packs.copy_trees, packs_folder(app_name, writer), roots, cache / "source.db")
        except FormationError as exc:
            # The backup sends what is missing, or meets the same error.
            log.info("backup.not_copied", app=app.name, error=exc.message)
    for name, origin in origins.items():
        is_whole = await connection.run(packs.is_whole, origin.root)
        bases[name] = Base(root=origin.root, is_damaged=not is_whole, key_box=origin.key_box)
    return bases

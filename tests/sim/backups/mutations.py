"""Rules of the product that are broken on purpose, each with the check that must notice it and the actions that show it."""

import shutil

import trio

from formation.core.errors import HostError
from formation.core.units import GIB


async def _nothing(*_, **__):
    await trio.lowlevel.checkpoint()


def _replacing(name, value):
    return lambda patch: patch.setattr(f"formation.{name}", value)


def _need_local_space(patch):
    def check(folder):
        if shutil.disk_usage(folder).free < 8 * GIB:
            raise HostError("no space")

    patch.setattr("formation.node.backups.capture.buffers.check_scratch_space", check)


MUTATIONS = {
    "no_barrier": ("state", ["back_up"] * 2, _replacing("node.backups.capture.barrier.Barrier._may_continue", lambda *_: True)),
    "no_freeze": ("state", ["back_up"] * 2, _replacing("vmm.guest.freeze.Freezer._freeze", _nothing)),
    "no_verification": (
        "restores",
        ["damage_target", "back_up"],
        _replacing("node.backups.targets.upload.verify_app", _nothing),
    ),
    "oldest_first": (
        "choice",
        ["back_up", "restore_last"],
        _replacing("client.apps.backups.selection.Selection._position", lambda _, stored: -stored.name.number),
    ),
    "local_space": ("works", ["back_up_on_full_node"], _need_local_space),
    "nothing_essential": (
        "kept",
        ["back_up_to_full_target"],
        _replacing("backup.target.history.essential", lambda *_: set()),
    ),
}

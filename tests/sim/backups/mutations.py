"""Rules of the product that are broken on purpose, each with the check that must notice it and the actions that show it."""

import os
import shutil
from contextlib import nullcontext

import trio

from formation.core.errors import HostError
from formation.core.spec.mirrors import is_mirror_name
from formation.core.units import GIB
from formation.vmm.disks.mirrors.guest_programs import PAUSE_S_MAX
from formation.vmm.disks.mirrors.session import MirrorSession


async def _nothing(*_, **__):
    await trio.lowlevel.checkpoint()


def _replacing(name, value):
    return lambda patch: patch.setattr(f"formation.{name}", value)


def _need_local_space(patch):
    def check(folder):
        if shutil.disk_usage(folder).free < 8 * GIB:
            raise HostError("no space")

    patch.setattr("formation.node.features.backups.capture.buffers.check_scratch_space", check)


async def _no_obstacle(*_):
    return ""


async def _await_limit(_program):
    await trio.sleep(PAUSE_S_MAX + 1)
    return False


def _start_at_once(patch):
    patch.setattr("formation.vmm.disks.mirrors.service.Mirrors.obstacle", _no_obstacle)
    patch.setattr("formation.vmm.disks.mirrors.service.Mirrors.is_prepared", lambda *_: True)


def _finished_for_backups(session, *, flushes, finished=MirrorSession.finished):
    return finished(session, flushes=True) if flushes else nullcontext()


def _has_disk(_notes, volume):
    return is_mirror_name(volume.name) and bool(volume.disk_id) and not volume.taken_ms


def _delete(write_back, path):
    name = os.path.join(write_back._root, path)
    (shutil.rmtree if os.path.isdir(name) else os.unlink)(name)


def _in_mirrors(name, value):
    return _replacing(f"vmm.disks.mirrors.{name}", value)


MUTATIONS = {
    "no_barrier": (
        "state",
        ["back_up"] * 2,
        _replacing("node.features.backups.capture.barrier.Barrier._may_continue", lambda *_: True),
    ),
    "no_freeze": ("state", ["back_up"] * 2, _replacing("vmm.guest.freeze.Freezer._freeze", _nothing)),
    "no_verification": (
        "restores",
        ["damage_target", "back_up"],
        _replacing("node.features.backups.targets.upload.verify_app", _nothing),
    ),
    "oldest_first": (
        "choice",
        ["back_up", "restore_last"],
        _replacing("apps.backups.selection.Selection._position", lambda _, stored: -stored.name.number),
    ),
    "local_space": ("works", ["back_up_on_full_node"], _need_local_space),
    "nothing_essential": (
        "kept",
        ["back_up_to_full_target"],
        _replacing("backup.target.history.essential", lambda *_: set()),
    ),
}
FOLDER_MUTATIONS = {
    "no_pause": ("start", ["back_up"] * 3, _in_mirrors("session.paused", lambda *_, **__: nullcontext())),
    "no_pause_warning": ("start", ["back_up_slow_folder"], _in_mirrors("session._findings", lambda *_: [])),
    "no_last_pass": ("copy", ["await_copy"] * 3, _in_mirrors("session.MirrorSession.finished", _finished_for_backups)),
    "no_settling": ("state", ["back_up_while_down"], _in_mirrors("service.Mirrors.settle", _nothing)),
    "no_resume": ("paused", ["back_up"], _in_mirrors("guest_programs._resume", _await_limit)),
    "no_wait_for_write_back": ("start", ["restore_during_kill"], _start_at_once),
    "restore_not_noted": ("start", ["fail_update"], _replacing("vmm.disks.volumes.NamedVolumes._note_if_restored", _nothing)),
    "return_is_restore": ("back", ["edit_while_down"], _in_mirrors("notes.MirrorNotes.is_other_content", _has_disk)),
    "keep_ignored": ("back", ["restore_keeping_folders"], _in_mirrors("notes.MirrorNotes.is_kept", lambda *_: False)),
    "nothing_kept": ("replaced", ["restore_during_kill"], _in_mirrors("returning.WriteBack._keep", _delete)),
}
"""These need a seed with host folders."""

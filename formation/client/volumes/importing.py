"""The course of an import: the services stop first, and start again only when the volume is whole.

While an import is incomplete, the volume has a note with the ids of the VMs that it has stopped. The guest's runtime boots no
service with such a volume, and the command that completes or aborts the import starts those VMs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from formation.api.vms import ShownVm
from formation.client.trees.archive import Archive
from formation.client.trees.channel import NotMountedError, OldRuntimeError, open_channel
from formation.client.trees.local import LocalTree
from formation.client.trees.progress import Meter
from formation.client.trees.staging import discard_work, is_importing, read_import_note
from formation.client.trees.transfer import Transferred, check_replaceable, import_tree
from formation.client.vms.maintenance import runs_commands
from formation.client.volumes.access import Access, is_active
from formation.core.errors import ConflictError, FormationError
from formation.core.own_names import own_name


def run_import(
    access: Access,
    subpath: bytes,
    source: LocalTree | Archive,
    meter: Meter,
    *,
    replaces: bool,
    confirm: Callable[[Sequence[str]], bool],
    node: str,
) -> Transferred:
    """Import a source; see `VolumesWithFiles.import_files`."""
    users = access.users()
    to_start = list(filter(is_active, users))
    if access.vm is not None and to_start and is_active(access.vm) and runs_commands(access.vm):
        # Nothing is stopped for an import that would be refused.
        with suppress(OldRuntimeError, NotMountedError), open_channel(access.connect_live(), meter, may_write=False) as channel:
            check_replaceable(channel, subpath, replaces=replaces)
    if (names := [vm["spec"]["name"] for vm in to_start]) and not confirm(names):
        stopped = ", ".join(map(own_name, names))
        raise ConflictError(f"the import would stop {stopped} until it is complete", hint="confirm it: --yes")
    is_incomplete = False
    try:
        access.stop(to_start)
        with access.opened(may_write=True, node=node) as connect, open_channel(connect, meter, may_write=True) as channel:
            is_incomplete = is_importing(channel)
            to_start = _with_noted(users, to_start, read_import_note(channel))
            top = check_replaceable(channel, subpath, replaces=replaces)
            is_incomplete = True
            result = import_tree(channel, subpath, source, top=top, note=" ".join(vm["vm_id"] for vm in to_start).encode())
            is_incomplete = False
    except FormationError as exc:
        if is_incomplete:
            exc.hint += " (no service starts with the volume until you repeat the import, or end it with --abort)"
        raise
    finally:
        if not is_incomplete:
            access.start(to_start)
    return result


def abort_import(access: Access, meter: Meter) -> bool:
    """Discard an incomplete import, and return whether there was one."""
    with access.opened(may_write=True) as connect, open_channel(connect, meter, may_write=True) as channel:
        if not is_importing(channel):
            return False
        note = read_import_note(channel)
        discard_work(channel)
    access.start(_with_noted(access.users(), (), note))
    return True


def _with_noted(users: Sequence[ShownVm], known: Sequence[ShownVm], note: bytes) -> list[ShownVm]:
    """The note comes from the guest, so it only selects among the volume's users."""
    return [vm for vm in users if vm in known or vm["vm_id"].encode() in note.split()]

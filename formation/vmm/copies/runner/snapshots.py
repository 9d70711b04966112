"""Takes the snapshots of containers, which are points of their app VM."""

from __future__ import annotations

import trio

from formation.core.errors import FormationError, QuorumError, UnavailableError
from formation.core.event import SnapshotSaved
from formation.core.own_names import own_name
from formation.core.spec import SnapshotWish, VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.core.spec.service_backups import memory_snapshot_name
from formation.state.change_feed import Level
from formation.vmm.copies.runner.copier import Copier

POLL_S = 0.05
# As long as the client waits by default.
MEMORY_WAIT_S_MAX = 600.0


async def take_snapshots(copier: Copier, container: VmRecord, fitted_revision: int) -> str:
    """Take the snapshots that were requested after a revision, and describe the failures. Raises `QuorumError`."""
    failures = []
    for wanted in container.spec.snapshots:
        if wanted.saved or wanted.revision <= fitted_revision:
            continue
        try:
            await _wait_for_memory(copier, container, wanted)
            point = await copier.copy_now(enclosing_vm_id(container))
            event = SnapshotSaved(revision=wanted.revision, number=point.number)
            await copier.context.state.append_event(event, container.vm_id, level=Level.FINAL)
        except QuorumError:
            raise
        except FormationError as exc:
            failures.append(f"snapshot {wanted.name} was not taken: {exc.message}")
    return "; ".join(failures)


async def _wait_for_memory(copier: Copier, container: VmRecord, wanted: SnapshotWish) -> None:
    """Wait until the app VM has tried to take its snapshot for this one, if it is to take one."""
    name = memory_snapshot_name(container.vm_id, wanted)
    with trio.move_on_after(MEMORY_WAIT_S_MAX):
        while app := copier.context.state.view.vm(enclosing_vm_id(container)):
            if not any(each.name == name and each.revision > app.status.revision for each in app.spec.snapshots):
                return
            await trio.sleep(POLL_S)
    raise UnavailableError(f"{own_name(container.spec.runs_in or '')} did not save its memory in time")

"""Takes the snapshots of containers, which are points of their app VM."""

from __future__ import annotations

from formation.core.errors import FormationError, QuorumError
from formation.core.event import SnapshotSaved
from formation.core.spec import VmRecord
from formation.core.spec.containers import enclosing_vm_id
from formation.state.change_feed import Level
from formation.vmm.copies.runner.copier import Copier


async def take_snapshots(copier: Copier, container: VmRecord, fitted_revision: int) -> str:
    """Take the snapshots that were requested after a revision, and describe the failures. Raises `QuorumError`."""
    failures = []
    for wanted in container.spec.snapshots:
        if wanted.saved or wanted.revision <= fitted_revision:
            continue
        try:
            point = await copier.copy_now(enclosing_vm_id(container))
            event = SnapshotSaved(revision=wanted.revision, number=point.number)
            await copier.context.state.append_event(event, container.vm_id, level=Level.FINAL)
        except QuorumError:
            raise
        except FormationError as exc:
            failures.append(f"snapshot {wanted.name} was not taken: {exc.message}")
    return "; ".join(failures)

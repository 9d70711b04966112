"""Finds the services that are to be recreated on a full root disk.

An update keeps the old root for a revert, and may start a stand-in first. A full disk has room for neither, and its owner has
asked to discard the old root anyway. Measurements in the records can be minutes old, so the guests are asked.
"""

from __future__ import annotations

from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.steps import Target
from formation.client.session import run_program
from formation.core.errors import FormationError
from formation.core.model.guest_exec import BUSYBOX, Program
from formation.core.units import MIB

# With less, a fresh root can be made, but hardly any service starts in it.
FREE_BYTES_MIN, FREE_INODE_COUNT_MIN = 16 * MIB, 256
_MEASURE = Program(arguments=(BUSYBOX, "stat", "-f", "-c", "%a %S %d", "/run/formation/disk"))


def full_roots(session: AppSession, target: Target, observed: Observed) -> frozenset[str]:
    """Return those of the target's recreated services whose root disk is full."""
    recreated = [vm for vm in observed.regular_members() if service_of(vm.spec) in target.recreated]
    holders = {observed.enclosing(vm).spec.name for vm in recreated}
    full = {name for name in holders if _is_full(session, observed.vms[name])}
    return frozenset(service_of(vm.spec) for vm in recreated if observed.enclosing(vm).spec.name in full)


def _is_full(session: AppSession, vm: ObservedVm) -> bool:
    """A guest that does not answer counts as having room, so that its root is kept."""
    if not vm.has_booted or vm.record.status.is_asleep:
        return False
    try:
        done = run_program(session.api, vm.record.vm_id, _MEASURE, permit=session.permit("vm.exec", vm.record.vm_id))
        block_count, block_size_bytes, inode_count = map(int, done.output.split())
    except (FormationError, ValueError):
        return False
    return block_count * block_size_bytes < FREE_BYTES_MIN or inode_count < FREE_INODE_COUNT_MIN

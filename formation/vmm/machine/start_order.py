"""Decides whether a VM's dependencies allow its boot, and for how long it waits for them. Pure.

1. Whether a dependency runs is taken from its node's announcement, because after a power cut its status still says `running`.
   That a job has completed is taken from the replicated state, because that stays true.
2. A name is met if one VM that gets its traffic is: the VM of that name, a replica, or a stand-in. A one-off is none.
3. A first boot waits for required dependencies without a limit, so that a service never meets a database before its migration.
4. Any other wait ends, because a service that runs without its dependency can retry, and one that is down cannot.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from formation.core.model.workload.member import Condition, Dependency, names_one_off
from formation.core.model.workload.runs import has_completed
from formation.core.own_names import own_name
from formation.core.spec import Desired, VmPhase, VmRecord, VmSpec
from formation.net.dns.index import Presence, targets_of
from formation.vmm.eviction import shall_run

# A host's reboot, followed by a database's crash recovery.
WAIT_S_MAX = 300.0
# Added for each further level of dependencies, so that VMs that give up waiting still boot in order.
LEVEL_WAIT_S = 60.0
# Real apps have three or four levels. A cycle counts as this many.
LEVEL_COUNT_MAX = 5
# For a dependency that is optional, or that nothing is going to start. It covers a user who starts several VMs at once.
BRIEF_WAIT_S_MAX = 30.0

_GOALS = {Condition.STARTED: "start", Condition.HEALTHY: "become healthy", Condition.COMPLETED: "complete"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Unmet:
    """A dependency whose condition does not hold."""

    text: str
    """What the VM waits for, for example `db to become healthy (its node is unreachable)`."""
    wait_s_max: float


def outlasting_names(spec: VmSpec, containers: Iterable[VmSpec]) -> tuple[str, ...]:
    """Return the names of the containers that must stop after one, also those that it needs only through a finished job."""
    named = [(name, each) for each in containers for name in targets_of(each)]
    found: dict[str, None] = {}
    waiting = [spec]
    while waiting:
        names = [each.name for each in waiting.pop().depends_on if each.name not in (*found, spec.runs_in, *targets_of(spec))]
        found |= dict.fromkeys(names)
        waiting += (each for name, each in named if name in names)
    return tuple(found)


def dependencies_of(spec: VmSpec) -> tuple[Dependency, ...]:
    """Return what a boot waits for. In maintenance, that is only the servers of the VM's shared volumes."""
    if not spec.is_in_maintenance:
        return spec.depends_on
    servers = {mount.server for mount in (spec.guest.shared if spec.guest is not None else ())}
    return tuple(dependency for dependency in spec.depends_on if dependency.name in servers)


def find_unmet(
    record: VmRecord,
    vms: Sequence[VmRecord],
    *,
    has_run: Callable[[str], bool],
    presence_of: Callable[[VmRecord], Presence | None],
) -> list[Unmet]:
    """Return the dependencies of a VM that do not hold now.

    Args:
      has_run: whether the VM with this id has ever been ready.
      presence_of: returns a placed VM's current state; None if its node is unreachable.
    """
    by_name: dict[str, list[VmRecord]] = {}
    for vm in vms:
        is_one_off = names_one_off(name=vm.spec.name, stands_in_for=vm.spec.stands_in_for)
        for name in targets_of(vm.spec) if vm.owner == record.owner and not is_one_off else ():
            by_name.setdefault(name, []).append(vm)
    is_first_boot = not (record.status.job.runs or has_ever_run(record, vms, has_run))
    unmet = []
    for dependency in dependencies_of(record.spec):
        if dependency.name == record.spec.runs_in:
            # A container's node sees its app VM directly, and waits for it without a limit.
            continue
        found = by_name.get(dependency.name, [])
        if any(_is_met(dependency.condition, vm, presence_of) for vm in found):
            continue
        is_expected = any(map(_is_expected, found))
        if dependency.is_required and is_first_boot:
            wait_s_max = math.inf
        elif dependency.is_required and is_expected:
            wait_s_max = WAIT_S_MAX + LEVEL_WAIT_S * _level_count(dependency, by_name)
        else:
            wait_s_max = BRIEF_WAIT_S_MAX
        obstacle = _obstacle(found, presence_of)
        text = f"{own_name(dependency.name)} to {_GOALS[dependency.condition]}" + (f" ({obstacle})" if obstacle else "")
        unmet.append(Unmet(text=text, wait_s_max=wait_s_max))
    return unmet


def has_ever_run(record: VmRecord, vms: Iterable[VmRecord], has_run: Callable[[str], bool]) -> bool:
    """Whether a VM, or any replica of its service, has been ready."""
    if (scaling := record.spec.scaling) is None:
        return has_run(record.vm_id)
    replicas = (vm for vm in vms if vm.owner == record.owner and vm.spec.scaling and vm.spec.scaling.service == scaling.service)
    return any(has_run(vm.vm_id) for vm in replicas)


def _is_expected(vm: VmRecord) -> bool:
    return shall_run(vm) and not vm.spec.is_in_maintenance


def _is_met(condition: Condition, vm: VmRecord, presence_of: Callable[[VmRecord], Presence | None]) -> bool:
    if vm.spec.runs_in and vm.spec.job is None and vm.spec.desired is Desired.STOPPED:
        # Its exit status is that of the stop.
        return False
    if condition is Condition.STARTED and vm.status.exit_status is not None:
        return True
    # A job has no health, so its success takes the place of that.
    if has_completed(vm) and (condition is Condition.COMPLETED or vm.spec.job is not None):
        return True
    if condition is Condition.COMPLETED or vm.placement is None:
        return False
    return (presence_of(vm) or Presence.DOWN) >= (Presence.SERVING if condition is Condition.HEALTHY else Presence.STARTED)


def _obstacle(found: Sequence[VmRecord], presence_of: Callable[[VmRecord], Presence | None]) -> str:
    """Return why these VMs are not about to meet a condition; empty if one of them may."""
    expected = [vm for vm in found if _is_expected(vm)]
    if not found:
        return "it does not exist"
    if not expected:
        return "it has failed" if any(vm.status.phase is VmPhase.FAILED for vm in found) else "it is not running"
    return "its node is unreachable" if all(vm.placement is not None and presence_of(vm) is None for vm in expected) else ""


def _level_count(dependency: Dependency, by_name: Mapping[str, Sequence[VmRecord]]) -> int:
    """Return the length of the longest chain of dependencies below this one."""
    names, count = {dependency.name}, 0
    while count < LEVEL_COUNT_MAX:
        names = {each.name for name in names for vm in by_name.get(name, ()) for each in vm.spec.depends_on}
        if not names:
            break
        count += 1
    return count

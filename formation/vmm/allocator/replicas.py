"""Decides how many of a service's replicas run, and which. Does no I/O.

**No coordinator.** The owner signs all replicas that may ever run, and each node computes from the replicated state which of
them are needed. A node claims a needed replica like any unplaced VM, and releases an unneeded one that it holds. The running
count is simply the number of final claims, so scaling survives the loss of any node. Only clock skew makes nodes disagree,
which costs at most one extra start until the cooldown ends.

**Faulty nodes.** A lying node can claim unneeded replicas (at its own cost, within the owner's limits), release its own, and
misreport their usage. With three or more nodes, the highest and the lowest node averages are ignored, however many replicas
those nodes hold. No node can stop another's replica. A partitioned node can neither claim nor release.

**Replica count.** The original Formation scaled in to floor(n * used / target), which overloads the remaining replicas and
oscillates. This policy is:

- Scale out to ceil(n * used / target) when the average is above the target.
- Scale in to ceil(n * peak / (`KEPT_PERCENT` of the target)). The dead band in between keeps a constant load stable. The peak
  is the highest usage within the scale-in cooldown, so a short lull removes no replicas.
- At most double or halve the count in one step.
- Wait for the cooldown after the last change, which is the latest claim, ready event or release in the replicated state.
- Apply the owner's minimum and maximum immediately.

A stopped or failed replica does not count, and a spare one replaces it. A replica on a lost node counts: it fails over like any
VM, or waits for its node (`--failover off`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from formation.core.clock import hlc_ms
from formation.core.intent import FUTURE_MS_MAX
from formation.core.scaling import Scaling
from formation.core.spec import Desired, VmPhase, VmRecord
from formation.core.units import format_duration

# Scale in only if the remaining replicas stay below this share of the target. Usage is reported in steps of 5% of the target,
# so the 20% dead band prevents oscillation.
KEPT_PERCENT = 80
# With fewer nodes, dropping the highest and the lowest would leave none.
NODES_TRIMMED_FROM = 3
_RESTING = (VmPhase.STOPPED, VmPhase.FAILED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """One replica in the replicated state."""

    vm_id: str
    number: int
    node_id: str = ""
    """The holder; empty if there is none."""
    is_able: bool = True
    """Whether its owner wants it running, and it has not stopped or failed."""
    changed_ms: int = 0
    """When it was last claimed, ready or released, in milliseconds since the Unix epoch; 0 if never."""
    cpu_percent: int | None = None
    """None if it is not running or has not been measured."""
    cpu_peak_percent: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ScalingDecision:
    """A scaling decision for one service."""

    needed: frozenset[str]
    """Ids of the replicas that should run."""
    held_count: int
    """The number of replicas that are placed and able to run."""
    cpu_percent: int | None
    """Their average CPU usage; None if it has not been measured."""
    why: str
    """A one-sentence explanation for users."""
    wait_s: float = 0.0
    """The remaining cooldown of a pending change; 0 if none is pending."""


def is_let_go(vm: VmRecord) -> bool:
    """Whether the holder has reported a replica as standby but not yet released it. That report is irrevocable."""
    # A replica that returns to the same node keeps its old status until the node reports a new one.
    return vm.placement is not None and vm.status.phase is VmPhase.STANDBY and vm.status.since_ms > hlc_ms(vm.placement.hlc)


def read_replica(vm: VmRecord) -> Replica:
    """Extract the fields that scaling needs from a VM's record."""
    status, placement = vm.status, None if is_let_go(vm) else vm.placement
    has_rested = status.phase in _RESTING and status.generation == vm.spec.generation
    is_measured = placement is not None and status.phase is VmPhase.RUNNING
    reported_ms = status.since_ms if status.phase in (VmPhase.STANDBY, VmPhase.RUNNING) else 0
    return Replica(
        vm_id=vm.vm_id,
        number=vm.spec.replica,
        node_id="" if placement is None else placement.node_id,
        is_able=vm.spec.desired is Desired.RUNNING and not has_rested,
        changed_ms=max(reported_ms, 0 if placement is None else hlc_ms(placement.hlc)),
        cpu_percent=status.cpu_percent if is_measured else None,
        cpu_peak_percent=status.cpu_peak_percent if is_measured else None,
    )


def policy_of(vms: Iterable[VmRecord]) -> Scaling:
    """Return the first replica's policy, because a policy change reaches the replicas one at a time."""
    scaling = min(vms, key=lambda vm: (vm.spec.replica, vm.vm_id)).spec.scaling
    assert scaling is not None
    return scaling


def count_replicas(policy: Scaling, replicas: Iterable[Replica], *, now_ms: int) -> ScalingDecision:
    """Decide which of a service's replicas should run. `now_ms` is in milliseconds since the Unix epoch."""
    every = sorted(replicas, key=lambda replica: (replica.number, replica.vm_id))
    able = [replica for replica in every if replica.is_able]
    held = [replica for replica in able if replica.node_id]
    used = _average((r.node_id, r.cpu_percent) for r in held)
    # A change that a wrong clock has dated far ahead must not prolong the cooldown.
    age_s = (now_ms - max((one.changed_ms for one in every if one.changed_ms <= now_ms + FUTURE_MS_MAX), default=0)) / 1000
    count, why, wait_s = _count(policy, held, used, age_s)
    free = [replica for replica in able if not replica.node_id]
    # Prefer running replicas, because replacing one costs a new disk and a boot.
    needed = [*held, *free][:count]
    if count > len(able):
        why = f"{why}; only {len(able)} can run: start the stopped or failed replicas, or scale the service to create more"
    return ScalingDecision(
        needed=frozenset(replica.vm_id for replica in needed),
        held_count=len(held),
        cpu_percent=None if used is None else round(used),
        why=why,
        wait_s=wait_s,
    )


def _count(policy: Scaling, held: list[Replica], used: float | None, age_s: float) -> tuple[int, str, float]:
    """Return the replica count, the reason, and the remaining cooldown."""
    count, target = len(held), policy.target_cpu_percent
    if count < policy.replicas_min:
        return policy.replicas_min, f"the minimum is {policy.replicas_min}", 0.0
    if count > policy.replicas_max:
        return policy.replicas_max, f"the maximum is {policy.replicas_max}", 0.0
    if policy.replicas_min == policy.replicas_max:
        return count, f"fixed at {count}", 0.0
    if used is None:
        return count, "CPU usage has not been measured yet", 0.0
    measured = [replica for replica in held if replica.cpu_percent is not None]
    # Count only measured replicas: booting ones carry no load yet.
    more = min(_ceil(len(measured) * used, target), 2 * count, policy.replicas_max)
    if used > target and more > count:
        return _after(policy.cooldown_out_s - age_s, count, more, f"CPU usage is {used:.0f}%, target {target}%")
    peak = _average((r.node_id, r.cpu_peak_percent) for r in held)
    fewer = max(_ceil(count * (used if peak is None else max(peak, used)), target * KEPT_PERCENT / 100), -(-count // 2))
    fewer = max(fewer, policy.replicas_min)
    if fewer < count:
        return _after(policy.cooldown_in_s - age_s, count, fewer, f"CPU usage is {used:.0f}%, so fewer replicas are enough")
    if used > target:
        so_far = "the maximum is reached" if count == policy.replicas_max else "another replica is starting"
        return count, f"CPU usage is {used:.0f}%, target {target}%: {so_far}", 0.0
    return count, f"CPU usage is {used:.0f}%, target {target}%", 0.0


def _after(wait_s: float, count: int, wanted: int, why: str) -> tuple[int, str, float]:
    if wait_s <= 0:
        return wanted, why, 0.0
    return count, f"{why}: scaling from {count} to {wanted} in {format_duration(wait_s)}", wait_s


def _ceil(load: float, share: float) -> int:
    """Return how many replicas carry the load at `share` each, ignoring floating-point error."""
    return max(1, -int(-(load / share - 1e-6) // 1))


def _average(reports: Iterable[tuple[str, int | None]]) -> float | None:
    """Average the reported usage by node. With three or more nodes, ignore the highest and the lowest."""
    by_node: dict[str, list[int]] = {}
    for node_id, percent in reports:
        if percent is not None:
            by_node.setdefault(node_id, []).append(percent)
    if not by_node:
        return None
    if len(by_node) < NODES_TRIMMED_FROM:
        # Too few nodes to outvote one, so weigh all replicas equally.
        every = [percent for percents in by_node.values() for percent in percents]
        return sum(every) / len(every)
    averages = sorted(sum(percents) / len(percents) for percents in by_node.values())[1:-1]
    return sum(averages) / len(averages)

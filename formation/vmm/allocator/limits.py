"""Whether a node's sharing policy lets an account use more. Pure.

Only growth is checked, for each resource separately. An account that is over a limit keeps what it has.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from formation.core.model.sharing import Limits, SharingPolicy
from formation.core.model.workload.reasons import EVICTED_BY
from formation.core.spec import Resources, VmPhase, VmRecord
from formation.core.units import GIB, MIB, format_size
from formation.vmm.allocator.scoring import larger

Resource = Literal["vcpus", "memory", "disk"]
MIB_PER_GIB = GIB // MIB
_RESTING = (VmPhase.STOPPED, VmPhase.FAILED)


@dataclass(frozen=True, slots=True)
class Usage:
    """The amounts that a sharing policy limits."""

    vcpus: int = 0
    memory_mib: int = 0
    disk_mib: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.vcpus + other.vcpus, self.memory_mib + other.memory_mib, self.disk_mib + other.disk_mib)

    def __sub__(self, other: Usage) -> Usage:
        return Usage(self.vcpus - other.vcpus, self.memory_mib - other.memory_mib, self.disk_mib - other.disk_mib)

    @property
    def has_growth(self) -> bool:
        """Whether any amount of this difference is positive."""
        return max(self.vcpus, self.memory_mib, self.disk_mib) > 0


NO_USAGE = Usage()


def usage_of(resources: Resources, *, snapshot_mib: int = 0) -> Usage:
    """Convert a VM's resources."""
    return Usage(resources.vcpus, resources.memory_mib, resources.disk_gib * MIB_PER_GIB + snapshot_mib)


def snapshot_mib_of(vm: VmRecord) -> int:
    """Return the space that a VM's snapshots take on its node. Those of a container count as backups."""
    if vm.spec.runs_in:
        return 0
    return -(-sum(max(0, snapshot.size_bytes) for snapshot in vm.status.snapshots) // MIB)


def reserved_by_old_node(vm: VmRecord) -> Resources:
    """Return what a node of version 0.1.0 reserves for a VM. It starts a stopped VM without a check, so that counts in full."""
    has = vm.status.has
    return vm.spec.resources if has is None or vm.status.phase in _RESTING else larger(vm.spec.resources, has)


def total_of_others(policy: SharingPolicy, used: Mapping[str, Usage]) -> Usage:
    """Return what the accounts that the policy does not list use together."""
    return sum((usage for account, usage in used.items() if account not in policy.accounts), NO_USAGE)


def exceeded(limits: Limits | None, used: Usage) -> tuple[Resource, ...]:
    """Name the resources of which more is in use than allowed. For a denied account, that is any amount."""
    allowed = Limits(vcpus=0, memory_mib=0, disk_gib=0) if limits is None else limits
    return tuple(name for name, limit, amount, _ in _amounts(allowed, used, NO_USAGE) if amount > limit)


def eviction_reason(vm_id: str, node_name: str, *, vm_name: str = "") -> str:
    """Explain why a VM may not run on a node. With `vm_name`, also what its owner can do about the disks there."""
    reason = f"{EVICTED_BY}{node_name}, who can undo that with: formation node permit {vm_id}"
    if not vm_name:
        return reason
    return (
        f"{reason}; save its disks with: formation disk export {vm_name} FILE; "
        f"start it elsewhere, from its newest copy or with empty disks: formation vm recover {vm_name} --to NODE"
    )


def policy_violation(
    policy: SharingPolicy, account: str, *, node_name: str, used: Mapping[str, Usage], had: Usage, needs: Usage
) -> str:
    """Return why a node's policy does not let one VM grow from `had` to `needs`; empty if it does.

    Args:
      used: each account's usage on the node, including `had`.
    """
    growth = needs - had
    if not growth.has_growth:
        return ""
    limits, is_listed = policy.limits_of(account), account in policy.accounts
    fix = f"the operator of {node_name} can change that with: formation node allow"
    if limits is None:
        return f"{'the account is denied' if is_listed else 'only listed accounts are allowed'}; {fix} {account}"
    if over := _describe(_amounts(limits, used.get(account, NO_USAGE), growth), "the account's limit"):
        return f"{over}; {fix} {account}"
    if is_listed:
        return ""
    over = _describe(_amounts(policy.others_total, total_of_others(policy, used), growth), "the unlisted accounts' total limit")
    return over and f"{over}; {fix} {account}"


def free_disk_mib(policy: SharingPolicy, account: str, used: Mapping[str, Usage]) -> int | None:
    """Return how much more disk space a node's policy lets an account use; None if it sets no limit."""
    if (limits := policy.limits_of(account)) is None:
        return 0
    pairs = [(limits, used.get(account, NO_USAGE))]
    pairs += [] if account in policy.accounts else [(policy.others_total, total_of_others(policy, used))]
    left = (limit.disk_gib * MIB_PER_GIB - usage.disk_mib for limit, usage in pairs if limit.disk_gib is not None)
    return min(left, default=None)


def _amounts(limits: Limits, used: Usage, growth: Usage) -> Iterator[tuple[Resource, int, int, int]]:
    """Yield (resource, limit, in use, growth) for each limited resource."""
    if limits.vcpus is not None:
        yield "vcpus", limits.vcpus, used.vcpus, growth.vcpus
    if limits.memory_mib is not None:
        yield "memory", limits.memory_mib, used.memory_mib, growth.memory_mib
    if limits.disk_gib is not None:
        yield "disk", limits.disk_gib * MIB_PER_GIB, used.disk_mib, growth.disk_mib


def _describe(amounts: Iterable[tuple[str, int, int, int]], whose: str) -> str:
    def text(resource: str, amount: int) -> str:
        return str(amount) if resource == "vcpus" else format_size(amount * MIB)

    return "; ".join(
        f"{whose} is {text(name, limit)} {'vCPUs' if name == 'vcpus' else name}, with {text(name, used)} in use and "
        f"{text(name, growth)} more requested"
        for name, limit, used, growth in amounts
        if growth > 0 and used + growth > limit
    )

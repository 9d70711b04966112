"""A VM's failover policy: what may stop the VM, start it on another node, or discard its disks.

| policy | its node is cut off, or the node process is down | its node is lost |
|---|---|---|
| off | keeps running, and boots without a quorum | waits until the owner signs `vm.recovered` |
| a duration, `WhenCutOff.STOP` | shuts down before the lease ends | starts elsewhere, from its newest copy if it has one |
| a duration, `WhenCutOff.RUN` | keeps running until the node reconnects | the same, so it can run twice |

The second policy acts like the first while no other node could take the VM over (`vmm.service.pins`).

Pure. `state.placement_rules` enforces the policy, and `vmm.retention` keeps the disks that a VM leaves behind.
"""

from __future__ import annotations

from formation.core.model.copies import BackupSet, is_automatic
from formation.core.model.restriction import permits
from formation.core.model.volume import VolumeRecord
from formation.core.share import NODE_ID_LABEL, lacking_share
from formation.core.spec import (
    FAILOVER_S_DEFAULT,
    PLACEMENT_TTL_MS,
    FailoverPolicy,
    NodeRecord,
    Placement,
    Recovery,
    VmRecord,
    VmSpec,
    WhenCutOff,
    cpu_millis_of,
)
from formation.core.spec.architectures import suits

HANDED_OVER = "handed over by its holder"
"""`Placement.why` after a live migration. It is part of the replicated state, so it never changes."""
DISKS_RETAINED = "the VM was deleted, but not its disks"
"""`Placement.why` after `vm.deleted` with `retains_disks`. It is part of the replicated state, so it never changes."""
FAILED_OVER = "failover from "
"""Prefix of `Placement.why` when the VM had disks on another node. Nodes of every release read it, so it never changes."""
EMPTY_DISKS = "started with empty disks"
"""Prefix of the status reason of a VM that had disks before and now has new ones."""
UNKNOWN_PLACEMENT = Recovery(fence=(0, 0), signer="", node_id="", disk_id="")
"""`VmSpec.recovery` of a VM that a recovered cluster found unplaced. Only a node with its disks claims it."""


def is_handed_over(placement: Placement) -> bool:
    """Whether the previous holder moved the VM, with its disks, to this placement's node."""
    return placement.why == HANDED_OVER


def failover_source(placement: Placement) -> str:
    """Return the name of the node on which the VM left its disks when it failed over; empty if it did not."""
    return placement.why.removeprefix(FAILED_OVER).partition(";")[0] if placement.why.startswith(FAILED_OVER) else ""


def failover_why(*, source: str, why: str) -> str:
    """Return the `Placement.why` from which `failover_source` reads that node's name."""
    return f"{FAILED_OVER}{source}; {why}"


def reports_empty_disks(reason: str) -> bool:
    """Whether any part of a status reason is the `EMPTY_DISKS` notice. A guest can forge it, so use it only to warn."""
    return EMPTY_DISKS in reason


def has_default_policy(spec: VmSpec) -> bool:
    """Whether the owner never chose a policy."""
    return spec.failover_s == FAILOVER_S_DEFAULT and spec.when_cut_off is None and spec.next_failover is None


def policy_of(spec: VmSpec) -> FailoverPolicy:
    """The policy in force, with defaults resolved."""
    if not spec.failover_s:
        return FailoverPolicy(failover_s=0, when_cut_off=WhenCutOff.RUN)
    return FailoverPolicy(failover_s=spec.failover_s, when_cut_off=spec.when_cut_off or default_when_cut_off(spec))


def default_when_cut_off(spec: VmSpec) -> WhenCutOff:
    """Two instances of a replica without volumes do no harm. Any other VM must not run twice."""
    return WhenCutOff.RUN if spec.scaling is not None and not spec.volumes else WhenCutOff.STOP


def runs_when_cut_off(spec: VmSpec) -> bool:
    """Whether a new service of an app defaults to `WhenCutOff.RUN`. Replicas and jobs follow `default_when_cut_off`."""
    shared = spec.guest.shared if spec.guest else ()
    has_data = spec.volumes or spec.shares or is_automatic(spec.copies) or any(not mount.is_read_only for mount in shared)
    return bool(spec.failover_s) and spec.job is None and spec.scaling is None and not has_data


def labels_of(node: NodeRecord) -> dict[str, str]:
    """Return the operator's labels of a node, plus the built-in `node`, `node-id` and `hypervisor`."""
    return {**node.labels, NODE_ID_LABEL: node.node_id, "node": node.name, "hypervisor": node.hypervisor}


def is_eligible(node: NodeRecord, spec: VmSpec, owner: str) -> bool:
    """Whether a node could run a VM if it had the capacity."""
    is_suitable = suits(spec, labels_of(node)) and not lacking_share(spec.shares, node.labels, owner=owner)
    return bool(node.hypervisor) and permits(spec.only_on, node.node_id) and is_suitable


def could_host(node: NodeRecord, spec: VmSpec, owner: str) -> bool:
    """Whether a node could run a VM if it were reachable, uncordoned and had no other VMs. A replicated rule uses this."""
    needs, has = spec.reserved(), node.capacity
    is_large_enough = (
        cpu_millis_of(needs) <= cpu_millis_of(has)
        and needs.memory_mib <= has.memory_mib
        and needs.pinned_cpus <= has.pinned_cpus
        and all(count <= has.gpus.get(model, 0) for model, count in needs.gpus.items())
    )
    return is_large_enough and is_eligible(node, spec, owner)


def lease_ttl_ms(failover_s: int) -> int:
    """How long a placement lasts without a renewal under this policy."""
    return failover_s * 1000 or PLACEMENT_TTL_MS


def is_declined(record: VmRecord, backups: BackupSet | None, volume: VolumeRecord) -> bool:
    """Whether a named volume's point is one of its VM's that the owner has declined with `vm recover --empty`."""
    recovery, ref = record.spec.recovery, volume.point
    if recovery is None or recovery.disk_id or backups is None or backups.head is not None:
        return False
    point = backups.point(ref.number) if ref is not None and ref.set_id == record.vm_id else None
    return point is not None and point.fence < recovery.fence and 0 < volume.taken_ms <= point.taken_ms

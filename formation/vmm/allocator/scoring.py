"""Chooses the node for a VM. The choice is advisory: the final claim decides.

Rules:
1. The function is pure, so every node computes the same result and normally only the chosen node claims the VM.
2. No node's reservations exceed its capacity. A stopped or failed VM holds only disk; its node checks the rest at its start.
3. Rendezvous hashing (Thaler and Ravishankar 1998) picks among the nodes that fit, so a node joining or leaving changes only
the choices that it wins or had won.
4. Architectures, named nodes, required labels and anti-affinity groups are hard constraints. A spread group is a preference.
5. A GPU, and a fixed host port, belong to one VM.
6. Among the nodes that fit, those that hold a copy of the VM's disks come first, even before a spread group.
7. A dedicated CPU uses up as many vCPUs as the node offers per host CPU. One host CPU always stays shared.
8. After copies and spread groups, an app's VMs prefer one node: that of the apps that it uses, if any. They hash by their
app, so even its first VMs agree.
9. A node on which a VM would not work is the last choice, unless it holds the best copy.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from formation.core.failover import labels_of
from formation.core.model.gpu import gpus_text
from formation.core.model.sharing import is_growth_rejected
from formation.core.model.workload.sizing import MILLIS_PER_CPU, format_cpus
from formation.core.share import NODE_ID_LABEL, ShareSpec, lacking_share
from formation.core.spec import Cordon, NodeRecord, PortMap, Resources, VmPhase, VmRecord, cpu_millis_of, with_cpu_millis
from formation.core.spec.architectures import offered_architecture, why_cannot_run
from formation.core.units import MIB, format_size
from formation.vmm.allocator.restriction import NOT_NAMED, NamedNode, no_named_node, restricted_to

NOTHING = Resources(vcpus=0, memory_mib=0, disk_gib=0)
# Host CPUs that are never dedicated; they run the node, hypervisor threads and unpinned VMs.
SHARED_CPU_COUNT_MIN = 1
# Nodes whose rejections fit in one pending reason. `vm why` shows all.
_REJECTION_COUNT_MAX = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The node chosen for a VM, or the reason why none fits."""

    node_id: str | None
    why: str
    """A one-sentence explanation for users."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Constraints:
    """A VM's placement constraints other than capacity."""

    only_on: Mapping[str, NamedNode] = field(default_factory=dict)
    """The only nodes that may take the VM, by id. Empty: any node."""
    architectures: tuple[str, ...] = ()
    """The node must offer one of these. Empty: any."""
    require: Mapping[str, str] = field(default_factory=dict)
    """Labels that the node must have, with exactly these values."""
    apart: str = ""
    """Name of the anti-affinity group, for messages."""
    apart_from: frozenset[str] = frozenset()
    """Nodes that already run a member of that group."""
    spread_counts: Mapping[str, int] = field(default_factory=dict)
    """Node id -> number of members of the spread group on that node."""
    taken_ports: Mapping[str, str] = field(default_factory=dict)
    """Node id -> a fixed port that another VM uses there, such as `8080/tcp`."""
    shares: tuple[ShareSpec, ...] = ()
    """Shared directories that the node must offer."""
    owner: str = ""
    """The account that it must offer them to."""
    rejections: Mapping[str, str] = field(default_factory=dict)
    """Node id -> why its sharing policy rejects the VM."""
    avoided: frozenset[str] = frozenset()
    """Nodes that cannot open one of its ports, or are not on its LAN."""
    copy_ranks: Mapping[str, int] = field(default_factory=dict)
    """Node id -> how much of the VM's data it holds; higher is better, and 0 is none."""
    app_key: str = ""
    """Identifies the VM's app; empty: it is in none."""
    app_ranks: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    """Node id -> how much of that app it has; higher is better."""


NO_CONSTRAINTS = Constraints()


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """Whether one node can take a VM."""

    node_id: str
    fits: bool
    why: str
    """The reason if it cannot; otherwise its free capacity."""


def place(
    vm_id: str,
    needs: Resources,
    *,
    nodes: Iterable[NodeRecord],
    promises: Mapping[str, Resources],
    wants: Constraints = NO_CONSTRAINTS,
) -> Decision:
    """Choose among the fitting nodes with the fewest members of the spread group, by rendezvous hashing.

    Args:
      nodes: the live nodes.
      promises: node id -> resources reserved for the VMs placed there.
    """
    if not wants.only_on:
        return _place_among(vm_id, needs, nodes, promises, wants)
    live = {node.node_id: node for node in nodes}
    named = [live[node_id] for node_id, node in wants.only_on.items() if node.is_member and node_id in live]
    if not any(node.hypervisor for node in named):
        return Decision(node_id=None, why=no_named_node(wants.only_on, live))
    decision = _place_among(vm_id, needs, named, promises, wants)
    return Decision(node_id=decision.node_id, why=f"{restricted_to(wants.only_on.values())}, of which: {decision.why}")


def _place_among(
    vm_id: str, needs: Resources, nodes: Iterable[NodeRecord], promises: Mapping[str, Resources], wants: Constraints
) -> Decision:
    hosts = sorted((node for node in nodes if node.hypervisor), key=lambda node: node.node_id)
    if not hosts:
        return Decision(node_id=None, why="no live node can run VMs")
    able = [node for node in hosts if not _lacks_architecture(node, wants)]
    if not able:
        return Decision(node_id=None, why=_no_architecture(hosts, wants))
    kind = "" if len(able) == len(hosts) else " or ".join(wants.architectures) + " "
    open_ = [node for node in able if node.cordon is Cordon.OPEN]
    if not open_:
        return Decision(node_id=None, why=f"every live node that can run {kind}VMs is cordoned")
    suiting = [node for node in open_ if not _lacks_label(node, wants)]
    if not suiting:
        # The required node may exist, and have another architecture.
        unable = [node for node in hosts if node not in able and not _lacks_label(node, wants)]
        why = f"{unable[0].name} {_lacks_architecture(unable[0], wants)}; " if unable else ""
        return Decision(node_id=None, why=why + (f"among the {kind}nodes, " if kind else "") + _no_label(open_, wants))
    willing = [node for node in suiting if node.node_id not in wants.rejections]
    if not willing:
        return Decision(node_id=None, why=_all_reject(suiting, wants))
    decision = _place_among_willing(vm_id, needs, willing, promises, wants, host_count=len(hosts))
    if decision.node_id is None and (rejecting := [node for node in suiting if node.node_id in wants.rejections]):
        return Decision(node_id=None, why=f"{decision.why}; {_all_reject(rejecting, wants)}")
    return decision


def _place_among_willing(
    vm_id: str,
    needs: Resources,
    nodes: list[NodeRecord],
    promises: Mapping[str, Resources],
    wants: Constraints,
    *,
    host_count: int,
) -> Decision:
    giving = [node for node in nodes if not lacking_share(wants.shares, node.labels, owner=wants.owner)]
    if not giving:
        return Decision(node_id=None, why=_no_share(nodes, wants))
    giving = [node for node in giving if node.node_id not in wants.taken_ports]
    if not giving:
        taken = " and ".join(sorted(set(wants.taken_ports.values())))
        return Decision(node_id=None, why=f"port {taken} is used by another VM on every eligible node")
    free_of_group = [node for node in giving if node.node_id not in wants.apart_from]
    if not free_of_group:
        return Decision(node_id=None, why=f"every eligible node already has a VM of group {wants.apart}")
    if needs.gpus and (missing := _no_gpu(needs, free_of_group)):
        return Decision(node_id=None, why=missing)
    free = {node.node_id: free_of(node.capacity, promises.get(node.node_id, NOTHING)) for node in free_of_group}
    fitting = [node for node in free_of_group if fits(needs, free[node.node_id])]
    if not fitting:
        return Decision(node_id=None, why=_shortage(needs, free_of_group, free))
    rank = max(wants.copy_ranks.get(node.node_id, 0) for node in fitting)
    nearest = [node for node in fitting if wants.copy_ranks.get(node.node_id, 0) == rank]
    nearest = [node for node in nearest if node.node_id not in wants.avoided] or nearest
    fewest = min(wants.spread_counts.get(node.node_id, 0) for node in nearest)
    even = [node for node in nearest if wants.spread_counts.get(node.node_id, 0) == fewest]
    best = max(even, key=lambda node: (wants.app_ranks.get(node.node_id, ()), weight(wants.app_key or vm_id, node.node_id)))
    has = "a copy and capacity" if rank else "capacity"
    return Decision(
        node_id=best.node_id,
        why=f"{best.name} has {has} ({_free_text(free[best.node_id])} free); {len(fitting)} of {host_count} fit",
    )


def verdicts(
    needs: Resources, *, nodes: Iterable[NodeRecord], promises: Mapping[str, Resources], wants: Constraints = NO_CONSTRAINTS
) -> tuple[Verdict, ...]:
    """Explain for each node, sorted by name, whether it can take a VM."""
    found = []
    for node in sorted(nodes, key=lambda node: (node.name, node.node_id)):
        free = free_of(node.capacity, promises.get(node.node_id, NOTHING))
        if wants.only_on and node.node_id not in wants.only_on:
            why = NOT_NAMED
        elif not node.hypervisor:
            why = "cannot run VMs"
        elif lacking := _lacks_architecture(node, wants):
            why = lacking
        elif node.cordon is not Cordon.OPEN:
            why = f"is {node.cordon}"
        elif lacking := _lacks_label(node, wants):
            why = lacking
        elif node.node_id in wants.rejections:
            why = wants.rejections[node.node_id]
        elif missing := lacking_share(wants.shares, node.labels, owner=wants.owner):
            why = f"offers no {missing}"
        elif node.node_id in wants.taken_ports:
            why = f"has another VM on port {wants.taken_ports[node.node_id]}"
        elif node.node_id in wants.apart_from:
            why = f"already has a VM of group {wants.apart}"
        elif lacks := describe_shortfall(needs, free):
            why = lacks
        else:
            group = wants.spread_counts.get(node.node_id, 0)
            why = f"{_free_text(free)} free" + (f"; runs {group} of the same group" if group else "")
            found.append(Verdict(node_id=node.node_id, fits=True, why=why))
            continue
        found.append(Verdict(node_id=node.node_id, fits=False, why=why))
    return tuple(found)


def _lacks_architecture(node: NodeRecord, wants: Constraints) -> str:
    return why_cannot_run(wants.architectures, node.labels) if wants.architectures else ""


def _no_architecture(hosts: Iterable[NodeRecord], wants: Constraints) -> str:
    wanted, offered = " or ".join(wants.architectures), sorted({offered_architecture(node.labels) for node in hosts} - {""})
    if not offered:
        return f"no live node runs {wanted} VMs; upgrade the ARM nodes to version 0.3.0"
    return f"no live node runs {wanted} VMs; start or add one, or deploy an image for linux/{offered[0]}"


def _lacks_label(node: NodeRecord, wants: Constraints) -> str:
    has = labels_of(node)
    for key, value in sorted(wants.require.items()):
        if has.get(key) != value:
            if key == NODE_ID_LABEL:
                return "is not the node that the VM is tied to"
            return f"label {key} is {has[key]}, not {value}" if key in has else f"has no label {key} ({value} is required)"
    return ""


def _no_label(hosts: Iterable[NodeRecord], wants: Constraints) -> str:
    asked = ", ".join(f"{key}={value}" for key, value in sorted(wants.require.items()))
    for key, value in sorted(wants.require.items()):
        there = sorted({labels_of(node)[key] for node in hosts if key in labels_of(node)})
        if value not in there:
            if key == NODE_ID_LABEL:
                return "the node that the VM is tied to is down or cordoned"
            return f"no live node has {key}={value}; available: {', '.join(there[:8]) or 'none'}"
    return f"no live node has all of {asked}"


def _all_reject(hosts: list[NodeRecord], wants: Constraints) -> str:
    named = sorted(hosts, key=lambda node: node.name)[:_REJECTION_COUNT_MAX]
    text = "; ".join(f"{node.name} rejects it: {wants.rejections[node.node_id]}" for node in named)
    return text + (f"; {len(hosts) - len(named)} more reject it" if len(hosts) > len(named) else "")


def _no_share(hosts: Iterable[NodeRecord], wants: Constraints) -> str:
    """Name the shared directory that no node offers, or report that no single node offers all of them."""
    for share in wants.shares:
        if all(lacking := [lacking_share((share,), node.labels, owner=wants.owner) for node in hosts]):
            return f"no eligible node offers a {max(lacking, key=len)}"
    return "no eligible node offers all of the VM's shared directories"


def _no_gpu(needs: Resources, hosts: Iterable[NodeRecord]) -> str:
    """Name a requested GPU model that no node has, free or not; empty if all exist."""
    there = {model for node in hosts for model, count in node.capacity.gpus.items() if count}
    for model in sorted(needs.gpus):
        if model not in there:
            return f"no eligible node has a GPU {model}; available: {', '.join(sorted(there)[:8]) or 'none'}"
    return ""


def shared_port(ports: Collection[PortMap], others: Iterable[PortMap]) -> str:
    """Return one of these fixed ports that is among the others, such as `8080/tcp`; empty if there is no conflict."""
    if not ports:
        return ""
    taken = {(port.transport, port.host_port) for port in others}
    shared = sorted((port.host_port, port.transport) for port in ports if (port.transport, port.host_port) in taken)
    return f"{shared[0][0]}/{shared[0][1]}" if shared else ""


def promised(vm: VmRecord, *, has_process: bool = False) -> Resources:
    """Return what a placed VM holds according to its record.

    That is what its node has granted, not what its spec requests. Otherwise a resize that the node rejects would still take
    capacity from other accounts. Only a stopped or failed VM gives up its vCPUs, memory and devices, so a VM keeps them while
    it is paused, restarts, or waits for its host to reboot.

    Args:
      has_process: the caller knows that the VM runs, whatever its status says.
    """
    held, status = vm.spec.resources, vm.status
    if status.has is not None:
        # Accepted growth that waits for the next boot is reserved.
        is_accepted = status.revision == vm.spec.revision and not is_growth_rejected(status.rest)
        # The state does not validate a status, so `has` may be negative.
        held = larger(status.has, held if is_accepted else NOTHING)
    return disk_only(held) if status.phase in (VmPhase.STOPPED, VmPhase.FAILED) and not has_process else held


def weight(vm_id: str, node_id: str) -> bytes:
    """Return the 32-byte rendezvous hash; the node with the highest wins."""
    return hashlib.sha256(f"{vm_id}\0{node_id}".encode()).digest()


def add(left: Resources, right: Resources) -> Resources:
    """Add two resource amounts."""
    gpus = left.gpus
    if right.gpus:
        gpus = {model: left.gpus.get(model, 0) + right.gpus.get(model, 0) for model in left.gpus | right.gpus}
    total = Resources(
        vcpus=left.vcpus + right.vcpus,
        memory_mib=left.memory_mib + right.memory_mib,
        disk_gib=left.disk_gib + right.disk_gib,
        gpus=gpus,
        pinned_cpus=left.pinned_cpus + right.pinned_cpus,
    )
    return with_cpu_millis(total, cpu_millis_of(left) + cpu_millis_of(right))


def larger(left: Resources, right: Resources) -> Resources:
    """Return the larger amount of each resource."""
    found = Resources(
        vcpus=max(left.vcpus, right.vcpus),
        memory_mib=max(left.memory_mib, right.memory_mib),
        disk_gib=max(left.disk_gib, right.disk_gib),
        gpus={model: max(left.gpus.get(model, 0), right.gpus.get(model, 0)) for model in left.gpus | right.gpus},
        pinned_cpus=max(left.pinned_cpus, right.pinned_cpus),
    )
    return with_cpu_millis(found, max(cpu_millis_of(left), cpu_millis_of(right)))


def disk_only(resources: Resources) -> Resources:
    """Return the part of these resources that a stopped VM keeps."""
    return msgspec.structs.replace(NOTHING, disk_gib=resources.disk_gib)


def less(whole: Resources, part: Resources) -> Resources:
    """Subtract resources, clamping at zero."""
    rest = Resources(
        vcpus=max(0, whole.vcpus - part.vcpus),
        memory_mib=max(0, whole.memory_mib - part.memory_mib),
        disk_gib=max(0, whole.disk_gib - part.disk_gib),
        gpus=_gpus_less(whole, part),
        pinned_cpus=max(0, whole.pinned_cpus - part.pinned_cpus),
    )
    return with_cpu_millis(rest, max(0, cpu_millis_of(whole) - cpu_millis_of(part)))


def _gpus_less(whole: Resources, part: Resources) -> dict[str, int]:
    # Fast path: most nodes have no GPUs, and this runs for every node and pending VM.
    if not whole.gpus or not part.gpus:
        return whole.gpus
    return {model: max(0, count - part.gpus.get(model, 0)) for model, count in whole.gpus.items()}


def free_of(capacity: Resources, promised: Resources) -> Resources:
    """Return a node's free resources, clamped at zero because its capacity can shrink below its reservations."""
    millis, cpus, pinned_cpus = max(0, cpu_millis_of(capacity) - cpu_millis_of(promised)), capacity.pinned_cpus, 0
    if cpus:
        # A pinned CPU costs `offered / cpus` vCPUs, and at least one.
        offered = max(capacity.vcpus, cpus)
        millis = max(0, millis - -(-promised.pinned_cpus * (offered - cpus) // cpus) * MILLIS_PER_CPU)
        pinned_cpus = max(
            0, min(cpus - promised.pinned_cpus - SHARED_CPU_COUNT_MIN, millis // MILLIS_PER_CPU * cpus // offered)
        )
    free = Resources(
        vcpus=millis // MILLIS_PER_CPU,
        memory_mib=max(0, capacity.memory_mib - promised.memory_mib),
        disk_gib=max(0, capacity.disk_gib - promised.disk_gib),
        gpus=_gpus_less(capacity, promised),
        pinned_cpus=pinned_cpus,
    )
    return with_cpu_millis(free, millis)


def fits(needs: Resources, free: Resources) -> bool:
    """Whether the free resources cover every requirement."""
    return (
        cpu_millis_of(needs) <= cpu_millis_of(free)
        and needs.memory_mib <= free.memory_mib
        and needs.disk_gib <= free.disk_gib
        and needs.pinned_cpus <= free.pinned_cpus
        and (not needs.gpus or all(count <= free.gpus.get(model, 0) for model, count in needs.gpus.items()))
    )


def _shortage(needs: Resources, hosts: list[NodeRecord], free: Mapping[str, Resources]) -> str:
    """Describe the node that comes closest to fitting, and what it lacks."""

    def lacking(node: NodeRecord) -> tuple[int, float, str]:
        have = free[node.node_id]
        shares = [(need - has) / need for need, has, _ in _pairs(needs, have) if has < need]
        return (len(shares), sum(shares), node.node_id)

    nearest = min(hosts, key=lacking)
    return f"no node has enough capacity; closest is {nearest.name}: {describe_shortfall(needs, free[nearest.node_id])}"


def describe_shortfall(needs: Resources, have: Resources) -> str:
    """Describe the missing resources; empty if all are available."""
    return "; ".join(text for need, has, text in _pairs(needs, have) if has < need)


def _pairs(needs: Resources, have: Resources) -> Iterable[tuple[int, int, str]]:
    """Yield (requested, free, description) for each resource."""
    millis, free_millis = cpu_millis_of(needs), cpu_millis_of(have)
    yield millis, free_millis, f"{format_cpus(millis)} vCPUs requested, {format_cpus(free_millis)} free"
    yield needs.pinned_cpus, have.pinned_cpus, f"{needs.pinned_cpus} dedicated CPUs requested, {have.pinned_cpus} free"
    yield needs.memory_mib, have.memory_mib, f"{_mib(needs.memory_mib)} memory requested, {_mib(have.memory_mib)} free"
    yield needs.disk_gib, have.disk_gib, f"{needs.disk_gib}GiB disk requested, {have.disk_gib}GiB free"
    for model, count in sorted(needs.gpus.items()):
        yield count, have.gpus.get(model, 0), f"{count} {model} requested, {have.gpus.get(model, 0)} free"


def _free_text(free: Resources) -> str:
    gpus = gpus_text(free.gpus)
    return f"{format_cpus(cpu_millis_of(free))} vCPUs, {_mib(free.memory_mib)}, {free.disk_gib}GiB disk" + (
        f", {gpus}" if gpus else ""
    )


def _mib(mib: int) -> str:
    return format_size(mib * MIB)

"""Estimates whether a plan's VMs fit into the cluster together. Pure.

A node's dry run judges one VM at a time, so this adds up the VMs of the same plan. The nodes choose the real placement.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from formation.apps.planning.changes import fixed_ports
from formation.apps.planning.observed import service_of
from formation.apps.planning.steps import Problem
from formation.core.model.workload.sizing import format_cpus
from formation.core.own_names import own_name
from formation.core.spec import VmSpec, cpu_millis_of
from formation.core.units import GIB, MIB, format_size

Amounts = tuple[int, int, int]
"""Thousandths of a vCPU, memory in MiB, and disk in GiB."""
_NAMED_COUNT_MAX = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A VM that a plan creates."""

    spec: VmSpec
    needs: Amounts
    nodes: tuple[str, ...]
    """The ids of the nodes that could take it if it were the only one."""
    why_not: str = ""
    """If there are none, the reason."""


@dataclass(slots=True, kw_only=True)
class Estimate:
    """Where a plan's VMs may go."""

    nodes: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """For each new VM, the ids of the nodes that can take it."""
    problems: list[Problem] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    without_stand_in: set[str] = field(default_factory=set)
    """The services whose stand-in fits nowhere."""
    is_serial: bool = False
    """The other stand-ins do not fit all at once."""


def amounts_of(spec: VmSpec) -> Amounts:
    """Return what a VM reserves."""
    reserved = spec.reserved()
    return cpu_millis_of(reserved), reserved.memory_mib, reserved.disk_gib


def total_of(amounts: Iterable[Amounts]) -> Amounts:
    """Add amounts."""
    cpu_millis, memory_mib, disk_gib = map(sum, zip((0, 0, 0), *amounts, strict=True))
    return cpu_millis, memory_mib, disk_gib


def shortage(needs: Amounts, free: Amounts) -> str:
    """Describe the first resource of which too little is free; empty if there is enough."""
    if needs[0] > free[0]:
        return f"{format_cpus(needs[0])} vCPUs, and {format_cpus(free[0])} are free"
    for index, unit, what in ((1, MIB, "memory"), (2, GIB, "disk")):
        if needs[index] > free[index]:
            return f"{format_size(needs[index] * unit)} of {what}, and {format_size(free[index] * unit)} is free"
    return ""


def estimate(candidates: Sequence[Candidate], free: Mapping[str, Amounts]) -> Estimate:
    """Try to place the candidates, the most constrained and the largest first. `free` is by node id."""
    found = Estimate()
    cluster = _Cluster(dict(free))
    lasting = [each for each in candidates if not each.spec.stands_in_for]
    found.problems += _clear_shortages(lasting, free)
    for each in sorted(lasting, key=lambda each: (len(each.nodes), -each.needs[1])):
        found.nodes[each.spec.name] = cluster.fitting(each)
        if not cluster.take(each) and not found.problems:
            found.doubts.append(f"{own_name(each.spec.name)} may not fit beside the app's other VMs")
    stand_ins = [each for each in candidates if each.spec.stands_in_for]
    found.without_stand_in = {service_of(each.spec) for each in stand_ins if not cluster.fitting(each)}
    found.is_serial = not all(cluster.take(each) for each in stand_ins if service_of(each.spec) not in found.without_stand_in)
    return found


def _clear_shortages(candidates: Sequence[Candidate], free: Mapping[str, Amounts]) -> list[Problem]:
    """Return what no placement can solve: the VMs that are confined to a set of nodes need more than those have."""
    hint = "change its size or placement under x-formation, stop other VMs, or add a node; see formation node list"
    if any(each.spec.is_app_vm for each in candidates):
        hint += "; a service with `x-formation: {vm: own}` can run on another node than the app VM"
    # A job holds its vCPUs and memory only until it has finished.
    needs = {each.spec.name: (0, 0, each.needs[2]) if each.spec.job else each.needs for each in candidates}
    nowhere = {service_of(each.spec): each.why_not for each in candidates if not each.nodes}
    if nowhere:
        return [Problem(f"no node can take service {name}: {why}", hint) for name, why in nowhere.items()]
    sets = {frozenset(each.nodes) for each in candidates}
    for nodes in sorted({*sets, frozenset[str]().union(*sets)}, key=len):
        confined = [each.spec for each in candidates if nodes.issuperset(each.nodes)]
        needed = total_of(needs[spec.name] for spec in confined)
        available = total_of(free[node] for node in nodes)
        if why := shortage(needed, available):
            return [Problem(f"the app does not fit: {_names(confined)} need {why}", hint)]
        if problem := _too_few_nodes(confined, len(nodes)):
            return [problem]
    return []


def _too_few_nodes(specs: Sequence[VmSpec], node_count: int) -> Problem | None:
    """Return a problem if more VMs need the same port or group than there are nodes for them."""
    rivals_by_key: dict[str, list[VmSpec]] = {}
    for spec in specs:
        for key in _exclusive(spec):
            rivals_by_key.setdefault(key, []).append(spec)
    for key in sorted(rivals_by_key):
        rivals = rivals_by_key[key]
        if len(rivals) > node_count:
            message = f"{_names(rivals)} each need a node of their own because of {key}, and only {node_count} can take them"
            return Problem(message, "add a node, or remove that port or group; a hostname under x-formation needs no port")
    return None


def _exclusive(spec: VmSpec) -> set[str]:
    """Return what no two VMs on one node can both have."""
    return {f"port {port}" for port in fixed_ports(spec)} or ({f"the group {spec.apart}"} if spec.apart else set())


def _names(specs: Sequence[VmSpec]) -> str:
    more = len(specs) - _NAMED_COUNT_MAX
    return ", ".join(own_name(spec.name) for spec in specs[:_NAMED_COUNT_MAX]) + (f" and {more} more" if more > 0 else "")


@dataclass(slots=True)
class _Cluster:
    free: dict[str, Amounts]
    taken: set[tuple[str, str]] = field(default_factory=set)

    def fitting(self, candidate: Candidate) -> tuple[str, ...]:
        return tuple(node for node in candidate.nodes if self._fits(candidate, node))

    def _fits(self, candidate: Candidate, node: str) -> bool:
        if shortage(candidate.needs, self.free[node]):
            return False
        return not any((node, key) in self.taken for key in _exclusive(candidate.spec))

    def take(self, candidate: Candidate) -> bool:
        if not (nodes := self.fitting(candidate)):
            return False
        node = max(nodes, key=lambda node: self.free[node][1])
        cpu_millis, memory_mib, disk_gib = candidate.needs
        held = (0, 0, -disk_gib) if candidate.spec.job else (-cpu_millis, -memory_mib, -disk_gib)
        self.free[node] = total_of((self.free[node], held))
        self.taken |= {(node, key) for key in _exclusive(candidate.spec)}
        return True

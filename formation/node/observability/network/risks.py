"""Says beforehand which single events the cluster or its apps would not survive. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from formation.core.model.copies import CopyState
from formation.core.spec import Desired, VmRecord
from formation.core.units import format_names
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.queries.probes.topology import Topology

_NAMED_COUNT_MAX = 6
_WITHOUT_COPY = (CopyState.OFF, CopyState.UNSET, CopyState.ALONE, CopyState.MISSING)


def address_change_finding(topology: Topology, *, name_of: Callable[[str], str]) -> Finding | None:
    """Assess what a new public address of a home would do. A cluster in one home gets no finding."""
    if not topology.spans_homes:
        return None
    if not topology.public_nodes:
        return Finding(Mark.SKIP, "not tested: no node is known to be reachable from the internet")
    if not (bound := topology.bound_to_address()):
        return ok("the cluster does not depend on one home's numeric public address")
    hub = name_of(topology.public_nodes[0])
    text = f"{_some(map(name_of, bound))} can find the cluster only at the numeric public address of {hub}'s home"
    fix = (
        f"get a dynamic DNS name for that home, and set node.public_address on {hub} to it; "
        "or make a node in another home reachable"
    )
    return Finding(Mark.WARN, f"{text}; if the provider changes it, the cluster splits", fix=fix)


def visitors_finding(
    topology: Topology, *, has_ports: bool, has_hostnames: bool, name_of: Callable[[str], str]
) -> Finding | None:
    """Name a node that all visitors depend on. There is no finding for a single machine, or if nothing is published."""
    if len(topology.nodes) < 2:
        return None
    ingresses = [node for node, report in topology.reports.items() if report.is_ingress]
    public = topology.public_nodes if topology.spans_homes else []
    risks: list[tuple[str, str]] = []
    if has_hostnames and len(ingresses) == 1:
        fix = "give a second node the ingress role, and add its address to each hostname's DNS record"
        risks.append((f"{name_of(ingresses[0])} is the only ingress node", fix))
    elif has_hostnames and len(public) > 1 and len(entries := set(ingresses) & set(public)) == 1:
        fix = "give another reachable node the ingress role"
        risks.append((f"{name_of(entries.pop())} is the only ingress node that the internet can reach", fix))
    if (has_ports or has_hostnames) and len(public) == 1:
        fix = "forward the ports in another home too, or add a public server"
        risks.append((f"{name_of(public[0])} is the only node that the internet can reach", fix))
    if not risks:
        return None
    text = f"single point of failure for visitors: {'; '.join(text for text, _ in risks)}"
    return Finding(Mark.NOTE, text, fix="; ".join(fix for _, fix in risks))


def recovery_finding(
    vms: Sequence[tuple[VmRecord, CopyState]],
    *,
    host_count: int,
    pinned: Collection[str] = (),
    without_standby: Collection[str] = (),
) -> Finding | None:
    """Name the services of apps that would not come back by themselves after the loss of their machine.

    Args:
      pinned: the ids of the VMs that no other node could take over.
      without_standby: the ids of those whose architecture is the cause.
    """
    services = [(vm, copy) for vm, copy in vms if vm.spec.app and not vm.spec.job and vm.spec.desired is Desired.RUNNING]
    if not services:
        return None
    if host_count < 2:
        fix = "add a machine with formation cluster invite --same-owner, or rely on backups: formation backup target list"
        return Finding(Mark.NOTE, "only one machine runs VMs, so apps stop when it does", fix=fix)
    groups: dict[tuple[str, str], list[str]] = {}
    for vm, copy in services:
        spec = vm.spec
        if vm.vm_id in without_standby:
            risk = ("waits for a machine of its architecture", "")
        elif len(spec.only_on) == 1 or vm.vm_id in pinned:
            risk = ("may run nowhere else", "allow a second node with only_on or require")
        elif spec.volumes and copy in _WITHOUT_COPY:
            risk = ("has no copy of its data to restart from", "set x-formation: {copies: 1}")
        elif not spec.failover_s:
            risk = ("waits for formation vm recover, because failover is off", "set x-formation: {failover: 2m}")
        else:
            continue
        groups.setdefault(risk, []).append(spec.name)
    if not groups:
        return ok("every service is set to restart on another machine if its own is lost")
    clauses = []
    for (predicate, _), group_names in groups.items():
        each_of = "each of " if len(group_names) > 1 else ""
        clauses.append(f"{each_of}{_some(group_names)} {predicate}")
    text = "; ".join(clauses)
    edits = "; ".join(fix for _, fix in groups if fix)
    fix = f"in the Compose file, {edits}" if edits else "add a machine of that architecture: formation cluster invite"
    return Finding(Mark.NOTE, f"if its machine is lost, {text}", fix=fix)


def _some(names: Iterable[str]) -> str:
    return format_names(names, count_max=_NAMED_COUNT_MAX)

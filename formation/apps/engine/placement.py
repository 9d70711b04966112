"""Completes a plan with what only the nodes know: where its new VMs fit, and whether stand-ins are possible."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain

from msgspec import UNSET
from msgspec.structs import replace

from formation.api.node import ShownNode
from formation.apps.engine.session import AppSession
from formation.apps.planning.capacity import Amounts, Candidate, Estimate, amounts_of, estimate, shortage, total_of
from formation.apps.planning.changes import fixed_ports
from formation.apps.planning.observed import Observed, ObservedVm
from formation.apps.planning.planner import plan_release
from formation.apps.planning.release import request_for
from formation.apps.planning.steps import (
    AdoptVolumes,
    AwaitVm,
    CreateVm,
    DeleteVm,
    Plan,
    Problem,
    RedefineVm,
    Step,
    Target,
)
from formation.core.model.restriction import permits
from formation.core.model.workload.sizing import MILLIS_PER_CPU
from formation.core.own_names import own_name
from formation.core.share import NODE_ID_LABEL, is_folder, lacking_share, offer_command
from formation.core.spec import LOCAL_MESH_LABELS, PUBLISH_COUNT_MAX, Cordon, PortMap, VmSpec
from formation.core.spec.architectures import suits

Placement = Mapping[str, tuple[str, ...]]
"""For each VM, the name of its node, or the names of the nodes that can take it."""


def plan_with_placement(
    session: AppSession, target: Target, observed: Observed, *, is_revert: bool = False, pending: Collection[str] = ()
) -> tuple[Plan, Placement]:
    """Plan a release that suits the cluster's capacity, as if the `pending` host folders were offered. Nothing is changed."""
    placement: dict[str, tuple[str, ...]] = {vm.spec.name: (vm.node,) for vm in observed.members() if vm.node}
    plan = plan_release(target, observed, is_revert=is_revert)
    if plan.problems or not plan.steps:
        return plan, placement
    withdrawn = () if is_revert else tuple(_withdrawn_folders(session.owner, plan, observed, pending))
    if withdrawn:
        return dataclasses.replace(plan, problems=withdrawn), placement
    nodes = {row["node_id"]: row for row in session.nodes()}
    free = {node_id: _free_of(row) for node_id, row in nodes.items()}
    candidates = [_candidate(session, spec, observed, nodes) for spec in _new_vms(plan)]
    unrestricted = {each.spec.name: each.nodes for each in candidates}
    candidates = [_with_ports(session, each, target) if each.spec.is_app_vm else each for each in candidates]
    found = _estimate(plan, observed, candidates, free)
    deleted = [vm for vm in _deleted_vms(plan, observed) if vm.node_id in free and not vm.spec.stands_in_for]
    # The nodes judge by what exists now, so their verdict is not final if the plan deletes something.
    removes_first = bool(deleted and (found.problems or found.doubts))
    if removes_first:
        for vm in deleted:
            held = amounts_of(vm.spec)
            free[vm.node_id] = total_of((free[vm.node_id], (0, 0, held[2]) if vm.has_ended else held))
        open_nodes = {node_id for node_id, row in nodes.items() if row["live"] and row["cordon"] == Cordon.OPEN}
        free_and_open = {node_id: free[node_id] for node_id in open_nodes}
        widened = [_with_freed_nodes(each, deleted, observed, free_and_open) for each in candidates]
        found = _estimate(plan, observed, widened, free)
    reasons = dict.fromkeys(found.without_stand_in, "no node has capacity for a second VM")
    plan = plan_release(target, observed, restart_reasons=reasons, removes_first=removes_first, is_revert=is_revert)
    notes = [*plan.notes, *found.doubts]
    for each in candidates:
        name, here = each.spec.name, observed.connected_node_id
        usable, others = found.nodes.get(name, ()), set(unrestricted[name]) - set(each.nodes)
        is_local = bool(usable) and _belongs_where_deployed(name, target, observed)
        if is_local and here not in usable:
            names = " or ".join(sorted(nodes[node_id]["name"] for node_id in usable))
            notes.append(f"{own_name(name)} cannot run on the connected node, so its ports on 127.0.0.1 will be on {names}")
        if is_local and here in usable and len({*usable, *others}) > 1:
            plan, found.nodes[name] = _created_on(here, name, plan), (here,)
        elif usable and others.difference(usable):
            plan = _created_on(max(usable, key=lambda node_id: free[node_id][1]), name, plan)
    hosts = {vm.node_id for vm in observed.members()}.union(*found.nodes.values())
    notes += _mesh_notes(target, [row for node_id, row in nodes.items() if node_id in hosts])
    if removes_first and not found.problems:
        notes.append("VMs are deleted before others start, to make room")
    plan = dataclasses.replace(plan, problems=tuple(found.problems), notes=tuple(notes), is_serial=found.is_serial)
    for name, node_ids in found.nodes.items():
        placement[name] = tuple(nodes[node_id]["name"] for node_id in node_ids)
    return plan, placement


def _deleted_vms(plan: Plan, observed: Observed) -> list[ObservedVm]:
    names = [step.name for step in plan.steps if isinstance(step, DeleteVm | AdoptVolumes)]
    return [observed.vms[name] for name in names if name in observed.vms]


def _defined_specs(plan: Plan) -> list[VmSpec]:
    """Return the specs with which a plan creates or redefines VMs."""
    return [step.spec for step in plan.steps if isinstance(step, CreateVm | RedefineVm)]


def _with_ports(session: AppSession, app_vm: Candidate, target: Target) -> Candidate:
    """Leave out the nodes on which a port of the containers is taken. An app VM is placed before it has any."""
    ports: list[PortMap] = []
    for service in target.services:
        if service.spec.runs_in:
            ports += [port for port in service.spec.host_ports if port.host_port]
    if not ports or not app_vm.nodes:
        return app_vm
    spec = replace(app_vm.spec, publish=tuple(replace(port, guest_port=port.host_port) for port in ports[:PUBLISH_COUNT_MAX]))
    probe = replace(spec, is_app_vm=UNSET, volumes=(), named_volumes=(), shares=())
    answer = session.api.ask_placement(session.sign(request_for(probe)).signed.raw)
    verdicts = [each for each in answer["nodes"] if each["node_id"] in app_vm.nodes]
    nodes = tuple(each["node_id"] for each in verdicts if each["fits"])
    return dataclasses.replace(
        app_vm, spec=spec, nodes=nodes, why_not="; ".join(f"{each['name']} {each['why']}" for each in verdicts)
    )


def _belongs_where_deployed(name: str, target: Target, observed: Observed) -> bool:
    """Whether a VM has a port on 127.0.0.1, by which its owner means this machine, and its app is not on another one yet."""
    specs = (service.spec for service in target.services if name in (service.spec.name, service.spec.runs_in))
    is_elsewhere = any(vm.node_id not in ("", observed.connected_node_id) for vm in observed.members())
    return not is_elsewhere and any(spec.local_ports and not spec.clone_of and spec.scaling is None for spec in specs)


def _created_on(node_id: str, name: str, plan: Plan) -> Plan:
    """Return the plan with a new VM tied to a node until it runs there."""

    def tied(step: Step) -> list[Step]:
        if not (isinstance(step, CreateVm) and step.spec.name == name):
            return [step]
        spec = replace(step.spec, require=step.spec.require | {NODE_ID_LABEL: node_id})
        return [CreateVm(spec), AwaitVm(spec), RedefineVm(step.spec, has_trial=False, has_fresh_root=False)]

    services = (dataclasses.replace(each, steps=tuple(chain(*map(tied, each.steps)))) for each in plan.services)
    return dataclasses.replace(plan, services=tuple(services))


def _withdrawn_folders(owner: str, plan: Plan, observed: Observed, pending: Collection[str]) -> Iterator[Problem]:
    """Check the folders of an earlier release, which knows their mount points but not their paths."""
    for spec in _defined_specs(plan):
        if spec.is_app_vm:
            continue
        labels = observed.node_labels.get(spec.require.get(NODE_ID_LABEL, ""), {})
        for share in spec.shares:
            if not is_folder(share) or share.name in pending:
                continue
            if lacking := lacking_share((share,), labels, owner=owner):
                command = offer_command("PATH", owner, is_read_only=share.is_read_only)
                message = f"{labels.get('node', 'its node')} offers {own_name(spec.name)} no {lacking}"
                yield Problem(message, f"have its operator run this there: {command}")


def _mesh_notes(target: Target, hosts: Sequence[ShownNode]) -> Iterator[str]:
    """Name the nodes on which services cannot reach each other. Some apps work all the same, so this is no error."""
    if not _has_network_between_vms(target):
        return
    for node in hosts:
        has_local_mesh = LOCAL_MESH_LABELS.items() <= node["labels"].items()
        if node.get("mesh") is None and not (has_local_mesh and len(hosts) == 1):
            name = node["name"]
            others = "those on other nodes" if has_local_mesh else "the others"
            cause = "has no WireGuard" if has_local_mesh else "is not on the mesh"
            yield f"{name} {cause}, so a service there cannot reach {others} by name; run formation doctor on {name}"


def _has_network_between_vms(target: Target) -> bool:
    """Whether services in different VMs join the same network."""
    vms_by_network: dict[str, set[str]] = {}
    for service in target.services:
        for network in service.spec.networks:
            vms_by_network.setdefault(network, set()).add(service.spec.runs_in or service.spec.name)
    return any(len(vms) > 1 for vms in vms_by_network.values())


def _estimate(plan: Plan, observed: Observed, candidates: list[Candidate], free: Mapping[str, Amounts]) -> Estimate:
    left = dict(free)
    growth = list(_check_growth(plan, observed, left))
    found = estimate(candidates, left)
    found.problems[:0] = growth
    return found


def _new_vms(plan: Plan) -> list[VmSpec]:
    specs = [step.spec for step in plan.steps if isinstance(step, CreateVm) and not step.spec.runs_in]
    return [spec for spec in specs if spec.scaling is None or spec.replica <= spec.scaling.replicas_min]


def _free_of(node: ShownNode) -> Amounts:
    capacity, promised = node["capacity"], node["promised"]
    cpu_millis = capacity["vcpus"] * MILLIS_PER_CPU - promised.get("cpu_millis", promised["vcpus"] * MILLIS_PER_CPU)
    memory_mib = capacity["memory_mib"] - promised["memory_mib"]
    disk_gib = capacity["disk_gib"] - promised["disk_gib"]
    return max(0, cpu_millis), max(0, memory_mib), max(0, disk_gib)


def _candidate(session: AppSession, spec: VmSpec, observed: Observed, known: Collection[str]) -> Candidate:
    existing = tuple(name for name in spec.named_volumes if name in observed.volumes)
    # The spec names the node of its host folders, which may be yet to offer them.
    shares = tuple(share for share in spec.shares if not is_folder(share))
    answer = session.api.ask_placement(
        session.sign(request_for(replace(spec, named_volumes=existing, shares=shares))).signed.raw
    )
    homes = {observed.volumes[name].node_id for name in existing} - {""}
    verdicts = [each for each in answer["nodes"] if not homes or each["node_id"] in homes]
    nodes = tuple(each["node_id"] for each in verdicts if each["fits"] and each["node_id"] in known)
    # The space that a volume already takes is not needed again, and the node has judged the rest.
    stored = [volume for volume in spec.volumes if volume.name in existing and homes]
    stored_gib = sum(volume.size_gib for volume in stored if not volume.is_growing)
    if any(volume.is_growing for volume in stored):
        # Growing volumes count for 1 GiB together.
        stored_gib += 1
    why_not = "; ".join(f"{each['name']}, which has its data, {each['why']}" for each in verdicts) if homes else ""
    needs = total_of((amounts_of(spec), (0, 0, -min(stored_gib, spec.reserved().disk_gib))))
    return Candidate(spec=spec, needs=needs, nodes=nodes, why_not=why_not or answer["next_why"])


def _check_growth(plan: Plan, observed: Observed, free: dict[str, Amounts]) -> Iterator[Problem]:
    """Check that the VMs which stay on their nodes get their new sizes and ports there, and reserve the sizes in `free`."""
    members = observed.members()
    created = {step.spec.name for step in plan.steps if isinstance(step, CreateVm)}
    for spec in _defined_specs(plan):
        vm = observed.vms.get(spec.runs_in or spec.name)
        if vm is None or vm.node_id not in free or vm.spec.name in created:
            continue
        move = f"formation vm migrate {spec.name} --to NODE"
        before, after = amounts_of(vm.spec), amounts_of(spec)
        needs = (max(0, after[0] - before[0]), max(0, after[1] - before[1]), 0)
        if why := shortage(needs, free[vm.node_id]):
            yield Problem(f"{own_name(spec.name)} cannot grow on {vm.node}: it needs another {why}", f"move it first: {move}")
        else:
            free[vm.node_id] = total_of((free[vm.node_id], (-needs[0], -needs[1], 0)))
        for other in observed.vms.values():
            ports = fixed_ports(spec) & fixed_ports(other.spec)
            if ports and other.node_id == vm.node_id and other not in members:
                message = (
                    f"{own_name(other.spec.name)} already has port {min(ports)} on {vm.node}, which {own_name(spec.name)} needs"
                )
                yield Problem(message, f"choose another port, or move the VM first: {move}")


def _with_freed_nodes(
    candidate: Candidate, deleted: list[ObservedVm], observed: Observed, free: Mapping[str, Amounts]
) -> Candidate:
    """Add the nodes that can take a VM once these others are deleted. `free` has the open nodes, as they are then."""
    spec = candidate.spec
    homes = {observed.volumes[name].node_id for name in spec.named_volumes if name in observed.volumes} - {""}
    taken = {vm.node_id for vm in observed.vms.values() if vm not in deleted and _needs_other_node(spec, vm.spec)}
    emptied = {vm.node_id for vm in deleted} & free.keys()

    def can_take(node_id: str) -> bool:
        is_allowed = homes <= {node_id} and permits(spec.only_on, node_id)
        return is_allowed and suits(spec, observed.node_labels[node_id]) and not shortage(candidate.needs, free[node_id])

    freed = [node_id for node_id in sorted(emptied - taken - set(candidate.nodes)) if can_take(node_id)]
    return dataclasses.replace(candidate, nodes=(*candidate.nodes, *freed))


def _needs_other_node(spec: VmSpec, other: VmSpec) -> bool:
    """Whether a port or a group keeps two VMs from sharing a node."""
    return bool(fixed_ports(other) & fixed_ports(spec) or (spec.apart and other.apart == spec.apart))

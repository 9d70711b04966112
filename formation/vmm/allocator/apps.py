"""What the other services of an app mean for the placement of one of its VMs. Pure.

A release is recorded before its VMs are created, so it also tells of the services that do not exist yet.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from formation.core.app import AppRecord, Outcome, release_in_use
from formation.core.failover import is_eligible
from formation.core.model.vm_networks import DEFAULT_NETWORK
from formation.core.model.workload.host.access import LAN_ADDRESS, allow_command
from formation.core.spec import NodeRecord, PortMap, VmRecord, VmSpec
from formation.core.spec.access import advertised_access, kind_of, required_access
from formation.releases import Capability
from formation.vmm.allocator.volumes import volume_rejections
from formation.vmm.dependencies import StateView


def app_key(owner: str, spec: VmSpec) -> str:
    """Return what identifies a VM's app in the cluster; empty if it is in none."""
    return f"{owner}/{spec.app.app}" if spec.app else ""


def planned_ports(view: StateView, owner: str, app_vm: VmSpec, containers: Iterable[VmRecord]) -> list[PortMap]:
    """Return the host ports of the containers that an app VM is yet to get."""
    existing = {each.spec.name for each in containers}
    planned = _planned_specs(view, owner, app_vm) if app_vm.is_app_vm else ()
    return [port for spec in planned if spec.runs_in == app_vm.name and spec.name not in existing for port in spec.host_ports]


def spread_group(view: StateView, owner: str, spec: VmSpec) -> str:
    """Return the group whose members a VM prefers to avoid; empty if there is none.

    A fixed number of replicas stays with its app VM, unless it names a group: their app fails with that node anyway, and each
    further node only adds failures. Replicas that scale with their load need the CPUs of other nodes.
    """
    scaling = spec.scaling
    if scaling is None or spec.spread != scaling.service or scaling.replicas_min != scaling.replicas_max:
        return spec.spread
    return "" if any(each.is_app_vm for each in _planned_specs(view, owner, spec)) else spec.spread


def app_ranks(
    view: StateView, owner: str, spec: VmSpec, *, others: Iterable[VmRecord], nodes: Sequence[NodeRecord]
) -> dict[str, tuple[int, ...]]:
    """Rank nodes by the app VMs of this app that they have, then by its other VMs, then by the services that they could take.

    Then comes how much they allow the app, and last how many of the apps that it uses they have.

    Args:
      others: the other placed VMs. The members of a spread group say nothing about where their app is.
    """
    if spec.app is None:
        return {}
    key = app_key(owner, spec)
    app_vm_counts, vm_counts = Counter[str](), Counter[str]()
    for vm in others:
        if vm.placement is not None and app_key(vm.owner, vm.spec) == key and (vm.spec.is_app_vm or not vm.spec.spread):
            counts = app_vm_counts if vm.spec.is_app_vm else vm_counts
            counts[vm.placement.node_id] += 1
    possible_counts = Counter(
        node.node_id
        for planned in _planned_specs(view, owner, spec)
        for node in nodes
        if not planned.runs_in and is_eligible(node, planned, owner) and not volume_rejections(view, owner, planned, (node,))
    )
    access_counts = {node.node_id: len(advertised_access(node.labels, owner, spec.app.app)) for node in nodes}
    counters = (app_vm_counts, vm_counts, possible_counts, access_counts, _neighbour_counts(view, owner, spec))
    return {node.node_id: tuple(counts[node.node_id] for counts in counters) for node in nodes}


def _neighbour_counts(view: StateView, owner: str, spec: VmSpec) -> Counter[str]:
    """Count on each node the owner's other apps that share a network or a directory with this one."""
    # An older node would choose another node, and each could wait for the other's claim.
    if not view.has_level(Capability.NEIGHBOURS.since):
        return Counter()
    links = set().union(*map(_links_of, (spec, *_planned_specs(view, owner, spec))))
    neighbours = set()
    # The networks of an app VM are those of its containers.
    for vm in view.vms() if links else ():
        is_other_app = vm.owner == owner and vm.spec.app_name != spec.app_name and not vm.spec.clone_of
        if is_other_app and vm.placement is not None and not links.isdisjoint(_links_of(vm.spec)):
            neighbours.add((vm.placement.node_id, vm.spec.app_name or vm.spec.name))
    return Counter(node_id for node_id, _ in neighbours)


def _links_of(spec: VmSpec) -> set[tuple[str, str]]:
    """Any VM is in the default network unless it says otherwise, so that one tells nothing."""
    networks = {("network", name) for name in spec.networks if name != DEFAULT_NETWORK}
    return networks | {("share", share.name) for share in spec.shares}


def access_rejections(view: StateView, owner: str, spec: VmSpec) -> dict[str, str]:
    """Return the nodes that lack a permission which an app VM's containers require. If all lack it, the containers wait."""
    if spec.app is None or not spec.is_app_vm:
        return {}
    rejections: dict[str, str] = {}
    for permission in (each for planned in _planned_specs(view, owner, spec) for each in required_access(planned)):
        lacking = [
            node for node in view.nodes() if kind_of(permission) not in advertised_access(node.labels, owner, spec.app.app)
        ]
        if len(lacking) < len(view.nodes()):
            why = f"has not allowed it with `{allow_command(spec.app.app, [permission], account=owner)}`"
            if permission == LAN_ADDRESS:
                why = f"cannot give it an address on the LAN, or {why}"
            rejections |= {node.node_id: why for node in lacking}
    return rejections


def specs_in_use(app: AppRecord) -> list[VmSpec]:
    """Return the specs of an app's services, unless it is down."""
    if app.releases[-1].outcome is Outcome.REMOVED:
        return []
    return [service.spec for service in release_in_use(app.releases).services]


def _planned_specs(view: StateView, owner: str, member: VmSpec) -> list[VmSpec]:
    apps = (app for app in view.apps() if member.app and (app.owner, app.name) == (owner, member.app.app))
    return [spec for app in apps for spec in specs_in_use(app)]

"""Finds what keeps VMs from using IPv4 on the mesh, for `formation doctor` and `formation status`. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from formation.core.errors import ConflictError
from formation.core.event import Ipv4RangeProposed
from formation.core.own_names import own_name
from formation.core.spec import VmPhase
from formation.core.units import format_names
from formation.node.settings import NodeSettings
from formation.state.view import View

# Names listed in one message.
_NAMED_COUNT_MAX = 5
_SET_RANGE = "set node.mesh_ipv4_range to {} on all voters, and restart them one at a time"


class Problem(NamedTuple):
    """A cause and its fix."""

    text: str
    hint: str


def hidden_networks(view: View, settings: NodeSettings) -> Problem | None:
    """Report the entries of `node.vm_reach` that guests lose, in whole or in part, because they route the range to the mesh."""
    network = view.ipv4_range() or settings.mesh_ipv4_range
    hidden = [str(target.network) for target in settings.vm_reach if target.network.overlaps(network)]
    if not hidden or not settings.mesh:
        return None
    return Problem(
        f"node.vm_reach allows {_some(hidden)}, but VMs send traffic for {network} to the mesh",
        "narrow node.vm_reach, or " + _SET_RANGE.format("a range that the host's networks do not use"),
    )


def ipv4_problems(view: View, settings: NodeSettings, *, name_of: Callable[[str], str]) -> Iterator[Problem]:
    """Yield every problem with the range and the VMs' addresses. `name_of` returns a node's name."""
    if hidden := hidden_networks(view, settings):
        yield hidden
    network, votes = view.ipv4_range(), view.ipv4_votes()
    wanted = {str(settings.mesh_ipv4_range), *votes.values()}
    if len(wanted | ({str(network)} if network else set())) > 1:
        others = [f"{name_of(node_id)} has {text}" for node_id, text in votes.items() if text != str(network)]
        if settings.mesh_ipv4_range != network:
            others.append(f"{settings.name} has {settings.mesh_ipv4_range}")
        in_effect = f"the cluster uses {network}" if network else "VMs have no IPv4 addresses until the voters agree"
        yield Problem(
            f"node.mesh_ipv4_range differs: {in_effect}; {_some(others)}", "set the same range on all nodes, and restart them"
        )
    if network is None:
        try:
            view.check_known(Ipv4RangeProposed)
        except ConflictError as exc:
            yield Problem(f"VMs have no IPv4 addresses yet: {exc.message}", exc.hint)
        return
    placed = [(vm, view.node(vm.placement.node_id)) for vm in view.vms() if vm.placement is not None]
    on_mesh = [vm for vm, node in placed if node is not None and node.has_vm_mesh]
    if names := [vm.spec.name for vm in on_mesh if view.ipv4_address(vm.vm_id) is None]:
        yield Problem(
            f"{network} is full, so these VMs have no IPv4 address: {_some(map(own_name, names))}",
            "delete unused VMs, or " + _SET_RANGE.format("a larger range that contains this one"),
        )
    running = [vm for vm in on_mesh if vm.status.phase is VmPhase.RUNNING and view.ipv4_address(vm.vm_id) is not None]
    if names := [vm.spec.name for vm in running if view.guest_ipv4_address(vm.vm_id) is None]:
        yield Problem(
            f"these VMs run without their IPv4 address: {_some(map(own_name, names))}", f"formation vm restart {min(names)}"
        )


def _some(names: Iterable[str]) -> str:
    return format_names(names, count_max=_NAMED_COUNT_MAX)

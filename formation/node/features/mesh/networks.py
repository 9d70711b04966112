"""The API route for VM networks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from formation.api.network import (
    LIST_NETWORKS,
    NetworkAliases,
    NetworkAssociation,
    NetworkDevice,
    NetworkRef,
    NetworkRule,
    NetworkVm,
    ShownNetwork,
)
from formation.core.errors import UsageError
from formation.core.ids import NodeId
from formation.core.model.vm_networks import Device, Network, Rule
from formation.net.config.acl import Networks
from formation.net.config.acl_feed import read_networks
from formation.net.config.external_peers import Devices, device_id
from formation.net.mesh import MeshService
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.local import LocalNode
from formation.node.queries.vms import VmViews

MS_PER_S = 1000


class Member(NamedTuple):
    """A VM's network membership."""

    vm_id: str
    name: str
    networks: tuple[str, ...]
    mesh_address: str
    mesh_ipv4: str = ""


class NetworksApi:
    """Handler for the network route."""

    def __init__(self, local: LocalNode, vm_views: VmViews, mesh: MeshService, devices: Devices) -> None:
        self._local = local
        self._vm_views = vm_views
        self._mesh = mesh
        self._devices = devices

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(LIST_NETWORKS, self.get_networks, query=("account",)),)

    async def get_networks(self, request: RouteRequest) -> list[ShownNetwork]:
        """List an account's networks with their VMs, devices, associations, aliases and rules.

        Raises:
          UsageError: `account` is missing.
        """
        account = request.query.get("account", "")
        if not account:
            raise UsageError("the account parameter is required", hint="GET /v1/networks?account=did:key:…")
        view = self._local.state.view
        members = [
            Member(vm.vm_id, vm.spec.name, vm.spec.networks, self._vm_views.mesh_address(vm), self._vm_views.mesh_ipv4(vm))
            for vm in view.vms()
            if vm.owner == account
        ]
        tunnels, now_ms = await self._mesh.tunnels(), self._local.now_ms()

        def show_device(device: Device) -> NetworkDevice:
            tunnel = tunnels.get(self._devices.tunnel_of(device))
            heard_ms = tunnel.heard_ms if tunnel is not None else 0
            return {
                "name": device.name,
                "mesh_address": self._mesh.vm_address(device_id(device)),
                "mesh_ipv4": str(self._mesh.ipv4_address(device_id(device)) or ""),
                "gateway_id": device.gateway,
                "gateway": self._local.node_name(NodeId(device.gateway)),
                "state": self._state_of(device, now_s=now_ms // MS_PER_S),
                "expires_s": device.expires_s,
                "heard_ago_s": round((now_ms - heard_ms) / MS_PER_S, 1) if heard_ms else None,
            }

        return show_networks(read_networks(view), account, members, handle_of=self._local.handle_of, show_device=show_device)

    def _state_of(self, device: Device, *, now_s: int) -> str:
        """Return `invited`, `expired`, `joined` or `left`; or "" if this node is not the device's gateway and cannot know."""
        devices = self._devices
        if device.gateway != self._local.node_id:
            return ""
        if devices.tunnel_of(device):
            return "joined"
        return "left" if devices.has_left(device) else "expired" if now_s >= device.expires_s else "invited"


def show_networks(
    networks: Networks,
    account: str,
    vms: Sequence[Member],
    *,
    handle_of: Callable[[str], str],
    show_device: Callable[[Device], NetworkDevice],
) -> list[ShownNetwork]:
    """Return the API representation of an account's networks. `vms` are its VMs, and `handle_of` may return ""."""
    devices = networks.devices_of(account)
    shown = []
    for network in networks.of(account):
        its_devices = [show_device(device) for device in devices if device.network == network]
        shown.append(_show(networks, network, vms, its_devices, handle_of))
    return shown


def _show(
    networks: Networks, network: Network, vms: Iterable[Member], devices: list[NetworkDevice], handle_of: Callable[[str], str]
) -> ShownNetwork:
    def shown(other: Network) -> NetworkRef:
        is_own = other.account == network.account
        return {
            "account": other.account,
            "handle": handle_of(other.account),
            "is_own": is_own,
            "name": other.name,
            "docker_name": next(iter(networks.docker_names(other)), other.name),
        }

    def shown_rule(rule: Rule) -> NetworkRule:
        return {
            "target": names.get(rule.target, rule.target),
            "port": "all" if rule.port is None else str(rule.port),
            "source": None if rule.source is None else shown(rule.source),
            "is_allowed": rule.is_allowed,
            "key": rule.key,
        }

    members = [vm for vm in vms if network.name in vm.networks]
    names = {vm.vm_id: vm.name for vm in members}
    said, asked, joined = set(networks.offers_made(network)), set(networks.offers_received(network)), networks.joined(network)
    rules = chain.from_iterable(networks.rules(network.account, target) for target in (network.name, *names))
    shown_vms: list[NetworkVm] = [
        {"vm_id": vm.vm_id, "name": vm.name, "mesh_address": vm.mesh_address, "mesh_ipv4": vm.mesh_ipv4} for vm in members
    ]
    associations: list[NetworkAssociation] = [
        {**shown(other), "is_joined": other in joined, "is_wanted": other in said, "is_asked": other in asked}
        for other in sorted(said | asked)
    ]
    aliases: list[NetworkAliases] = [
        {"target": each.target, "target_name": names.get(each.target, each.target), "names": list(each.names)}
        for each in networks.aliases(network)
    ]
    return {
        "name": network.name,
        "docker_names": list(networks.docker_names(network)),
        "vms": shown_vms,
        "associations": associations,
        "aliases": aliases,
        "rules": [shown_rule(rule) for rule in rules],
        "devices": devices,
    }

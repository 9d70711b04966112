"""Constructs the services of the network layer."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from formation.core.clock import NS_PER_S
from formation.core.manifest import Manifest
from formation.core.spec import VmRecord
from formation.net.config.acl import Networks
from formation.net.config.external_peers import Devices
from formation.net.config.ipam import node_prefix, vm_address, vm_prefix
from formation.net.config.ports import may_open
from formation.net.dns.index import Names
from formation.net.dns.scope import Scopes
from formation.net.dns.server import DnsService
from formation.net.dns.zone import Zone
from formation.net.ingress.open_ports import OpenPorts
from formation.net.ingress.service import ROLE as INGRESS_ROLE
from formation.net.ingress.service import IngressService
from formation.net.lan.service import LanService
from formation.net.mesh import MeshService
from formation.net.nat.relay_server import RelayService
from formation.net.nat.service import PathService
from formation.net.rotation.announcer import Announcer
from formation.net.rotation.watcher import Watcher
from formation.net.rotation.wire import PROTOCOL as ROTATION_PROTOCOL
from formation.net.routed.offers import offers_of
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.node.settings import NodeSettings
from formation.node.wiring.mesh_backend import MakeFabric, choose_shortcut, share_port
from formation.p2p.kad.wire import role_key
from formation.p2p.service import P2pService, Reach
from formation.state.change_feed import Level
from formation.state.service import StateService

if TYPE_CHECKING:
    from formation.net.routed.local_names import LocalNames


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The services that connect VMs to each other and to their visitors."""

    net: NetService
    mesh: MeshService
    lan: LanService
    devices: Devices
    dns: DnsService
    ingress: IngressService
    routed: RoutedPorts
    local_names: LocalNames | None
    rotation: Watcher


def build_net(
    settings: NodeSettings, manifest: Manifest, state: StateService, owners: OwnerSettings, rng: random.Random
) -> NetService:
    """Construct the service that gives VMs their addresses and ports."""

    def may_open_ports(vm_id: str) -> bool | None:
        vm = state.view.vm(vm_id)
        return None if vm is None else may_open(vm, owners.accounts(), state.view.app)

    def app_vm_of(vm_id: str) -> str:
        vm = state.view.vm(vm_id)
        return "" if vm is None else vm.spec.runs_in_id or ""

    return NetService(
        data_dir=settings.data_dir / "net",
        public_address=settings.address_detection or settings.public_address,
        may_open=may_open_ports,
        app_vm_of=app_vm_of,
        rng=rng,
        reach=settings.vm_reach,
        mesh_ipv6=(vm_prefix(manifest.mesh_id), node_prefix(manifest.mesh_id)),
        guest_ipv4=lambda vm_id: state.view.guest_ipv4_address(vm_id),
    )


def build_network(
    local: LocalNode, net: NetService, *, owners: OwnerSettings, rng: random.Random, make_fabric: MakeFabric | None
) -> Network:
    """Construct the other services, and connect `net` to them."""
    settings, manifest, node_id, state, p2p = local.settings, local.manifest, local.node_id, local.state, local.p2p
    mesh, devices, names = _build_mesh(local, net, make_fabric)
    net.use_mesh(mesh)
    lan = LanService(
        mesh=mesh, access=net.access, containers=partial(_attached_containers, local, net), vm_mbit=settings.vm_mbit
    )
    announcer = Announcer(is_member=local.is_member)
    p2p.serve_stream(ROTATION_PROTOCOL, announcer.serve)
    ingress = IngressService(
        settings=settings.ingress,
        names=names,
        suffix=settings.dns.suffix,
        node_id=node_id,
        net=net,
        p2p=p2p,
        mesh=mesh,
        guest_ipv4_of=lambda vm_id: state.view.guest_ipv4_address(vm_id),
        record_of=lambda vm_id: state.view.vm(vm_id),
        owners=owners,
    )
    net.scopes = scopes = Scopes(
        names=names,
        networks=mesh.networks,
        node_id=node_id,
        egress=settings.vm_reach,
        access=net.access,
        ranges=lambda: (vm_prefix(manifest.mesh_id), state.view.ipv4_range()),
        find_app=lambda owner, name: state.view.app(owner, name),
        ingress_address=ingress.devices.resolve,
    )
    dns = DnsService(Zone(names, suffix=settings.dns.suffix, server=lambda: net.public_address, scopes=scopes), settings.dns)
    routed = RoutedPorts(
        is_on=settings.routes_ports,
        node_id=node_id,
        state=state,
        names=names,
        owners=owners,
        net=net,
        mesh=mesh,
        suffix=settings.dns.suffix,
        streams=ingress.streams,
        is_of_ingress=ingress.uses_port,
        ports_of_hostnames=ingress.ports_of_hostnames,
    )
    net.forwarder, mesh.grants = routed, lambda: routed.grants() | ingress.device_grants()
    mesh.visits, ingress.connect_for = routed.visits, routed.paths.connect_for
    local_names = None
    if settings.routes_ports and settings.mdns:
        from formation.net.routed.local_names import LocalNames

        local_names = LocalNames(
            lambda: offers_of(routed.statuses(), cluster=manifest.mesh_id), lambda: net.listening.bound, rng
        )
    rotation = Watcher(
        node_id=node_id,
        p2p=p2p,
        names=names,
        announcer=announcer,
        ingress=ingress if ingress.is_on else None,
        is_member=local.is_member,
        holder_of=lambda vm_id: placement.node_id if (placement := state.view.claim(vm_id)) is not None else "",
    )
    mesh.published = open_ports = OpenPorts(names, suffix=settings.dns.suffix, is_ingress=ingress.is_on)

    def switch_ingress() -> None:
        open_ports.is_ingress = ingress.is_on
        mesh.reconcile_nowait()
        rotation.set_ingress(ingress if ingress.is_on else None)
        (p2p.provide if ingress.is_on else p2p.stop_providing)(role_key(INGRESS_ROLE))

    ingress.on_switch = switch_ingress
    if ingress.domains.all():
        p2p.provide(role_key(INGRESS_ROLE))
    return Network(
        net=net,
        mesh=mesh,
        lan=lan,
        devices=devices,
        dns=dns,
        ingress=ingress,
        routed=routed,
        local_names=local_names,
        rotation=rotation,
    )


def _attached_containers(local: LocalNode, net: NetService) -> Iterator[VmRecord]:
    """Yield the containers that have an interface on this node, and are still placed here."""
    for lease in net.leases():
        record = local.state.view.vm(lease.vm_id, Level.OBSERVED) if lease.app_vm_id else None
        if record is not None and record.placement is not None and record.placement.node_id == local.node_id:
            yield record


def _build_mesh(local: LocalNode, net: NetService, make_fabric: MakeFabric | None) -> tuple[MeshService, Devices, Names]:
    settings, manifest, node_id = local.settings, local.manifest, local.node_id
    state, p2p, clock = local.state, local.p2p, local.clock
    networks = Networks()
    relay = RelayService(
        p2p=p2p,
        is_member=lambda peer: (node := state.view.node(peer)) is not None and node.mesh is not None,
        is_willing=lambda: _relays_tunnels(settings, p2p),
        rate_mbit=settings.mesh_relay_mbit,
        shortcut=choose_shortcut(settings, node_id),
    )
    devices = Devices(
        settings.data_dir / "net" / "devices.json",
        node_id=node_id,
        networks=networks,
        serves=lambda account_id: account_id in settings.operators | settings.users,
        now_s=lambda: clock.now_ns() // NS_PER_S,
        on_change=lambda: mesh.reconcile_nowait(),
    )
    # The serial keeps rising across restarts, because the zone changes far less than once per second.
    names = Names(
        founders={voter.name: voter.node_id for voter in manifest.voters},
        mesh_address=partial(vm_address, manifest.mesh_id),
        mesh_ipv4=lambda owner_id: (
            state.view.guest_ipv4_address(owner_id) or devices.configured_ipv4(owner_id, state.view.ipv4_address(owner_id))
        ),
        serial=clock.now_ns() // NS_PER_S,
        clock=clock,
    )
    mesh = MeshService(
        data_dir=settings.data_dir / "net",
        network_id=manifest.mesh_id,
        node_id=node_id,
        nodes=lambda: [node for node in state.view.nodes() if state.view.may_write(node.node_id)],
        vms=lambda: state.view.vms(),
        networks=networks,
        clock=clock,
        port=settings.mesh_port,
        make_fabric=make_fabric,
        attached=net.vms_on_mesh(),
        paths=PathService(node_id=node_id, p2p=p2p, relay=relay, clock=clock, open_port=partial(share_port, settings)),
        devices=devices,
        ipv4_address=lambda owner_id: state.view.ipv4_address(owner_id),
        ipv4_range=lambda: state.view.ipv4_range(),
    )
    names.set_live(node_id, True)
    return mesh, devices, names


def _relays_tunnels(settings: NodeSettings, p2p: P2pService) -> bool:
    """Return whether to relay tunnels. In auto mode a publicly reachable node does, as for libp2p connections."""
    return settings.mesh_relay == "on" or (settings.mesh_relay == "auto" and p2p.reachability().verdict is Reach.PUBLIC)

"""Constructs a node's adapters and services from its settings, from the bottom layer up. No other module constructs them."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from formation.core.clock import NS_PER_MS, NS_PER_S, Clock, SystemClock
from formation.core.config import config_path
from formation.core.crypto.keys import KeyPair
from formation.core.files.reserve import Reserve
from formation.core.ids import NodeId
from formation.core.manifest import Manifest, read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.core.spec import Resources
from formation.core.units import GIB
from formation.net.config.acl import Networks
from formation.net.config.acl_feed import NetworksFeed
from formation.net.config.external_peers import Devices
from formation.net.config.ipam import node_prefix, vm_address, vm_prefix
from formation.net.config.ports import may_open
from formation.net.dns.index import Names
from formation.net.dns.index_feed import NamesFeed
from formation.net.dns.scope import Scopes
from formation.net.dns.server import DnsService
from formation.net.dns.zone import Zone
from formation.net.host.resolved import HostDns
from formation.net.ingress.open_ports import OpenPorts
from formation.net.ingress.service import IngressService
from formation.net.mesh import MeshService
from formation.net.nat.relay_server import RelayService
from formation.net.nat.service import PathService
from formation.net.rotation.announcer import Announcer
from formation.net.rotation.watcher import Watcher
from formation.net.rotation.wire import PROTOCOL as ROTATION_PROTOCOL
from formation.net.routed.offers import offers_of
from formation.net.routed.service import RoutedPorts
from formation.net.service import NetService
from formation.node.api.app import ApiParts
from formation.node.api.disks import DiskApi
from formation.node.apps.routing import RoutingApi
from formation.node.backups.api import serve_backups
from formation.node.backups.folders.peers import serve_folder_tasks
from formation.node.backups.targets.service import BackupTargets
from formation.node.cluster.invitation_api import InvitationApi
from formation.node.cluster.join_server import JoinServer
from formation.node.dispatch import Dispatch
from formation.node.identity import load_or_make_key, read_network_key
from formation.node.images.gc_roots import image_needs
from formation.node.liveness import Liveness, SteadyClock
from formation.node.mesh_backend import MakeFabric, choose_fabric, choose_shortcut, share_port
from formation.node.observability.problem_sources import add_sources
from formation.node.owner.notifier import Notifier
from formation.node.owner.problem import Problems
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.attach import Attach
from formation.node.proxy.forward import RequestForwarder
from formation.node.proxy.images import ImageRelay
from formation.node.proxy.migrate import MigrateApi
from formation.node.proxy.sealed_secrets import SealedSecretsApi
from formation.node.proxy.sleep import SleepApi
from formation.node.queries.node import NodeQueries
from formation.node.queries.probes.dial_back import DialBacks
from formation.node.queries.probes.survey import Survey
from formation.node.settings import NodeSettings, offered_capacity
from formation.node.submit import IntentSubmitter
from formation.p2p.kad.wire import role_key
from formation.p2p.nat.connections import Routes
from formation.p2p.peers.store import FilePeerStore
from formation.p2p.service import P2pService, Reach, RelayMode
from formation.pack.kernel.store import KernelStore
from formation.pack.service import PackService
from formation.pack.store.caches import Cache
from formation.state.cell_reader import CellReader
from formation.state.service import StateService
from formation.state.store.interface import Store
from formation.state.store.reserved import ReservedStore
from formation.vmm.devices.passthrough import HostDevices, find_host_devices
from formation.vmm.devices.shares import check_folder
from formation.vmm.host.memory import HostMemory, read_host_memory
from formation.vmm.hypervisor.hardware import Quota
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.hypervisor.qemu.templates.store import TEMPLATES_FOLDER
from formation.vmm.service import VmmService


@dataclass(frozen=True, slots=True, kw_only=True)
class Node(ApiParts):
    """The connected services of one node."""

    settings: NodeSettings
    manifest: Manifest
    capacity: Resources
    clock: Clock
    p2p: P2pService
    state: StateService
    net: NetService
    mesh: MeshService
    vmm: VmmService
    names_feed: NamesFeed
    networks_feed: NetworksFeed
    dns: DnsService
    host_dns: HostDns
    ingress: IngressService
    rotation: Watcher
    liveness: Liveness
    dispatch: Dispatch


def import_libp2p() -> None:
    """Import the libp2p adapter now, which `build_node` otherwise does. Logging must be configured."""
    import formation.p2p.libp2p.host  # noqa: F401


async def build_node(settings: NodeSettings) -> Node:
    """Build a node without starting it. The data directory must be prepared and locked.

    Raises:
      UsageError: the settings, key or manifest are invalid.
      HostError: the data directory cannot be used, or the store is locked.
    """
    # libp2p must be imported after logging is configured.
    from formation.p2p.libp2p.host import make_libp2p_transport
    from formation.vmm.hypervisor.detect import choose_hypervisor

    manifest = read_manifest(manifest_in_force(settings.manifest, settings.data_dir))
    for share in settings.shares:
        check_folder(share, private=(settings.data_dir, settings.cache_dir, settings.api_socket.parent))
    key = load_or_make_key(settings.data_dir)
    # Peers see this generator's output in Kademlia keys, and must not be able to predict which peer is queried next.
    rng = random.SystemRandom()

    voters = {voter.node_id: manifest.addresses_of(voter) for voter in manifest.voters if voter.node_id != key.node_id}
    linked = frozenset(voters) if key.public_key in {voter.public_key for voter in manifest.voters} else frozenset()
    network_key = None if settings.network_key is None else read_network_key(settings.network_key)
    transport = make_libp2p_transport(
        key, settings.listen, public_name=settings.public_address, security=settings.security, network_key=network_key
    )
    clock = SystemClock()
    mdns = None
    if settings.mdns:
        from formation.p2p.discovery.mdns import Mdns

        mdns = Mdns(network_id=manifest.network_id, node_id=key.node_id, rng=rng)
    p2p = P2pService(
        transport=transport,
        known_peers=voters | {peer: (*given, *voters.get(peer, ())) for peer, given in settings.bootstrap.items()},
        linked=linked,
        rng=rng,
        store=FilePeerStore(settings.data_dir / "peers.cbor"),
        now_ms=lambda: clock.now_ns() // NS_PER_MS,
        denied=settings.deny_peers,
        allowed=settings.allow_peers,
        network_id=manifest.network_id,
        link_suffix=manifest.protocol_suffix,
        kad_mode=settings.kademlia,
        mdns=mdns,
        routes=transport.routes,
        relay=RelayMode(settings.relay),
    )
    for role in settings.roles:
        p2p.provide(role_key(role))
    hypervisor = await choose_hypervisor(
        settings.hypervisor,
        accelerator=settings.accelerator,
        architecture=settings.architecture,
        uses_templates=settings.has_vm_templates,
        data_dir=settings.data_dir,
        quota=Quota(line_mbit=settings.vm_mbit, disk_mib=settings.vm_disk_mib, reach=settings.vm_reach),
    )
    host_devices = await find_host_devices(
        settings.gpus,
        can=hypervisor.capabilities,
        folder=settings.data_dir / "vms",
        shares=settings.shares,
        private=_private_paths(settings),
    )
    capacity = msgspec.structs.replace(offered_capacity(settings), gpus=host_devices.models, pinned_cpus=host_devices.cpu_count)
    return assemble(
        settings,
        key=key,
        manifest=manifest,
        capacity=capacity,
        clock=clock,
        rng=rng,
        p2p=p2p,
        store=ReservedStore(state_folder(settings.data_dir, manifest), Reserve(settings.data_dir)),
        pack=PackService(
            data_dir=settings.data_dir / "images",
            cache_dir=settings.cache_dir,
            p2p=p2p,
            architecture=settings.architecture,
            debian_mirror=settings.debian_mirror,
            registry_mirrors=settings.registry_mirrors,
            quota_bytes=settings.image_gib * GIB,
            rate_bytes_per_s=settings.image_mbit * 1_000_000 // 8,
        ),
        hypervisor=hypervisor,
        host_devices=host_devices,
        routes=transport.routes,
        make_fabric=choose_fabric(settings, hypervisor.capabilities, network_id=manifest.mesh_id, node_id=key.node_id),
    )


def _private_paths(settings: NodeSettings) -> tuple[Path, ...]:
    config = config_path(os.environ, is_root=os.geteuid() == 0)
    files = (config, config.with_name("account.key"), settings.manifest, settings.network_key, settings.api_certificate)
    return (settings.data_dir, settings.cache_dir, settings.api_socket, *filter(None, files))


def assemble(
    settings: NodeSettings,
    *,
    key: KeyPair,
    manifest: Manifest,
    capacity: Resources,
    clock: Clock,
    rng: random.Random,
    p2p: P2pService,
    store: Store,
    pack: PackService,
    hypervisor: Hypervisor,
    host_devices: HostDevices | None = None,
    routes: Routes | None = None,
    make_fabric: MakeFabric | None = None,
    read_host_memory: Callable[[], HostMemory | None] = read_host_memory,
) -> Node:
    """Connect the services to the given adapters, which are fakes in tests."""
    state = StateService(manifest=manifest, key=key, store=store, p2p=p2p, clock=clock, rng=rng)
    liveness = Liveness(own_id=key.node_id, clock=SteadyClock())

    def may_host(node_id: NodeId) -> bool:
        """Exclude dismissed nodes, which may still be connected but cannot claim a VM."""
        return liveness.is_live(node_id) and state.view.may_write(node_id)

    def may_open_ports(vm_id: str) -> bool | None:
        vm = state.view.vm(vm_id)
        return None if vm is None else may_open(vm, owners.accounts(), state.view.app)

    owners = OwnerSettings(settings.data_dir, node_id=key.node_id, state=state, p2p=p2p)
    net = NetService(
        data_dir=settings.data_dir / "net",
        public_address=settings.address_detection or settings.public_address,
        may_open=may_open_ports,
        rng=rng,
        reach=settings.vm_reach,
        mesh_ipv6=(vm_prefix(manifest.mesh_id), node_prefix(manifest.mesh_id)),
        guest_ipv4=lambda vm_id: state.view.guest_ipv4_address(vm_id),
    )
    networks = Networks()
    relay = RelayService(
        p2p=p2p,
        is_member=lambda node_id: (node := state.view.node(node_id)) is not None and node.mesh is not None,
        is_willing=lambda: _relays_tunnels(settings, p2p),
        rate_mbit=settings.mesh_relay_mbit,
        shortcut=choose_shortcut(settings, key.node_id),
    )
    devices = Devices(
        settings.data_dir / "net" / "devices.json",
        node_id=key.node_id,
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
        node_id=key.node_id,
        nodes=lambda: [node for node in state.view.nodes() if state.view.may_write(node.node_id)],
        vms=lambda: state.view.vms(),
        networks=networks,
        clock=clock,
        port=settings.mesh_port,
        make_fabric=make_fabric,
        attached=net.vms_on_mesh(),
        paths=PathService(node_id=key.node_id, p2p=p2p, relay=relay, clock=clock, open_port=partial(share_port, settings)),
        devices=devices,
        ipv4_address=lambda owner_id: state.view.ipv4_address(owner_id),
        ipv4_range=lambda: state.view.ipv4_range(),
        published=OpenPorts(names, suffix=settings.dns.suffix, is_ingress=settings.ingress.is_on),
    )
    net.use_mesh(mesh)
    announcer = Announcer(is_member=lambda node_id: state.view.may_write(node_id))
    p2p.serve_stream(ROTATION_PROTOCOL, announcer.serve)
    kernels = KernelStore(settings.data_dir / "kernels", cache_dir=settings.cache_dir, mirror=settings.debian_mirror)
    pack.caches.add([Cache(name="guest kernel", directory=kernels.directory, idle_max_s=None)])
    vmm = VmmService(
        node_id=key.node_id,
        state=state,
        pack=pack,
        net=net,
        streams=p2p,
        hypervisor=hypervisor,
        sleep_reserved_percent=settings.sleep_reserved_percent,
        copy_rate_bytes_per_s=settings.copy_mbit * 1_000_000 // 8,
        data_dir=settings.data_dir / "vms",
        capacity=capacity,
        is_live=may_host,
        clock=clock,
        rng=rng,
        host_devices=host_devices,
        read_host_memory=read_host_memory,
        names=names,
        announcer=announcer,
        key=key,
        kernels=kernels,
    )
    # The hypervisor's driver limits and evicts them, because only it knows when one is being made or cloned.
    pack.caches.add([Cache(name="VM templates", directory=settings.data_dir / "vms" / TEMPLATES_FOLDER, idle_max_s=None)])
    state.is_peer_blocked = vmm.conditions.is_blocked
    # Read `state.view` on each call, because loading the state replaces it.
    pack.set_needs(lambda digests: image_needs(state.view, key.node_id, digests))
    names.set_live(key.node_id, True)
    names_feed = NamesFeed(names, state)
    scopes = Scopes(
        names=names,
        networks=networks,
        node_id=key.node_id,
        egress=settings.vm_reach,
        ranges=lambda: (vm_prefix(manifest.mesh_id), state.view.ipv4_range()),
    )
    dns = DnsService(Zone(names, suffix=settings.dns.suffix, server=lambda: net.public_address, scopes=scopes), settings.dns)
    host_dns = HostDns(
        is_wanted=settings.dns_host, suffix=settings.dns.suffix, network_id=manifest.mesh_id, node_id=key.node_id
    )
    ingress = IngressService(
        settings=settings.ingress,
        names=names,
        suffix=settings.dns.suffix,
        node_id=key.node_id,
        net=net,
        p2p=p2p,
        mesh=mesh,
        guest_ipv4_of=lambda vm_id: state.view.guest_ipv4_address(vm_id),
        owners=owners,
    )
    routed = RoutedPorts(
        is_on=settings.routes_ports,
        node_id=key.node_id,
        state=state,
        names=names,
        owners=owners,
        net=net,
        mesh=mesh,
        streams=ingress.streams,
        is_of_ingress=ingress.uses_port,
    )
    net.forwarder, mesh.grants = routed, routed.grants
    local_names = None
    if settings.routes_ports and settings.mdns:
        from formation.net.routed.local_names import LocalNames

        local_names = LocalNames(
            lambda: offers_of(routed.statuses(), cluster=manifest.mesh_id), lambda: net.listening.bound, rng
        )
    rotation = Watcher(
        node_id=key.node_id,
        p2p=p2p,
        names=names,
        announcer=announcer,
        ingress=ingress if settings.ingress.is_on else None,
        is_member=lambda node_id: state.view.may_write(node_id),
        holder_of=lambda vm_id: placement.node_id if (placement := state.view.claim(vm_id)) is not None else "",
    )
    dispatch = Dispatch(node_id=key.node_id, state=state, pack=pack, vmm=vmm, mesh=mesh)
    p2p.on_peer(liveness.on_peer)
    p2p.on_peer(dispatch.on_peer)
    p2p.on_peer(names_feed.on_peer)
    p2p.on_peer(rotation.on_peer)
    problems = Problems()
    notifier = Notifier(
        node_id=key.node_id,
        node_name=settings.name,
        cluster_name=manifest.name,
        owners=owners,
        problems=problems,
        is_live=liveness.is_live,
    )
    reads = NodeQueries(
        node_id=key.node_id,
        settings=settings,
        manifest=manifest,
        state=state,
        p2p=p2p,
        vmm=vmm,
        kernels=kernels,
        dns=dns,
        host_dns=host_dns,
        ingress=ingress,
        net=net,
        mesh=mesh,
        routed=routed,
        local_names=local_names,
        devices=devices,
        liveness=liveness,
        owners=owners,
        problems=problems,
        notifier=notifier,
        survey=Survey(p2p=p2p, routes=routes, state=state, mesh=mesh, is_ingress=settings.ingress.is_on),
        dial_backs=DialBacks(p2p, routes, is_member=lambda node_id: state.view.may_write(node_id)),
        clock=clock,
        started_ns=clock.now_ns(),
    )
    add_sources(reads)
    MigrateApi(reads).serve()
    SleepApi(reads).serve()
    DiskApi(reads).serve()
    RoutingApi(reads).serve()
    serve_backups(reads)
    serve_folder_tasks(reads)
    InvitationApi(reads).serve()
    JoinServer(reads).serve()
    SealedSecretsApi(reads, key).serve()
    return Node(
        settings=settings,
        key=key,
        manifest=manifest,
        capacity=capacity,
        clock=clock,
        p2p=p2p,
        state=state,
        pack=pack,
        net=net,
        mesh=mesh,
        vmm=vmm,
        names_feed=names_feed,
        networks_feed=NetworksFeed(networks, state, on_change=mesh.reconcile_nowait),
        dns=dns,
        host_dns=host_dns,
        ingress=ingress,
        rotation=rotation,
        liveness=liveness,
        dispatch=dispatch,
        reads=reads,
        attach=Attach(reads),
        submitter=IntentSubmitter(reads, pack),
        forward=RequestForwarder(reads),
        relay=ImageRelay(reads),
        targets=BackupTargets(reads, pack),
        cells=CellReader(manifest=manifest, state=state, p2p=p2p, clock=clock, rng=rng),
    )


def _relays_tunnels(settings: NodeSettings, p2p: P2pService) -> bool:
    """Return whether to relay tunnels. In auto mode a publicly reachable node does, as for libp2p connections."""
    return settings.mesh_relay == "on" or (settings.mesh_relay == "auto" and p2p.reachability().verdict is Reach.PUBLIC)

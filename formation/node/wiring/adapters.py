"""Builds a node on the real machine, with libp2p, a hypervisor and files. The simulator has fakes for these."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path

import msgspec

from formation.core.clock import NS_PER_MS, SystemClock
from formation.core.files.reserve import Reserve
from formation.core.manifest import read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.core.units import GIB
from formation.node.identity import load_or_make_key, read_network_key
from formation.node.settings import NodeSettings, offered_capacity, private_paths
from formation.node.wiring.assembly import assemble
from formation.node.wiring.mesh_backend import choose_fabric
from formation.node.wiring.node import Node
from formation.p2p.kad.wire import role_key
from formation.p2p.peers.store import FilePeerStore
from formation.p2p.service import P2pService, RelayMode
from formation.pack.service import PackService
from formation.state.store.reserved import ReservedStore
from formation.vmm.devices.passthrough import find_host_devices
from formation.vmm.devices.shares import check_folder
from formation.vmm.hypervisor.hardware import Quota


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
        prepare_runtime=partial(_prepare_host_runtime, settings),
        quota=Quota(line_mbit=settings.vm_mbit, disk_mib=settings.vm_disk_mib, reach=settings.vm_reach),
    )
    host_devices = await find_host_devices(
        settings.gpus,
        can=hypervisor.capabilities,
        folder=settings.data_dir / "vms",
        shares=settings.shares,
        private=private_paths(settings),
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


def _prepare_host_runtime(settings: NodeSettings) -> Path:
    from formation.pack.base.host_runtime import prepare_host_runtime

    return prepare_host_runtime(settings.cache_dir, settings.data_dir / "host-runtime", mirror=settings.debian_mirror)

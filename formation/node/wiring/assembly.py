"""Constructs the services that features share, from the bottom layer up, and adds the features."""

from __future__ import annotations

import random
from collections.abc import Callable

from formation.core.clock import Clock
from formation.core.crypto.keys import KeyPair
from formation.core.manifest import Manifest
from formation.core.spec import Resources
from formation.node.advertise import Advertiser
from formation.node.dispatch import Dispatch
from formation.node.features.api.feature import api_feature
from formation.node.features.backups.targets.service import BackupTargets
from formation.node.features.cluster.trial_period import TrialKeeper
from formation.node.features.dashboard.server import Dashboard
from formation.node.features.guest.attach import Attach
from formation.node.features.home_address.service import HomeAddresses
from formation.node.features.images.relay import ImageRelay
from formation.node.features.notifications.notifier import Notifier
from formation.node.features.process.diagnostics import Diagnostics
from formation.node.features.workflows.runner import WorkflowRunner
from formation.node.owner.household import Household
from formation.node.owner.problem import Problems
from formation.node.owner.settings import OwnerSettings
from formation.node.proxy.forward import RequestForwarder
from formation.node.queries.liveness import Liveness, SteadyClock
from formation.node.queries.local import LocalNode
from formation.node.queries.probes.dial_back import DialBacks
from formation.node.queries.probes.survey import Survey
from formation.node.queries.status import StatusReport
from formation.node.queries.vms import VmViews
from formation.node.settings import NodeSettings
from formation.node.submit import IntentSubmitter
from formation.node.wiring.features import list_features
from formation.node.wiring.mesh_backend import MakeFabric
from formation.node.wiring.network import build_net, build_network
from formation.node.wiring.node import Node
from formation.p2p.nat.connections import Routes
from formation.p2p.service import P2pService
from formation.pack.kernel.store import KernelStore
from formation.pack.service import PackService
from formation.pack.store.caches import Cache
from formation.state.cell_reader import CellReader
from formation.state.service import StateService
from formation.state.store.interface import Store
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.host.memory import HostMemory, read_host_memory
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.hypervisor.qemu.templates.store import TEMPLATES_FOLDER
from formation.vmm.service.assembly import build_vmm
from formation.vmm.service.basis import Basis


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
    p2p.on_peer(liveness.on_peer)
    owners = OwnerSettings(settings.data_dir, node_id=key.node_id, state=state, p2p=p2p)
    net = build_net(settings, manifest, state, owners, rng)
    local = LocalNode(
        node_id=key.node_id,
        settings=settings,
        manifest=manifest,
        clock=clock,
        state=state,
        p2p=p2p,
        liveness=liveness,
        household=Household(settings.data_dir, owners, settings.operators),
        public_address=lambda: net.public_address,
        started_ns=clock.now_ns(),
    )
    network = build_network(local, net, owners=owners, rng=rng, make_fabric=make_fabric)
    names = network.dns.zone.names
    kernels = KernelStore(settings.data_dir / "kernels", cache_dir=settings.cache_dir, mirror=settings.debian_mirror)
    pack.caches.add([Cache(name="guest kernel", directory=kernels.directory, idle_max_s=None)])
    vmm = build_vmm(
        Basis(
            node_id=key.node_id,
            state=state,
            pack=pack,
            net=net,
            lan=network.lan,
            streams=p2p,
            hypervisor=hypervisor,
            sleep_reserved_percent=settings.sleep_reserved_percent,
            copy_rate_bytes_per_s=settings.copy_mbit * 1_000_000 // 8,
            data_dir=settings.data_dir / "vms",
            capacity=capacity,
            is_live=local.is_live_member,
            silent_s=liveness.silent_s,
            clock=clock,
            rng=rng,
            host_devices=host_devices,
            read_host_memory=read_host_memory,
            names=names,
            announcer=network.rotation.announcer,
            key=key,
            kernels=kernels,
        )
    )
    # The hypervisor's driver limits and evicts them, because only it knows when one is being made or cloned.
    pack.caches.add([Cache(name="VM templates", directory=settings.data_dir / "vms" / TEMPLATES_FOLDER, idle_max_s=None)])
    state.is_peer_blocked = vmm.conditions.is_blocked
    problems = Problems()
    notifier = Notifier(
        node_id=key.node_id,
        node_name=settings.name,
        cluster_name=manifest.name,
        owners=owners,
        problems=problems,
        is_live=liveness.is_live,
    )
    diagnostics = Diagnostics(problems, notifier.reported_elsewhere, local.household)
    vm_views = VmViews(local=local, why=vmm.why, conditions=vmm.conditions, guests=vmm.guests, uses=vmm.uses, names=names)
    survey = Survey(p2p=p2p, routes=routes, state=state, mesh=network.mesh, is_ingress=lambda: network.ingress.settings.is_on)
    submitter = IntentSubmitter(local, vm_views, vmm.why, vmm.conditions, vmm.reservations, pack)
    home_addresses = HomeAddresses(local, owners, network.routed)
    trial_keeper = TrialKeeper(local)
    node = Node(
        settings=settings,
        key=key,
        local=local,
        p2p=p2p,
        state=state,
        cells=CellReader(manifest=manifest, state=state, p2p=p2p, clock=clock, rng=rng),
        pack=pack,
        kernel_store=kernels,
        network=network,
        vmm=vmm,
        dispatch=Dispatch(node_id=key.node_id, state=state, pack=pack, vmm=vmm, mesh=network.mesh),
        vm_views=vm_views,
        survey=survey,
        dial_backs=DialBacks(p2p, routes, is_member=local.is_member),
        trial_keeper=trial_keeper,
        advertiser=Advertiser(local, vmm, network.mesh, trial_keeper.version),
        submitter=submitter,
        attach=Attach(local, vm_views, vmm.guests, vmm.jobs),
        forward=RequestForwarder(local),
        relay=ImageRelay(local, owners),
        targets=BackupTargets(local, vmm.copies, vmm.disks, vmm.folders, pack),
        owners=owners,
        home_addresses=home_addresses,
        workflows=WorkflowRunner(local, owners, submitter),
        notifier=notifier,
        dashboard=Dashboard(local),
        diagnostics=diagnostics,
        status=StatusReport(
            local=local,
            vm_views=vm_views,
            survey=survey,
            host_report=vmm.host_report,
            home_addresses=home_addresses.list_for,
            warnings=diagnostics.warnings,
        ),
    )
    for feature in list_features(node):
        node.add(feature)
        node.targets.settings_sources += feature.settings
    node.add(api_feature(local, key, node.make_api(), network.devices))
    return node

"""Constructs the VM manager: first its storage, then placement and moves, and last the life cycle and its monitors."""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING

from formation.net.dns.index import Names
from formation.net.rotation.announcer import Announcer
from formation.supervision import Task
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.placement import Placer
from formation.vmm.containers.app_vms import AppVms
from formation.vmm.containers.logs import ContainerLogs
from formation.vmm.containers.network import ContainerNetworks
from formation.vmm.copies.service import Copies
from formation.vmm.devices.kernels import GuestKernels
from formation.vmm.leases import Leases
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.image_prefetch import prefetch_images
from formation.vmm.lifecycle.observer import VmObserver
from formation.vmm.lifecycle.reporter import StatusReporter
from formation.vmm.lifecycle.steps.folder_trials import FolderTrials
from formation.vmm.lifecycle.steps.runner import StepRunner
from formation.vmm.lifecycle.traffic import TrafficGate
from formation.vmm.lifecycle.workers import Workers
from formation.vmm.migration.originals import MovedOriginals
from formation.vmm.migration.source import Migration
from formation.vmm.migration.target import MigrationTarget
from formation.vmm.service import VmmService
from formation.vmm.service.basis import Basis
from formation.vmm.service.disk_grower import DiskGrower
from formation.vmm.service.explanations import Explanations
from formation.vmm.service.failover_preparation import FailoverPreparation
from formation.vmm.service.gate import GateKeeper
from formation.vmm.service.guard_deadlines import GuardDeadlines
from formation.vmm.service.guest_access import GuestAccess
from formation.vmm.service.obstacles import Obstacles
from formation.vmm.service.pins import Pins
from formation.vmm.service.pressure import PressureMonitor
from formation.vmm.service.storage import Storage
from formation.vmm.service.sweeper import Sweeper
from formation.vmm.service.use import Uses

if TYPE_CHECKING:
    from formation.vmm.containers.attached.service import Attachments


def build_vmm(basis: Basis) -> VmmService:
    """Construct the service without starting it. Raises `UnreadableFileError` if a node-wide file cannot be read."""
    node_id, state, storage = basis.node_id, basis.state, Storage(basis)
    obstacles = Obstacles(
        node_id=node_id, state=state, streams=basis.streams, net=basis.net, lan=basis.lan, is_live=basis.is_live
    )
    context = _build_context(basis, storage, obstacles)
    placer, observer, scaler = context.placer, context.observer, context.observer.scaler
    deadlines, grower = GuardDeadlines(context, basis.guards), DiskGrower(context, storage.capacity)
    trials = FolderTrials(state=state, mirrors=storage.mirrors, path=basis.data_dir / "folder-trials.json")
    steps = StepRunner(
        context,
        pack=basis.pack,
        volumes=storage.volumes,
        integrity=storage.integrity,
        copies=storage.copies,
        trials=trials,
        sleep_reserved_percent=basis.sleep_reserved_percent,
        on_started=deadlines.update,
        on_retained=storage.capacity.count_unused_disks,
    )
    pins = Pins(
        node_id=node_id,
        state=state,
        leases=context.leases,
        has_other_host=placer.has_other_host,
        update_guard=deadlines.enforce,
    )
    uses = Uses(
        node_id=node_id,
        state=state,
        streams=basis.streams,
        hypervisor=basis.hypervisor,
        kernels=context.kernels,
        running=observer.running,
        measure_containers=context.apps.measure,
        room_of=grower.room_of,
        is_live=basis.is_live,
    )
    sweeper = Sweeper(
        context=context,
        scaler=scaler,
        deadlines=deadlines,
        pins=pins,
        jobs=steps.jobs,
        capacity=storage.capacity,
        sharing=basis.sharing,
        rng=basis.rng,
    )
    pressure = PressureMonitor(
        context,
        read_host=basis.read_host_memory,
        offer_mib=basis.capacity.memory_mib,
        sharing=basis.sharing,
        memory=basis.memory,
    )
    originals = MovedOriginals(state=state, streams=basis.streams, retention=storage.retention, is_up=placer.is_up)
    gate = GateKeeper(context, basis.apply_firewalls)
    return VmmService(
        context=context,
        steps=steps,
        sweeper=sweeper,
        deadlines=deadlines,
        local_cordon=basis.cordon,
        early_tasks=[Task("node conditions", partial(basis.conditions.run, storage.copies.copier, basis.memory, basis.net))],
        tasks=[
            Task("leases", partial(context.leases.run, observer.has_left)),
            Task("gates", gate.run),
            Task("trials in host folders", trials.run),
            Task("placement obstacles", obstacles.run),
            Task("pins", pins.run),
            Task("memory pressure", pressure.run),
            Task("failover", partial(placer.watch_holders, context.workers.schedule)),
            Task("failover preparation", FailoverPreparation(context, basis.pack).run),
            Task("originals of moved disks", originals.run),
            Task("volumes", storage.volumes.run),
            Task("image prefetch", partial(prefetch_images, node_id, state, basis.pack, placer)),
            Task("usage measurement", uses.run),
            Task("disk growth", grower.run),
            Task("secrets", sweeper.spread_new_secrets),
        ],
        capacity=storage.capacity,
        conditions=basis.conditions,
        copies=storage.copies,
        disks=storage.disks,
        disk_users=storage.users,
        folders=basis.host_devices.folders if basis.host_devices else None,
        gate=gate,
        guests=GuestAccess(context, steps.sleeper),
        jobs=steps.jobs,
        kernels=context.kernels,
        obstacles=obstacles,
        reservations=storage.reservations,
        scaler=scaler,
        secrets=basis.secrets,
        sharing=basis.sharing,
        uses=uses,
        why=Explanations(context, scaler),
    )


def _build_context(basis: Basis, storage: Storage, obstacles: Obstacles) -> LifecycleContext:
    node_id, state, clock, net = basis.node_id, basis.state, basis.clock, basis.net
    hypervisor, ledger, runtimes, workers = basis.hypervisor, basis.ledger, basis.runtimes, Workers()
    leases = Leases(node_id=node_id, state=state, clock=clock, schedule=workers.schedule, extend=basis.guards.extend)
    placer = Placer(
        node_id=node_id,
        state=state,
        hypervisor=hypervisor,
        runtimes=runtimes,
        reservations=storage.reservations,
        moves=basis.moves,
        local_cordon=basis.cordon,
        conditions=basis.conditions,
        obstacles_of=obstacles.of,
        is_live=basis.is_live,
        silent_s=basis.silent_s,
        clock=clock,
    )
    migration, arrivals = _build_migration(basis, storage.copies, leases, placer, workers)
    apps = AppVms(
        state=state,
        pack=basis.pack,
        clock=clock,
        logs=ContainerLogs(basis.data_dir),
        networks=ContainerNetworks(state=state, net=net, lan=basis.lan),
        runtimes=runtimes,
        schedule=workers.schedule,
    )
    observer = VmObserver(
        node_id=node_id,
        state=state,
        net=net,
        hypervisor=hypervisor,
        ledger=ledger,
        leases=leases,
        migration=migration,
        moves=basis.moves,
        retention=storage.retention,
        runtimes=runtimes,
        placer=placer,
        scaler=Scaler(is_lost=placer.may_take_over, state=state, clock=clock, runtimes=runtimes),
        admission=storage.admission,
        apps=apps,
        clock=clock,
    )
    names, announcer = basis.names or Names(founders={}), basis.announcer or Announcer(is_member=lambda _: False)
    return LifecycleContext(
        node_id=node_id,
        state=state,
        net=net,
        hypervisor=hypervisor,
        ledger=ledger,
        leases=leases,
        clock=clock,
        workers=workers,
        admission=storage.admission,
        apps=apps,
        observer=observer,
        attachments=cache(partial(_build_attachments, basis, workers)),
        reporter=StatusReporter(node_id=node_id, state=state, net=net, ledger=ledger, observer=observer, clock=clock),
        kernels=GuestKernels(basis.kernels, hypervisor=hypervisor, catalog=storage.retention.catalog, runtimes=runtimes),
        placer=placer,
        reservations=storage.reservations,
        migration=migration,
        arrivals=arrivals,
        mirrors=storage.mirrors,
        secrets=basis.secrets,
        host_devices=basis.host_devices,
        traffic=TrafficGate(
            state=state,
            names=names,
            announcer=announcer,
            runtimes=runtimes,
            spawn_supervised=workers.spawn_supervised,
            refresh_names=apps.networks.refresh,
        ),
    )


def _build_attachments(basis: Basis, workers: Workers) -> Attachments:
    from formation.vmm.containers.attached.service import Attachments

    spawn = partial(workers.spawn_supervised, "NAS volumes")
    return Attachments(
        state=basis.state, access=basis.net.access, hypervisor=basis.hypervisor, secrets=basis.secrets, spawn=spawn
    )


def _build_migration(
    basis: Basis, copies: Copies, leases: Leases, placer: Placer, workers: Workers
) -> tuple[Migration, MigrationTarget]:
    source = Migration(
        node_id=basis.node_id,
        state=basis.state,
        streams=basis.streams,
        hypervisor=basis.hypervisor,
        ledger=basis.ledger,
        moves=basis.moves,
        leases=leases,
        copies=copies,
        secrets=basis.secrets,
        pick=placer.pick,
        await_targets=placer.await_targets,
    )
    target = MigrationTarget(
        node_id=basis.node_id,
        state=basis.state,
        pack=basis.pack,
        net=basis.net,
        streams=basis.streams,
        hypervisor=basis.hypervisor,
        ledger=basis.ledger,
        moves=basis.moves,
        leases=leases,
        copies=copies,
        clock=basis.clock,
        apply_firewalls=basis.apply_firewalls,
        lack=placer.rejection_reason,
        schedule=workers.schedule_in,
    )
    return source, target

"""Provisions a placed VM: fetches its image, attaches its network and boots it. Every step can be repeated."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError, QuorumError, UnavailableError
from formation.core.event import ImageReady, NetLeased, VmBooted, VmCreated, VmFitted, VmScheduled
from formation.core.ids import Digest, NodeId
from formation.core.model.sharing import GROWTH_REJECTED, is_growth_rejected
from formation.core.model.workload.reasons import IN_VM
from formation.core.spec import Resources, Snapshot, VmRecord, VmSpec
from formation.core.spec.architectures import running_architecture, running_image
from formation.core.spec.sealing import is_offline
from formation.core.units import MIB
from formation.pack.guest.own_init import has_own_init
from formation.pack.pull.resolver import PullProgress
from formation.releases import Capability
from formation.vmm.allocator.scoring import NOTHING, disk_only, larger
from formation.vmm.dependencies import Image, Pack, State
from formation.vmm.devices.boot_request import boot_digest, boot_request
from formation.vmm.devices.hotplug import HotplugResult, apply_snapshots, apply_to_running, drop_removed_volumes
from formation.vmm.disks.catalog import disks_of
from formation.vmm.disks.integrity import DiskIntegrity
from formation.vmm.disks.retained import disk_sizes_gib
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, is_on_host
from formation.vmm.ledger import LedgerEntry
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.ipv4_monitor import report_ipv4_at_boot
from formation.vmm.lifecycle.new_shares import add_new_shares
from formation.vmm.lifecycle.observer import is_restore_pending
from formation.vmm.lifecycle.on_host import request_on_host, why_in_vm
from formation.vmm.lifecycle.reporter import ReportError, status_fields
from formation.vmm.lifecycle.supervisor import ProcessSupervisor
from formation.vmm.machine.status import Notice, new_service
from formation.vmm.machine.transition import Started
from formation.vmm.plan import ReportedStatus
from formation.vmm.runtime_state import Setback

log = structlog.get_logger(__name__)

# Without progress; verifying a large blob reports none. A retry resumes from what was already pulled.
FETCH_DEADLINE_S = 600.0
# Every status is replicated to all nodes. A client keeps waiting while these change.
FETCH_REPORT_INTERVAL_S = 30.0


class InvalidRequestError(FormationError):
    """The owner has named an image, a snapshot or disks that the VM cannot have. No retry can help."""


class Provisioner:
    """Runs the steps from a placement to a running VM, and applies later spec changes."""

    def __init__(
        self,
        context: LifecycleContext,
        supervisor: ProcessSupervisor,
        *,
        pack: Pack,
        volumes: NamedVolumes,
        integrity: DiskIntegrity,
    ) -> None:
        self._context = context
        self._node_id, self._state, self._net = context.node_id, context.state, context.net
        self._hypervisor, self._ledger, self._leases = context.hypervisor, context.ledger, context.leases
        self._admission, self._observer, self._reporter = context.admission, context.observer, context.reporter
        self._pack, self._host_devices, self._volumes, self._kernels = pack, context.host_devices, volumes, context.kernels
        self._container_logs, self._mirrors = context.apps.logs, context.mirrors
        self._secrets, self._supervisor, self._integrity = context.secrets, supervisor, integrity

    async def hold(self, record: VmRecord) -> None:
        """Add the VM to the ledger, and report it as scheduled."""
        assert record.placement is not None
        before = self._ledger.get(record.vm_id)
        restored = before.restored if before is not None else -1
        if before is None and record.status.has is not None and record.status.generation >= record.spec.boot_generation:
            # The ledger was lost. Restoring the snapshot a second time would discard everything written since.
            restored = record.spec.boot_generation
        held = LedgerEntry(name=record.spec.name, trace_id=record.trace_id, fence=record.placement.fence, restored=restored)
        if record.spec.runs_in:
            self._container_logs.create(record.vm_id)
        await self._ledger.add(record.vm_id, held)
        has_guest = self._observer.runtime(record.vm_id).vm is not None
        if before is not None and has_guest:
            # Only the lease is new: the guest has been running all along.
            return
        # A container that has arrived in its app VM only reports its new ports.
        if not (record.spec.runs_in and has_guest):
            self._reporter.report_nowait(VmScheduled(**status_fields(record), node_id=self._node_id), record.vm_id)
        self._observer.runtime(record.vm_id).note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)

    async def prepare(self, record: VmRecord) -> None:
        """Get the image, secrets and memory of a new definition. If that fails in a trial, the old guest keeps running."""
        runtime, spec = self._observer.runtime(record.vm_id), record.spec
        try:
            await self.resolve_image(record, is_shown=True)
            if spec.secrets:
                await self._secrets.find(record)
            previous = spec.previous if spec.trial is not None and not spec.runs_in else None
            if previous is not None and (spec.vcpus > previous.vcpus or spec.memory_mib > previous.memory_mib):
                needs = msgspec.structs.replace(spec.resources, disk_gib=0)
                if shortfall := self._admission.grant(record, needs):
                    raise ConflictError(f"its node lacks the capacity for the new size: {shortfall}")
        except FormationError as exc:
            # Without a trial, the boot reports the failure.
            if spec.trial is not None:
                if not exc.retryable:
                    runtime.setback = Setback(recipe=boot_digest(spec), reason=exc.message)
                raise
        runtime.provisions.prepared = boot_digest(spec)

    async def resolve_image(self, record: VmRecord, *, is_shown: bool = False) -> Image:
        """Return the VM's image, pulling it if necessary. With `is_shown`, the VM's status has the progress of a long pull."""
        known = self._state.view.image(running_image(record.spec))
        holders = [NodeId(node_id) for node_id in (known.holders if known is not None else ()) if node_id != self._node_id]
        image: Image | None = None
        patience = trio.move_on_after(FETCH_DEADLINE_S)
        started_s = reported_s = trio.current_time()

        def on_progress(progress: PullProgress) -> None:
            nonlocal reported_s
            patience.deadline = trio.current_time() + FETCH_DEADLINE_S
            if is_shown and trio.current_time() - reported_s >= FETCH_REPORT_INTERVAL_S:
                reported_s = trio.current_time()
                with suppress(ReportError):
                    self._reporter.report_fetching(record, f"{progress.done_bytes // MIB} of {progress.total_bytes // MIB} MiB")

        try:
            with patience:
                image = await self._pack.resolve_image(
                    Digest(running_image(record.spec)), holders=holders, progress=on_progress
                )
        finally:
            if reported_s > started_s and self._observer.runtime(record.vm_id).vm is not None:
                with suppress(ReportError):
                    self._reporter.report_fetching(record, "")
        if image is None:
            raise _StepTimeoutError(
                f"could not fetch the image: no progress for {FETCH_DEADLINE_S:.0f} s",
                hint="check that a node with the image is reachable",
            )
        if (has := image.manifest.architecture.name) != (wanted := running_architecture(record.spec)):
            raise InvalidRequestError(
                f"its image is for {has}, but the VM was requested as {wanted}",
                hint=f"use an image for linux/{wanted}, or create the VM again with a client from version 0.3.0 on",
            )
        return image

    async def fetch(self, record: VmRecord) -> None:
        """Fetch the VM's image."""
        image = await self.resolve_image(record, is_shown=True)
        event = ImageReady(
            **status_fields(record),
            digest=running_image(record.spec),
            cached=image.cached,
            pulled_bytes=image.pulled_bytes,
            pulled_from=image.pulled_from,
        )
        self._reporter.report_nowait(event, record.vm_id)
        self._observer.runtime(record.vm_id).provisions.image = image
        self._observer.runtime(record.vm_id).provisions.gathered = boot_digest(record.spec)
        self._observer.runtime(record.vm_id).note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)

    async def attach(self, record: VmRecord) -> None:
        """Reserve the VM's ports."""
        lease = await self._net.attach_nic(
            record.vm_id, record.spec.publish, record.spec.local_ports, is_offline=is_offline(record.spec)
        )
        self._reporter.report_local_ports(record)
        self._reporter.report_nowait(NetLeased(**status_fields(record), address=lease.address, ports=lease.ports), record.vm_id)
        self._observer.runtime(record.vm_id).provisions.is_attached = True
        self._observer.runtime(record.vm_id).note_reported(ReportedStatus.UNDER_WAY, generation=record.spec.generation)

    async def boot(self, record: VmRecord) -> None:
        """Apply pending volume and snapshot changes, and start the VM's process."""
        runtime = self._observer.runtime(record.vm_id)
        runtime.provisions.is_attached = False  # Ports are checked again, even if this boot fails.
        assert runtime.provisions.image is not None
        await self._volumes.release(record.vm_id)
        incoming = self._incoming_disks(record)
        record, rest = self._admission.grant_boot(record, incoming=incoming)
        spec = record.spec
        retention = self._observer.retention
        if (entry := retention.catalog.get(record.vm_id)).has_overrun:
            await retention.catalog.put(record.vm_id, msgspec.structs.replace(entry, has_overrun=False))
        if retention.head_to_restore(record) is not None:
            raise UnavailableError("the VM's disks must be restored first")
        if spec.copies is not None and not (retention.has_disks(record.vm_id) or self._state.status().is_level):
            # A node whose data directory was wiped may not have learned of the VM's points yet.
            raise ReportError("this node's state is not up to date, so it cannot tell whether the VM has a copy")
        kept_disks = disks_of(spec).difference(disk_sizes_gib(incoming) if incoming else ())
        self._integrity.check_present(record, kept_disks)
        try:
            await retention.prepare_boot(record)
        except (ConflictError, NotFoundError) as exc:
            raise InvalidRequestError(exc.message, hint=exc.hint) from exc
        entry = retention.catalog.get(record.vm_id)
        if notice := retention.notice(record):
            await self._reporter.report(
                VmScheduled(**status_fields(record), node_id=self._node_id, reason=notice), record.vm_id
            )
        await drop_removed_volumes(self._hypervisor, record.vm_id, spec, removed=entry.volumes.removed)
        applied_revision = spec.revision
        if {snapshot_spec.name for snapshot_spec in spec.snapshots} != {snapshot.name for snapshot in record.status.snapshots}:
            # Take pending snapshots before the guest changes the disks. `fit` reports them once the VM is running.
            applied_revision = self._observer.fitted_revision(record.vm_id)
            since = max(applied_revision, entry.began_at_revision)
            reserve = partial(self._admission.grant_snapshot, record)
            await apply_snapshots(
                self._hypervisor, record.vm_id, spec, fitted_revision=since, removed=entry.snapshots.removed, reserve=reserve
            )
        await retention.note_deleted(record.vm_id)
        if spec.source and retention.is_first_boot(record):
            await self._copy_source(record)
        for volume in spec.volumes:
            if volume.name in spec.named_volumes:
                await self._volumes.take(record, volume.name)
        for name, point in (spec.returning or {}).items():
            await self._volumes.take_back(record, name, point)
        await self._mirrors.note_boot(record)
        secrets = await self._secrets.find(record) if spec.secrets else None
        request = boot_request(
            record,
            image=runtime.provisions.image,
            nic=self._net.lease(record.vm_id),
            runs_until_s=self._leases.runs_until_s(record.vm_id),
            secrets=secrets,
            ceiling=self._admission.ceiling(record),
        )
        request = replace(request, suits_older_nodes=has_older_host(self._state))
        is_restored, resumed = self._is_to_be_restored(record), NOTHING
        if is_restored:
            # A restored guest has the hardware of its snapshot, so the current spec must be applied again.
            applied_revision = min(applied_revision, spec.revision - 1)
            request, resumed = await self._restored(request, record)
        # A guest that resumes from a snapshot still has that snapshot's disks mounted.
        unmounted = disks_of(spec) if request.snapshot is None else kept_disks
        is_for_host = bool(spec.is_app_vm and spec.on_host and request.snapshot is None)
        why_not = await why_in_vm(self._context, record) if is_for_host else ""
        if is_for_host and not why_not:
            request = request_on_host(self._context, record, request, runtime.provisions.image.manifest)
        elif spec.is_app_vm:
            await self._net.plug(record.vm_id, None)
        starts_early = self._hypervisor.capabilities.starts_early and request.snapshot is None and request.on_host is None
        await self._integrity.await_usable(record, unmounted, starts_early=starts_early)
        await self._integrity.prepare(record, unmounted, is_thorough=request.on_host is not None)
        if self._host_devices is not None:
            request = await self._host_devices.equip(request, record.spec, others=self._observer.running().values())
        runtime.provisions.has_own_init = has_own_init(runtime.provisions.image.manifest.config)
        # The image may be pruned later, so the next boot resolves it again.
        runtime.provisions.image = None
        log.info("vm.boots", vm_id=record.vm_id, fence=self._observer.fence(record.vm_id))
        report_ipv4_at_boot(request, self._state)
        # Even a start that fails may have let the guest run.
        runtime.job.permitted_run = 0
        vm = await self._start(request, restore=spec.restore)
        runtime.post(Started(vm, new_service(spec)))
        if why_not:
            runtime.notices[Notice.HOST] = IN_VM + why_not
        self._supervisor.watch_soon(vm)
        if is_restored:
            # Later boots keep the current disks. A crash before this line restores the snapshot again.
            held = self._ledger.get(record.vm_id)
            assert held is not None
            await self._ledger.add(record.vm_id, msgspec.structs.replace(held, restored=spec.boot_generation))
        if self._host_devices is not None:
            # Another VM may have been given dedicated CPUs meanwhile.
            await self._host_devices.spread(self._observer.running().values())
        name, has = vm.capabilities.name, larger(self._admission.size_to_keep(record), resumed)
        await self._reporter.report(
            VmCreated(**status_fields(record), hypervisor=name, revision=applied_revision, has=has, rest=rest), record.vm_id
        )
        self._admission.release_surplus(record, has)
        runtime.provisions.fitted_revision = applied_revision
        await self._reporter.report(VmBooted(**status_fields(record)), record.vm_id)

    def _incoming_disks(self, record: VmRecord) -> Path | None:
        """Return the snapshot or the retained set from which the next boot takes its disks."""
        spec, retention = record.spec, self._observer.retention
        if self._is_to_be_restored(record):
            return self._hypervisor.snapshot_path(record.vm_id, spec.restore)
        if not retention.is_first_boot(record):
            return None
        if spec.recovery is not None and spec.recovery.disk_id in retention.origins:
            return retention.folders.path(spec.recovery.disk_id)
        source_id, _, name = spec.source.partition("/")
        return self._hypervisor.snapshot_path(source_id, name) if spec.source else None

    async def apply_changes(self, record: VmRecord) -> None:
        """Apply spec changes as far as possible without a restart, and report the result."""
        runtime, spec = self._observer.runtime(record.vm_id), record.spec
        had = record.status.has or spec.resources
        entry = await self._observer.retention.track(record)
        deferred = await self._volumes.release(record.vm_id, runtime.vm)
        used_mib, provisions = await _used_memory_mib(runtime.vm, spec), runtime.provisions
        # A guest that has just arrived or was adopted must not lose the memory that it has grown to.
        provisions.peak_memory_mib, provisions.must_refit = max(provisions.peak_memory_mib, used_mib), False
        unkept = await apply_snapshots(
            self._hypervisor,
            record.vm_id,
            spec,
            runtime.vm,
            memory_mib=0 if runtime.vm is None else max(had.memory_mib, used_mib),
            fitted_revision=max(self._observer.fitted_revision(record.vm_id), entry.began_at_revision),
            removed=entry.snapshots.removed,
            reserve=partial(self._admission.grant_snapshot, record),
        )
        if (vm := runtime.vm) is None:
            fitted = HotplugResult(has=spec.resources)
            if shortfall := self._admission.grant(record, disk_only(self._admission.size_of(record))):
                fitted = HotplugResult(has=record.status.has or NOTHING, rest=GROWTH_REJECTED + shortfall)
            await drop_removed_volumes(self._hypervisor, record.vm_id, spec, removed=entry.volumes.removed)
            if not shortfall and record.vm_id in self._hypervisor.inventory():
                deferred = (await self._take_volumes(record))[1]
        else:
            lack = self._admission.grant(record, self._admission.size_of(record))
            available, missing = (spec, "") if lack else await self._take_volumes(record)
            deferred = "; ".join(filter(None, (deferred, missing, await add_new_shares(self._context, record, vm))))
            ceiling, removed = self._admission.ceiling(record), entry.volumes.removed
            fitted = await apply_to_running(
                self._hypervisor, vm, available, had=had, shortfall=lack, removed=removed, ceiling=ceiling
            )
        fitted = replace(fitted, rest="; ".join(filter(None, (deferred, fitted.rest))))
        await self._observer.retention.note_deleted(record.vm_id)
        log.info("vm.fitted", vm_id=record.vm_id, revision=spec.revision, rest=fitted.rest)
        snapshots = await trio.to_thread.run_sync(self._hypervisor.snapshots, record.vm_id)
        await self._note_snapshot_sizes(record.vm_id, snapshots, had)
        if not is_growth_rejected(fitted.rest):
            fitted = replace(fitted, has=larger(fitted.has, disk_only(self._admission.size_to_keep(record))))
        event = VmFitted(
            **status_fields(record),
            revision=spec.revision,
            has=fitted.has,
            rest=fitted.rest,
            snapshots=snapshots,
            unkept="; ".join(unkept),
        )
        await self._reporter.report(event, record.vm_id)
        runtime.provisions.fitted_revision = spec.revision
        runtime.snapshot_mib = -(-sum(snapshot.size_bytes for snapshot in snapshots) // MIB)
        self._admission.release_surplus(record, fitted.has)

    async def _take_volumes(self, record: VmRecord) -> tuple[VmSpec, str]:
        """Take a VM's named volumes. Returns its spec without the volumes that are not usable, and why they are not."""
        spec, failures = record.spec, {}
        vm, present = self._observer.runtime(record.vm_id).vm, self._hypervisor.volumes(record.vm_id)
        for name in (volume.name for volume in spec.volumes):
            try:
                self._integrity.check_present(record, (name,))
                if name in spec.named_volumes:
                    await self._volumes.take(record, name, vm)
                if point := (spec.returning or {}).get(name):
                    await self._volumes.take_back(record, name, point, vm)
                if vm is not None:
                    await self._integrity.await_usable(record, (name,), starts_early=vm.capabilities.starts_early)
                    examine = self._integrity.check if name in present and not point else self._integrity.prepare
                    await examine(record, (name,), is_thorough=is_on_host(vm))
            except FormationError as exc:
                if isinstance(exc, QuorumError):
                    raise
                failures[name] = f"volume {name} will be attached ({exc.message})"
        available = tuple(volume for volume in spec.volumes if volume.name not in failures)
        return msgspec.structs.replace(spec, volumes=available), "; ".join(failures.values())

    async def _note_snapshot_sizes(self, vm_id: str, snapshots: tuple[Snapshot, ...], had: Resources) -> None:
        catalog = self._observer.retention.catalog
        entry = catalog.get(vm_id)
        sizes = {
            one.name: entry.snapshot_sizes.get(one.name, (had.vcpus, had.memory_mib)) for one in snapshots if one.has_memory
        }
        await catalog.put(vm_id, msgspec.structs.replace(entry, snapshot_sizes=sizes))

    async def return_devices(self, vm_id: str) -> None:
        """Return a VM's GPUs and dedicated CPUs to the host, unless it is running."""
        runtime = self._observer.runtimes.get(vm_id)
        if self._host_devices is None or (runtime is not None and runtime.live_vm is not None):
            return
        if await self._host_devices.give_back(vm_id):
            await self._host_devices.spread(self._observer.running().values())

    def _is_to_be_restored(self, record: VmRecord) -> bool:
        """Whether the next boot restores a snapshot. Each restore request is carried out only once."""
        return is_restore_pending(self._ledger.get(record.vm_id), record.spec)

    async def _start(self, request: BootRequest, *, restore: str) -> BootedVm:
        """Start the process. If the memory of the snapshot `restore` does not fit, boot from its disks and report why."""
        if request.snapshot is None:
            return await self._kernels.boot(request)
        try:
            return await self._hypervisor.boot_vm(request)
        except (ConflictError, HostError) as exc:
            if exc.retryable:
                raise
            why = f"{exc.message} ({exc.hint})" if isinstance(exc, ConflictError) and exc.hint else exc.message
        # Hypervisors report a rejected snapshot like any other failure. One with another cause recurs in this boot.
        log.warning("vm.memory_not_restored", vm_id=request.vm_id, snapshot=restore, error=why)
        await self._hypervisor.bring_disks(request.vm_id, restore, of=request.vm_id)
        vm = await self._kernels.boot(replace(request, snapshot=None))
        self._observer.runtime(request.vm_id).notices[Notice.MEMORY] = (
            f"booted from the disks of snapshot {restore}, without its memory: {why}"
        )
        return vm

    async def _restored(self, request: BootRequest, record: VmRecord) -> tuple[BootRequest, Resources]:
        """Return the request that resumes a snapshot and the size that the guest then has, or restore only its disks."""
        name = record.spec.restore
        kept = {one.name: one for one in await trio.to_thread.run_sync(self._hypervisor.snapshots, request.vm_id)}
        if name not in kept:
            raise InvalidRequestError(
                f"the VM's node has no snapshot {name}", hint="start it from its current disks with: formation vm start"
            )
        if kept[name].has_memory:
            # The VM may have been made smaller since, and others may be using the difference.
            vcpus, memory_mib = self._observer.retention.catalog.get(record.vm_id).snapshot_sizes.get(name, (0, 0))
            size = Resources(vcpus=vcpus, memory_mib=memory_mib, disk_gib=0)
            shortfall = self._admission.grant(record, size)
            if not shortfall:
                return replace(request, snapshot=self._hypervisor.snapshot_path(request.vm_id, name)), size
            remark = f"booted from the disks of snapshot {name}, without its memory: {shortfall}"
            self._observer.runtime(record.vm_id).notices[Notice.MEMORY] = remark
        await self._hypervisor.bring_disks(request.vm_id, name, of=request.vm_id)
        return request, NOTHING

    async def _copy_source(self, record: VmRecord) -> None:
        """Give a clone the disks of its source snapshot."""
        vm_id, _, name = record.spec.source.partition("/")
        source = self._state.view.vm(vm_id)
        # Cloning must not give access to another account's disks.
        is_ours = source is not None and source.owner == record.owner
        here = {one.name for one in await trio.to_thread.run_sync(self._hypervisor.snapshots, vm_id)} if is_ours else ()
        if name not in here:
            raise InvalidRequestError(
                f"the VM's node has no snapshot {name} to clone from", hint="clone the VM again with: formation vm clone"
            )
        await self._hypervisor.bring_disks(record.vm_id, name, of=vm_id)


def has_older_host(state: State) -> bool:
    """Whether a member runs VMs with a version before 0.3.0."""
    versions = (node.version for node in state.view.nodes() if node.hypervisor)
    return any(map(Capability.SIZING.is_absent_from, versions)) and not state.view.has_level(Capability.SIZING.since)


async def _used_memory_mib(vm: BootedVm | None, spec: VmSpec) -> int:
    """Return the memory in use by a guest that may exceed its size; otherwise 0."""
    if vm is not None and spec.has_memory_ceiling:
        with suppress(FormationError):
            return (await vm.use()).memory_bytes // MIB
    return 0


class _StepTimeoutError(FormationError):
    """A step timed out, and may succeed on a retry."""

    retryable = True

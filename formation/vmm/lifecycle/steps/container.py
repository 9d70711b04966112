"""The steps that differ for a container: its adoption, its start, and changes to its spec."""

from __future__ import annotations

import dataclasses
from contextlib import suppress

import structlog
import trio
from msgspec.structs import replace

from formation.core.clock import NS_PER_MS
from formation.core.errors import FormationError, error_from_code
from formation.core.event import DiskReturned, VmBooted, VmCreated, VmFitted
from formation.core.model.copies import PointRef
from formation.core.model.workload.container import SHARES_DIRECTORY
from formation.core.model.workload.gate import Gate, gate_of, gates_of
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, ServiceRestart
from formation.core.own_names import own_name
from formation.core.spec import ROOT_DISK, Desired, VmPhase, VmRecord
from formation.core.spec.architectures import running_image
from formation.core.spec.containers import containers_of, enclosing_vm_id, mounted_volumes
from formation.core.spec.mirrors import mirror_of, uses_folders
from formation.pack.guest.container import container_cpio
from formation.state.change_feed import Level
from formation.vmm.containers.app_guest import AppGuest
from formation.vmm.containers.handle import Container
from formation.vmm.containers.note import UNKNOWN_RECIPE, note_of
from formation.vmm.copies.runner.snapshots import take_snapshots
from formation.vmm.copies.service import Copies
from formation.vmm.devices.boot_request import guest_config
from formation.vmm.eviction import shall_run
from formation.vmm.hypervisor.interface import is_on_host
from formation.vmm.lifecycle.app_vm import usable_volumes
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.lifecycle.observer import is_outdated
from formation.vmm.lifecycle.provisioner import InvalidRequestError
from formation.vmm.lifecycle.reporter import status_fields
from formation.vmm.lifecycle.supervisor import ProcessSupervisor
from formation.vmm.machine.restart import Cause
from formation.vmm.machine.states import End
from formation.vmm.machine.status import Notice, is_retrying, new_service
from formation.vmm.machine.transition import Exited, Failed, Signal, Started
from formation.vmm.plan import ReportedStatus

log = structlog.get_logger(__name__)

POLL_S = 0.05
_UP_PHASES = (VmPhase.RUNNING, VmPhase.PAUSED)


class ContainerSteps:
    """Runs ADOPT, BOOT and FIT for containers."""

    def __init__(self, context: LifecycleContext, supervisor: ProcessSupervisor, copies: Copies) -> None:
        self._copier, self._restorer = copies.copier, copies.restorer
        self._context, self._state, self._apps = context, context.state, context.apps
        self._observer, self._reporter, self._supervisor = context.observer, context.reporter, supervisor

    async def adopt(self, record: VmRecord) -> None:
        """Take over a container that its guest runs, or establish that there is none."""
        while not self._is_known(enclosing_vm_id(record)):  # noqa: ASYNC110 - the app VM's worker and watcher decide this
            await trio.sleep(POLL_S)
        shown = self._state.view.vm(record.vm_id, Level.OBSERVED) or record
        runtime = self._observer.runtime(record.vm_id)
        if (container := self._apps.find(record) or self._presume(shown)) is not None:
            await self._take_over(shown, container)
        elif (end := _missed_end(shown)) is not None:
            runtime.post(Signal.NODE_STARTED)
            runtime.post(Exited(end))
        runtime.is_surveyed = True

    def _is_known(self, app_vm_id: str) -> bool:
        """Whether this node knows as much about an app VM's containers as it can for now."""
        self._apps.follow(app_vm_id)
        if self._observer.runtime(app_vm_id).must_adopt or self._observer.moves.has_come(app_vm_id):
            return False
        guest = self._apps.guests.get(app_vm_id)
        return guest is None or guest.process.boot_ms is None or guest.is_listed or guest.is_suspended

    def _presume(self, record: VmRecord) -> Container | None:
        """Return a handle by a container's status if its guest cannot be asked, so that a node restart wakes no app VM."""
        guest, status = self._apps.guest_of(record), record.status
        if guest is None or guest.is_listed or guest.process.boot_ms is None:
            return None
        if status.phase not in (*_UP_PHASES, VmPhase.STOPPING) and status.job.open_run is None:
            return None
        passed_boot_ms = self._observer.retention.catalog.get(record.vm_id).passed_boot_ms
        note = replace(note_of(record, started_ms=passed_boot_ms or status.since_ms), generation=status.generation)
        is_current = status.revision == record.spec.revision
        container = guest.add(record.vm_id, note if is_current else replace(note, recipe=UNKNOWN_RECIPE))
        container.is_presumed = True
        return container

    async def _take_over(self, record: VmRecord, container: Container) -> None:
        runtime, status = self._observer.runtime(record.vm_id), record.status
        container.is_frozen, container.keeps_log = status.phase is VmPhase.PAUSED, True
        if container.is_presumed:
            container.is_frozen &= record.spec.desired is Desired.PAUSED or status.generation != record.spec.generation
        else:
            # The list does not tell whether it is frozen, and a snapshot may be from before a resume.
            await (container.pause if container.is_frozen and record.spec.desired is Desired.PAUSED else container.resume)()
        await self._note_restore(record, container)
        if status.phase in _UP_PHASES or container.is_presumed:
            container.assume_ready(status.boot_ms)
        runtime.post(Started(container, self._supervisor.adopted_service(record, container)))
        if _is_run_over(record, container):
            runtime.post(Signal.STOP_BEGAN)
        self._supervisor.watch_soon(container)

    async def _note_restore(self, record: VmRecord, container: Container) -> None:
        """Only a snapshot brings a container that is older than its guest to a worker that has looked for it before."""
        catalog, runtime = self._observer.retention.catalog, self._observer.runtime(record.vm_id)
        if runtime.is_surveyed and container.started_ms < container.app.process.started_ms:
            resumed = container.started_ms, record.spec.generation
            await catalog.put(record.vm_id, replace(catalog.get(record.vm_id), resumed=resumed))
        container.resumed = catalog.get(record.vm_id).resumed

    def vm_obstacle(self, record: VmRecord) -> str:
        """Return what a container's start waits for in its app VM, which is woken for that; empty if nothing."""
        app, guest, name = self._state.view.vm(enclosing_vm_id(record)), self._apps.guest_of(record), record.spec.runs_in
        if app is not None and app.spec.is_in_maintenance:
            return f"the maintenance of {name} to end"
        if app is not None and (app.status.phase is VmPhase.FAILED or is_retrying(app.status)) and guest is None:
            # The rest of the reason changes with each attempt.
            return f"{name} to start ({app.status.reason.partition('; ')[0]})"
        if app is None or not shall_run(app):
            return f"{name} to start (it is not running)"
        if guest is not None and guest.is_asleep:
            self._context.post(guest.process, Signal.TRAFFIC_ARRIVED)
            return f"{name} to wake"
        if guest is None or not guest.is_listed or is_outdated(guest.process, app.spec):
            return f"{name} to start"
        if not (guest.is_reachable and self._observer.runs_containers(app.vm_id)):
            return f"{name} to continue ({guest.process.stall_reason or 'it is being changed'})"
        final = self._state.view.vm(record.vm_id, Level.FINAL) if record.spec.restore else None
        if final is not None and final.spec.boot_generation < record.spec.boot_generation:
            return f"the restore of snapshot {record.spec.restore} to begin"
        volumes = mounted_volumes(record.spec)
        if any(
            volumes.intersection(each.note.volumes) for each in guest.containers.values() if not guest.is_member(each.vm_id)
        ):
            return "a deleted service that uses the same volume to stop"
        missing = sorted(volumes.union(_mirror_for(record, app)) - usable_volumes(self._context, app))
        return f"volume {missing[0]} to be attached to {name}{_cause(app)}" if missing else ""

    async def missing_mount(self, record: VmRecord) -> str:
        """Return the volume, share or device that a container cannot have yet; empty if it can have all."""
        if (guest := self._apps.guest_of(record)) is None:
            return ""
        app = self._state.view.vm(guest.vm_id)
        if _unmounted(record, app, guest):
            with suppress(FormationError):
                await guest.read_mounts()
        if missing := _unmounted(record, app, guest):
            return f"{missing} to be mounted in {record.spec.runs_in}{_cause(app)}"
        if app is not None and await self._restart_for_folders(record, app, guest):
            return f"{record.spec.runs_in} to restart with its changed host folder"
        if app is not None and _mirror_for(record, app):
            obstacle = await self._context.mirrors.obstacle(app, guest.process, self._context.workers.spawn)
            if obstacle:
                return obstacle
        is_attached = record.spec.has_attachments or is_on_host(guest.process)
        return await self._context.attachments().prepare(record, guest) if is_attached else ""

    async def _restart_for_folders(self, record: VmRecord, app: VmRecord, guest: AppGuest) -> bool:
        """As in Docker, a service starts with what is at its paths now. Return whether its app VM restarts for that."""
        offers = self._context.host_devices.folders if self._context.host_devices else None
        runtime, request = self._observer.runtime(record.vm_id), (record.spec.generation, record.spec.revision)
        if offers is None or record.spec.clone_of or not uses_folders(record.spec) or runtime.refreshed_for == request:
            return False
        try:
            # Without all of its folders, the app VM would not come back.
            shares = await offers.resolve(app.owner, app.spec.shares)
            stale = await guest.process.follow_shares(list(shares.values()))
        except FormationError:
            return False
        # An unattended update must change only the images, or its undo would go back to another folder's data.
        if gate_of(record, gates_of(self._state.view.workflows())) is not Gate.OPEN:
            return False
        own = [shares[each.name].path for each in record.spec.shares if each.name in shares]
        if not any(path.is_relative_to(share.path) for share in stale for path in own):
            return False
        runtime.refreshed_for = request
        reason = f"a host folder of {own_name(record.spec.name)} was replaced, or has a new disk"
        self._context.post(guest.process, Failed(End(Cause.INTERRUPTED, reason)))
        return True

    async def boot(self, record: VmRecord) -> None:
        """Start a container, unless its app VM has changed since the dependency gate let it pass."""
        context, vm_id, spec = self._context, record.vm_id, record.spec
        runtime, catalog = self._observer.runtime(vm_id), self._observer.retention.catalog
        image = runtime.provisions.image
        assert image is not None
        if spec.restore and spec.restore_failure:
            fix = f"start it with its current files: formation vm start {spec.name}"
            raise InvalidRequestError(f"cannot restore snapshot {spec.restore}: {spec.restore_failure}; {fix}")
        if point := (spec.returning or {}).get(ROOT_DISK):
            await self._restore_root(record, point)
            return
        secrets = await context.secrets.find(record)
        await catalog.put(vm_id, replace(catalog.get(vm_id).updated(record), stopped_generation=None))
        guest, app = self._apps.guest_of(record), self._state.view.vm(enclosing_vm_id(record))
        if guest is None or app is None or self.vm_obstacle(record) or _unmounted(record, app, guest):
            return
        if _mirror_for(record, app) and not context.mirrors.is_prepared(app, guest.process):
            return
        runtime.provisions.is_attached = False  # Ports are checked again, even if this start fails.
        guest.starting[vm_id] = digest = running_image(spec)
        try:
            serials = await self._apps.upkeeps[guest.vm_id].plug(digest, image.layer_paths)
            await self._apps.networks.prepare(guest.process, vm_id)
            containers = (each.spec for each in containers_of(app.vm_id, self._state.view.vms()))
            config = guest_config(vm_id, spec, context.net.lease(vm_id), secrets, containers=containers)
            host = None
            if is_on_host(guest.process):
                options, host = await context.attachments().provide(record, guest)
                config = dataclasses.replace(config, options=options)
            archive = container_cpio(config, image.manifest, layer_serials=serials, host=host)
            log.info("vm.boots", vm_id=vm_id, fence=self._observer.fence(vm_id))
            # Even a start that fails may have let the job run.
            runtime.job.permitted_run = 0
            note = note_of(record, started_ms=context.clock.now_ns() // NS_PER_MS, host_identity=host.identity if host else "")
            container = await guest.start(vm_id, archive, note)
        except FormationError as exc:
            # The end of the app VM is no failure of this container.
            if guest.is_reachable:
                raise
            log.info("vm.start_interrupted", vm_id=vm_id, error=exc.message)
            return
        finally:
            del guest.starting[vm_id]
        await self._note_start(record, container)

    async def _restore_root(self, record: VmRecord, point: PointRef) -> None:
        """The next step starts the container. Until the report is final, the restore may be repeated."""
        vm_id, spec = record.vm_id, record.spec
        try:
            async with self._restorer.root_of(record, point) as disk:
                if self.vm_obstacle(record):
                    return
                if disk is not None:
                    await self._apps.upkeeps[enclosing_vm_id(record)].restore_root(vm_id, disk)
        except FormationError as exc:
            if self.vm_obstacle(record):
                return
            fix = f"restore another point, or give up those files: formation vm update {spec.name} --fresh-root"
            message = f"cannot restore its root from point {point.number}: {exc.message}; {fix}"
            raise error_from_code(exc.code, message, exc.hint) from exc
        await self._copier.copy_restored(enclosing_vm_id(record))
        await self._state.append_event(DiskReturned(name=ROOT_DISK, point=point), vm_id, level=Level.FINAL)
        notices = self._observer.runtime(vm_id).notices
        if disk is None:
            notices[Notice.MEMORY] = f"point {point.number} has only its volumes, so its other files are unchanged"
        elif spec.restore:
            notices[Notice.MEMORY] = f"started from the files of snapshot {spec.restore}, without its memory"

    async def _note_start(self, record: VmRecord, container: Container) -> None:
        runtime, spec, fields = self._observer.runtime(record.vm_id), record.spec, status_fields(record)
        # The image may be pruned later, so the next start resolves it again.
        runtime.provisions.image = None
        runtime.post(Started(container, new_service(spec)))
        runtime.note_reported(ReportedStatus.UNDER_WAY, generation=spec.generation)
        self._supervisor.watch_soon(container)
        created = VmCreated(**fields, hypervisor=container.capabilities.name, revision=spec.revision, has=spec.resources)
        self._reporter.report_nowait(created, record.vm_id)
        await self._reporter.report(VmBooted(**fields), record.vm_id)
        runtime.provisions.fitted_revision = spec.revision

    async def take_pending_snapshots(self, record: VmRecord) -> None:
        """Take a container's snapshots before it changes its volumes, and without waiting for a stopped app VM."""
        if any(
            each.revision > self._observer.fitted_revision(record.vm_id) and not each.saved for each in record.spec.snapshots
        ):
            await self.fit(record)

    async def fit(self, record: VmRecord) -> None:
        """Confirm a revision that needs no restart. A container has no hardware to change."""
        unkept = await take_snapshots(self._copier, record, self._observer.fitted_revision(record.vm_id))
        spec, shown = record.spec, self._state.view.vm(record.vm_id, Level.OBSERVED) or record
        event = VmFitted(
            **status_fields(record),
            reason=shown.status.reason,
            revision=spec.revision,
            has=spec.resources,
            rest="",
            unkept=unkept,
        )
        await self._reporter.report(event, record.vm_id)
        self._observer.runtime(record.vm_id).provisions.fitted_revision = spec.revision


def _is_run_over(record: VmRecord, container: Container) -> bool:
    """Whether a container is of a job's closed run, as after the restore of a snapshot."""
    run = record.status.job.open_run
    return bool(container.run) and (run is None or run.number != container.run)


def _missed_end(record: VmRecord) -> End | None:
    """Return how a container ended while this node was down, if its status does not show that yet."""
    spec, status = record.spec, record.status
    if spec.job is not None or not shall_run(record):
        return None
    if status.exit_status is not None and spec.guest is not None and spec.guest.service_restart is not ServiceRestart.ALWAYS:
        return End(Cause.SERVICE_EXITED, exit_status=status.exit_status, generation=spec.generation)
    return End(Cause.INTERRUPTED) if status.phase is VmPhase.RUNNING else None


def _mirror_for(record: VmRecord, app: VmRecord | None) -> list[str]:
    """Return the name of the mirror that may have newer data than a container's host folders, if there is one."""
    name = mirror_of(app.spec) if app is not None and uses_folders(record.spec) else ""
    return [name] if name else []


def _unmounted(record: VmRecord, app: VmRecord | None, guest: AppGuest) -> str:
    volumes = (*sorted(mounted_volumes(record.spec)), *_mirror_for(record, app))
    needs = {f"{EXPORTS_DIRECTORY}/{name}": f"volume {name}" for name in volumes}
    needs |= {f"{SHARES_DIRECTORY}/{share.name}": f"the host directory at {share.path}" for share in record.spec.shares}
    return next((text for path, text in needs.items() if path not in guest.mounted), "")


def _cause(app: VmRecord | None) -> str:
    return f" ({app.status.rest})" if app is not None and app.status.rest else ""

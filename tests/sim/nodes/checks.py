"""The checks of tests/sim/README.md. They see only the hosts, the replicated state and the API's records."""

import json
import math
from collections import defaultdict
from contextvars import ContextVar
from dataclasses import dataclass, field

import trio

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.target.repository import FILE_DISK
from formation.backup.writer import PointWriter
from formation.core.event.pins import Pin
from formation.core.failover import policy_of
from formation.core.model.copies import is_automatic
from formation.core.model.workload.host.access import HOST_KERNEL
from formation.core.spec import Cordon, Desired, WhenCutOff
from formation.core.spec.containers import containers_of, enclosing_vm_id
from formation.testing.hypervisor import REPAIRABLE, UNREPAIRABLE
from formation.vmm.devices.boot_request import boot_digest
from formation.vmm.hypervisor.interface import is_on_host
from formation.vmm.hypervisor.process.disk_files import DiskFile

# The default failover, and the longest restart delay of each of two services.
RETURN_S_MAX = 900.0
# Three health checks that time out take 24 s.
REPORT_DELAY_S_MAX = 30.0
REPORTS_EVERY_S = 5.0
# After a machine's fault, nodes reconnect and copying resumes within this time.
RESUME_S_MAX = 60.0
# A point is transferred and recorded within this time.
TRANSFER_S_MAX = 3.0
DAMAGE = {REPAIRABLE, UNREPAIRABLE}
REPAIR_S_MAX = 180.0
CAPTURED_ROWS = ContextVar("captured_rows")
"""The rows in the current task's last capture."""


@dataclass
class Data:
    """What a service's volume must hold."""

    rows: dict = field(default_factory=dict)
    """Row -> when it was acknowledged."""
    copied: set = field(default_factory=set)
    """The rows that are past the documented window."""
    home: int | None = None
    """The machine on which the rows were last seen."""
    was_home_lost: bool = False
    chosen: list = field(default_factory=list)
    """The contents that the owner has asked for."""
    may_be_empty: bool = False


class Checks:
    def __init__(self, world):
        self.failure = None
        self.ended = trio.Event()
        self.fault_count = 0
        """The faults of machines that are in force."""
        self.has_two_clusters = False
        """A recovery does not stop the old cluster, so each may run a VM or a job, and reports only on its own."""
        self.served_s = {}
        """Service -> when it last served a request or began a scheduled run."""
        self._points = {}
        """Root -> the rows that the disk had when the point was taken."""
        self._world = world
        self._data = defaultdict(Data)
        self._displaced = {}
        """Row -> its machine, for the rows that a service has lost with good reason."""
        self._worked, self._recovered, self._runs = set(), set(), set()
        self._calm_from_s = self._reports_due_s = 0.0
        self._false_since_s = {}
        self._writers = {}
        """Row -> the container's service that wrote it. A point of an app VM has the rows of several."""
        self._spare_stops = {}
        """(app VM's process, container's id) -> its recipe and generation, if it was stopped without a cause."""

    def fail(self, check, text):
        if self.failure is None and not (check in ("once", "reports") and self.has_two_clusters):
            self.failure = (check, text)
            self._world.trace(f"FAILED {check}: {text}")
            self.ended.set()

    # --- what happens ---

    def watch_points(self, patch):
        def finish(writer, finish=PointWriter.finish):
            written = finish(writer)
            if [disk.name for disk in writer.disks] != [FILE_DISK]:
                self._points[written.root] = rows = CAPTURED_ROWS.get()
                if DAMAGE & rows:
                    self.fail("empty", "a damaged volume was copied")
            return written

        def changes(file, since, changes=DiskFile.changes):
            """Only a detached volume is read from a file."""
            CAPTURED_ROWS.set(frozenset(json.loads(file.read(0))[2]))
            return changes(file, since)

        patch.setattr(PointWriter, "finish", finish)
        patch.setattr(DiskFile, "changes", changes)

    def allow_restore(self, service, vm_id, root):
        self._recovered.add(self._world.enclosing(vm_id))
        self._data[service].chosen.append(rows := self._rows_of(service, root))
        return rows

    def _rows_of(self, service, root):
        return frozenset(row for row in self._points[root] if self._writers.get(row, service) == service)

    def allow_recovery(self, service, vm_id, *, is_empty):
        self._recovered.add(vm_id := self._world.enclosing(vm_id))
        for each in (service, *(vm.spec.app.service for vm in containers_of(vm_id, self._world.records.values()))):
            self._data[each].may_be_empty |= is_empty

    def note_destroyed_rows(self, service, *, kept):
        data = self._data[service]
        data.rows, data.copied = {row: at_s for row, at_s in data.rows.items() if row in kept}, data.copied | kept

    def note_write(self, process, row):
        if process.vm is not process:
            self._writers[row] = process.model.service
        if not process.plugged:
            self.fail("writes", f"{process} acknowledged row {row} without the volume of its service")
        elif self._is_current(process):
            self._data[process.model.service].rows[row] = trio.current_time()
        else:
            self._displaced[row] = process.index

    def note_boot(self, process, *, has_volume):
        service = process.model.service
        if self._spare_stops.pop((process.vm, process.vm_id), None) == (process.recipe, process.generation):
            self.fail("alone", f"{process} was restarted in its running app VM, but had not changed or failed")
        data = self._data[service]
        # Its owner may have restored a point from before the first write.
        if data.rows and not (has_volume or data.may_be_empty or frozenset() in data.chosen):
            self.fail("empty", f"{process} booted empty, but its service has {len(data.rows)} rows")
        if DAMAGE.intersection(process.rows):
            self.fail("empty", f"{process} booted with a damaged volume")
        if process.model.is_job and (record := self._own_record(process)):
            tick_ms = next((run.tick_ms for run in record.status.job.runs if run.number == process.run), 0)
            if (run := (process.vm_id, tick_ms or process.run)) in self._runs:
                self.fail("once", f"{process} repeats run {process.run}, of tick {tick_ms}")
            self._runs.add(run)
            self.served_s[service] = trio.current_time()

    def note_stop(self, process):
        record, guest = self._own_record(process), process.model
        if record is None or guest.is_job or guest.has_failed or process.is_paused or process.vm.replaced_folders:
            return
        if process.vm.must_restart:
            return
        if (
            record.spec.failover_s
            and self._world.hypervisors[process.index].node.state.view.pin(process.vm_id) is not Pin.PINNED
        ):
            return
        if process.vm_id in self._world.hypervisors[process.index].node.vmm.sharing.current.policy.evicted:
            return
        context = self._world.hypervisors[process.index].node.vmm.context
        is_allowed = bool(record.spec.on_host) and HOST_KERNEL in context.net.access.on_host(record)
        if is_on_host(process) != is_allowed or (is_allowed and context.observer.placer.cordon is Cordon.DRAINING):
            # It follows a permission, or a drain, only with a restart.
            return
        spec = record.spec
        is_unchanged = process.recipe == boot_digest(spec) and process.generation == spec.generation and spec.trial is None
        if is_unchanged and spec.desired is Desired.RUNNING and process.vm_id not in self._recovered:
            self.fail("once", f"{process} has failover off or suspended and has not failed, but is being stopped")

    def note_container_stop(self, container):
        """Only the end of its app VM, or a change of its volumes, excuses the stop of an unchanged, working container."""
        record, app, guest = self._own_record(container), self._own_record(container.vm), container.model
        if record is None or app is None or guest.is_job or guest.has_failed or not guest.has_service:
            return
        is_app_changing = app.spec.revision != app.status.revision and container.volumes
        is_app_stopping = self._world.hypervisors[container.index].node.vmm.context.observer.goal(app.vm_id) != "running"
        if container.recipe == boot_digest(record.spec) and not (is_app_changing or is_app_stopping):
            self._spare_stops[container.vm, container.vm_id] = container.recipe, container.generation

    def _own_record(self, process):
        return self._world.hypervisors[process.index].node.state.view.vm(process.vm_id)

    def _is_current(self, process):
        """Whether the process has the service's data, and is not an instance that was replaced while its node was away."""
        holder, data = self._world.holder(process.vm_id), self._data[process.model.service]
        return process.index == (data.home if holder is None else holder)

    def _is_away(self, index):
        world = self._world
        is_impaired = index in world.filled or index in world.starved or world.ahead_s[index]
        return bool(index not in world.running or world.cut_off or is_impaired)

    # --- at each tick ---

    def check_guests(self):
        world, seen = self._world, {}
        if self.fault_count:
            self._calm_from_s = trio.current_time() + RESUME_S_MAX
        # The data of the only machine cannot continue from a copy, so its absence excuses no loss.
        for data in self._data.values() if len(world.keys) > 1 else ():
            data.was_home_lost |= data.home is not None and self._is_away(data.home)
        for process in world.processes():
            if not process.is_active or (record := world.records.get(process.vm_id)) is None:
                continue
            if process.vm is not process and process.plugged != process.volumes:
                self.fail("empty", f"{process} runs without its volumes")
            vm = world.records.get(process.vm.vm_id, record)
            may_run_twice = vm.spec.failover_s and policy_of(vm.spec).when_cut_off is WhenCutOff.RUN
            if seen.setdefault(process.vm_id, process) is not process and not (
                may_run_twice or process.vm.vm_id in self._recovered
            ):
                self.fail("once", f"{process} runs at the same time as {seen[process.vm_id]}")
            if process.model.is_healthy and record.status.phase == "running":
                self._worked.add(process.vm_id)
            if process.plugged and vm.spec.copies and not record.spec.is_app_vm and self._is_current(process):
                self._check_rows(process, vm)

    def _check_rows(self, process, record):
        data, present, now_s = self._data[process.model.service], set(process.rows), trio.current_time()
        if lost := data.rows.keys() - present:
            if present in data.chosen:
                data.chosen.remove(present)
            elif data.may_be_empty and not present:
                data.may_be_empty = False
            elif not data.was_home_lost:
                self.fail("writes", f"{process} lacks the rows {sorted(lost)}, although n{data.home} was not lost")
            elif lost & data.copied:
                self.fail("writes", f"{process} lacks the rows {sorted(lost & data.copied)}, which are older than the window")
            self._world.trace(f"{process} has lost {len(lost)} rows")
            self._displaced |= dict.fromkeys(lost, data.home)
            data.rows = {row: at_s for row, at_s in data.rows.items() if row in present}
        if data.home != process.index or now_s > self._calm_from_s:
            data.home, data.was_home_lost = process.index, False
        if (before_s := now_s - _window_s(record)) > self._calm_from_s:
            data.copied = {row for row, at_s in data.rows.items() if at_s < before_s}

    def check_reports(self):
        """Each node must correct a false report in time. Without a quorum, that applies only to copies."""
        now_s, false_since_s = trio.current_time(), {}
        # A false report is watched at each tick, so that two short ones are not taken for a long one.
        if not self._false_since_s and now_s < self._reports_due_s:
            return
        self._reports_due_s = now_s + REPORTS_EVERY_S
        for index, node in self._world.running.items():
            for record in node.state.view.vms():
                for claim in self._false_claims(node, record):
                    text = f"n{index} reports that {record.spec.name} {claim}"
                    false_since_s[text] = self._false_since_s.get(text, now_s)
                    if round(now_s - false_since_s[text]) >= REPORT_DELAY_S_MAX:
                        self.fail("reports", f"{text}, which has been false for {REPORT_DELAY_S_MAX:.0f} s")
        self._false_since_s = false_since_s

    def _false_claims(self, node, record):
        if record.placement is None:
            return
        # A starved node can neither send nor read reports in time.
        if {node.key.node_id, record.placement.node_id} & {self._world.node_ids[index] for index in self._world.starved}:
            return
        index, vm = self._world.node_ids.index(record.placement.node_id), node.state.view.vm(enclosing_vm_id(record))
        process, shown = self._world.process(index, record.vm_id), node.vm_views.show(record)
        phase = shown["phase"] if node.state.status().has_quorum else ""
        if phase == "running" and vm.vm_id not in self._world.worlds[index].saved:
            if process is None or process.is_paused:
                yield "is running"
            elif shown["serving"] and record.spec.health and not (process.is_active and process.model.is_healthy):
                yield "is serving"
        if phase in ("stopped", "failed") and process is not None and process.is_active:
            yield "has ended"
        if shown["copies"]["state"] == "current":
            point = node.state.view.backup_set(vm.vm_id).point(shown["copies"]["point"])
            copied, before_s = self._rows_of(record.spec.app.service, point.root), trio.current_time() - _window_s(vm)
            data = self._data[record.spec.app.service]
            # What a restore or a failover has taken back is judged when the service starts.
            is_restored = process is None and (copied in data.chosen or (data.was_home_lost and index != data.home))
            if not is_restored and any(at_s < before_s and row not in copied for row, at_s in data.rows.items()):
                yield "has a current copy"

    # --- after the faults ---

    async def check_return(self):
        began_s = trio.current_time()
        while missing := list(self._not_back(began_s)):
            if trio.current_time() - began_s > RETURN_S_MAX:
                self.fail("returns", f"{', '.join(missing)} did not serve within {RETURN_S_MAX:.0f} s after the faults")
            await trio.sleep(1)
        while self._false_since_s:  # noqa: ASYNC110 - `check_reports` decides
            await trio.sleep(1)

    def _not_back(self, since_s):
        """Yield the services that have worked and do not serve, unless the user left them or their database stopped."""
        world = self._world
        for service in ("cron", "db", "web"):
            vms = [vm for vm in world.vms_of(service) if vm.spec.desired is Desired.RUNNING]
            vms = [vm for vm in vms if vm.vm_id in self._worked or any(vm_id == vm.vm_id for vm_id, _ in self._runs)]
            if not vms and service == "db":
                return
            healthy = {vm.vm_id for vm in world.processes(service) if vm.is_active and vm.model.is_healthy}
            is_up = all(
                vm.spec.job or (vm.vm_id in healthy and vm.status.phase == "running" and not vm.spec.trial) for vm in vms
            )
            if vms and not (is_up and self.served_s.get(service, -math.inf) > since_s):
                yield service

    async def check_copying(self):
        """Each running VM with copies must get a new point, if another machine can hold it."""
        world = self._world

        def newest_points():
            view = world[min(world.running)].state.view
            sets = filter(None, (view.backup_set(db.vm.vm_id) for db in world.processes("db") if db.model.is_healthy))
            return {one.points[-1].root for one in sets if one.points}

        before = newest_points()
        with trio.move_on_after(REPAIR_S_MAX):
            while before and len(world.running) > 1 and not newest_points() - before:  # noqa: ASYNC110 - no event
                await trio.sleep(1)
            return
        self.fail("repairs", f"the database got no new copy within {REPAIR_S_MAX:.0f} s")

    async def check_repair(self, set_id):
        """After damage, a VM with copies must get a whole one, and no node may stay listed for a point that it lacks."""
        with trio.move_on_after(REPAIR_S_MAX):
            while not all(_is_repaired(node, set_id) for node in self._world.running.values()):  # noqa: ASYNC110 - no event
                await trio.sleep(1)
            return
        self.fail("repairs", f"the backups of {self._world.name_of(set_id)} are still damaged after {REPAIR_S_MAX:.0f} s")

    async def check_leaks(self):
        """Nothing of a deleted or moved container may stay in a running app VM, or on a node."""
        with trio.move_on_after(REPAIR_S_MAX):
            while leak := next(self._leaks(), ""):  # noqa: ASYNC110 - no event
                await trio.sleep(1)
            return
        self.fail("leaks", leak)

    def _leaks(self):
        world = self._world
        for index, node in world.running.items():
            if not node.state.status().has_quorum:
                continue
            for vm in world.worlds[index].processes.values():
                own = {each.vm_id for each in containers_of(vm.vm_id, world.records.values())}
                yield from (f"{vm} keeps the files of {world.name_of(vm_id)}" for vm_id in sorted(vm.containers.stored - own))
            for path in sorted(world.folder.glob(f"n{index}/vms/containers/*")):
                if world.holder(path.name) != index:
                    yield f"n{index} keeps the log of {world.name_of(path.name)}"

    def check_disks(self):
        """Every row must be on some disk, also one that its service has lost, unless its machine was destroyed."""
        world = self._world
        retained = (path.read_bytes()[:BLOCK_SIZE_BYTES] for path in world.folder.glob("n*/vms/retained/*/*.raw"))
        stored = {row for block in retained for row in json.loads(block)[2]}
        stored.update(*(rows for host in world.worlds for rows in host.data.values()))
        if lost := set(self._displaced).union(*(data.rows for data in self._data.values())) - stored:
            self.fail("writes", f"the rows {sorted(lost)} are on no disk")


def _is_repaired(node, set_id):
    points = node.state.view.backup_set(set_id).points
    held = (point.root for point in points if node.key.node_id in point.holders)
    is_replaced = points[-1].holders or not is_automatic(node.state.view.vm(set_id).spec.copies)
    return is_replaced and not any(node.vmm.copies.stores.open(set_id).missing(root, limit=1) for root in held)


def _window_s(record):
    return 2 * record.spec.copies.every_s + TRANSFER_S_MAX

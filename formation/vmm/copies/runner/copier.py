"""The runner's side of copies: one `CopyJob` for each VM whose current disks are on this node.

A job ends as soon as its disks stop being the VM's current ones, and nothing else on the node waits for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial

import structlog
import trio

from formation.backup.store import storage_errors
from formation.core.errors import ConflictError, FormationError, HostError
from formation.core.ids import NodeId
from formation.core.model.copies import RESTORING, PointRef, is_automatic
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.supervision import report_fault
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keys import Keys
from formation.vmm.copies.runner.bases import BASES_FOLDER, Bases, Origin
from formation.vmm.copies.runner.captures import Captures, Participant
from formation.vmm.copies.runner.early_capture import prevents_points
from formation.vmm.copies.runner.job import CopierStatistics, CopyJob, Parts
from formation.vmm.copies.runner.progress import CopyReporter
from formation.vmm.copies.runner.staging import Base, Stager
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer
from formation.vmm.machine.steps import Trait

log = structlog.get_logger(__name__)

SWEEP_S = 1.0
# A first point waits for the guest to be ready, but a guest that never is may still write data.
BOOT_WAIT_S = 30.0
# Backoff after a bug in a job.
FAULT_PAUSE_S = 30.0
# The restored service is down meanwhile. The holders have most of its data already, from the point that was restored.
RESTORED_POINT_TIMEOUT_S = 120.0


@dataclass(slots=True, kw_only=True)
class _Entry:
    job: CopyJob
    reporter: CopyReporter
    stopped_at: int | None = None
    """The generation at which the VM was last seen without a process."""


@dataclass(eq=False, repr=False)
class Copier:
    """Takes points of this node's VMs, and gets them to their holders."""

    context: CopyContext
    _: KW_ONLY
    stores: Stores
    transfer: Transfer
    keys: Keys
    suspects: Callable[[str], Mapping[str, str]]
    """Returns a set's holders that failed their samples, each with the reason."""

    def __post_init__(self) -> None:
        self.statistics = CopierStatistics()
        self.captures = Captures(self.context)
        self._parts = Parts(
            context=self.context,
            stores=self.stores,
            transfer=self.transfer,
            keys=self.keys,
            suspects=self.suspects,
            captures=self.captures,
            stager=Stager(self.context, self.stores.spare_bytes),
            bases=Bases(self.context.ledger.folder / BASES_FOLDER),
            statistics=self.statistics,
        )
        self._entries: dict[str, _Entry] = {}
        self._suspensions = Counter[str]()
        self._inventory: frozenset[str] = frozenset()
        """The VMs that were seen to have disks since the last sweep."""
        self._shown_restoring: set[str] = set()
        """The VMs for which an earlier process may not have reported the end of a restore."""
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Start, watch and end the jobs until cancelled."""
        held: tuple[str, ...] | None = None
        self._shown_restoring = {vm.vm_id for vm in self.context.state.view.vms() if vm.status.copy.activity == RESTORING}
        try:
            async with trio.open_nursery() as self._nursery:
                while True:
                    if held != (held := self.context.ledger.vm_ids()):
                        await self._parts.bases.keep_only(held)
                    self._inventory = frozenset()
                    for vm_id in sorted({*held, *self._entries}):
                        self._sweep(vm_id)
                    await trio.sleep(SWEEP_S)
        finally:
            self._nursery = None
            for entry in self._entries.values():
                entry.job.fail_requests()
            self._entries.clear()

    async def copy_now(
        self, vm_id: str, *, also_to: NodeId | None = None, participant: Participant | None = None, awaits_data: bool = True
    ) -> PointRef:
        """Return a final point with the present content of a local VM's disks; the head, if nothing has changed.

        The VM may be stopped or suspended, and needs no policy. The caller sets the timeout.

        Args:
          also_to: a node that must have the point too.
          participant: receives any warning, and ties the point to those of other VMs.
          awaits_data: first wait for disks that are being restored. The automatic points go on meanwhile.

        Raises:
          ConflictError: the VM's current disks are not on this node.
          CaptureInterruptedError: the point cannot share its moment with the other VMs.
          QuorumError: the cluster has no quorum.
          FormationError: the disks cannot be read, or no holder takes the point.
        """
        self.local_record(vm_id)
        if awaits_data and self.context.live.progress_of(vm_id) is not None:
            await self.context.live.wait(self.context.live.disks_of(vm_id))
        return await self._entry(self.local_record(vm_id)).job.take_point(also_to, participant or Participant())

    async def copy_restored(self, vm_id: str) -> None:
        """Take a point of a VM that has copies on other nodes, before the restore of one of its disks counts as done.

        A failover starts from the newest point, and repeats only the restores that are not done. So an older point would undo
        this one. If no point can be taken, the service must start all the same, and the job reports its problem.
        """
        view = self.context.state.view
        record, backups = view.vm(vm_id), view.backup_set(vm_id)
        if record is None or backups is None or not is_automatic(record.spec.copies):
            return
        has_copy_elsewhere = any(holder != self.context.node_id for point in backups.points for holder in point.holders)
        if not has_copy_elsewhere or prevents_points(self.context.live, vm_id):
            return
        with trio.move_on_after(RESTORED_POINT_TIMEOUT_S), suppress(FormationError):
            await self.copy_now(vm_id, awaits_data=False)
            return
        log.warning("copy.restore_not_copied", vm_id=vm_id)

    @contextmanager
    def suspended(self, vm_id: str) -> Iterator[None]:
        """Interrupt and prevent a VM's automatic points. `copy_now` still works."""
        self._suspensions[vm_id] += 1
        if (entry := self._entries.get(vm_id)) is not None:
            entry.job.interrupt()
        try:
            yield
        finally:
            self._suspensions -= Counter([vm_id])

    def base(self, vm_id: str) -> Base | None:
        """Return the root and capture token of the VM's newest point, if it was written here and is recorded."""
        entry = self._entries.get(vm_id)
        return None if entry is None else entry.job.base

    def copied(self) -> Iterator[str]:
        """Yield the VMs whose disks were found equal to a copy within the last two intervals."""
        for vm_id, entry in self._entries.items():
            record = self.context.state.view.vm(vm_id)
            policy = None if record is None else record.spec.copies
            if policy is not None and trio.current_time() <= entry.job.copied_s + 2 * policy.every_s:
                yield vm_id

    def _sweep(self, vm_id: str) -> None:
        entry, record = self._entries.get(vm_id), self.context.state.view.vm(vm_id)
        if entry is None and (record is None or not self._has_status(record)):
            return
        try:
            record = self.local_record(vm_id)
        except ConflictError:
            if entry is not None:
                self._entries.pop(vm_id).job.scope.cancel()
            return
        except HostError:
            # The job meets the same error, and it is reported as its problem.
            assert record is not None
        entry = self._entry(record)
        runtime = self.context.runtimes.get(vm_id)
        before, entry.stopped_at = entry.stopped_at, record.spec.generation if runtime is None or runtime.vm is None else None
        if entry.stopped_at not in (None, before):
            entry.job.cadence.hurry()
            entry.job.wake()
        entry.reporter.report(record)

    def _has_status(self, record: VmRecord) -> bool:
        """Whether a VM has copies, or a restore whose progress or end is to be reported."""
        if record.spec.copies is not None or self.context.live.progress_of(record.vm_id) is not None:
            return True
        return record.vm_id in self._shown_restoring

    def _entry(self, record: VmRecord) -> _Entry:
        """Return the job for a VM's present disks, starting it if needed."""
        vm_id, origin = record.vm_id, self.origin_of(record.vm_id)
        if self._nursery is None:
            raise ConflictError("the node is starting or stopping", hint="try again in a moment")
        if (entry := self._entries.get(vm_id)) is not None:
            if entry.job.origin == origin:
                return entry
            entry.job.scope.cancel()
        job = CopyJob(
            self._parts,
            vm_id,
            origin=origin,
            current=partial(self._current, vm_id, origin),
            is_suspended=partial(self._is_suspended, vm_id),
        )
        entry = self._entries[vm_id] = _Entry(job=job, reporter=CopyReporter(self.context, job))
        self._nursery.start_soon(self._run_job, job)
        return entry

    async def _run_job(self, job: CopyJob) -> None:
        with job.scope:
            while not job.scope.cancel_called:
                try:
                    await job.run()
                except Exception as exc:  # noqa: BLE001 - supervision boundary
                    report_fault("copies", exc)
                    self.statistics.failure_count += 1
                    job.problem = "an internal error occurred; see the node's log"
                    await trio.sleep(FAULT_PAUSE_S)
        job.fail_requests()

    def _is_suspended(self, vm_id: str) -> bool:
        if vm_id in self._suspensions or prevents_points(self.context.live, vm_id):
            return True
        if (runtime := self.context.runtimes.get(vm_id)) is None:
            return False
        if runtime.must_adopt or runtime.is_doing(Trait.REPLACES_DISKS):
            return True
        vm, now_ms = runtime.vm, self.context.now_ms()
        return vm is not None and vm.boot_ms is None and 0 <= now_ms - vm.started_ms < BOOT_WAIT_S * 1000

    def _current(self, vm_id: str, origin: Origin) -> VmRecord:
        """Return a VM's record. Raises `ConflictError` unless its current disks are here, and have this origin."""
        record = self.local_record(vm_id)
        if origin != self.origin_of(vm_id):
            raise ConflictError(f"the disks of {own_name(record.spec.name)} were replaced", hint="try again in a moment")
        return record

    def origin_of(self, vm_id: str) -> Origin:
        """Identify the disks of a VM that `local_record` has just accepted."""
        held = self.context.ledger.get(vm_id)
        assert held is not None
        return Origin(fence=held.fence, restored=held.restored)

    def local_record(self, vm_id: str) -> VmRecord:
        """Return a VM's record. Raises `ConflictError` unless its current disks are on this node."""
        context = self.context
        record, held = context.state.view.vm(vm_id), context.ledger.get(vm_id)
        if record is None or record.placement is None or record.placement.node_id != context.node_id:
            raise ConflictError(f"{vm_id} is not placed on this node", hint="find its node with: formation vm list --all")
        spec = record.spec
        is_placed = held is not None and held.fence == record.placement.fence and not held.comes_from
        if held is not None and not is_placed and (failure := context.ledger.failure):
            raise HostError(failure.message, hint=failure.hint)
        if held is None or not is_placed or (spec.recovery is not None and held.fence < spec.recovery.fence):
            raise ConflictError(
                f"the disks of {own_name(spec.name)} have not arrived on its node yet", hint="try again in a moment"
            )
        if spec.restore and held.restored < spec.boot_generation:
            raise ConflictError(
                f"a snapshot is about to replace the disks of {own_name(spec.name)}", hint="try again once it runs"
            )
        runtime = context.runtimes.get(vm_id)
        if (runtime is None or runtime.vm is None) and not self._has_disks(vm_id):
            raise ConflictError(f"{own_name(spec.name)} has no disks yet", hint="start it with: formation vm start")
        return record

    def _has_disks(self, vm_id: str) -> bool:
        """List the directory of all VMs once for each sweep, instead of once for each stopped VM. Raises `HostError`."""
        if vm_id not in self._inventory:
            with storage_errors("list", self.context.ledger.folder):
                self._inventory = frozenset(self.context.hypervisor.inventory())
        return vm_id in self._inventory

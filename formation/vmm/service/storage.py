"""Constructs the parts of the VM manager that hold disks and copies, and account for them."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path

from formation.core.crypto.keys import KeyPair
from formation.core.event import PointsNeeded
from formation.core.model.copies import PointRef, is_automatic
from formation.core.spec import VmRecord
from formation.vmm.allocator.reservations import Reservations
from formation.vmm.copies.context import COPIES_FOLDER, CopyContext, StoreContext
from formation.vmm.copies.point_source import needed_roots
from formation.vmm.copies.runner.captures import Participant
from formation.vmm.copies.service import Copies
from formation.vmm.copies.standby import standby_roots
from formation.vmm.copies.stores import Stores
from formation.vmm.disks.catalog import disks_of
from formation.vmm.disks.integrity import DiskIntegrity
from formation.vmm.disks.live_restore.service import LiveRestores
from formation.vmm.disks.mirrors.service import Mirrors
from formation.vmm.disks.retention import Retention
from formation.vmm.disks.sets import DiskSets
from formation.vmm.disks.volumes import NamedVolumes
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.lifecycle.admission import Admission
from formation.vmm.service.basis import Basis
from formation.vmm.service.capacity import Capacity
from formation.vmm.service.disk_users import DiskUsers


class Storage:
    """Each part depends only on those before it, and none on placement or the life cycle."""

    def __init__(self, basis: Basis) -> None:
        node_id, state, hypervisor, ledger, moves = basis.node_id, basis.state, basis.hypervisor, basis.ledger, basis.moves
        self._basis = basis
        self.users = DiskUsers(node_id=node_id, state=state, runtimes=basis.runtimes, moves=moves)
        self.live = LiveRestores(basis.data_dir, can_start_early=self._can_start_early, is_starting=self.users.is_any_starting)
        hypervisor.follow_restores(self.live.need)
        self.retention = Retention(
            node_id=node_id,
            state=state,
            hypervisor=hypervisor,
            ledger=ledger,
            is_unused_copy=moves.is_unused_copy,
            moved_to=moves.moved_to,
        )
        self.disks = DiskSets(
            state=state,
            hypervisor=hypervisor,
            retention=self.retention,
            data_dir=basis.data_dir,
            live=self.live,
            is_running=self.users.uses_disks,
            open_capture=self._capture,
            evicted=basis.sharing.evicted,
            on_discarded=self.users.report_discarded,
        )
        store_context = StoreContext(node_id=node_id, folder=basis.data_dir / COPIES_FOLDER, state=state, clock=basis.clock)
        stores = Stores(store_context, self._needed_roots)
        self.reservations = Reservations(
            node_id=node_id,
            state=state,
            runtimes=basis.runtimes,
            ledger=ledger,
            moves=moves,
            memory=basis.memory,
            local_sharing=basis.sharing,
            disks=self.disks,
            stores=stores,
        )
        self.capacity = Capacity(
            node_id=node_id,
            state=state,
            hypervisor=hypervisor,
            offer=basis.capacity,
            sharing=basis.sharing,
            reservations=self.reservations,
            disks=self.disks,
            stores=stores,
            data_dir=basis.data_dir,
        )
        self.admission = Admission(
            node_id=node_id,
            reservations=self.reservations,
            ledger=ledger,
            runtimes=basis.runtimes,
            catalog=self.retention.catalog,
            measure=self.disks.used_bytes,
            measure_disks=hypervisor.measure_disks,
        )
        self.integrity = DiskIntegrity(
            node_id=node_id,
            state=state,
            hypervisor=hypervisor,
            retention=self.retention,
            live=self.live,
            on_retained=self.capacity.count_unused_disks,
        )
        offers = basis.host_devices.folders if basis.host_devices else None
        self.mirrors = Mirrors(node_id=node_id, state=state, offers=offers, data_dir=basis.data_dir)
        self.copies = Copies(self._copy_context(), stores)
        self.volumes = self._named_volumes()

    def _copy_context(self) -> CopyContext:
        basis = self._basis
        return CopyContext(
            node_id=basis.node_id,
            key=basis.key or KeyPair.generate(),
            folder=basis.data_dir / COPIES_FOLDER,
            state=basis.state,
            streams=basis.streams,
            hypervisor=basis.hypervisor,
            ledger=basis.ledger,
            live=self.live,
            mirrors=self.mirrors,
            secrets=basis.secrets,
            runtimes=basis.runtimes,
            clock=basis.clock,
            rng=basis.rng,
            is_live=basis.is_live,
            free=self.capacity.free,
            cordon=basis.cordon.current,
            disk_violation=self.capacity.disk_violation,
            check_integrity=lambda record: self.integrity.check(record, disks_of(record.spec)),
            rate_bytes_per_s=basis.copy_rate_bytes_per_s,
        )

    def _named_volumes(self) -> NamedVolumes:
        basis = self._basis
        return NamedVolumes(
            node_id=basis.node_id,
            state=basis.state,
            hypervisor=basis.hypervisor,
            retention=self.retention,
            data_dir=basis.data_dir,
            clock=basis.clock,
            live=self.live,
            mirror_notes=self.mirrors.notes,
            uses_disks=self.users.may_have_guest,
            restore=self._restore_volume,
            copy_now=self._copy_last,
            copy_restored=self.copies.copier.copy_restored,
            on_changed=self.capacity.count_unused_disks,
        )

    def _can_start_early(self) -> bool:
        """Below the level, nothing keeps a point for a restore, and after a downgrade missing blocks would read as zeros."""
        return self._basis.hypervisor.capabilities.starts_early and self._basis.state.view.has_level(PointsNeeded.since)

    def _needed_roots(self, set_id: str) -> set[bytes]:
        return needed_roots(self.live, set_id) | standby_roots(self._basis.data_dir, set_id)

    def _capture(self, vm_id: str) -> AbstractAsyncContextManager[Capture]:
        return self.copies.copier.captures.for_backup(vm_id, Participant(), "")

    async def _restore_volume(self, record: VmRecord, point: PointRef, folder: Path, name: str) -> None:
        # The state keeps a named volume's point until the next one, but releases that of another volume at once.
        may_start_early = name not in (record.spec.returning or ())
        await self.copies.restorer.restore(
            record,
            point,
            folder,
            only=name,
            may_start_early=may_start_early,
            reserve=lambda _, loads: self.admission.grant_data(record, loads),
        )

    async def _copy_last(self, vm_id: str) -> None:
        """Take a point of a VM that has copies, before one of its volumes leaves it."""
        record = self._basis.state.view.vm(vm_id)
        if record is not None and is_automatic(record.spec.copies) and self.live.progress_of(vm_id) is None:
            await self.copies.copier.copy_now(vm_id)

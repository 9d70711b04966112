"""Decides whether a disk may be deleted, and keeps those that may not.

A disk, volume or snapshot is deleted only in these cases:

1. Its owner deleted the VM with its disks while the disk was a current one, or removed the volume or snapshot (`DiskCatalog`).
2. The VM was migrated, and its new node has confirmed that it has synced these very disks (`MovedOriginals`).
3. It belongs to a replica or job without volumes or snapshots that failed over, was evicted or was scaled in. After the owner's
`vm recover` it is kept.
4. It is the incomplete or unused copy of a migration, and the source still has the original.
5. Its owner or this node's operator removes it as a retained set (`DiskSets`).

The file of a named volume is moved out of its VM's directory before any of these applies (`NamedVolumes`).

Every other disk that a VM leaves behind becomes a retained set.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.errors import ConflictError, NotFoundError
from formation.core.failover import DISKS_RETAINED, EMPTY_DISKS, failover_source, is_handed_over
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.model.restriction import is_within
from formation.core.model.volume import Release, VolumeRecord
from formation.core.own_names import own_name
from formation.core.spec import ROOT_DISK, Placement, VmRecord
from formation.core.spec.kept_data import has_disposable_root, is_disposable
from formation.vmm.dependencies import State, node_name
from formation.vmm.disks.catalog import DiskCatalog, DiskReceipt, Entry, disks_of
from formation.vmm.disks.retained import UNKNOWN_VM, Origin, RetainedDirectories, disk_sizes_gib, members_of
from formation.vmm.hypervisor.interface import Hypervisor
from formation.vmm.ledger import Ledger

log = structlog.get_logger(__name__)

NOT_IN_SPEC = "the VM's spec lacked it, but nobody removed it"


@dataclass(frozen=True, slots=True, kw_only=True)
class Handover:
    """Where this node has sent a VM's disks."""

    to: NodeId
    point: PointRef | None = None
    """The point that carried the disks of a stopped VM; None for a live migration."""


@dataclass(eq=False, repr=False, kw_only=True)
class Retention:
    """Tracks the disks of this node's VMs, and retains those that a VM leaves behind."""

    node_id: NodeId
    state: State
    hypervisor: Hypervisor
    ledger: Ledger
    is_unused_copy: Callable[[str], bool]
    """Whether the VM's files here came by a migration that did not hand the VM over."""
    moved_to: Callable[[str], Handover | None]
    """Where this process has moved the VM with the disks that are here; None if it has not."""

    def __post_init__(self) -> None:
        self.catalog = DiskCatalog(self.ledger.folder)
        self.folders = RetainedDirectories(self.ledger.folder)
        self.origins = self.folders.origins()
        """The retained sets, by id."""
        self.moved = trio.Event()
        """Set, and replaced, when the originals of a move have been retained."""
        self._lock = trio.Lock()

    # --- disks that a VM uses ---

    async def track(self, record: VmRecord) -> Entry:
        """Record the spec of a VM that is placed here. Call it before any file is created or deleted for that spec.

        Raises:
          HostError: the catalog cannot be written.
        """
        entry, replace = self.catalog.get(record.vm_id).updated(record), msgspec.structs.replace
        if unreleased := self.unreleased(record.vm_id):
            entry = replace(entry, volumes=replace(entry.volumes, removed=entry.volumes.removed - unreleased))
        if record.placement is not None and record.placement.node_id == self.node_id:
            created = {name: one for name, one in entry.created.items() if name in disks_of(record.spec) | unreleased}
            if unseen := dict(self._taken_disks(record).items() - created.items()):
                created |= {name: unseen[name] for name in sorted(self.disk_names(record.vm_id).intersection(unseen))}
            entry = replace(entry, created=created)
        await self.catalog.put(record.vm_id, entry)
        return entry

    def named_volume(self, record: VmRecord, name: str) -> VolumeRecord | None:
        """Return the record of one of a VM's disks, if that is a named volume."""
        return self.state.view.volume(record.owner, name) if name in record.spec.named_volumes else None

    def _taken_disks(self, record: VmRecord) -> dict[str, str]:
        """Return the disks in a VM's spec as in `Entry.created`, except the volumes that it has yet to take."""
        volumes = {
            name: self.named_volume(record, name) for name in disks_of(record.spec).difference(record.spec.returning or ())
        }
        return {name: one.volume_id if one else "" for name, one in volumes.items() if one is None or one.taken_ms}

    def lost_disks(self, record: VmRecord) -> set[str]:
        """Return the disks with data that a VM has had on this node, and whose files are gone."""
        vm_id, spec, present = record.vm_id, record.spec, self.disk_names(record.vm_id)
        if record.placement is None or (not present and self._set_from_same_placement(vm_id, record.placement)):
            return set()
        had, backups = set(self.catalog.get(vm_id).created), self.state.view.backup_set(vm_id)
        # The catalog may have been lost with the disks.
        if record.status.boot_ms and not (had or present):
            had = disks_of(spec)
        if backups is not None and backups.head == PointRef(vm_id, backups.last_number):
            had.update(name for name in backups.newest_disks if not backups.volumes_added.get(name))
        if has_disposable_root(spec):
            had.discard(ROOT_DISK)
        lost = had.intersection(self._taken_disks(record)) - present
        return {name for name in lost if not ((volume := self.named_volume(record, name)) and volume.is_given_up)}

    async def forget_disk(self, vm_id: str, name: str) -> None:
        """Record that a disk is no longer the VM's, so that its absence is no loss. Raises `HostError`."""
        if name in (entry := self.catalog.get(vm_id)).created:
            created = {other: one for other, one in entry.created.items() if other != name}
            await self.catalog.put(vm_id, msgspec.structs.replace(entry, created=created))

    def has_unplaced_disks(self, record: VmRecord) -> bool:
        """Whether a VM has its disks here under a placement that the state has lost, as after a cluster's recovery."""
        held = self.ledger.get(record.vm_id)
        if (
            held is None
            or held.comes_from
            or self.state.view.claim(record.vm_id) is not None
            or self._predates_recovery(record)
        ):
            return False
        return not is_disposable(record.spec) and self.has_disks(record.vm_id)

    def releases_of(self, vm_id: str) -> tuple[tuple[VolumeRecord, Release], ...]:
        """Return the named volumes that a VM no longer has, and that this node has not reported as released."""
        owed = ((volume, release) for volume in self.state.view.volumes_of(vm_id) for release in volume.releases)
        return tuple(pair for pair in owed if (pair[1].vm_id, pair[1].node_id) == (vm_id, self.node_id))

    def unreleased(self, vm_id: str) -> set[str]:
        """Return the names of those volumes. Their files must stay although the VM's spec lacks them."""
        return {volume.name for volume, _ in self.releases_of(vm_id)}

    async def note_deleted(self, vm_id: str) -> None:
        """Forget the removals whose files are gone, so that none can apply to a later volume or snapshot of the same name."""
        snapshots = {snapshot.name for snapshot in await trio.to_thread.run_sync(self.hypervisor.snapshots, vm_id)}
        entry, replace = self.catalog.get(vm_id), msgspec.structs.replace
        volumes = replace(entry.volumes, removed=entry.volumes.removed.intersection(self.hypervisor.volumes(vm_id)))
        await self.catalog.put(
            vm_id,
            replace(entry, volumes=volumes, snapshots=replace(entry.snapshots, removed=entry.snapshots.removed & snapshots)),
        )

    def head_to_restore(self, record: VmRecord) -> PointRef | None:
        """Return the point from which a VM that is placed here must get its disks; None if it has disks, or starts empty."""
        backup_set = self.state.view.backup_set(record.vm_id)
        if backup_set is None or backup_set.head is None or record.placement is None or self.has_disks(record.vm_id):
            return None
        if self.catalog.get(record.vm_id).receipt == DiskReceipt(fence=record.placement.fence, point=backup_set.head, disks=()):
            # The point has no disk for this VM, as with a deleted container without volumes.
            return None
        return None if self._set_from_same_placement(record.vm_id, record.placement) else backup_set.head

    def has_disks(self, vm_id: str) -> bool:
        """Whether a VM has disks here. Its directory may hold only a console log."""
        folder = self.ledger.folder / vm_id
        return bool(members_of(folder)) if folder.is_dir() else vm_id in self.hypervisor.inventory()

    def disk_names(self, vm_id: str) -> set[str]:
        """Return the names of the disks that a VM has here."""
        if (folder := self.ledger.folder / vm_id).is_dir():
            return set(disk_sizes_gib(folder))
        return {ROOT_DISK, *self.hypervisor.volumes(vm_id)} if self.has_disks(vm_id) else set()

    async def note_received(self, record: VmRecord, point: PointRef | None = None) -> None:
        """Record that the VM's synced disks here came from a point, or else by a live migration. Raises `HostError`."""
        assert record.placement is not None
        receipt = DiskReceipt(fence=record.placement.fence, point=point, disks=tuple(sorted(self.disk_names(record.vm_id))))
        await self.catalog.put(record.vm_id, msgspec.structs.replace(self.catalog.get(record.vm_id), receipt=receipt))

    def receipt(self, vm_id: str) -> DiskReceipt | None:
        """Return the receipt for those of a VM's received disks that are still here."""
        if (receipt := self.catalog.get(vm_id).receipt) is None:
            return None
        return msgspec.structs.replace(receipt, disks=tuple(sorted(self.disk_names(vm_id).intersection(receipt.disks))))

    async def install(self, record: VmRecord, folder: Path, point: PointRef, *, notice: str) -> None:
        """Make the synced files of a restored point the disks of a VM that has none. Raises `HostError`."""
        vm_id, spec = record.vm_id, record.spec
        # The catalog is written first, because nothing would repeat that once the disks are in place.
        entry = msgspec.structs.replace(
            self.catalog.get(vm_id),
            began_at_revision=spec.revision,
            notice=notice,
            notice_generation=spec.generation,
            is_restored=True,
            receipt=None,
        )
        await self.catalog.put(vm_id, entry)
        if vm_id in self.hypervisor.inventory() and not self.has_disks(vm_id):
            await self.hypervisor.remove_vm(vm_id)
        await self.hypervisor.move_in(vm_id, folder)
        await self.note_received(record, point)

    async def prepare_boot(self, record: VmRecord) -> None:
        """Bring back retained disks if the VM is to start from them, or record that it lost its disks.

        Raises:
          NotFoundError: the owner named retained disks that are not here.
          HostError: the disk fails.
        """
        vm_id, spec = record.vm_id, record.spec
        # The boot creates any disk that is missing, and the receipt must not cover that one.
        entry = msgspec.structs.replace(await self.track(record), receipt=self.receipt(vm_id))
        if vm_id not in self.hypervisor.inventory():
            disk_id = self._set_to_resume(record)
            cause = "" if disk_id else self._cause_of_loss(record)
            if disk_id or cause:
                notice = f"{EMPTY_DISKS}: {cause}" if cause else ""
                entry = msgspec.structs.replace(
                    entry, began_at_revision=spec.revision, notice=notice, notice_generation=spec.generation, is_restored=False
                )
                await self.catalog.put(vm_id, entry)
            if disk_id:
                await self._resume(vm_id, disk_id)
        detached = frozenset(self.hypervisor.volumes(vm_id)) - entry.volumes.wanted
        await self.catalog.put(vm_id, msgspec.structs.replace(entry, detached=detached, stopped_generation=None))
        if ROOT_DISK in entry.created and (present := self.disk_names(vm_id)) and ROOT_DISK not in present:
            await self.add_notice(record, "its root disk was missing, and has been replaced")

    def is_first_boot(self, record: VmRecord) -> bool:
        """Whether a VM has not run under its placement yet. A change that is applied after a failed start also sets `has`."""
        status = record.status
        if self.catalog.get(record.vm_id).is_restored:
            return False
        return status.has is None or not (status.boot_ms or record.vm_id in self.hypervisor.inventory())

    def notice(self, record: VmRecord) -> str:
        """Return the notice that the VM started with empty or restored disks in this generation; empty if it did not."""
        entry = self.catalog.get(record.vm_id)
        return entry.notice if entry.notice_generation == record.spec.generation else ""

    async def add_notice(self, record: VmRecord, text: str) -> None:
        """Add to the notice of this generation. Raises `HostError`."""
        if text not in (notice := self.notice(record)):
            notice, entry = f"{notice}; {text}" if notice else text, self.catalog.get(record.vm_id)
            await self.catalog.put(
                record.vm_id, msgspec.structs.replace(entry, notice=notice, notice_generation=record.spec.generation)
            )

    def has_started_empty(self, record: VmRecord) -> bool:
        """Whether the VM lost its disks and got empty ones in this generation."""
        return self.notice(record).startswith(EMPTY_DISKS)

    def _set_to_resume(self, record: VmRecord) -> str:
        recovery, placement = record.spec.recovery, record.placement
        assert placement is not None
        has_moved = is_handed_over(placement) or failover_source(placement)
        is_recovering = self.is_first_boot(record) and not has_moved
        if recovery is not None and recovery.disk_id and recovery.node_id == self.node_id and is_recovering:
            origin = self.origins.get(recovery.disk_id)
            if origin is None or not self._may_attach(origin, record, signer=recovery.signer):
                raise NotFoundError(
                    f"the node has no retained disks {recovery.disk_id} that belong to the VM's owner",
                    hint="formation disk list",
                )
            if (volume := self.volume_in(recovery.disk_id)) is not None:
                raise ConflictError(
                    f"{recovery.disk_id} is the named volume {volume.name}",
                    hint=f"formation volume attach {volume.name} {record.spec.name}",
                )
            if not is_within(record.spec.only_on, self.restriction_of(origin)):
                raise ConflictError(
                    f"the disks {recovery.disk_id} are of a restricted VM, "
                    f"and {own_name(record.spec.name)} may run on other nodes",
                    hint=f"restrict it to the same nodes first: formation vm update {record.spec.name} --only-on NODE",
                )
            return recovery.disk_id
        return self._set_from_same_placement(record.vm_id, placement)

    def _set_from_same_placement(self, vm_id: str, placement: Placement) -> str:
        """Return the disks of a VM that the state lacked for a while, and has again with the same placement."""
        unknown = ((disk_id, one) for disk_id, one in self.origins.items() if one.is_of_unknown_vm)
        return next((disk_id for disk_id, one in unknown if (one.vm_id, one.fence) == (vm_id, placement.fence)), "")

    def restriction_of(self, origin: Origin) -> tuple[str, ...]:
        """Return the nodes to which retained disks are restricted: those of their VM, or its last ones if it is deleted."""
        source = self.state.view.vm(origin.vm_id)
        return origin.only_on if source is None else source.spec.only_on

    def _may_attach(self, origin: Origin, record: VmRecord, *, signer: str) -> bool:
        """Using another VM's disks needs their owner's own signature; a role on this VM or a transferred VM is not enough."""
        source = self.state.view.vm(origin.vm_id)
        return origin.vm_id == record.vm_id or signer == record.owner == (origin.owner if source is None else source.owner)

    def _cause_of_loss(self, record: VmRecord) -> str:
        """Why a VM without files here is not starting for the first time; empty if it is."""
        assert record.placement is not None
        if record.spec.job is not None and is_disposable(record.spec):
            return ""
        if source := failover_source(record.placement):
            return f"failover from {source}; see formation disk list"
        if is_disposable(record.spec):
            # A replica that its service needs again has new disks by design.
            return ""
        if not self.is_first_boot(record):
            return "its disks were missing on its node; see formation disk list"
        return "" if record.spec.recovery is None else "its owner recovered it; see formation disk list"

    async def _resume(self, vm_id: str, disk_id: str) -> None:
        with trio.CancelScope(shield=True):
            await self.hypervisor.move_in(vm_id, self.folders.path(disk_id))
            await self.remove(disk_id)
        log.info("vm.disks_resumed", vm_id=vm_id, disk_id=disk_id)

    # --- disks that a VM leaves behind ---

    def must_retain(self, vm_id: str) -> bool:
        """Whether any of the VM's disks here must be kept if the VM no longer belongs on this node."""
        if self.unreleased(vm_id).intersection(self.hypervisor.volumes(vm_id)):
            return True
        if self.is_unused_copy(vm_id):
            return False
        record = self.state.view.vm(vm_id)
        if record is None:
            is_expendable = self.catalog.get(vm_id).is_disposable
        else:
            is_expendable = is_disposable(record.spec) and not self._predates_recovery(record)
        return not (is_expendable or self.is_deleted_here(vm_id)) or any(self._outside_spec(vm_id))

    def _predates_recovery(self, record: VmRecord) -> bool:
        """Whether the disks here may be those that the owner's last `vm recover` replaced. A recovery must be reversible."""
        held, recovery = self.ledger.get(record.vm_id), record.spec.recovery
        return recovery is not None and (held is None or held.fence < recovery.fence)

    def is_deleted_here(self, vm_id: str) -> bool:
        """Whether the owner deleted the VM with its disks while those here were its current ones."""
        placement = self.state.view.claim(vm_id) if self.state.view.vm_is_deleted(vm_id) else None
        if placement is None or placement.why == DISKS_RETAINED:
            return False
        return placement.node_id == self.node_id or self.moved_to(vm_id) is not None

    def _outside_spec(self, vm_id: str) -> tuple[set[str], set[str]]:
        """The volumes and the snapshots here that the VM's spec lacks although nobody removed them."""
        entry, snapshots = self.catalog.get(vm_id), {snapshot.name for snapshot in self.hypervisor.snapshots(vm_id)}
        return entry.volumes.outside_spec(self.hypervisor.volumes(vm_id)), entry.snapshots.outside_spec(snapshots)

    def origin_of(self, vm_id: str, reason: str) -> Origin:
        """The description that the VM's files here have as a retained set."""
        entry, held, record = self.catalog.get(vm_id), self.ledger.get(vm_id), self.state.view.vm(vm_id)
        if record is not None:
            entry = entry.updated(record)
        name = entry.name or (held.name if held is not None else "")
        fence = held.fence if held else (0, 0)
        return Origin(
            vm_id=vm_id,
            name=name,
            owner=entry.owner,
            charged_to=entry.charged_to,
            only_on=entry.only_on,
            fence=fence,
            reason=reason,
        )

    async def retain(self, vm_id: str) -> None:
        """Turn the files of a VM that no longer belongs here into a retained set.

        Raises:
          HostError: the disk fails; the files stay where they are.
        """
        volumes, snapshots = self._outside_spec(vm_id)
        placement, is_deleted_here = self.state.view.claim(vm_id), self.is_deleted_here(vm_id)
        origin = self.origin_of(vm_id, NOT_IN_SPEC if is_deleted_here else self._why_left(vm_id))
        # A migration carries only the disks in the spec.
        if placement and (handover := self.moved_to(vm_id)) and not volumes and not snapshots:
            origin = msgspec.structs.replace(origin, moved_at=placement.fence, moved_as=handover.point)
        with trio.CancelScope(shield=True):
            async with self._lock:
                disk_id = await trio.to_thread.run_sync(self.folders.prepare, origin)
                await self.hypervisor.move_out(vm_id, self.folders.path(disk_id))
                self.origins[disk_id] = origin
                if is_deleted_here:
                    await trio.to_thread.run_sync(partial(self.folders.prune, disk_id, volumes=volumes, snapshots=snapshots))
        if not await trio.to_thread.run_sync(members_of, self.folders.path(disk_id)):
            await self.remove(disk_id)
        elif origin.moved_at is not None:
            self.moved.set()
            self.moved = trio.Event()
        else:
            log.warning("vm.disks_retained", vm_id=vm_id, disk_id=disk_id, reason=origin.reason)

    def _why_left(self, vm_id: str) -> str:
        view = self.state.view
        record, placement = view.vm(vm_id), view.claim(vm_id)
        if placement is not None and placement.why == DISKS_RETAINED:
            return DISKS_RETAINED
        if record is None:
            return "the VM was deleted after it had left this node" if view.vm_is_deleted(vm_id) else UNKNOWN_VM
        if record.placement is None or record.placement.node_id == self.node_id:
            return "its owner recovered the VM" if record.spec.recovery is not None else "the VM lost its placement"
        verb = "moved to" if is_handed_over(record.placement) else "was started on"
        return f"the VM {verb} {node_name(view, record.placement.node_id)}"

    async def open_set(self, disk_id: str, origin: Origin) -> Path:
        """Create a retained set for single files, and return its directory. Raises `HostError`."""
        with trio.CancelScope(shield=True):
            async with self._lock:
                folder = await trio.to_thread.run_sync(self.folders.open, disk_id, origin)
                self.origins[disk_id] = origin
        return folder

    def volume_in(self, disk_id: str) -> VolumeRecord | None:
        """Return the named volume whose current file a retained set has."""
        if (origin := self.origins.get(disk_id)) is None:
            return None
        names = disk_sizes_gib(self.folders.path(disk_id)) if origin.vm_id else (origin.name,)
        volumes = (self.state.view.volume(origin.owner, name) for name in names)
        return next((volume for volume in volumes if volume is not None and volume.disk_id == disk_id), None)

    async def remove(self, disk_id: str) -> None:
        """Delete a retained set. Raises `HostError`."""
        with trio.CancelScope(shield=True):
            async with self._lock:
                await trio.to_thread.run_sync(self.folders.remove, disk_id)
                self.origins.pop(disk_id, None)

    async def keep(self, disk_id: str) -> None:
        """Turn the originals of an unconfirmed move into an ordinary retained set. Raises `HostError`."""
        async with self._lock:
            if (origin := self.origins.get(disk_id)) is not None:
                reason = f"{origin.reason}, which did not confirm that these disks are safe"
                kept = self.origins[disk_id] = msgspec.structs.replace(origin, reason=reason, moved_at=None, moved_as=None)
                log.warning("vm.disks_retained", vm_id=origin.vm_id, disk_id=disk_id, reason=reason)
                await trio.to_thread.run_sync(self.folders.write_origin, disk_id, kept)

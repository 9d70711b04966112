"""Rebuilds a VM's disks from a point.

The point's objects are fetched into the local store, and the disks are written into `restoring/VM_ID.ROOT/`, which becomes the
VM's directory by one rename. Fetched objects and finished disks survive a failed attempt and a restart. There is no deadline.
Where the hypervisor allows it, a large point skips both steps: `LiveRestores` fills its disks after the rename.
Elsewhere, `Standby` may have the disks of a failover ready.

An attempt that cannot use the head tries earlier points only in these cases:

| the head | is given up |
|---|---|
| does not decrypt with its own keys, or has no holder left | at once |
| is not delivered whole, although its holders are reachable | after `WITHHELD_S_MAX` without progress |
| has an unreachable holder, or needs keys that no node provides | after `UNREACHABLE_S_MAX` without progress |
| does not fit on this node, was chosen by the owner, or is the only copy of a migration | never |
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

import structlog
import trio

from formation.backup.attachment import Attachment, decode_attachment
from formation.backup.cipher import MissingKeyError
from formation.backup.ext4.service_root import reduce_root
from formation.backup.incomplete_disk import trailer_of
from formation.backup.keyring import Keyring
from formation.backup.reader import PointManifest, count_data, read_manifest, restore_disk
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.core.errors import ConflictError, DecodeError, FormationError, HostError, NotFoundError, UnavailableError
from formation.core.event import CopyReported
from formation.core.failover import is_handed_over
from formation.core.files.atomic_write import disk_errors, sync_directory
from formation.core.files.space import headroom_bytes
from formation.core.ids import NodeId, digest_of
from formation.core.model.copies import RESTORING, BackupSet, CopyStatus, Point, PointRef
from formation.core.model.restore_choice import start_points
from formation.core.model.workload.reasons import CANNOT_RESTORE
from formation.core.spec import DISK_GIB_MAX, ROOT_DISK, VmRecord
from formation.core.spec.architectures import running_architecture
from formation.core.spec.containers import containers_of, enclosing_vm_id
from formation.core.spec.legacy import lost_growth
from formation.core.units import GIB, format_size
from formation.p2p.router.handlers import run_while
from formation.releases import Capability
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keys import Keys
from formation.vmm.copies.point_source import PointSource, source_of
from formation.vmm.copies.standby import Standby
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer
from formation.vmm.dependencies import node_name
from formation.vmm.disks.growth import charged_gib, is_charged_by_use, spare_disk_gib
from formation.vmm.disks.live_restore.blocks import Blocks
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import remove_tree

log = structlog.get_logger(__name__)

RESTORING_FOLDER = "restoring"
"""Subdirectory of the VM manager's data directory."""
# Long enough for a holder to reboot, like the default failover delay.
UNREACHABLE_S_MAX = 300.0
# Long enough for an overloaded holder to respond to a retry.
WITHHELD_S_MAX = 60.0
# Each report is an operation that every node stores.
PROGRESS_EVERY_S = 5.0
SWEEP_S = 60.0
# More concurrent restores would only share the disk.
WRITE_CONCURRENCY_MAX = 2
_CAUSE_LENGTH_MAX = 120

T = TypeVar("T")
_Masks = Mapping[str, dict[int, int]]
"""The result of `Blocks.masks` for each disk, by name."""
Reserve = Callable[[Mapping[str, int], Mapping[str, int]], None]
"""Takes the disks' sizes in GiB and the bytes of data on the growing ones. Raises `ConflictError` if they do not fit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """Disks that are ready to become a VM's directory."""

    folder: Path
    point: Point
    skipped: str
    """Why the head was not used; empty: it was."""


@dataclass(slots=True, kw_only=True)
class _Job:
    """The restore of one VM under one placement, across attempts."""

    fence: tuple[int, int]
    volume: str = ""
    """The named volume that is restored on its own, if any."""
    may_start_early: bool = False
    may_inherit_growth: bool = False
    stalled_since_s: dict[float, float] = field(default_factory=dict)
    """Limit -> the time of the first failure to which it applies. Points share it, so that many take no longer than one."""
    progress_s: dict[bytes, float] = field(default_factory=dict)
    """Root -> when blocks of that point last arrived."""
    damaged: dict[bytes, str] = field(default_factory=dict)
    """Root -> why that point can never be restored."""
    done_bytes: int = 0
    total_bytes: int = 0
    has_fetched_keys: bool = False
    """Whether the current attempt has asked other nodes for keys."""
    is_cancelled: bool = False
    """Read by the thread that writes the disks."""
    reported: CopyStatus = field(default_factory=CopyStatus)


class LostGrowthError(Exception):
    """These disks grow in the point, and the VM's spec must say so before they are restored."""

    def __init__(self, disks: tuple[str, ...]) -> None:
        super().__init__(*disks)
        self.disks = disks


class _DamagedPointError(ConflictError):
    """A point's content is invalid, whichever node delivers it."""


class _KeysMissingError(UnavailableError):
    """This node lacks keys that the point may need."""


class _NoRoomError(UnavailableError):
    """A point's disks do not fit. That is no fault of the point, so an older one is no substitute."""


class _StoppedError(Exception):
    """Ends the thread of a cancelled restore."""


class Restorer:
    """Restores points on this node."""

    def __init__(self, context: CopyContext, *, stores: Stores, transfer: Transfer, keys: Keys, standby: Standby) -> None:
        self._context = context
        self._stores = stores
        self._transfer = transfer
        self._keys = keys
        self._standby = standby
        self._points = PointSource(context, stores, transfer)
        self._folder = context.folder.with_name(RESTORING_FOLDER)
        self._jobs: dict[str, _Job] = {}
        self._writing = trio.CapacityLimiter(WRITE_CONCURRENCY_MAX)

    async def restore(
        self,
        record: VmRecord,
        point: PointRef,
        folder: Path,
        *,
        only: str = "",
        may_start_early: bool = False,
        reserve: Reserve = lambda *_: None,
    ) -> None:
        """Write a point's disks into a directory: those that the VM's spec has, or the disk `only`.

        Args:
          may_start_early: the files may still be incomplete afterwards. The caller ensures that the state keeps the point.

        Raises:
          FormationError: the point, its keys or the disk `only` are not available, or the disk is too full or fails.
        """
        source = self._context.state.view.backup_set(point.set_id)
        found = None if source is None else source.point(point.number)
        if source is None or found is None:
            raise NotFoundError(f"point {point.number} is no longer kept", hint="formation backup list")
        job = _Job(fence=(0, 0), volume=only, may_start_early=may_start_early)
        # The copy status of any other VM is its copier's.
        beside = partial(self._report_progress, record, job) if record.spec.clone_of else trio.sleep_forever
        try:
            await _watched(job, partial(self._restore, record, source, found, folder, job, only=only, reserve=reserve), beside)
        finally:
            self._report(record, job, CopyStatus())

    @asynccontextmanager
    async def root_of(self, container: VmRecord, point: PointRef) -> AsyncIterator[Path | None]:
        """Yield a temporary disk with a container's root from a point; None if the point lacks it. Raises like `restore`."""
        path = self._folder / f"{container.vm_id}.{point.set_id}-{point.number}" / disk_file(ROOT_DISK)
        try:
            await self.restore(container, point, path.parent)
            yield path if path.exists() else None
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(_remove, path.parent)

    async def restore_head(self, record: VmRecord, head: PointRef, *, reserve: Callable[[int], None]) -> Restored:
        """Make one attempt to restore the head of a VM that is placed here, or a substitute. Call `finish` after using it.

        Args:
          reserve: called with the size of the disks in GiB before they are fetched; raises if they do not fit.

        Raises:
          FormationError: no point can be restored now.
          LostGrowthError: the VM's spec must change first.
        """
        assert record.placement is not None
        job = self._jobs.get(record.vm_id)
        if job is None or job.fence != record.placement.fence:
            # The source of a move deletes its originals when this node has the disks.
            may_start_early = not is_handed_over(record.placement)
            job = self._jobs[record.vm_id] = _Job(fence=record.placement.fence, may_start_early=may_start_early)
        has_level = self._context.state.view.has_level(Capability.INHERITED_GROWTH.since)
        job.may_inherit_growth = has_level and head.set_id != record.vm_id
        try:
            attempt = partial(self._first_usable, record, head, job, reserve)
            return await _watched(job, attempt, partial(self._report_progress, record, job))
        except FormationError as exc:
            self._report(record, job, CopyStatus(problem=exc.message[: 2 * _CAUSE_LENGTH_MAX]))
            raise

    async def finish(self, record: VmRecord) -> None:
        """End a VM's restore, and delete what is left of it."""
        if (job := self._jobs.pop(record.vm_id, None)) is not None:
            self._report(record, job, CopyStatus())
        await self._clean()

    async def run(self) -> None:
        """Delete the files of abandoned restores, until cancelled."""
        while True:
            await trio.sleep(SWEEP_S)
            self._jobs = {vm_id: job for vm_id, job in self._jobs.items() if self._is_ours(vm_id)}
            await self._clean()

    def _spare_bytes(self, record: VmRecord) -> int:
        node = self._context.state.view.node(self._context.node_id)
        return spare_disk_gib(node.capacity.disk_gib) * GIB if record.spec.clone_of and node is not None else 0

    async def _first_usable(self, record: VmRecord, head: PointRef, job: _Job, reserve: Callable[[int], None]) -> Restored:
        source, placement = self._context.state.view.backup_set(head.set_id), record.placement
        points = start_points(head, source, vm_id=record.vm_id)
        if source is None or not points:
            raise NotFoundError(f"{CANNOT_RESTORE} point {head.number}: it is no longer kept; {_fix(record)}")
        assert placement is not None
        if is_handed_over(placement) and points[0].fence < placement.fence:
            # A move must not lose writes, so an older point is no substitute.
            points = points[:1]
        skipped = ""

        def reserve_disks(sizes_gib: Mapping[str, int], loads_bytes: Mapping[str, int]) -> None:
            reserve(charged_gib(record.spec, sizes_gib, loads_bytes))

        for point in points:
            folder = self._folder / f"{record.vm_id}.{point.root.hex()[:16]}"
            try:
                if point.root in job.damaged:
                    raise _DamagedPointError(job.damaged[point.root])
                await self._restore(record, source, point, folder, job, reserve=reserve_disks)
            except HostError:
                raise
            except FormationError as exc:
                cause = exc.message[:_CAUSE_LENGTH_MAX]
                if isinstance(exc, _DamagedPointError):
                    job.damaged[point.root] = cause
                    await trio.to_thread.run_sync(_remove, folder)
                elif not self._is_given_up(job, point, exc):
                    raise UnavailableError(f"{CANNOT_RESTORE} point {point.number} yet: {cause}") from exc
                skipped = skipped or f"point {point.number}: {cause}"
            else:
                return Restored(folder=folder, point=point, skipped=skipped)
        raise UnavailableError(f"{CANNOT_RESTORE} {skipped}; {_fix(record)}")

    def _is_given_up(self, job: _Job, point: Point, cause: FormationError) -> bool:
        if isinstance(cause, _NoRoomError):
            # The wait for space must not count towards a later wait for a holder.
            job.progress_s[point.root] = trio.current_time()
            return False
        now_s, others = trio.current_time(), [NodeId(one) for one in point.holders if one != self._context.node_id]
        if others == [point.runner] and not self._context.is_live(others[0]):
            # The point was never copied, and the VM has come here because that node is lost.
            others = []
        is_unreachable = isinstance(cause, _KeysMissingError | ConflictError) or not all(map(self._context.is_live, others))
        if not (is_unreachable or others):
            return True
        if not self._context.state.status().has_quorum:
            # It is probably this node that is cut off.
            job.stalled_since_s.clear()
            return False
        limit_s = UNREACHABLE_S_MAX if is_unreachable else WITHHELD_S_MAX
        return now_s - max(job.stalled_since_s.setdefault(limit_s, now_s), job.progress_s.get(point.root, -math.inf)) >= limit_s

    async def _restore(
        self,
        record: VmRecord,
        source: BackupSet,
        point: Point,
        folder: Path,
        job: _Job,
        *,
        only: str = "",
        reserve: Reserve,
    ) -> None:
        async with self._stores.pin(source.set_id, point.root):
            store = self._stores.open(source.set_id)
            job.done_bytes, job.total_bytes = 0, point.size_bytes
            await self._fetch(source, point, job, index_only=True)
            root = await trio.to_thread.run_sync(store.get, point.root)
            keyring, manifest, attachment = await self._open(record, source, point, root, job)
            if (wrote := running_architecture(attachment.spec)) != (runs := running_architecture(record.spec)):
                raise _DamagedPointError(f"it was taken on {wrote}, and the VM is {runs}")
            if job.may_inherit_growth and (growing := lost_growth(record.spec, attachment.spec.growing_disks)):
                raise LostGrowthError(growing)
            sizes = dict(manifest.disks)
            if only and only not in sizes:
                raise NotFoundError(f"point {point.number} has no disk {only}", hint="formation backup list")
            sizes = {
                name: sizes[name] for name in ((only,) if only else self._wanted(record, source, attachment)) if name in sizes
            }
            root_id = attachment.root_id(record) or ""
            is_reduced = ROOT_DISK in sizes and bool(root_id or record.spec.runs_in)
            may_start_early = job.may_start_early and not is_reduced
            masks = await self._read_masks(source, point, keyring, list(sizes)) if may_start_early else {}
            data = _data_in(masks) or await trio.to_thread.run_sync(_count_data, store, keyring, point.root, list(sizes))
            loads = {name: size_bytes for name, size_bytes in data.items() if is_charged_by_use(record.spec, name)}
            try:
                reserve({name: -(-size_bytes // GIB) for name, size_bytes in sizes.items()}, loads)
            except ConflictError as exc:
                raise _NoRoomError(exc.message, hint=exc.hint) from exc
            check_space = partial(_check_space, self._context.folder, folder, loads, self._spare_bytes(record))
            write: Callable[[], None] = partial(_write_disks, store, keyring, point.root, sizes, folder, job)
            if is_reduced:
                write = partial(_write_reduced, write, folder / disk_file(ROOT_DISK), root_id, job)
            if may_start_early and data and await self._can_start_early(source, point, data):
                await trio.to_thread.run_sync(check_space)
                await self._begin_live(source, point, keyring, folder, list(sizes), masks)
            else:
                if point.root not in self._stores.holding(source.set_id).whole:
                    await self._fetch(source, point, job, index_only=False)
                if source.set_id == record.vm_id:
                    await self._standby.take(source.set_id, point.root, folder)
                await self._write_whole(source, point, job, check_space, write)
        await self._keep_secrets(record, attachment)

    async def _read_masks(self, source: BackupSet, point: Point, keyring: Keyring, names: list[str]) -> _Masks:
        """Read the index of a point that is large enough for an early start. One pass serves the reservation and the start."""
        if not self._context.live.is_worthwhile(point.size_bytes):
            return {}
        read = partial(self._points.read, source.set_id, point.root)
        try:
            return {name: await Blocks(read, keyring, point.root, name).masks() for name in names}
        except (NotFoundError, DecodeError, UnavailableError):
            # The later steps meet the same damage, and repair or report it.
            return {}

    async def _can_start_early(self, source: BackupSet, point: Point, data_bytes: Mapping[str, int]) -> bool:
        """Whether the wait would be long, and all blocks are likely to come. An earlier point is no option afterwards."""
        # Even for one small disk, the whole point would be fetched.
        if not self._context.live.is_worthwhile(max(point.size_bytes, sum(data_bytes.values()))):
            return False
        others = (NodeId(one) for one in point.holders if one != self._context.node_id)
        return any(map(self._context.is_live, others)) or await self._stores.is_whole(source.set_id, point.root)

    async def _begin_live(
        self, source: BackupSet, point: Point, keyring: Keyring, folder: Path, names: list[str], masks: _Masks
    ) -> None:
        origin, read = source_of(source.set_id, point.root), partial(self._points.read, source.set_id, point.root)
        await trio.to_thread.run_sync(_remove, folder)
        with disk_errors(folder):
            folder.mkdir(mode=0o700, parents=True)
        for name in names:
            path = folder / disk_file(name)
            try:
                await self._context.live.begin(
                    path, origin, read, keyring=keyring, root=point.root, name=name, masks=masks.get(name)
                )
            except DecodeError as exc:
                raise _DamagedPointError(f"its disk {name} does not decrypt") from exc

    async def _write_whole(
        self, source: BackupSet, point: Point, job: _Job, check_space: Callable[[], None], write: Callable[[], None]
    ) -> None:
        async with self._writing:
            await trio.to_thread.run_sync(check_space)
            try:
                await trio.to_thread.run_sync(write)
            except NotFoundError:
                # A local object was damaged. Find the others in one pass, because each would cost another attempt.
                await trio.to_thread.run_sync(_drop_damaged, self._stores.open(source.set_id), point.root, job)
                self._stores.holding(source.set_id).doubt()
                await self._fetch(source, point, job, index_only=False)
                await trio.to_thread.run_sync(write)

    async def _keep_secrets(self, record: VmRecord, attachment: Attachment) -> None:
        needed = {each.spec.secrets for each in (record, *containers_of(record.vm_id, self._context.state.view.vms()))}
        for secrets in (attachment.secrets, *(each.secrets for each in attachment.containers)):
            if secrets and digest_of(secrets) in needed:
                await self._context.secrets.keep(secrets)

    async def _fetch(self, source: BackupSet, point: Point, job: _Job, *, index_only: bool) -> None:
        began_at_bytes = job.done_bytes

        def note(received_bytes: int) -> None:
            # An index is not kept between attempts, so fetching it again is no progress.
            if received_bytes and not index_only:
                job.progress_s[point.root] = trio.current_time()
            job.done_bytes = began_at_bytes + received_bytes

        # The holders of other points have the objects that those share with this one.
        holders = dict.fromkeys((*point.holders, *(one for other in reversed(source.points) for one in other.holders)))
        live = [NodeId(one) for one in holders if one != self._context.node_id and self._context.is_live(NodeId(one))]
        try:
            await self._transfer.fetch(source.set_id, point.root, live, is_urgent=True, index_only=index_only, progress=note)
        except HostError:
            raise
        except FormationError as exc:
            if set(live) & set(point.holders):
                raise UnavailableError(exc.message, hint=exc.hint) from exc
            names = self._names([one for one in point.holders if one != self._context.node_id])
            cause = f"its copy holders are unreachable ({names})" if names else "no node has all of it"
            raise UnavailableError(cause, hint="formation node list") from exc

    async def _open(
        self, record: VmRecord, source: BackupSet, point: Point, root: bytes, job: _Job
    ) -> tuple[Keyring, PointManifest, Attachment]:
        """Decrypt a point's root, with keys from other nodes if the local ones do not suffice."""
        while True:
            if (keyring := await self._keys.local(source.set_id)) is not None:
                with suppress(MissingKeyError):
                    return keyring, *_parse(root, keyring, needs_root_disk=not (job.volume or record.spec.runs_in))
            if job.has_fetched_keys:
                break
            job.has_fetched_keys = True
            await self._keys.fetch(source.set_id, enclosing_vm_id(record))
        if await self._keys.has_last_of(source, point.runner):
            raise _DamagedPointError("it does not decrypt")
        fix = f"volume recover {job.volume}" if job.volume else f"vm recover {record.spec.name}"
        raise _KeysMissingError(f"no reachable node has its keys; send them with: formation {fix}")

    def _wanted(self, record: VmRecord, source: BackupSet, attachment: Attachment) -> list[str]:
        """Return the VM's disks, except volumes that were added after the point. An earlier one may have had the same name."""
        own = self._context.state.view.backup_set(record.vm_id)
        added = {} if own is None else own.volumes_added
        revision = attachment.spec.revision if source.set_id == record.vm_id else 0
        volumes = [volume.name for volume in record.spec.volumes if added.get(volume.name, 0) <= revision]
        has_root = attachment.spec.is_app_vm if record.spec.is_app_vm else attachment.root_id(record) is not None
        return [ROOT_DISK, *volumes] if has_root else volumes

    def _names(self, node_ids: Sequence[str]) -> str:
        return ", ".join(node_name(self._context.state.view, node_id) for node_id in node_ids)

    async def _report_progress(self, record: VmRecord, job: _Job) -> None:
        while True:
            await trio.sleep(PROGRESS_EVERY_S)
            done_bytes = min(job.done_bytes, job.total_bytes)
            self._report(record, job, CopyStatus(activity=RESTORING, done_bytes=done_bytes, total_bytes=job.total_bytes))

    def _report(self, record: VmRecord, job: _Job, status: CopyStatus) -> None:
        if status != job.reported:
            with suppress(FormationError):
                event = CopyReported(trace_id=record.trace_id, generation=record.spec.generation, status=status)
                self._context.state.append_event_nowait(event, record.vm_id)
                job.reported = status

    def _is_ours(self, vm_id: str) -> bool:
        """Whether the VM is placed here and still lacks its disks."""
        record = self._context.state.view.vm(vm_id)
        is_here = record is not None and record.placement is not None and record.placement.node_id == self._context.node_id
        return is_here and (vm_id in self._jobs or vm_id not in self._context.hypervisor.inventory())

    async def _clean(self) -> None:
        for folder in await trio.to_thread.run_sync(lambda: tuple(self._folder.glob("*"))):
            if not self._is_ours(folder.stem):
                try:
                    await trio.to_thread.run_sync(_remove, folder)
                except HostError as exc:
                    log.warning("copies.restore_not_cleaned", path=str(folder), reason=exc.message)


async def _watched(job: _Job, work: Callable[[], Awaitable[T]], beside: Callable[[], Awaitable[None]]) -> T:
    """Run `work` with another task, and end its thread if it is cancelled."""

    async def watch() -> None:
        try:
            await beside()
        finally:
            job.is_cancelled = True

    job.is_cancelled = job.has_fetched_keys = False
    return await run_while(work, watch)


def _parse(root: bytes, keyring: Keyring, *, needs_root_disk: bool) -> tuple[PointManifest, Attachment]:
    try:
        manifest = read_manifest(root, keyring)
        attachment = decode_attachment(manifest.attachment)
    except MissingKeyError:
        raise
    except DecodeError as exc:
        raise _DamagedPointError("it does not decrypt") from exc
    sizes = dict(manifest.disks)
    # A point that came from a backup target may have only volumes.
    lacks_root_disk = needs_root_disk and ROOT_DISK not in sizes and not attachment.is_extract
    if lacks_root_disk or max(sizes.values(), default=0) > DISK_GIB_MAX * GIB:
        raise _DamagedPointError("its list of disks is invalid")
    return manifest, attachment


def _data_in(masks: _Masks) -> dict[str, int]:
    """Return what `_count_data` would, without reading the index again."""
    return {name: BLOCK_SIZE_BYTES * sum(map(int.bit_count, by_leaf.values())) for name, by_leaf in masks.items()}


def _count_data(store: ObjectStore, keyring: Keyring, root: bytes, names: list[str]) -> dict[str, int]:
    try:
        return {name: count_data(store, keyring, root, name) for name in names}
    except (NotFoundError, DecodeError):
        # Writing the disks meets the same damage, and repairs or reports it.
        return {}


def _check_space(file_system: Path, folder: Path, loads_bytes: Mapping[str, int], spare_bytes: int) -> None:
    """The node's capacity does not show what other programs have written."""
    needed_bytes = sum(size_bytes for name, size_bytes in loads_bytes.items() if not (folder / disk_file(name)).exists())
    if needed_bytes and needed_bytes > headroom_bytes(file_system) - spare_bytes:
        raise _NoRoomError(f"its {format_size(needed_bytes)} of data do not fit on the node's disk", hint="free space there")


def _write_disks(store: ObjectStore, keyring: Keyring, root: bytes, sizes: dict[str, int], folder: Path, job: _Job) -> None:
    """Make these disks the only files in `folder`, keeping those that an earlier attempt finished."""

    def note(before_bytes: int, size_bytes: int, done_bytes: int, total_bytes: int) -> None:
        if job.is_cancelled:
            raise _StoppedError
        job.done_bytes = before_bytes + size_bytes * done_bytes // max(1, total_bytes)

    job.done_bytes, job.total_bytes = 0, sum(sizes.values())
    with disk_errors(folder), suppress(_StoppedError):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in set(folder.iterdir()) - {folder / disk_file(name) for name in sizes}:
            path.unlink()
        for name, size_bytes in sizes.items():
            target, before_bytes = folder / disk_file(name), job.done_bytes
            if not target.exists() or trailer_of(target):
                try:
                    restore_disk(store, keyring, root, name, target, partial(note, before_bytes, size_bytes))
                except DecodeError as exc:
                    raise _DamagedPointError(f"its disk {name} does not decrypt") from exc
            job.done_bytes = before_bytes + size_bytes
        sync_directory(folder)


def _write_reduced(write: Callable[[], None], root_disk: Path, container_id: str, job: _Job) -> None:
    """Write the disks, and leave only one service's files on the root disk. If it has none, that disk is omitted."""

    def poll() -> None:
        if job.is_cancelled:
            raise _StoppedError

    with disk_errors(root_disk), suppress(_StoppedError):
        # An earlier attempt may have changed it.
        root_disk.unlink(missing_ok=True)
        write()
        poll()
        with root_disk.open("rb") as disk:
            if not reduce_root(disk.fileno(), container_id, poll):
                root_disk.unlink()


def _drop_damaged(store: ObjectStore, root: bytes, job: _Job) -> None:
    """Read a tree's objects, which removes the damaged ones."""
    with suppress(NotFoundError):
        for object_id in store.walk(root):
            if job.is_cancelled:
                return
            with suppress(NotFoundError):
                store.get(object_id)


def _remove(folder: Path) -> None:
    with disk_errors(folder):
        remove_tree(folder)


def _fix(record: VmRecord) -> str:
    return f"choose other data with: formation vm recover {record.spec.name}"

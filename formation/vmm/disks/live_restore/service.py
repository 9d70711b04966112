"""This node's incomplete disks.

`live-restores/ID.json` has the source and the keys of each. It is written before the disk gets its name, and deleted when the
disk is complete or gone. A disk is known by its trailer and held open, so it can change its VM or be retained meanwhile.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.backup.incomplete_disk import (
    ID_SIZE_BYTES,
    RECORDS_FOLDER,
    IncompleteDisk,
    IncompleteDiskError,
    Trailer,
    blocks_of,
    create_incomplete,
    trailer_of,
)
from formation.backup.keyring import Keyring
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import storage_errors
from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably, sync_directory
from formation.core.files.formats import encode_file, read_file
from formation.core.units import MIB
from formation.supervision import supervise
from formation.vmm.disks.live_restore.blocks import Blocks, Read
from formation.vmm.disks.live_restore.fill import Fill
from formation.vmm.disks.live_restore.writes import GuestWrites

log = structlog.get_logger(__name__)

# Less is restored in a second or two, and damage is then found before anything has started.
WORTHWHILE_MIN_BYTES = 256 * MIB
# The superblock and the group descriptors, which the node reads itself.
FIRST_BLOCK_COUNT = 16
# Of all disks together: 32 MiB.
BATCH_CONCURRENCY_MAX = 4
# An operation that needs a whole disk fails once the transfer has had a problem for this long.
PROBLEM_WAIT_S_MAX = 30.0
POLL_S = 0.5
# Those of VMs, and those in `retained`, `restoring` and `restoring-volumes`.
_DISK_PATTERNS = ("*/*.raw", "re*/*/*.raw")

OpenSource = Callable[[bytes], AbstractAsyncContextManager[Read]]
"""Takes `Source.parameters`. Its errors are published."""


class Source(msgspec.Struct, frozen=True):
    """Where a disk's objects are."""

    kind: str
    parameters: bytes


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    source: Source
    keyring: bytes
    root: bytes
    name: str
    """The disk's name in the point."""
    size_bytes: int
    block_count: int
    """The blocks with data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How far some incomplete disks are."""

    done_bytes: int
    total_bytes: int
    problem: str
    """Why data is not arriving, and the fix; empty if it is."""
    is_damaged: bool
    """A source responds, but lacks a part."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArrivingDisk:
    """Where an incomplete disk comes from, and how it differs from that."""

    source: Source
    root: bytes
    name: str
    """The disk's name in the point."""
    writes: GuestWrites


class LiveRestores:
    """Creates incomplete disks below the VM manager's data directory, and fills them."""

    def __init__(
        self,
        data_dir: Path,
        *,
        can_start_early: Callable[[], bool] = lambda: True,
        is_starting: Callable[[], bool] = lambda: False,
    ) -> None:
        self._data_dir, self._folder = data_dir, data_dir / RECORDS_FOLDER
        self._can_start_early, self._is_starting = can_start_early, is_starting
        self._openers: dict[str, OpenSource] = {}
        self._records: dict[bytes, _Record] = {}
        self._fills: dict[bytes, Fill] = {}
        self._batches = trio.CapacityLimiter(BATCH_CONCURRENCY_MAX)
        self._nursery: trio.Nursery | None = None
        self._has_unknown_disks = False
        """An incomplete disk was found without a usable record."""
        self.changed = trio.Event()
        """Set, and replaced, when a transfer begins or ends."""
        # Now, because nothing renames a disk or collects a point yet.
        self._load()

    def add_source(self, kind: str, open_source: OpenSource) -> None:
        """Name the function that opens the sources of one kind. Call it before `run`."""
        self._openers[kind] = open_source

    def is_worthwhile(self, data_bytes: int) -> bool:
        """Whether a guest should start before this much data has arrived."""
        return data_bytes >= WORTHWHILE_MIN_BYTES and self._can_start_early()

    def sources(self, kind: str) -> list[bytes]:
        """Return the parameters of the sources that are still needed."""
        return [record.source.parameters for record in self._records.values() if record.source.kind == kind]

    async def run(self) -> None:
        """Fill the disks until cancelled. They stay open, because a restart of this task could not find a renamed one."""
        try:
            async with trio.open_nursery() as self._nursery:
                for restore_id in self._fills:
                    self._nursery.start_soon(self._complete, restore_id)
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def begin(
        self,
        path: Path,
        source: Source,
        read: Read,
        *,
        keyring: Keyring,
        root: bytes,
        name: str,
        masks: dict[int, int] | None = None,
    ) -> None:
        """Make `path` an incomplete disk with the content of a point's disk. `masks` saves a call of `Blocks.masks`.

        Raises:
          NotFoundError, DecodeError: the index or the start of the disk is damaged.
          FormationError: the source fails, or the data does not fit.
        """
        blocks = Blocks(read, keyring, root, name)
        masks = masks or await blocks.masks()
        trailer = Trailer(secrets.token_bytes(ID_SIZE_BYTES), (await blocks.disk()).size_bytes)
        count = sum(mask.bit_count() for mask in masks.values())
        record = _Record(
            source=source, keyring=keyring.encode(), root=root, name=name, size_bytes=trailer.size_bytes, block_count=count
        )
        temporary = path.with_name(f".{path.name}.partial")
        with storage_errors("restore a disk to", path), ExitStack() as undo:
            temporary.unlink(missing_ok=True)
            undo.callback(temporary.unlink, missing_ok=True)
            await trio.to_thread.run_sync(create_incomplete, temporary, trailer, masks)
            disk = IncompleteDisk(temporary, trailer)
            undo.callback(disk.close)
            await blocks.copy(disk.missing(range(FIRST_BLOCK_COUNT)), disk)
            await trio.to_thread.run_sync(disk.commit)
            undo.callback(self._record_path(trailer.restore_id).unlink, missing_ok=True)
            await trio.to_thread.run_sync(self._write_record, trailer.restore_id, record)
            temporary.replace(path)
            undo.pop_all()
            self._add(record, disk)
            await trio.to_thread.run_sync(sync_directory, path.parent)
        log.info("restore.began", disk=name, source=source.kind, data_bytes=count * BLOCK_SIZE_BYTES)

    async def need(self, restore_id: bytes, offset: int, size_bytes: int, is_write: bool) -> bool:
        """Implement `hypervisor.hardware.NeedData`."""
        if (fill := self._fills.get(restore_id)) is None:
            return False
        await fill.need(blocks_of(offset, size_bytes), is_write=is_write)
        return True

    def arriving(self, path: Path) -> ArrivingDisk | None:
        """Describe a file that is being filled; None for any other. Raises `HostError`."""
        with storage_errors("read", path):
            trailer = trailer_of(path)
        if trailer is None or (fill := self._fills.get(trailer.restore_id)) is None:
            return None
        record = self._records[trailer.restore_id]
        return ArrivingDisk(source=record.source, root=record.root, name=record.name, writes=fill.writes)

    def disks_of(self, vm_id: str) -> list[Path]:
        """Return the files of a VM's disks."""
        return _disks_in(self._data_dir / vm_id)

    def progress_of(self, vm_id: str) -> Progress | None:
        """Return the progress of a VM's disks."""
        return self.progress_in(self._data_dir / vm_id)

    def progress_in(self, folder: Path) -> Progress | None:
        """Return the progress of the disks in a directory. This reads no file on a node without a transfer."""
        # Whatever reads the disks reports their errors.
        with suppress(HostError):
            return self.progress(_disks_in(folder)) if self._fills or self._has_unknown_disks else None
        return None

    def progress(self, paths: Iterable[Path]) -> Progress | None:
        """Return the progress of those of the files that are incomplete; None if none is. Raises `HostError`."""
        with storage_errors("read a disk in", self._data_dir):
            return self._progress({trailer.restore_id: path.name for path in paths if (trailer := trailer_of(path))})

    def progress_from(self, sources: Collection[Source]) -> Progress | None:
        """Return the progress of the disks that still need these sources, wherever they are; None if none does.

        Damage is then examined again soon, because whoever asks may have repaired it.
        """
        names = {key: record.name for key, record in self._records.items() if record.source in sources}
        for restore_id in names:
            self._fills[restore_id].retry_soon()
        return self._progress(names)

    def _progress(self, names: dict[bytes, str]) -> Progress | None:
        total_count = missing_count = 0
        problem, is_damaged = "", False
        for restore_id, name in names.items():
            if (fill := self._fills.get(restore_id)) is None:
                problem, is_damaged = f"the restore of {name} has lost its record; restore it again", True
                continue
            record = self._records[restore_id]
            total_count += record.block_count
            missing_count += fill.disk.missing_count
            if fill.error is not None and not is_damaged:
                problem = f"the restore of disk {record.name} is waiting: {fill.error.message}; {fill.error.hint}"
                is_damaged = fill.is_damaged
        if not names:
            return None
        return Progress(
            done_bytes=max(0, total_count - missing_count) * BLOCK_SIZE_BYTES,
            total_bytes=total_count * BLOCK_SIZE_BYTES,
            problem=problem,
            is_damaged=is_damaged,
        )

    async def wait(self, paths: Collection[Path]) -> None:
        """Wait until none of the files is incomplete. Raises `IncompleteDiskError` if a transfer is stuck, or `HostError`."""
        deadline_s = trio.current_time() + PROBLEM_WAIT_S_MAX
        while (progress := self.progress(paths)) is not None:
            if not progress.problem:
                deadline_s = trio.current_time() + PROBLEM_WAIT_S_MAX
            elif trio.current_time() >= deadline_s:
                raise IncompleteDiskError(progress.problem)
            await trio.sleep(POLL_S)

    async def discard(self, path: Path) -> None:
        """Delete a file if it is an incomplete disk, and wait until its space is free. Raises `HostError`."""
        with storage_errors("delete", path):
            if (trailer := trailer_of(path)) is None:
                return
            path.unlink()
        with trio.move_on_after(PROBLEM_WAIT_S_MAX):
            while trailer.restore_id in self._fills:  # noqa: ASYNC110 - its transfer polls for the deletion too
                await trio.sleep(POLL_S)

    def _load(self) -> None:
        unused = set(self._folder.glob("*.json"))
        paths = [path for pattern in _DISK_PATTERNS for path in self._data_dir.glob(pattern)]
        is_certain = True
        for path in paths:
            try:
                if (trailer := trailer_of(path)) and (record_path := self._record_path(trailer.restore_id)) in unused:
                    unused.remove(record_path)
                    record = read_file(record_path, _Record, fix="restore the disk again")
                    if record is not None and record.size_bytes == trailer.size_bytes:
                        self._add(record, IncompleteDisk(path, trailer))
                self._has_unknown_disks |= trailer is not None and trailer.restore_id not in self._fills
            except (HostError, OSError) as exc:
                log.warning("restore.not_resumed", path=str(path), error=str(exc))
                is_certain, self._has_unknown_disks = False, True
        for record_path in unused if is_certain else ():
            with suppress(OSError):
                record_path.unlink()

    def _add(self, record: _Record, disk: IncompleteDisk) -> None:
        restore_id = disk.trailer.restore_id
        self._records[restore_id] = record
        self._fills[restore_id] = Fill(record.name, disk, partial(self._open_blocks, record), self._batches, self._is_starting)
        if self._nursery is not None:
            self._nursery.start_soon(self._complete, restore_id)
        self._announce()

    def _announce(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    @asynccontextmanager
    async def _open_blocks(self, record: _Record) -> AsyncIterator[Blocks]:
        async with self._openers[record.source.kind](record.source.parameters) as read:
            yield Blocks(read, Keyring.decode(record.keyring), record.root, record.name)

    async def _complete(self, restore_id: bytes) -> None:
        fill = self._fills[restore_id]
        await supervise("live restore", fill.run)
        await fill.aclose()
        del self._fills[restore_id]
        log.info("restore.ended", disk=self._records.pop(restore_id).name, is_complete=not fill.disk.missing_count)
        self._announce()
        # The next start deletes it otherwise.
        with suppress(OSError):
            self._record_path(restore_id).unlink()

    def _write_record(self, restore_id: bytes, record: _Record) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self._data_dir)
        replace_durably(self._record_path(restore_id), encode_file(record), mode=0o600)

    def _record_path(self, restore_id: bytes) -> Path:
        return self._folder / f"{restore_id.hex()}.json"


def _disks_in(folder: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(folder.glob("*.raw"))
    return []

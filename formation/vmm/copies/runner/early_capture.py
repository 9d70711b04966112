"""Captures a VM whose disks are still being filled from a point of its own set.

The result is an ordinary, whole point. It inherits the objects of the blocks that the guest has not written, which its holders
have or fetch from each other. No missing block is read, so a slow source delays no copy.

The writes are looked up after the capture's moment. A block that is untouched then was untouched at the moment too, and any
other is read from the capture. A disk from another source has objects that the set lacks, so it must be complete first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path

from formation.backup.incomplete_disk import UnreadDisk, read_trailer, still_restoring, trailer_of
from formation.backup.masks import Masks, blocks_in, has_block
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, DiskSource
from formation.backup.writer import Untouched
from formation.core.errors import HostError
from formation.vmm.copies.point_source import source_of
from formation.vmm.disks.live_restore.service import ArrivingDisk, LiveRestores
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError, UnchangedDisk, make_token, marks_of
from formation.vmm.hypervisor.process.disk_files import DiskFile, read_errors
from formation.vmm.hypervisor.process.layout import disk_file


def prevents_points(live: LiveRestores, vm_id: str) -> bool:
    """Whether one of a VM's disks has to be complete before the next point."""
    if (progress := live.progress_of(vm_id)) is None:
        return False
    try:
        # The point would inherit what the source lacks.
        return bool(progress.problem) or not all(_is_own(live.arriving(path), vm_id) for path in _incomplete(live, vm_id))
    except HostError:
        return True


@asynccontextmanager
async def early_capture(
    live: LiveRestores, vm_id: str, since: str, capture_since: Callable[[str], AbstractAsyncContextManager[Capture]]
) -> AsyncIterator[tuple[Capture, Mapping[str, Untouched]]]:
    """Yield a capture, and what each of its incomplete disks inherits. Raises `HostError`."""
    with ExitStack() as stack:
        paths = _incomplete(live, vm_id)
        opened = {path.name: await _open(live, vm_id, path, stack) for path in paths}
        async with capture_since(since) as capture:
            if _incomplete(live, vm_id) != paths or not all(each.is_current(live) for each in opened.values()):
                raise CaptureInterruptedError(f"the restore of a disk of {vm_id} began or ended during the capture")
            pairs = [(disk, opened.get(disk_file(disk.name))) for disk in capture.disks]
            disks = [each.source(disk, since) if each else disk for disk, each in pairs]
            marks = [each.mark for disk, each in pairs if each and isinstance(disk, UnreadDisk)]
            token = make_token([*marks_of(capture.token), *marks]) if marks else capture.token
            untouched = {disk.name: disk.untouched for disk in disks if isinstance(disk, _WrittenBlocks)}
            yield replace(capture, disks=disks, token=token), untouched


@dataclass(frozen=True, slots=True, kw_only=True)
class _WrittenBlocks:
    """A `DiskSource` that reads only the blocks that the guest has written."""

    name: str
    size_bytes: int
    is_incremental: bool
    untouched: Untouched
    written: Masks
    changed_blocks: Callable[[], Iterator[int]]
    read_written: Callable[[int], bytes]

    def blocks(self) -> Iterator[int]:
        return self.changed_blocks() if self.is_incremental else blocks_in(self.untouched.masks, self.written)

    def read(self, block: int) -> bytes:
        if has_block(self.written, block):
            return self.read_written(block)
        return ZERO_BLOCK[: self.size_bytes - block * BLOCK_SIZE_BYTES]


@dataclass(frozen=True, slots=True, kw_only=True)
class _OpenDisk:
    """An incomplete disk as it was found before the capture."""

    path: Path
    file: DiskFile
    arriving: ArrivingDisk
    mark: str

    def is_current(self, live: LiveRestores) -> bool:
        """Whether all writes so far went through the node, which they do until the trailer is cut off."""
        with read_errors(self.file.name):
            return read_trailer(self.file.fd) is not None and live.arriving(self.path) == self.arriving

    def source(self, captured: DiskSource, since: str) -> DiskSource:
        is_idle, writes = isinstance(captured, UnreadDisk), self.arriving.writes
        if is_idle:
            self._check_idle()
            if self.mark in marks_of(since):
                return UnchangedDisk(name=captured.name, size_bytes=captured.size_bytes)
        return _WrittenBlocks(
            name=captured.name,
            size_bytes=captured.size_bytes,
            is_incremental=captured.is_incremental,
            untouched=Untouched(self.arriving.root, self.arriving.name, dict(writes.untouched)),
            written=dict(writes.written),
            changed_blocks=captured.blocks,
            read_written=self._read_idle if is_idle else captured.read,
        )

    def _read_idle(self, block: int) -> bytes:
        # The last block is followed by the trailer.
        data = self.file.read_unchecked(block)[: self.file.size_bytes - block * BLOCK_SIZE_BYTES]
        self._check_idle()
        return data

    def _check_idle(self) -> None:
        with read_errors(self.file.name):
            if read_trailer(self.file.fd) is None or self.arriving.writes.mark != self.mark:
                raise CaptureInterruptedError(f"disk {self.file.name} changed while it was being read")


async def _open(live: LiveRestores, vm_id: str, path: Path, stack: ExitStack) -> _OpenDisk:
    arriving = live.arriving(path)
    if arriving is None or not _is_own(arriving, vm_id):
        raise still_restoring(path.name)
    file = stack.enter_context(closing(DiskFile.open(path.parent, arriving.name, file_name=path.name, may_be_incomplete=True)))
    with read_errors(file.name):
        await arriving.writes.include_earlier(file.fd, file.size_bytes)
    return _OpenDisk(path=path, file=file, arriving=arriving, mark=arriving.writes.mark)


def _is_own(arriving: ArrivingDisk | None, vm_id: str) -> bool:
    return arriving is not None and arriving.source == source_of(vm_id, arriving.root)


def _incomplete(live: LiveRestores, vm_id: str) -> list[Path]:
    if live.progress_of(vm_id) is None:
        return []
    with read_errors(vm_id):
        return [path for path in live.disks_of(vm_id) if trailer_of(path)]

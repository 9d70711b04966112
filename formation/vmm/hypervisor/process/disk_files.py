"""Reads and hashes disk files for captures and migrations.

A file's *stamp* is its inode number, size and change times. The kernel updates the times before it changes the content, but
only in clock ticks. So a stamp is trusted only after it has stayed the same for longer than a tick: any later write then
changes it. It is checked again after every read, so a writer that starts meanwhile causes an error and never a torn result.

A rootless hypervisor can replace the entries of its VM's directory, so only regular files are opened, and links are not
followed. All functions block, unless they are async.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import time
from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from hashlib import blake2b, sha256
from pathlib import Path
from tempfile import TemporaryFile

import trio

from formation.backup.incomplete_disk import UnreadDisk, read_trailer, still_restoring
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, DiskSource, blocks_in_use
from formation.core.errors import HostError
from formation.core.files.starvation import raise_if_starved
from formation.core.units import MIB, format_size
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError, UnchangedDisk
from formation.vmm.hypervisor.process.layout import disk_file

# Linux ticks at least every 10 ms.
_TICK_S = 0.025
# For a file system that stores whole seconds, or even ones.
_COARSE_TICK_S = 2.1
_NS_PER_S = 1_000_000_000
# A capture gives up rather than take the last of the space, in which guests' sparse disks grow.
SCRATCH_RESERVE_BYTES = 128 * MIB
# A busy guest writes more during each flush. One that is this quick leaves too little to hold the guest up.
_FLUSH_QUICK_S = 0.02
_FLUSH_COUNT_MAX = 4
# Beyond this, memory bandwidth limits hashing.
_HASH_THREAD_COUNT_MAX = 4
_HASH_BATCH_BLOCK_COUNT = 32
# From linux/fs.h; Python has it since 3.12.
_FICLONE = 0x40049409


@contextmanager
def read_errors(name: str) -> Iterator[None]:
    """Turn a failure to read or copy a disk into `HostError`."""
    try:
        yield
    except OSError as exc:
        raise_if_starved(exc)
        hint = "free space on the node's disk" if exc.errno in (errno.ENOSPC, errno.EDQUOT) else "see dmesg on the node"
        raise HostError(f"cannot capture disk {name}: {exc.strerror or exc}", hint=hint) from exc


def block_digest(data: bytes) -> bytes | None:
    """Return a block's SHA-256; None if it is all zeros."""
    return None if ZERO_BLOCK.startswith(data) else sha256(data).digest()


def hash_blocks(fd: int, blocks: Sequence[int]) -> Iterator[tuple[int, bytes, bytes | None]]:
    """Yield each block's number, content and `block_digest`. Run it in a trio thread, which it lets be cancelled."""

    def read(block: int) -> tuple[int, bytes, bytes | None]:
        data = os.pread(fd, BLOCK_SIZE_BYTES, block * BLOCK_SIZE_BYTES)
        return block, data, block_digest(data)

    with ThreadPoolExecutor(min(_HASH_THREAD_COUNT_MAX, os.cpu_count() or 1)) as pool:
        for first in range(0, len(blocks), _HASH_BATCH_BLOCK_COUNT):
            trio.from_thread.check_cancelled()
            yield from pool.map(read, blocks[first : first + _HASH_BATCH_BLOCK_COUNT])


def clone_file(source_fd: int, target_fd: int) -> None:
    """Make a file a reflink of another. Raises `OSError`."""
    fcntl.ioctl(target_fd, _FICLONE, source_fd)


def has_reflinks(folder: Path) -> bool:
    """Whether files in this directory can be cloned."""
    try:
        with TemporaryFile(dir=folder) as source, TemporaryFile(dir=folder) as target:
            clone_file(source.fileno(), target.fileno())
    except OSError:
        return False
    return True


def check_scratch_space(folder: Path) -> None:
    """Raise `HostError` if the file system is too full to preserve blocks for a capture."""
    try:
        usage = os.statvfs(folder)
    except OSError as exc:
        raise CaptureInterruptedError("the VM's directory was removed during the capture") from exc
    if usage.f_bavail * usage.f_frsize < SCRATCH_RESERVE_BYTES:
        raise HostError(
            f"cannot capture the disks: the node's disk has less than {format_size(SCRATCH_RESERVE_BYTES)} free",
            hint="free space on the node's disk",
        )


async def flush_disks(folder: Path, names: Collection[str]) -> None:
    """Write out what a running guest has left in the host's cache, so that a flush that blocks the guest is short."""

    def flush() -> None:
        with ExitStack() as stack:
            for file in open_disks(folder, names, stack, may_be_incomplete=True):
                with read_errors(file.name):
                    os.fdatasync(file.fd)

    for _ in range(_FLUSH_COUNT_MAX):
        began_s = trio.current_time()
        await trio.to_thread.run_sync(flush, abandon_on_cancel=True)  # type: ignore[call-arg]
        if trio.current_time() - began_s < _FLUSH_QUICK_S:
            return


class DiskFile:
    """An open disk file, as a `DiskSource` of the content that it had when it was opened. Takes ownership of `fd`."""

    is_incremental = False

    def __init__(self, name: str, fd: int) -> None:
        self.name = name
        self.fd = fd
        trailer = read_trailer(fd)
        self._status = os.fstat(fd)
        self.is_complete = trailer is None
        self.size_bytes = self._status.st_size if trailer is None else trailer.size_bytes
        self.mark = self.current_mark()
        """The stamp when the file was opened, as a mark for a capture's token."""

    @classmethod
    def open(cls, folder: Path, name: str, *, file_name: str = "", may_be_incomplete: bool = False) -> DiskFile:
        """Open a disk in a VM's directory, or another file with its data. Raises `HostError`."""
        with read_errors(name):
            fd = os.open(folder / (file_name or disk_file(name)), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                os.close(fd)
                raise HostError(f"disk {name} is not a regular file", hint=f"inspect {folder}")
            file = cls(name, fd)
        if not (file.is_complete or may_be_incomplete):
            file.close()
            raise still_restoring(name)
        return file

    def close(self) -> None:
        """Close the file; later reads raise `HostError`."""
        fd, self.fd = self.fd, -1
        os.close(fd)

    @property
    def tick_s(self) -> float:
        """A time after which a write is certain to change the stamp."""
        return _TICK_S if self._status.st_ctime_ns % _NS_PER_S else _COARSE_TICK_S

    def current_mark(self) -> str:
        """Return the present stamp as a mark."""
        with self._reading():
            now = os.fstat(self.fd)
        stamp = f"{self.name} {now.st_ino} {now.st_size} {now.st_mtime_ns} {now.st_ctime_ns}"
        return "file-" + blake2b(os.fsencode(stamp), digest_size=12).hexdigest()

    def check_unchanged(self) -> None:
        """Raise `CaptureInterruptedError` if the file has changed, or was replaced or removed."""
        if self.current_mark() != self.mark:
            raise CaptureInterruptedError(f"disk {self.name} changed while it was being read")

    def blocks(self) -> Iterator[int]:
        """See `DiskSource`."""
        with self._reading():
            yield from blocks_in_use(self.fd, self.size_bytes)
        self.check_unchanged()

    def read(self, block: int) -> bytes:
        """See `DiskSource`."""
        data = self.read_unchecked(block)
        self.check_unchanged()
        return data

    def read_unchecked(self, block: int) -> bytes:
        """Return a block's present content."""
        with self._reading():
            return os.pread(self.fd, BLOCK_SIZE_BYTES, block * BLOCK_SIZE_BYTES)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            with read_errors(self.name):
                yield
        except Exception:
            # Not GeneratorExit: an abandoned `blocks` is often closed after its capture.
            if self.fd >= 0:
                raise
        if self.fd < 0:
            raise CaptureInterruptedError(f"the capture of disk {self.name} has ended")

    def changes(self, since: frozenset[str]) -> DiskSource:
        """Return this disk, or an empty source if these marks show that it has not changed."""
        if not self.is_complete:
            return UnreadDisk(name=self.name, size_bytes=self.size_bytes)
        return UnchangedDisk(name=self.name, size_bytes=self.size_bytes) if self.mark in since else self


class LiveDisk:
    """A `DiskSource` of some blocks of a file that a guest may be writing to; see `Hypervisor.precopy`."""

    def __init__(self, file: DiskFile, blocks: Iterable[int], *, is_incremental: bool) -> None:
        self.name, self.size_bytes, self.is_incremental = file.name, file.size_bytes, is_incremental
        self._file = file
        self._blocks = array("I", blocks)
        with read_errors(file.name):
            self._in_use = array("I", blocks_in_use(file.fd, file.size_bytes))

    def blocks(self) -> Iterator[int]:
        """See `DiskSource`."""
        return iter(self._blocks)

    def read(self, block: int) -> bytes:
        """See `DiskSource`."""
        index = bisect_left(self._in_use, block)
        if index == len(self._in_use) or self._in_use[index] != block:
            # A guest that trims a file system changes all of its free space.
            return ZERO_BLOCK[: self.size_bytes - block * BLOCK_SIZE_BYTES]
        return self._file.read_unchecked(block)


@asynccontextmanager
async def precopy_of(capturing: AbstractAsyncContextManager[Capture], folder: Path) -> AsyncIterator[Capture]:
    """Implement `Hypervisor.precopy`. A brief capture lists the blocks, and starts the tracking of later changes."""
    with ExitStack() as stack:
        async with capturing as capture:
            disks = await trio.to_thread.run_sync(_open_live_disks, folder, capture.disks, stack)
        yield replace(capture, disks=disks)


def _open_live_disks(folder: Path, captured: Sequence[DiskSource], stack: ExitStack) -> list[LiveDisk]:
    files = open_disks(folder, [disk.name for disk in captured], stack)
    return [
        LiveDisk(file, disk.blocks(), is_incremental=disk.is_incremental) for file, disk in zip(files, captured, strict=True)
    ]


def open_disks(folder: Path, names: Iterable[str], stack: ExitStack, *, may_be_incomplete: bool = False) -> list[DiskFile]:
    """Open disks until `stack` closes. Raises `HostError`."""
    files = []
    for name in names:
        files.append(DiskFile.open(folder, name, may_be_incomplete=may_be_incomplete))
        stack.callback(files[-1].close)
    return files


def settle(files: Sequence[DiskFile], since: frozenset[str]) -> None:
    """Wait until any further write would change the files' stamps. The marks in `since` have settled before."""
    fresh = [file for file in files if file.mark not in since]
    for file in fresh:
        # Otherwise a power cut could keep the stamp and lose the content.
        with read_errors(file.name):
            os.fsync(file.fd)
    if fresh:
        time.sleep(max(file.tick_s for file in fresh))


def open_idle_disks(folder: Path, names: Iterable[str], since: frozenset[str], stack: ExitStack) -> list[DiskFile]:
    """Open disks that nothing should be writing to, until `stack` closes. Read them through `changes`. Raises `HostError`."""
    files = open_disks(folder, names, stack, may_be_incomplete=True)
    complete = [file for file in files if file.is_complete]
    settle(complete, since)
    for file in complete:
        file.check_unchanged()
    return files

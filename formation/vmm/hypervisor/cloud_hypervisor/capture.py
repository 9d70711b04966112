"""Captures the disks of a running Cloud Hypervisor, which does not track changed blocks.

The guest is paused for the capture's moment, unless the stamps show that no disk has changed. With reflinks, the pause only
clones the files. Without them, the node hashes every block in use and stages those that differ from the earlier capture: first
while the guest runs, and again while it is paused, for the disks that were written to meanwhile. That pause grows with the data
on those disks.

The clones and staged blocks are in files without a name, so nothing is left if the node is killed.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack
from pathlib import Path
from tempfile import TemporaryFile

import trio

from formation.backup.source import BLOCK_SIZE_BYTES, DiskSource, blocks_in_use
from formation.core.clock import NS_PER_MS, Clock
from formation.vmm.hypervisor.capture import Capture, CaptureInterruptedError, expired_marks, make_token, reader_of
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.process.disk_files import (
    DiskFile,
    LiveDisk,
    block_digest,
    check_scratch_space,
    clone_file,
    flush_disks,
    has_reflinks,
    hash_blocks,
    open_disks,
    read_errors,
    settle,
)
from formation.vmm.hypervisor.process.seed import Digests
from formation.vmm.hypervisor.process.vm_directory import VmDirectory

# In place of the digest of a block that every later capture must yield.
_UNKNOWN = b""


class StagedDisk:
    """A `DiskSource` of the blocks of a disk that differ from `base`, or of all its data if that is None."""

    def __init__(self, file: DiskFile, folder: Path, base: Digests | None) -> None:
        self.name = file.name
        self.size_bytes = file.size_bytes
        self.is_incremental = base is not None
        self.digests = dict(base or {})
        self._base = base or {}
        self._file = file
        self._folder = folder
        with read_errors(self.name):
            self._scratch = TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 - see close

    def stage(self) -> None:
        """Bring the staged blocks up to date. Blocks; run it in a trio thread. Raises `HostError`."""
        with read_errors(self.name):
            # A block that had data and is now a hole has changed too.
            blocks = sorted({*blocks_in_use(self._file.fd, self.size_bytes), *self.digests})
            for block, data, digest in hash_blocks(self._file.fd, blocks):
                if digest == self.digests.get(block):
                    continue
                if digest is None:
                    del self.digests[block]
                    continue
                check_scratch_space(self._folder)
                if os.pwrite(self._scratch.fileno(), data, block * BLOCK_SIZE_BYTES) != len(data):
                    raise OSError("the node's disk is full")
                self.digests[block] = digest

    def blocks(self) -> Iterator[int]:
        """See `DiskSource`."""
        return iter(sorted(block for block in {*self._base, *self.digests} if self._base.get(block) != self.digests.get(block)))

    def read(self, block: int) -> bytes:
        """See `DiskSource`."""
        at = block * BLOCK_SIZE_BYTES
        size_bytes = min(BLOCK_SIZE_BYTES, self.size_bytes - at)
        with read_errors(self.name):
            is_staged = block in self.digests and not self._scratch.closed
            data = os.pread(self._scratch.fileno(), size_bytes, at) if is_staged else bytes(size_bytes)
        if self._scratch.closed:
            raise CaptureInterruptedError(f"the capture of disk {self.name} has ended")
        return data

    def close(self) -> None:
        """Free the staged blocks."""
        self._scratch.close()


class Capturer:
    """Captures one VM's disks. For each reader, it remembers the digests of the last capture and of that capture's base.

    Args:
      paused: a context in which the guest is paused.
    """

    def __init__(self, folder: VmDirectory, clock: Clock, paused: Callable[[], AbstractAsyncContextManager[None]]) -> None:
        self._folder = folder
        self._clock = clock
        self._paused = paused
        self._digests: dict[str, dict[str, Digests]] = {}
        """Mark -> disk name -> digests."""

    async def begin(self, since: frozenset[str], stack: ExitStack) -> Capture:
        """Capture the disks until `stack` closes. Raises `HostError`."""
        path, taken_ms = self._folder.path, self._clock.now_ns() // NS_PER_MS
        files = await trio.to_thread.run_sync(open_disks, path, (ROOT_DISK, *self._folder.volume_names()), stack)
        earlier = next((mark for mark in self._digests if mark in since), "")
        if all(file.mark in since for file in files):
            token = make_token([earlier, *(file.mark for file in files)])
            return Capture(disks=[file.changes(since) for file in files], taken_ms=taken_ms, pause_ms=0, token=token)
        await trio.to_thread.run_sync(settle, files, since, abandon_on_cancel=True)  # type: ignore[call-arg]
        base = self._digests.get(earlier, {})
        copies = _Clones(path, stack) if await trio.to_thread.run_sync(has_reflinks, path) else _Stages(path, stack, base)
        await copies.prepare([file for file in files if file.mark not in since])
        began_s = trio.current_time()
        async with self._paused():
            taken_ms = self._clock.now_ns() // NS_PER_MS
            quiet = [file for file in files if file.current_mark() == file.mark]
            changed = [file for file in files if file not in quiet or file.mark not in since]
            sources = await trio.to_thread.run_sync(copies.finish, changed, quiet)
        pause_ms = round((trio.current_time() - began_s) * 1000)
        digests = {file.name: base[file.name] for file in files if file.name in base and file not in changed}
        digests |= {name: source.digests for name, source in sources.items() if isinstance(source, StagedDisk)}
        # A partial point has some of these changes and keeps the earlier token, so a block that changes back differs from it.
        if earlier:
            self._digests[earlier] = {name: _without_changes(old, sources.get(name)) for name, old in base.items()}
        mark = self._remember(digests, since)
        disks = [sources.get(file.name) or file.changes(since) for file in files]
        return Capture(disks=disks, taken_ms=taken_ms, pause_ms=pause_ms, token=make_token([mark, *(f.mark for f in quiet)]))

    async def begin_precopy(self, since: frozenset[str], stack: ExitStack) -> Capture:
        """Implement `Hypervisor.precopy` until `stack` closes. The digests of its token are those of what the caller reads."""
        names, taken_ms = (ROOT_DISK, *self._folder.volume_names()), self._clock.now_ns() // NS_PER_MS
        files = await trio.to_thread.run_sync(open_disks, self._folder.path, names, stack)
        await trio.to_thread.run_sync(settle, files, since, abandon_on_cancel=True)  # type: ignore[call-arg]
        digests = dict(next((known for mark, known in self._digests.items() if mark in since), {}))
        disks: list[DiskSource] = []
        for file in files:
            if file.mark in since and file.name in digests:
                disks.append(file.changes(since))
            else:
                disks.append(hashed := await trio.to_thread.run_sync(_HashedDisk, file))
                digests[file.name] = hashed.digests
        token = make_token([self._remember(digests, since), *(file.mark for file in files)])
        return Capture(disks=disks, taken_ms=taken_ms, pause_ms=0, token=token)

    def _remember(self, digests: dict[str, Digests], since: frozenset[str]) -> str:
        """Store the digests of a capture, and return their mark."""
        for expired in expired_marks(list(self._digests), since, spare_count=0):
            del self._digests[expired]
        mark = f"{reader_of(since)}-{secrets.token_hex(12)}"
        self._digests[mark] = digests
        return mark


class _HashedDisk(LiveDisk):
    """All data of a live disk. It notes the digest of each block that is read."""

    def __init__(self, file: DiskFile) -> None:
        with read_errors(file.name):
            super().__init__(file, blocks_in_use(file.fd, file.size_bytes), is_incremental=False)
        self.digests: Digests = {}

    def read(self, block: int) -> bytes:
        data = super().read(block)
        if (digest := block_digest(data)) is not None:
            self.digests[block] = digest
        return data


def _without_changes(digests: Digests, source: DiskSource | None) -> Digests:
    return digests | dict.fromkeys(source.blocks(), _UNKNOWN) if isinstance(source, StagedDisk) else digests


class _Clone(DiskFile):
    """A reflink of a disk. While it exists, every block that the guest overwrites takes new space."""

    def __init__(self, name: str, fd: int, folder: Path) -> None:
        super().__init__(name, fd)
        self._folder = folder

    def read(self, block: int) -> bytes:
        check_scratch_space(self._folder)
        return super().read(block)


class _Clones:
    """Copies disks as reflinks."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack

    async def prepare(self, files: Sequence[DiskFile]) -> None:
        # Cloning first writes the file's cached data out.
        await flush_disks(self._folder, [file.name for file in files])

    def finish(self, files: Sequence[DiskFile], quiet: Sequence[DiskFile]) -> dict[str, DiskSource]:
        check_scratch_space(self._folder)
        clones: dict[str, DiskSource] = {}
        for file in files:
            with read_errors(file.name), TemporaryFile(dir=self._folder) as target:
                clone_file(file.fd, target.fileno())
                clones[file.name] = clone = _Clone(file.name, os.dup(target.fileno()), self._folder)
            self._stack.callback(clone.close)
        return clones


class _Stages:
    """Copies the blocks that differ from `base`."""

    def __init__(self, folder: Path, stack: ExitStack, base: Mapping[str, Digests]) -> None:
        self._folder, self._stack, self._base = folder, stack, base
        self._staged: dict[str, StagedDisk] = {}

    async def prepare(self, files: Sequence[DiskFile]) -> None:
        for file in files:
            await trio.to_thread.run_sync(self._stage, file)

    def finish(self, files: Sequence[DiskFile], quiet: Sequence[DiskFile]) -> dict[str, DiskSource]:
        for file in files:
            if file not in quiet:
                self._stage(file)
        return dict(self._staged)

    def _stage(self, file: DiskFile) -> None:
        if file.name not in self._staged:
            self._staged[file.name] = StagedDisk(file, self._folder, self._base.get(file.name))
            self._stack.callback(self._staged[file.name].close)
        self._staged[file.name].stage()

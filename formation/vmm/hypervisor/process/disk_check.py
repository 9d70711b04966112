"""Checks and repairs the file systems in a VM's disk files. A verdict is reused until its file changes."""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import structlog
import trio

from formation.backup.ext4 import check
from formation.core.errors import FormationError, HostError
from formation.core.files.atomic_write import disk_errors, sync_directory
from formation.core.spec import ROOT_DISK
from formation.core.units import GIB, format_size
from formation.vmm.hypervisor.process.disk_copy import copy_disks
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.jail import NODE_FOLDER
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, volume_names_in

log = structlog.get_logger(__name__)

# A working copy leaves this much to the node and its guests.
FREE_MIN_BYTES = 1 * GIB


@dataclass(slots=True, kw_only=True)
class _Verdict:
    stamp: tuple[int, ...]
    damage: str
    is_repairable: bool = True
    is_thorough: bool = False


@dataclass(slots=True)
class DiskChecker:
    """The checks of one VM's disks."""

    _folder: VmDirectory
    _verdicts: dict[str, _Verdict] = field(default_factory=dict)
    _locks: defaultdict[str, trio.Lock] = field(default_factory=lambda: defaultdict(trio.Lock))

    async def find_damage(self, name: str, *, replays: bool, is_thorough: bool = False) -> str:
        """See `Hypervisor`."""
        async with self._locks[name]:
            with (
                disk_errors(self._folder.path),
                closing(DiskFile.open(self._folder.path, name, may_be_incomplete=True)) as file,
            ):
                if not file.is_complete:
                    # Only its start is here. The guest replays the journal, and checks what it reads.
                    return await trio.to_thread.run_sync(check.find_superblock_damage, file.fd)
                try:
                    return await trio.to_thread.run_sync(self._examine, file, replays, is_thorough)
                except HostError as exc:
                    if is_thorough:
                        raise
                    # The superblock is intact, and the guest's kernel checks what it reads.
                    log.warning("vm.disk_not_checked", vm_id=self._folder.vm_id, disk=name, error=exc.message)
                    return ""

    def _examine(self, file: DiskFile, replays: bool, is_thorough: bool) -> str:
        known, poll = self._verdicts.get(file.name), trio.from_thread.check_cancelled
        if known and is_thorough and not known.is_thorough:
            known = None
        if known and known.stamp == _stamp(file) and (known.damage or not check.is_unclean(file.fd)):
            return known.damage
        is_journal_damaged = replays and not check.recover(file.fd, poll)
        stamp = _stamp(file)
        damage = (
            "its journal cannot be replayed"
            if is_journal_damaged
            else check.find_damage(file.fd, poll, is_thorough=is_thorough)
        )
        if damage and stamp != _stamp(file):
            # A guest has mounted the disk during the check.
            return check.find_damage(file.fd, poll, is_thorough=is_thorough)
        self._verdicts[file.name] = _Verdict(stamp=stamp, damage=damage, is_thorough=is_thorough)
        return damage

    async def repair(self, name: str, keep: Callable[[], Awaitable[Path]]) -> bool:
        """See `Hypervisor.repair_disk`."""
        folder, verdict = self._folder.path, self._verdicts.get(name)
        async with self._locks[name]:
            with disk_errors(folder):
                with closing(DiskFile.open(folder, name)) as file:
                    if verdict is None or not verdict.is_repairable or check.is_truncated(file.fd):
                        return False
                await trio.to_thread.run_sync(self._folder.make)
                # The node empties this directory after a crash.
                async with _working_copy(name, source=folder, target=folder / NODE_FOLDER) as copy:
                    if await trio.to_thread.run_sync(check.repair, copy.fd, trio.from_thread.check_cancelled):
                        with trio.CancelScope(shield=True):
                            await trio.to_thread.run_sync(self._replace, copy, await keep())
                        return True
        verdict.is_repairable = False
        return False

    def _replace(self, copy: DiskFile, kept: Path) -> None:
        """Link the original before replacing it, so that a crash leaves the VM with one of the two."""
        path = self._folder.path / disk_file(copy.name)
        os.fsync(copy.fd)
        os.chown(path, os.geteuid(), os.getegid())
        os.link(path, kept / path.name)
        sync_directory(kept)
        (path.parent / NODE_FOLDER / path.name).replace(path)
        sync_directory(path.parent)


@asynccontextmanager
async def _working_copy(name: str, *, source: Path, target: Path) -> AsyncIterator[DiskFile]:
    """Copy a disk into the directory `target` until the block ends. Raises `HostError` or `OSError`."""
    needed_bytes = (source / disk_file(name)).stat().st_blocks * 512 + FREE_MIN_BYTES
    if shutil.disk_usage(target).free < needed_bytes:
        raise HostError(f"it needs {format_size(needed_bytes)} of free space", hint="free space on the node's disk")
    try:
        await copy_disks((name,), source=source, target=target)
        with closing(DiskFile.open(target, name)) as copy:
            yield copy
    finally:
        (target / disk_file(name)).unlink(missing_ok=True)


@asynccontextmanager
async def replayed_copies(folder: Path, paths: Collection[Path], scratch: Path) -> AsyncIterator[dict[Path, Path]]:
    """Copy those of a directory's disks that were not unmounted below `scratch`, and replay the copies' journals.

    Yields the directory of each path's copy. A path has none if that fails, because a full disk must not prevent an export.
    """
    copies = {}
    async with AsyncExitStack() as stack:
        for name in (name for name in (ROOT_DISK, *volume_names_in(folder)) if folder / disk_file(name) in paths):
            try:
                original = stack.enter_context(closing(DiskFile.open(folder, name)))
                if not await trio.to_thread.run_sync(check.needs_replay, original.fd):
                    continue
                scratch.mkdir(mode=0o700, exist_ok=True)
                target = Path(stack.enter_context(TemporaryDirectory(dir=scratch)))
                copy = await stack.enter_async_context(_working_copy(name, source=folder, target=target))
                original.check_unchanged()
                if await trio.to_thread.run_sync(check.replay_journal, copy.fd, trio.from_thread.check_cancelled):
                    copies[folder / disk_file(name)] = target
            except (FormationError, OSError) as exc:
                log.warning("disk.journal_not_replayed", path=str(folder), disk=name, error=str(exc))
        yield copies


def _stamp(file: DiskFile) -> tuple[int, ...]:
    """Omit the change time, because a check and a boot change the file's owner."""
    status = os.fstat(file.fd)
    return status.st_ino, status.st_size, status.st_mtime_ns

"""Restores files into a folder. This runs in the folder's sandbox.

restic writes only into a hidden directory. Whole files are then renamed to their paths, and those that they replace are renamed
into another hidden directory. So no file is ever deleted or half written, and an interrupted restore can be repeated.
"""

from __future__ import annotations

import errno
import os
import posixpath
import shutil
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from formation.backup.folders.messages import FolderResult, FolderTask
from formation.backup.folders.restic import ROOT, Restic
from formation.backup.folders.snapshot import Entry, Snapshot, as_listed, extracted, remove
from formation.core.errors import ConflictError, DecodeError, HostError
from formation.core.linux.syscalls import OwnedFd, call
from formation.core.units import format_names, format_size
from formation.node.features.backups.folders.changes import Changes, Comparison, entries_below, entry_at, is_empty
from formation.node.features.backups.folders.reading import inner_mount_points
from formation.node.features.backups.folders.wire import NAMED_COUNT_MAX
from formation.vmm.devices.folders.hidden import NOT_DATA, REPLACED, STAGING

# The node ends a worker that stays silent.
REPORT_EVERY_S = 1.0
_WITHHELD_NAMED_COUNT_MAX = 3
_SET_ID = stat.S_ISUID | stat.S_ISGID


class _Staged(msgspec.Struct):
    """What the hidden directory has."""

    snapshot_id: str
    paths: set[bytes] = set()
    lost: list[str] = []


class FolderRestore:
    """One step of a restore."""

    def __init__(self, restic: Restic, task: FolderTask, report: Callable[[int, int], None]) -> None:
        self._restic, self._task, self._report = restic, task, report
        self._folder, self._staging = Path(ROOT), Path(ROOT, STAGING)
        self._replaced = Path(ROOT, REPLACED, time.strftime("%Y-%m-%dT%H-%M-%SZ", time.gmtime()))
        self._total_bytes, self._reported_s = 0, 0.0
        self._set_id: list[Entry] = []

    def run(self) -> FolderResult:
        """Do the task."""
        task = self._task
        if task.action == "compare":
            changes = self._compare(Snapshot(self._restic, task.snapshots[0].id), overwrites=task.overwrites)
            _check_nothing_withheld(changes)
            return FolderResult(
                size_bytes=changes.size_bytes,
                missing_count=changes.missing_count,
                changed_count=changes.changed_count,
                mounted=tuple(set(inner_mount_points()).intersection(task.snapshots[0].mount_points)),
            )
        try:
            self._reserve()
            changes, lost = self._stage(task.snapshots[0].id, overwrites=task.overwrites)
            if task.action == "stage":
                return FolderResult(size_bytes=changes.size_bytes)
            placed = self._place(lost, overwrites=task.overwrites)
            missing_count = placed.missing_count
            for earlier in task.snapshots[1:]:
                older, damaged = self._stage(earlier.id, overwrites=False)
                lost += [*damaged, *older.withheld]
                missing_count += self._place(lost, overwrites=False).missing_count
        except BaseException:
            shutil.rmtree(self._staging, ignore_errors=True)
            self._reserve()
            raise
        return FolderResult(
            missing_count=missing_count,
            changed_count=placed.changed_count if task.overwrites else changes.changed_count,
            failed=tuple(lost[:NAMED_COUNT_MAX]),
            failed_count=len(lost),
            replaced_into=str(self._replaced.relative_to(ROOT)) if self._replaced.exists() else "",
        )

    def _reserve(self) -> None:
        """Keep services from starting on a folder that is still empty. None starts if it has only the staging directory."""
        with suppress(OSError):
            if is_empty(self._folder):
                self._staging.mkdir(mode=0o700)

    def _compare(self, snapshot: Snapshot, *, overwrites: bool) -> Changes:
        comparison, self._set_id = Comparison(self._folder, overwrites=overwrites, skipped=self._task.skipped), []

        def visit(entry: Entry) -> None:
            comparison.add(entry)
            self._show_life()
            if entry.mode & _SET_ID:
                self._set_id.append(entry)

        try:
            snapshot.walk(visit)
        except DecodeError:
            if not self._task.salvages:
                raise
            return replace(comparison.finish(), fetched=("",))
        return comparison.finish()

    def _stage(self, snapshot_id: str, *, overwrites: bool) -> tuple[Changes, list[str]]:
        """Fetch what the folder needs and the hidden directory lacks. Return the comparison and the damaged files."""
        snapshot, note = Snapshot(self._restic, snapshot_id), self._staging / "staged.json"
        changes, staged = self._compare(snapshot, overwrites=overwrites), _Staged("")
        with suppress(OSError, msgspec.DecodeError):
            staged = msgspec.json.decode(note.read_bytes(), type=_Staged)
            note.unlink()
        if staged.snapshot_id != snapshot_id or (staged.lost and not self._task.salvages):
            # This is not checked again after staging, because a database deletes some of its files as the app stops.
            if snapshot_id == self._task.snapshots[0].id:
                _check_nothing_withheld(changes)
            staged = _Staged(snapshot_id)
            remove(self._staging)
            self._check_space(changes.size_bytes)
            self._staging.mkdir(mode=0o700)
        self._total_bytes = changes.size_bytes
        self._report(0, self._total_bytes)
        wanted = ("",) if is_empty(self._folder) else changes.fetched
        needed = sorted(path for path in wanted if staged.paths.isdisjoint((b"", os.fsencode(path))))
        staged.lost += map(as_listed, snapshot.extract(needed, self._staging, salvages=self._task.salvages))
        staged.paths.update(map(os.fsencode, needed))
        for entry in self._set_id:
            _set_mode(extracted(self._staging) / entry.path, entry.mode)
        self._sync()
        if self._task.action == "stage":
            note.write_bytes(msgspec.json.encode(staged))
        return changes, staged.lost

    def _place(self, lost: Sequence[str], *, overwrites: bool) -> Changes:
        """Move the fetched files to their paths."""
        source = extracted(self._staging)
        comparison = Comparison(self._folder, overwrites=overwrites, lost=lost, skipped=self._task.skipped)
        # A listing does not have the exact names, and the folder may have changed meanwhile.
        for entry in entries_below(source):
            comparison.add(entry)
            self._show_life()
        changes = comparison.finish()
        _check_nothing_withheld(changes)
        if is_empty(self._folder) and (root := entry_at(source, "")) is not None:
            _set_owner_and_mode(self._folder, root)
        paths: list[str] = []
        for path in sorted(changes.wanted):
            paths += self._parts(source, path)
        # All of a database's old files go before the first restored one arrives.
        for path in paths:
            if overwrites and os.path.lexists(self._folder / path):
                self._replaced.mkdir(mode=0o700, parents=True, exist_ok=True)
                (self._replaced / path).parent.mkdir(parents=True, exist_ok=True)
                self._move(self._folder / path, self._replaced / path)
        for path in paths:
            if os.path.lexists(source / path) and not os.path.lexists(self._folder / path):
                self._move(source / path, self._folder / path)
        remove(self._staging)
        self._sync()
        return changes

    def _parts(self, source: Path, path: str) -> Sequence[str]:
        """Return what to rename for a path. A mount point can only be replaced entry by entry."""
        if not (os.path.ismount(self._folder / path) and (source / path).is_dir()):
            return [path]
        names = {*os.listdir(self._folder / path), *os.listdir(source / path)}.difference(NOT_DATA)
        return [posixpath.join(path, name) for name in sorted(names)]

    def _move(self, source: Path, destination: Path) -> None:
        self._show_life()
        try:
            source.rename(destination)
        except OSError as exc:
            if exc.errno != errno.EXDEV:
                raise
            self._copy(source, copy := destination.with_name(f"{STAGING}.part"))
            copy.rename(destination)
            self._sync(destination.parent)
            remove(source)

    def _copy(self, source: Path, destination: Path) -> None:
        """Copy a file or a tree to another file system that is mounted inside the folder."""
        remove(destination)
        for entry in entries_below(source):
            self._show_life()
            if entry.type == "dir":
                (destination / entry.path).mkdir()
            elif entry.type in ("file", "symlink"):
                shutil.copy2(source / entry.path, destination / entry.path, follow_symlinks=False)
            _set_owner_and_mode(destination / entry.path, entry)
        self._sync(destination.parent)

    def _check_space(self, size_bytes: int) -> None:
        usage = shutil.disk_usage(self._folder)
        if usage.total and usage.free < size_bytes:
            message = f"it needs {format_size(size_bytes)}, and its disk has {format_size(usage.free)} free"
            raise HostError(message, hint="free some space there")

    def _sync(self, directory: Path = Path(ROOT)) -> None:
        with OwnedFd(os.open(directory, os.O_RDONLY)) as fd:
            call("syncfs", fd)

    def _show_life(self) -> None:
        if time.monotonic() - self._reported_s >= REPORT_EVERY_S:
            self._reported_s = time.monotonic()
            self._report(0, self._total_bytes)


def _check_nothing_withheld(changes: Changes) -> None:
    if changes.withheld:
        names = format_names([as_listed(path) for path in changes.withheld], count_max=_WITHHELD_NAMED_COUNT_MAX)
        raise ConflictError(
            f"it lacks {names}, but has other files of the same database or name that differ from the backup",
            hint="replace them with --folders overwrite",
        )


def _set_owner_and_mode(path: Path, entry: Entry) -> None:
    """Some file systems have neither, and some users have only one id."""
    with suppress(OSError):
        os.lchown(path, entry.uid, entry.gid)
    _set_mode(path, entry.mode)


def _set_mode(path: Path, mode: int) -> None:
    """Set a mode that the sandbox keeps restic from setting. Only a directory gets the setuid and setgid bits."""
    with suppress(OSError), OwnedFd(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
        os.fchmod(fd, mode if stat.S_ISDIR(os.fstat(fd).st_mode) else mode & ~_SET_ID)

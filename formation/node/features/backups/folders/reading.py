"""Measures a folder, and takes its snapshot. This runs in the folder's sandbox."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.backup.folders.messages import FolderResult, FolderTask
from formation.backup.folders.restic import ERROR_LINE_COUNT_MAX, ROOT, Outcome, Restic
from formation.backup.folders.snapshot import UNKNOWN_BYTE, as_listed
from formation.backup.target.record import FolderSnapshot
from formation.core.errors import HostError
from formation.core.files.mounts import read_mounts
from formation.core.linux.syscalls import OwnedFd
from formation.core.units import MIB, format_count
from formation.node.features.backups.folders.changes import is_empty
from formation.node.features.backups.folders.wire import NAMED_COUNT_MAX
from formation.vmm.devices.folders.hidden import NOT_DATA, REPLACED, STAGING
from formation.vmm.devices.folders.paths import directory_identity
from formation.vmm.disks.mirrors.scan import is_data, stored_bytes

# A plan waits for the size.
MEASURE_S_MAX = 3.0
# Files that come and go, such as journals, are small.
REREAD_SIZE_MAX_BYTES = 32 * MIB
_INCOMPLETE_STATUS = 3
_ID = "[0-9a-f]" * 16
# A target inside the folder would otherwise store itself again with each backup.
_TARGET_FILES = (f"formation-target/*-{_ID}{_ID}", f"backups/*.{_ID}.*.*.*", f"packs/*.{_ID}", f"folders/{_ID}.{_ID}")


class _Line(msgspec.Struct):
    """The fields of all that `restic backup --json` prints."""

    message_type: str = ""
    item: str = ""
    during: str = ""
    files_done: int = 0
    bytes_done: int = 0
    total_bytes: int = 0
    total_files_processed: int = 0
    total_bytes_processed: int = 0
    snapshot_id: str = ""


def measure() -> FolderResult:
    """Add up the sizes of the files without their holes, for a limited time. What restores have kept does not count."""
    size_bytes, deadline_s, pending = 0, time.monotonic() + MEASURE_S_MAX, [ROOT]
    while pending:
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if time.monotonic() > deadline_s:
                    return FolderResult(size_bytes=size_bytes, is_size_complete=False)
                if not is_data(os.fsencode(entry.path.removeprefix(f"{ROOT}/"))):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                else:
                    size_bytes += stored_bytes(os.fsencode(entry.path), entry.stat(follow_symlinks=False))
    return FolderResult(size_bytes=size_bytes)


def take_snapshot(restic: Restic, task: FolderTask, path: str, report: Callable[[int, int], None]) -> FolderResult:
    """Back up the folder, whose `path` on the host is for messages."""
    started_ms = time.time_ns() // 1_000_000
    mount_points = inner_mount_points()
    if task.snapshots:
        _check_same_folder(task.snapshots[0], mount_points, path)
    summary, unread = _back_up(restic, task.share, path, report)
    if unread:
        # restic also reports the files that it has stored again after damage, and those that were replaced as it read them.
        summary, unread = _back_up(restic, task.share, path, report)
    # Version 0.14 prints only the beginning of the id.
    stored = [file for file in restic.files.sizes if file.startswith(f"snapshots/{summary.snapshot_id}")]
    if not (summary.snapshot_id and stored):
        raise HostError("restic has stored no snapshot", hint="check that restic is version 0.14 or later")
    snapshot = FolderSnapshot(
        id=stored[-1].removeprefix("snapshots/"),
        started_ms=started_ms,
        ended_ms=time.time_ns() // 1_000_000,
        size_bytes=summary.total_bytes_processed,
        file_count=summary.total_files_processed,
        unread_count=len(unread),
        identity=directory_identity(os.fsencode(ROOT)),
        mount_points=tuple(mount_points[:NAMED_COUNT_MAX]),
    )
    return FolderResult(snapshot=snapshot, failed=tuple(unread[:NAMED_COUNT_MAX]), failed_count=len(unread))


def inner_mount_points() -> list[str]:
    """Return the paths in the folder at which a file system is mounted."""
    return [as_listed(str(each.point.relative_to(ROOT))) for each in read_mounts() if Path(ROOT) in each.point.parents]


def _check_same_folder(previous: FolderSnapshot, mount_points: Sequence[str], path: str) -> None:
    if previous.file_count and directory_identity(os.fsencode(ROOT)) != previous.identity and is_empty(Path(ROOT)):
        raise HostError(
            f"an empty directory has taken the place of its {format_count(previous.file_count, 'file')}",
            hint="mount its disk, or restore the app; to start again without those files, put any file into it",
        )
    for point in previous.mount_points:
        if point not in mount_points and os.path.isdir(f"{ROOT}/{point}") and not os.listdir(f"{ROOT}/{point}"):
            raise HostError(f"nothing is mounted at {path}/{point}", hint="mount it, or remove that empty directory")


def _back_up(restic: Restic, share: str, path: str, report: Callable[[int, int], None]) -> tuple[_Line, list[str]]:
    summary, status, started_ns = _Line(), _Line(), time.time_ns()

    def on_line(data: bytes) -> None:
        nonlocal summary, status
        line = _parse(data)
        if line.message_type == "summary":
            summary = line
        elif line.message_type == "status" and line != status:
            status = line
            report(line.bytes_done, line.total_bytes)

    # A folder inside this one has hidden directories of its own.
    patterns = (*(f"{ROOT}/{name}" for name in NOT_DATA), STAGING, REPLACED, *_TARGET_FILES)
    excluded = (f"--exclude={pattern}" for pattern in patterns)
    # restic compares the files with the last snapshot of the same host.
    outcome = restic.run("backup", "--json", f"--host={share}", f"--tag={path}", *excluded, ROOT, on_line=on_line)
    if outcome.status != _INCOMPLETE_STATUS:
        outcome.check()
        return summary, []
    return summary, sorted({item[len(ROOT) + 1 :] for item in _unread(outcome, started_ns)})


def _unread(outcome: Outcome, started_ns: int) -> Iterator[str]:
    """Yield the paths that restic could not read. A file that was deleted meanwhile is no loss."""
    lines = (_parse(os.fsencode(line)) for line in outcome.errors)
    items = [line.item for line in lines if line.message_type == "error" and line.during != "scan"]
    if not items or len(outcome.errors) == ERROR_LINE_COUNT_MAX:
        yield ROOT
    yield from (item for item in items if not _was_deleted(item, since_ns=started_ns))


def _was_deleted(item: str, *, since_ns: int) -> bool:
    """Whether a path is gone, or has a new and readable file. Version 0.14 does not say why it has failed to read one."""
    if not item.startswith(f"{ROOT}/") or UNKNOWN_BYTE in item:
        return False
    try:
        found = os.lstat(item)
        if found.st_ctime_ns < since_ns or found.st_size > REREAD_SIZE_MAX_BYTES:
            return False
        if stat.S_ISDIR(found.st_mode):
            return all(entry.stat(follow_symlinks=False).st_ctime_ns >= since_ns for entry in list(os.scandir(item)))
        if stat.S_ISREG(found.st_mode):
            with OwnedFd(os.open(item, os.O_RDONLY | os.O_NONBLOCK)) as fd:
                os.read(fd, found.st_size)
                # A read stops before a bad sector, and only the next one fails.
                os.read(fd, 1)
    except OSError as exc:
        return isinstance(exc, FileNotFoundError)
    return True


def _parse(data: bytes) -> _Line:
    try:
        return msgspec.json.decode(data, type=_Line)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return _Line()

"""Restores a sample of a library's snapshot for a drill, and compares it with the folder. This runs in the folder's sandbox."""

from __future__ import annotations

import filecmp
import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from formation.backup.folders.messages import FolderResult, FolderTask
from formation.backup.folders.restic import ROOT, Restic
from formation.backup.folders.snapshot import UNKNOWN_BYTE, Entry, Snapshot, extracted
from formation.backup.target.record import FolderSnapshot
from formation.core.errors import DecodeError
from formation.core.units import MIB

SAMPLE_COUNT_MAX = 32
# The sample is written to the node's disk. One file always counts, up to the second size.
SAMPLE_SIZE_MAX_BYTES = 256 * MIB
FILE_SIZE_MAX_BYTES = 1024 * MIB
# The walk of a large snapshot takes minutes, and the node ends a worker that stays silent.
REPORT_EVERY_COUNT = 10_000


def compare_sample(restic: Restic, task: FolderTask, scratch: Path, report: Callable[[int, int], None]) -> FolderResult:
    """Return the files of the sample that cannot be restored, or that differ although the folder's have not changed."""
    saved, target = task.snapshots[0], scratch / "sample"
    try:
        snapshot = Snapshot(restic, saved.id)
        sample = _draw(snapshot, report)
        lost = list(snapshot.extract([entry.path for entry in sample], target, salvages=True))
        lost += [entry.path for entry in sample if entry.path not in lost and _differs(entry, extracted(target), saved)]
    except DecodeError:
        lost = [""]
    finally:
        shutil.rmtree(target, ignore_errors=True)
    return FolderResult(failed=tuple(lost), failed_count=len(lost))


def _draw(snapshot: Snapshot, report: Callable[[int, int], None]) -> list[Entry]:
    """Give each file the same chance."""
    drawn, seen_count, rng = list[Entry](), 0, random.SystemRandom()

    def visit(entry: Entry) -> None:
        nonlocal seen_count
        if entry.type != "file" or entry.size > FILE_SIZE_MAX_BYTES or UNKNOWN_BYTE in entry.path:
            return
        seen_count += 1
        if len(drawn) < SAMPLE_COUNT_MAX:
            drawn.append(entry)
        elif (index := rng.randrange(seen_count)) < SAMPLE_COUNT_MAX:
            drawn[index] = entry
        if seen_count % REPORT_EVERY_COUNT == 0:
            report(0, 0)

    snapshot.walk(visit)
    rng.shuffle(drawn)
    while len(drawn) > 1 and sum(entry.size for entry in drawn) > SAMPLE_SIZE_MAX_BYTES:
        drawn.pop()
    return drawn


def _differs(entry: Entry, restored: Path, saved: FolderSnapshot) -> bool:
    copy, original = restored / entry.path, Path(ROOT, entry.path)
    if not copy.is_file():
        return True
    with suppress(OSError):
        # Its time is read last, so that a change during the comparison is no difference.
        is_equal = original.is_file() and filecmp.cmp(copy, original, shallow=False)
        return not is_equal and _is_as_saved(original, entry, saved)
    return False


def _is_as_saved(original: Path, entry: Entry, saved: FolderSnapshot) -> bool:
    status = original.lstat()
    is_older = status.st_ctime_ns // 1_000_000 < saved.started_ms
    return is_older and (status.st_size, status.st_mtime_ns // 1_000_000) == (entry.size, entry.mtime_ms)

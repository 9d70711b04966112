"""Reads stored backups back, on schedule or on request, and notes their health. None of it needs write access."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from formation.api.backups import CheckedBackups
from formation.backup.target.history import BackupName, parse_backup_name
from formation.backup.target.messages import CheckTarget
from formation.backup.target.record import SavedFolder
from formation.backup.target.repository import Repository
from formation.backup.target.verification import (
    CYCLE_MS,
    SMALL_SIZE_BYTES,
    StoredFile,
    due_files,
    monthly_bytes,
    sample,
    size_of,
    up_to,
)
from formation.core.units import GIB
from formation.node.features.backups.folders.upkeep import verify_folders
from formation.node.features.backups.targets.settings import AppResult, Health, month_of
from formation.node.features.backups.targets.upkeep.visit import Visit

# How much a backup may have to wait for. What else is due is read between backups.
SLICE_SIZE_BYTES = GIB


async def verify_share(visit: Visit, repository: Repository, *, is_requested: bool) -> None:
    """Read the files that are due, and a sample of the others, as far as the target's limit allows."""
    target, now_ms = visit.target, visit.local.now_ms()
    files = await visit.run(repository.files, now_ms)
    extra = sample(files, rereads=is_requested or target.access.location.startswith("/"))
    chosen = [*up_to(due_files(files, now_ms), SLICE_SIZE_BYTES), *up_to(extra, _spare_bytes(visit))]
    await verify_within_limit(visit, repository, list(dict.fromkeys(chosen)))


async def verify_within_limit(visit: Visit, repository: Repository, files: Sequence[StoredFile]) -> None:
    """Read the first of these files, until the month's limit is reached."""
    chosen = up_to(files, visit.target.allowance_bytes(visit.local.now_ms()))
    _count_download(visit, size_of(chosen))
    await _verify(visit, repository, chosen)


async def verify_folder_share(visit: Visit, saved: Sequence[SavedFolder], *, is_requested: bool) -> None:
    """Read as much of the host folders' data as is due since the last time."""
    target, now_ms = visit.target, visit.local.now_ms()
    due_ms = min(abs(now_ms - (target.folders_verified_ms or now_ms)), CYCLE_MS)
    size_bytes = target.folders_size_bytes
    if not size_bytes:
        await inspect_folders(visit, saved, 0.0)
        size_bytes = max(1, visit.target.folders_size_bytes)
    share = min(due_ms / CYCLE_MS, max(0, min(SLICE_SIZE_BYTES, target.allowance_bytes(now_ms))) / size_bytes)
    if size_bytes <= min(SMALL_SIZE_BYTES, _spare_bytes(visit)) and (is_requested or target.access.location.startswith("/")):
        share = 1.0
    _count_download(visit, await inspect_folders(visit, saved, share))
    visit.entry.update(folders_verified_ms=min(now_ms, now_ms - due_ms + round(share * CYCLE_MS)))


async def inspect_folders(visit: Visit, saved: Sequence[SavedFolder], share: float) -> int:
    """Find the damaged snapshots by reading a share of the data, and return the bytes read."""
    visit.report("verifying the folders at")
    found = await verify_folders(visit.local, visit.connection, visit.target, saved, share=share)
    visit.damaged_snapshots = found.damaged
    visit.entry.update(folders_size_bytes=found.size_bytes)
    return found.read_bytes


async def assess(visit: Visit, repository: Repository, app: str) -> list[BackupName]:
    """Note an app's health, and return the damaged ones of its retained backups. If the newest is one, a backup is due."""
    entry, now_ms = visit.entry, visit.local.now_ms()
    retained, damaged = await visit.run(repository.retained, visit.target.schedule)
    files = await visit.run(repository.files, now_ms)
    before, now = set(visit.target.health.get(app, Health()).damaged_ms), {name.taken_ms for name in damaged}
    if now - before:
        entry.update_health(app, repair_tried_ms=0)
    if (before - now) & {name.taken_ms for name in retained}:
        entry.update_health(app, repaired_ms=now_ms)
    entry.update_health(
        app,
        size_bytes=size_of(files),
        inspected_ms=now_ms,
        verified_ms=min((file.verified_ms for file in files), default=now_ms),
        has_backlog=bool(due_files(files, now_ms)) and visit.target.allowance_bytes(now_ms) > 0,
        damaged_ms=tuple(name.taken_ms for name in damaged),
    )
    result = visit.target.apps.get(app, AppResult())
    # After a change of disks, the last backup is on the other one, and a new one is already due.
    is_missing = result.tried_ms != 0 and all(name.taken_ms != result.done_ms for name in repository.backups())
    is_lost = is_missing or any(name in damaged for name in retained[-1:])
    if is_lost and result.done_ms and not result.error:
        hint = f"check its disk, and make a new one: formation app backup {app}"
        entry.update_result(app, tried_ms=0, error="it is damaged or lost at the target", hint=hint)
    return damaged


async def check_target(visit: Visit, options: CheckTarget) -> list[CheckedBackups]:
    """Check this node's backups, regardless of the download limit, and return a row for each app."""
    await visit.begin()
    target, (saved, _) = visit.target, await visit.saved_folders()
    await inspect_folders(visit, saved, 1.0 if options.reads_data else 0.0)
    others = Counter(name.app for name in visit.listed if name.writer != target.key.writer)
    expected, rows = {app for app, result in target.apps.items() if result.done_ms}, []
    for app in sorted({*visit.apps, *expected, *others}):
        row = CheckedBackups(
            target=target.name, app=app, whole_count=None, size_bytes=0, damaged_ms=[], unchecked_count=others[app]
        )
        if app in visit.apps or app in expected:
            async with visit.repository(app) as repository:
                if app in expected or repository.backups():
                    await _check_app(visit, repository, options, row)
        if row["whole_count"] is not None or others[app]:
            rows.append(row)
    return rows


async def _check_app(visit: Visit, repository: Repository, options: CheckTarget, row: CheckedBackups) -> None:
    app, backups = row["app"], repository.backups()
    files = await visit.run(repository.files, visit.local.now_ms())
    await _verify(visit, repository, [file for file in sorted(files) if options.reads_data or parse_backup_name(file.name)])
    damaged = await visit.run(repository.damaged, backups)
    row["whole_count"], row["damaged_ms"] = len(backups) - len(damaged), [name.taken_ms for name in damaged]
    row["size_bytes"] = sum((await visit.run(repository.packs.index.packs)).values())
    await assess(visit, repository, app)
    if damaged and options.removes_damaged:
        for name in damaged:
            await visit.run(repository.ledger.remove, name)
        await assess(visit, repository, app)
    elif damaged:
        visit.entry.update_result(app, tried_ms=0)
        visit.entry.update_health(app, inspected_ms=0, repair_tried_ms=0)
        visit.entry.update(swept_ms=0)
    elif options.reads_data:
        # The owner has done what the report of a repair asks for.
        visit.entry.update_health(app, repaired_ms=0)


async def _verify(visit: Visit, repository: Repository, files: Sequence[StoredFile]) -> None:
    def advance(size_bytes: int) -> None:
        visit.entry.status["done_bytes"] += size_bytes

    visit.report("verifying", 0, size_of(files))
    await visit.run(repository.verify, files, visit.local.now_ms(), advance)


def _spare_bytes(visit: Visit) -> float:
    """Return how much of the limit the monthly cycle does not need."""
    return visit.target.allowance_bytes(visit.local.now_ms()) - monthly_bytes(visit.target.size_bytes)


def _count_download(visit: Visit, size_bytes: int) -> None:
    month = month_of(visit.local.now_ms())
    visit.entry.update(downloads={month: visit.target.downloads.get(month, 0) + size_bytes})

"""Frees space at a target: by its retention, and beyond that if a backup does not fit."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from formation.api.backups import PrunedBackups
from formation.backup.folders.files import FOLDER
from formation.backup.target.history import Schedule
from formation.backup.target.ledger import RECORDS_FOLDER
from formation.backup.target.pack import PACK_SIZE_BYTES
from formation.backup.target.repository import Repository
from formation.backup.target.storage import MARKER_FOLDER, DeletionDeniedError, TargetFullError
from formation.backup.target.verification import sample, size_of
from formation.node.features.backups.folders.upkeep import prune_folders
from formation.node.features.backups.targets.upkeep.inspection import assess, inspect_folders, verify_within_limit
from formation.node.features.backups.targets.upkeep.visit import Visit

# Freeing the garbage in a pack first takes room for its live half, even after other programs have filled the disk.
RESERVE_NAME = "reserve"
RESERVE_SIZE_BYTES = PACK_SIZE_BYTES // 2
_DATA_FOLDERS = (RECORDS_FOLDER, "packs", FOLDER)


async def prune_target(visit: Visit) -> list[PrunedBackups]:
    """Apply the retention to all apps, and delete what failed backups have left. Return a row for each app."""
    await visit.begin()
    async with visit.entry.deleting:
        await _release_reserve(visit)
        rows = await _prune_apps(visit, {})
        await inspect_folders(visit, (await visit.saved_folders())[0], 0.0)
        await keep_reserve(visit)
    return rows


async def prune_snapshots(visit: Visit, *, is_urgent: bool) -> None:
    """Delete the host folders' snapshots that no record names."""
    saved, is_complete = await visit.saved_folders()
    if is_complete:
        await prune_folders(visit.local, visit.connection, visit.target, saved, is_urgent=is_urgent)


async def keep_reserve(visit: Visit) -> None:
    """Write the reserve, if the target is a file system that has room for it and data that may need it."""
    target, storage = visit.target, visit.storage
    if target.access.location.startswith("s3:") or not target.may_delete or target.size_bytes < PACK_SIZE_BYTES:
        return
    if (await visit.run(storage.list, MARKER_FOLDER)).get(RESERVE_NAME) != RESERVE_SIZE_BYTES:
        with suppress(TargetFullError):
            # Zeros take no space on a file system that compresses.
            await visit.run(lambda: storage.write(f"{MARKER_FOLDER}/{RESERVE_NAME}", [os.urandom(RESERVE_SIZE_BYTES)]))


@dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """What is known about an attempt that did not fit."""

    size_bytes: int
    """The size of the file that the target rejected."""
    rest_bytes: int = 0
    """At least this much is still to come."""
    discarded_bytes: int = 0
    """What did fit, but was deleted again."""


class Shortage:
    """Makes room for one backup, in growing steps, because its size is not known before it is sent."""

    def __init__(self, visit: Visit, app: str, *, may_give_up: bool) -> None:
        self.has_given_up = False
        self._visit, self._app, self._may_give_up = visit, app, may_give_up
        self._is_pruned = False
        self._goal_bytes = 0
        self._left_bytes = 0
        self._discarded_bytes = 0

    async def relieve(self, need: Need, used: Collection[str]) -> bool:
        """Free space, and return whether to try again. The packs `used` stay."""
        visit = self._visit
        if not visit.entry.deleting.value:
            return False
        async with visit.entry.deleting:
            try:
                had_reserve = await _release_reserve(visit)
                if not await self._free(need, {self._app: used}):
                    return had_reserve
            except DeletionDeniedError:
                visit.entry.update(may_delete=False)
                return False
            if had_reserve:
                await keep_reserve(visit)
            return True

    async def _free(self, need: Need, spared: Mapping[str, Collection[str]]) -> bool:
        before_bytes = await self._stored_bytes()
        fitted_bytes = before_bytes - self._left_bytes + need.discarded_bytes - self._discarded_bytes
        self._discarded_bytes = need.discarded_bytes
        if self.has_given_up and fitted_bytes <= 0:
            # Nothing fitted into the freed space, as when snapshots or a bucket's versions keep the deleted files.
            return False
        await _prune_apps(self._visit, spared)
        pruned_bytes = self._left_bytes = await self._stored_bytes()
        is_first, self._is_pruned = not self._is_pruned, True
        if is_first and pruned_bytes < before_bytes:
            return True
        if self._may_give_up:
            # Two uploads run at once.
            self._goal_bytes = 2 * max(self._goal_bytes, need.size_bytes, 1)
            await self._give_up(need, pruned_bytes - self._goal_bytes, spared)
        return self._left_bytes < pruned_bytes

    async def _give_up(self, need: Need, wanted_bytes: int, spared: Mapping[str, Collection[str]]) -> None:
        """Delete backups until the target stores only `wanted_bytes`, from the apps whose history takes the most space."""
        visit, schedule, gains, counts = self._visit, self._visit.target.schedule, Counter[str](), Counter[str]()
        for app in visit.apps:
            async with visit.repository(app) as repository:
                gains[app] = await visit.run(_gain_bytes, repository, schedule, self._goal_bytes)
        if not await self._could_fit(need, gains.total()):
            return
        while self._left_bytes > wanted_bytes and gains.total():
            ((app, _),) = gains.most_common(1)
            async with visit.repository(app) as repository:
                if not counts[app]:
                    await self._verify_unread(repository)
                visit.report("making room at")
                for name in (await visit.run(repository.expendable, schedule))[: max(1, counts[app] // 2)]:
                    await visit.run(repository.ledger.remove, name)
                    visit.entry.update_health(app, given_up_ms=visit.local.now_ms())
                    self.has_given_up = True
                    counts[app] += 1
                await visit.run(repository.prune, schedule, is_tight=True, holds=False, spared=spared.get(app, ()))
                await assess(visit, repository, app)
                gains[app] = await visit.run(_gain_bytes, repository, schedule, self._goal_bytes)
            await prune_snapshots(visit, is_urgent=True)
            self._left_bytes = await self._stored_bytes()

    async def _could_fit(self, need: Need, gain_bytes: int) -> bool:
        """Whether giving up all expendable backups may be enough. Only restic knows what their snapshots would free."""
        visit = self._visit
        disk = await visit.run(visit.storage.probe)
        if disk is not None and disk.free_bytes + gain_bytes < need.size_bytes:
            return False
        folders_bytes = sum((await visit.run(visit.storage.list, FOLDER)).values())
        return need.rest_bytes <= gain_bytes + folders_bytes + need.size_bytes

    async def _verify_unread(self, repository: Repository) -> None:
        """Make sure that the backups which remain are whole."""
        files = await self._visit.run(repository.files, self._visit.local.now_ms())
        chosen = {*sample(files, rereads=True), *(file for file in files if not file.is_read)}
        await verify_within_limit(self._visit, repository, sorted(chosen, reverse=True))

    async def _stored_bytes(self) -> int:
        storage = self._visit.storage
        return await self._visit.run(lambda: sum(sum(storage.list(folder).values()) for folder in _DATA_FOLDERS))


async def _prune_apps(visit: Visit, spared: Mapping[str, Collection[str]]) -> list[PrunedBackups]:
    rows, (saved, _) = list[PrunedBackups](), await visit.saved_folders()
    await inspect_folders(visit, saved, 0.0)
    for app in visit.apps:
        visit.report(f"pruning {app} at")
        async with visit.repository(app) as repository:
            count, before_bytes = len(repository.backups()), size_of(await visit.run(repository.files, visit.local.now_ms()))
            await visit.run(repository.prune, visit.target.schedule, is_tight=True, spared=spared.get(app, ()))
            await assess(visit, repository, app)
            kept_count, size_bytes = len(repository.backups()), visit.target.health[app].size_bytes
        if before_bytes:
            rows.append(
                PrunedBackups(
                    target=visit.target.name,
                    app=app,
                    removed_count=count - kept_count,
                    kept_count=kept_count,
                    freed_bytes=max(0, before_bytes - size_bytes),
                    size_bytes=size_bytes,
                )
            )
    await prune_snapshots(visit, is_urgent=True)
    return rows


async def _release_reserve(visit: Visit) -> bool:
    if RESERVE_NAME not in await visit.run(visit.storage.list, MARKER_FOLDER):
        return False
    await visit.run(visit.storage.delete, f"{MARKER_FOLDER}/{RESERVE_NAME}")
    return True


def _gain_bytes(repository: Repository, schedule: Schedule, folders_bytes: int) -> int:
    """Estimate the space that only an app's expendable backups take. `folders_bytes` stands for that of their snapshots."""
    backups, going = set(repository.backups()), set(repository.expendable(schedule))
    all_bytes, staying_bytes = (
        sum(repository.packs.live_bytes(repository.roots(each)).values()) for each in (backups, backups - going)
    )
    has_snapshots = any(summary is not None and summary.snapshots for summary in map(repository.ledger.summary, going))
    return all_bytes - staying_bytes + sum(name.size_bytes for name in going) + (folders_bytes if has_snapshots else 0)

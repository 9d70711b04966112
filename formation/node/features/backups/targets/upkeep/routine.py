"""The upkeep around each backup, and that of the apps which get none because they are down or deleted."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from formation.backup.target.repository import Repository
from formation.backup.target.storage import AbsentTargetError, DeletionDeniedError
from formation.backup.target.verification import CYCLE_MS, DAY_MS, up_to
from formation.backup.target.watch import SilentTargetError
from formation.core.errors import FormationError
from formation.node.features.backups.targets.settings import Health, StoredTarget, Upkeep
from formation.node.features.backups.targets.upkeep.bucket import is_bucket_due, tend_bucket
from formation.node.features.backups.targets.upkeep.inspection import (
    SLICE_SIZE_BYTES,
    assess,
    inspect_folders,
    verify_folder_share,
    verify_share,
    verify_within_limit,
)
from formation.node.features.backups.targets.upkeep.repair import Repairs
from formation.node.features.backups.targets.upkeep.space import keep_reserve, prune_snapshots
from formation.node.features.backups.targets.upkeep.visit import Visit

# Another disk may have been plugged in by then.
REPAIR_RETRY_MS = DAY_MS


def is_sweep_due(target: StoredTarget, now_ms: int) -> bool:
    """Whether to look for backups that need verification or longer locks."""
    return abs(now_ms - target.swept_ms) >= _interval_ms(target) or is_bucket_due(target, now_ms)


async def sweep(visit: Visit, repairs: Repairs) -> None:
    """Verify and repair the app that has waited longest, if any is due. Each takes a turn, so that backups get theirs."""
    now_ms = visit.local.now_ms()
    tends = is_bucket_due(visit.target, now_ms)
    visit.entry.update(swept_ms=now_ms, tended_ms=now_ms if tends else visit.target.tended_ms)
    await visit.begin()
    if tends:
        await tend_bucket(visit.entry, now_ms)
    target = visit.target
    healths = {app: target.health.get(app, Health()) for app in visit.apps}
    due = [app for app, health in healths.items() if _is_behind(target, health, now_ms)]
    if due:
        app = min(due, key=lambda each: healths[each].inspected_ms)
        await verify_app(visit, app, is_requested=False)
        await repair_app(visit, app, repairs, is_requested=False)
        visit.entry.update_health(app, inspected_ms=now_ms)
    visit.entry.update(swept_ms=0 if due else now_ms)


async def verify_app(visit: Visit, app: str, *, is_requested: bool) -> None:
    """Verify a share of an app's backups, and of the host folders."""
    visit.entry.update_health(app, error="", failed_upkeep=None)
    async with _noting_failure(visit, app, Upkeep.VERIFIED):
        saved, _ = await visit.saved_folders()
        await verify_folder_share(visit, saved, is_requested=is_requested)
    async with _noting_failure(visit, app, Upkeep.VERIFIED), visit.repository(app) as repository:
        await verify_share(visit, repository, is_requested=is_requested)
        await assess(visit, repository, app)
    if _is_behind(visit.target, visit.target.health.get(app, Health()), visit.local.now_ms()):
        visit.entry.update(swept_ms=0)


async def repair_app(visit: Visit, app: str, repairs: Repairs, *, is_requested: bool) -> None:
    """Repair an app's damaged backups, unless that has failed lately."""
    health, now_ms = visit.target.health.get(app, Health()), visit.local.now_ms()
    if not health.damaged_ms:
        return
    is_due = is_requested or abs(now_ms - health.repair_tried_ms) >= REPAIR_RETRY_MS
    async with _noting_failure(visit, app, Upkeep.REPAIRED):
        if visit.damaged_snapshots:
            await inspect_folders(visit, (await visit.saved_folders())[0], 0.0)
        if visit.damaged_snapshots and is_due:
            await repairs.libraries.repair(visit)
        async with visit.repository(app) as repository:
            damaged = await assess(visit, repository, app)
            if damaged and is_due:
                await _read_again(visit, repository)
                await repairs.repair(visit, repository, damaged)
                await assess(visit, repository, app)
                visit.entry.update_health(app, repair_tried_ms=now_ms)


async def prune_app(visit: Visit, app: str, spared: frozenset[str] = frozenset()) -> None:
    """Apply the retention to an app's backups, unless a restore is reading the target."""
    if not visit.entry.deleting.value:
        return
    async with visit.entry.deleting, _noting_failure(visit, app, Upkeep.PRUNED):
        visit.report("pruning")
        async with visit.repository(app) as repository:
            count = len(repository.backups())
            with _noting_denial(visit):
                await visit.run(repository.prune, visit.target.schedule, spared=spared)
                if len(repository.backups()) < count:
                    visit.entry.update(may_delete=True)
            await assess(visit, repository, app)
        with _noting_denial(visit):
            await prune_snapshots(visit, is_urgent=False)
        await keep_reserve(visit)


async def _read_again(visit: Visit, repository: Repository) -> None:
    """What a loose cable has made unreadable needs no repair."""
    names, files = (
        await visit.run(repository.packs.index.damaged_packs),
        await visit.run(repository.files, visit.local.now_ms()),
    )
    await verify_within_limit(visit, repository, up_to(sorted(file for file in files if file.name in names), SLICE_SIZE_BYTES))


@contextmanager
def _noting_denial(visit: Visit) -> Iterator[None]:
    try:
        yield
    except DeletionDeniedError:
        visit.entry.update(may_delete=False)


@asynccontextmanager
async def _noting_failure(visit: Visit, app: str, upkeep: Upkeep) -> AsyncIterator[None]:
    """Keep a failure of the upkeep from preventing a backup, as long as the target can be reached."""
    try:
        yield
    except (SilentTargetError, AbsentTargetError):
        raise
    except FormationError as exc:
        visit.entry.update_health(app, error=f"{upkeep}: {exc.message}", failed_upkeep=upkeep)
        visit.entry.disconnect()
        await visit.begin()


def _is_behind(target: StoredTarget, health: Health, now_ms: int) -> bool:
    folders_due_bytes = target.folders_size_bytes * (now_ms - target.folders_verified_ms) // CYCLE_MS
    has_backlog = health.has_backlog or (folders_due_bytes > SLICE_SIZE_BYTES and target.allowance_bytes(now_ms) > 0)
    return (has_backlog and not health.error) or abs(now_ms - health.inspected_ms) >= _interval_ms(target)


def _interval_ms(target: StoredTarget) -> int:
    """An app that gets its backups is never this late."""
    return min(2000 * target.schedule.every_s, DAY_MS)

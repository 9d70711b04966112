"""Makes this node's stores agree with the final state: fetches what it is chosen for, reports losses, and releases the rest."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from formation.core.errors import DecodeError, FormationError, NotFoundError, QuorumError
from formation.core.event.copies import PointsHeld, PointsLost
from formation.core.ids import NodeId
from formation.core.model.copies import BackupSet, Point
from formation.core.spec import Cordon
from formation.p2p.limits.backoff import Backoff
from formation.state.change_feed import Level
from formation.supervision import report_fault
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.holder import Holder
from formation.vmm.copies.keeping import is_holder, successors
from formation.vmm.copies.objects.wire import Open
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer

log = structlog.get_logger(__name__)

SWEEP_S = 5.0
RETRY_FIRST_S = 10.0
RETRY_MAX_S = 600.0
# Background fetches at once. More would only share the same link.
FETCH_COUNT_MAX = 2
# The state must not list a damaged point for longer than this. A repair that takes longer continues after the report.
HEAL_S = 20.0
# Time for another holder with the damaged page to return.
REPAIR_KEEP_S = 86_400.0
# Finds deleted files between scrubs. The check reads only the index.
RECHECK_S = 3600.0
REPORT_TIMEOUT_S = 60.0
# A long catch-up reports its points as it goes.
REPORT_EVERY_S = 30.0


@dataclass(slots=True, kw_only=True)
class _Progress:
    """The work on one set."""

    backoff: Backoff
    recheck_at_s: float
    is_checking: bool = False
    is_fetching: bool = False
    fetch_at_s: float = 0.0
    heal_at_s: float = 0.0
    release_at_s: float = 0.0
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """This scope cancels the fetch in progress."""


class Repair:
    """Reconciles every set that this node stores or is chosen for."""

    def __init__(self, context: CopyContext, stores: Stores, transfer: Transfer, holder: Holder) -> None:
        self._context, self._stores, self._transfer, self._holder = context, stores, transfer, holder
        self._sets: dict[str, _Progress] = {}
        self._fetches = trio.Semaphore(FETCH_COUNT_MAX)
        holder.on_request = self._yield_to_runner

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    self._sweep(nursery)
                except FormationError as exc:
                    log.warning("copy.sweep_failed", error=exc.message)
                await trio.sleep(SWEEP_S)

    def _sweep(self, nursery: trio.Nursery) -> None:
        set_ids = {*self._stores.set_ids(), *(one.set_id for one in self._own_sets())}
        self._sets = {key: one for key, one in self._sets.items() if key in set_ids or one.is_checking or one.is_fetching}
        for set_id in sorted(set_ids):
            if (progress := self._sets.get(set_id)) is None:
                backoff = Backoff(self._context.rng, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S)
                progress = self._sets[set_id] = _Progress(backoff=backoff, recheck_at_s=trio.current_time() + RECHECK_S)
            if not progress.is_checking:
                progress.is_checking = True
                nursery.start_soon(self._check, set_id, progress, nursery)

    def _own_sets(self) -> list[BackupSet]:
        return [one for one in self._context.state.view.backup_sets() if is_holder(one, self._context.node_id)]

    async def _check(self, set_id: str, progress: _Progress, nursery: trio.Nursery) -> None:
        try:
            try:
                await self._report_losses(set_id, progress)
                released = await self._release(set_id, progress)
            except FormationError as exc:
                log.info("copy.check_failed", set_id=set_id, error=exc.message)
                released = []
            await self._stores.collect(set_id, released=released, is_urgent=bool(released))
            if self._wanted(set_id) and not progress.is_fetching and trio.current_time() >= progress.fetch_at_s:
                progress.is_fetching = True
                nursery.start_soon(self._catch_up, set_id, progress)
        except FormationError as exc:
            log.warning("copy.collection_failed", set_id=set_id, error=exc.message)
            await trio.sleep(REPORT_TIMEOUT_S)
        except Exception as exc:  # noqa: BLE001 - supervision boundary
            report_fault("repair of copies", exc)
            await trio.sleep(RETRY_MAX_S)
        finally:
            progress.is_checking = False

    async def _report_losses(self, set_id: str, progress: _Progress) -> None:
        """Check the points that the state lists this node for, heal what can be healed quickly, and report the rest."""
        backup_set = self._context.state.view.backup_set(set_id)
        listed = [] if backup_set is None else [one for one in backup_set.points if self._context.node_id in one.holders]
        # A state that is catching up lists points that this node has since deleted with good reason.
        if backup_set is None or not listed or not self._context.state.is_settled or trio.current_time() < progress.heal_at_s:
            return
        try:
            holding = self._stores.holding(set_id)
            if trio.current_time() >= progress.recheck_at_s:
                progress.recheck_at_s = trio.current_time() + RECHECK_S
                holding.doubt()
            broken = await self._broken(set_id, listed)
        except FormationError as exc:
            if exc.retryable:
                raise
            log.warning("copy.store_unreadable", set_id=set_id, error=exc.message)
            await self._report(set_id, PointsLost(numbers=tuple(point.number for point in listed)))
            return
        if not broken:
            return
        holding.repair_until_s = trio.current_time() + REPAIR_KEEP_S
        if not self._context.state.status().has_quorum:
            progress.heal_at_s = trio.current_time() + REPORT_TIMEOUT_S
        with trio.move_on_after(HEAL_S):
            for point in reversed(broken):
                with suppress(FormationError):
                    await self._fetch(backup_set, point)
        if lost := tuple(point.number for point in await self._broken(set_id, broken)):
            log.warning("copy.points_lost", set_id=set_id, numbers=lost)
            await self._report(set_id, PointsLost(numbers=lost))
        else:
            log.info("copy.points_healed", set_id=set_id, numbers=[point.number for point in broken])
            holding.repair_until_s = 0.0

    async def _broken(self, set_id: str, points: Iterable[Point]) -> list[Point]:
        return [point for point in points if not await self._stores.is_whole(set_id, point.root)]

    async def _release(self, set_id: str, progress: _Progress) -> list[int]:
        """Withdraw from the points that the chosen holders have taken over, and return the numbers that may be deleted."""
        if not self._stores.has(set_id) or trio.current_time() < progress.release_at_s:
            return []
        if not (taken_over := self._taken_over(set_id)):
            return []
        # A claim to hold a point is not enough to delete what may be its last copy.
        progress.release_at_s = trio.current_time() + RETRY_MAX_S / 10
        for point, holders in taken_over:
            for holder in holders:
                await self._transfer.sample(NodeId(holder), set_id, point.root)
        progress.release_at_s = 0.0
        if listed := tuple(point.number for point, _ in taken_over if self._context.node_id in point.holders):
            await self._report(set_id, PointsLost(numbers=listed))
        sampled = {point.number for point, _ in taken_over}
        return [point.number for point, _ in self._taken_over(set_id) if point.number in sampled]

    def _taken_over(self, set_id: str) -> list[tuple[Point, tuple[str, ...]]]:
        backup_set, catalog = self._context.state.view.backup_set(set_id), self._stores.holding(set_id).catalog
        if backup_set is None:
            return []
        kept = {point.root for point in catalog.points} - {arrival.root for arrival in catalog.arrivals if arrival.is_whole}
        find = partial(
            successors,
            runner=self._stores.runner_of(set_id),
            is_leaving=self._context.cordon() is Cordon.DRAINING,
            is_live=lambda node_id: self._context.is_live(NodeId(node_id)),
        )
        found = ((point, find(backup_set, point, self._context.node_id)) for point in backup_set.points if point.root in kept)
        return [(point, holders) for point, holders in found if holders]

    def _wanted(self, set_id: str) -> list[Point]:
        """Return the points that this node is chosen for and does not hold, newest first."""
        backup_set, node_id = self._context.state.view.backup_set(set_id), self._context.node_id
        if backup_set is None or node_id not in backup_set.holders:
            return []
        # A runner that is chosen only for want of others would store its disks twice to copy what other nodes still hold.
        wanted = [point for point in reversed(backup_set.points) if node_id not in point.holders]
        if self._stores.runner_of(set_id) == node_id:
            return [point for point in wanted if all(map(self._is_leaving, point.holders))]
        return wanted

    def _is_leaving(self, node_id: str) -> bool:
        node = self._context.state.view.node(node_id)
        return node is None or node.cordon is Cordon.DRAINING

    async def _catch_up(self, set_id: str, progress: _Progress) -> None:
        is_done = False
        try:
            with trio.CancelScope() as progress.scope:
                async with self._fetches:
                    is_done = self._is_first_copy_arriving(set_id) or await self._fetch_wanted(set_id)
            is_done = is_done or progress.scope.cancelled_caught
        except FormationError as exc:
            log.info("copy.catch_up_failed", set_id=set_id, error=exc.message)
        except Exception as exc:  # noqa: BLE001 - supervision boundary
            report_fault("repair of copies", exc)
        finally:
            progress.is_fetching = False
        if is_done:
            progress.backoff.reset()
        else:
            progress.fetch_at_s = trio.current_time() + progress.backoff.next_wait_s()

    async def _fetch_wanted(self, set_id: str) -> bool:
        """Fetch and report the wanted points, and return whether all of them were available."""
        held: list[Point] = []
        is_complete, reported_s = True, trio.current_time()
        try:
            for point in self._wanted(set_id):
                backup_set = self._context.state.view.backup_set(set_id)
                if backup_set is None or point.number not in (one.number for one in self._wanted(set_id)):
                    continue
                try:
                    await self._fetch(backup_set, point)
                    held.append(point)
                except FormationError as exc:
                    if not isinstance(exc, NotFoundError | DecodeError) and not exc.retryable:
                        raise
                    log.debug("copy.point_unavailable", set_id=set_id, number=point.number, error=exc.message)
                    is_complete = False
                if trio.current_time() >= reported_s + REPORT_EVERY_S:
                    await self._report_held(set_id, held)
                    reported_s = trio.current_time()
        except FormationError:
            await self._report_held(set_id, held)
            raise
        await self._report_held(set_id, held)
        if is_complete and self._stores.has(set_id):
            self._stores.holding(set_id).repair_until_s = 0.0
        return is_complete

    async def _fetch(self, backup_set: BackupSet, point: Point) -> None:
        set_id, check = backup_set.set_id, partial(self._holder.check_room, backup_set.owner)
        # Nodes that have lost the point, or hold its neighbours, have most of its objects.
        others = (*backup_set.holders, *(holder for one in backup_set.points for holder in one.holders))
        sources = [NodeId(one) for one in (*point.holders, *others, self._stores.runner_of(set_id)) if one]
        async with self._stores.pin(set_id, None) as holding:
            await self._stores.collect(set_id, is_urgent=False)
            fetch = self._transfer.prepare(holding, Open(set_id, False, b""), point.root, check)
            await fetch.run([source for source in sources if self._context.is_live(source)])

    async def _report_held(self, set_id: str, held: list[Point]) -> None:
        broken = await self._broken(set_id, held)
        if numbers := tuple(point.number for point in held if point not in broken):
            await self._report(set_id, PointsHeld(numbers=numbers))
        held.clear()

    async def _report(self, set_id: str, event: PointsHeld | PointsLost) -> None:
        if self._context.state.status().has_quorum:
            with trio.move_on_after(REPORT_TIMEOUT_S):
                await self._context.state.append_event(event, set_id, level=Level.FINAL)
                return
        raise QuorumError(f"cannot record {event.verb} without a quorum")

    def _is_first_copy_arriving(self, set_id: str) -> bool:
        return set_id in self._holder.receiving and not (self._stores.has(set_id) and self._stores.holding(set_id).whole)

    def _yield_to_runner(self, set_id: str) -> None:
        """Stop a catch-up that would pull the same objects as the runner's first point."""
        if set_id in self._sets and self._is_first_copy_arriving(set_id):
            self._sets[set_id].scope.cancel()

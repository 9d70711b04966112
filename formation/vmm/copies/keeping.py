"""Decides which of a set's trees a node keeps. Pure.

The replicated state can lag, and `state import` or a recovery can take it back in time, so the absence of a point does not
prove that it was pruned. Each store has a catalog of the points that this node has seen in the final state.

1. A point counts as pruned only if the final state has passed its number and lacks it.
2. A point that another history has overwritten is an orphan, and is kept for `ORPHAN_KEEP_MS`.
3. A tree that no point records yet is an *arrival*. Arrivals are limited in number and expire. One with a receipt expires by
consensus time, because the point may be recorded in a part of the order that this node has not seen.
4. A node that is no longer chosen releases a point only when the chosen holders have it. The runner alone is never enough,
because it could otherwise erase the history by choosing itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

import msgspec
from msgspec.structs import replace

from formation.core.model.copies import BackupSet, Point

# The runner retries an interrupted copy with a new root, which shares most objects with the earlier ones.
ARRIVAL_COUNT_MAX = 16
# A first copy resumes after a night without the link.
ARRIVAL_KEEP_MS = 86_400_000
# Time for a move or a restore to start using a point that was fetched for it.
ARRIVAL_GRACE_MS = 300_000
ORPHAN_KEEP_MS = 30 * 86_400_000


class Kept(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded point that this node keeps, as far as it has its objects."""

    number: int
    root: bytes
    recorded_ms: int
    orphaned_ms: int = 0
    """When it was found to be an orphan; 0: it is none."""


class Arrival(msgspec.Struct, frozen=True, kw_only=True):
    """A tree that was fetched, in whole or in part."""

    root: bytes
    at_ms: int
    is_offered: bool
    """The runner asked this node to hold it. Otherwise it was fetched to be read."""
    is_whole: bool = False
    received_bytes: int = 0


class Catalog(msgspec.Struct, frozen=True, kw_only=True):
    """What this node knows about a store independently of the replicated state."""

    created_ms: int = 0
    owner: str = ""
    was_recorded: bool = False
    """The final state has shown the set, or may have."""
    is_rebuilt: bool = False
    """The catalog was lost, and has not been compared with an up-to-date state yet."""
    points: tuple[Kept, ...] = ()
    arrivals: tuple[Arrival, ...] = ()
    """Oldest first."""
    verified_root: bytes = b""
    """The last tree that this node has decrypted."""
    scrubbed_ms: int = 0
    """When every object was last read."""
    scrub_cursor: bytes = b""
    """The last id that an unfinished scrub has read."""

    @property
    def roots(self) -> set[bytes]:
        """The trees to keep."""
        return {point.root for point in self.points} | {arrival.root for arrival in self.arrivals}

    @property
    def is_charged(self) -> bool:
        """Whether the store counts against its owner. A runner's index and a restore in progress do not."""
        return bool(self.owner) and (bool(self.points) or any(arrival.is_offered for arrival in self.arrivals))


def is_holder(backup_set: BackupSet | None, node_id: str) -> bool:
    """Whether a node is chosen for a set, or holds one of its points."""
    return backup_set is not None and (
        node_id in backup_set.holders or any(node_id in one.holders for one in backup_set.points)
    )


def with_arrival(catalog: Catalog, arrival: Arrival) -> Catalog:
    """Add an arrival, or update the one with the same root."""
    arrivals = list(catalog.arrivals)
    for known in catalog.arrivals:
        if (known.root, known.is_offered) == (arrival.root, arrival.is_offered):
            arrivals.remove(known)
            received_bytes = known.received_bytes + arrival.received_bytes
            arrival = replace(arrival, is_whole=arrival.is_whole or known.is_whole, received_bytes=received_bytes)
    if len(arrivals) >= ARRIVAL_COUNT_MAX:
        # The attempt that got least far is the least useful for resuming. Among whole trees, the oldest is.
        arrivals.remove(min(arrivals, key=lambda one: (one.is_whole, 0 if one.is_whole else one.received_bytes)))
    return replace(catalog, arrivals=(*arrivals, arrival))


def without_arrival(catalog: Catalog, root: bytes) -> Catalog:
    """Forget a tree that was refused."""
    return replace(catalog, arrivals=tuple(one for one in catalog.arrivals if one.root != root or one.is_whole))


def without_other_attempts(catalog: Catalog, root: bytes) -> Catalog:
    """Forget the unfinished offers of other trees, to make room for this one."""
    kept = (one for one in catalog.arrivals if one.root == root or one.is_whole or not one.is_offered)
    return replace(catalog, arrivals=tuple(kept))


def updated(
    catalog: Catalog,
    final: BackupSet,
    node_id: str,
    *,
    now_ms: int,
    final_ms: int,
    released: Collection[int] = (),
    is_time_doubtful: bool = False,
) -> Catalog:
    """Return the catalog after seeing the set in the final state.

    Args:
      final_ms: the consensus time of that state.
      released: the numbers of the points that other holders have taken over.
      is_time_doubtful: whether the consensus time may be wrong, so that orphans must stay.
    """
    is_chosen = node_id in final.holders
    known = {point.root for point in catalog.points} | {one.root for one in catalog.arrivals if one.is_offered and one.is_whole}
    current = [
        Kept(number=point.number, root=point.root, recorded_ms=point.recorded_ms)
        for point in final.points
        if is_chosen
        or node_id in point.holders
        or ((catalog.is_rebuilt or point.root in known) and point.number not in released)
    ]
    return replace(
        catalog,
        owner=final.owner,
        was_recorded=True,
        points=(
            *_not_pruned(catalog, final, max(now_ms, final_ms), sure_ms=0 if is_time_doubtful else min(now_ms, final_ms)),
            *current,
        ),
        arrivals=tuple(_live_arrivals(catalog, final, is_chosen=is_chosen, now_ms=now_ms, final_ms=final_ms)),
    )


def is_abandoned(catalog: Catalog, *, final_ms: int) -> bool:
    """Whether a store whose set the state lacks is the remains of an import or a first copy that was never recorded."""
    last_ms = max((catalog.created_ms, *(arrival.at_ms for arrival in catalog.arrivals)))
    return not catalog.was_recorded and final_ms > last_ms + ARRIVAL_KEEP_MS


def successors(
    final: BackupSet, point: Point, node_id: str, *, runner: str, is_leaving: bool, is_live: Callable[[str], bool]
) -> tuple[str, ...]:
    """Return the chosen holders to which this node may leave a point; empty if it must keep the point."""
    if node_id in final.holders:
        return ()
    chosen = [holder for holder in final.holders if holder != runner and is_live(holder)]
    needed_count = 1 if is_leaving or node_id == runner else max(1, final.policy.count)
    is_enough = len(chosen) >= needed_count and all(holder in point.holders for holder in chosen)
    return tuple(chosen) if is_enough else ()


def _not_pruned(catalog: Catalog, final: BackupSet, now_ms: int, *, sure_ms: int) -> Iterator[Kept]:
    """Yield the catalog's points that the state lacks although it has not pruned them. Orphans expire by `sure_ms`."""
    newest_ms = max((point.recorded_ms for point in final.points), default=0)
    for kept in catalog.points:
        point = final.point(kept.number)
        if point is not None and point.root == kept.root:
            continue
        is_ahead = kept.number > final.last_number
        if kept.orphaned_ms:
            if sure_ms < kept.orphaned_ms + ORPHAN_KEEP_MS:
                yield kept
        elif point is not None or (is_ahead and newest_ms > kept.recorded_ms):
            yield replace(kept, orphaned_ms=now_ms)
        elif is_ahead:
            yield kept


def _live_arrivals(catalog: Catalog, final: BackupSet, *, is_chosen: bool, now_ms: int, final_ms: int) -> Iterator[Arrival]:
    recorded = {point.root for point in final.points}
    offers = (index for index, one in enumerate(catalog.arrivals) if one.is_offered and one.is_whole and one.root in recorded)
    # A runner records its points in the order in which it offers them.
    settled_index = max(offers, default=-1)
    for index, arrival in enumerate(catalog.arrivals):
        if arrival.is_offered and index <= settled_index:
            is_live = index == settled_index and not is_chosen and now_ms < arrival.at_ms + ARRIVAL_GRACE_MS
        elif not arrival.is_whole:
            is_live = now_ms < arrival.at_ms + ARRIVAL_KEEP_MS
        elif arrival.is_offered:
            is_live = final_ms < arrival.at_ms + ARRIVAL_KEEP_MS
        else:
            is_live = now_ms < arrival.at_ms + ARRIVAL_GRACE_MS
        if is_live:
            yield arrival

"""Pulls the objects that a tree lacks from any of several sources.

The store is the only record of progress, so a fetch resumes after any interruption. Sources are tried in order, and again for
as long as one of them adds an object, because each may have a different part. Every object is checked against its id.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from formation.backup.store import ObjectStore, WrongObjectError, allocated_size
from formation.core.errors import DecodeError, FormationError, NotFoundError, UnavailableError
from formation.core.ids import NodeId
from formation.core.units import MIB
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.objects.client import ObjectClient, TooSlowError, open_objects
from formation.vmm.copies.objects.pacing import OBJECT_COST_MIN_BYTES, RATE_MIN_BYTES_PER_S, RateLimit
from formation.vmm.copies.objects.wire import Open
from formation.vmm.copies.stores import Holding
from formation.vmm.dependencies import node_name

# Ids per search for missing objects: 4 GiB of blocks in about 1 MiB of memory.
MISSING_COUNT_MAX = 16_384
# Objects are verified and written in a thread, while the next batch arrives.
BATCH_SIZE_BYTES = 2 * MIB
# A slow link has its objects stored at least this often, for progress and for resuming.
BATCH_AGE_MAX_S = 0.5
# A source that lacks this many objects is left until the others have had their turn.
ABSENT_COUNT_MAX = 64
# 1 Mbit/s. A slower source is left until the others have had their turn.
RATE_PREFERRED_BYTES_PER_S = 125_000
# A new point shares the most with the latest ones, and each further tree costs a read of its index.
COMPLETE_COUNT_MAX = 2


class CorruptObjectError(DecodeError):
    """A source sent data that does not have the requested id."""


class _LocalError(Exception):
    """Carries an error of this node past the handling of a source's errors."""

    def __init__(self, error: FormationError) -> None:
        self.error = error


@dataclass(slots=True, kw_only=True)
class Fetch:
    """One fetch of a tree into a store that the caller has pinned."""

    context: CopyContext
    holding: Holding
    request: Open
    root: bytes
    limit: RateLimit
    check_growth: Callable[[int], None]
    """Raises if the store may not grow by this many bytes."""
    progress: Callable[[int], object] | None = None
    """Receives the bytes stored so far."""
    index_only: bool = False
    is_thorough: bool = False
    """Look for every object, including those of trees that are known to be whole."""
    hints: Sequence[bytes] = ()
    """Ids that are said to be in the tree. Requesting them at once saves a round trip for each of its upper levels."""
    received_bytes: int = 0
    _missing: list[bytes] = field(default_factory=list)
    _hinted_count: int = 0
    _doubt_count: int = 0

    async def run(self, sources: Sequence[NodeId]) -> None:
        """Pull until the tree is whole and synced.

        Raises:
          NotFoundError: the first source lacks an object, and no other supplied it.
          UnavailableError: the first source failed in another way, and the others did not supply everything.
          FormationError: the tree is malformed, or this node cannot store it.
        """
        try:
            await self._search()
            if self._missing and self._is_signed_for():
                self.holding.note_damage()
            if self._missing and self.hints:
                hinted = await trio.to_thread.run_sync(lambda: [one for one in self.hints if not self.holding.store.has(one)])
                self._missing = list(dict.fromkeys([*self._missing, *hinted]))
                self._hinted_count = len(hinted)
            await self._pull_from_all([one for one in dict.fromkeys(sources) if one != self.context.node_id])
        except _LocalError as exc:
            raise exc.error from None
        await trio.to_thread.run_sync(self.holding.store.sync)
        if not self.index_only and self._doubt_count == self.holding.doubt_count:
            self.holding.whole[self.root] = None

    def _is_signed_for(self) -> bool:
        backup_set = self.context.state.view.backup_set(self.request.set_id)
        points = () if backup_set is None else backup_set.points
        return any(point.root == self.root and self.context.node_id in point.holders for point in points)

    async def _pull_from_all(self, sources: list[NodeId]) -> None:
        failures: dict[NodeId, FormationError] = {}
        remaining, is_choosy = list(sources), len(sources) > 1
        while self._missing:
            received_bytes = self.received_bytes
            for source in list(remaining):
                if not self._missing:
                    return
                before_bytes = self.received_bytes
                try:
                    await self._pull_from(source, RATE_PREFERRED_BYTES_PER_S if is_choosy else RATE_MIN_BYTES_PER_S)
                except FormationError as exc:
                    failures[source], has_helped = exc, self.received_bytes > before_bytes
                    is_slow = isinstance(exc, TooSlowError)
                    may_retry = is_choosy and has_helped if is_slow else has_helped or isinstance(exc, NotFoundError)
                    if isinstance(exc, DecodeError) or not may_retry:
                        remaining.remove(source)
                    await self._search()
            if self._missing and self.received_bytes == received_bytes:
                raise self._failure(sources, failures)
            is_choosy = False

    async def _pull_from(self, source: NodeId, rate_min_bytes_per_s: float) -> None:
        streams = self.context.streams
        async with open_objects(
            streams, source, self.request, rate_min_bytes_per_s=rate_min_bytes_per_s, limit=self.limit
        ) as client:
            while self._missing:
                if await self._pull_batches(client):
                    raise NotFoundError("it lacks some of the objects")
                await self._search()

    async def _pull_batches(self, client: ObjectClient) -> int:
        """Request the missing objects, and return how many of them the source lacks."""
        send, receive = trio.open_memory_channel[list[tuple[bytes, bytes]]](0)
        batch: list[tuple[bytes, bytes]] = []
        size_bytes, absent_count, flushed_s = 0, 0, trio.current_time()
        failures: list[Exception] = []

        async def add(wanted: bytes, data: bytes) -> None:
            nonlocal batch, size_bytes, absent_count, flushed_s
            if not data:
                absent_count += 1
                if absent_count >= ABSENT_COUNT_MAX:
                    raise NotFoundError("it lacks some of the objects")
                return
            batch.append((wanted, data))
            size_bytes += max(len(data), OBJECT_COST_MIN_BYTES)
            if size_bytes >= BATCH_SIZE_BYTES or trio.current_time() >= flushed_s + BATCH_AGE_MAX_S:
                await send.send(batch)
                batch, size_bytes, flushed_s = [], 0, trio.current_time()

        async def download() -> None:
            async with send:
                try:
                    await client.read(self._missing, add, page_count=self._hinted_count)
                except FormationError as exc:
                    failures.append(exc)
                if batch:
                    await send.send(batch)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(download)
            try:
                async for objects in receive:
                    await self._store(objects)
            except (FormationError, _LocalError) as exc:
                failures.insert(0, exc)
                nursery.cancel_scope.cancel()
        if failures:
            raise failures[0]
        return absent_count

    async def _store(self, objects: list[tuple[bytes, bytes]]) -> None:
        try:
            self.check_growth(sum(allocated_size(len(data)) for _, data in objects))
            stored_count = await trio.to_thread.run_sync(_put_verified, self.holding.store, objects)
            self.received_bytes += sum(len(data) for _, data in objects[:stored_count])
            await self.holding.measure()
            if self.progress is not None:
                self.progress(self.received_bytes)
        except FormationError as exc:
            raise _LocalError(exc) from exc
        if stored_count < len(objects):
            raise CorruptObjectError("it sent a corrupt object")

    async def _search(self) -> None:
        holding = self.holding
        self._doubt_count, self._hinted_count = holding.doubt_count, 0
        complete = [] if self.is_thorough else list(holding.whole)[-COMPLETE_COUNT_MAX:]
        search = partial(
            holding.store.missing, self.root, complete=complete, limit=MISSING_COUNT_MAX, index_only=self.index_only
        )
        try:
            self._missing = await trio.to_thread.run_sync(search)
        except FormationError as exc:
            raise _LocalError(exc) from exc

    def _failure(self, sources: Sequence[NodeId], failures: dict[NodeId, FormationError]) -> FormationError:
        view = self.context.state.view
        causes = "; ".join(f"from {node_name(view, source)}: {error.message}" for source, error in failures.items())
        is_absent = not sources or isinstance(failures.get(sources[0]), NotFoundError)
        return (NotFoundError if is_absent else UnavailableError)(
            f"cannot fetch the point {causes or 'because no other node has it'}",
            hint="see its copy holders with: formation backup list",
        )


def _put_verified(store: ObjectStore, objects: list[tuple[bytes, bytes]]) -> int:
    """Store objects up to the first corrupt one, and return how many were stored."""
    for index, (wanted, data) in enumerate(objects):
        try:
            store.put(data, expected_id=wanted)
        except WrongObjectError:
            return index
    return len(objects)

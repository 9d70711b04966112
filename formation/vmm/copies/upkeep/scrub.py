"""Reads every stored object on a schedule. The store removes a damaged one, and `Repair` then replaces or reports it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

import structlog
import trio
from msgspec.structs import replace

from formation.backup.store import ObjectStore
from formation.core.errors import FormationError, NotFoundError
from formation.core.units import MIB
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.objects.pacing import OBJECT_COST_MIN_BYTES, RateLimit
from formation.vmm.copies.stores import Stores

log = structlog.get_logger(__name__)

SCRUB_EVERY_MS = 86_400_000
# A tenth of a hard disk's speed: 700 GiB a day.
RATE_BYTES_PER_S = 8 * MIB
BATCH_COUNT = 16
POLL_S = 60.0
# Damage rarely comes alone, so it starts a scrub, unless one ended within this time before.
RESCRUB_S = 3600.0
# A restart repeats at most this much of a scrub.
SAVE_EVERY_S = 300.0


class Scrubber:
    """Scrubs one store at a time."""

    def __init__(self, context: CopyContext, stores: Stores) -> None:
        self._context, self._stores = context, stores
        self._limit = RateLimit(RATE_BYTES_PER_S)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            set_ids: list[str] = []
            try:
                set_ids = self._stores.set_ids()
            except FormationError as exc:
                log.warning("copy.scrub_failed", error=exc.message)
            for set_id in set_ids:
                try:
                    if self._is_due(set_id):
                        await self.scrub(set_id)
                except FormationError as exc:
                    log.warning("copy.scrub_failed", set_id=set_id, error=exc.message)

    async def scrub(self, set_id: str) -> None:
        """Read a store's objects, continuing an interrupted scrub. Raises `HostError`."""
        holding = self._stores.holding(set_id)
        ids, saved_s = holding.store.ids(after=holding.catalog.scrub_cursor), trio.current_time()
        while True:
            cursor, size_bytes, damaged_count = await trio.to_thread.run_sync(_read_batch, holding.store, ids)
            if damaged_count:
                log.warning("copy.objects_damaged", set_id=set_id, count=damaged_count)
                holding.doubt()
            if not self._stores.has(set_id):
                return
            if not cursor:
                holding.scrubbed_s = trio.current_time()
                await self._stores.change(set_id, partial(replace, scrub_cursor=b"", scrubbed_ms=self._context.now_ms()))
                return
            if trio.current_time() >= saved_s + SAVE_EVERY_S:
                await self._stores.change(set_id, partial(replace, scrub_cursor=cursor))
                saved_s = trio.current_time()
            await self._limit.wait(size_bytes)

    def _is_due(self, set_id: str) -> bool:
        if not self._stores.has(set_id):
            return False
        holding = self._stores.holding(set_id)
        if holding.damaged_s > holding.scrubbed_s + RESCRUB_S:
            return True
        # A clock that was set back must not postpone the scrub.
        return abs(self._context.now_ms() - holding.catalog.scrubbed_ms) >= SCRUB_EVERY_MS


def _read_batch(store: ObjectStore, ids: Iterator[bytes]) -> tuple[bytes, int, int]:
    """Return the last id read (empty at the end), the cost in bytes, and the number of damaged objects."""
    last, size_bytes, damaged_count = b"", 0, 0
    for last in islice(ids, BATCH_COUNT):
        # It may have been collected since it was listed.
        if store.has(last):
            try:
                size_bytes += max(len(store.get(last)), OBJECT_COST_MIN_BYTES)
            except NotFoundError:
                damaged_count += 1
    return last, size_bytes, damaged_count

"""Runs the store's writes in a worker thread, one at a time, and retries them while the disk is full.

Commits do not wait for a checkpoint that has no space.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TypeVar

import structlog
import trio

from formation.state.driver.worker import Worker
from formation.state.replica.effects import (
    Commit,
)
from formation.state.store.interface import DiskFullError, Store

# Checkpoint buckets written between two commits: 5 to 10 ms with buckets of 15 kB.
STAGE_COUNT = 32
# The retry interval on a full disk.
DISK_FULL_PAUSE_S = 1.0

T = TypeVar("T")
_logger = structlog.get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Staging:
    """A checkpoint whose buckets are being written."""

    height: int
    buckets: Mapping[int, bytes]
    left: deque[int]


class StoreWriter:
    """The queued commits and the checkpoint that is being staged."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.limiter = trio.CapacityLimiter(1)
        self._worker = Worker("state store")
        self.is_full = False
        self.upkeep_at_s = -math.inf
        """Staging and tidying wait until this time, because the disk was full."""
        self.commits: deque[Commit] = deque()
        self.staging: _Staging | None = None

    def begin_staging(self, height: int, buckets: Mapping[int, bytes]) -> None:
        """Start staging a checkpoint. It replaces an unfinished one, whose buckets it includes."""
        self.staging = _Staging(height, buckets, deque(buckets))

    async def stage_some(self) -> int | None:
        """Write the next STAGE_COUNT buckets; return the checkpoint's height if they were the last."""
        staging = self.staging
        assert staging is not None
        piece = {number: staging.buckets[number] for number in islice(staging.left, STAGE_COUNT)}
        if not await self._try(partial(self._store.stage, staging.height, piece)):
            return None
        for _ in piece:
            staging.left.popleft()
        # A newer checkpoint or a snapshot may have replaced this one during the write.
        if not staging.left and self.staging is staging:
            self.staging = None
            return staging.height
        return None

    async def tidy_some(self) -> bool:
        """Free some of what the last checkpoint superseded; return whether all of it is freed."""
        return await self._try(self._store.tidy) == [False]

    async def _try(self, write: Callable[[], T]) -> list[T]:
        """Return the result of a write that can wait, or nothing if it has to."""
        if trio.current_time() >= self.upkeep_at_s:
            try:
                return [await trio.to_thread.run_sync(write, limiter=self.limiter)]
            except DiskFullError:
                self.upkeep_at_s = trio.current_time() + DISK_FULL_PAUSE_S
        return []

    async def write(self, write: Callable[[], T]) -> T:
        """Run a write in the store's thread. On a full disk, the write keeps its turn and is retried until it succeeds."""
        try:
            # `acquire` alone would always yield to the scheduler.
            self.limiter.acquire_nowait()
        except trio.WouldBlock:
            await self.limiter.acquire()
        try:
            while True:
                try:
                    return await self._worker.run(write)
                except DiskFullError as exc:
                    await self._wait_for_space(exc)
        finally:
            self.is_full = False
            self.limiter.release()

    async def close(self) -> None:
        """Close the store once the running write has finished, even if cancelled."""
        with trio.CancelScope(shield=True):
            async with self.limiter:
                self._worker.close()
                await trio.to_thread.run_sync(self._store.close)

    async def _wait_for_space(self, error: DiskFullError) -> None:
        if not self.is_full:
            _logger.error("state.disk_full", error=error.message, hint=error.hint)
        self.is_full = True
        await trio.sleep(DISK_FULL_PAUSE_S)

    def commit(self, commit: Commit) -> None:
        """Write one commit. Blocks, so pass it to `write`."""
        if commit.checkpoint is None:
            self._store.commit(commit.records)
        else:
            self._store.checkpoint(commit.checkpoint.meta, {}, commit.records, staged=commit.checkpoint.height)

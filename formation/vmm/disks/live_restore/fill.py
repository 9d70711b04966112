"""Completes one disk: the blocks that its guest waits for first, and the others in order.

It never gives up, because a source that lacks a block may only be a disk that is not mounted.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import islice

import structlog
import trio

from formation.backup.incomplete_disk import IncompleteDisk
from formation.backup.objects import SLOT_COUNT
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import start_writeback
from formation.core.errors import DecodeError, FormationError, HostError, NotFoundError
from formation.supervision import first_error
from formation.vmm.disks.live_restore.blocks import Blocks
from formation.vmm.disks.live_restore.writes import GuestWrites

log = structlog.get_logger(__name__)

# 8 MiB.
BATCH_COUNT_MAX = 32
# One batch is fetched while another is written.
WORKER_COUNT = 2
# More than a hypervisor's requests in flight cover. Further blocks are asked for when these have arrived.
WANTED_COUNT_MAX = 256
# A crash costs the work of this time.
COMMIT_EVERY_S = 1.0
# At full speed a transfer takes two cores. While a guest starts, each batch first waits this long, but only in the beginning.
START_PAUSE_S, START_S_MAX = 1.0, 30.0
RETRY_S_MIN, RETRY_S_MAX = 1.0, 15.0
# Between attempts to read a damaged part that no guest waits for. Each may list and download files from a paid service.
DAMAGE_RETRY_S_MAX = 600.0

OpenBlocks = Callable[[], AbstractAsyncContextManager[Blocks]]


class Fill:
    """The transfer of one disk. `batches` limits the background work of all disks together, and `is_starting` slows it."""

    def __init__(
        self,
        name: str,
        disk: IncompleteDisk,
        open_blocks: OpenBlocks,
        batches: trio.CapacityLimiter,
        is_starting: Callable[[], bool],
    ) -> None:
        self.disk = disk
        self.writes = GuestWrites(disk.listed())
        self.error: FormationError | None = None
        """Why blocks are not arriving."""
        self.is_damaged = False
        """The source responds, but lacks a part."""
        self._name, self._open_blocks, self._batches = name, open_blocks, batches
        self._is_starting, self._yields_until_s = is_starting, 0.0
        self._wanted: dict[int, None] = {}
        self._asked, self._arrived = trio.Event(), trio.Event()
        self._committing = trio.Lock()
        self._retry_s = RETRY_S_MIN
        self._has_met_damage = False
        """In the current pass."""
        self._rest = trio.CancelScope()
        """The pause after a pass that has met damage. A guest's request ends it."""

    async def need(self, blocks: range, *, is_write: bool) -> None:
        """Wait until a guest may read these blocks, or write to them. Raises `OSError`."""
        while True:
            if missing := self.disk.missing(blocks):
                self._wanted.update(dict.fromkeys(missing[: WANTED_COUNT_MAX - len(self._wanted)]))
                self._asked.set()
                await self._arrived.wait()
            elif is_write and not self.disk.is_writable(blocks):
                async with self._committing:
                    if not self.disk.is_writable(blocks):
                        await trio.to_thread.run_sync(self.disk.commit)
            else:
                break
        if is_write:
            self.writes.note(blocks)

    async def run(self) -> None:
        """Return when the disk is complete, or has been deleted."""
        self._yields_until_s = trio.current_time() + START_S_MAX
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._commit_until_deleted, nursery.cancel_scope)
            while not await self._attempt():  # noqa: ASYNC110 - no event announces that a source is back
                await trio.sleep(min(self._next_retry_s(), RETRY_S_MAX))
            nursery.cancel_scope.cancel()

    def retry_soon(self) -> None:
        """Shorten the pause after a pass that has met damage."""
        self._rest.deadline = min(self._rest.deadline, trio.current_time() + RETRY_S_MIN)

    async def aclose(self) -> None:
        """Close the disk, once no thread uses it."""
        with trio.CancelScope(shield=True):
            async with self._committing:
                self.disk.close()

    async def _commit_until_deleted(self, scope: trio.CancelScope) -> None:
        while os.fstat(self.disk.fd).st_nlink:
            await trio.sleep(COMMIT_EVERY_S)
            try:
                async with self._committing:
                    await trio.to_thread.run_sync(self.disk.commit)
            except OSError as exc:
                self._note(_write_error(exc))
        scope.cancel()

    async def _attempt(self) -> bool:
        """Open the source and make one pass over the missing blocks. Return whether the disk is complete."""
        try:
            if self.disk.missing_count:
                async with self._open_blocks() as blocks:
                    await self._make_pass(blocks)
            async with self._committing:
                return await trio.to_thread.run_sync(self.disk.finish)
        except* FormationError as group:
            self._note(first_error(group))
        except* OSError as group:
            self._note(_write_error(first_error(group)))
        finally:
            self._announce()
        return False

    async def _make_pass(self, blocks: Blocks) -> None:
        leaves, self._has_met_damage = iter(self.disk.missing_leaves()), False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._copy_wanted, blocks)
            async with trio.open_nursery() as workers:
                for _ in range(WORKER_COUNT):
                    workers.start_soon(self._copy_leaves, blocks, leaves)
            if self.disk.missing_count:
                with trio.move_on_after(self._next_retry_s()) as self._rest:
                    await trio.sleep_forever()
            nursery.cancel_scope.cancel()

    async def _copy_wanted(self, blocks: Blocks) -> None:
        while True:
            self._asked = trio.Event()
            while numbers := list(islice(self._wanted, BATCH_COUNT_MAX)):
                if not await self._copy(blocks, numbers):
                    await trio.sleep(RETRY_S_MIN)
                for number in numbers:
                    del self._wanted[number]
                self._announce()
                self._rest.cancel()
            await self._asked.wait()

    async def _copy_leaves(self, blocks: Blocks, leaves: Iterator[int]) -> None:
        for leaf in leaves:
            for first in range(leaf * SLOT_COUNT, (leaf + 1) * SLOT_COUNT, BATCH_COUNT_MAX):
                if trio.current_time() < self._yields_until_s and self._is_starting():
                    await trio.sleep(START_PAUSE_S)
                if self._wanted and not self._has_met_damage:
                    # The guest's blocks have the link and the processor first.
                    await self._arrived.wait()
                async with self._batches:
                    await self._copy(blocks, range(first, first + BATCH_COUNT_MAX))
                    extent = first * BLOCK_SIZE_BYTES, BATCH_COUNT_MAX * BLOCK_SIZE_BYTES
                    await trio.to_thread.run_sync(start_writeback, self.disk.fd, *extent)
                self._announce()

    async def _copy(self, blocks: Blocks, numbers: Sequence[int]) -> bool:
        """Fetch those of the blocks that are missing, and return whether all have arrived."""
        if missing := self.disk.missing(numbers):
            try:
                await blocks.copy(missing, self.disk)
            except (NotFoundError, DecodeError) as exc:
                self._has_met_damage = True
                self._note(exc, is_damaged=True)
                return False
            self._retry_s = RETRY_S_MIN
            if not self._has_met_damage:
                self.error, self.is_damaged = None, False
        return True

    def _announce(self) -> None:
        self._arrived.set()
        self._arrived = trio.Event()

    def _next_retry_s(self) -> float:
        retry_s, self._retry_s = self._retry_s, min(2 * self._retry_s, DAMAGE_RETRY_S_MAX)
        return retry_s

    def _note(self, error: FormationError, *, is_damaged: bool = False) -> None:
        if self.error is None or self.error.message != error.message:
            log.warning("restore.waits", disk=self._name, error=error.message)
        self.error, self.is_damaged = error, is_damaged


def _write_error(exc: OSError) -> HostError:
    return HostError(f"cannot write to the node's disk: {exc.strerror}", hint="check its free space, and dmesg")

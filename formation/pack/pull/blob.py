"""Downloads one blob from several providers at once.

Each provider has a stream and a task that pipelines requests. Responses pass through one channel to one writer, which
decompresses, verifies and writes them in a thread. A slow disk therefore slows all providers, and memory is bounded by one
stream window per provider plus the channel. Another thread follows the writer and computes the digest of the whole blob.

A provider that sends a corrupt chunk or violates the protocol is dropped and reported. One that is unreachable, busy or stalled
is skipped until the next round.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import FormationError, HostError, RemoteFault, UnavailableError
from formation.core.ids import Digest, NodeId
from formation.core.units import MIB
from formation.p2p.service import P2pService
from formation.pack.pull.protocol import BandwidthLimit, BlobPart, open_blobs
from formation.pack.pull.scheduler import LATE_S, RUN_SIZE_MAX_BYTES, Schedule
from formation.pack.store.chunks import ChunkList, Run
from formation.pack.store.partial_blob import HASH_STEP_BYTES, ChunkedBlob

# More providers would mostly share the same bandwidth, and each needs buffer memory.
HOLDERS_AT_ONCE_MAX = 4
ARRIVED_COUNT_MAX = 2
# For smaller blobs, finding another provider takes longer than it saves.
FIND_MORE_SIZE_BYTES = 8 * MIB
# How often an idle provider's task checks for work to take over.
IDLE_POLL_S = 1.0

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _ReceivedPart:
    holder: NodeId
    run: Run
    part: BlobPart


@dataclass(eq=False, repr=False)
class BlobPull:
    """The download of one blob."""

    p2p: P2pService
    bandwidth: BandwidthLimit
    """The limit on download bandwidth."""
    digest: Digest
    chunks: ChunkList
    partial: ChunkedBlob
    on_bytes: Callable[[NodeId, int, int], None]
    """Called with the provider, the bytes received, and the bytes of new chunks."""
    on_failure: Callable[[NodeId, FormationError], None]
    """Called for each provider that fails."""

    def __post_init__(self) -> None:
        self._schedule = Schedule(self.chunks, self.partial.missing)
        self._changed = trio.Event()
        self._scopes: dict[NodeId, trio.CancelScope] = {}
        self._host_error: HostError | None = None

    @property
    def missing_bytes(self) -> int:
        """The total size of the missing chunks."""
        return self._schedule.missing_bytes

    async def run(self, holders: Iterable[NodeId], find_more: Callable[[], Awaitable[Sequence[NodeId]]] | None) -> None:
        """Download until the blob is complete or no provider makes progress.

        Args:
          holders: the providers, best first.
          find_more: looks up additional providers.

        Raises:
          HostError: writing to disk failed.
        """
        waiting = deque(holders)
        arrived_in, arrived = trio.open_memory_channel[_ReceivedPart](ARRIVED_COUNT_MAX)
        async with trio.open_nursery() as nursery:
            request_scope = trio.CancelScope()
            written_in, written = trio.open_memory_channel[None](1)
            nursery.start_soon(self._write_all, arrived, written_in, request_scope)
            nursery.start_soon(self._hash_all, written)
            async with arrived_in:
                with request_scope:
                    async with trio.open_nursery() as requesters:
                        useful_count = 1 + self.missing_bytes // RUN_SIZE_MAX_BYTES
                        for index in range(min(HOLDERS_AT_ONCE_MAX, len(waiting))):
                            # For a small blob, further providers start only if the first one stalls.
                            delay_s = 0.0 if index < useful_count else LATE_S
                            requesters.start_soon(self._download_in_turn, waiting, arrived_in, delay_s)
                        if find_more is not None and self.missing_bytes >= FIND_MORE_SIZE_BYTES:
                            waiting.extend(await find_more())
                            for _ in range(min(HOLDERS_AT_ONCE_MAX - len(self._scopes), len(waiting))):
                                requesters.start_soon(self._download_in_turn, waiting, arrived_in, 0.0)
        if self._host_error is not None:
            raise self._host_error

    async def _download_in_turn(
        self, waiting: deque[NodeId], arrived: trio.MemorySendChannel[_ReceivedPart], delay_s: float
    ) -> None:
        """Download from one provider until it fails, then from the next unused one."""
        await trio.sleep(delay_s)
        while waiting and not self._schedule.is_done:
            holder = waiting.popleft()
            with trio.CancelScope() as scope:
                self._scopes[holder] = scope
                try:
                    await self._download(holder, arrived)
                except (UnavailableError, RemoteFault) as exc:
                    self.on_failure(holder, exc)
                finally:
                    del self._scopes[holder]
                    self._schedule.give_back(holder)
                    self._notify_change()

    async def _download(self, holder: NodeId, arrived: trio.MemorySendChannel[_ReceivedPart]) -> None:
        asked: deque[Run] = deque()
        async with open_blobs(self.p2p, holder) as stream:
            while not self._schedule.is_done:
                while self._schedule.has_room(holder):
                    run = self._schedule.take(holder, now_s=trio.current_time())
                    if run is None:
                        break
                    offset = self.chunks.offsets[run.first]
                    await stream.request(self.digest, offset=offset, size_bytes=self.chunks.offsets[run.end] - offset)
                    asked.append(run)
                if not asked:
                    with trio.move_on_after(IDLE_POLL_S):
                        await self._changed.wait()
                    continue
                part = await stream.response()
                run = asked.popleft()
                self._schedule.received(holder, run, now_s=trio.current_time())
                await arrived.send(_ReceivedPart(holder, run, part))
                await self.bandwidth.wait(len(part.sent))

    async def _write_all(
        self,
        arrived: trio.MemoryReceiveChannel[_ReceivedPart],
        written: trio.MemorySendChannel[None],
        request_scope: trio.CancelScope,
    ) -> None:
        """Verify and write responses until the blob is complete or all senders have finished."""
        unhashed_bytes = 0
        async with arrived, written:
            async for each in arrived:
                try:
                    await self._write(each)
                except HostError as exc:
                    self._host_error = exc
                    request_scope.cancel()
                    return
                if (unhashed_bytes := unhashed_bytes + self._size_of(each.run)) >= HASH_STEP_BYTES:
                    unhashed_bytes = 0
                    with suppress(trio.WouldBlock):
                        written.send_nowait(None)
                if self._schedule.is_done:
                    request_scope.cancel()

    async def _hash_all(self, written: trio.MemoryReceiveChannel[None]) -> None:
        """Hash what the writer has written. `ChunkedBlob.finish` does the rest, and reports a disk error."""
        with suppress(HostError):
            async for _ in written:
                # A step that ends early has caught up with the writer.
                while await trio.to_thread.run_sync(self.partial.hash_next) >= HASH_STEP_BYTES:
                    pass

    async def _write(self, each: _ReceivedPart) -> None:
        run = each.run
        indices = range(run.first, run.end)
        try:
            wrong = await trio.to_thread.run_sync(self._unpack_and_write, each)
        except RemoteFault as exc:
            self._drop(each.holder, exc)
            wrong = list(indices)
        else:
            if wrong:
                self._drop(each.holder, RemoteFault(f"{len(wrong)} chunks of a blob do not match their hashes"))
        new_bytes = sum(self.chunks.sizes[index] for index in indices if index not in wrong and self._schedule.have(index))
        if wrong:
            self._schedule.release(wrong)
        self.on_bytes(each.holder, len(each.part.sent), new_bytes)
        self._notify_change()

    def _unpack_and_write(self, each: _ReceivedPart) -> list[int]:
        return self.partial.write(each.run, each.part.content(self._size_of(each.run)))

    def _size_of(self, run: Run) -> int:
        return self.chunks.offsets[run.end] - self.chunks.offsets[run.first]

    def _drop(self, holder: NodeId, exc: RemoteFault) -> None:
        self.on_failure(holder, exc)
        if holder in self._scopes:
            self._scopes[holder].cancel()

    def _notify_change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

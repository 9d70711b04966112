"""One blob's way here from several holders at once.

Each holder has a stream and a task that keeps it a little ahead with questions; what comes goes through one channel to one
writer, which unpacks, checks and writes in a thread. So a slow disk slows everybody down, and memory is bounded: of each
holder a stream's window, and a few runs in the channel.

Rules: (1) a holder with one wrong chunk, or that breaks the protocol, is a liar: it is dropped at once and reported; (2) one
that is away, busy, or stands still is only left alone, and asked again in the next round.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass

import structlog
import trio

from formation.core.errors import FormationError, HostError, RemoteFault, UnavailableError
from formation.core.ids import Digest, NodeId
from formation.core.units import MIB
from formation.p2p.service import P2pService
from formation.pack.chunked_blob import ChunkedBlob
from formation.pack.chunks import ChunkList
from formation.pack.schedule import LATE_S, RUN_SIZE_MAX_BYTES, Run, Schedule
from formation.pack.transfer import Line, Part, open_blobs

# More share the same line mostly; and each costs memory for its runs.
HOLDERS_AT_ONCE_MAX = 4
ARRIVED_COUNT_MAX = 2
# Below that a second holder gains less than finding it takes.
FIND_MORE_SIZE_BYTES = 8 * MIB
# An idle holder looks so often whether it can help out.
IDLE_LOOK_S = 1.0

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Arrived:
    holder: NodeId
    run: Run
    part: Part


class BlobPull:
    """See above.

    Args:
      p2p: the way to the holders.
      line: what may be received.
      digest: the blob.
      chunks: of it.
      partial: what is here, and where the rest goes.
      on_bytes: told the holder, bytes as they travelled, and bytes of new chunks.
      on_failure: told of each holder that failed.
    """

    def __init__(
        self,
        p2p: P2pService,
        line: Line,
        digest: Digest,
        chunks: ChunkList,
        partial: ChunkedBlob,
        on_bytes: Callable[[NodeId, int, int], None],
        on_failure: Callable[[NodeId, FormationError], None],
    ) -> None:
        self._p2p, self._line, self._digest, self._chunks, self._partial = p2p, line, digest, chunks, partial
        self._on_bytes, self._on_failure = on_bytes, on_failure
        self._schedule = Schedule(chunks, partial.missing)
        self._changed = trio.Event()
        self._scopes: dict[NodeId, trio.CancelScope] = {}
        self._host_error: HostError | None = None

    @property
    def missing_bytes(self) -> int:
        """Of chunks that are not here."""
        return self._schedule.missing_bytes

    async def run(self, holders: Iterable[NodeId], find_more: Callable[[], Awaitable[Sequence[NodeId]]] | None) -> None:
        """Ask each holder until all is here, or none gives anything any more.

        Args:
          holders: best first.
          find_more: tells of others, which are asked, too; None: there are no others to be found.

        Raises:
          HostError: the disk is full or says no.
        """
        waiting = deque(holders)
        arrived_in, arrived = trio.open_memory_channel[_Arrived](ARRIVED_COUNT_MAX)
        async with trio.open_nursery() as nursery:
            asking = trio.CancelScope()
            nursery.start_soon(self._write_all, arrived, asking)
            async with arrived_in:
                with asking:
                    async with trio.open_nursery() as askers:
                        useful_count = 1 + self.missing_bytes // RUN_SIZE_MAX_BYTES
                        for index in range(min(HOLDERS_AT_ONCE_MAX, len(waiting))):
                            # For a small blob the others only stand by, in case that the first one stands still.
                            delay_s = 0.0 if index < useful_count else LATE_S
                            askers.start_soon(self._ask_in_turn, waiting, arrived_in, delay_s)
                        if find_more is not None and self.missing_bytes >= FIND_MORE_SIZE_BYTES:
                            waiting.extend(await find_more())
                            for _ in range(min(HOLDERS_AT_ONCE_MAX - len(self._scopes), len(waiting))):
                                askers.start_soon(self._ask_in_turn, waiting, arrived_in, 0.0)
        if self._host_error is not None:
            raise self._host_error

    async def _ask_in_turn(self, waiting: deque[NodeId], arrived: trio.MemorySendChannel[_Arrived], delay_s: float) -> None:
        """Ask a holder as long as it gives; then the next one that nobody asks."""
        await trio.sleep(delay_s)
        while waiting and not self._schedule.is_done:
            holder = waiting.popleft()
            with trio.CancelScope() as scope:
                self._scopes[holder] = scope
                try:
                    await self._ask(holder, arrived)
                except (UnavailableError, RemoteFault) as exc:
                    self._on_failure(holder, exc)
                finally:
                    del self._scopes[holder]
                    self._schedule.give_back(holder)
                    self._tell_change()

    async def _ask(self, holder: NodeId, arrived: trio.MemorySendChannel[_Arrived]) -> None:
        asked: deque[Run] = deque()
        async with open_blobs(self._p2p, holder) as stream:
            while not self._schedule.is_done:
                while self._schedule.has_room(holder):
                    run = self._schedule.take(holder, now_s=trio.current_time())
                    if run is None:
                        break
                    offset = self._chunks.offsets[run.first]
                    await stream.ask(self._digest, offset=offset, size_bytes=self._chunks.offsets[run.end] - offset)
                    asked.append(run)
                if not asked:
                    with trio.move_on_after(IDLE_LOOK_S):
                        await self._changed.wait()
                    continue
                part = await stream.answer()
                run = asked.popleft()
                self._schedule.received(holder, run, now_s=trio.current_time())
                await arrived.send(_Arrived(holder, run, part))
                await self._line.wait(len(part.sent))

    async def _write_all(self, arrived: trio.MemoryReceiveChannel[_Arrived], asking: trio.CancelScope) -> None:
        """Check and write what comes, until all is here or nobody sends any more."""
        async with arrived:
            async for each in arrived:
                try:
                    await self._write(each)
                except HostError as exc:
                    self._host_error = exc
                    asking.cancel()
                    return
                if self._schedule.is_done:
                    asking.cancel()

    async def _write(self, each: _Arrived) -> None:
        run = each.run
        indices = range(run.first, run.end)
        try:
            wrong = await trio.to_thread.run_sync(self._unpack_and_write, each)
        except RemoteFault as exc:
            self._drop(each.holder, exc)
            wrong = list(indices)
        else:
            if wrong:
                self._drop(each.holder, RemoteFault(f"{len(wrong)} chunks of a blob arrived with other bytes"))
        new_bytes = sum(self._chunks.sizes[index] for index in indices if index not in wrong and self._schedule.have(index))
        self._schedule.spoiled(wrong)
        self._on_bytes(each.holder, len(each.part.sent), new_bytes)
        self._tell_change()

    def _unpack_and_write(self, each: _Arrived) -> list[int]:
        run = each.run
        return self._partial.write(run, each.part.content(self._chunks.offsets[run.end] - self._chunks.offsets[run.first]))

    def _drop(self, holder: NodeId, exc: RemoteFault) -> None:
        self._on_failure(holder, exc)
        if holder in self._scopes:
            self._scopes[holder].cancel()

    def _tell_change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

"""Who is asked for which chunks of a blob: pure.

Rules:
1. A holder takes the next run of missing chunks when it has room for one, so whoever is fast gives most.
2. Runs are as long as a holder sends in RUN_TIME_S: little is lost when it breaks off, and fast lines are not held up by
   questions.
3. What a holder was asked for and did not give is free again for others when it fails.
4. When nothing is free any more, an idle holder helps out with what another has been asked for LATE_S ago: the last bytes do
   not wait for the slowest. Nothing is asked for twice before that.
5. A holder is asked for twice as many runs at once as it gave in its last round trip: so a long line fills, and little waits
   before a full one (as BBR's window: Cardwell et al. 2016).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from formation.core.ids import NodeId
from formation.core.units import KIB, MIB
from formation.pack.chunks import CHUNK_SIZE_MAX_BYTES, ChunkList

RUN_TIME_S = 0.5
RUN_SIZE_FIRST_BYTES = 256 * KIB
# A holder keeps a few of them in memory for each of its streams.
RUN_SIZE_MAX_BYTES = 1 * MIB
# One on its way and one asked for: a short line never idles, and little is lost when a holder goes.
AHEAD_COUNT_MIN = 2
# Packed, these fill a stream's largest window.
AHEAD_COUNT_MAX = 32
# Below the time after which a holder is given up (`transfer.STALL_TIMEOUT_S`), and after which it lets go of who asks nothing.
LATE_S = 5.0


@dataclass(frozen=True, slots=True)
class Run:
    """Chunks that follow one another."""

    first: int
    """Index of the first chunk."""
    end: int
    """Index behind the last one."""


@dataclass(slots=True)
class _Holder:
    size_bytes: float = RUN_SIZE_FIRST_BYTES
    """Of its next run."""
    asked: dict[Run, float] = field(default_factory=dict)
    """-> since when, in seconds."""
    given_s: deque[float] = field(default_factory=lambda: deque(maxlen=AHEAD_COUNT_MAX // 2))
    """When its last runs came."""
    round_trip_s: float = LATE_S / 4
    """The shortest time from a question to its answer; no more than this, or what it is asked ahead would be late."""

    @property
    def ahead_count(self) -> int:
        """Rule 5."""
        return max(AHEAD_COUNT_MIN, 2 * sum(self.given_s[-1] - at_s < self.round_trip_s for at_s in self.given_s))


class Schedule:
    """What is missing of one blob, and who was asked for it.

    Args:
      chunks: of the blob.
      missing: indices of those that are not here.
    """

    def __init__(self, chunks: ChunkList, missing: Iterable[int]) -> None:
        self._chunks = chunks
        self._missing = set(missing)
        self._free = sorted(self._missing, reverse=True)
        """The next one stands at the end."""
        self._holders: dict[NodeId, _Holder] = {}

    @property
    def is_done(self) -> bool:
        """Whether all chunks are here."""
        return not self._missing

    @property
    def missing_bytes(self) -> int:
        """Of the chunks that are not here."""
        return sum(self._chunks.sizes[index] for index in self._missing)

    def has_room(self, node_id: NodeId) -> bool:
        """Whether a holder should be asked for more before it has answered."""
        holder = self._holders.get(node_id)
        return holder is None or len(holder.asked) < holder.ahead_count

    def take(self, node_id: NodeId, *, now_s: float) -> Run | None:
        """What to ask a holder for now; None: nothing, for the moment."""
        holder = self._holders.setdefault(node_id, _Holder())
        run = self._next_free(holder.size_bytes) or self._late_one(node_id, now_s)
        if run is not None:
            holder.asked[run] = now_s
        return run

    def _next_free(self, size_max_bytes: float) -> Run | None:
        while self._free and self._free[-1] not in self._missing:
            self._free.pop()
        if not self._free:
            return None
        first = end = self._free[-1]
        size_bytes = 0
        while self._free and self._free[-1] == end and end in self._missing:
            size_bytes += self._chunks.sizes[end]
            if size_bytes > size_max_bytes and end > first:
                break
            self._free.pop()
            end += 1
        return Run(first, end)

    def _late_one(self, node_id: NodeId, now_s: float) -> Run | None:
        """The part that is still missing of what another holder was asked for long ago, and nobody else yet."""
        asked = [(since_s, run, who) for who, holder in self._holders.items() for run, since_s in holder.asked.items()]
        for since_s, run, who in sorted(asked, key=lambda entry: entry[0]):
            if since_s > now_s - LATE_S:
                return None
            left = [index for index in range(run.first, run.end) if index in self._missing]
            if who == node_id or not left:
                continue
            part = Run(left[0], left[-1] + 1)
            if not any(other.first < part.end and part.first < other.end for _, other, whose in asked if whose != who):
                return part
        return None

    def received(self, node_id: NodeId, run: Run, *, now_s: float) -> None:
        """A holder gave a run; whether its chunks are right, `have` says."""
        holder = self._holders[node_id]
        asked_s = holder.asked.pop(run)
        since_s = max((asked_s, *holder.given_s))
        holder.given_s.append(now_s)
        holder.round_trip_s = min(holder.round_trip_s, now_s - asked_s)
        size_bytes = self._chunks.offsets[run.end] - self._chunks.offsets[run.first]
        # At most twice as much as before: one quick answer may have come from a buffer.
        per_run = size_bytes / max(now_s - since_s, 1e-3) * RUN_TIME_S
        holder.size_bytes = min(max(per_run, CHUNK_SIZE_MAX_BYTES / 4), 2 * holder.size_bytes, RUN_SIZE_MAX_BYTES)

    def have(self, index: int) -> bool:
        """A chunk is here, checked; False: it was here before."""
        if index not in self._missing:
            return False
        self._missing.remove(index)
        return True

    def give_back(self, node_id: NodeId) -> None:
        """A holder gives nothing any more: what it was asked for is free for others."""
        holder = self._holders.pop(node_id, None)
        if holder is not None:
            self._free_again(index for run in holder.asked for index in range(run.first, run.end))

    def spoiled(self, indices: Iterable[int]) -> None:
        """These chunks came with other bytes: they are free again."""
        self._free_again(indices)

    def _free_again(self, indices: Iterable[int]) -> None:
        self._free = sorted({*self._free, *indices} & self._missing, reverse=True)

"""Decides which chunks of a blob to request from which provider. No I/O.

1. A provider takes the next run of missing chunks whenever its window allows, so faster providers supply more.
2. A run is sized to take `RUN_TIME_S`, which limits both the loss on failure and the request overhead.
3. When a provider fails, its outstanding runs become available to others.
4. When no chunks are unassigned, an idle provider also requests runs outstanding for `LATE_S`, so that the slowest provider
does not delay the end. Nothing else is requested twice.
5. A provider's window is twice the number of runs that it delivered in its last round trip. This fills a high-latency link
without long queues, as in BBR (Cardwell et al. 2016).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from formation.core.ids import NodeId
from formation.core.units import KIB, MIB
from formation.pack.store.chunks import CHUNK_SIZE_MAX_BYTES, ChunkList, Run

RUN_TIME_S = 0.5
RUN_SIZE_FIRST_BYTES = 256 * KIB
# A provider keeps a few runs in memory for each stream.
RUN_SIZE_MAX_BYTES = 1 * MIB
# One run in transit and one requested keep a low-latency link busy, and little is lost if the provider fails.
AHEAD_COUNT_MIN = 2
# When compressed, this many runs fill a stream's maximum window.
AHEAD_COUNT_MAX = 32
# Must be below `STALL_TIMEOUT_S`, after which both sides close a stalled or idle stream.
LATE_S = 5.0


@dataclass(slots=True)
class _Holder:
    size_bytes: float = RUN_SIZE_FIRST_BYTES
    """The size of its next run."""
    asked: dict[Run, float] = field(default_factory=dict)
    """When each outstanding run was requested, in seconds."""
    given_s: deque[float] = field(default_factory=lambda: deque(maxlen=AHEAD_COUNT_MAX // 2))
    """When its most recent runs arrived."""
    round_trip_s: float = LATE_S / 4
    """The shortest observed round trip. The initial value caps it, so that pipelined runs do not become late."""

    @property
    def ahead_count(self) -> int:
        """The number of requests that may be outstanding (rule 5)."""
        return max(AHEAD_COUNT_MIN, 2 * sum(self.given_s[-1] - at_s < self.round_trip_s for at_s in self.given_s))


class Schedule:
    """Tracks a blob's `missing` chunks and the requests for them."""

    def __init__(self, chunks: ChunkList, missing: Iterable[int]) -> None:
        self._chunks = chunks
        self._missing = set(missing)
        self._free = sorted(self._missing, reverse=True)
        """Unassigned chunks, with the next one last."""
        self._holders: dict[NodeId, _Holder] = {}

    @property
    def is_done(self) -> bool:
        """Whether no chunk is missing."""
        return not self._missing

    @property
    def missing_bytes(self) -> int:
        """The total size of the missing chunks."""
        return sum(self._chunks.sizes[index] for index in self._missing)

    def has_room(self, node_id: NodeId) -> bool:
        """Whether a provider's window allows another request."""
        holder = self._holders.get(node_id)
        return holder is None or len(holder.asked) < holder.ahead_count

    def take(self, node_id: NodeId, *, now_s: float) -> Run | None:
        """Assign the next run to a provider, or return None if there is currently none."""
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
        """Return the missing part of another provider's overdue run, unless it was already requested twice."""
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
        """Record a run's arrival. Call `have` or `release` after verifying its chunks."""
        holder = self._holders[node_id]
        asked_s = holder.asked.pop(run)
        since_s = max((asked_s, *holder.given_s))
        holder.given_s.append(now_s)
        holder.round_trip_s = min(holder.round_trip_s, now_s - asked_s)
        size_bytes = self._chunks.offsets[run.end] - self._chunks.offsets[run.first]
        # Grow by at most a factor of two, because one fast response may have come from a buffer.
        per_run = size_bytes / max(now_s - since_s, 1e-3) * RUN_TIME_S
        holder.size_bytes = min(max(per_run, CHUNK_SIZE_MAX_BYTES / 4), 2 * holder.size_bytes, RUN_SIZE_MAX_BYTES)

    def have(self, index: int) -> bool:
        """Mark a verified chunk as present. Return False if it already was."""
        if index not in self._missing:
            return False
        self._missing.remove(index)
        return True

    def give_back(self, node_id: NodeId) -> None:
        """Remove a provider and release its outstanding runs."""
        holder = self._holders.pop(node_id, None)
        if holder is not None:
            self.release(index for run in holder.asked for index in range(run.first, run.end))

    def release(self, indices: Iterable[int]) -> None:
        """Release corrupt or abandoned chunks, so that they are requested again."""
        self._free = sorted({*self._free, *indices} & self._missing, reverse=True)

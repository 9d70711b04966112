"""The read barrier: waits until this node has every write that was acknowledged, on any node, before the call.

A round asks the connected voters for their final height and lane heads, with the sync protocol's requests, which every release
serves. It ends when this node has reached the reports of so many voters that one of them is correct and in the quorum that
stored any given write. That voter may not know yet that the write is certified or final. So a report counts only once its
observed heads are certified here, and the round then waits until the ordered operations among them are final here.

Reports are untrusted: an inflated one is never reached, and the other voters' reports end the round. One round runs at a time,
and serves all callers that arrived before it began. Nothing is sent while nobody waits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

import trio

from formation.core.codec import encode
from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.p2p.service import P2pService
from formation.state.log.block import LaneId
from formation.state.replica import sync_wire
from formation.state.replica.acks import ORDERED_KINDS
from formation.state.replica.replica import Replica
from formation.state.sync.peer_selection import candidates

# As long as a write waits for its quorum.
ROUND_TIMEOUT_S = 10.0
# How long a read waits for voters that are connected but silent.
READ_WAIT_S = 2.0
# The same once they are known to be silent or slow, so that reads stay prompt.
READ_WAIT_AGAIN_S = 0.25
# How long a read waits for this node to fetch what it is known to lack. Clients time out after 10 s.
CATCH_UP_WAIT_S = 6.0
# A node that has just started connects to the voters within this time.
CONNECT_WAIT_S = 2.0
# What is missing is usually in flight. After this long, sync is asked for it.
POLL_S = 0.05
# Peers that a node without a quorum compares itself with.
NEIGHBOUR_COUNT_MAX = 3

Heads = Mapping[LaneId, int]


class Freshness(Enum):
    """The result of a barrier."""

    CURRENT = auto()
    """This node has every acknowledged write. A non-voter that reaches too few voters has what its neighbours have."""
    UNKNOWN = auto()
    """Too few voters responded."""
    BEHIND = auto()
    """A correct voter has writes that this node could not fetch in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What one node had when it was asked."""

    height: int
    certified: Heads
    observed: Heads


def report_of(height: int, rows: Iterable[sync_wire.FrontierRow]) -> Report:
    """Build a report from a frontier. Nobody acknowledges a forked lane, so its observed head is left out."""
    listed = tuple(rows)
    return Report(
        height=height,
        certified={LaneId(row.lane): row.certified_seq for row in listed},
        observed={LaneId(row.lane): row.seq for row in listed if not row.is_frozen},
    )


def has_reached(replica: Replica, height: int, heads: Heads) -> bool:
    """Whether the height is applied, and each head is certified or never will be."""
    return replica.state.height >= height and all(
        replica.certified_seq(lane) >= seq or replica.is_lane_closed(lane) or not replica.lanes.takes(lane)
        for lane, seq in heads.items()
    )


def unordered_heads(replica: Replica, *, only_ordered_ops: bool) -> Heads:
    """Return each lane's newest block that is certified but not final, or the newest such block with an ordered operation."""
    heads = {}
    for lane in filter(None, map(replica.lanes.get, replica.lanes.table.uncovered)):
        for seq in range(lane.certified_seq, lane.final_seq, -1):
            entry = lane.tail[seq]
            if not only_ordered_ops or (
                entry.block.kind in ORDERED_KINDS and any(op.is_ordered for op in replica.judged(entry))
            ):
                heads[lane.id] = seq
                break
    return heads


@dataclass(slots=True)
class _Round:
    began_s: float = float("inf")
    reports: dict[NodeId, Report] = field(default_factory=dict)
    result: Freshness = Freshness.UNKNOWN
    done: trio.Event = field(default_factory=trio.Event)


@dataclass(eq=False, kw_only=True)
class ReadBarrier:
    """Runs the rounds of one node."""

    p2p: P2pService
    replica: Callable[[], Replica]
    """Returns the current replica."""
    followers: Callable[[], Collection[NodeId]]
    """Returns the peers that subscribe to this cluster's gossip."""
    want_sync: Callable[[NodeId], None]
    """Requests a sync round with a peer."""
    protocol: str = sync_wire.PROTOCOL

    def __post_init__(self) -> None:
        self._p2p, self._node_id = self.p2p, self.p2p.node_id
        self._running: _Round | None = None
        self._next = _Round()
        self._wanted = trio.Event()
        self._progress = trio.Event()
        self._was_slow = False
        self._sync_count = 0
        self._connected_by_s = float("-inf")

    async def run(self) -> None:
        """Run a round whenever a caller waits for one, until cancelled."""
        self._connected_by_s = trio.current_time() + CONNECT_WAIT_S
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            self._running, self._next = round_, _ = self._next, _Round()
            round_.began_s = trio.current_time()
            with trio.move_on_after(ROUND_TIMEOUT_S) as scope:
                round_.result = await self._run_round(round_)
            if scope.cancelled_caught and self._is_behind():
                round_.result = Freshness.BEHIND
            self._was_slow = trio.current_time() - round_.began_s > READ_WAIT_S
            self._running = None
            round_.done.set()

    def note_progress(self) -> None:
        """Wake the waiting tasks after a block was certified or a height applied."""
        if self._progress.statistics().tasks_waiting:
            self._progress.set()
            self._progress = trio.Event()

    async def wait(self, *, is_write: bool = False, is_final: bool = False) -> Freshness:
        """Wait, for a bounded time, until this node has every acknowledged write.

        Args:
          is_write: wait as long as a write would, instead of giving up early on silent voters.
          is_final: also wait until the commutative writes are final here.
        """
        if self.replica().state.committee.committee.node_ids == (self._node_id,):
            # A sole voter is the first to know of every certificate and height.
            return Freshness.CURRENT
        began_s, round_ = trio.current_time(), self._next
        is_slow = self._was_slow or (self._running is not None and began_s - self._running.began_s > READ_WAIT_S)
        self._wanted.set()
        with trio.move_on_after(ROUND_TIMEOUT_S if is_write else READ_WAIT_AGAIN_S if is_slow else READ_WAIT_S):
            await round_.done.wait()
        was_behind = self._is_behind()
        if was_behind:
            with trio.move_on_at(began_s + CATCH_UP_WAIT_S):
                await round_.done.wait()
        if not round_.done.is_set():
            return Freshness.BEHIND if was_behind and self._is_behind() else Freshness.UNKNOWN
        if is_final and round_.result is Freshness.CURRENT:
            with trio.move_on_after(READ_WAIT_S):
                await self._wait_final(only_ordered_ops=False)
        return round_.result

    async def _run_round(self, round_: _Round) -> Freshness:
        while not self._has_quorum() and trio.current_time() < self._connected_by_s:
            await self._wait_progress()
        while self._has_quorum():
            committee = self.replica().state.committee.committee
            # Any set of this many voters shares a correct one with every quorum.
            count = committee.offline_count_max + committee.fault_count_max + 1
            voters = frozenset(committee.node_ids) & {self._node_id, *self._peers()}
            if await self._reach(round_, voters, count=count, epoch=committee.epoch):
                await self._wait_final(only_ordered_ops=True)
                return Freshness.CURRENT
        return await self._follow_neighbours(round_)

    async def _reach(self, round_: _Round, voters: Collection[NodeId], *, count: int, epoch: int) -> bool:
        """Wait until `count` voters' reports are reached. Return False if the committee changes or the quorum is lost."""
        round_.reports.clear()
        is_reached = False
        async with trio.open_nursery() as nursery:
            if self._node_id in voters:
                round_.reports[self._node_id] = self._own_report()
            # With two voters, each is in every quorum and its own report is enough.
            for voter in sorted(set(voters) - {self._node_id}) if len(round_.reports) < count else ():
                nursery.start_soon(self._collect, round_, voter)
            while (replica := self.replica()).state.committee.committee.epoch == epoch and self._has_quorum():
                ahead = [peer for peer, it in round_.reports.items() if not has_reached(replica, it.height, it.observed)]
                if is_reached := len(round_.reports) - len(ahead) >= count:
                    break
                await self._wait_progress(sync_with=ahead)
            nursery.cancel_scope.cancel()
        return is_reached

    async def _follow_neighbours(self, round_: _Round) -> Freshness:
        """Without a quorum, fetch what a few connected peers know to be certified."""
        voters = self.replica().state.committee.committee.node_ids
        peers = sorted(self._peers(), key=lambda peer: (peer not in voters, peer))[:NEIGHBOUR_COUNT_MAX]
        if self._node_id in voters or not peers:
            return Freshness.UNKNOWN
        round_.reports.clear()
        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(self._collect, round_, peer)
        while ahead := self._ahead(round_):
            await self._wait_progress(sync_with=ahead)
        return Freshness.CURRENT if round_.reports else Freshness.UNKNOWN

    async def _collect(self, round_: _Round, peer: NodeId) -> None:
        """Add a peer's report to the round, retrying while the peer is connected."""
        while peer in self._peers():
            try:
                round_.reports[peer] = await self._report_of(peer)
            except FormationError:
                await trio.sleep(READ_WAIT_AGAIN_S)
            else:
                self.note_progress()
                return

    async def _report_of(self, peer: NodeId) -> Report:
        index = self.replica().lanes.index
        ours, pending = index.fingerprints(), [index.row(lane) for lane in self.replica().lanes.table.uncertified]
        hello = await self._ask(peer, sync_wire.Hello(index.root()))
        assert isinstance(hello, sync_wire.Buckets)
        buckets = sync_wire.differing_buckets(ours, hello.fingerprints)
        # In the other buckets the peer has the rows that we had, and only our uncertified ones are not reached yet.
        rows = [row for row in pending if row is not None and sync_wire.bucket_of(row.lane) not in buckets]
        if buckets:
            frontier = await self._ask(peer, sync_wire.FrontierRequest(buckets))
            assert isinstance(frontier, sync_wire.Frontier)
            rows += frontier.rows
        return report_of(hello.height, rows)

    async def _ask(self, peer: NodeId, request: sync_wire.Request) -> sync_wire.Answer:
        size_max_bytes = sync_wire.ANSWER_SIZE_MAX_BYTES
        data = await self._p2p.request(peer, self.protocol, encode(request), response_size_max_bytes=size_max_bytes)
        return sync_wire.decode_response(data, sync_wire.ANSWER_OF[type(request)])

    def _own_report(self) -> Report:
        replica = self.replica()
        lanes = filter(None, map(replica.lanes.get, replica.lanes.table.uncertified))
        acked = {lane.id: lane.acked_seq for lane in lanes if lane.evidence is None}
        return Report(height=replica.spine.final_height, certified={}, observed=acked)

    async def _wait_final(self, *, only_ordered_ops: bool) -> None:
        for lane, seq in unordered_heads(self.replica(), only_ordered_ops=only_ordered_ops).items():
            while self.replica().final_seq(lane) < seq and not self.replica().is_lane_closed(lane):
                await self._wait_progress(sync_with=self._running.reports if self._running else ())

    async def _wait_progress(self, *, sync_with: Iterable[NodeId] = ()) -> None:
        with trio.move_on_after(POLL_S) as scope:
            await self._progress.wait()
        if scope.cancelled_caught and (peers := [peer for peer in sync_with if peer != self._node_id]):
            # Take turns, so that a peer with an inflated report cannot draw every sync round to itself.
            self._sync_count += 1
            self.want_sync(peers[self._sync_count % len(peers)])

    def _peers(self) -> frozenset[NodeId]:
        connected = [peer.node_id for peer in self._p2p.peers() if peer.connected]
        voters = self.replica().state.committee.committee.node_ids
        return candidates(connected, voters=voters, followers=self.followers(), own=self._node_id)

    def _has_quorum(self) -> bool:
        committee = self.replica().state.committee.committee
        return len(frozenset(committee.node_ids) & {self._node_id, *self._peers()}) >= committee.quorum_size

    def _ahead(self, round_: _Round) -> list[NodeId]:
        return [peer for peer, it in round_.reports.items() if not has_reached(self.replica(), it.height, it.certified)]

    def _is_behind(self) -> bool:
        """Whether more voters than can be Byzantine report certified or final data that this node lacks."""
        committee = self.replica().state.committee.committee
        ahead = () if self._running is None else self._ahead(self._running)
        return sum(peer in committee.node_ids for peer in ahead) > committee.fault_count_max

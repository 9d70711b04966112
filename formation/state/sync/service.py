"""Runs the sync protocol: serves peers' requests, and keeps this node up to date.

A round runs when a peer connects, when the replica is missing something, and otherwise about once per second. Between nodes
that are in sync it costs one 40-byte request. If a snapshot is needed, it is fetched from one peer at a time and installed by
the state service.

A node *rests* while it has nothing unfinished and has links to a quorum. Every write needs an ack from one of those voters, who
sends it over the link, and a link loses nothing while it stays open. So the pause between rounds doubles up to REST_S_MAX,
until something suggests that a frame was lost.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Protocol

import structlog
import trio

from formation.core.codec import encode, verify_ed25519
from formation.core.errors import DecodeError, FormationError
from formation.core.ids import NetworkId, NodeId
from formation.core.manifest import TrustedCommittee
from formation.p2p.service import P2pService
from formation.state.checkpoint.tree import BUCKET_COUNT
from formation.state.log.block import LaneId
from formation.state.log.committee import Committee
from formation.state.replica import sync_wire
from formation.state.replica.effects import RangeReceived, SpineReceived
from formation.state.replica.replica import Replica
from formation.state.replica.snapshot_join import Snapshot, includes_committee, join, verify_offer
from formation.state.store.interface import Store
from formation.state.sync.catchup import (
    FromMemory,
    Outcome,
    Push,
    gather,
    history_of,
    respond_from_memory,
    respond_from_store,
    sync_round,
)
from formation.state.sync.peer_selection import SyncPeers, candidates

# Anti-entropy interval. Bounds how long a lost frame goes unnoticed.
INTERVAL_S = 1.0
# The same bound at rest, where only a faulty voter can cause such a loss.
REST_S_MAX = 120.0
# The same bound while a stream of writes is being certified. Later acks and heights then reveal a loss, and a round would only
# exchange frames that are in flight.
BUSY_INTERVAL_S = 4.0
# Delay before a requested round. Missing data is usually in flight, and pulling at once would fetch it twice.
PAUSE_S = 0.05
REQUEST_TIMEOUT_S = 20.0
# Otherwise a peer that responds just in time could prolong a round forever. Data received so far is kept.
ROUND_TIMEOUT_S = 60.0
# Timeout for a snapshot, extended by JOIN_STEP_S per request: enough for 1 MiB on a slow link.
JOIN_TIMEOUT_S = 40.0
JOIN_STEP_S = 4.0
# Rounds between checks of closed or forked lanes, for which no more acks are expected.
CLOSED_ROUND_COUNT = 16
# Newly connected peers queued for a round: more than a committee.
WAITING_COUNT_MAX = 64
# Consecutive rounds without the missing blocks before a snapshot is requested.
STUCK_ROUND_COUNT = 3
# A pull takes milliseconds, so blocks still missing after this long are unlikely to arrive.
STALLED_S = 2.0
# Rounds in a row with one peer in `catch_up`. Each brings up to 256 MiB.
CATCH_UP_ROUND_COUNT_MAX = 32
# Pause after a peer had no newer checkpoint.
SNAPSHOT_PAUSE_S = 1.0
# The interval between snapshot attempts doubles up to this, and resets when a round makes progress.
SNAPSHOT_AGAIN_MAX_S = 16.0
# Followers contacted after a round made progress, since they probably missed the same gossip.
NOTIFIED_COUNT = 2
# Minimum interval for syncing back with a client whose frontier differs, as it may be ahead. Skipped if we are connected to a
# voter, because such clients are then usually behind us.
SYNC_BACK_INTERVAL_S = 1.0
# Peers whose last sync-back time is tracked: more than are ever connected.
SYNC_BACK_PEER_COUNT_MAX = 1024

_logger = structlog.get_logger(__name__)


class Owner(Protocol):
    """What the syncer needs from the state service."""

    @property
    def replica(self) -> Replica:
        """The current replica. Installing a snapshot replaces it."""

    def take(self, event: RangeReceived | SpineReceived) -> None:
        """Pass a peer's response to the replica."""

    async def install(self, snapshot: Snapshot) -> None:
        """Restart the replica from a snapshot."""


@dataclass(eq=False, kw_only=True)
class Syncer:
    """One node's sync client and server."""

    owner: Owner
    store: Store
    limiter: trio.CapacityLimiter
    p2p: P2pService
    founders: Committee
    network_id: NetworkId
    voters: Callable[[], Collection[NodeId]]
    followers: Callable[[], Collection[NodeId]]
    rng: random.Random
    trusted: TrustedCommittee | None = None
    protocol: str = sync_wire.PROTOCOL

    def __post_init__(self) -> None:
        self._turn = trio.Lock()
        """Held for a round and the snapshot that may follow it."""
        self._choice = SyncPeers(self.rng)
        self._first: deque[NodeId] = deque(maxlen=WAITING_COUNT_MAX)
        self._wanted = trio.Event()
        self._is_wanted = False
        """A round was requested unconditionally."""
        self._awaited: dict[LaneId, int] = {}
        """Lane → the block that it must reach to make a round needless. At most one entry per open lane."""
        self._round_index = 0
        self._stuck_count = 0
        self._snapshot_at_s = float("-inf")
        self._snapshot_wait_s = SNAPSHOT_PAUSE_S
        self._synced_back_s: dict[NodeId, float] = {}
        self._stalled: tuple[int, float] | None = None
        """(final height, trio time) since which blocks of the next height have been missing."""
        self._rest_s = 0.0
        self._rest_until_s = float("-inf")
        self.is_level = False
        """The last round found nothing missing."""

    @property
    def needs_trusted_snapshot(self) -> bool:
        """Whether the state predates the trusted committee. Then only a snapshot may change it: old keys may have leaked."""
        return self.trusted is not None and self.owner.replica.state.committee.committee.epoch < self.trusted.epoch

    def want_nowait(self, node_id: NodeId | None = None) -> None:
        """Request a round soon, with `node_id` if given."""
        if node_id is not None and node_id not in self._first:
            self._first.append(node_id)
        self._is_wanted = True
        self._wanted.set()

    def end_rest_nowait(self) -> None:
        """Return to frequent rounds, because a frame may have been lost."""
        self._rest_s, self._rest_until_s = 0.0, float("-inf")

    def _is_resting(self) -> bool:
        replica = self.owner.replica
        if not (self.is_level and trio.current_time() < self._rest_until_s and replica.is_settled):
            return False
        committee = replica.state.committee.committee
        linked = {self.p2p.node_id, *(peer.node_id for peer in self.p2p.peers() if peer.linked)}
        return len(linked.intersection(committee.node_ids)) >= committee.quorum_size

    def want_block_nowait(self, lane: LaneId, seq: int) -> None:
        """Request a round soon, unless the lane reaches `seq` first. Under load, acks and deps often overtake a block."""
        self._awaited[lane] = max(seq, self._awaited.get(lane, 0))
        self._wanted.set()

    async def _wait_until_wanted(self) -> None:
        while True:
            await self._wanted.wait()
            # Blocks that are awaited from now on get a whole pause of their own.
            self._wanted = trio.Event()
            awaited, self._awaited = self._awaited, {}
            await trio.sleep(PAUSE_S)
            if self._is_wanted or any(self._is_missing(lane, seq) for lane, seq in awaited.items()):
                return

    def _is_missing(self, lane_id: LaneId, seq: int) -> bool:
        lane = self.owner.replica.lanes.get(lane_id)
        return lane is None or lane.head_seq < seq

    def _interval_s(self) -> float:
        replica = self.owner.replica
        is_busy = self.is_level and replica.voter is not None and replica.lanes.table.streams()
        return BUSY_INTERVAL_S if is_busy and not replica.spine.is_waiting else INTERVAL_S

    async def run(self) -> None:
        """Run sync rounds until cancelled."""
        while True:
            with trio.move_on_after(self._interval_s() * self.rng.uniform(0.7, 1.3)):
                await self._wait_until_wanted()
                self.end_rest_nowait()
            if self._is_wanted or self._awaited:
                self.end_rest_nowait()
            elif self._is_resting():
                continue
            self._wanted, self._is_wanted, self._awaited = trio.Event(), False, {}
            peer = self._pick()
            if peer is None:
                continue
            try:
                async with self._turn:
                    with trio.fail_after(ROUND_TIMEOUT_S):
                        outcome = await self._round(peer)
                    await self._handle_outcome(peer, outcome)
            except FormationError as exc:
                _logger.debug("state.sync_failed", peer=peer, error=str(exc))
                self._choice.note_failed(peer, now_s=trio.current_time())
            except trio.TooSlowError:
                _logger.debug("state.sync_slow", peer=peer)
                self._choice.note_failed(peer, now_s=trio.current_time())
            else:
                self._choice.note_answered(peer)
                self._rest_s = min(max(2 * self._rest_s, INTERVAL_S), REST_S_MAX) if outcome is Outcome.LEVEL else 0.0
                self._rest_until_s = trio.current_time() + self._rest_s

    async def catch_up(self, peer: NodeId) -> None:
        """Fetch all that a peer has, whether or not it votes.

        Raises:
          FormationError, trio.TooSlowError: the peer failed. What it sent until then is kept.
        """
        async with self._turn:
            for _ in range(CATCH_UP_ROUND_COUNT_MAX):
                with trio.fail_after(ROUND_TIMEOUT_S):
                    outcome = await self._round(peer)
                if outcome is Outcome.MOVED:
                    continue
                replica = self.owner.replica
                if outcome in (Outcome.SNAPSHOT, Outcome.STUCK):
                    await self._join(peer)
                if self.owner.replica is replica:
                    return

    async def recall(self, peer: NodeId) -> bool:
        """Catch up with a peer, including the votes of undecided views. Return whether that succeeded. Raises as `catch_up`."""
        await self.catch_up(peer)
        hello = await self._request(peer, sync_wire.Hello(self.owner.replica.lanes.index.root()))
        spine = self.owner.replica.spine
        pulled = await self._request(peer, sync_wire.SpinePull(spine.epoch, spine.view, spine.final_height))
        assert isinstance(hello, sync_wire.Buckets)
        assert isinstance(pulled, sync_wire.SpinePulled)
        if self.needs_trusted_snapshot:
            return False
        self.owner.take(SpineReceived(peer, pulled.frames))
        await self.catch_up(peer)
        is_current = self.owner.replica.spine is spine and (spine.epoch, spine.view) >= (hello.epoch, hello.view)
        return is_current and self.owner.replica.state.height >= hello.height

    async def _handle_outcome(self, peer: NodeId, outcome: Outcome) -> None:
        self.is_level = outcome is Outcome.LEVEL
        self._stuck_count = self._stuck_count + 1 if outcome is Outcome.STUCK else 0
        if outcome is Outcome.MOVED:
            self._snapshot_wait_s = SNAPSHOT_PAUSE_S
            self._notify_followers(peer)
        if self._has_stalled() and self._may_join():
            # Even if other data arrives: peers may have checkpointed and discarded these blocks.
            await self._join(peer)
            return
        if outcome is Outcome.MOVED:
            self.want_nowait()
        elif outcome is Outcome.SNAPSHOT or (self._stuck_count >= STUCK_ROUND_COUNT and self._may_join()):
            self._stuck_count = 0
            await self._join(peer)

    def _may_join(self) -> bool:
        now = trio.current_time()
        if now < self._snapshot_at_s:
            return False
        self._snapshot_at_s = now + self._snapshot_wait_s
        self._snapshot_wait_s = min(2 * self._snapshot_wait_s, SNAPSHOT_AGAIN_MAX_S)
        return True

    def _notify_followers(self, peer: NodeId) -> None:
        """Queue rounds with a few other followers, so that they notice they are behind and sync back."""
        if self.p2p.node_id in self.voters():
            return
        others = sorted(self._up() - {peer} - frozenset(self.voters()) - frozenset(self._first))
        self._first.extend(self.rng.sample(others, min(NOTIFIED_COUNT, len(others))))

    def _sync_back(self, peer: NodeId) -> None:
        now = trio.current_time()
        voters = frozenset(self.voters())
        if self.p2p.node_id in voters or voters & self._up():
            return
        if now < self._synced_back_s.get(peer, float("-inf")) + SYNC_BACK_INTERVAL_S:
            return
        self._synced_back_s.pop(peer, None)
        self._synced_back_s[peer] = now
        if len(self._synced_back_s) > SYNC_BACK_PEER_COUNT_MAX:
            del self._synced_back_s[next(iter(self._synced_back_s))]
        self.want_nowait(peer)

    def _has_stalled(self) -> bool:
        replica, now = self.owner.replica, trio.current_time()
        if not replica.missing_ranges():
            self._stalled = None
        elif self._stalled is None or self._stalled[0] != replica.state.height:
            self._stalled = (replica.state.height, now)
        elif now - self._stalled[1] >= STALLED_S:
            self._stalled = (replica.state.height, now)
            return True
        return False

    def _pick(self) -> NodeId | None:
        up = self._up()
        while self._first:
            first = self._first.popleft()
            if first in up:
                return first
        return self._choice.pick(up, voters=self.voters(), now_s=trio.current_time())

    def _up(self) -> frozenset[NodeId]:
        connected = [peer.node_id for peer in self.p2p.peers() if peer.connected]
        return candidates(connected, voters=self.voters(), followers=self.followers(), own=self.p2p.node_id)

    async def _round(self, peer: NodeId) -> Outcome:
        if self.needs_trusted_snapshot:
            return Outcome.SNAPSHOT
        self._round_index += 1
        has_fetched = False
        with_closed = self._round_index % CLOSED_ROUND_COUNT == 1
        steps = sync_round(self.owner.replica, peer, with_closed=with_closed)
        answer: sync_wire.Answer | None = None
        while True:
            try:
                step = steps.send(answer)
            except StopIteration as end:
                outcome: Outcome = end.value
                if outcome is Outcome.KEPT_UP:
                    # A busy replica moves during every round, so only what the peer sent is a reason for another.
                    # Certificates are not, because a busy author always has newer ones than the other nodes.
                    return Outcome.MOVED if has_fetched else Outcome.LEVEL
                return outcome
            answer = None
            match step:
                case RangeReceived() | SpineReceived():
                    before = history_of(self.owner.replica)
                    self.owner.take(step)
                    has_fetched = has_fetched or history_of(self.owner.replica) != before
                case Push(frames):
                    for frame in frames:
                        if not self.p2p.send_frame(peer, frame):
                            break
                case _:
                    answer = await self._request(peer, step)

    async def _join(self, peer: NodeId) -> None:
        """Fetch and install the peer's checkpoint if it is newer than our state."""
        offer = await self._request(peer, sync_wire.SnapshotRequest())
        assert isinstance(offer, sync_wire.SnapshotOffer)
        above_height = self.owner.replica.state.height
        try:
            ref = None
            if offer.proof:
                ref = verify_offer(offer, founders=self.founders, verify=verify_ed25519, network_id=self.network_id)
                if self.trusted is not None and not includes_committee(offer, self.trusted):
                    ref = None
        except DecodeError as exc:
            _logger.warning("state.snapshot_refused", peer=peer, reason=exc.message)
            raise
        if ref is None or ref.height <= above_height:
            await trio.sleep(SNAPSHOT_PAUSE_S)
            return
        # Read the buckets only now, because the store has one thread and commits wait for it.
        held = dict(await trio.to_thread.run_sync(self._read_buckets, limiter=self.limiter))
        steps = join(
            founders=self.founders,
            verify=verify_ed25519,
            network_id=self.network_id,
            above_height=above_height,
            held=held,
            offer=offer,
        )
        answer: sync_wire.Answer | None = None
        with trio.fail_after(JOIN_TIMEOUT_S) as scope:
            while True:
                try:
                    step = next(steps) if answer is None else steps.send(answer)
                except StopIteration as end:
                    snapshot: Snapshot | None = end.value
                    break
                except DecodeError as exc:
                    _logger.warning("state.snapshot_refused", peer=peer, reason=exc.message)
                    raise
                answer = await self._request(peer, step)
                scope.deadline += JOIN_STEP_S
        if snapshot is None:
            await trio.sleep(SNAPSHOT_PAUSE_S)
            return
        _logger.info("state.snapshot", peer=peer, height=snapshot.ref.height, buckets=len(snapshot.buckets))
        await self.owner.install(snapshot)

    def _read_buckets(self) -> list[tuple[int, bytes]]:
        return [(number, content) for number in range(BUCKET_COUNT) if (content := self.store.read_bucket(number))]

    async def _request(self, peer: NodeId, request: sync_wire.Request) -> sync_wire.Answer:
        is_offer = isinstance(request, sync_wire.SnapshotRequest)
        size_max_bytes = sync_wire.OFFER_SIZE_MAX_BYTES if is_offer else sync_wire.ANSWER_SIZE_MAX_BYTES
        with trio.fail_after(REQUEST_TIMEOUT_S):
            data = await self.p2p.request(peer, self.protocol, encode(request), response_size_max_bytes=size_max_bytes)
        return sync_wire.decode_response(data, sync_wire.ANSWER_OF[type(request)])

    async def serve(self, node_id: NodeId, data: bytes) -> bytes:
        """Serve one sync request.

        Raises:
          DecodeError: the request is malformed.
        """
        request = sync_wire.decode_request(data)
        if isinstance(request, sync_wire.Hello) and request.root != self.owner.replica.lanes.index.root():
            self.end_rest_nowait()
            self._sync_back(node_id)
        if not isinstance(request, sync_wire.Pull | sync_wire.PiecePull):
            return encode(respond_from_memory(self.owner.replica, request))
        # Read the replica in its own thread, and only the store in a worker thread.
        known = gather(self.owner.replica, request)
        return await trio.to_thread.run_sync(self._respond, request, known)

    def _respond(self, request: sync_wire.Pull | sync_wire.PiecePull, known: FromMemory) -> bytes:
        return encode(respond_from_store(self.store, request, known))

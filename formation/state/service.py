"""The service for the replicated state: drives the replica with the store, the peer links and the clock.

Every input is one call of `Replica.handle` in the trio thread, and its effects are carried out in order. One task owns the
store. Blocks, acks, votes and writes accumulate while a commit runs, and the next commit takes them all (group commit, with
one fsync). Client writes accumulate likewise, in arrival order, into blocks of one kind. Sending never blocks: frames
that do not fit are dropped, and sync repairs the loss.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from typing import TypeVar

import structlog
import trio

from formation.core.clock import Clock
from formation.core.crypto.keys import KeyPair
from formation.core.errors import (
    CATCHING_UP,
    STATE_REFUSALS,
    ConflictError,
    DecodeError,
    DeniedError,
    FormationError,
    HostError,
    QuorumError,
    UnavailableError,
    UsageError,
)
from formation.core.event import EVENT_BY_VERB, CheckpointWanted, Event, Topic, ValuePut
from formation.core.ids import NodeId
from formation.core.intent import SignedIntent
from formation.core.manifest import Manifest
from formation.p2p.service import Offence, P2pService
from formation.state.change_feed import EVERYTHING, Change, ChangeFilter, Cursor, Feed, Gap, Level
from formation.state.driver.broadcast import Broadcaster
from formation.state.driver.checks import WriteChecks, later_write_ms
from formation.state.driver.clocks import ClockWatch
from formation.state.driver.held_ack import HeldAck
from formation.state.driver.report import status_of
from formation.state.driver.store_writer import StoreWriter
from formation.state.driver.waiting import FeedWaiters, LevelWaiters, Timers, lane_of
from formation.state.lineage import Lineage
from formation.state.log.block import Entry, LaneId
from formation.state.log.committee import Committee
from formation.state.log.frames import FRAME_ACK, FRAME_BLOCK
from formation.state.log.op import PlainOp, event_op, intent_op
from formation.state.machine.claims import stop_after_ms
from formation.state.replica import gossip, sync_wire
from formation.state.replica.effects import (
    Certified,
    Commit,
    CommitReady,
    Diverged,
    Effect,
    Fault,
    Finalised,
    FrameReceived,
    Input,
    Notify,
    RangeReceived,
    Send,
    SendTo,
    SpineReceived,
    Stage,
    Staged,
    Stored,
    Submit,
    SyncWanted,
    Tick,
    WakeAt,
)
from formation.state.replica.pending_writes import Done, Token, Write, WriteRequest, Writes
from formation.state.replica.rate_limits import PeerLimits
from formation.state.replica.replica import REPLAY_ERRORS, empty_replica
from formation.state.replica.snapshot_join import Snapshot
from formation.state.status import StateStatus, VoterStatus
from formation.state.store.interface import DamagedStoreError, Store
from formation.state.succession import check_start
from formation.state.sync import rejoin
from formation.state.sync.barrier import Freshness, ReadBarrier
from formation.state.sync.peer_selection import voters_to_ask
from formation.state.sync.service import Syncer
from formation.state.view import View
from formation.supervision import TaskStatus, supervise

# Minimum gap between the starts of two commits. Without it, voters with a 0.2 ms fsync would acknowledge every block
# separately, and messages are the main cost. The first commit after an idle period starts at once. A commit of lazy
# records alone sends nothing, and so does not delay the next one.
COMMIT_INTERVAL_S = 0.002
# While several nodes write streams, a commit waits this long for each operation in their newest blocks, so that one ack covers
# more lanes (like PostgreSQL's `commit_delay`). That is less than the CPU time which the node needs for those operations.
GATHER_PER_OP_S = 0.00005
GATHER_S_MAX = 0.004
# Changes returned to a reader per batch. Other tasks run between batches.
CHANGE_COUNT_MAX = 256
# The clock difference to any correct voter that lease deadlines allow for. NTP stays far below it.
CLOCK_SKEW_MS = 500

T = TypeVar("T")

_logger = structlog.get_logger(__name__)

__all__ = [
    "Change",
    "ChangeFilter",
    "Cursor",
    "Gap",
    "Level",
    "StateService",
    "StateStatus",
    "Token",
    "View",
    "VoterStatus",
    "WriteRequest",
    "unconfirmed",
]


def unconfirmed(refusal: FormationError) -> QuorumError:
    """Return the retryable error that replaces the refusal of a write while this node's state may be out of date."""
    return QuorumError(
        f"{refusal.message} (this node reaches too few voters, and may lack recent changes)",
        hint="nothing was written; try again when formation status shows a quorum",
    )


class StateService:
    """One node's writes, reads and change feed. A node that is neither a voter nor admitted is read-only."""

    def __init__(
        self, *, manifest: Manifest, key: KeyPair, store: Store, p2p: P2pService, clock: Clock, rng: random.Random
    ) -> None:
        self._manifest = manifest
        self._key = key
        self._node_id = key.node_id
        self._store = store
        self._p2p = p2p
        self._clock = clock
        self._rng = rng
        self.replica = empty_replica(manifest, key)
        self._feed = Feed(self.replica.expand)
        self._disk = StoreWriter(store)
        self.is_peer_blocked: Callable[[str], bool] = lambda _: False
        """Whether a peer has reported that it cannot store anything."""
        self._checks = WriteChecks(key.node_id, clock, self._was_carried)
        self._timers = Timers(clock)
        self.clocks = ClockWatch(
            node_id=key.node_id,
            p2p=p2p,
            clock=clock,
            replica=lambda: self.replica,
            make_height=partial(self.append_event, CheckpointWanted(), "checkpoint", level=Level.FINAL),
            tick=lambda: self._timers.add(clock.now_ns()),
        )
        self._waiters = LevelWaiters(lambda: self.replica)
        self._broadcaster = Broadcaster(key, p2p, lambda: self.replica, self._take_frame)
        self._held_ack = HeldAck(p2p.send_frame)
        self.sync_protocol = sync_wire.PROTOCOL + manifest.protocol_suffix
        self.lineage = Lineage(manifest=manifest, p2p=p2p, view=lambda: self.view, status=self.status)
        self._syncer = Syncer(
            protocol=self.sync_protocol,
            owner=self,
            store=store,
            limiter=self._disk.limiter,
            p2p=p2p,
            founders=Committee(0, tuple(voter.public_key for voter in manifest.voters)),
            network_id=manifest.network_id,
            voters=lambda: voters_to_ask(self.replica.state.committee),
            followers=lambda: p2p.subscribers(self._broadcaster.topic(gossip.TOPIC_ACK)),
            rng=rng,
            trusted=manifest.hints.trusted,
        )
        self._barrier = ReadBarrier(
            protocol=self.sync_protocol,
            p2p=p2p,
            replica=lambda: self.replica,
            followers=lambda: p2p.subscribers(self._broadcaster.topic(gossip.TOPIC_ACK)),
            want_sync=self._syncer.want_nowait,
        )
        self._readers = FeedWaiters()
        self._is_ready = False
        self._commit_wanted = trio.Event()
        self._writes = Writes()
        self._fault_count = 0
        self._limits = PeerLimits()
        self._failure: HostError | None = None
        p2p.on_frame(self._on_frame)
        p2p.on_link(self._on_link)
        p2p.serve_requests(
            self.sync_protocol, self._serve_sync, request_size_max_bytes=sync_wire.REQUEST_SIZE_MAX_BYTES, is_bulk=True
        )
        p2p.on_peer(self._on_peer)
        self._broadcaster.update_subscriptions()
        self._others = self._broadcaster.follow_committee()

    @property
    def view(self) -> View:
        """Typed records, complete once `run` has started. A snapshot replaces the view, so do not keep it across an await."""
        return self.replica.view

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Recover, open this process's lane, then run until cancelled.

        Raises:
          HostError: the store cannot be opened, read or written, or its state differs from the cluster's.
          UsageError: the store belongs to another cluster.
        """
        await trio.to_thread.run_sync(self._store.open, bytes(self._manifest.network_id), limiter=self._disk.limiter)
        try:
            self._recover()
            if self.replica.abstention is None:
                check_start(self._manifest, self.replica)
            lane = self._open_lane()
            observed, certified = self.replica.counts
            height, lanes = self.replica.state.height, len(self.replica.lanes)
            _logger.info("state.recovered", observed=observed, certified=certified, lanes=lanes, height=height)
            self._is_ready = True
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._commit_loop)
                nursery.start_soon(self._timers.run, self._tick)
                nursery.start_soon(self._syncer.run)
                # Only the tasks that never change the replica are safe to restart.
                nursery.start_soon(supervise, "cluster identity check", self.lineage.run)
                nursery.start_soon(supervise, "clock comparison", self.clocks.run)
                if (
                    self._manifest.predecessor is not None
                    and self.replica.voter is not None
                    and self.replica.abstention is None
                    and not self.replica.checkpoint_proof
                ):
                    # Other nodes can join a successor only from a checkpoint, because it has no log from height 0.
                    self.append_event_nowait(CheckpointWanted(), "checkpoint")
                nursery.start_soon(self._barrier.run)
                nursery.start_soon(supervise, "held acks", self._held_ack.run)
                nursery.start_soon(supervise, "state gossip", self._broadcaster.gossip_loop)
                nursery.start_soon(supervise, "gossip subscriptions", self._broadcaster.relay_loop)
                self._commit_wanted.set()
                self._handle(Tick())
                self._syncer.want_nowait()
                _logger.debug("state.started", lane=None if lane is None else lane.hex())
                if self.replica.abstention is not None:
                    nursery.start_soon(self._rejoin)
                # The other services must not act on a state that is older than their files. But if the members have moved to a
                # successor, the operator needs the API to follow them.
                while self.replica.abstention is not None and not self.is_left_behind():  # noqa: ASYNC110 - two conditions
                    await trio.sleep(rejoin.POLL_S)
                task_status.started(None)
        finally:
            self._is_ready = False
            await self._disk.close()

    # ── writes ──────────────────────────────────────────────────────────────────────────────────────────────────

    async def append_event(self, event: Event, object_id: str, *, level: Level = Level.OBSERVED) -> Token:
        """Write an event as this node and wait for `level`. OBSERVED means that it is durable here and sent.

        Raises:
          DeniedError: this node may not write.
          UsageError: the event is too large.
          UnavailableError: too many writes are pending.
          ConflictError: the event was void (level FINAL only).
        """
        return await self.append_op(event.topic, event_op(event, object_id), level)

    def append_event_nowait(self, event: Event, object_id: str) -> None:
        """Queue an event without waiting for it, in order with other writes. Raises the same errors as `append_event`."""
        self._enqueue(event.topic, event_op(event, object_id), Level.OBSERVED, lambda _: None)

    async def append_intent(self, signed: SignedIntent, *, level: Level = Level.OBSERVED) -> Token:
        """Check an account's intent, so that its sender learns early why it would be void; then write it and wait for `level`.

        Raises:
          DeniedError: the intent is forged, expired or not authorised, or this node may not write.
          UsageError: the intent is malformed.
          NotFoundError: the VM does not exist.
          ConflictError: the account already has a VM of that name, or the intent was void (level FINAL only).
          UnavailableError: too many writes are pending.
        """
        return await self.append_op(*self.prepare_intent(signed), level)

    def prepare_intent(self, signed: SignedIntent) -> tuple[Topic, PlainOp]:
        """Check an intent as `append_intent` does, and return the arguments for `append_op`."""
        event, object_id = self._checks.check_intent(self.replica, signed)
        self._check_writable(event.verb)
        return event.topic, intent_op(signed, object_id, op_class=event.op_class)

    def has_acted(self, signed: SignedIntent) -> bool:
        """Whether the intent has already taken effect in this node's final state."""
        return self.replica.state.intents.has_acted(signed.digest)

    def overriding_ms(self, signed: SignedIntent) -> int:
        """Return the time of the write to which a value's final intent has lost; 0 if it has not, or writes no value."""
        if signed.intent.verb != ValuePut.verb:
            return 0
        return later_write_ms(self.replica.state.final_cell(ValuePut.record, signed.intent.object_id), signed)

    def _was_carried(self, digest: bytes) -> bool:
        return any(op.digest == digest for _, entry in self.newest_blocks() for op in self.replica.judged(entry))

    async def append_op(self, kind: Topic, op: PlainOp, level: Level) -> Token:
        """Write an operation that was already checked, and wait for `level`. Raises the same errors as `append_event`."""
        result: list[Token | FormationError] = []
        done = trio.Event()

        def note(outcome: Token | FormationError) -> None:
            result.append(outcome)
            done.set()

        write = self._enqueue(kind, op, level, note)
        try:
            await done.wait()
        except trio.Cancelled:
            self._writes.withdraw(write)
            raise
        if isinstance(result[0], FormationError):
            raise result[0]
        return result[0]

    def _enqueue(self, kind: Topic, op: PlainOp, level: Level, done: Done) -> Write:
        self._check_writable(op[1])
        return self._put(kind, op, level, done)

    def _put(self, kind: Topic, op: PlainOp, level: Level, done: Done) -> Write:
        write = self._writes.put(kind, op, level, done)
        self._commit_wanted.set()
        return write

    def _check_writable(self, verb: str) -> None:
        if self.replica.state.is_banned(self._key.public_key):
            # Even if the lane is still open, no voter would acknowledge new blocks.
            raise DeniedError(
                "this node's key is banned for signing conflicting messages, which happens when two machines share a key",
                hint="find the other machine that uses the key, create a new key, and replace this voter",
            )
        if self.replica.own_lane is None and self._is_ready and not self.replica.state.may_write(self._key.public_key):
            raise DeniedError(
                "this node is read-only: it is not a voter and has not been admitted",
                hint="send the request to a voter, or ask a voter's operator to run: formation voter admit",
            )
        if self.replica.own_lane is None or not self._is_ready:
            raise UnavailableError("the node is not ready yet", hint="try again in a moment")
        if (event := EVENT_BY_VERB[verb]).since:
            self.view.check_known(event)

    def submit_nowait(self, ops: Sequence[WriteRequest], level: Level, done: Done, *, is_current: bool = True) -> None:
        """Queue a client's writes. `done` is called once all have reached `level` or failed, with the first error if any.

        At level FINAL, a void operation is a ConflictError.

        Raises:
          DeniedError, NotFoundError, ConflictError: `is_current` is false, and an operation was refused because of this node's
            state. Nothing was queued, so the caller can catch up and submit again.
        """
        checked: list[tuple[Topic, PlainOp] | FormationError] = []
        for request in ops:
            try:
                kind, op = self._checks.check_request(self.replica, request)
                self._check_writable(op[1])
                checked.append((kind, op))
            except FormationError as exc:
                if not is_current and isinstance(exc, STATE_REFUSALS):
                    raise
                checked.append(exc)
        left = len(ops)
        failed: FormationError | None = None

        def note(outcome: Token | FormationError) -> None:
            nonlocal left, failed
            left -= 1
            if isinstance(outcome, FormationError):
                failed = failed or outcome
            if left == 0:
                done(failed or outcome)

        if not ops:
            done(UsageError("the request contains no operations", hint="include at least one operation"))
        for item in checked:
            if isinstance(item, FormationError):
                note(item)
                continue
            try:
                self._put(*item, level, note)
            except FormationError as exc:
                note(exc)

    async def wait_certified(self, token: Token) -> None:
        """Wait until a quorum has stored the write; the caller sets the timeout. Raises UsageError for a malformed token."""
        await self._waiters.wait(token, Level.CERTIFIED)

    async def wait_final(self, token: Token) -> None:
        """Wait until the write is final. Raises UsageError for a malformed token."""
        await self._waiters.wait(token, Level.FINAL)

    def is_certified(self, token: Token) -> bool:
        """Whether a quorum is known to have stored the write. Raises UsageError for a malformed token."""
        return self._waiters.has_reached(lane_of(token), token.seq, Level.CERTIFIED)

    @property
    def is_settled(self) -> bool:
        """Whether every write of this node's earlier processes is final here, or never will be.

        Each process has its own lane. The spine closes old lanes within seconds of its next height; until then, their writes
        may be ordered after those of this process.
        """
        own = self.replica.own_lane
        return own is not None and all(self.replica.state.is_closed(lane.id) for lane in self.replica.lanes.table.older(own))

    def lease_deadline_s(self, space: str, key: str, *, sent_ms: int, sent_s: float) -> float | None:
        """Return the trio time at which this node must start to stop using a lease; None if it is not the holder or never
        must.

        Args:
          sent_ms, sent_s: this node's wall clock and trio clock when it sent the claim or renewal that granted the lease.
        """
        lease = self.view.lease(space, key)
        if lease is None or lease.owner != self._node_id:
            return None
        after_ms = stop_after_ms(lease, sent_ms=sent_ms, skew_ms=CLOCK_SKEW_MS)
        return None if after_ms is None else sent_s + after_ms / 1000

    # ── reads ───────────────────────────────────────────────────────────────────────────────────────────────────

    async def catch_up(self, *, is_write: bool = False, is_final: bool = False) -> bool:
        """Wait until this node has every write that any node has acknowledged. Return False if that cannot be confirmed.

        The arguments are those of `ReadBarrier.wait`.

        Raises:
          UnavailableError: this node is known to be behind, and did not catch up in time.
        """
        if self._disk.is_full:
            return False
        freshness = await self._barrier.wait(is_write=is_write, is_final=is_final)
        if freshness is Freshness.BEHIND:
            raise UnavailableError(
                CATCHING_UP, hint="try again, or use another node; formation state status shows the progress"
            )
        return freshness is Freshness.CURRENT

    async def checked(self, check: Callable[[], T], *, is_write: bool = False) -> T:
        """Run a check of the state. If it refuses, catch up and run it again, because the state may have been out of date.

        Raises:
          UnavailableError: this node is behind, or the check of a write refused and no quorum confirmed the state.
        """
        try:
            return check()
        except STATE_REFUSALS:
            is_current = await self.catch_up(is_write=is_write)
        try:
            return check()
        except STATE_REFUSALS as exc:
            if is_current or not is_write:
                raise
            raise unconfirmed(exc) from exc

    async def changes(self, *, since: int | None = None, wanted: ChangeFilter = EVERYTHING) -> AsyncIterator[Change | Gap]:
        """Yield the `wanted` changes after position `since` (None: from now), then each new one, until cancelled.

        A reader that falls behind the retained window gets one `Gap` with the number of missed changes, and continues.
        """
        since = self._feed.last_position if since is None else since
        async for items, _ in self._read_batches(since, wanted, wake_for=wanted):
            for item in items:
                yield item

    def read_feed(
        self, *, since: int, wanted: ChangeFilter = EVERYTHING
    ) -> AsyncIterator[tuple[tuple[Change | Gap, ...], int]]:
        """Like `changes`, but yield batches, even empty ones, each with the position up to which the feed has been read."""
        return self._read_batches(since, wanted, wake_for=EVERYTHING)

    async def _read_batches(
        self, since: int, wanted: ChangeFilter, *, wake_for: ChangeFilter
    ) -> AsyncIterator[tuple[tuple[Change | Gap, ...], int]]:
        position = max(0, since)
        while True:
            items, read_up_to = self._feed.read(position, count_max=CHANGE_COUNT_MAX, wanted=wanted)
            if read_up_to == position:
                position = await self._readers.wait(position, wake_for)
                continue
            # Let other tasks run during a long search that finds nothing.
            await trio.lowlevel.checkpoint()
            yield items, read_up_to
            position = read_up_to

    @property
    def feed_id(self) -> str:
        """The id of this node's feed: 8 hex digits."""
        return self._store.feed_id

    def resume(self, cursor: Cursor) -> int:
        """Return a cursor's position. Raises ConflictError if it belongs to another feed or is ahead of this one."""
        hint = (
            "positions are valid only for one node and its current state directory; omit --since, or give a time: --since 10m"
        )
        if cursor.feed_id and cursor.feed_id != self.feed_id:
            raise ConflictError(
                f"position {cursor} belongs to another feed; this node's positions begin with {self.feed_id}", hint=hint
            )
        if cursor.position > self._feed.last_position:
            newest = Cursor(self.feed_id, self._feed.last_position)
            raise ConflictError(f"position {cursor} is ahead of this node's newest position, {newest}", hint=hint)
        return cursor.position

    def position_before(self, at_ms: int) -> int:
        """Return the position after which all changes from `at_ms` (Unix time) onwards follow."""
        return self._feed.position_before(at_ms)

    def status(self) -> StateStatus:
        """Return the current status, for operators and monitoring."""
        return status_of(
            self.replica,
            self._key,
            linked={peer.node_id for peer in self._p2p.peers() if peer.linked or peer.connected},
            now_ns=self._clock.now_ns(),
            behind_ms=self.clocks.behind_ms(),
            is_level=self._syncer.is_level,
            position=self._feed.last_position,
            dropped_frame_count=self._limits.dropped_count,
            is_disk_full=self._disk.is_full,
            is_peer_blocked=self.is_peer_blocked,
        )

    # ── raw data for proofs and exports ─────────────────────────────────────────────────────────────────────────

    @property
    def store_size_bytes(self) -> int:
        """The size of the store on disk."""
        return self._store.size_bytes

    def newest_blocks(self) -> Iterator[tuple[Level, Entry]]:
        """Yield the feed's blocks with the levels that they reached, newest first. Consume the iterator before any await."""
        return self._feed.newest_blocks()

    def gossip_topic_of(self, lane: bytes, seq: int) -> str:
        """Return the gossip topic that first brought a recent block about VMs; empty if it came another way."""
        return self._broadcaster.gossip_topic_of(lane, seq)

    async def read_blocks(self, lane: bytes, *, first_seq: int, last_seq: int, size_max_bytes: int) -> tuple[bytes, ...]:
        """Read a lane's consecutive COSE blocks from the journal, which starts at the checkpoint. Raises HostError
        on failure.
        """
        read = partial(self._store.read_blocks, lane, first_seq=first_seq, last_seq=last_seq, size_max_bytes=size_max_bytes)
        return await trio.to_thread.run_sync(read)

    async def read_buckets(self, numbers: Sequence[int]) -> tuple[bytes, ...]:
        """Read buckets of the stored checkpoint, which may be replaced between two calls. Raises HostError on failure."""
        return await trio.to_thread.run_sync(lambda: tuple(map(self._store.read_bucket, numbers)))

    # ── recovery ────────────────────────────────────────────────────────────────────────────────────────────────

    def _recover(self) -> None:
        replica = empty_replica(self._manifest, self._key)
        try:
            loaded = self._store.load()
            for note in loaded.notes:
                _logger.warning("state.store_repaired", what=note)
            repeat_count = replica.recover_checkpoint(loaded.meta, loaded.buckets)
            feed = Feed(replica.expand)
            feed.begin(replica.next_position - 1)
            for index, record in enumerate(loaded.records):
                rows = replica.recover(record, is_repeat=index < repeat_count)
                if rows:
                    feed.publish(rows)
        except REPLAY_ERRORS as exc:
            raise DamagedStoreError(f"cannot load the state store: {exc}") from exc
        replica.finish_recovery()
        self.replica, self._feed = replica, feed
        self._others = self._broadcaster.follow_committee()

    async def _rejoin(self) -> None:
        while True:
            await rejoin.rejoin(self, self._syncer, self._p2p, write_block=self._write_first_block)
            # The members' responses are dropped while a snapshot is installed or the disk is full.
            if self._is_ready and not self._disk.is_full:
                break
            await trio.sleep(rejoin.POLL_S)
        self.replica.end_abstention()
        self._renew_lane()
        self._handle(Tick())
        _logger.warning("state.repair_finished", height=self.replica.state.height)

    def _write_first_block(self) -> None:
        self._renew_lane()
        if self._is_ready and self.replica.own_lane is not None and not self.replica.own_head_seq:
            self.append_event_nowait(CheckpointWanted(), "checkpoint")

    def _renew_lane(self) -> None:
        """The members may have returned a lane of this node that is dated after its present one."""
        own = self.replica.own_lane
        if own is not None and self.replica.lanes.is_superseded(own):
            self._writes.fail_all(UnavailableError("the write was interrupted by a repair", hint="try again"))
            self._open_lane()

    def is_left_behind(self) -> bool:
        """Whether a peer is in a cluster that has replaced this one."""
        return any(self._manifest.network_id in other.ancestors for other in self.lineage.foreign.values())

    def _open_lane(self) -> LaneId | None:
        return self.replica.open_lane(self._clock.now_ns(), self._rng.getrandbits(16))

    async def fetch_from(self, node_id: NodeId) -> None:
        """Fetch all that one peer has, even if it is not a voter. Raises as `Syncer.catch_up`."""
        await self._syncer.catch_up(node_id)

    async def install(self, snapshot: Snapshot) -> None:
        """Restart the replica from a snapshot, keeping this node's acks and votes."""
        self._is_ready = False
        try:
            async with self._disk.limiter:
                pass
            meta, records = self.replica.install_plan(snapshot)
            # Queued commits belong to the replica that is being replaced.
            self._disk.commits.clear()
            self._disk.staging = None
            buckets = dict(snapshot.buckets)
            await self._disk.write(partial(self._store.checkpoint, meta, buckets, records))
            self._writes.fail_all(
                UnavailableError("the write was interrupted because the node installed a snapshot", hint="try again")
            )
            self._recover()
            self._open_lane()
        finally:
            self._is_ready = True
        self._readers.wake_all()
        self._handle(Tick())
        self._commit_wanted.set()

    # ── the replica and its effects ─────────────────────────────────────────────────────────────────────────────

    def take(self, event: RangeReceived | SpineReceived) -> None:
        """Pass a sync response to the replica."""
        if self._is_ready and not self._disk.is_full:
            self._handle(event)

    def _handle(self, event: Input) -> None:
        for effect in self.replica.handle(event, self._clock.now_ns()):
            self._carry_out(effect)
        if not self._commit_wanted.is_set() and self.replica.needs_commit:
            self._commit_wanted.set()

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send():
                self._send(effect)
            case SendTo(node_id, frames):
                for frame in frames:
                    self._p2p.send_frame(node_id, frame)
            case Commit():
                self._disk.commits.append(effect)
                self._timers.set_commit_deadline(None)
            case Stage(height, buckets):
                self._disk.begin_staging(height, buckets)
            case Notify(rows):
                self._feed.publish(rows)
                self._readers.note_published(rows, last_position=self._feed.last_position)
            case Certified(lanes):
                self._note_certified(lanes)
            case Finalised():
                self._note_final(effect)
            case WakeAt(at_ns, is_for_commit):
                if is_for_commit:
                    self._timers.set_commit_deadline(at_ns)
                else:
                    self._timers.add(at_ns)
            case SyncWanted(block):
                self._held_ack.release()
                if block is None:
                    self._syncer.want_nowait()
                else:
                    self._syncer.want_block_nowait(*block)
            case Diverged(height):
                self._failure = HostError(
                    f"the local state at height {height} differs from the cluster's: the store is corrupt, or "
                    "this node runs an older version than the voters",
                    hint=(
                        "compare versions with formation node list elsewhere, and upgrade; or see docs/reference/operations.md"
                    ),
                )
                self._commit_wanted.set()
            case Fault(node_id, reason):
                self._fault_count += 1
                self._p2p.report(node_id, Offence.REJECTED)
                # Log only the 1st, 2nd, 4th, 8th … fault, so that a hostile peer cannot fill the disk.
                if self._fault_count & (self._fault_count - 1) == 0:
                    _logger.warning("state.peer_fault", peer=node_id, reason=reason, count=self._fault_count)

    def _send(self, send: Send) -> None:
        recipients, awaited_by = self._broadcaster.recipients(send.kind, self._others), send.awaited_by
        if send.series is not None and awaited_by is not None:
            self._held_ack.hold(send.frame, send.series, [node_id for node_id in recipients if node_id not in awaited_by])
            recipients = tuple(node_id for node_id in recipients if node_id in awaited_by)
        elif not send.frame.startswith(FRAME_BLOCK):
            self._held_ack.release()
        for node_id in recipients:
            self._p2p.send_frame(node_id, send.frame, is_lazy=awaited_by is not None and node_id not in awaited_by)
        self._broadcaster.publish(send.kind, send.frame)

    def _note_certified(self, lanes: tuple[LaneId, ...]) -> None:
        own = self.replica.own_lane
        if own in lanes:
            self._writes.release(Level.CERTIFIED, self.replica.certified_seq(own), own)
            if self._writes.are_waiting:
                # The certificate freed space in this node's window.
                self._commit_wanted.set()
        self._waiters.release()
        self._barrier.note_progress()

    def _note_final(self, effect: Finalised) -> None:
        for seq, voids in effect.own:
            self._writes.release_final(seq, voids, self.replica.own_lane)
        self._waiters.release()
        self._barrier.note_progress()
        self._others = self._broadcaster.follow_committee()
        if self._is_ready and self.replica.own_lane is None:
            # This node was admitted or dismissed, or its lane was closed because its key was used elsewhere. Pending writes are
            # lost, and must not be matched with the next lane's sequence numbers.
            self._writes.fail_all(
                UnavailableError("the cluster closed this node's lane before it accepted the write", hint="try again")
            )
            if self.replica.state.may_write(self._key.public_key):
                self._open_lane()

    async def _commit_loop(self) -> None:
        """Write to the store, as the only task that does. Each commit takes what accumulated during the previous one."""
        began_at = 0.0
        is_tidy = False
        while True:
            if not self._is_ready or (self._disk.staging is None and is_tidy):
                await self._commit_wanted.wait()
            elif trio.current_time() < self._disk.upkeep_at_s:
                with trio.move_on_at(self._disk.upkeep_at_s):
                    await self._commit_wanted.wait()
            early_s = max(began_at + COMMIT_INTERVAL_S - trio.current_time(), self._gather_s())
            if early_s > 0:
                await trio.sleep(early_s)
            if self._is_ready and self._failure is None:
                self._submit_writes()
            # This commit takes the new blocks, so they need no further turn of the loop.
            self._commit_wanted = trio.Event()
            if self._failure is not None:
                raise self._failure
            if not self._is_ready:
                continue
            if self.replica.needs_commit:
                if self.replica.journal.is_urgent or self.replica.lanes.has_acks_to_sign:
                    began_at = trio.current_time()
                self._handle(CommitReady())
            while self._disk.commits:
                commit = self._disk.commits.popleft()
                replica = self.replica
                await self._disk.write(partial(self._disk.commit, commit))
                if self.replica is not replica:
                    break
                self._handle(Stored(commit.number))
                self._writes.release(Level.OBSERVED, self.replica.durable_own_seq, self.replica.own_lane)
                is_tidy = is_tidy and commit.checkpoint is None
            if self._disk.staging is not None:
                if (height := await self._disk.stage_some()) is not None:
                    self._handle(Staged(height))
            elif not is_tidy:
                is_tidy = await self._disk.tidy_some()

    def _gather_s(self) -> float:
        streams = self.replica.lanes.table.streams()
        if len(streams) < 2:
            return 0.0
        return min(GATHER_PER_OP_S * sum(len(lane.newest.block.ops) for lane in streams), GATHER_S_MAX)

    def _submit_writes(self) -> None:
        """Turn queued writes into blocks, in order, while the window has space."""
        while self.replica.has_room and (taken := self._writes.take_block(self.replica.own_head_seq + 1)):
            self._handle(Submit(taken[0].kind, tuple(write.op for write in taken)))

    def _tick(self) -> None:
        if self._is_ready:
            self._handle(Tick())

    # ── network ─────────────────────────────────────────────────────────────────────────────────────────────────

    async def _on_frame(self, node_id: NodeId, frame: bytes) -> None:
        self._take_frame(node_id, frame)

    def _take_frame(self, node_id: NodeId, frame: bytes) -> None:
        # Frames that cannot be stored would accumulate in memory without limit. Sync fetches them later.
        if not self._is_ready or self._disk.is_full or self._syncer.needs_trusted_snapshot:
            self._syncer.end_rest_nowait()
            return
        now_ns = self._clock.now_ns()
        if self._limits.admits(node_id, size_bytes=len(frame), now_ns=now_ns):
            if not frame.startswith((FRAME_BLOCK, FRAME_ACK)):
                # The voters need the certificates of a proposal's cut.
                self._held_ack.release()
            self._handle(FrameReceived(node_id, frame))
            return
        self._syncer.end_rest_nowait()
        if self._limits.is_news(node_id, now_ns=now_ns):
            self._p2p.report(node_id, Offence.FLOOD)

    def _on_link(self, node_id: NodeId, is_up: bool) -> None:
        self._syncer.end_rest_nowait()
        if is_up:
            self._syncer.want_nowait(node_id)

    def _on_peer(self, node_id: NodeId, is_up: bool) -> None:
        # Voters sync when the direct link comes up.
        if is_up and self.replica.voter is None:
            self._syncer.want_nowait(node_id)

    async def _serve_sync(self, node_id: NodeId, data: bytes) -> bytes:
        if not self._is_ready:
            raise UnavailableError("the node is not ready yet", hint="try again in a moment")
        # The peer may be in a read barrier.
        self._held_ack.release()
        try:
            return await self._syncer.serve(node_id, data)
        except DecodeError:
            self._p2p.report(node_id, Offence.MALFORMED)
            raise

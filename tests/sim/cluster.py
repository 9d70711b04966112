"""Deterministic simulation of a cluster in one thread: replicas, disks, network, clocks and faults.

The scenario and the seed determine a run. Each node drives its `Replica` as the state service does: the same recovery, one
commit at a time, one timer, and sync rounds that encode and decode their messages. Signatures are keyed hashes. The plan's
faults occur until GST (global stabilisation time). After GST, correct nodes are up, clocks are right and messages arrive, and
all replicas must finalise and converge within a bounded time.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from formation.core.clock import NS_PER_MS
from formation.core.codec import encode, sha256
from formation.core.errors import DecodeError, HostError
from formation.core.event.state import Seat
from formation.core.ids import NodeId, node_id_of
from formation.state.checkpoint import schedule as checkpoint_schedule
from formation.state.consensus import votes as spine_book
from formation.state.log.block import LaneId
from formation.state.log.committee import Committee
from formation.state.log.op import PlainOp
from formation.state.machine.cluster.size_gate import SizeGate
from formation.state.replica import gossip, lane_table, sync_wire
from formation.state.replica import proposals as oracle_module
from formation.state.replica.effects import (
    Certified,
    Commit,
    CommitReady,
    Diverged,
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
from formation.state.replica.journal import JournalKind
from formation.state.replica.rate_limits import PeerLimits
from formation.state.replica.replica import Replica, ReplicaConfig
from formation.state.replica.snapshot_join import Snapshot, join
from formation.state.store.interface import Record
from formation.state.sync.catchup import Outcome, Push, Round, gather, respond_from_memory, respond_from_store, sync_round
from formation.state.sync.peer_selection import candidates, voters_to_ask
from formation.testing.store import MemoryDisk, MemoryStore
from tests.sim.byzantine import ByzantineVoter
from tests.sim.checkers import Checkers, InvariantError, Tap, breach, claims_of, replica_root
from tests.sim.faults import SCENARIOS, Counts, Plan
from tests.sim.workload import NETWORK_ID, Workload, fake_sign, fake_verify, public_key

START_NS = 1_800_000_000_000 * NS_PER_MS
SYNC_INTERVAL_MS = 1000.0
SYNC_PAUSE_MS = 50.0
# How often I8 is checked during an overload.
LIMITS_INTERVAL_MS = 25
GOSSIP_INTERVAL_MS = gossip.INTERVAL_S * 1000
ANSWER_TIMEOUT_MS = 400.0
PARTITION_MS_MAX = 4000.0
# Sync rounds in which the peer lacked the missing data, after which the node requests a snapshot.
STUCK_COUNT_MAX = 3
# Buckets per staging step. Small, so that many other events interleave.
STAGE_COUNT = 3
# A run with more events than this is in a livelock.
EVENT_COUNT_MAX = 400_000


class SimulationError(AssertionError):
    """A run violated an invariant. The message contains the replay command."""

    def __init__(self, message: str, *, invariant: str) -> None:
        super().__init__(message)
        self.invariant = invariant
        """The invariant's name, or empty if a replica raised."""


@dataclass(eq=False)
class Node:
    """One simulated host."""

    name: str
    key: bytes
    node_id: NodeId
    disk: MemoryDisk
    cluster: Cluster
    is_correct: bool = True
    store: MemoryStore = field(init=False)
    replica: Replica = field(init=False)
    tap: Tap | None = None
    liar: ByzantineVoter | None = None
    twin_side: str = ""
    incarnation_bits: int | None = None
    skew_ns: int = 0
    is_up: bool = False
    is_lost: bool = False
    """Whether the host is gone for good."""
    is_paused: bool = False
    life: int = 0
    held: list[Callable[[], None]] = field(default_factory=list)
    """Events that arrived while the node was paused."""
    outbox: gossip.Outbox = field(default_factory=gossip.Outbox)
    is_gossip_due: bool = False
    limits: PeerLimits = field(default_factory=PeerLimits)
    is_slow: bool = False
    """Whether each commit takes the plan's `slow_disk_ms`."""
    refused_count: int = 0
    """Writes rejected because of back-pressure."""
    commit: Commit | None = None
    stage: Stage | None = None
    """The newest staging request."""
    position: int = 0
    wake_at_ns: int | None = None
    sync_due_ns: int = 0
    round: Round | None = None
    round_count: int = 0
    stuck_count: int = 0
    written: set[bytes] = field(default_factory=set)
    """Bodies of all records that were ever durable on this disk."""
    written_blocks: set[bytes] = field(default_factory=set)
    """Hashes of the blocks among those records."""
    own_final: list[tuple[int, tuple[str, ...]]] = field(default_factory=list)
    sent_leases: dict[int, tuple[int, int, tuple[str, ...]]] = field(default_factory=dict)
    """Block number → (wall clock ms, virtual ns, VMs) when a claim or renewal was sent."""

    def committee_index(self, epoch: int) -> int | None:
        """Return this node's index in the epoch's committee, if any."""
        committee = self.cluster.committees.get(epoch)
        return None if committee is None else committee.index_of.get(self.key)

    def is_block_safe(self, lane: bytes, seq: int, hash_: bytes) -> bool:
        """Return whether a block is on this disk, as a record or within a stored checkpoint."""
        if hash_ in self.written_blocks:
            return True
        known = self.replica.lanes.get(LaneId(lane))
        return bool(self.disk.meta) and (known is None or known.final_seq >= seq)

    @property
    def now_ns(self) -> int:
        """The time on this node's skewed clock."""
        return self.cluster.now_ns + self.skew_ns


class Cluster:
    """The nodes of one run, their network, and the event queue."""

    def __init__(self, seed: int, plan: Plan) -> None:
        self.rng = random.Random(seed)
        self.plan = plan
        self.now_ns = START_NS
        self.is_stable = False
        self.counts = Counts()
        self.event_count = 0
        self._queue: list[tuple[int, int, Callable[[], None]]] = []
        self._order = 0
        self.cuts: dict[tuple[str, str], int] = {}
        """(from, to) → number of partitions that block this direction."""
        self.eclipsed: Node | None = None
        self.eclipse_peers: set[str] = set()
        """Names of the only nodes that can reach the eclipsed node."""
        keys = [public_key(f"node{i}") for i in range(plan.voter_count + plan.observer_count)]
        self.seats = tuple(Seat(f"n{i}", key, ("/ip4/127.0.0.1/tcp/1",)) for i, key in enumerate(keys[: plan.voter_count]))
        founders = Committee(0, tuple(keys[: plan.voter_count]))
        self.committees: dict[int, Committee] = {0: founders}
        self._disturbed_epochs: set[int] = set()
        self.workload = Workload(self)
        self.checkers = Checkers(self)
        self.nodes: list[Node] = []
        self._all_keys = keys
        liars = dict(zip(reversed(range(plan.voter_count)), plan.behaviours, strict=False))
        liars[plan.voter_count] = plan.newcomer_behaviours
        for index, key in enumerate(keys):
            behaviours = liars.get(index, ())
            for side in ("a", "b") if "twins" in behaviours else ("",):
                node = Node(f"{index}{side}", key, node_id_of(key), MemoryDisk(), self)
                node.is_correct = not behaviours
                node.twin_side = side
                node.incarnation_bits = 7 if side else None
                node.skew_ns = self.rng.randint(-plan.skew_ms, plan.skew_ms) * NS_PER_MS if plan.skew_ms else 0
                if behaviours and not side:
                    node.liar = ByzantineVoter(self, node, behaviours)
                self.nodes.append(node)
        self._sides = {node.name: self.rng.choice("ab") for node in self.nodes}
        # At most n - q voters may be absent or Byzantine. Any number of followers may start late.
        late_count = max(0, min(plan.late_node_count, founders.offline_count_max - len(plan.behaviours)))
        late = {str(i) for i in self.rng.sample(range(plan.voter_count - len(plan.behaviours)), late_count)}
        if plan.late_node_count:
            late |= {str(plan.voter_count + i) for i in range(plan.observer_count)}
        for node in self.nodes:
            if node.name not in late:
                self.boot(node)
        self._install()

    # ── time ──

    @property
    def now_ms(self) -> float:
        """Virtual time since the start of the run."""
        return (self.now_ns - START_NS) / NS_PER_MS

    def after(self, delay_ms: float, action: Callable[[], None]) -> None:
        """Schedule an action after a delay."""
        self._order += 1
        heapq.heappush(self._queue, (self.now_ns + int(delay_ms * NS_PER_MS), self._order, action))

    def at(self, at_ms: float, action: Callable[[], None]) -> None:
        """Schedule an action at a time since the start of the run."""
        self.after(max(0.0, at_ms - self.now_ms), action)

    def run_until(self, at_ms: float) -> None:
        """Run the events that are due up to `at_ms`."""
        end_ns = START_NS + int(at_ms * NS_PER_MS)
        queue = self._queue
        while queue and queue[0][0] <= end_ns:
            self.now_ns, _, action = heapq.heappop(queue)
            action()
            self.event_count += 1
            if self.event_count > EVENT_COUNT_MAX:
                breach("I7", "too many events")
        self.now_ns = max(self.now_ns, end_ns)

    # ── nodes ──

    def founders(self) -> list[Node]:
        """Return the voters of the first epoch."""
        return self.nodes[: self.plan.voter_count]

    def correct(self) -> list[Node]:
        """Return the nodes that are neither Byzantine nor lost."""
        return [node for node in self.nodes if node.is_correct and not node.is_lost]

    def voters(self) -> list[Node]:
        """Return the nodes of the newest committee."""
        newest = self.committees[max(self.committees)]
        return [node for node in self.nodes if node.key in newest.index_of]

    def boot(self, node: Node) -> None:
        """Start a node by recovering it from its store, as the service does."""
        node.store = MemoryStore(node.disk)
        node.store.open(NETWORK_ID)
        node.replica, node.position = self.recover(node, node.store, node)
        node.is_up, node.is_paused = True, False
        node.life += 1
        node.commit, node.round, node.wake_at_ns, node.held = None, None, None, []
        node.stuck_count = node.sync_due_ns = 0
        node.sent_leases.clear()
        node.outbox, node.is_gossip_due, node.limits = gossip.Outbox(), False, PeerLimits()
        records = list(node.disk.journal)
        self._note_written(node, records)
        if node.is_correct:
            self.checkers.on_boot(node, records)
        self._open_lane(node)
        self._want_sync(node, self.rng.uniform(0, SYNC_PAUSE_MS))
        self.handle(node, Tick())

    def recover(self, node: Node, store: MemoryStore, tapped: Node | None) -> tuple[Replica, int]:
        """Recover a replica from a store. Return it and its next feed position."""
        config = ReplicaConfig(network_id=NETWORK_ID, founders=self.seats, public_key=node.key)
        replica = Replica(config, sign=fake_sign(node.key), verify=fake_verify)
        loaded = store.load()
        base_count = replica.recover_checkpoint(loaded.meta, loaded.buckets)
        if tapped is not None and tapped.is_correct:
            tapped.tap = Tap(self.checkers, tapped, replica)
        position = replica.next_position
        for index, record in enumerate(loaded.records):
            for row in replica.recover(record, is_repeat=index < base_count):
                if row.position != position:
                    breach("I10", f"recovery gives position {row.position} for {position}")
                position += row.count
                replica.expand(row)
        replica.finish_recovery()
        if tapped is not None and tapped.tap is not None:
            tapped.tap.finish()
        return replica, position

    def _open_lane(self, node: Node) -> None:
        if node.incarnation_bits is not None:
            # Twins method: two hosts share one key and one incarnation.
            bits, node.incarnation_bits = node.incarnation_bits, None
            node.replica.open_lane(START_NS, bits)
        else:
            node.replica.open_lane(node.now_ns, self.rng.getrandbits(16))

    def handle(self, node: Node, event: Input) -> None:
        """Give a node an input and perform the resulting effects."""
        if not node.is_up:
            return
        if node.is_paused:
            node.held.append(partial(self.handle, node, event))
            return
        life = node.life
        effects = node.replica.handle(event, node.now_ns)
        if node.tap is not None:
            node.tap.finish()
        for effect in effects:
            if node.life != life or not node.is_up:
                return
            match effect:
                case Send(frame, kind):
                    self.send(node, None, frame, kind)
                case SendTo(node_id, frames):
                    for frame in frames:
                        self.send(node, node_id, frame)
                case WakeAt(at_ns):
                    self._wake_at(node, at_ns)
                case Stage():
                    node.stage = effect
                    self.after(0.0, partial(self._stage, node, node.life, effect, deque(effect.buckets)))
                case Commit():
                    self._begin_commit(node, effect)
                case Certified(lanes):
                    if node.is_correct:
                        self.checkers.on_certified(node, lanes)
                case Notify(rows):
                    self._on_notify(node, rows)
                case Finalised(_, own):
                    node.own_final.extend(own)
                    if node.is_correct:
                        self.checkers.on_final(node)
                    if node.replica.own_lane is None:
                        self._open_lane(node)
                case SyncWanted():
                    self._want_sync(node, SYNC_PAUSE_MS)
                case Fault(node_id, reason):
                    self._on_fault(node, node_id, reason)
                case Diverged(height):
                    self.counts.add("diverged")
                    if node.is_correct:
                        breach("I3", f"{node.name} holds another state at height {height} than a quorum")
        if self._is_alive(node, life) and node.commit is None and node.replica.needs_commit:
            self.handle(node, CommitReady())

    def _is_alive(self, node: Node, life: int) -> bool:
        return node.is_up and node.life == life

    def _on_fault(self, node: Node, node_id: str, reason: str) -> None:
        self.counts.add("faults")
        if node.is_correct and all(other.is_correct for other in self.nodes if other.node_id == node_id):
            breach("I11", f"{node.name} blames a correct node: {reason}")

    def _on_notify(self, node: Node, rows: tuple[object, ...]) -> None:
        for row in rows:
            position, count = row.position, row.count  # type: ignore[attr-defined] # feed rows
            if position != node.position:
                breach("I9", f"{node.name} publishes position {position}, expected {node.position}")
            node.position = position + count
            changes = node.replica.expand(row)  # type: ignore[arg-type]
            if len(changes) != count:
                breach("I9", "a row's count differs from its number of changes")
            entry = row.entry  # type: ignore[attr-defined]
            if entry is None or not node.is_correct:
                continue
            if not node.is_block_safe(entry.block.lane, entry.block.seq, entry.hash):
                breach("I9", f"{node.name} publishes a block that is not on its disk")

    def _wake_at(self, node: Node, at_ns: int) -> None:
        # Like the service, keep only the earliest deadline.
        if node.wake_at_ns is not None and node.wake_at_ns <= at_ns:
            return
        node.wake_at_ns = at_ns
        self.after(max(0.0, (at_ns - node.now_ns) / NS_PER_MS) + 0.01, partial(self._wake, node, node.life, at_ns))

    def _wake(self, node: Node, life: int, at_ns: int) -> None:
        if node.life == life and node.wake_at_ns == at_ns:
            node.wake_at_ns = None
            self.handle(node, Tick())

    def submit(self, node: Node, kind_and_op: tuple[str, PlainOp] | None = None, mix: str = "") -> None:
        """Submit a write to this node, if it currently accepts writes."""
        if not node.is_up or node.is_paused or node.replica.own_lane is None:
            return
        if not node.replica.has_room:
            node.refused_count += 1
            self.counts.add("refused")
            return
        kind, op = kind_and_op or self.workload.make(node, mix or self.plan.mix)
        if node.is_correct:
            self._note_lease(node, op)
        self.counts.add("submitted")
        self.handle(node, Submit(kind, (op,)))  # type: ignore[arg-type] # a Topic

    def _note_lease(self, node: Node, op: PlainOp) -> None:
        verb, target = op[1], op[2]
        vms: tuple[str, ...] = ()
        if verb == "vm.claimed":
            vms = (target,)
        elif target.startswith("placement/"):
            vm_id = target.removeprefix("placement/")
            if verb in ("claim.released", "claim.transferred"):
                self.checkers.stop(node, vm_id)
                # An earlier claim or renewal must not start the VM again.
                node.sent_leases = {seq: sent for seq, sent in node.sent_leases.items() if vm_id not in sent[2]}
                return
            if verb == "claim.renewed":
                vms = (vm_id,) if vm_id else tuple(self.workload.vms)
        if vms:
            seq = node.replica.own_head_seq + 1
            node.sent_leases[seq] = (node.now_ns // NS_PER_MS, self.now_ns, vms)

    # ── disks ──

    def _stage(self, node: Node, life: int, stage: Stage, left: deque[int]) -> None:
        """Stage a few buckets and schedule the rest, so that commits and crashes interleave."""
        if node.life != life or not node.is_up or node.stage is not stage:
            return
        piece = {number: stage.buckets[number] for number in (left.popleft() for _ in range(min(len(left), STAGE_COUNT)))}
        try:
            node.store.stage(stage.height, piece)
        except HostError:
            self.crash(node)
            return
        if left:
            self.after(self.rng.uniform(0.1, 5.0), partial(self._stage, node, life, stage, left))
        else:
            self.handle(node, Staged(stage.height))

    def _begin_commit(self, node: Node, commit: Commit) -> None:
        if node.commit is not None:
            breach("I9", "two commits at once")
        node.commit = commit
        try:
            if commit.checkpoint is None:
                node.store.begin(commit.records)
            else:
                checkpoint = commit.checkpoint
                node.store.begin_checkpoint(checkpoint.meta, {}, commit.records, staged=checkpoint.height)
                self.counts.add("stored checkpoints")
        except HostError:
            self.crash(node)
            return
        delay_ms = self.rng.uniform(0.1, 1.0 if self.is_stable else self.plan.disk_ms_max)
        if node.is_slow and not self.is_stable:
            delay_ms = self.plan.slow_disk_ms
        self.after(delay_ms, partial(self._sync_disk, node, node.life))
        if node.is_correct and not self.is_stable and self.rng.random() < self.plan.crash_at_commit:
            # Crash before the sync, after it, or between the sync and its notification.
            moment = self.rng.choice((0.5, 1.0, 1.001, 2.0))
            self.after(delay_ms * moment, partial(self._crash_life, node, node.life))

    def _sync_disk(self, node: Node, life: int) -> None:
        if node.life != life or node.commit is None:
            return
        commit, node.commit = node.commit, None
        node.store.sync()
        self._note_written(node, commit.records)
        self.after(0.0, partial(self._stored, node, life, commit.number))

    def _stored(self, node: Node, life: int, number: int) -> None:
        if node.life == life:
            self.handle(node, Stored(number))

    def _note_written(self, node: Node, records: list[Record] | tuple[Record, ...]) -> None:
        node.written.update(record.body for record in records)
        node.written_blocks.update(sha256(record.body) for record in records if record.kind == JournalKind.BLOCK)

    def _crash_life(self, node: Node, life: int) -> None:
        if node.life == life:
            self.crash(node)

    def crash(self, node: Node, *, down_ms: float | None = None) -> None:
        """Cut the node's power and schedule its restart."""
        if not node.is_up:
            return
        self.counts.add("crashes")
        node.disk.crash(self.rng)
        node.is_up = False
        node.life += 1
        self.checkers.stop_all(node)
        self.after(self.rng.uniform(5, 400) if down_ms is None else down_ms, partial(self._restart, node, node.life))

    def _restart(self, node: Node, life: int) -> None:
        if node.life == life and not node.is_up and not node.is_lost:
            self.boot(node)

    # ── network ──

    def is_cut(self, sender: Node, receiver: Node) -> bool:
        """Return whether this direction is blocked."""
        for victim, other in ((sender, receiver), (receiver, sender)):
            if victim is self.eclipsed and other.name not in self.eclipse_peers:
                return True
        if self.cuts.get((sender.name, receiver.name)):
            return True
        if not self.is_stable:
            for twin, peer in ((sender, receiver), (receiver, sender)):
                if twin.twin_side and self._sides[peer.name] != twin.twin_side:
                    return True
        return False

    def send(self, node: Node, to: NodeId | None, frame: bytes, kind: str = "") -> None:
        """Send a frame to one node, or to all if `to` is None."""
        if node.liar is not None:
            node.liar.send(to, frame, kind)
            return
        self.checkers.on_send(node, frame)
        self.spread(node, to, frame, kind)

    def spread(self, node: Node, to: NodeId | None, frame: bytes, kind: str = "") -> None:
        """Transmit a frame to one node, or to all linked nodes and by gossip to followers."""
        linked = gossip.linked_nodes(node.replica.state, node.key) if to is None else {to}
        for other in self.nodes:
            if other.key != node.key and other.node_id in linked:
                self.transmit(node, other, frame)
        if to is None:
            node.outbox.put(kind, frame)
            self._want_gossip(node)

    # ── gossip ──

    def _want_gossip(self, node: Node) -> None:
        if not node.is_gossip_due:
            node.is_gossip_due = True
            self.after(GOSSIP_INTERVAL_MS, partial(self._publish, node, node.life))

    def _publish(self, node: Node, life: int) -> None:
        if not self._is_alive(node, life):
            return
        node.is_gossip_due = False
        messages = node.outbox.take_messages()
        founders = self.committees[0].index_of
        has_followers = any(o.is_up and o.key not in founders and not self.is_cut(node, o) for o in self.nodes if o is not node)
        if has_followers and node.node_id in self._known_voters(node):
            for topic, message in messages:
                self.publish(node.node_id, node, topic, message)

    def _known_voters(self, node: Node) -> tuple[NodeId, ...]:
        return node.replica.state.committee.committee.node_ids

    def publish(self, author: NodeId, by: Node, topic: str, message: bytes) -> None:
        """Publish an authenticated gossip message, which may be lost, delayed or duplicated per receiver."""
        if topic not in gossip.TOPICS:
            breach("I9", f"{by.name} publishes to unknown topic {topic}")
        plan, rng = self.plan, self.rng
        founders = self.committees[0].index_of
        for other in self.nodes:
            # Only nodes that are not founders subscribe.
            if other.key == by.key or other.key in founders:
                continue
            self.counts.add("gossip")
            if rng.random() < plan.gossip_loss:
                continue
            copies = 1 + (rng.random() < 0.2) + (rng.random() < 0.05)
            for number in range(copies):
                late_ms = rng.uniform(0, 2000) if number == 2 else 0.0
                self.after(rng.uniform(1, 150) + late_ms, partial(self._deliver_gossip, author, by, other, message))

    def _deliver_gossip(self, author: NodeId, by: Node, receiver: Node, message: bytes) -> None:
        if receiver.is_up and not self.is_cut(by, receiver):
            for frame in self.gossip_frames(author, receiver, message):
                if receiver.limits.admits(author, size_bytes=len(frame), now_ns=receiver.now_ns):
                    self.handle(receiver, FrameReceived(author, frame))

    def gossip_frames(self, author: NodeId, receiver: Node, message: bytes) -> tuple[bytes, ...]:
        """Return the frames that the receiver accepts from a gossip message."""
        try:
            frames = gossip.take_message(author, message, voters=self._known_voters(receiver)) or ()
        except DecodeError as exc:
            self._on_fault(receiver, author, exc.message)
            return ()
        if frames:
            self.counts.add("gossip taken")
            if not any(author in committee.node_ids for committee in self.committees.values()):
                breach("I11", f"{receiver.name} accepts gossip from a non-voter")
        return frames

    def transmit(self, sender: Node, receiver: Node, frame: bytes) -> None:
        """Transmit one frame, which may be lost, delayed or duplicated."""
        rng, plan = self.rng, self.plan
        if self.is_stable:
            self.after(rng.uniform(0.5, 10.0), partial(self._deliver, sender, receiver, frame))
            return
        if plan.loss and rng.random() < plan.loss:
            return
        self.after(self._delay_ms(), partial(self._deliver, sender, receiver, frame))
        if plan.duplicate and rng.random() < plan.duplicate:
            self.after(self._delay_ms(), partial(self._deliver, sender, receiver, frame))
        if plan.replay and rng.random() < plan.replay:
            self.after(rng.uniform(0, 2000), partial(self._deliver, sender, receiver, frame))

    def _delay_ms(self) -> float:
        if self.is_stable:
            return self.rng.uniform(0.5, 10.0)
        delay_ms = self.rng.uniform(0.1, self.plan.delay_ms_max)
        return delay_ms * 10 if self.rng.random() < self.plan.slow_share else delay_ms

    def _deliver(self, sender: Node, receiver: Node, frame: bytes) -> None:
        if not receiver.is_up or self.is_cut(sender, receiver):
            return
        if not receiver.limits.admits(sender.node_id, size_bytes=len(frame), now_ns=receiver.now_ns):
            self.counts.add("above its rate")
            return
        if receiver.liar is not None:
            receiver.liar.on_frame(sender, frame)
        self.handle(receiver, FrameReceived(sender.node_id, frame))

    def inject(self, sender: Node, receiver: Node, frame: bytes) -> None:
        """Check I11: deliver a frame to an otherwise idle node and verify that it has no effect."""
        replica = receiver.replica

        def moved() -> tuple[object, ...]:
            return replica.counts, replica.state.height, replica.spine.view, replica.needs_commit, len(replica.lanes)

        before = moved()
        effects = replica.handle(FrameReceived(sender.node_id, frame), receiver.now_ns)
        told = [effect for effect in effects if not isinstance(effect, Fault | SyncWanted | WakeAt)]
        if moved() != before or told:
            breach("I11", f"foreign bytes had an effect on {receiver.name}: {[type(effect).__name__ for effect in told]}")
        self.counts.add("foreign")

    def inject_gossip(self, author: NodeId, by: Node, receiver: Node, message: bytes) -> None:
        """Check I11 for every frame of a gossip message."""
        if receiver.is_paused or self.is_cut(by, receiver):
            return
        self.handle(receiver, Tick())
        for frame in self.gossip_frames(author, receiver, message):
            self.inject(by, receiver, frame)

    # ── sync ──

    def _want_sync(self, node: Node, delay_ms: float) -> None:
        due_ns = self.now_ns + int(delay_ms * NS_PER_MS)
        if node.sync_due_ns <= self.now_ns or due_ns < node.sync_due_ns:
            node.sync_due_ns = due_ns
            self.after(delay_ms, partial(self._sync_due, node, node.life, due_ns))

    def _sync_due(self, node: Node, life: int, due_ns: int) -> None:
        if node.life != life or node.sync_due_ns != due_ns or not node.is_up:
            return
        node.sync_due_ns = 0
        if node.round is not None or node.is_paused:
            self._want_sync(node, SYNC_PAUSE_MS)
            return
        founders = self.committees[0].index_of
        allowed = candidates(
            [other.node_id for other in self.nodes if other.is_up and not other.is_paused and not self.is_cut(node, other)],
            voters=voters_to_ask(node.replica.state.committee),
            followers=[other.node_id for other in self.nodes if other.key not in founders],
            own=node.node_id,
        )
        peers = [other for other in self.nodes if other.node_id in allowed and other.key != node.key]
        if not peers:
            self._want_sync(node, SYNC_INTERVAL_MS)
            return
        peer = self.rng.choice(peers)
        node.round_count += 1
        self.counts.add("rounds")
        node.round = sync_round(node.replica, peer.node_id, with_closed=node.round_count % 4 == 1)
        self._step(node, node.round, peer, None)

    def _step(self, node: Node, round_: Round, peer: Node, answer: sync_wire.Answer | None) -> None:
        """Advance a sync round until it sends a request or ends."""
        life = node.life
        while node.life == life and node.round is round_:
            if node.is_paused:
                node.held.append(partial(self._step, node, round_, peer, answer))
                return
            try:
                step = round_.send(answer)
            except StopIteration as stop:
                self._end_round(node, round_, peer, stop.value)
                return
            except DecodeError as exc:
                self._on_fault(node, peer.node_id, exc.message)
                self._end_round(node, round_, peer, None)
                return
            answer = None
            match step:
                case RangeReceived() | SpineReceived():
                    self.handle(node, step)
                case Push(frames):
                    for frame in frames:
                        self.transmit(node, peer, frame)
                case _:
                    self._ask(node, round_, peer, step)
                    return

    def _ask(self, node: Node, round_: Round, peer: Node, request: sync_wire.Request) -> None:
        if not self.is_stable and self.rng.random() < self.plan.loss / 4:
            self.after(ANSWER_TIMEOUT_MS, partial(self._end_round, node, round_, peer, None))
            return
        self.after(self._delay_ms(), partial(self._answer, node, round_, peer, encode(request), type(request)))

    def _answer(self, node: Node, round_: Round, peer: Node, raw: bytes, kind: type[sync_wire.Request]) -> None:
        if not peer.is_up or peer.is_paused or self.is_cut(node, peer):
            self.after(ANSWER_TIMEOUT_MS, partial(self._end_round, node, round_, peer, None))
            return
        request = sync_wire.decode_request(raw)
        answer = respond_from_memory(peer.replica, request)
        if answer is None:
            assert isinstance(request, sync_wire.Pull | sync_wire.PiecePull)
            answer = respond_from_store(peer.store, request, gather(peer.replica, request))
        packed = encode(answer)
        if len(packed) > sync_wire.OFFER_SIZE_MAX_BYTES:
            breach("I8", f"a response of {len(packed)} bytes")
        if peer.liar is not None:
            packed = peer.liar.answer(node, request, packed)
        self.after(self._delay_ms(), partial(self._answered, node, round_, peer, packed, kind))

    def _answered(self, node: Node, round_: Round, peer: Node, packed: bytes, kind: type[sync_wire.Request]) -> None:
        if node.round is not round_ or not node.is_up:
            return
        if self.is_cut(peer, node):
            self.after(ANSWER_TIMEOUT_MS, partial(self._end_round, node, round_, peer, None))
            return
        try:
            answer = sync_wire.decode_response(packed, sync_wire.ANSWER_OF[kind])
        except DecodeError as exc:
            self._on_fault(node, peer.node_id, exc.message)
            self._end_round(node, round_, peer, None)
            return
        self._step(node, round_, peer, answer)

    def _end_round(self, node: Node, round_: Round, peer: Node, outcome: Outcome | Snapshot | None) -> None:
        if node.round is not round_:
            return
        node.round = None
        if isinstance(outcome, Snapshot):
            self._install_snapshot(node, outcome)
            return
        node.stuck_count = node.stuck_count + 1 if outcome is Outcome.STUCK else 0
        if outcome is Outcome.SNAPSHOT or node.stuck_count >= STUCK_COUNT_MAX:
            node.stuck_count = 0
            self.counts.add("joins")
            node.round = join(  # type: ignore[assignment] # a generator like any round
                founders=self.committees[0],
                verify=fake_verify,
                network_id=NETWORK_ID,
                above_height=node.replica.state.height,
                held=dict(node.disk.buckets),
            )
            assert node.round is not None
            self._step(node, node.round, peer, None)
            return
        has_moved = outcome in (Outcome.MOVED, Outcome.KEPT_UP)
        self._want_sync(node, SYNC_PAUSE_MS if has_moved else SYNC_INTERVAL_MS * self.rng.uniform(0.7, 1.3))

    def _install_snapshot(self, node: Node, snapshot: Snapshot) -> None:
        """Reset the store to the snapshot and restart the node, as the service does."""
        if node.commit is not None:
            # Wait for the commit in progress.
            self.after(1.0, partial(self._install_if_alive, node, node.life, snapshot))
            return
        meta, records = node.replica.install_plan(snapshot)
        node.store.checkpoint(meta, dict(snapshot.buckets), records)
        self._note_written(node, records)
        node.store.close()
        node.is_up = False
        self.checkers.stop_all(node)
        self.counts.add("installs")
        self.boot(node)

    def _install_if_alive(self, node: Node, life: int, snapshot: Snapshot) -> None:
        if node.life == life and node.is_up:
            self._install_snapshot(node, snapshot)

    # ── faults ──

    def _install(self) -> None:
        """Schedule the plan's faults and writes."""
        plan, rng = self.plan, self.rng
        gst_ms = plan.gst_ms
        writers = [node for node in self.nodes if node.key in self.committees[0].index_of]
        for index, made in enumerate(self.workload.delegations()):
            self.at(index * 1.0, partial(self._submit_anywhere, made))
        for _ in range(plan.op_count):
            self.at(rng.uniform(20, gst_ms), partial(self._submit_at, writers))
        correct = [node for node in writers if node.is_correct]
        for _ in range(plan.crash_count):
            self.at(rng.uniform(10, gst_ms), partial(self._crash_one, correct))
        for _ in range(plan.pause_count):
            self.at(rng.uniform(10, gst_ms), partial(self._pause_one, correct))
        for _ in range(plan.partition_count):
            self.at(rng.uniform(10, gst_ms * 0.8), self._part)
        for _ in range(plan.full_disk_count):
            self.at(rng.uniform(10, gst_ms * 0.8), partial(self._fill_disk, rng.choice(correct)))
        for index in plan.lost:
            self.at(rng.uniform(10, gst_ms), partial(self._lose, index))
        if plan.power_cut:
            self.at(rng.uniform(100, gst_ms), self._cut_power)
        if plan.jump_ms:
            self.at(rng.uniform(10, gst_ms * 0.8), partial(self._jump, rng.choice(correct)))
        if plan.lying_disk:
            liar = rng.choice(correct)
            liar.is_correct = False
            self.at(rng.uniform(10, gst_ms / 2), partial(self._lie, liar))
            self.at(rng.uniform(gst_ms / 2, gst_ms), partial(self.crash, liar))
        if plan.old_copy:
            self.at(rng.uniform(100, gst_ms / 2), partial(self._copy, rng.choice(correct)))
        if plan.clone:
            self.at(rng.uniform(100, gst_ms / 2), partial(self._clone, rng.choice(correct)))
        if plan.admits:
            at_ms = rng.uniform(50, gst_ms / 2)
            self.at(at_ms, self._admit)
            if plan.dismisses:
                self.at(rng.uniform(at_ms, gst_ms), self._dismiss)
        if plan.slow_disk_ms:
            rng.choice(correct).is_slow = True
        if plan.burst_count:
            self.at(rng.uniform(100, gst_ms / 3), partial(self._burst, writers))
            for at_ms in range(50, gst_ms, LIMITS_INTERVAL_MS):
                self.at(at_ms, self._check_limits)
        if plan.stop_ms:
            self.at(rng.uniform(50, gst_ms / 3), partial(self._stop, rng.choice(correct)))
        if plan.eclipse:
            self.at(rng.uniform(50, gst_ms / 2), partial(self._eclipse, self._eclipse_victim()))
        if plan.committee:
            self.at(rng.uniform(200, gst_ms * 0.8), partial(self._change_committee, plan.committee.split("+")))
        for node in self.nodes:
            if node.liar is not None:
                node.liar.install()
        self.at(gst_ms, self._stabilise)

    def _submit_anywhere(self, made: tuple[str, PlainOp]) -> None:
        up = [n for n in self.founders() if n.is_up and n.replica.own_lane is not None and n.replica.has_room]
        if up:
            self.submit(self.rng.choice(up), made)

    def _submit_at(self, writers: list[Node]) -> None:
        admitted = [node for node in self.nodes if node not in writers and node.is_up and node.replica.own_lane is not None]
        self.submit(self.rng.choice([*writers, *admitted]))

    def _crash_one(self, nodes: list[Node]) -> None:
        self.crash(self.rng.choice(nodes))

    def _lose(self, index: int) -> None:
        for node in self.nodes:
            if node.key == self._all_keys[index]:
                node.is_lost = True
                self.crash(node)
                self.counts.add("lost")

    def _cut_power(self) -> None:
        for node in self.correct():
            self.crash(node)

    def _pause_one(self, nodes: list[Node]) -> None:
        node = self.rng.choice(nodes)
        node.is_paused = True
        self.after(self.rng.uniform(20, 800), partial(self._resume, node))

    def _resume(self, node: Node) -> None:
        if node.is_paused:
            node.is_paused = False
            held, node.held = node.held, []
            for action in held:
                action()

    def _part(self) -> None:
        """Block some links temporarily, in one or both directions."""
        one = {node.name for node in self.nodes if self.rng.random() < 0.5}
        shut = [(a.name, b.name) for a in self.nodes for b in self.nodes if a.name in one and b.name not in one]
        if not self.plan.is_asymmetric:
            shut += [(b, a) for a, b in shut]
        self._block(shut)

    def _block(self, shut: list[tuple[str, str]]) -> None:
        for way in shut:
            self.cuts[way] = self.cuts.get(way, 0) + 1
        self.after(self.rng.uniform(50, min(self.plan.gst_ms / 2, PARTITION_MS_MAX)), partial(self._rejoin, shut))

    def _rejoin(self, shut: list[tuple[str, str]]) -> None:
        for way in shut:
            self.cuts[way] = max(0, self.cuts.get(way, 0) - 1)

    def _check_limits(self) -> None:
        for node in self.correct():
            self.checkers.check_limits(node)

    def _burst(self, writers: list[Node]) -> None:
        """Submit more writes at once than the nodes can accept."""
        for _ in range(self.plan.burst_count):
            self.submit(self.rng.choice(writers), mix="plain")

    def _stop(self, node: Node) -> None:
        """Pause a node for a long time, like SIGSTOP. No messages are lost."""
        node.is_paused = True
        self.after(self.plan.stop_ms, partial(self._resume, node))

    def _eclipse_victim(self) -> Node:
        if self.plan.eclipse == "follower":
            return self.nodes[-1]
        return self.rng.choice([node for node in self.founders() if node.is_correct])

    def _eclipse(self, victim: Node) -> None:
        """Connect the victim only to Byzantine nodes, and later to one honest voter. A voter is released at GST, a follower
        never.
        """
        self.eclipsed = victim
        self.eclipse_peers = {node.name for node in self.nodes if not node.is_correct}
        self.counts.add("eclipses")
        self.after(self.plan.eclipse_ms, partial(self._end_eclipse, victim, victim.replica.state.height))

    def _end_eclipse(self, victim: Node, height: int) -> None:
        if self.eclipsed is not victim:
            return
        self.counts.add("heights missed", len(self.checkers.heights) - victim.replica.state.height)
        self.counts.add("heights followed", victim.replica.state.height - height)
        honest = [node.name for node in self.founders() if node.is_correct and node is not victim]
        self.eclipse_peers.add(self.rng.choice(honest))

    @property
    def is_eclipsing(self) -> bool:
        """Whether some node is connected only to Byzantine nodes."""
        return self.eclipsed is not None and all(not n.is_correct for n in self.nodes if n.name in self.eclipse_peers)

    def _fill_disk(self, node: Node) -> None:
        node.disk.is_full = True
        self.after(self.rng.uniform(50, 500), partial(self._free_disk, node))

    def _free_disk(self, node: Node) -> None:
        node.disk.is_full = False

    def _jump(self, node: Node) -> None:
        node.skew_ns = self.rng.choice((-1, 1)) * self.rng.randint(0, self.plan.jump_ms) * NS_PER_MS

    def _lie(self, node: Node) -> None:
        if node.is_up:
            node.disk.lie()

    def _copy(self, node: Node) -> None:
        copy = node.disk.copy()
        self.after(self.rng.uniform(50, self.plan.gst_ms / 2), partial(self._restore, node, copy))

    def _restore(self, node: Node, copy: MemoryDisk) -> None:
        node.is_correct, node.tap = False, None
        self.crash(node, down_ms=20)
        node.disk = copy

    def _clone(self, node: Node) -> None:
        if not node.is_up:
            return
        node.is_correct, node.tap = False, None
        clone = Node(node.name + "c", node.key, node.node_id, node.disk.copy(), self, is_correct=False)
        self._sides[clone.name] = "a"
        self.nodes.append(clone)
        self.boot(clone)

    def _admit(self) -> None:
        for node in self.nodes[self.plan.voter_count : self.plan.voter_count + 1]:
            for voter in self.founders():
                if voter.is_correct:
                    self.submit(voter, self.workload.admit(node.node_id))

    def on_freeze(self, epoch: int) -> None:
        """Schedule the plan's fault for this committee change, which may then hit any of its steps."""
        if self.plan.change_fault and epoch not in self._disturbed_epochs:
            self._disturbed_epochs.add(epoch)
            self.after(self.rng.choice((0.0, self.rng.uniform(0, 5 * self.plan.delay_ms_max))), self._disturb_change)

    def _disturb_change(self) -> None:
        if self.is_stable:
            return
        self.counts.add("disturbed changes")
        victim = self.rng.choice([node for node in self.voters() if node in self.correct()])
        match self.plan.change_fault:
            case "crash":
                self.crash(victim)
            case "power-cut":
                self._cut_power()
            case "partition":
                self._part()
            case _:
                self._block([(victim.name, other.name) for other in self.nodes])

    def _lose_after_handover(self) -> None:
        gone = {self._all_keys[index] for index in (*self.plan.lost, *self.plan.lost_after_handover)}
        remaining = [node for node in self.voters() if node.is_correct and node.is_up and node.key not in gone]
        if any(node.replica.links and node.replica.links[0] in node.written for node in remaining):
            for index in self.plan.lost_after_handover:
                self._lose(index)
        else:
            self.after(2.0, self._lose_after_handover)

    def on_handover(self) -> None:
        """Start the plan's faults that follow a handover."""
        if self.plan.lost_after_handover:
            self._lose_after_handover()
        self._miss_handover()

    def _miss_handover(self) -> None:
        """Isolate a voter that has not applied the handover, until all other nodes have restarted."""
        if not self.plan.misses_handover or "missed handovers" in self.counts.by_name:
            return
        late = [
            node for node in self.founders() if node.is_up and node.replica.spine.epoch == 0 and not node.replica.spine.is_ended
        ]
        if len(late) > 2:
            self.counts.add("missed handovers")
            alone = self.rng.choice(late)
            others = [node for node in self.nodes if node is not alone]
            for other in others:
                self.cuts[alone.name, other.name] = self.cuts[other.name, alone.name] = 1
            self.after(3_500, partial(self._restart_all_but, alone, others))

    def _restart_all_but(self, alone: Node, others: list[Node]) -> None:
        if all(node.replica.spine.epoch and node.replica.checkpoint_head is not None for node in others if node.is_up):
            self.counts.add("restarted after a handover")
        for node in others:
            self.crash(node, down_ms=50)
        self.after(100, partial(self._reunite, alone, others))

    def _reunite(self, alone: Node, others: list[Node]) -> None:
        for other in others:
            self.cuts[alone.name, other.name] = self.cuts[other.name, alone.name] = 0

    def _dismiss(self) -> None:
        """Make the sponsoring voter dismiss the admitted node, retrying until the admission has taken effect."""
        guest = self.nodes[self.plan.voter_count]
        up = [node for node in self.founders() if node.is_correct and node.is_up]
        hosts = [node for node in up if node.replica.state.host_of(guest.key) == node.node_id]
        if hosts:
            self.submit(hosts[0], self.workload.dismiss(guest.node_id))
            self.counts.add("dismissals")
        elif not self.is_stable:
            self.after(50.0, self._dismiss)

    def _change_committee(self, changes: list[str]) -> None:
        """Propose the same change at every voter, and repeat until it takes effect."""
        newest = self.committees[max(self.committees)]
        epoch = newest.epoch
        seats = self._seats_after(changes[0], newest)
        for node in self.voters():
            self.submit(node, self.workload.propose(seats, epoch + 1))
        for _ in range(0 if self.is_stable else self.plan.change_op_count):
            self.after(self.rng.uniform(0, 6 * self.plan.delay_ms_max), partial(self._submit_at, self.voters()))
        self.after(1500, partial(self._change_again, changes, epoch))

    def _change_again(self, changes: list[str], epoch: int) -> None:
        if max(self.committees) == epoch:
            self._change_committee(changes)
        elif len(changes) > 1:
            self._change_committee(changes[1:])

    def _seats_after(self, change: str, newest: Committee) -> tuple[Seat, ...]:
        voters = list(newest.voters)
        spare = [key for key in self._all_keys if key not in voters]
        if change == "grow":
            voters += spare[:3]
        elif change == "shrink":
            voters = voters[: len(voters) - 3]
        elif change == "drop-first":
            voters = voters[1:]
        elif change.isdigit():
            voters = (voters + spare)[: int(change)]
        else:
            # The epoch selects the voter to replace, so all voters propose the same change.
            voters[epoch_index(newest)] = spare[0]
        return tuple(Seat(f"n{self._all_keys.index(key)}", key, ("/ip4/127.0.0.1/tcp/1",)) for key in voters)

    def _stabilise(self) -> None:
        """Reach GST: end all faults except Byzantine behaviour."""
        self.is_stable = True
        self.cuts.clear()
        if self.plan.eclipse == "voter":
            self.eclipsed = None
        for node in self.nodes:
            node.disk.is_full = False
            if abs(node.skew_ns) > 5000 * NS_PER_MS:
                node.skew_ns = 0
            self._resume(node)
            if not node.is_up and not node.is_lost:
                self.boot(node)
        # Writes after GST must become final too.
        for node in self.correct():
            self.after(self.rng.uniform(0, 300), partial(self.submit, node, None, "plain"))
            if self.plan.close_quiet_ms:
                self.after(self.rng.uniform(600, 900), partial(self.submit, node, None, "plain"))

    # ── the end ──

    def settle(self) -> None:
        """Check I7: all correct nodes converge and all their blocks become final within the plan's limit."""
        self.run_until(self.plan.gst_ms + 500)
        step_ms = 250.0
        # Blocks stamped by a fast clock are held until they are due.
        limit_ms = self.plan.gst_ms + self.plan.limit_ms + self.plan.jump_ms
        level_count = 0
        while True:
            why = self._why_unsettled()
            level_count = 0 if why else level_count + 1
            if self.now_ms > limit_ms and why:
                breach("I7", why)
            self._check_limits()
            if level_count == 2:
                break
            self.run_until(self.now_ms + step_ms)
            step_ms = 250.0 if self.now_ms < self.plan.gst_ms + 10_000 else 1000.0
        self._check_end()

    def _why_unsettled(self) -> str:
        nodes = self.correct()
        if self.is_eclipsing:
            return "a node is eclipsed"
        for node in nodes:
            if not node.is_up:
                return f"{node.name} is down"
            replica = node.replica
            if replica.state.height != len(self.checkers.heights):
                return f"{node.name} is at height {replica.state.height} of {len(self.checkers.heights)}"
            own = replica.own_lane
            if own is not None and replica.state.may_write(node.key) and replica.final_seq(own) != replica.own_head_seq:
                return f"{node.name}'s own lane is final up to {replica.final_seq(own)} of {replica.own_head_seq}"
            if own is not None and replica.state.may_write(node.key) and not replica.has_room:
                return f"{node.name} rejects writes although everything is final"
            if node.commit is not None or replica.needs_commit:
                return f"{node.name} is writing"
            if replica.equivocations.pending():
                return f"{node.name} has evidence against a voter that is not banned"
        if self.plan.committee and max(self.committees) < self.plan.committee.count("+") + 1:
            return f"the committee is that of epoch {max(self.committees)}"
        lost = self.checkers.uncovered()
        if lost:
            return f"a certified block is not final: {lost}"
        roots = {node.replica.lanes.index.root() for node in nodes}
        if len(roots) != 1:
            return "frontiers differ"
        if len({node.replica.counts[1] for node in nodes if self.counts.by_name.get("installs", 0) == 0}) > 1:
            return "certified counts differ"
        return ""

    def _check_end(self) -> None:
        """Check I3 and I10: each state root equals the mirror's, also after a restart."""
        root = self.checkers.root()
        for node in self.correct():
            if replica_root(node.replica) != root:
                breach("I10", f"{node.name} holds another state than a fold of all heights gives")
            restarted, position = self.recover(node, _opened(node.disk.copy()), None)
            if replica_root(restarted) != root:
                breach("I10", f"a restart of {node.name} would give another state")
            if position != node.position:
                breach("I10", f"a restart of {node.name} would be at position {position}, not {node.position}")
            if restarted.links != node.replica.links or len(restarted.links) != restarted.spine.epoch:
                breach("I10", f"{node.name} has {len(restarted.links)} handovers on disk in epoch {restarted.spine.epoch}")
            if claims_of(restarted) != claims_of(node.replica):
                breach("I10", f"a restart of {node.name} would give other claims")
            if restarted.lanes.index.root() != node.replica.lanes.index.root():
                breach("I10", f"a restart of {node.name} would give another frontier")


def epoch_index(committee: Committee) -> int:
    """Return the index of the seat to replace."""
    return committee.epoch % len(committee.voters)


def _opened(disk: MemoryDisk) -> MemoryStore:
    store = MemoryStore(disk)
    store.open(NETWORK_ID)
    return store


@contextmanager
def _small(plan: Plan) -> Iterator[None]:
    """Lower product limits to the plan's values, which a short run can reach, and open the version gate if it says so."""
    before = checkpoint_schedule.CHECKPOINT_OP_COUNT, spine_book.FINAL_KEPT_COUNT, oracle_module.CLOSE_QUIET_MS
    tail_before, gate_before = lane_table.TAIL_COUNT_MAX, SizeGate.void_until_upgraded
    if plan.is_upgraded:
        SizeGate.void_until_upgraded = lambda *_: ""  # type: ignore[method-assign]
    if plan.tail_count_max:
        lane_table.TAIL_COUNT_MAX = plan.tail_count_max
    if plan.close_quiet_ms:
        oracle_module.CLOSE_QUIET_MS = plan.close_quiet_ms
    if plan.checkpoint_op_count:
        checkpoint_schedule.CHECKPOINT_OP_COUNT = plan.checkpoint_op_count
    if plan.final_kept_count:
        spine_book.FINAL_KEPT_COUNT = plan.final_kept_count
    try:
        yield
    finally:
        checkpoint_schedule.CHECKPOINT_OP_COUNT, spine_book.FINAL_KEPT_COUNT, oracle_module.CLOSE_QUIET_MS = before
        lane_table.TAIL_COUNT_MAX = tail_before
        SizeGate.void_until_upgraded = gate_before  # type: ignore[method-assign]


def run(scenario: str, seed: int, *, plan: Plan | None = None) -> Cluster:
    """Run one scenario with one seed.

    Raises:
      SimulationError: an invariant was violated, or a replica raised.
    """
    drawn = SCENARIOS[scenario](random.Random(f"{scenario}/{seed}"))
    plan = plan or drawn
    cluster: Cluster | None = None
    with _small(plan):
        try:
            cluster = Cluster(seed, plan)
            cluster.settle()
        except Exception as exc:
            at_ms = 0.0 if cluster is None else cluster.now_ms
            what = str(exc) if isinstance(exc, InvariantError) else f"{type(exc).__name__}: {exc}"
            raise SimulationError(
                f"scenario {scenario}, seed {seed}, at {at_ms:.1f} ms: {what}\n"
                f"  replay: python -m tests.sim --scenario {scenario} --seed {seed}",
                invariant=what.partition(":")[0] if isinstance(exc, InvariantError) else "",
            ) from exc
    return cluster

"""Checkers for invariants I1 to I12, and an independent reference model of claims and accounts.

Each check examines what the last event changed. The checkers have global knowledge: which nodes are correct, what is on each
disk, and every frame ever sent. A violation raises `InvariantError` with the invariant's name.

`ReferenceModel` is a second, naive implementation of the rules for claims, roles, keys, delegations and intents
(docs/internals/protocol.md). The verdicts of the first replica to apply a height are compared with the model's, and those of
later replicas with the first's. This finds rules that are equally wrong on all replicas.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any

from formation.core.clock import NS_PER_MS
from formation.core.codec import encode, sha256
from formation.core.event import (
    EVENT_BY_VERB,
    AccountKeyRotated,
    AccountRecoverySet,
    ClaimMade,
    ClaimReleased,
    ClaimRenewed,
    ClaimTransferred,
    CommitteeProposed,
    CopiesPlanned,
    DelegationGiven,
    DelegationRevoked,
    GrantGiven,
    GrantRevoked,
    NodeAdmitted,
    NodeDismissed,
    OwnershipTransferred,
    PointRecorded,
    RecordKind,
    VmClaimed,
    VmDeleted,
    VmRequested,
    Writer,
)
from formation.core.event.copies import BackupEvent
from formation.core.event.workflows import WorkflowClaimed, WorkflowStarted
from formation.core.ids import public_key_of_account, public_key_of_node
from formation.state.checkpoint.tree import StateTree
from formation.state.consensus.handover import parse_freeze
from formation.state.consensus.learner import PROPOSALS_PER_VIEW_MAX, VIEW_AHEAD_MAX
from formation.state.consensus.membership import CommitteeState
from formation.state.consensus.messages import Kind, parse_proposal, parse_vote
from formation.state.log.ack import parse_ack
from formation.state.log.block import LaneId, ValidatedOp, lane_key, parse_block
from formation.state.log.chain import CATCH_UP_COUNT_MAX, SIDE_COUNT_MAX, WINDOW_COUNT_MAX
from formation.state.log.committee import Committee
from formation.state.log.frames import FRAME_BLOCK, FRAME_FREEZE
from formation.state.log.orphan_acks import ORPHAN_ACK_COUNT_MAX
from formation.state.machine.apply import State
from formation.state.machine.claims import SPACES, STOP_MS_MAX, stop_after_ms
from formation.state.machine.time_steps import redated
from formation.state.machine.vms import PLACEMENT
from formation.state.replica import lane_table
from formation.state.replica.journal import JournalKind
from formation.state.replica.replica import Replica
from formation.state.store.interface import Record
from tests.sim.workload import NETWORK_ID, STEP_KEY, fake_verify

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster, Node

INTENT_FINAL_MS_MAX = 600_000


class InvariantError(AssertionError):
    """An invariant was violated."""


def breach(invariant: str, what: str) -> None:
    raise InvariantError(f"{invariant}: {what}")


@dataclass(slots=True)
class Height:
    """What one replica did at one height, limited to what must be equal on all replicas."""

    number: int
    hash: bytes
    time_ms: int
    view: int
    epoch: int
    calls: list[tuple[Any, ...]] = field(default_factory=list)
    """In order: ("op", op, index, void reason), ("end", …), ("close", lane), ("ban", …), ("over",), ("due",)."""
    root: bytes = b""
    claims: object = None

    def order(self) -> tuple[Any, ...]:
        """Return the calls in a form that can be compared between replicas."""
        return tuple(
            (c[0], c[1].lane, c[1].seq, c[1].index, c[1].digest, c[2], c[3]) if c[0] == "op" else c for c in self.calls
        )


class Tap:
    """Records the calls that change one replica's final state."""

    def __init__(self, checkers: Checkers, node: Node, replica: Replica) -> None:
        self.checkers = checkers
        self.node = node
        self.state = state = replica.state
        self.epoch = state.committee.committee.epoch
        self.at: Height | None = None
        self._begin, self._apply_block = state.begin_height, state.apply_block
        self._end, self._close, self._due = state.end_lane, state.close_lane, state.note_checkpoint
        self._ban = state.ban
        for name in ("begin_height", "apply_block", "end_lane", "close_lane", "ban", "note_checkpoint"):
            setattr(state, name, getattr(self, name))

    def begin_height(self, *, height: int, hash_: bytes, time_ms: int, view: int, epoch: int) -> None:
        self.finish()
        self.epoch = self.state.committee.committee.epoch
        self._begin(height=height, hash_=hash_, time_ms=time_ms, view=view, epoch=epoch)
        self.at = Height(height, hash_, time_ms, view, epoch)

    def apply_block(self, block_hash: bytes, ops: Sequence[ValidatedOp], *, index: int, is_time_current: bool) -> list[str]:
        dated = redated(ops, self.state.time_ms) if is_time_current and self.state.follows_clocks else ops
        verdicts = self._apply_block(block_hash, ops, index=index, is_time_current=is_time_current)
        assert self.at is not None
        # The mirror applies the operations one by one, which checks the fast paths of `apply_block`.
        self.at.calls.extend(("op", op, at, void) for at, (op, void) in enumerate(zip(dated, verdicts, strict=True), index))
        return verdicts

    def end_lane(self, lane: LaneId, *, seq: int, hash_: bytes, hlc: int) -> None:
        self._end(lane, seq=seq, hash_=hash_, hlc=hlc)
        assert self.at is not None
        self.at.calls.append(("end", lane, seq, hash_, hlc))

    def close_lane(self, lane: LaneId) -> None:
        ended = self.state.lanes.get(lane)
        self._close(lane)
        assert self.at is not None
        self.at.calls.append(("close", lane, 0 if ended is None else ended.seq))

    def ban(self, public_key: bytes, evidence: bytes) -> bool:
        assert self.at is not None
        self.at.calls.append(("ban", public_key, evidence))
        return self._ban(public_key, evidence)

    def note_checkpoint(self) -> None:
        assert self.at is not None
        self._note_handover()
        self._due()
        self.at.calls.append(("due",))

    def _note_handover(self) -> None:
        assert self.at is not None
        epoch = self.state.committee.committee.epoch
        if epoch != self.epoch:
            self.epoch = epoch
            self.at.calls.append(("over",))

    def finish(self) -> None:
        """Report the current height to the checkers as applied."""
        at, self.at = self.at, None
        if at is not None:
            self.at = at
            self._note_handover()
            self.at = None
            self.checkers.on_height(self.node, at)


class Checkers:
    """The invariant checks of one cluster, and the global history that they need."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.blocks: dict[bytes, tuple[bytes, int, bytes, tuple[Any, ...]]] = {}
        """Hash → (lane, seq, prev, deps) of every block that was ever sent."""
        self.certified: dict[tuple[bytes, int], bytes] = {}
        self.closed: dict[bytes, tuple[int, bool]] = {}
        """Lane → (block number at which it was closed, whether a handover closed it)."""
        self.heights: list[Height] = []
        self._acked: dict[tuple[bytes, int, bytes, int], bytes] = {}
        self._signed: dict[tuple[bytes, int, int, Kind], bytes] = {}
        self._authored: dict[tuple[bytes, int], bytes] = {}
        self._frozen: set[tuple[str, int]] = set()
        self._notarised: dict[tuple[int, int], bytes] = {}
        self._sent: set[bytes] = set()
        self.model = ReferenceModel()
        self._running: dict[str, dict[str, int]] = {}
        """VM → node → virtual time in ns until which the node may run the VM."""
        self._mirror = State(CommitteeState(cluster.seats), genesis_hash=NETWORK_ID, verify=fake_verify)
        self._tree = StateTree()
        self._addresses: dict[str, IPv4Address] = {}
        """The IPv4 addresses after the previous operation."""

    # ── outgoing frames ──

    def on_send(self, node: Node, frame: bytes) -> None:
        """Check I4 and I9 for a correct node's outgoing frame, and record blocks from any node."""
        kind = frame[:1]
        raw = frame[1:]
        if kind == FRAME_BLOCK:
            self._on_block(node, raw)
        if not node.is_correct or raw in self._sent:
            return
        match kind[0]:
            case 2:
                self._on_ack(node, raw)
            case 4 | 5 | 6 | 7 if kind != FRAME_BLOCK:
                self._on_spine(node, Kind(kind[0]), raw)
            case 8 if kind == FRAME_FREEZE:
                freeze = parse_freeze(raw).freeze
                if node.committee_index(freeze.epoch) == freeze.voter:
                    self._is_written(node, raw, "freeze")
                    self._frozen.add((node.name, freeze.epoch))
                    self._cluster.on_freeze(freeze.epoch)

    def note_block(self, raw: bytes) -> None:
        """Record a block."""
        entry = parse_block(raw, network_id=NETWORK_ID)
        block = entry.block
        self.blocks[entry.hash] = (block.lane, block.seq, block.prev, block.deps)

    def _on_block(self, node: Node, raw: bytes) -> None:
        hash_ = sha256(raw)
        if hash_ not in self.blocks:
            try:
                self.note_block(raw)
            except Exception:
                if node.is_correct:
                    raise
                return
        lane, seq, _, _ = self.blocks[hash_]
        is_own = node.is_correct and lane_key(lane) == node.key
        if is_own and self._authored.setdefault((lane, seq), hash_) != hash_:
            breach("I4", f"{node.name} wrote two blocks with number {seq}")

    def _is_written(self, node: Node, raw: bytes, what: str) -> None:
        if raw not in node.written:
            breach("I9", f"{node.name} sent a {what} that is not on its disk")

    def _on_ack(self, node: Node, raw: bytes) -> None:
        ack = parse_ack(raw).ack
        if node.committee_index(ack.epoch) != ack.voter:
            return
        self._is_written(node, raw, "ack")
        self._sent.add(raw)
        if (node.name, ack.epoch) in self._frozen:
            breach("I4", f"{node.name} acknowledged in epoch {ack.epoch} after it froze")
        for head in ack.heads:
            if not node.is_block_safe(head.lane, head.seq, head.hash):
                breach("I9", f"{node.name} acknowledged a block that is not on its disk")
            at = head.hash
            while at in self.blocks:
                lane, seq, prev, _ = self.blocks[at]
                key = (node.key, ack.epoch, lane, seq)
                said = self._acked.get(key)
                if said == at:
                    break
                if said is not None:
                    breach("I4", f"{node.name} acknowledged two blocks with number {seq} in epoch {ack.epoch}")
                self._acked[key] = at
                at = prev

    def _on_spine(self, node: Node, kind: Kind, raw: bytes) -> None:
        if kind is Kind.PROPOSAL:
            entry = parse_proposal(raw)
            proposal = entry.proposal
            committee = self._cluster.committees.get(proposal.epoch)
            if committee is None or committee.voters[committee.leader(proposal.view)] != node.key:
                return
            epoch, view, hash_ = proposal.epoch, proposal.view, bytes(entry.hash)
        else:
            vote = parse_vote(kind, raw).vote
            if node.committee_index(vote.epoch) != vote.voter:
                return
            epoch, view, hash_ = vote.epoch, vote.view, vote.hash
        self._is_written(node, raw, kind.name.lower())
        self._sent.add(raw)
        said = self._signed.setdefault((node.key, epoch, view, kind), hash_)
        if said != hash_:
            breach("I4", f"{node.name} signed two {kind.name.lower()} in view {view} of epoch {epoch}")
        contrary = {Kind.NULLIFY: Kind.FINALIZE, Kind.FINALIZE: Kind.NULLIFY}.get(kind)
        if contrary is not None and (node.key, epoch, view, contrary) in self._signed:
            breach("I4", f"{node.name} nullified and finalised view {view} of epoch {epoch}")

    def on_boot(self, node: Node, records: list[Record]) -> None:
        """Record recovered freezes, which bind the voter like freezes that it sent."""
        for record in records:
            if record.kind == JournalKind.FREEZE:
                freeze = parse_freeze(record.body).freeze
                self._frozen.add((node.name, freeze.epoch))

    # ── certificates ──

    def on_certified(self, node: Node, lanes: tuple[LaneId, ...]) -> None:
        """Check I1 and I5 for blocks that a correct node has just seen certified."""
        for lane_id in lanes:
            lane = node.replica.lanes.get(lane_id)
            if lane is None or not lane.certified_seq:
                continue
            at: bytes = lane.certified_hash
            seq = lane.certified_seq
            while seq > 0:
                known = self.certified.get((lane_id, seq))
                if known == at:
                    break
                if known is not None:
                    breach("I1", f"two certified blocks with number {seq}")
                self.certified[lane_id, seq] = at
                self._check_stored(node, lane_id, seq, at)
                block = self.blocks.get(at)
                if block is None:
                    break
                at, seq = block[2], seq - 1

    def _check_stored(self, node: Node, lane: bytes, seq: int, hash_: bytes) -> None:
        closed = self.closed.get(lane)
        if closed is not None and seq > closed[0] and not closed[1]:
            breach("I5", f"block {seq} was certified in a lane that the order had closed at {closed[0]}")
        holders = sum(hash_ in other.written_blocks for other in self._cluster.nodes if other.is_correct)
        if holders < min(each.quorum_size - each.fault_count_max for each in self._cluster.committees.values()):
            breach("I5", f"certified, and only {holders} correct disks have it")
        for dep in self.blocks.get(hash_, (b"", 0, b"", ()))[3]:
            if self.certified.get((dep.lane, dep.seq)) == dep.hash or dep.lane in self.closed:
                continue
            if any(other.replica.state.is_closed(LaneId(dep.lane)) for other in self._cluster.nodes if other.is_correct):
                continue
            final = node.replica.lanes.get(LaneId(dep.lane))
            if final is None or final.final_seq < dep.seq:
                breach("I5", f"block {seq} is certified, and its dep {dep.seq} is not")

    # ── final heights ──

    def on_height(self, node: Node, at: Height) -> None:
        """Check I2, I3 and I6 after a correct node has applied a height."""
        index = at.number - 1
        if index < len(self.heights):
            known = self.heights[index]
            if known.hash != at.hash:
                breach("I2", f"two final proposals of height {at.number}")
            if known.order() != at.order():
                breach("I2", f"height {at.number} holds other blocks, or has other verdicts, at {node.name}")
            return
        if index != len(self.heights):
            breach("I2", f"height {at.number} was applied before the one below it")
        self.heights.append(at)
        self._cluster.counts.add("heights")
        self._check_height(at)

    def _check_height(self, at: Height) -> None:
        """Compare a new height's verdicts with the reference model, and apply the height to the mirror."""
        mirror, model = self._mirror, self.model
        mirror.begin_height(height=at.number, hash_=at.hash, time_ms=at.time_ms, view=at.view, epoch=at.epoch)
        model.begin(at.time_ms)
        is_handover = any(call[0] == "over" for call in at.calls)
        for call in at.calls:
            match call:
                case ("op", op, index, void):
                    expected = model.is_void(op, (at.number, index), mirror)
                    mirror.apply(op, index=index)
                    if expected is not None and expected != bool(void):
                        verdict = f"void ({void})" if void else "in effect"
                        breach("I6", f"{op.verb} of {op.object_id} at {at.number}/{index} is {verdict}, but not in the model")
                    self._cluster.counts.add("void" if void else op.verb)
                    self._check_addresses(mirror)
                case ("end", lane, seq, hash_, hlc):
                    mirror.end_lane(lane, seq=seq, hash_=hash_, hlc=hlc)
                    if is_handover:
                        self._check_covered(mirror.committee.committee, lane, seq, hash_)
                case ("close", lane, seq):
                    self.closed[lane] = (seq, is_handover)
                    self._cluster.counts.add("closes")
                    self._check_close(mirror, lane, is_handover=is_handover)
                    mirror.close_lane(lane)
                case ("ban", key, evidence):
                    if mirror.ban(key, evidence):
                        self._cluster.counts.add("bans")
                        self._check_ban(key)
                case ("over",):
                    self._check_handover(mirror)
                    mirror.committee.hand_over()
                    committee = mirror.committee.committee
                    self._cluster.committees[committee.epoch] = committee
                    self._cluster.counts.add("handovers")
                    self._cluster.after(0.0, self._cluster.on_handover)
                case ("due",):
                    mirror.note_checkpoint()
                    self._cluster.counts.add("checkpoints")
        model.compare(mirror)
        self._tree.update(mirror.take_dirty())

    def _check_addresses(self, mirror: State) -> None:
        """Check I12: exactly the existing VMs have addresses, which are private, distinct, and change only with the range."""
        network = mirror.addresses.range
        addresses = {owner: held.address for owner, held in mirror.addresses.assigned.items()}
        if len(set(addresses.values())) != len(addresses):
            breach("I12", f"an IPv4 address is assigned twice: {addresses}")
        if network is None:
            return
        if not network.is_private or any(address not in network for address in addresses.values()):
            breach("I12", f"{addresses} are not private addresses of {network}")
        if {owner for owner in addresses if owner.startswith("vm-")} != self.model.vms - self.model.deleted:
            breach("I12", f"the VMs with addresses are not the existing ones: {sorted(addresses)}")
        for owner, address in addresses.items():
            before = self._addresses.get(owner)
            if before is None:
                self._cluster.counts.add("addresses")
            elif before != address and before in network:
                breach("I12", f"the address of {owner} changed from {before} to {address}")
        self._addresses = addresses

    def _check_close(self, mirror: State, lane: LaneId, *, is_handover: bool) -> None:
        """Check that a close omits no certified block of the lane or of older incarnations of its key."""
        for known, seq in self.certified:
            if lane_key(known) != lane_key(lane) or known > lane or mirror.is_closed(LaneId(known)):
                continue
            if is_handover and known == lane:
                # A handover may omit blocks of a forked lane whose certificates were withheld from the voters.
                continue
            ended = mirror.lanes.get(LaneId(known))
            if seq > (0 if ended is None else ended.seq):
                breach("I5", f"a lane was closed below its certified block {seq}")

    def _check_handover(self, mirror: State) -> None:
        """Check that the handover covers every certified block, except in closed lanes."""
        for lane, seq in self.certified:
            ended = mirror.lanes.get(LaneId(lane))
            if seq > (0 if ended is None else ended.seq) and not mirror.is_closed(LaneId(lane)):
                breach("I5", f"the handover does not cover block {seq}, which was certified")

    def _check_covered(self, committee: Committee, lane: bytes, seq: int, hash_: bytes) -> None:
        """Check that a block of a handover survives the loss of n - q voters, although a single freeze may have listed it."""
        voters = [node for node in self._cluster.nodes if node.is_correct and node.key in committee.index_of]
        holders = sum(node.is_block_safe(lane, seq, hash_) for node in voters)
        if holders < committee.quorum_size - (len(committee.voters) - len(voters)):
            breach("I5", f"the handover covers block {seq}, and only {holders} correct disks have it")

    def uncovered(self) -> str:
        """Describe a certified block that is neither final nor in a closed lane, or return "" if there is none."""
        for lane, seq in self.certified:
            ended = self._mirror.lanes.get(LaneId(lane))
            if seq > (0 if ended is None else ended.seq) and not self._mirror.is_closed(LaneId(lane)):
                return f"block {seq} of {lane.hex()[:8]}"
        return ""

    def root(self) -> bytes:
        """Return the state root of the highest height, as folded from genesis by the mirror."""
        return self._tree.root()

    # ── leases ──

    def on_final(self, node: Node) -> None:
        """Check I6: track which node may run each VM, and until when."""
        now_ns = self._cluster.now_ns
        for seq, verdicts in node.own_final:
            sent = node.sent_leases.pop(seq, None)
            if sent is None or verdicts[0]:
                continue
            wall_ms, sent_ns, vms = sent
            for vm_id in vms:
                lease = node.replica.state.placement(vm_id)
                if lease is None or lease.owner != node.node_id:
                    continue
                after_ms = stop_after_ms(lease, sent_ms=wall_ms, skew_ms=2 * self._cluster.plan.skew_ms)
                assert after_ms is not None
                # The node starts to stop the VM at the deadline, and takes up to STOP_MS_MAX.
                until_ns = sent_ns + (after_ms + STOP_MS_MAX) * NS_PER_MS
                if sent_ns + after_ms * NS_PER_MS > now_ns:
                    self._run(node, vm_id, until_ns)
        node.own_final = []
        for vm_id in [vm for vm, holders in self._running.items() if node.name in holders]:
            lease = node.replica.state.placement(vm_id)
            if lease is not None and lease.owner != node.node_id:
                self.stop(node, vm_id)

    def _run(self, node: Node, vm_id: str, until_ns: int) -> None:
        holders = self._running.setdefault(vm_id, {})
        self._cluster.counts.add("runs")
        for name, end_ns in holders.items():
            if name != node.name and end_ns > self._cluster.now_ns:
                breach(
                    "I6",
                    f"{node.name} runs {vm_id} while {name} may run it for {(end_ns - self._cluster.now_ns) / 1e6} ms more",
                )
        holders[node.name] = until_ns

    def stop(self, node: Node, vm_id: str) -> None:
        """Record that the node no longer runs the VM."""
        self._running.get(vm_id, {}).pop(node.name, None)

    def stop_all(self, node: Node) -> None:
        """Record that the node's host went down with all its VMs."""
        for holders in self._running.values():
            holders.pop(node.name, None)

    # ── limits ──

    def _check_ban(self, key: bytes) -> None:
        """Check I11: only a Byzantine voter is banned."""
        if all(node.is_correct for node in self._cluster.nodes if node.key == key):
            breach("I11", "a correct voter was banned")

    def check_limits(self, node: Node) -> None:
        """Check I8: everything that a peer can grow is within its limit."""
        lanes = node.replica.lanes
        for lane in lanes:
            if (
                len(lane.waiting) > CATCH_UP_COUNT_MAX
                or len(lane.chain) > CATCH_UP_COUNT_MAX
                or len(lane.side) > SIDE_COUNT_MAX
            ):
                breach("I8", f"a lane holds {len(lane.waiting)} + {len(lane.chain)} + {len(lane.side)} blocks")
            if len(lane.waiting) > 2 * WINDOW_COUNT_MAX and not self._cluster.is_stable:
                breach("I8", f"{len(lane.waiting)} blocks wait in one lane")
        # Other voters may have certified one more window per lane while their tails had capacity.
        tail_count_max = lane_table.TAIL_COUNT_MAX + WINDOW_COUNT_MAX * len(lanes)
        if lanes.table.tail_count > tail_count_max:
            breach("I8", f"{lanes.table.tail_count} certified blocks wait for the spine, the limit is {tail_count_max}")
        if any(len(lanes.acks.orphans.of(voter)) > ORPHAN_ACK_COUNT_MAX for voter in range(len(lanes.committee.voters))):
            breach("I8", "too many orphan acks")
        if len(lanes.gate.trusted) > 5_000:
            breach("I8", f"{len(lanes.gate.trusted)} trusted hashes")
        per_key: dict[bytes, int] = {}
        for lane in lanes:
            per_key[lane.public_key] = per_key.get(lane.public_key, 0) + 1
        if per_key and max(per_key.values()) > 400:
            breach("I8", f"{max(per_key.values())} lanes of one key")
        book = node.replica.spine._book
        if any(len(facts.proposals) > PROPOSALS_PER_VIEW_MAX + 1 for facts in book.views.values()):
            breach("I8", "too many proposals of one view")
        if book.views and max(book.views) > node.replica.spine.view + VIEW_AHEAD_MAX + 64:
            breach("I8", f"facts of view {max(book.views)} in view {node.replica.spine.view}")


# ── the reference model ───────────────────────────────────────────────────────────────────────────────────────────────


class ReferenceModel:
    """An independent implementation of the rules for claims, roles, keys, delegations, turns and intents."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.before_ms = 0
        self.claims: dict[str, tuple[str, tuple[int, int], int, int]] = {}
        """SPACE/KEY → (owner, fence, end or 0, time to live)."""
        self.keys: dict[str, bytes] = {}
        self.recovery: dict[str, bytes] = {}
        self.delegations: dict[tuple[str, str], tuple[frozenset[str], str, int]] = {}
        self.owners: dict[str, str] = {}
        self.turns: dict[str, tuple[int, bytes, tuple[str, ...]]] = {}
        """Account → the turn of its one workflow, that turn's key, and the nodes that may claim it."""
        self.heirs: dict[str, str] = {}
        self.grants: dict[str, dict[str, int]] = {}
        self.seen: set[bytes] = set()
        self.vms: set[str] = set()
        self.deleted: set[str] = set()
        self.fences: dict[str, tuple[int, int]] = {}
        """Highest fence ever granted for each key."""
        self.granted: dict[str, tuple[tuple[int, int], int]] = {}
        """(fence, spine time) of the newest grant of each key."""

    def begin(self, time_ms: int) -> None:
        self.before_ms, self.now_ms = self.now_ms, time_ms

    def compare(self, state: State) -> None:
        """Check I6: the state has the same leases as the model."""
        theirs = {}
        for identity in state.claims.ids():
            space, _, key = identity.partition("/")
            held = state.claims.holder(space, key, state.time_ms)
            if held is not None:
                theirs[identity] = held
        ours = {i: claim for i, claim in self.claims.items() if not claim[2] or self.now_ms < claim[2]}
        if theirs.keys() != ours.keys():
            breach("I6", f"the held claims are {sorted(theirs)}, the model has {sorted(ours)}")
        for identity, (owner, fence, end_ms, _) in ours.items():
            lease = theirs[identity]
            if (lease.owner, lease.fence, lease.expires_ms) != (owner, fence, end_ms):
                breach("I6", f"{identity} is {lease}, the model has {(owner, fence, end_ms)}")
            if fence < self.fences.get(identity, (0, 0)):
                breach("I6", f"the fence of {identity} decreased")
            self.fences[identity] = fence
            granted = self.granted.setdefault(identity, (fence, lease.granted_ms))
            if lease.granted_ms > granted[1]:
                if fence <= granted[0]:
                    breach("I6", f"{identity} was granted again with the same fence")
                self.granted[identity] = (fence, lease.granted_ms)
            if identity.startswith(PLACEMENT + "/"):
                cell = state.final_cell(RecordKind.VM, identity.partition("/")[2])
                if cell is None or cell.placed is None or (cell.placed[0], cell.placed[3:]) != (owner, fence):
                    breach("I6", f"{identity} is held with fence {fence}, but the VM's record differs")

    def is_void(self, op: ValidatedOp, fence: tuple[int, int], state: State) -> bool | None:
        """Apply the operation and return whether it must be void, or None if the model does not cover it."""
        event = op.event
        if op.void or event is None:
            return True
        if not self._may(op):
            return True
        if op.digest and (op.digest in self.seen or self.before_ms > op.expires_ms + INTENT_FINAL_MS_MAX):
            return True
        if isinstance(event, CopiesPlanned | PointRecorded):
            held = self.claims.get(f"{PLACEMENT}/{op.object_id}")
            if held is None or held[:2] != (op.node_id, event.fence) or self.now_ms >= held[2]:
                return True
        if isinstance(event, BackupEvent):
            # The model covers only the fencing of backup sets.
            return None
        verdict = self._act(op, fence, state)
        if verdict is False and op.digest:
            self.seen.add(op.digest)
        if verdict is None and op.digest:
            # A commutative intent takes effect unless its VM is missing. Short runs never reach a quota.
            verdict = op.record is RecordKind.VM and (op.object_id not in self.vms or op.object_id in self.deleted)
            if not verdict:
                self.seen.add(op.digest)
        return verdict

    def _may(self, op: ValidatedOp) -> bool:
        event = op.event
        assert event is not None
        account = op.account
        if not account:
            if event.writer is Writer.VOTER:
                return True
            return event.writer is not Writer.ACCOUNT
        if op.is_delegated:
            given = self.delegations.get((account, op.node_id))
            if given is None or self.now_ms >= given[2] or op.verb not in given[0] or not op.object_id.startswith(given[1]):
                return False
            if not EVENT_BY_VERB[op.verb].is_delegable:
                return False
        elif account in self.turns and op.key == self.turns[account][1]:
            return op.object_id == f"{account}/{STEP_KEY}"
        else:
            key = self.keys.get(account, public_key_of_account(account))
            recovery = self.recovery.get(account, b"")
            may_recover = isinstance(event, AccountKeyRotated | AccountRecoverySet)
            if op.key == recovery and recovery:
                if not may_recover:
                    return False
            elif op.key != key or (recovery and isinstance(event, AccountRecoverySet)):
                return False
        if event.writer is Writer.ANY:
            return True
        if event.role is not None:
            owner = self.owners.get(op.object_id)
            if owner is None:
                return False
            if isinstance(event, OwnershipTransferred) and self.heirs.get(op.object_id) == account:
                return True
            return owner == account or self.grants.get(op.object_id, {}).get(account, 0) >= int(event.role)
        if op.record is RecordKind.ACCOUNT:
            return op.object_id == account
        if op.record is RecordKind.VALUE:
            return op.object_id.startswith(account + "/")
        return self.owners.get(op.object_id, account) == account

    def _act(self, op: ValidatedOp, fence: tuple[int, int], state: State) -> bool | None:
        event = op.event
        account = op.account
        target = op.object_id
        match event:
            case ClaimMade():
                return self._claim(target, op.actor, event.ttl_ms, fence)
            case VmClaimed():
                if target not in self.vms or target in self.deleted:
                    return True
                return self._claim(f"{PLACEMENT}/{target}", op.node_id, event.ttl_ms, fence)
            case ClaimRenewed():
                return self._renew(target, op.actor)
            case ClaimReleased():
                if self._holder(target) != op.actor:
                    return True
                del self.claims[target]
                return False
            case ClaimTransferred():
                return self._hand_over(target, op.actor, event.to, fence, state)
            case VmRequested():
                if target in self.vms:
                    return None
                self.vms.add(target)
                self.owners[target] = account
                return False
            case VmDeleted():
                if target in self.deleted:
                    return True
                self.deleted.add(target)
                self.owners.pop(target, None)
                self.heirs.pop(target, None)
                self.grants.pop(target, None)
                if self._holder(f"{PLACEMENT}/{target}"):
                    del self.claims[f"{PLACEMENT}/{target}"]
                return False
            case GrantGiven():
                if event.account == self.owners[target]:
                    return True
                self.grants.setdefault(target, {})[event.account] = event.level
                return False
            case GrantRevoked():
                return self.grants.get(target, {}).pop(event.account, None) is None
            case OwnershipTransferred():
                owner, heir = self.owners[target], self.heirs.get(target)
                if account == owner and (event.to != owner or heir):
                    self.heirs[target] = "" if event.to == owner else event.to
                elif account != owner and account == event.to == heir:
                    self.owners[target] = event.to
                    self.heirs.pop(target)
                    self.grants.pop(target, None)
                else:
                    return True
                return False
            case AccountKeyRotated():
                key = self.keys.get(account, public_key_of_account(account))
                if event.new_key in (key, self.recovery.get(account)):
                    return True
                self.keys[account] = event.new_key
                self.delegations = {at: given for at, given in self.delegations.items() if at[0] != account}
                return False
            case AccountRecoverySet():
                if event.recovery_key == self.keys.get(account, public_key_of_account(account)):
                    return True
                self.recovery[account] = event.recovery_key
                return False
            case DelegationGiven():
                if event.expires_ms <= self.now_ms:
                    return True
                self.delegations[account, event.node_id] = (frozenset(event.verbs), event.prefix, event.expires_ms)
                return False
            case DelegationRevoked():
                return self.delegations.pop((account, event.node_id), None) is None
            case WorkflowStarted():
                if not state.features.has(event.since) and state.features.void_raise(event.since):
                    return True
                self.turns[account] = (0, b"", event.nodes)
                return False
            case WorkflowClaimed():
                turn, _, nodes = self.turns.get(target, (0, b"", ()))
                if event.turn != turn + 1 or op.node_id not in nodes:
                    return True
                self.turns[target] = (event.turn, event.key, nodes)
                return False
            case CommitteeProposed() | NodeAdmitted() | NodeDismissed():
                return None
        if op.record is RecordKind.VALUE and not op.digest:
            return False
        return None

    def _holder(self, identity: str) -> str:
        claim = self.claims.get(identity)
        if claim is None or (claim[2] and self.now_ms >= claim[2]):
            return ""
        return claim[0]

    def _count(self, space: str, owner: str) -> int:
        return sum(i.startswith(space + "/") and self._holder(i) == owner for i in self.claims)

    def _claim(self, target: str, owner: str, ttl_ms: int, fence: tuple[int, int]) -> bool:
        space = target.split("/", 1)[0]
        is_account = owner.startswith("did:key:")
        if is_account != (space in ("handle", "name")):
            return True
        if (space == "placement") and not ttl_ms:
            return True
        if ttl_ms and space not in ("placement", "address"):
            return True
        holder = self._holder(target)
        end_ms = self.now_ms + ttl_ms if ttl_ms else 0
        if not holder:
            if self._count(space, owner) >= SPACES[space].count_max:
                return True
            self.claims[target] = (owner, fence, end_ms, ttl_ms)
            return False
        if holder != owner:
            return True
        _, first, before_ms, _ = self.claims[target]
        self.claims[target] = (owner, first, end_ms and max(end_ms, before_ms), ttl_ms)
        return False

    def _renew(self, target: str, owner: str) -> bool:
        space, key = target.split("/", 1)
        held = [i for i in self.claims if i.startswith(space + "/") and self._holder(i) == owner] if not key else [target]
        if not held or any(self._holder(i) != owner for i in held):
            return True
        for identity in held:
            _, fence, end_ms, ttl_ms = self.claims[identity]
            self.claims[identity] = (owner, fence, end_ms and max(end_ms, self.now_ms + ttl_ms), ttl_ms)
        return False

    def _hand_over(self, target: str, owner: str, to: str, fence: tuple[int, int], state: State) -> bool:
        space = target.split("/", 1)[0]
        if self._holder(target) != owner or to == owner or self._count(space, to) >= SPACES[space].count_max:
            return True
        # The receiver must be an account, or a node that may write. Any other node could never release the claim.
        if space in ("handle", "name"):
            if not to.startswith("did:key:"):
                return True
        elif not to.startswith("12D3KooW") or not state.may_write(public_key_of_node(to)):
            return True
        ttl_ms = self.claims[target][3]
        self.claims[target] = (to, fence, self.now_ms + ttl_ms if ttl_ms else 0, ttl_ms)
        return False


def replica_root(replica: Replica) -> bytes:
    """Return a replica's current state root."""
    replica.tree.update(replica.state.take_dirty())
    return replica.tree.root()


def claims_of(replica: Replica) -> bytes:
    """Return a replica's claims as bytes."""
    claims = replica.state.claims
    return encode([[i, claims.dump(i)] for i in sorted(claims.ids())])

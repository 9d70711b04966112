"""A Byzantine voter on real links. Its replica works correctly, but the current attack replaces each outgoing frame.

It has only its own key. The simulator's Byzantine voters have no network and know more than a real node could. Here the attacks
also pass through links, rate limits, peer scores, sync and the disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from formation.core.clock import hlc_at
from formation.core.event import ClaimReleased, ClaimTransferred, Topic, ValuePut, VmClaimed, VmDeleted
from formation.core.event.base import TTL_MS_MAX
from formation.core.ids import NodeId, public_key_of_account
from formation.state.consensus.messages import (
    Kind,
    Proposal,
    Vote,
    make_final,
    parse_proposal,
    parse_vote,
    sign_proposal,
    sign_vote,
)
from formation.state.log.ack import Ack, parse_ack, sign_ack
from formation.state.log.block import Block, Head, parse_block, sign_block
from formation.state.log.frames import FRAME_ACK, FRAME_BLOCK
from formation.state.log.op import PlainOp, delegated_op, event_op
from formation.state.replica.effects import Effect, Send, SendTo
from formation.state.service import Level, StateService
from tests.chaos.node import ATTACK, LIE_COUNT
from tests.fuzz.mutations import mutate

HEARD_COUNT_MAX = 2000
FLOOD_COUNT = 100
THEFT_INTERVAL_NS = 500_000_000
_FAR_MS = 600_000


class Liar(StateService):
    """A Byzantine state service. Each attack method takes a frame and its recipient, and returns the frames to send."""

    def __init__(self, dials: memoryview, **parts: Any) -> None:
        super().__init__(**parts)
        self._dials = dials
        self._network_id = self._manifest.network_id
        self._heard: deque[bytes] = deque([FRAME_ACK], maxlen=HEARD_COUNT_MAX)
        self._stole_ns = 0

    def honest(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        return [frame]

    def mute(self, _frame: bytes, _: NodeId) -> Iterable[bytes]:
        return []

    def favour(self, frame: bytes, to: NodeId) -> Iterable[bytes]:
        """Send to one node only, so that it sees quorums that the others lack."""
        return [frame] if self._is_chosen(to) else []

    def garble(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        """Corrupt frames. Sync responses are corrupted too."""
        return [frame[:1] + mutate(self._rng, frame[1:], self._heard)]

    def replay(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        return [*self._rng.choices(self._heard, k=5), frame]

    def flood(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        """Add many frames that can be rejected only by verifying their signature."""
        return [frame, *(frame[:-64] + self._rng.randbytes(32) + frame[-32:] for _ in range(FLOOD_COUNT))]

    def false_acks(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        """Acknowledge blocks that do not exist, in the name of every voter."""
        if frame[:1] != FRAME_ACK:
            return [frame]
        ack = parse_ack(frame[1:]).ack
        heads = tuple(Head(head.lane, head.seq + self._rng.randrange(2), self._rng.randbytes(32)) for head in ack.heads)
        return [self._ack(replace(ack, voter=voter, heads=heads)) for voter in range(len(self.replica.state.committee.seats))]

    def false_finals(self, frame: bytes, to: NodeId) -> Iterable[bytes]:
        """Send one node a finality proof for a different proposal, with forged votes."""
        if frame[0] != Kind.PROPOSAL or not self._is_chosen(to):
            return [frame]
        proposal = replace(parse_proposal(frame[1:]).proposal, cut=())
        entry = sign_proposal(self._key.sign, proposal, network_id=self._network_id)
        votes = [Vote(proposal.epoch, proposal.view, voter, entry.hash) for voter in range(self.status().quorum_size)]
        signed = [sign_vote(self._key.sign, Kind.FINALIZE, vote, network_id=self._network_id) for vote in votes]
        return [bytes((Kind.FINAL,)) + make_final(entry, signed).raw]

    def mislead(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        """As leader, propose a time that expires all leases, a past time, a nonexistent parent, or a cut without one lane."""
        if frame[0] != Kind.PROPOSAL:
            return [frame]
        right = parse_proposal(frame[1:]).proposal
        wrong = (
            replace(right, time_ms=right.time_ms + _FAR_MS),
            replace(right, time_ms=right.time_ms - _FAR_MS),
            replace(right, parent=right.parent[::-1]),
            replace(right, cut=right.cut[1:]),
        )
        return [self._proposal(wrong[right.parent[0] % len(wrong)])]

    def steal(self, frame: bytes, _: NodeId) -> Iterable[bytes]:
        """Write well-formed blocks that claim, release and delete what belongs to others."""
        may_write = self._is_ready and self.replica.own_lane is not None and self.replica.has_room
        is_due = self._clock.now_ns() - self._stole_ns > THEFT_INTERVAL_NS
        if may_write and is_due and not self.replica.state.is_banned(self._key.public_key):
            self._stole_ns = self._clock.now_ns()
            for topic, op in self._thefts():
                self._enqueue(topic, op, Level.OBSERVED, lambda _: None)
                self._dials[LIE_COUNT] += 1
        return [frame]

    def fork(self, frame: bytes, to: NodeId) -> Iterable[bytes]:
        """Send two different blocks with the same sequence number."""
        self.steal(frame, to)
        if frame[:1] != FRAME_BLOCK or not self._is_chosen(to):
            return [frame]
        block = parse_block(frame[1:], network_id=self._network_id).block
        return [self._block(replace(block, hlc=max(block.hlc + 1, hlc_at(self._clock.now_ns()))))]

    def equivocate(self, frame: bytes, to: NodeId) -> Iterable[bytes]:
        """Send two proposals, and two votes, in one view."""
        if frame[0] == Kind.PROPOSAL and self._is_chosen(to):
            proposal = parse_proposal(frame[1:]).proposal
            return [self._proposal(replace(proposal, time_ms=proposal.time_ms + 1))]
        if frame[0] in (Kind.NOTARIZE, Kind.FINALIZE) and self._is_chosen(to):
            kind = Kind(frame[0])
            vote = parse_vote(kind, frame[1:]).vote
            other = Vote(vote.epoch, vote.view, vote.voter, self._rng.randbytes(32))
            return [frame[:1] + sign_vote(self._key.sign, kind, other, network_id=self._network_id).raw, frame]
        return [frame]

    def _thefts(self) -> Iterable[tuple[Topic, PlainOp]]:
        for vm in self.view.vms():
            for ttl_ms in (TTL_MS_MAX, 15_000):
                yield Topic.VM, event_op(VmClaimed(why="theft", ttl_ms=ttl_ms), vm.vm_id)
            yield Topic.VM, delegated_op(VmDeleted(), vm.vm_id, account=public_key_of_account(vm.owner))
        for key in list(self.replica.state.claims.ids())[-8:]:
            yield Topic.CLAIM, event_op(ClaimTransferred(to=self._node_id), key)
            lease = self.view.lease(*key.split("/", 1))
            if lease is not None and key.startswith("name/"):
                account = public_key_of_account(lease.owner)
                yield Topic.CLAIM, delegated_op(ClaimReleased(), key, account=account)
                yield Topic.VALUE, delegated_op(ValuePut(value=b"theft"), f"{lease.owner}/theft", account=account)

    def _is_chosen(self, node_id: NodeId) -> bool:
        return node_id == self._others[0]

    def _ack(self, ack: Ack) -> bytes:
        return FRAME_ACK + sign_ack(self._key.sign, ack, network_id=self._network_id).raw

    def _block(self, block: Block) -> bytes:
        return FRAME_BLOCK + sign_block(self._key.sign, block, network_id=self._network_id).raw

    def _proposal(self, proposal: Proposal) -> bytes:
        return bytes((Kind.PROPOSAL,)) + sign_proposal(self._key.sign, proposal, network_id=self._network_id).raw

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(frame):
                for node_id in self._others:
                    self._tell(frame, node_id)
            case SendTo(node_id, frames):
                for frame in frames:
                    self._tell(frame, node_id)
            case _:
                super()._carry_out(effect)

    def _tell(self, frame: bytes, to: NodeId) -> None:
        told = list(ATTACKS[self._dials[ATTACK]](self, frame, to))
        self._dials[LIE_COUNT] += told != [frame]
        for each in told:
            self._p2p.send_frame(to, each)

    def _take_frame(self, node_id: NodeId, frame: bytes) -> None:
        self._heard.append(frame)
        super()._take_frame(node_id, frame)

    async def _serve_sync(self, node_id: NodeId, data: bytes) -> bytes:
        answer = await super()._serve_sync(node_id, data)
        return mutate(self._rng, answer, self._heard) if ATTACKS[self._dials[ATTACK]] is Liar.garble else answer


Attack = Callable[[Liar, bytes, NodeId], Iterable[bytes]]
DENIABLE: tuple[Attack, ...] = (Liar.mute, Liar.favour, Liar.garble, Liar.replay, Liar.flood, Liar.false_acks, Liar.steal)
PROVABLE: tuple[Attack, ...] = (Liar.false_finals, Liar.mislead, Liar.fork, Liar.equivocate)
"""These can get the key banned, after which peers ignore more of its frames. So they run late, the most certain last."""
ATTACKS: tuple[Attack, ...] = (Liar.honest, *DENIABLE, *PROVABLE)

"""Applies the events that change the committee or the admitted nodes, and keeps approvals and addresses in step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from formation.core.event import (
    CommitteeProposed,
    NodeAdmitted,
    NodeDismissed,
    RecordKind,
)
from formation.core.event.invitation import InvitationEvent, InvitationRedeemed
from formation.core.event.voters import NodeLeft, VoterApproved
from formation.core.ids import node_id_of, public_key_of_node
from formation.releases import Capability
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import (
    ValidatedOp,
    lane_key,
)
from formation.state.machine.cluster.approvals import Approvals
from formation.state.machine.cluster.dismissal import dismissed_with
from formation.state.machine.cluster.features import UNRECORDED_LEVEL, Features
from formation.state.machine.cluster.invitations import Invitations
from formation.state.machine.cluster.size_gate import SizeGate
from formation.state.machine.object_table import ObjectTable
from formation.state.machine.writers import BANNED_VOID, Writers


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRules:
    """Connects the sections of the final state that concern members."""

    committee: CommitteeState
    writers: Writers
    features: Features
    size_gate: SizeGate
    invitations: Invitations
    approvals: Approvals
    objects: ObjectTable
    assign_address: Callable[[str], object]
    """Gives a node the address that its membership entitles it to."""
    in_use: Callable[[], set[str]]
    """Returns the result of `nodes_in_use`."""

    def apply(self, op: ValidatedOp, *, height: int, now_ms: int) -> str:
        """Apply an ordered operation about members, and return its void reason, or ""."""
        match event := op.event:
            case CommitteeProposed():
                new = [seat for seat in event.voters if seat.public_key not in self.committee.committee.index_of]
                if any(self.writers.is_banned(seat.public_key) for seat in new):
                    return BANNED_VOID
                return self.committee.apply(lane_key(op.lane), event, op.object_id, height=height) or self._follow_decision(
                    height=height, now_ms=now_ms
                )
            case VoterApproved():
                return self.approvals.approve(op, event, height=height, now_ms=now_ms, is_upgraded=self._is_upgraded)
            case NodeLeft():
                if not self._is_upgraded():
                    return f"not all members run version {event.since}"
                return self.writers.leave(op, height) or self._follow_dismissal(op.node_id)
            case NodeAdmitted() | InvitationRedeemed() if self._is_admitted_by_leaver(op):
                return "the admitting voter is leaving the committee"
            case NodeAdmitted():
                return self._admit(op)
            case NodeDismissed():
                return self.writers.dismiss(op, height) or self._follow_dismissal(op.object_id)
            case InvitationEvent():
                void = self.invitations.apply(op, event, now_ms, is_upgraded=self._is_upgraded)
                return void or self._follow_membership(op.object_id)
        raise AssertionError(f"no handler for the ordered operation {op.verb}")

    def _admit(self, op: ValidatedOp) -> str:
        """Admit a node. An admitted voter stays a member, and keeps its VMs, when it leaves the committee."""
        key = public_key_of_node(op.object_id)
        if key in self.committee.committee.index_of:
            void = self.size_gate.void_until_upgraded("the node is already a voter, and admitting one", lane_key(op.lane), key)
            if void:
                return void
        return self.writers.admit(op) or self._follow_membership(op.object_id)

    def _is_admitted_by_leaver(self, op: ValidatedOp) -> bool:
        """Whether the admitting voter's removal is decided. It could otherwise undo its dismissal before the handover."""
        if self.committee.decision is None or not self.features.has(Capability.STRICT_DISMISSAL.since):
            return False
        host = op.node_id
        if isinstance(op.event, InvitationRedeemed) and (invitation := self.invitations.issued.get(op.event.invitation.hex())):
            host = invitation.issuer
        return host not in self.committee.current_and_next()[-1].node_ids

    def _follow_decision(self, *, height: int, now_ms: int) -> str:
        """If the proposal just applied has decided the next committee, settle the approvals."""
        if self.committee.decision is None:
            return ""
        dismissed, intents = self.approvals.settle(height=height, now_ms=now_ms)
        if dismissed and self.features.has(Capability.STRICT_DISMISSAL.since):
            in_use = self.in_use()
            invited = self.invitations.members
            for voter in list(map(node_id_of, dismissed)):
                dismissed += dismissed_with(
                    voter, intents, committee=self.committee, admitted=self.writers.admitted, invited=invited, in_use=in_use
                )
        for key in dismissed:
            if not self.writers.end_admission(key, height):
                self._follow_dismissal(node_id_of(key))
        return ""

    def _follow_dismissal(self, node_id: str) -> str:
        self.approvals.withdraw_additions(public_key_of_node(node_id))
        return self._follow_membership(node_id)

    def _follow_membership(self, node_id: str) -> str:
        """Free a dismissed node's address, or assign one to a readmitted node, which does not advertise itself again."""
        self.invitations.forget_member(node_id)
        if node_id in self.objects.cells[RecordKind.NODE.value]:
            self.assign_address(node_id)
        return ""

    def _is_upgraded(self) -> bool:
        return self.features.has(UNRECORDED_LEVEL)

"""Derives the pending changes of the committee from the approvals in the state, and what one voter owes them. Pure.

A voter approves a change in one of five ways. The first three are written to the state by that voter, because they depend on
its settings. The last two follow from the state alone, and last only while their condition holds. In all cases, the newest
decision wins, so a voter's operator can withdraw.

1. Its operator ran the command on it.
2. One of its `node.admins` signed the motion, at any voter. Its owner's signature suffices to remove voters that it cannot
   reach itself, unless the cluster would then tolerate fewer Byzantine voters.
3. It, or one of its admins, invited the node as a voter.
4. *The third voter.* In a committee of two, the voter that joined as the other's invited voter approves the other's invited
   third voter. Two voters tolerate no fault, so this weakens no guarantee.
5. *A resignation.* All voters approve a voter's request to be removed, unless the cluster would then tolerate fewer Byzantine
   voters. The voter could as well switch itself off, which is worse for availability, but keeps that bound.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from formation.core.codec import Verify, decode
from formation.core.errors import DecodeError
from formation.core.event.state import Seat
from formation.core.event.voters import MOTION_VERB, Motion, VoterApproved
from formation.core.ids import NetworkId, NodeId, node_id_of, public_key_of_node
from formation.core.intent import FUTURE_MS_MAX, SignedIntent, is_intent_signature_valid, parse_intent
from formation.core.quorum import byzantine_count_max
from formation.state.machine.apply import State
from formation.state.machine.cluster.approvals import LIFETIME_MS, Approval, seats_after
from formation.state.machine.cluster.invitations import Invitation

# How long the voters try one approved change before they prefer the next. Normally a change takes about a second.
TURN_MS = 15_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingChange:
    """A change of the committee that at least one voter approves."""

    motion: Motion
    """The oldest approval's motion. Its names and addresses count, so that all voters propose the same seats."""
    seats: tuple[Seat, ...]
    """The next committee."""
    approvers: frozenset[str]
    is_approved: bool
    """A quorum approves."""
    since_height: int
    newest_ms: int
    expires_ms: int
    """When the oldest approval expires."""


def pending_changes(state: State, now_ms: int) -> list[PendingChange]:
    """Return the changes that could be applied to the current committee, oldest first."""
    by_change: dict[str, dict[str, Approval]] = {}
    for (voter, change_id), held in state.approvals.held.items():
        if held.is_alive(now_ms) and state.writers.may_vote(public_key_of_node(voter)):
            by_change.setdefault(change_id, {})[voter] = held
    found = []
    for decisions in by_change.values():
        given = {voter: held for voter, held in sorted(decisions.items()) if not held.motion.is_withdrawn}
        oldest = min(given.values(), key=lambda held: held.since_height, default=None)
        if oldest is None or state.approvals.check(oldest.motion):
            continue
        approvers = given.keys() | (_implied(state, oldest.motion, given.keys(), now_ms) - decisions.keys())
        found.append(
            PendingChange(
                motion=oldest.motion,
                seats=seats_after(state.committee.seats, oldest.motion),
                approvers=frozenset(approvers),
                is_approved=len(approvers) >= state.committee.committee.quorum_size,
                since_height=oldest.since_height,
                newest_ms=max(held.at_ms for held in given.values()),
                expires_ms=min(held.at_ms for held in given.values()) + LIFETIME_MS,
            )
        )
    return sorted(found, key=lambda change: (change.since_height, change.motion.change_id))


def _implied(state: State, motion: Motion, given: Collection[str], now_ms: int) -> set[str]:
    """Return the voters that approve by rule 4 or 5."""
    voters = state.committee.committee.node_ids
    if len(motion.public_keys) != 1 or (motion.add and motion.remove):
        return set()
    (subject,) = map(node_id_of, motion.public_keys)
    if motion.remove:
        is_resignation = subject in given and _keeps_byzantine_bound(state, 1)
        return {voter for voter in voters if is_resignation and not state.is_banned(public_key_of_node(voter))}
    invitation = state.invitations.members.get(subject)
    if len(voters) != 2 or invitation is None or not _is_open(state, invitation, now_ms) or invitation.issuer not in given:
        return set()
    joined = ((voter, state.invitations.members.get(voter)) for voter in voters)
    return {voter for voter, own in joined if own is not None and own.is_voter and own.issuer == invitation.issuer}


def in_turn(changes: Sequence[PendingChange], state: State, now_ms: int) -> list[PendingChange]:
    """Return the approved changes in the order in which to try them.

    Voters may disagree on which new voter is reachable, and so propose different changes. The order therefore rotates while
    nothing happens, in step on all voters, until a quorum prefers the same one.
    """
    approved = [change for change in changes if change.is_approved]
    if not approved:
        return []
    times = (*(change.newest_ms for change in approved), *(each.time_ms for each in state.approvals.changed.values()))
    first = max(0, now_ms - max(times)) // TURN_MS % len(approved)
    return approved[first:] + approved[:first]


def open_invitations(state: State, now_ms: int) -> list[Invitation]:
    """Return the invitations of the members that were invited as voters and have not had a seat since."""
    return [each for each in state.invitations.members.values() if _is_open(state, each, now_ms)]


def _is_open(state: State, invitation: Invitation, now_ms: int) -> bool:
    if not invitation.is_voter or invitation.node_id in state.committee.committee.node_ids:
        return False
    changed = state.approvals.changed.get(invitation.node_id)
    return now_ms < invitation.redeemed_ms + LIFETIME_MS and (changed is None or changed.time_ms < invitation.redeemed_ms)


def read_signed_motion(raw: bytes, state: State, *, verify: Verify, network_id: NetworkId) -> tuple[SignedIntent, Motion]:
    """Parse an intent with a motion, and verify that the account's current key signed it for this cluster.

    Raises:
      DecodeError: the intent is malformed, is not a motion, or has no such signature.
    """
    signed = parse_intent(raw)
    if signed.intent.verb != MOTION_VERB:
        raise DecodeError(f"the intent's verb is not {MOTION_VERB}")
    if signed.intent.key != state.accounts.key_in_force(signed.account_id):
        raise DecodeError("the motion is not signed by the account's current key")
    if not is_intent_signature_valid(verify, signed, network_id=network_id):
        raise DecodeError("the motion's signature is not valid for this cluster")
    return signed, decode(signed.intent.body, Motion, what="motion")


@dataclass(frozen=True, slots=True, kw_only=True)
class Trust:
    """Whose motions a voter records as its own (rule 2)."""

    admins: Collection[str]
    owners: Collection[str]
    unreachable: frozenset[str]
    """The voters that it has not heard from for longer than a restart takes."""

    def covers(self, account_id: str, motion: Motion, state: State) -> bool:
        """Whether an account may decide on a motion."""
        if account_id in self.admins:
            return True
        is_loss = not motion.add and self.unreachable.issuperset(map(node_id_of, motion.public_keys))
        is_safe = not motion.is_forced and _keeps_byzantine_bound(state, len(motion.remove))
        return account_id in self.owners and is_loss and is_safe


def _keeps_byzantine_bound(state: State, removed_count: int) -> bool:
    count = len(state.committee.committee.node_ids)
    return count > removed_count and byzantine_count_max(count - removed_count) == byzantine_count_max(count)


def admins_decisions(
    state: State, own_id: NodeId, *, trust: Trust, verify: Verify, network_id: NetworkId, now_ms: int
) -> list[VoterApproved]:
    """Return the events that record the motions which trusted accounts signed after this voter's own last decision."""
    newest: dict[str, VoterApproved] = {}
    for raw in sorted({held.intent for held in state.approvals.held.values() if held.intent}):
        try:
            if parse_intent(raw).account_id not in (*trust.admins, *trust.owners):
                continue
            # The voter that stored the intent may be Byzantine, so only the signed part counts.
            signed, motion = read_signed_motion(raw, state, verify=verify, network_id=network_id)
        except DecodeError:
            continue
        if not trust.covers(signed.account_id, motion, state):
            continue
        at_ms = signed.intent.created_ms
        known = newest.get(motion.change_id) or state.approvals.held.get((own_id, motion.change_id))
        is_current = now_ms - LIFETIME_MS < at_ms <= now_ms + FUTURE_MS_MAX and motion.height <= state.height
        # The motion's height came from a node, and may be false. The time of signing is the client's own.
        changes = (state.approvals.changed.get(node_id_of(key)) for key in motion.public_keys)
        if any(change is not None and change.time_ms > at_ms for change in changes):
            continue
        if is_current and (known is None or known.at_ms < at_ms) and not state.approvals.check(motion):
            newest[motion.change_id] = VoterApproved(motion=motion, at_ms=at_ms, intent=raw)
    return list(newest.values())

"""Records the feature level and this voter's approvals, and proposes the approved changes of the committee one after another.

Everything is derived from the final state, so a restart loses nothing. See `formation.node.features.cluster.approvals` for the
rules.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence

import structlog
import trio

from formation.core.codec import decode, encode, verify_ed25519
from formation.core.errors import ConflictError, DeniedError, FormationError
from formation.core.event import CommitteeProposed, Topic
from formation.core.event.state import Seat
from formation.core.event.voters import APPROVAL_OBJECT_ID, LEVEL_OBJECT_ID, LevelRaised, Motion, VoterApproved
from formation.core.ids import NodeId, public_key_of_node
from formation.node.advertise import UNKNOWN_MEMBER_WAIT_S
from formation.node.features.cluster.approvals import (
    PendingChange,
    Trust,
    admins_decisions,
    in_turn,
    open_invitations,
    pending_changes,
)
from formation.node.features.cluster.readiness import Obstacle, addresses_of, find_obstacle, online_voters, serve_reports
from formation.node.queries.local import LocalNode
from formation.node.writes import write_final
from formation.releases import release_of
from formation.state.change_feed import ChangeFilter, Level
from formation.state.machine.cluster.approvals import seats_after
from formation.state.machine.cluster.features import NEWEST_LEVEL, RECORDED_LEVELS, UPGRADE_HINT, needs_version
from formation.state.machine.cluster.invitations import Invitation

log = structlog.get_logger(__name__)

REVIEW_PROTOCOL = "/formation/review/1"
"""A voter sends its height. The other reaches it, records what it approves, and returns its own height."""
_HEIGHT_SIZE_MAX_BYTES = 9
# A review is one or two writes. A voter that takes longer still approves, only after the command has returned.
REVIEW_TIMEOUT_S = 20.0
# While a change waits for a new voter or a handover, neither of which is an event.
BUSY_POLL_S = 0.5
# Covers changes that arrive with a snapshot, and expiry.
IDLE_POLL_S = 10.0
# Retry interval after a failed write, so that a permanent failure does not fill the log of operations.
RETRY_S = 5.0
_HEIGHT_POLL_S = 0.05
_WANTED = ChangeFilter(topics=frozenset({Topic.COMMITTEE, Topic.NODE}), levels=frozenset({Level.CERTIFIED, Level.FINAL}))


def now_ms(local: LocalNode) -> int:
    """Return the time by which approvals expire. Spine time does not advance in an idle cluster."""
    return max(local.now_ms(), local.state.replica.state.time_ms)


def pending(local: LocalNode) -> list[PendingChange]:
    """Return the pending changes, oldest first."""
    return pending_changes(local.state.replica.state, now_ms(local))


def invited_motion(local: LocalNode, invitation: Invitation) -> Motion:
    """Return the motion that gives an invited node its seat."""
    node_id = NodeId(invitation.node_id)
    seat = Seat(invitation.name, public_key_of_node(node_id), addresses_of(local, node_id))
    height = local.state.replica.state.height
    return Motion(add=(seat,), remove=(), is_dismissal=False, is_forced=False, is_withdrawn=False, height=height)


async def ask_for_reviews(local: LocalNode) -> None:
    """Have the other online voters record their approvals now, so that a command can report what is really missing."""

    async def ask(voter: NodeId) -> None:
        request = encode(local.state.replica.state.height)
        with contextlib.suppress(FormationError):
            response = await local.p2p.request(voter, REVIEW_PROTOCOL, request, response_size_max_bytes=_HEIGHT_SIZE_MAX_BYTES)
            await _reach(local, decode(response, int))

    with trio.move_on_after(REVIEW_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for voter in online_voters(local) - {local.node_id}:
                nursery.start_soon(ask, NodeId(voter))


async def _reach(local: LocalNode, height: int) -> None:
    while local.state.replica.state.height < height:  # noqa: ASYNC110 - a height may come without any change
        await trio.sleep(_HEIGHT_POLL_S)


def check_approvals_usable(local: LocalNode) -> None:
    """Raise `ConflictError` while some member is too old to record approvals."""
    features, since = local.state.replica.state.features, VoterApproved.since
    # The write itself also considers versions that are not final yet.
    local.state.view.check_known(VoterApproved)
    if not features.has(since):
        raise ConflictError(needs_version(VoterApproved.verb, since, features.older_than(since).values()), hint=UPGRADE_HINT)


async def obstacle_to(local: LocalNode, change: PendingChange) -> Obstacle | None:
    """Return why this node would not propose an approved change now, if there is a reason."""
    state = local.state.replica.state
    if void := state.size_gate.void_reason(public_key_of_node(local.node_id), CommitteeProposed(voters=change.seats)):
        return Obstacle(void, "upgrade those nodes; formation node list shows the versions")
    own = state.approvals.held.get((local.node_id, change.motion.change_id))
    return None if own is not None and own.motion.is_forced else await find_obstacle(local, change.seats)


def _trust_of(local: LocalNode) -> Trust:
    others = (each for each in local.state.view.voter_ids() if each != local.node_id)
    unreachable = frozenset(each for each in others if not local.is_reachable_member(each))
    return Trust(admins=local.settings.admins, owners=local.household.owners(), unreachable=unreachable)


class Proposer:
    """Acts on the approvals while this node is a voter."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._changed = trio.Event()
        self._recording = trio.Lock()
        self._raisable_since_s: float | None = None
        serve_reports(local)
        local.p2p.serve_requests(REVIEW_PROTOCOL, self._serve_review, request_size_max_bytes=_HEIGHT_SIZE_MAX_BYTES)

    async def run(self) -> None:
        """Follow the state until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            while True:
                self._changed = trio.Event()
                try:
                    is_busy = await self._step()
                except FormationError as exc:
                    log.info("voters.change_deferred", reason=exc.message)
                    await trio.sleep(RETRY_S)
                    continue
                with trio.move_on_after(BUSY_POLL_S if is_busy else IDLE_POLL_S):
                    await self._changed.wait()

    async def _watch(self) -> None:
        async for _ in self._local.state.changes(wanted=_WANTED):
            self._changed.set()

    async def _step(self) -> bool:
        """Do what the state asks of this voter. Return whether a change is under way."""
        if self._local.state.replica.state.committee.decision is not None:
            return True
        if not self._local.state.replica.state.writers.may_vote(public_key_of_node(self._local.node_id)):
            return False
        await self._raise_level()
        try:
            check_approvals_usable(self._local)
        except ConflictError:
            # Operators propose directly meanwhile, and their proposals must stand.
            return False
        try:
            await self.record()
        finally:
            # One approval that cannot be written must not hold up the other changes.
            is_busy = await self._propose()
        return is_busy or self._local.state.replica.state.committee.decision is not None

    async def _raise_level(self) -> None:
        """Record the highest feature level that all members advertise."""
        features, view = self._local.state.replica.state.features, self._local.state.view
        if features.has(NEWEST_LEVEL):
            return
        # Certified advertisements count, because they become final with the write at the latest.
        members = [view.node(node_id) for node_id in view.member_ids() if view.may_write(node_id)]
        releases = [release_of(node.version) for node in members if node is not None]
        level = _newest_level_of(releases)
        if level is None or features.has(level):
            self._raisable_since_s = None
            return
        if self._raisable_since_s is None:
            self._raisable_since_s = trio.current_time()
        has_waited = trio.current_time() >= self._raisable_since_s + UNKNOWN_MEMBER_WAIT_S
        if None not in members or (has_waited and not features.void_raise(level)):
            await write_final(self._local, LevelRaised(level=level, without=()), LEVEL_OBJECT_ID)

    # ── approving ──

    async def record(self) -> None:
        """Write the approvals that follow from the admins' signed motions and from invitations."""
        local = self._local
        async with self._recording:
            for event in admins_decisions(
                local.state.replica.state,
                local.node_id,
                trust=_trust_of(local),
                verify=verify_ed25519,
                network_id=local.manifest.network_id,
                now_ms=now_ms(local),
            ):
                await write_final(local, event, APPROVAL_OBJECT_ID)
            for invitation in open_invitations(local.state.replica.state, now_ms(local)):
                if (approval := self._approval_of(invitation)) is not None:
                    await write_final(local, approval, APPROVAL_OBJECT_ID)

    def _approval_of(self, invitation: Invitation) -> VoterApproved | None:
        local, state = self._local, self._local.state.replica.state
        if invitation.issuer != local.node_id and invitation.account not in local.settings.admins:
            return None
        motion = invited_motion(local, invitation)
        # Until the node has advertised itself, its addresses are unknown, unless an earlier approval has already fixed them.
        if local.state.view.node(invitation.node_id) is None and all(
            change.motion.change_id != motion.change_id for change in pending(local)
        ):
            return None
        own = state.approvals.held.get((local.node_id, motion.change_id))
        if (own is not None and own.at_ms >= invitation.redeemed_ms) or state.approvals.check(motion):
            return None
        return VoterApproved(motion=motion, at_ms=invitation.redeemed_ms, intent=b"")

    async def _serve_review(self, caller: NodeId, request: bytes) -> bytes:
        if not {caller, self._local.node_id}.issubset(self._local.state.view.voter_ids()):
            raise DeniedError("only voters review approvals", hint="formation voter list shows them")
        with trio.move_on_after(REVIEW_TIMEOUT_S):
            await _reach(self._local, decode(request, int))
            await self.record()
        return encode(self._local.state.replica.state.height)

    # ── proposing ──

    async def _propose(self) -> bool:
        """Propose the first approved change that is safe now, or else withdraw. Return whether any is approved."""
        local, state = self._local, self._local.state.replica.state
        epoch = state.committee.committee.epoch
        changes = [each for each in in_turn(pending(local), state, now_ms(local)) if local.node_id in each.approvers]
        chosen = None
        for change in changes:
            if await obstacle_to(local, change) is None:
                chosen = change
                break
        committee = local.state.replica.state.committee
        if committee.committee.epoch != epoch or committee.decision is not None:
            return True
        proposed = committee.proposed().get(public_key_of_node(local.node_id))
        if chosen is None:
            if proposed is not None and self._is_from_approval(proposed):
                await self._write_proposal(committee.seats, epoch)
        elif chosen.seats != proposed and chosen in pending(local):
            await self._write_proposal(chosen.seats, epoch)
        return bool(changes)

    def _is_from_approval(self, proposed: Sequence[Seat]) -> bool:
        """Tell this module's proposals from those that an operator made directly, as version 0.1.0 does."""
        state = self._local.state.replica.state
        seats = state.committee.seats
        return any(seats_after(seats, held.motion) == tuple(proposed) for held in state.approvals.held.values())

    async def _write_proposal(self, seats: tuple[Seat, ...], epoch: int) -> None:
        try:
            await write_final(self._local, CommitteeProposed(voters=seats), f"epoch/{epoch + 1}")
        except FormationError:
            committee = self._local.state.replica.state.committee
            # The proposal of every voter beyond the quorum is void.
            if committee.decision is None and committee.committee.epoch == epoch:
                raise


def _newest_level_of(releases: Collection[tuple[int, ...]]) -> str | None:
    """Return the newest feature level that all of these releases have."""
    for level in reversed(RECORDED_LEVELS):
        if all(release_of(level) <= release for release in releases):
            return level
    return None

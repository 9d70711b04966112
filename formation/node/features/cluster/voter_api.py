"""API routes for the committee and the admitted nodes. Changes require a voter's unix socket or one of its `node.admins`.

While some member is older than 0.2.0, approvals cannot be recorded. A request then becomes this voter's one proposal for the
next epoch, as in that version, and counts for no other voter. If only the voters to be removed are older, a forced removal
first raises the feature level without them.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Collection, Sequence
from typing import Annotated

import msgspec
import trio

from formation.api.cluster import (
    CHANGE_VOTERS,
    GET_VOTERS,
    NamedNode,
    ShownVoters,
    VoterChange,
    VoterMotion,
    VoterPlan,
    VoterProposal,
)
from formation.core.codec import encode, verify_ed25519
from formation.core.errors import ConflictError, DecodeError, FormationError, UsageError
from formation.core.event import CommitteeProposed, NodeAdmitted, NodeDismissed
from formation.core.event.state import Seat
from formation.core.event.voters import APPROVAL_OBJECT_ID, LEVEL_OBJECT_ID, LevelRaised, Motion, VoterApproved
from formation.core.ids import node_id_of, public_key_of_node
from formation.core.intent import check_intent
from formation.core.manifest import without_placeholders
from formation.node.features.cluster.approvals import PendingChange, read_signed_motion
from formation.node.features.cluster.motions import Motions, find_node, motion_between
from formation.node.features.cluster.proposer import ask_for_reviews, check_approvals_usable, now_ms, obstacle_to, pending
from formation.node.features.cluster.readiness import Obstacle, find_obstacle, online_voters
from formation.node.http.route import API_HINT, ApiRoute, RouteRequest, check_admin, json_object, json_route
from formation.node.queries.local import LocalNode
from formation.node.queries.state import StateQueries, command_of
from formation.node.writes import check_voter, write_final
from formation.state.machine.cluster.approvals import APPROVAL_COUNT_MAX, seats_after
from formation.state.machine.cluster.features import FIRST_RECORDED_LEVEL, describe_names

# A node that has just started connects and catches up within seconds, so wait that long before refusing it.
READY_WAIT_S = 8.0
# The voters propose an approved change within a moment. The response says whether they have.
DECISION_WAIT_S = 5.0
_POLL_S = 0.2
_FORCE_HINT = "--force skips this check, at the risk of a cluster without a quorum"

Texts = Annotated[tuple[str, ...], msgspec.Meta(max_length=APPROVAL_COUNT_MAX)]


class VoterRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A change of the committee or of the admitted nodes."""

    action: str = ""
    """propose, approve, withdraw, submit, admit or dismiss."""
    add: Texts = ()
    """The voters that `propose` adds, as node names, node ids, or NAME=NODE_ID@MULTIADDR."""
    remove: Texts = ()
    nodes: Texts = ()
    """The nodes to which `approve` and `withdraw` apply."""
    node: str = ""
    """The node to which `admit` and `dismiss` apply."""
    force: bool = False
    dismiss: bool = False
    """The removed voters also stop being members."""
    dry_run: bool = False
    """Write nothing, and return the `motions` for an account to sign."""
    intents: Texts = ()
    """For `submit`: the signed motions, in base64. They also count at the other voters that the account administers."""


class VoterApi:
    """Handlers for the voter routes."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._queries = StateQueries(local)
        self._motions = Motions(local)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_VOTERS, self.get_voters),
            ApiRoute("POST", CHANGE_VOTERS.path, self.post_voters, body=VoterRequest, answer=ShownVoters | VoterPlan),
        )

    @property
    def _seats(self) -> tuple[Seat, ...]:
        return self._local.state.replica.state.committee.seats

    # ── reading ──

    async def get_voters(self, _: RouteRequest) -> ShownVoters:
        """Get the committee, the pending changes with their approvals, and the admitted nodes."""
        obstacles: dict[str, Obstacle | None] = {}

        async def examine(change: PendingChange) -> None:
            obstacles[change.motion.change_id] = await obstacle_to(self._local, change)

        async with trio.open_nursery() as nursery:
            for change in pending(self._local) if self._local.state.status().is_voter else ():
                if change.is_approved:
                    nursery.start_soon(examine, change)
        state = self._local.state.replica.state
        changes = pending(self._local)
        rows = [
            self._row(each.motion, each.approvers, obstacles.get(each.motion.change_id), each.expires_ms) for each in changes
        ]
        direct: dict[tuple[Seat, ...], list[str]] = {}
        for key, seats in state.committee.proposed().items():
            if all(change.seats != seats for change in changes):
                direct.setdefault(seats, []).append(node_id_of(key))
        for seats, by in sorted(direct.items(), key=lambda item: -len(item[1])):
            row = self._row(motion_between(self._seats, seats, height=0), by, None, None)
            rows.append(row | {"command": command_of(self._seats, seats)})
        return self._queries.voters(rows)

    def _row(self, motion: Motion, by: Collection[str], obstacle: Obstacle | None, expires_ms: int | None) -> VoterProposal:
        names = {node_id_of(seat.public_key): seat.name for seat in self._seats}
        agreed = sorted(name for node_id, name in names.items() if node_id in by)
        missing = [name for node_id, name in names.items() if node_id not in by]
        return {
            **self._described(motion),
            "command": self._command(motion),
            "seats": [_named(seat) for seat in seats_after(self._seats, motion)],
            "by": agreed,
            "agreed_count": len(by),
            "needed_count": self._local.state.status().quorum_size,
            "missing": missing,
            "expires_ms": expires_ms,
            "waiting": None if obstacle is None else {"text": obstacle.text, "hint": obstacle.hint},
        }

    def _described(self, motion: Motion) -> VoterChange:
        return {
            "change_id": motion.change_id,
            "add": [{**_named(seat), "addresses": list(without_placeholders(seat.addresses))} for seat in motion.add],
            "remove": [_named(seat) for seat in self._seats if seat.public_key in motion.remove],
            "is_dismissal": motion.is_dismissal,
        }

    def _command(self, motion: Motion) -> str:
        """Return the command with which the other operators approve."""
        if len(motion.add) + len(motion.remove) > 1:
            return command_of(self._seats, seats_after(self._seats, motion))
        (key,) = motion.public_keys
        name = next(seat.name for seat in (*motion.add, *self._seats) if seat.public_key == key)
        with contextlib.suppress(FormationError):
            if find_node(self._local, name, also=[(node_id_of(key), name)]) == node_id_of(key):
                return f"formation voter approve {name}"
        return f"formation voter approve {node_id_of(key)}"

    # ── writing ──

    async def post_voters(self, request: RouteRequest) -> ShownVoters | VoterPlan:
        """Approve a committee change, withdraw an approval, or admit or dismiss a node, and wait until that is final.

        Raises:
          DeniedError: the caller is not an admin, or this node is not a voter.
          UsageError: the body or the proposed committee is invalid.
          NotFoundError: a name matches no node.
          ConflictError: a name is ambiguous, the change is void, or the next committee would not work.
          QuorumError: the change was stored but did not become final in time.
        """
        check_admin(request, "change the voters or admitted nodes")
        body = _parse(request.body)
        if body.action not in ("propose", "approve"):
            check_voter(self._local)
        if body.dry_run and body.action in ("admit", "dismiss", "submit"):
            raise UsageError(f"{body.action} has no dry run", hint="omit dry_run")
        if body.action in ("admit", "dismiss"):
            await self._admit_or_dismiss(body)
        elif body.action == "submit":
            await self._approve([self._read_intent(text) for text in body.intents])
        else:
            motions = await self._plan(body)
            if body.dry_run:
                rows: list[VoterMotion] = [
                    {**self._described(each), "motion": base64.b64encode(encode(each)).decode()} for each in motions
                ]
                return {"motions": rows, "can_sign": not self._is_direct(motions)}
            if self._is_direct(motions) or (body.action == "withdraw" and not body.nodes and not motions):
                await self._propose_directly(motions, is_withdrawal=body.action == "withdraw")
                await self._complete_dismissals(motions)
            else:
                await self._approve([VoterApproved(motion=each, at_ms=now_ms(self._local), intent=b"") for each in motions])
        return await self.get_voters(request)

    async def _plan(self, body: VoterRequest) -> list[Motion]:
        await self._wait_handed_over()
        match body.action:
            case "propose":
                motions = await self._motions.propose(body.add, body.remove, is_dismissal=body.dismiss)
            case "approve":
                motions = self._motions.approve(body.nodes)
            case "withdraw":
                motions = self._motions.withdraw(body.nodes)
            case _:
                hint = "use propose, approve, withdraw, submit, admit or dismiss"
                raise UsageError(f"unknown action {body.action[:40]!r}", hint=hint)
        if motions:
            # A former voter may repeat the command that removed it.
            check_voter(self._local)
        height = self._local.state.replica.state.height
        motions = [msgspec.structs.replace(each, height=height, is_forced=body.force) for each in motions]
        for motion in () if body.action == "withdraw" else motions:
            self._check_versions(motion)
            # An approval may come early, because the voters check again before they propose.
            if not body.force and (body.action == "propose" or self._is_direct(motions)):
                await self._check_safe(motion)
        return motions

    async def _wait_handed_over(self) -> None:
        """Let a decided change finish, so that the request is judged against the committee that it will apply to."""
        with trio.move_on_after(DECISION_WAIT_S):
            while self._local.state.replica.state.committee.decision is not None:  # noqa: ASYNC110 - a handover is no event
                await trio.sleep(_POLL_S)

    def _check_versions(self, motion: Motion) -> None:
        if (void := self._version_void(motion)) and not self._raises_level(motion):
            hint = "upgrade those nodes (formation node list shows versions), or replace or dismiss them"
            if self._raises_level(msgspec.structs.replace(motion, is_forced=True)):
                older = describe_names(self._local.state.replica.state.features.older_than(FIRST_RECORDED_LEVEL).values())
                hint = f"upgrade {older}, or add --force; those that really are older then stop until they are upgraded"
            raise ConflictError(f"cannot change to committee size {len(seats_after(self._seats, motion))}: {void}", hint=hint)

    def _version_void(self, motion: Motion) -> str:
        event = CommitteeProposed(voters=seats_after(self._seats, motion))
        return self._local.state.replica.state.size_gate.void_reason(public_key_of_node(self._local.node_id), event)

    def _raises_level(self, motion: Motion) -> bool:
        """Whether this is a forced removal of the only voters that, with their admitted nodes, keep the feature level down."""
        features = self._local.state.replica.state.features
        if not motion.is_forced or motion.add or motion.is_withdrawn or features.recorded:
            return False
        # Unless a version blocks the removal, no node but the dismissed voters may be left behind.
        is_harmless = motion.is_dismissal and features.older_than(FIRST_RECORDED_LEVEL).keys() <= set(motion.remove)
        is_needed = is_harmless or bool(self._version_void(motion))
        return is_needed and not features.void_raise(FIRST_RECORDED_LEVEL, without=motion.remove)

    async def _check_safe(self, motion: Motion) -> None:
        local, seats = self._local, seats_after(self._seats, motion)
        deadline_s = trio.current_time() + (READY_WAIT_S if motion.add else 0)
        while (obstacle := await find_obstacle(local, seats, may_be_older=self._is_direct([motion]))) is not None:
            if trio.current_time() >= deadline_s:
                raise ConflictError(obstacle.text, hint=f"{obstacle.hint}; {_FORCE_HINT}")
            await trio.sleep(_POLL_S)
        for node_id in map(node_id_of, motion.remove) if motion.is_dismissal else ():
            if node_id in online_voters(local) and self._has_vms(node_id):
                raise ConflictError(
                    f"{local.node_name(node_id)} still has VMs, which a dismissal would stop",
                    hint="run formation cluster leave on it, or use --force",
                )

    def _has_vms(self, node_id: str) -> bool:
        return any(vm.placement is not None and vm.placement.node_id == node_id for vm in self._local.state.view.vms())

    def _is_direct(self, motions: Sequence[Motion]) -> bool:
        """Whether to propose directly: approvals are unavailable, or other voters began this change before they were."""
        if any(map(self._raises_level, motions)):
            return False
        try:
            check_approvals_usable(self._local)
        except ConflictError:
            return True
        state = self._local.state.replica.state
        proposed = {motion_between(self._seats, seats, height=0).change_id for seats in state.committee.proposed().values()}
        proposed -= {change_id for _, change_id in state.approvals.held}
        return len(motions) == 1 and motions[0].change_id in proposed

    async def _propose_directly(self, motions: Sequence[Motion], *, is_withdrawal: bool) -> None:
        if len(motions) > 1 and not is_withdrawal:
            check_approvals_usable(self._local)
        local, state = self._local, self._local.state.replica.state
        held = (state.approvals.held.get((local.node_id, motion.change_id)) for motion in motions)
        is_recorded = is_withdrawal and any(each is not None and not each.motion.is_withdrawn for each in held)
        has_proposed = public_key_of_node(local.node_id) in state.committee.proposed()
        if (motions or is_withdrawal) and (has_proposed or not is_recorded):
            seats = self._seats if is_withdrawal else seats_after(self._seats, motions[0])
            await write_final(local, CommitteeProposed(voters=seats), f"epoch/{local.state.status().epoch + 1}")
        if is_recorded:
            # The approval stays, and counts again once the older member is upgraded, so this must not look like a success.
            check_approvals_usable(local)

    def _read_intent(self, text: str) -> VoterApproved:
        local = self._local
        try:
            raw = base64.b64decode(text, validate=True)
            signed, motion = read_signed_motion(
                raw, local.state.replica.state, verify=verify_ed25519, network_id=local.manifest.network_id
            )
        except (ValueError, DecodeError) as exc:
            raise UsageError(f"invalid signed motion: {exc}", hint="formation account show lists the current key") from exc
        check_intent(verify_ed25519, signed, network_id=local.manifest.network_id, now_ms=local.now_ms())
        return VoterApproved(motion=motion, at_ms=signed.intent.created_ms, intent=raw)

    async def _approve(self, events: Sequence[VoterApproved]) -> None:
        local = self._local
        for event in events:
            if self._raises_level(event.motion):
                await write_final(local, LevelRaised(level=FIRST_RECORDED_LEVEL, without=event.motion.remove), LEVEL_OBJECT_ID)
            await self._keep_members(event.motion)
            own = local.state.replica.state.approvals.held.get((local.node_id, event.motion.change_id))
            # This decision must be the newest, whatever the clocks say.
            at_ms = event.at_ms if own is None else max(event.at_ms, own.at_ms + 1)
            try:
                await write_final(local, msgspec.structs.replace(event, at_ms=at_ms), APPROVAL_OBJECT_ID)
            except ConflictError:
                if event.motion.is_withdrawn or not self._is_made(event.motion):
                    raise
        if any(event.intent for event in events):
            await ask_for_reviews(local)
        wanted = {event.motion.change_id for event in events}
        with trio.move_on_after(DECISION_WAIT_S):
            while local.state.replica.state.committee.decision is None and any(  # noqa: ASYNC110 - a handover is no event
                change.is_approved and change.motion.change_id in wanted for change in pending(local)
            ):
                await trio.sleep(_POLL_S)
        if not local.state.replica.state.features.recorded:
            await self._complete_dismissals([event.motion for event in events])

    async def _complete_dismissals(self, motions: Sequence[Motion]) -> None:
        """Dismiss removed voters one by one. A direct proposal dismisses nobody, and in 0.2.0 a voter can admit itself again.

        Raises:
          ConflictError: the voter is removed, but only another voter can dismiss it.
        """
        local = self._local
        for motion in (each for each in motions if each.is_dismissal and not each.is_withdrawn):
            await self._wait_handed_over()
            is_made = self._is_made(motion)
            for key in sorted(set(motion.remove) - {seat.public_key for seat in motion.add}):
                state = local.state.replica.state
                # The admitting voter may not be the last to propose. The seat keeps the node a member until the change.
                is_due = is_made or (state.host_of(key) == local.node_id and self._is_direct([motion]))
                if is_due and key in state.admitted and local.state.status().is_voter:
                    try:
                        await self._admit_or_dismiss(VoterRequest(action="dismiss", node=node_id_of(key)))
                    except ConflictError:
                        # Another voter may have been faster.
                        if key in local.state.replica.state.admitted:
                            raise

    def _is_made(self, motion: Motion) -> bool:
        """Whether other voters completed the change while this one approved it."""
        decision = self._local.state.replica.state.committee.decision
        voters = {seat.public_key for seat in (self._seats if decision is None else decision.seats)}
        added = {seat.public_key for seat in motion.add}
        return all((key in voters) == (key in added) for key in motion.public_keys)

    async def _keep_members(self, motion: Motion) -> None:
        """Admit a voter that loses only its vote. A founder was never admitted, and would lose its VMs with its seat."""
        local = self._local
        for key in () if motion.is_dismissal or motion.is_withdrawn else motion.remove:
            node_id = node_id_of(key)
            is_kept = self._has_vms(node_id) or (not motion.add and node_id in online_voters(local))
            if is_kept and key not in local.state.replica.state.admitted:
                # Void if another voter was faster, or the node is banned.
                with contextlib.suppress(ConflictError):
                    await write_final(local, NodeAdmitted(), node_id)

    async def _admit_or_dismiss(self, body: VoterRequest) -> None:
        local, state = self._local, self._local.state.replica.state
        node_id = find_node(local, body.node)
        key, name = public_key_of_node(node_id), local.node_name(node_id)
        if key in state.committee.committee.index_of and body.action == "admit":
            raise ConflictError(f"{name} is already a voter", hint="voters may write; formation voter list shows them")
        if key in state.committee.committee.index_of and key not in state.admitted:
            raise ConflictError(f"{name} is a voter", hint=f"formation voter remove {name} --dismiss")
        if body.action == "dismiss" and (host := state.host_of(key)) not in ("", local.node_id):
            raise ConflictError(
                f"{name} was admitted by {local.node_name(host)}",
                hint=f"run formation voter dismiss {node_id} on that voter, or on any voter once that one no longer votes",
            )
        await write_final(local, NodeAdmitted() if body.action == "admit" else NodeDismissed(), node_id)


def _named(seat: Seat) -> NamedNode:
    return {"name": seat.name, "node_id": node_id_of(seat.public_key)}


def _parse(body: bytes) -> VoterRequest:
    try:
        return msgspec.convert(json_object(body), VoterRequest)
    except (msgspec.ValidationError, UnicodeError) as exc:
        reason = str(exc).replace("`array`", "a list")
        raise UsageError(f"invalid request: {reason}", hint=API_HINT) from exc

"""Serves `formation join`: checks a redemption against the final state, and writes it.

Anyone who can connect may send a request. The state machine repeats every check, so those here only give clear errors and keep
void operations out of the log. A request without a valid signature learns nothing about the cluster.
"""

from __future__ import annotations

from functools import partial

import structlog
import trio

from formation.core.codec import decode, encode, verify_ed25519
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, QuorumError, UnavailableError
from formation.core.event.invitation import redeem_statement
from formation.core.ids import NodeId, node_id_of
from formation.core.units import format_duration
from formation.node.features.cluster import join_wire
from formation.node.features.cluster.addresses import reachable_members
from formation.node.features.cluster.join_wire import JoinRequest, JoinResponse
from formation.node.queries.local import LocalNode
from formation.p2p.discovery.service import refusal_hint
from formation.p2p.limits.rate import Rate
from formation.releases import release_of
from formation.state.change_feed import Level
from formation.state.machine.cluster.invitations import Invitation, Status

# Requests per minute; a join takes two. Those without a valid signature are counted apart, so that outsiders cannot use up the
# budget of invited machines. Telling them apart costs one signature check, which is less than opening the stream.
REQUEST_COUNT_MAX, REQUEST_PER_INVITATION_MAX = 1200, 60
INVALID_COUNT_MAX, INVALID_PER_PEER_MAX = 120, 20
# Redemptions written per minute. One per invitation is enough, unless the cluster has no quorum.
WRITE_COUNT_MAX, WRITE_PER_INVITATION_MAX = 600, 6
FINAL_TIMEOUT_S = 20.0
_INVITE_HINT = "ask for a new token: formation cluster invite"

log = structlog.get_logger(__name__)


class JoinServer:
    """The member's side of the join protocol."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._requests = Rate(count_max=REQUEST_COUNT_MAX, per_key_max=REQUEST_PER_INVITATION_MAX)
        self._invalid = Rate(count_max=INVALID_COUNT_MAX, per_key_max=INVALID_PER_PEER_MAX)
        self._writes = Rate(count_max=WRITE_COUNT_MAX, per_key_max=WRITE_PER_INVITATION_MAX)

    def serve(self) -> None:
        """Register the protocol."""
        for protocol, level in join_wire.LEVELS.items():
            self._local.p2p.serve_requests(
                protocol, partial(self._serve, level), request_size_max_bytes=join_wire.REQUEST_SIZE_MAX_BYTES
            )

    async def _serve(self, level: str, caller: NodeId, raw: bytes) -> bytes:
        request, local = decode(raw, JoinRequest), self._local
        node_id, event = node_id_of(request.node_key), request.redemption
        try:
            self._authenticate(request)
        except FormationError:
            _limit(self._invalid, caller)
            raise
        _limit(self._requests, event.invitation)
        if release_of(level) < release_of(needed := local.state.view.proven_level()):
            raise ConflictError(
                f"{join_wire.TOO_OLD} {needed} or later, but this machine runs {level}",
                hint="upgrade Formation on this machine, and run the same command again; this attempt has not used the token",
            )
        if self._invitation(request).dial and (refusal := local.p2p.score_of(node_id).refusal):
            # The connection is under the invitation's key, so it does not show that the node itself could connect.
            raise DeniedError(
                f"{local.settings.name} would not connect to this node; the token is still valid",
                hint=f"formation cluster node-id prints its id; on the members, {refusal_hint(node_id, refusal)}",
            )
        if not self._is_member(request) and not request.is_dry_run:
            _limit(self._writes, event.invitation)
            await self._redeem(request)
        joined = local.state.view.invitation_of(node_id)
        response = JoinResponse(
            manifest=local.manifest.to_cbor(),
            members=reachable_members(local, count_max=join_wire.MEMBER_COUNT_MAX),
            is_unneeded=local.state.view.may_write(node_id) and (joined is None or joined.key != event.invitation),
        )
        return encode(response)

    def _authenticate(self, request: JoinRequest) -> None:
        network_id, event = self._local.manifest.network_id, request.redemption
        if request.network_id in self._local.manifest.ancestors:
            raise DeniedError("the token was created before the cluster was recovered", hint=_INVITE_HINT)
        if request.network_id != network_id:
            raise NotFoundError("the token is for another cluster than the one at its addresses", hint=_INVITE_HINT)
        statement = redeem_statement(network_id, node_id=node_id_of(request.node_key), name=event.name)
        if not verify_ed25519(self._invitation(request).key, statement, event.signature):
            raise DeniedError("the request is not signed with the invitation's key", hint=_INVITE_HINT)

    def _invitation(self, request: JoinRequest) -> Invitation:
        """Look up the request's invitation. A member's own is found even after it was pruned."""
        invitations, key = self._local.state.replica.state.invitations, request.redemption.invitation
        joined = invitations.members.get(node_id_of(request.node_key))
        found = joined if joined is not None and joined.key == key else invitations.issued.get(key.hex())
        if found is None:
            raise NotFoundError("the cluster does not know this invitation", hint=_INVITE_HINT)
        return found

    def _is_member(self, request: JoinRequest) -> bool:
        """Return whether the node is a member already, or False if it can become one. Otherwise raise the reason."""
        local, event, node_id = self._local, request.redemption, node_id_of(request.node_key)
        state, now_ms = local.state.replica.state, local.now_ms()
        invitation = self._invitation(request)
        is_member = state.may_write(request.node_key)
        status = state.invitations.status(invitation, now_ms)
        if status is not Status.OPEN and not (is_member and invitation.node_id == node_id):
            raise self._ended(invitation, status, now_ms)
        if holder := state.invitations.holder_of_name(event.name, other_than=node_id):
            raise ConflictError(
                f"the name {event.name!r} is taken by a node of cluster {local.manifest.name!r}; the token is still valid",
                hint=f"choose another with --name NAME, or free it on a voter: formation voter dismiss {holder}",
            )
        if not is_member and (void := state.invitations.void_redemption(event, node_id, now_ms)):
            raise ConflictError(f"the cluster cannot admit this node: {void}", hint="ask the operator who invited you")
        return is_member

    def _ended(self, invitation: Invitation, status: Status, now_ms: int) -> FormationError:
        match status:
            case Status.USED:
                return DeniedError(
                    f"the invitation was already used by node {invitation.name!r}",
                    hint="a token admits one machine, once; create another with formation cluster invite",
                )
            case Status.REVOKED:
                reason = "was revoked"
            case Status.EXPIRED:
                reason = f"expired {format_duration((now_ms - invitation.expires_ms) / 1000)} ago"
            case _:
                reason = f"is no longer valid: its issuer {self._local.node_name(invitation.issuer)} is not a voter any more"
        return DeniedError(f"the invitation {reason}", hint=_INVITE_HINT)

    async def _redeem(self, request: JoinRequest) -> None:
        state, node_id = self._local.state, node_id_of(request.node_key)
        if not state.status().may_write:
            raise UnavailableError("the node is no longer a member of the cluster", hint=_INVITE_HINT)
        try:
            with trio.fail_after(FINAL_TIMEOUT_S):
                await state.append_event(request.redemption, node_id, level=Level.FINAL)
        except trio.TooSlowError as exc:
            raise QuorumError(
                f"the cluster's voters did not confirm the admission within {FINAL_TIMEOUT_S:.0f} s",
                hint="check the quorum with formation status on a member, then run the same command again",
            ) from exc
        except ConflictError:
            # Another redemption was ordered first, possibly this node's own through another member.
            if not self._is_member(request):
                raise
        log.info("node.joined", node_id=node_id, name=request.redemption.name)


def _limit(rate: Rate, key: bytes | str) -> None:
    if not rate.take(key, now_s=trio.current_time()):
        raise UnavailableError("too many attempts to join", hint="try again in a minute")

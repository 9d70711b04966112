"""API routes that issue, list and revoke invitations. The client generates the key, so no node ever holds a token.

Only a voter can issue or revoke. Another node forwards the request, and the voter accepts it if one of its admins signed it.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
import trio

from formation.api.cluster import LIST_INVITATIONS, WRITE_INVITATION, InvitationResult, ShownInvitation
from formation.core.codec import decode, encode, sha256
from formation.core.errors import ConflictError, DeniedError, NotFoundError, QuorumError, UnavailableError, UsageError
from formation.core.event import InvitationIssued, InvitationRevoked
from formation.core.event.invitation import LIFETIME_MAX_MS, issue_statement, revoke_statement
from formation.core.event.state import PublicKey
from formation.core.ids import NodeId
from formation.core.intent import FUTURE_MS_MAX, TimeMs
from formation.core.model.join_token import ID_LENGTH, MEMBER_COUNT_MAX
from formation.core.model.peer_address import DirectAddress
from formation.node.features.cluster.addresses import evidence_for, reachable_members
from formation.node.features.cluster.dial_out import check_dial_count
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.identity import read_network_key
from formation.node.queries.local import LocalNode
from formation.p2p.limits.rate import Rate
from formation.state.change_feed import Level
from formation.state.machine.cluster.invitations import Invitation

PROTOCOL = "/formation/invite/1"
# A request has about 300 bytes, and an address up to 270 more.
REQUEST_SIZE_MAX_BYTES = 1024
# Forwarded requests per minute. Each costs a signature check.
FORWARDED_COUNT_MAX, FORWARDED_PER_NODE_MAX = 600, 120
# An invitation often follows another one, and then waits for the handover to the committee that includes that voter.
FINAL_TIMEOUT_S = 20.0
FORWARD_TIMEOUT_S = FINAL_TIMEOUT_S + 5.0


class InvitationRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Asks a voter to issue or revoke an invitation. Bytes are base64 in JSON."""

    key: PublicKey
    """The invitation's public key."""
    voter: Annotated[str, msgspec.Meta(max_length=64)]
    """The id of the voter that is asked."""
    is_revocation: bool = False
    expires_ms: TimeMs = 0
    is_voter: bool = False
    account: Annotated[str, msgspec.Meta(max_length=128)] = ""
    signature: Annotated[bytes, msgspec.Meta(max_length=64)] = b""
    """The account's signature of the issue statement or revoke statement."""
    dial: DirectAddress | msgspec.UnsetType = msgspec.UNSET
    """The multiaddr at which the members are to connect to the invited machine."""


class InvitationApi:
    """Handlers for the invitation routes, and for requests that other nodes forward."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        self._forwarded = Rate(count_max=FORWARDED_COUNT_MAX, per_key_max=FORWARDED_PER_NODE_MAX)

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_INVITATIONS, self.get_invitations, listed_by="id"),
            json_route(WRITE_INVITATION, self.post_invitation, body=InvitationRequest),
        )

    def serve(self) -> None:
        """Register the protocols for forwarded requests and for account keys."""
        self._local.p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=REQUEST_SIZE_MAX_BYTES)

    async def get_invitations(self, _: RouteRequest) -> list[ShownInvitation]:
        """List the invitations that are open or expired less than a day ago. They contain no secrets."""
        issued = self._local.state.replica.state.invitations.issued
        return [self._row(each) for each in sorted(issued.values(), key=lambda each: (each.expires_ms, each.key))]

    def _row(self, invitation: Invitation) -> ShownInvitation:
        local = self._local
        return {
            "id": invitation.key.hex()[:ID_LENGTH],
            "key": invitation.key.hex(),
            "status": local.state.replica.state.invitations.status(invitation, local.now_ms()).value,
            "is_voter": invitation.is_voter,
            "expires_ms": invitation.expires_ms,
            "dial": invitation.dial,
            "issuer": invitation.issuer,
            "issuer_name": local.node_name(invitation.issuer),
            "account": invitation.account,
            "node_id": invitation.node_id,
            "node_name": invitation.name,
        }

    async def post_invitation(self, request: RouteRequest) -> InvitationResult:
        """Issue or revoke an invitation, and wait until that is final. For admins only.

        After an issue, the response has the rest of a token, including the key of a private cluster.

        Raises:
          DeniedError: the caller is not an admin of this node, or of the voter that the request is forwarded to.
          ConflictError: a member runs an older version, or the request is void.
          QuorumError: the request did not become final in time.
        """
        check_admin(request, "issue or revoke invitations")
        asked = parse_body(request.body, InvitationRequest)
        if asked.voter not in self._local.state.view.voter_ids():
            raise DeniedError(f"{asked.voter!r} is not a voter", hint="formation voter list shows the voters")
        invitation_id = asked.key.hex()[:ID_LENGTH]
        result: InvitationResult = {"id": invitation_id} if asked.is_revocation else self._token_parts(invitation_id)
        await (self._write(asked) if asked.voter == self._local.node_id else self._forward(asked))
        return result

    def _token_parts(self, invitation_id: str) -> InvitationResult:
        local = self._local
        committee, key_file = local.state.replica.state.committee.committee, local.settings.network_key
        members = reachable_members(local, count_max=MEMBER_COUNT_MAX)
        mapping, listen = local.p2p.reachability().mapping, local.settings.listen
        return {
            "id": invitation_id,
            "evidence": evidence_for(local, members),
            "port": int(listen[0].split("/")[4]) if listen else 0,
            "port_mapping": msgspec.to_builtins(mapping),
            "members": [{"node_id": member.node_id, "addresses": list(member.addresses)} for member in members],
            "epoch": committee.epoch,
            "committee_hash": sha256(encode(committee)).hex(),
            "security": local.settings.security,
            "network_key": "" if key_file is None else read_network_key(key_file).hex(),
        }

    async def _forward(self, asked: InvitationRequest) -> None:
        with trio.move_on_after(FORWARD_TIMEOUT_S):
            await self._local.p2p.request(NodeId(asked.voter), PROTOCOL, encode(asked), response_size_max_bytes=1)
            return
        raise UnavailableError(f"{self._local.node_name(asked.voter)} did not respond", hint="formation voter list")

    async def _serve(self, caller: NodeId, raw: bytes) -> bytes:
        asked, local = decode(raw, InvitationRequest), self._local
        if not local.state.view.may_write(caller) or asked.account not in local.settings.admins:
            raise DeniedError(
                f"{local.settings.name} accepts this only from its admins, through a member",
                hint="add your account to node.admins there",
            )
        if not self._forwarded.take(caller, now_s=trio.current_time()):
            raise UnavailableError("rate limit for forwarded invitations exceeded", hint="try again in a minute")
        await self._write(asked)
        return b"\0"

    async def _write(self, asked: InvitationRequest) -> None:
        local = self._local
        invitations, network_id = local.state.replica.state.invitations, local.manifest.network_id
        known = invitations.issued.get(asked.key.hex())
        event: InvitationIssued | InvitationRevoked
        if asked.is_revocation:
            statement, event = revoke_statement(network_id, invitation=asked.key), InvitationRevoked()
            _check_revocable(known)
        else:
            self._check_issuable(asked, known)
            statement = issue_statement(
                network_id, invitation=asked.key, issuer=local.node_id, expires_ms=asked.expires_ms, is_voter=asked.is_voter
            )
            event = InvitationIssued(
                expires_ms=asked.expires_ms,
                is_voter=asked.is_voter,
                account=asked.account,
                signature=asked.signature,
                dial=asked.dial,
            )
        if asked.account and not invitations.is_signed_by(asked.account, statement, asked.signature):
            raise DeniedError(
                "the request is not signed with the account's current key", hint="formation account show lists that key"
            )
        with trio.move_on_after(FINAL_TIMEOUT_S):
            await local.state.append_event(event, asked.key.hex(), level=Level.FINAL)
            return
        raise QuorumError(
            f"the voters did not confirm the request within {FINAL_TIMEOUT_S:.0f} s",
            hint="check the quorum with formation status, then try again",
        )

    def _check_issuable(self, asked: InvitationRequest, known: Invitation | None) -> None:
        if known is not None:
            raise ConflictError("the invitation already exists", hint="generate a new key for each invitation")
        if asked.dial is not msgspec.UNSET:
            check_dial_count(self._local)
        left_ms = asked.expires_ms - self._local.now_ms()
        if not -FUTURE_MS_MAX < left_ms <= LIFETIME_MAX_MS + FUTURE_MS_MAX:
            raise UsageError(
                "the invitation has already expired, or would last more than 30 days",
                hint="check that the clocks of the client and the node agree",
            )


def _check_revocable(known: Invitation | None) -> None:
    if known is None:
        raise NotFoundError("no such invitation", hint="formation cluster invitations lists them")
    if known.node_id:
        raise ConflictError(
            f"the invitation was already used by node {known.name!r}",
            hint=f"to remove that node, run formation voter dismiss {known.node_id}",
        )

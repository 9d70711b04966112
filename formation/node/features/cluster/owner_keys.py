"""Keeps the encrypted account keys of same-owner invitations, and hands each to the one node that has redeemed it.

Rules:
1. A key is in a file on this node only, never in the replicated state.
2. It is sent only encrypted to the node that the final state names as the invitation's user. Whoever else has the token, before
   or after its use, therefore learns nothing.
3. It is deleted once that node has run, when the invitation ends unused, and when the account's key is rotated.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
import trio

from formation.api.cluster import STORE_OWNER_KEY, OwnerKeyStored
from formation.core.codec import decode, encode, verify_ed25519
from formation.core.crypto.owner_key import SEALED_SIZE_MAX_BYTES
from formation.core.crypto.sealed_box import seal
from formation.core.errors import ConflictError, DecodeError, DeniedError
from formation.core.event.invitation import redeem_statement
from formation.core.event.state import PublicKey
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.ids import NodeId, node_id_of
from formation.node.features.cluster import join_wire
from formation.node.http.route import ApiRoute, RouteRequest, check_admin, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.state.machine.cluster.invitations import Invitation, Status

DIRECTORY_NAME = "owner-keys"
# Requests check the rules themselves, so this only bounds how long a useless file stays.
SWEEP_INTERVAL_S = 60.0
# A node that has forwarded an invitation to a voter learns of it a moment later.
ISSUE_TIMEOUT_S, ISSUE_POLL_S = 10.0, 0.1
# An interrupted join can be repeated for this long.
RESUME_MS_MAX = 24 * 3600 * 1000
_INVITE_HINT = "create a new token: formation cluster invite --same-owner"


class OwnerKeyDeposit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An account key for the machine that redeems an invitation. Bytes are base64 in JSON."""

    key: PublicKey
    """The invitation's public key."""
    account_key: PublicKey
    """The public half of the account key."""
    sealed: Annotated[bytes, msgspec.Meta(max_length=SEALED_SIZE_MAX_BYTES)]


class OwnerKeys:
    """The keys on this node: at most one for each invitation in the state."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local

    @property
    def _directory(self) -> Path:
        return self._local.settings.data_dir / DIRECTORY_NAME

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(STORE_OWNER_KEY, self.post_owner_key, body=OwnerKeyDeposit),)

    def serve(self) -> None:
        """Register the protocol."""
        self._local.p2p.serve_requests(
            join_wire.OWNER_KEY_PROTOCOL, self._serve, request_size_max_bytes=join_wire.REQUEST_SIZE_MAX_BYTES
        )

    async def run(self) -> None:
        """Delete the keys that no machine can get any more, until cancelled."""
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            with suppress(OSError):
                for path in self._directory.glob("[0-9a-f]" * 64):
                    if await self._read(path.name) is None:
                        path.unlink()

    async def post_owner_key(self, request: RouteRequest) -> OwnerKeyStored:
        """Store an encrypted account key for the machine that redeems an invitation. For admins only.

        Raises:
          DeniedError: the caller is not an admin of this node.
          ConflictError: the key's account has no such invitation.
          HostError: the key cannot be stored.
        """
        check_admin(request, "issue or revoke invitations")
        deposit = parse_body(request.body, OwnerKeyDeposit)
        with trio.move_on_after(0 if self._local.state.status().is_voter else ISSUE_TIMEOUT_S):
            while self._invitation(deposit.key) is None:  # noqa: ASYNC110 - it may come with a snapshot, which is no event
                await trio.sleep(ISSUE_POLL_S)
        if not self._is_needed(deposit):
            raise ConflictError("this node knows no such invitation of the key's account", hint=_INVITE_HINT)
        await trio.to_thread.run_sync(self._write, deposit)
        return {}

    async def _serve(self, _: NodeId, raw: bytes) -> bytes:
        request = decode(raw, join_wire.JoinRequest)
        node_id, event = node_id_of(request.node_key), request.redemption
        statement = redeem_statement(self._local.manifest.network_id, node_id=node_id, name=event.name)
        invitation = self._invitation(event.invitation)
        if invitation is None or not verify_ed25519(invitation.key, statement, event.signature):
            raise DeniedError("the request is not signed with an invitation's key", hint=_INVITE_HINT)
        with host_errors("the inviting node cannot read the account key", hint="check its disk"):
            deposit = await self._read(invitation.key.hex())
        if deposit is None:
            raise DeniedError("the invitation has ended, or the account's key has changed since", hint=_INVITE_HINT)
        if request.is_dry_run:
            return b"\0"
        if invitation.node_id != node_id:
            raise DeniedError("only the node that has used the invitation gets the account key", hint=_INVITE_HINT)
        return seal(deposit.sealed, node_id)

    def _invitation(self, key: bytes) -> Invitation | None:
        return self._local.state.replica.state.invitations.issued.get(key.hex())

    def _is_needed(self, deposit: OwnerKeyDeposit) -> bool:
        state, view = self._local.state.replica.state, self._local.state.view
        invitation, now_ms = self._invitation(deposit.key), self._local.now_ms()
        if invitation is None or state.accounts.key_in_force(invitation.account) != deposit.account_key:
            return False
        if not invitation.node_id:
            return state.invitations.status(invitation, now_ms) is Status.OPEN
        is_joining = view.may_write(invitation.node_id) and view.node(invitation.node_id) is None
        return is_joining and now_ms < invitation.redeemed_ms + RESUME_MS_MAX

    async def _read(self, name: str) -> OwnerKeyDeposit | None:
        """Return the key in a file, unless it is missing, damaged or no longer needed. Raises OSError."""
        try:
            deposit = decode(await trio.to_thread.run_sync((self._directory / name).read_bytes), OwnerKeyDeposit)
        except (FileNotFoundError, DecodeError):
            return None
        return deposit if self._is_needed(deposit) else None

    def _write(self, deposit: OwnerKeyDeposit) -> None:
        with host_errors(f"cannot write in {self._directory}", hint="check the node's disk"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            replace_durably(self._directory / deposit.key.hex(), encode(deposit), mode=0o600)

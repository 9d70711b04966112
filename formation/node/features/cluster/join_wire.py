"""The messages between `formation join` and a member (see schemas/core.cddl)."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.event import InvitationRedeemed
from formation.core.event.state import PublicKey
from formation.core.model.join_token import Member

PROTOCOL = "/formation/join/4"
LEVELS = {PROTOCOL: "0.5.0", "/formation/join/3": "0.4.0", "/formation/join/2": "0.3.0", "/formation/join/1": "0.2.0"}
"""The protocols, newest first, have the same messages. A machine uses the newest that it knows, which shows its level."""
TOO_OLD = "the cluster needs Formation"
"""How the refusal of an older machine begins."""
# Takes the same request after a same-owner invitation, and responds with the encrypted account key.
OWNER_KEY_PROTOCOL = "/formation/owner-key/1"
# A request with the longest name has 270 bytes.
REQUEST_SIZE_MAX_BYTES = 512
# A manifest of 31 founders, and the members' addresses.
RESPONSE_SIZE_MAX_BYTES = 128 * 1024
# They become the new node's bootstrap addresses.
MEMBER_COUNT_MAX = 8


class JoinRequest(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Asks a member to admit a node."""

    network_id: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    node_key: PublicKey
    redemption: InvitationRedeemed
    is_dry_run: bool
    """Only check the redemption, which leaves the invitation unused."""


class JoinResponse(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The node is a member or, after a dry run, can become one. A refusal is an error response."""

    manifest: bytes
    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBER_COUNT_MAX)]
    is_unneeded: bool
    """The node is a member without this invitation, which stays unused."""

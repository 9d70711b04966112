"""The token that `formation cluster invite` prints and `formation join` reads. No I/O.

A token is `fmjoin1_` and lower-case base32 without padding, so that it is one word in any shell and selected by a double click.
The bytes are a two-byte length, a `JoinToken` in CBOR, and the first four bytes of the SHA-256 of both. The length tells a
truncated token from an altered one. The checksum only catches accidents: the cluster's state decides what a token is worth.

A token is a secret, so no error quotes any part of it.
"""

from __future__ import annotations

import base64
import re
from contextlib import suppress
from typing import Annotated

import msgspec

from formation.core.codec import decode, encode, sha256
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, UsageError
from formation.core.ids import NodeId, account_id_of, node_id_of
from formation.core.intent import TimeMs
from formation.core.manifest import TrustedCommittee
from formation.core.model.peer_address import DIALABLE_PATTERN

PREFIX = "fmjoin1_"
# Any one member is enough to join. Each further one adds about 100 characters.
MEMBER_COUNT_MAX = 4
ADDRESS_COUNT_MAX = 6
# More than the largest valid token with a line break and indentation every few characters.
TEXT_LENGTH_MAX = 64 * 1024
# Shown in lists. Collisions among a few thousand invitations are negligible.
ID_LENGTH = 12
_LENGTH_SIZE_BYTES, _CHECKSUM_SIZE_BYTES = 2, 4
_ANY_PREFIX = re.compile(r"fmjoin([0-9]{1,4})_")
# What terminals, mail programs and chat clients add: white space, line continuations, quotes and invisible characters.
_DECORATION = re.compile(r"[\s\\'\"`<>\u00ad\u200b-\u200d\u2018\u2019\u201c\u201d\ufeff]")
_COPY_HINT = "copy the whole token again, or create a new one with formation cluster invite"

_Bytes32 = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Address = Annotated[str, msgspec.Meta(pattern=rf"\A{DIALABLE_PATTERN}\Z")]


class Member(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A node through which the cluster can be reached."""

    public_key: _Bytes32
    addresses: Annotated[tuple[Address, ...], msgspec.Meta(min_length=1, max_length=ADDRESS_COUNT_MAX)]

    @property
    def node_id(self) -> NodeId:
        """The member's PeerId."""
        return node_id_of(self.public_key)


class JoinToken(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Everything that a new machine needs, and everything that it must not take from a member on trust."""

    seed: _Bytes32
    """The invitation's key is derived from this seed."""
    network_id: _Bytes32
    expires_ms: TimeMs
    is_voter: bool
    account: _Bytes32 | None
    """The first key of the inviting account."""
    network_key: _Bytes32 | None
    is_tls: bool
    """The inviter's `node.security` is `tls`."""
    trusted: TrustedCommittee | None
    """The committee when the token was made; None while that is the founders'."""
    members: Annotated[tuple[Member, ...], msgspec.Meta(min_length=1, max_length=MEMBER_COUNT_MAX)]
    """If the members dial the new machine, the last one is that machine, under the invitation's key."""

    @property
    def dial(self) -> str:
        """The address at which the members dial the new machine; empty if the machine dials them."""
        last = self.members[-1]
        return last.addresses[0] if last.public_key == KeyPair(self.seed).public_key else ""

    @property
    def inviters(self) -> tuple[Member, ...]:
        """The members, without the new machine."""
        return self.members[:-1] if self.dial else self.members

    def __repr__(self) -> str:
        return f"JoinToken(network_id={self.network_id.hex()[:16]}…)"


class OwnerToken(JoinToken, frozen=True, kw_only=True):
    """A token for another machine of the inviter. Its only member has the account key for it (see `owner_key`)."""

    account_key: _Bytes32
    """The public half of that key."""

    @property
    def account_id(self) -> str:
        """The inviting account."""
        return account_id_of(self.account or self.account_key)


def format_token(token: JoinToken) -> str:
    """Return a token's text."""
    body = encode(token)
    data = len(body).to_bytes(_LENGTH_SIZE_BYTES, "big") + body
    return PREFIX + _to_base32(data + sha256(data)[:_CHECKSUM_SIZE_BYTES])


def parse_token(text: str) -> JoinToken:
    """Parse a token as a user pasted it, or raise UsageError."""
    word = _DECORATION.sub("", text[:TEXT_LENGTH_MAX]).removeprefix("formationjoin")
    prefix = _ANY_PREFIX.match(word)
    if prefix is None or len(text) > TEXT_LENGTH_MAX:
        raise UsageError(
            f"this is not an invitation token, which begins with {PREFIX}",
            hint="run formation cluster invite on a voter, and copy all that it prints",
        )
    if prefix[0] != PREFIX:
        raise UsageError("the token was altered, or made by a newer version", hint="copy it again, or upgrade formation")
    digits = word[prefix.end() :]
    altered = UsageError("the token was altered or damaged: its checksum does not match", hint=_COPY_HINT)
    if not re.fullmatch("[a-z2-7]*", digits):
        raise altered
    data = _from_base32(digits)
    signed, checksum = data[:-_CHECKSUM_SIZE_BYTES], data[-_CHECKSUM_SIZE_BYTES:]
    size_bytes = _LENGTH_SIZE_BYTES + int.from_bytes(data[:_LENGTH_SIZE_BYTES], "big")
    if len(signed) < size_bytes:
        raise UsageError("the token is truncated or damaged: it is shorter than it was made", hint=_COPY_HINT)
    # Comparing the text also covers the unused bits of its last character.
    if len(signed) != size_bytes or sha256(signed)[:_CHECKSUM_SIZE_BYTES] != checksum or _to_base32(data) != digits:
        raise altered
    for kind in (JoinToken, OwnerToken):
        with suppress(DecodeError):
            return decode(signed[_LENGTH_SIZE_BYTES:], kind)
    raise UsageError("the token was altered: its content is invalid", hint=_COPY_HINT)


def outside_fixes(port: int, *, mapping: str = "") -> tuple[str, ...]:
    """List the ways to admit a machine that cannot reach the inviter's TCP port. `mapping`: the state of UPnP, if on."""
    upnp = 'or let the router do that with UPnP: set port_mapping = "on" under [node], restart the node, and invite again'
    return (
        "if the new machine has a public address, run formation cluster invite --dial ITS_ADDRESS",
        f"or forward TCP port {port} on the router, and run formation cluster invite --address ROUTER_ADDRESS",
        f"port mapping is on, but {mapping}" if mapping else upnp,
    )


def _to_base32(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def _from_base32(digits: str) -> bytes:
    """Decode the whole bytes in a text of any length."""
    return base64.b32decode(digits + "a" * (-len(digits) % 8), casefold=True)[: len(digits) * 5 // 8]

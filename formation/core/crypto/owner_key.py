"""The account key that a same-owner invitation hands to the new machine. No I/O.

The inviter encrypts it to the invitation's key, and leaves it with its node. That node cannot read it, and the token does not
contain it. `formation.node.features.cluster.owner_keys` decides who gets it.
"""

from __future__ import annotations

import msgspec

from formation.core.codec import decode, encode
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import seal, unseal

# An encrypted key file has about 230 bytes.
SEALED_SIZE_MAX_BYTES = 1024


class OwnerKey(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a key file, and whether its owner has backed it up."""

    text: str
    is_saved: bool

    def __repr__(self) -> str:
        return "OwnerKey(…)"


def seal_owner_key(key: OwnerKey, invitation: KeyPair) -> bytes:
    """Encrypt a key so that only the token's holder can read it."""
    return seal(encode(key), invitation.node_id)


def open_owner_key(response: bytes, *, invitation: KeyPair, node_key: KeyPair) -> OwnerKey:
    """Decrypt the inviting node's response, which that node has encrypted again, to the new one. Raises DecodeError."""
    return decode(unseal(unseal(response, node_key), invitation), OwnerKey)

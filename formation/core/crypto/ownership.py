"""An account's signed statement that a node is its own, and may therefore have the account's secret settings.

The statement names no cluster, so it stays valid after `formation cluster recover`.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.codec import Context, encode, signed_bytes, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.ids import NetworkId

OWNERSHIP_FILE_NAME = "owner.json"
"""This file is in the data directory. `formation init` and `formation join` write it."""


class Ownership(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An account's signature of a node id."""

    account: Annotated[str, msgspec.Meta(max_length=128)]
    key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]

    def is_for(self, node_id: str) -> bool:
        """Whether `key` has signed for this node. The caller must check that the key is the account's."""
        return verify_ed25519(self.key, _statement(self.account, node_id), self.signature)


def sign_ownership(key: KeyPair, *, account: str, node_id: str) -> Ownership:
    """Declare a node to be the account's own."""
    return Ownership(account=account, key=key.public_key, signature=key.sign(_statement(account, node_id)))


def _statement(account: str, node_id: str) -> bytes:
    return signed_bytes(Context.OWNERSHIP, network_id=NetworkId(bytes(32)), payload=encode([account, node_id]))

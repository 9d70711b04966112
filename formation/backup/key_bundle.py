"""Several keyrings of one set, encrypted to one node.

A set has more than one keyring if a runner had no access to the earlier ones. They are sent unmerged, so that the node can
compare each with the sealed keys in the state.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from formation.backup.keyring import Keyring
from formation.core.codec import decode, encode
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import seal, unseal

# Each one beyond the first stems from a loss of all nodes that had the keys.
KEYRING_COUNT_MAX = 16
# A keyring fits into a box of 2 KiB.
BUNDLE_SIZE_MAX_BYTES = (KEYRING_COUNT_MAX + 1) * 2048

_Encoded = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=KEYRING_COUNT_MAX)]


def seal_bundle(keyrings: Sequence[Keyring], node_id: str) -> bytes:
    """Encrypt the last `KEYRING_COUNT_MAX` keyrings to a node."""
    return seal(encode([keyring.encode() for keyring in keyrings[-KEYRING_COUNT_MAX:]]), node_id)


def open_bundle(bundle: bytes, key: KeyPair) -> tuple[Keyring, ...]:
    """Decrypt keyrings. Raises `DecodeError` if they are invalid, or are for another node."""
    encoded: tuple[bytes, ...] = decode(unseal(bundle, key), _Encoded)
    return tuple(map(Keyring.decode, encoded))


def without_subsumed(keyrings: Sequence[Keyring]) -> tuple[Keyring, ...]:
    """Drop each keyring whose keys are all in another one, and keep the order."""
    kept: list[Keyring] = []
    for keyring in keyrings:
        if not any(other.merged(keyring) == other for other in kept):
            kept = [*(other for other in kept if keyring.merged(other) != keyring), keyring]
    return tuple(kept)

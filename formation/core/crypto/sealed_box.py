"""Encrypts data to a node's identity, so that it can pass through nodes that must not read it.

A node id contains an Ed25519 key, which converts to a Curve25519 key. Source: libsodium, "Sealed boxes" and "Ed25519 to
Curve25519".
"""

from __future__ import annotations

from nacl import bindings
from nacl.exceptions import CryptoError

from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, UsageError
from formation.core.ids import public_key_of_node

SEAL_OVERHEAD_BYTES: int = bindings.crypto_box_SEALBYTES


def seal(data: bytes, node_id: str) -> bytes:
    """Encrypt data so that only this node can read it. Raises UsageError if the id holds no usable key."""
    try:
        sealed: bytes = bindings.crypto_box_seal(
            data, bindings.crypto_sign_ed25519_pk_to_curve25519(public_key_of_node(node_id))
        )
    except CryptoError as exc:
        raise UsageError(f"{node_id} is not the id of any node", hint="check it: formation node list -o wide") from exc
    return sealed


def unseal(sealed: bytes, key: KeyPair) -> bytes:
    """Decrypt data that was sealed for this node. Raises DecodeError if it was altered or is for another node."""
    public = bindings.crypto_sign_ed25519_pk_to_curve25519(key.public_key)
    secret = bindings.crypto_sign_ed25519_sk_to_curve25519(key.seed + key.public_key)
    try:
        data: bytes = bindings.crypto_box_seal_open(sealed, public, secret)
    except CryptoError as exc:
        raise DecodeError("the data is damaged, or was encrypted for another node") from exc
    return data

"""Encrypts data to a node's identity, so that it can pass through nodes that must not read it.

A node id contains an Ed25519 key, which converts to a Curve25519 key. Source: libsodium, "Sealed boxes" and "Ed25519 to
Curve25519".
"""

from __future__ import annotations

import hashlib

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


def seal_deterministically(secret: bytes, public_key: bytes) -> bytes:
    """Like `seal`, to an Ed25519 key, with an ephemeral key derived from the inputs. Raises UsageError for an unusable key.

    Anyone can test a guess of `secret` against the result, so it must contain a random key.
    """
    seed = hashlib.blake2b(public_key + secret, digest_size=32, person=b"formation seal").digest()
    ephemeral_public, ephemeral_secret = bindings.crypto_box_seed_keypair(seed)
    try:
        recipient = bindings.crypto_sign_ed25519_pk_to_curve25519(public_key)
        nonce = hashlib.blake2b(ephemeral_public + recipient, digest_size=bindings.crypto_box_NONCEBYTES).digest()
        sealed: bytes = ephemeral_public + bindings.crypto_box(secret, nonce, recipient, ephemeral_secret)
    except CryptoError as exc:
        raise UsageError(f"{public_key.hex()} is not a valid Ed25519 key") from exc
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

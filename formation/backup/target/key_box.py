"""All keys of a tree, encrypted under the key with which it was written. The target's node keeps the box in its records.

A box is authenticated, and bound to its tree. Otherwise the target's node could make up a base, and learn from the next tree
whether it has guessed a block.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from formation.backup.keyring import Keyring

# A VM's own keys, and as many inherited ones.
BOX_SIZE_MAX_BYTES = 4096
_NONCE_SIZE_BYTES = 12

KeyBox = Annotated[bytes, msgspec.Meta(min_length=_NONCE_SIZE_BYTES, max_length=BOX_SIZE_MAX_BYTES)]


def lock_keys(keyring: Keyring, secret: bytes, *, root: bytes) -> bytes:
    """Return the box of the tree with this root."""
    content = keyring.encode()
    nonce = hmac.digest(_derive(secret, b"nonce"), root + content, "sha256")[:_NONCE_SIZE_BYTES]
    return nonce + AESGCM(_derive(secret, b"encryption")).encrypt(nonce, content, root)


def unlock_keys(box: bytes, secrets: Iterable[bytes], *, root: bytes) -> Keyring | None:
    """Return a box's keys if one of the secrets opens it."""
    nonce, content = box[:_NONCE_SIZE_BYTES], box[_NONCE_SIZE_BYTES:]
    for secret in secrets:
        with suppress(InvalidTag):
            return Keyring.decode(AESGCM(_derive(secret, b"encryption")).decrypt(nonce, content, root))
    return None


def _derive(secret: bytes, purpose: bytes) -> bytes:
    return hmac.digest(secret, b"formation key box 1 " + purpose, "sha256")

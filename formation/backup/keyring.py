"""The keys of a backup set.

New objects are encrypted with the newest key. Older keys stay, because unchanged blocks are never encrypted again.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from formation.core import codec
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import seal_deterministically, unseal
from formation.core.errors import ConflictError, DecodeError, DeniedError
from formation.core.model.copies import SealedKeys

KEYRING_FORMAT = 1
KEY_SIZE_BYTES = 32
# A sealed keyring must fit the 2,048 bytes of `SealedKeys.box`.
SEALED_KEY_COUNT_MAX = 50
# The union of many boxes.
KEY_COUNT_MAX = 4096
_GENERATION_MAX = 0xFFFF

_Generation = Annotated[int, msgspec.Meta(ge=1, le=_GENERATION_MAX)]
_Secret = Annotated[bytes, msgspec.Meta(min_length=KEY_SIZE_BYTES, max_length=KEY_SIZE_BYTES)]


class _Encoded(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: Annotated[int, msgspec.Meta(ge=KEYRING_FORMAT, le=KEYRING_FORMAT)]
    keys: Annotated[tuple[tuple[_Generation, _Secret], ...], msgspec.Meta(min_length=1, max_length=KEY_COUNT_MAX)]


@dataclass(frozen=True, slots=True)
class Keyring:
    """An immutable set of keys."""

    keys: tuple[tuple[int, bytes], ...] = field(repr=False)
    """(generation, secret) in ascending order. Two nodes that rotate independently create keys of the same generation."""

    @classmethod
    def generate(cls) -> Keyring:
        """Create a keyring with one random key."""
        return cls(((1, os.urandom(KEY_SIZE_BYTES)),))

    @classmethod
    def of(cls, keys: Iterable[tuple[int, bytes]]) -> Keyring | None:
        """Return a keyring with these keys, if there are any."""
        return cls(ordered) if (ordered := tuple(sorted(set(keys)))) else None

    @property
    def secrets(self) -> tuple[bytes, ...]:
        """The keys without their generations, oldest first."""
        return tuple(secret for _, secret in self.keys)

    @property
    def generation(self) -> int:
        """The generation of the newest key, from 1."""
        return self.keys[-1][0]

    def rotated(self) -> Keyring:
        """Add a random key for new objects.

        A keyring that would no longer fit a box starts again with only the new key. The next point is then written in full, and
        the earlier ones need the earlier box.
        """
        newest = (self.generation % _GENERATION_MAX + 1, os.urandom(KEY_SIZE_BYTES))
        fits = len(self.keys) < SEALED_KEY_COUNT_MAX and self.generation < _GENERATION_MAX
        return Keyring((*self.keys, newest) if fits else (newest,))

    def merged(self, other: Keyring) -> Keyring:
        """Return the union, which is the same in either order. Raises `ConflictError` above `KEY_COUNT_MAX` keys."""
        keys = tuple(sorted({*self.keys, *other.keys}))
        if len(keys) > KEY_COUNT_MAX:
            raise _too_many(KEY_COUNT_MAX)
        return Keyring(keys)

    def without(self, other: Keyring) -> Keyring | None:
        """Return the keys that another keyring lacks, if there are any."""
        return Keyring.of(set(self.keys) - set(other.keys))

    def encode(self) -> bytes:
        """Return the keys in the clear."""
        return codec.encode(_Encoded(KEYRING_FORMAT, self.keys))

    @classmethod
    def decode(cls, data: bytes) -> Keyring:
        """Parse the result of `encode`, or raise `DecodeError`."""
        keys = codec.decode(data, _Encoded, what="keyring").keys
        if keys != tuple(sorted(set(keys))):
            raise DecodeError("keyring: the keys are not in ascending order")
        return cls(keys)

    def __repr__(self) -> str:
        return f"Keyring(generation={self.generation}, key_count={len(self.keys)})"


def seal_keyring(keyring: Keyring, public_key: bytes) -> SealedKeys:
    """Encrypt a keyring to a 32-byte Ed25519 key. Raises `ConflictError` above `SEALED_KEY_COUNT_MAX` keys.

    The result is deterministic, so a node can check a keyring from a peer against the boxes in the replicated state.
    """
    if len(keyring.keys) > SEALED_KEY_COUNT_MAX:
        raise _too_many(SEALED_KEY_COUNT_MAX)
    return SealedKeys(public_key, seal_deterministically(keyring.encode(), public_key))


def open_keyring(sealed: Iterable[SealedKeys], key: KeyPair) -> Keyring:
    """Return the union of the boxes that `key` opens. A damaged box does not hide the others.

    Raises:
      DeniedError: no box is for this key.
      DecodeError: every box for this key is damaged.
    """
    keyring: Keyring | None = None
    failure: Exception | None = None
    for each in sealed:
        if each.recipient == key.public_key:
            try:
                opened = Keyring.decode(unseal(each.box, key))
                keyring = keyring.merged(opened) if keyring else opened
            except (DecodeError, ConflictError) as exc:
                failure = exc
    if keyring is not None:
        return keyring
    if failure is not None:
        raise DecodeError("the backup's sealed keys are damaged", hint="try the account's other key") from failure
    raise DeniedError(
        "this key cannot decrypt the backup", hint="use the signing key or the recovery key of the account that made the backup"
    )


def _too_many(count_max: int) -> ConflictError:
    return ConflictError(
        f"the backup's keyring has more than {count_max} keys",
        hint="restore the newest backup as a new VM, which gets new keys",
    )

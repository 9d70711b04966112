"""Keyrings and their sealed form."""

from __future__ import annotations

import pytest

from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring, open_keyring, seal_keyring
from formation.core import codec
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DecodeError, DeniedError
from formation.core.model.copies import SealedKeys

OWNER, OTHER = KeyPair(bytes(32)), KeyPair(b"\1" * 32)


def test_merging_never_undoes_a_rotation() -> None:
    first = Keyring.generate()
    second, rival = first.rotated(), first.rotated()
    assert first.merged(second) == second.merged(first) == second
    assert second.merged(rival) == rival.merged(second)
    assert len(second.merged(rival).keys) == 3


def test_only_the_recipient_opens_a_box_and_a_damaged_one_hides_nothing() -> None:
    keyring, unrelated = Keyring.generate(), Keyring.generate()
    box, damaged = seal_keyring(keyring, OWNER.public_key), SealedKeys(OWNER.public_key, b"rubbish")
    assert box == seal_keyring(keyring, OWNER.public_key)
    assert box.box[:32] != seal_keyring(keyring, OTHER.public_key).box[:32]
    assert open_keyring([damaged, box, seal_keyring(unrelated, OWNER.public_key)], OWNER) == keyring.merged(unrelated)
    with pytest.raises(DeniedError):
        open_keyring([box], OTHER)
    with pytest.raises(DecodeError):
        open_keyring([SealedKeys(OTHER.public_key, box.box)], OTHER)


def test_fullest_keyring_fits_a_box_and_rotates_to_a_fresh_one() -> None:
    full = Keyring(tuple((60_000 + number, bytes([number]) * 32) for number in range(SEALED_KEY_COUNT_MAX)))
    box = codec.decode(codec.encode(seal_keyring(full, OWNER.public_key)), SealedKeys)
    assert open_keyring([box], OWNER) == full
    fresh = full.rotated()
    assert fresh.keys == full.merged(fresh).keys[-1:]
    with pytest.raises(ConflictError):
        seal_keyring(full.merged(fresh), OWNER.public_key)


def test_repr_has_no_secret() -> None:
    assert repr(Keyring.generate().rotated()) == "Keyring(generation=2, key_count=2)"

"""The box with a tree's keys."""

from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring
from formation.backup.target.key_box import BOX_SIZE_MAX_BYTES, lock_keys, unlock_keys

ROOT, SECRET, OTHER = b"r" * 32, b"s" * 32, b"o" * 32


def test_a_box_opens_only_unchanged_with_its_secret_and_for_its_tree():
    box = lock_keys(keyring := Keyring.generate(), SECRET, root=ROOT)
    assert unlock_keys(box, [OTHER, SECRET], root=ROOT) == keyring
    assert unlock_keys(box, [OTHER], root=ROOT) is None
    assert unlock_keys(box, [SECRET], root=OTHER) is None
    assert [unlock_keys(box[:length], [SECRET], root=ROOT) for length in (12, len(box) - 1)] == [None, None]


def test_the_most_keys_that_a_tree_can_have_fit():
    keyring = Keyring(tuple((0xFFFF, bytes([number]) * 32) for number in range(2 * SEALED_KEY_COUNT_MAX)))
    assert len(lock_keys(keyring, SECRET, root=ROOT)) <= BOX_SIZE_MAX_BYTES

"""The files of a node's keyrings."""

import pytest

from formation.backup.keyring import Keyring
from formation.core.files.formats import UnreadableFileError
from formation.vmm.copies.key_files import HeldKeys, KeyFiles

GOOD, INACCESSIBLE = "vm-" + "a" * 16, "vm-" + "b" * 16


async def test_an_inaccessible_file_does_not_hide_the_keys_of_other_sets(tmp_path):
    held = HeldKeys(keyrings=(Keyring.generate(),), known_to=frozenset({"node"}))
    await KeyFiles(tmp_path).put(GOOD, held)
    (tmp_path / f"{INACCESSIBLE}.json").mkdir()
    files = KeyFiles(tmp_path)
    with pytest.raises(UnreadableFileError):
        await files.get(INACCESSIBLE)
    assert await files.readable() == [(GOOD, held)]

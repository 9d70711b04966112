"""Points from a faulty writer that has the keys, and objects altered by a holder that does not."""

from __future__ import annotations

from pathlib import Path

import pytest
import zstandard

from formation.backup.cipher import Cipher
from formation.backup.index import Disk, Entry, Root, encrypt_page, encrypt_root
from formation.backup.objects import BLOCK, ROOT, SLOT_COUNT, TOP_LEVEL, Position, decode_header
from formation.backup.reader import read_manifest, verify_object, verify_point
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.core import codec
from formation.core.errors import DecodeError
from tests.unit.backup.points import GIB, KEYRING, MemoryDisk, block_of, restored, write

CIPHER = Cipher(KEYRING)


@pytest.fixture
def store(tmp_path: Path) -> ObjectStore:
    return ObjectStore(tmp_path / "store")


def block_entry(store: ObjectStore, content: bytes) -> Entry:
    data = CIPHER.encrypt(BLOCK, {}, content)
    return Entry(store.put(data), len(data), CIPHER.newest_key_id, CIPHER.digest(content, CIPHER.newest_key_id))


def tree_over(store: ObjectStore, entry: Entry, *, slots: range = range(1), size_bytes: int = GIB, error: int = 0) -> bytes:
    """Return a root with one page per level, each of which has the one below in all of `slots`."""
    for level in range(1, TOP_LEVEL + 1):
        data = encrypt_page(CIPHER, Position(level, 0), dict.fromkeys(slots, entry))
        entry = Entry(store.put(data), len(data) + len(slots) * entry.size_bytes + error)
    return store.put(encrypt_root(CIPHER, Root((Disk("root", size_bytes, entry),), b"")))


def test_crafted_tree_without_a_fault_is_valid(store: ObjectStore) -> None:
    """Otherwise the tests below would pass for the wrong reason."""
    assert restored(store, tree_over(store, block_entry(store, block_of(1)))) == (GIB, {0: block_of(1)})


def test_every_bit_of_an_object_is_authenticated(store: ObjectStore) -> None:
    """That includes its kind, its position and its children."""
    for each in store.walk(write(store, MemoryDisk({70: block_of(1)})).root):
        data = store.get(each)
        verify_object(data, CIPHER)
        for at in range(len(data)):
            for mask in (1, 2, 4) if at < 14 else (1,):
                with pytest.raises(DecodeError):
                    verify_object(data[:at] + bytes([data[at] ^ mask]) + data[at + 1 :], CIPHER)


def test_other_compression_of_the_same_block_gets_another_iv() -> None:
    """A zstd upgrade must not repeat a key and nonce."""
    frames = [zstandard.ZstdCompressor(write_checksum=each).compress(block_of(1)) for each in (False, True)]
    first, second = (CIPHER.encrypt_compressed(BLOCK, {}, frame) for frame in frames)
    iv = slice(decode_header(first).size_bytes + 8, decode_header(first).size_bytes + 32)
    assert first[iv] != second[iv]
    assert CIPHER.decrypt(first, BLOCK) == CIPHER.decrypt(second, BLOCK)


def _understated(content: bytes) -> bytes:
    """Return a frame that states a size of one block."""
    stated = len(content).to_bytes(4, "little")
    return zstandard.compress(content).replace(stated, BLOCK_SIZE_BYTES.to_bytes(4, "little"), 1)


@pytest.mark.parametrize(
    "frame",
    [
        zstandard.compress(bytes(BLOCK_SIZE_BYTES + 1)),
        zstandard.ZstdCompressor(write_content_size=False).compress(bytes(1 << 24)),
        _understated(bytes(1 << 24)),
        zstandard.compress(b"a") + zstandard.compress(bytes(1 << 24)),
        b"",
    ],
    ids=["large", "unstated", "understated", "second frame", "empty"],
)
def test_decompression_bomb_is_rejected(frame: bytes) -> None:
    with pytest.raises(DecodeError):
        verify_object(CIPHER.encrypt_compressed(BLOCK, {}, frame), CIPHER)


def test_tree_that_repeats_its_pages_is_rejected_at_once(store: ObjectStore) -> None:
    """Seven objects describe 2 ** 30 blocks."""
    root = tree_over(store, block_entry(store, block_of(1)), slots=range(SLOT_COUNT))
    for traverse in (lambda: store.missing(root, limit=9), lambda: list(store.walk(root)), lambda: restored(store, root)):
        with pytest.raises(DecodeError, match="position"):
            traverse()
    assert store.collect([root]) == 0


def test_root_below_a_root_is_rejected(store: ObjectStore) -> None:
    """A chain of roots would have no bound on its depth."""
    root = store.put(CIPHER.encrypt(ROOT, {0: write(store, MemoryDisk()).root}, b"x"))
    with pytest.raises(DecodeError, match="position"):
        store.missing(root, limit=1)


@pytest.mark.parametrize(
    "disk",
    [*([name, 1, 0] for name in ("", ".", "..", "../a", "/etc/a", "a/b", "a\n", "a\0", "-a")), ["a", 1 << 60, 0], ["a", 1, 1]],
)
def test_invalid_disk_is_rejected(disk: list[object]) -> None:
    with pytest.raises(DecodeError, match="backup root"):
        read_manifest(CIPHER.encrypt(ROOT, {}, codec.encode([[disk], b""])), KEYRING)


def test_index_that_misstates_its_blocks_is_rejected(store: ObjectStore) -> None:
    good = block_entry(store, block_of(1))
    valid = tree_over(store, good)
    for root in (
        tree_over(store, good._replace(digest=bytes(16))),
        tree_over(store, good._replace(size_bytes=1)),
        tree_over(store, good._replace(object_id=valid)),
        tree_over(store, block_entry(store, b"short")),
        tree_over(store, good, error=1),
        tree_over(store, good, size_bytes=0),
        tree_over(store, good, size_bytes=512),
    ):
        for base in (None, valid):
            with pytest.raises(DecodeError):
                verify_point(store, KEYRING, root, base=base)
        with pytest.raises(DecodeError):
            restored(store, root)

"""A Merkle tree over the final state, and proofs of single items.

The final state is a set of items (section, id) → canonical CBOR value. Every replica hashes it the same way:

    item    CBOR array [section, id, value]
    bucket  the items that share the first 12 bits of SHA-256(CBOR [section, id]), sorted by the bytes of that CBOR
    content CBOR array of a bucket's items, as the store keeps it; zero bytes for an empty bucket
    piece   CBOR array of as many consecutive items of a bucket as fit in 32 KiB, at least one. Most buckets are one piece.
    leaf    SHA-256(0x00 ‖ number, 2 bytes ‖ SHA-256(0x02 ‖ piece) of each piece)
    node    SHA-256(0x01 ‖ its 16 children); three levels over 4,096 leaves, the top one being the root

The root depends only on the items, not on the order of updates. `update` only records changes; each dirty bucket is rebuilt
once, on demand. An item's encoding starts with its key and no key is a prefix of another, so items sort and are searched by
their own bytes. Memory is the content plus about 50 bytes per item.

An attacker needs about 4,096 tries to find a key for a chosen bucket, and a salt would not help, since Byzantine voters would
know it. So a crowded bucket must cost no more than its bytes, which quotas bound:
- A dirty bucket is hashed once per checkpoint, so a checkpoint never costs more than hashing the whole state.
- Snapshots are fetched and verified by piece: at most 32 KiB, or one larger item.
- A proof holds one or two pieces, plus 32 bytes for each other piece of the bucket.

Sources: Merkle, "A Digital Signature Based on a Conventional Encryption Function" (CRYPTO 1987); RFC 6962 section 2.1 (hash
prefixes); Castro & Liskov, "Practical Byzantine Fault Tolerance" (OSDI 1999, section 6.2: fetching only what differs).
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, lru_cache
from itertools import pairwise

import msgspec

from formation.core.codec import ARRAY, BYTES, HASH_SIZE_BYTES, TEXT, Hash, decode, item_head
from formation.core.errors import DecodeError

BUCKET_COUNT = 4096
"""49 items per bucket at 200,000 objects: cheap to rewrite for one change, and only 128 KiB of hashes to list."""
FANOUT = 16
LEVEL_COUNT = 3
assert FANOUT**LEVEL_COUNT == BUCKET_COUNT

# A typical bucket (15 KB with 200,000 objects of 300 bytes) is one piece. The proof of a small item and its certificate must
# fit in a 64 KiB operation (`AccountImported`), however crowded the bucket is.
PIECE_SIZE_BYTES = 32 * 1024
# A piece holds at least one item, and a chunk at least one piece. The state machine keeps objects below this size.
ITEM_SIZE_MAX_BYTES = 960 * 1024


# Cached (key prefix, bucket) entries, 300 bytes each, for items that are rewritten between checkpoints.
PLACE_CACHE_COUNT_MAX = 16_384

_LEAF, _NODE, _PIECE = b"\x00", b"\x01", b"\x02"
_KEY_HEAD, _ITEM_HEAD = item_head(ARRAY, 2), item_head(ARRAY, 3)

Key = tuple[str, str]
"""(section, id)."""


class Item(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """One entry of the final state."""

    section: str
    id: str
    value: bytes
    """Canonical CBOR."""


class ItemProof(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Merkle proof of an item's value or absence."""

    first: int
    """Index of the first of `pieces` within its bucket."""
    pieces: tuple[bytes, ...]
    """The piece that would hold the item; two pieces if it would fall between them; none for an empty bucket."""
    piece_hashes: bytes
    """32 bytes for each piece of the bucket."""
    nodes: tuple[bytes, ...]
    """The children of the three nodes above the leaf, lowest first: 16 hashes of 32 bytes each."""


class SnapshotHead(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The hashes of all pieces of one state."""

    height: int
    """Spine height of the state."""
    piece_hashes: tuple[bytes, ...]
    """For each of the 4,096 buckets, its concatenated 32-byte piece hashes."""


def bucket_number(section: str, object_id: str) -> int:
    """Return a key's bucket, 0 to 4,095."""
    return bucket_of_key(key_bytes(section, object_id))


class LazyBuckets(Mapping[int, bytes]):
    """Bucket number → content, encoded on access so that the work happens in the store's writer thread."""

    __slots__ = ("_items",)

    def __init__(self, items: dict[int, tuple[bytes, ...]]) -> None:
        self._items = items

    def __getitem__(self, number: int) -> bytes:
        return _array(self._items[number])

    def __iter__(self) -> Iterator[int]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def over(self, older: LazyBuckets) -> LazyBuckets:
        """Return `older` overlaid with these buckets."""
        return LazyBuckets({**older._items, **self._items})


class StateTree:
    """The encoded final state and its Merkle tree."""

    __slots__ = ("_buckets", "_changed", "_item_count", "_levels", "_pending", "_piece_hashes", "_size_bytes", "_stale")

    def __init__(self) -> None:
        self._buckets: list[list[bytes]] = [[] for _ in range(BUCKET_COUNT)]
        self._piece_hashes: list[bytes] = [b""] * BUCKET_COUNT
        self._levels = [list(level) for level in _empty_levels()]
        self._pending: dict[int, dict[bytes, bytes]] = {}
        """Unmerged updates: bucket → key → encoded item, or b"" for a removal."""
        self._stale: set[int] = set()
        """Buckets whose hash is out of date."""
        self._changed: set[int] = set()
        self._item_count = 0
        self._size_bytes = 0

    @property
    def item_count(self) -> int:
        """Number of items."""
        self._merge()
        return self._item_count

    @property
    def size_bytes(self) -> int:
        """Encoded size of all items."""
        self._merge()
        return self._size_bytes

    def update(self, changed: Mapping[Key, bytes | None]) -> None:
        """Set values (canonical CBOR); None removes an item.

        The caller keeps values below ITEM_SIZE_MAX_BYTES, or they could not be sent in a snapshot.
        """
        pending = self._pending
        for (section, object_id), value in changed.items():
            key, number = _locate(section, object_id)
            item = b"" if value is None else key + item_head(BYTES, len(value)) + value
            bucket = pending.get(number)
            if bucket is None:
                pending[number] = {key: item}
            else:
                bucket[key] = item

    def load_bucket(self, number: int, content: bytes) -> None:
        """Replace a bucket with content from the store or a snapshot, without marking it dirty.

        Raises:
          DecodeError: the content is invalid.
        """
        values = decode(content, tuple[Item, ...], what="bucket") if content else ()
        keys = [key_bytes(item.section, item.id) for item in values]
        is_placed = all(bucket_of_key(key) == number for key in keys) and (keys or not content)
        if not is_placed or any(one >= other for one, other in pairwise(keys)):
            raise DecodeError(f"bucket {number}: an item is misplaced or out of order")
        items = [key + item_head(BYTES, len(item.value)) + item.value for key, item in zip(keys, values, strict=True)]
        self._merge()
        self._replace(number, items)

    def root(self) -> Hash:
        """Return the 32-byte Merkle root."""
        self._rehash()
        return Hash(self._levels[LEVEL_COUNT][0])

    def bucket(self, number: int) -> bytes:
        """Return a bucket's content; b"" if it is empty."""
        self._merge()
        return _array(self._buckets[number])

    def take_dirty(self) -> LazyBuckets:
        """Return a copy of the buckets changed since the last call."""
        self._merge()
        taken = LazyBuckets({number: tuple(self._buckets[number]) for number in sorted(self._changed)})
        self._changed.clear()
        return taken

    def settle(self) -> None:
        """Merge pending updates now, so that `root` has less to do later."""
        self._merge()

    def get(self, section: str, object_id: str) -> bytes | None:
        """Return an item's value, or None."""
        self._merge()
        key = key_bytes(section, object_id)
        items = self._buckets[bucket_of_key(key)]
        at = bisect_left(items, key)
        if at == len(items) or not items[at].startswith(key):
            return None
        # We encoded or verified these bytes ourselves, so they need no validation.
        return _bytes_of(items[at][len(key) :])

    def items(self) -> Iterator[Item]:
        """Yield all items by bucket and key. The tree must not change meanwhile."""
        self._merge()
        for items in self._buckets:
            for item in items:
                yield decode(item, Item)

    def head(self, height: int) -> SnapshotHead:
        """Return the snapshot head of the current state, which is at `height`."""
        self._rehash()
        return SnapshotHead(height, tuple(self._piece_hashes))

    def _merge(self) -> None:
        """Merge pending updates, in time linear in each changed bucket's size."""
        for number, pending in self._pending.items():
            items = self._buckets[number]
            fresh, gone, is_changed = [], set(), False
            for key, item in pending.items():
                at = bisect_left(items, key)
                if at == len(items) or not items[at].startswith(key):
                    if item:
                        fresh.append(item)
                elif not item:
                    gone.add(at)
                elif item != items[at]:
                    self._size_bytes += len(item) - len(items[at])
                    items[at] = item
                    is_changed = True
            if len(fresh) == 1 and not gone:
                # The usual case under load. It avoids reading the bucket's other items, which are rarely in the CPU's cache.
                insort(items, fresh[0])
                self._item_count += 1
                self._size_bytes += len(fresh[0])
            elif fresh or gone:
                # Timsort merges the two sorted runs in linear time.
                self._replace(number, sorted([item for at, item in enumerate(items) if at not in gone] + sorted(fresh)))
            if is_changed or fresh or gone:
                self._stale.add(number)
                self._changed.add(number)
        self._pending = {}

    def _replace(self, number: int, items: list[bytes]) -> None:
        old = self._buckets[number]
        self._item_count += len(items) - len(old)
        self._size_bytes += sum(map(len, items)) - sum(map(len, old))
        self._buckets[number] = items
        self._stale.add(number)

    def _rehash(self) -> None:
        self._merge()
        stale = self._stale
        for number in stale:
            hashes = b"".join(piece_hash(_array(piece)) for piece in _cut(self._buckets[number]))
            self._piece_hashes[number] = hashes
            self._levels[0][number] = _leaf_hash(number, hashes)
        for level in range(LEVEL_COUNT):
            stale = {number // FANOUT for number in stale}
            for number in stale:
                self._levels[level + 1][number] = _node_hash(children_of(self._levels[level], number))
        self._stale = set()


def verify_item(root: bytes, section: str, object_id: str, proof: ItemProof) -> bytes | None:
    """Verify a proof against a trusted root and return the item's value; None if the item is absent.

    Raises:
      DecodeError: the proof is invalid or does not cover this key.
    """
    key = key_bytes(section, object_id)
    number = bucket_of_key(key)
    check_hashes(proof.piece_hashes)
    if len(proof.nodes) != LEVEL_COUNT or any(len(node) != FANOUT * HASH_SIZE_BYTES for node in proof.nodes):
        raise DecodeError("proof: expected three nodes of 16 hashes")
    below, place = _leaf_hash(number, proof.piece_hashes), number
    for node in proof.nodes:
        place, child = divmod(place, FANOUT)
        if hash_at(node, child) != below:
            raise DecodeError("proof: a node does not contain the hash of its child")
        below = _node_hash(node)
    if below != root:
        raise DecodeError("proof: does not match the trusted root")
    return _find_shown(key, proof)


def _find_shown(key: bytes, proof: ItemProof) -> bytes | None:
    """Check the proof's pieces against its verified hashes, and look up the key in them."""
    piece_count = len(proof.piece_hashes) // HASH_SIZE_BYTES
    end = proof.first + len(proof.pieces)
    if proof.first not in range(piece_count + 1) or end > piece_count or (piece_count and not proof.pieces):
        raise DecodeError("proof: piece numbers are outside the bucket")
    items: list[Item] = []
    for at, piece in enumerate(proof.pieces, start=proof.first):
        if piece_hash(piece) != hash_at(proof.piece_hashes, at):
            raise DecodeError("proof: a piece does not match its hash")
        items += decode(piece, tuple[Item, ...], what="piece")
    keys = [key_bytes(item.section, item.id) for item in items]
    if key in keys:
        return items[keys.index(key)].value
    # The key is proven absent only if it cannot lie in a piece that was left out.
    if (proof.first > 0 and keys[0] > key) or (end < piece_count and keys[-1] < key):
        raise DecodeError("proof: the pieces do not cover the requested key")
    return None


def split_bucket(content: bytes) -> tuple[bytes, ...]:
    """Split a bucket's content into pieces.

    Raises:
      DecodeError: the content is invalid.
    """
    if not content:
        return ()
    if len(content) <= PIECE_SIZE_BYTES:
        return (content,)
    return tuple(map(_array, _cut([_item_bytes(item) for item in decode(content, tuple[Item, ...], what="bucket")])))


def join_pieces(pieces: Sequence[bytes]) -> bytes:
    """Join a bucket's pieces into its content."""
    if len(pieces) == 1:
        return pieces[0]
    return _array([_item_bytes(item) for piece in pieces for item in decode(piece, tuple[Item, ...], what="piece")])


def _cut(items: Sequence[bytes]) -> list[list[bytes]]:
    """Split items into consecutive runs of at most 32 KiB. A larger item gets its own run."""
    runs: list[list[bytes]] = []
    room = 0
    for item in items:
        if len(item) > room or not runs:
            runs.append([])
            room = PIECE_SIZE_BYTES
        runs[-1].append(item)
        room -= len(item)
    return runs


# ── encoding, hand-written because it runs for every item ───────────────────────────────────────────────────────────


def _bytes_of(encoded: bytes) -> bytes:
    """Strip the CBOR head from a byte string that we encoded."""
    width = {24: 2, 25: 3, 26: 5}.get(encoded[0] & 0x1F, 1)
    return encoded[width:]


@lru_cache(maxsize=PLACE_CACHE_COUNT_MAX)
def _locate(section: str, object_id: str) -> tuple[bytes, int]:
    """Return an item's encoded key prefix and its bucket."""
    key = key_bytes(section, object_id)
    return key, bucket_of_key(key)


def key_bytes(section: str, object_id: str) -> bytes:
    """Return the prefix of an item's encoding."""
    one, other = section.encode(), object_id.encode()
    return b"".join((_ITEM_HEAD, item_head(TEXT, len(one)), one, item_head(TEXT, len(other)), other))


def piece_keys(piece: bytes) -> list[bytes]:
    """Return the `key_bytes` of a piece's items."""
    return [key_bytes(item.section, item.id) for item in decode(piece, tuple[Item, ...], what="piece")]


def _item_bytes(item: Item) -> bytes:
    return key_bytes(item.section, item.id) + item_head(BYTES, len(item.value)) + item.value


def bucket_of_key(key: bytes) -> int:
    """Return the bucket of a result of `key_bytes`."""
    digest = hashlib.sha256(_KEY_HEAD + key[1:]).digest()
    return digest[0] << 4 | digest[1] >> 4


def _array(items: Sequence[bytes]) -> bytes:
    """Return a CBOR array of encoded items; b"" if there are none."""
    return b"".join((item_head(ARRAY, len(items)), *items)) if items else b""


def piece_hash(piece: bytes) -> bytes:
    """Return a piece's 32-byte hash."""
    return hashlib.sha256(_PIECE + piece).digest()


def _leaf_hash(number: int, piece_hashes: bytes) -> bytes:
    return hashlib.sha256(_LEAF + number.to_bytes(2, "big") + piece_hashes).digest()


def _node_hash(children: bytes) -> bytes:
    return hashlib.sha256(_NODE + children).digest()


def children_of(level: Sequence[bytes], parent: int) -> bytes:
    """Return the concatenated hashes below a node."""
    return b"".join(level[parent * FANOUT : (parent + 1) * FANOUT])


def levels_of(piece_hashes: Sequence[bytes]) -> list[list[bytes]]:
    """Return the tree's levels: leaves, two levels of nodes, root."""
    levels = [[_leaf_hash(number, hashes) for number, hashes in enumerate(piece_hashes)]]
    while len(levels[-1]) > 1:
        levels.append([_node_hash(children_of(levels[-1], parent)) for parent in range(len(levels[-1]) // FANOUT)])
    return levels


@cache
def _empty_levels() -> tuple[tuple[bytes, ...], ...]:
    return tuple(map(tuple, levels_of([b""] * BUCKET_COUNT)))


def hash_at(hashes: bytes, at: int) -> bytes:
    """Return one of several concatenated hashes."""
    return hashes[at * HASH_SIZE_BYTES : (at + 1) * HASH_SIZE_BYTES]


def check_hashes(hashes: bytes) -> None:
    """Raise `DecodeError` unless these are concatenated hashes."""
    if len(hashes) % HASH_SIZE_BYTES:
        raise DecodeError("piece hashes: not a multiple of 32 bytes")

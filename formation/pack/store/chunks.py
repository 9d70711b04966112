"""Chunk lists: the size and hash of each chunk of a blob.

Boundaries depend on content, so a new version of a blob shares most chunks with the old one. The list is a small blob that the
manifest references (`CHUNKS_ANNOTATION`), so a node that trusts the manifest's digest can verify each chunk from any peer.

1. A list has sizes but no offsets, so chunks cannot overlap or leave gaps.
2. Lists are untrusted. Sizes must add up to the blob's size, and the minimum chunk size bounds their number.
3. The complete blob is still verified against its own digest.

Format (`schemas/image.cddl`): CBOR `[1, entries]`, where each entry is a 4-byte big-endian size and a SHA-256.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import Literal

import msgspec

from formation.core.codec import HASH_SIZE_BYTES, Hash, decode, encode
from formation.core.errors import DecodeError
from formation.core.ids import Digest
from formation.core.units import KIB

# Measured on base images: after adding one package, 40 % is transferred again with 64 KiB chunks and 62 % with 256 KiB. Smaller
# chunks save little and need longer lists and more requests.
CHUNK_SIZE_MIN_BYTES = 16 * KIB
CHUNK_SIZE_AVERAGE_BYTES = 64 * KIB
CHUNK_SIZE_MAX_BYTES = 256 * KIB

_ENTRY = struct.Struct(f">I{HASH_SIZE_BYTES}s")


class _Shape(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: Literal[1]
    entries: bytes


@dataclass(frozen=True)
class ChunkList:
    """The chunks of one blob, in order."""

    sizes: Sequence[int]
    """The size of each chunk, in bytes."""
    hashes: Sequence[Hash]
    """The SHA-256 of each chunk."""

    @cached_property
    def offsets(self) -> Sequence[int]:
        """The offset of each chunk, followed by the blob's size."""
        return (0, *accumulate(self.sizes))

    @property
    def size_bytes(self) -> int:
        """The blob's size."""
        return self.offsets[-1]

    def __len__(self) -> int:
        return len(self.sizes)


def whole_blob(digest: Digest, *, size_bytes: int) -> ChunkList:
    """Return the implicit chunk list of a single-chunk blob, whose digest is the chunk's hash."""
    assert size_bytes <= CHUNK_SIZE_MAX_BYTES
    return ChunkList((size_bytes,), (Hash(bytes.fromhex(digest.removeprefix("sha256:"))),))


def chunk_list_size_max(size_bytes: int) -> int:
    """Return the maximum encoded size of the chunk list for a blob of this size."""
    return (size_bytes // CHUNK_SIZE_MIN_BYTES + 1) * _ENTRY.size + 16


def chunk_list_bytes(chunks: ChunkList) -> bytes:
    """Encode a chunk list."""
    return encode(_Shape(1, b"".join(map(_ENTRY.pack, chunks.sizes, chunks.hashes))))


def parse_chunk_list(data: bytes, *, size_bytes: int) -> ChunkList:
    """Decode an untrusted chunk list for a blob of this size, or raise DecodeError."""
    if len(data) > chunk_list_size_max(size_bytes):
        raise DecodeError(f"chunk list: {len(data)} bytes is too large for a blob of {size_bytes} bytes")
    entries = decode(data, _Shape, what="chunk list").entries
    if len(entries) % _ENTRY.size or not entries:
        raise DecodeError(f"chunk list: {len(entries)} bytes of entries is not a positive multiple of {_ENTRY.size}")
    sizes, hashes = zip(*_ENTRY.iter_unpack(entries), strict=True)
    if sum(sizes) != size_bytes:
        raise DecodeError(f"chunk list: its chunks have {sum(sizes)} bytes, the blob has {size_bytes}")
    if (
        min(sizes[:-1], default=CHUNK_SIZE_MIN_BYTES) < CHUNK_SIZE_MIN_BYTES
        or not sizes[-1] > 0
        or max(sizes) > CHUNK_SIZE_MAX_BYTES
    ):
        raise DecodeError(f"chunk list: chunk sizes from {min(sizes)} to {max(sizes)} bytes are out of range")
    return ChunkList(sizes, hashes)


@dataclass(frozen=True, slots=True)
class Run:
    """A range of consecutive chunks."""

    first: int
    """Index of the first chunk."""
    end: int
    """Index after the last chunk."""

"""Corrects one wrong byte from a CRC-32. No I/O.

A CRC is linear: the difference between the stored and the computed value is the CRC of the error alone. For one wrong byte,
that is the byte's table entry, shifted once for each byte that follows. Undoing the shifts one by one finds its position.
"""

from __future__ import annotations

from collections.abc import Iterator
from zlib import crc32

# Wider damage passes for one wrong byte with a chance of 255 in 2**32 for each byte: 1 in 16,000 for a typical record. The
# replay then still compares final blocks and buckets with their hashes.
SIZE_MAX_BYTES = 256 * 1024
CRC_SIZE_BYTES = 4
_TABLE = tuple(crc32(bytes([value])) ^ crc32(b"\0") for value in range(256))
_VALUE_BY_TOP_BYTE = {entry >> 24: value for value, entry in enumerate(_TABLE)}


def corrections(data: bytes, checksum: int, *, seed: int = 0) -> Iterator[bytes]:
    """Yield each string that has this checksum and differs from `data` in at most one byte."""
    difference = crc32(data, seed) ^ checksum
    if not difference:
        yield data
    elif len(data) <= SIZE_MAX_BYTES:
        for at in reversed(range(len(data))):
            value = _VALUE_BY_TOP_BYTE[difference >> 24]
            difference = (difference ^ _TABLE[value]) << 8 | value
            if difference == value:
                yield data[:at] + bytes([data[at] ^ value]) + data[at + 1 :]


def corrected_header(header: bytes, *, seed: int = 0) -> bytes:
    """Correct bytes that end with their own little-endian CRC. Return them unchanged if more than one is wrong."""
    data, stored = header[:-CRC_SIZE_BYTES], header[-CRC_SIZE_BYTES:]
    computed = crc32(data, seed).to_bytes(CRC_SIZE_BYTES, "little")
    if sum(one == other for one, other in zip(stored, computed, strict=False)) >= CRC_SIZE_BYTES - 1:
        return data + computed
    return next(corrections(data, int.from_bytes(stored, "little"), seed=seed), data) + stored

"""The spare checkpoint: a second copy of the database's contents, in one file beside the store's directory.

A cluster of one machine has no other copy of its state. The spare also shows that a store has existed, and how far it had come.
The file is the SHA-256 of a CBOR `Checkpoint`, followed by that CBOR.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from formation.core.codec import HASH_SIZE_BYTES, decode, encode, sha256
from formation.core.errors import DecodeError
from formation.core.files.atomic_write import replace_durably


class Checkpoint(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the database holds. See `SqliteView`."""

    network_id: bytes
    generation: int
    frame_count: int
    meta: bytes
    buckets: tuple[tuple[int, bytes], ...]


def spare_of(folder: Path) -> Path:
    """Return the path of a store's spare."""
    return folder.with_name(f"{folder.name}.spare")


def read_spare(folder: Path, network_id: bytes) -> Checkpoint | None:
    """Return a store's spare; None if it is missing, damaged or from another cluster."""
    try:
        data = spare_of(folder).read_bytes()
        digest, body = data[:HASH_SIZE_BYTES], data[HASH_SIZE_BYTES:]
        spare = decode(body, Checkpoint) if sha256(body) == digest else None
    except (OSError, DecodeError):
        return None
    return spare if spare is not None and spare.network_id == network_id else None


def write_spare(folder: Path, checkpoint: Checkpoint) -> None:
    """Replace a store's spare durably. Raises OSError."""
    body = encode(checkpoint)
    replace_durably(spare_of(folder), sha256(body) + body, mode=0o600)

"""The archives in which copied files reach a guest. `pack/guest/setup/copied_tree.c` reads them.

A copied path has an archive in the image, one among the private files, or both, at `archive_path`. An archive is a header and
then one record for each entry, parents first: its size, `st_mode`, the size of its name, the name, and the content or a link's
target. A header has the digest of the archive's own records, so the image reveals nothing about private ones.
Times and owners are not kept, so every checkout gives the same bytes.
"""

from __future__ import annotations

import hashlib
import struct

ARCHIVE_DIRECTORY = "/.formation-copied"
TREE_DIRECTORY = "/.formation-trees"
"""Where a guest unpacks archives, and mounts the volumes of copied paths."""
SINGLE_FILE = b"file"
"""The name of the only record when the path is a file."""
DATA_DIRECTORY = "files"
"""Where a bind-mounted directory is in its volume. The record of what was sent lies beside it."""

_HEADER, _RECORD = struct.Struct("<4sHH32s"), struct.Struct("<QII")
HEADER_SIZE_BYTES = _HEADER.size


def hidden_path(volume: str) -> str:
    """Return the mount point of a volume of which the service is to see only a part."""
    return f"{TREE_DIRECTORY}/volume-{volume}"


def archive_name(path: str) -> str:
    """Return the file name of the archives for a guest's path."""
    return hashlib.sha256(path.encode()).hexdigest()[:16]


def archive_path(path: str) -> str:
    """Return where the archives for a guest's path are, in the image and among the private files."""
    return f"{ARCHIVE_DIRECTORY}/{archive_name(path)}"


def encode_header(*, is_file: bool, mode: int, digest: bytes) -> bytes:
    """Encode an archive's header. `mode` is that of the directory."""
    return _HEADER.pack(b"FCP1", is_file, mode, digest)


def encode_record(name: bytes, *, mode: int, size_bytes: int) -> bytes:
    """Encode the part of a record that precedes its content."""
    return _RECORD.pack(size_bytes, mode, len(name)) + name

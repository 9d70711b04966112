"""The messages between the client and `agent volumes tree` (pack/guest/setup/tree.c).

A message is a header of 48 bytes, a name and data. Names are relative to the volume's root.

| request | fields | effect, or response before END |
|---|---|---|
| STAT | name | an ENTRY, if it exists; its data is a link's target |
| LIST | name, size: the most entries | an ENTRY for each name in the directory |
| READ | name | for a regular file, an ENTRY and its BLOCKs that are not all zero |
| HASH | name | for a regular file, an ENTRY whose data is its digest |
| END | | nothing: all earlier requests have succeeded |
| OPEN | name, size: the bytes to keep | opens a file for the BLOCKs that follow |
| BLOCK | size: the offset, data | writes |
| CLOSE | size; mode, owner and time unless the mode is 0 | closes the file |
| MAKE | name, mode, owner, time, data: a link's target | creates a link or a pipe; or a directory, with only its mode |
| LINK | name, data: an existing name | creates a hard link |
| SET | name, mode, owner, time | changes them |
| REMOVE | name | removes a tree, if it exists |
| MOVE | name, data: the new name | renames, unless the name is gone or the new name exists |
| SYNC | | writes the volume out |
| COMMIT | | carries out the journal (pack/guest/setup/tree_change.c) |

With the mode 1, STAT and LIST give each entry but a link its extended attributes as data, and a SET with such data replaces
them (pack/guest/setup/tree_attributes.c). Guests before 0.5.0 ignore both.

Only the first five have a response. If a request fails, the guest sends FAILURE (name, mode: errno, data: its text) and exits.
"""

from __future__ import annotations

import hashlib
import struct
from enum import IntEnum
from typing import NamedTuple

from formation.core.errors import DecodeError
from formation.core.trees.entries import Entry

BLOCK_SIZE_BYTES = 64 * 1024
# PATH_MAX without the final NUL.
NAME_SIZE_MAX_BYTES = 4095
_HEAD = struct.Struct("<HHIIII4xQqQ")
NO_ENTRY = Entry(0)
WITH_ATTRIBUTES = Entry(1)
"""Makes a STAT or LIST return extended attributes."""
_VALUE_SIZE_BYTES = 4


class Op(IntEnum):
    """Message types, with their wire values."""

    STAT = 1
    LIST = 2
    READ = 3
    HASH = 4
    OPEN = 5
    BLOCK = 6
    CLOSE = 7
    MAKE = 8
    LINK = 9
    SET = 10
    REMOVE = 11
    MOVE = 12
    SYNC = 13
    COMMIT = 14
    ENTRY = 15
    END = 16
    FAILURE = 17


_OPS = {int(op): op for op in Op}


class Message(NamedTuple):
    """A decoded message. `entry` has the header's fields."""

    op: Op
    name: bytes
    data: bytes
    entry: Entry


def add_block(digest: hashlib._Hash, offset: int, block: bytes) -> None:
    """Add a block that is not all zero to a file's SHA-256 digest. Leaving the others out makes a sparse file cheap."""
    digest.update(offset.to_bytes(8, "little"))
    digest.update(block)


def encode(op: Op, name: bytes = b"", data: bytes = b"", *, entry: Entry = NO_ENTRY, size: int | None = None) -> bytes:
    """Encode a message. `size` replaces that of the entry."""
    size = entry.size_bytes if size is None else size
    head = _HEAD.pack(op, len(name), len(data), entry.mode, entry.uid, entry.gid, size, entry.modified_ns, entry.inode)
    return head + name + data


def decode_attributes(data: bytes) -> dict[bytes, bytes] | None:
    """Decode the extended attributes of an ENTRY; None if the guest has sent none. Raises `DecodeError`."""
    if not data:
        return None
    attributes, rest = {}, data[1:]
    while rest:
        name, _, rest = rest.partition(b"\0")
        end = _VALUE_SIZE_BYTES + int.from_bytes(rest[:_VALUE_SIZE_BYTES], "little")
        if end > len(rest):
            raise DecodeError("the guest has sent invalid extended attributes")
        attributes[name], rest = rest[_VALUE_SIZE_BYTES:end], rest[end:]
    return attributes


class Decoder:
    """Splits a guest's output into messages. It buffers at most one incomplete message and the last chunk."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, chunk: bytes) -> list[Message]:
        """Return the messages that `chunk` completes. Raises `DecodeError`."""
        buffer, at, messages = self._buffer, 0, []
        buffer += chunk
        while len(buffer) - at >= _HEAD.size:
            number, name_size, data_size, mode, uid, gid, size, modified_ns, inode = _HEAD.unpack_from(buffer, at)
            if (
                number not in _OPS
                or name_size > NAME_SIZE_MAX_BYTES
                or data_size > BLOCK_SIZE_BYTES
                or size >> 63
                or mode >> 16
            ):
                raise DecodeError("a message has an invalid header")
            start = at + _HEAD.size + name_size
            if start + data_size > len(buffer):
                break
            name, data = bytes(buffer[at + _HEAD.size : start]), bytes(buffer[start : start + data_size])
            messages.append(Message(_OPS[number], name, data, Entry(mode, uid, gid, size, modified_ns, inode=inode)))
            at = start + data_size
        del buffer[:at]
        return messages

"""The exported file: one point with its sealed keys and its image, written and read as a stream.

The file is the line `formation-backup 1`, followed by records of one type byte, a four-byte big-endian length and the content:
one header, the objects, the image's OCI archive in pieces, and the SHA-256 of everything before that last record.

The objects are in depth-first order from the root, and an object is repeated wherever the tree repeats it. A reader therefore
always knows the id of the next object, and proves that the tree is whole while it remembers only one path through the tree.
"""

from __future__ import annotations

import hashlib
import re
import struct
from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec

from formation.backup.objects import OBJECT_SIZE_MAX_BYTES, ROOT, decode_header, object_id
from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, UsageError
from formation.core.model.copies import ObjectId, SealedKeys

FORMAT = 1
MEDIA_TYPE = "application/vnd.formation.backup"
IMAGE_PIECE_SIZE_MAX_BYTES = 1024 * 1024
# The sealed keys of a set take at most 192 KiB.
HEADER_SIZE_MAX_BYTES = 256 * 1024

_FIRST_LINE = re.compile(rb"formation-backup ([0-9]{1,4})\n")
_FIRST_LINE_START = b"formation-backup "
_FIRST_LINE_SIZE_MAX_BYTES = len(_FIRST_LINE_START) + 5
_PREFIX = struct.Struct(">BI")
_Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 56)]


class Kind(IntEnum):
    """The types of record."""

    HEADER = ord("H")
    OBJECT = ord("O")
    IMAGE = ord("I")
    END = ord("E")


_SIZE_MAX_BYTES = {
    Kind.HEADER: HEADER_SIZE_MAX_BYTES,
    Kind.OBJECT: OBJECT_SIZE_MAX_BYTES,
    Kind.IMAGE: IMAGE_PIECE_SIZE_MAX_BYTES,
    Kind.END: hashlib.sha256().digest_size,
}


class Header(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Describes the point. It is not encrypted."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\Z")]
    """The VM's name."""
    sealed_keys: tuple[SealedKeys, ...]
    root: ObjectId
    taken_ms: Annotated[int, msgspec.Meta(ge=0, lt=1 << 47)]
    size_bytes: _Amount
    """The total size of the objects. A node checks an account's limit against it."""
    image: Annotated[str, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
    image_size_bytes: _Amount
    """The size of the image's archive; 0: the file has no image."""


class Record(NamedTuple):
    """A record that has passed the reader's checks."""

    kind: Kind
    data: bytes


class TreeOrder:
    """The order of a tree's objects in the file."""

    def __init__(self, root: bytes) -> None:
        self._pending = [(root, ROOT)]

    @property
    def next_id(self) -> bytes | None:
        """The id of the next object; None after the last one."""
        return self._pending[-1][0] if self._pending else None

    def advance(self, data: bytes) -> None:
        """Go past the next object, which has this content. Raises DecodeError if the object or the tree is malformed."""
        # The positions bound the tree's depth, and with it the pending ids.
        position, children, _ = decode_header(data, self._pending.pop()[1])
        self._pending += [(child, position.child(slot)) for slot, child in reversed(children.items())]


class ArchiveWriter:
    """Encodes a file. Call `begin`, then `record` for each object and piece of the image, then `end`."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()

    def begin(self, header: Header) -> bytes:
        """Return the start of the file."""
        line = b"%b%d\n" % (_FIRST_LINE_START, FORMAT)
        self._hash.update(line)
        return line + self.record(Kind.HEADER, encode(header))

    def record(self, kind: Kind, data: bytes) -> bytes:
        """Return one encoded record."""
        assert len(data) <= _SIZE_MAX_BYTES[kind]
        encoded = _PREFIX.pack(kind, len(data)) + data
        self._hash.update(encoded)
        return encoded

    def end(self) -> bytes:
        """Return the end of the file."""
        return self.record(Kind.END, self._hash.digest())


class ArchiveReader:
    """Parses and checks a file without keys. The file is valid only once `finish` has returned.

    Args:
      what: names the file in errors, which are all `UsageError`.
    """

    def __init__(self, *, what: str) -> None:
        self._what = what
        self._buffer = bytearray()
        self._hash = hashlib.sha256()
        self._offset = 0
        self._header: Header | None = None
        self._order: TreeOrder | None = None
        self._object_bytes = self._image_bytes = 0
        self._is_ended = False

    @property
    def header(self) -> Header:
        """The header, once its record has been returned."""
        assert self._header is not None
        return self._header

    def feed(self, data: bytes) -> list[Record]:
        """Take the next bytes of the file, and return the records that they complete."""
        self._buffer += data
        if not self._offset and not self._read_first_line():
            return []
        records = []
        try:
            while (record := self._read_record()) is not None:
                records.append(record)
        except DecodeError as exc:
            raise UsageError(
                f"{self._what} is damaged at byte {self._offset}: {exc.message}", hint="use another copy, or export it again"
            ) from exc
        return records

    def finish(self) -> None:
        """Check that the whole file has been read."""
        if not self._offset:
            raise self._foreign()
        if not self._is_ended:
            raise UsageError(
                f"{self._what} is truncated: it ends after {self._offset + len(self._buffer)} bytes",
                hint="copy the file again, or export it again",
            )

    def _read_first_line(self) -> bool:
        start = bytes(self._buffer[:_FIRST_LINE_SIZE_MAX_BYTES])
        if (line := _FIRST_LINE.match(start)) is None:
            if len(start) == _FIRST_LINE_SIZE_MAX_BYTES:
                raise self._foreign()
            return False
        if int(line[1]) != FORMAT:
            raise UsageError(
                f"{self._what} has format {int(line[1])}, and this version reads format {FORMAT}", hint="upgrade Formation"
            )
        self._consume(line.end())
        return True

    def _read_record(self) -> Record | None:
        if self._is_ended and self._buffer:
            raise DecodeError("there is data after the end")
        if len(self._buffer) < _PREFIX.size:
            return None
        kind, size_bytes = _PREFIX.unpack_from(self._buffer)
        if kind != (expected := self._expected_kind()) or not 0 < size_bytes <= _SIZE_MAX_BYTES[expected]:
            raise DecodeError(f"expected a record of type {expected.name.lower()}")
        if len(self._buffer) < _PREFIX.size + size_bytes:
            return None
        record = Record(expected, bytes(self._buffer[_PREFIX.size : _PREFIX.size + size_bytes]))
        self._check(record)
        self._consume(_PREFIX.size + size_bytes)
        return record

    def _expected_kind(self) -> Kind:
        if self._order is None:
            return Kind.HEADER
        if self._order.next_id is not None:
            return Kind.OBJECT
        return Kind.IMAGE if self._image_bytes < self.header.image_size_bytes else Kind.END

    def _check(self, record: Record) -> None:
        match record.kind:
            case Kind.HEADER:
                self._header = decode(record.data, Header)
                self._order = TreeOrder(self._header.root)
            case Kind.OBJECT:
                assert self._order is not None
                if object_id(record.data) != self._order.next_id:
                    raise DecodeError("an object does not match its hash")
                self._order.advance(record.data)
                self._object_bytes += len(record.data)
                if self._object_bytes > self.header.size_bytes:
                    raise DecodeError("the point is larger than the header states")
            case Kind.IMAGE:
                self._image_bytes += len(record.data)
                if self._image_bytes > self.header.image_size_bytes:
                    raise DecodeError("the image is larger than the header states")
            case Kind.END:
                if record.data != self._hash.digest():
                    raise DecodeError("the file does not match its checksum")
                self._is_ended = True

    def _consume(self, size_bytes: int) -> None:
        self._hash.update(self._buffer[:size_bytes])
        del self._buffer[:size_bytes]
        self._offset += size_bytes

    def _foreign(self) -> UsageError:
        return UsageError(f"{self._what} is not a Formation backup", hint="give a file that formation backup export wrote")

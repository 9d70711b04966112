"""A streaming reader for untrusted tar archives: ustar, GNU long names and pax.

The standard library's `tarfile` reads names and pax headers of any claimed length into memory, treats a corrupt header as the
end, and follows sparse maps; its safe filter is missing from Debian 12's Python. Here every read has a limit and anything
unsupported is rejected. A member's content is read with `copy` or skipped.
Source: POSIX.1-2017, pax, "ustar Interchange Format" and "pax Extended Header"; GNU tar manual, "Basic Tar Format".
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import IO, Literal, Protocol

from formation.core.errors import UsageError
from formation.core.units import KIB, MIB, format_size

BLOCK_SIZE_BYTES = 512
# PATH_MAX of Linux.
NAME_SIZE_MAX_BYTES = 4 * KIB
# A pax header carries extended attributes, each up to 64 KiB on Linux.
PAX_SIZE_MAX_BYTES = 256 * KIB
_COPY_SIZE_BYTES = 1 * MIB
_XATTR_KEY = "SCHILY.xattr."

MemberKind = Literal["file", "folder", "link", "hardlink", "pipe", "device"]
_KINDS: Mapping[bytes, MemberKind] = {
    b"0": "file",
    b"\0": "file",
    b"7": "file",
    b"1": "hardlink",
    b"2": "link",
    b"3": "device",
    b"4": "device",
    b"5": "folder",
    b"6": "pipe",
}


class Readable(Protocol):
    """A byte stream."""

    def read(self, size: int, /) -> bytes:
        """Return up to `size` bytes; empty only at the end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TarMember:
    """A member's header. Only its syntax has been validated."""

    name: str
    """Invalid UTF-8 is decoded with `surrogateescape`."""
    kind: MemberKind
    mode: int
    """The twelve permission bits."""
    user_id: int
    group_id: int
    size_bytes: int
    modified_s: int = 0
    target: str = ""
    """The target of a symbolic or hard link."""
    attributes: Mapping[str, bytes] = field(default_factory=dict)
    """Extended attributes."""


class TarReader:
    """Iterates over an uncompressed archive, which `what` names in errors."""

    def __init__(self, source: Readable, *, what: str) -> None:
        self._source, self._what = source, what
        self._left_bytes = 0
        """Unread content of the current member."""
        self._padding_bytes = 0

    def __iter__(self) -> Iterator[TarMember]:
        """Yield the members. Raises UsageError if the archive is corrupt, truncated or unsafe."""
        name = ""
        # Long names and pax records that apply to the next member.
        known: dict[str, bytes] = {}
        has_pax = False
        while header := self._next_header(name):
            kind = header[156:157]
            size_bytes = self._number(header[124:136], name)
            if kind in b"LK":
                # GNU ends the name with NUL.
                data = self._read_small(size_bytes, NAME_SIZE_MAX_BYTES + 1, name).rstrip(b"\0")
                known["path" if kind == b"L" else "linkpath"] = data
            elif kind == b"x":
                # Repeated headers could exhaust memory, and readers disagree on which one applies.
                if has_pax:
                    raise self._bad(name, "a file has two pax headers")
                has_pax = True
                known |= _pax_records(self._read_small(size_bytes, PAX_SIZE_MAX_BYTES, name), partial(self._bad, name))
            elif kind == b"g":
                # A global header. It holds only comments, such as those of `git archive`.
                self._read_small(size_bytes, PAX_SIZE_MAX_BYTES, name)
            else:
                member = self._member(header, kind, size_bytes, known)
                name, known, has_pax = member.name, {}, False
                yield member
                self._skip()

    def copy(self, write: Callable[[bytes], object]) -> None:
        """Pass the current member's content to `write` in pieces. Raises UsageError if the archive is truncated."""
        for piece in self.pieces(_COPY_SIZE_BYTES):
            write(piece)

    def pieces(self, size_bytes: int) -> Iterator[bytes]:
        """Yield the current member's content. Each piece but the last has `size_bytes`. Raises like `copy`."""
        while wanted_bytes := min(self._left_bytes, size_bytes):
            if len(piece := self._read(wanted_bytes)) < wanted_bytes:
                raise self._bad("", "the archive is truncated inside a file")
            self._left_bytes -= wanted_bytes
            yield piece

    def seek_past(self, file: IO[bytes], *, file_size_bytes: int) -> None:
        """Skip the current member's content without reading it. `file` is this reader's source."""
        # The last byte is still read, which detects a truncated archive.
        skipped_bytes = max(0, self._left_bytes - 1)
        file.seek(min(file.tell() + skipped_bytes, file_size_bytes))
        self._left_bytes -= skipped_bytes

    def _next_header(self, name: str) -> bytes:
        """Return the next header, or empty bytes at the end."""
        header = self._read(BLOCK_SIZE_BYTES)
        # Two blocks of zeros end an archive; some tools leave them out.
        if not header or not header.strip(b"\0"):
            return b""
        if len(header) < BLOCK_SIZE_BYTES:
            raise self._bad(name, "the archive is truncated" if name else "not a tar archive")
        # The checksum counts its own field as spaces.
        if header[148:156].strip(b" \0").lstrip(b"0") != b"%o" % (sum(header[:148]) + 8 * 0x20 + sum(header[156:])):
            raise self._bad(name, "a header is corrupt" if name else "not a tar archive, or its first header is corrupt")
        return header

    def _member(self, header: bytes, kind: bytes, size_bytes: int, known: Mapping[str, bytes]) -> TarMember:
        name = known.get("path")
        if name is None:
            name = _text(header[:100])
            if header[257:263] == b"ustar\0" and (prefix := _text(header[345:500])):
                name = prefix + b"/" + name
        shown = name.decode("utf-8", "surrogateescape")
        if any(key.startswith("GNU.sparse") for key in known) or kind not in _KINDS:
            raise self._bad(shown, "sparse files and unknown member types are not supported")
        # Pre-POSIX archives mark a directory only by a trailing slash. As in Go, the type flag alone decides whether content
        # follows; if readers disagreed, an archive could hide members from one of them.
        meant: MemberKind = "folder" if kind == b"\0" and name.endswith(b"/") else _KINDS[kind]
        if "size" in known:
            size_bytes = self._decimal(known["size"], shown)
        has_content = _KINDS[kind] == "file"
        self._left_bytes = size_bytes if has_content else 0
        self._padding_bytes = -size_bytes % BLOCK_SIZE_BYTES if has_content else 0
        if b"\0" in name or len(name) > NAME_SIZE_MAX_BYTES:
            raise self._bad(shown, "the name contains NUL or is too long")
        return TarMember(
            name=shown,
            kind=meant,
            mode=self._number(header[100:108], shown) & 0o7777,
            user_id=self._decimal(known["uid"], shown) if "uid" in known else self._number(header[108:116], shown),
            group_id=self._decimal(known["gid"], shown) if "gid" in known else self._number(header[116:124], shown),
            size_bytes=self._left_bytes,
            modified_s=_time_s(header[136:148], known.get("mtime")),
            target=known.get("linkpath", _text(header[157:257])).decode("utf-8", "surrogateescape"),
            attributes={key.removeprefix(_XATTR_KEY): data for key, data in known.items() if key.startswith(_XATTR_KEY)},
        )

    def _skip(self) -> None:
        self.copy(lambda _: None)
        if len(self._read(self._padding_bytes)) < self._padding_bytes:
            raise self._bad("", "the archive is truncated after a file")
        self._padding_bytes = 0

    def _read(self, size_bytes: int) -> bytes:
        """Read `size_bytes`, or fewer at the end of the stream."""
        data = self._source.read(size_bytes) if size_bytes else b""
        while 0 < len(data) < size_bytes and (piece := self._source.read(size_bytes - len(data))):
            data += piece
        return data

    def _read_small(self, size_bytes: int, size_max_bytes: int, name: str) -> bytes:
        if size_bytes > size_max_bytes:
            raise self._bad(
                name, f"a name or header of {format_size(size_bytes)} follows, the limit is {format_size(size_max_bytes)}"
            )
        data = self._read(size_bytes + -size_bytes % BLOCK_SIZE_BYTES)
        if len(data) < size_bytes:
            raise self._bad(name, "the archive is truncated")
        return data[:size_bytes]

    def _number(self, raw: bytes, name: str) -> int:
        """Parse an octal number, or GNU's base-256 form for larger values."""
        if raw[0] == 0x80:
            return int.from_bytes(raw[1:], "big")
        digits = raw.strip(b" \0")
        if digits and (not digits.isdigit() or digits.strip(b"01234567")):
            raise self._bad(name, "a header has an invalid number")
        return int(digits or b"0", 8)

    def _decimal(self, raw: bytes, name: str) -> int:
        if not raw.isdigit() or len(raw) > 20:
            raise self._bad(name, "a header has an invalid number")
        return int(raw)

    def _bad(self, name: str, why: str) -> UsageError:
        where = f" after {name[:200]!r}" if name else ""
        return UsageError(f"{self._what}{where}: {why}", hint="the image is corrupt or incomplete; fetch or export it again")


def _time_s(field: bytes, record: bytes | None) -> int:
    """Return a member's time in whole seconds. An unusual one, such as a negative time, counts as 0."""
    if record is not None:
        digits = record.partition(b".")[0]
        return int(digits) if digits.isdigit() and len(digits) <= len(field) else 0
    digits = field.strip(b" \0")
    return int(digits, 8) if digits and not digits.strip(b"01234567") else 0


def _text(raw: bytes) -> bytes:
    return raw.partition(b"\0")[0]


def _pax_records(data: bytes, bad: Callable[[str], UsageError]) -> dict[str, bytes]:
    """Parse pax records: `LENGTH key=value` and a newline, where LENGTH includes itself."""
    records: dict[str, bytes] = {}
    start = 0
    while start < len(data):
        length, space, _ = data[start : start + 12].partition(b" ")
        end = start + (int(length) if length.isdigit() else 0)
        key, equals, value = data[start + len(length) + 1 : end].partition(b"=")
        if not space or not equals or end > len(data) or not value.endswith(b"\n"):
            raise bad("a pax header is corrupt")
        records[key.decode("utf-8", "surrogateescape")] = value[:-1]
        start = end
    return records

"""The description of a directory tree. Paths are bytes, relative to the tree's root, whose own path is empty."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

ROOT = b""
NO_TIME = -(2**63)
TIME_MAX_NS = 2**63 - 1
# A tree's description is in memory, at about 300 bytes per entry and side.
ENTRY_COUNT_MAX = 10_000_000


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file, directory, link or other node."""

    mode: int
    uid: int = 0
    gid: int = 0
    size_bytes: int = 0
    """Zero unless it is a regular file."""
    modified_ns: int = NO_TIME
    target: bytes = b""
    """The path to which a symbolic link points."""
    inode: int = 0
    """Equal for the hard links of a regular file; 0: it has one name."""
    digest: bytes = b""
    """The digest of a regular file's blocks (see `wire.add_block`); empty: unknown."""

    @property
    def kind(self) -> int:
        """The file type bits of the mode."""
        return self.mode & 0o170000

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory."""
        return self.kind == stat.S_IFDIR

    @property
    def is_file(self) -> bool:
        """Whether it is a regular file."""
        return self.kind == stat.S_IFREG

    @property
    def is_portable(self) -> bool:
        """False for sockets and devices, which mean nothing on another machine."""
        return self.kind in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO)

    @property
    def owner(self) -> tuple[int, int]:
        """The user and group."""
        return self.uid, self.gid


Tree = Mapping[bytes, Entry]
"""Contains the parent of each of its paths. In sorted order, a directory comes before its content."""

DEFAULT_DIRECTORY = Entry(stat.S_IFDIR | 0o755)


def has_same_content(one: Entry | None, other: Entry | None) -> bool:
    """Whether both are absent, or are known to differ at most in mode, owner and time."""
    if one is None or other is None:
        return one is other
    if (one.kind, one.size_bytes, one.target) != (other.kind, other.size_bytes, other.target):
        return False
    return not one.size_bytes or (bool(one.digest) and one.digest == other.digest)


def join(*parts: bytes) -> bytes:
    """Join paths, any of which may be the root."""
    return b"/".join(filter(None, parts))


def parent_of(path: bytes) -> bytes:
    """Return the directory that contains a path."""
    return path.rpartition(b"/")[0]


def ancestors(path: bytes) -> Iterator[bytes]:
    """Yield the directories above a path, the nearest first."""
    while path:
        path = parent_of(path)
        yield path


def outermost(path: bytes, directories: Collection[bytes]) -> bytes | None:
    """Return the highest of `directories` that is the path or contains it."""
    if not directories:
        return None
    return next((each for each in reversed((path, *ancestors(path))) if each in directories), None)


def tops(paths: Collection[bytes]) -> list[bytes]:
    """Return those of the paths that lie in none of the others."""
    return sorted(path for path in paths if not any(each in paths for each in ancestors(path)))


def shown(path: bytes) -> str:
    """Return a path for a message. Bytes that are not UTF-8 are escaped."""
    return path.decode(errors="backslashreplace") or "."


def all_shown(paths: Iterable[bytes]) -> tuple[str, ...]:
    """Return paths for a message, sorted."""
    return tuple(map(shown, sorted(paths)))


def encode_path(text: str) -> bytes:
    """Return the normal form of a relative path."""
    return join(*(part for part in os.fsencode(text).split(b"/") if part != b"."))

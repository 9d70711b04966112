"""Describes and reads a tree on this machine."""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from formation.client.trees.progress import Meter, OnProgress
from formation.core.errors import ConflictError, DeniedError, FormationError, HostError, UsageError
from formation.core.trees.databases import find_databases
from formation.core.trees.entries import (
    ENTRY_COUNT_MAX,
    ROOT,
    TIME_MAX_NS,
    Entry,
    Tree,
    all_shown,
    ancestors,
    encode_path,
    join,
    shown,
)
from formation.core.trees.wire import BLOCK_SIZE_BYTES, add_block

_ZEROS = bytes(BLOCK_SIZE_BYTES)


@dataclass(frozen=True, kw_only=True)
class LocalTree:
    """A directory or a single file, as `scan` found it."""

    source: Path
    entries: Tree = field(repr=False)
    """Empty if the source does not exist."""
    excluded: frozenset[bytes] = frozenset()
    unreadable: frozenset[bytes] = frozenset()
    """Directories whose content is unknown."""
    special: Tree = field(default_factory=dict, repr=False)
    """Sockets and devices, which are not in `entries`."""
    identity: int = 0
    """The root's inode, which tells a tree that was changed in place from another copy of it."""

    @property
    def exists(self) -> bool:
        """Whether the source exists."""
        return ROOT in self.entries

    @property
    def is_file(self) -> bool:
        """Whether the source is a single file."""
        return self.exists and not self.entries[ROOT].is_directory

    @property
    def is_empty(self) -> bool:
        """Whether the source is absent, or a directory with nothing but the way to excluded paths."""
        leading = {ROOT, *(each for path in self.excluded for each in ancestors(path))}
        return not self.is_file and not self.unreadable and all(path in leading for path in self.entries)

    @cached_property
    def digest(self) -> bytes:
        """A digest of all names, sizes, modes and owners, and of the files' times."""
        digest = hashlib.sha256(b"%d\0" % self.identity)
        for path, entry in self.entries.items():
            time_ns = entry.modified_ns if entry.is_file else 0
            digest.update(
                b"%b\0%b\0%d %d %d %d %d\0" % (path, entry.target, entry.mode, *entry.owner, entry.size_bytes, time_ns)
            )
        return digest.digest()

    @cached_property
    def size_bytes(self) -> int:
        """The size of all files."""
        return size_of(self.entries, self.entries)

    @cached_property
    def file_count(self) -> int:
        """The number of entries other than directories."""
        return sum(not entry.is_directory for entry in self.entries.values())

    @cached_property
    def databases(self) -> tuple[str, ...]:
        """The directories and files that look like databases."""
        return all_shown(find_databases(self.entries))

    @property
    def sockets(self) -> tuple[str, ...]:
        """The sockets."""
        return all_shown(path for path, entry in self.special.items() if entry.kind == stat.S_IFSOCK)

    @property
    def skipped(self) -> tuple[str, ...]:
        """The sockets and devices, which are never sent."""
        return all_shown(self.special)

    def path_of(self, path: bytes) -> bytes:
        """Return an entry's path on this machine."""
        return os.fsencode(self.source) + b"/" + path if path else os.fsencode(self.source)

    def blocks(self, path: bytes, meter: Meter) -> Iterator[tuple[int, bytes]]:
        """Yield the blocks of a file that are not all zero, with their offsets. It must be as it was scanned."""
        entry, name = self.entries[path], self.path_of(path)
        with read_errors(name):
            fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | (os.O_NOFOLLOW if path else 0))
            try:
                offset = 0
                while offset < entry.size_bytes:
                    block = os.pread(fd, min(BLOCK_SIZE_BYTES, entry.size_bytes - offset), offset)
                    if not is_zero(block):
                        yield offset, block
                        offset += BLOCK_SIZE_BYTES
                    else:
                        meter.tick()
                        offset = _next_data(fd, offset + BLOCK_SIZE_BYTES, entry.size_bytes)
                now = _entry_of(os.fstat(fd))
            finally:
                os.close(fd)
        if (now.kind, now.size_bytes, now.modified_ns) != (entry.kind, entry.size_bytes, entry.modified_ns):
            raise changed_error(name)

    def hash_file(self, path: bytes, meter: Meter) -> bytes:
        """Return a file's digest."""
        digest = hashlib.sha256()
        meter.tick()
        for offset, block in self.blocks(path, meter):
            add_block(digest, offset, block)
            meter.tick()
        return digest.digest()

    def check_unchanged(self, paths: Collection[bytes], meter: Meter) -> None:
        """Raise `ConflictError` if one of these files has changed since the scan: copies of them would not fit together."""
        for path in paths:
            meter.tick()
            if (entry := self.entries[path]).is_file:
                with read_errors(self.path_of(path)):
                    now = _entry_of(os.stat(self.path_of(path)))
                if (now.size_bytes, now.modified_ns) != (entry.size_bytes, entry.modified_ns):
                    raise changed_error(self.path_of(path))


def scan(source: Path, *, excluded: Collection[str] = (), on_progress: OnProgress | None = None) -> LocalTree:
    """Describe a directory or file without reading any file. Only a link at `source` itself is followed.

    Args:
      excluded: relative paths to leave out, with all that is below them.
    """
    root, left_out, meter = os.fsencode(source), frozenset(map(encode_path, excluded)), Meter(on_progress, "scanning")
    with read_errors(root):
        try:
            status = source.stat()
        except FileNotFoundError:
            return LocalTree(source=source, entries={}, excluded=left_out)
    entries, special, unreadable = {ROOT: _entry_of(status)}, dict[bytes, Entry](), set[bytes]()
    if not (entries[ROOT].is_directory or entries[ROOT].is_file):
        raise UsageError(f"cannot send {source}: it is a socket, a pipe or a device", hint="name a directory or a file")
    pending = [ROOT] if entries[ROOT].is_directory else []
    while pending:
        directory = pending.pop()
        with read_errors(root + b"/" + directory):
            try:
                children = sorted(_children(root + b"/" + directory, meter))
            except PermissionError:
                unreadable.add(directory)
                continue
        for name, entry in children:
            if (path := join(directory, name)) not in left_out:
                (entries if entry.is_portable else special)[path] = entry
                if entry.is_directory:
                    pending.append(path)
        if len(entries) > ENTRY_COUNT_MAX:
            raise UsageError(f"{source} has more than {ENTRY_COUNT_MAX} files", hint="divide it among several volumes")
    return LocalTree(
        source=source,
        entries=entries,
        excluded=left_out,
        unreadable=frozenset(unreadable),
        special=special,
        identity=status.st_ino,
    )


def size_of(tree: Tree, paths: Collection[bytes]) -> int:
    """Return the size of some files, counting hard links once."""
    return sum({tree[path].inode or path: tree[path].size_bytes for path in paths}.values())


def is_zero(block: bytes) -> bool:
    """Whether a block need not be sent."""
    return _ZEROS.startswith(block)


def changed_error(name: bytes) -> FormationError:
    """Return the error for a file that another program is writing."""
    return ConflictError(
        f"{shown(name)} changed while it was being read",
        hint="stop the program that writes it, such as with `docker compose stop`, and run the command again",
    )


def denied_error(name: bytes) -> FormationError:
    """Return the error for a path that this user may not read."""
    return DeniedError(
        f"cannot read {shown(name)}: permission denied",
        hint="run the command with `sudo -E`; files that a container wrote often belong to another user",
    )


@contextmanager
def read_errors(name: bytes) -> Iterator[None]:
    """Convert an `OSError` from reading a path."""
    try:
        yield
    except PermissionError as exc:
        raise denied_error(name) from exc
    except FileNotFoundError as exc:
        raise changed_error(name) from exc
    except OSError as exc:
        raise HostError(f"cannot read {shown(name)}: {exc.strerror}", hint="check the path and its disk") from exc


def _children(directory: bytes, meter: Meter) -> Iterator[tuple[bytes, Entry]]:
    with os.scandir(directory) as items:
        for item in items:
            meter.tick()
            try:
                target = os.readlink(item.path) if item.is_symlink() else b""
                yield item.name, _entry_of(item.stat(follow_symlinks=False), target)
            except FileNotFoundError:
                continue


def _entry_of(status: os.stat_result, target: bytes = b"") -> Entry:
    is_file = stat.S_ISREG(status.st_mode)
    inode = hash((status.st_dev, status.st_ino)) % 2**63 or 1 if is_file and status.st_nlink > 1 else 0
    time_ns = max(-TIME_MAX_NS, min(status.st_mtime_ns, TIME_MAX_NS))
    size_bytes = status.st_size if is_file else 0
    return Entry(status.st_mode, status.st_uid, status.st_gid, size_bytes, time_ns, target, inode)


def _next_data(fd: int, offset: int, size_bytes: int) -> int:
    """Return the first block from `offset` on that is not a hole."""
    try:
        return max(offset, os.lseek(fd, offset, os.SEEK_DATA) // BLOCK_SIZE_BYTES * BLOCK_SIZE_BYTES)
    except OSError as exc:
        return size_bytes if exc.errno == errno.ENXIO else offset

"""Writes files into a volume's work directory, and puts them in place in one transaction.

| path in `.formation-sent` | content |
|---|---|
| `work/new` | the files that have arrived, under their final names |
| `work/log` | which of them are on the disk, and how far; a later attempt continues from there |
| `work/importing` | exists while an import is incomplete; the guest then starts no service |
| `work/journal` | the renames of the transaction; see pack/guest/setup/tree_change.c |
| `record.*` | see `record` and `undo`, which also keeps the versions that a send has replaced |
"""

from __future__ import annotations

import hashlib
import stat
import struct
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import count
from types import MappingProxyType
from typing import Any

import msgspec
from msgspec.structs import replace

from formation.client.trees.channel import Channel
from formation.client.trees.reading import STATE_DIRECTORY, Blocks, list_tree, read_bytes, stat_path
from formation.core.errors import ConflictError, UsageError
from formation.core.trees.entries import (
    DEFAULT_DIRECTORY,
    NO_TIME,
    ROOT,
    Entry,
    Tree,
    ancestors,
    join,
    outermost,
    shown,
    tops,
)
from formation.core.trees.wire import BLOCK_SIZE_BYTES, NAME_SIZE_MAX_BYTES, NO_ENTRY, Op, add_block, encode

_WORK = join(STATE_DIRECTORY, b"work")
_NEW, _OLD, _LOG, _IMPORTING = (join(_WORK, name) for name in (b"new", b"old", b"log", b"importing"))
_KEPT, _JOURNAL = join(_WORK, b"kept"), join(_WORK, b"journal")
_NOTHING: Mapping[bytes, Any] = MappingProxyType({})
# Room for the longest directory that may come to hold a path.
_PATH_SIZE_MAX_BYTES = NAME_SIZE_MAX_BYTES - 64
_PRIVATE = Entry(stat.S_IFDIR | 0o700)
# An interruption loses what was sent since the last checkpoint. Each checkpoint costs a sync in the guest.
CHECKPOINT_INTERVAL_S = 5.0
CHECKPOINT_SIZE_BYTES = 256 * 2**20
LOG_SIZE_MAX_BYTES = 2**30
# Size and CRC-32 of one checkpoint in the log.
_LOG_HEAD = struct.Struct("<II")


class _Arrived(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How much of one version of a file is on the guest's disk. A complete file has a digest."""

    size_bytes: int
    modified_ns: int
    done_bytes: int
    digest: bytes = b""


def is_importing(channel: Channel) -> bool:
    """Whether an import has begun and not finished."""
    return stat_path(channel, _IMPORTING) is not None


def check_not_importing(channel: Channel) -> None:
    """Raise `ConflictError` if an import has begun and not finished."""
    if is_importing(channel):
        raise ConflictError(
            "an import into the volume is incomplete", hint="run `formation volume import` again, or end it with --abort"
        )


def read_import_note(channel: Channel) -> bytes:
    """Return what an incomplete import has noted."""
    return read_bytes(channel, _IMPORTING, BLOCK_SIZE_BYTES)


def discard_work(channel: Channel) -> None:
    """Remove what an interrupted transfer has left."""
    for message in (encode(Op.REMOVE, _WORK), encode(Op.COMMIT), encode(Op.SYNC)):
        channel.send(message)
    channel.wait()


class Staging:
    """One transaction on the tree at `subpath`. Add a directory before its content, and then commit."""

    def __init__(self, channel: Channel, subpath: bytes, *, import_note: bytes | None = None) -> None:
        self._channel, self._subpath = channel, subpath
        self.added: dict[bytes, Entry] = {}
        """Maps each added path to its entry. The entries of files include their digests."""
        self._first_names: dict[int, bytes] = {}
        self._left = list_tree(channel, _NEW)
        self._arrived, self._log_size_bytes = decode_log(read_bytes(channel, _LOG, LOG_SIZE_MAX_BYTES))
        self._unlogged: dict[bytes, _Arrived] = {}
        self._unlogged_bytes, self._checkpoint_s = 0, time.monotonic()
        self._make_directories([STATE_DIRECTORY, _WORK], _PRIVATE)
        if import_note is not None:
            self._write_file(_IMPORTING, [import_note])
            self._send(Op.SYNC)
            channel.wait()

    def add(self, path: bytes, entry: Entry, read: Callable[[], Blocks] = tuple) -> None:
        """Stage an entry. `read` is called unless the file has already arrived."""
        name = join(_NEW, path)
        if len(join(self._subpath, path)) > _PATH_SIZE_MAX_BYTES:
            raise UsageError(f"cannot send {shown(path[:80])}…: the path is too long", hint="move it higher up")
        if entry.inode and (first := self._first_names.setdefault(entry.inode, path)) != path:
            self.add_link(path, first)
            return
        if entry.is_file:
            entry = replace(entry, digest=self._add_file(path, entry, read))
        elif not (entry.is_directory and path in self._left and self._left[path].is_directory):
            self._clear(path)
            self._send(Op.MAKE, name, entry.target, entry=_PRIVATE if entry.is_directory else entry)
        self._note(path, entry)

    def add_link(self, path: bytes, first: bytes) -> None:
        """Stage another name of an added file."""
        self._clear(path)
        self._send(Op.LINK, join(_NEW, path), join(_NEW, first))
        self._note(path, self.added[first])

    def _note(self, path: bytes, entry: Entry) -> None:
        self.added[path] = entry
        # A later version, as in an archive that was appended to, replaces this one.
        self._left[path] = entry
        self._channel.meter.tick()
        if self._is_checkpoint_due():
            self._checkpoint()

    def _add_file(self, path: bytes, entry: Entry, read: Callable[[], Blocks]) -> bytes:
        name, meter, digest = join(_NEW, path), self._channel.meter, hashlib.sha256()
        start, known_digest = self._resumption(path, entry)
        if known_digest:
            if (self._left[path].mode, self._left[path].owner) != (entry.mode, entry.owner):
                self._send(Op.SET, name, entry=entry)
            meter.tick(entry.size_bytes)
            return known_digest
        if not start:
            self._clear(path)
        self._send(Op.OPEN, name, size=start)
        end = 0
        for offset, block in read():
            add_block(digest, offset, block)
            meter.tick(offset + len(block) - end)
            end = offset + len(block)
            if offset < start:
                continue
            self._send(Op.BLOCK, data=block, size=offset)
            self._unlogged_bytes += len(block)
            if end < entry.size_bytes and self._is_checkpoint_due():
                self._unlogged[path] = _Arrived(entry.size_bytes, entry.modified_ns, end)
                self._checkpoint()
                self._send(Op.OPEN, name, size=end)
        self._send(Op.CLOSE, entry=entry)
        meter.tick(entry.size_bytes - end)
        self._unlogged[path] = _Arrived(entry.size_bytes, entry.modified_ns, entry.size_bytes, digest.digest())
        return digest.digest()

    def _resumption(self, path: bytes, entry: Entry) -> tuple[int, bytes]:
        """Return how much of a file an earlier attempt has sent, and its digest if that is all."""
        arrived, left = self._arrived.get(path), self._left.get(path)
        if arrived is None or left is None or not left.is_file or path in self.added:
            return 0, b""
        if (arrived.size_bytes, arrived.modified_ns) != (entry.size_bytes, entry.modified_ns):
            return 0, b""
        if arrived.digest:
            is_intact = (left.size_bytes, left.modified_ns) == (entry.size_bytes, entry.modified_ns)
            return 0, arrived.digest if is_intact else b""
        is_usable = 0 < arrived.done_bytes <= left.size_bytes and not arrived.done_bytes % BLOCK_SIZE_BYTES
        if not is_usable:
            return 0, b""
        return arrived.done_bytes, b""

    def _clear(self, path: bytes) -> None:
        """Remove what an earlier attempt has left at a path."""
        if path in self._arrived and not self._arrived.pop(path).digest:
            # The log must not vouch for the beginning of the version that follows.
            self._unlogged[path] = _Arrived(0, NO_TIME, 0)
            self._checkpoint()
            self._send(Op.SYNC)
        if (left := self._left.pop(path, None)) is not None:
            self._send(Op.REMOVE, join(_NEW, path))
            if left.is_directory:
                self._left = {each: entry for each, entry in self._left.items() if outermost(each, (path,)) is None}

    def _is_checkpoint_due(self) -> bool:
        return self._unlogged_bytes >= CHECKPOINT_SIZE_BYTES or time.monotonic() - self._checkpoint_s >= CHECKPOINT_INTERVAL_S

    def _checkpoint(self) -> None:
        """Log what was sent, after a sync, so that the log is true after a power cut too."""
        data = msgspec.msgpack.encode(self._unlogged)
        self._send(Op.SYNC)
        self._log_size_bytes = self._write_file(_LOG, [_LOG_HEAD.pack(len(data), zlib.crc32(data)), data], self._log_size_bytes)
        self._unlogged, self._unlogged_bytes, self._checkpoint_s = {}, 0, time.monotonic()

    def commit(
        self,
        *,
        puts: Collection[bytes] = (),
        removals: Collection[bytes] = (),
        attributes: Tree = _NOTHING,
        archives: Mapping[bytes, Collection[bytes]] = _NOTHING,
        origins: Mapping[bytes, bytes] = _NOTHING,
        files: Mapping[bytes, bytes] = _NOTHING,
    ) -> None:
        """Change the tree as a `merge.Plan` says, atomically. Names are relative to the volume's root.

        Args:
          archives: each name is replaced by a directory that has these removals at their names.
          origins: these paths are moved into the tree from these names.
          files: each name gets this content.
        """
        self._checkpoint()
        self._channel.meter.begin("finishing")
        for path in tops({path for path in self._left if path not in self.added}):
            self._send(Op.REMOVE, join(_NEW, path))
        for path, entry in self.added.items():
            if entry.is_directory:
                self._send(Op.SET, join(_NEW, path), entry=entry)
        for name in (_OLD, _KEPT):
            self._send(Op.REMOVE, name)
            self._send(Op.MAKE, name, entry=_PRIVATE)
        self._make_directories(sorted(filter(None, ancestors(self._subpath))), DEFAULT_DIRECTORY)
        # Each name is replaced by what the work directory has for it.
        staged = {name: join(_KEPT, b"%d" % index) for index, name in enumerate((*archives, *files))}
        for name, data in files.items():
            self._write_file(staged[name], [data])
        kept = {path: join(staged[name], self._subpath, path) for name, paths in archives.items() for path in tops(paths)}
        self._make_directories(sorted({each for name in kept.values() for each in ancestors(name)} - {ROOT}), _PRIVATE)
        old = (join(_OLD, b"%d" % index) for index in count())
        moves = [(join(self._subpath, path), kept.get(path) or next(old)) for path in tops(removals)]
        moves += [(join(_NEW, path), join(self._subpath, path)) for path in tops(puts)]
        moves += [(name, join(self._subpath, path)) for path, name in origins.items()]
        for name in staged:
            # A repeated journal would take the new content for the old, unless that has occupied its destination.
            old_name = next(old)
            if stat_path(self._channel, name) is not None:
                moves.append((name, old_name))
            moves.append((staged[name], name))
        self._run_journal(moves, attributes)

    def _run_journal(self, moves: Sequence[tuple[bytes, bytes]], attributes: Tree) -> None:
        journal = [encode(Op.MOVE, name, new_name) for name, new_name in moves]
        journal += [encode(Op.SET, join(self._subpath, path) or b".", entry=entry) for path, entry in attributes.items()]
        self._write_file(_JOURNAL + b".new", journal)
        self._send(Op.SYNC)
        self._send(Op.MOVE, _JOURNAL + b".new", _JOURNAL)
        self._send(Op.COMMIT)
        self._channel.wait()

    def _write_file(self, name: bytes, pieces: Iterable[bytes], offset: int = 0) -> int:
        """Write from `offset` on, and return the file's size."""
        data = b"".join(pieces)
        self._send(Op.OPEN, name, size=offset)
        for start in range(0, len(data), BLOCK_SIZE_BYTES):
            self._send(Op.BLOCK, data=data[start : start + BLOCK_SIZE_BYTES], size=offset + start)
        self._send(Op.CLOSE, size=offset + len(data))
        return offset + len(data)

    def _make_directories(self, names: Iterable[bytes], entry: Entry) -> None:
        for name in names:
            self._send(Op.MAKE, name, entry=entry)

    def _send(self, op: Op, name: bytes = b"", data: bytes = b"", *, entry: Entry = NO_ENTRY, size: int | None = None) -> None:
        self._channel.send(encode(op, name, data, entry=entry, size=size))


def decode_log(data: bytes) -> tuple[dict[bytes, _Arrived], int]:
    """Return what an untrusted log says, and the size of its valid part. A power cut may have torn its end."""
    arrived, at = dict[bytes, _Arrived](), 0
    while at + _LOG_HEAD.size <= len(data):
        size_bytes, checksum = _LOG_HEAD.unpack_from(data, at)
        body = data[at + _LOG_HEAD.size : at + _LOG_HEAD.size + size_bytes]
        if len(body) != size_bytes or zlib.crc32(body) != checksum:
            break
        try:
            arrived |= msgspec.msgpack.decode(body, type=dict[bytes, _Arrived])
        except (msgspec.DecodeError, RecursionError):
            break
        at += _LOG_HEAD.size + size_bytes
    return arrived, at

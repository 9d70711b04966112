"""Lists and reads a tree in a guest. Nothing that the guest sends is trusted."""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from msgspec.structs import replace

from formation.client.trees.channel import Channel
from formation.core.errors import DecodeError, UsageError
from formation.core.trees.entries import ENTRY_COUNT_MAX, ROOT, Entry, Tree, join, shown
from formation.core.trees.wire import NAME_SIZE_MAX_BYTES, NO_ENTRY, WITH_ATTRIBUTES, Message, Op, decode_attributes, encode

STATE_DIRECTORY = b".formation-sent"
_NOT_CONTENT = (STATE_DIRECTORY, b"lost+found")
# Requests in flight. They fit the channel's queue, so sending never waits for a guest that waits for us to read.
BATCH_SIZE_MAX_BYTES = 64 * 1024
# The names of one listing, as a guest could otherwise fill the memory with long ones.
NAMES_SIZE_MAX_BYTES = 2**30
_DIGEST_SIZE_BYTES = 32
_DATA_ATTRIBUTES = (b"user.", b"system.posix_acl_", b"security.capability")
_T = TypeVar("_T")

Blocks = Iterable[tuple[int, bytes]]
"""A file's offsets and data in ascending order. The gaps are zeros."""


def is_content(volume_path: bytes) -> bool:
    """Whether a path, relative to the volume's root, can be the user's."""
    return volume_path not in _NOT_CONTENT


def stat_path(channel: Channel, name: bytes) -> Entry | None:
    """Describe one path of the volume."""
    channel.send(encode(Op.STAT, name or b"."))
    return _only(channel.response(), _entry_of)


def list_tree(
    channel: Channel, root: bytes, *, enters: Callable[[bytes], bool] = lambda _: True, count_max: int | None = None
) -> dict[bytes, Entry]:
    """List a tree level by level. It is empty if the root does not exist.

    Args:
      enters: whether to list a directory's content.
      count_max: stop at this number of entries.
    """
    top, limit, size_bytes = stat_path(channel, root), count_max or ENTRY_COUNT_MAX, 0
    tree = {} if top is None else {ROOT: top}
    level = list(tree)
    while level:
        directories, level = [path for path in level if tree[path].is_directory and enters(path)], []
        for directory, response in _pipeline(channel, Op.LIST, root, directories, size=lambda: limit - len(tree)):
            for message in response:
                path, entry = join(directory, _name_of(message)), _entry_of(message)
                size_bytes += len(path) + len(entry.target)
                if len(path) > NAME_SIZE_MAX_BYTES - len(root) - 1 or size_bytes > NAMES_SIZE_MAX_BYTES:
                    raise UsageError(f"the volume's paths are too long, as in {shown(path[:80])}", hint="remove that tree")
                if path not in tree and len(tree) < limit and is_content(join(root, path)):
                    tree[path] = entry
                    level.append(path)
    if len(tree) >= ENTRY_COUNT_MAX:
        raise UsageError(f"the volume has more than {ENTRY_COUNT_MAX} files", hint="formation disk export saves it whole")
    return tree


def hash_files(channel: Channel, root: bytes, paths: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield each path with its digest, which is empty if it is no longer a regular file."""
    for path, response in _pipeline(channel, Op.HASH, root, paths):
        yield path, _only(response, lambda message: message.data[:_DIGEST_SIZE_BYTES]) or b""


def read_attributes(channel: Channel, root: bytes, tree: Tree) -> dict[bytes, dict[bytes, bytes]]:
    """Return the extended attributes that are data, by path. Those of the guest's own security and overlays are left out."""
    found, size_bytes = {}, 0
    paths = (path for path, entry in tree.items() if entry.is_file or entry.is_directory)
    for path, response in _pipeline(channel, Op.STAT, root, paths, entry=WITH_ATTRIBUTES):
        data = _only(response, lambda message: message.data) or b""
        if (size_bytes := size_bytes + len(data)) > NAMES_SIZE_MAX_BYTES:
            raise UsageError("the volume's extended attributes are too large", hint="formation disk export saves it whole")
        attributes = decode_attributes(data) or {}
        if kept := {name: value for name, value in attributes.items() if name.startswith(_DATA_ATTRIBUTES)}:
            found[path] = kept
    return found


def read_files(channel: Channel, root: bytes, paths: Iterable[bytes]) -> Iterator[tuple[bytes, Entry | None, Blocks]]:
    """Yield each path with its present entry and content. The entry is None if it is no longer a regular file."""
    for path, response in _pipeline(channel, Op.READ, root, paths):
        first = next(response, None)
        if first is None:
            yield path, None, ()
            continue
        if not (entry := _entry_of(first)).is_file:
            raise DecodeError("a file's content has no entry")
        blocks = _blocks_of(response, entry.size_bytes)
        yield path, entry, blocks
        for _ in blocks:
            pass


def read_bytes(channel: Channel, name: bytes, size_max_bytes: int) -> bytes:
    """Return the content of a file, or nothing if it is absent or too large."""
    data = bytearray()
    for _, entry, blocks in read_files(channel, ROOT, [name]):
        if entry is not None and entry.size_bytes <= size_max_bytes:
            data = bytearray(entry.size_bytes)
            for offset, block in blocks:
                data[offset : offset + len(block)] = block
    return bytes(data)


def _pipeline(
    channel: Channel, op: Op, root: bytes, paths: Iterable[bytes], *, size: Callable[[], int] = int, entry: Entry = NO_ENTRY
) -> Iterator[tuple[bytes, Iterator[Message]]]:
    """Yield each path with the response for it, which the caller must exhaust."""
    batch, batch_size_bytes = [], 0
    for path in paths:
        request = encode(op, join(root, path) or b".", entry=entry, size=size())
        channel.send(request)
        batch.append(path)
        if (batch_size_bytes := batch_size_bytes + len(request)) >= BATCH_SIZE_MAX_BYTES:
            yield from ((each, channel.response()) for each in batch)
            batch, batch_size_bytes = [], 0
    yield from ((each, channel.response()) for each in batch)


def _only(response: Iterator[Message], convert: Callable[[Message], _T]) -> _T | None:
    first = next(response, None)
    if next(response, None) is not None:
        raise DecodeError("one path has several entries")
    return None if first is None else convert(first)


def _name_of(message: Message) -> bytes:
    if message.name in (b"", b".", b"..") or b"/" in message.name or b"\0" in message.name:
        raise DecodeError("a directory has an invalid name")
    return message.name


def _entry_of(message: Message) -> Entry:
    entry, target = message.entry, message.data
    is_link = entry.kind == stat.S_IFLNK
    if message.op is not Op.ENTRY or is_link != bool(target) or b"\0" in target or len(target) > NAME_SIZE_MAX_BYTES:
        raise DecodeError("an entry is invalid")
    return entry if entry.is_file else replace(entry, target=target, size_bytes=0, inode=0)


def _blocks_of(response: Iterator[Message], size_bytes: int) -> Iterator[tuple[int, bytes]]:
    end = 0
    for message in response:
        offset = message.entry.size_bytes
        if message.op is not Op.BLOCK or not message.data or offset < end or offset + len(message.data) > size_bytes:
            raise DecodeError("a block lies outside its file")
        end = offset + len(message.data)
        yield offset, message.data

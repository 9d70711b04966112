"""The record of what was last sent to a volume, which is the base of the next merge. It is stored in the volume."""

from __future__ import annotations

import hashlib
from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from formation.client.trees.channel import Channel
from formation.client.trees.reading import STATE_DIRECTORY, read_bytes
from formation.core.trees.entries import NO_TIME, ROOT, Entry, Tree, has_same_content, join, parent_of
from formation.core.trees.wire import NAME_SIZE_MAX_BYTES, NO_ENTRY

# About 100 bytes per entry.
RECORD_SIZE_MAX_BYTES = 2**30
_STAMP_SIZE_BYTES = 32


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The local tree at the last send."""

    identity: int = 0
    """The tree's `LocalTree.identity`, which is an inode number."""
    entries: dict[bytes, Entry] = {}
    guest_times_ns: dict[bytes, int] = {}
    """The times at which the guest's files have the recorded content, where they differ from the local ones."""
    abandoned: frozenset[bytes] = frozenset()
    """The entries that were deleted locally, but stayed in the guest."""

    def recognise(self, tree: Tree, *, is_guest: bool) -> dict[bytes, Entry]:
        """Return a tree with the digests of the files that still have their recorded size and time."""
        known = dict(tree)
        for path, sent in self.entries.items():
            time_ns = self.guest_times_ns.get(path, sent.modified_ns) if is_guest else sent.modified_ns
            now = tree.get(path)
            if now is not None and now.is_file and (now.size_bytes, now.modified_ns) == (sent.size_bytes, time_ns):
                known[path] = replace(now, digest=sent.digest)
        return known

    def after(self, local: Tree, guest: Tree, *, identity: int, removed: Collection[bytes] = ()) -> Record:
        """Return the next record. `guest` has the entries that were sent, and `removed` those that it has lost."""
        abandoned = set[bytes]()
        for path in sorted(self.entries.keys() - local.keys()):
            parent = parent_of(path)
            has_place = (self.entries if parent in abandoned else local).get(parent, NO_ENTRY).is_directory
            if has_place and path in guest and path not in removed:
                abandoned.add(path)
        entries, times_ns = {path: self.entries[path] for path in abandoned} | dict(local), {}
        for path, entry in entries.items():
            if not entry.is_file:
                continue
            if has_same_content(entry, guest.get(path)):
                time_ns = guest[path].modified_ns
            elif has_same_content(entry, self.entries.get(path)):
                time_ns = self.guest_times_ns.get(path, self.entries[path].modified_ns)
            else:
                time_ns = NO_TIME
            if time_ns != entry.modified_ns:
                times_ns[path] = time_ns
        return Record(identity=identity, entries=entries, guest_times_ns=times_ns, abandoned=frozenset(abandoned))


def record_name(subpath: bytes) -> bytes:
    """Return the path in the volume of the record for a content directory."""
    return join(STATE_DIRECTORY, b"record." + hashlib.sha256(subpath).hexdigest()[:8].encode())


def stamp_name(subpath: bytes) -> bytes:
    """Return the path of the file with the `LocalTree.digest` of the last send."""
    return record_name(subpath) + b".stamp"


def read_stamp(channel: Channel, subpath: bytes) -> bytes:
    """Return the digest of the tree that was last sent, or nothing."""
    return read_bytes(channel, stamp_name(subpath), _STAMP_SIZE_BYTES)


def read_record(channel: Channel, subpath: bytes) -> Record:
    """Read the record. One that is absent or damaged counts as empty, so that every difference is a conflict."""
    return decode_record(read_bytes(channel, record_name(subpath), RECORD_SIZE_MAX_BYTES))


def encode_record(record: Record) -> bytes:
    """Encode a record."""
    return msgspec.msgpack.encode(record)


def decode_record(data: bytes) -> Record:
    """Decode an untrusted record, or return an empty one."""
    try:
        record = msgspec.msgpack.decode(data, type=Record)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return Record()
    return record if is_valid_tree(record.entries) else Record()


def is_valid_tree(tree: Tree) -> bool:
    """Whether untrusted entries have relative paths, their parents, and numbers that fit a message."""
    return all(_is_valid(path, entry, tree) for path, entry in tree.items())


def _is_valid(path: bytes, entry: Entry, entries: Tree) -> bool:
    is_named = path == ROOT or (path.rpartition(b"/")[2] not in (b"", b".", b"..") and b"\0" not in path and path[:1] != b"/")
    is_named &= len(path) <= NAME_SIZE_MAX_BYTES
    numbers = ((entry.mode, 16), (entry.uid, 32), (entry.gid, 32), (entry.size_bytes, 63), (entry.modified_ns - NO_TIME, 64))
    fits = all(0 <= number < 2**bits for number, bits in (*numbers, (entry.inode, 64)))
    return is_named and fits and (not path or entries.get(parent_of(path), NO_ENTRY).is_directory)

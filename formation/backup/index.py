"""The encrypted content of roots and index pages."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from formation.backup.cipher import DIGEST_SIZE_BYTES, KEY_ID_SIZE_BYTES, Cipher, key_id_of
from formation.backup.objects import DISK_COUNT_MAX, LEAF_LEVEL, ROOT, ROOT_PAYLOAD_SIZE_MAX_BYTES, TOP, Position
from formation.backup.tree import Pages
from formation.core import codec
from formation.core.errors import DecodeError, NotFoundError, UsageError
from formation.core.spec import DISK_GIB_MAX

DISK_SIZE_MAX_BYTES = DISK_GIB_MAX << 30
# The rest of the root's payload is for the list of disks.
ATTACHMENT_SIZE_MAX_BYTES = ROOT_PAYLOAD_SIZE_MAX_BYTES - 4096

_BLOCK_ENTRY = struct.Struct(f">Q{KEY_ID_SIZE_BYTES}s{DIGEST_SIZE_BYTES}s")
_PAGE_ENTRY = struct.Struct(">Q")


class Entry(NamedTuple):
    """A reference to a block or a page."""

    object_id: bytes
    size_bytes: int
    """The stored size of the object and of everything below it."""
    key_id: bytes = b""
    """For a block: the key of the object and of `digest`."""
    digest: bytes = b""
    """For a block: the keyed hash of its plaintext."""


class Disk(NamedTuple):
    """A disk of a point."""

    name: str
    size_bytes: int
    top: Entry | None
    """None: the disk is all zeros."""


class Root(NamedTuple):
    """The content of a root."""

    disks: tuple[Disk, ...]
    attachment: bytes

    def disk(self, name: str) -> Disk | None:
        """Return the disk with this name, if there is one."""
        return next((disk for disk in self.disks if disk.name == name), None)


class _DiskRecord(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    # Callers build file names from it.
    name: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9][A-Za-z0-9_-]{0,62}\Z")]
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=DISK_SIZE_MAX_BYTES)]
    stored_bytes: Annotated[int, msgspec.Meta(ge=0, le=2 * DISK_SIZE_MAX_BYTES)]


class _RootRecord(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    disks: Annotated[tuple[_DiskRecord, ...], msgspec.Meta(max_length=DISK_COUNT_MAX)]
    attachment: Annotated[bytes, msgspec.Meta(max_length=ATTACHMENT_SIZE_MAX_BYTES)]


def encrypt_root(cipher: Cipher, root: Root, key_id: bytes | None = None) -> bytes:
    """Return a root object. Raises `UsageError` for content that `decrypt_root` would reject."""
    records = tuple(_DiskRecord(disk.name, disk.size_bytes, disk.top.size_bytes if disk.top else 0) for disk in root.disks)
    payload = codec.encode(_RootRecord(records, root.attachment))
    try:
        _decode_root(payload)
    except DecodeError as exc:
        raise UsageError(f"cannot write the {exc.message}") from exc
    children = {slot: disk.top.object_id for slot, disk in enumerate(root.disks) if disk.top}
    return cipher.encrypt(ROOT, children, payload, key_id)


def decrypt_root(cipher: Cipher, data: bytes) -> Root:
    """Open a root object, or raise `DecodeError`."""
    children, payload = cipher.decrypt(data, ROOT)
    record = _decode_root(payload)
    if list(children) != [slot for slot, disk in enumerate(record.disks) if disk.stored_bytes]:
        raise DecodeError("backup root: the children do not match the disks")
    disks = (
        Disk(disk.name, disk.size_bytes, Entry(children[slot], disk.stored_bytes) if disk.stored_bytes else None)
        for slot, disk in enumerate(record.disks)
    )
    return Root(tuple(disks), record.attachment)


def find_disk(store: Pages, cipher: Cipher, root: bytes, name: str) -> Disk:
    """Return a disk of a point. Raises `NotFoundError` or `DecodeError`."""
    if (disk := decrypt_root(cipher, store.get(root)).disk(name)) is None:
        raise NotFoundError(f"the backup has no disk named {name!r}")
    return disk


def _decode_root(payload: bytes) -> _RootRecord:
    record = codec.decode(payload, _RootRecord, what="backup root")
    if len({disk.name for disk in record.disks}) != len(record.disks):
        raise DecodeError("backup root: two disks have the same name")
    return record


def encrypt_page(cipher: Cipher, position: Position, entries: Mapping[int, Entry]) -> bytes:
    """Return the page object with these entries by slot."""
    ordered = [entries[slot] for slot in sorted(entries)]
    if position.level == LEAF_LEVEL:
        payload = b"".join(_BLOCK_ENTRY.pack(entry.size_bytes, entry.key_id, entry.digest) for entry in ordered)
    else:
        payload = b"".join(_PAGE_ENTRY.pack(entry.size_bytes) for entry in ordered)
    return cipher.encrypt(position, {slot: entry.object_id for slot, entry in entries.items()}, payload)


def read_page(store: Pages, cipher: Cipher, position: Position, page: Entry | None) -> dict[int, Entry]:
    """Return a page's entries by slot, in ascending order; none for an absent page. Raises `NotFoundError` or `DecodeError`."""
    if page is None:
        return {}
    children, rows = _open_page(store, cipher, position, page)
    return {slot: Entry(child, *fields) for (slot, child), fields in zip(children.items(), rows, strict=True)}


def read_slots(store: Pages, cipher: Cipher, position: Position, page: Entry) -> list[int]:
    """Check a page as `read_page` does, in half the time, and return only its slots."""
    return list(_open_page(store, cipher, position, page)[0])


def key_ids_of(store: Pages, cipher: Cipher, disk: Disk) -> set[bytes]:
    """Return the ids of the keys of a disk's pages and blocks. Raises `NotFoundError` or `DecodeError`."""
    found, unread = set[bytes](), [(TOP, disk.top)] if disk.top else []
    while unread:
        position, page = unread.pop()
        entries = read_page(store, cipher, position, page)
        found.add(key_id_of(store.get(page.object_id)))
        if position.level == LEAF_LEVEL:
            found.update(entry.key_id for entry in entries.values())
        else:
            unread += [(position.child(slot), entry) for slot, entry in entries.items()]
    return found


def _open_page(store: Pages, cipher: Cipher, position: Position, page: Entry) -> tuple[dict[int, bytes], list[tuple[Any, ...]]]:
    data = store.get(page.object_id)
    children, payload = cipher.decrypt(data, position)
    form = _BLOCK_ENTRY if position.level == LEAF_LEVEL else _PAGE_ENTRY
    if len(payload) != form.size * len(children):
        raise DecodeError("backup index: the entries do not match the children")
    rows = list(form.iter_unpack(payload))
    if page.size_bytes != len(data) + sum(row[0] for row in rows):
        raise DecodeError("backup index: a page's size differs from the size that its parent states")
    return children, rows

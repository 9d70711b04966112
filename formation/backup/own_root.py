"""Takes the other services' files out of an extract, whose root disk is that of the whole app VM.

The root object comes first in an exported file, and names the new disk. So the point is read twice: as far as its root disk,
and again for the file.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from formation.backup.archive import ArchiveWriter, Header, Kind, Record, TreeOrder
from formation.backup.cipher import Cipher
from formation.backup.ext4.service_root import remove_others
from formation.backup.index import Root, decrypt_root, encrypt_root
from formation.backup.keyring import Keyring
from formation.backup.objects import object_id
from formation.backup.reader import restore_disk
from formation.backup.source import BLOCK_SIZE_BYTES, blocks_in_use
from formation.backup.store import ObjectStore, storage_errors
from formation.backup.writer import write_point
from formation.core.spec import ROOT_DISK


@dataclass(frozen=True, slots=True)
class OwnRoot:
    """A tree whose only disk has one service's files; it has no disk if the service has no root."""

    store: ObjectStore
    root: bytes

    @classmethod
    def build(cls, records: Iterator[Record], keyring: Keyring, container_id: str, folder: Path) -> OwnRoot:
        """Read an extract's records, from its root object to the end of its root disk. Raises `FormationError`."""
        shared, own, path = ObjectStore(folder / "shared"), ObjectStore(folder / "own"), folder / "disk.raw"
        root = shared.put(data := next(records).data)
        for name, objects in _by_disk(decrypt_root(Cipher(keyring), data), records):
            if name == ROOT_DISK:
                for each in objects:
                    shared.put(each)
                break
        restore_disk(shared, keyring, root, ROOT_DISK, path)
        shared.destroy()
        with storage_errors("write to", folder), path.open("r+b") as file:
            has_root = remove_others(file.fileno(), container_id)
            disks = [_SparseFile(file.fileno(), path.stat().st_size)] if has_root else []
            return cls(own, write_point(own, keyring, disks, base=None, attachment=b"").root)

    def put_into(self, header: Header, records: Iterator[Record], keyring: Keyring) -> Iterator[bytes]:
        """Yield the exported file, given the extract's header and its records from the root object on."""
        cipher, writer = Cipher(keyring), ArchiveWriter()
        whole, own = decrypt_root(cipher, next(records).data), decrypt_root(cipher, self.store.get(self.root))
        disks = tuple(filter(None, (own.disk(ROOT_DISK) if disk.name == ROOT_DISK else disk for disk in whole.disks)))
        data = encrypt_root(cipher, Root(disks, whole.attachment))
        size_bytes = len(data) + sum(disk.top.size_bytes for disk in disks if disk.top)
        yield writer.begin(replace(header, root=object_id(data), size_bytes=size_bytes)) + writer.record(Kind.OBJECT, data)
        for name, objects in _by_disk(whole, records):
            for each in self._objects() if name == ROOT_DISK else objects:
                yield writer.record(Kind.OBJECT, each)
        for kind, piece in records:
            if kind is Kind.IMAGE:
                yield writer.record(kind, piece)
        yield writer.end()

    def _objects(self) -> Iterator[bytes]:
        order = TreeOrder(self.root)
        order.advance(self.store.get(self.root))
        while order.next_id is not None:
            order.advance(data := self.store.get(order.next_id))
            yield data


def _by_disk(root: Root, records: Iterator[Record]) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield each disk's name with its objects. Those that the caller leaves are skipped."""

    def objects(left_bytes: int) -> Iterator[bytes]:
        for _, data in records if left_bytes else ():
            yield data
            if (left_bytes := left_bytes - len(data)) <= 0:
                return

    for disk in root.disks:
        yield disk.name, (rest := objects(disk.top.size_bytes if disk.top else 0))
        deque(rest, maxlen=0)


@dataclass(frozen=True, slots=True)
class _SparseFile:
    """Implements `DiskSource`."""

    fd: int
    size_bytes: int
    name: str = ROOT_DISK
    is_incremental: bool = False

    def blocks(self) -> Iterator[int]:
        return blocks_in_use(self.fd, self.size_bytes)

    def read(self, block: int) -> bytes:
        return os.pread(self.fd, BLOCK_SIZE_BYTES, block * BLOCK_SIZE_BYTES)

"""Exported files, built without a node."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from formation.backup.archive import ArchiveReader, ArchiveWriter, Header, Kind, Record, TreeOrder
from formation.backup.attachment import Attachment, encode_attachment
from formation.backup.keyring import seal_keyring
from formation.backup.store import ObjectStore
from formation.backup.writer import write_point
from formation.core.crypto.keys import KeyPair
from formation.core.spec import VmSpec
from tests.unit.backup.points import KEYRING, MemoryDisk, block_of

OWNER = KeyPair(b"u" * 32)
SPEC = VmSpec(name="db", image="sha256:" + "1" * 64, image_name="hello", vcpus=1, memory_mib=256, disk_gib=1)
CONTENT = {0: block_of(1), 1: block_of(2), 100: block_of(1)}


def archive_of(
    folder: Path,
    *,
    image_data: bytes = b"image",
    disks: Any = (),
    spec: VmSpec = SPEC,
    attachment: Attachment | None = None,
    **changes: Any,
) -> bytes:
    """Return a file with a root disk that has `CONTENT`, and an empty volume. `changes` are fields of the header."""
    store, disks = ObjectStore(folder / "source"), disks or [MemoryDisk(CONTENT), MemoryDisk(name="data")]
    point = write_point(store, KEYRING, disks, base=None, attachment=encode_attachment(attachment or Attachment(spec, b"")))
    fields = {
        "name": SPEC.name,
        "sealed_keys": (seal_keyring(KEYRING, OWNER.public_key),),
        "root": point.root,
        "taken_ms": 1,
        "size_bytes": point.size_bytes,
        "image": SPEC.image,
        "image_size_bytes": len(image_data),
    }
    writer, order = ArchiveWriter(), TreeOrder(point.root)
    data = writer.begin(Header(**fields | changes))
    while order.next_id is not None:
        order.advance(one := store.get(order.next_id))
        data += writer.record(Kind.OBJECT, one)
    return data + (writer.record(Kind.IMAGE, image_data) if image_data else b"") + writer.end()


def read_archive(data: bytes, *, step: int = 1 << 20) -> list[Record]:
    reader = ArchiveReader(what="it")
    records = [record for start in range(0, len(data), step) for record in reader.feed(data[start : start + step])]
    reader.finish()
    return records

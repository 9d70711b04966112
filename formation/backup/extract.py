"""Extracts one service from a point of an app VM. Pure.

The *extract* is the point of a plain VM with the service's definition, secrets and volumes. Only its root is a new object.
Its root disk is therefore the app VM's, which is reduced to this service's files by a restore, or by `own_root` for an export.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from formation.backup.archive import ArchiveWriter, Header, Kind, Record, TreeOrder
from formation.backup.attachment import Attachment, decode_attachment, encode_attachment
from formation.backup.cipher import Cipher, key_id_of
from formation.backup.index import Root, decrypt_root, encrypt_root
from formation.backup.keyring import Keyring
from formation.backup.objects import object_id
from formation.core.errors import NotFoundError
from formation.core.spec import ROOT_DISK
from formation.core.spec.service_backups import lone_spec


class Extract(NamedTuple):
    """One service's part of a point."""

    root_data: bytes
    size_bytes: int
    image: str

    @property
    def root(self) -> bytes:
        """The id of its root."""
        return object_id(self.root_data)

    def header_from(self, whole: Header) -> Header:
        """Return the header of its exported file."""
        return replace(whole, root=self.root, size_bytes=self.size_bytes, image=self.image)


def extract_service(root_data: bytes, keyring: Keyring, *, name: str, image: str) -> Extract:
    """Return the same extract each time for a service's VM name and image. Raises `FormationError`."""
    cipher = Cipher(keyring)
    whole = decrypt_root(cipher, root_data)
    attachment = decode_attachment(whole.attachment)
    if (container := attachment.container(name)) is None:
        raise NotFoundError(
            f"the point has no definition of {name}", hint=f"choose another point, or name {attachment.spec.name}"
        )
    spec = replace(lone_spec(container.spec, attachment.spec), image=image)
    disks = tuple(
        disk for disk in whole.disks if disk.name in spec.disk_sizes_gib and (container.vm_id or disk.name != ROOT_DISK)
    )
    root = Root(disks, encode_attachment(Attachment(spec, container.secrets, is_extract=True, container_id=container.vm_id)))
    data = encrypt_root(cipher, root, key_id_of(root_data))
    return Extract(data, len(data) + sum(disk.top.size_bytes for disk in disks if disk.top), image)


def extract_file(extract: Extract, header: Header, records: Iterable[Record]) -> Iterator[bytes]:
    """Yield the exported file of an extract, given that of the whole point, which has its objects in the same order."""
    writer, order = ArchiveWriter(), TreeOrder(extract.root)
    order.advance(extract.root_data)
    yield writer.begin(extract.header_from(header)) + writer.record(Kind.OBJECT, extract.root_data)
    for kind, data in records:
        if kind is Kind.OBJECT and object_id(data) == order.next_id:
            order.advance(data)
            yield writer.record(kind, data)
        elif kind is Kind.IMAGE:
            yield writer.record(kind, data)
    yield writer.end()

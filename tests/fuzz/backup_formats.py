"""Decoders of backup objects. Mutated payloads are encrypted, because a faulty runner has the keys."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

import zstandard

from formation.backup.attachment import Attachment, decode_attachment, encode_attachment
from formation.backup.cipher import Cipher
from formation.backup.ext4 import files
from formation.backup.ext4.check import parse_superblock
from formation.backup.ext4.space import read_space
from formation.backup.index import Entry, read_page
from formation.backup.key_bundle import open_bundle
from formation.backup.keyring import Keyring
from formation.backup.objects import BLOCK, ROOT, Position, children_of, object_id
from formation.backup.reader import read_manifest, verify_object
from formation.backup.target.history import parse_backup_name
from formation.backup.target.location import parse_location
from formation.backup.target.pack import decode_pack, encode_pack, parse_pack_name
from formation.backup.target.record import Envelope, encode_record
from formation.core import codec
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import seal
from formation.core.errors import UsageError
from formation.core.spec import VmSpec, VolumeSpec
from formation.vmm.copies.keys import KeyRequest
from tests.fuzz.documents import Take, refusing
from tests.unit.backup.points import KEYRING
from tests.unit.backup.test_targets import EMPTY, KEY

_CIPHER = Cipher(KEYRING)
_NODE = KeyPair(bytes(32))
_LEAF = Position(1, 0)
_CHILDREN = {0: bytes(32)}
_OBJECTS = (_CIPHER.encrypt(BLOCK, {}, b"block"), _CIPHER.encrypt(Position(2, 5), {3: bytes(32), 63: bytes(32)}, b"page"))
_PACK, _PACK_PIECES = encode_pack({object_id(data): data for data in _OBJECTS}, bytes(12))
_VOLUME = VolumeSpec(name="data", size_gib=1, path="/data")
_SPEC = VmSpec(name="a", image="b", image_name="c", vcpus=1, memory_mib=128, disk_gib=1, volumes=(_VOLUME,))
# Longer inputs add nothing, and the writer's side asserts its limits.
_SIZE_MAX_BYTES = 65_536


def _take_page(payload: bytes) -> None:
    data = _CIPHER.encrypt(_LEAF, _CHILDREN, payload[:_SIZE_MAX_BYTES])
    store: Any = {b"id": data}
    read_page(store, _CIPHER, _LEAF, Entry(b"id", len(data)))


BACKUP_FORMATS: Mapping[str, tuple[Take, tuple[bytes, ...]]] = {
    "backup header": (children_of, _OBJECTS),
    "backup object": (lambda data: verify_object(data, _CIPHER), _OBJECTS),
    "backup frame": (
        lambda frame: verify_object(_CIPHER.encrypt_compressed(BLOCK, {}, frame[:_SIZE_MAX_BYTES]), _CIPHER),
        (zstandard.compress(b"some text, and some more text" * 9),),
    ),
    "backup page": (_take_page, (bytes(32),)),
    "backup root": (
        lambda payload: read_manifest(_CIPHER.encrypt(ROOT, _CHILDREN, payload[:_SIZE_MAX_BYTES]), KEYRING),
        (codec.encode([[["data", 1, 1], ["root", 1, 0]], b"attached"]),),
    ),
    "backup keyring": (Keyring.decode, (Keyring((*KEYRING.keys, (2, bytes(32)))).encode(),)),
    "backup key request": (lambda data: codec.decode(data, KeyRequest), (codec.encode(KeyRequest("vm-a", "", b"keys")),)),
    "backup key bundle": (lambda data: open_bundle(seal(data, _NODE.node_id), _NODE), (codec.encode([KEYRING.encode()]),)),
    "ext4 superblock": (parse_superblock, ((bytes(56) + b"\x53\xef").ljust(1024, b"\0"),)),
    "ext4 group descriptors": (
        lambda data: read_space(lambda size, offset: data[:size] if offset == 1024 else data[1024:][:size]),
        (struct.pack("<II16xI4xI20xH", 8192, 65536, 2, 32768, 0xEF53).ljust(1024 + 64, b"\0"),),
    ),
    "debugfs listing": (files.parse_listing, (b"/2/040755/0/0/.//\n/12/100644/-2/0/a\nb/1/\n\n",)),
    "debugfs status": (
        lambda text: files.parse_status(files.Entry(name=b"a", inode=12, mode=0o120777, size_bytes=1), text),
        (
            b' mtime: 0x6b34469c:00000001\nFast link dest: "b"\n',
            b"Inode: 12   Type: regular\nFile ACL: 9\n mtime: 0x6b34469c\nEXTENTS:\n(ETB0):7, (0-1):10-11, (2[u]):12\n",
        ),
    ),
    "backup location": (
        refusing(lambda data: parse_location(data.decode(errors="replace")), UsageError),
        (b"s3:https://[::1]:9000/bucket/a?region=b", b"sftp://me@nas:22/~/a%20b"),
    ),
    "backup file name": (
        lambda data: parse_pack_name(text := data.decode(errors="replace")) or parse_backup_name(text),
        (_PACK.name.encode(), b"shop.0123456789abcdef.1.2.3"),
    ),
    "backup pack": (lambda data: list(decode_pack(_PACK, data, len(data))), (b"".join(_PACK_PIECES),)),
    "backup record": (lambda data: Envelope.parse(data).open(KEY.keyring), (encode_record(EMPTY, KEY, [_NODE.public_key]),)),
    "backup attachment": (decode_attachment, (encode_attachment(Attachment(_SPEC, b"secrets")),)),
}
"""Name → (decoder, valid inputs)."""

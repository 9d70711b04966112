"""A stored point that every later release must restore. Never regenerate golden_backup.json; add another point instead."""

from __future__ import annotations

import json
import struct
from pathlib import Path

import pytest
import zstandard
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from formation.backup.attachment import Attachment, decode_attachment, encode_attachment
from formation.backup.cipher import Cipher
from formation.backup.keyring import open_keyring, seal_keyring
from formation.backup.objects import decode_header
from formation.backup.reader import read_manifest
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.backup.writer import write_point
from formation.core import codec
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError
from formation.core.model.copies import SealedKeys
from formation.core.spec import VmSpec, VolumeSpec
from tests.unit.backup.points import GIB, MemoryDisk, restored
from tests.wire.cddl import is_valid_for

GOLDEN = json.loads(Path(__file__).with_name("golden_backup.json").read_text())
SCHEMA = (Path(__file__).parents[2] / "schemas" / "backup.cddl").read_text()
OWNER = KeyPair(bytes.fromhex(GOLDEN["owner_seed"]))
SEALED = SealedKeys(OWNER.public_key, bytes.fromhex(GOLDEN["box"]))
KEYRING = open_keyring([SEALED], OWNER)
OBJECTS = [bytes.fromhex(each) for each in GOLDEN["objects"]]
# Block 0 and its leaf are under the first key, and everything else under the second.
CONTENT = {0: b"a" * BLOCK_SIZE_BYTES, 65: b"b" * BLOCK_SIZE_BYTES}


def decrypt_as_documented(data: bytes) -> bytes:
    """Return an object's zstd frame by following docs/internals/storage.md, without Formation's code."""
    end = 14 + 32 * struct.unpack_from(">BBIQ", data)[3].bit_count() + 8
    clear, iv, ciphertext = data[:end], data[end : end + 24], data[end + 24 :]

    def derive(secret: bytes, purpose: str) -> bytes:
        return blake3(secret, derive_key_context=f"formation backup 1 {purpose}").digest()

    (secret,) = (secret for _, secret in KEYRING.keys if derive(secret, "id")[:8] == clear[-8:])
    frame = AESGCM(blake3(iv, key=derive(secret, "encryption")).digest()).decrypt(bytes(12), ciphertext, clear)
    assert blake3(clear + frame, key=derive(secret, "iv")).digest(24) == iv
    return frame


def test_stored_point_restores_and_serves_as_a_base(tmp_path: Path) -> None:
    store = ObjectStore(tmp_path / "store")
    root, *_ = [store.put(data) for data in OBJECTS]
    assert root.hex() == GOLDEN["root"]
    assert restored(store, root, "data", KEYRING) == (GIB, CONTENT)
    assert restored(store, root, "root", KEYRING) == (2 * GIB, {})
    disks = [MemoryDisk(CONTENT, "data"), MemoryDisk(size_bytes=2 * GIB)]
    assert write_point(store, KEYRING, disks, base=root, attachment=read_manifest(OBJECTS[0], KEYRING).attachment).root == root


def test_stored_attachment_opens() -> None:
    volume = VolumeSpec(name="data", size_gib=1, path="/data")
    spec = VmSpec(
        name="db", image="sha256:" + "0" * 64, image_name="db", vcpus=1, memory_mib=128, disk_gib=2, volumes=(volume,)
    )
    attachment = decode_attachment(read_manifest(OBJECTS[0], KEYRING).attachment)
    assert attachment == Attachment(spec, b"secrets")
    assert "secrets" not in repr(attachment)


def test_attachment_may_lack_newer_fields_and_rejects_unknown_ones() -> None:
    """Ignoring an unknown field could drop a restriction."""
    fields = {"name": "a", "image": "b", "image_name": "c", "vcpus": 1, "memory_mib": 128, "disk_gib": 1}
    old = decode_attachment(codec.encode({"format": 1, "spec": fields, "secrets": b""}))
    assert decode_attachment(encode_attachment(old)) == old
    for newer in ({"format": 2, "spec": fields}, {"format": 1, "spec": {**fields, "future": 1}}):
        with pytest.raises(DecodeError) as caught:
            decode_attachment(codec.encode({**newer, "secrets": b""}))
        assert "upgrade" in caught.value.hint


def test_encryption_reproduces_the_stored_bytes() -> None:
    """The frames are reused, because zstd's output may differ between versions."""
    assert seal_keyring(KEYRING, OWNER.public_key) == SEALED
    for data in OBJECTS:
        position, children, end = decode_header(data)
        assert Cipher(KEYRING).encrypt_compressed(position, children, decrypt_as_documented(data), data[end : end + 8]) == data


def test_values_match_the_schema() -> None:
    root = zstandard.decompress(decrypt_as_documented(OBJECTS[0]))
    for rule, data in {"root": root, "attachment": codec.decode(root, list)[1], "keyring": KEYRING.encode()}.items():
        assert is_valid_for(SCHEMA, rule, data)
        assert not is_valid_for(SCHEMA, rule, codec.encode(["other"]))

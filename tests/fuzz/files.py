"""Decoders of untrusted files: Formfiles, build contexts, image layers and archives, and migration data."""

from __future__ import annotations

import io
import socket
import stat
import struct
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Any

import msgspec
import trio
from trio.testing import MemoryReceiveStream, MemorySendStream

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.client.backups.files import VerifiedFile
from formation.compose.app import load_app
from formation.compose.load.model import ComposeError
from formation.core.codec import encode_plain
from formation.core.errors import ConflictError, DeniedError, HostError, UnavailableError, UsageError
from formation.core.files.ignore import parse_ignored
from formation.core.ids import digest_of
from formation.core.manifest import read_manifest
from formation.core.model.images.kernel import parse_banner
from formation.node.features.images.context_store import _parse
from formation.node.features.images.upload import _unpack
from formation.pack.formfile.formatter import format_formfile
from formation.pack.formfile.parser import decode_formfile, parse_formfile
from formation.pack.fs.cpio import directory, read_cpio, regular_file, write_cpio
from formation.pack.fs.erofs_reader import read_erofs
from formation.pack.provenance import Provenance, _signed_bytes, read_provenance, sign_provenance
from formation.pack.reference import parse_base
from formation.vmm.hypervisor.process.file_sync import END_OF_ROUND, RemoteDisk, receive_round
from formation.vmm.hypervisor.process.migrate import LineReader
from formation.vmm.hypervisor.process.seed import receive_digests
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.memory.stream import split_stream, subtract_base
from formation.vmm.hypervisor.qemu.nbd.client import NbdDisk
from formation.vmm.hypervisor.qemu.nbd.server import serve_disk
from formation.vmm.hypervisor.qemu.topology import parse_shape
from tests.fuzz.documents import DOCUMENTS, LAYER, Take, json_of, refusing
from tests.fuzz.incomplete_disks import INCOMPLETE_DISKS
from tests.fuzz.wires import KEY
from tests.unit.backup.archives import OWNER, archive_of, read_archive
from tests.unit.pack.container_images import folder, hard_link, link, make_tar, member
from tests.unit.vmm.hypervisor.qemu.streams import write_stream
from tests.wire.state_values import MANIFEST

_EXAMPLES = Path(__file__).parents[2] / "examples"
_TAR_BLOCK_BYTES = 512


def _from_file(read: Callable[[Path], object], before: bytes = b"") -> Take:
    def take(data: bytes) -> None:
        with NamedTemporaryFile(buffering=0) as file:
            file.write(before + data)
            read(Path(file.name))

    return take


def _take_formfile(data: bytes) -> None:
    text = decode_formfile(data, path="Formfile")
    parse_formfile(text, path="Formfile")
    format_formfile(text, path="Formfile")


_COMPOSE_FILES = {
    "compose.yaml": b"""\
x-a: &a {image: a, env_file: .env, expose: [1-3/udp], network_mode: host}
services:
  a: {<<: [*a], command: "a ${A:-$B} 'b'", extra_hosts: [a=::1], mem_limit: 1g, stop_grace_period: 1m2s}
  b:
    extends: a
    ports: [80-82:80-82]
    environment: {A: 2024-01-15, B: 1e7}
    healthcheck:
      test: |

        a
    user: a
      \tb
""",
    ".env": b"# caf\xe9\nexport B=b # c\nA=\"a\\n${B:+$B}\"\nC='c'\nD\n",
}


def _take_compose(name: str) -> Take:
    def take(data: bytes) -> None:
        with TemporaryDirectory() as directory:
            for each, content in (_COMPOSE_FILES | {name: data}).items():
                Path(directory, each).write_bytes(content)
            load_app(directory=Path(directory), name="a", environ={})

    return take


def _with_checksums(data: bytes) -> bytes:
    """Fix the checksums of a tar's headers, so that mutated headers are parsed."""
    tar = bytearray(data)
    for at in range(0, len(tar) - _TAR_BLOCK_BYTES + 1, _TAR_BLOCK_BYTES):
        if tar[at + 257 : at + 262] == b"ustar":
            tar[at + 148 : at + 156] = b" " * 8
            tar[at + 148 : at + 155] = b"%06o\0" % sum(tar[at : at + _TAR_BLOCK_BYTES])
    return bytes(tar)


def _take_context(data: bytes) -> None:
    """Unpack a build context, and check that nothing is written outside its directory."""
    with TemporaryDirectory() as name:
        inner = Path(name, "context")
        inner.mkdir()
        try:
            _unpack(io.BytesIO(_with_checksums(data)), inner)
        finally:
            assert list(Path(name).iterdir()) == [inner]


def _take_statement(data: bytes) -> None:
    """Sign and read an arbitrary statement. Anyone can sign, so signed content is untrusted too."""
    payload = json_of(data)
    signature = {"keyid": KEY.node_id, "sig": KEY.sign(_signed_bytes(payload))}
    read_provenance(msgspec.json.encode({"payload": payload, "signatures": [signature]}))


def _take_round(data: bytes) -> None:
    """Receive one round of a migration, and check that the file does not exceed its size limit."""
    stream: Any = MemoryReceiveStream()
    stream.put_data(data)
    stream.put_eof()
    with NamedTemporaryFile() as file:
        try:
            trio.run(receive_round, LineReader(stream), [(Path(file.name), 64)])
        finally:
            assert Path(file.name).stat().st_size <= 64


def _take_digests(data: bytes) -> None:
    stream: Any = MemoryReceiveStream()
    stream.put_data(data)
    stream.put_eof()
    (digests,) = trio.run(receive_digests, LineReader(stream), {"root": 4 * BLOCK_SIZE_BYTES})
    assert set(digests) <= set(range(4))


def _take_nbd_replies(data: bytes) -> None:
    """Capture a disk of 8 bytes from a server that sends this."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(data[:_SOCKET_BUFFER_BYTES])
        theirs.shutdown(socket.SHUT_WR)
        disk = NbdDisk(ours, name="root", size_bytes=8, bitmap="changes", check=lambda: None, saved_blocks=tuple)
        disk.prepare("view")
        assert [(block, len(disk.read(block))) for block in disk.blocks()] in ([], [(0, 8)])


def _take_nbd_requests(data: bytes) -> None:
    """Serve a disk of 64 bytes to a client that sends this, and check that the records fit the disk."""
    records: list[bytes] = []

    async def keep(record: bytes) -> None:
        records.append(record)

    requests = MemoryReceiveStream()
    requests.put_data(data)
    requests.put_eof()
    stream: Any = trio.StapledStream(MemorySendStream(), requests)
    trio.run(serve_disk, stream, RemoteDisk(0, 64, {0: bytes(32)}), keep)
    _take_round(b"".join(records) + END_OF_ROUND)


def _take_backup(data: bytes) -> None:
    """Read an exported backup as a node does, in small pieces, and as its owner does."""
    with suppress(UsageError):
        read_archive(data, step=97)
    for _ in VerifiedFile([data], OWNER, what="it").read("", lambda *_: None):
        pass


def _small_backup() -> bytes:
    with TemporaryDirectory() as name:
        return archive_of(Path(name))


def _small_erofs() -> bytes:
    """Return a minimal EROFS image from the superblock on: one directory with one file that has an xattr."""
    root, file = 36, 39
    names = struct.pack("<" + "QHBB" * 3, root, 36, 2, 0, root, 37, 2, 0, file, 39, 1, 0) + b"...a"
    superblock = struct.pack("<IIIBBH", 0xE0F5E1E2, 0, 0, 12, 0, root)
    top = struct.pack("<HHHHI20x", 4, 0, stat.S_IFDIR, 2, len(names)) + names
    leaf = struct.pack("<HHHHI20x12xBBH4s", 0, 3, stat.S_IFREG, 1, 0, 1, 1, 3, b"kabc")
    return superblock.ljust(128, b"\0") + top.ljust(96, b"\0") + leaf


def _both(value: object) -> tuple[bytes, bytes]:
    """Return the value as CBOR and as JSON, so that mutations change both types and bytes."""
    return encode_plain(value), msgspec.json.encode(value)


def _take_memory(data: bytes) -> None:
    with tempfile.TemporaryFile() as base:
        base.truncate(1 << 18)
        split_stream(io.BytesIO(data), io.BytesIO(), base.fileno())
        subtract_base(io.BytesIO(data), left := io.BytesIO(), base.fileno())
        assert base.seek(0, io.SEEK_END) == 1 << 18
    assert len(left.getvalue()) <= len(data)


def _short(tar: bytes) -> bytes:
    return tar.rstrip(b"\0") + bytes(3 * _TAR_BLOCK_BYTES)


_DIGEST = digest_of(b"")
_PROVENANCE = sign_provenance(
    Provenance(image=_DIGEST, name="a", built_from=_DIGEST, built_by=KEY.node_id, signed_by=KEY.node_id), KEY.sign
)
_STATEMENT = msgspec.json.decode(msgspec.convert(msgspec.json.decode(_PROVENANCE)["payload"], bytes))
_SHAPE = {
    "host": {"layout": 2, "version": "7.2", "accelerator": "tcg", "processor": ""},
    "vcpus": 1,
    "memory_mib": 128,
    "added_memory_mib": 0,
    "extras": [],
    "disks": [{"name": "root", "size_bytes": 1}, {"name": "data", "size_bytes": 1, "slot": 1}],
}
_ROUND = struct.pack(">BBQI BBQI3s BBQI", 1, 0, 64, 0, 2, 0, 8, 3, b"one", 3, 0, 0, 0)
_SOCKET_BUFFER_BYTES = 65_536
_NBD_REPLIES = b"".join(
    (
        nbd.GREETING + bytes(2),
        *(nbd.OPTION_REPLY.pack(nbd.OPTION_REPLY_MAGIC, 0, kind, 0) for kind in (1, 4, 1, 3, 1)),
        nbd.CHUNK.pack(nbd.CHUNK_MAGIC, 1, nbd.ChunkType.BLOCK_STATUS, 0, 12) + struct.pack(">III", 0, 8, 1),
        nbd.CHUNK.pack(nbd.CHUNK_MAGIC, 1, nbd.ChunkType.OFFSET_DATA, 0, 16) + bytes(8) + b"the data",
    )
)
_NBD_REQUESTS = b"".join(
    (
        bytes(4) + nbd.OPTION.pack(nbd.OPTION_MAGIC, nbd.Option.GO, 0),
        nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, nbd.Command.WRITE_ZEROES, 1, 0, 64),
        nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, nbd.Command.WRITE, 2, 8, 3) + b"one",
        nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, nbd.Command.FLUSH, 3, 0, 0),
    )
)
_CONTEXT = make_tar(folder("a/"), member("a/b", "b"), link("c", "a"), hard_link("d", "a/b"), member("é" * 80))

FILES: Mapping[str, tuple[Take, tuple[bytes, ...]]] = {
    "formfile": (refusing(_take_formfile, UsageError), tuple(map(Path.read_bytes, sorted(_EXAMPLES.glob("*/Formfile"))))),
    "formignore": (
        refusing(lambda data: parse_ignored(data, path="x").hides("a/b/c.log", is_folder=True), UsageError),
        (b"# a\n*.log\n!/a/**/[b-c]?\nbuild/\n",),
    ),
    "Compose file": (refusing(_take_compose("compose.yaml"), ComposeError), (_COMPOSE_FILES["compose.yaml"],)),
    "Compose env file": (refusing(_take_compose(".env"), ComposeError), (_COMPOSE_FILES[".env"],)),
    "base's name": (
        refusing(lambda data: parse_base(data.decode(errors="replace")), UsageError),
        (b"debian:bookworm", f"oci:a.example:5000/b/c@{_DIGEST}".encode(), b"image:web"),
    ),
    "context's tar": (refusing(_take_context, UsageError), (_short(_CONTEXT),)),
    "context's list": (refusing(lambda data: _parse(json_of(data)), UsageError), _both(["a/b", "file", True, 1, "0" * 64])),
    "layer's headers": (lambda data: DOCUMENTS["container's layer"][0](_with_checksums(data)), (_short(LAYER),)),
    "erofs": (_from_file(read_erofs, bytes(1024)), (_small_erofs(),)),
    "exported backup": (refusing(_take_backup, UsageError, DeniedError), (_small_backup(),)),
    "kernel banner": (parse_banner, (b"Linux version 6.1.0-9-cloud-amd64 (a) #1 SMP Debian 6.1.27-1 (2023-05-08)\n",)),
    "cpio": (read_cpio, (write_cpio([directory("a"), regular_file("a/b", b"c")]),)),
    "provenance": (refusing(read_provenance, DeniedError), (_PROVENANCE,)),
    "provenance's statement": (_take_statement, _both(_STATEMENT)),
    "machine's shape": (refusing(lambda data: parse_shape(json_of(data), what="it"), ConflictError), _both(_SHAPE)),
    "saved memory": (_take_memory, (write_stream([[(b"pc.ram", index, 7 * (index == 5)) for index in range(9)]]),)),
    "moving files": (refusing(_take_round, HostError, UnavailableError), (_ROUND,)),
    "seed's digests": (refusing(_take_digests, HostError, UnavailableError), (struct.pack(">II32xI", 1, 3, 0),)),
    "NBD replies": (refusing(_take_nbd_replies, HostError), (_NBD_REPLIES,)),
    "NBD requests": (refusing(_take_nbd_requests, HostError), (_NBD_REQUESTS,)),
    **INCOMPLETE_DISKS,
    "network's manifest": (refusing(_from_file(read_manifest), UsageError, DeniedError), (MANIFEST.to_toml().encode(),)),
}
"""Name → (decoder, valid inputs)."""

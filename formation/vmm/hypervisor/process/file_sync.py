"""Sends files to another node in rounds, each time only the blocks that changed.

The sender keeps a digest of each block that the receiver has, which takes half a megabyte per GiB in use; it skips holes and
zero blocks. A round sends each file's size and changed blocks, then an end marker. Files may change while they are read:
digests cover exactly the bytes sent, so a round without concurrent writes leaves both sides equal.

Each record is a header (kind, file index, offset, length) and its data. The receiver trusts none of it, and enforces its own
list of files and size limits.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from pathlib import Path

import trio

from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, blocks_in_use
from formation.core.errors import HostError
from formation.core.files.extents import punch_hole
from formation.core.files.os_errors import CHECK_SPACE, host_errors
from formation.core.units import GIB
from formation.p2p.transport import ByteStream
from formation.vmm.hypervisor.process.disk_files import block_digest
from formation.vmm.hypervisor.process.migrate import LineReader
from formation.vmm.hypervisor.process.seed import Digests

# Blocks per thread call. Every batch sends a record even if nothing changed, so the transfer never appears stalled.
_BATCH_BLOCK_COUNT = 16
_HEAD = struct.Struct(">BBQI")
_ZERO_SIZE_MAX_BYTES = GIB
# In place of the digest of a block that was changed in part.
_UNKNOWN = b""
# A rootless hypervisor can replace the entries of its VM's directory.
_OPEN_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class _Kind(IntEnum):
    SIZE = 1
    """The offset field holds the file's size."""
    DATA = 2
    END = 3
    ZERO = 4
    """A range without data. Version 0.1.0 does not know it."""


END_OF_ROUND = _HEAD.pack(_Kind.END, 0, 0, 0)


class RemoteDisk:
    """What the receiver has of one disk. Each method returns the records that apply a change there, if it is one.

    Zeroing whole blocks is put off until `flush`, because QEMU zeroes the entire disk before it copies the data.
    """

    def __init__(self, index: int, size_bytes: int, digests: Digests) -> None:
        self.size_bytes = size_bytes
        self._index = index
        self._digests = digests
        self._to_zero: set[int] = set()

    def write(self, at: int, data: bytes) -> bytes:
        """Write data at an offset."""
        records = []
        for block, start, end in self._pieces(at, len(data)):
            piece = data[start - at : end - at]
            digest = block_digest(piece)
            if digest is None:
                records.append(self.zero(start, end - start))
                continue
            if not self._is_whole(start, end):
                records.append(self._zero_now(self._to_zero & {block}))
                digest = _UNKNOWN
            self._to_zero.discard(block)
            if digest == _UNKNOWN or digest != self._digests.get(block):
                self._digests[block] = digest
                records += (_HEAD.pack(_Kind.DATA, self._index, start, len(piece)), piece)
        return b"".join(records)

    def zero(self, at: int, size_bytes: int) -> bytes:
        """Zero a range."""
        # Most of a growing disk has never been written.
        if self._digests.keys().isdisjoint(range(at // BLOCK_SIZE_BYTES, -(-(at + size_bytes) // BLOCK_SIZE_BYTES))):
            return b""
        records = []
        for block, start, end in self._pieces(at, size_bytes):
            if block not in self._digests or block in self._to_zero:
                continue
            if self._is_whole(start, end):
                self._to_zero.add(block)
            else:
                self._digests[block] = _UNKNOWN
                records.append(_HEAD.pack(_Kind.ZERO, self._index, start, end - start))
        return b"".join(records)

    def flush(self) -> bytes:
        """Apply the zeroing that was put off."""
        return self._zero_now(set(self._to_zero))

    def keepalive(self) -> bytes:
        """Return a record that changes nothing."""
        return _HEAD.pack(_Kind.ZERO, self._index, 0, 0)

    def _zero_now(self, blocks: set[int]) -> bytes:
        self._to_zero -= blocks
        runs: list[list[int]] = []
        for block in sorted(blocks):
            del self._digests[block]
            start, end = block * BLOCK_SIZE_BYTES, min((block + 1) * BLOCK_SIZE_BYTES, self.size_bytes)
            if runs and runs[-1][1] == start and end - runs[-1][0] <= _ZERO_SIZE_MAX_BYTES:
                runs[-1][1] = end
            else:
                runs.append([start, end])
        return b"".join(_HEAD.pack(_Kind.ZERO, self._index, start, end - start) for start, end in runs)

    def _pieces(self, at: int, size_bytes: int) -> Iterator[tuple[int, int, int]]:
        """Split a range at block boundaries, into (block, start, end)."""
        for block in range(at // BLOCK_SIZE_BYTES, -(-(at + size_bytes) // BLOCK_SIZE_BYTES)):
            yield block, max(at, block * BLOCK_SIZE_BYTES), min(at + size_bytes, (block + 1) * BLOCK_SIZE_BYTES)

    def _is_whole(self, start: int, end: int) -> bool:
        return end - start == BLOCK_SIZE_BYTES or (start % BLOCK_SIZE_BYTES == 0 and end == self.size_bytes)


class FileSender:
    """Sends files that the receiver lists in the same order.

    Args:
      seeds: what the receiver has of each file. If None, they are empty, and it may be version 0.1.0.
    """

    def __init__(self, paths: Sequence[Path], seeds: Sequence[Digests] | None = None) -> None:
        self._paths = paths
        self._sent: list[Digests] = [{} for _ in paths] if seeds is None else list(seeds)
        self._may_zero = seeds is not None

    async def send_round(self, stream: ByteStream) -> None:
        """Send the changed blocks. Raises `HostError` on a read error, and `UnavailableError` if the stream breaks."""
        for index, path in enumerate(self._paths):
            batches = self._changes(index)
            with host_errors(f"cannot read {path.name}", hint="see dmesg"):
                while batch := await trio.to_thread.run_sync(next, batches, b""):
                    await stream.send_all(batch)
        await stream.send_all(END_OF_ROUND)

    def _changes(self, index: int) -> Iterator[bytes]:
        with open(os.open(self._paths[index], os.O_RDONLY | _OPEN_FLAGS), "rb") as file:
            size_bytes = os.fstat(file.fileno()).st_size
            sent = {block: digest for block, digest in self._sent[index].items() if block * BLOCK_SIZE_BYTES < size_bytes}
            self._sent[index] = sent
            # A block that was sent and is now a hole has changed too.
            blocks = sorted({*blocks_in_use(file.fileno(), size_bytes), *sent})
            for first in range(0, max(len(blocks), 1), _BATCH_BLOCK_COUNT):
                records = [_HEAD.pack(_Kind.SIZE, index, size_bytes, 0)]
                for block in blocks[first : first + _BATCH_BLOCK_COUNT]:
                    at = block * BLOCK_SIZE_BYTES
                    data = os.pread(file.fileno(), min(BLOCK_SIZE_BYTES, size_bytes - at), at)
                    before, digest = sent.pop(block, None), block_digest(data)
                    if digest is not None:
                        sent[block] = digest
                    if digest == before:
                        continue
                    if digest is None and self._may_zero:
                        records.append(_HEAD.pack(_Kind.ZERO, index, at, len(data)))
                    else:
                        records += (_HEAD.pack(_Kind.DATA, index, at, len(data)), data)
                yield b"".join(records)


async def receive_round(source: LineReader, files: Sequence[tuple[Path, int]]) -> None:
    """Receive records until the end of a round.

    Args:
      files: each path with its maximum size in bytes. Missing files are created.

    Raises:
      HostError: a record is invalid or exceeds a limit, or a write fails.
      UnavailableError: the stream broke or ended.
    """
    while True:
        kind, index, at, size_bytes = _HEAD.unpack(await source.read_exactly(_HEAD.size))
        if kind == _Kind.END:
            return
        size_max_bytes = _ZERO_SIZE_MAX_BYTES if kind == _Kind.ZERO else BLOCK_SIZE_BYTES
        is_record = kind in (_Kind.SIZE, _Kind.DATA, _Kind.ZERO) and index < len(files) and size_bytes <= size_max_bytes
        if not is_record or at + size_bytes > files[index][1]:
            raise HostError(
                "the source node sent an invalid block, or more data than the VM's size allows",
                hint="see the source node's log",
            )
        data = b"" if kind == _Kind.ZERO else await source.read_exactly(size_bytes)
        await trio.to_thread.run_sync(_write, files[index][0], _Kind(kind), at, size_bytes, data)


def _write(path: Path, kind: _Kind, at: int, size_bytes: int, data: bytes) -> None:
    with (
        host_errors(f"cannot write {path.name}", hint=CHECK_SPACE),
        open(os.open(path, os.O_WRONLY | os.O_CREAT | _OPEN_FLAGS, 0o600), "wb") as file,
    ):
        file.seek(at)
        if kind is _Kind.SIZE:
            file.truncate()
        elif kind is _Kind.DATA:
            file.write(data)
        elif size_bytes and not punch_hole(file.fileno(), at, size_bytes):
            file.writelines(ZERO_BLOCK[: size_bytes - done] for done in range(0, size_bytes, BLOCK_SIZE_BYTES))

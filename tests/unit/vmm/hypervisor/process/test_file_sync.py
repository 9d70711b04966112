"""Incremental transfer of files in rounds."""

from __future__ import annotations

import random
import struct
from pathlib import Path
from typing import Any

import pytest

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import HostError, UnavailableError
from formation.vmm.hypervisor.process.disk_files import block_digest
from formation.vmm.hypervisor.process.file_sync import END_OF_ROUND, FileSender, RemoteDisk, receive_round
from formation.vmm.hypervisor.process.migrate import LineReader
from formation.vmm.hypervisor.process.seed import receive_digests

SIZE_MAX_BYTES = 40 * BLOCK_SIZE_BYTES


class Tape:
    """A stream that returns what was sent to it."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = data

    async def send_all(self, data: bytes) -> None:
        self.data += data

    async def receive_some(self, size_max_bytes: int) -> bytes:
        data, self.data = self.data[:size_max_bytes], self.data[size_max_bytes:]
        return data


async def carry(sender: FileSender, target: Path) -> int:
    """Transfer one round and return the number of blocks sent."""
    tape: Any = Tape()
    await sender.send_round(tape)
    count = len(tape.data) // BLOCK_SIZE_BYTES
    await receive_round(LineReader(tape), [(target, SIZE_MAX_BYTES)])
    return count


@pytest.mark.slow
async def test_both_ends_are_equal_after_each_round(tmp_path: Path) -> None:
    """This holds after writes, zeroing, truncation and holes. Unchanged blocks are not sent again."""
    rng, here, there = random.Random(1), tmp_path / "here", tmp_path / "there"
    sender = FileSender([here])
    with here.open("wb", buffering=0) as file:
        for _ in range(40):
            for _ in range(rng.randrange(4)):
                file.seek(rng.randrange(SIZE_MAX_BYTES // 2))
                if rng.random() < 0.3:
                    file.truncate()
                else:
                    file.write(rng.choice((b"\0", b"a", b"b")) * rng.randrange(3 * BLOCK_SIZE_BYTES))
            await carry(sender, there)
            assert there.read_bytes() == here.read_bytes()
            assert await carry(sender, there) == 0


@pytest.mark.parametrize(
    "head",
    [
        (9, 0, 0, 0),
        (2, 1, 0, 0),
        (1, 0, SIZE_MAX_BYTES + 1, 0),
        (2, 0, SIZE_MAX_BYTES, 1),
        (2, 0, 0, BLOCK_SIZE_BYTES + 1),
        (4, 0, 1, SIZE_MAX_BYTES),
    ],
)
async def test_oversized_or_unknown_block_is_rejected(tmp_path: Path, head: tuple[int, ...]) -> None:
    tape: Any = Tape(struct.pack(">BBQI", *head))
    with pytest.raises(HostError, match="invalid block"):
        await receive_round(LineReader(tape), [(tmp_path / "file", SIZE_MAX_BYTES)])
    assert not list(tmp_path.iterdir())
    with pytest.raises(UnavailableError, match="aborted the migration"):
        await receive_round(LineReader(tape), [])


@pytest.mark.parametrize("seed", range(20))
async def test_remote_disk_follows_any_sequence_of_writes(tmp_path: Path, seed: int) -> None:
    rng, size_bytes, half = random.Random(seed), 5 * BLOCK_SIZE_BYTES + 512, BLOCK_SIZE_BYTES // 2
    here = bytearray(b"".join(rng.choice((b"\0", b"a")) * BLOCK_SIZE_BYTES for _ in range(6))[:size_bytes])
    (tmp_path / "there").write_bytes(here)
    digests = {block: block_digest(bytes(here[block * BLOCK_SIZE_BYTES :][:BLOCK_SIZE_BYTES])) for block in range(6)}
    disk = RemoteDisk(0, size_bytes, {block: digest for block, digest in digests.items() if digest})
    assert disk.zero(0, size_bytes) + disk.write(0, bytes(here)) + disk.flush() == b""
    for _ in range(5):
        records = disk.keepalive()
        for _ in range(6):
            at = rng.randrange(11) * half
            data = rng.choice((b"\0", b"a", b"b")) * min(rng.randrange(1, 6) * half, size_bytes - at)
            here[at : at + len(data)] = data
            records += disk.zero(at, len(data)) if not data[0] and rng.random() < 0.7 else disk.write(at, data)
        tape: Any = Tape(records + disk.flush() + END_OF_ROUND)
        await receive_round(LineReader(tape), [(tmp_path / "there", size_bytes)])
        is_equal = (tmp_path / "there").read_bytes() == here
        assert is_equal


@pytest.mark.parametrize("blocks", [(1, 1), (2, 1), (40,), range(4097)])
async def test_digests_out_of_order_or_beyond_the_disk_are_rejected(blocks: Any) -> None:
    tape: Any = Tape(len(blocks).to_bytes(4) + b"".join(block.to_bytes(4) + bytes(32) for block in blocks) + bytes(4))
    with pytest.raises(HostError, match="invalid list of its blocks"):
        await receive_digests(LineReader(tape), {"root": SIZE_MAX_BYTES})

"""A *seed* is earlier content of a migrating VM's disks that the target has, so that the source can send only the differences.

The target lists the SHA-256 of each of the seed's blocks, and the source compares them with what it is about to send. So the
result does not depend on the seed's age or origin: a wrong block is sent again.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.errors import HostError
from formation.p2p.transport import ByteStream
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.process.disk_files import hash_blocks, open_disks, read_errors
from formation.vmm.hypervisor.process.vm_directory import volume_names_in

Digests = dict[int, bytes]
"""Block number -> SHA-256. Zero blocks have no entry."""

_ENTRY = struct.Struct(">I32s")
_COUNT_SIZE_BYTES = 4
_BATCH_ENTRY_COUNT = 4096


class _Reader(Protocol):
    async def read_exactly(self, size_bytes: int) -> bytes: ...


def hash_seed(folder: Path) -> dict[str, Digests]:
    """Return the digests of the disks in a directory, by name. Run it in a trio thread. Raises `HostError`."""
    found = {}
    with ExitStack() as stack:
        for file in open_disks(folder, (ROOT_DISK, *volume_names_in(folder)), stack):
            with read_errors(file.name):
                found[file.name] = {block: digest for block, _, digest in hash_blocks(file.fd, list(file.blocks())) if digest}
    return found


async def send_digests(stream: ByteStream, seed: Mapping[str, Digests], sizes_bytes: Mapping[str, int]) -> None:
    """Send the digests of each disk in `sizes_bytes`: batches that start with their count, then an empty one."""
    for name, size_bytes in sizes_bytes.items():
        entries = [entry for entry in seed.get(name, {}).items() if entry[0] * BLOCK_SIZE_BYTES < size_bytes]
        for first in range(0, len(entries), _BATCH_ENTRY_COUNT):
            batch = entries[first : first + _BATCH_ENTRY_COUNT]
            await stream.send_all(len(batch).to_bytes(_COUNT_SIZE_BYTES) + b"".join(_ENTRY.pack(*entry) for entry in batch))
        await stream.send_all(bytes(_COUNT_SIZE_BYTES))


async def receive_digests(source: _Reader, sizes_bytes: Mapping[str, int]) -> list[Digests]:
    """Receive what `send_digests` sent, in the order of `sizes_bytes`. Raises `HostError` if it does not fit the disks."""
    invalid = HostError("the target node sent an invalid list of its blocks", hint="see the target node's log")
    found: list[Digests] = []
    for size_bytes in sizes_bytes.values():
        found.append({})
        last = -1
        while count := int.from_bytes(await source.read_exactly(_COUNT_SIZE_BYTES)):
            if count > _BATCH_ENTRY_COUNT:
                raise invalid
            for block, digest in _ENTRY.iter_unpack(await source.read_exactly(count * _ENTRY.size)):
                if block <= last or block * BLOCK_SIZE_BYTES >= size_bytes:
                    raise invalid
                found[-1][block], last = digest, block
    return found

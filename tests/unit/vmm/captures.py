"""Applies captures as a point's writer does, and compares the result with disk files."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from formation.backup.source import BLOCK_SIZE_BYTES as BLOCK
from formation.backup.source import blocks_in_use
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.interface import Hypervisor, OpenChannel
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import volume_names_in
from tests.unit.vmm.machines import VM

Content = dict[str, tuple[int, dict[int, bytes]]]
"""Disk name -> its size and its blocks that are not zero."""
_ZEROS = bytes(BLOCK)


@dataclass
class Copy:
    """What a chain of points holds."""

    content: Content = field(default_factory=dict)
    token: str = ""
    read: dict[str, list[int]] = field(default_factory=dict)
    """The blocks that the last capture listed, by disk."""
    incremental: set[str] = field(default_factory=set)

    async def update(self, hypervisor: Hypervisor) -> Capture:
        async with hypervisor.capture(VM, since=self.token) as capture:
            await self.apply(capture)
        return capture

    async def apply(self, capture: Capture) -> None:
        await trio.to_thread.run_sync(self._apply, capture)

    def _apply(self, capture: Capture) -> None:
        content, read = {}, {}
        for disk in capture.disks:
            blocks = dict(self.content[disk.name][1]) if disk.is_incremental else {}
            read[disk.name] = list(disk.blocks())
            assert read[disk.name] == sorted(set(read[disk.name]))
            blocks |= {block: disk.read(block) for block in read[disk.name]}
            content[disk.name] = disk.size_bytes, {block: data for block, data in blocks.items() if data != _ZEROS}
        self.content, self.read, self.token = content, read, capture.token
        self.incremental = {disk.name for disk in capture.disks if disk.is_incremental}

    def differences(self, other: Content) -> list[object]:
        return differences(self.content, other)


def differences(one: Content, other: Content) -> list[object]:
    """Return the sizes or the (disk, block) pairs that differ; pytest would take minutes to describe the bytes."""
    sizes = [{name: size for name, (size, _) in content.items()} for content in (one, other)]
    if sizes[0] != sizes[1]:
        return list(sizes)
    pairs = ((name, one[name][1], other[name][1]) for name in one)
    return [(name, block) for name, a, b in pairs for block in sorted({*a, *b}) if a.get(block) != b.get(block)]


def read_disks(folder: Path) -> Content:
    content = {}
    for name in ("root", *volume_names_in(folder)):
        with (folder / disk_file(name)).open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            blocks = ((block, os.pread(file.fileno(), BLOCK, block * BLOCK)) for block in blocks_in_use(file.fileno(), size))
            content[name] = size, {block: data for block, data in blocks if data != _ZEROS}
    return content


def counted(open_channel: OpenChannel, sent: Counter[str]) -> OpenChannel:
    """Count the bytes that a migration's source sends, by channel."""

    async def open_counted(name: str) -> Any:
        stream: Any = await open_channel(name)
        send_all = stream.send_all

        async def send(data: bytes) -> None:
            sent[name] += len(data)
            await send_all(data)

        stream.send_all = send
        return stream

    return open_counted

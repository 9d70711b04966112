"""Copies a container's root and volumes out of its app VM, which may be running, as the disks of a plain VM."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import trio

from formation.backup.ext4.check import replay_journal
from formation.backup.ext4.service_root import reduce_root
from formation.backup.source import BLOCK_SIZE_BYTES, ZERO_BLOCK, DiskSource
from formation.backup.store import write_at
from formation.core.errors import HostError
from formation.core.files.space import headroom_bytes
from formation.core.spec import ROOT_DISK, VmRecord
from formation.core.spec.containers import enclosing_vm_id, mounted_volumes
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.process.layout import disk_file

OpenCapture = Callable[[str], AbstractAsyncContextManager[Capture]]
"""Captures all that the VM with this id has written."""


async def copy_service_disks(container: VmRecord, open_capture: OpenCapture, folder: Path) -> None:
    """Write the disks into an empty directory. Raises `FormationError` or `OSError`."""
    async with open_capture(enclosing_vm_id(container)) as capture:
        disks = [each for each in capture.disks if each.name in (ROOT_DISK, *mounted_volumes(container.spec))]
        for disk in disks:
            await trio.to_thread.run_sync(_copy, disk, folder / disk_file(disk.name))
    for disk in disks:
        await trio.to_thread.run_sync(_finish, disk.name, folder / disk_file(disk.name), container.vm_id)


def _copy(disk: DiskSource, path: Path) -> None:
    with path.open("xb") as file:
        file.truncate(disk.size_bytes)
        for block in disk.blocks():
            trio.from_thread.check_cancelled()
            if headroom_bytes(path.parent) < BLOCK_SIZE_BYTES:
                raise HostError("the node has no space for a copy of the service's disks", hint="stop and export its app VM")
            if (data := disk.read(block)) != ZERO_BLOCK:
                write_at(file.fileno(), data, block * BLOCK_SIZE_BYTES)


def _finish(name: str, path: Path, container_id: str) -> None:
    with path.open("rb") as file:
        replay_journal(file.fileno(), trio.from_thread.check_cancelled)
        if name == ROOT_DISK and not reduce_root(file.fileno(), container_id, trio.from_thread.check_cancelled):
            path.unlink()

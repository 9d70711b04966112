"""Measures a VM's disks from their files, so that no guest is asked or woken."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from formation.backup.ext4.space import FileSystemSpace, read_space
from formation.core.errors import HostError
from formation.vmm.hypervisor.hardware import ROOT_DISK, DiskSpace
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.vm_directory import volume_names_in

_STAT_BLOCK_SIZE_BYTES = 512


def measure_disks(folder: Path) -> dict[str, DiskSpace]:
    """Measure the disks in the directory of a VM, a snapshot or a retained set, by name. Omits unreadable ones. Blocks."""
    found = {}
    with suppress(OSError):
        for name in (ROOT_DISK, *volume_names_in(folder)):
            with suppress(OSError, HostError), closing(DiskFile.open(folder, name)) as file:
                stored_bytes = os.fstat(file.fd).st_blocks * _STAT_BLOCK_SIZE_BYTES
                inside = read_space(partial(os.pread, file.fd)) or _estimate(file.size_bytes, stored_bytes)
                found[name] = DiskSpace(size_bytes=file.size_bytes, stored_bytes=stored_bytes, inside=inside)
    return found


def _estimate(size_bytes: int, stored_bytes: int) -> FileSystemSpace:
    """For a disk that its guest has formatted otherwise."""
    free_bytes = max(0, size_bytes - stored_bytes)
    return FileSystemSpace(used_bytes=stored_bytes, free_bytes=free_bytes, used_inode_count=0, free_inode_count=0)

"""Measures a VM's disks from their files, so that no guest is asked or woken."""

from __future__ import annotations

import os
import shutil
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from formation.backup.ext4.space import FileSystemSpace, read_space
from formation.core.errors import HostError
from formation.vmm.hypervisor.hardware import ROOT_DISK, DiskSpace
from formation.vmm.hypervisor.process.disk_files import DiskFile
from formation.vmm.hypervisor.process.layout import disk_file
from formation.vmm.hypervisor.process.vm_directory import volume_names_in

_STAT_BLOCK_SIZE_BYTES = 512
# More disks than a node has.
_MEASURED_COUNT_MAX = 4096

_measured: dict[tuple[Path, str], tuple[tuple[int, ...], DiskSpace]] = {}
"""The last measurement of each disk, which holds until its file changes."""


def measure_disks(folder: Path) -> dict[str, DiskSpace]:
    """Measure the disks in the directory of a VM, a snapshot or a retained set, by name. Omits unreadable ones. Blocks."""
    found = {}
    with suppress(OSError):
        for name in (ROOT_DISK, *volume_names_in(folder)):
            with suppress(OSError, HostError):
                status = (folder / disk_file(name)).lstat()
                stamp = (status.st_ino, status.st_size, status.st_blocks, status.st_ctime_ns)
                known = _measured.get((folder, name))
                found[name] = known[1] if known is not None and known[0] == stamp else _measure(folder, name)
                if len(_measured) >= _MEASURED_COUNT_MAX:
                    _measured.clear()
                _measured[folder, name] = stamp, found[name]
    return found


def measure_host(folder: Path) -> tuple[int, int]:
    """Return the free and the total bytes of a directory's file system; zeros if it cannot be read."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return 0, 0
    return usage.free, usage.total


def _measure(folder: Path, name: str) -> DiskSpace:
    with closing(DiskFile.open(folder, name, may_be_incomplete=True)) as file:
        stored_bytes = os.fstat(file.fd).st_blocks * _STAT_BLOCK_SIZE_BYTES
        inside = read_space(partial(os.pread, file.fd)) or _estimate(file.size_bytes, stored_bytes)
        return DiskSpace(size_bytes=file.size_bytes, stored_bytes=stored_bytes, inside=inside)


def _estimate(size_bytes: int, stored_bytes: int) -> FileSystemSpace:
    """Estimate the space from the stored size, for a disk that its guest has formatted with another file system."""
    free_bytes = max(0, size_bytes - stored_bytes)
    return FileSystemSpace(used_bytes=stored_bytes, free_bytes=free_bytes, used_inode_count=0, free_inode_count=0)

"""Remembers what a VM's host folders were when its process started, because its guest keeps those for as long as it runs.

The guest's mounts hold the old inodes, so their numbers are not reused meanwhile. All functions block.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from formation.core.files.atomic_write import disk_errors
from formation.core.files.mounts import Mount, read_mounts
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.process.jail import NODE_FOLDER

_FILE = f"{NODE_FOLDER}/shares.json"
_Parts = set[tuple[str, str]]
"""The path and the identity of a share, and of each disk that is mounted in it."""


def note_served(vm_dir: Path, shares: Iterable[Share]) -> None:
    """Record the present state of these shares. Raises `HostError`."""
    mounts = read_mounts()
    served = _read(vm_dir) | {share.name: _parts(share.path, mounts) for share in shares}
    with disk_errors(vm_dir):
        (vm_dir / _FILE).write_bytes(msgspec.json.encode(served))


def find_changed(vm_dir: Path, shares: Iterable[Share]) -> list[Share]:
    """Return the served shares that were replaced, or have a new disk. A guest can go on with a disk that is gone."""
    served, mounts = _read(vm_dir), read_mounts()
    return [share for share in shares if share.name in served and _parts(share.path, mounts) - served[share.name]]


def _read(vm_dir: Path) -> dict[str, _Parts]:
    """A process from before version 0.5.0 has no record."""
    try:
        return msgspec.json.decode((vm_dir / _FILE).read_bytes(), type=dict[str, _Parts])
    except (OSError, msgspec.DecodeError):
        return {}


def _parts(path: Path, mounts: Sequence[Mount]) -> _Parts:
    inside = (mount for mount in mounts if mount.is_lasting_disk and path in mount.point.parents)
    parts = {(ascii(str(mount.point)), mount.device) for mount in inside}
    with suppress(OSError):
        status = os.stat(path)
        parts.add(("", f"{status.st_dev} {status.st_ino}"))
    return parts

"""Which file system has a path.

Source: proc_pid_mountinfo(5).
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_ESCAPE = re.compile(rb"\\([0-7]{3})")
_DISKS_WITHOUT_DEVICE = ("btrfs", "zfs", "bcachefs", "nfs", "nfs4", "cifs", "smb3", "fuse")
# Their mounts come and go with containers and logins.
_BUSY_PATHS = ("/var/lib/docker", "/var/lib/containers", "/var/lib/kubelet", "/run/user")
# ZFS mounts a snapshot there whenever it is read.
_SNAPSHOTS = ".zfs"


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A mounted file system."""

    point: Path
    device: str
    root: Path
    """The directory of the file system that appears at `point`."""
    is_read_only: bool = False
    kind: str = ""
    """The type of the file system."""

    @property
    def is_lasting_disk(self) -> bool:
        """Whether it has the owner's files, and is mounted on purpose."""
        is_disk = not self.device.startswith("0:") or self.kind.partition(".")[0] in _DISKS_WITHOUT_DEVICE
        return is_disk and _SNAPSHOTS not in self.point.parts and not any(map(self.point.is_relative_to, _BUSY_PATHS))


def read_mounts() -> tuple[Mount, ...]:
    """Return the visible mounts, without the triggers of automounts."""
    by_point = {}
    for fields in map(bytes.split, Path("/proc/self/mountinfo").read_bytes().splitlines()):
        if (kind := fields[fields.index(b"-") + 1].decode(errors="replace")) != "autofs":
            point, root = unescaped_path(fields[4]), unescaped_path(fields[3])
            is_read_only = b"ro" in fields[5].split(b",")
            by_point[point] = Mount(point=point, device=fields[2].decode(), root=root, is_read_only=is_read_only, kind=kind)
    return tuple(by_point.values())


def mount_of(path: Path, mounts: Sequence[Mount]) -> Mount:
    """Return the mount that contains a real path."""
    around = (mount for mount in mounts if path.is_relative_to(mount.point))
    # The root of a chroot is not listed.
    return max(around, key=lambda mount: len(mount.point.parts), default=Mount(point=Path("/"), device="", root=Path("/")))


def mount_points_from(path: Path) -> list[Path]:
    """Return the mount points at or below a real path, the outer ones first. Without Linux, only the path itself is found."""
    # `ismount` compares devices, so it misses a bind mount within one file system.
    points = {path} if os.path.ismount(path) else set()
    with suppress(FileNotFoundError):
        points.update(mount.point for mount in read_mounts() if mount.point.is_relative_to(path))
    return sorted(points)


def unescaped_path(field: bytes) -> Path:
    """Decode a path in the table of mounts or in fstab."""
    return Path(os.fsdecode(_ESCAPE.sub(lambda found: bytes([int(found[1], 8) & 0xFF]), field)))

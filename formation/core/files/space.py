"""Which file system has a path, how full that is, and how to name it to its operator.

Source: proc_pid_mountinfo(5).
"""

from __future__ import annotations

import math
import os
import re
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from formation.core.units import MIB

# Guests can write this much between two measurements. The share applies to small disks.
FULL_BYTES, FULL_SHARE = 256 * MIB, 0.02
# A disk stays full until this multiple is free, so that guests are not paused and resumed in quick turns.
FULL_END_FACTOR = 2
_ESCAPE = re.compile(rb"\\([0-7]{3})")


class Space(IntEnum):
    """The levels of free space, worst last."""

    ENOUGH = 0
    FULL = 1
    """Nothing new is started, and the node lives on its reserve."""
    EXHAUSTED = 2
    """The reserve is used up too, so the node cannot store the cluster's state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A mounted file system."""

    point: Path
    device: str
    root: Path
    """The directory of the file system that appears at `point`."""
    is_read_only: bool = False


def read_mounts() -> tuple[Mount, ...]:
    """Return the visible mounts, without the triggers of automounts."""
    by_point = {}
    for fields in map(bytes.split, Path("/proc/self/mountinfo").read_bytes().splitlines()):
        if fields[fields.index(b"-") + 1] != b"autofs":
            point, root = unescaped_path(fields[4]), unescaped_path(fields[3])
            is_read_only = b"ro" in fields[5].split(b",")
            by_point[point] = Mount(point=point, device=fields[2].decode(), root=root, is_read_only=is_read_only)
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


def headroom_bytes(path: Path, *, factor: float = 1) -> float:
    """Return how much can be written before a path's file system counts as full. `factor` scales that threshold."""
    try:
        usage = shutil.disk_usage(path)
    except OSError:
        # The next write reports the cause.
        return math.inf
    return usage.free - min(FULL_BYTES, usage.total * FULL_SHARE) * factor


def describe_disk(path: Path) -> str:
    """Name the file system of a path as `df` does."""
    path = Path(os.path.realpath(path))
    return f"the file system at {next(filter(os.path.ismount, (path, *path.parents)), path)}"


def accepts_writes(directory: Path) -> bool:
    """Whether new data reaches the disk. The free space of a thin volume or a network file system does not show that."""
    if headroom_bytes(directory) < 0:
        return False
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(os.urandom(MIB))
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        return False
    return True


def unescaped_path(field: bytes) -> Path:
    """Decode a path in the table of mounts or in fstab."""
    return Path(os.fsdecode(_ESCAPE.sub(lambda found: bytes([int(found[1], 8) & 0xFF]), field)))

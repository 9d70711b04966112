"""Decides which host paths can be offered, and whether an offered one is there.

A path is refused if it overlaps a protected one. Both are compared by where they are in their file systems, so a bind mount
hides nothing.
"""

from __future__ import annotations

import fcntl
import os
import pwd
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import formation
from formation.core.files.mounts import Mount, mount_of, read_mounts, unescaped_path
from formation.core.linux.syscalls import OwnedFd
from formation.packaging.installation import Installation

_SYSTEM = (
    *("/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/run", "/sbin", "/snap", "/sys", "/usr"),
    *("/var/backups", "/var/cache", "/var/lib/apt", "/var/lib/dpkg", "/var/lib/systemd", "/var/log", "/var/spool"),
)
# udisks mounts removable drives here.
_REMOVABLE = Path("/run/media")
_KEYS_IN_HOME = (".ssh", ".gnupg", ".config/formation", ".local/share/formation")
_FS_IOC_GETVERSION = 0x8008_7601


def mount_points_in(root: bytes) -> list[bytes]:
    """Return the relative paths in a directory at which a file system is mounted."""
    points = (os.fsencode(mount.point) for mount in read_mounts())
    return [point.removeprefix(root + b"/") for point in points if point.startswith(root + b"/")]


def directory_identity(path: bytes) -> str:
    """A new directory often gets the inode of a deleted one, but with another generation. Not all file systems tell that."""
    generation = bytes(8)
    with suppress(OSError), OwnedFd(os.open(path, os.O_RDONLY)) as fd:
        generation = fcntl.ioctl(fd, _FS_IOC_GETVERSION, generation)
    return f"{os.stat(path).st_ino}.{generation.hex()}"


def planned_mount_points(table: Path = Path("/etc/fstab")) -> Iterator[Path]:
    """Yield the mount points that the host is configured to have."""
    with suppress(OSError):
        for fields in map(bytes.split, table.read_bytes().splitlines()):
            if len(fields) > 1 and not fields[0].startswith(b"#") and fields[1].startswith(b"/"):
                yield Path(os.path.realpath(unescaped_path(fields[1])))


def protected_paths(private: Iterable[Path]) -> dict[Path, str]:
    """Return the real paths that no folder may overlap, each with what it is. `private` lists the node's own."""
    found = dict.fromkeys(map(Path, _SYSTEM), "a system directory")
    for user in pwd.getpwall():
        keys = (Path(user.pw_dir, name) for name in _KEYS_IN_HOME)
        found |= {path: "where a user's keys are" for path in keys if user.pw_uid == 0 or os.path.lexists(path)}
    found |= dict.fromkeys(_program_paths(), "where Formation is installed")
    found |= dict.fromkeys(private, "private to the node")
    return {Path(os.path.realpath(path)): what for path, what in found.items()}


def _program_paths() -> list[Path]:
    """A copy is no safer than the clone that the next upgrade installs."""
    paths = [Path(sys.prefix), Path(formation.__file__).parent]
    if installation := Installation.of_process():
        paths.append(installation.root)
        if origin := installation.origin():
            paths += [Path(origin.prefix), *([Path(origin.clone, "formation")] if origin.clone else [])]
    return paths


def find_overlap(path: Path, protected: Iterable[Path], mounts: Sequence[Mount]) -> Path | None:
    """Return a protected path that a real path is, contains or lies in."""
    places = [_place(path, mounts), *((mount.device, mount.root) for mount in mounts if path in mount.point.parents)]
    for other in protected:
        if other.is_relative_to(path) or (path.is_relative_to(other) and not (other / "media" == _REMOVABLE in path.parents)):
            return other
        device, inner = _place(other, mounts)
        if any(one == device and (root.is_relative_to(inner) or inner.is_relative_to(root)) for one, root in places):
            return other
    return None


def path_within(outer: Path, inner: Path, mounts: Sequence[Mount]) -> Path | None:
    """Return the relative path under which one real path shows the files of another, directly or through a bind mount."""
    if inner.is_relative_to(outer):
        return inner.relative_to(outer)
    device, wanted = _place(inner, mounts)
    for start in (outer, *(mount.point for mount in mounts if outer in mount.point.parents)):
        found_device, root = _place(start, mounts)
        if found_device == device and wanted.is_relative_to(root):
            path = start / wanted.relative_to(root)
            # Another mount may cover it, and a bind mount need not have the mounts inside its source.
            if _places(path, mounts) == _places(inner, mounts) and str(path).isprintable():
                return path.relative_to(outer)
    return None


def _places(path: Path, mounts: Sequence[Mount]) -> dict[Path, tuple[str, Path]]:
    starts = (path, *(mount.point for mount in mounts if path in mount.point.parents))
    return {start.relative_to(path): _place(start, mounts) for start in starts}


def _place(path: Path, mounts: Sequence[Mount]) -> tuple[str, Path]:
    mount = mount_of(path, mounts)
    return mount.device, mount.root / path.relative_to(mount.point)

"""The steps that build a sandbox's root from clones of the host's mounts. The import rules of `confine` apply.

Sources: mount_setattr(2), pivot_root(2).
"""

import ctypes
import os

from formation.core.linux.syscalls import (
    MS_NODEV,
    MS_NOEXEC,
    MS_NOSUID,
    OwnedFd,
    call,
    enter_root,
    open_real_path,
    syscall,
)

READ_ONLY, NO_SUID, NO_DEVICES, NO_PROGRAMS = 1, 2, 4, 8
MAPS_OWNERS = 0x100000
# These numbers are the same on all supported architectures. glibc has wrappers only since 2.36.
_SYS_OPEN_TREE, _SYS_MOVE_MOUNT, _SYS_MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE = -100, 0x1000, 0x8000
_OPEN_TREE_CLONE = 1
_MOVE_MOUNT_F_EMPTY_PATH, _MOVE_MOUNT_T_EMPTY_PATH = 4, 0x40
# S_IFMT and S_IFDIR, to avoid importing `stat`.
_FORMAT, _FOLDER = 0o170000, 0o040000
# The root holds only directories and mount points.
_ROOT_OPTIONS = b"mode=755,size=64k,nr_inodes=256"


def clone(path: str, attributes: int, *, propagation: int = 0, owners_fd: int = 0) -> int:
    """Return the descriptor of a detached bind mount of a file or directory.

    Args:
      propagation: `MS_PRIVATE` or `MS_SLAVE`; 0: that of the original.
      owners_fd: with `MAPS_OWNERS`, the user namespace that maps the files' ids.
    """
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_RECURSIVE
    fd = syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(path), flags, 0, 0, path)
    try:
        _restrict(fd, b"", _AT_EMPTY_PATH | _AT_RECURSIVE, (attributes, 0, propagation, owners_fd), path)
    except OSError:
        os.close(fd)
        raise
    return fd


def begin_root(place: str, clones: list[tuple[str, int]], *, has_proc: bool) -> None:
    """Mount a new root with these clones at `place`, and change to it. Its /proc shows this pid namespace."""
    os.umask(0o022)
    # The clones keep the old tree reachable, and the mount namespace is private, so the new root can cover this path.
    call("mount", b"tmpfs", os.fsencode(place), b"tmpfs", MS_NOSUID | MS_NOEXEC, _ROOT_OPTIONS)
    os.chdir(place)
    for link in ("lib", "lib64"):
        # Programs find their loader through these links into /usr.
        if os.path.islink(f"/{link}"):
            os.symlink(os.readlink(f"/{link}"), link)
    if has_proc:
        os.mkdir("proc")
        call("mount", b"proc", b"proc", b"proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, None)
    for path, fd in sorted(clones):
        _make_mount_point(path[1:], is_folder=os.fstat(fd).st_mode & _FORMAT == _FOLDER)
        syscall(_SYS_MOVE_MOUNT, fd, b"", _AT_FDCWD, os.fsencode(path[1:]), _MOVE_MOUNT_F_EMPTY_PATH, path)
        os.close(fd)


def cover(path: str, clone_fd: int) -> None:
    """Mount a clone over an existing file or directory, without following links, and close it."""
    with OwnedFd(open_real_path(path)) as fd, OwnedFd(clone_fd):
        syscall(_SYS_MOVE_MOUNT, clone_fd, b"", fd, b"", _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_EMPTY_PATH, "mount")


def finish_root() -> None:
    """Make the working directory the root, read-only, and detach all other mounts."""
    enter_root()
    _restrict(_AT_FDCWD, b"/", 0, (READ_ONLY, 0, 0, 0), "/")


def writable_points_below(directory: str) -> list[bytes]:
    """Return the mount points below a directory that are not read-only."""
    with open("/proc/self/mountinfo", "rb") as table:
        points = [_unescaped(row[4]) for row in map(bytes.split, table) if row[5].startswith(b"rw")]
    return [point for point in points if point.startswith(os.fsencode(f"{directory}/"))]


def _unescaped(field: bytes) -> bytes:
    first, *rest = field.split(b"\\")
    return first + b"".join(bytes([int(part[:3], 8)]) + part[3:] for part in rest)


def _restrict(fd: int, name: bytes, flags: int, attributes: tuple[int, int, int, int], path: str) -> None:
    # struct mount_attr: attr_set, attr_clr, propagation, userns_fd.
    wanted = (ctypes.c_uint64 * 4)(*attributes)
    syscall(_SYS_MOUNT_SETATTR, fd, name, flags, ctypes.byref(wanted), ctypes.sizeof(wanted), path)


def _make_mount_point(name: str, *, is_folder: bool) -> None:
    os.makedirs(name if is_folder else os.path.dirname(name), mode=0o755, exist_ok=True)
    if not is_folder:
        os.close(os.open(name, os.O_CREAT | os.O_RDONLY, 0o644))

"""Loop devices that detach themselves once nothing has them open or mounted. All functions block, and raise `OSError`.

Sources: loop(4); Linux, include/uapi/linux/loop.h.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from pathlib import Path

from formation.core.linux.syscalls import OwnedFd

CONTROL = "/dev/loop-control"
# Another process can take a free device first.
ATTEMPT_COUNT_MAX = 100
_SET_CAPACITY, _CONFIGURE, _GET_FREE = 0x4C07, 0x4C0A, 0x4C82
_READ_ONLY, _AUTOCLEAR = 1, 4
# struct loop_config: the file's descriptor, and the flags of its struct loop_info64.
_CONFIG = struct.Struct("=I4x52xI176x64x")


def attach(path: Path, *, is_read_only: bool) -> int:
    """Return the descriptor of a new device for a file.

    It does not use direct I/O, so the kernel sends a FUSE export one write at a time. Up to version 10, QEMU receives all
    requests of an export in one buffer, and stores the data of a later write in the place of an unfinished one.
    """
    mode = (os.O_RDONLY if is_read_only else os.O_RDWR) | os.O_CLOEXEC
    flags = _AUTOCLEAR | (_READ_ONLY if is_read_only else 0)
    with (
        OwnedFd(os.open(path, mode | os.O_NOFOLLOW)) as file_fd,
        OwnedFd(os.open(CONTROL, os.O_RDWR | os.O_CLOEXEC)) as control,
    ):
        for _ in range(ATTEMPT_COUNT_MAX):
            with OwnedFd(os.open(f"/dev/loop{fcntl.ioctl(control, _GET_FREE)}", mode)) as device_fd:
                try:
                    fcntl.ioctl(device_fd, _CONFIGURE, _CONFIG.pack(file_fd, flags))
                    return os.dup(device_fd)
                except OSError as exc:
                    if exc.errno != errno.EBUSY:
                        raise
    raise OSError(errno.EBUSY, "other programs keep taking the free loop devices")


def follow_size(device: Path) -> None:
    """Give a device the present size of its file."""
    with OwnedFd(os.open(device, os.O_RDONLY | os.O_CLOEXEC)) as fd:
        fcntl.ioctl(fd, _SET_CAPACITY)

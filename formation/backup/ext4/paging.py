"""Fills a sparse image on demand, so that a program reads a large file system without all of it being fetched.

The program's seccomp filter suspends each `pread` and `pwrite`, which is how libext2fs accesses an image. The parent fills that
range of the file, and lets the call continue. Unlike FUSE or NBD, this needs no privilege, device or further package. It is no
part of the sandbox: a program that evades it only reads zeros. Source: seccomp_unotify(2).
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import select
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from formation.core.linux import syscalls
from formation.core.linux.architecture import host_architecture

Fill = Callable[[int, int], None]
"""Takes an offset and a size, and makes that range of the image present."""

# The first version that can let a suspended call continue.
_LINUX_MIN = (5, 5)
_SET_MODE_FILTER, _FLAG_NEW_LISTENER, _FLAG_CONTINUE = 1, 8, 1
_IOCTL_RECEIVE, _IOCTL_SEND = 0xC050_2100, 0xC018_2101
# Of struct seccomp_notif: the id, and the call's third and fourth arguments.
_REQUEST = struct.Struct("=Q40xQQ16x")
_RESPONSE = struct.Struct("=QqiI")


def offer_listener(channel_fd: int) -> None:
    """In the program's process, pass the listener to the parent if this system has one, and wait until the parent is ready."""
    listeners = []
    # Some containers already have a listener, and a process can have only one.
    with suppress(OSError):
        if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= _LINUX_MIN:
            listeners.append(_install_filter())
    with socket.socket(fileno=channel_fd) as channel:
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd)) for fd in listeners]
        channel.sendmsg([b"\n"], rights)
        channel.recv(1)


def accept_listener(channel: socket.socket, fill: Fill, size_bytes: int) -> int | None:
    """In the parent, return the listener, which the caller closes. Without one, fill the whole image."""
    has_started, listeners, _, _ = socket.recv_fds(channel, 1, 1)
    if has_started and not listeners:
        fill(0, size_bytes)
    channel.close()
    return listeners[0] if listeners else None


def serve_request(listener: int, fill: Fill) -> bool:
    """Serve the call for which the listener is readable. Returns False if there is none, because the program has ended."""
    waiting, request = select.poll(), bytearray(_REQUEST.size)
    waiting.register(listener, select.POLLIN)
    events = dict(waiting.poll(0)).get(listener, 0)
    # A signal may have withdrawn the call.
    with suppress(FileNotFoundError):
        if events & select.POLLIN:
            fcntl.ioctl(listener, _IOCTL_RECEIVE, request)
            call_id, size_bytes, offset = _REQUEST.unpack(request)
            # The loader's reads of libraries also arrive here. They are within the first block, which is needed anyway.
            fill(offset, size_bytes)
            fcntl.ioctl(listener, _IOCTL_SEND, _RESPONSE.pack(call_id, 0, 0, _FLAG_CONTINUE))
    return not events & select.POLLHUP


def _install_filter() -> int:
    calls = host_architecture().calls
    program = syscalls.FilterProgram(
        (0x20, 0, 0, 0),  # A = the call's number
        (0x15, 1, 0, calls["pread64"]),
        (0x15, 0, 1, calls["pwrite64"]),
        (0x06, 0, 0, 0x7FC0_0000),  # notify the listener
        (0x06, 0, 0, 0x7FFF_0000),  # allow
    )
    return syscalls.syscall(calls["seccomp"], _SET_MODE_FILTER, _FLAG_NEW_LISTENER, ctypes.byref(program), "seccomp")

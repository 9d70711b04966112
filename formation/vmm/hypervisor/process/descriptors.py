"""Copies open descriptors out of a hypervisor process, with pidfd_getfd(2).

That needs the right to trace the process. Root has it, and so does the user who owns the process's user namespace.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Iterator

from formation.core.linux.syscalls import pidfd_getfd
from formation.vmm.hypervisor.process.handle import ProcessHandle

# Listeners are among the first sockets, unless one was added to a very busy app VM. The others are the guest's connections.
SOCKET_COUNT_MAX = 1024


def tcp_sockets(process: ProcessHandle) -> Iterator[socket.socket]:
    """Yield a copy of each of a process's IPv4 TCP sockets, which is closed at the next step. Raises `OSError`."""
    return (each for each in ipv4_sockets(process, count_max=SOCKET_COUNT_MAX) if each.type == socket.SOCK_STREAM)


def ipv4_sockets(process: ProcessHandle, *, count_max: int | None = None) -> Iterator[socket.socket]:
    """Like `tcp_sockets`, for any transport. Without `count_max`, only the process's limit of open files applies."""
    for fd in _socket_fds(process.identity.pid, count_max):
        try:
            copied_fd = pidfd_getfd(process.pidfd, fd)
            try:
                copy = socket.socket(fileno=copied_fd)
            except OSError:
                os.close(copied_fd)
                raise
        except OSError as exc:
            # The process may have closed the socket or ended since it was listed.
            if exc.errno not in (errno.EBADF, errno.ENOTSOCK, errno.ESRCH):
                raise
            continue
        with copy:
            if copy.family == socket.AF_INET:
                yield copy


def copy_listeners(process: ProcessHandle, stack: contextlib.ExitStack) -> list[socket.socket]:
    """Return copies of a process's TCP listeners, which are open until `stack` closes. Raises `OSError`."""
    return [
        stack.enter_context(socket.socket(fileno=os.dup(sock.fileno())))
        for sock in tcp_sockets(process)
        if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    ]


def _socket_fds(pid: int, count_max: int | None) -> list[int]:
    fds: list[int] = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for fd in sorted(map(int, os.listdir(f"/proc/{pid}/fd"))):
            with contextlib.suppress(FileNotFoundError):
                if os.readlink(f"/proc/{pid}/fd/{fd}").startswith("socket:"):
                    fds.append(fd)
            if len(fds) == count_max:
                break
    return fds

"""Serves a folder of the host to one guest: the last steps of a `virtiofsd` before it begins.

Rules: as in `confine`, which calls `serve` when the door of the VM's room is locked already.

Theory of operation. The server is a child of what becomes the hypervisor, the first process of its namespace: the kernel
ends it with that. It has the VM's user, limits and room. Because it wants to be root of something, to lock itself into the
folder, it is that in a user namespace in which there is nobody but the VM's user; so a file of the guest's root is the VM's
user's on the host. The socket is there before the hypervisor looks for it.
Source: qemu 7.2, tools/virtiofsd; user_namespaces(7).
"""

import os
import socket

from formation.core.kernel import enter_user_namespace

PROGRAM = "/usr/lib/qemu/virtiofsd"
SHARES_FOLDER = "/shares"
"""Where the folders are in a VM's room, each by its name."""

_SOCKET_FD = 3
# More than the start of a VM has open.
_FD_MAX = 256
_FAILED_STATUS = 127


def share_socket(run: str, name: str) -> str:
    """Where a hypervisor finds the server of a folder; `run` is the folder that its process may write to."""
    return f"{run}/share-{name}.sock"


def serve(name: str, run: str) -> None:
    """Start the server of a folder.

    Raises:
      OSError: the socket cannot be made.
    """
    path = share_socket(run, name)
    if os.path.lexists(path):
        os.unlink(path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(1)
        if os.fork() == 0:
            _become_server(name, listener.fileno())


def _become_server(name: str, fd: int) -> None:
    try:
        enter_user_namespace(is_root=True)
        os.dup2(fd, _SOCKET_FD)
        os.set_inheritable(_SOCKET_FD, True)
        os.closerange(_SOCKET_FD + 1, _FD_MAX)
        options = f"source={SHARES_FOLDER}/{name},sandbox=chroot,cache=auto,log_level=err"
        # It may open as many files as any program; else it would raise that, which it must not.
        os.execv(PROGRAM, [PROGRAM, f"--fd={_SOCKET_FD}", "--rlimit-nofile=0", "-o", options])
    except OSError as exc:
        os.write(2, f"cannot share {name}: {exc}\n".encode())
    finally:
        os._exit(_FAILED_STATUS)

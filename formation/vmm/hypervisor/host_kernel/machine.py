"""The node's side of `agent machine`; `pack/guest/on_host/machine.c` lists the requests."""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.syscalls import OwnedFd
from formation.vmm.hypervisor.process.jail import NODE_FOLDER
from formation.vmm.hypervisor.process.sockets import CONNECT_RETRY_S

# Only root can reach these. The helpers own the directory of a hypervisor's sockets.
CONTROL_SOCKET = f"{NODE_FOLDER}/machine.sock"
AGENT_SOCKET = f"{NODE_FOLDER}/agent.sock"
# A request is a few system calls. Releasing a loop device waits for its writes.
REQUEST_TIMEOUT_S = 30.0
_DISK_LINKS = "dev/serials"


class Machine:
    """One such process. All methods raise `HostError`."""

    def __init__(self, vm_dir: Path, pid: int, *, has_ended: Callable[[], bool]) -> None:
        self._vm_dir, self._has_ended = vm_dir, has_ended
        self._root = Path(f"/proc/{pid}/root")
        self.network = Path(f"/proc/{pid}/ns/net")
        """The runtime's network namespace."""

    def serials(self) -> frozenset[str]:
        """Return those of the attached disks and layers."""
        with host_errors("cannot list the app's disks"):
            return frozenset(os.listdir(self._root / _DISK_LINKS))

    def device(self, serial: str) -> Path:
        """Return the path on the host of an attached disk's device."""
        with host_errors(f"cannot find the disk {serial}"):
            return self._root / "dev" / (self._root / _DISK_LINKS / serial).readlink().name

    async def request(self, text: str, fd: int = -1) -> None:
        """Send a request, and wait for its result. The descriptor is closed."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd))] if fd >= 0 else []
        try:
            with host_errors(f"the app's runtime failed at `{text}`"), trio.move_on_after(REQUEST_TIMEOUT_S):
                with await self._connect() as control:
                    await control.sendmsg([text.encode()], rights)
                    (error,) = await control.recv(1) or (errno.ESRCH,)
                if error:
                    raise OSError(error, os.strerror(error))
                return
        finally:
            if fd >= 0:
                os.close(fd)
        raise HostError("the app's runtime does not respond", hint="check whether the host is overloaded")

    async def _connect(self) -> trio.socket.SocketType:
        control = trio.socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            # A socket's path is limited to 107 bytes.
            with OwnedFd(os.open(self._vm_dir, os.O_PATH | os.O_CLOEXEC)) as folder_fd:
                while not self._has_ended():
                    try:
                        await control.connect(f"/proc/self/fd/{folder_fd}/{CONTROL_SOCKET}")
                    except (FileNotFoundError, ConnectionRefusedError):
                        await trio.sleep(CONNECT_RETRY_S)
                    else:
                        return control
            raise HostError("the app's runtime has exited", hint="see the VM's log")
        except BaseException:
            control.close()
            raise

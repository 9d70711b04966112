"""The node's side of a Cloud Hypervisor guest's serial port, which is on the process's stdin and stdout.

Cloud Hypervisor's serial socket is not used for new VMs, because of two faults (vmm/src/serial_manager.rs). A client that
closes it with unread bytes ends the console thread, and from then on the guest's writes to the port hang. Also, the socket is
full after about 280 bytes, and the rest of a burst is held back until the guest writes again.
"""

from __future__ import annotations

import contextlib
import os

import trio

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.files.starvation import raise_if_starved
from formation.vmm.guest.console import Console
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.sandbox.serial_port import INPUT_LINK, OUTPUT_PIPE

# The hypervisor closes its side at once; the rest is margin for a busy host.
HANG_UP_DEADLINE_S = 2.0


def make_serial_port(folder: VmDirectory) -> None:
    """Make the VM's next guard set up the port. Raises `HostError`."""
    with host_errors(f"cannot create the console of {folder.vm_id}"):
        folder.unmark(INPUT_LINK)
        folder.unmark(OUTPUT_PIPE)
        os.mkfifo(folder.path / OUTPUT_PIPE, 0o600)


def open_output(folder_fd: int) -> trio.lowlevel.FdStream | None:
    """Open the guest's output; None if version 0.1.0 started the VM, with a serial socket. Raises `HostError`."""
    return _open(folder_fd, OUTPUT_PIPE, os.O_RDONLY)


def open_input(folder_fd: int) -> trio.lowlevel.FdStream | None:
    """Open the guest's input; None if it has none. Raises `HostError`."""
    return _open(folder_fd, INPUT_LINK, os.O_WRONLY | os.O_NOCTTY)


def _open(folder_fd: int, name: str, flags: int) -> trio.lowlevel.FdStream | None:
    try:
        return trio.lowlevel.FdStream(os.open(name, flags | os.O_NONBLOCK, dir_fd=folder_fd))
    except FileNotFoundError:
        return None
    except OSError as exc:
        raise_if_starved(exc)
        raise HostError(f"cannot open the VM's console: {exc.strerror}", hint="see the node's log") from exc


async def hang_up(stream: trio.SocketStream, console: Console) -> None:
    """Leave a serial socket without unread bytes, by letting the hypervisor close it first. Shielded from cancellation."""
    with (
        trio.CancelScope(shield=True, deadline=trio.current_time() + HANG_UP_DEADLINE_S),
        contextlib.suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError),
    ):
        stream.socket.shutdown(trio.socket.SHUT_WR)
        async for data in stream:
            await console.feed(bytes(data))

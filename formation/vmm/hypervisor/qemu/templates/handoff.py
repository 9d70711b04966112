"""The host's side of `pack/guest/setup/template.c`, on the agent's port before the agent starts.

1. The template sends `WAITING`, and is saved.
2. A clone gets the time in nanoseconds (8 bytes), a seed (32), the size of its configuration archive (4), and that archive.
3. It sends `STARTED` once it has applied them and found its devices. Before that, it has not touched a disk.
"""

from __future__ import annotations

import secrets
import struct

import trio

from formation.core.clock import Clock
from formation.core.errors import HostError
from formation.pack.fs.cpio import regular_file, write_cpio
from formation.vmm.guest.agent_wire import SEED_SIZE_BYTES
from formation.vmm.hypervisor.qemu.arguments import AGENT_CHARDEV
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection

MARKER_FILE = "formation/template"
"""Makes `init` wait. An initramfs that does not mention it has an older runtime."""
TEMPLATE_CPIO = write_cpio([regular_file(MARKER_FILE, b"")])
"""The whole configuration of a template."""
WAITING, STARTED = b"W", b"S"
# Measured: 0.2 s under emulation. The rest is margin for a host that starts all of its VMs at once.
HANDOFF_DEADLINE_S = 60.0
_POLL_S = 0.005
_HEAD = struct.Struct(f">Q{SEED_SIZE_BYTES}sI")


async def expect(port: trio.SocketStream, wanted: bytes) -> None:
    """Wait for the guest's next step. The caller sets the timeout. Raises `HostError`."""
    try:
        received = await port.receive_some(len(wanted))
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        received = b""
    if received != wanted:
        raise HostError("the guest ended or sent an unexpected response", hint="see the VM's log")


async def hand_off(port: trio.SocketStream, qmp: QmpConnection, config_cpio: bytes, clock: Clock) -> None:
    """Turn a running clone into a particular VM. Raises `HostError`."""
    head = _HEAD.pack(clock.now_ns(), secrets.token_bytes(SEED_SIZE_BYTES), len(config_cpio))
    with trio.move_on_after(HANDOFF_DEADLINE_S):
        try:
            await port.send_all(head + config_cpio)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            raise HostError("the guest ended before it had its configuration", hint="see the VM's log") from exc
        await expect(port, STARTED)
        await _wait_closed(port, qmp)
        return
    raise HostError(f"the guest did not take its configuration within {HANDOFF_DEADLINE_S:.0f} s", hint="see the VM's log")


async def _wait_closed(port: trio.SocketStream, qmp: QmpConnection) -> None:
    """Wait until the guest has closed the port, which discards unread input, or its agent has already opened it again."""
    while not port.socket.is_readable():
        if not any(each["label"] == AGENT_CHARDEV and each["frontend-open"] for each in await qmp.execute("query-chardev")):
            return
        await trio.sleep(_POLL_S)

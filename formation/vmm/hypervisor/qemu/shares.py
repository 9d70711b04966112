"""Hot-plugs shared directories into a QEMU that has had one since its start, so that a server can map the guest's memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from formation.vmm.hypervisor.qemu.arguments import share_chardev, share_device, share_id
from formation.vmm.hypervisor.qemu.boards import Bridge
from formation.vmm.hypervisor.qemu.disks import free_slot
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.resize import has_device


async def plug_share(qmp: QmpConnection, slots: Bridge, name: str, *, start_server: Callable[[], Awaitable[None]]) -> None:
    """Attach a share unless it is attached. Raises `ConflictError` if there is no free slot, and `HostError`.

    A failure is not undone: the server would exit with its connection, and the guest would be killed instead of shut down.
    """
    if await has_device(qmp, share_id(name)):
        return
    slot = await free_slot(qmp, slots)
    await start_server()
    await qmp.execute("chardev-add", share_chardev(name))
    await qmp.execute("device_add", share_device(name, slots.place(slot)))

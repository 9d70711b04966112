"""Plugs image layers into an app VM's SCSI controller, and out again. A rejected command raises `HostError`.

A layer's block node is named by its serial, and its device by its logical unit number (LUN). Each call queries QEMU, and
completes what an interrupted one has left. The guest takes no part: it scans the bus when it needs a layer.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import trio

from formation.core.errors import HostError
from formation.vmm.hypervisor.hardware import PLUGGED_LAYER_COUNT_MAX, is_layer_serial
from formation.vmm.hypervisor.qemu.arguments import lun_id, plugged_layer_device, plugged_layer_node
from formation.vmm.hypervisor.qemu.qmp_connection import COMMAND_DEADLINE_S, DELETED, QmpConnection

# QEMU itself responds on LUN 0, with the list of the others.
_LUNS = {lun_id(lun): lun for lun in range(1, PLUGGED_LAYER_COUNT_MAX + 1)}


async def list_layers(qmp: QmpConnection) -> dict[str, int]:
    """Return the LUN of each plugged layer, by serial."""
    found = {}
    for item in await qmp.execute("query-block"):
        match item:
            case {"qdev": str(device), "inserted": {"node-name": str(serial)}} if device in _LUNS:
                found[serial] = _LUNS[device]
    return found


async def plug_layers(qmp: QmpConnection, serials: Sequence[str]) -> None:
    """Plug in those of these linked layers that the guest lacks."""
    plugged, nodes = await list_layers(qmp), await _list_nodes(qmp)
    missing = [serial for serial in serials if serial not in plugged]
    free = sorted(set(_LUNS.values()).difference(plugged.values()))
    if len(missing) > len(free):
        raise HostError("QEMU has no free slot for an image layer", hint="restart the app's VM")
    for serial, lun in zip(missing, free, strict=False):
        if serial not in nodes:
            await qmp.execute("blockdev-add", plugged_layer_node(serial))
        await qmp.execute("device_add", plugged_layer_device(serial, lun))


async def keep_layers(qmp: QmpConnection, serials: Collection[str]) -> None:
    """Unplug and close all other layers."""
    for serial, lun in (await list_layers(qmp)).items():
        if serial not in serials:
            await _delete_device(qmp, lun_id(lun))
    for serial in sorted((await _list_nodes(qmp)).difference(serials)):
        await qmp.execute("blockdev-del", {"node-name": serial})


async def _delete_device(qmp: QmpConnection, device: str) -> None:
    qmp.expect_status(device)
    # Shielded, because the next call would take a device that is still being deleted for a plugged one.
    with trio.CancelScope(shield=True, deadline=trio.current_time() + COMMAND_DEADLINE_S):
        await qmp.execute("device_del", {"id": device})
        await qmp.wait_status(device, DELETED)
        return
    raise HostError(f"QEMU did not remove an image layer within {COMMAND_DEADLINE_S:.0f} s", hint="see the node's log")


async def _list_nodes(qmp: QmpConnection) -> set[str]:
    found = set()
    for item in await qmp.execute("query-named-block-nodes", {"flat": True}):
        match item:
            case {"node-name": str(name)} if is_layer_serial(name):
                found.add(name)
    return found

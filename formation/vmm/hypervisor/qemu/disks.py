"""Lists, hot-plugs and throttles the disks of a running QEMU.

Each call queries QEMU, so there is no local state that could be stale. A rejected command raises `HostError`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import structlog
import trio

from formation.core.errors import ConflictError, HostError
from formation.vmm.hypervisor.hardware import ROOT_DISK, Volume
from formation.vmm.hypervisor.process.disk_files import flush_disks
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.arguments import disk_device, disk_id, disk_node, file_node, served_id, share_id
from formation.vmm.hypervisor.qemu.boards import Bridge
from formation.vmm.hypervisor.qemu.qmp_connection import DELETED, REFUSED, QmpConnection

log = structlog.get_logger(__name__)

# Linux releases an unmounted disk in 0.1 s, but on a root port first waits 5 s for the request to be withdrawn.
UNPLUG_DEADLINE_S = 15.0

CAPTURE_FILTER = "capture-filter-"
"""Begins the names of the block nodes that a capture puts above the disks."""
_PREFIX = "/machine/peripheral/"
_BACKEND = "/virtio-backend"
_LIMIT_GROUP = "all"


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """A disk attached to a VM."""

    name: str
    size_bytes: int
    is_read_only: bool
    bytes_per_s: int
    """The bandwidth limit shared by all disks; 0 is unlimited."""
    node: str
    """The block node under the device, which may be a capture's filter."""
    bitmaps: Mapping[str, int]
    """The name of each dirty bitmap of that node -> the number of bytes that it marks."""


async def list_disks(qmp: QmpConnection) -> dict[str, Disk]:
    """Return all disks by name."""
    if not qmp.has_guest:
        return await _list_exported(qmp)
    found: dict[str, Disk] = {}
    for item in await qmp.execute("query-block"):
        match item:
            case {
                "qdev": str(path),
                "inserted": {
                    "ro": bool(is_read_only),
                    "bps": int(bps),
                    "image": {"virtual-size": int(size)},
                    **rest,
                },
            } if name := _name_of(path):
                node, bitmaps = str(rest.get("node-name")), parse_bitmaps(rest.get("dirty-bitmaps"))
                found[name] = Disk(
                    name=name, size_bytes=size, is_read_only=is_read_only, bytes_per_s=bps, node=node, bitmaps=bitmaps
                )
    return found


async def _list_exported(qmp: QmpConnection) -> dict[str, Disk]:
    found: dict[str, Disk] = {}
    for node, item in (await list_nodes(qmp)).items():
        match item:
            case {"ro": bool(is_read_only), "image": {"virtual-size": int(size)}} if node.startswith(disk_id("")):
                name, bitmaps = node.removeprefix(disk_id("")), parse_bitmaps(item.get("dirty-bitmaps"))
                found[name] = Disk(
                    name=name, size_bytes=size, is_read_only=is_read_only, bytes_per_s=0, node=node, bitmaps=bitmaps
                )
    return found


async def list_nodes(qmp: QmpConnection) -> dict[str, dict[str, Any]]:
    """Return all block nodes by name."""
    found = await qmp.execute("query-named-block-nodes", {"flat": True})
    nodes = [node for node in found if isinstance(node, dict)] if isinstance(found, list) else []
    return {str(node.get("node-name")): node for node in nodes}


def device_path(name: str) -> str:
    """Return the path of a disk's device in QEMU's object tree."""
    return _PREFIX + disk_id(name) + _BACKEND


def parse_bitmaps(items: object) -> dict[str, int]:
    """Convert the `dirty-bitmaps` of a block node as for `Disk.bitmaps`."""
    found = {}
    for item in items if isinstance(items, list) else ():
        match item:
            case {"name": str(name), "count": int(size_bytes)}:
                found[name] = size_bytes
    return found


async def limit_disks(qmp: QmpConnection, bytes_per_s: int) -> None:
    """Limit the combined bandwidth of all disks; 0 is unlimited. Snapshot and migration copies are not limited."""
    each = {"bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0}
    for name, disk in (await list_disks(qmp)).items():
        if disk.bytes_per_s != bytes_per_s:
            device = device_path(name)
            await qmp.execute("block_set_io_throttle", {"id": device, "group": _LIMIT_GROUP, "bps": bytes_per_s, **each})


async def plug_disk(qmp: QmpConnection, slots: Bridge, folder: VmDirectory, volume: Volume, *, is_served: bool = False) -> None:
    """Attach a volume unless it is attached, creating its file if needed.

    Raises:
      ConflictError: there is no free slot.
      HostError: QEMU rejected it; a newly created file is removed.
    """
    if volume.name in await list_disks(qmp):
        return
    slot = await free_slot(qmp, slots)
    made = await trio.to_thread.run_sync(partial(folder.make_disk, volume.size_gib, name=volume.name))
    try:
        await qmp.execute("blockdev-add", disk_node(volume.name, is_read_only=volume.is_read_only, is_served=is_served))
        await qmp.execute("device_add", disk_device(volume.name, slots.place(slot), is_served=is_served))
    except BaseException:
        with trio.CancelScope(shield=True):
            await _undo_plug(qmp, folder, volume.name, made=made)
        raise


async def _undo_plug(qmp: QmpConnection, folder: VmDirectory, name: str, *, made: bool) -> None:
    """Undo an interrupted hot-plug, unless the device was attached after all."""
    try:
        if name in await list_disks(qmp):
            return
        await qmp.execute("blockdev-del", {"node-name": disk_id(name)})
    except HostError as exc:
        # The block node was not created either.
        log.debug("vm.disk_not_plugged", vm_id=folder.vm_id, name=name, error=exc.message)
    if made:
        await trio.to_thread.run_sync(folder.drop_volume, name)


async def unplug_disk(qmp: QmpConnection, name: str) -> None:
    """Detach a volume if it is attached. Raises `ConflictError` if the guest does not release it."""
    if name in await list_disks(qmp):
        device = disk_id(name)
        qmp.expect_status(device)
        await qmp.execute("device_del", {"id": device})
        with trio.move_on_after(UNPLUG_DEADLINE_S):
            if await qmp.wait_status(device, DELETED, REFUSED) == DELETED:
                await qmp.execute("blockdev-del", {"node-name": device})
                await _close_attached_file(qmp, name)
                return
        raise ConflictError(
            f"cannot remove volume {name}: the guest has not released it", hint="unmount it in the guest, or stop the VM"
        )


async def is_capturing(qmp: QmpConnection) -> bool:
    """Whether a capture has filters, below which a disk's file must not be replaced. Raises `HostError`."""
    return any(name.startswith(CAPTURE_FILTER) for name in await list_nodes(qmp))


async def served_disks(qmp: QmpConnection, folder: VmDirectory) -> frozenset[str]:
    """Return the disks that QEMU gets from the node."""
    nodes = await list_nodes(qmp)
    return frozenset(name for name in (ROOT_DISK, *folder.volume_names()) if served_id(name) in nodes)


async def attach_file(qmp: QmpConnection, folder: VmDirectory, name: str) -> None:
    """Let a served disk use its file, without the guest noticing. Can be repeated after a failure."""
    nodes = await list_nodes(qmp)
    is_read_only = bool(nodes.get(disk_id(name), {}).get("ro"))
    # QEMU holds the guest up while it flushes the rest.
    await flush_disks(folder.path, (name,))
    if _file_id(name) not in nodes:
        await qmp.execute("blockdev-add", {**file_node(name), "node-name": _file_id(name), "read-only": is_read_only})
    await qmp.execute("blockdev-reopen", {"options": [{**disk_node(name, is_read_only=is_read_only), "file": _file_id(name)}]})


async def _close_attached_file(qmp: QmpConnection, name: str) -> None:
    """The node that `attach_file` adds does not end with its disk."""
    if _file_id(name) in await list_nodes(qmp):
        await qmp.execute("blockdev-del", {"node-name": _file_id(name)})


def _file_id(name: str) -> str:
    return f"file-{name}"


async def slots_of(qmp: QmpConnection, slots: Bridge, disks: Mapping[str, Any]) -> dict[str, int]:
    """Return the slot of each volume."""
    return {name: await _slot_of(qmp, slots, disk_id(name)) for name in disks if name != ROOT_DISK}


async def free_slot(qmp: QmpConnection, slots: Bridge) -> int:
    """Return a slot that has neither a volume nor a hot-plugged share. Raises `ConflictError` if there is none."""
    devices = (item["name"] for item in await qmp.execute("qom-list", {"path": _PREFIX.rstrip("/")}))
    shares = {await _slot_of(qmp, slots, device) for device in devices if device.startswith(share_id(""))}
    taken, count = shares.union((await slots_of(qmp, slots, await list_disks(qmp))).values()), slots.disk_slot_count
    free = next((slot for slot in range(1, count + 1) if slot not in taken), None)
    if free is None and shares:
        raise ConflictError("the VM has no free slot until it restarts", hint="formation vm restart")
    if free is None:
        raise ConflictError(f"the VM already has the maximum of {count} volumes", hint="remove a volume first")
    return free


async def _slot_of(qmp: QmpConnection, slots: Bridge, device: str) -> int:
    value = await qmp.execute("qom-get", {"path": _PREFIX + device, "property": slots.slot_property})
    if (slot := slots.parse_slot(value)) is None:
        raise HostError(f"QEMU did not report the PCI slot of {device}", hint="see the node's log")
    return slot


def _name_of(path: str) -> str:
    """`/machine/peripheral/disk-NAME/virtio-backend` -> NAME; anything else: empty."""
    if not path.startswith(_PREFIX + disk_id("")) or not path.endswith(_BACKEND):
        return ""
    return path.removeprefix(_PREFIX + disk_id("")).removesuffix(_BACKEND)

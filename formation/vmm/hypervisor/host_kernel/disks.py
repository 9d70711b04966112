"""Attaches the disks and layers of an app on the host.

    ext4 -> loop device -> FUSE export -> disk-NAME -> file

The last two are the block nodes of a VM's disk, so captures work as in QEMU. An export is mounted only in the storage daemon's
namespace. Each call asks the daemon and the machine, so it also finishes what a killed node has begun.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import ConflictError, HostError
from formation.core.files.os_errors import host_errors
from formation.vmm.hypervisor.hardware import Volume, is_layer_serial
from formation.vmm.hypervisor.host_kernel import loop
from formation.vmm.hypervisor.host_kernel.machine import Machine
from formation.vmm.hypervisor.process.layout import QMP_SOCKET, RUN_FOLDER, layer_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.arguments import disk_id, disk_node
from formation.vmm.hypervisor.qemu.disks import UNPLUG_DEADLINE_S, list_disks
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection

STORAGE_PROGRAM = "qemu-storage-daemon"
STORAGE_ARGUMENTS = ("--chardev", f"socket,id=qmp,path={QMP_SOCKET},server=on,wait=off", "--monitor", "qmp")
POLL_S = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class HostDisks:
    """The disks of one running app. All methods raise `HostError`."""

    folder: VmDirectory
    machine: Machine
    qmp: QmpConnection
    storage_pid: int

    async def plug(self, volume: Volume) -> None:
        """Attach a disk whose file exists, unless it is attached."""
        name = volume.name
        if name in self.machine.serials():
            return
        if name not in await list_disks(self.qmp):
            await self.qmp.execute("blockdev-add", disk_node(name, is_read_only=volume.is_read_only))
        if not await self._is_exported(name):
            self.folder.mark(_export_file(name))
            self.folder.give(_export_file(name))
            export = {"type": "fuse", "id": disk_id(name), "node-name": disk_id(name), "mountpoint": _export_file(name)}
            await self.qmp.execute("block-export-add", {**export, "writable": not volume.is_read_only, "allow-other": "on"})
        await self._attach(name, self._export_path(name), is_read_only=volume.is_read_only)

    async def unplug(self, name: str) -> None:
        """Detach a disk if it is attached. Raises `ConflictError` if it is still mounted."""
        try:
            await self.machine.request(f"drop {name}")
        except HostError as exc:
            raise ConflictError(f"cannot remove volume {name}: the app has not released it", hint="stop the app") from exc
        if await self._is_exported(name):
            await self.qmp.execute("block-export-del", {"id": disk_id(name), "mode": "hard"})
        with trio.move_on_after(UNPLUG_DEADLINE_S):
            while await self._is_exported(name):  # noqa: ASYNC110 - it ends when its requests have
                await trio.sleep(POLL_S)
        if name in await list_disks(self.qmp):
            await self.qmp.execute("blockdev-del", {"node-name": disk_id(name)})

    async def sizes(self) -> dict[str, int]:
        """Return the size in bytes of each attached disk."""
        attached = self.machine.serials()
        return {name: disk.size_bytes for name, disk in (await list_disks(self.qmp)).items() if name in attached}

    async def grow(self, name: str, size_bytes: int) -> None:
        """Grow a disk's file and device. Through the export, the kernel learns the new size at once."""
        with host_errors(f"cannot grow disk {name}"):
            await trio.to_thread.run_sync(os.truncate, self._export_path(name), size_bytes)
            await trio.to_thread.run_sync(loop.follow_size, self.machine.device(name))

    async def plug_layers(self, serials: Sequence[str]) -> None:
        """Attach those of these linked layers that are not attached."""
        for serial in set(serials) - self.machine.serials():
            await self._attach(serial, self.folder.path / layer_file(serial), is_read_only=True)

    async def keep_layers(self, serials: Collection[str]) -> None:
        """Detach all other layers."""
        for serial in filter(is_layer_serial, self.machine.serials().difference(serials)):
            await self.machine.request(f"drop {serial}")

    async def _attach(self, serial: str, path: Path, *, is_read_only: bool) -> None:
        with host_errors(f"cannot create a loop device for {serial}"):
            fd = await trio.to_thread.run_sync(partial(loop.attach, path, is_read_only=is_read_only))
        await self.machine.request(f"disk {serial}", fd)

    async def _is_exported(self, name: str) -> bool:
        return any(each.get("id") == disk_id(name) for each in await self.qmp.execute("query-block-exports"))

    def _export_path(self, name: str) -> Path:
        return Path(f"/proc/{self.storage_pid}/cwd", _export_file(name))


def _export_file(name: str) -> str:
    return f"{RUN_FOLDER}/export-{name}"

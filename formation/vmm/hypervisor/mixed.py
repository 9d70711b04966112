"""Runs a node's VMs on QEMU, on Cloud Hypervisor and on the host's kernel side by side.

A new VM gets the preferred hypervisor. An existing VM stays with the one that last booted it, so that its memory snapshots
still fit. If that one is no longer usable, the VM's next boot uses the preferred one; both read the same disks. A running VM is
always controlled by the driver of its process, whatever the settings say now.

Unless it has memory snapshots, a VM boots in QEMU if it sleeps when idle, or has copies on a file system without reflinks. So
does a VM whose image has another architecture than the node offers, one whose disks are still being restored, and an app
VM where Cloud Hypervisor cannot plug disks. Only a request for the host gets the host.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.model.guest_exec import AGENT
from formation.core.model.workload.gate import Gate
from formation.net.config.egress import Blocked, Rule
from formation.supervision import TaskStatus
from formation.vmm.hypervisor.capture import Capture
from formation.vmm.hypervisor.hardware import Feature, NeedData
from formation.vmm.hypervisor.interface import HOST_DRIVER, Arrival, BootedVm, BootRequest, Hypervisor
from formation.vmm.hypervisor.process.disk_files import has_reflinks
from formation.vmm.hypervisor.process.layout import DISK_FILE, QMP_SOCKET
from formation.vmm.hypervisor.process.vm_directory import SPEC_FILE, VmDirectory
from formation.vmm.hypervisor.qemu.snapshot import SHAPE_FILE
from formation.vmm.sandbox.egress import FileServers

QEMU = "qemu"
CLOUD_HYPERVISOR = "cloud-hypervisor"
# A marker in a VM's directory. Without it, a VM that has a disk belongs to QEMU, which was the default of version 0.1.0.
CLOUD_HYPERVISOR_FILE = "uses-cloud-hypervisor"
NOT_ROOT = "the node does not run as root"
# On a rootless node, a compromised hypervisor can grow that file.
_SPEC_SIZE_MAX_BYTES = 1024 * 1024


def kind_of_process(folder: VmDirectory) -> str | None:
    """Return the hypervisor in the VM's recorded command line; None if there is none."""
    try:
        with (folder.path / SPEC_FILE).open("rb") as file:
            spec = file.read(_SPEC_SIZE_MAX_BYTES)
    except OSError:
        return None
    if QMP_SOCKET.encode() in spec:
        return QEMU
    return HOST_DRIVER if AGENT.encode() in spec else CLOUD_HYPERVISOR


def _kind_of_disks(folder: VmDirectory) -> str | None:
    if folder.is_marked(CLOUD_HYPERVISOR_FILE):
        return CLOUD_HYPERVISOR
    return QEMU if (folder.path / DISK_FILE).exists() else None


class MixedHypervisor:
    """Passes each call to the driver of the VM concerned; see `Hypervisor` for the methods.

    Args:
      root: the parent of all VM directories, which the drivers share.
      drivers: by kind.
      usable: the kinds that may start VMs, the preferred one first. The other drivers only keep existing VMs.
      unusable: see `Capabilities`.
    """

    def __init__(
        self, root: Path, drivers: Mapping[str, Hypervisor], usable: Sequence[str], *, unusable: Mapping[str, str]
    ) -> None:
        self._root = root
        self._drivers = drivers
        self._usable = usable
        # Every driver handles files alike.
        self._preferred = files = drivers[usable[0]]
        self.inventory, self.move_in, self.read_log = files.inventory, files.move_in, files.read_log
        self.host_space, self.measure_disks = files.host_space, files.measure_disks
        self.volumes, self.drop_volume = files.volumes, files.drop_volume
        self.move_volume_out, self.move_volume_in = files.move_volume_out, files.move_volume_in
        self.find_damage, self.repair_disk = files.find_damage, files.repair_disk
        self.snapshots, self.snapshot_path, self.drop_snapshot = files.snapshots, files.snapshot_path, files.drop_snapshot
        self.check_snapshot_space, self.keep_disks = files.check_snapshot_space, files.keep_disks
        all_usable = [drivers[kind].capabilities for kind in usable]
        self.capabilities = replace(
            all_usable[0],
            ready_deadline_s=max(can.ready_deadline_s for can in all_usable),
            other=all_usable[1].name if all_usable[1:] else "",
            unusable=unusable,
            starts_early=any(can.starts_early and can.accelerator == all_usable[0].accelerator for can in all_usable),
        )

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run all drivers until cancelled."""
        async with trio.open_nursery() as nursery:
            for driver in self._drivers.values():
                await nursery.start(driver.run)
            task_status.started(None)

    async def why_not_on_host(self) -> str:
        """See `Hypervisor`."""
        return await self._drivers[HOST_DRIVER].why_not_on_host() if HOST_DRIVER in self._drivers else NOT_ROOT

    async def boot_vm(self, request: BootRequest) -> BootedVm:
        """Start a VM on the hypervisor of its snapshot or its disks, or else on the preferred one."""
        if request.on_host is not None:
            return await self._drivers[HOST_DRIVER].boot_vm(request)
        folder = VmDirectory(self._root, request.vm_id)
        if request.snapshot is None:
            wanted = QEMU if await self._is_qemu_better(folder, request) else _kind_of_disks(folder)
        else:
            wanted = QEMU if (request.snapshot / SHAPE_FILE).exists() else CLOUD_HYPERVISOR
        kind = wanted if wanted is not None and wanted in self._usable else self._usable[0]
        lacks_hotplug = request.is_app_vm and Feature.PLUG_DISK not in self._drivers[kind].capabilities.features
        is_foreign = request.architecture is not self.capabilities.architecture
        if (lacks_hotplug or is_foreign or folder.incomplete_disks()) and QEMU in self._drivers:
            kind = QEMU
        vm = await self._drivers[kind].boot_vm(request)
        _record(folder, kind)
        return vm

    async def prepare_boot(self, request: BootRequest) -> None:
        """Prepare the hypervisor that the VM would get. Disks from a copy belong to QEMU."""
        kind = QEMU if (request.has_copies or request.may_sleep) and QEMU in self._usable else self._usable[0]
        await self._drivers[kind if request.on_host is None else HOST_DRIVER].prepare_boot(request)

    async def _is_qemu_better(self, folder: VmDirectory, request: BootRequest) -> bool:
        """Whether the VM could not sleep in Cloud Hypervisor or would pause for long, and nothing keeps it from QEMU."""
        if not (request.has_copies or request.may_sleep) or not {QEMU, CLOUD_HYPERVISOR} <= set(self._usable):
            return False
        if self._drivers[QEMU].capabilities.accelerator != "kvm":
            return False
        if not request.may_sleep and await trio.to_thread.run_sync(has_reflinks, self._root):
            return False
        return not any(snapshot.has_memory for snapshot in await trio.to_thread.run_sync(self.snapshots, folder.vm_id))

    async def find_mismatch(self, hypervisor: str, needs: bytes) -> str:
        """See `Hypervisor`."""
        return await self._drivers[self._kind_named(hypervisor)].find_mismatch(hypervisor, needs)

    def _kind_named(self, name: str) -> str:
        return next((kind for kind in self._usable if self._drivers[kind].capabilities.name == name), self._usable[0])

    async def receive_vm(self, request: BootRequest) -> Arrival:
        """Prepare to receive a guest on the hypervisor that it runs on."""
        kind = self._kind_named(request.hypervisor)
        return _RecordedArrival(await self._drivers[kind].receive_vm(request), VmDirectory(self._root, request.vm_id), kind)

    async def adopt_vm(self, vm_id: str) -> BootedVm | None:
        """Reconnect to a VM's process with the driver that started it."""
        kind = self._kind_in_control(vm_id)
        vm = await self._drivers[kind].adopt_vm(vm_id)
        if vm is not None:
            _record(VmDirectory(self._root, vm_id), kind)
        return vm

    async def sleep_vm(self, request: BootRequest, *, prepare: Callable[[], Awaitable[None]]) -> BootedVm:
        """See `Hypervisor`."""
        return await self._drivers[self._kind_in_control(request.vm_id)].sleep_vm(request, prepare=prepare)

    def _kind_in_control(self, vm_id: str) -> str:
        folder = VmDirectory(self._root, vm_id)
        kind = kind_of_process(folder) or _kind_of_disks(folder)
        return kind if kind is not None and kind in self._drivers else self._usable[0]

    def follow_gates(self, gate_of: Callable[[str], Gate]) -> None:
        """Tell every driver."""
        for driver in self._drivers.values():
            driver.follow_gates(gate_of)

    async def apply_gate(self, vm_id: str) -> None:
        """See `Hypervisor`."""
        await self._drivers[self._kind_in_control(vm_id)].apply_gate(vm_id)

    def follow_restores(self, need: NeedData) -> None:
        """See `Hypervisor`."""
        for driver in self._drivers.values():
            driver.follow_restores(need)

    def follow_rules(self, rules_of: Callable[[str], tuple[Rule, ...]]) -> None:
        """Tell every driver."""
        for driver in self._drivers.values():
            driver.follow_rules(rules_of)

    async def apply_rules(self, vm_id: str) -> None:
        """See `Hypervisor`."""
        await self._drivers[self._kind_in_control(vm_id)].apply_rules(vm_id)

    def file_servers(self, vm_id: str) -> FileServers:
        """See `Hypervisor`."""
        return self._drivers[self._kind_in_control(vm_id)].file_servers(vm_id)

    async def set_file_servers(self, vm_id: str, servers: FileServers) -> bool:
        """See `Hypervisor`."""
        return await self._drivers[self._kind_in_control(vm_id)].set_file_servers(vm_id, servers)

    async def blocked(self, vm_id: str) -> list[Blocked]:
        """See `Hypervisor`."""
        return await self._drivers[self._kind_in_control(vm_id)].blocked(vm_id)

    def extend_lease(self, vm_id: str, runs_until_s: float) -> None:
        """Tell every driver; those that do not run the VM ignore it."""
        for driver in self._drivers.values():
            driver.extend_lease(vm_id, runs_until_s)

    def set_shutdown_grace(self, vm_id: str, grace_s: float) -> None:
        """Tell every driver; those that do not run the VM ignore it."""
        for driver in self._drivers.values():
            driver.set_shutdown_grace(vm_id, grace_s)

    async def remove_vm(self, vm_id: str) -> None:
        """See `Hypervisor`."""
        await self._drivers[self._kind_in_control(vm_id)].remove_vm(vm_id)

    async def move_out(self, vm_id: str, target: Path) -> None:
        """See `Hypervisor`."""
        await self._drivers[self._kind_in_control(vm_id)].move_out(vm_id, target)

    def capture(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor`."""
        return self._drivers[self._kind_in_control(vm_id)].capture(vm_id, since=since)

    async def changed_bytes(self, vm_id: str, *, since: str) -> int | None:
        """See `Hypervisor`."""
        return await self._drivers[self._kind_in_control(vm_id)].changed_bytes(vm_id, since=since)

    def precopy(self, vm_id: str, *, since: str) -> AbstractAsyncContextManager[Capture]:
        """See `Hypervisor`."""
        return self._drivers[self._kind_in_control(vm_id)].precopy(vm_id, since=since)

    async def bring_disks(self, vm_id: str, name: str, *, of: str) -> None:
        """Replace a VM's disks. A VM that starts from another one's snapshot is new, although it then has disks."""
        folder = VmDirectory(self._root, vm_id)
        kind = _kind_of_disks(folder) or self._usable[0]
        await self._preferred.bring_disks(vm_id, name, of=of)
        _record(folder, kind)


class _RecordedArrival:
    """An `Arrival` that records the hypervisor of the VM once the guest is here."""

    def __init__(self, arrival: Arrival, folder: VmDirectory, kind: str) -> None:
        self._arrival, self._folder, self._kind = arrival, folder, kind
        self.seed, self.accept, self.give_up = arrival.seed, arrival.accept, arrival.give_up

    async def take(self) -> BootedVm:
        vm = await self._arrival.take()
        _record(self._folder, self._kind)
        return vm


def _record(folder: VmDirectory, kind: str) -> None:
    """Remember the VM's hypervisor. A failure must not stop a running VM, and at worst changes its next boot's hypervisor."""
    with suppress(HostError, OSError):
        if kind == CLOUD_HYPERVISOR:
            folder.mark(CLOUD_HYPERVISOR_FILE)
        else:
            folder.unmark(CLOUD_HYPERVISOR_FILE)

"""QEMU driver, on top of `ProcessHypervisor`.

A guest that resumes from a snapshot, a migration or a sleep needs exactly the virtual hardware that it had. It is started from
a `ResumeRequest`, which carries that `Shape`, and its memory is loaded in place of a boot. A new guest starts from a
template if it can, and boots otherwise.

Each architecture has its own program. That of an image which the node does not offer to run is looked for when a VM needs it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, HostError
from formation.core.linux.architecture import Architecture
from formation.net.held_traffic import HeldTraffic, temporary_forwards
from formation.net.lease import NicLease
from formation.supervision import TaskStatus
from formation.vmm.guest.console import FileLog
from formation.vmm.hypervisor.hardware import NO_QUOTA, Quota, Volume
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, Capabilities
from formation.vmm.hypervisor.process.disk_copy import restore_disks
from formation.vmm.hypervisor.process.driver import ProcessHypervisor
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.jail import find_jail, show_prefix
from formation.vmm.hypervisor.process.layout import DISK_FILE, INITRD_FILE, RESTORE_SOCKET
from formation.vmm.hypervisor.process.saved_memory import check_saved, read_saved
from formation.vmm.hypervisor.process.vm_directory import (
    ARRIVING_FILE,
    CLONING_FILE,
    PAUSED_FILE,
    SLEEP_FOLDER,
    VmDirectory,
    VmState,
)
from formation.vmm.hypervisor.qemu.arguments import Machine, qemu_arguments
from formation.vmm.hypervisor.qemu.boards import BOARDS
from formation.vmm.hypervisor.qemu.machine_types import machine_versions
from formation.vmm.hypervisor.qemu.memory.base import MAPPED_FILE, check_mapped, link_base
from formation.vmm.hypervisor.qemu.migrate_in import QemuArrival, await_guest
from formation.vmm.hypervisor.qemu.mitigations import needless_mitigations
from formation.vmm.hypervisor.qemu.nbd.served import ServedDisks
from formation.vmm.hypervisor.qemu.sleep import buffer_traffic, track_changes
from formation.vmm.hypervisor.qemu.snapshot import load_memory, read_snapshot_shape
from formation.vmm.hypervisor.qemu.templates.handoff import hand_off
from formation.vmm.hypervisor.qemu.templates.maker import TemplateMaker
from formation.vmm.hypervisor.qemu.templates.store import TEMPLATES_FOLDER, Templates
from formation.vmm.hypervisor.qemu.topology import (
    Shape,
    architecture_of,
    check_shape,
    find_mismatch,
    initial_extras,
    volumes_of,
)
from formation.vmm.hypervisor.qemu.transfer import close_fdsets
from formation.vmm.hypervisor.qemu.vm import QemuVm
from formation.vmm.hypervisor.sleeping import SavedGuest, SleepingVm, UnusableMemoryError
from formation.vmm.sandbox.confine import Sandbox

Examine = Callable[[Architecture], Awaitable[tuple[Path, Capabilities]]]
"""Finds the QEMU for an architecture, and what it supports on this host. Raises `HostError`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeRequest(BootRequest):
    """A request to resume a guest from `snapshot` or, if that is None, from a migration."""

    shape: Shape


@dataclass(frozen=True, slots=True, kw_only=True)
class WakeRequest(ResumeRequest):
    """A request to resume a sleeping guest."""

    sleeping: SleepingVm
    disk_marks: dict[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class CloneRequest(BootRequest):
    """A request to start a guest from a template. It has no initrd."""

    template: Path
    handed_cpio: bytes = field(repr=False)
    """The configuration, which the guest receives once it runs."""


class SleepingQemuVm(SleepingVm):
    """A guest that QEMU has saved."""

    def __init__(self, driver: QemuHypervisor, folder: VmDirectory, saved: SavedGuest, traffic: HeldTraffic) -> None:
        super().__init__(folder.vm_id, saved, driver.capabilities, FileLog(folder.path), traffic)
        self._driver, self._folder = driver, folder

    async def wake(self, nic: NicLease | None, *, runs_until_s: float) -> BootedVm:
        """See `SleepingVm`."""
        return await self._driver.wake_vm(self, nic, runs_until_s=runs_until_s)

    async def discard(self) -> None:
        """See `SleepingVm`."""
        await trio.to_thread.run_sync(self._folder.drop_saved_memory)


class QemuHypervisor(ProcessHypervisor[QemuVm]):
    """Runs VMs in QEMU; see `ProcessHypervisor` for the other arguments.

    Args:
      uses_templates: whether new guests may start from templates. Otherwise the existing templates are removed.
      examine: for the other architectures; None if there are none.
    """

    def __init__(
        self,
        *,
        root: Path,
        program: Path,
        capabilities: Capabilities,
        clock: Clock,
        quota: Quota = NO_QUOTA,
        uses_templates: bool = False,
        examine: Examine | None = None,
    ) -> None:
        super().__init__(root=root, program=program, capabilities=capabilities, clock=clock, quota=quota)
        folder = self._root / TEMPLATES_FOLDER
        self._maker = TemplateMaker(root=folder, program=program, capabilities=capabilities, clock=clock)
        self._maker.share_runners(self._runners)
        self._examine = examine
        self._templates = Templates(folder, save=self._maker.save, describe=self._maker.describe, is_enabled=uses_templates)
        self._served: dict[str, ServedDisks] = {}
        """For the starting VMs that have incomplete disks, until their processes take them over."""
        self._pending: dict[str, BootRequest] = {}
        """The VMs that are starting, with their latest deadlines. One may wait for its template for longer than a lease."""

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """See `Hypervisor`."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._maker.run)
            await nursery.start(self._templates.run)
            await super().run(task_status=task_status)

    async def boot_vm(self, request: BootRequest) -> QemuVm:
        """See `Hypervisor`."""
        if request.snapshot is not None:
            shape = await trio.to_thread.run_sync(read_snapshot_shape, request.snapshot)
            return await self._resume(request, shape, what=f"the snapshot {request.snapshot.name}")
        if request.vm_id in self._pending:
            raise ConflictError(f"{request.vm_id} is already starting", hint="formation vm list")
        self._pending[request.vm_id] = request
        try:
            await self._find_runner(request.architecture)
            return await self._clone_or_boot(request.vm_id)
        finally:
            del self._pending[request.vm_id]
            if (served := self._served.pop(request.vm_id, None)) is not None:
                served.close()

    async def prepare_boot(self, request: BootRequest) -> None:
        """Make the VM's template."""
        await self._find_runner(request.architecture)
        await self._templates.find(request)

    def extend_lease(self, vm_id: str, runs_until_s: float) -> None:
        """See `Hypervisor`."""
        if vm_id in self._pending:
            self._pending[vm_id] = replace(self._pending[vm_id], runs_until_s=runs_until_s)
        super().extend_lease(vm_id, runs_until_s)

    async def _find_runner(self, architecture: Architecture) -> None:
        """Prepare `_runner`. Raises `HostError`."""
        is_offered = self.capabilities.name and architecture is self.capabilities.architecture
        if not is_offered and architecture not in self._runners and self._examine is not None:
            self._runners[architecture] = await self._examine(architecture)

    async def _check_shape(self, shape: Shape, request: BootRequest, *, what: str) -> None:
        await self._find_runner(request.architecture)
        program, can = self._runner(request.architecture)
        versions = await trio.to_thread.run_sync(machine_versions, program, BOARDS[request.architecture])
        await trio.to_thread.run_sync(partial(check_shape, shape, request, can, versions=versions, what=what))

    async def _clone_or_boot(self, vm_id: str) -> QemuVm:
        has_disks = VmDirectory(self._root, vm_id).is_marked(DISK_FILE)
        template, why = await self._templates.find(self._pending[vm_id], is_returning=has_disks), ""
        began_s = trio.current_time()
        if template is not None:
            request = self._pending[vm_id]
            values: dict[str, Any] = _values_of(request) | {"initrd_paths": (), "config_cpio": b""}
            try:
                return await super().boot_vm(CloneRequest(**values, template=template, handed_cpio=request.config_cpio))
            except HostError as exc:
                if exc.retryable:
                    raise
                why = exc.message
        after_s = trio.current_time() - began_s
        vm = await super().boot_vm(self._pending[vm_id])
        if template is not None:
            await self._templates.reject(template, why, after_s=after_s)
        return vm

    async def _begin_clone(self, vm: QemuVm, request: CloneRequest) -> None:
        folder = VmDirectory(self._root, request.vm_id)
        await self._load(vm, request.template)
        await vm.let_run()
        await hand_off(vm.early_port, vm.control, request.handed_cpio, self._clock)
        # Not earlier, because the first disk that the guest finds is its root.
        for volume in request.volumes if not _volumes(request) else ():
            await vm.add_disk(volume)
        folder.unmark(CLONING_FILE)
        vm.connect_agent()
        await close_fdsets(vm.control)

    async def _load(self, vm: QemuVm, saved: Path) -> None:
        """Load memory that may depend on the VM's base. Raises `HostError`."""
        check_mapped(VmDirectory(self._root, vm.vm_id))
        try:
            await load_memory(vm.control, saved)
        except HostError as exc:
            raise HostError(f"QEMU could not load it: {await vm.end_failed(exc)}", hint=exc.hint) from exc

    async def _resume(self, request: BootRequest, shape: Shape, *, what: str) -> QemuVm:
        await self._check_shape(shape, request, what=what)
        return await super().boot_vm(_takeover(request, shape))

    async def sleep_vm(self, request: BootRequest, *, prepare: Callable[[], Awaitable[None]]) -> SleepingVm:
        """See `Hypervisor`."""
        if (vm := self._vms.get(request.vm_id)) is None:
            raise ConflictError(f"{request.vm_id} is not running", hint="start it with: formation vm start")
        traffic = HeldTraffic()
        try:
            saved = await vm.save(request, traffic, prepare)
        except BaseException:
            await traffic.aclose()
            raise
        return SleepingQemuVm(self, VmDirectory(self._root, request.vm_id), saved, traffic)

    async def _adopt(self, vm_id: str) -> QemuVm | SleepingVm | None:
        folder = VmDirectory(self._root, vm_id)
        if vm_id not in self._starting and folder.is_marked(CLONING_FILE):
            # The guest still waits for its configuration.
            await self._end_processes(vm_id)
        if (saved := await trio.to_thread.run_sync(read_saved, folder)) is None:
            return await super()._adopt(vm_id)
        # Any process was saving or loading this memory, and its guest has not run since.
        await self._end_processes(vm_id)
        await trio.to_thread.run_sync(folder.drop_runtime)
        return SleepingQemuVm(self, folder, saved, HeldTraffic())

    async def wake_vm(self, sleeping: SleepingVm, nic: NicLease | None, *, runs_until_s: float) -> QemuVm:
        """See `SleepingVm.wake`."""
        try:
            request = await trio.to_thread.run_sync(self._wake_request, sleeping, nic, runs_until_s)
            await self._check_shape(request.shape, request, what="it")
        except ConflictError as exc:
            raise UnusableMemoryError(exc.message) from exc
        vm = await super().boot_vm(request)
        await vm.finish_waking()
        return vm

    def _wake_request(self, sleeping: SleepingVm, nic: NicLease | None, runs_until_s: float) -> WakeRequest:
        folder, saved = VmDirectory(self._root, sleeping.vm_id), sleeping.saved
        marks = check_saved(folder, saved)
        shape = read_snapshot_shape(folder.path / SLEEP_FOLDER)
        architecture = architecture_of(shape)
        assert architecture is not None
        request = BootRequest(
            vm_id=sleeping.vm_id,
            generation=saved.generation,
            recipe=saved.recipe,
            vcpus=shape.vcpus,
            memory_mib=shape.memory_mib + shape.added_memory_mib,
            disk_gib=0,
            architecture=architecture,
            kernel_path=Path(saved.kernel_path),
            initrd_paths=(),
            config_cpio=b"",
            layer_paths=tuple(map(Path, saved.layer_paths)),
            nic=nic,
            runs_until_s=runs_until_s,
            boot_ms=saved.boot_ms,
            stop_timeout_s=saved.stop_timeout_s,
            is_app_vm=shape.is_app_vm,
        )
        has_layers = folder.layers.serials().issuperset(shape.layers or ())
        if not has_layers or not all(path.exists() for path in (request.kernel_path, *request.layer_paths)):
            raise UnusableMemoryError("the files of its image are missing")
        return WakeRequest(**_values_of(_takeover(request, shape)), sleeping=sleeping, disk_marks=marks)

    async def _begin_waking(self, vm: QemuVm, request: WakeRequest) -> None:
        folder = VmDirectory(self._root, request.vm_id)
        try:
            await self._load(vm, folder.path / SLEEP_FOLDER)
        except HostError as exc:
            raise UnusableMemoryError(exc.message) from exc
        await track_changes(vm.control, request.shape, request.disk_marks)
        if request.nic is not None:
            await buffer_traffic(vm.control, request.shape)
            request.sleeping.lost_ports = await vm.take_ports(request.nic, request.sleeping.traffic)
            await self.apply_gate(request.vm_id)
        # From here on the process has the only copy of the memory, and a cancelled start would kill it.
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(folder.retire_saved_memory)
            await vm.let_run()
            with suppress(HostError):
                await close_fdsets(vm.control)

    def _make_folder(self, folder: VmDirectory, request: BootRequest) -> None:
        if isinstance(request, WakeRequest):
            folder.make()
        else:
            super()._make_folder(folder, request)
            if isinstance(request, ResumeRequest):
                folder.layers.restore(request.shape.layers or (), request)
        folder.unmark(MAPPED_FILE)
        folder.unmark(CLONING_FILE)
        folder.unmark(RESTORE_SOCKET)
        if not isinstance(request, ResumeRequest) and folder.incomplete_disks():
            # Before the arguments, because a disk that they take from the node may be complete a moment later.
            folder.mark(RESTORE_SOCKET)
        if isinstance(request, CloneRequest):
            folder.mark(CLONING_FILE)
            link_base(request.template, folder)

    def _started_ms(self, request: BootRequest) -> int:
        return request.sleeping.started_ms if isinstance(request, WakeRequest) else super()._started_ms(request)

    async def find_mismatch(self, hypervisor: str, needs: bytes) -> str:
        """See `Hypervisor`."""
        program, can = self._runner(self.capabilities.architecture)
        versions = await trio.to_thread.run_sync(machine_versions, program, BOARDS[can.architecture])
        return await trio.to_thread.run_sync(find_mismatch, needs, can, versions)

    async def receive_vm(self, request: BootRequest) -> QemuArrival:
        """See `Hypervisor`."""
        folder, start = VmDirectory(self._root, request.vm_id), partial(self._resume, request, what="the guest")
        return QemuArrival(folder, request, self.capabilities, start=start, remove=partial(self.remove_vm, request.vm_id))

    async def _make_disks(self, folder: VmDirectory, request: BootRequest) -> tuple[Path, ...]:
        if not isinstance(request, ResumeRequest):
            if folder.is_marked(RESTORE_SOCKET):
                self._served[folder.vm_id] = ServedDisks(folder, self._need)
                self._served[folder.vm_id].listen()
            return await super()._make_disks(folder, request)
        if isinstance(request, WakeRequest):
            return ()
        if request.snapshot is not None:
            # These are now the VM's disks, even if restoring the memory fails.
            return await restore_disks([disk.name for disk in request.shape.disks], request.snapshot, folder)
        folder.mark(ARRIVING_FILE)
        folder.mark(PAUSED_FILE)
        return await trio.to_thread.run_sync(folder.make_empty_disks, {d.name: d.size_bytes for d in request.shape.disks})

    async def _begin(self, vm: QemuVm, request: BootRequest) -> None:
        if isinstance(request, CloneRequest):
            await self._begin_clone(vm, request)
        elif not isinstance(request, ResumeRequest):
            await vm.let_run()
        elif isinstance(request, WakeRequest):
            await self._begin_waking(vm, request)
        elif request.snapshot is None:
            await await_guest(vm.control, request.shape)
        else:
            try:
                await load_memory(vm.control, request.snapshot)
            except HostError as exc:
                why = await vm.end_failed(exc)
                raise HostError(f"QEMU could not load the snapshot's memory: {why}", hint=exc.hint) from exc
            await vm.leave_snapshot()

    def _arguments(self, folder: VmDirectory, request: BootRequest) -> tuple[str, ...]:
        shape = request.shape if isinstance(request, ResumeRequest) else None
        program, can = self._runner(request.architecture)
        return qemu_arguments(
            Machine(
                vm_id=request.vm_id,
                architecture=request.architecture,
                vcpus=shape.vcpus if shape else request.vcpus,
                memory_mib=shape.memory_mib if shape else request.memory_mib,
                kernel_path=str(request.kernel_path.absolute()),
                netdev=_netdev(request) + _restriction(request),
                mac=request.nic.mac if request.nic is not None else "",
                nic_queue_count=request.nic.queue_count if request.nic is not None else 1,
                mesh_mac=request.nic.mesh.mac if request.nic is not None and request.nic.mesh is not None else "",
                accelerator=can.accelerator,
                version=shape.host.version if shape else machine_versions(program, BOARDS[request.architecture])[0],
                hides_nesting=shape.host.hides_nesting if shape else True,
                gpus=request.gpus,
                shares=tuple(share.name for share in request.shares),
                memory_node=request.cpus.memory_node if request.cpus is not None else None,
                layers=tuple(str(path.absolute()) for path in request.layer_paths),
                volumes=_volumes(request),
                # A snapshot replaces the disks that its guest has.
                incomplete_disks=frozenset() if shape else folder.incomplete_disks(),
                plugged_layers=shape.layers if shape and shape.layers else {},
                extras=shape.extras if shape else initial_extras(request),
                is_taken_over=isinstance(request, ResumeRequest | CloneRequest),
                has_flaw_register=can.has_flaw_register,
                needless_mitigations=needless_mitigations(),
            )
        )

    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox | None:
        sandbox = show_prefix(super()._sandbox(folder, request), self._runner(request.architecture)[0])
        if sandbox is not None and sandbox.tap and isinstance(request, WakeRequest) and request.sleeping.traffic.tap_fd >= 0:
            sandbox.tap, sandbox.tap_fd = "", request.sleeping.traffic.tap_fd
        return sandbox

    def _make_vm(self, folder: VmDirectory, process: ProcessHandle, state: VmState, request: BootRequest | None) -> QemuVm:
        has_agent = not isinstance(request, CloneRequest)
        can = self._runner(request.architecture)[1] if request is not None else self.capabilities
        served = self._served.pop(folder.vm_id, None) or ServedDisks(folder, self._need)
        vm = QemuVm(folder, process, state, self._clock, can, disk_mib=self._quota.disk_mib, has_agent=has_agent, served=served)
        vm.agent.is_resuming = isinstance(request, WakeRequest)
        return vm

    def _drop_after_start(self, folder: VmDirectory) -> None:
        # QEMU has loaded the initrd. It contains the VM's environment, which should not stay on disk.
        (folder.path / INITRD_FILE).unlink(missing_ok=True)


def _takeover(request: BootRequest, shape: Shape) -> ResumeRequest:
    if request.nic is not None and not shape.is_on_mesh:
        # The guest was booted without a mesh interface.
        request = replace(request, nic=msgspec.structs.replace(request.nic, mesh=None))
    return ResumeRequest(**_values_of(request), shape=shape)


def _values_of(request: BootRequest) -> dict[str, Any]:
    return {each.name: getattr(request, each.name) for each in fields(request)}


def _netdev(request: BootRequest) -> str:
    if request.nic is None:
        return ""
    if not isinstance(request, WakeRequest):
        return request.nic.netdev
    # The node still holds the ports.
    return ",".join((msgspec.structs.replace(request.nic, ports=(), local_ports=()).netdev, *temporary_forwards(request.nic)))


def _restriction(request: BootRequest) -> str:
    """Without an egress filter, libslirp keeps a guest offline itself. It then drops all UDP, including replies."""
    is_needed = request.nic is not None and request.nic.is_offline and not find_jail().blocks_private_ranges
    return ",restrict=on" if is_needed else ""


def _volumes(request: BootRequest) -> dict[int, Volume]:
    """Return the volumes that the process starts with, by slot."""
    if isinstance(request, CloneRequest) and not BOARDS[request.architecture].slots.is_powered_when_empty:
        return {}
    return volumes_of(request.shape) if isinstance(request, ResumeRequest) else dict(enumerate(request.volumes, 1))

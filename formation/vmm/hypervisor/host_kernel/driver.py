"""The driver, on top of `ProcessHypervisor`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import trio

from formation.core.clock import Clock
from formation.core.errors import ConflictError, HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.linux.interfaces import TUN
from formation.core.model.guest_exec import AGENT
from formation.vmm.hypervisor.hardware import Feature, Quota, Size
from formation.vmm.hypervisor.host_kernel.disks import STORAGE_ARGUMENTS, STORAGE_PROGRAM
from formation.vmm.hypervisor.host_kernel.requirements import FUSE, HOLDER_PROGRAM, find_obstacle, find_tool
from formation.vmm.hypervisor.host_kernel.vm import HostVm, app_limits
from formation.vmm.hypervisor.interface import HOST_DRIVER, Arrival, BootRequest, Capabilities
from formation.vmm.hypervisor.process.driver import ProcessHypervisor
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.jail import make_sandbox, show_prefix
from formation.vmm.hypervisor.process.layout import INITRD_FILE
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState
from formation.vmm.sandbox import slirp
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.egress import OFFLINE
from formation.vmm.sandbox.host_machine import LIBRARIES, HostSandbox
from formation.vmm.sandbox.limits import limits_of
from formation.vmm.sandbox.preload import compile_library, find_compiler

CAPABILITIES = Capabilities(
    name=HOST_DRIVER,
    version="",
    accelerator="",
    why="the app runs on the host's kernel",
    ready_deadline_s=60.0,
    features=frozenset(Feature) - {Feature.SNAPSHOT, Feature.SLEEP, Feature.MIGRATE, Feature.PIN_CPUS, Feature.PASS_GPU},
)
_CANNOT_ARRIVE = "an app on the host cannot move while it runs"


class HostDriver(ProcessHypervisor[HostVm]):
    """Runs app VMs on the host's kernel. The node must be root.

    Args:
      prepare_runtime: calls `prepare_host_runtime`; None if the driver only adopts apps.
    """

    def __init__(self, *, root: Path, clock: Clock, quota: Quota, prepare_runtime: Callable[[], Path] | None) -> None:
        super().__init__(root=root, program=Path(AGENT), capabilities=CAPABILITIES, clock=clock, quota=quota)
        self._prepare_runtime, self._runtime_lock = prepare_runtime, trio.Lock()
        self._runtime: Path | None = None
        self._is_usable = False

    async def why_not_on_host(self) -> str:
        """See `Hypervisor`. A program that is installed later counts without a restart."""
        if self._prepare_runtime is None:
            return "it only keeps the apps that are running"
        why = "" if self._is_usable else await trio.to_thread.run_sync(find_obstacle)
        self._is_usable = not why
        return why

    async def prepare_boot(self, request: BootRequest) -> None:
        """Make the runtime's files."""
        assert self._prepare_runtime is not None
        async with self._runtime_lock:
            if self._runtime is None or not self._runtime.is_dir():
                self._runtime = await trio.to_thread.run_sync(self._prepare_runtime)

    async def boot_vm(self, request: BootRequest) -> HostVm:
        """See `Hypervisor`."""
        assert request.is_app_vm
        assert request.snapshot is None
        await self.prepare_boot(request)
        return await super().boot_vm(replace(request, initrd_paths=(), layer_paths=()))

    async def find_mismatch(self, hypervisor: str, needs: bytes) -> str:
        """See `Hypervisor`."""
        return _CANNOT_ARRIVE

    async def receive_vm(self, request: BootRequest) -> Arrival:
        """See `Hypervisor`."""
        raise ConflictError(_CANNOT_ARRIVE, hint="move it with a restart")

    def _arguments(self, folder: VmDirectory, request: BootRequest) -> tuple[str, ...]:
        return ("machine",)

    def _make_folder(self, folder: VmDirectory, request: BootRequest) -> None:
        super()._make_folder(folder, request)
        if (compiler := find_compiler()) is None:
            raise HostError("no C compiler is installed", hint="install musl-tools")
        for name, source in LIBRARIES.items():
            library = compile_library(compiler, source)
            with disk_errors(folder.path):
                (folder.path / name).write_bytes(library)

    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox:
        """The helpers get the sandbox of a hypervisor, without the app's shares and its mesh interface."""
        storage, holder, uplink = map(find_tool, (STORAGE_PROGRAM, HOLDER_PROGRAM, slirp.PROGRAM))
        helpers = make_sandbox(
            folder.path,
            Path(storage),
            readable=(Path(holder), Path(uplink)),
            devices=(FUSE, TUN),
            mbit=self._quota.line_mbit,
            reach=self._quota.reach,
            limits=limits_of(vcpus=request.vcpus, memory_mib=0),
        )
        sandbox, nic, boot = HostSandbox(), request.nic, request.on_host
        assert boot is not None
        vars(sandbox).update(vars(show_prefix(helpers, Path(storage))))
        sandbox.runtime, sandbox.shares_pids = str(self._runtime), boot.shares_pids
        sandbox.storage, sandbox.holder = [storage, *STORAGE_ARGUMENTS], [holder, "infinity"]
        sandbox.low_ports = sandbox.has_huge_pages = True
        size = Size(vcpus=request.vcpus, memory_mib=request.memory_mib)
        limits = app_limits(size, has_cpu_limit=boot.has_cpu_limit, has_memory_limit=boot.has_memory_limit)
        sandbox.app_limit = [f"{name}={value}" for name, value in limits.items()]
        if nic is not None:
            sandbox.uplink, sandbox.reach = uplink, [OFFLINE] if nic.is_offline else sandbox.reach
        return sandbox

    def _make_vm(self, folder: VmDirectory, process: ProcessHandle, state: VmState, request: BootRequest | None) -> HostVm:
        return HostVm(folder, process, state, self._clock, self.capabilities)

    def _drop_after_start(self, folder: VmDirectory) -> None:
        folder.unmark(INITRD_FILE)

    async def _begin(self, vm: HostVm, request: BootRequest) -> None:
        await vm.start(request)

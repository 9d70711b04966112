"""Boots and saves a template's guest, in a sandbox like a VM's but without disks or a network."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import trio

from formation.core.linux.architecture import Architecture
from formation.vmm.hypervisor.interface import BootRequest, Capabilities
from formation.vmm.hypervisor.process.driver import ProcessHypervisor
from formation.vmm.hypervisor.process.handle import ProcessHandle
from formation.vmm.hypervisor.process.jail import show_prefix
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState
from formation.vmm.hypervisor.qemu.arguments import Machine, qemu_arguments
from formation.vmm.hypervisor.qemu.boards import BOARDS
from formation.vmm.hypervisor.qemu.machine_types import machine_versions
from formation.vmm.hypervisor.qemu.mitigations import needless_mitigations
from formation.vmm.hypervisor.qemu.sleep import write_stream
from formation.vmm.hypervisor.qemu.templates.handoff import WAITING, expect
from formation.vmm.hypervisor.qemu.topology import initial_extras
from formation.vmm.hypervisor.qemu.vm import QemuVm
from formation.vmm.sandbox.confine import Sandbox


class TemplateMaker(ProcessHypervisor[QemuVm]):
    """Runs the guests of templates, below a root of its own, so that they never count as VMs."""

    def share_runners(self, runners: dict[Architecture, tuple[Path, Capabilities]]) -> None:
        """Use the programs that the VMs' driver finds."""
        self._runners = runners

    async def save(self, request: BootRequest, path: Path) -> None:
        """See `SaveGuest`. The guard enforces the caller's timeout if the node is killed. Raises `HostError`."""
        try:
            vm = await self.boot_vm(replace(request, runs_until_s=trio.current_effective_deadline()))
            await expect(vm.early_port, WAITING)
            await write_stream(vm.control, path)
            await vm.stop(ask_guest=False)
        finally:
            # If the node is stopping, nothing watches the process any more, so it is found by its directory.
            self._vms.pop(request.vm_id, None)
            with trio.CancelScope(shield=True):
                await self.remove_vm(request.vm_id)

    def describe(self, request: BootRequest) -> object:
        """Return all that a saved guest depends on in QEMU. Blocks, and raises `HostError` or `OSError`."""
        arguments = self._arguments(VmDirectory(self._root, request.vm_id), request)
        program, _ = self._runner(request.architecture)
        return str(program), program.stat().st_ctime_ns, arguments

    def _arguments(self, folder: VmDirectory, request: BootRequest) -> tuple[str, ...]:
        program, can = self._runner(request.architecture)
        return qemu_arguments(
            Machine(
                vm_id="template",
                architecture=request.architecture,
                vcpus=request.vcpus,
                memory_mib=request.memory_mib,
                kernel_path=str(request.kernel_path.absolute()),
                netdev="",
                mac="",
                accelerator=can.accelerator,
                version=machine_versions(program, BOARDS[request.architecture])[0],
                has_disk=False,
                extras=initial_extras(request),
                has_flaw_register=can.has_flaw_register,
                needless_mitigations=needless_mitigations(),
            )
        )

    async def _make_disks(self, folder: VmDirectory, request: BootRequest) -> tuple[Path, ...]:
        return ()

    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox | None:
        return show_prefix(super()._sandbox(folder, request), self._runner(request.architecture)[0])

    def _make_vm(self, folder: VmDirectory, process: ProcessHandle, state: VmState, request: BootRequest | None) -> QemuVm:
        assert request is not None, "a template's guest is never adopted"
        return QemuVm(folder, process, state, self._clock, self._runner(request.architecture)[1], has_agent=False)

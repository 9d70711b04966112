"""Cloud Hypervisor driver, on top of `ProcessHypervisor`. Needs KVM and version 52 or later.

The process sees none of the host's networks; slirp4netns provides its outbound connectivity. The mesh tap lives in the mesh's
namespace, so the node opens it there and passes the descriptor with an API request. Cloud Hypervisor then looks up the MTU by
the tap's name in its own namespace (net_util/src/tap.rs). If no such interface exists, older versions fail and newer ones give
the guest no MTU, so the sandbox creates a dummy one (`Sandbox.likeness`).
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from formation.core.errors import HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.interfaces import TUN
from formation.core.linux.packages import install_hint
from formation.core.linux.syscalls import CLONE_NEWUSER
from formation.net.config.plan import LINK_MTU
from formation.vmm.hypervisor.cloud_hypervisor.config import EVENTS_PIPE, mesh_config, program_arguments, vm_config
from formation.vmm.hypervisor.cloud_hypervisor.console import make_serial_port
from formation.vmm.hypervisor.cloud_hypervisor.migrate import CloudHypervisorArrival, find_mismatch
from formation.vmm.hypervisor.cloud_hypervisor.snapshot import (
    bring_memory,
    check_machine,
    drop_memory,
    memory_url,
    read_machine,
)
from formation.vmm.hypervisor.cloud_hypervisor.vm import CloudHypervisorVm, Step
from formation.vmm.hypervisor.cloud_hypervisor.wire import MESH_ID
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Arrival, BootRequest, PortLostError
from formation.vmm.hypervisor.process.disk_copy import restore_disks
from formation.vmm.hypervisor.process.driver import ProcessHypervisor
from formation.vmm.hypervisor.process.handle import ProcessHandle, Start
from formation.vmm.hypervisor.process.jail import Kind, find_jail
from formation.vmm.hypervisor.process.vm_directory import ARRIVING_FILE, VmDirectory, VmState
from formation.vmm.sandbox import slirp
from formation.vmm.sandbox.confine import Sandbox

_TRY_USER_NAMESPACE = f"import ctypes; raise SystemExit(ctypes.CDLL(None).unshare({CLONE_NEWUSER}))"


class CloudHypervisor(ProcessHypervisor[CloudHypervisorVm]):
    """Runs VMs in Cloud Hypervisor."""

    async def boot_vm(self, request: BootRequest) -> CloudHypervisorVm:
        """See `Hypervisor`."""
        if request.is_app_vm and Feature.PLUG_DISK not in self.capabilities.features:
            raise HostError(
                f"Cloud Hypervisor cannot run an app VM on {request.architecture}, where it cannot add disks to a guest",
                hint="install QEMU, then: formation node --hypervisor auto",
            )
        if request.nic is not None and request.nic.is_offline and not find_jail().blocks_private_ranges:
            raise HostError(
                f"Cloud Hypervisor cannot block the VM's connections on this host: {find_jail().why}",
                hint="formation node --hypervisor qemu",
            )
        if request.snapshot is not None:
            machine = await trio.to_thread.run_sync(read_machine, request.snapshot)
            if request.nic is not None and not machine.is_on_mesh:
                # The guest was booted without a mesh interface.
                request = replace(request, nic=msgspec.structs.replace(request.nic, mesh=None))
            check_machine(machine, request)
        try:
            return await super().boot_vm(request)
        except HostError as exc:
            _, is_lost, port = exc.message.partition(slirp.PORT_LOST_TEXT)
            if is_lost:
                raise PortLostError(
                    f"a published port was taken by another process:{port}", hint="publish another port"
                ) from exc
            raise

    async def find_mismatch(self, hypervisor: str, needs: bytes) -> str:
        """See `Hypervisor`."""
        return await trio.to_thread.run_sync(find_mismatch, needs, self.capabilities)

    async def receive_vm(self, request: BootRequest) -> Arrival:
        """See `Hypervisor`."""
        return CloudHypervisorArrival(
            VmDirectory(self._root, request.vm_id),
            request,
            self.capabilities,
            start=lambda memory: self.boot_vm(replace(request, snapshot=memory)),
            remove=partial(self.remove_vm, request.vm_id),
        )

    def _arguments(self, folder: VmDirectory, request: BootRequest) -> tuple[str, ...]:
        return program_arguments()

    def _prepare(self, folder: VmDirectory, request: BootRequest) -> tuple[Start, int]:
        make_serial_port(folder)
        return super()._prepare(folder, request)

    async def _make_disks(self, folder: VmDirectory, request: BootRequest) -> tuple[Path, ...]:
        pipe = folder.path / EVENTS_PIPE
        with host_errors(f"cannot create the event pipe for {folder.vm_id}"):
            pipe.unlink(missing_ok=True)
            os.mkfifo(pipe, 0o600)
            folder.give(EVENTS_PIPE)
        if request.snapshot is None:
            return await super()._make_disks(folder, request)
        await trio.to_thread.run_sync(partial(bring_memory, request, folder, disk_mib=self._quota.disk_mib))
        if folder.is_marked(ARRIVING_FILE):
            return ()
        # These are now the VM's disks, even if restoring the memory fails.
        return await restore_disks(read_machine(request.snapshot).disk_names(), request.snapshot, folder)

    async def _begin(self, vm: CloudHypervisorVm, request: BootRequest) -> None:
        await super()._begin(vm, request)
        await trio.to_thread.run_sync(drop_memory, VmDirectory(self._root, request.vm_id))

    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox | None:
        sandbox, nic = super()._sandbox(folder, request), request.nic
        if sandbox is None:
            return None
        if nic is not None and not nic.tap:
            sandbox.uplink = find_uplink()
            sandbox.read.append(sandbox.uplink)
            sandbox.device.append(TUN)
            sandbox.forward = [f"{p.transport}:{on}:{p.host_port}:{p.guest_port}" for on, p in nic.forwards]
        if request.cpus is not None and request.cpus.memory_node is not None:
            # Cloud Hypervisor could bind memory itself with memory zones, but `vm.resize` cannot add memory then.
            sandbox.memory_node = request.cpus.memory_node
        if nic is not None and nic.mesh is not None:
            sandbox.tap, sandbox.likeness = "", f"{nic.mesh.tap}:{LINK_MTU}"
        return sandbox

    def _make_vm(
        self, folder: VmDirectory, process: ProcessHandle, state: VmState, request: BootRequest | None
    ) -> CloudHypervisorVm:
        disk_mib = self._quota.disk_mib
        begin = _steps(folder, request, disk_mib=disk_mib) if request is not None else ()
        return CloudHypervisorVm(folder, process, state, self._clock, self.capabilities, begin=begin, disk_mib=disk_mib)


def find_uplink() -> str:
    """Return the path of slirp4netns. Raises `HostError` if it is missing or the host lacks namespaces."""
    jail = find_jail()
    if jail.kind is Kind.NONE:
        raise HostError(f"Cloud Hypervisor's networking needs namespaces: {jail.why}", hint="formation node --hypervisor qemu")
    path = shutil.which(slirp.PROGRAM) or shutil.which(slirp.PROGRAM, path=os.defpath)
    if path is None:
        raise HostError(f"Cloud Hypervisor's networking needs {slirp.PROGRAM}", hint=install_hint(slirp.PROGRAM))
    return os.path.realpath(path)


def check_uplink() -> None:
    """Raise `HostError` if the host lacks what a guest's networking needs and QEMU's does not. Blocks."""
    find_uplink()
    hint = "formation node --hypervisor qemu"
    try:
        os.close(os.open(TUN, os.O_RDWR | os.O_CLOEXEC))
        # A root node's sandbox has no user namespace otherwise.
        command = (sys.executable, "-I", "-S", "-c", _TRY_USER_NAMESPACE)
        has_failed = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode
    except OSError as exc:
        raise HostError(f"Cloud Hypervisor's networking needs {exc.filename}: {exc.strerror}", hint=hint) from exc
    if has_failed:
        raise HostError("Cloud Hypervisor's networking needs user namespaces, which this host denies", hint=hint)


def _steps(folder: VmDirectory, request: BootRequest, *, disk_mib: int) -> tuple[Step, ...]:
    """Return the API calls that create or restore the VM."""
    mesh = request.nic.mesh if request.nic is not None else None
    if request.snapshot is not None:
        value: dict[str, Any] = {"source_url": memory_url(folder), "prefault": False}
        if mesh is not None:
            value["net_fds"] = [{"id": MESH_ID, "num_fds": 1}]
        return (Step(operation="vm.restore", value=value, mesh=mesh),)
    create = Step(operation="vm.create", value=vm_config(request, disk_mib=disk_mib))
    if mesh is None:
        return (create,)
    return (create, Step(operation="vm.add-net", value=mesh_config(mesh), mesh=mesh))

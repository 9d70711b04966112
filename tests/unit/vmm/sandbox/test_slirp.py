"""A real Linux guest on the slirp4netns tap of Cloud Hypervisor. QEMU runs it, in Cloud Hypervisor's sandbox."""

from __future__ import annotations

import os
import signal
import socket
from dataclasses import replace
from pathlib import Path

import httpx
import msgspec
import pytest
import trio

from formation.core.clock import SystemClock
from formation.core.linux.syscalls import OwnedFd, pidfd_open
from formation.core.spec import PortMap
from formation.net.lease import Forward
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.vmm.hypervisor.cloud_hypervisor.driver import CloudHypervisor
from formation.vmm.hypervisor.detect import find_qemu
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.process import handle
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.driver import QemuHypervisor
from formation.vmm.sandbox import slirp
from formation.vmm.sandbox.confine import Sandbox
from formation.vmm.sandbox.slirp_control import set_forward
from tests.unit.vmm.hypervisor.cloud_hypervisor.test_driver import needs_root, nic_of
from tests.unit.vmm.machines import TCG, VM, hypervisors_in, processes_in
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_changes import ask, running
from tests.unit.vmm.sandbox.restricted_userns import compile_library

pytestmark = [*test_changes.pytestmark, needs_root]


class QemuAtTheTap(QemuHypervisor):
    def _sandbox(self, folder: VmDirectory, request: BootRequest) -> Sandbox | None:
        return CloudHypervisor(root=self._root, program=self._program, capabilities=TCG, clock=self._clock)._sandbox(
            folder, request
        )

    def _arguments(self, folder: VmDirectory, request: BootRequest) -> tuple[str, ...]:
        assert request.nic is not None
        return super()._arguments(folder, replace(request, nic=msgspec.structs.replace(request.nic, tap=slirp.TAP)))


async def check_added_port(helper: int) -> None:
    """The node can still add and remove a port, and either may be repeated."""
    with OwnedFd(pidfd_open(helper)) as pidfd:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            forward = Forward(address="127.0.0.1", port=PortMap(80, "tcp", taken.getsockname()[1]))
            assert not set_forward([pidfd], forward, True)
        assert all(set_forward([pidfd], forward, True) for _ in range(2))
        async with httpx.AsyncClient(trust_env=False, timeout=60) as client:
            assert "<html" in (await client.get(f"http://127.0.0.1:{forward.port.host_port}/")).text
        assert all(set_forward([pidfd], forward, False) for _ in range(2))
        socket.create_server((forward.address, forward.port.host_port)).close()


@pytest.mark.deep("guests")
async def test_guest_is_reachable_on_its_published_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """DHCP works too. The hypervisor has no capabilities, cannot publish more ports, and ends with slirp4netns."""
    # A root node needs no change to Ubuntu's policy.
    preload = {"LD_PRELOAD": str(compile_library(tmp_path))}
    monkeypatch.setattr(handle, "scope_environment", lambda: preload)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    hypervisor = QemuAtTheTap(root=tmp_path / "vms", program=find_qemu()[0], capabilities=TCG, clock=SystemClock())
    async with running(tmp_path) as (_, image), trio.open_nursery() as nursery:
        await nursery.start(hypervisor.run)
        request = BootRequest(
            vm_id=VM,
            generation=1,
            vcpus=1,
            memory_mib=192,
            disk_gib=1,
            kernel_path=image.kernel_path,
            initrd_paths=image.initrd_paths,
            config_cpio=vm_config_cpio(VmGuestConfig(vm_id=VM, hostname="tapped"), image.manifest),
            layer_paths=image.layer_paths,
            nic=nic_of(PortMap(80, "tcp", port)),
        )
        vm = await hypervisor.boot_vm(request)
        await vm.wait_ready()
        async with httpx.AsyncClient(trust_env=False, timeout=60) as client:
            assert "<html" in (await client.get(f"http://127.0.0.1:{port}/")).text
        assert "lease of 10.0.2.15 obtained" in await ask(vm, "udhcpc -i eth0 -n -q -s /bin/true 2>&1")
        (qemu,) = hypervisors_in(tmp_path)
        rights = [line.split()[1] for line in Path(f"/proc/{qemu}/status").read_text().splitlines() if line.startswith("Cap")]
        assert set(rights) == {"0" * 16}
        assert not list((tmp_path / "vms").rglob("uplink.sock"))
        (helper,) = (pid for pid in processes_in(tmp_path) if Path(f"/proc/{pid}/comm").read_text().strip() == slirp.PROGRAM)
        await check_added_port(helper)
        os.kill(helper, signal.SIGKILL)
        with trio.fail_after(30):
            await vm.wait_exit()
        nursery.cancel_scope.cancel()

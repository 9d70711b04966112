"""A published port of a real guest under a burst of connections."""

from __future__ import annotations

import resource
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.clock import SystemClock
from formation.core.spec import PortMap
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.vmm.hypervisor.detect import find_qemu
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.process.user_network.listen_backlog import set_backlogs
from formation.vmm.hypervisor.qemu.driver import QemuHypervisor
from tests.unit.vmm.hypervisor.cloud_hypervisor.test_driver import needs_root, nic_of
from tests.unit.vmm.hypervisor.process.test_listen_backlog import backlog_of
from tests.unit.vmm.machines import TCG, VM
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_changes import running
from tests.unit.vmm.sandbox.test_slirp import QemuAtTheTap

pytestmark = test_changes.pytestmark
CONNECTION_COUNT = 1000


@pytest.fixture
def context(tmp_path: Path) -> Path:
    directory = tmp_path / "context"
    directory.mkdir()
    source = Path(__file__).with_name("burst_server.c")
    subprocess.run(["musl-gcc", "-static", f"-DCOUNT={CONNECTION_COUNT}", "-o", directory / "server", source], check=True)
    (directory / "Formfile").write_text("NAME burst\nFROM busybox\nCOPY server /server\nEXPOSE 80\nENTRYPOINT /server\n")
    return directory


@pytest.fixture
def open_file_limit() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def limit_open_files(count: int) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


async def burst(port: int) -> list[bytes]:
    responses: list[bytes] = []

    async def request() -> None:
        with trio.socket.socket() as client:
            await client.connect(("127.0.0.1", port))
            await client.send(b"?")
            responses.append(await client.recv(2))

    limit_open_files(2 * CONNECTION_COUNT)
    with trio.move_on_after(60):
        async with trio.open_nursery() as nursery:
            for _ in range(CONNECTION_COUNT):
                nursery.start_soon(request)
    return responses


@asynccontextmanager
async def node_life(kind: type[QemuHypervisor], root: Path) -> AsyncIterator[QemuHypervisor]:
    hypervisor = kind(root=root, program=find_qemu()[0], capabilities=TCG, clock=SystemClock())
    async with trio.open_nursery() as nursery:
        await nursery.start(hypervisor.run)
        try:
            yield hypervisor
        except BaseException:
            with trio.CancelScope(shield=True):
                await hypervisor.remove_vm(VM)
            raise
        nursery.cancel_scope.cancel()


@pytest.mark.usefixtures("open_file_limit")
@pytest.mark.parametrize("kind", [QemuHypervisor, pytest.param(QemuAtTheTap, marks=needs_root)], ids=["qemu", "slirp4netns"])
@pytest.mark.deep("guests")
async def test_a_port_answers_a_thousand_connections_at_once(tmp_path: Path, context: Path, kind: type[QemuHypervisor]) -> None:
    """This holds under a low limit of open files, after adoption from a node of version 0.1.0, and after a restore."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    root, expected = tmp_path / "vms", [b"ok"] * CONNECTION_COUNT
    async with running(tmp_path, context) as (_, image):
        request = BootRequest(
            vm_id=VM,
            generation=1,
            vcpus=1,
            memory_mib=192,
            disk_gib=1,
            architecture=image.manifest.architecture,
            kernel_path=image.kernel_path,
            initrd_paths=image.initrd_paths,
            config_cpio=vm_config_cpio(VmGuestConfig(vm_id=VM, hostname="burst"), image.manifest),
            layer_paths=image.layer_paths,
            nic=nic_of(PortMap(80, "tcp", port)),
        )
        async with node_life(kind, root) as hypervisor:
            limit_open_files(512)
            booted = await hypervisor.boot_vm(request)
            await booted.wait_ready()
            await booted.snapshot(tmp_path / "snapshot")
            assert await burst(port) == expected
        set_backlogs(root / VM, 1)
        assert backlog_of(port) == 1
        async with node_life(kind, root) as hypervisor:
            assert await hypervisor.adopt_vm(VM) is not None
            assert await burst(port) == expected
            await hypervisor.remove_vm(VM)
            await (await hypervisor.boot_vm(replace(request, snapshot=tmp_path / "snapshot"))).wait_ready()
            assert await burst(port) == expected
            await hypervisor.remove_vm(VM)

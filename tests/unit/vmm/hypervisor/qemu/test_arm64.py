"""An arm64 guest, which is emulated on any other host."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import trio

from formation.core.linux.architecture import ARM64
from formation.core.spec import VOLUME_COUNT_MAX, PortMap
from formation.pack.guest import AGENT_PROGRAM, VmGuestConfig, vm_config_cpio
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Size, Volume
from formation.vmm.hypervisor.host_shutdown import shut_down_guests
from formation.vmm.hypervisor.interface import BootRequest, StopHow
from tests.unit.vmm.guest.containers import test_runtime
from tests.unit.vmm.machines import VM
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_changes import GUEST_ENV, ask, running, until
from tests.unit.vmm.real_guest.test_clones import removing, request_for, sleep_and_wake, start

pytestmark = test_changes.pytestmark
deep = pytest.mark.deep("arm64")


def with_published_port(request: BootRequest, guest_port: int) -> BootRequest:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = PortMap(guest_port, "tcp", free.getsockname()[1])
    return replace(request, nic=msgspec.structs.replace(request.nic, ports=(port,)))


async def status_line(request: BootRequest) -> bytes:
    async with await trio.open_tcp_stream("127.0.0.1", request.nic.ports[0].host_port) as stream:
        await stream.send_all(b"GET / HTTP/1.0\r\n\r\n")
        return b"".join([data async for data in stream]).partition(b"\r\n")[0]


async def test_guest_serves_gets_a_volume_and_is_restored(tmp_path: Path) -> None:
    async with running(tmp_path, architecture=ARM64) as (hypervisor, image), removing(hypervisor):
        request = with_published_port(replace(request_for(image, VM), owner=""), image.manifest.config.expose[0][0])
        vm = await start(hypervisor, request)
        assert await ask(vm, "uname -m") == "aarch64"
        assert await status_line(request) == b"HTTP/1.1 200 OK"

        await vm.add_disk(Volume(name="data", size_gib=1))
        await until(vm, f"{AGENT_PROGRAM} volumes add data /data rw && echo disk | tee /data/file", "disk")
        await ask(vm, "echo memory >/dev/shm/file")
        assert await vm.resize(Size(vcpus=2, memory_mib=256)) == Size(vcpus=1, memory_mib=256)
        await vm.snapshot(tmp_path / "monday")
        await hypervisor.remove_vm(VM)

        vm = await hypervisor.boot_vm(replace(request, snapshot=tmp_path / "monday"))
        await until(vm, "cat /data/file /dev/shm/file", "disk\nmemory")
        assert await status_line(request) == b"HTTP/1.1 200 OK"
        assert await vm.stop(ask_guest=True) is StopHow.AGENT


@deep
@pytest.mark.parametrize(("owner", "vcpus"), [("", 9), ("alice", 2)], ids=["booted", "clone"])
async def test_guest_with_all_volumes_grows_sleeps_and_panics(owner: str, vcpus: int, tmp_path: Path) -> None:
    """More than 8 vCPUs need another interrupt controller."""
    names = [f"v{index}" for index in range(VOLUME_COUNT_MAX)]
    config = VmGuestConfig(vm_id=VM, hostname="full", volumes=tuple((name, f"/mnt/{name}", False) for name in names))
    async with running(tmp_path, architecture=ARM64) as (hypervisor, image), removing(hypervisor):
        request = replace(request_for(image, VM), owner=owner, vcpus=vcpus, config_cpio=vm_config_cpio(config, image.manifest))
        request = replace(request, volumes=tuple(Volume(name=name, size_gib=1) for name in names))
        vm = await start(hypervisor, request)
        assert await ask(vm, "cat /sys/block/vda/serial; echo; grep -c ' /mnt/v' /proc/mounts") == f"root\n{len(names)}"
        await vm.resize(Size(vcpus=vcpus, memory_mib=512))
        await until(vm, "free -m | awk 'NR==2 { print ($2 > 400) }'", "1")
        await ask(vm, f"{AGENT_PROGRAM} volumes remove v3")
        await vm.remove_disk("v3")
        await vm.add_disk(Volume(name="new", size_gib=1))
        await until(vm, f"{AGENT_PROGRAM} volumes add new /new rw && echo kept | tee /new/file", "kept")
        sleeping = await hypervisor.sleep_vm(replace(request, memory_mib=512), prepare=trio.lowlevel.checkpoint)
        await vm.stop(ask_guest=False)
        vm = await sleeping.wake(request.nic, runs_until_s=float("inf"))
        await until(vm, "nproc; cat /new/file", f"{vcpus}\nkept")
        await ask(vm, "(sleep 1; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &")
        assert "kernel panicked" in await vm.wait_exit()


@deep
async def test_node_of_another_architecture_keeps_the_guest_and_presses_its_power_button(tmp_path: Path, monkeypatch) -> None:
    async with running(tmp_path, architecture=ARM64) as (_, image):
        request = request_for(image, VM)
    try:
        for is_first in (True, False):
            hypervisor = await choose_hypervisor("qemu", accelerator="auto", data_dir=tmp_path)
            async with trio.open_nursery() as nursery:
                await nursery.start(hypervisor.run)
                vm = await (start(hypervisor, request) if is_first else hypervisor.adopt_vm(VM))
                assert vm.capabilities.architecture is ARM64
                await until(vm, "ls -l /proc/*/fd 2>/dev/null | grep -c gpio-event", "1")
                await until(await sleep_and_wake(hypervisor, vm, request, tmp_path), "uname -m", "aarch64")
                nursery.cancel_scope.cancel()
        monkeypatch.setattr("formation.vmm.guest.agent.GuestAgent.shut_down_nowait", lambda _: False)
        monkeypatch.setattr("formation.vmm.hypervisor.process.vm.ACPI_STOP_DEADLINE_S", 60)
    finally:
        ends = await shut_down_guests(tmp_path)
    assert ends == {VM: StopHow.ACPI}


@deep
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name", ["changes", "clones", "clock", "capture", "migration", "shares", "mesh_addresses", "seen_from_inside"]
)
def test_other_real_guest_tests_pass_with_arm64_guests(name: str, tmp_path: Path) -> None:
    run_with_arm64_guests(Path(test_changes.__file__).with_name(f"test_{name}.py"), tmp_path)


@deep
@pytest.mark.timeout(900)
def test_containers_run_in_an_arm64_guest(tmp_path: Path) -> None:
    run_with_arm64_guests(Path(test_runtime.__file__), tmp_path)


def run_with_arm64_guests(file: Path, tmp_path: Path) -> None:
    command = (sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}/t", "-k", "not clones_work", file)
    done = subprocess.run(command, env=os.environ | {GUEST_ENV: ARM64.name}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " passed" in done.stdout

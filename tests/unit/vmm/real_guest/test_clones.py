"""Guests that start from a template are VMs of their own, and can do all that a booted one can."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.net.lease import NicLease
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.pack.pull.resolver import LocalImage
from formation.vmm.hypervisor.capture import CaptureInterruptedError
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Size, Volume
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, Hypervisor
from formation.vmm.hypervisor.process.vm_directory import CLONING_FILE
from tests.cache import CACHE
from tests.e2e.as_user import USER
from tests.unit.vmm.hypervisor.qemu.debian_qemu import debian_qemu
from tests.unit.vmm.machines import VM, channels_to
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_changes import ask, running, until, vcpus_after_resize

pytestmark = test_changes.pytestmark
OTHER = "vm-bbbbbbbbbbbbbbbb"
SECRET = b"not for any template"
PROBE = "sha256sum /dev/shm/kept; cat /data/file /proc/sys/kernel/random/boot_id"


def request_for(image: LocalImage, vm_id: str, *, has_volume: bool = False) -> BootRequest:
    mounts = (("data", "/data", False),) if has_volume else ()
    config = VmGuestConfig(vm_id=vm_id, hostname=vm_id, secrets={"key": SECRET + vm_id.encode()}, volumes=mounts)
    mac = f"52:54:00:00:00:{ord(vm_id[3]):02x}"
    return BootRequest(
        vm_id=vm_id,
        owner="alice",
        generation=1,
        vcpus=1,
        memory_mib=256,
        disk_gib=1,
        volumes=(Volume(name="data", size_gib=1),) if has_volume else (),
        architecture=image.manifest.architecture,
        kernel_path=image.kernel_path,
        initrd_paths=image.initrd_paths,
        config_cpio=vm_config_cpio(config, image.manifest),
        layer_paths=image.layer_paths,
        nic=NicLease(vm_id=vm_id, address="127.0.0.1", bind_address="127.0.0.1", ports=(), mac=mac),
    )


async def start(hypervisor: Hypervisor, request: BootRequest) -> BootedVm:
    vm = await hypervisor.boot_vm(request)
    with trio.fail_after(120):
        await vm.wait_ready()
    return vm


@asynccontextmanager
async def removing(hypervisor: Hypervisor) -> AsyncIterator[None]:
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            for vm_id in hypervisor.inventory():
                await hypervisor.remove_vm(vm_id)


def base_of(folder: Path, vm_id: str) -> Path:
    return folder / "vms" / vm_id / "base" / "memory"


def private_mib(vm: BootedVm) -> int:
    """The guest's memory that its process does not share."""
    total_kib, is_guest = 0, False
    for line in Path(f"/proc/{vm._process.identity.pid}/smaps").read_text().splitlines():
        name, value, *_ = line.split()
        is_guest = is_guest if name.endswith(":") else value == "rw-p"
        total_kib += int(value) if is_guest and name == "Anonymous:" else 0
    return total_kib // 1024


async def nothing() -> None:
    pass


async def sleep_and_wake(hypervisor: Hypervisor, vm: BootedVm, request: BootRequest, folder: Path) -> BootedVm:
    async with hypervisor.capture(request.vm_id, since="") as capture:
        assert vm.is_captured
        sleeping = await hypervisor.sleep_vm(request, prepare=nothing)
        with pytest.raises(CaptureInterruptedError):
            await trio.to_thread.run_sync(capture.disks[0].read, 0)
    assert not vm.is_captured
    await vm.stop(ask_guest=False)
    assert (folder / "vms" / request.vm_id / "sleep" / "memory").stat().st_size < 40 << 20
    vm = await sleeping.wake(request.nic, runs_until_s=float("inf"))
    await sleeping.discard()
    return vm


async def test_clones_are_distinct_and_leave_their_template_as_it_is(tmp_path: Path) -> None:
    async with running(tmp_path) as (hypervisor, image), removing(hypervisor):
        request = request_for(image, VM, has_volume=True)
        vm = await start(hypervisor, request)
        pages = base_of(tmp_path, VM).read_bytes()
        assert SECRET not in pages
        digest, pages = hashlib.sha256(pages).digest(), b""
        idle_mib = private_mib(vm)
        await ask(vm, "dd if=/dev/zero bs=1M count=100 | tr '\\0' x >/dev/shm/big")
        assert private_mib(vm) > idle_mib + 80
        await ask(vm, "rm /dev/shm/big")
        with trio.fail_after(60):
            while private_mib(vm) > idle_mib + 25:  # noqa: ASYNC110 - nothing announces it
                await trio.sleep(0.5)

        begun_s = int(time.time())
        other = await start(hypervisor, request_for(image, OTHER))
        assert base_of(tmp_path, VM).samefile(base_of(tmp_path, OTHER))
        identity = "cat /proc/sys/kernel/random/boot_id /sys/class/net/eth0/address; hostname; cat /run/secrets/key"
        ours, theirs = [(await ask(one, identity)).splitlines() for one in (vm, other)]
        assert theirs[1:] == ["52:54:00:00:00:62", OTHER, SECRET.decode() + OTHER]
        assert not {*ours} & {*theirs}
        # This file is written before the agent, which sets the clock too, has started.
        assert int(await ask(other, "stat -c %Y /etc/hostname")) >= begun_s

        await ask(vm, "head -c 100000 /dev/urandom >/dev/shm/kept; echo kept >/data/file")
        expected = await ask(vm, PROBE)
        shutil.rmtree(tmp_path / "vms" / "templates")
        vm = await sleep_and_wake(hypervisor, vm, request, tmp_path)
        assert await ask(vm, PROBE) == expected
        assert hashlib.sha256(base_of(tmp_path, VM).read_bytes()).digest() == digest
        await vm.stop(ask_guest=True)
        assert not base_of(tmp_path, VM).exists()


@pytest.mark.deep("guests")
async def test_a_clone_changes_and_moves_like_a_booted_guest(tmp_path: Path) -> None:
    target = await choose_hypervisor("qemu", accelerator="auto", data_dir=tmp_path / "target")
    async with running(tmp_path) as (hypervisor, image), trio.open_nursery() as nursery:
        await nursery.start(target.run)
        async with removing(hypervisor), removing(target):
            request = request_for(image, VM, has_volume=True)
            vm = await start(hypervisor, request)
            assert base_of(tmp_path, VM).exists()
            await vm.resize(Size(vcpus=2, memory_mib=512))
            await until(vm, "nproc; free -m | awk 'NR==2 { print ($2 > 400) }'", f"{vcpus_after_resize(vm, 2)}\n1")
            await ask(vm, "umount /data")
            await vm.remove_disk("data")
            await until(vm, "ls /sys/block", "vda\nvdb")
            await vm.add_disk(Volume(name="data", size_gib=1))
            await until(vm, "mount /dev/vdc /data && echo kept | tee /data/file", "kept")
            await ask(vm, "head -c 100000 /dev/urandom >/dev/shm/kept; sync")
            expected, request = await ask(vm, PROBE), replace(request, vcpus=2, memory_mib=512)
            async with hypervisor.capture(VM, since="") as capture:
                assert len(capture.disks) == 2
            vm = await sleep_and_wake(hypervisor, vm, request, tmp_path)
            await vm.snapshot(tmp_path / "monday")

            arrival = await target.receive_vm(request)
            await vm.send(channels_to(arrival, nursery))
            await until(await arrival.take(), PROBE, expected)
            await hypervisor.remove_vm(VM)
            await until(await hypervisor.boot_vm(replace(request, snapshot=tmp_path / "monday")), PROBE, expected)
        nursery.cancel_scope.cancel()


@pytest.mark.deep("guests")
async def test_clones_outlive_their_node_and_a_damaged_template_means_a_boot(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, image):
        pass
    for is_first in (True, False):
        hypervisor = await choose_hypervisor("qemu", accelerator="auto", data_dir=tmp_path)
        async with trio.open_nursery() as nursery:
            await nursery.start(hypervisor.run)
            if is_first:
                for vm_id in (VM, OTHER):
                    await start(hypervisor, request_for(image, vm_id))
                (tmp_path / "vms" / OTHER / CLONING_FILE).touch()
            else:
                async with removing(hypervisor):
                    await check_after_restart(hypervisor, image, tmp_path)
            nursery.cancel_scope.cancel()


async def check_after_restart(hypervisor: Hypervisor, image: LocalImage, folder: Path) -> None:
    vm = await hypervisor.adopt_vm(VM)
    await until(vm, "hostname", VM)
    await until(await sleep_and_wake(hypervisor, vm, request_for(image, VM), folder), "hostname", VM)
    assert await hypervisor.adopt_vm(OTHER) is None
    (stream,) = folder.glob("vms/templates/*/memory")
    os.truncate(stream, 1000)
    assert await ask(await start(hypervisor, request_for(image, OTHER)), "hostname") == OTHER
    assert not base_of(folder, OTHER).exists()
    assert not stream.exists()


@pytest.mark.deep("guests")
async def test_a_node_that_stops_while_it_makes_a_template_leaves_no_process(tmp_path: Path) -> None:
    async with running(tmp_path) as (hypervisor, image), trio.open_nursery() as nursery:
        nursery.start_soon(hypervisor.boot_vm, request_for(image, VM))
        while not (records := list(tmp_path.glob("vms/templates/vm-*/state.json"))):  # noqa: ASYNC110 - a file
            await trio.sleep(0.05)
        await trio.sleep(0.5)
        pid = json.loads(records[0].read_bytes())["process"]["pid"]
        nursery.cancel_scope.cancel()
    assert not Path(f"/proc/{pid}/cwd").exists()
    assert not records[0].parent.exists()


def run_the_tests(folder: Path, *prefix: str, **env: str) -> None:
    options = ("-q", "-p", "no:cacheprovider", f"--basetemp={folder}/t", "-k", "distinct or changes_and_moves")
    command = (*prefix, sys.executable, "-m", "pytest", *options, __file__)
    done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.deep("qemu")
@pytest.mark.timeout(900)
def test_clones_work_on_the_newest_qemu(tmp_path: Path) -> None:
    run_the_tests(tmp_path, PATH=f"{debian_qemu().parent}:{os.environ['PATH']}")


@pytest.mark.deep("guests")
@pytest.mark.timeout(900)
@pytest.mark.skipif(os.geteuid() != 0, reason="the other tests already run without root")
def test_clones_work_without_root() -> None:
    with tempfile.TemporaryDirectory() as home:
        shutil.copytree(CACHE / "packages", Path(home, ".cache/formation/packages"))
        subprocess.run(("chown", "-R", f"{USER}:{USER}", home), check=True)
        as_user = ("unshare", "--mount", sys.executable, "-m", "tests.e2e.as_user")
        run_the_tests(Path(home), *as_user, HOME=home, XDG_CACHE_HOME=f"{home}/.cache")

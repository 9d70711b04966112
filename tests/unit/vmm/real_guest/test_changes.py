"""Hot-plug and snapshots, as a real Linux guest sees them."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import cast

import pytest
import structlog
import trio

from formation.core.errors import UnavailableError
from formation.core.linux.architecture import NATIVE, Architecture, find_architecture
from formation.p2p.service import P2pService
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.pack.pull.resolver import LocalImage
from formation.pack.service import PackService
from formation.vmm.hypervisor.detect import PROGRAM, choose_hypervisor
from formation.vmm.hypervisor.hardware import Feature, Size, Volume
from formation.vmm.hypervisor.interface import BootedVm, BootRequest, Hypervisor
from tests.cache import CACHE
from tests.unit.pack.images import NoPeers
from tests.unit.vmm.machines import VM

HELLO = Path(__file__).parents[4] / "examples" / "hello"
GUEST_ENV = "FORMATION_TEST_ARCHITECTURE"
GUEST = find_architecture(os.environ.get(GUEST_ENV, NATIVE.name))
log = structlog.get_logger(__name__)

pytestmark = [
    pytest.mark.vm,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="QEMU is not installed: apt install qemu-system-x86"),
    pytest.mark.skipif(shutil.which("apt-get") is None, reason="the guest's kernel comes from a Debian package"),
]


async def test_guest_sees_hot_plug_and_keeps_its_memory_in_a_snapshot(tmp_path: Path) -> None:
    async with running(tmp_path) as (hypervisor, image):
        vm = await boot(hypervisor, image)
        assert await ask(vm, "nproc") == "1"
        vcpus = vcpus_after_resize(vm, 3)
        assert (await vm.resize(Size(vcpus=3, memory_mib=512))).vcpus == vcpus
        assert await ask(vm, "nproc") == str(vcpus)
        await until(vm, "free -m | awk 'NR==2 { print ($2 > 350) }'", "1")

        await vm.add_disk(Volume(name="data", size_gib=1))
        await until(vm, "cat /sys/block/vdc/serial", "data")
        await vm.grow_disk("data", 2)
        assert await ask(vm, "cat /sys/block/vdc/size") == str(2 << 21)
        assert (
            await ask(vm, "mkdir -p /mnt/data && mount /dev/vdc /mnt/data && echo kept >/mnt/data/file && cat /mnt/data/file")
            == "kept"
        )

        secret = await ask(vm, "head -c 1000000 /dev/urandom >/dev/shm/secret; sha256sum </dev/shm/secret")
        life = await ask(vm, "cat /proc/sys/kernel/random/boot_id")
        begun_s = trio.current_time()
        await vm.snapshot(tmp_path / "monday")
        log.info("measured", snapshot_s=round(trio.current_time() - begun_s, 2))
        await ask(vm, "rm /dev/shm/secret /mnt/data/file")

        await hypervisor.remove_vm(VM)
        begun_s = trio.current_time()
        vm = await boot(hypervisor, image, snapshot=tmp_path / "monday", vcpus=3, memory_mib=512)
        log.info("measured", restored_and_ready_s=round(trio.current_time() - begun_s, 2))
        assert await ask(vm, "sha256sum </dev/shm/secret") == secret
        assert await ask(vm, "cat /proc/sys/kernel/random/boot_id") == life
        assert await ask(vm, "cat /mnt/data/file; nproc") == f"kept\n{vcpus}"

        await ask(vm, "umount /mnt/data")
        await vm.remove_disk("data")
        assert await ask(vm, "ls /sys/block") == "vda\nvdb"


def vcpus_after_resize(vm: BootedVm, wanted: int) -> int:
    """The vCPUs of a guest that was booted with one."""
    return wanted if Feature.ADD_VCPUS in vm.capabilities.features else 1


@asynccontextmanager
async def running(
    folder: Path, context: Path = HELLO, *, accelerator: str = "auto", architecture: Architecture = GUEST
) -> AsyncIterator[tuple[Hypervisor, LocalImage]]:
    pack = PackService(data_dir=folder / "images", cache_dir=CACHE, p2p=cast("P2pService", NoPeers()))
    hypervisor = await choose_hypervisor("qemu", accelerator=accelerator, architecture=architecture, data_dir=folder)
    async with trio.open_nursery() as nursery:
        await nursery.start(pack.run)
        await nursery.start(hypervisor.run)
        built = await pack.build_image(context, progress=lambda _: None, architecture=architecture)
        yield hypervisor, await pack.resolve_image(built.digest, holders=(), progress=lambda _: None)
        await hypervisor.remove_vm(VM)
        assert hypervisor.inventory() == ()
        nursery.cancel_scope.cancel()


async def boot(
    hypervisor: Hypervisor, image: LocalImage, *, snapshot: Path | None = None, vcpus: int = 1, memory_mib: int = 192
) -> BootedVm:
    request = BootRequest(
        vm_id=VM,
        generation=1,
        vcpus=vcpus,
        memory_mib=memory_mib,
        disk_gib=1,
        architecture=image.manifest.architecture,
        kernel_path=image.kernel_path,
        initrd_paths=image.initrd_paths,
        config_cpio=vm_config_cpio(VmGuestConfig(vm_id=VM, hostname="changing"), image.manifest),
        layer_paths=image.layer_paths,
        nic=None,
        snapshot=snapshot,
    )
    vm = await hypervisor.boot_vm(request)
    with trio.fail_after(120):
        await vm.wait_ready()
    return vm


async def ask(vm: BootedVm, script: str) -> str:
    """Run a script in the guest and return its output and errors, in the order written."""
    _, output = await vm.agent.run(("sh", "-c", f"exec 2>&1; {script}"), timeout_s=60)
    return output.decode().strip()


async def until(vm: BootedVm, script: str, expected: str) -> None:
    """Retry a script until it prints `expected`. The guest may still be booting."""
    with trio.fail_after(90):
        while True:
            try:
                if await ask(vm, script) == expected:
                    return
            except UnavailableError:
                log.debug("not yet")
            await trio.sleep(0.1)

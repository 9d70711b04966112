"""The layers and volumes of an app VM, as a real Linux guest sees them."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.linux.architecture import AMD64, ARM64, Architecture
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX, CONTAINERS_VARIABLE
from formation.pack import guest
from formation.pack.base.agent_binary import compile_agent, find_compiler
from formation.pack.base.guest_runtime import agent_sources
from formation.pack.fs.cpio import regular_file, write_cpio
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.pack.pull.resolver import LocalImage
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Size, Volume, layer_serial_of
from formation.vmm.hypervisor.interface import BootedVm, BootRequest
from tests.cache import CACHE
from tests.unit.vmm.hypervisor.test_app_vms import make_layers, open_layers
from tests.unit.vmm.machines import VM, channels_to
from tests.unit.vmm.real_guest import test_changes
from tests.unit.vmm.real_guest.test_changes import ask, running, until
from tests.unit.vmm.real_guest.test_clones import base_of, nothing, removing, request_for, start

pytestmark = test_changes.pytestmark
both_architectures = pytest.mark.parametrize(
    "architecture",
    [pytest.param(AMD64, marks=pytest.mark.deep("guests")), pytest.param(ARM64, marks=pytest.mark.deep("arm64"))],
    ids=str,
)


@pytest.fixture
def context(tmp_path: Path) -> Path:
    (tmp_path / "context").mkdir()
    (tmp_path / "context" / "Formfile").write_text(f"FROM busybox\nNAME app\nENV {CONTAINERS_VARIABLE}=1\n")
    return tmp_path / "context"


def probe_cpio(folder: Path, architecture: Architecture) -> bytes:
    sources = agent_sources() | {"main.c": Path(__file__).with_name("layer_probe.c").read_bytes()}
    folder.mkdir()
    return write_cpio([regular_file("layer_probe", compile_agent(sources, folder, find_compiler(architecture, CACHE)), 0o755)])


def app_request(image: LocalImage, folder: Path, volumes: tuple[Volume, ...] = ()) -> BootRequest:
    (folder / "probe.cpio").write_bytes(probe_cpio(folder / "probe", image.manifest.architecture))
    mounts = tuple((volume.name, f"/mnt/{volume.name}", False) for volume in volumes)
    config = VmGuestConfig(vm_id=VM, hostname="app", volumes=mounts, is_app_vm=True)
    return replace(
        request_for(image, VM),
        is_app_vm=True,
        volumes=volumes,
        initrd_paths=(*image.initrd_paths, folder / "probe.cpio"),
        config_cpio=vm_config_cpio(config, image.manifest),
    )


async def check_layers(vm: BootedVm, paths: list[Path]) -> None:
    """Look the layers up from two processes at once, as containers do."""
    probe = f"/run/formation/layer_probe {' '.join(map(layer_serial_of, paths))}"
    expected = [f"{path.name}:{path.stat().st_size}" for path in paths]
    assert (await ask(vm, f"{probe} >/tmp/other & {probe}; wait; cat /tmp/other")).split() == expected * 2


@both_architectures
async def test_a_guest_reads_its_layers_after_any_change(tmp_path: Path, context: Path, architecture: Architecture) -> None:
    paths = make_layers(tmp_path, 40)
    target = await choose_hypervisor("qemu", accelerator="auto", architecture=architecture, data_dir=tmp_path / "target")
    async with running(tmp_path, context, architecture=architecture) as (hypervisor, image), trio.open_nursery() as nursery:
        await nursery.start(target.run)
        async with removing(hypervisor), removing(target):
            request = app_request(image, tmp_path)
            vm = await start(hypervisor, request)
            assert base_of(tmp_path, VM).exists()
            assert await ask(vm, "cat /sys/module/scsi_mod/parameters/scan") == "manual"
            # Layers return to their own addresses, and to each other's.
            for wanted in (paths, paths[:3], paths[2::-1], paths[1:4], paths[30:33]):
                await vm.keep_layers(())
                await vm.plug_layers(wanted)
                await check_layers(vm, wanted)
            assert await ask(vm, "ls /sys/block | grep -c sd") == "3"
            assert len(open_layers(vm)) == 3

            sleeping = await hypervisor.sleep_vm(request, prepare=nothing)
            await vm.stop(ask_guest=False)
            (tmp_path / "blobs").rename(tmp_path / "removed")
            vm = await sleeping.wake(request.nic, runs_until_s=math.inf)
            await sleeping.discard()
            (tmp_path / "removed").rename(tmp_path / "blobs")
            await check_layers(vm, wanted)

            await vm.snapshot(snapshot := hypervisor.snapshot_path(VM, "monday"))
            await vm.stop(ask_guest=False)
            vm = await start(hypervisor, replace(request, snapshot=snapshot))
            await check_layers(vm, wanted)

            arrival = await target.receive_vm(replace(request, boot_ms=vm.boot_ms, plugged_layers=tuple(paths)))
            await vm.send(channels_to(arrival, nursery))
            vm = await arrival.take()
            await until(vm, "echo here", "here")
            await vm.keep_layers([layer_serial_of(wanted[1])])
            await vm.plug_layers(paths[:2])
            await check_layers(vm, [*paths[:2], wanted[1]])
        nursery.cancel_scope.cancel()


@both_architectures
async def test_a_guest_has_all_of_its_volumes(tmp_path: Path, context: Path, architecture: Architecture) -> None:
    *volumes, last = (Volume(name=f"v{index}", size_gib=1) for index in range(APP_VM_VOLUME_COUNT_MAX))
    paths = make_layers(tmp_path, 1)
    async with running(tmp_path, context, architecture=architecture) as (hypervisor, image), removing(hypervisor):
        vm = await start(hypervisor, app_request(image, tmp_path, tuple(volumes)))
        await vm.add_disk(last)
        assert await ask(vm, f"{guest.AGENT_PROGRAM} volumes add {last.name} /mnt/{last.name} rw") == ""
        assert await ask(vm, "grep -c ' /mnt/v' /proc/mounts") == str(APP_VM_VOLUME_COUNT_MAX)
        await vm.resize(Size(vcpus=1, memory_mib=512))
        await until(vm, "free -m | awk 'NR==2 { print ($2 > 350) }'", "1")
        await vm.plug_layers(paths)
        await check_layers(vm, paths)

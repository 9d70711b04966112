"""CPU time until an emulated arm64 guest is ready, compared with an emulated amd64 guest."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

import trio

from bench.results import OURS
from bench.sheet import Sheet, require
from formation.core.linux.architecture import AMD64, ARM64
from formation.net.lease import NicLease
from formation.p2p.service import P2pService
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.pack.pull.resolver import LocalImage
from formation.pack.service import PackService
from formation.vmm.hypervisor.detect import choose_hypervisor
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import BootRequest, Hypervisor
from tests.cache import CACHE
from tests.unit.pack.images import NoPeers

HELLO = Path(__file__).parents[2] / "examples" / "hello"
VM = "vm-abcdefghabcdefgh"
READY_TIMEOUT_S = 120.0
SYSTEMS = {ARM64: OURS, AMD64: "amd64 guest"}
# A VM without an owner gets no template.
OWNERS = {"CPU time until ready, booted": "", "CPU time until ready, from a template": "bench"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    rounds: int
    vcpus: int


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    require(*(each.qemu_program for each in SYSTEMS), "mke2fs")
    with tempfile.TemporaryDirectory() as folder:
        trio.run(_measure, plan, sheet, Path(folder))


async def _measure(plan: Plan, sheet: Sheet, folder: Path) -> None:
    pack = PackService(data_dir=folder / "images", cache_dir=CACHE, p2p=cast("P2pService", NoPeers()))
    hypervisor = await choose_hypervisor("qemu", accelerator="tcg", data_dir=folder)
    async with trio.open_nursery() as nursery:
        await nursery.start(pack.run)
        await nursery.start(hypervisor.run)
        requests = {}
        for architecture, system in SYSTEMS.items():
            built = await pack.build_image(HELLO, progress=lambda _: None, architecture=architecture)
            requests[system] = _request(await pack.resolve_image(built.digest, holders=(), progress=lambda _: None), plan)
        for system in sheet.turns(plan.rounds, list(requests)):
            for what, owner in OWNERS.items():
                sheet.add(what, await _cpu_s(hypervisor, replace(requests[system], owner=owner)), "s", system=system)
        nursery.cancel_scope.cancel()


def _request(image: LocalImage, plan: Plan) -> BootRequest:
    config = VmGuestConfig(vm_id=VM, hostname="bench", volumes=(("data", "/data", False),))
    return BootRequest(
        vm_id=VM,
        generation=1,
        vcpus=plan.vcpus,
        memory_mib=256,
        disk_gib=1,
        volumes=(Volume(name="data", size_gib=1),),
        architecture=image.manifest.architecture,
        kernel_path=image.kernel_path,
        initrd_paths=image.initrd_paths,
        config_cpio=vm_config_cpio(config, image.manifest),
        layer_paths=image.layer_paths,
        nic=NicLease(vm_id=VM, address="127.0.0.1", bind_address="127.0.0.1", ports=(), mac="52:54:00:00:00:01"),
    )


async def _cpu_s(hypervisor: Hypervisor, request: BootRequest) -> float:
    try:
        with trio.fail_after(READY_TIMEOUT_S):
            vm = await hypervisor.boot_vm(request)
            await vm.wait_ready()
        return vm.footprint().cpu_s
    finally:
        with trio.CancelScope(shield=True):
            await hypervisor.remove_vm(VM)

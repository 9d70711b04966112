"""The driver works with the newest QEMU that Debian offers, and guests move between it and the host's."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.linux.architecture import AMD64
from formation.pack.guest import VmGuestConfig, vm_config_cpio
from formation.vmm.hypervisor.detect import PROGRAM, choose_hypervisor
from formation.vmm.hypervisor.hardware import Size, Volume
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.qemu.boards import BOARDS
from tests.unit.vmm.hypervisor.qemu.debian_qemu import debian_qemu
from tests.unit.vmm.machines import NEEDS_QEMU, VM, channels_to
from tests.unit.vmm.real_guest.test_changes import ask, running, until

ROOT = Path(__file__).parents[5]
CONTRACT = [f"tests/unit/vmm/hypervisor/test_{name}.py" for name in ("interface", "operations", "migrate", "capture")]
CONTRACT.append("tests/unit/vmm/hypervisor/qemu/test_live_restore.py")

pytestmark = [
    pytest.mark.deep("qemu"),
    pytest.mark.vm,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    NEEDS_QEMU,
    pytest.mark.skipif(shutil.which("apt-get") is None, reason="the newest QEMU comes from Debian packages"),
]


@pytest.fixture(scope="module")
def newest_path() -> str:
    """A PATH that finds the newest QEMU first."""
    return f"{debian_qemu().parent}:{os.environ['PATH']}"


def test_contract_holds_on_the_newest_qemu(newest_path: str, tmp_path: Path) -> None:
    options = ("-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path}/t", "-m", "vm", "-k", "not cloud")
    command = (sys.executable, "-m", "pytest", *options, *CONTRACT)
    done = subprocess.run(command, cwd=ROOT, env={**os.environ, "PATH": newest_path}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


async def test_linux_boots_on_the_newest_qemu_and_keeps_its_memory_across_releases(
    newest_path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It moves to the host's QEMU, and the newest restores a snapshot from there."""
    with monkeypatch.context() as patch:
        patch.setenv("PATH", newest_path)
        newest = await choose_hypervisor("qemu", accelerator="tcg", data_dir=tmp_path / "newest")
    async with running(tmp_path, accelerator="tcg") as (host, image), trio.open_nursery() as nursery:
        await nursery.start(newest.run)
        request = BootRequest(
            vm_id=VM,
            generation=1,
            vcpus=1,
            memory_mib=192,
            disk_gib=1,
            volumes=(Volume(name="data", size_gib=1),),
            kernel_path=image.kernel_path,
            initrd_paths=image.initrd_paths,
            config_cpio=vm_config_cpio(VmGuestConfig(vm_id=VM, hostname="moving"), image.manifest),
            layer_paths=image.layer_paths,
            nic=None,
        )
        try:
            vm = await newest.boot_vm(request)
            with trio.fail_after(300):
                await vm.wait_ready()
            await vm.resize(Size(vcpus=2, memory_mib=256))
            request = replace(request, vcpus=2, memory_mib=256)
            await ask(vm, "head -c 100000 /dev/urandom | tee /dev/shm/secret >/secret; sync")
            probe = "echo 3 >/proc/sys/vm/drop_caches; sha256sum /dev/shm/secret /secret; nproc"
            expected = await ask(vm, probe)
            assert expected.endswith("/secret\n2")

            arrival = await host.receive_vm(request)
            await vm.send(channels_to(arrival, nursery))
            vm = await arrival.take()
            await newest.remove_vm(VM)
            await until(vm, probe, expected)
            # The newest release rejects the virtio queues of this one, as docs/reference/install.md says.
            restoring = host if host.capabilities.version.startswith("10.0.") else newest

            await ask(vm, "date -s @1000000000")
            await vm.snapshot(tmp_path / "monday")
            await host.remove_vm(VM)
            begun_s = int(time.time())
            vm = await restoring.boot_vm(replace(request, snapshot=tmp_path / "monday"))
            await until(vm, probe, expected)
            await until(vm, f"echo $(($(date +%s) >= {begun_s}))", "1")
        finally:
            with trio.CancelScope(shield=True):
                await newest.remove_vm(VM)
                await host.remove_vm(VM)
        nursery.cancel_scope.cancel()


def test_emulated_cpu_is_the_same_in_both_releases(newest_path: str) -> None:
    """Otherwise a program that moves would lose instructions that it is using."""
    assert cpuid_of(shutil.which(PROGRAM, path=newest_path)) == cpuid_of(PROGRAM)


def cpuid_of(program: str) -> set[tuple[int, int, str, int]]:
    """Return the CPUID registers that have feature bits set."""
    read = {"execute": "qom-get", "arguments": {"path": "/machine/unattached/device[0]", "property": "feature-words"}}
    command = (program, "-nodefaults", "-display", "none", "-M", "pc-q35-7.2", "-cpu", BOARDS[AMD64].emulated_cpu, "-S")
    with subprocess.Popen((*command, "-qmp", "stdio"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu:
        try:
            qemu.stdin.write(json.dumps({"execute": "qmp_capabilities"}) + json.dumps(read) + "\n")
            qemu.stdin.flush()
            words = [json.loads(qemu.stdout.readline()) for _ in range(3)][-1]["return"]
        finally:
            qemu.kill()
    return {
        (word["cpuid-input-eax"], word.get("cpuid-input-ecx", 0), word["cpuid-register"], word["features"])
        for word in words
        if word["features"]
    }

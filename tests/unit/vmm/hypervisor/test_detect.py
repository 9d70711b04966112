from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.core.linux.architecture import AMD64, ARM64, NATIVE, Architecture
from formation.testing.host import FakeHost
from formation.vmm.hypervisor.detect import (
    CLOUD_HYPERVISOR_ENV,
    PROGRAM,
    choose_hypervisor,
    find_cloud_hypervisor,
    qemu_probe,
    unused_hypervisors,
)
from formation.vmm.hypervisor.hardware import Feature
from formation.vmm.hypervisor.interface import Capabilities
from formation.vmm.hypervisor.kvm_probe import EMULATED, KERNEL_FILE, PROBE_DEADLINE_S, PROBE_GUESTS, probe_kvm
from formation.vmm.hypervisor.pvh import PROBE_TEXT
from tests.runner.tiers import sweep
from tests.unit.vmm.hypervisor.cloud_hypervisor.fake_program import install
from tests.unit.vmm.machines import VM, Bench, until_printed

needs_qemu = pytest.mark.skipif(shutil.which(PROGRAM) is None, reason="QEMU is not installed: apt install qemu-system-x86")


@pytest.fixture
def kvm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a fake KVM device that can be opened on any machine."""
    device = tmp_path / "kvm"
    device.touch()
    monkeypatch.setattr("formation.vmm.hypervisor.kvm_probe.KVM_DEVICE", device)
    return device


async def test_node_without_qemu_still_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets a hypervisor that runs nothing and names the package. Requesting QEMU by name is an error."""
    monkeypatch.setenv("PATH", str(tmp_path))
    missing = await choose_hypervisor("auto", accelerator="auto", data_dir=tmp_path)
    assert missing.capabilities.name == ""
    assert "qemu-system-x86" in missing.capabilities.hint
    with pytest.raises(HostError, match="not installed"):
        await choose_hypervisor("qemu", accelerator="auto", data_dir=tmp_path)


async def test_hypervisor_none_runs_no_vms(tmp_path: Path) -> None:
    assert (await choose_hypervisor("none", accelerator="auto", data_dir=tmp_path)).capabilities.name == ""


async def test_slow_qemu_does_not_count_as_missing(tmp_path, monkeypatch):
    program = tmp_path / PROGRAM
    program.write_text("#!/bin/sh\nexec sleep 60\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/sbin:/usr/bin:/sbin:/bin")
    monkeypatch.setattr("formation.vmm.hypervisor.detect.VERSION_DEADLINE_S", 0.1)
    with pytest.raises(HostError, match="timed out"):
        await choose_hypervisor("auto", accelerator="tcg", data_dir=tmp_path / "data")


async def test_broken_qemu_counts_as_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / PROGRAM
    program.write_text("#!/bin/sh\necho hello\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/sbin:/usr/bin:/sbin:/bin")
    found = await choose_hypervisor("auto", accelerator="tcg", data_dir=tmp_path / "data")
    assert found.capabilities.name == ""
    assert "version" in found.capabilities.why


@pytest.mark.vm
@pytest.mark.slow
@needs_qemu
async def test_accelerator_probe_gives_a_reason(tmp_path: Path) -> None:
    first = await choose_hypervisor("auto", accelerator="auto", data_dir=tmp_path)
    assert first.capabilities.name in ("qemu/kvm", "qemu/tcg")
    assert first.capabilities.why
    again = await choose_hypervisor("auto", accelerator="auto", data_dir=tmp_path)
    assert again.capabilities == first.capabilities
    if first.capabilities.accelerator != "kvm":
        with pytest.raises(HostError):
            await choose_hypervisor("qemu", accelerator="kvm", data_dir=tmp_path)


def script(path: Path, text: str) -> Path:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


SUCCEEDS = f"printf '{PROBE_TEXT.decode()}'"


@pytest.fixture
def only_x86_qemu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script(tmp_path / AMD64.qemu_program, "echo QEMU emulator version 7.2.0")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/sbin:/sbin")


@pytest.mark.usefixtures("only_x86_qemu")
async def test_other_architecture_is_emulated_by_its_own_program(kvm: Path, tmp_path: Path, monkeypatch) -> None:
    choose = partial(choose_hypervisor, "auto", data_dir=tmp_path, architecture=ARM64)
    can = (await choose(accelerator="auto")).capabilities
    assert (can.name, can.why) == ("", "QEMU is not installed for arm64 guests")
    assert "qemu-system-arm" in can.hint
    script(tmp_path / ARM64.qemu_program, f"echo QEMU emulator version 7.2.0; {SUCCEEDS}")
    monkeypatch.setenv(CLOUD_HYPERVISOR_ENV, str(install(tmp_path)))
    monkeypatch.setattr("formation.vmm.hypervisor.cloud_hypervisor.driver.check_uplink", lambda: None)
    can = (await choose(accelerator="auto")).capabilities
    assert (can.name, can.architecture, can.other) == ("qemu/tcg", ARM64, "")
    assert Feature.ADD_VCPUS not in can.features
    assert "arm64 guests are emulated" in (await choose(accelerator="kvm")).capabilities.why


@pytest.mark.usefixtures("only_x86_qemu")
async def test_image_of_another_architecture_names_the_missing_package(tmp_path: Path) -> None:
    hypervisor = await choose_hypervisor("qemu", accelerator="tcg", data_dir=tmp_path)
    with pytest.raises(HostError, match="not installed for arm64") as caught:
        await hypervisor.boot_vm(replace(Bench("qemu", tmp_path, FakeHost()).request(), architecture=ARM64))
    assert "qemu-system-arm" in caught.value.hint
    assert hypervisor.inventory() == ()


@pytest.mark.vm
@needs_qemu
@pytest.mark.parametrize("kind", sweep(["qemu", "auto"], "arm64"))
async def test_arm_node_with_only_the_x86_program_offers_nothing_but_keeps_its_vms(
    kind: str, tmp_path: Path, monkeypatch
) -> None:
    """That is how version 0.2.0 was installed on such a host."""
    monkeypatch.setattr(type(ARM64), "qemu_program", "not-installed")
    monkeypatch.setattr("formation.vmm.hypervisor.detect.install_hint", str)
    (tmp_path / "vms" / VM).mkdir(parents=True)
    hypervisor = await choose_hypervisor(kind, accelerator="tcg", data_dir=tmp_path, architecture=ARM64)
    assert (hypervisor.capabilities.name, hypervisor.capabilities.why) == ("", "QEMU is not installed for arm64 guests")
    async with trio.open_nursery() as nursery:
        await nursery.start(hypervisor.run)
        try:
            vm = await hypervisor.boot_vm(Bench("qemu", tmp_path, FakeHost()).request())
            await until_printed(hypervisor, vm)
            assert (vm.capabilities.name, vm.capabilities.architecture) == ("qemu/tcg", AMD64)
        finally:
            await hypervisor.remove_vm(VM)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("failure", "why"), [("echo cannot >&2", ": cannot"), ("exec sleep 600", "within 0 s")])
async def test_temporary_probe_failure_is_not_cached(
    failure: str, why: str, kvm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = partial(probe_kvm, [script(tmp_path / "fake", failure)], version="1.0", cache_path=tmp_path / "cache")
    with monkeypatch.context() as patch:
        if "sleep" in failure:
            patch.setattr("formation.vmm.hypervisor.kvm_probe.PROBE_DEADLINE_S", 0.2)
        found = await probe()
    assert not found.works
    assert found.why.endswith(why)
    script(tmp_path / "fake", SUCCEEDS)
    assert (await probe()).works


async def test_probe_success_is_cached_for_one_version_and_command(kvm: Path, tmp_path: Path) -> None:
    program, probe = script(tmp_path / "fake", SUCCEEDS), partial(probe_kvm, cache_path=tmp_path / "cache")
    assert (await probe([program], version="1.0")).works
    script(program, "exit 1")
    assert (await probe([program], version="1.0")).works
    assert not (await probe([program], version="1.1")).works
    assert not (await probe([program, "--landlock"], version="1.0")).works
    kvm.unlink()
    assert f"no {kvm}" in (await probe([program], version="1.0")).why


async def test_emulating_kernel_is_recognised_and_cached(kvm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.vmm.hypervisor.kvm_probe._EMULATED_SYSTEM_S_MIN", 0.1)
    program = script(tmp_path / "fake", "exec dd if=/dev/urandom of=/dev/null bs=1M")
    probe = partial(probe_kvm, [program], version="1.0", cache_path=tmp_path / "cache")
    assert (await probe()).why == EMULATED
    script(program, SUCCEEDS)
    assert (await probe()).why == EMULATED


@pytest.mark.slow
async def test_auto_prefers_cloud_hypervisor_if_its_probe_succeeds(
    kvm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(CLOUD_HYPERVISOR_ENV, str(install(tmp_path)))
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/sbin:/sbin")

    async def choose(kind: str, accelerator: str = "auto") -> Capabilities:
        return (await choose_hypervisor(kind, accelerator=accelerator, data_dir=tmp_path)).capabilities

    alone = await choose("auto")
    assert (alone.name, alone.version, alone.other) == ("cloud-hypervisor/kvm", "53.0", "")
    assert await unused_hypervisors(alone) == {"QEMU": "QEMU is not installed for amd64 guests"}
    script(tmp_path / PROGRAM, f"echo QEMU emulator version 7.2.0; {SUCCEEDS}")
    both = await choose("auto")
    assert (both.name, both.other) == ("cloud-hypervisor/kvm", "qemu/kvm")
    assert (await choose("cloud-hypervisor")).other == ""
    assert "53.0 is installed; --hypervisor cloud" in (await unused_hypervisors(await choose("qemu")))["Cloud Hypervisor"]
    assert (await choose("auto", "tcg")).name == "qemu/tcg"
    with pytest.raises(HostError, match="cannot emulate"):
        await choose("cloud-hypervisor", "tcg")
    for name, value, why in (("TUN", "/nonexistent", "needs /nonexistent"), ("_TRY_USER_NAMESPACE", "1/0", "user namespaces")):
        with monkeypatch.context() as patch:
            patch.setattr(f"formation.vmm.hypervisor.cloud_hypervisor.driver.{name}", value)
            limited = await choose("auto")
        assert (limited.name, why in limited.unusable["cloud-hypervisor"]) == ("qemu/kvm", True)
    broken = script(tmp_path / "broken", "echo cloud-hypervisor v53.0; echo Error: Landlock")
    monkeypatch.setenv(CLOUD_HYPERVISOR_ENV, str(broken))
    fallback = await choose("auto")
    assert (fallback.name, fallback.other) == ("qemu/kvm", "")
    assert "Error: Landlock" in (await unused_hypervisors(fallback))["Cloud Hypervisor"]


async def test_missing_old_or_kvm_less_cloud_hypervisor_is_an_error(
    kvm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/usr/sbin:/sbin")
    monkeypatch.delenv(CLOUD_HYPERVISOR_ENV, raising=False)
    with pytest.raises(HostError, match="is not installed"):
        await choose_hypervisor("cloud-hypervisor", accelerator="auto", data_dir=tmp_path)
    monkeypatch.setenv(CLOUD_HYPERVISOR_ENV, str(install(tmp_path, version="51.1")))
    with pytest.raises(HostError, match=r"51\.1 is too old") as caught:
        await choose_hypervisor("cloud-hypervisor", accelerator="auto", data_dir=tmp_path)
    assert "version 52 or later" in caught.value.hint
    kvm.unlink()
    monkeypatch.setenv(CLOUD_HYPERVISOR_ENV, str(install(tmp_path)))
    with pytest.raises(HostError, match="needs KVM"):
        await choose_hypervisor("cloud-hypervisor", accelerator="auto", data_dir=tmp_path)


@pytest.mark.vm
@needs_qemu
@pytest.mark.parametrize("architecture", [AMD64, pytest.param(ARM64, marks=pytest.mark.slow)], ids=str)
def test_probe_guest_prints_and_exits_under_emulation(architecture: Architecture, tmp_path: Path) -> None:
    (tmp_path / KERNEL_FILE).write_bytes(PROBE_GUESTS[architecture])
    argv = qemu_probe(Path(architecture.qemu_program), architecture, "tcg")
    done = subprocess.run(
        argv, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_DEADLINE_S, check=True
    )
    assert done.stdout == PROBE_TEXT


def test_cloud_hypervisor_is_found_under_the_name_of_its_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv(CLOUD_HYPERVISOR_ENV, raising=False)
    for name in ("cloud-hypervisor-static", "cloud-hypervisor-static-aarch64"):
        (tmp_path / name).write_text("#!/bin/sh\necho cloud-hypervisor v53.0\n")
        (tmp_path / name).chmod(0o755)
    assert find_cloud_hypervisor()[1] == "53.0"


@pytest.mark.skipif(NATIVE is not AMD64, reason="only x86 has the register")
@pytest.mark.parametrize(("works_with", "has_register"), [("*", True), ("*-arch-capabilities*", False)])
async def test_the_register_of_flaws_is_hidden_only_where_kvm_rejects_it(works_with, has_register, kvm, tmp_path, monkeypatch):
    cases = f'--version) echo QEMU emulator version 7.2.0;; {works_with}) {SUCCEEDS};; *) echo "failed to set MSR 0x10a";;'
    script(tmp_path / AMD64.qemu_program, f'case "$*" in {cases} esac')
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/sbin:/sbin")
    can = (await choose_hypervisor("qemu", accelerator="auto", data_dir=tmp_path / "data")).capabilities
    assert (can.name, can.has_flaw_register) == ("qemu/kvm", has_register)

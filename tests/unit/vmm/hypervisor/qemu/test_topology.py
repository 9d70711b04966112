"""Which hosts can take over a guest that ran under KVM."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from formation.core.errors import ConflictError
from formation.core.linux.architecture import ARM64
from formation.testing.host import FakeHost
from formation.vmm.hypervisor.qemu.driver import _takeover
from formation.vmm.hypervisor.qemu.topology import Shape, check_shape, find_mismatch, parse_shape, read_needs, read_shape
from tests.unit.vmm.machines import TCG, Bench

KVM = replace(TCG, accelerator="kvm")


class Qemu:
    """Responds as a QEMU process of this release with a bare VM."""

    has_guest = True

    def __init__(self, release: tuple[int, int], version: str, *, has_vmx: bool = True) -> None:
        self.release, self.has_vmx = release, has_vmx
        self.responses = {
            "qom-get": f"pc-q35-{version}-machine",
            "query-cpus-fast": [{"cpu-index": 0}],
            "query-memory-size-summary": {"base-memory": 1 << 20, "plugged-memory": 0},
        }

    async def execute(self, name: str, arguments: Any = None) -> Any:
        if name == "qom-get" and arguments["property"] in ("vmx", "svm"):
            return self.has_vmx and arguments["property"] == "vmx"
        return self.responses.get(name, [])


def check(shape: Shape, installed: str, folder: Path) -> None:
    request = Bench("qemu", folder, FakeHost()).request()
    check_shape(shape, request, replace(KVM, version=installed), versions=("7.2", "8.2"), what="the guest")


@pytest.mark.parametrize("version", ["7.2", "8.2"])
async def test_guest_moves_to_a_newer_release_but_not_to_an_older_one(version: str, tmp_path: Path) -> None:
    """The older release would take away CPU features that the guest may be using."""
    shape = await read_shape(Qemu((8, 2), version), KVM)
    check(shape, "8.2.2", tmp_path)
    check(shape, "11.1.4", tmp_path)
    with pytest.raises(ConflictError, match=r"CPU features of QEMU 8\.2 or later, but this node has QEMU 7\.2\.22"):
        check(shape, "7.2.22", tmp_path)


async def test_guest_needs_the_same_cpu(tmp_path: Path) -> None:
    shape = await read_shape(Qemu((7, 2), "7.2"), KVM)
    shape = msgspec.structs.replace(shape, host=msgspec.structs.replace(shape.host, processor="before the update"))
    with pytest.raises(ConflictError, match="another CPU, microcode or kernel"):
        check(shape, "7.2.22", tmp_path)


@pytest.mark.parametrize(("can", "release"), [(KVM, (7, 2)), (TCG, (7, 2)), (TCG, (11, 1))])
async def test_shape_has_only_fields_that_version_0_1_accepts(can: Any, release: tuple[int, int]) -> None:
    """It describes the running process, although a newer QEMU is installed by now."""
    shape = await read_shape(Qemu(release, "7.2"), replace(can, version="11.1.4"))
    host = msgspec.to_builtins(shape.host)
    assert (set(host), host["version"]) == ({"layout", "version", "accelerator", "processor"}, "7.2")


@pytest.mark.parametrize("has_vmx", [False, True])
async def test_guest_keeps_its_nesting_flags_when_it_is_taken_over(has_vmx: bool, tmp_path: Path) -> None:
    """Version 0.1.0 passed them on, and KVM rejects the state of such a guest on a CPU without them."""
    bench = Bench("qemu", tmp_path, FakeHost(), capabilities=KVM)
    shape = await read_shape(Qemu((7, 2), "7.2", has_vmx=has_vmx), KVM)
    arguments = bench.make()._arguments(None, _takeover(bench.request(), shape))
    assert ("-vmx" not in arguments[arguments.index("-cpu") + 1]) is has_vmx


PI_5 = "BogoMIPS\t: 108.00\nFeatures\t: fp asimd aes\nCPU implementer\t: 0x41\nCPU part\t: 0xd0b\n"


@pytest.mark.parametrize(
    ("file", "old", "new", "why"),
    [
        ("cpuinfo", "0xd0b", "0xd08", "another CPU"),
        ("cpuinfo", " aes", "", "another CPU"),
        ("cpuinfo", "108.00", "50.00", "another CPU"),
        ("interrupts", "GICv2", "GICv3", r"controller that it ran on \(GICv2\), but this node has another \(GICv3\)"),
    ],
)
async def test_arm64_guest_needs_the_same_cpu_timer_and_gic(file, old, new, why, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("formation.vmm.host.processor.PROC", tmp_path)
    (tmp_path / "cpuinfo").write_text(PI_5 * 4)
    (tmp_path / "interrupts").write_text(" 13:   8261   5730   GICv2  26 Level   arch_timer\n")
    qemu, can = Qemu((7, 2), "7.2"), replace(KVM, architecture=ARM64)
    qemu.responses["qom-get"] = "virt-7.2-machine"
    shape, request = await read_shape(qemu, can), Bench("qemu", tmp_path, FakeHost()).request()
    with pytest.raises(ConflictError, match="is of an arm64 machine, but the VM's image is for amd64"):
        check_shape(shape, request, KVM, versions=("7.2",), what="it")
    check_here = partial(check_shape, shape, replace(request, architecture=ARM64), can, versions=("7.2",), what="it")
    check_here()
    (tmp_path / file).write_text((tmp_path / file).read_text().replace(old, new))
    with pytest.raises(ConflictError, match=why):
        check_here()


@pytest.mark.parametrize(("architecture", "slot"), [("riscv64", 1), ("arm64", 9)])
def test_shape_must_fit_a_known_machine(architecture: str, slot: int) -> None:
    def parse(architecture: str, slot: int) -> Shape:
        host = {"layout": 2, "version": "7.2", "accelerator": "tcg", "processor": "", "architecture": architecture}
        disks = [{"name": "root", "size_bytes": 1}, {"name": "data", "size_bytes": 1, "slot": slot}]
        shape = {"host": host, "vcpus": 1, "memory_mib": 128, "added_memory_mib": 0, "extras": [], "disks": disks}
        return parse_shape(msgspec.json.encode(shape), what="it")

    assert parse("arm64", 8).host.architecture == "arm64"
    with pytest.raises(ConflictError, match="unsupported machine"):
        parse(architecture, slot)


SKYLAKE = "vendor_id\t: GenuineIntel\ncpu family\t: 6\nmodel\t\t: 94\nstepping\t: 3\nflags\t\t: fpu avx2\n"


@pytest.mark.parametrize(
    ("there", "fits"),
    [
        (SKYLAKE, True),
        (SKYLAKE.replace("avx2", "avx2 flush_l1d"), True),
        (SKYLAKE.replace("avx2", "avx2 pti").replace(": 3", ": 2"), False),
        (SKYLAKE.replace(" avx2", ""), False),
        (SKYLAKE.replace("94", "158"), False),
    ],
    ids=["same", "one more flag", "other stepping", "one flag less", "other model"],
)
async def test_running_guest_fits_its_cpu_model_with_more_flags(there: str, fits: bool, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("formation.vmm.host.processor.PROC", tmp_path)
    (tmp_path / "cpuinfo").write_text(SKYLAKE)
    qemu, can = Qemu((7, 2), "7.2"), replace(KVM, version="7.2.22")
    shape, needs = await read_shape(qemu, can), await read_needs(qemu, can)
    (tmp_path / "cpuinfo").write_text(there)
    mismatch = find_mismatch(needs, can, ("7.2",))
    if fits:
        assert not mismatch
        request = replace(Bench("qemu", tmp_path, FakeHost()).request(), is_processor_checked=True)
        check_shape(shape, request, can, versions=("7.2",), what="it")
    else:
        assert "another CPU" in mismatch


async def test_other_mismatches_are_found_before_a_transfer() -> None:
    needs = await read_needs(Qemu((8, 2), "7.2"), KVM)
    assert "QEMU 8.2 or later" in find_mismatch(needs, replace(KVM, version="7.2.22"), ("7.2",))
    assert "QEMU with kvm" in find_mismatch(needs, TCG, ("7.2",))
    assert "machine type" in find_mismatch(needs, KVM, ("12.0",))
    for invalid in (b"", needs[:-1], needs.replace(b"kvm", b"\xff"), b'{"x":' + b"[" * 16_000):
        assert "invalid" in find_mismatch(invalid, KVM, ("7.2",))


SERIAL, OTHER_SERIAL = "l." + "a" * 18, "l." + "b" * 18


@pytest.mark.parametrize(
    "change",
    [
        {"layers": {"../../disk.raw": 1}},
        {"layers": {SERIAL + "\n": 1}},
        {"layers": {SERIAL: 0}},
        {"layers": {SERIAL: 249}},
        {"layers": {SERIAL: 1, OTHER_SERIAL: 1}},
        {"extras": []},
    ],
)
async def test_plugged_layers_are_validated(change: dict[str, Any]) -> None:
    plain = msgspec.to_builtins(await read_shape(Qemu((7, 2), "7.2"), TCG))
    assert "layers" not in plain, "released versions reject the field"
    valid = plain | {"disks": [{"name": "root", "size_bytes": 1}], "extras": ["layers"], "layers": {SERIAL: 1}}
    assert parse_shape(msgspec.json.encode(valid), what="it").is_app_vm
    with pytest.raises(ConflictError):
        parse_shape(msgspec.json.encode(valid | change), what="it")

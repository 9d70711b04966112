from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from formation.core.errors import HostError, UsageError
from formation.vmm.host.gpu import choose_gpus, count_models, find_gpus, model_of, parse_gpu_selectors, read_names
from formation.vmm.host.pci import PciBus, load_vfio, product_names
from tests.unit.vmm.host.fake_sysfs import FakeKernel, two_cards

NAMES = {"10de:2b85": "GB202 [GeForce RTX 5090]", "10de:20b0": "GA100 [A100 SXM4 40GB]"}


def found(kernel: FakeKernel, *named: str) -> dict[str, tuple[str, str]]:
    """Return (model, reason why it is not offered) by address."""
    gpus = find_gpus(PciBus(kernel.root).devices(), named=parse_gpu_selectors(named, what="node.gpus"), names=NAMES)
    return {gpu.address: (gpu.model, gpu.why_not) for gpu in gpus}


def test_gpus_that_the_host_uses_are_not_offered_by_default(tmp_path: Path) -> None:
    assert found(two_cards(tmp_path)) == {
        "0000:00:02.0": ("1A03-2000", "the host uses it (ast): list it in node.gpus to offer it to VMs"),
        "0000:01:00.0": ("RTX5090", "the host uses it (nvidia): list it in node.gpus to offer it to VMs"),
        "0000:02:00.0": ("RTX5090", "the host uses it (nvidia): list it in node.gpus to offer it to VMs"),
        "0000:03:00.0": ("A100", ""),
    }


def test_only_the_listed_gpus_are_offered(tmp_path: Path) -> None:
    """The operator lists them by address or PCI id, optionally with another model name."""
    kernel = two_cards(tmp_path)
    by_kind = found(kernel, "10de:2b85=gaming")
    assert by_kind["0000:01:00.0"] == by_kind["0000:02:00.0"] == ("GAMING", "")
    assert by_kind["0000:03:00.0"] == ("A100", "not listed in node.gpus")
    by_address = found(kernel, "02:00.0")
    assert [address for address, (_, why_not) in by_address.items() if not why_not] == ["0000:02:00.0"]
    assert all(why_not for _, why_not in found(kernel, "none").values())


@pytest.mark.parametrize("text", ["", "RTX5090", "10de", "1:0.0", "01:00.8", "10de:2b85=", "10de:2b85=a b", "01:00.0\n"])
def test_invalid_gpu_selector_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match=r"node\.gpus: .* is not a valid GPU") as caught:
        parse_gpu_selectors([text], what="node.gpus")
    assert "10de:2b85=RTX5090" in caught.value.hint


def test_iommu_group_is_passed_through_as_a_whole(tmp_path: Path) -> None:
    """A disk controller that the host uses blocks the GPU in its group, unless it is listed too."""
    kernel = FakeKernel(tmp_path)
    kernel.add("0000:01:00.0", "10de:2b85", "030000", group=1)
    kernel.add("0000:04:00.0", "8086:7ae2", "010601", group=1, driver="ahci")
    assert found(kernel)["0000:01:00.0"][1] == "its IOMMU group also contains 0000:04:00.0, which the host uses (ahci)"
    assert found(kernel, "01:00.0", "04:00.0")["0000:01:00.0"][1] == ""


def test_only_one_gpu_per_iommu_group_is_offered(tmp_path: Path) -> None:
    kernel = FakeKernel(tmp_path)
    for address in ("0000:01:00.0", "0000:02:00.0"):
        kernel.add(address, "10de:2b85", "030000", group=1)
    assert found(kernel) == {
        "0000:01:00.0": ("RTX5090", ""),
        "0000:02:00.0": ("RTX5090", "it shares an IOMMU group with 0000:01:00.0, and is passed through with that GPU"),
    }


def test_gpu_that_cannot_be_isolated_is_not_offered(tmp_path: Path) -> None:
    kernel = FakeKernel(tmp_path)
    kernel.add("0000:01:00.0", "10de:2b85", "030000", group=None)
    kernel.add("0000:02:00.0", "10de:2b85", "030000", group=2, has_reset=False)
    kernel.add("0000:03:00.0", "10de:2b85", "030000", group=3, is_boot_screen=True)
    no_group, no_reset, screen = (why_not for _, why_not in found(kernel).values())
    assert no_group.startswith("it has no IOMMU group")
    assert no_reset.startswith("it cannot be reset")
    assert screen.startswith("it drives the host's screen")


@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("GB202 [GeForce RTX 5090]", "RTX5090"),
        ("GA100 [A100 PCIe 40GB]", "A100"),
        ("GH100 [H100 SXM5 80GB]", "H100"),
        ("TU104GL [Tesla T4]", "T4"),
        ("GA102 [GeForce RTX 3090 Ti]", "RTX3090TI"),
        ("AD102GL [RTX 6000 Ada Generation]", "RTX6000ADA"),
        ("Navi 31 [Radeon RX 7900 XT/7900 XTX/7900 GRE/7900M]", "RX7900XT"),
        ("Aldebaran/MI200 [Instinct MI250X/MI250]", "MI250X"),
        ("DG2 [Arc A770]", "A770"),
        ("ASPEED Graphics Family", "ASPEEDFAMILY"),
        ("Graphics", "GRAPHICS"),
        ("[é]", ""),
        ("", ""),
    ],
)
def test_model_name_omits_chip_brand_and_variant(name: str, model: str) -> None:
    assert model_of(name) == model


def test_names_are_read_from_pci_ids(tmp_path: Path) -> None:
    """Subsystem lines are ignored. A host without the database has no names."""
    path = tmp_path / "pci.ids"
    path.write_text(
        "# comment\n\n1002  AMD\n\t2b85  Wrong [X]\n10de  NVIDIA Corporation\n\t2b85  GB202 [GeForce RTX 5090]\n"
        "\t\t2b85 10de  Subsystem\n\t2b86  Next\nC 03  Display controller\n"
    )
    assert product_names({"10de:2b85", "10de:ffff"}, [tmp_path / "none", path]) == {"10de:2b85": "GB202 [GeForce RTX 5090]"}
    assert product_names({"10de:2b85"}, [tmp_path / "none"]) == {}
    assert read_names(path.read_text().splitlines(keepends=True), ()) == {}


def test_nearest_free_gpus_are_chosen(tmp_path: Path) -> None:
    """The NUMA node of the VM's CPUs comes first. A GPU is not free if one of its companion functions is taken."""
    named = parse_gpu_selectors(["10de:2b85"], what="x")
    gpus = find_gpus(PciBus(two_cards(tmp_path).root).devices(), named=named, names=NAMES)
    assert count_models(gpus) == {"RTX5090": 2}

    def chosen(count: int, taken: tuple[str, ...] = (), near: int | None = None) -> tuple[str, ...] | None:
        picked = choose_gpus(gpus, {"RTX5090": count}, taken=taken, near=near)
        return None if picked is None else tuple(gpu.address for gpu in picked)

    assert chosen(1) == ("0000:01:00.0",)
    assert chosen(1, near=1) == ("0000:02:00.0",)
    assert chosen(2, taken=("0000:02:00.1",)) is None
    assert chosen(3) is None


def test_binding_to_vfio_and_back_is_idempotent(tmp_path: Path) -> None:
    kernel = two_cards(tmp_path)
    bus, address, before = PciBus(kernel.root, write=kernel.write), "0000:01:00.0", kernel.picture()
    for _ in range(2):
        bus.give_to_vms(address)
        assert kernel.picture()[address] == ("vfio-pci", "vfio-pci")
    assert kernel.written.count((f"devices/{address}/reset", "1")) == 2
    for _ in range(2):
        bus.give_back(address, driver="nvidia", override="")
        assert kernel.picture() == before


def test_module_and_bind_failures_are_reported(tmp_path: Path) -> None:
    kernel = two_cards(tmp_path)

    def load() -> None:
        raise HostError("cannot load vfio-pci: no such module")

    for name in ("bind", "unbind"):
        (kernel.bus / "drivers" / "vfio-pci" / name).unlink()
    (kernel.bus / "drivers" / "vfio-pci").rmdir()
    bus = PciBus(kernel.root, write=kernel.write, load=load)
    with pytest.raises(HostError, match="cannot load vfio-pci"):
        bus.give_to_vms("0000:01:00.0")
    with pytest.raises(HostError, match=r"cannot bind 0000:01:00\.0 to ast: No such device"):
        bus.give_back("0000:01:00.0", driver="ast", override="x")
    assert PciBus(tmp_path / "none").devices() == ()


def test_a_node_that_may_not_load_vfio_says_how_to_load_it(monkeypatch: pytest.MonkeyPatch) -> None:
    denied = subprocess.CompletedProcess((), 1, stderr=b"modprobe: ERROR: could not insert 'vfio_pci': Operation not permitted")
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: denied)
    with pytest.raises(HostError, match=r"not permitted; on the host, run modprobe vfio-pci, .*modules-load\.d"):
        load_vfio()

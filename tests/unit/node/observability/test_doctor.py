"""Each doctor check can fail, suggests a fix, and changes nothing."""

from __future__ import annotations

import os
import platform
import shutil
import sys
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from formation.core.config import load_settings
from formation.core.crypto.keys import KeyPair, write_key_file
from formation.core.linux import architecture, host_clock
from formation.net.nat.nat_type import Nat
from formation.node.features.mesh.feature import udp_finding
from formation.node.observability import doctor
from formation.node.observability.doctor import CHECKS, Finding, Host, Mark, examine_host
from formation.node.settings import node_settings
from formation.vmm.devices import passthrough
from formation.vmm.host.gpu import parse_gpu_selectors
from formation.vmm.host.pci import PciBus
from formation.vmm.hypervisor.hardware import Feature, Share
from formation.vmm.hypervisor.interface import Capabilities
from formation.vmm.hypervisor.process.jail import Jail, Kind
from formation.vmm.sandbox.limits import Groups
from tests.unit.node.nodes import eventually, running
from tests.unit.vmm.host.fake_sysfs import two_cards

QEMU = Capabilities(name="qemu/kvm", version="7.2.22", accelerator="kvm", why="a tiny guest ran on KVM")
NOTHING = Capabilities(name="", version="", accelerator="", why="QEMU is not installed", hint="apt install qemu-system-x86")


@pytest.fixture
def host(tmp_path: Path) -> Host:
    settings = node_settings(load_settings({"node.data_dir": str(tmp_path)}, env={"HOME": str(tmp_path)}))
    write_key_file(tmp_path / "node.key", KeyPair.generate())
    return Host(settings=settings, can=QEMU)


def find(name: str, host: Host) -> Finding:
    found = CHECKS[name](host)
    # Every warning or failure must have a fix.
    assert found.text
    assert bool(found.fix) == (found.mark is not Mark.OK)
    return found


def test_hypervisor(host: Host) -> None:
    """A missing hypervisor is a failure, unless the operator configured none."""
    assert find("hypervisor", host).text == "qemu/kvm 7.2.22: a tiny guest ran on KVM"
    missing = find("hypervisor", replace(host, can=NOTHING))
    assert (missing.mark, missing.fix) == (Mark.FAIL, "apt install qemu-system-x86")
    unwanted = replace(host, can=NOTHING, settings=replace(host.settings, hypervisor="none"))
    assert find("hypervisor", unwanted).mark is Mark.OK


def test_mesh_port(host: Host, tmp_path: Path) -> None:
    """A port other than that of the guides is named."""
    assert find("mesh port", host).mark is Mark.OK
    (tmp_path / "net").mkdir()
    (tmp_path / "net/tunnel.port").write_text("51821")
    assert "allow 51821 in place of 51820" in find("mesh port", host).fix
    (tmp_path / "net/tunnel.port").write_text("51820")
    assert find("mesh port", host).mark is Mark.OK


@pytest.mark.parametrize(("groups", "mark"), [(range(0), Mark.NOTE), (range(1 << 31), Mark.OK)])
def test_pings(host: Host, monkeypatch: pytest.MonkeyPatch, groups: range, mark: Mark) -> None:
    monkeypatch.setattr(doctor, "allowed_groups", lambda: groups)
    assert find("pings", host).mark is mark


@pytest.mark.parametrize(("listed", "mark"), [("Formation 0 root 7", Mark.OK), ("No inhibitors.", Mark.WARN)])
def test_suspend(host: Host, monkeypatch: pytest.MonkeyPatch, listed: str, mark: Mark) -> None:
    monkeypatch.setattr(doctor, "has_systemd", lambda: True)
    monkeypatch.setattr(doctor.awake, "may_suspend", lambda: True)
    monkeypatch.setattr(doctor.awake, "is_on_battery", lambda: False)
    monkeypatch.setattr(doctor.awake, "run", lambda *_: listed)
    assert "node.keep_awake" in find("suspend", host).fix
    assert find("suspend", replace(host, settings=replace(host.settings, keeps_awake=True))).mark is mark


def test_kvm(host: Host) -> None:
    """Emulation is a warning."""
    assert find("kvm", host).mark is Mark.OK
    assert find("kvm", replace(host, can=replace(QEMU, accelerator="tcg"))).mark is Mark.WARN


def test_keys(host: Host) -> None:
    """A key readable by others is a failure, and a missing key is a warning."""
    assert find("keys", host).mark is Mark.OK
    for name in ("api.pem", "api.token"):
        secret = host.settings.data_dir / name
        secret.write_text("x" * 32)
        secret.chmod(0o640)
        assert find("keys", host).fix == f"chmod 600 {secret}"
    key = host.settings.data_dir / "node.key"
    key.chmod(0o644)
    assert (find("keys", host).mark, find("keys", host).fix) == (Mark.FAIL, f"chmod 600 {key}")
    key.unlink()
    assert find("keys", host).mark is Mark.WARN


def test_disk_and_memory(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """Low space is a warning, and a full disk is a failure. The data directory need not exist yet."""
    free = 100 << 30
    monkeypatch.setattr("formation.node.observability.doctor.shutil.disk_usage", lambda _: SimpleNamespace(free=free))
    later = replace(host, settings=replace(host.settings, data_dir=host.settings.data_dir / "a" / "b"))
    assert find("disk", later).text == f"100GiB free for {later.settings.data_dir}"
    free = 1 << 30
    assert find("disk", host).mark is Mark.WARN
    free = 1 << 20
    assert find("disk", host).mark is Mark.FAIL
    monkeypatch.setattr(doctor, "MEMORY_FREE_WARN_BYTES", 1 << 60)
    assert find("memory", host).mark is Mark.WARN


@pytest.mark.parametrize(
    ("jail", "text"),
    [
        (Jail(kind=Kind.OWN_USER, has_groups=True, blocks_private_ranges=True), ""),
        (Jail(kind=Kind.OWN_USER, has_groups=False, blocks_private_ranges=True), "not limited"),
        (Jail(kind=Kind.USER_NAMESPACE, has_groups=True), "services and LAN"),
        (Jail(kind=Kind.NONE, why="no namespaces", fix="allow them"), "no namespaces"),
    ],
)
def test_confinement(host: Host, monkeypatch: pytest.MonkeyPatch, jail: Jail, text: str) -> None:
    """The finding names each missing part of the sandbox."""
    monkeypatch.setattr(doctor, "find_jail", lambda: jail)
    monkeypatch.setattr(doctor, "find_groups", lambda: Groups(base=Path("/")))
    found = find("confinement", host)
    assert text in found.text
    assert (found.mark is Mark.OK) == (not text)


def test_a_disabled_memory_controller_has_its_own_fix(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "find_jail", lambda: Jail(kind=Kind.OWN_USER, has_groups=True, blocks_private_ranges=True))
    monkeypatch.setattr(doctor, "find_groups", lambda: Groups(base=Path("/"), why="no memory", fix="cgroup_enable=memory"))
    assert find("confinement", host).fix == "cgroup_enable=memory"


def test_architecture(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(architecture, "HOST", architecture.ARM64)
    native, other = (
        replace(host, settings=replace(host.settings, architecture=each)) for each in (architecture.ARM64, architecture.AMD64)
    )
    assert find("architecture", native).text == "arm64; runs arm64 VMs"
    assert "emulates amd64 VMs" in find("architecture", other).text
    monkeypatch.setattr(architecture, "HOST", None)
    monkeypatch.setattr(sys, "maxsize", 2**31 - 1)
    found = find("architecture", host)
    assert (found.mark, "32-bit" in found.text, "64-bit Raspberry Pi OS" in found.fix) == (Mark.FAIL, True, True)


@pytest.mark.parametrize(
    ("is_synchronised", "keeps_time", "mark"),
    [(True, True, Mark.OK), (True, False, Mark.NOTE), (False, True, Mark.WARN), (False, False, Mark.WARN)],
)
def test_clock(host: Host, monkeypatch: pytest.MonkeyPatch, is_synchronised: bool, keeps_time: bool, mark: Mark) -> None:
    monkeypatch.setattr(host_clock, "is_synchronised", lambda: is_synchronised)
    monkeypatch.setattr(host_clock, "keeps_time", lambda: keeps_time)
    found = find("clock", host)
    assert (found.mark, "no hardware clock" in found.text) == (mark, not keeps_time)


def test_gpus(host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The finding lists which GPUs are offered to VMs, and why the others are not."""
    monkeypatch.setattr(passthrough, "PciBus", partial(PciBus, two_cards(tmp_path / "sys").root))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    host = replace(host, can=replace(QEMU, features=frozenset({Feature.PASS_GPU})))

    def told(*named: str) -> Finding:
        return find("gpus", replace(host, settings=replace(host.settings, gpus=parse_gpu_selectors(named, what="node.gpus"))))

    unsaid = told()
    assert unsaid.mark is Mark.OK
    assert unsaid.text.startswith("offered to VMs: 1 ")
    assert "cannot be passed through: the host uses it (nvidia)" in unsaid.text
    assert told("10de:2b85=RTX5090").text == "offered to VMs: 2 RTX5090"
    assert told("none").text == "none offered to VMs"
    assert told("07:00.0").text == "node.gpus lists devices that this host does not have: 0000:07:00.0"
    (tmp_path / "sys/bus/pci/devices/0000:02:00.0/reset").unlink()
    assert told("02:00.0=x").text.startswith("X at 0000:02:00.0 cannot be passed through: it cannot be reset")


def test_host_dependent_checks_return_complete_findings(host: Host) -> None:
    for name in ("mke2fs", "service", "versions", "memory", "mesh tools"):
        find(name, host)


def test_builds_run_a_step_and_leave_nothing(host: Host) -> None:
    assert find("builds", host).text == "the tools are installed, and a test step ran"
    assert os.listdir(host.settings.data_dir) == ["node.key"]


def test_every_missing_program_is_named(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: {"ID": "fedora"})
    monkeypatch.setattr(doctor, "check_sandbox", lambda _: None)
    monkeypatch.setattr(doctor, "_kernel_has_wireguard", lambda: False)
    fixes = " ".join(find(name, host).fix for name in ("mke2fs", "builds", "mesh tools", "backup tools"))
    assert "restic" in fixes
    for package in ("dnf install e2fsprogs", "erofs-utils", "mmdebstrap", "gcc", "iproute", "nftables", "wireguard-go"):
        assert package in fixes


async def test_unusable_directories_are_failures(host: Host, tmp_path: Path) -> None:
    """The node would not start with these settings."""
    shares = (Share(name="gone", path=tmp_path / "gone"),)
    settings = replace(host.settings, cache_dir=tmp_path / "node.key" / "cache", shares=shares)
    found = {each["name"]: each for each in await examine_host(settings, QEMU)}
    assert (found["disk"]["mark"], found["shares"]["mark"]) == ("fail", "fail")
    assert "node.cache_dir" in found["disk"]["fix"]


async def test_a_check_that_hangs_is_a_finding(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hung disk must not block the report."""

    released = threading.Event()

    def hang(_: Host) -> Finding:
        released.wait()
        raise AssertionError

    monkeypatch.setattr(doctor, "CHECK_DEADLINE_S", 0.1)
    monkeypatch.setattr(doctor, "CHECKS", {"disk": hang})
    try:
        found = {each["name"]: each for each in await examine_host(host.settings, QEMU)}
    finally:
        released.set()
    assert "timed out" in found["disk"]["text"]
    # An unused hypervisor is listed with the reason.
    assert found["Cloud Hypervisor"]["text"].startswith("not used: ")


async def test_examining_a_host_creates_no_files(tmp_path: Path) -> None:
    settings = node_settings(load_settings({"node.data_dir": str(tmp_path / "data")}, env={"HOME": str(tmp_path)}))
    found = await examine_host(replace(settings, accelerator="tcg"))
    assert [each["name"] for each in found[:1]] == ["hypervisor"]
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
async def test_a_running_node_adds_cluster_checks(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """A lost quorum is a failure that names the voters to restart."""
    async with running(tmp_path, voters=4) as nodes:
        await eventually(lambda: nodes[0].p2p.statistics().link_count == 3)

        async def look() -> dict[str, Any]:
            answer = await nodes.client(0).get("/v1/doctor", "")
            assert answer.status == 200, answer.body
            return {each["name"]: each for each in answer.json()}

        found = await look()
        assert found["quorum"] == {"name": "quorum", "mark": "ok", "text": "4 of 4 voters are online, 3 are needed", "fix": ""}
        assert found["peers' clocks"]["mark"] == "ok"
        assert found["node"]["text"].startswith("n0 is running")
        assert found["hypervisor"]["text"] == "fake 1: in memory"
        for index in (2, 3):
            await nodes.stop(index)
        await eventually(lambda: not nodes[0].state.status().has_quorum)
        lost = (await look())["quorum"]
        assert (lost["mark"], lost["fix"]) == ("fail", "restart these voters: n2, n3")
        assert found["bootstrap"]["text"].startswith("connected to 3 of the 3")
        await nodes.stop(1)
        await eventually(lambda: not any(peer.connected for peer in nodes[0].p2p.peers()))
        assert (await look())["bootstrap"]["mark"] == "fail"


def test_udp() -> None:
    """If tunnels will need a relay, the fix names the port to open."""
    found = {nat.value: udp_finding(nat.value, port=51820, name="attic") for nat in Nat}
    assert {nat for nat, finding in found.items() if finding.mark is Mark.WARN} == {"no-answer", "address-dependent"}
    assert "UDP port 51820 in the firewall of attic" in found["no-answer"].fix

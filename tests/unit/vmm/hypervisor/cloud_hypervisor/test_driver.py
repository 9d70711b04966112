"""Behaviour specific to Cloud Hypervisor, tested against old and new versions of the fake executable."""

from __future__ import annotations

import fcntl
import filecmp
import os
import secrets
import signal
import socket
import struct
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from formation.core.clock import SystemClock
from formation.core.errors import ConflictError, HostError, UsageError
from formation.core.linux.architecture import ARM64
from formation.core.model.workload.gate import Gate
from formation.core.spec import PortMap
from formation.net.config.firewall import tap_of
from formation.net.config.plan import LINK_MTU
from formation.net.lease import NicLease
from formation.net.linux.namespace import make_namespace, open_tap, remove_namespace, within
from formation.net.mesh import MeshNic
from formation.testing.host import FakeHost
from formation.vmm.guest.exit_reason import POWERED_OFF
from formation.vmm.host.numa import CpuShare
from formation.vmm.hypervisor.cloud_hypervisor.api import BusyError, VmmApi
from formation.vmm.hypervisor.cloud_hypervisor.config import API_SOCKET, TRAITS, probe_arguments, restored_config, vm_config
from formation.vmm.hypervisor.cloud_hypervisor.migrate import find_mismatch, read_needs
from formation.vmm.hypervisor.cloud_hypervisor.wire import VmConfig
from formation.vmm.hypervisor.hardware import Share, Size, Volume
from formation.vmm.hypervisor.interface import PortLostError, StopHow
from formation.vmm.hypervisor.process.migrate import MACHINE, request_step
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.pvh import RESET
from tests.unit.vmm.hypervisor.cloud_hypervisor.fake_program import install
from tests.unit.vmm.hypervisor.test_migrate import two_nodes
from tests.unit.vmm.machines import CLOUD, VM, Bench, StandIn, channels_to, processes_in

pytestmark = pytest.mark.slow

VERSIONS = ("52.0", "53.0")
MAC, MESH_MAC = "02:00:00:00:00:07", "02:00:00:00:00:08"
GET_MTU = 0x8921
needs_root = pytest.mark.skipif(os.geteuid() != 0 or not os.path.exists("/dev/net/tun"), reason="only root makes tap devices")
ALL_DRIVERS = ["agent", "acpi", "memory"]


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    made = Bench("fake cloud-hypervisor", tmp_path, FakeHost(), orders={"drivers": ALL_DRIVERS})
    yield made
    async with made.run() as hypervisor:
        await hypervisor.remove_vm(VM)
    assert processes_in(tmp_path) == []


@pytest.mark.parametrize("version", VERSIONS)
async def test_boot_resize_and_stop_work_on_each_version(bench: Bench, version: str) -> None:
    """The versions reject requests with different status codes."""
    bench.orders["version"] = version
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        with trio.fail_after(30):
            assert await vm.wait_ready() == vm.boot_ms
        for size, has in (
            (Size(vcpus=3, memory_mib=500), Size(vcpus=3, memory_mib=384)),
            (Size(vcpus=2, memory_mib=300), Size(vcpus=2, memory_mib=256)),
            (Size(vcpus=1, memory_mib=64), Size(vcpus=1, memory_mib=128)),
        ):
            assert await vm.resize(size) == has
        with trio.fail_after(30):
            assert await vm.stop(ask_guest=True) is StopHow.AGENT
            assert await vm.wait_exit() == POWERED_OFF
        await hypervisor.remove_vm(VM)


async def test_guest_without_an_agent_is_stopped_by_acpi(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("formation.vmm.hypervisor.process.vm.AGENT_STOP_DEADLINE_S", 0.1)
    bench.orders["drivers"] = ["acpi"]
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        with trio.fail_after(30):
            assert await vm.stop(ask_guest=True) is StopHow.ACPI
            assert await vm.wait_exit() == POWERED_OFF


async def test_exit_status_0_without_a_shutdown_is_unexpected(bench: Bench) -> None:
    """Cloud Hypervisor also exits with 0 when it fails. Its warning about each image layer is not the cause."""
    bench.orders["fail"] = "vm.pause"
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        await vm.pause()
        with trio.fail_after(30):
            assert await vm.wait_exit() == "the hypervisor exited unexpectedly"


async def test_crash_during_a_request_is_reported(bench: Bench) -> None:
    bench.orders["die"] = "vm.pause"
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        with pytest.raises(HostError, match="the hypervisor has exited"):
            await vm.pause()
        with trio.fail_after(30):
            assert await vm.wait_exit() == "the hypervisor exited with status 134: thread 'vmm' panicked: no memory"


async def test_failed_start_reports_stderr(bench: Bench) -> None:
    bench.orders["die"] = "vm.create"
    async with bench.run() as hypervisor:
        with pytest.raises(HostError, match=r"did not start: thread 'vmm' panicked: no memory"):
            await hypervisor.boot_vm(bench.request())


async def test_hung_request_times_out_and_the_vm_can_be_stopped(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.orders["hang"] = "vm.pause"
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(bench.request())
        monkeypatch.setattr("formation.vmm.hypervisor.cloud_hypervisor.api.COMMAND_DEADLINE_S", 0.2)
        with trio.fail_after(30):
            with pytest.raises(HostError, match="did not respond"):
                await vm.pause()
            await vm.stop(ask_guest=False)


@pytest.mark.parametrize("operation", ["vm.create", "vm.boot"])
async def test_rejected_boot_reports_all_causes_and_cleans_up(bench: Bench, operation: str) -> None:
    bench.orders["refuse"] = {operation: [500, ["Error from API", "Cannot open /dev/kvm", "Permission denied"]]}
    async with bench.run() as hypervisor:
        with pytest.raises(HostError, match=f"{operation}: Cannot open /dev/kvm: Permission denied$"):
            await hypervisor.boot_vm(bench.request())
        assert hypervisor.inventory() == ()
    assert processes_in(bench.folder) == []


async def test_process_without_a_guest_is_not_adopted(bench: Bench) -> None:
    """It is cleaned up, so that the next boot works."""
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
    with api_of(bench.folder) as api:
        await api.put("vm.shutdown")
    async with bench.run() as hypervisor:
        assert await hypervisor.adopt_vm(VM) is None
        assert processes_in(bench.folder) == []
        vm = await hypervisor.boot_vm(bench.request(RESET))
        with trio.fail_after(30):
            assert await vm.wait_exit() == "the guest reset itself"


@needs_root
async def test_a_vm_starts_behind_its_gate_which_also_ends_connections(bench: Bench) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        place, gate = other.getsockname(), Gate.CLOSED
    async with bench.run() as hypervisor:
        hypervisor.follow_gates(lambda _: gate)
        vm = await hypervisor.boot_vm(replace(bench.request(), nic=nic_of(PortMap(80, "tcp", place[1]))))
        with pytest.raises(TimeoutError):
            socket.create_connection(place, timeout=0.2)
        gate = Gate.OPEN
        await hypervisor.apply_gate(vm.vm_id)
        with socket.create_connection(place, timeout=2) as client:
            gate = Gate.OUTBOUND_ONLY
            await hypervisor.apply_gate(vm.vm_id)
            assert client.recv(1) == b""
        await vm.stop(ask_guest=False)


@needs_root
async def test_published_port_must_be_free_and_listens_while_the_vm_runs(bench: Bench) -> None:
    async with bench.run() as hypervisor:
        with socket.create_server(("127.0.0.1", 0)) as other:
            place = other.getsockname()
            request = replace(bench.request(), nic=nic_of(PortMap(80, "tcp", place[1])))
            with pytest.raises(PortLostError, match=f"taken by another process: {place[1]}/tcp"):
                await hypervisor.boot_vm(request)
        assert hypervisor.inventory() == ()
        vm = await hypervisor.boot_vm(request)
        socket.create_connection(place).close()
        await vm.stop(ask_guest=False)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(place)


@needs_root
async def test_shared_directory_is_served_and_prevents_memory_snapshots(bench: Bench, tmp_path: Path) -> None:
    """The real virtiofsd listens on the socket that the hypervisor is given."""
    (tmp_path / "media").mkdir(mode=0o755)
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(
            replace(bench.request(), nic=nic_of(), shares=(Share(name="media", path=tmp_path / "media"),))
        )
        with api_of(bench.folder) as api:
            assert [share["tag"] for share in (await api.get("vm.info"))["config"]["fs"]] == ["media"]
        with pytest.raises(ConflictError, match="cannot save the memory"):
            await vm.snapshot(tmp_path / "snapshot")
        assert not list(tmp_path.glob("snapshot*"))


async def test_gpu_is_given_by_sysfs_path_and_disables_free_page_reporting(bench: Bench) -> None:
    """The guest must not return pages that the GPU may write to."""
    config = vm_config(replace(bench.request(), gpus=("0000:01:00.0",)))
    assert config["devices"] == [{"path": "/sys/bus/pci/devices/0000:01:00.0"}]
    assert not config["balloon"]["free_page_reporting"]


async def test_landlock_allows_vfio_groups_only_with_a_gpu(bench: Bench) -> None:
    """Cloud Hypervisor's own rule names `/dev/vfio/ADDRESS`, which does not exist."""
    rule = {"path": "/dev/vfio", "access": "rw"}
    assert rule in vm_config(replace(bench.request(), gpus=("0000:01:00.0",)))["landlock_rules"]
    assert rule not in vm_config(bench.request())["landlock_rules"]


@pytest.mark.parametrize(("abi", "is_enabled"), [(-1, False), (2, False), (3, True)])
async def test_landlock_is_enabled_only_if_the_kernel_is_new_enough(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, abi: int, is_enabled: bool
) -> None:
    """Debian 12's kernel has ABI version 2."""
    monkeypatch.setattr("formation.vmm.hypervisor.cloud_hypervisor.config.landlock_version", lambda: abi)
    bench.orders["landlock"] = abi
    assert ("--landlock" in probe_arguments(bench.program(), "kernel.elf")) == is_enabled
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
        with api_of(bench.folder) as api:
            assert (await api.get("vm.info"))["config"]["landlock_enable"] == is_enabled


async def test_restored_vm_uses_the_tap_of_its_new_request(bench: Bench, tmp_path: Path) -> None:

    async def tap() -> str:
        with api_of(bench.folder) as api:
            (net,) = (await api.get("vm.info"))["config"]["net"]
        assert net["mac"] == MAC
        return str(net["tap"])

    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), nic=nic_of(PortMap(80, "tcp", 8080), tap="tap7")))
        assert await tap() == "tap7"
        await vm.snapshot(tmp_path / "snapshot")
        await vm.stop(ask_guest=False)
        request = replace(bench.request(), snapshot=tmp_path / "snapshot")
        with pytest.raises(ConflictError, match="has network, unlike the VM"):
            await hypervisor.boot_vm(request)
        await hypervisor.boot_vm(replace(request, nic=nic_of(tap="tap8")))
        assert await tap() == "tap8"


def nic_of(*ports: PortMap, tap: str = "") -> NicLease:
    return NicLease(vm_id=VM, address="127.0.0.1", bind_address="127.0.0.1", ports=ports, mac=MAC, tap=tap)


@pytest.fixture
def mesh() -> Iterator[MeshNic]:
    """Create a VM's mesh interface in its own namespace."""
    name = f"fmt{secrets.token_hex(4)}"
    place = make_namespace(name)
    try:
        with open_tap(place, tap_of(VM), stays=True):
            pass
        yield MeshNic(address="fd00::7", prefix="fd00::/64", mac=MESH_MAC, tap=tap_of(VM), namespace=str(place))
    finally:
        remove_namespace(name)


@needs_root
async def test_mesh_interface_is_attached_and_survives_a_snapshot(bench: Bench, tmp_path: Path, mesh: MeshNic) -> None:
    """Only the hypervisor has the tap open. It sees no host network and gets the link's MTU."""
    nic = msgspec.structs.replace(nic_of(), mesh=mesh)

    async def look() -> None:
        with api_of(bench.folder) as api:
            info = await api.get("vm.info")
        assert "mesh.0" in info["device_tree"]
        _, net = info["config"]["net"]
        assert (net["id"], net["mac"]) == ("mesh.0", MESH_MAC)
        # Since version 54, these must be asked for.
        assert all(each["offload_csum"] and each["offload_tso"] for each in info["config"]["net"])
        with pytest.raises(HostError, match="busy"), open_tap(Path(mesh.namespace), mesh.tap):
            pass
        state = VmDirectory(bench.folder / "vms", VM).read_state()
        assert state is not None
        with within(Path(f"/proc/{state.process.pid}/ns/net")), socket.socket() as asking:
            assert {name for _, name in socket.if_nameindex()} == {"lo", "world0", "slirp0", "bridge0", mesh.tap}
            wanted = struct.pack("16si20x", mesh.tap.encode(), 0)
            assert struct.unpack("16si20x", fcntl.ioctl(asking, GET_MTU, wanted))[1] == LINK_MTU

    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), nic=nic))
        await look()
        await vm.snapshot(tmp_path / "snapshot")
        await vm.stop(ask_guest=False)
        with open_tap(Path(mesh.namespace), mesh.tap):
            pass
        request = replace(bench.request(), snapshot=tmp_path / "snapshot")
        with pytest.raises(ConflictError, match="has network, unlike the VM"):
            await hypervisor.boot_vm(replace(request, nic=nic_of()))
        vm = await hypervisor.boot_vm(replace(request, nic=nic))
        await look()
        await vm.stop(ask_guest=False)
        remove_namespace(Path(mesh.namespace).name)
        with pytest.raises(HostError, match="cannot open interface"):
            await hypervisor.boot_vm(replace(bench.request(), nic=nic))


@needs_root
async def test_snapshot_without_a_mesh_interface_keeps_its_devices(bench: Bench, tmp_path: Path, mesh: MeshNic) -> None:
    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(replace(bench.request(), nic=nic_of()))
        await vm.snapshot(tmp_path / "snapshot")
        await vm.stop(ask_guest=False)
        nic = msgspec.structs.replace(nic_of(), mesh=mesh)
        await hypervisor.boot_vm(replace(bench.request(), snapshot=tmp_path / "snapshot", nic=nic))
        with api_of(bench.folder) as api:
            assert [net["id"] for net in (await api.get("vm.info"))["config"]["net"]] == ["world.0"]


async def test_vcpus_are_pinned_at_boot_and_after_a_restore(bench: Bench, tmp_path: Path) -> None:
    usable = sorted(os.sched_getaffinity(0))
    first, last = usable[0], usable[-1]
    # Bound to NUMA node 0, which every host has.
    share = CpuShare(vcpus=(last, last), others=frozenset([first]), memory_node=0)
    request = replace(bench.request(), vcpus=2, cpus=share)

    def look(*, vcpus: set[int], others: set[int]) -> None:
        state = VmDirectory(bench.folder / "vms", VM).read_state()
        assert state is not None
        tasks = Path(f"/proc/{state.process.pid}/task")
        found = {int(task.name): (task / "comm").read_text().strip() for task in tasks.iterdir()}
        assert sorted(name for name in found.values() if name.startswith("vcpu")) == ["vcpu0", "vcpu1"]
        for thread, name in found.items():
            assert name == "ended" or os.sched_getaffinity(thread) == (vcpus if name.startswith("vcpu") else others), name
        assert " bind:0 " in (tasks.parent / "numa_maps").read_text()

    async with bench.run() as hypervisor:
        vm = await hypervisor.boot_vm(request)
        look(vcpus={last}, others={first})
        # The node has since given the first CPU to another VM.
        await vm.bind_cpus(replace(share, others=frozenset([last])))
        look(vcpus={last}, others={last})
        await vm.snapshot(tmp_path / "snapshot")
        await vm.stop(ask_guest=False)
        there = replace(share, vcpus=(first, first), others=frozenset([last]))
        vm = await hypervisor.boot_vm(replace(request, snapshot=tmp_path / "snapshot", cpus=there))
        look(vcpus={first}, others={last})
        await vm.bind_cpus(CpuShare(others=frozenset(usable)))
        look(vcpus=set(usable), others=set(usable))


async def test_migration_copies_disks_and_leaves_no_memory_file(bench: Bench) -> None:
    async with two_nodes(bench) as pair:
        await (await pair.boot()).send(pair.open_channel)
        here, there = (folder / "vms" / VM for folder in (bench.folder, pair.folder_there))
        assert filecmp.cmp(here / "volume-data.raw", there / "volume-data.raw", shallow=False)
        assert not list(bench.folder.rglob("memory-ranges"))


@pytest.mark.parametrize(
    ("word", "why"),
    [
        (b"\xff", "invalid machine description"),
        (b'{"version":52,"disks":{}}', "runs on Cloud Hypervisor 52, but the target node has 53"),
        (b'{"version":53,"disks":{"../x":1}}', "exceeds the VM's spec"),
        (b'{"version":53,"disks":{"../x":0}}', "invalid machine description"),
        (b'{"version":53,"disks":{"root":2000000000}}', "exceeds the VM's spec"),
    ],
)
async def test_invalid_migration_header_is_rejected_before_anything_is_created(bench: Bench, word: bytes, why: str) -> None:
    async with two_nodes(bench) as pair:
        with pytest.raises(HostError, match=why):
            await request_step(await pair.open_channel(MACHINE), word)
        assert pair.there.inventory() == ()


async def test_restored_config_takes_paths_devices_and_limits_from_this_node(bench: Bench) -> None:
    told = vm_config(bench.request()) | {"landlock_enable": False, "pmem": [{"file": "/theirs"}], "rng": {"src": "/theirs"}}
    told["disks"][0]["path"] = "/theirs"
    config = restored_config(msgspec.convert(told, VmConfig), bench.request(), disk_mib=5)
    assert "/theirs" not in str(config)
    assert config["landlock_enable"] == vm_config(bench.request())["landlock_enable"]
    assert "rate_limiter_config" in config["disks"][0]
    told["disks"][0]["id"] = "x/../../y"
    with pytest.raises(UsageError):
        msgspec.convert(told, VmConfig).disk_names()


async def test_snapshot_of_another_hypervisor_is_rejected(bench: Bench, tmp_path: Path) -> None:
    (tmp_path / "snapshot").mkdir()
    (tmp_path / "snapshot" / "machine.json").write_text("{}")
    async with bench.run() as hypervisor:
        with pytest.raises(ConflictError, match="not a Cloud Hypervisor snapshot"):
            await hypervisor.boot_vm(replace(bench.request(), snapshot=tmp_path / "snapshot"))
        assert hypervisor.inventory() == ()


# --- the fake responds as the real one does

VM_CONFIG = {
    "payload": {"kernel": "no such kernel", "initramfs": "x"},
    "cpus": {"boot_vcpus": 1, "max_vcpus": 2},
    "memory": {"size": 64 << 20, "hotplug_size": 0},
    "disks": [],
    "serial": {"mode": "Tty"},
    "vsock": {"cid": 3, "socket": "./vsock.sock"},
    "balloon": {"size": 0},
}
HEAD = b"HTTP/1.1 %d \r\nServer: Cloud Hypervisor API\r\nConnection: keep-alive\r\n"
BODY = HEAD + b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s"
# (request, body, status until v52, status from v53, start of the response body), sent in order to one process.
ANSWERS: tuple[tuple[str, Any, int, int, bytes], ...] = (
    ("GET vmm.ping", None, 200, 200, b'{"build_version":"v5'),
    ("GET vm.info", None, 500, 404, b'["Error from API","The VM info is not available","VM is not created"]'),
    ("PUT vm.boot", None, 500, 404, b'["Error from API","The VM could not boot","VM config is missing"]'),
    ("PUT vm.boot", {}, 400, 400, b'["Bad Request"]'),
    ("PUT vm.nothing", None, 404, 404, b'["Not Found"]'),
    ("PUT vm.create", VM_CONFIG, 204, 204, b""),
    ("PUT vm.create", VM_CONFIG, 500, 500, b'["Error from API","The VM could not be created","VM is already created"]'),
    ("PUT vm.pause", None, 500, 500, b'["Error from API","The VM could not be paused","VM is not running"]'),
    ("PUT vm.counters", None, 400, 400, b'["Bad Request"]'),
    ("PUT vm.boot", None, 500, 500, b'["Error from API","The VM could not boot","Cannot open kernel file","No such file'),
    ("PUT vm.delete", None, 204, 204, b""),
    ("PUT vm.delete", None, 204, 204, b""),
)


@pytest.mark.parametrize("version", VERSIONS)
def test_fake_responses_match_the_recorded_ones(tmp_path: Path, version: str) -> None:
    """Status line, headers and chain of causes must match byte for byte."""
    program = install(tmp_path, version=version)
    argv = [str(program), "--api-socket", "path=api.sock", "--event-monitor", "path=events.json", "--no-shutdown"]
    with subprocess.Popen(argv, cwd=tmp_path, stdin=subprocess.DEVNULL) as process:
        try:
            with connected(tmp_path / "api.sock") as sock:
                for request, value, old, new, begins in ANSWERS:
                    assert_answer(sock, request, value, old if version == "52.0" else new, begins)
        finally:
            process.send_signal(signal.SIGTERM)
    assert process.returncode == 0
    events = (tmp_path / "events.json").read_text()
    assert events.startswith('{\n  "timestamp": {\n    "secs": 0,\n    "nanos": ')
    assert events.endswith('  "source": "vmm",\n  "event": "shutdown",\n  "properties": null\n}\n\n')


def assert_answer(sock: socket.socket, request: str, value: Any, status: int, begins: bytes) -> None:
    import json

    method, operation = request.split()
    body = b"" if value is None else json.dumps(value).encode()
    length = f"Content-Length: {len(body)}\r\n" if body else ""
    sock.sendall(f"{method} /api/v1/{operation} HTTP/1.1\r\nHost: x\r\n{length}\r\n".encode() + body)
    data = b""
    while b"\r\n\r\n" not in data:
        data += sock.recv(65536)
    _, _, answer = data.partition(b"\r\n\r\n")
    assert answer.startswith(begins), (request, answer)
    assert data == (BODY % (status, len(answer), answer) if answer else HEAD % status + b"\r\n"), request


@contextmanager
def connected(path: Path) -> Iterator[socket.socket]:
    import time

    deadline_s = time.monotonic() + 10
    with socket.socket(socket.AF_UNIX) as sock:
        while True:
            try:
                sock.connect(str(path))
                break
            except OSError:
                assert time.monotonic() < deadline_s
                time.sleep(0.02)
        yield sock


@contextmanager
def api_of(root: Path) -> Iterator[VmmApi]:
    """Open a second API client to the VM's process."""
    folder = VmDirectory(root / "vms", VM)
    state = folder.read_state()
    assert state is not None
    fd = os.open(folder.path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield VmmApi(f"/proc/self/fd/{fd}/{API_SOCKET}", pid=state.process.pid, has_ended=lambda: False)
    finally:
        os.close(fd)


async def test_resize_during_another_resize_raises_busy(tmp_path: Path, bench: Bench) -> None:
    """The caller may retry."""
    async with bench.run() as hypervisor:
        await hypervisor.boot_vm(bench.request())
        with api_of(bench.folder) as api:
            await api.put("vm.resize", {"desired_vcpus": 3})
            await api.put("vm.resize", {"desired_vcpus": 1})
            with pytest.raises(BusyError):
                await api.put("vm.resize", {"desired_vcpus": 2})


async def test_arm64_guest_has_no_acpi_hot_plug_and_stays_with_its_cpu_model(tmp_path: Path, monkeypatch) -> None:
    bench, data = Bench("fake cloud-hypervisor", tmp_path, FakeHost()), Volume(name="data", size_gib=1)
    request = replace(bench.request(), architecture=ARM64, volumes=(data,))
    assert "console=ttyAMA0" in vm_config(request)["payload"]["cmdline"]
    can, digests = replace(CLOUD, architecture=ARM64, features=TRAITS[ARM64].features), iter(("graviton", "altra"))
    monkeypatch.setattr("formation.vmm.hypervisor.cloud_hypervisor.migrate.processor_digest", lambda _: next(digests))
    here, there = (
        StandIn(root=tmp_path / name, program=bench.program(), capabilities=can, clock=SystemClock()) for name in "ab"
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(here.run)
        try:
            vm = await here.boot_vm(request)
            assert (await vm.resize(Size(vcpus=2, memory_mib=128))).vcpus == 1
            await vm.add_disk(data)
            with pytest.raises(ConflictError, match="cannot add and remove disks"):
                await vm.add_disk(replace(data, name="more"))
            with pytest.raises(HostError, match="another CPU"):
                await vm.send(channels_to(await there.receive_vm(request), nursery))
        finally:
            await here.remove_vm(VM)
        nursery.cancel_scope.cancel()


def test_only_a_clearly_unfit_host_is_ruled_out_before_a_transfer(tmp_path: Path, monkeypatch) -> None:
    def use(vendor: str, model: int, flags: str) -> None:
        (tmp_path / "cpuinfo").write_text(f"vendor_id : {vendor}\nmodel : {model}\nflags : {flags}\n")

    monkeypatch.setattr("formation.vmm.host.processor.PROC", tmp_path)
    use("GenuineIntel", 94, "pti avx2")
    needs = read_needs(CLOUD)
    assert "target node has 99.0" in find_mismatch(needs, replace(CLOUD, version="99.0"))
    assert "invalid" in find_mismatch(needs[1:], CLOUD)
    use("GenuineIntel", 151, "avx2 sha_ni")
    assert not find_mismatch(needs, CLOUD)
    use("GenuineIntel", 42, "pti")
    assert "another CPU" in find_mismatch(needs, CLOUD)
    use("AuthenticAMD", 94, "pti avx2")
    assert "another CPU" in find_mismatch(needs, CLOUD)

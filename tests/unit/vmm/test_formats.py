"""Format markers of stored files: old files open, and unreadable ones are errors that change nothing."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
import trio
import trio.testing

from formation.core.errors import ConflictError, HostError
from formation.core.files.formats import UnreadableFileError
from formation.core.ids import NodeId, digest_of
from formation.core.spec import Cordon, VmPhase
from formation.testing.host import FakeHost
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.devices.passthrough import HostDevices
from formation.vmm.disks.catalog import DiskCatalog, Entry
from formation.vmm.disks.retained import Origin, RetainedDirectories
from formation.vmm.host.pci import PciBus
from formation.vmm.hypervisor.host_shutdown import running_by_kind
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.snapshot import read_snapshot_shape
from formation.vmm.ledger import Ledger, LedgerEntry
from formation.vmm.secrets import SecretStore
from tests.unit.vmm.fakes import VM, FakeClock, FakeView, NoStreams, make_rig, record
from tests.unit.vmm.test_service import running, until_phase

OTHER = "vm-bbbbbbbbbbbbbbbb"

# As release 49c90ed wrote them.
OLD_STATE = b'{"process":{"boot_id":"b","pid":7,"start_time":2},"generation":3,"recipe":"r","started_ms":4,"boot_ms":null}'
OLD_LEDGER = b'{"%s":{"comes_from":"","fence":[4,1],"goes_to":"n2","name":"web","restored":-1,"trace_id":"t"}}' % VM.encode()
OLD_DEVICES = b'{"boot_id":"b","vms":{"%s":{"cpus":[1],"devices":{},"gpus":[]}}}' % VM.encode()
OLD_SHAPE = (
    b'{"host":{"layout":2,"version":"7.2","accelerator":"tcg","processor":""},"vcpus":2,"memory_mib":64,"added_memory_mib":0,'
    b'"extras":[],"disks":[{"name":"root","size_bytes":1024,"is_read_only":false,"slot":0}],"is_on_mesh":false}'
)
OLD_SECRETS = b"\x83\x69did:key:z\x58\x20" + b"s" * 32 + b"\x81\x83\x61A\x47hunter2\xf4"
SECRETS_DIGEST = digest_of(OLD_SECRETS)


def put(path: Path, data: bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def host_devices(root: Path) -> HostDevices:
    return HostDevices(folder=root, bus=PciBus(root), gpus=(), cpus=(), boot=lambda: "b")


def secret_store(root: Path) -> SecretStore:
    return SecretStore(folder=root, node_id=NodeId("n1"), view=FakeView, peers=NoStreams())


def test_an_old_process_record_opens_and_is_rewritten_with_a_marker(tmp_path: Path) -> None:
    path, folder = put(tmp_path / VM / "state.json", OLD_STATE), VmDirectory(tmp_path, VM)
    state = folder.read_state()
    assert (state.process.pid, state.generation, state.recipe) == (7, 3, "r")
    folder.write_state(state)
    assert json.loads(path.read_bytes())["format"] == 1
    assert folder.read_state() == state


async def test_an_old_ledger_opens_and_is_rewritten_with_a_marker(tmp_path: Path) -> None:
    path = put(tmp_path / "held.json", OLD_LEDGER)
    await Ledger(tmp_path).add(OTHER, LedgerEntry(name="db", trace_id="t"))
    assert json.loads(path.read_bytes())["format"] == 1
    assert Ledger(tmp_path).vm_ids() == (VM, OTHER)
    assert Ledger(tmp_path).get(VM) == LedgerEntry(name="web", trace_id="t", fence=(4, 1), goes_to="n2")


async def test_an_old_device_file_opens_and_is_rewritten_with_a_marker(tmp_path: Path) -> None:
    path = put(tmp_path / "devices.json", OLD_DEVICES)
    assert host_devices(tmp_path).taken(VM).cpus == (1,)
    assert await host_devices(tmp_path).give_back(VM)
    assert json.loads(path.read_bytes()) == {"format": 1, "boot_id": "b", "vms": {}}


async def test_the_catalog_and_retained_sets_have_a_marker(tmp_path: Path) -> None:
    await DiskCatalog(tmp_path).put(VM, Entry(name="web"))
    RetainedDirectories(tmp_path).prepare(Origin(vm_id=VM))
    assert [json.loads(path.read_bytes())["format"] for path in tmp_path.rglob("*.json")] == [1, 1]


def test_an_old_snapshot_opens_and_a_newer_one_is_rejected(tmp_path: Path) -> None:
    for data in (OLD_SHAPE, b'{"format":1,' + OLD_SHAPE[1:]):
        put(tmp_path / "machine.json", data)
        assert read_snapshot_shape(tmp_path).vcpus == 2
    put(tmp_path / "machine.json", b'{"format":2,' + OLD_SHAPE[1:])
    with pytest.raises(ConflictError, match=r"machine\.json: it has format 2"):
        read_snapshot_shape(tmp_path)


async def test_old_secrets_open_and_are_rewritten_with_a_marker(tmp_path: Path) -> None:
    path, store, vm = put(tmp_path / SECRETS_DIGEST[7:], OLD_SECRETS), secret_store(tmp_path), record(secrets=SECRETS_DIGEST)
    assert (await store.find(vm)).secrets[0].value == b"hunter2"
    await store.keep(OLD_SECRETS)
    assert path.read_bytes() == b"formation-secrets 1\n" + OLD_SECRETS
    assert (await store.find(vm)).secrets[0].value == b"hunter2"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (OLD_SECRETS[:-1], "damaged"),
        (b"formation-secrets x\n", "damaged"),
        (b"formation-secrets 2\n" + OLD_SECRETS, "format 2"),
    ],
)
async def test_unreadable_secrets_are_an_error_until_a_valid_copy_arrives(
    tmp_path: Path, data: bytes, cause: str, autojump_clock: trio.testing.MockClock
) -> None:
    path, store = put(tmp_path / SECRETS_DIGEST[7:], data), secret_store(tmp_path)
    with pytest.raises(UnreadableFileError, match=f"{path}: .*{cause}"):
        await store.find(record(secrets=SECRETS_DIGEST))
    assert path.read_bytes() == data
    if cause == "damaged":
        await store.keep(OLD_SECRETS)
        assert path.read_bytes().endswith(OLD_SECRETS)
    else:
        with pytest.raises(UnreadableFileError):
            await store.keep(OLD_SECRETS)
        assert path.read_bytes() == data


@pytest.mark.parametrize(
    ("name", "read"),
    [
        (f"{VM}/state.json", lambda root: VmDirectory(root, VM).read_state()),
        ("held.json", Ledger),
        ("disks.json", DiskCatalog),
        ("devices.json", host_devices),
    ],
)
@pytest.mark.parametrize(
    ("data", "fix"),
    [
        (b"", "remove the file"),
        (b"[]", "remove the file"),
        (b'{"\xff":1}', "remove the file"),
        (b'{"format":"1"}', "remove the file"),
        (b'{"format":1,"vms":3}', "remove the file"),
        (b'{"format":2,"new":true}', "upgrade Formation"),
    ],
)
def test_an_unreadable_file_is_an_error_that_names_the_fix(tmp_path: Path, name: str, read, data: bytes, fix: str) -> None:
    path = put(tmp_path / name, data)
    with pytest.raises(UnreadableFileError, match=f"cannot read {path}") as caught:
        read(tmp_path)
    assert fix in caught.value.hint
    assert path.read_bytes() == data
    if fix == "remove the file":
        path.unlink()
        read(tmp_path)


def test_a_damaged_cordon_file_does_not_uncordon_the_node(tmp_path: Path) -> None:
    put(tmp_path / "vms" / "cordon", b"draining")
    assert make_rig(tmp_path, FakeHypervisor(clock=FakeClock())).service.cordon is Cordon.DRAINING
    put(tmp_path / "vms" / "cordon", b"\xff")
    with pytest.raises(UnreadableFileError, match="cordon"):
        make_rig(tmp_path, FakeHypervisor(clock=FakeClock()))


def test_a_retained_set_of_a_newer_format_is_listed_and_never_deleted_automatically(tmp_path: Path) -> None:
    folders = RetainedDirectories(tmp_path)
    path = folders.path(folders.prepare(Origin(vm_id=VM)))
    path.mkdir()
    put(path.with_suffix(".json"), b'{"format":2,"moved_at":[1,0]}')
    (origin,) = folders.origins().values()
    assert origin.moved_at is None
    assert f"{path.name}.json: it has format 2" in origin.reason


def test_host_shutdown_reports_a_damaged_record_and_continues(tmp_path: Path) -> None:
    put(tmp_path / VM / "state.json", b"{")
    put(tmp_path / OTHER / "state.json", b"{")
    errors = {}
    assert running_by_kind(tmp_path, errors) == {}
    assert sorted(errors) == [VM, OTHER]


@pytest.mark.usefixtures("autojump_clock")
async def test_a_damaged_record_blocks_only_its_own_vm(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    class ReadsRecords(FakeHypervisor):
        async def adopt_vm(self, vm_id: str):
            VmDirectory(tmp_path / "records", vm_id).read_state()
            return await super().adopt_vm(vm_id)

    world = FakeHost()
    rig = make_rig(tmp_path, FakeHypervisor(clock=FakeClock(), world=world))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING)
    process, path = world.processes[VM], put(tmp_path / "records" / VM / "state.json", b"{")
    rig = make_rig(tmp_path, ReadsRecords(clock=FakeClock(), world=world), view=rig.view)
    rig.view.vm_records[OTHER] = record(OTHER, name="other")
    async with running(rig):
        await until_phase(rig, VmPhase.RUNNING, OTHER)
        await trio.sleep(60)
        reason = rig.view.vm_records[VM].status.reason
        assert f"cannot read {path}" in reason
        assert "remove the file" in reason
        assert world.processes[VM] is process
        path.unlink()
        await until_phase(rig, VmPhase.RUNNING)


def test_the_lease_file_stays_a_bare_integer_for_old_guards(tmp_path: Path) -> None:
    folder = VmDirectory(tmp_path, VM)
    folder.make()
    folder.write_lease(60)
    folder.write_shutdown(2, "run/agent.sock", [b"\x01", b"\x02"])
    with (folder.path / "node" / "lease").open("rb") as file:
        deadline_ns = int(file.read(32))  # As the guard of release 49c90ed reads it.
    assert 0 < deadline_ns - time.clock_gettime_ns(time.CLOCK_BOOTTIME) <= 60e9
    assert (folder.path / "node" / "shutdown").read_bytes() == b"2000000000\nrun/agent.sock\n01\n02"
    assert sorted(path.name for path in (folder.path / "node").iterdir()) == ["lease", "shutdown"]


def test_a_failed_write_for_the_guard_names_the_file(tmp_path: Path) -> None:
    folder = VmDirectory(tmp_path, VM)
    with pytest.raises(HostError, match="cannot write the lease file"):
        folder.write_lease(1)
    with pytest.raises(HostError, match="cannot write the shutdown file"):
        folder.write_shutdown(1, "", [])

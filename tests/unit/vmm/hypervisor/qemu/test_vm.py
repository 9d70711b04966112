"""How `QemuVm` handles QMP events, without a real hypervisor."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from formation.core.clock import SystemClock
from formation.core.errors import HostError
from formation.core.files.formats import UnreadableFileError
from formation.core.model.workload.reasons import DISK_FULL_REASON
from formation.vmm.hypervisor.process.handle import ProcessHandle, ProcessIdentity
from formation.vmm.hypervisor.process.operations import DISK_FULL_NOTICE
from formation.vmm.hypervisor.process.vm_directory import STATE_FILE, VmDirectory, VmState
from formation.vmm.hypervisor.qemu.qmp import QmpEvent
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.vm import DISK_RETRY_S, QemuVm
from tests.unit.vmm.machines import TCG

VM = "vm-abcdefghabcdefgh"
DISK_FULL = QmpEvent(name="BLOCK_IO_ERROR", data={"action": "stop", "nospace": True})


class FakeQmp:
    """The QMP connection of a guest that is paused until there is disk space."""

    def __init__(self) -> None:
        self.status = "io-error"
        self.done: list[str] = []
        self.is_hung = False

    async def execute(self, name: str, _: Mapping[str, Any] | None = None) -> Any:
        await trio.lowlevel.checkpoint()
        if self.is_hung:
            raise HostError(f"{name}: the hypervisor does not answer within 5 s")
        if name == "cont":
            self.status = "running"
            self.done.append(name)
        return {"status": self.status}


def make_vm(folder: VmDirectory, qmp: FakeQmp) -> QemuVm:
    identity = ProcessIdentity(boot_id="b", pid=1, start_time=1)
    state = VmState(process=identity, generation=0, started_ms=0, boot_ms=1)
    vm = QemuVm(folder, ProcessHandle(identity=identity, pidfd=-1, child=None), state, SystemClock(), TCG)
    vm._qmp = cast("QmpConnection", qmp)
    return vm


async def test_guest_paused_by_a_full_disk_is_resumed(tmp_path: Path, autojump_clock: MockClock) -> None:
    """QEMU pauses a guest whose disk cannot grow. The node logs that and retries until the write succeeds."""
    folder = VmDirectory(tmp_path, VM)
    folder.make()
    qmp = FakeQmp()
    vm = make_vm(folder, qmp)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(vm._wait_for_space)
        await trio.sleep(60)
        assert qmp.done == []
        # A save or a snapshot needs the guest to stay paused.
        async with vm._lock:
            vm._on_event(DISK_FULL)
            await trio.sleep(3 * DISK_RETRY_S)
            assert qmp.done == []
        await trio.sleep(1)
        assert qmp.done == ["cont"]
        assert vm.stall_reason == DISK_FULL_REASON
        # The disk is still full, so the write fails again. A hung monitor must not stop the retries.
        qmp.status, qmp.is_hung = "io-error", True
        vm._on_event(DISK_FULL)
        await trio.sleep(3 * DISK_RETRY_S)
        assert vm.stall_reason == DISK_FULL_REASON
        qmp.is_hung = False
        await trio.sleep(60)
        assert qmp.done == ["cont", "cont"]
        assert qmp.status == "running"
        assert not vm.stall_reason
        nursery.cancel_scope.cancel()
    assert (folder.path / "serial.log").read_bytes() == DISK_FULL_NOTICE


def test_io_error_reported_to_the_guest_is_ignored(tmp_path: Path) -> None:
    folder = VmDirectory(tmp_path, VM)
    folder.make()
    vm = make_vm(folder, FakeQmp())
    vm._on_event(QmpEvent(name="BLOCK_IO_ERROR", data={"action": "report", "nospace": False}))
    assert not vm._disk_full.is_set()


@pytest.mark.parametrize("form", ["garbage", "folder", "unreadable", "dangling"])
def test_an_unreadable_record_is_an_error(tmp_path: Path, form: str) -> None:
    folder = VmDirectory(tmp_path, VM)
    folder.make()
    path = folder.path / STATE_FILE
    match form:
        case "garbage":
            path.write_bytes(b"{garbage")
        case "folder":
            (path / "below").mkdir(parents=True)
        case _:
            path.symlink_to(path.name if form == "unreadable" else "missing")
    with pytest.raises(UnreadableFileError, match=STATE_FILE):
        folder.read_state()
    folder.drop_runtime()
    assert list(folder.path.iterdir()) == []


async def test_process_that_cannot_flush_although_there_is_space_is_ended(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = VmDirectory(tmp_path, VM)
    folder.make()
    vm, killed = make_vm(folder, FakeQmp()), trio.Event()
    vm._process = cast("ProcessHandle", SimpleNamespace(kill_nowait=killed.set))
    usage = SimpleNamespace(total=1 << 40, free=0)
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(vm._wait_for_space)
        for usage.free in (0, 1 << 39):
            for _ in range(30):
                vm._on_event(DISK_FULL)
                await trio.sleep(DISK_RETRY_S)
            assert killed.is_set() == bool(usage.free)

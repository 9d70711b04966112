from __future__ import annotations

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from formation.core.errors import HostError
from formation.vmm.hypervisor.process.handle import ProcessIdentity
from formation.vmm.hypervisor.process.layout import DISK_FILE, INITRD_FILE, RUN_FOLDER
from formation.vmm.hypervisor.process.vm_directory import VmDirectory, VmState, vm_ids_in
from formation.vmm.ledger import Ledger, LedgerEntry

VM = "vm-abcdefghabcdefgh"
STATE = VmState(process=ProcessIdentity(boot_id="b", pid=1, start_time=2), generation=3, started_ms=4)


@pytest.fixture
def folder(tmp_path: Path) -> VmDirectory:
    made = VmDirectory(tmp_path / "vms", VM)
    made.make()
    return made


def fake_mke2fs(folder: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    program = folder / "mke2fs"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")


def test_vm_directory_is_private_and_found_by_id(folder: VmDirectory, tmp_path: Path) -> None:
    made = folder.path.stat()
    # The hypervisor's user may only traverse it.
    assert (stat.S_IMODE(made.st_mode), made.st_uid) == (0o710 if os.geteuid() == 0 else 0o700, os.geteuid())
    (tmp_path / "vms" / "lost+found").mkdir()
    assert vm_ids_in(tmp_path / "vms") == (VM,)
    assert vm_ids_in(tmp_path / "nowhere") == ()
    folder.drop()
    folder.drop()
    assert vm_ids_in(tmp_path / "vms") == ()


def test_disk_is_created_once_and_sparse(folder: VmDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_mke2fs(tmp_path, monkeypatch, "exit 0")
    assert folder.make_disk(3)
    assert not folder.make_disk(3)
    disk = (folder.path / DISK_FILE).stat()
    assert disk.st_size == 3 << 30
    assert disk.st_blocks == 0


def test_failed_mke2fs_is_reported_and_leaves_no_disk(
    folder: VmDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_mke2fs(tmp_path, monkeypatch, "echo no room >&2; exit 1")
    with pytest.raises(HostError, match="no room"):
        folder.make_disk(1)
    assert not [path for path in folder.path.iterdir() if path.is_file()]


def test_initrd_is_padded_and_private(folder: VmDirectory, tmp_path: Path) -> None:
    """Archives are concatenated at 4-byte boundaries, with the VM's own last."""
    part = tmp_path / "part"
    part.write_bytes(b"12345")
    folder.write_initrd([part, part], b"own")
    initrd = folder.path / INITRD_FILE
    assert initrd.read_bytes() == b"12345\0\0\0" * 2 + b"own"
    assert not initrd.stat().st_mode & stat.S_IRWXO
    with pytest.raises(HostError):
        folder.write_initrd([tmp_path / "missing"], b"")


def test_state_round_trips_and_is_dropped_with_the_runtime_files(folder: VmDirectory) -> None:
    assert folder.read_state() is None
    folder.write_state(STATE)
    folder.write_spec(("qemu", "-S"))
    assert folder.read_state() == STATE
    folder.drop_runtime()
    assert not [path for path in folder.path.iterdir() if path.is_file()]


async def test_ledger_is_durable(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path)
    await ledger.add(VM, LedgerEntry(name="web", trace_id="t"))
    assert Ledger(tmp_path).get(VM) == LedgerEntry(name="web", trace_id="t")
    assert VM in ledger
    await ledger.remove(VM)
    await ledger.remove(VM)
    assert Ledger(tmp_path).vm_ids() == ()


def test_concurrent_cleanups_both_succeed(folder: VmDirectory) -> None:
    """The task that kills a process races with the one that sees it exit."""
    for _ in range(20):
        folder.make()
        for number in range(50):
            (folder.path / RUN_FOLDER / str(number)).touch()
        with ThreadPoolExecutor(2) as threads:
            for done in [threads.submit(folder.drop_runtime), threads.submit(folder.drop)]:
                done.result()
        folder.drop()
        assert not folder.path.exists()


def test_deeply_nested_directories_are_removed(tmp_path: Path) -> None:
    """A compromised process can nest them beyond Python's recursion limit."""
    folder = VmDirectory(tmp_path, VM)
    folder.make()
    for depth in range(1, 1500):
        os.mkdir(f"{folder.path / RUN_FOLDER}{'/a' * depth}")
    folder.drop_runtime()
    assert not (folder.path / RUN_FOLDER).exists()


def test_a_symbolic_link_does_not_lead_to_the_layers_of_another_vm(tmp_path: Path) -> None:
    plain, app = VmDirectory(tmp_path, VM), VmDirectory(tmp_path, "vm-bbbbbbbbbbbbbbbb")
    for folder in (plain, app):
        folder.make()
    app.layers.make()
    (tmp_path / "blob").touch()
    app.layers.add({"serial": tmp_path / "blob"})
    app.layers.hold_for_snapshot("monday")
    (plain.path / "layers").symlink_to(app.path / "layers")
    plain.layers.keep_snapshots(())
    plain.drop_runtime()
    assert (tmp_path / "blob").stat().st_nlink == 3

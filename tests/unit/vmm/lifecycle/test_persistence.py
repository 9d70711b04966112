"""A node's records of its VMs, on a disk that fails in the middle of a write."""

from __future__ import annotations

import errno
import os
import random
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from formation.core.errors import HostError
from formation.net.service import NetService
from formation.vmm.ledger import Ledger, LedgerEntry
from tests.unit.vmm.devices.test_passthrough import devices
from tests.unit.vmm.fakes import VM, spec
from tests.unit.vmm.host.fake_sysfs import FakeKernel
from tests.unit.vmm.lifecycle.faults import one_card

Store = tuple[Callable[[], Awaitable[Any]], Callable[[], Awaitable[Any]], Callable[[], bool]]
"""Functions that acquire a resource for a VM, release it, and return whether the VM has it."""


def ledger(folder: Path) -> Store:
    kept = Ledger(folder)
    return lambda: kept.add(VM, LedgerEntry(name="web", trace_id="t")), lambda: kept.remove(VM), lambda: VM in kept


def ports(folder: Path) -> Store:
    net = NetService(data_dir=folder, public_address="127.0.0.1", rng=random.Random(1))
    return lambda: net.attach_nic(VM, spec().publish), lambda: net.detach_nic(VM), lambda: net.lease(VM) is not None


def gpus(folder: Path) -> Store:
    host = devices(FakeKernel(folder) if (folder / "bus").exists() else one_card(folder))
    return lambda: host.take(VM, spec(gpus={"RTX5090": 1})), lambda: host.give_back(VM), lambda: VM in host.vm_ids()


def sync_files_only(fd: int) -> None:
    """Replace `os.fsync` with one that fails for directories."""
    if stat.S_ISDIR(os.fstat(fd).st_mode):
        raise OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize("open_store", [ledger, ports, gpus])
async def test_resource_counts_as_taken_if_its_write_may_have_succeeded(
    open_store: Callable[[Path], Store], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new file is already in place when the write fails. Ignoring it would leak the resource."""
    take, give_back, is_taken = open_store(tmp_path)
    with monkeypatch.context() as disk:
        disk.setattr(os, "fsync", sync_files_only)
        with pytest.raises(HostError):
            await take()
    assert is_taken()
    assert open_store(tmp_path)[2]()
    await give_back()
    assert not is_taken()
    assert not open_store(tmp_path)[2]()

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from formation.testing.host import FakeHost
from tests.unit.vmm.machines import BENCHES, VM, Bench
from tests.unit.vmm.real_guest.inventory import Site


@pytest.fixture(params=BENCHES)
async def bench(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Bench]:
    made = Bench(request.param, tmp_path, FakeHost())
    yield made
    async with made.run() as hypervisor:
        await hypervisor.remove_vm(VM)
    assert hypervisor.inventory() == ()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return Site(tmp_path)

"""Which VMs share a template, and how long one is kept."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from formation.core.errors import HostError
from formation.pack.base.agent_binary import has_compiler
from formation.vmm.hypervisor.hardware import Volume
from formation.vmm.hypervisor.interface import BootRequest
from formation.vmm.hypervisor.qemu.templates import store
from formation.vmm.hypervisor.qemu.templates.handoff import TEMPLATE_CPIO
from formation.vmm.hypervisor.qemu.templates.store import Entry, Templates, choose_evictions
from tests.unit.vmm.hypervisor.qemu.streams import write_stream
from tests.unit.vmm.machines import VM

pytestmark = pytest.mark.skipif(not has_compiler(), reason="templates need a C compiler")


class Maker:
    """Records the guests that it is asked to save."""

    def __init__(self, *, fails: bool = False, takes_s: float = 0) -> None:
        self.requests: list[BootRequest] = []
        self._fails, self._takes_s = fails, takes_s

    async def save(self, request: BootRequest, path: Path) -> None:
        self.requests.append(request)
        await trio.sleep(self._takes_s)
        if self._fails:
            raise HostError("no", hint="")
        await trio.Path(path).write_bytes(write_stream([[(b"pc.ram", 0, 0), (b"pc.ram", 1, 7)]]))


@asynccontextmanager
async def running(root: Path, maker: Maker, *, is_enabled: bool = True) -> AsyncIterator[Templates]:
    templates = Templates(root / "t", save=maker.save, describe=lambda blank: blank.memory_mib, is_enabled=is_enabled)
    async with trio.open_nursery() as nursery:
        await nursery.start(templates.run)
        yield templates
        nursery.cancel_scope.cancel()


@pytest.fixture
def wanted(tmp_path: Path) -> BootRequest:
    (file := tmp_path / "boot").write_bytes(b"[ -f /formation/template ]")
    sizes = {"vcpus": 1, "memory_mib": 128, "disk_gib": 1}
    return BootRequest(
        vm_id=VM, owner="a", generation=1, **sizes, kernel_path=file, initrd_paths=(file,), config_cpio=b"secret", nic=None
    )


async def test_vms_that_start_at_once_share_one_template_without_their_data(tmp_path: Path, wanted: BootRequest) -> None:
    found = set()

    async def start(count: int) -> None:
        volumes = tuple(Volume(name=f"v{index}", size_gib=1) for index in range(count))
        found.add(await templates.find(replace(wanted, volumes=volumes, layer_paths=(tmp_path,) * (count % 6))))

    async with running(tmp_path, maker := Maker()) as templates:
        async with trio.open_nursery() as nursery:
            for count in range(30):
                nursery.start_soon(start, count)
        (blank,) = maker.requests
        assert (blank.config_cpio, blank.volumes, blank.layer_paths) == (TEMPLATE_CPIO, (), ())
        found |= {await templates.find(replace(wanted, owner="b")), await templates.find(replace(wanted, memory_mib=256))}
    assert len(found - {None}) == len(found) == 3


async def test_a_vm_boots_if_no_template_fits_and_a_failure_is_not_repeated(tmp_path: Path, wanted: BootRequest) -> None:
    (old := tmp_path / "old").write_bytes(b"an older runtime")
    async with running(tmp_path, maker := Maker(fails=True)) as templates:
        for change in ({"owner": ""}, {"gpus": ("0000:01:00.0",)}, {"memory_mib": 1 << 20}, {"initrd_paths": (old,)}):
            assert await templates.find(replace(wanted, **change)) is None
        assert not maker.requests
        assert [await templates.find(wanted) for _ in range(2)] == [None, None]
    assert len(maker.requests) == 1


@pytest.mark.usefixtures("autojump_clock")
async def test_a_busy_host_keeps_its_template(tmp_path: Path, wanted: BootRequest) -> None:
    async with running(tmp_path, maker := Maker(takes_s=300)) as templates:
        assert [await templates.find(wanted) for _ in range(2)] == [None, None]
        assert trio.current_time() == store.WAIT_S_MAX
        await trio.sleep(300)
        for _ in range(store.TIMEOUT_COUNT_MAX):
            template = await templates.find(wanted)
            assert template
            await templates.reject(template, "too slow", after_s=60)
        assert await templates.find(wanted) is None
    assert len(maker.requests) == 1


async def test_only_the_first_returning_vm_boots_without_a_template(tmp_path: Path, wanted: BootRequest) -> None:
    async with running(tmp_path, Maker()) as templates:
        assert [await templates.find(wanted, is_returning=True) is None for _ in range(3)] == [True, False, False]


async def test_a_restart_keeps_templates_unless_they_are_unused_or_turned_off(tmp_path: Path, wanted: BootRequest) -> None:
    async with running(tmp_path, Maker()) as templates:
        kept, unused = await templates.find(wanted), await templates.find(replace(wanted, owner="b"))
    os.utime(unused, (0, 0))
    (tmp_path / "t" / "of-an-earlier-boot").mkdir()
    async with running(tmp_path, maker := Maker()) as templates:
        assert os.listdir(tmp_path / "t") == [kept.name]
        assert (await templates.find(wanted), maker.requests) == (kept, [])
    async with running(tmp_path, Maker(), is_enabled=False) as templates:
        assert await templates.find(wanted) is None
    assert not os.listdir(tmp_path / "t")


def test_the_least_recently_used_templates_are_evicted() -> None:
    entries = [Entry(key=str(n), size_bytes=1, unused_s=n, has_clones=True) for n in range(store.TEMPLATE_COUNT_MAX + 1)]
    assert choose_evictions(entries) == [entries[-1].key]
    assert choose_evictions([replace(entries[0], size_bytes=store.TOTAL_SIZE_MAX_BYTES), entries[1]]) == ["1"]
    old = replace(entries[0], unused_s=store.UNUSED_S_MAX + 1)
    assert choose_evictions([old, replace(old, key="idle", has_clones=False)]) == ["idle"]

"""Reads of several VMs at once, in real threads."""

import itertools
from contextlib import asynccontextmanager
from types import SimpleNamespace

import trio

from formation.backup.keyring import Keyring
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.backup.store import ObjectStore
from formation.testing.hypervisor import FakeDisk
from formation.vmm.copies.runner import staging
from formation.vmm.disks.live_restore.service import LiveRestores
from formation.vmm.hypervisor.capture import Capture
from tests.unit.vmm.fakes import record


class EndlessDisk:
    name, size_bytes, is_incremental = "root", 1 << 44, False

    def blocks(self):
        return itertools.count()

    def read(self, block):
        return bytes(BLOCK_SIZE_BYTES)


async def test_endless_reads_take_turns_with_a_small_one_and_can_be_cancelled(tmp_path, monkeypatch):
    monkeypatch.setattr(staging, "TURN_S", 0.01)

    @asynccontextmanager
    async def capture(vm_id, since):
        disk = FakeDisk("root", b"data") if vm_id == "small" else EndlessDisk()
        yield Capture(disks=[disk], taken_ms=1, pause_ms=0, token="t")

    async def find_nothing(_record):
        return None

    context = SimpleNamespace(
        secrets=SimpleNamespace(find=find_nothing), check_integrity=find_nothing, live=LiveRestores(tmp_path)
    )
    stager, reading = staging.Stager(context, lambda: 1 << 40), set()

    async def stage(vm_id):
        store = ObjectStore(tmp_path / vm_id)
        return await stager.stage(
            record(vm_id),
            store,
            Keyring.generate(),
            None,
            capture_since=lambda since: capture(vm_id, since),
            progress=lambda *_: reading.add(vm_id),
            on_captured=lambda _: None,
        )

    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            for number in range(staging.CONCURRENCY_MAX):
                nursery.start_soon(stage, f"large{number}")
            while len(reading) < staging.CONCURRENCY_MAX:  # noqa: ASYNC110 - threads set it
                await trio.sleep(0.01)
            assert (await stage("small")).new_bytes
            nursery.cancel_scope.cancel()
        # The cancelled reads have returned their slots.
        assert (await stage("small")).disks == ("root",)

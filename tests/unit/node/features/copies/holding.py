"""A VM on complete nodes whose points the test takes by hand, so that it controls every step of the runner."""

from contextlib import asynccontextmanager
from random import Random

import trio

from formation.backup.keyring import seal_keyring
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.event import CopiesPlanned, PointRecorded
from formation.state.change_feed import Level
from tests.sim.machines import cluster
from tests.unit.backup.points import KEYRING, MemoryDisk, file_of, restored, write
from tests.unit.node.nodes import NO_IMAGE, USER, now_ms


def noise(numbers, *, seed=0, size_bytes=BLOCK_SIZE_BYTES):
    """Return blocks that compress to `size_bytes`."""
    return {number: Random(f"{seed} {number}").randbytes(size_bytes).ljust(BLOCK_SIZE_BYTES, b"\0") for number in numbers}


class HandRunner:
    """Indices are those of the cluster's nodes: `runner`, and the `others`."""

    def __init__(self, nodes, vm_id):
        self.nodes, self.vm_id = nodes, vm_id
        self.runner = nodes.holder(vm_id)
        self.others = [index for index in nodes.running if index != self.runner]

    def id(self, index):
        return self.nodes.keys[index].node_id

    def copies(self, index):
        return self.nodes[index].vmm.copies

    def store(self, index):
        return self.copies(index).stores.open(self.vm_id)

    def folder(self, index):
        return self.nodes.folder / f"n{index}" / "vms" / "copies" / self.vm_id

    @property
    def set(self):
        return self.nodes[self.nodes.seen_by].state.view.backup_set(self.vm_id)

    def held_by(self, index):
        return [point.number for point in self.set.points if self.id(index) in point.holders]

    def content_at(self, index, root):
        return restored(self.store(index), root)[1]

    def damage(self, index, object_id):
        path = file_of(self.store(index), object_id)
        path.write_bytes(path.read_bytes()[:-1] + b"?!")

    def blocks_of(self, index, root):
        store = self.store(index)
        pages = set(store.walk(root, index_only=True))
        return [one for one in store.walk(root) if one not in pages]

    async def append(self, event):
        with trio.fail_after(60):
            await self.nodes[self.runner].state.append_event(event, self.vm_id, level=Level.FINAL)
        await self.nodes.await_height(self.nodes[self.runner].state.status().height)

    async def plan(self, *holders):
        sealed = () if self.set else (seal_keyring(KEYRING, USER.public_key),)
        fence = self.nodes.record(self.vm_id).placement.fence
        await self.append(CopiesPlanned(fence=fence, holders=tuple(map(self.id, holders)), sealed_keys=sealed))

    @asynccontextmanager
    async def written(self, content, **options):
        async with self.copies(self.runner).stores.pin(self.vm_id, None):
            yield write(self.store(self.runner), MemoryDisk(content), **options)

    async def send(self, point, to, **options):
        transfer = self.copies(self.runner).transfer
        return await transfer.request_copy(
            self.id(to), self.vm_id, point.root, options.pop("size_bytes", point.size_bytes), **options
        )

    async def take(self, content, *holders):
        """Write, send and record a point, and return its root."""
        async with self.written(content) as point:
            receipts = tuple([await self.send(point, holder) for holder in holders])
            fence = self.nodes.record(self.vm_id).placement.fence
            fields = {"taken_ms": now_ms(), "size_bytes": point.size_bytes, "image": NO_IMAGE}
            await self.append(PointRecorded(fence=fence, root=point.root, receipts=receipts, **fields))
        await self.copies(self.runner).stores.collect(self.vm_id)
        return point.root


@asynccontextmanager
async def hand_runner(folder, *, voters=3):
    async with cluster(folder, voters=voters) as nodes:
        yield HandRunner(nodes, await nodes.run_vm())

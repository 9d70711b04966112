"""Complete nodes in virtual time, for testing VMs and their data. Only the network, images and hypervisor are fakes.

`Cluster.check` verifies these invariants:

    D1  Synced data that its owner did not delete is still on some disk.
    D2  A VM with failover off is never stopped by the cluster.
    A1  A guest has the architecture that its node offers.
    A2  A VM with a volume never changes its architecture.
"""

import json
from contextlib import asynccontextmanager
from itertools import count

import trio
from msgspec.structs import replace

from formation import __version__
from formation.core.event import ImageBuilt, ImageHeld, VmDeleted
from formation.core.ids import vm_id_of
from formation.core.linux.architecture import AMD64, ARM64
from formation.core.spec.architectures import with_offer
from formation.state.change_feed import Level
from tests.unit.node.nodes import NO_IMAGE, Nodes, advertised, eventually, requested
from tests.unit.vmm.fakes import FakeImage, FakePack

TICK_S = 0.5
ARM_PREFIX = "sha256:aaaa"
"""Begins the digests of arm64 images."""


async def resolve_image(digest, **options):
    image = await FakePack().resolve_image(digest, **options)
    kernel = replace(image.manifest.kernel, media_type=ARM64.kernel_media_type)
    return FakeImage(manifest=replace(image.manifest, kernel=kernel)) if digest.startswith(ARM_PREFIX) else image


class InvariantError(AssertionError):
    """An invariant was violated. The message starts with its name."""


class Cluster(Nodes):
    """A cluster in which every node runs VMs. One task simulates all guards."""

    images = ()
    """The fake images that every machine reports as stored, also after a restart."""

    def __init__(self, folder, nursery, *, voters, observers, seed=0):
        super().__init__(folder, voters=voters, observers=observers, hosts=frozenset(range(voters + observers)), seed=seed)
        self.versions = dict.fromkeys(range(len(self.keys)), __version__)
        self.synced = {}
        """VM id -> rows that its guests wrote."""
        self.protected = {}
        """VM id -> the process of a VM with failover off, which only a power cut may end."""
        self.down = set()
        self.cut_off = set()
        self._nursery = nursery
        self._numbers = count()
        self._with_data = {}
        """VM id -> the architecture with which it first had a volume."""

    def make(self, index):
        node = super().make(index)
        node.pack.resolve_image, stored = resolve_image, node.pack.images
        node.pack.images = lambda: (*stored(), *self.images)
        return node

    def advertisement(self, index, node):
        return advertised(
            node, version=self.versions[index], cordon=node.vmm.cordon, labels=with_offer({}, self.offer(index).name)
        )

    def offer(self, index):
        return self.settings.get(index, {}).get("architecture", AMD64)

    # --- faults ---

    async def kill(self, *indices):
        """End node processes; their guests keep running."""
        for index in set(indices) - self.down:
            self.down.add(index)
            await self.stop(index)
            del self.running[index]

    async def cut_power(self, *indices):
        await self.kill(*indices)
        for index in indices:
            for vm_id, process in list(self.worlds[index].processes.items()):
                if self.protected.get(vm_id) is process:
                    del self.protected[vm_id]
                process.crash("the power was cut")

    async def boot_machines(self, *indices):
        for index in indices:
            if index in self.down:
                self.down.remove(index)
                await self.start(self._nursery, index)
        self.partition(*self.cut_off)

    def partition(self, *indices):
        """Isolate these nodes from the rest. Without arguments, heal the partition."""
        self.cut_off = set(indices)
        if not indices:
            self.network.heal()
            return
        ids = [key.node_id for key in self.keys]
        self.network.partition([ids[i] for i in indices], [one for i, one in enumerate(ids) if i not in indices])

    # --- users ---

    @property
    def seen_by(self):
        return min(set(self.running) - self.cut_off)

    async def await_others(self):
        """Wait until the nodes on `seen_by`'s side are as far as it is."""
        await self.await_height(self[self.seen_by].state.status().height, without=self.cut_off)

    async def submit(self, event, vm_id=""):
        intent = self.sign(event, vm_id)
        with trio.fail_after(60):
            await self[self.seen_by].state.append_intent(intent, level=Level.FINAL)
        return vm_id or vm_id_of(intent.digest)

    async def share_image(self):
        """Record that all nodes store the image of `run_vm`. No copy counts without that."""
        size = requested(NO_IMAGE).spec.resources
        built = ImageBuilt(name="hello", size_bytes=1, built_by=self.keys[0].node_id, resources=size, expose=())
        self.images = (NO_IMAGE,)
        await self[0].state.append_event(built, NO_IMAGE, level=Level.FINAL)
        for node in self.running.values():
            await node.state.append_event(ImageHeld(), NO_IMAGE, level=Level.FINAL)

    async def run_vm(self, name="db", **fields):
        vm_id = await self.submit(requested(NO_IMAGE, name, **fields))
        await self.settle(vm_id)
        return vm_id

    async def delete(self, vm_id):
        self.protected.pop(vm_id, None)
        self.synced.pop(vm_id, None)
        await self.submit(VmDeleted(), vm_id)

    def record(self, vm_id):
        return self[self.seen_by].state.view.vm(vm_id)

    def holder(self, vm_id):
        placement = self.record(vm_id).placement
        return None if placement is None else [key.node_id for key in self.keys].index(placement.node_id)

    def runs_on(self, vm_id):
        return [i for i, world in enumerate(self.worlds) if vm_id in world.processes and not world.processes[vm_id].is_paused]

    async def settle(self, vm_id, within_s=120):
        """Wait until the VM runs only on its lease holder."""

        def is_settled():
            record = self.record(vm_id)
            is_ready = record is not None and record.status.phase == "running"
            return (
                is_ready and record.status.generation == record.spec.generation and self.runs_on(vm_id) == [self.holder(vm_id)]
            )

        await eventually(is_settled, within_s)

    def write(self, vm_id):
        """Make every running instance sync a new row, and return the last row."""
        row = None
        for index in self.runs_on(vm_id):
            row = f"row {next(self._numbers)}"
            self.worlds[index].data.setdefault(vm_id, []).append(row)
            self.synced.setdefault(vm_id, set()).add(row)
        return row

    def rows(self, vm_id):
        """Return the rows on the disk of the VM's only instance."""
        (index,) = self.runs_on(vm_id)
        return self.worlds[index].data.get(vm_id, [])

    def protect(self, vm_id):
        (index,) = self.runs_on(vm_id)
        self.protected[vm_id] = self.worlds[index].processes[vm_id]

    # --- invariants ---

    def retained_rows(self):
        return {row for path in self.folder.glob("*/vms/retained/*/*.raw") for row in json.loads(path.read_bytes())[2]}

    def check_architectures(self):
        for index, world in enumerate(self.worlds):
            for vm_id, process in world.processes.items():
                has = process.request.architecture
                if has is not self.offer(index):
                    raise InvariantError(f"A1: {vm_id} runs as {has} on n{index}, which offers {self.offer(index)}")
                if process.plugged and self._with_data.setdefault(vm_id, has) is not has:
                    raise InvariantError(f"A2: {vm_id} has a volume, and has changed to {has}")

    def check(self):
        self.check_architectures()
        on_disk = self.retained_rows().union(*(rows for world in self.worlds for rows in world.data.values()))
        for vm_id, rows in self.synced.items():
            if lost := rows - on_disk:
                raise InvariantError(f"D1: {sorted(lost)} of {vm_id} are on no disk")
        for vm_id, process in self.protected.items():
            if process.has_ended:
                raise InvariantError(f"D2: {vm_id} has failover off, and was stopped")

    async def guard(self):
        while True:
            await trio.sleep(TICK_S)
            for world in self.worlds:
                for process in list(world.processes.values()):
                    if trio.current_time() >= process.runs_until_s:
                        process.crash("the hypervisor was killed by signal 9 (SIGKILL)")


@asynccontextmanager
async def cluster(folder, *, voters=4, observers=0, old=(), arm=(), seed=0):
    """Yield a running cluster, and check its invariants at the end.

    Args:
      old: the nodes that advertise version 0.1.0.
      arm: those that offer arm64.
    """
    failure = None
    async with trio.open_nursery() as nursery:
        made = Cluster(folder, nursery, voters=voters, observers=observers, seed=seed)
        made.settings |= {index: {"architecture": ARM64} for index in arm}
        made.versions |= dict.fromkeys(old, "0.1.0")
        nursery.start_soon(made.guard)
        await made.start(nursery, *range(voters + observers))
        await eventually(lambda: len(made[0].state.view.nodes(Level.FINAL)) == voters)
        try:
            yield made
            made.check()
        except Exception as exc:  # noqa: BLE001 - raised below, outside the nursery's exception group
            failure = exc
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure

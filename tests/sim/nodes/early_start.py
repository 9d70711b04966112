"""A hypervisor whose guests start before their volumes have arrived.

Its disks are real files, which the product's own transfer fills. A volume's first block has the JSON of the other simulated
disks, and arrives at once. The other blocks are white space, and each takes `BLOCK_S`.
"""

import json
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace

import trio

from formation.backup.incomplete_disk import UnreadDisk, still_restoring, trailer_of
from formation.backup.source import BLOCK_SIZE_BYTES
from formation.core.units import GIB
from formation.testing.hypervisor import FakeDisk
from formation.vmm.disks import integrity
from formation.vmm.disks.live_restore import fill, service
from formation.vmm.disks.live_restore.blocks import Blocks
from formation.vmm.hypervisor.hardware import ROOT_DISK
from formation.vmm.hypervisor.process.layout import disk_file
from tests.sim.nodes import world
from tests.sim.nodes.checks import REPAIR_S_MAX
from tests.sim.nodes.hypervisor import Host, Hypervisor, Process

BLOCK_COUNT, BLOCK_S = 8, 20
# For drawn plans: a transfer outlasts the next action's first steps, but not the time within which copying must resume.
SHORT_BLOCK_S = 5
TAIL = b"".join((b"\n" * number).ljust(BLOCK_SIZE_BYTES) for number in range(BLOCK_COUNT))


def start_early(patch, *, block_s=BLOCK_S):
    async def copy(blocks, numbers, target, copy=Blocks.copy):
        await trio.sleep(block_s * any(numbers))
        await copy(blocks, numbers, target)

    patch.setattr(world, "Host", PaddedHost)
    patch.setattr(world, "Hypervisor", EarlyHypervisor)
    patch.setattr(service, "WORTHWHILE_MIN_BYTES", 0)
    patch.setattr(service, "FIRST_BLOCK_COUNT", 1)
    patch.setattr(fill, "BATCH_COUNT_MAX", 1)
    patch.setattr(Blocks, "copy", copy)
    patch.setattr(integrity, "trailer_of", _with_simulated_size)


def _with_simulated_size(path):
    return (trailer := trailer_of(path)) and trailer._replace(size_bytes=_first_block(path)[1] * GIB)


def _first_block(path):
    with path.open("rb") as file:
        return json.loads(file.read(BLOCK_SIZE_BYTES))


def incomplete_files(cluster):
    """Return the volumes on all machines that lack data, judged by their content."""
    return [path for path in sorted(cluster.folder.glob(f"n*/vms/**/{disk_file('*')}")) if not _is_whole(path)]


async def check_completion(cluster):
    """After the faults every transfer must end, unless its machine or its source may have been destroyed."""
    with trio.move_on_after(REPAIR_S_MAX):
        while lacking := incomplete_files(cluster):  # noqa: ASYNC110 - no event
            await trio.sleep(SHORT_BLOCK_S)
    if lacking and not cluster.destroyed:
        cluster.checks.fail("repairs", f"{lacking[0]} is still incomplete")


def _is_whole(path):
    return path.read_bytes()[BLOCK_SIZE_BYTES:] == TAIL


class PaddedHost(Host):
    def disk_content(self, vm_id, name):
        return super().disk_content(vm_id, name).ljust(BLOCK_SIZE_BYTES) + (b"" if name == ROOT_DISK else TAIL)


class EarlyProcess(Process):
    @property
    def _hypervisor(self):
        return self.cluster.hypervisors[self.index]

    async def add_disk(self, volume):
        await super().add_disk(volume)
        self._hypervisor.write_back(self.vm_id)

    async def grow_disk(self, name, size_gib):
        if size_gib > self._world.disks[self.vm_id][name] and trailer_of(self._hypervisor._path(self.vm_id, name)):
            raise still_restoring(name)
        await super().grow_disk(name, size_gib)

    async def snapshot(self, folder):
        self._hypervisor.check_whole(self.vm_id, "saved in a snapshot")
        await super().snapshot(folder)

    async def send(self, open_channel, *, is_seeded=False):
        self._hypervisor.check_whole(self.vm_id, "migrated")
        return await super().send(open_channel, is_seeded=is_seeded)


class EarlyHypervisor(Hypervisor):
    def __init__(self, cluster, index, clock):
        super().__init__(cluster, index, clock)
        self.capabilities = replace(self.capabilities, starts_early=True)
        self._folder = cluster.folder / f"n{index}" / "vms"

    def _path(self, vm_id, name):
        return self._folder / vm_id / disk_file(name)

    def check_whole(self, vm_id, action):
        if not all(_is_whole(self._path(vm_id, name)) for name in self.volumes(vm_id)):
            self.cluster.checks.fail("empty", f"an incomplete disk of {self.cluster.name_of(vm_id)} was {action}")

    def write_back(self, vm_id):
        """Create the missing files, and put the guest's rows into the first block of the others."""
        (self._folder / vm_id).mkdir(parents=True, exist_ok=True)
        for name in self.world.disks.get(vm_id, ()):
            path, content = self._path(vm_id, name), self.world.disk_content(vm_id, name)
            if path.exists():
                with path.open("r+b") as file:
                    file.write(content[:BLOCK_SIZE_BYTES])
            else:
                path.write_bytes(content)

    def _load(self, vm_id, path, name=""):
        saved_name, size_gib, rows = _first_block(path)
        self.world.disks.setdefault(vm_id, {})[name or saved_name] = size_gib
        self.world.data[vm_id] = list(dict.fromkeys((*self.world.data.get(vm_id, ()), *rows)))

    def make_vm(self, request):
        self.write_back(request.vm_id)
        return EarlyProcess(self, request)

    def follow_restores(self, need):
        self._need = need

    @asynccontextmanager
    async def capture(self, vm_id, *, since):
        """As with a real hypervisor, an incomplete disk has only the blocks that are in its file."""
        trailers = {name: trailer for name in self.volumes(vm_id) if (trailer := trailer_of(self._path(vm_id, name)))}
        for trailer in trailers.values() if vm_id in self.world.processes else ():
            await self._need(trailer.restore_id, 0, BLOCK_SIZE_BYTES, True)
        async with super().capture(vm_id, since=since) as capture:
            if trailers:
                self.write_back(vm_id)
            disks = [self._as_in_file(vm_id, disk) if disk.name in trailers else disk for disk in capture.disks]
            yield replace(capture, disks=disks)

    def _as_in_file(self, vm_id, disk):
        if vm_id not in self.world.processes:
            return UnreadDisk(name=disk.name, size_bytes=disk.size_bytes)
        return FakeDisk(disk.name, self._path(vm_id, disk.name).read_bytes()[: disk.size_bytes])

    def _clear(self, vm_id):
        super()._clear(vm_id)
        shutil.rmtree(self._folder / vm_id, ignore_errors=True)

    async def drop_volume(self, vm_id, name):
        await super().drop_volume(vm_id, name)
        self._path(vm_id, name).unlink(missing_ok=True)

    async def move_in(self, vm_id, source):
        for path in sorted(source.rename(self._folder / vm_id).iterdir()):
            self._load(vm_id, path)

    async def move_out(self, vm_id, target):
        self.write_back(vm_id)
        self._stamp((self._folder / vm_id).rename(target).iterdir())
        self._clear(vm_id)

    async def move_volume_in(self, vm_id, name, source):
        self.write_back(vm_id)
        self._load(vm_id, source.rename(self._path(vm_id, name)), name)

    async def move_volume_out(self, vm_id, name, target):
        self.write_back(vm_id)
        self._stamp([self._path(vm_id, name).rename(target)])
        del self.world.disks[vm_id][name]
        self.world.drop_rows(vm_id, name)

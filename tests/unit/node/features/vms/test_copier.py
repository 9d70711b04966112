"""The runner's side of copies, on complete nodes in virtual time."""

import dataclasses
import errno
import random
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from formation.backup.reader import read_manifest, restore_disk
from formation.backup.source import BLOCK_SIZE_BYTES as BLOCK
from formation.core.errors import ConflictError, HostError, QuorumError, UnavailableError
from formation.core.event import PointRecorded, SnapshotWished, VmCopiesSet, VmDesired, VmSubmitted
from formation.core.event.copies import sign_receipt
from formation.core.model.copies import STRETCHED, CopyPolicy, CopyStatus
from formation.core.spec import Desired, VolumeSpec, WhenCutOff
from formation.state.change_feed import Level
from formation.vmm import ledger
from formation.vmm.copies.runner.progress import NO_OTHER_NODE
from formation.vmm.hypervisor.capture import Capture
from tests.sim.machines import cluster
from tests.unit.backup.points import file_of
from tests.unit.node.features.vms.test_durability import PAST_LEASE_S
from tests.unit.node.nodes import NO_IMAGE, eventually, now_ms

pytestmark = pytest.mark.slow

EVERY_S = 5
DATA = VolumeSpec(name="data", size_gib=1, path="/data")


@dataclass(frozen=True)
class Source:
    content: bytes
    changed: list[int] | None
    name: str = "data"

    @property
    def size_bytes(self):
        return len(self.content)

    @property
    def is_incremental(self):
        return self.changed is not None

    def blocks(self):
        return iter(range(len(self.content) // BLOCK) if self.changed is None else self.changed)

    def read(self, block):
        return self.content[block * BLOCK : (block + 1) * BLOCK]


class Disk:
    """A disk of several blocks that tracks its changes, in place of the fake hypervisor's."""

    def __init__(self, block_count):
        self._rng = random.Random(1)
        self.content = bytearray(self._rng.randbytes(block_count * BLOCK))
        self.writes = []
        self.captures = []
        """(time, whether it was incremental)"""
        self.pause_ms = 0
        self.hang = None

    def write(self, block, data=None):
        self.content += bytes(max(0, (block + 1) * BLOCK - len(self.content)))
        self.content[block * BLOCK : (block + 1) * BLOCK] = data or self._rng.randbytes(BLOCK)
        self.writes.append(block)

    @asynccontextmanager
    async def capture(self, vm_id, *, since):
        if self.hang is not None:
            await self.hang.wait()
        self.captures.append((trio.current_time(), bool(since)))
        source = Source(bytes(self.content), sorted(set(self.writes[int(since) :])) if since else None)
        yield Capture(disks=[source], taken_ms=now_ms(), pause_ms=self.pause_ms, token=str(len(self.writes)))


class Copied:
    """A VM with copies. With `disk`, points are taken from that."""

    def __init__(self, nodes, disk=None):
        self.nodes, self.disk, self.vm_id = nodes, disk, ""
        if disk is not None:
            make = nodes.make
            nodes.make = lambda index: self._equip(make(index))
            for node in nodes.running.values():
                self._equip(node)

    def _equip(self, node):
        node.vmm.copies.context.hypervisor.capture = self.disk.capture
        return node

    async def start(self, *, count=1, **fields):
        base = {"name": "db", "image": NO_IMAGE, "image_name": "hello", "vcpus": 1, "memory_mib": 256, "disk_gib": 1}
        policy = CopyPolicy(count=count, every_s=EVERY_S)
        event = VmSubmitted(**base | {"volumes": (DATA,), "failover_s": 0, "copies": policy} | fields)
        self.vm_id = await self.nodes.submit(event)
        await self.nodes.settle(self.vm_id)
        return self

    @property
    def runner(self):
        return self.nodes.holder(self.vm_id)

    @property
    def copier(self):
        return self.nodes[self.runner].vmm.copies.copier

    @property
    def set(self):
        return self.nodes[self.nodes.seen_by].state.view.backup_set(self.vm_id, Level.FINAL)

    @property
    def head(self):
        return self.set and self.set.head and self.set.point(self.set.head.number)

    @property
    def status(self):
        return self.nodes.record(self.vm_id).status.copy

    def indices(self, node_ids):
        return sorted(index for index, key in enumerate(self.nodes.keys) if key.node_id in node_ids)

    async def planned(self):
        await eventually(lambda: self.set and self.set.holders)
        return self.indices(self.set.holders)

    async def next_point(self, within_s=60):
        """Wait for a point that is taken from now on."""
        since_ms = now_ms()
        await eventually(lambda: self.head and self.head.taken_ms >= since_ms, within_s)
        return self.head

    async def first_point(self, within_s=60):
        await eventually(lambda: self.head, within_s)
        return self.head

    async def content(self, index=None):
        """Return the head's volume from the store of one holder alone."""
        index = self.indices(self.head.holders)[0] if index is None else index
        keyring = await self.nodes[self.runner].vmm.copies.keys.local(self.vm_id)
        stores, target = self.nodes[index].vmm.copies.stores, self.nodes.folder / "restored"
        target.unlink(missing_ok=True)
        async with stores.pin(self.vm_id, None):
            store = stores.open(self.vm_id)
            assert read_manifest(store.get(self.head.root), keyring).attachment
            restore_disk(store, keyring, self.head.root, "data", target)
        return target.read_bytes()

    def stored_bytes(self, index):
        folder = self.nodes.folder / f"n{index}" / "vms" / "copies" / self.vm_id
        return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())

    def slow_down(self, index, lag_s=0.4):
        self.nodes.network.lag_s[self.nodes.keys[index].node_id] = lag_s


def record_events(node):
    """Return a list to which the verbs of a node's copy events are appended from now on."""
    verbs, state = [], node.state
    for name in ("append_event", "append_event_nowait"):
        original = getattr(state, name)

        def append(event, *args, _append=original, **options):
            if event.verb.startswith(("cop", "point", "keys")):
                verbs.append(event.verb)
            return _append(event, *args, **options)

        setattr(state, name, append)
    return verbs


async def test_points_follow_writes_zeroes_and_growth_and_an_idle_vm_costs_nothing(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(4)
        vm = await Copied(nodes, disk).start()
        first = await vm.first_point()
        assert vm.indices(first.holders) == [1 - vm.runner]
        assert await vm.content() == disk.content
        for block, data in ((1, None), (2, bytes(BLOCK)), (9, None)):
            before = vm.copier.statistics.staged_bytes
            disk.write(block, data)
            await vm.next_point(within_s=2 * EVERY_S)
            assert await vm.content() == disk.content
            assert vm.copier.statistics.staged_bytes - before < 1.05 * BLOCK

        verbs, before = record_events(nodes[vm.runner]), vm.copier.statistics.staged_bytes
        await trio.sleep(4 * EVERY_S)
        await eventually(lambda: vm.stored_bytes(vm.runner) < BLOCK, 600)
        assert (verbs, vm.copier.statistics.staged_bytes, vm.status) == ([], before, CopyStatus())

        runner, head = vm.runner, vm.head
        await nodes.kill(runner)
        await nodes.boot_machines(runner)
        verbs = record_events(nodes[runner])
        await trio.sleep(4 * EVERY_S)
        assert (verbs, vm.head) == ([], head)
        assert [is_incremental for _, is_incremental in disk.captures].count(False) == 1


async def test_slow_transfers_and_a_hung_guest_do_not_delay_captures(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(1)
        vm = await Copied(nodes, disk).start()
        await vm.first_point()
        syncs = []

        async def hang(arguments, **_):
            syncs.append(arguments)
            await trio.sleep_forever()

        nodes.worlds[vm.runner].processes[vm.vm_id].agent.run = hang
        vm.slow_down(1 - vm.runner, 0.1)
        await trio.sleep(2 * EVERY_S)
        del disk.captures[:]
        for _ in range(6 * EVERY_S):
            disk.write(0)
            await trio.sleep(1)
        times = [at_s for at_s, _ in disk.captures]
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([EVERY_S] * 5, abs=0.1)
        assert now_ms() - vm.head.taken_ms < 2 * EVERY_S * 1000
        assert [arguments[-1] for arguments in syncs] == ["sync"]


async def test_a_cluster_of_one_keeps_a_backup_and_copies_once_a_node_joins(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        await nodes[1].state.append_event(replace_disk(nodes, 1, 0), nodes.keys[1].node_id, level=Level.CERTIFIED)
        disk = Disk(2)
        vm = await Copied(nodes, disk).start()
        assert vm.indices((await vm.first_point()).holders) == [0]
        disk.write(0)
        await eventually(lambda: vm.status.behind_since_ms and vm.status.problem == "n1 has no space")
        assert len(disk.captures) == 1

        await nodes[1].state.append_event(replace_disk(nodes, 1, 100), nodes.keys[1].node_id)
        await eventually(lambda: vm.indices(vm.head.holders) == [1] and vm.status == CopyStatus())
        assert await vm.content(1) == disk.content


def replace_disk(nodes, index, disk_gib):
    advertised = nodes.advertisement(index, nodes[index])
    return replace(advertised, capacity=replace(advertised.capacity, disk_gib=disk_gib))


async def test_alone_a_vm_says_that_it_has_no_copy_and_takes_points_on_request(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm = await Copied(nodes).start()
        first = await vm.first_point()
        await eventually(lambda: vm.status.problem == NO_OTHER_NODE)
        assert (await vm.copier.copy_now(vm.vm_id)).number == first.number
        row = nodes.write(vm.vm_id)
        assert (await vm.copier.copy_now(vm.vm_id)).number == first.number + 1
        assert row.encode() in await vm.content()


async def test_a_stop_takes_a_point_and_a_request_needs_no_policy(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3) as nodes:
        vm = await Copied(nodes).start(copies=None)
        await trio.sleep(3 * EVERY_S)
        assert vm.set is None
        target = (vm.runner + 1) % 3
        with vm.copier.suspended(vm.vm_id):
            point = await vm.copier.copy_now(vm.vm_id, also_to=nodes.keys[target].node_id)
        await eventually(lambda: vm.head)
        assert (vm.set.head, vm.indices(vm.head.holders)) == (point, [target])
        assert vm.copier.base(vm.vm_id).root == vm.head.root
        with pytest.raises(ConflictError, match="not placed on this node"):
            await nodes[target].vmm.copies.copier.copy_now(vm.vm_id)

        await nodes.submit(VmCopiesSet(policy=CopyPolicy(every_s=3600)), vm.vm_id)
        await vm.copier.copy_now(vm.vm_id)
        row = nodes.write(vm.vm_id)
        await trio.sleep(EVERY_S)
        before = vm.head
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm.vm_id)
        await eventually(lambda: vm.head.number > before.number)
        assert row.encode() in await vm.content()


@pytest.mark.parametrize("fault", ["runner", "holder", "link"])
@pytest.mark.deep("faults")
async def test_a_long_first_copy_shows_progress_and_resumes(tmp_path, autojump_clock, fault):
    async with cluster(tmp_path, voters=3) as nodes:
        disk = Disk(48)
        disk.hang = trio.Event()
        vm = await Copied(nodes, disk).start()
        (holder,) = await vm.planned()
        vm.slow_down(holder, 0.8)
        disk.hang.set()
        await eventually(lambda: vm.status.activity == "sending" and vm.stored_bytes(holder) > len(disk.content) / 2, 300)
        assert (vm.head, len(disk.captures)) == (None, 1)
        assert vm.status.behind_since_ms

        runner = vm.runner
        if fault == "link":
            nodes.partition(holder)
        else:
            await nodes.kill(runner if fault == "runner" else holder)
        await trio.sleep(EVERY_S)
        nodes.partition()
        await nodes.boot_machines(runner, holder)
        vm.slow_down(holder, 0)
        received = count_puts(nodes[holder], vm.vm_id)
        await vm.first_point()
        assert await vm.content(holder) == disk.content
        assert 0 < sum(received) < 0.6 * len(disk.content)
        await eventually(lambda: vm.status == CopyStatus())


def count_puts(node, set_id):
    """Return a list of the sizes of the objects that a node stores from now on."""
    sizes, stores = [], node.vmm.copies.stores
    open_store = stores.open

    def open_counted(opened_id):
        store = open_store(opened_id)
        put = type(store).put
        store.put = lambda data, **options: (sizes.append(len(data)), put(store, data, **options))[1]
        return store

    stores.open = open_counted
    stores.open(set_id)
    return sizes


@pytest.mark.deep("faults")
async def test_a_slow_holder_does_not_hold_up_the_other(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4) as nodes:
        disk = Disk(32)
        disk.hang = trio.Event()
        vm = await Copied(nodes, disk).start(count=2)
        fast, slow = await vm.planned()
        vm.slow_down(slow, 1.0)
        disk.hang.set()
        assert vm.indices((await vm.first_point(EVERY_S)).holders) == [fast]
        disk.write(3)
        assert vm.indices((await vm.next_point(2 * EVERY_S)).holders) == [fast]
        await eventually(lambda: vm.status.problem == f"n{slow} is still receiving its copy")
        assert not vm.status.behind_since_ms
        await eventually(lambda: vm.indices(vm.head.holders) == [fast, slow] and vm.status == CopyStatus(), 300)
        assert await vm.content(slow) == disk.content


@pytest.mark.deep("faults")
async def test_a_holder_keeps_its_place_through_a_reboot_but_not_for_ever(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4) as nodes:
        disk = Disk(4)
        vm = await Copied(nodes, disk).start(copies=CopyPolicy(every_s=60))
        (holder,) = vm.indices((await vm.first_point()).holders)
        await nodes.cut_power(holder)
        disk.write(0)
        await eventually(lambda: vm.status.problem == f"n{holder} is unreachable")
        await nodes.boot_machines(holder)
        assert vm.indices((await vm.next_point(120)).holders) == await vm.planned() == [holder]

        await nodes.submit(VmCopiesSet(policy=CopyPolicy(every_s=EVERY_S)), vm.vm_id)
        await nodes.cut_power(holder)
        await eventually(lambda: not nodes[vm.runner].local.liveness.is_live(nodes.keys[holder].node_id))
        await eventually(lambda: set(vm.indices(vm.head.holders)) - {holder, vm.runner}, 3 * EVERY_S)
        (successor,) = await vm.planned()
        assert await vm.content(successor) == disk.content
        await eventually(lambda: vm.status == CopyStatus())


@pytest.mark.parametrize("fault", ["refuses", "wiped"])
async def test_a_failing_holder_is_replaced_or_refilled(tmp_path, autojump_clock, fault):
    async with cluster(tmp_path, voters=3) as nodes:
        disk = Disk(4)
        vm = await Copied(nodes, disk).start()
        (holder,) = vm.indices((await vm.first_point()).holders)
        await eventually(lambda: vm.stored_bytes(vm.runner) < BLOCK, 600)
        if fault == "refuses":

            def refuse(*_, **__):
                raise HostError("the disk is full")

            nodes[holder].vmm.copies.holder.check_room = refuse
            disk.write(1)
        else:
            await nodes.kill(holder)
            shutil.rmtree(tmp_path / f"n{holder}" / "vms" / "copies" / vm.vm_id)
            await nodes.boot_machines(holder)
        await eventually(lambda: vm.copier.statistics.point_count > 1, 400)
        (now,) = await vm.planned()
        assert now != holder or fault == "wiped"
        await eventually(lambda: now in vm.indices(vm.head.holders))
        assert await vm.content(now) == disk.content


async def test_a_staged_block_that_is_damaged_before_it_is_sent_is_read_again(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(2)
        disk.hang = trio.Event()
        vm = await Copied(nodes, disk).start()
        copies = nodes[vm.runner].vmm.copies
        request_copy = copies.transfer.request_copy

        async def damage_once(node_id, set_id, root, *args):
            copies.transfer.request_copy, store = request_copy, copies.stores.open(set_id)
            file_of(store, list(store.walk(root))[-1]).write_bytes(b"damaged")
            return await request_copy(node_id, set_id, root, *args)

        copies.transfer.request_copy = damage_once
        disk.hang.set()
        assert vm.indices((await vm.first_point()).holders) == [1 - vm.runner]
        assert await vm.content() == disk.content


async def test_a_suspect_without_a_replacement_gets_only_the_changes(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(2)
        vm = await Copied(nodes, disk).start()
        (holder,) = (await vm.first_point()).holders
        nodes[vm.runner].vmm.copies.upkeep._sampler.suspects = lambda _: {holder: "does not serve its copy"}
        del disk.captures[:]
        disk.write(0)
        await trio.sleep(4 * EVERY_S)
        assert {is_incremental for _, is_incremental in disk.captures} == {True}
        assert (vm.copier.statistics.point_count, await vm.content()) == (2, disk.content)
        assert vm.status.problem == f"n{1 - vm.runner} does not serve its copy"


async def test_an_unreadable_directory_of_vms_is_reported_and_does_not_end_the_node(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        vm = await Copied(nodes).start()
        await vm.first_point()
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm.vm_id)
        await trio.sleep(2 * EVERY_S)
        copier, context = vm.copier, vm.copier.context

        def inventory():
            raise OSError(errno.EIO, "Input/output error")

        copier.context = dataclasses.replace(context, hypervisor=SimpleNamespace(inventory=inventory))
        await eventually(lambda: "Input/output error" in vm.status.problem)
        copier.context = context
        await eventually(lambda: vm.status == CopyStatus(), 120)


@pytest.mark.deep("faults")
async def test_a_new_lease_that_cannot_be_written_down_shows_that_copies_have_stopped(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path, voters=4) as nodes:
        vm = await Copied(nodes).start()
        fence, runner = (await vm.first_point()).fence, vm.runner

        def write_durably(*_):
            raise HostError("cannot write held.json: No space left on device")

        with monkeypatch.context() as patch:
            patch.setattr(ledger, "write_durably", write_durably)
            nodes.partition(runner)
            await trio.sleep(PAST_LEASE_S)
            nodes.partition()
            await eventually(lambda: nodes.record(vm.vm_id).placement.fence != fence, 120)
            await eventually(lambda: vm.status.behind_since_ms and "No space" in vm.status.problem, 60)
            assert nodes.runs_on(vm.vm_id) == [runner]
        await eventually(lambda: vm.status == CopyStatus(), 120)
        nodes.write(vm.vm_id)
        assert (await vm.next_point()).fence != fence


async def test_a_disk_larger_than_the_free_space_is_copied_in_passes(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(64)
        disk.hang = trio.Event()
        vm = await Copied(nodes, disk).start()
        runner, used = vm.runner, []
        space_bytes = 0

        def spare_bytes():
            used.append(vm.stored_bytes(runner))
            return space_bytes - used[-1]

        vm.copier._parts.stager._spare_bytes = spare_bytes
        disk.hang.set()
        await eventually(lambda: "no space to prepare a point" in vm.status.problem)
        space_bytes = len(disk.content) * 3 // 4
        await vm.first_point(120)
        assert space_bytes / 2 < max(used) < space_bytes
        assert (vm.set.last_number, vm.copier.statistics.staged_bytes < 1.05 * len(disk.content)) == (1, True)
        assert await vm.content() == disk.content


async def test_a_stuck_copier_shows_as_behind_and_long_pauses_stretch_the_interval(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(1)
        vm = await Copied(nodes, disk).start()
        await vm.first_point()
        disk.hang = trio.Event()
        await eventually(lambda: vm.status.behind_since_ms, 4 * EVERY_S)
        disk.pause_ms = 600
        disk.hang.set()
        await eventually(lambda: vm.status.problem == STRETCHED)
        del disk.captures[:]
        await trio.sleep(61)
        assert len(disk.captures) == 2


async def test_in_a_partition_only_the_side_with_the_lease_records_points(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4) as nodes:
        vm = await Copied(nodes).start(failover_s=20, when_cut_off=WhenCutOff.RUN)
        kept = nodes.write(vm.vm_id)
        before = await vm.next_point()
        old, old_copier = vm.runner, vm.copier
        nodes.partition(old)
        await eventually(lambda: vm.runner != old and len(nodes.runs_on(vm.vm_id)) == 2, 120)
        verbs, capture_count = record_events(nodes[old]), old_copier.statistics.capture_count
        nodes.worlds[old].data[vm.vm_id].append("stale")
        nodes.worlds[vm.runner].data[vm.vm_id].append("fresh")
        after = await vm.next_point()
        with pytest.raises(QuorumError):
            await old_copier.copy_now(vm.vm_id)
        assert (verbs, old_copier.statistics.capture_count) == ([], capture_count)

        nodes.partition()
        await nodes.settle(vm.vm_id)
        fields = {"root": before.root, "taken_ms": now_ms(), "size_bytes": 1, "image": NO_IMAGE}
        receipt = sign_receipt(nodes.keys[old], vm.vm_id, before.root, is_verified=True)
        for fence in (before.fence, after.fence):
            event = PointRecorded(fence=fence, receipts=(receipt,), **fields)
            with pytest.raises(ConflictError, match="under this fence"):
                await nodes[old].state.append_event(event, vm.vm_id, level=Level.FINAL)
        content = await vm.content()
        assert (kept.encode() in content, b"fresh" in content, b"stale" in content) == (True, True, False)
        assert vm.set.point(before.number).holders


async def test_rubbish_from_the_runner_displaces_no_good_point(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4) as nodes:
        vm = await Copied(nodes).start(failover_s=20)
        row = nodes.write(vm.vm_id)
        good, runner = await vm.next_point(), vm.runner
        assert good.is_verified
        with vm.copier.suspended(vm.vm_id):
            for number in range(20):
                root = bytes([number]) * 32
                receipt = sign_receipt(nodes.keys[runner], vm.vm_id, root, is_verified=True)
                fields = {"fence": good.fence, "taken_ms": now_ms(), "size_bytes": 1, "image": NO_IMAGE}
                await nodes[runner].state.append_event(
                    PointRecorded(root=root, receipts=(receipt,), **fields), vm.vm_id, level=Level.FINAL
                )
            await trio.sleep(2 * EVERY_S)
            assert vm.set.point(good.number) == good
        await vm.next_point()
        assert row.encode() in await vm.content()


async def test_a_restored_snapshot_is_copied_and_the_disks_that_it_replaces_are_not(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(2)
        vm = await Copied(nodes, disk).start(copies=CopyPolicy(every_s=3600))
        await vm.first_point()
        await nodes.submit(SnapshotWished(name="old"), vm.vm_id)
        await eventually(lambda: nodes.record(vm.vm_id).status.snapshots)
        await nodes.submit(VmDesired(desired=Desired.STOPPED, generation=1), vm.vm_id)
        await eventually(lambda: len(disk.captures) == 2)
        nodes[vm.runner].vmm.copies.context.hypervisor.faults["boot"] = [UnavailableError("not yet")] * 3
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=2, boot_generation=2, restore="old"), vm.vm_id)
        await trio.sleep(1)
        with pytest.raises(ConflictError, match="about to replace"):
            await vm.copier.copy_now(vm.vm_id)
        # A restore changes the disks without the hypervisor's record of changes.
        disk.content[:BLOCK] = bytes(BLOCK)
        await vm.next_point()
        assert await vm.content() == disk.content
        assert len(disk.captures) == 3


@pytest.mark.deep("faults")
async def test_a_node_that_is_to_get_the_vm_catches_up_without_delaying_its_points(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=4) as nodes:
        disk = Disk(32)
        vm = await Copied(nodes, disk).start()
        (holder,) = vm.indices((await vm.first_point()).holders)
        target = min({0, 1, 2, 3} - {holder, vm.runner})
        vm.slow_down(target, 1.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(vm.copier.copy_now, vm.vm_id, also_to=nodes.keys[target].node_id))
            await trio.sleep(EVERY_S)
            disk.write(0)
            assert vm.indices((await vm.next_point(2 * EVERY_S)).holders) == [holder]
        assert await vm.content(target) == disk.content
        await eventually(lambda: vm.indices(vm.set.holders) == [holder])


async def test_a_deletion_does_not_wait_for_a_copy(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(1)
        disk.hang = trio.Event()
        vm = await Copied(nodes, disk).start()
        copier, world = vm.copier, nodes.worlds[vm.runner]

        async def request():
            with pytest.raises(ConflictError, match="deleted meanwhile"):
                await copier.copy_now(vm.vm_id)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            await trio.sleep(EVERY_S)
            await nodes.delete(vm.vm_id)
        await eventually(lambda: vm.vm_id not in world.disks)


async def test_a_request_falls_back_on_the_runner_but_not_for_a_named_node(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3) as nodes:
        disk = Disk(2)
        vm = await Copied(nodes, disk).start(copies=CopyPolicy(every_s=60))
        (holder,) = vm.indices((await vm.first_point()).holders)
        await nodes.cut_power(holder)
        await eventually(lambda: vm.status.problem)
        disk.write(0)
        with trio.fail_after(60):
            with pytest.raises(UnavailableError, match="unreachable"):
                await vm.copier.copy_now(vm.vm_id, also_to=nodes.keys[holder].node_id)
            point = await vm.copier.copy_now(vm.vm_id)
        await eventually(lambda: vm.set.head == point)
        assert await vm.content(vm.runner) == disk.content
        await nodes.boot_machines(holder)
        await eventually(lambda: holder in vm.indices(vm.head.holders) and vm.status == CopyStatus(), 180)
        assert await vm.planned() == [holder]


async def test_after_a_failover_the_old_runner_gets_a_copy(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=3) as nodes:
        await nodes[2].state.append_event(replace_disk(nodes, 2, 0), nodes.keys[2].node_id, level=Level.CERTIFIED)
        vm = await Copied(nodes).start(failover_s=20)
        row, old = nodes.write(vm.vm_id), vm.runner
        await vm.next_point()
        await nodes.cut_power(old)
        await eventually(lambda: vm.runner == 1 - old and vm.status.behind_since_ms, 120)
        assert (nodes.rows(vm.vm_id), vm.status.problem) == ([row], f"n{old} is unreachable; n2 has no space")
        row = nodes.write(vm.vm_id)
        await nodes.boot_machines(old)
        await eventually(lambda: old in vm.indices(vm.head.holders) and vm.status == CopyStatus())
        assert row.encode() in await vm.content(old)


async def test_the_pauses_of_requested_points_do_not_delay_the_next_copies(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        disk = Disk(1)
        vm = await Copied(nodes, disk).start()
        await vm.first_point()
        disk.pause_ms = 5000
        for _ in range(3):
            disk.write(0)
            await vm.copier.copy_now(vm.vm_id)
        disk.pause_ms, requested = 0, vm.head.number
        disk.write(0)
        await eventually(lambda: vm.head.number > requested, 2 * EVERY_S)

"""Apps that run before their data has arrived, with the real client on whole nodes in virtual time."""

from collections import Counter
from types import SimpleNamespace

import pytest
import trio

from formation.backup.incomplete_disk import IncompleteDisk
from formation.core.errors import ConflictError
from formation.core.event import SnapshotWished, VolumeGrown
from formation.core.spec import GROWING_DISK_GIB
from formation.core.units import GIB
from formation.node.features.cluster import proposer
from formation.state.machine.cluster.features import Features
from formation.vmm.copies import restorer
from formation.vmm.copies import service as copy_service
from formation.vmm.disks.live_restore.blocks import Blocks
from tests.sim.command_line import CommandLine
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.early_start import BLOCK_COUNT, BLOCK_S, incomplete_files, start_early
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.sim.test_app_backups import DB, more_rows
from tests.unit.node import asgi

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")
WAIT_S_MAX = BLOCK_COUNT * BLOCK_S + 60


async def until(condition):
    with trio.fail_after(WAIT_S_MAX):
        while not condition():  # noqa: ASYNC110 - it may be any condition
            await trio.sleep(1)


class Scene:
    """An app whose database has a copy. Its first machine is `home`."""

    def __init__(self, world, user):
        self.world, self.user = world, user
        process = world.processes("db")[0]
        self.vm_id, self.home, self.saved = process.vm.vm_id, process.index, rows_of(world)

    @property
    def node(self):
        return self.world[min(self.world.running)]

    @property
    def backups(self):
        return self.node.state.view.backup_set(self.vm_id)

    @property
    def holder(self):
        return self.world.node_ids.index(self.backups.points[-1].holders[0])

    @property
    def third(self):
        return min({0, 1, 2} - {self.home, self.holder})

    def copies(self, vm_id=""):
        return self.node.vm_views.copies(self.node.state.view.vm(vm_id or self.vm_id))

    def problems(self):
        return " ".join(each.text for each in self.node.diagnostics.problems.shown())

    async def do(self, command):
        return await self.user._terminal.run(command, min(self.world.running))

    async def started_early(self, index, service="db"):
        await until(lambda: any(each.index == index and each.model.is_healthy for each in self.world.processes(service)))
        if not incomplete_files(self.world):
            self.world.checks.fail("returns", f"{service} has waited for all of its data")

    async def recover(self, index):
        """Start the VM from its newest point on this machine."""
        self.world.checks.allow_restore("db", self.vm_id, self.backups.points[-1].root)
        before = self.world.processes("db")
        await self.do(lambda cloud: cloud.vms.get(self.vm_id).recover(to=f"n{index}"))
        await until(lambda: not set(before) & set(self.world.processes("db")))
        await self.started_early(index)

    async def restart(self, index):
        await self.world.kill(index)
        await self.world.boot_machines(index)
        await until(lambda: index in self.world.running)

    async def copied_during_transfer(self):
        """Wait until another node has what the guest has written so far."""
        now_ms = self.node.vmm.copies.context.now_ms()

        def is_copied():
            return self.copies().state == "current" and self.copies().taken_ms > now_ms

        await until(lambda: is_copied() or not incomplete_files(self.world))
        assert incomplete_files(self.world), "the point has waited for the transfer"

    async def completed(self):
        await until(lambda: not incomplete_files(self.world))


def play(story, *, node_count=3, mutation=lambda _: None, **settings):
    async def whole(world, user):
        await world.found()
        assert await user.up()
        await more_rows(world)
        scene = Scene(world, user)
        await scene.do(lambda cloud: cloud.backups.take_point(scene.vm_id))
        # As during a fault, writes do not reach a copy within the usual window.
        world.checks.fault_count += 1
        await story(scene)
        world.checks.ended.set()

    def prepare(patch):
        start_early(patch)
        patch.setattr(asgi, "ANSWER_TIMEOUT_S", WAIT_S_MAX)
        mutation(patch)

    services = {"db": DB | {"x-formation": {"vm": "shared", "failover": "off"} | settings}}
    fields = {"stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 5}
    result = run(Plan(seed=1, node_count=node_count, voter_count=node_count, services=services, **fields), prepare, play=whole)
    assert not result.check, result.describe()


def test_an_early_start_counts_its_data_without_a_further_pass_over_the_index():
    passes = []

    def watch(patch):
        async def masks(blocks, masks=Blocks.masks):
            passes.append(blocks._name)
            return await masks(blocks)

        def count_data(store, keyring, root, name, count_data=restorer.count_data):
            passes.append(name)
            return count_data(store, keyring, root, name)

        patch.setattr(Blocks, "masks", masks)
        patch.setattr(restorer, "count_data", count_data)

    async def story(scene):
        await scene.recover(scene.third)
        assert set(Counter(passes).values()) == {1}

    play(story, mutation=watch)


async def fail_over(scene):
    world, standby, number = scene.world, scene.holder, scene.backups.last_number
    await world.cut_power(scene.home)
    await scene.started_early(standby)
    await world.boot_machines(scene.home)
    written, progress = await more_rows(world), set()
    await until(lambda: scene.copies().done_bytes > scene.copies().total_bytes / 4)
    await scene.restart(standby)

    def is_complete():
        if not incomplete_files(world):
            return True
        assert scene.backups.last_number > number or scene.copies().state != "current"
        progress.add(scene.copies().done_bytes)
        return False

    await until(is_complete)
    assert len(progress) > 2
    await until(lambda: (scene.copies().state, scene.copies().activity) == ("current", ""))
    assert scene.copies().point > number
    assert scene.saved | written <= rows_of(world)


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
def test_a_failover_serves_at_once_and_its_transfer_outlasts_a_restart(vm):
    play(fail_over, vm=vm, failover="30s")


async def lose_the_machine_during_its_transfer(scene):
    world, third, standby = scene.world, scene.third, scene.holder
    await scene.recover(third)
    written = await more_rows(world)
    await scene.copied_during_transfer()
    await world.cut_power(third)
    await until(lambda: any(each.index != third and each.model.is_healthy for each in world.processes("db")))
    assert scene.saved | written <= rows_of(world)
    with trio.move_on_after(WAIT_S_MAX):
        while any(f"n{third}" not in path.parts for path in incomplete_files(world)):  # noqa: ASYNC110 - no event
            await trio.sleep(1)
        return
    world.checks.fail("empty", f"the point that n{standby} got is not whole")


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
def test_the_writes_after_an_early_start_survive_the_loss_of_the_machine(vm):
    play(lose_the_machine_during_its_transfer, vm=vm, failover="30s")


@deep
def test_the_checks_find_a_point_that_lacks_the_missing_blocks():
    with pytest.raises(AssertionError, match="is not whole"):
        play(
            lose_the_machine_during_its_transfer,
            failover="30s",
            mutation=lambda patch: patch.setattr(IncompleteDisk, "listed", lambda _: {}),
        )


@deep
def test_a_node_that_stops_names_the_guests_that_stall():
    warned = []

    async def story(scene):
        await scene.recover(0)
        await scene.restart(0)
        await scene.completed()
        await scene.restart(0)
        assert warned == [f"{APP}-db"]

    # The trace omits what a killed node logs.
    log = SimpleNamespace(warning=lambda _event, **fields: warned.append(fields["vm"]))
    play(story, vm="own", node_count=1, mutation=lambda patch: patch.setattr(copy_service, "log", log))


@deep
def test_a_restored_root_is_copied_during_the_transfer_of_its_volume():
    async def story(scene):
        world, point = scene.world, scene.backups.points[-1]
        world.checks.allow_restore("db", scene.vm_id, point.root)
        await more_rows(world)
        await scene.do(lambda cloud: cloud.backups.take_point(scene.vm_id))
        await scene.do(lambda cloud: cloud.vms.get(f"{APP}-db").stop().wait("stopped"))
        number = scene.backups.last_number
        await scene.do(lambda cloud: cloud.vms.get(f"{APP}-db").recover(point=point.number))
        await scene.started_early(scene.home)
        assert scene.backups.last_number > number

    play(story)


@deep
def test_a_backup_that_waits_for_the_transfer_does_not_hold_up_the_copies():
    async def story(scene):
        await scene.recover(scene.third)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scene.do, lambda cloud: cloud.backups.take_point(scene.vm_id))
            await trio.sleep(2)
            await more_rows(scene.world)
            await scene.copied_during_transfer()

    play(story)


@deep
@pytest.mark.xfail(strict=True, reason="a point cannot refer to the objects of a backup target or of another VM's set")
def test_the_writes_after_the_restore_of_an_app_get_a_copy_during_the_transfer():
    async def story(scene):
        await scene.do(lambda cloud: cloud.apps.backup(APP))
        scene.world.checks.allow_restore("db", scene.vm_id, scene.backups.points[-1].root)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scene.do, lambda cloud: restore(scene.world, cloud))
            await until(lambda: incomplete_files(scene.world) and scene.world.processes("db"))
            scene.vm_id = scene.world.processes("db")[0].vm.vm_id
            await scene.copied_during_transfer()

    play(story)


@deep
def test_a_failover_during_the_restore_of_a_service_does_not_bring_back_the_replaced_data():
    async def story(scene):
        world, point = scene.world, scene.backups.points[-1]
        replaced = await more_rows(world) - world.checks.allow_restore("db", scene.vm_id, point.root)
        assert replaced
        await scene.do(lambda cloud: cloud.backups.take_point(scene.vm_id))
        await scene.do(lambda cloud: cloud.vms.get(f"{APP}-db").stop().wait("stopped"))
        await scene.do(lambda cloud: cloud.vms.get(f"{APP}-db").recover(point=point.number))
        await scene.started_early(scene.home)
        await world.cut_power(scene.home)
        await scene.started_early(scene.holder)
        assert rows_of(world) & (scene.saved | replaced) == scene.saved

    play(story, failover="30s")


def test_a_clone_keeps_its_point_through_kills_and_reports_an_unreachable_holder():
    async def story(scene):
        def point():
            return next(each.point for each in scene.node.state.view.volumes() if each.vm_id == clone_id)

        world, holder = scene.world, scene.holder
        await scene.do(lambda cloud: cloud.apps.clone(APP, "copy", timeout_s=40))
        await scene.started_early(scene.home, "copy/db")
        assert scene.saved <= rows_of(world, "copy/db")
        clone_id = world.processes("copy/db")[0].vm.vm_id
        await scene.do(lambda cloud: cloud.apps.down(APP, volumes=True))
        await scene.restart(scene.home)
        await world.kill(holder)
        await until(lambda: f"copy holder n{holder}: it is unreachable" in scene.copies(clone_id).cause)
        assert scene.copies(clone_id).activity == "restoring"
        assert point()
        with pytest.raises(ConflictError):
            await scene.do(lambda cloud: cloud.backups.remove(scene.vm_id))
        await world.boot_machines(holder)
        await until(lambda: not point())
        assert not incomplete_files(world)
        await until(lambda: not scene.copies(clone_id).activity)
        await trio.sleep(3)
        await scene.do(lambda cloud: cloud.backups.remove(scene.vm_id))

    play(story)


@deep
def test_a_point_cannot_be_removed_while_another_node_reads_it():
    async def story(scene):
        await scene.recover(scene.third)
        with pytest.raises(ConflictError, match="still restoring"):
            await scene.do(lambda cloud: cloud.backups.remove(scene.vm_id))
        await scene.completed()
        await trio.sleep(5)
        await scene.do(lambda cloud: cloud.backups.remove(scene.vm_id))

    play(story)


@deep
def test_nothing_starts_early_while_the_cluster_cannot_keep_the_point():
    async def story(scene):
        world, third = scene.world, scene.third
        world.checks.allow_restore("db", scene.vm_id, scene.backups.points[-1].root)
        await scene.do(lambda cloud: cloud.vms.get(scene.vm_id).recover(to=f"n{third}"))
        await until(lambda: any(each.index == third for each in world.processes("db")))
        await scene.do(lambda cloud: cloud.backups.remove(scene.vm_id))
        assert not incomplete_files(world)

    def keep_level(patch):
        patch.setattr(proposer, "RECORDED_LEVELS", ("0.3.0",))
        # An event of a later release raises the level too.
        patch.setattr(Features, "record", lambda features, _, record=Features.record: record(features, "0.3.0"))

    play(story, vm="own", mutation=keep_level)


@deep
@pytest.mark.parametrize(("vm", "line"), [("shared", f"compose -p {APP} down"), ("own", f"vm delete {APP}-db --yes")])
def test_a_removal_does_not_wait_and_its_volume_is_completed_with_the_new_writes(vm, line, monkeypatch):
    async def story(scene):
        await scene.recover(0)
        written = await more_rows(scene.world)
        with monkeypatch.context() as patch:
            status, _, messages = await CommandLine(scene.user._terminal, patch).run(line)
        assert (status, "still arriving" in messages) == (0, True), messages
        assert incomplete_files(scene.world)
        await scene.completed()
        assert scene.saved | written <= scene.world.retained_rows()

    play(story, vm=vm, node_count=1)


@deep
def test_the_removal_of_a_clone_ends_its_transfer():
    async def story(scene):
        await scene.do(lambda cloud: cloud.apps.clone(APP, "copy", timeout_s=40))
        await scene.started_early(0, "copy/db")
        began_s = trio.current_time()
        await scene.do(lambda cloud: cloud.apps.down("copy", volumes=True))
        await until(lambda: not scene.node.vmm.copies.live.sources("point"))
        assert trio.current_time() - began_s < 2 * BLOCK_S

    play(story, node_count=1)


@deep
def test_a_disk_that_cannot_grow_yet_does_not_count_as_a_failure_of_its_guest():
    async def story(scene):
        world, vm_id = scene.world, scene.vm_id
        (volume,) = world.records[vm_id].spec.named_volumes
        await scene.recover(0)
        world.worlds[0].used_bytes[vm_id, volume] = GROWING_DISK_GIB * GIB * 5 // 8
        await until(lambda: world.worlds[0].disks[vm_id][volume] > GROWING_DISK_GIB)
        assert not [text for _, _, text in world.trace.lines if "vm.disks_not_adjusted" in text]

    play(story, vm="own", node_count=1)


@deep
def test_disks_that_a_second_recovery_leaves_behind_are_completed_with_their_writes():
    async def story(scene):
        await scene.recover(third := scene.third)
        written = await more_rows(scene.world)
        await scene.recover(scene.holder)
        await scene.restart(third)
        await scene.completed()
        assert written <= scene.world.retained_rows()

    play(story)


@deep
def test_on_one_machine_the_backups_can_be_removed_and_the_app_redeployed_at_once():
    async def story(scene):
        await scene.recover(0)
        await scene.do(lambda cloud: cloud.backups.remove(scene.vm_id))
        await scene.restart(0)
        await scene.do(lambda cloud: cloud.apps.down(APP, timeout_s=40))
        assert await scene.user.up()
        await scene.completed()
        assert scene.saved <= rows_of(scene.world)

    play(story, node_count=1)


@deep
@pytest.mark.parametrize("command", ["migrate", "snapshot", "grow", "backup", "update"])
def test_a_command_that_needs_whole_disks_waits_while_the_app_serves(command):
    async def story(scene):
        world, vm_id = scene.world, scene.vm_id
        (volume,) = world.records[vm_id].spec.named_volumes
        commands = {
            "migrate": lambda cloud: cloud.api.post_json(f"/v1/vms/{vm_id}/migrate", {}, timeout_s=WAIT_S_MAX),
            "snapshot": lambda cloud: cloud.submit(SnapshotWished(name="now"), vm_id),
            "grow": lambda cloud: cloud.submit(VolumeGrown(name=volume, size_gib=GROWING_DISK_GIB + 1), vm_id),
            "backup": lambda cloud: cloud.apps.backup(APP),
        }
        await scene.recover(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(*((scene.user.update, "db") if command == "update" else (scene.do, commands[command])))
            await trio.sleep(2 * BLOCK_S)
            assert incomplete_files(world)
            assert world.checks.served_s["db"] > trio.current_time() - BLOCK_S
        await until(lambda: (vm := world.records[vm_id]).status.revision == vm.spec.revision)
        status = world.records[vm_id].status
        assert (incomplete_files(world), scene.user.last_error, status.rest) == ([], "", "")
        assert len(status.snapshots) == (command == "snapshot")
        await until(lambda: command != "grow" or world.worlds[0].disks[vm_id][volume] > GROWING_DISK_GIB)

    play(story, vm="own", node_count=2 if command == "migrate" else 1)


@deep
@pytest.mark.parametrize("way_out", ["recover", "restore", "down"])
def test_a_stuck_restore_on_one_machine_is_reported_and_can_be_given_up(way_out):
    async def story(scene):
        world = scene.world
        await scene.do(lambda cloud: cloud.apps.backup(APP))
        await scene.recover(0)
        await world.kill(0)
        for path in world.folder.glob("n0/vms/live-restores/*"):
            path.unlink()
        await scene.restart(0)
        await until(lambda: "lost its record" in scene.problems())
        world.checks.allow_restore("db", scene.vm_id, scene.backups.points[-1].root)
        commands = {
            "recover": lambda cloud: cloud.vms.get(f"{APP}-db").recover(),
            "restore": lambda cloud: restore(world, cloud),
            "down": lambda cloud: cloud.apps.down(APP, timeout_s=40),
        }
        await scene.do(commands[way_out])
        await until(lambda: all("retained" in path.parts for path in incomplete_files(world)))
        if way_out == "down":
            (volume,) = scene.node.state.view.volumes()
            await until(lambda: f"volume {volume.name} has only a part of its data" in scene.problems())
            await scene.do(lambda cloud: cloud.apps.down(APP, volumes=True))
        await until(lambda: "restore" not in scene.problems())
        assert way_out == "down" or scene.saved <= rows_of(world)

    play(story, node_count=1)

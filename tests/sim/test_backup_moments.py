"""What a backup holds, with guests that cache their writes, on whole nodes in virtual time."""

import shutil
from types import SimpleNamespace

import pytest
import trio

from formation.core.errors import DeniedError
from formation.core.event import VmDesired
from formation.core.spec import Desired
from formation.core.units import GIB, MIB
from formation.node.features.backups.capture.coordinator import Assignment, run_together
from formation.node.features.backups.capture.messages import Task
from formation.node.features.backups.targets import points
from formation.vmm.copies.runner import staging
from formation.vmm.guest import freeze
from tests.sim.backups import run
from tests.sim.backups.disks import used_bytes
from tests.sim.nodes.plan import APP
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow


def play(story, targets=("usb",), *, copy_count=1, **options):
    async def whole(owner):
        owner.copy_count = copy_count
        await owner.set_up(targets)
        await trio.sleep(3)
        await story(owner)

    result = run.play(whole, **options)
    assert not result.check, result.describe()


def named_points(owner, prefix):
    """Return each service's rows in the point whose name starts like this."""
    return {
        backups.name.removeprefix(f"{APP}-"): tuple(sorted(owner.world.checks._points[point.root]))
        for backups in owner.world[0].state.view.backup_sets()
        for point in backups.points
        if point.name.startswith(prefix)
    }


def leave_spare(owner, spare_bytes):
    """Make each byte in the node's object stores count as much as a MiB."""
    copies = owner.world.folder / "n0/vms/copies"
    before_bytes = used_bytes(copies)

    def usage(_path):
        free_bytes = 8 * GIB + spare_bytes - MIB * (used_bytes(copies) - before_bytes)
        return SimpleNamespace(total=200 * GIB, used=200 * GIB - free_bytes, free=free_bytes)

    owner.patch.setattr(shutil, "disk_usage", usage)
    return lambda: used_bytes(copies) - before_bytes


def test_points_of_an_app_on_two_machines_show_one_moment():
    async def story(owner):
        assert {vm.index for vm in owner.world.processes()} == {0, 1}
        owner.history.sync_s, start = 3, len(owner.history.states)
        (row,) = await owner.run("app backup", lambda cloud: cloud.apps.backup(APP))
        assert (row["warnings"], len(named_points(owner, "app-backup"))) == ([], 2)
        assert owner.history.has(named_points(owner, "app-backup"), start)
        owner.version, start = 1, len(owner.history.states)
        await owner.up()
        assert len(named_points(owner, "before-release")) == 2
        assert owner.history.has(named_points(owner, "before-release"), start)

    play(story, (), node_count=2)


def test_a_backup_to_a_target_takes_points_too_unless_they_need_local_space():
    async def story(owner):
        def newest_rows():
            sets, rows = owner.world[0].state.view.backup_sets(), owner.world.checks._points
            return {each.name.removeprefix(f"{APP}-"): tuple(sorted(rows[each.points[-1].root])) for each in sets}

        start = len(owner.history.states)
        await owner.back_up()
        assert owner.history.has(before := newest_rows(), start)
        owner.patch.setattr(points, "OWN_GROWTH_MAX_BYTES", -GIB)
        await owner.back_up()
        assert newest_rows() != before, "a large VM gets its point if its node has ample room"
        before = newest_rows()
        owner.patch.setattr(points, "ROOM_FACTOR_MIN", 1 << 40)
        await owner.back_up()
        assert newest_rows() == before

    play(story)


@pytest.mark.deep("faults")
def test_releases_of_another_service_keep_the_point_from_before_an_update():
    async def story(owner):
        owner.pinned_versions["db"] = 1
        for _ in range(4):
            owner.version += 1
            await owner.up()
        assert list(named_points(owner, "before-release-2")) == ["db"]
        last = named_points(owner, "before-release-5") | named_points(owner, "with-release-5")
        assert len(last) == 2
        assert owner.history.has(last)

    play(story, ())


@pytest.mark.parametrize("targets", [("usb",), pytest.param((), marks=pytest.mark.deep("faults"))])
def test_a_guest_that_cannot_flush_is_named(targets):
    async def story(owner):
        # The simulated client gets no progress lines, and so would time out before the real limit.
        owner.patch.setattr(freeze, "FLUSH_S_MAX", 10)
        owner.history.sync_s = 20
        (web,) = owner.world.processes("web")
        pause = VmDesired(desired=Desired.PAUSED, generation=owner.world.records[web.vm_id].spec.generation + 1)
        await owner.run("pause", lambda cloud: cloud.submit(pause, web.vm_id))
        await eventually(lambda: web.is_paused)
        (row,) = await owner.run("app backup", lambda cloud: cloud.apps.backup(APP))
        assert [warning.partition(",")[0] for warning in sorted(row["warnings"])] == [
            f"{APP}-db could not flush its writes within 10 s",
            f"{APP}-web could not flush its writes while it was paused",
        ]

    play(story, targets)


def test_writes_resume_at_once_when_the_coordinator_dies():
    async def story(owner):
        own, other = sorted(owner.world.processes(), key=lambda vm: vm.index)
        own.freeze_delay_s = 20
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: owner.back_up(must_work=False))
            await eventually(lambda: other.is_frozen)
            await owner.world.kill(0)
        await trio.sleep(2)
        assert not other.is_frozen

    play(story, node_count=2)


def test_a_volume_without_a_vm_or_a_point_is_read_from_its_file_on_any_node():
    async def story(owner):
        await owner.back_up_while_down()
        await owner.restore_each()

    play(story, copy_count=0, node_count=2)


def test_a_member_without_a_target_or_permit_gets_no_task_done():
    async def story(owner):
        world = owner.world
        (vm,) = (vm for vm in world.processes() if vm.index == 0)
        for kind in ("flush", "precopy", "export", "point", "single point"):
            task = Task(kind=kind, owner=USER.account_id, subject=vm.vm_id)
            with pytest.raises(DeniedError, match="does not know this target"):
                await run_together(
                    world[1].local, world[1].vmm.copies, world[1].vmm.disks, [Assignment(world.node_ids[0], task)]
                )

    play(story, node_count=2)


def test_a_point_that_does_not_fit_gives_its_space_back_and_a_release_uses_the_target():
    async def story(owner):
        (vm,) = owner.world.processes("db")
        owner.patch.setattr(staging, "SPACE_CHECK_BLOCK_COUNT", 1)
        # The root disk changes too, so that the space runs out between two blocks.
        owner.world.worlds[0].disks[vm.vm_id]["root"] += 1
        growth_bytes = leave_spare(owner, 64 * MIB)
        assert await owner.run("backup create", lambda cloud: cloud.backups.create(vm.vm_id)) is None
        assert "no space" in owner.user.last_error
        assert growth_bytes() <= 0
        before_ms, owner.version = owner.world[0].local.now_ms(), 1
        await owner.up()
        assert max(owner.record_times_ms("usb")) > before_ms
        await owner.back_up_while_down()
        leave_spare(owner, 100 * GIB)
        await owner.restore_each()

    play(story)

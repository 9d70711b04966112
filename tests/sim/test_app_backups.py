"""Backups of whole apps, with the real client on whole nodes in virtual time."""

import pytest
import trio

from formation.backup.target.entries import TARGETS_VERB
from formation.backup.target.pack import decode_pack, parse_pack_name
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UnavailableError, UsageError
from formation.core.event.volumes import RestoredVolume, VolumesRestored
from formation.node.features.backups.targets import sources
from formation.node.features.backups.targets.api import TargetApi
from formation.node.features.backups.targets.restore_api import RestoreApi
from formation.node.http.route import RouteRequest
from formation.vmm.copies import keys
from formation.vmm.disks.retained import Origin
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
DB = {
    "image": "example.org/service",
    "environment": {"SERVICE": "db", "VERSION": "canary", "START_S": "0"},
    "expose": [PORT],
    "volumes": ["data:/data"],
}


def play(story, *, node_count=1, seed=1, is_deployed=True, vm="shared"):
    """Run `story(world, user, do)`. `do` calls a function with a `Cloud`."""

    async def whole(world, user):
        await world.found()
        if is_deployed:
            assert await user.up()
            await more_rows(world)
        await story(world, user, lambda command, at=0: user._terminal.run(command, at))
        world.checks.ended.set()

    services = {"db": DB | {"x-formation": {"vm": vm}}}
    fields = {"stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 5}
    result = run(Plan(seed=seed, node_count=node_count, voter_count=1, services=services, **fields), play=whole)
    assert not result.check, result.describe()


async def more_rows(world):
    before = rows_of(world)
    await trio.sleep(2)
    await eventually(lambda: rows_of(world) - before)
    return rows_of(world) - before


def problems(world, index=0):
    return [each.text for each in world[index].diagnostics.problems.shown() if each.kind == "backup"]


def test_a_new_cluster_needs_only_the_location_and_the_key(tmp_path):
    saved = set()

    async def old(world, _, do):
        saved.update(rows_of(world))
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await eventually(lambda: list(tmp_path.glob("backups/*")))

    async def new(world, user, do):
        world.quiet.add("db")
        await do(lambda cloud: cloud.apps.restore(APP, source=str(tmp_path)))
        assert saved <= rows_of(world)
        assert await user.up()
        assert len(await do(lambda cloud: cloud.apps.history(APP))) == 1

    play(old)
    assert not any(b"canary" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    play(new, seed=2, is_deployed=False)


@pytest.mark.parametrize("target", ["none", pytest.param("here", marks=deep), pytest.param("elsewhere", marks=deep)])
def test_a_restore_in_place_follows_the_volume_and_can_be_undone(tmp_path, target):
    async def story(world, user, do):
        home = world.processes("db")[0].index
        at, saved = 1 - home if target == "elsewhere" else home, rows_of(world)
        if target != "none":
            await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)), at)
        await do(lambda cloud: cloud.apps.backup(APP), home)
        await user.redeploy("db")
        later = await more_rows(world)
        with pytest.raises(UsageError, match="would be replaced"):
            await do(lambda cloud: cloud.apps.restore(APP), at)
        notes = []
        await do(lambda cloud: restore(world, cloud, on_progress=notes.append), at)
        assert (saved <= rows_of(world), later & rows_of(world), world.processes("db")[0].index) == (True, set(), home)
        assert later <= world.retained_rows()
        (undo,) = (note.text.split()[-1] for note in notes if "to undo" in note.text)
        await do(lambda cloud: restore(world, cloud, at=undo), at)
        assert later <= rows_of(world)

    play(story, node_count=1 if target == "none" else 2)


def stored_blocks(target):
    """Return the ids of the blocks in a target's packs."""
    blocks = set()
    for path in target.glob("packs/*/*/*"):
        entries = decode_pack(parse_pack_name(path.name), path.read_bytes(), path.stat().st_size)
        blocks.update(entry.object_id for entry in entries if entry.page is None)
    return blocks


@pytest.mark.parametrize("node_count", [1, pytest.param(2, marks=deep)])
@pytest.mark.parametrize("replacement", ["up", "restore"])
def test_the_data_of_a_replaced_vm_is_not_sent_again(tmp_path, replacement, node_count):
    async def story(world, user, do):
        world.quiet.add("db")
        await trio.sleep(10)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await do(lambda cloud: cloud.apps.backup(APP))
        vm_id, before = world.processes("db")[0].vm.vm_id, stored_blocks(tmp_path)
        await (user.redeploy("db") if replacement == "up" else do(lambda cloud: restore(world, cloud)))
        await trio.sleep(2 * keys.KEEP_AFTER_START_S)
        await do(lambda cloud: cloud.apps.backup(APP))
        assert world.processes("db")[0].vm.vm_id != vm_id
        assert before == stored_blocks(tmp_path) != set()

    play(story, node_count=node_count)


def test_an_unmounted_target_is_reported_until_it_returns(tmp_path):
    async def story(world, _, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path / "usb"), every_s=10))
        with pytest.raises(ConflictError, match="already the target usb"):
            await do(lambda cloud: cloud.backups.targets.add("twin", str(tmp_path / "usb")))
        await do(lambda cloud: cloud.apps.backup(APP))
        (tmp_path / "usb").rename(tmp_path / "away")
        for command in (lambda cloud: cloud.apps.backup(APP), lambda cloud: cloud.apps.restore(APP, yes=True)):
            with pytest.raises(UnavailableError, match="no backup target"):
                await do(command)
        await world.kill(0)
        await world.boot_machines(0)
        await eventually(lambda: world.running and problems(world))
        (tmp_path / "away").rename(tmp_path / "usb")
        await eventually(lambda: not problems(world))
        await do(lambda cloud: cloud.backups.targets.remove("usb"))
        assert await do(lambda cloud: cloud.backups.targets.list()) == ()
        assert len(await do(lambda cloud: cloud.apps.list_backups(APP, source=str(tmp_path / "usb")))) == 2

    play(story)


@deep
def test_a_damaged_backup_is_found_and_leaves_the_app_running(tmp_path):
    async def story(world, _, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await do(lambda cloud: cloud.apps.backup(APP))
        (process,), (path,) = world.processes("db"), tmp_path.glob("packs/*/*/*")
        head_bytes = int(path.name.split("-")[2])
        path.write_bytes(path.read_bytes()[:head_bytes].ljust(path.stat().st_size))
        await more_rows(world)
        with pytest.raises(NotFoundError, match="missing or damaged"):
            await do(lambda cloud: cloud.apps.restore(APP, yes=True))
        assert (world.processes("db"), world.retained_rows()) == ([process], set())
        (row,) = await do(lambda cloud: cloud.backups.targets.check("usb"))
        assert (row["whole_count"], len(row["damaged_ms"]), len(problems(world))) == (0, 1, 2)
        await do(lambda cloud: cloud.backups.targets.check("usb", remove_damaged=True))
        await eventually(lambda: not problems(world))
        assert await do(lambda cloud: restore(world, cloud))

    play(story)


def test_neither_a_node_nor_an_account_gets_the_data_of_another():
    async def story(world, _, do):
        (vm,) = world.vms_of("db")
        home = world.holder(vm.vm_id)
        request = sources.SourceRequest("point", vm.owner, vm.vm_id)
        with pytest.raises(DeniedError):
            await world[1 - home].targets.sources._request(world.node_ids[home], request, 60)
        api = RestoreApi(world[0].local, None, None, None, None, world[0].targets)
        permit = await do(lambda cloud: cloud.permit(TARGETS_VERB, world.node_ids[0]))
        body = b'{"source": {"location": "/nonexistent"}}'
        remote = RouteRequest(path={"name": "usb"}, query={}, body=body, is_local=False, chunks=None, permit=permit)
        for handle in (
            TargetApi(world[0].local, world[0].targets).post_backup_target,
            api.post_backup_read,
            api.post_backup_fetch,
        ):
            with pytest.raises(DeniedError, match="admins"):
                await handle(remote)
        origin = Origin(name="loot", owner="did:key:another", volume_id="vol-another")
        folder = await world[home].vmm.disks.retention.open_set("disk-aaaaaaaaaa", origin)
        (folder / "volume-loot.raw").touch()
        loot = RestoredVolume(name="loot", size_gib=1, node_id=world.node_ids[home], disk_id="disk-aaaaaaaaaa")
        await do(lambda cloud: cloud.submit(VolumesRestored(volumes=(loot,)), vm.owner))
        await do(lambda cloud: cloud.volumes.remove("loot"))
        await eventually(lambda: len(world[home].state.view.volumes()) == 1)
        assert (folder / "volume-loot.raw").exists()

    play(story, node_count=2)


@deep
@pytest.mark.parametrize("intent_count", [1, 3, 4, 5])
def test_a_repeated_restore_keeps_its_backup_and_what_it_has_fetched(tmp_path, intent_count):
    async def story(world, user, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), every_s=30))
        await do(lambda cloud: cloud.apps.backup(APP))
        mistake = await more_rows(world)
        assert not await user._run("restore", lambda cloud: restore(world, cloud), intent_count_max=intent_count)
        await trio.sleep(60)
        await do(lambda cloud: restore(world, cloud))
        assert (rows_of(world) & mistake, len(world[0].vmm.disks.retention.origins)) == (set(), 1)

    play(story)


@deep
def test_an_abandoned_update_is_not_backed_up_in_place_of_what_runs(tmp_path):
    async def story(world, user, do):
        await user.update("db", intent_count_max=1)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await do(lambda cloud: cloud.apps.backup(APP))
        applied, abandoned = await do(lambda cloud: cloud.apps.history(APP))
        plan = await do(lambda cloud: cloud.apps.plan_restore(APP))
        assert abandoned.services != plan.target.services == applied.services

    play(story)


@deep
def test_down_takes_a_last_point_of_a_volume_without_copies():
    async def story(world, user, do):
        user._services["db"]["x-formation"]["copies"] = 0
        assert await user.up()
        await do(lambda cloud: cloud.apps.backup(APP))
        last = await more_rows(world)
        await do(lambda cloud: cloud.apps.down(APP))
        assert last <= await do(lambda cloud: restore(world, cloud, at="0s"))

    play(story, is_deployed=False)


@deep
def test_the_only_machine_reports_that_it_cannot_keep_points():
    def refuse(*_, **__):
        raise ConflictError("no space")

    async def story(world, user, _):
        world[0].vmm.copies.holder.check_room = refuse
        assert await user.up()
        await eventually(lambda: any("gets no new backups" in each.text for each in world[0].diagnostics.problems.shown()), 120)

    play(story, is_deployed=False)


@pytest.mark.parametrize("has_target", [True, pytest.param(False, marks=deep)])
def test_a_job_that_had_succeeded_does_not_run_on_the_restored_data(tmp_path, has_target):
    async def story(world, user, do):
        user._services["migrate"] = {
            "image": DB["image"],
            "environment": DB["environment"] | {"SERVICE": "migrate"},
            "volumes": ["files:/data"],
            "x-formation": {"vm": "shared"},
        }
        user._services["db"]["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
        assert await user.up()
        if has_target:
            await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        for _ in range(2):
            await do(lambda cloud: cloud.apps.backup(APP))
            await do(lambda cloud: restore(world, cloud))
            assert await user.up()
        assert (len(world.checks._runs), await do(lambda cloud: list(cloud.apps.logs(APP, ["migrate"])))) == (1, [])
        await user.update("db")
        assert (len(world.checks._runs), world[0].diagnostics.problems.shown()) == (2, [])

    play(story, is_deployed=False)

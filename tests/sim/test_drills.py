"""Restore drills, with the real client on whole nodes in virtual time."""

import zlib

import pytest
import trio

from formation.api.overview import GET_OVERVIEW
from formation.backup.target.drills import EVERY_S, FIRST_DELAY_S, KIND
from formation.core.errors import NotFoundError, UsageError
from formation.core.model.workload.clone import drill_name
from formation.node.features.backups.drills import disks
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.guest import PORT, Guest
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import more_rows, play
from tests.sim.test_app_restores import back_up
from tests.sim.test_restore_workflows import Steps, deploy_on_first_node
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")
CLONE_DB = f"{drill_name(APP)}/db"


async def drill(do, at=0, target="usb"):
    (row,) = await do(lambda cloud: cloud.apps.drill(target), at)
    return row


def shown(world):
    return next(iter(world[0].status.summary()["drills"]), {}) if world.running else {}


def problems(world):
    return [each.text for each in world[0].diagnostics.problems.shown() if each.kind == "drill"]


def workflows(world):
    return [each for each in world[0].state.view.workflows() if each.kind == KIND and not each.is_ended]


def is_tidy(world):
    view, retained = world[0].state.view, any(node.vmm.disks.retention.origins for node in world.running.values())
    return (len(view.apps()), len(view.volumes()), world.processes(CLONE_DB), retained) == (1, 1, [], False)


def watch_clones(world, fails=lambda _: False):
    """Return a list that gets the rows of each clone. A clone's database exits if `fails` is true of them."""
    seen, step = [], world._step

    def watch(process, **options):
        if process.model.service == CLONE_DB:
            world.crashing[CLONE_DB] = fails(set(process.rows))
            seen.append(set(process.rows))
        step(process, **options)

    world._step = watch
    return seen


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
def test_a_drill_starts_the_backup_beside_the_app_and_leaves_nothing(tmp_path, vm):
    async def story(world, _, do):
        saved, live, clones = rows_of(world), world.processes("db"), watch_clones(world)
        await back_up(do, tmp_path, "usb")
        later = await more_rows(world)
        assert shown(world)["next_ms"] - world[0].local.now_ms() == pytest.approx(1000 * FIRST_DELAY_S, rel=0.01)
        row = await drill(do)
        assert (row["outcome"], row["cause"], row["next_ms"]) == ("passed", "", row["at_ms"] + 1000 * EVERY_S)
        assert (saved <= clones[-1], later & clones[-1], world.processes("db")) == (True, set(), live)
        await eventually(lambda: is_tidy(world))
        (target,) = await do(lambda cloud: cloud.backups.targets.list())
        (app,) = (await do(lambda cloud: cloud.api.fetch(GET_OVERVIEW)))["apps"]
        assert all("a restore worked" in each["text"] for each in (shown(world), *target["drills"], app["restore"]))
        assert (app["restore"]["tone"], world[0].diagnostics.problems.shown()) == ("good", [])

    play(story, vm=vm)


def test_only_a_new_target_gets_drills_by_default(tmp_path):
    async def story(world, _, do):
        async def add(**options):
            return (await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), **options)))["drill_every_s"]

        with pytest.raises(UsageError, match="interval"):
            await add(drill_every_s=5)
        assert [await add(), await add(drill_every_s=3600), await add()] == [EVERY_S, 3600, 3600]
        assert [await add(drill_every_s=0), await add()] == [0, 0]
        await eventually(lambda: not workflows(world))
        for target, apps in (("typo", ()), ("usb", ("typo",))):
            with pytest.raises(NotFoundError, match="typo"):
                await do(lambda cloud, target=target, apps=apps: cloud.apps.drill(target, apps))

    play(story, is_deployed=False)


@deep
def test_a_target_on_another_node_covers_a_later_app_and_gets_no_key(tmp_path):
    async def story(world, user, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), drill_every_s=120), 1)
        await deploy_on_first_node(world, user)
        clones = watch_clones(world)
        await eventually(lambda: world.processes(CLONE_DB), 400)
        assert (world.processes(CLONE_DB)[0].index, list(world[1].vmm.copies.keys._files.set_ids())) == (0, [])
        await eventually(lambda: shown(world)["outcome"] and is_tidy(world), 200)
        assert (shown(world)["outcome"], bool(clones[-1])) == ("passed", True)

    play(story, node_count=2, is_deployed=False)


@deep
def test_the_drills_of_two_nodes_take_turns(tmp_path):
    async def story(world, user, do):
        for at, name in enumerate(("usb", "nas")):
            await do(lambda cloud, name=name: cloud.backups.targets.add(name, str(tmp_path / name), drill_every_s=120), at)
        assert await user.up()
        await eventually(lambda: all(row["outcome"] for row in world[0].status.summary()["drills"]), 500)
        assert [row["outcome"] for row in world[0].status.summary()["drills"]] == ["passed", "passed"]

    play(story, node_count=2, is_deployed=False)


@deep
@pytest.mark.parametrize(
    ("fails_with", "outcome", "finding"),
    [
        ("the backup", "failed", "works with its present data"),
        ("any rows", "failed", "works with empty volumes"),
        ("anything", "inconclusive", "does not work sealed"),
    ],
)
def test_bad_data_is_told_apart_from_an_app_that_cannot_start_sealed(tmp_path, fails_with, outcome, finding):
    async def story(world, _, do):
        await back_up(do, tmp_path, "usb")
        later = await more_rows(world)
        watch_clones(world, {"the backup": later.isdisjoint, "any rows": bool, "anything": lambda _: True}[fails_with])
        row = await drill(do)
        assert (row["outcome"], row["passed_ms"]) == (outcome, 0), row
        await eventually(lambda: any(finding in each.text for each in world[0].diagnostics.problems.ongoing()), 120)
        assert is_tidy(world)

    play(story)


@pytest.mark.parametrize(("is_any_data", "outcome"), [(False, "failed"), pytest.param(True, "passed", marks=deep)])
def test_a_backup_must_serve_the_ports_that_the_present_data_does(tmp_path, is_any_data, outcome):
    async def story(world, _, do):
        def move_port(rows):
            if is_any_data or later.isdisjoint(rows):
                world.processes(CLONE_DB)[0].model.env["DEFECT"] = "loopback"
            return False

        await back_up(do, tmp_path, "usb")
        later = await more_rows(world)
        watch_clones(world, move_port)
        row = await drill(do)
        assert (row["outcome"], "db:80 gives no response" in row["cause"]) == (outcome, not is_any_data), row

    play(story)


@deep
def test_a_database_that_listens_before_it_gives_up_does_not_pass(tmp_path):
    async def story(world, _, do):
        def gives_up(rows):
            (clone,) = world.processes(CLONE_DB)
            return later.isdisjoint(rows) and clone.model.now_s - clone.model.started_s > 40

        await back_up(do, tmp_path, "usb")
        later = await more_rows(world)
        watch_clones(world, gives_up)
        row = await drill(do)
        assert (row["outcome"], "does not stay up" in row["cause"]) == ("failed", True), row

    play(story)


@deep
def test_the_repair_of_a_clones_disk_leaves_no_original(tmp_path):
    async def story(world, _, do):
        repaired = []

        async def find_damage(vm_id, name, **_):
            return "an orphan" if world.clone_of(0, vm_id) and name != "root" and not repaired else ""

        async def repair_disk(_vm_id, name, *, keep):
            (await keep() / f"volume-{name}.raw").touch()
            repaired.append(name)
            return True

        world.hypervisors[0].find_damage, world.hypervisors[0].repair_disk = find_damage, repair_disk
        await back_up(do, tmp_path, "usb")
        assert ((await drill(do))["outcome"], len(repaired)) == ("passed", 1)
        await eventually(lambda: is_tidy(world))

    play(story)


@deep
def test_a_server_error_is_no_answer(tmp_path, monkeypatch):
    def run(guest, arguments, run=Guest.run):
        status, output = run(guest, arguments)
        return status, output.replace(b"200 OK", b"500 Error")

    async def story(_, user, do):
        user._services["db"]["ports"] = [f"18080:{PORT}"]
        assert await user.up()
        await back_up(do, tmp_path, "usb")
        assert (await drill(do))["outcome"] == "passed"
        monkeypatch.setattr(Guest, "run", run)
        row = await drill(do)
        assert (row["outcome"], "passed before" in row["cause"], "status 500" in row["cause"]) == ("failed", True, True)

    play(story, is_deployed=False)


@deep
@pytest.mark.parametrize("files", ["packs/*/*/*", "backups/*"])
def test_damage_at_the_target_is_a_problem_until_a_drill_passes(tmp_path, files):
    async def story(world, _, do):
        await back_up(do, tmp_path, "usb")
        intact = {path: path.read_bytes() for path in (tmp_path / "usb").glob(files)}
        for path, data in intact.items():
            path.write_bytes(data[: len(data) // 2])
        assert "is damaged" in (await drill(do))["cause"]
        (tmp_path / "usb").rename(tmp_path / "away")
        assert ((await drill(do))["outcome"], len(problems(world))) == ("not run", 1)
        assert str(tmp_path).encode() not in zlib.decompress(workflows(world)[0].journal)
        (tmp_path / "away").rename(tmp_path / "usb")
        for path, data in intact.items():
            path.write_bytes(data)
        assert ((await drill(do))["outcome"], problems(world)) == ("passed", [])

    play(story)


def test_a_drill_without_space_did_not_run_and_becomes_a_problem(tmp_path, monkeypatch):
    async def story(world, _, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), drill_every_s=60))
        await eventually(lambda: shown(world)["outcome"], 100)
        assert ("did not run" in shown(world)["text"], problems(world)) == (True, [])
        await eventually(lambda: problems(world), 100)
        assert "lacks the space" in problems(world)[0]

    monkeypatch.setattr(disks, "HEADROOM_BYTES", 1 << 60)
    play(story)


@deep
@pytest.mark.parametrize("verb", ["volumes.restored", "app.concluded", "vm.deleted"])
def test_a_runner_that_is_killed_in_a_drill_cleans_up_and_tries_again(tmp_path, monkeypatch, verb):
    async def story(world, _, do):
        steps.hold_after(verb)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), drill_every_s=60))
        await steps.kill_runner(world)
        await world.boot_machines(0)
        await eventually(lambda: shown(world).get("outcome") and is_tidy(world))
        assert shown(world)["outcome"] == ("passed" if verb == "vm.deleted" else "not run")
        await eventually(lambda: shown(world)["outcome"] == "passed" and is_tidy(world), 200)

    steps = Steps(monkeypatch)
    play(story)


@deep
def test_removing_the_target_ends_a_drill_and_removes_its_clone(tmp_path):
    async def story(world, _, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), drill_every_s=60))
        await eventually(lambda: world.processes(CLONE_DB), 120)
        await do(lambda cloud: cloud.backups.targets.remove("usb"))
        await eventually(lambda: is_tidy(world) and not workflows(world))
        await trio.sleep(5)
        assert (shown(world), world[0].diagnostics.problems.shown()) == ({}, [])

    play(story)

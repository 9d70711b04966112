"""Unattended updates under a writing client, on whole nodes in virtual time."""

import re

import pytest
import trio

from formation.api.disks import LIST_DISKS
from formation.apps.clones import watch
from formation.apps.updates import machine, switch
from formation.core.model.workload.gate import Gate
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.workflows.update_history import Stage
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGE
from tests.sim.updates.registry import history_of, workflow_of
from tests.sim.updates.scene import DB, DB_TAG, WEB, WEB_TAG, play

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
layouts = pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
# Longer than the time between two runs, and than the delivery of a message.
NEXT_RUN_S = 40


@layouts
def test_a_good_version_goes_live_and_a_rollback_of_it_stays(vm):
    async def story(scene):
        await scene.turn_on()
        (new,) = await scene.registry.move({DB_TAG: "good"})
        assert (await scene.result()).ending == "updated"
        # Only an app VM can tell that a service has not missed its network.
        start_count = 1 if vm == "shared" else 2
        assert scene.registry.boots[1:] == [(f"{APP}--rehearsal/db", new, 0), *[("db", new, 0)] * start_count]
        await scene.check_data()
        checked = "checked: HTTP on db:80, the use of the data in db:/data, your check in db"
        assert (await scene.delivered(), scene.problems()) == ([f"{APP} was updated ({DB_TAG}); {checked}"], [])
        status = await scene.do(lambda apps: apps.status(APP))
        assert (status["release"]["is_unattended"], status["last_update"]["outcome"]) == (True, "updated")
        await scene.do(lambda apps: apps.rollback(APP))
        assert (await scene.result()).ending == "held"
        assert (len(await scene.delivered()), scene.registry.image_of("db")) == (1, IMAGE)

    play(story, vm=vm)


@pytest.mark.parametrize(
    ("tag", "kind", "cause"), [(DB_TAG, "bad", "status 1"), pytest.param(WEB_TAG, "mute", "HTTP status 500", marks=deep)]
)
def test_a_version_that_fails_its_rehearsal_never_reaches_the_live_app(tag, kind, cause):
    async def story(scene):
        await scene.turn_on()
        before = scene.world.processes("db")
        await scene.registry.move({tag: kind})
        result, boots = await scene.result(), list(scene.registry.boots)
        assert (result.ending, cause in result.cause) == ("rejected", True)
        await trio.sleep(NEXT_RUN_S)
        assert (scene.registry.boots, scene.world.processes("db"), await scene.outcomes()) == (boots, before, ["applied"])
        assert len(scene.messages) == len(scene.problems()) == 1

    play(story, services={"web": WEB} if tag == WEB_TAG else None)


@layouts
@pytest.mark.parametrize("kind", ["sly", pytest.param("bad-live", marks=deep)])
def test_a_version_that_damages_the_live_data_is_undone_with_its_data(vm, kind):
    async def story(scene):
        async def disks():
            return await scene.do(lambda apps: apps._api.fetch(LIST_DISKS)["disks"])

        scene.patch.setattr(switch, "RETAINED_MS", 30_000)
        await scene.turn_on()
        await scene.registry.move({DB_TAG: kind})
        result = await scene.result()
        assert (result.ending, result.is_blamed, bool(scene.registry.damage)) == ("undone", True, True)
        await scene.check_data()
        assert len(await disks()) == 1
        await trio.sleep(NEXT_RUN_S)
        assert (await scene.outcomes(), scene.registry.image_of("db"), await disks()) == (["applied", "reverted"], IMAGE, [])
        (message,) = scene.messages
        assert ("the old data are back" in message, "secret" in message, message.count("Problem:")) == (True, False, 1)

    play(story, vm=vm, services={"web": WEB})


def test_replaced_data_that_may_have_an_imported_file_does_not_expire():
    async def story(scene):
        scene.patch.setattr(switch, "RETAINED_MS", 30_000)
        scene.patch.setattr(switch, "removes_for_good", lambda *_, **__: True)
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "sly"})
        assert (await scene.result()).ending == "undone"
        await trio.sleep(NEXT_RUN_S)
        assert len(await scene.do(lambda apps: apps._api.fetch(LIST_DISKS)["disks"])) == 1
        assert "only in the replaced data" in scene.messages[0]

    play(story, services={"web": WEB})


@deep
def test_a_version_that_listens_and_ends_later_fails_its_rehearsal():
    async def story(scene):
        scene.patch.setattr(watch, "WATCH_S_MIN", 30)
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "good"})
        await scene.until(lambda: scene.world.processes(f"{APP}--rehearsal/db"))
        await trio.sleep(30)
        scene.world.processes(f"{APP}--rehearsal/db")[0].model.env["DEFECT"] = "exits"
        assert (await scene.result()).ending == "rejected"

    play(story)


@deep
def test_without_the_gate_the_checks_notice_a_lost_write():
    async def story(scene):
        scene.patch.setattr(scene.world.hypervisors[0], "gate_of", lambda _: Gate.OPEN)
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "sly"})
        await scene.result()

    with pytest.raises(AssertionError, match="lacks the rows"):
        play(story)


@deep
@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_migration_goes_back_with_the_data_and_other_jobs_stay_as_they_were(vm):
    def job(name, **more):
        return {"image": f"example.org/{name}", "environment": DB["environment"] | {"SERVICE": name, "START_S": "1"}, **more}

    async def story(scene):
        await scene.turn_on()
        _, migration = await scene.registry.move({DB_TAG: "sly", "example.org/migrate": "good"})
        assert (await scene.result()).ending == "undone"
        runs = [(name, image) for name, image, _ in scene.registry.boots if name in ("migrate", "seed")]
        assert runs[2:] == [("migrate", migration), ("migrate", IMAGE)]
        assert not (await scene.do(lambda apps: apps.plan(scene.user._directory, environ={}))).has_changes

    needs = {name: {"condition": "service_completed_successfully"} for name in ("migrate", "seed")}
    jobs = {"migrate": job("migrate", depends_on=["db"]), "seed": job("seed", volumes=["files:/data"])}
    cron = job("cron") | {"x-formation": {"schedule": "* * * * *"}}
    play(story, vm=vm, services={"web": WEB | {"depends_on": needs}, "cron": cron, **jobs})


@deep
def test_a_failure_after_traffic_has_resumed_keeps_the_data_and_names_the_way_back():
    async def story(scene):
        world = scene.world
        await scene.turn_on()
        (new,) = await scene.registry.move({DB_TAG: "good"})
        await scene.reach(Stage.APPLY)
        saved = set(scene.acknowledged)
        await scene.reach(Stage.WATCH)
        await scene.check_data()
        world.crashing["db"] = 1
        assert (await scene.result()).ending == "failed-later"
        assert (scene.registry.image_of("db"), rows_of(world)) == (new, scene.acknowledged)
        (message,) = await scene.delivered()
        world.crashing.clear()
        world.quiet.add("db")
        await scene.user._terminal.run(lambda cloud: restore(world, cloud, at=re.search(r"--at (\S+)", message)[1]), 0)
        assert (scene.registry.image_of("db"), rows_of(world)) == (IMAGE, saved)
        await trio.sleep(NEXT_RUN_S)
        assert scene.problems() == []

    play(story)


@deep
def test_an_app_that_cannot_start_sealed_is_updated_only_if_the_policy_says_so():
    async def story(scene):
        scene.registry.needs_internet = True
        await scene.turn_on()
        (new,) = await scene.registry.move({DB_TAG: "good"})
        assert ((await scene.result()).ending, scene.registry.image_of("db")) == ("not-rehearsed", IMAGE)
        await scene.turn_on(allows_unrehearsed=True)
        await scene.reach(Stage.APPLY)
        assert workflow_of(scene.world).allows_egress
        assert ((await scene.result()).ending, scene.registry.image_of("db")) == ("updated", new)
        assert ["not rehearsed" in each for each in await scene.delivered()] == [True, True]

    play(story)


@deep
def test_an_app_without_room_for_a_clone_is_not_rehearsed():
    async def story(scene):
        (node,) = await scene.do(lambda apps: apps._session(APP).nodes())
        scene.user._services["db"]["x-formation"]["memory"] = f"{node['capacity']['memory_mib'] * 2 // 3}M"
        assert await scene.user.up()
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "good"})
        result = await scene.result()
        assert (result.ending, result.is_blamed, "memory" in result.cause) == ("not-rehearsed", False, True)
        await trio.sleep(2 * NEXT_RUN_S)
        assert (len(scene.messages), scene.registry.image_of("db")) == (1, IMAGE)

    play(story, vm="own")


@deep
def test_the_rehearsal_runs_on_the_machine_with_the_copy():
    async def story(scene):
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "good"})
        await scene.reach(Stage.PREPARE)
        assert sorted(index for *_, index in scene.registry.boots) == [0, 1]

    play(story, node_count=2)


def test_notify_only_tells_of_each_version_once():
    async def story(scene):
        await scene.turn_on(mode="notify")
        for count in (1, 2):
            await scene.registry.move({DB_TAG: "good"})
            await trio.sleep(2 * NEXT_RUN_S)
            assert [each.startswith(f"{APP} has an update") for each in scene.messages] == [True] * count
        assert (len(scene.registry.boots), scene.problems()) == (1, [])

    play(story)


@deep
def test_the_live_step_waits_for_the_next_window():
    async def story(scene):
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "good"})
        await scene.reach(Stage.REHEARSE)
        with pytest.MonkeyPatch.context() as closed:
            closed.setattr(UpdatePolicy, "is_open", lambda *_: False)
            await trio.sleep(2 * NEXT_RUN_S)
            assert (history_of(scene.world).attempt.stage, scene.registry.image_of("db")) == (Stage.PREPARE, IMAGE)
            await scene.check_no_clone()
        assert (await scene.result()).ending == "updated"

    play(story)


@deep
def test_an_app_is_updated_once_it_runs_and_works_and_a_stopped_service_stays_off():
    async def story(scene):
        await scene.turn_on()
        scene.patch.setattr(machine, "RETRY_PAUSE_MS", 30_000)
        await scene.do(lambda apps: apps.stop(APP))
        await scene.registry.move({DB_TAG: "good"})
        assert ((await scene.result()).ending, scene.problems()) == ("available", [])
        await scene.do(lambda apps: apps.start(APP, ["db"]))
        scene.world.crashing["db"] = 1
        result = await scene.result()
        assert (result.ending, result.is_blamed, scene.registry.image_of("db")) == ("broken", False, IMAGE)
        boots = list(scene.registry.boots)
        await trio.sleep(3 * NEXT_RUN_S)
        assert scene.registry.boots == boots
        scene.world.crashing.clear()
        assert ((await scene.result()).ending, scene.world.processes("web")) == ("updated", [])

    play(story, services={"web": WEB})


@deep
def test_a_half_released_app_is_left_alone():
    async def story(scene):
        await scene.turn_on()
        await scene.user.update("db", intent_count_max=1)
        await scene.registry.move({DB_TAG: "good"})
        result = await scene.result()
        assert (result.ending, result.cause) == ("skipped", "its release 2 is incomplete")

    play(story)


@deep
@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_sleeping_app_is_updated(vm):
    async def story(scene):
        scene.world.quiet.add("db")
        await scene.turn_on()
        await scene.until(lambda: scene.world.worlds[0].saved)
        await scene.registry.move({DB_TAG: "good"})
        assert (await scene.result()).ending == "updated"
        scene.world.quiet.clear()
        await scene.check_data()

    play(story, vm=vm, sleep_after="10s")

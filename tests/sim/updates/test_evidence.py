"""An update is called one only with evidence, and disturbs little."""

import pytest
import trio

from formation.apps.updates import preparation
from formation.core.errors import FormationError
from formation.core.model.workload.gate import Gate
from formation.core.workflows.update_history import Stage
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGE
from tests.sim.updates.registry import workflow_of
from tests.sim.updates.scene import DB, DB_TAG, WEB, WEB_TAG, play
from tests.sim.updates.test_rehearse import edit

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
NO_CHECK = {"check": (), "check_service": ""}


def service(name, volume="", **environment):
    variables = DB["environment"] | {"SERVICE": name, **environment}
    return {"image": f"example.org/{name}", "environment": variables, "volumes": [volume] if volume else []}


def live_starts(scene):
    return [name for name, *_ in scene.registry.boots if "/" not in name]


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        ("other-port", "db:80 gives no response, and gave HTTP status 200 before"),
        ("loopback", "db:80 gives no response"),
        ("other-data", "db does not use its data in /data"),
        ("stumbles", "service db has crashed"),
    ],
)
def test_a_version_that_stays_up_but_does_not_work_is_rejected(vm, kind, cause):
    async def story(scene):
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({DB_TAG: kind})
        result = await scene.result()
        assert (result.ending, result.is_blamed, live_starts(scene)) == ("rejected", True, ["db"])
        assert cause in result.cause

    play(story, vm=vm)


def test_one_crash_in_the_live_app_undoes_the_update():
    async def story(scene):
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({DB_TAG: "stumbles-live"})
        result = await scene.result()
        assert (result.ending, "has crashed" in result.cause, scene.registry.gates["db"]) == (
            "undone",
            True,
            Gate.OUTBOUND_ONLY,
        )
        await scene.check_data()

    play(story)


def test_a_version_that_ends_at_once_is_rejected_within_a_minute():
    async def story(scene):
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "bad"})
        await scene.reach(Stage.REHEARSE)
        began_s = trio.current_time()
        assert ((await scene.result()).ending, trio.current_time() - began_s < 30) == ("rejected", True)

    play(story)


@deep
@pytest.mark.parametrize("defect", ["other-data", "exits-once"])
def test_what_the_present_version_does_too_in_a_clone_is_no_reason_to_reject_the_new_one(defect):
    async def story(scene):
        scene.registry.clone_defect = defect
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({DB_TAG: "good"})
        result = await scene.result()
        assert (result.ending, "the data in" in result.checked) == ("updated", defect != "other-data")

    play(story)


@deep
@pytest.mark.parametrize(("defect", "is_accepted"), [("other-data", False), ("exits-once", False), ("other-port", True)])
def test_a_rehearsal_of_the_owners_change_has_the_same_checks_but_lets_a_port_move(defect, is_accepted):
    async def story(scene):
        try:
            await scene.do(lambda apps: apps.rehearse(apps.plan(edit(scene, DEFECT=defect))))
        except FormationError as exc:
            assert (is_accepted, "failed" in exc.message) == (False, True)  # noqa: PT017 - only some cases raise
        else:
            assert is_accepted

    play(story)


def test_only_the_services_that_change_or_save_at_their_stop_are_restarted():
    async def story(scene):
        await scene.turn_on()
        del scene.registry.boots[:]
        await scene.registry.move({WEB_TAG: "good"})
        assert ((await scene.result()).ending, sorted(live_starts(scene))) == ("updated", ["cache", "web"])
        await scene.check_data()

    others = {"cache": service("cache", "files:/data", FILES="stop"), "photos": service("photos", "/data", FILES="once")}
    play(story, services={"web": WEB, **others})


def test_a_service_that_has_tried_the_network_starts_again_with_it():
    async def story(scene):
        scene.registry.calling.add("web")
        await scene.turn_on()
        del scene.registry.boots[:]
        await scene.registry.move({WEB_TAG: "good", DB_TAG: "good"})
        assert ((await scene.result()).ending, live_starts(scene)) == ("updated", ["db", "web", "web"])
        assert scene.registry.gates == {"db": Gate.CLOSED, "web": Gate.OUTBOUND_ONLY}

    play(story, services={"web": WEB})


def test_the_switch_takes_at_most_twelve_seconds_more_than_the_start():
    async def story(scene):
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "good"})
        await scene.until(lambda: workflow_of(scene.world).is_changing)
        closed_s = trio.current_time()
        await scene.until(lambda: not workflow_of(scene.world).is_changing)
        assert trio.current_time() - closed_s - 20 <= 12

    play(story, services={"db": DB | {"environment": DB["environment"] | {"START_S": "20"}}})


@pytest.mark.parametrize("vm", ["shared", pytest.param("own", marks=deep)])
def test_an_app_that_an_image_has_left_down_takes_the_fixed_one(vm):
    async def story(scene):
        await scene.turn_on()
        (bad,) = await scene.registry.move({DB_TAG: "good"})
        await scene.reach(Stage.WATCH)
        scene.registry.broken.add(bad)
        scene.world.processes("db")[0].model.env["DEFECT"] = "exits"
        assert (await scene.result()).ending == "failed-later"
        (fixed,) = await scene.registry.move({DB_TAG: "good"})
        assert ((await scene.result()).ending, scene.registry.image_of("db")) == ("updated", fixed)
        await scene.check_data()

    play(story, vm=vm)


@deep
def test_an_unrehearsed_update_that_has_failed_is_followed_by_its_fix():
    async def story(scene):
        scene.registry.needs_internet = True
        await scene.turn_on(allows_unrehearsed=True)
        await scene.registry.move({DB_TAG: "bad"})
        assert ((await scene.result()).ending, (await scene.outcomes())[-1]) == ("failed-later", "failed")
        (fixed,) = await scene.registry.move({DB_TAG: "good"})
        assert ((await scene.result()).ending, scene.registry.image_of("db")) == ("updated", fixed)
        await scene.check_data()

    play(story)


@pytest.mark.parametrize(("kind", "ending"), [("good", "updated"), pytest.param("sly", "undone", marks=deep)])
def test_a_broken_service_holds_up_no_other(kind, ending):
    async def story(scene):
        scene.world.crashing["sidecar"] = 1
        await trio.sleep(10)
        await scene.turn_on()
        await scene.registry.move({DB_TAG: kind})
        assert (await scene.result()).ending == ending
        await scene.check_data()
        assert scene.world.processes("sidecar")

    play(story, services={"sidecar": service("sidecar")})


@deep
def test_a_stopped_service_does_not_hold_up_another_one_with_its_image():
    async def story(scene):
        await scene.do(lambda apps: apps.stop(APP, ["worker"]))
        await scene.turn_on()
        (new,) = await scene.registry.move({DB_TAG: "good"})
        assert ((await scene.result()).ending, scene.registry.image_of("db")) == ("updated", new)
        assert scene.world.processes("worker") == []

    play(story, services={"worker": service("worker") | {"image": DB_TAG}})


@deep
def test_a_job_that_does_not_end_is_reported():
    async def story(scene):
        scene.patch.setattr(preparation, "JOB_WAIT_MS_MAX", 30_000)
        await scene.until(lambda: scene.world.processes("cron"))
        await scene.turn_on()
        await scene.registry.move({DB_TAG: "good"})
        result = await scene.result()
        assert (result.ending, result.cause) == ("skipped", "its job cron is still running")

    play(story, services={"cron": service("cron", START_S="9999") | {"x-formation": {"schedule": "* * * * *"}}})


@deep
def test_the_policy_limits_a_start():
    async def story(scene):
        await scene.turn_on(start_timeout_s=20)
        await scene.registry.move({DB_TAG: "slow"})
        result = await scene.result()
        assert (result.ending, "is not ready after 20" in result.cause) == ("rejected", True)
        assert scene.registry.image_of("db") == IMAGE
        await scene.turn_on(start_timeout_s=50)
        status = await scene.do(lambda apps: apps.run_updates(APP))
        assert status.last.outcome == "updated"

    health = {"healthcheck": {"test": ["CMD", "check-health"], "interval": "2s", "start_period": "60s"}}
    play(story, services={"db": DB | health})


@deep
def test_the_result_says_if_nothing_could_be_checked():
    async def story(scene):
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({"example.org/worker": "good"})
        assert "nothing beyond a running process of worker" in (await scene.result()).checked

    play(story, services={"worker": service("worker", PORT="none")})


@pytest.mark.parametrize("is_scheduled", [True, False])
def test_the_result_claims_no_check_of_a_service_that_has_not_started(is_scheduled):
    async def story(scene):
        if not is_scheduled:
            await scene.do(lambda apps: apps.stop(APP, ["worker"]))
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({DB_TAG: "good"})
        checks, _, rest = (await scene.result()).checked.partition("; ")
        assert ("worker" in checks, rest) == (False, "not started, and so not checked: worker")

    schedule, health = {"x-formation": {"schedule": "0 0 1 1 *"}}, {"healthcheck": {"test": ["CMD", "check-health"]}}
    play(story, services={"worker": service("worker") | {"image": DB_TAG} | (schedule if is_scheduled else health)})

"""Updates of apps in which a service is stopped, is broken, or takes long to stop."""

import pytest
import trio

from formation.core.spec import Desired
from tests.sim.nodes.plan import APP
from tests.sim.updates.scene import DB, DB_TAG, WEB, WEB_TAG, play
from tests.sim.updates.test_evidence import NO_CHECK, live_starts, service

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
CACHE = service("cache") | {"healthcheck": {"test": ["CMD", "check-health"], "interval": "2s"}}


def needing_cache(condition):
    return {"cache": CACHE, "web": WEB | {"depends_on": {"cache": {"condition": condition}}}}


@pytest.mark.parametrize(
    ("vm", "condition", "kind", "ending"),
    [
        ("shared", "service_healthy", "good", "updated"),
        pytest.param("own", "service_started", "good", "updated", marks=deep),
        pytest.param("shared", "service_started", "bad-live", "undone", marks=deep),
        pytest.param("own", "service_healthy", "bad-live", "undone", marks=deep),
    ],
)
def test_a_stopped_dependency_holds_up_no_update_and_stays_off(vm, condition, kind, ending):
    async def story(scene):
        await scene.do(lambda apps: apps.stop(APP, ["cache"]))
        scene.registry.calling.add("web")
        await scene.turn_on(**NO_CHECK)
        del scene.registry.boots[:]
        await scene.registry.move({WEB_TAG: kind})
        assert (await scene.result()).ending == ending
        (cache,) = await scene.do(lambda apps: apps._session(APP).observe().members("cache"))
        assert (cache.spec.desired, "cache" in live_starts(scene)) == (Desired.STOPPED, False)
        await scene.check_data()

    play(story, vm=vm, services=needing_cache(condition))


@deep
@pytest.mark.parametrize(
    "condition",
    [
        "service_started",
        pytest.param(
            "service_healthy",
            marks=pytest.mark.xfail(
                strict=True, reason="a node would delay the new version's boot for minutes, behind the gate"
            ),
        ),
    ],
)
def test_a_dependency_in_a_crash_loop_holds_up_no_update(condition):
    async def story(scene):
        def boot(process, **options):
            note_boot(process, **options)
            if process.model.env["SERVICE"] == "cache":
                process.model.env["DEFECT"] = "exits"

        note_boot = scene.world.checks.note_boot
        scene.patch.setattr(scene.world.checks, "note_boot", boot)
        scene.world.processes("cache")[0].model.env["DEFECT"] = "exits"
        await trio.sleep(20)
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({WEB_TAG: "good"})
        result = await scene.result()
        assert (result.ending, result.cause) == ("updated", "")

    play(story, services=needing_cache(condition))


def test_a_slow_stop_does_not_count_against_the_limit_of_a_start():
    async def story(scene):
        async def stop_slowly(event=""):
            await take_time(event)
            if event.startswith(f"{APP}-db ") and event.endswith("is being stopped"):
                await trio.sleep(50)

        take_time = scene.world.take_time
        scene.patch.setattr(scene.world, "take_time", stop_slowly)
        await scene.turn_on(start_timeout_s=20)
        await scene.registry.move({DB_TAG: "good"})
        result = await scene.result()
        assert (result.ending, result.cause) == ("updated", "")
        assert live_starts(scene)[-2:] == ["db", "db"]
        await scene.check_data()

    play(story, vm="own", services={"db": DB | {"stop_grace_period": "1m"}})

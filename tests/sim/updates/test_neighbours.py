"""Updates of apps whose services need each other, share something, or have habits that look like failures."""

from functools import partial

import pytest
import trio

from formation.apps.clones import ports
from formation.apps.updates.live import LiveApp
from formation.core.model.workload.clone import rehearsal_name
from tests.sim.nodes.plan import APP
from tests.sim.updates.scene import DB, DB_TAG, WEB, WEB_TAG, play
from tests.sim.updates.test_evidence import NO_CHECK, live_starts, service

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
PROXY_TAG = "example.org/proxy"
WORKER = service("worker", PORT="none") | {"restart": "no"}


def with_variables(definition, **environment):
    return definition | {"environment": definition["environment"] | environment}


async def update(scene, *tags):
    """Give these tags good images, and return the result."""
    await scene.turn_on(**NO_CHECK)
    del scene.registry.boots[:]
    await scene.registry.move(dict.fromkeys(tags, "good"))
    return await scene.result()


@pytest.mark.parametrize("calling", [pytest.param((), marks=deep), ("db",)], ids=["one-start", "two-starts"])
def test_a_service_that_connects_only_once_is_restarted_after_each_start_of_its_database(calling):
    async def story(scene):
        scene.registry.connected["web"] = "db"
        scene.registry.calling.update(calling)
        result = await update(scene, DB_TAG)
        assert (result.ending, result.cause, live_starts(scene)[-2:]) == ("updated", "", ["db", "web"])

    play(story, services={"web": WEB})


@deep
def test_a_new_proxy_is_not_blamed_for_a_service_that_has_lost_its_database():
    async def story(scene):
        scene.registry.connected["web"], scene.registry.proxied["proxy"] = "db", "web"
        result = await update(scene, DB_TAG, PROXY_TAG)
        assert (result.ending, result.cause) == ("updated", "")

    play(story, services={"web": WEB, "proxy": service("proxy")})


@deep
@pytest.mark.parametrize("tags", [(DB_TAG,), (DB_TAG, WEB_TAG)], ids=["unchanged", "changed"])
def test_a_service_may_end_while_its_database_starts_again_with_the_network(tags):
    async def story(scene):
        scene.registry.calling.add("db")
        result = await update(scene, *tags)
        assert (result.ending, result.cause) == ("updated", "")

    health = {"healthcheck": {"test": ["CMD", "check-health"], "interval": "1s", "start_period": "60s"}}
    web = with_variables(WEB, WITHOUT_DB="exits") | {"depends_on": {"db": {"condition": "service_healthy"}}}
    play(story, services={"db": with_variables(DB, START_S="5") | health, "web": web})


@deep
@pytest.mark.xfail(strict=True, reason="the live app does not excuse a crash while another service starts, as a clone does")
def test_a_new_version_may_end_until_its_new_database_is_ready():
    async def story(scene):
        await trio.sleep(70)
        result = await update(scene, DB_TAG, WEB_TAG)
        assert (result.ending, result.cause) == ("updated", "")

    play(story, services={"db": with_variables(DB, START_S="5"), "web": with_variables(service("web"), WITHOUT_DB="exits")})


@deep
@pytest.mark.xfail(strict=True, reason="a crash that the comparison has excused still fails the switch")
def test_a_service_that_ends_once_at_each_start_is_updated():
    async def story(scene):
        await trio.sleep(70)
        result = await update(scene, WEB_TAG)
        assert (result.ending, result.cause) == ("updated", "")

    play(story, services={"web": with_variables(WEB, DEFECT="exits-once")})


@deep
@pytest.mark.parametrize(
    "other",
    [
        service("web") | {"network_mode": "service:db"},
        service("web") | {"image": DB_TAG, "deploy": {"replicas": 2}},
        service("web") | {"image": DB_TAG, "x-formation": {"job": True}},
    ],
    ids=["network", "replicas", "job"],
)
def test_a_service_that_shares_the_network_or_the_image_is_no_obstacle(other):
    async def story(scene):
        result = await update(scene, DB_TAG)
        assert (result.ending, result.cause) == ("updated", "")
        await scene.check_data()

    play(story, services={"web": other})


@deep
def test_an_unhealthy_dependency_holds_up_no_update():
    async def story(scene):
        scene.world.processes("sidecar")[0].model.env["DEFECT"] = "unhealthy"
        await trio.sleep(20)
        result = await update(scene, WEB_TAG)
        assert (result.ending, result.cause) == ("updated", "")

    health = {"healthcheck": {"test": ["CMD", "check-health"], "interval": "2s"}}
    play(story, services={"sidecar": service("sidecar") | health, "web": WEB | {"depends_on": ["sidecar"]}})


@deep
def test_a_service_that_starts_again_during_the_backup_does_not_stay_without_its_network():
    async def story(scene):
        def back_up(live, stopped):
            (web,) = scene.world.processes("web")
            web.model.started_s = web.model.now_s
            scene.registry.note_call(web.model)
            return original(live, stopped)

        original = LiveApp.back_up
        scene.patch.setattr(LiveApp, "back_up", back_up)
        assert ((await update(scene, DB_TAG)).ending, live_starts(scene)) == ("updated", ["db", "web"])

    play(story, services={"web": WEB})


@deep
@pytest.mark.xfail(strict=True, reason="a clone gets no writes, so the service has nothing to save when it stops there")
def test_a_service_that_saves_only_its_changes_at_its_stop_is_stopped_for_the_backup():
    async def story(scene):
        scene.world.processes("cache")[0].model.env["FILES"] = "stop"
        assert ((await update(scene, DB_TAG)).ending, sorted(live_starts(scene))) == ("updated", ["cache", "db"])

    play(story, services={"cache": service("cache", "files:/data", FILES="once")})


@deep
def test_a_port_that_changes_with_each_start_is_no_reason_to_reject_a_version():
    async def story(scene):
        def open_ports(session, vm):
            process = next(each for each in scene.world.processes() if each.vm_id == vm.record.vm_id)
            return [*original(session, vm), f"{numbers.setdefault(process, 20_000 + len(numbers))}/udp"]

        numbers, original = {}, ports._open_ports
        scene.patch.setattr(ports, "_open_ports", open_ports)
        result = await update(scene, DB_TAG)
        assert (result.ending, result.cause, len(numbers) > 2) == ("updated", "", True)

    play(story)


def end_quietly(scene, name):
    for process in scene.world.processes(name):
        process.model.exit_status = 0
        process.tell("exited 0")


@deep
def test_a_worker_that_ends_with_status_0_without_its_database_is_started_again():
    async def story(scene):
        await scene.turn_on(**NO_CHECK)
        await scene.registry.move({DB_TAG: "good"})
        await scene.until(lambda: not scene.world.processes("db"))
        end_quietly(scene, "worker")
        assert ((await scene.result()).ending, live_starts(scene).count("worker")) == ("updated", 2)

    play(story, services={"worker": WORKER})


@deep
def test_an_init_service_that_has_ended_with_status_0_stays_so():
    async def story(scene):
        end_quietly(scene, "worker")
        await trio.sleep(10)
        assert ((await update(scene, DB_TAG)).ending, live_starts(scene)) == ("updated", ["db"])

    play(story, services={"worker": WORKER})


@deep
@pytest.mark.parametrize(
    ("name", "start_count", "ending"),
    [
        (f"{rehearsal_name(APP)}/worker", 1, "rejected"),
        (f"{rehearsal_name(APP)}/worker", 2, "updated"),
        ("worker", 1, "undone"),
    ],
    ids=["in-a-clone", "in-each-clone", "in-the-live-app"],
)
def test_a_new_worker_must_not_end_with_status_0_unless_the_present_one_does(name, start_count, ending):
    async def story(scene):
        def has_started(count):
            return [each for each, *_ in scene.registry.boots].count(name) == count

        await scene.turn_on(**NO_CHECK)
        del scene.registry.boots[:]
        await scene.registry.move({WORKER["image"]: "good"})
        for count in range(1, start_count + 1):
            await scene.until(partial(has_started, count))
            await trio.sleep(2)
            end_quietly(scene, name)
        result = await scene.result()
        assert (result.ending, "has ended with status 0" in result.cause) == (ending, ending != "updated")

    play(story, services={"worker": WORKER})

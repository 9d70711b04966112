"""The first of two machines is destroyed with a whole app on it. `cluster recover` and `vm recover --all` bring that back."""

from dataclasses import replace

import pytest
import trio

from formation.client.stranded import StrandedRecovery
from formation.core.errors import UnavailableError
from formation.core.event import ImageDropped
from formation.state.change_feed import Level
from formation.vmm.copies.keys import KEEP_UNUSED_S
from tests.sim.nodes.first_machine import lose_first
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.plan import APP, _service, draw_plan
from tests.sim.nodes.run import run
from tests.sim.nodes.world import IMAGE

pytestmark = pytest.mark.slow
DEEP = pytest.mark.deep("faults")


def server(name, *mounts, **fields):
    service = _service(name, start_s=1) | {"expose": [PORT], "restart": "always", "volumes": list(mounts)} | fields
    service["environment"]["WITHOUT_DB"] = "works"
    return service


SERVICES = {
    "db": server("db", "data:/data"),
    "migrate": _service("migrate", start_s=2) | {"depends_on": ["db"]},
    "web": server("web", "./site:/data", depends_on={"migrate": {"condition": "service_completed_successfully"}}),
    "cache": server("cache"),
    "cron": _service("cron", start_s=2) | {"x-formation": {"schedule": "* * * * *"}},
}


def keep_image_on_first(world):
    """The second node can get the image only from the first."""
    holders = world.image_holders = {0}
    make, world.is_image_slow = world.make, False

    def make_node(index):
        node = make(index)
        resolve = node.pack.resolve_image

        async def resolve_image(*arguments, **options):
            if holders.isdisjoint((index, *world.running)) or (index and world.is_image_slow):
                raise UnavailableError("no reachable node has the image")
            holders.add(index)
            return await resolve(*arguments, **options)

        node.pack.resolve_image, node.pack.images = resolve_image, lambda: (IMAGE,) * (index in holders)
        return node

    world.make = make_node


def check(script, *, voter_count=1):
    """Deploy the app while the second machine takes nothing, and then run the script."""

    async def play(world, user):
        keep_image_on_first(world)
        await world.found()
        await world[1].state.append_event(ImageDropped(), IMAGE, level=Level.FINAL)
        await world.client(1).post("/v1/cordon", b'{"cordon": "cordoned"}')
        if voter_count == 1:
            await world.cut_power(1)
        await user.up(at=0)
        await trio.sleep(15)
        assert [world.holder(vm_id) for vm_id in world.records] == [0] * len(SERVICES)
        world.quiet |= {"db", "web"}
        try:
            await script(world, user)
        except AssertionError as error:
            world.checks.fail("script", str(error))
        world.checks.ended.set()

    sizes = {"node_count": 2, "voter_count": voter_count}
    plan = replace(draw_plan(0), **sizes, services=SERVICES, stateful=("db", "web"), quiet=(), episodes=(), sync_slowdown=5)
    result = run(plan, play=play)
    assert not result.check, result.describe(has_logs=True)


async def add_second(world):
    await world.boot_machines(1)
    await trio.sleep(3)
    await world.client(1).post("/v1/cordon", b'{"cordon": "open"}')
    await trio.sleep(65)


def rows_of(world):
    return {vm.model.service: list(vm.rows) for vm in world.processes() if vm.model.is_healthy and not vm.model.is_job}


@pytest.mark.parametrize("voter_count", [1, pytest.param(2, marks=DEEP)])
def test_every_service_returns_with_its_data_image_and_secrets(voter_count):
    async def script(world, user):
        before = rows_of(world)
        assert {name: bool(rows) for name, rows in before.items()} == {"db": True, "web": True, "cache": False}
        await add_second(world)
        items = await lose_first(world, user)
        lost_s = trio.current_time()
        assert {item.name for item in items} == {f"{APP}-{name}" for name in SERVICES}
        late = []
        await user._run("wait", lambda cloud: late.extend(StrandedRecovery(cloud.api, cloud._find_signer()).wait(items)))
        assert (bool(late[0]), late[-1]) == (True, {})
        await trio.sleep(65)
        assert rows_of(world) == before
        assert world.checks.served_s["migrate"] < lost_s < world.checks.served_s["cron"]
        assert [world.holder(vm_id) for vm_id in world.records] == [1] * len(SERVICES)
        assert not world[1].status.summary()["stranded_vms"]

    check(script, voter_count=voter_count)


@DEEP
@pytest.mark.parametrize("state", ["stopped", "down"])
def test_what_did_not_run_stays_off_and_a_later_up_finds_its_data(state):
    async def script(world, user):
        before = rows_of(world)
        await (user._stop("db") if state == "stopped" else user._run("down", lambda cloud: cloud.apps.down(APP)))
        await add_second(world)
        await lose_first(world, user)
        await trio.sleep(KEEP_UNUSED_S + 10)
        assert not world.processes("db")
        await user.up()
        assert rows_of(world) == before

    check(script)


def test_nothing_counts_as_safe_before_its_image_has_arrived():
    async def script(world, user):
        world.is_image_slow = True
        await add_second(world)
        db, cache = (world[1].vm_views.show(world.vms_of(name)[0]) for name in ("db", "cache"))
        assert (db["copies"]["state"], db["copies"]["cause"]) == ("starting", "no other node has its image yet")
        assert "only its own node has its image" in cache["no_standby"]["text"]
        items = await lose_first(world, user, awaits_copies=False)
        assert ["no reachable node has its image" in item.problem for item in items] == [True] * len(SERVICES)

    check(script)


def test_up_starts_the_services_that_waited_long_for_their_image():
    async def script(world, user):
        before, world.is_image_slow = rows_of(world), True
        await add_second(world)
        await lose_first(world, user, awaits_copies=False)
        await trio.sleep(170)
        world.is_image_slow = False
        world.image_holders.add(1)
        assert await user.up()
        assert rows_of(world) == before

    check(script)


@DEEP
def test_a_service_without_a_copy_is_named_and_does_not_start_empty():
    async def script(world, user):
        items = await lose_first(world, user, awaits_copies=False)
        assert {item.name for item in items if "--empty" in item.hint} == {f"{APP}-db", f"{APP}-web"}
        assert set(world[1].status.summary()["stranded_vms"]) >= {vm.vm_id for vm in world.vms_of("db")}

    check(script, voter_count=2)


@DEEP
def test_a_service_without_data_returns_although_its_only_point_is_lost():
    async def script(world, user):
        assert await user._run("point", lambda cloud: cloud.backups.take_point(world.vms_of("cache")[0].vm_id))
        await add_second(world)
        await lose_first(world, user)
        await trio.sleep(30)
        assert "cache" in rows_of(world)

    check(script)

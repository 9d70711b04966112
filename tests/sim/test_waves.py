"""A new app's services start as their images arrive, on complete nodes in virtual time."""

from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from formation.apps.deploy import sources
from formation.apps.engine.deployer import SupersededError
from formation.client.images import background
from formation.core.errors import ConflictError, FormationError, NotFoundError
from tests.runner.tiers import sweep
from tests.unit.apps.engine.test_deployer import digest_of, user  # noqa: F401
from tests.unit.apps.interruption import Interrupted

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

EARLY = {"image": "db:1", "restart": "always"}
LATE = {"image": "web:1", "restart": "always"}
PAIR = {"db": EARLY, "web": LATE}


def sleep(duration_s):
    trio.from_thread.run(trio.sleep, duration_s)


class Event:
    """A `threading.Event` in virtual time."""

    def __init__(self):
        self._is_set = False

    def set(self):
        self._is_set = True

    def is_set(self):
        return self._is_set

    def wait(self, timeout_s):
        sleep(0 if self._is_set else timeout_s)
        return self._is_set


@pytest.fixture
def puller(user, monkeypatch):  # noqa: F811
    """A user whose pulls take `delays_s`, then call `on_arrival`, and appear among the boots."""

    @asynccontextmanager
    async def start(voters=1):
        async with user(voters) as me, trio.open_nursery() as nursery:
            me.delays_s, me.on_arrival, me.declared = {"web:1": 15}, lambda: None, {}

            def pull(_, reference, **__):
                if reference in me.delays_s:
                    sleep(me.delays_s[reference])
                    me.on_arrival()
                    me.boots.append(reference)
                return describe(None, digest_of(reference))

            def describe(_, digest):
                return {"digest": digest, **(me.declared if digest == digest_of("web:1") else {})}

            def thread(target, args, **_):
                run = partial(trio.to_thread.run_sync, target, *args)
                return SimpleNamespace(start=partial(trio.from_thread.run_sync, nursery.start_soon, run))

            monkeypatch.setattr(background, "threading", SimpleNamespace(Thread=thread))
            monkeypatch.setattr(background, "_Pull", lambda work, make=background._Pull: make(work, done=Event()))
            monkeypatch.setattr(background, "PULL_COUNT_MAX", 6)
            monkeypatch.setattr(sources, "pull_image", pull)
            monkeypatch.setattr(sources, "describe_image", describe)
            yield me

    return start


def states(me):
    status = me.apps.status("shop")
    return status["state"], {each["name"]: each["state"] for each in status["services"]}


@pytest.mark.parametrize("vm", sweep(["shared", "own"], "faults"))
async def test_services_start_as_their_images_arrive_but_an_update_waits_for_all(puller, vm):
    services = {
        "web": LATE | {"volumes": ["data:/data"], "mem_limit": "300m"},
        "proxy": EARLY | {"depends_on": ["web"]},
        "cache": EARLY | {"image": "db:2", "depends_on": ["db"]},
        "db": EARLY,
    }
    async with puller() as me:
        seen, sizes, reports = [], set(), []

        def look():
            seen.append(states(me))
            specs = (each.spec for each in me.nodes[0].state.view.vms() if each.spec.is_app_vm)
            sizes.update((spec.memory_mib, spec.sizing, spec.generation) for spec in specs)

        me.extension, me.delays_s, me.on_arrival = {"vm": vm}, {"db:2": 15, "web:1": 60}, look
        me.declared = {"volumes": ["/uploads"]}
        done = await me.up(services, on_progress=reports.append)
        await me.call(look)
        assert me.boots == ["shop-db", "db:2", "shop-cache", "web:1", "shop-web", "shop-proxy"]
        assert seen[1] == ("deploying", {"db": "running", "cache": "running", "web": "missing", "proxy": "missing"})
        assert (done.release, await me.outcomes(), seen[2][0], len(sizes)) == (1, ["applied"], "running", int(vm == "shared"))
        assert sorted(each.service for each in reports if " runs on " in each.text and each.service in services) == sorted(
            services
        )
        assert not (await me.up(services)).has_changed

        me.delays_s = {"web:2": 15}
        me.boots.clear()
        await me.up(services | {"new": EARLY, "web": services["web"] | {"image": "web:2"}}, yes=True)
        assert me.boots[0] == "web:2"


async def test_what_could_miss_a_late_service_waits_for_it(puller):
    held = {
        "web": LATE | {"volumes": ["data:/data"]},
        "sharer": EARLY | {"volumes": ["data:/data"]},
        "once": EARLY | {"restart": "no"},
        "task": {"image": "db:1", "working_dir": "/exit-0"},
        "job": {"image": "db:1", "working_dir": "/exit-0", "depends_on": ["db"], "x-formation": {"job": True}},
    }
    async with puller() as me:
        reports = []
        await me.up({"db": EARLY | {"volumes": ["/own"]}, **held}, on_progress=reports.append)
        assert (me.boots[:2], len(me.boots)) == (["shop-db", "web:1"], 2 + len(held))
        assert not [each for each in reports if "before-release" in each.text]


@pytest.mark.deep("faults")
async def test_a_service_in_the_network_of_another_app_waits_for_its_neighbours(puller):
    async with puller() as me:
        await me.up({"web": EARLY}, me.directory.with_name("blog"))
        me.write(PAIR | {"proxy": EARLY | {"networks": ["default", "blog_default"]}})
        (me.directory / "compose.override.yaml").write_text("networks: {blog_default: {external: true}}")
        await me.call(me.apps.up, me.directory)
        assert me.boots[:3] == ["blog-web", "shop-db", "web:1"]


@pytest.mark.deep("faults")
@pytest.mark.parametrize(("delays_s", "options"), [({"db:1": 12, "web:1": 15}, {}), ({"web:1": 15}, {"stopped": ["db"]})])
async def test_nothing_is_written_while_no_service_would_gain(puller, delays_s, options):
    async with puller() as me:
        counts = set()
        me.delays_s, me.on_arrival = delays_s, lambda: counts.add(me.intent_count)
        await me.up(PAIR, **options)
        assert counts == {0}


@pytest.mark.parametrize("end", sweep(["failed pull", "Ctrl-C", "kill"], "faults"))
async def test_an_app_that_is_left_between_waves_is_incomplete_until_the_next_up(puller, end):
    async with puller() as me:

        def fail():
            if end == "failed pull":
                raise NotFoundError("the layer is gone", hint="")
            me.interruption.plan(0, kills=end == "kill")

        me.on_arrival = fail
        with pytest.raises(NotFoundError, match="Only a part") if end == "failed pull" else pytest.raises(Interrupted):
            await me.up(PAIR)
        await trio.sleep(31 if end == "kill" else 0)
        assert await me.call(states, me) == ("interrupted", {"db": "running", "web": "missing"})
        with pytest.raises(ConflictError, match="before it had all"):
            await me.call(me.apps.plan_rollback, "shop", to=1)

        me.delays_s = {}
        with pytest.raises(FormationError, match="Release 2 failed"):
            await me.up(PAIR | {"web": {"image": "web:1", "working_dir": "/exit-3", "restart": "no"}})
        await me.up(PAIR)
        assert await me.call(states, me) == ("running", {"db": "running", "web": "running"})
        assert me.boots.count("shop-db") == 1


@pytest.mark.deep("faults")
@pytest.mark.parametrize("volumes", [False, True])
async def test_down_between_waves_ends_the_command(puller, volumes):
    async with puller() as me:
        me.on_arrival = partial(me.apps.down, "shop", volumes=volumes)
        with pytest.raises(SupersededError):
            await me.up(PAIR)
        await trio.sleep(20)
        assert me.vms == {}


@pytest.mark.deep("faults")
async def test_a_late_image_may_turn_out_to_need_its_own_vm(puller):
    async with puller(3) as me:
        me.declared = {"config": {"entrypoint": ["/sbin/init"]}}
        await me.up(PAIR | {"web": LATE | {"volumes": ["data:/data"]}})
        assert (me.boots, await me.outcomes()) == (["shop-db", "web:1", "shop-web"], ["applied"])
        assert not me.vms["shop-web"].spec.runs_in

"""How long commands wait, in virtual time. Work takes none there, so all but the guests' starts is timers and polls."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from formation.core.errors import FormationError
from formation.core.spec import progress
from tests.sim.nodes import client
from tests.sim.nodes.app_backups import restore
from tests.sim.nodes.guest import HEALTH_PROGRAM, PORT
from tests.sim.nodes.plan import APP
from tests.sim.nodes.run import play_story

pytestmark = pytest.mark.slow

CHECKED = {"healthcheck": {"test": ["CMD", HEALTH_PROGRAM], "start_period": "1s"}}
NEVER_S = "1000000"
SAMPLE_S = 0.02
# Command -> the seconds that it may wait while no guest is starting: with health checks, and without.
BUDGETS_S = {
    "first up": (1, 2),
    "up, with a stand-in": (2, 10),
    "up, with a volume": (1, 8),
    "restart": (1, 2),
    "restore": (3, 4.5),
    "down": (2, 2),
}


def service(name, *, needs=(), condition="service_started", **environment):
    return {
        "image": "example.org/service",
        "expose": [PORT],
        "restart": "always",
        "depends_on": {each: {"condition": condition} for each in needs},
        "environment": {"SERVICE": name, "VERSION": "0", "START_S": "0", **environment},
    }


class Owner:
    """Runs commands, and keeps the duration and the reports of the last one."""

    def __init__(self, world, user):
        self.world, self._terminal = world, user._terminal
        self.took_s, self.reports = 0.0, []

    async def run(self, command):
        started_s, self.reports = trio.current_time(), []

        def on_progress(report):
            self.reports.append((trio.current_time() - started_s, report))

        try:
            await self._terminal.run(lambda cloud: command(cloud, on_progress), 0)
        finally:
            self.took_s = trio.current_time() - started_s

    async def up(self, services, **options):
        directory = self.world.folder / APP
        (directory / "compose.yaml").write_text(json.dumps({"services": services, "volumes": {"data": {}}}))
        await self.run(
            lambda cloud, show: cloud.apps.apply(cloud.apps.plan(directory, environ={}), on_progress=show, **options)
        )

    async def own_wait_s(self, command):
        """Await a command, and return the time in which no guest was starting."""
        waited_s = 0.0

        async def count():
            nonlocal waited_s
            while True:
                await trio.sleep(SAMPLE_S)
                waited_s += SAMPLE_S * all(process.model.is_ready for process in self.world.processes())

        # What the previous command has left to its node must not count.
        await trio.sleep(5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(count)
            await command
            nursery.cancel_scope.cancel()
        return waited_s

    @asynccontextmanager
    async def busy(self, name, *, cpu_count=1):
        """Let a service use CPU time."""

        async def work():
            while True:
                await trio.sleep(1)
                for process in self.world.processes():
                    if process.model.service == name:
                        process.cpu_s += cpu_count

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            yield
            nursery.cancel_scope.cancel()


@pytest.fixture
def play(monkeypatch):
    monkeypatch.setattr(client, "OVERSLEEP_SHARE", 0)

    def run(story):
        async def whole(world, user):
            await world.found()
            await story(Owner(world, user))

        play_story(whole, node_count=1)

    return run


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr(progress, "START_TIMEOUT_S", 40.0)
    monkeypatch.setattr(progress, "PROGRESS_S_MAX", 200.0)
    monkeypatch.setattr("formation.apps.engine.deployer.POLL_INTERVAL_S", 2.0)


def chain(*, is_checked, db="0", web="0"):
    """Three services, each of which depends on the previous one. The arguments are versions."""
    extra, condition = (CHECKED, "service_healthy") if is_checked else ({}, "service_started")
    return {
        "db": service("db", VERSION=db) | extra | {"volumes": ["data:/data"]},
        "api": service("api", needs=["db"], condition=condition) | extra,
        "web": service("web", needs=["api"], condition=condition, VERSION=web) | extra | {"ports": [str(PORT)]},
    }


def commands_over_budget(play, *, is_checked):
    waits_s = {}

    async def story(me):
        waits_s["first up"] = await me.own_wait_s(me.up(chain(is_checked=is_checked)))
        waits_s["up, with a stand-in"] = await me.own_wait_s(me.up(chain(is_checked=is_checked, web="1")))
        assert any("stand-in" in report.text for _, report in me.reports)
        waits_s["up, with a volume"] = await me.own_wait_s(me.up(chain(is_checked=is_checked, web="1", db="1")))
        waits_s["restart"] = await me.own_wait_s(me.run(lambda cloud, _: cloud.apps.restart(APP)))
        await me.run(lambda cloud, _: cloud.apps.backup(APP))
        waits_s["restore"] = await me.own_wait_s(me.run(lambda cloud, _: restore(me.world, cloud)))
        waits_s["down"] = await me.own_wait_s(me.run(lambda cloud, _: cloud.apps.down(APP)))

    play(story)
    return {name: waits_s[name] for name, budgets_s in BUDGETS_S.items() if waits_s[name] > budgets_s[not is_checked]}


@pytest.mark.parametrize("is_checked", [True, False])
def test_commands_wait_no_longer_than_their_budgets(is_checked, play):
    assert commands_over_budget(play, is_checked=is_checked) == {}


def test_the_budget_notices_a_longer_timer(play, monkeypatch):
    monkeypatch.setattr("formation.vmm.lifecycle.traffic.TTL_MESH_S", 2)
    assert commands_over_budget(play, is_checked=True).keys() == {"up, with a stand-in"}


def test_a_version_without_a_health_check_that_ends_after_some_seconds_is_reverted(play):
    async def story(me):
        async def end_soon():
            await trio.sleep(7)
            (guest,) = (each.model for each in me.world.processes("db"))
            assert guest.env["VERSION"] == "1"
            guest.env["DEFECT"] = "exits"

        await me.up(chain(is_checked=False))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_soon)
            with pytest.raises(FormationError, match=r"(?s)db did not become healthy.*release 1 runs again"):
                await me.up(chain(is_checked=False, db="1"))

    play(story)


@pytest.mark.parametrize("condition", ["service_healthy", "service_started"])
def test_a_first_up_fails_soon_if_a_service_always_ends_at_once(condition, play):
    """A dependent that waits for it is no reason to go on."""

    async def story(me):
        web = service("web", needs=["db"], condition=condition, WITHOUT_DB="unhealthy") | CHECKED
        with pytest.raises(FormationError, match="db does not stay up: crash loop"):
            await me.up({"db": service("db", DEFECT="exits") | CHECKED, "web": web})
        assert me.took_s < 30
        assert next(at_s for at_s, report in me.reports if report.kind == "note" and "status 1" in report.text) < 10

    play(story)


def with_unhealthy_db(condition):
    check = {"healthcheck": CHECKED["healthcheck"] | {"interval": "1s"}}
    return {"db": service("db", DEFECT="unhealthy") | check, "web": service("web", needs=["db"], condition=condition)}


def test_a_first_up_fails_soon_if_a_service_waits_for_one_that_is_unhealthy_and_idle(play):
    async def story(me):
        with pytest.raises(FormationError, match="db is unhealthy, but web needs it to be healthy"):
            await me.up(with_unhealthy_db("service_healthy"))
        assert me.took_s < 60

    play(story)


@pytest.mark.parametrize(("worker", "condition"), [("db", "service_healthy"), ("nothing", "service_started")])
def test_an_unhealthy_service_gets_its_time_if_it_is_busy_or_none_waits_for_its_health(worker, condition, play):
    async def story(me):
        async def recover():
            await trio.sleep(90)
            (guest,) = (each.model for each in me.world.processes("db"))
            del guest.env["DEFECT"]

        async with me.busy(worker), trio.open_nursery() as nursery:
            nursery.start_soon(recover)
            await me.up(with_unhealthy_db(condition))
        assert me.took_s > 90

    play(story)


@pytest.mark.parametrize(("cpu_count", "error"), [(0.4, "does not stay up"), (1, "is not ready after 41")])
def test_only_a_crash_loop_of_long_attempts_gets_the_whole_start_limit(cpu_count, error, play, short_limit):
    async def story(me):
        async with me.busy("db", cpu_count=cpu_count):
            with pytest.raises(FormationError, match=error):
                await me.up({"db": service("db", DEFECT="exits") | CHECKED})
        assert me.took_s < 50

    play(story)


def test_a_service_may_end_until_a_slow_database_is_up(play):
    async def story(me):
        await me.up({"db": service("db", START_S="70") | CHECKED, "web": service("web", WITHOUT_DB="exits") | CHECKED})
        assert me.took_s > 70

    play(story)


def test_a_crash_loop_is_excused_while_a_new_service_without_a_check_is_busy(play):
    async def story(me):
        async def work():
            async with me.busy("db"):
                await trio.sleep(60)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            with pytest.raises(FormationError, match="web does not stay up"):
                await me.up({"db": service("db"), "web": service("web", DEFECT="exits")})
        assert 90 < me.took_s < 120

    play(story)


@pytest.mark.parametrize("worker", ["web", "db"])
def test_a_migration_outlasts_the_start_limit_while_it_makes_progress(worker, play, short_limit):
    """That holds for a first start, and for the node's trial of an update."""

    async def story(me):
        for version in "01":
            web = service("web", needs=["db"], START_S="150", VERSION=version) | CHECKED | {"volumes": ["data:/data"]}
            async with me.busy(worker):
                await me.up({"db": service("db") | CHECKED, "web": web})
            assert me.took_s > 150

    play(story)


@pytest.mark.parametrize(
    ("worker", "options", "limit_s"), [("other", {}, 40), ("web", {}, 240), ("web", {"timeout_s": 30}, 30)]
)
def test_a_start_that_never_ends_has_a_limit(worker, options, limit_s, play, short_limit):
    async def story(me):
        def services(start_s):
            web = service("web", START_S=start_s) | CHECKED | {"volumes": ["data:/data"]}
            return {"other": service("other") | CHECKED, "web": web}

        async with me.busy(worker):
            with pytest.raises(FormationError, match="web is not ready after"):
                await me.up(services(NEVER_S), **options)
            assert limit_s < me.took_s < limit_s + 20
            await me.up(services("0"))
            with pytest.raises(FormationError, match=r"(?s)not ready and healthy within.*runs again"):
                await me.up(services(NEVER_S), **options)
            assert limit_s < me.took_s < limit_s + 30

    play(story)


def test_up_waits_for_a_slow_stop_beyond_the_limit_of_a_start(play, monkeypatch):
    async def story(owner):
        async def stop_slowly(event=""):
            await take_time(event)
            await trio.sleep(50 * event.endswith("is being stopped"))

        db = service("db") | {"stop_grace_period": "1m", "x-formation": {"vm": "own"}}
        await owner.up({"db": db})
        take_time = owner.world.take_time
        monkeypatch.setattr(owner.world, "take_time", stop_slowly)
        await owner.up({"db": db | {"volumes": ["data:/data"]}}, timeout_s=20)
        assert [report.text for _, report in owner.reports if report.kind == "warning"] == []

    play(story)

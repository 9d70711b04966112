"""The numbers of replicas under `compose scale`, `up --scale` and `run`."""

import pytest

from formation.core.spec import Desired
from tests.unit.cli.apps.test_compose import project, user  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow

WEB = {"image": "web:1"}
APP = {"cache": {"image": "db:1"}, "web": WEB | {"depends_on": ["cache"]}}


@pytest.fixture
def start(project, autojump_clock, monkeypatch):  # noqa: F811
    # Sessions with a guest need real threads.
    monkeypatch.setattr("formation.client.vms.guest.Guest.run", lambda _, *words: None if "/runs/" in words[-1] else b"99\0")
    monkeypatch.setattr("formation.cli.guest.exec.run_program", lambda *_, **__: 0)
    return project


def running(me):
    names = (name for name, vm in me.vms.items() if vm.spec.desired is Desired.RUNNING and not vm.spec.stands_in_for)
    return sorted(name.removeprefix("shop-") for name in names)


async def test_a_number_of_replicas_lasts_until_the_next_up(start):
    async with start(APP) as (me, compose):
        await compose("scale cache=2")
        me.boots.clear()
        await compose("run -d --name one web true")
        await compose("run -d cache true")
        assert me.boots == ["one"]
        await compose("scale web=2")
        assert running(me) == ["cache-1", "cache-2", "web-1", "web-2"]
        await compose("up -d")
        assert running(me) == ["cache", "web"]


@pytest.mark.xfail(strict=True, reason="replicas get VMs of their own, and a service that moves loses all of its containers")
async def test_a_one_off_outlasts_the_scaling_of_its_service(start):
    async with start(APP) as (me, compose):
        await compose("run -d --name job web sleep 1d")
        for count in (2, 1):
            await compose(f"scale web={count}")
            assert "job" in me.vms


@pytest.mark.parametrize("vm", ["shared", "own"])
async def test_a_named_service_scales_to_zero_and_keeps_its_volume(start, vm):
    services = {"db": {"image": "db:1", "volumes": ["data:/data"]}, "web": WEB | {"depends_on": ["db"]}}
    async with start({name: each | {"x-formation": {"vm": vm}} for name, each in services.items()}) as (me, compose):
        for line, expected in (
            ("scale web=0", ["db"]),
            ("scale web=1", ["db", "web"]),
            ("up -d --no-deps --scale web=0 web", ["db"]),
            ("scale web=1", ["db", "web"]),
            ("scale db=0", ["web"]),
            ("up -d", ["db", "web"]),
            ("scale web=0 db=0 --yes", []),
            ("up -d", ["db", "web"]),
        ):
            await compose(line)
            assert (running(me), len(me.vms)) == (expected, len(expected)), line
            assert "shop-data" in (await me.call(me.apps._session("shop").observe)).volumes
            assert (await compose("ps --services")).split() == expected
            assert (await me.call(me.apps.status, "shop"))["name"] == "shop"


async def test_a_service_without_replicas_runs_a_one_off(start):
    async with start(APP | {"tool": WEB | {"deploy": {"replicas": 0}}}) as (me, compose):
        await compose("run -d --name job tool true")
        assert (me.boots, running(me)) == (["job"], ["cache", "web"])


async def test_no_recreate_scales_a_service_unless_it_has_changed(start):
    async with start(APP) as (me, compose):
        await compose("up -d --no-recreate --scale web=2")
        me.write(APP | {"cache": {"image": "db:2"}})
        me.boots.clear()
        await compose("up -d --no-recreate --scale web=3")
        assert (me.boots, me.images()["shop-cache"]) == (["shop-web-3"], "db:1")
        me.write(APP | {"web": APP["web"] | {"image": "web:2"}})
        await compose("up -d --no-recreate --scale web=4", 1)
        assert ("web cannot be scaled with --no-recreate" in me.errors, len(me.vms)) == (True, 4)
        await compose("up -d --no-recreate --scale web=0")
        assert running(me) == ["cache"]

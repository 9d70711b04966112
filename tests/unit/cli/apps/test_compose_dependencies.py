"""What `formation compose` makes of `depends_on`, on complete nodes in virtual time."""

import pytest
import trio

from tests.unit.apps.engine.test_deployer import CHECKED, after_db, user  # noqa: F401 - a fixture
from tests.unit.cli.apps.test_compose import project  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

OTHER = {"other": {"image": "web:2"}}
ENDING_DB = {"image": "db:1", "working_dir": "/exit-0", "restart": "no"} | CHECKED


@pytest.mark.parametrize("lines", [["up -d"], ["run -d web true"], ["create", "start web"]])
async def test_a_dependency_that_ends_with_status_0_instead_of_becoming_healthy_fails_at_once(
    project,  # noqa: F811
    autojump_clock,
    monkeypatch,
    lines,
):
    monkeypatch.setattr("formation.client.vms.guest.Guest.run", lambda _, *words: None if "/runs/" in words[-1] else b"99\0")
    monkeypatch.setattr("formation.cli.guest.exec.run_program", lambda *_, **__: 0)
    async with project(OTHER) as (me, compose):
        me.write(OTHER | {"db": ENDING_DB, "web": after_db("service_healthy")})
        me.sick.add("shop-db")
        started_s = trio.current_time()
        for line in lines[:-1]:
            await compose(line)
        await compose(lines[-1], 1)
        assert "service db ended with status 0, but web needs it to be healthy" in me.errors
        assert (me.boots, trio.current_time() - started_s < 30) == (["shop-db"], True)


async def test_a_dependency_may_end_with_status_0_if_nothing_waits_for_its_health(project, autojump_clock):  # noqa: F811
    """A setup service often stays healthy only until its dependants have started."""
    async with project({"db": {"image": "db:1"} | CHECKED, "web": after_db("service_healthy")}) as (me, compose):
        me.sick.add("shop-db")
        services = {"web": after_db("service_healthy"), "optional": after_db("service_healthy", required=False)}
        me.write({"db": ENDING_DB} | services)
        await compose("up -d")
        assert await compose("ps --services --status running") == "optional\nweb\n"


async def test_restart_includes_the_running_dependants_in_any_profile(project, autojump_clock):  # noqa: F811
    dependant = after_db("service_started", restart=True) | {"profiles": ["extra"]}
    async with project({"db": {"image": "db:1"}, "web": dependant, "off": dependant}) as (me, compose):
        await compose("up -d web")
        me.boots.clear()
        await compose("restart db")
        assert me.boots == ["shop-db", "shop-web"]


@pytest.mark.xfail(strict=True, reason="a release does not record `depends_on.restart`, so only the Compose file has it")
async def test_restart_includes_the_dependants_without_the_file(project, autojump_clock):  # noqa: F811
    async with project({"db": {"image": "db:1"}, "web": after_db("service_started", restart=True)}) as (me, compose):
        (me.directory / "compose.yaml").unlink()
        await compose("-p shop restart db")
        assert me.boots == ["shop-db", "shop-web"]

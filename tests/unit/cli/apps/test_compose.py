"""`formation compose` on complete nodes in virtual time. Only registries and guests are fakes."""

import json
import re
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest
import trio

from formation.apps.deploy import sources
from formation.apps.deploy.data import full_roots
from formation.apps.engine import deployer
from formation.apps.engine.session import AppSession
from formation.apps.updates.readiness import check_ready
from formation.cli.compose import hooks
from formation.cli.main import run_command_line
from formation.client.vm_request import desire_of
from formation.client.vms.maintenance import close_event
from formation.core.crypto.keys import write_key_file
from formation.core.errors import ConflictError, UnavailableError
from formation.core.spec import Desired
from formation.testing.containers import FakeContainer
from tests.runner.tiers import sweep
from tests.unit.apps.engine.test_deployer import CHECKED, after_db, digest_of, shop, user  # noqa: F401 - a fixture
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def project(user, home, monkeypatch, capsys):  # noqa: F811
    (home / "config" / "formation" / "account.key").unlink()
    write_key_file(home / "config" / "formation" / "account.key", USER)

    @asynccontextmanager
    async def start(services):
        async with user() as me:

            async def compose(line, status=0):
                actual = await me.call(run_command_line, ["compose", *line.split()])
                out, me.errors = capsys.readouterr()
                assert actual == status, me.errors
                # The nodes log to the same stream.
                return re.sub(r"(?m)^\S+ \S+ \[\w+ *\] .*\n", "", out)

            monkeypatch.chdir(me.write(services))
            assert await compose("up -d") == ""
            me.boots.clear()
            yield me, compose

    return start


async def test_services_stop_and_start_in_order_also_without_a_usable_file(project, autojump_clock):
    async with project(shop(web={"ports": ["8080:80"]})) as (me, compose):
        assert await compose("port web 80") == "127.0.0.1:8080\n"
        assert await compose("ps -q db") == me.vms["shop-db"].vm_id + "\n"
        assert await compose("ps --services") == "db\nweb\n"
        assert await compose("ls --format json") == '[{"Name":"shop","Status":"running(2)"}]\n'
        me.write(shop(web={"pid": "host"}))
        await compose("up -d", 1)
        await compose("--dry-run stop")
        assert me.vms["shop-web"].spec.desired is Desired.RUNNING
        await compose("stop")
        assert me.vms["shop-web"].status.since_ms < me.vms["shop-db"].status.since_ms
        assert me.vms["shop-db"].spec.desired is Desired.STOPPED
        rows = [json.loads(line) for line in (await compose("ps -a --format json")).splitlines()]
        assert [(row["Service"], row["State"]) for row in rows] == [(name, "exited") for name in ("db", "migrate", "web")]
        (me.directory / "compose.yaml").unlink()
        await compose("-p shop start web")
        assert me.boots == ["shop-db", "shop-migrate", "shop-web"]
        await compose("-p shop restart web")
        assert me.boots[3:] == ["shop-web"]
        await compose("-p shop stop nothing", 1)
        assert "no such service: nothing" in me.errors
        assert await me.outcomes() == ["applied"]


async def test_a_pulled_image_waits_for_up_and_a_rollback_outlasts_it(project, autojump_clock, monkeypatch):
    def pull(_, reference, **__):
        if reference == "db:1":
            raise UnavailableError("the registry is busy")
        return {"digest": digest_of("web:2")}

    def images():
        return [me.vms[name].spec.image == digest_of("web:2") for name in ("shop-web", "shop-worker")]

    async with project({"db": shop()["db"], "web": {"image": "web:1"}, "worker": {"image": "web:1"}}) as (me, compose):
        monkeypatch.setattr(sources, "pull_image", pull)
        await compose("up -d")
        await compose("pull", 1)
        assert "service db: the registry is busy" in me.errors
        await compose("restart web")
        assert (images(), me.boots) == ([False, False], ["shop-web"])
        await compose("up -d web")
        assert images() == [True, False]
        await compose("up -d")
        assert images() == [True, True]
        await me.call(me.apps.rollback, "shop", to=1)
        await compose("up -d")
        assert images() == [False, False]


async def test_a_suggested_command_means_the_same_project(project, autojump_clock, monkeypatch, capsys):
    async with project({"web": {"image": "web:1"}}) as (me, compose):
        me.write({"web": {"image": "web:1"}, "new": {"image": "web:2"}})
        (me.directory / "compose.yaml").rename("a\\1.yaml")
        options = "-p shop -f 'a\\1.yaml'"
        await compose("-p shop -f a\\1.yaml exec new true", 1)
        assert f"Hint: formation compose {options} up -d new\n" in me.errors
        await compose("-p shop -f a\\1.yaml up -d --pull never", 1)
        assert f"Hint: formation compose {options} up -d --pull missing\n" in me.errors
        for line, text in (
            ("up --pull never", f"Hint: formation up {options} --pull missing\n"),
            ("plan --no-deps new", f"Apply it: formation up {options} --no-deps new\n"),
        ):
            await me.call(run_command_line, [*line.split(), "-p", "shop", "-f", "a\\1.yaml"])
            assert text in capsys.readouterr().err
        monkeypatch.setattr(sources, "pull_image", lambda *_, **__: {"digest": digest_of("web:2")})
        await compose("-p shop -f a\\1.yaml pull web")
        assert f"Deploy it: formation compose {options} up -d\n" in me.errors


@pytest.mark.parametrize("line", sweep(["restart {} web", "run {} web true", "start {} web", "up -d {}"], "faults"))
async def test_a_command_that_suggests_a_longer_wait_has_that_option(project, autojump_clock, line):
    slow = {"healthcheck": CHECKED["healthcheck"] | {"start_period": "1h"}}
    async with project({"db": {"image": "db:1"} | slow, "web": after_db("service_healthy")}) as (me, compose):
        await compose("stop")
        me.sick.add("shop-db")
        await compose(line.format("--wait-timeout 20"), 1)
        assert "service db is not ready after 20.0s" in me.errors
        assert "raise --wait-timeout" in me.errors


async def test_orphans_stay_until_asked_and_down_takes_only_what_is_named(project, autojump_clock):
    services = {"db": shop()["db"], "web": {"image": "web:1", "depends_on": ["db"]}, "old": {"image": "web:2"}}
    async with project(services) as (me, compose):
        del services["old"]
        me.write(services)
        await compose("up -d")
        assert "orphan services (old)" in me.errors
        await compose("down db")
        assert list(me.vms) == ["shop-old"]
        await compose("up -d --remove-orphans --scale web=2")
        assert sorted(me.vms) == ["shop-db", "shop-web-1", "shop-web-2"]
        await compose("stop web")
        await compose("rm", 1)
        await compose("rm -f")
        assert list(me.vms) == ["shop-db"]
        elsewhere = me.write(services, me.directory / "other" / "shop")
        await compose(f"--project-directory {elsewhere} down -v", 1)
        assert "may be another project" in me.errors
        await compose("down -v")
        assert (me.vms, await me.call(me.cloud.volumes.list)) == ({}, ())


@pytest.mark.deep("faults")
async def test_a_stopped_schedule_does_not_run_and_replicas_return(project, autojump_clock):
    cron = {"image": "migrate:1", "working_dir": "/exit-0", "x-formation": {"schedule": "* * * * *"}}
    async with project({"cron": cron, "web": {"image": "web:1", "x-formation": {"replicas": "2..3"}}}) as (me, compose):
        await trio.sleep(90)
        await compose("stop")
        me.boots.clear()
        await trio.sleep(200)
        assert me.boots == []
        await compose("start --wait")
        await trio.sleep(90)
        assert {"shop-cron", "shop-web-1", "shop-web-2"} == set(me.boots)
        me.boots.clear()
        await compose("restart web")
        assert [name for name in me.boots if "web" in name] == ["shop-web-1", "shop-web-2"]


async def test_restart_and_start_deliver_an_edited_file_and_nothing_else(project, autojump_clock, monkeypatch):
    async with project({"db": shop()["db"]}) as (me, compose):
        web = {"image": "web:1", "volumes": ["./site.conf:/etc/site.conf:ro"]}
        (me.directory / "site.conf").write_text("one")
        me.write({"db": shop()["db"], "web": web})
        await compose("create")
        assert (me.boots, "shop is defined: release 2." in me.errors) == ([], True)
        await compose("start")
        monkeypatch.setattr(sources, "pull_image", lambda *_, **__: {"digest": digest_of("web:2")})
        await compose("pull web")
        me.write({"db": shop(db={"image": "db:2"})["db"], "web": web | {"working_dir": "/other"}})
        seen = {me.vms["shop-web"].spec.secrets}
        for text, lines in (("two", ["restart"]), ("three", ["stop web", "start"])):
            (me.directory / "site.conf").write_text(text)
            me.boots.clear()
            for line in lines:
                await compose(line)
            spec = me.vms["shop-web"].spec
            assert spec.secrets not in seen
            seen.add(spec.secrets)
            assert (me.boots.count("shop-web"), spec.image, spec.process) == (1, digest_of("web:1"), None)
        assert me.images()["shop-db"] == "db:1"
        other = me.write({"web": web}, me.directory / "other")
        (other / "site.conf").write_text("another project's")
        await compose(f"--project-directory {other} -p shop restart web")
        assert me.vms["shop-web"].spec.secrets in seen


async def test_a_one_off_has_its_own_container_which_disturbs_nothing(project, autojump_clock, monkeypatch):
    # Sessions with a guest need real threads. tests/e2e/test_compose_commands.py has the commands themselves.
    monkeypatch.setattr("formation.client.vms.guest.Guest.run", lambda _, *words: None if "/runs/" in words[-1] else b"99\0")
    monkeypatch.setattr("formation.cli.guest.exec.run_program", lambda *_, **__: 0)

    def one_offs():
        return {name: vm for name, vm in me.vms.items() if vm.spec.stands_in_for}

    async def end(name):
        await me.nodes.submit(close_event(me.vms[name]), me.vms[name].vm_id)
        await eventually(lambda: me.vms[name].status.phase == "stopped")

    services = {"web": {"image": "web:1", "ports": ["8080:80"], "volumes": ["data:/data"]}}
    async with project(services) as (me, compose):
        assert await compose("run -d --name job --cap-drop chown web sleep 1d") == "job\n"
        spec = one_offs()["job"].spec
        assert (spec.is_in_maintenance, spec.publish, spec.guest.container.dropped_capabilities) == (True, (), ("CHOWN",))
        assert spec.guest.shared == me.vms["shop-web"].spec.guest.shared
        me.write({"web": services["web"] | {"image": "web:2"}})
        for line in ("up -d", "restart", "stop", "start"):
            await compose(line)
            assert one_offs()["job"].spec == spec
        assert await compose("ps --format {{.Name}}") == "shop-web\n"
        assert await compose("ps -a --format {{.Name}}={{.State}}") == "shop-web=running\njob=running\n"
        await end("job")
        with pytest.raises(ConflictError, match="one-off"):
            desire_of(msgspec.to_builtins(me.vms["job"]), "running")
        assert (await me.call(me.apps.status, "shop"))["state"] == "running"
        check_ready(await me.call(AppSession(me.apps._api, me.apps._find_signer, "shop").observe), changed=(), ailing=())
        await compose("up -d")
        assert "orphan one-offs (job)" in me.errors
        await compose("up -d --remove-orphans")
        assert (list(me.vms), await compose("volumes -q")) == (["shop-web"], "shop-data\n")
        for _ in range(6):
            await end((await compose("run -d web true")).strip())
        assert len(one_offs()) == 4
        await compose("run -d --privileged web sleep 1d")
        assert "--privileged has no effect" in me.errors
        await compose("down")
        assert (me.vms, await me.outcomes()) == ({}, ["applied", "removed"])


async def test_no_deps_waits_for_no_dependency_and_wait_has_the_exit_status(project, autojump_clock):
    async with project({"other": {"image": "web:2"}}) as (me, compose):
        tests = {"image": "migrate:1", "working_dir": "/exit-3", "restart": "no"}
        me.write({"db": {"image": "db:1"}, "web": {"image": "web:1", "depends_on": ["db"]}, "tests": tests})
        await compose("up -d --no-deps web")
        assert me.boots == ["shop-web"]
        await compose("scale web=2")
        assert "shop-db" in [each.name for each in me.vms["shop-web-2"].spec.depends_on]
        assert await compose("ps --services --orphans=false") == "db\nweb\n"
        await me.nodes.submit(close_event(me.vms["shop-db"], Desired.PAUSED), me.vms["shop-db"].vm_id)
        await eventually(lambda: me.vms["shop-db"].status.phase == "paused")
        await compose("pause db")
        await compose("create tests")
        await compose("start tests")
        assert await compose("wait --down-project tests", 3) == "shop-tests exited with code 3\n"
        assert me.vms == {}


async def test_a_failed_hook_fails_the_command(project, autojump_clock, monkeypatch):
    log = ["formation: shutting down", "formation: pre_stop hook 1 ended with status 9", "formation: shutting down"]
    monkeypatch.setattr(hooks, "_log_lines", lambda *_: log)
    db = {"image": "db:1", "volumes": ["data:/data"], "pre_stop": [{"command": "dump"}]}
    async with project({"db": db}) as (me, compose):
        await compose("restart")
        log.pop()
        await compose("down -v", 1)
        assert "service db: pre_stop hook 1 ended with status 9; nothing was removed" in me.errors
        assert me.vms["shop-db"].spec.desired is Desired.STOPPED
        await compose("down -v")

        def fail_start(container):
            for word in ("problem", "failed"):
                container.say(f"{word} a post_start hook ended with status 7")

        begin = FakeContainer.begin
        monkeypatch.setattr(FakeContainer, "begin", fail_start)
        me.write({"db": {"image": "db:1"}, "web": after_db("service_healthy")})
        started_s = trio.current_time()
        await compose("up -d", 1)
        assert "post_start hook ended with status 7" in me.errors
        assert trio.current_time() - started_s < 30
        assert await compose("ps -a --format {{.State}} web") == "created\n"
        monkeypatch.setattr(FakeContainer, "begin", begin)
        await compose("up -d")
        assert await compose("ps --services --status running") == "db\nweb\n"


@pytest.mark.parametrize(("free_block_count", "expected"), [(100_000, ["shop-web-next", "shop-web"]), (0, ["shop-web"])])
async def test_a_full_root_disk_makes_room_for_a_recreated_service(
    project, autojump_clock, monkeypatch, free_block_count, expected
):
    trials, redefine = [], deployer.redefine

    def record(*arguments, trial_timeout_s, **options):
        trials.append(bool(trial_timeout_s))
        redefine(*arguments, trial_timeout_s=trial_timeout_s, **options)

    async with project({"web": {"image": "web:1"}}) as (me, compose):
        measured = SimpleNamespace(output=f"{free_block_count} 4096 9999\n".encode())
        monkeypatch.setattr(full_roots, "run_program", lambda *_, **__: measured)
        monkeypatch.setattr(deployer, "redefine", record)
        await compose("up -d --force-recreate")
        assert (me.boots, trials) == (expected, [bool(free_block_count)])

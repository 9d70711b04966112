"""`formation recover`, with the real command line on whole nodes in virtual time."""

import json
import shutil
from functools import partialmethod
from pathlib import Path
from tempfile import mkdtemp
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from formation.api.dns import ADD_DOMAIN
from formation.apps.backups import selection
from formation.apps.engine.session import AppSession
from formation.apps.recovery import home, visits
from formation.apps.recovery.stranded_apps import AppRecovery
from formation.core.crypto.registry_login import AppLogins, Credentials
from formation.core.errors import ConflictError, HostError
from formation.core.event import ClaimMade
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.units import MIB
from formation.net.ingress import service as ingress
from formation.net.ingress.domains import service as domains
from formation.node.features.notifications.notifier import Destination
from formation.node.owner.logins import store_logins, stored_logins
from tests.sim import test_first_machine as two_machines
from tests.sim.command_line import CommandLine
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.first_machine import take_over
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, more_rows, play
from tests.sim.test_restore_workflows import Steps
from tests.unit.node.nodes import USER, Nodes, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")
URL = "ntfy://inbox.invalid/canary"
DOMAIN = {"name": "home.example.org", "provider": "desec", "credentials": {"auth_token": "canary"}}
LOGINS = AppLogins(APP, {"images.invalid/db": Credentials(basic="canary")})


def side_app(directory, name, **environment):
    service = DB | {"environment": DB["environment"] | {"SERVICE": name} | environment, "volumes": [], "networks": ["proxy"]}
    (directory / name).mkdir(parents=True, exist_ok=True)
    (directory / "shared.env").write_text(f"LAST={name}")
    model = {"services": {f"{name}-server": service | {"env_file": "../shared.env"}}, "networks": {"proxy": {"external": True}}}
    (directory / name / "compose.yaml").write_text(json.dumps(model))
    return directory / name


def texts(world, kind):
    return [each.text for each in world[min(world.running)].diagnostics.problems.shown() if each.kind == kind]


def settings_of(world, cloud):
    node = world[0]
    values = {each.key: each.value for each in node.state.view.values(USER.account_id) if each.value is not None}
    access = cloud.apps.allow(APP)["nodes"][0]
    return {
        "access": (access["allowed"], access["denied"]),
        "updates": cloud.apps.updates(APP).policy,
        "targets": [(row["name"], row["schedule"], row["drill_every_s"]) for row in cloud.backups.targets.list()],
        "destinations": node.notifier.destinations(USER.account_id),
        "logins": stored_logins(node.owners, USER.account_id, APP),
        "domains": node.network.ingress.domains.all(),
        "values": {
            key: value
            for key, value in values.items()
            if key.startswith(("net/proxy", "net/any", "note")) and "alias" not in key
        },
        "claims": [row["id"] for row in cloud.api.get("/v1/claims", {"owner": USER.account_id})],
    }


def accept_domains(directory, monkeypatch):
    """Simulated nodes have neither a DNS provider nor a directory for their ingress."""
    monkeypatch.setattr(domains, "find_zone", AsyncMock(return_value=SimpleNamespace(name="example.org")))
    monkeypatch.setattr(domains, "values_at", AsyncMock(return_value={}))
    monkeypatch.setattr(domains, "change_records", AsyncMock())
    monkeypatch.setattr(ingress, "Domains", lambda _, *more: domains.Domains(Path(mkdtemp(dir=directory)), *more))


@pytest.fixture
def lost(tmp_path, monkeypatch):
    """The rows and the settings of a home whose only machine is gone, with its project directories."""
    before = {}
    accept_domains(tmp_path, monkeypatch)

    async def old(world, _, do):
        await claim(world[0])
        await world[0].notifier.add(USER.account_id, Destination(url=URL))

        def set_up(cloud):
            cloud.apps.up(side_app(tmp_path / "projects", "blog", LOGIN="http://users-server/"), yes=True, environ={})
            for name in ("users", "former"):
                cloud.apps.up(side_app(tmp_path / "projects", name), yes=True, environ={})
            cloud.apps.allow(APP, "192.168.1.20:80")
            cloud.apps.deny(APP, "host")
            cloud.apps.set_updates(APP, UpdatePolicy(mode="notify", wait_days=5))
            cloud.api.post(ADD_DOMAIN, USER.account_id, body=DOMAIN)
            session = cloud.apps._session(APP)
            session.put("note", b"kept")
            session.submit(ClaimMade(ttl_ms=0), "handle/ann")
            cloud.backups.targets.add("second", str(tmp_path / "second"), every_s=7200, drill_every_s=0)
            cloud.backups.targets.add("usb", str(tmp_path / "usb"), daily=3)
            cloud.apps.backup("former")
            cloud.apps.down("former", volumes=True, yes=True)
            for name in ("blog", "users"):
                cloud.apps.backup(name)

        await do(set_up)
        await store_logins(world[0].owners, USER.account_id, LOGINS)
        before["rows"] = rows_of(world)
        await do(lambda cloud: cloud.apps.backup(APP))
        before["settings"] = await do(lambda cloud: settings_of(world, cloud))

    with monkeypatch.context() as patch:
        patch.setattr(Nodes, "__init__", partialmethod(Nodes.__init__, first_key=100))
        play(old)
    assert all(before["settings"].values())
    assert not any(b"canary" in path.read_bytes() for path in (tmp_path / "usb").rglob("*") if path.is_file())
    shutil.rmtree(tmp_path / "projects")
    return before


def on_new_machine(story, monkeypatch):
    async def new(world, user, do):
        await claim(world[0])
        world.quiet.add("db")
        with monkeypatch.context() as patch:
            await story(world, CommandLine(user._terminal, patch).run, do)

    play(new, seed=2, is_deployed=False)


def test_one_command_brings_back_all_apps_with_their_settings_and_files(lost, tmp_path, monkeypatch):
    # The disk is mounted elsewhere now.
    (tmp_path / "usb").rename(usb := tmp_path / "media")

    async def story(world, run, do):
        status, _, plan = await run(f"recover --from {usb}")
        assert (status, await do(lambda cloud: cloud.apps.list())) == (2, ()), plan
        assert plan.index("users comes") < plan.index("blog comes")
        assert ("192.168.1.20" in plan, "former was down or removed" in plan, "canary" in plan) == (True, True, False), plan

        status, _, messages = await run(f"recover --from {usb} --yes")
        assert (status, "you get no message" in messages) == (0, False), messages
        assert lost["rows"] <= rows_of(world)
        assert [app.name for app in await do(lambda cloud: cloud.apps.list())] == ["blog", APP, "users"]
        assert await do(lambda cloud: settings_of(world, cloud)) == lost["settings"]
        assert not (await do(lambda cloud: cloud.apps.up(tmp_path / "projects/users", environ={}))).has_changed
        assert ((tmp_path / "projects/blog/compose.yaml").exists(), "shared.env differs" in messages) == (True, True)
        await do(lambda cloud: cloud.apps.backup(APP))

        # What the owner removes afterwards stays removed.
        await do(lambda cloud: cloud.apps.down("blog", volumes=True, yes=True))
        processes = world.processes()
        assert (await run(f"recover --from {usb}"))[0] == 0
        assert (world.processes(), texts(world, "recovery")) == (processes, [])

    on_new_machine(story, monkeypatch)


def test_what_is_not_back_stays_a_problem_and_the_same_command_goes_on(lost, tmp_path, monkeypatch):
    (tmp_path / "second").rename(tmp_path / "unplugged")
    (tmp_path / "second").mkdir()
    restore_app = home.HomeRecovery._restore_app

    def fail_for_blog(self, name):
        if name == "blog":
            raise HostError("the disk is full", hint="free some space")
        restore_app(self, name)

    async def story(world, run, do):
        line = f"recover --from {tmp_path / 'usb'} --yes"
        with monkeypatch.context() as patch:
            patch.setattr(home.HomeRecovery, "_restore_app", fail_for_blog)
            status, _, messages = await run(line)
        assert (status, "blog is not back: the disk is full" in messages) == (1, True), messages
        assert list((tmp_path / "second").iterdir()) == []
        await trio.sleep(90)
        missing = sorted(text.removeprefix("the recovery has not brought back ") for text in texts(world, "recovery"))
        assert missing == ["app blog", "backup target second", "the settings of blog"], messages
        # A recovery that takes this long may still be running, and its restored destinations must get no alarm.
        assert not [each for each in world[0].diagnostics.problems.ongoing() if each.kind == "recovery"]

        (db,) = world.processes("db")
        assert (await run(line))[0] == 1
        assert (world.processes("db"), len(world.processes("blog"))) == ([db], 1)
        (tmp_path / "second").rmdir()
        (tmp_path / "unplugged").rename(tmp_path / "second")
        assert (await run(line))[0] == 0
        assert await do(lambda cloud: settings_of(world, cloud)) == lost["settings"]
        await eventually(lambda: not texts(world, "recovery"), 300)

    on_new_machine(story, monkeypatch)


async def lose_first(world):
    world.checks.fault_count += 1
    world.destroyed.add(0)
    await world.cut_power(0)


def test_one_command_right_after_the_loss_takes_the_cluster_over_with_the_apps_and_the_targets(tmp_path, monkeypatch):
    async def script(world, user):
        await user._terminal.run(lambda cloud: (cloud.backups.targets.add("usb", str(tmp_path)), cloud.apps.backup(APP)), 0)
        before = two_machines.rows_of(world)
        await two_machines.add_second(world)
        await lose_first(world)
        with monkeypatch.context() as patch:
            run = CommandLine(user._terminal, patch).run
            status, _, plan = await run("recover", at=1)
            assert (status, "shop-db: continues from a copy" in plan, "quorum" in plan or "voter" in plan) == (2, True, False)
            assert "starts elsewhere" not in plan
            status, messages = await take_over(world, run, f"recover --from {tmp_path} --yes")
            assert (status, "comes from its backup" in messages) == (0, False), messages
            assert two_machines.rows_of(world) == before
            assert (await run(f"app backup {APP} -o json", at=1))[1].count('"usb"') == 1
            assert "No machine with your apps is lost" in (await run("recover", at=1))[2]
        world.checks.fault_count -= 1

    two_machines.check(script)


@deep
@pytest.mark.parametrize("has_copies", [True, False])
def test_an_app_comes_from_the_target_only_if_the_cluster_has_none_of_its_data(tmp_path, monkeypatch, has_copies):
    def refuse(_, item):
        raise ConflictError("it cannot continue", hint="")

    async def script(world, user):
        await user._terminal.run(lambda cloud: (cloud.backups.targets.add("usb", str(tmp_path)), cloud.apps.backup(APP)), 0)
        if has_copies:
            await two_machines.add_second(world)
        else:
            await world.boot_machines(1)
            await trio.sleep(1)
        await lose_first(world)
        await trio.sleep(40)
        await world.client(1).post("/v1/cordon", b'{"cordon": "open"}')
        with monkeypatch.context() as patch:
            patch.setattr(AppRecovery, "_with_copy", refuse)
            plan = (await CommandLine(user._terminal, patch).run(f"recover --from {tmp_path}", at=1))[2]
        assert (f"{APP} comes from its backup" in plan) != has_copies, plan

    two_machines.check(script)


@deep
def test_the_restore_of_one_app_allows_its_permissions_only_with_a_confirmation(lost, tmp_path, monkeypatch):
    async def story(world, run, do):
        status, _, messages = await run(f"app restore {APP} --from {tmp_path / 'usb'}")
        assert (status, f"formation app allow {APP} 192.168.1.20:80" in messages) == (0, True), messages
        settings = await do(lambda cloud: settings_of(world, cloud))
        assert (settings["access"], settings["updates"]) == (([], ["host"]), lost["settings"]["updates"])

    on_new_machine(story, monkeypatch)


def test_a_restore_that_is_interrupted_while_the_app_is_down_is_a_problem(tmp_path, monkeypatch):
    steps = Steps(monkeypatch)

    async def story(world, user, do):
        await do(lambda cloud: cloud.apps.backup(APP))
        steps.hold_after("vm.desired")

        def interrupt(_):
            if steps.is_held:
                raise KeyboardInterrupt

        def command(cloud):
            fetch = cloud.api.fetch
            cloud.api.fetch = lambda operation, *words, **more: (
                ("progress" in operation.path and interrupt(None)) or fetch(operation, *words, **more)
            )
            with pytest.raises(KeyboardInterrupt):
                restore(world, cloud)
            cloud.api.fetch = fetch

        await do(command)
        steps.is_held, steps.holds = False, lambda _: False
        await trio.sleep(90)
        assert texts(world, "release") == [f"the restore of {APP} is unfinished, and its services are stopped"]
        assert await user.up()
        await eventually(lambda: not texts(world, "release"), 300)

    play(story)


def test_yes_does_not_replace_data_with_a_far_smaller_backup(monkeypatch):
    monkeypatch.setattr(selection, "PRESENT_LOST_BYTES_MIN", -(2**20))

    async def story(world, _, do):
        await do(lambda cloud: cloud.apps.backup(APP))
        later = await more_rows(world)
        monkeypatch.setattr(selection, "PRESENT_SHARE_MAX", 1000.0)
        with pytest.raises(ConflictError, match=r"far smaller volume .*nothing was changed") as refusal:
            await do(lambda cloud: cloud.apps.restore(APP, yes=True))
        assert later <= rows_of(world)
        await do(lambda cloud: restore(world, cloud, at=refusal.value.hint.split()[-1]))
        assert not later & rows_of(world)

    play(story)


def test_yes_does_not_replace_data_with_the_only_point_if_that_is_from_before_the_data_came(monkeypatch):
    async def story(world, _, do):
        await do(lambda cloud: cloud.apps.backup(APP))
        later, volumes = await more_rows(world), AppSession.volumes
        use = {"used_bytes": 400 * MIB, "stored_bytes": 410 * MIB}
        monkeypatch.setattr(AppSession, "volumes", lambda session: [row | {"use": use} for row in volumes(session)])
        with pytest.raises(ConflictError, match=r"far smaller volume .* against 400MiB now; nothing was changed"):
            await do(lambda cloud: cloud.apps.restore(APP, yes=True))
        assert later <= rows_of(world)

    play(story)


def test_a_hostname_in_a_label_is_tried_at_the_proxy_and_stays_a_problem_until_it_responds(tmp_path, monkeypatch):
    plain = DB | {"volumes": []}
    socket = "/var/run/docker.sock:/var/run/docker.sock:ro"
    services = {
        "traefik": plain | {"image": "example.org/traefik", "ports": ["443:443", "8080:8080"], "volumes": [socket]},
        "wiki": plain | {"labels": {"traefik.http.routers.wiki.rule": "Host(`canary.example.org`)"}},
        "idle": plain | {"labels": {"traefik.http.routers.idle.rule": "Host(`idle.example.org`)"}},
    }
    (tmp_path / "compose.yaml").write_text(json.dumps({"name": "site", "services": services}))
    tried = []

    def fail_for_hostnames(_, visit):
        tried.append(visit)
        return visits.Finding(visits.Result.SILENT if visit.origins else visits.Result.RESPONDS, "its proxy has no route")

    async def story(world, run, do):
        await do(lambda cloud: (cloud.apps.up(tmp_path, yes=True, environ={}), cloud.apps.stop("site", ["idle"])))
        with monkeypatch.context() as patch:
            patch.setattr(visits.Visitor, "visit", fail_for_hostnames)
            status, _, messages = await run("recover")
        assert (status, "site does not respond at https://canary.example.org/" in messages) == (1, True), messages
        assert "idle of site was stopped, and stays so" in messages
        assert {(each.service, origin.rpartition(":")[2]) for each in tried for origin in each.origins} == {("wiki", "443")}
        await trio.sleep(90)
        assert texts(world, "recovery") == ["the recovery has not brought back the URLs of site"]
        assert not any(b"canary" in (each.value or b"") for each in world[0].state.view.values(USER.account_id))
        status, output, messages = await run("recover")
        assert (status, "https://canary.example.org/  responds" in output, texts(world, "recovery")) == (0, True, []), messages

    on_new_machine(story, monkeypatch)

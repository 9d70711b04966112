"""Who can give an app a permission, where that applies, and when it ends, on whole nodes in virtual time."""

import json
from ipaddress import IPv4Network

import pytest
import trio

from formation.apps.deploy.data import renaming
from formation.cli.framework.context import Cli
from formation.core.errors import ConflictError, DeniedError, UsageError
from formation.net.access import AllowedAccess
from formation.node.features.access.store import AccessStore
from formation.node.http.caller import Caller, with_caller
from tests.sim.command_line import CommandLine
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, play
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import OTHER, USER, eventually

pytestmark = pytest.mark.slow

OWNER, NAS = USER.account_id, "192.168.1.20:445"
LOCAL_USER = Caller(is_local=True, is_operator=True, is_admin=True, uid=1000)
ON_LAN = DB | {"environment": DB["environment"] | {"SHARE": f"smb://{NAS}"}}
WITH_SOCKET = DB | {"volumes": [*DB["volumes"], "/var/run/docker.sock:/var/run/docker.sock"]}


def allowed(world):
    return [sorted(world[each].network.net.access.by_app.get((OWNER, APP), ())) for each in sorted(world.running)]


def client_as(world, index, caller):
    api = world.api(index)
    return Client(lambda scope, receive, send: api(with_caller(scope, caller), receive, send))


async def change(world, index, caller, **fields):
    body = json.dumps({"owner": OWNER, **fields}).encode()
    return await client_as(world, index, caller).post(f"/v1/apps/{APP}/access", body)


async def set_up(world, user, *owners):
    """The user signs its requests, as from a laptop. Return a function that makes the command `up` for a service."""
    world.quiet.add("db")
    for index, key in enumerate(owners):
        await claim(world[index], key)
    user._terminal._apis[world.hypervisors[0]] = client_as(world, 0, Caller(account_id=OWNER, is_operator=True))

    def up(service, **options):
        compose = {"name": APP, "services": {"db": service}, "volumes": {"data": {}}}
        (user._directory / "compose.yaml").write_text(json.dumps(compose))
        return lambda cloud: cloud.apps.up(user._directory, environ={}, **options)

    return up


def test_one_confirmation_covers_the_owners_nodes_until_the_app_is_removed(monkeypatch):
    async def story(world, user, do):
        up, reports = await set_up(world, user, USER, USER, OTHER), []
        service = ON_LAN | {"x-formation": {"require": {"node": "n1"}}}
        await do(up(service, on_progress=reports.append))
        assert any(f"formation app allow {APP} {NAS}" in each.text for each in reports)
        assert allowed(world) == [[], [], []]
        assert (await do(up(service, yes=True))).has_changed
        assert allowed(world) == [[NAS], [NAS], []]
        assert not (await do(up(service))).has_changed

        # The second is how a workflow's runner calls.
        for index, account in ((0, OTHER.account_id), (0, OWNER), (2, OWNER)):
            response = await change(world, index, Caller(account_id=account, is_admin=True), allow=["lan"])
            assert response.status in (400, 403)
        with pytest.raises(DeniedError, match="only a user of the machine"):
            await do(lambda cloud: cloud.apps.allow(APP, "/dev/ttyUSB0"))
        await change(world, 0, LOCAL_USER, allow=["/dev/ttyUSB0"])
        seen_by_friend = (await change(world, 2, LOCAL_USER, allow=["host"])).json()
        assert NAS not in str(seen_by_friend)
        assert allowed(world) == [["/dev/ttyUSB0", NAS], [NAS], ["host"]]
        assert world[0].network.net.access.device_user(world.vms_of("db")[0], "/dev/ttyUSB0") == LOCAL_USER.uid

        AccessStore(world[2].local, world[2].owners, reloaded := AllowedAccess())
        assert reloaded.by_app == {(OWNER, APP): {"host": LOCAL_USER.uid}}

        with monkeypatch.context() as patch:
            command = CommandLine(user._terminal, patch).run
            assert await command(f"app deny {APP} lan") == (0, f"Permissions of {APP}: /dev/ttyUSB0\n", "")
            assert not (await do(up(service, yes=True))).has_changed
            await command(f"app allow {APP} lan")
            assert "lan on n1" in (await command(f"app show {APP}"))[1]
            assert "it is part of lan" in (await command(f"app deny {APP} {NAS}"))[2]
            await command(f"app allow {APP} lan-address")
            assert "deny lan-address too" in (await command(f"app deny {APP} lan"))[2]
        await do(lambda cloud: cloud.apps.down(APP, volumes=True))
        await eventually(lambda: allowed(world) == [[], [], []])

    play(story, node_count=3, is_deployed=False)


@pytest.mark.deep("faults")
def test_compose_up_asks_once_and_deploys_whatever_the_answer(monkeypatch):
    async def story(world, user, _):
        (await set_up(world, user, USER))(ON_LAN)
        answers = [False, True]
        with monkeypatch.context() as patch:
            patch.setattr(Cli, "is_interactive", lambda _: True)
            patch.setattr("typer.confirm", lambda *_, **__: answers.pop(0))
            command = CommandLine(user._terminal, patch).run
            for expected in ([], [NAS], [NAS]):
                status, _, messages = await command(f"compose -f {user._directory}/compose.yaml up -d")
                assert (status, allowed(world)) == (0, [expected]), messages
                assert ("formation app allow" in messages) == (not expected)

    play(story, is_deployed=False)


@pytest.mark.deep("faults")
def test_required_permission_decides_where_and_when_a_service_starts():
    async def story(world, user, do):
        up = await set_up(world, user, USER, OTHER)
        with pytest.raises(ConflictError) as refusal:
            await do(up(WITH_SOCKET | {"x-formation": {"require": {"node": "n1"}}}, yes=True))
        assert f"n1 with: formation app allow {APP} docker-api --account {OWNER}" in refusal.value.hint
        with pytest.raises(UsageError, match="on your nodes"):
            await do(up(WITH_SOCKET))
        await do(up(WITH_SOCKET, yes=True))
        app_vm = world[0].local.enclosing_vm(world.vms_of("db")[0])
        assert app_vm.placement.node_id == world.node_ids[0]
        assert "has not allowed it" in str((await world.client(0).get(f"/v1/vms/{app_vm.vm_id}/why")).json())

        await do(lambda cloud: (cloud.apps.deny(APP, "docker-api"), cloud.apps.stop(APP)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(do, lambda cloud: cloud.apps.start(APP))
            await eventually(lambda: f"formation app allow {APP} docker-api" in world.vms_of("db")[0].status.reason)
            await change(world, 0, LOCAL_USER, allow=["docker-api"])

        await do(up(DB, yes=True))
        await do(lambda cloud: cloud.apps.deny(APP, "docker-api"))
        with pytest.raises(ConflictError, match="without permission"):
            await do(lambda cloud: cloud.apps.rollback(APP, yes=True))

    play(story, node_count=2, is_deployed=False)


@pytest.mark.deep("faults")
def test_only_the_same_directory_keeps_the_permissions_of_an_app_that_was_down(monkeypatch):
    async def story(world, user, do):
        up = await set_up(world, user, USER)
        await do(up(ON_LAN, yes=True))
        for origin, kept in (("0", [NAS]), ("1", [])):
            await do(lambda cloud: cloud.apps.down(APP))
            with monkeypatch.context() as patch:
                patch.setattr(renaming, "origin_of", lambda _, origin=origin: origin * 32)
                await do(up(DB))
            assert allowed(world) == [kept]

    play(story, is_deployed=False)


@pytest.mark.deep("faults")
def test_restore_on_a_new_machine_asks_again(tmp_path):
    async def old(world, user, do):
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await do((await set_up(world, user, USER))(WITH_SOCKET, yes=True))
        await do(lambda cloud: cloud.apps.backup(APP))

    async def new(world, user, do):
        await set_up(world, user, USER)
        user._terminal._apis[world.hypervisors[0]] = client_as(world, 0, LOCAL_USER)
        with pytest.raises(UsageError, match="on your nodes"):
            await do(lambda cloud: cloud.apps.restore(APP, source=str(tmp_path)))
        await do(lambda cloud: cloud.apps.restore(APP, source=str(tmp_path), yes=True))
        assert allowed(world) == [["docker-api"]]

    play(old, is_deployed=False)
    play(new, seed=2, is_deployed=False)


@pytest.mark.deep("faults")
def test_plan_names_the_range_from_which_a_proxy_connects(monkeypatch):
    async def story(world, user, do):
        (user._directory / "app.yaml").write_text("trusted_proxies:\n  - 172.18.0.0/16\n  # - 10.0.0.0/8\n")
        variables = {"TRUSTED_PROXIES": "172.16.0.0/12", "REAL_IP_FROM": "172.16.0.0/12,10.0.0.0/8", "POOL": "172.20.0.0/16"}
        (await set_up(world, user, USER))(DB | {"environment": variables, "volumes": ["./app.yaml:/app.yaml:ro"]})
        with monkeypatch.context() as patch:
            patch.setattr(type(world[0].state.view), "ipv4_range", lambda _: IPv4Network("10.9.0.0/16"))
            plan = await do(lambda cloud: cloud.apps.plan(user._directory, environ={}))
        variable, file = (note for note in plan.plan.notes if "connect from 10.9.0.0/16" in note)
        assert "TRUSTED_PROXIES trusts" in variable
        assert "app.yaml trusts Docker's 172.18.0.0/16" in file

    play(story, is_deployed=False)


@pytest.mark.deep("faults")
def test_lan_does_not_cover_the_address_of_the_apps_own_node(monkeypatch):
    async def story(world, user, do):
        up = await set_up(world, user, USER)
        await do(lambda cloud: cloud.apps.allow(APP, "lan"))
        for address, expected in (("192.168.1.2", ["lan"]), ("192.168.1.20", [NAS, "lan"])):
            with monkeypatch.context() as patch:
                patch.setattr("formation.node.features.access.api.own_addresses", lambda address=address: (address,))
                await do(up(ON_LAN, yes=True))
            assert allowed(world) == [expected]

    play(story, is_deployed=False)


@pytest.mark.deep("faults")
def test_a_script_reads_the_plan_as_in_earlier_releases(monkeypatch):
    async def story(world, user, do):
        await do((await set_up(world, user, USER))(ON_LAN))
        with monkeypatch.context() as patch:
            patch.chdir(user._directory)
            command = CommandLine(user._terminal, patch).run
            plan = json.loads((await command("plan -o json"))[1])
            assert (plan["has_changes"], plan["questions"], plan["access"][0]["permission"]) == (False, [], NAS)

            (user._directory / "compose.override.yaml").write_text("networks: {default: {name: proxy, external: true}}")
            status, output, _ = await command("plan -o json")
            assert (status, json.loads(output)["questions"]) == (6, [])
            assert json.loads(output)["problems"][0]["message"] == "the external network proxy does not exist"
            for line, expected in (("up", 6), ("up --dry-run", 6), ("up --dry-run --yes", 0)):
                assert (await command(line))[0] == expected
            with pytest.raises(ConflictError):
                await do(lambda cloud: cloud.apps.plan(user._directory, environ={}).check())
            patch.setattr(Cli, "is_interactive", lambda _: True)
            patch.setattr("typer.confirm", lambda *_, **__: True)
            assert [(await command(line))[0] for line in ("plan", "plan -o json", "up", "plan -o json")] == [0, 6, 0, 0]

    play(story, is_deployed=False)


@pytest.mark.deep("faults")
def test_only_a_terminal_asks_about_a_file_outside_the_project(monkeypatch, tmp_path):
    async def story(world, user, _):
        write, answers = await set_up(world, user, USER), [False, True]
        with monkeypatch.context() as patch:
            patch.chdir(user._directory)
            command = CommandLine(user._terminal, patch).run
            write(DB | {"env_file": f"{tmp_path}/first"})
            status, output, _ = await command("up")
            assert (status, f"{tmp_path}/first, which is outside" in output) == (0, True)
            patch.setattr(Cli, "is_interactive", lambda _: True)
            patch.setattr("typer.confirm", lambda *_, **__: answers.pop(0))
            write(DB | {"env_file": f"{tmp_path}/second"})
            assert [(await command("up"))[0] for _ in range(3)] == [1, 0, 0]

    for name in ("first", "second"):
        (tmp_path / name).write_text(f"NAME={name}")
    play(story, is_deployed=False)

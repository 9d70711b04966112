"""What a friend's node and a second account learn about the owner, and which problems they can cause."""

import base64
import json
import re
import shutil
from contextlib import suppress
from types import SimpleNamespace

import pytest
import trio

from formation.backup.target.entries import target_key
from formation.core.event import ValuePut
from formation.node.features.notifications.notifier import Destination
from formation.node.http.caller import LOCAL, Caller, with_caller
from formation.node.owner.household import Household
from formation.vmm.devices.folders.offers import Offer
from tests.sim.command_line import CommandLine
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.sim.nodes.world import IMAGE, World
from tests.sim.test_app_backups import DB
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import OTHER, USER, requested

pytestmark = pytest.mark.slow

# Every path, location, URL and secret of the owner contains this, followed by what it is.
CANARY = "canarycanary"
QUERIES = {
    "/v1/values": f"account={USER.account_id}",
    "/v1/events": "since=1d",
    "/v1/state/diff": "peer=n0",
    "/v1/dns/query": f"name={APP}-db",
}


def play(story, monkeypatch):
    """The owner has the machine n0, and a friend has n1."""

    async def whole(world, user):
        world.settings[1] = {"operators": frozenset()}
        await world.found()
        await claim(world[0], USER)
        await claim(world[1], OTHER)
        await story(world, user)
        world.checks.ended.set()

    async def examine_host(*_):
        return []

    monkeypatch.setattr(World, "has_host_folders", True)
    monkeypatch.setattr("formation.node.wiring.features.examine_host", examine_host)
    fields = {"stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 5}
    result = run(Plan(seed=1, node_count=2, voter_count=1, services={"db": DB}, **fields), play=whole)
    assert not result.check, result.describe()


def canaries_in(data):
    """Also search what JSON carries as base64."""
    decoded = (base64.urlsafe_b64decode(text[: len(text) // 4 * 4]) for text in re.findall(rb"[\w+/-]{16,}", data))
    return {kind.decode() for each in (data, *decoded) for kind in re.findall(CANARY.encode() + rb"-([a-z]{3})", each)}


async def read_every_route(world, index, caller):
    """Return the canaries by path, and the routes that gave a response."""
    node, found, served = world[index], {}, set()
    view, api, vm = node.state.view, node.make_api(), world.vms_of("db")[0]
    names = (vm.vm_id, vm.trace_id, APP, USER.account_id, world.node_ids[0], IMAGE, view.volumes()[0].volume_id)

    async def app(scope, receive, send):
        async def record(message):
            if message.get("status") == 200:
                served.add(route.path)
            body.extend(message.get("body", b""))
            await send(message)

        await api(with_caller(scope, caller), receive, record)

    for route in (route for feature in node.features for route in feature.routes if route.method == "GET"):
        template = re.sub(r"{path.*}", "v1/status", route.path.replace("{number}", "1"))
        for path in sorted({re.sub(r"{.*?}", name, template) for name in names}):
            body = bytearray()
            with trio.move_on_after(15), suppress(trio.TooSlowError):
                await Client(app).get(path, QUERIES.get(path, ""))
            if kinds := canaries_in(bytes(body)):
                found[path] = kinds
    return found, served


def test_no_route_or_message_tells_others_the_owners_private_data(monkeypatch, tmp_path):
    async def story(world, user):
        target, folder, messages = (*(tmp_path / f"{CANARY}-{kind}" for kind in ("usb", "dir")), {"owner": "", "friend": ""})

        async def send(call):
            messages["owner" if CANARY in call.url else "friend"] += f"{call.title} {call.body}"
            return ""

        world[0].notifier.send = world[1].notifier.send = send
        await world[0].notifier.add(USER.account_id, Destination(url=f"ntfy://inbox.invalid/{CANARY}-url"))
        await world[1].notifier.add(OTHER.account_id, Destination(url="ntfy://inbox.invalid/friend"))
        folder.mkdir()
        await world[0].vmm.folders.add(Offer(path=str(folder), account=USER.account_id, is_read_only=False, user=0))
        user._directory = user._directory.rename(user._directory.with_name(f"{CANARY}-src"))
        (user._directory / "key").write_text(f"{CANARY}-key")
        (user._directory / ".env").write_text(f"PASSWORD={CANARY}-env")
        db = DB | {"secrets": ["key"], "environment": DB["environment"] | {"PASSWORD": "${PASSWORD}"}}
        compose = {"name": APP, "services": {"db": db}, "volumes": {"data": {}}, "secrets": {"key": {"file": "./key"}}}
        (user._directory / "compose.yaml").write_text(json.dumps(compose))
        await user._terminal.run(lambda cloud: cloud.apps.apply(cloud.apps.plan(user._directory, environ={})), 0)
        await user._terminal.run(lambda cloud: cloud.backups.targets.add("usb", str(target)), 0)
        shutil.rmtree(target)
        # The second account also has notifications on the owner's machine.
        await claim(world[0], OTHER)
        world.quiet.add("db")
        await trio.sleep(700)
        await world.client(0).post("/v1/state/checkpoint", b"{}")

        own, served = await read_every_route(world, 0, LOCAL)
        assert (own["/v1/status"], own["/v1/folders"], canaries_in(messages["owner"].encode())) == ({"usb"}, {"dir"}, {"usb"})
        assert {"/v1/state/export", "/v1/events", "/v1/values", "/v1/apps/{name}", "/v1/doctor"} <= served
        assert (await read_every_route(world, 1, LOCAL))[0] == {}
        assert (await read_every_route(world, 0, Caller(account_id=OTHER.account_id)))[0] == {}
        assert CANARY not in messages["friend"]

    play(story, monkeypatch)


def test_a_friends_problems_are_not_the_owners(monkeypatch):
    async def story(world, _):
        async def report(index):
            overview = (await world.client(index).get("/v1/overview")).json()
            return f"{overview['warnings']} {overview['summary']} {world[index].diagnostics.check()}"

        async def submit(event, object_id, index):
            response = await world.client(index).post("/v1/intents", world.sign(event, object_id, key=OTHER).signed.raw)
            assert response.status == 202, response.body

        await submit(ValuePut(value=b""), f"{OTHER.account_id}/{target_key(OTHER.node_id, 'friends-disk')}", 1)
        await submit(requested(IMAGE, "friends-vm", memory_mib=100_000), "", 1)
        await trio.sleep(30)
        assert set(re.findall(r"friends-\w+", await report(1))) == {"friends-disk", "friends-vm"}
        assert not re.search("friends-|to fix", await report(0))
        shown = [world[0].status.summary(key.account_id)["node"]["data_dir"] for key in (USER, OTHER)]
        assert shown == [str(world[0].settings.data_dir), ""]
        # A second key on the owner's own machine is the owner's concern, also after a restart.
        await submit(ValuePut(value=b""), f"{OTHER.account_id}/note", 0)
        assert "friends-vm" in await report(0)
        assert Household(world[0].settings.data_dir, world[0].owners, ()).includes(OTHER.account_id)

    monkeypatch.setattr("formation.node.queries.problems.START_DELAY_S", 10)
    monkeypatch.setattr(World, "vms_of", lambda *_: [])
    play(story, monkeypatch)


async def test_an_account_that_could_not_be_saved_is_saved_at_its_next_use(tmp_path):
    owners, directory = SimpleNamespace(accounts=lambda: [USER.account_id]), tmp_path / "data"
    household = Household(directory, owners, ())
    directory.touch()
    await household.note_use(OTHER.account_id)
    directory.unlink()
    directory.mkdir()
    await household.note_use(OTHER.account_id)
    assert Household(directory, owners, ()).includes(OTHER.account_id)


@pytest.mark.parametrize("is_owner", [False, True])
def test_a_forgotten_account_loses_its_rights_for_good(monkeypatch, is_owner):
    async def story(world, user):
        cli, guest = CommandLine(user._terminal, monkeypatch), OTHER.account_id
        assert (await cli.run("value put colour red", key=OTHER))[0] == 0
        if is_owner:
            await claim(world[0], OTHER)
            await trio.sleep(10)
            assert world.node_ids[0] in world[1].owners.nodes(guest)
            status, _, messages = await cli.run(f"node forget {guest}")
            assert (status, "--yes" in messages) == (2, True)
        listed = json.loads((await cli.run("node accounts -o json"))[1])
        assert [(row["account"], row["is_owner"]) for row in listed] == [(USER.account_id, True), (guest, is_owner)]

        status, _, messages = await cli.run(f"node forget {guest} --yes")
        assert status == 0, messages
        assert not world[0].local.household.includes(guest)
        await world.kill(0)
        await world.boot_machines(0)
        await trio.sleep(40)
        assert world[0].local.household.local_accounts() == [USER.account_id]
        assert not world[0].local.household.includes(guest)
        assert world[1].owners.nodes(guest) == [world.node_ids[1]]
        assert (await cli.run(f"node forget {guest}"))[0] == 5
        status, _, messages = await cli.run(f"node forget {USER.account_id} --yes")
        assert (status, "the only owner" in messages) == (6, True)

    play(story, monkeypatch)


def test_a_forgotten_owners_app_keeps_its_permissions_where_it_runs(monkeypatch):
    async def story(world, user):
        cli, key = CommandLine(user._terminal, monkeypatch), (USER.account_id, APP)
        await claim(world[1], USER)
        assert await user.up()
        await user._terminal.run(lambda cloud: (cloud.apps.allow(APP, "lan"), cloud.apps.deny(APP, "host")), 0)
        await trio.sleep(10)
        holder = world.node_ids.index(next(iter(world[0].state.view.vms())).placement.node_id)
        for index in (holder, 1 - holder):
            assert key in world[index].network.net.access.by_app
            await claim(world[index], OTHER)
            status, _, messages = await cli.run(f"node forget {USER.account_id} --yes", key=OTHER, at=index)
            assert status == 0, messages
        assert key not in world[1 - holder].network.net.access.by_app
        access = world[holder].network.net.access
        assert (list(access.by_app.get(key, ())), access.denied.get(key)) == (["lan"], ["host"])

    play(story, monkeypatch)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="released clients find the volume by its path")
def test_a_friends_node_cannot_read_the_path_of_a_bind_mounts_volume(tmp_path, monkeypatch):
    found = []

    async def story(world, user):
        world.quiet.add("db")
        service = DB | {"volumes": [f"{tmp_path}/{CANARY}:/data"], "x-formation": {"mounts": {"/data": "data"}}}
        (user._directory / "compose.yaml").write_text(json.dumps({"name": APP, "services": {"db": service}}))
        await user._terminal.run(lambda cloud: cloud.apps.up(user._directory, environ={}, yes=True), 0)
        found.append(CANARY in repr(world[1].state.view.app(USER.account_id, APP)))

    play(story, monkeypatch)
    assert found == [False]

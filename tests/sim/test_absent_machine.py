"""What an owner is told, and what goes on, while one of two machines, or a backup target, is away."""

import json
import re

import pytest
import trio

from formation.api.node import for_people
from formation.core.errors import QuorumError
from formation.node.features.notifications.notifier import Destination
from tests.sim.command_line import CommandLine
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.first_machine import recover_cluster
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import DB, more_rows, play
from tests.unit.node.nodes import OTHER, USER

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
JARGON = re.compile("quorum|voter|partition")


async def deploy(world, user, do, **options):
    """Deploy the database with these settings of `x-formation`, on two machines of one owner. The first is the only voter."""
    for node in world.running.values():
        await claim(node)
    compose = {"name": APP, "x-formation": options, "services": {"db": DB}, "volumes": {"data": {}}}
    (user._directory / "compose.yaml").write_text(json.dumps(compose))
    await do(lambda cloud: cloud.apps.up(user._directory, environ={}, yes=True))
    await more_rows(world)
    await trio.sleep(70)


async def subscribe(world, index):
    """Return the list to which a node's messages are added."""
    messages = []

    async def receive(call):
        messages.extend(filter(None, [call.body]))
        return ""

    world[index].notifier.send = receive
    await world[index].notifier.add(USER.account_id, Destination(url="ntfy://inbox.invalid/topic"))
    return messages


def shown(world, index, viewer=""):
    return [each["text"] for each in for_people(world[index].status.summary(viewer)["warnings"])]


def test_a_lost_machine_is_one_problem_until_its_apps_are_back(monkeypatch, tmp_path):
    async def story(world, user, do):
        await deploy(world, user, do, require={"node": "n0"})
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), every_s=60), 1)
        messages = await subscribe(world, 1)
        world.quiet.add("db")
        world.destroyed.add(0)
        await world.cut_power(0)
        await trio.sleep(400)

        text = f"the machine n0 is offline, so {APP} is unavailable; no app can be changed"
        assert shown(world, 1) == [text]
        assert shown(world, 1, OTHER.account_id) == ["the machine n0 is offline, so no app can be changed"]
        (message,) = messages
        assert message.startswith(f"Problem: {text}\nHint: unless you can bring it back online, run formation recover\n")
        assert not JARGON.search(message)
        overview = (await world.client(1).get("/v1/overview")).json()
        assert overview["summary"]["text"] == "1 problem to fix"
        causes = {each["kind"]: each.get("part_of") for each in overview["warnings"]}
        assert causes == {"node": None} | dict.fromkeys(("quorum", "service", "copy", "backup"), world.node_ids[0])
        with monkeypatch.context() as patch:
            printed = (await CommandLine(user._terminal, patch).run("status", at=1))[2]
        assert (text in printed, JARGON.search(printed)) == (True, None)

        await recover_cluster(world, user, 1)
        await trio.sleep(30)
        assert shown(world, 1) == [f"the machine n0 is offline, so {APP} is unavailable"]

    play(story, node_count=2, is_deployed=False)


@deep
def test_a_machine_that_returns_leaves_no_message_about_what_it_had_caused():
    async def story(world, user, do):
        await deploy(world, user, do, require={"node": "n0"})
        messages = await subscribe(world, 0)
        await world.cut_power(1)
        await trio.sleep(600)
        assert shown(world, 0) == [f"the machine n1 is offline, so {APP} lacks a current copy on another machine"]
        await world.boot_machines(1)
        await trio.sleep(200)
        assert [each.partition(" is offline")[0] for each in messages] == ["Problem: the machine n1", "Ended: the machine n1"]
        assert shown(world, 0) == []

    play(story, node_count=2, is_deployed=False)


@pytest.mark.parametrize("is_rebooted", [False, pytest.param(True, marks=deep)])
def test_backups_go_on_without_a_quorum_and_restore_on_a_new_machine(tmp_path, is_rebooted):
    saved = set()

    async def old(world, user, do):
        await deploy(world, user, do, only_on=["n1"])
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), every_s=60), 1)
        await world.cut_power(0, *[1] * is_rebooted)
        await trio.sleep(200)
        if is_rebooted:
            await world.boot_machines(1)
            await trio.sleep(100)
        await more_rows(world)
        (row,) = await do(lambda cloud: cloud.apps.backup(APP), 1)
        assert row["target"] == "usb"
        saved.update(await more_rows(world))
        await trio.sleep(90)
        assert shown(world, 1) == [
            f"the machine n0 is offline, so {APP} lacks a current copy on another machine; no app can be changed"
        ]

    async def new(world, _, do):
        world.quiet.add("db")
        await do(lambda cloud: cloud.apps.restore(APP, source=str(tmp_path), yes=True))
        assert saved <= rows_of(world)

    play(old, node_count=2, is_deployed=False)
    play(new, seed=2, is_deployed=False)


def test_an_unplugged_target_is_one_problem_although_its_apps_are_due_at_different_times(tmp_path):
    async def story(world, user, do):
        disk, drawer, other = tmp_path / "usb", tmp_path / "drawer", tmp_path / "other"
        await deploy(world, user, do)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(disk), every_s=600))
        world.quiet.add("db")
        await trio.sleep(300)
        other.mkdir()
        (other / "compose.yaml").write_text(
            json.dumps({"services": {"web": {"image": DB["image"], "environment": DB["environment"] | {"SERVICE": "web"}}}})
        )
        await do(lambda cloud: cloud.apps.up(other, environ={}, yes=True))
        messages = await subscribe(world, 0)
        await trio.sleep(60)
        disk.rename(drawer)
        await trio.sleep(1500)
        (text,) = shown(world, 0)
        assert re.fullmatch(rf"the target usb cannot be used \(there is no .* ago\), so other and {APP} get no backups", text)
        await world.kill(0)
        await world.boot_machines(0)
        await trio.sleep(10)
        later = await subscribe(world, 0)
        await trio.sleep(300)
        assert (len(messages), "mount its disk" in messages[0], later) == (1, True, [])
        drawer.rename(disk)
        await trio.sleep(900)
        assert (shown(world, 0), [each.partition(" (")[0] for each in later]) == (
            [],
            ["Ended: n0: the target usb cannot be used"],
        )

    play(story, is_deployed=False)


@deep
def test_the_disks_of_an_app_that_may_have_failed_over_are_not_backed_up(tmp_path):
    async def story(world, user, do):
        await world.client(0).post("/v1/cordon", b'{"cordon": "cordoned"}')
        await deploy(world, user, do, failover="2m")
        await world.client(0).post("/v1/cordon", b'{"cordon": "open"}')
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), every_s=60), 1)
        messages = await subscribe(world, 1)
        await trio.sleep(30)
        await world.cut_power(0)
        await trio.sleep(400)
        assert not world.processes("db")
        with pytest.raises(QuorumError):
            await do(lambda cloud: cloud.apps.backup(APP), 1)
        text = f"the machine n0 is offline, so {APP} is unavailable; no app can be changed"
        assert (shown(world, 1), text in messages[-1]) == ([text], True)

    play(story, node_count=2, is_deployed=False)

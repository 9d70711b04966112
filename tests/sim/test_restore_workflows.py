"""A node finishes a restore without its client, with the real client on whole nodes in virtual time."""

import pytest
import trio

from formation.apps.backups import replacement
from formation.client.node import Client
from formation.core.intent import parse_intent
from formation.core.model.activity import KEY_PREFIX, restore_key
from formation.core.model.workload.workflow import change_name
from formation.node.features.workflows.transport import InProcessTransport
from formation.vmm import secrets
from formation.vmm.copies import keys
from tests.sim.nodes.app_backups import restore, rows_of
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import more_rows, play
from tests.sim.test_app_restores import back_up
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("backups")


class Steps:
    """Records the intents of runners, and holds a runner after those for whose verb `holds` is true."""

    def __init__(self, patch):
        self.verbs, self.holds, self.is_held = [], lambda _: False, False
        post = Client.post_intent

        def post_intent(client, raw):
            accepted, intent = post(client, raw), parse_intent(raw).intent
            if isinstance(client._transport, InProcessTransport) and KEY_PREFIX not in intent.object_id:
                self.verbs.append(intent.verb)
                self.is_held = self.holds(intent.verb)
                while self.is_held:
                    trio.from_thread.run(trio.sleep, 0.1)
            return accepted

        patch.setattr(Client, "post_intent", post_intent)

    def hold_after(self, verb):
        self.verbs.clear()
        self.holds = lambda each: each == verb and self.verbs.count(verb) == 1

    async def kill_runner(self, world, index=0):
        await eventually(lambda: self.is_held, 300)
        await world.kill(index)
        self.is_held = False


@pytest.fixture
def steps(monkeypatch):
    return Steps(monkeypatch)


def change_of(world):
    return world[min(world.running)].state.view.workflow(USER.account_id, change_name(APP))


def has_ended(world):
    return bool(world.running) and change_of(world).kind == "restore" and change_of(world).is_ended


async def deploy_on_first_node(world, user):
    """That node is the only voter. The user owns both."""
    for node in world.running.values():
        await claim(node)
    await world.kill(1)
    await trio.sleep(30)
    assert await user.up()
    await world.boot_machines(1)
    await trio.sleep(30)


async def start_and_die(world, do, at=0, **options):
    """Start a restore from a terminal that is gone once the restore is signed."""

    def command(cloud):
        fetch = cloud.api.fetch

        def fetch_until_signed(operation, *arguments, **keywords):
            if "progress" in operation.path:
                raise BrokenPipeError
            return fetch(operation, *arguments, **keywords)

        cloud.api.fetch = fetch_until_signed
        restore(world, cloud, **options)

    with pytest.raises(BrokenPipeError):
        await do(command, at)


@pytest.mark.parametrize(
    ("vm", "targets", "volumes"),
    [
        ("shared", ("usb",), ()),
        pytest.param("shared", (), ("data",), marks=deep),
        pytest.param("own", (), (), marks=deep),
        pytest.param("own", ("usb",), ("data",), marks=deep),
    ],
)
def test_the_volumes_are_replaced_once_although_the_runner_dies_after_every_step(tmp_path, steps, vm, targets, volumes):
    async def story(world, _, do):
        saved, written = rows_of(world), set()
        await back_up(do, tmp_path, *targets)
        mistake = await more_rows(world)
        steps.holds = lambda _: True
        await start_and_die(world, do, volumes=volumes)
        await eventually(lambda: steps.is_held)
        while not has_ended(world):
            if steps.verbs[-1] == "app.concluded" and rows_of(world):
                written = await more_rows(world)
            await steps.kill_runner(world)
            await world.boot_machines(0)
            await eventually(lambda: steps.is_held or has_ended(world), 300)
        assert (saved | written <= rows_of(world), mistake & rows_of(world)) == (True, set())
        assert steps.verbs.count("volumes.restored") == 1
        assert not world[0].state.view.value(USER.account_id, restore_key(APP))

    play(story, vm=vm)


def test_the_same_command_follows_the_restore_that_is_in_progress(tmp_path, steps):
    async def story(world, _, do):
        await back_up(do, tmp_path, "usb")
        steps.hold_after("volumes.restored")
        await start_and_die(world, do)
        await eventually(lambda: steps.is_held)
        started, late_plan = change_of(world), await do(lambda cloud: cloud.apps.plan_restore(APP))
        await do(lambda cloud: restore(world, cloud, on_progress=lambda _: setattr(steps, "is_held", False)))
        done = await do(lambda cloud: cloud.apps.apply_restore(late_plan, yes=True))
        assert (change_of(world).workflow_id, done.release) == (started.workflow_id, 2)

    play(story)


@deep
@pytest.mark.parametrize("targets", [(), ("usb",)])
def test_keys_secrets_and_points_last_as_long_as_the_restore(tmp_path, monkeypatch, steps, targets):
    async def story(world, user, do):
        saved = rows_of(world)
        await back_up(do, tmp_path, *targets)
        await do(lambda cloud: cloud.apps.down(APP, volumes=bool(targets)))
        if not targets:
            assert await user.up()
        steps.hold_after("workflow.saved")
        await start_and_die(world, do)
        monkeypatch.setattr(secrets, "UNUSED_S_MAX", -1e12)
        await trio.sleep(120)
        await steps.kill_runner(world)
        await world.boot_machines(0)
        await eventually(lambda: has_ended(world), 300)
        assert saved <= rows_of(world)

    monkeypatch.setattr(keys, "KEEP_UNUSED_S", 20.0)
    play(story)


@deep
@pytest.mark.parametrize("vm", ["shared", "own"])
def test_the_app_returns_as_it_was_if_the_fetched_data_is_lost_with_the_runner(tmp_path, monkeypatch, steps, vm):
    async def story(world, user, do):
        await deploy_on_first_node(world, user)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)), 1)
        await do(lambda cloud: cloud.apps.backup(APP), 1)
        later, history = await more_rows(world), await do(lambda cloud: cloud.apps.history(APP))
        steps.hold_after("workflow.saved")
        await start_and_die(world, do, 1)
        await steps.kill_runner(world, 1)
        assert not world.processes("db")
        await eventually(lambda: has_ended(world), 600)
        assert (later <= rows_of(world), await do(lambda cloud: cloud.apps.history(APP))) == (True, history)
        await eventually(lambda: any("restore of shop failed" in each.text for each in world[0].diagnostics.problems.shown()))

    monkeypatch.setattr(replacement, "RETURN_WAIT_S", 30.0)
    play(story, node_count=2, is_deployed=False, vm=vm)


@deep
def test_another_node_finishes_the_restore_of_a_lost_runner(tmp_path, steps):
    async def story(world, user, do):
        user._services["db"]["x-formation"]["copies"] = 0
        await deploy_on_first_node(world, user)
        saved = await more_rows(world)
        await back_up(do, tmp_path)
        mistake = await more_rows(world)
        steps.hold_after("vm.deleted")
        await start_and_die(world, do, 1)
        await steps.kill_runner(world, 1)
        await eventually(lambda: has_ended(world), 600)
        assert (saved <= rows_of(world), mistake & rows_of(world)) == (True, set())

    play(story, node_count=2, is_deployed=False)

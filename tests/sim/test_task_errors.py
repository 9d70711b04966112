"""An error in any task of a node stays inside its feature."""

import math

import pytest
import trio

from formation import supervision
from formation.node.features.notifications.notifier import Destination
from formation.vmm.leases import Leases
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import Plan
from tests.sim.nodes.run import run
from tests.sim.nodes.system import RUNNING_AS
from tests.sim.nodes.task_errors import InjectedError, is_vital, raise_in, waiting_tasks
from tests.sim.test_app_backups import DB, more_rows
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")


def play(story, *, node_count, voter_count=1, mutation=None):
    """Run `story(world, user, index)`, where `index` is the machine with the database. Return the result."""

    async def whole(world, user):
        await world.found()
        assert await user.up()
        await trio.sleep(30)
        await story(world, user, world.processes("db")[0].index)
        world.checks.ended.set()

    services = {"db": DB | {"x-formation": {"failover": "30s", "copy_every": "10s"}}}
    fields = {"stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 5}
    return run(Plan(seed=1, node_count=node_count, voter_count=voter_count, services=services, **fields), mutation, play=whole)


async def find(world, index, key):
    with trio.move_on_after(90):
        while key not in (tasks := waiting_tasks(world, index)):  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.6)
        return tasks[key]
    world.checks.fail("recovers", f"{key} does not run")
    return await trio.sleep_forever()


async def lasting_tasks(world, index):
    first = waiting_tasks(world, index)
    await trio.sleep(11)
    return [key for key, task in waiting_tasks(world, index).items() if first.get(key) is task]


def task_problems(node):
    return [warning["text"] for warning in node.status.summary()["warnings"] if warning.get("kind") == "task"]


async def fail_every_task(world, user, index):
    node, guests = world[index], world.processes()
    await claim(node)
    await node.notifier.add(USER.account_id, Destination(url="ntfy://inbox.invalid/topic"))
    keys = [key for key in await lasting_tasks(world, index) if not is_vital(key)]
    # Only these have nothing to do without a real mesh.
    assert {task.name for task in node.tasks()} - {service for service, _ in keys} == {"published ports"}
    for key in keys:
        count = node.faults.total_count
        world.trace(f"an error is raised in {key}")
        assert raise_in(await find(world, index, key))
        await trio.sleep(0.1)
        assert node.faults.total_count == count + 1, key
        await find(world, index, key)
        assert (world[index], world.processes()) == (node, guests), key
    assert await more_rows(world)
    await world.checks.check_copying()
    await user._terminal.run(lambda cloud: cloud.backups.targets.add("usb", str(world.folder / "usb")), index)
    await eventually(lambda: list((world.folder / "usb").glob("backups/*")))
    await user.update("db")
    assert [guest.model.env["VERSION"] for guest in world.processes()] == ["1"]
    await trio.sleep(60)
    messages = "".join(text for _, _, text in world.trace.lines if " notifies: " in text)
    assert "the task 'lease renewal' failed once with an internal error (InjectedError)" in task_problems(node)
    assert "failed once with an internal error" in messages
    assert "a secret" not in messages


@pytest.mark.parametrize(("node_count", "voter_count"), [(2, 1), pytest.param(3, 3, marks=deep)])
def test_every_task_recovers_while_the_app_keeps_serving(node_count, voter_count):
    result = play(fail_every_task, node_count=node_count, voter_count=voter_count)
    assert not result.check, result.describe()


def test_a_task_that_is_not_restarted_is_noticed():
    result = play(fail_every_task, node_count=1, mutation=lambda patch: patch.setattr(supervision, "PAUSE_S_MIN", 1000))
    assert result.check == "recovers"


def test_an_error_in_the_replicated_state_ends_the_process_but_not_its_guests():
    async def story(world, _, index):
        guests = world.processes()
        for key in [key for key in await lasting_tasks(world, index) if is_vital(key)]:
            node, world.hypervisors[index].may_end = world[index], True
            assert raise_in(await find(world, index, key))
            await eventually(lambda node=node: world.running.get(index, node) is not node)
        assert await more_rows(world)
        assert world.processes() == guests

    result = play(story, node_count=1)
    assert not result.check, result.describe()
    assert "n0 ends itself" in result.describe()


def test_a_guest_is_fenced_while_the_tasks_of_its_lease_keep_failing():
    def fail(*_):
        """The checks, which read the same object, still get a result."""
        if RUNNING_AS.get() is not None:
            raise InjectedError
        return math.inf

    async def story(world, _, index):
        (guest,) = world.processes()
        tasks = [task for (_, place), task in waiting_tasks(world, index).items() if place.startswith(Leases.__name__)]
        leases = world[index].vmm.context.leases
        leases._tidy = leases._shutdown_at_s = fail
        assert [raise_in(task) for task in tasks] == [True, True]
        world.partition(index)
        await eventually(lambda: guest.has_ended, 30)
        await eventually(world.processes, 90)

    result = play(story, node_count=3, voter_count=3)
    assert not result.check, result.describe()

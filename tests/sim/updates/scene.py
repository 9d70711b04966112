"""An app with a writing client, whose owner has turned on updates and notifications."""

import copy

import trio
from msgspec.structs import replace

from formation.apps.engine import waiting
from formation.apps.updates import checks, stages
from formation.core.model.workload.clone import clone_prefix, rehearsal_name
from formation.node.features.notifications.notifier import Destination
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.guest import PORT
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.sim.test_app_backups import DB, more_rows
from tests.sim.updates.registry import POLICY, Registry, history_of, workflow_of
from tests.unit.node.nodes import USER

DB_TAG, WEB_TAG = DB["image"], "example.org/web"
WEB = {
    "image": WEB_TAG,
    "environment": DB["environment"] | {"SERVICE": "web"},
    "ports": [f"8080:{PORT}"],
    "depends_on": {"db": {"condition": "service_started"}},
}
WAIT_S_MAX = 400
DELIVERY_S = 40


class Scene:
    def __init__(self, world, user, patch):
        self.world, self.user, self.patch, self.registry = world, user, patch, Registry(world, patch)
        self.messages, self.acknowledged = [], set()
        self._last, self._note_write = None, world.checks.note_write
        patch.setattr(world.inbox, "receive", self._receive)
        patch.setattr(world.checks, "note_write", self._acknowledge)
        patch.setattr(stages, "WATCH_MS", 20_000)
        patch.setattr(stages, "WATCH_EVERY_MS", 20_000)
        patch.setattr(waiting, "START_TIMEOUT_S", 60)
        patch.setattr(checks, "ANSWER_WAIT_S", 5)

    async def do(self, command):
        """Call a function with the owner's `Apps`."""
        return await self.user._terminal.run(lambda cloud: command(cloud.apps), min(self.world.running))

    async def turn_on(self, **changes):
        await self.do(lambda apps: apps.set_updates(APP, replace(POLICY, **changes)))

    async def until(self, condition):
        with trio.fail_after(WAIT_S_MAX):
            while not condition():  # noqa: ASYNC110 - no event
                await trio.sleep(0.1)

    async def reach(self, stage):
        await self.until(lambda: (attempt := history_of(self.world).attempt) and attempt.stage == stage)

    async def result(self):
        """Wait for the next result. By then, the gate must be open and the clone gone."""
        await self.until(lambda: history_of(self.world).last != self._last)
        self._last = history_of(self.world).last
        self.world.trace(str(self._last))
        assert not workflow_of(self.world).is_changing
        await self.check_no_clone()
        return self._last

    async def check_no_clone(self):
        observed = await self.do(lambda apps: apps._session(rehearsal_name(APP)).observe())
        assert (observed.app, observed.members()) == (None, [])
        assert not any(name.startswith(clone_prefix(observed.name)) for name in observed.volumes)

    async def check_data(self):
        """The app serves, and has every acknowledged write and no damage."""
        await more_rows(self.world)
        assert self.acknowledged == rows_of(self.world)

    async def delivered(self):
        await trio.sleep(DELIVERY_S)
        return self.messages

    async def outcomes(self):
        return [each.outcome for each in await self.do(lambda apps: apps.history(APP))]

    def problems(self):
        return [each.text for each in self.world[min(self.world.running)].diagnostics.problems.shown()]

    async def _receive(self, _index, call):
        self.messages += [call.body.rpartition("\n\n")[0]] if call.body else []
        return ""

    def _acknowledge(self, process, row):
        self.acknowledged.add(row)
        self._note_write(process, row)


def play(story, *, vm="shared", node_count=1, services=None, **options):
    """Run `story(scene)`. `options` are the services' `x-formation`."""
    patches = []

    async def whole(world, user):
        scene = Scene(world, user, patches[0])
        try:
            await world.found()
            for node in list(world.running.values()):
                await claim(node)
            await world[0].notifier.add(USER.account_id, Destination(url="ntfy://inbox.invalid/topic"))
            assert await user.up()
            await more_rows(world)
            await story(scene)
        except Exception as exc:
            exc.add_note("\n".join(f"{at_s:8.3f} {text}" for at_s, is_log, text in world.trace.lines if not is_log))
            raise
        world.checks.ended.set()

    services = copy.deepcopy({"db": DB} | (services or {}))
    for each in services.values():
        each["x-formation"] = {"vm": vm, **options, **each.get("x-formation", {})}
    fields = {"stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 5, "voter_count": 3 if node_count > 2 else 1}
    result = run(Plan(seed=1, node_count=node_count, services=services, **fields), patches.append, play=whole)
    assert not result.check, result.describe()

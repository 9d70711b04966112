"""What the owner sees of a release that a node carries out. `tests/sim/releases` tries the faults at every step."""

import json

import pytest
import trio

from formation.apps.deploy.removal import prepare_removal
from formation.apps.deploy.services.removal import narrowed, remove_services
from formation.apps.engine import workflows
from formation.apps.engine.progress import Reporter
from formation.client.intents import sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError, QuorumError, UnavailableError
from formation.vmm.leases import Leases
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.sim.test_slow_dependency import service
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow


class Owner:
    def __init__(self, world, user, patch):
        self.patch = patch
        self.world, self.terminal, self.directory, self.lines = world, user._terminal, world.folder / APP, []
        self.services = {
            "db": service("db", START_S="4") | {"volumes": ["data:/data"]},
            "web": service("web", START_S="4") | {"depends_on": ["db"]},
        }

    def edit(self, *names, **variables):
        for name in names or self.services:
            self.services[name]["environment"] |= variables

    async def up(self, at=0, **options):
        await self._up(at, options)

    async def up_until(self, step_count, *, kills=True, **options):
        with pytest.raises(Interrupted):
            await self._up(0, options, intent_count_max=step_count, kills=kills)

    async def _up(self, at, options, **interruption):
        (self.directory / "compose.yaml").write_text(json.dumps({"services": self.services, "volumes": {"data": {}}}))
        self.lines.clear()
        options |= {"environ": {}, "timeout_s": 40, "on_progress": lambda line: self.lines.append(str(line))}
        await self.terminal.run(lambda cloud: cloud.apps.up(self.directory, **options), at, **interruption)

    @property
    def view(self):
        return self.world[min(self.world.running)].state.view

    @property
    def workflow(self):
        return self.view.workflow(USER.account_id, f"change/{APP}")

    async def outcomes(self):
        await eventually(lambda: self.world.running and self.workflow.is_ended, 300)
        # A deleted stand-in takes a moment to stop.
        await trio.sleep(10)
        return [str(each.outcome) for each in self.view.app(USER.account_id, APP).releases]

    def versions(self):
        return [each.model.env["VERSION"] for name in self.services for each in self.world.processes(name)]

    def problems(self):
        """Return those of which the owner is notified."""
        return [each.text for each in self.world[0].notifier._problems.ongoing() if each.kind in ("release", "workflow")]

    async def restart_node(self):
        await self.world.kill(0)
        await self.world.boot_machines(0)


def story(*, node_count=1, voter_count=1):
    def as_test(tell):
        def test(monkeypatch):
            async def play(world, user):
                await world.found()
                for node in world.running.values():
                    await claim(node)
                await tell(Owner(world, user, monkeypatch))
                world.checks.ended.set()

            shape = {"node_count": node_count, "voter_count": voter_count, "sync_slowdown": 5}
            result = run(Plan(seed=1, services={}, stateful=("db",), quiet=("db", "web"), episodes=(), **shape), play=play)
            assert not result.check, result.describe()

        return test

    return as_test


@story(node_count=2)
async def test_a_repeated_command_attaches_through_any_node_and_nobody_else_can(me):
    await me.up()
    me.edit(VERSION="1")
    await me.up_until(4)
    await me.up(at=1)
    assert me.lines[0] == "following release 2, which is in progress"
    assert any("backed up" in line for line in me.lines)
    assert (await me.outcomes(), me.versions(), me.workflow.turn) == (["applied"] * 2, ["1", "1"], 1)

    def spy(cloud):
        key, workflow_id = KeyPair.generate(), me.workflow.workflow_id
        permit = sign_permit(Signer(key.account_id, key), cloud.network_id, workflows.FOLLOW_VERB, workflow_id)
        return cloud.api.get(f"/v1/workflows/{workflow_id}/progress", permit=permit)

    assert (await me.terminal.run(spy, 0))["reports"] == []
    with pytest.raises(Interrupted):
        await me.terminal.run(lambda cloud: cloud.apps.rollback(APP), 0, intent_count_max=4, kills=True)
    await me.terminal.run(lambda cloud: cloud.apps.rollback(APP), 0)
    assert (await me.outcomes(), me.versions()) == (["applied"] * 3, ["0", "0"])


@story()
async def test_only_a_failure_that_no_command_has_shown_is_notified(me):
    await me.up()
    me.edit("web", DEFECT="exits")
    with pytest.raises(FormationError, match="was reverted"):
        await me.up()
    await trio.sleep(80)
    assert me.problems() == []
    await me.up_until(1)
    assert await me.outcomes() == ["applied", "reverted", "reverted"]
    await me.restart_node()
    await trio.sleep(80)
    (text,) = me.problems()
    assert text.startswith(f"the release of {APP} failed; release 3 is recorded as reverted: service web")
    assert "\n" not in text


@story()
async def test_a_release_that_ctrl_c_or_an_older_client_has_left_is_notified(me):
    await me.up()
    for number, kills in ((2, False), (4, True)):
        me.edit(VERSION=str(number))
        await me.up_until(4, kills=kills)
        await trio.sleep(110)
        assert me.problems() == [f"release {number} of {APP} was interrupted, so its services may be stopped or mixed"]
        assert me.versions() == [str(number), str(number - 2)]
        await me.up()
        await trio.sleep(10)
        assert me.problems() == []
        me.patch.setattr(workflows, "_connected_runner", lambda _: None)


@story()
async def test_a_node_reverts_a_release_whose_files_have_not_arrived_and_finishes_any_other(me):
    me.services["db"]["volumes"].append("./site:/site")
    await me.up()
    running, seen = "0", set()
    for step_count in (2, 3, 5, 6):
        (me.directory / "site/index.html").write_text("x" * step_count)
        me.edit(VERSION=str(step_count))
        await me.up_until(step_count)
        seen.add(outcome := (await me.outcomes())[-1])
        running = str(step_count) if outcome == "applied" else running
        assert me.versions() == [running, running]
        warnings = await me.terminal.run(lambda cloud: cloud.api.get("/v1/status")["warnings"], 0)
        assert ("before it had transferred ./site" in str(warnings)) == (outcome == "reverted")
    assert seen == {"applied", "reverted"}


@story()
async def test_a_later_turn_neither_recreates_twice_nor_forgets_a_restart(me):
    me.services["web"]["depends_on"] = {"db": {"condition": "service_started", "restart": True}}
    await me.up()
    web = me.world.processes("web")
    await me.up_until(4, force_recreate=["db"])
    await trio.sleep(1)
    revision = me.world.vms_of("db")[0].spec.root_revision
    assert me.world.processes("web") == web
    await me.restart_node()
    assert await me.outcomes() == ["applied"] * 2
    assert me.world.vms_of("db")[0].spec.root_revision == revision > 0
    assert me.world.processes("web") not in ([], web)


async def lose_the_machine_of(me, *names):
    for name, each in me.services.items():
        each["x-formation"] = {"require": {"node": "n1" if name in names else "n0"}}
    await me.up()
    me.edit(VERSION="1")

    async def cut_power():
        await eventually(lambda: "1" in me.versions())
        await me.world.cut_power(1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cut_power)
        with pytest.raises(FormationError, match="The rest goes back by itself"):
            await me.up()
    await me.world.boot_machines(1)


@story(node_count=2)
async def test_an_unreachable_service_goes_back_when_its_machine_returns(me):
    await lose_the_machine_of(me, "db")
    assert (await me.outcomes(), me.versions()) == (["applied", "reverted"], ["0", "0"])


@story(node_count=2)
async def test_a_revert_that_failed_for_a_lost_machine_is_repeated_when_it_returns(me):
    await lose_the_machine_of(me, "db", "web")
    assert (await me.outcomes(), me.versions()) == (["applied", "failed"], ["0", "0"])


@story(node_count=3, voter_count=3)
async def test_without_a_quorum_the_command_ends_and_the_release_goes_on_later(me):
    await me.up()
    me.edit(VERSION="1")

    async def lose_quorum():
        await eventually(lambda: "1" in me.versions())
        await me.world.kill(1, 2)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(lose_quorum)
        with pytest.raises(QuorumError, match="is unfinished"):
            await me.up()
    await me.world.boot_machines(1, 2)
    await me.outcomes()
    assert me.versions() in (["0", "0"], ["1", "1"])


@story()
async def test_an_app_gets_its_first_volume_before_its_node_has_confirmed_the_failover_policy(me):
    volumes = me.services["db"].pop("volumes")
    await me.up()
    confirm = Leases.confirm_policy

    async def confirm_late(*arguments):
        await trio.sleep(5)
        await confirm(*arguments)

    me.patch.setattr(Leases, "confirm_policy", confirm_late)
    me.services["db"] |= {"volumes": volumes, "x-formation": {"failover": "10m"}}
    await me.up()
    assert await me.outcomes() == ["applied"] * 2


@story()
async def test_commands_that_make_no_release_stop_no_other_command(me):
    me.services["extra"] = service("extra", START_S="0")
    await me.up()
    await me.terminal.run(lambda cloud: cloud.apps.stop(APP), 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(me.up)
        await eventually(lambda: me.workflow.key)
        await me.up()
    assert me.versions() == ["0"] * 3

    def remove_extra(cloud):
        session = cloud.apps._session(APP)
        remove_services(session, narrowed(prepare_removal(session, volumes=False), ["extra"]), Reporter(None))

    me.edit("db", "web", VERSION="1")
    await me.up_until(4)
    await me.terminal.run(remove_extra, 0)
    assert (await me.outcomes(), me.versions()) == (["applied"] * 2, ["1", "1"])


@story()
async def test_ctrl_c_stops_a_change_whose_start_is_still_on_its_way(me):
    await me.up()
    post = Client.post_intent

    async def deliver(raw):
        await trio.sleep(0.5)
        await me.world.client(0).request("POST", "/v1/intents", body=raw)

    def interrupt(_client, raw):
        me.patch.setattr(Client, "post_intent", post)
        trio.from_thread.run_sync(nursery.start_soon, deliver, raw)
        raise Interrupted

    me.patch.setattr(Client, "post_intent", interrupt)
    async with trio.open_nursery() as nursery:
        with pytest.raises(Interrupted):
            await me.terminal.run(lambda cloud: cloud.apps.down(APP, volumes=True), 0)
    await eventually(lambda: me.workflow.is_ended, 300)
    assert (me.workflow.kind, me.workflow.result) == ("removal", b"")
    assert me.world.vms_of("db")


@story()
async def test_a_command_that_loses_its_node_says_that_the_release_goes_on(me):
    await me.up()
    me.edit(VERSION="1")

    async def kill_node():
        await eventually(lambda: "1" in me.versions())
        await me.world.kill(0)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill_node)
        with pytest.raises(UnavailableError, match=f"the release of {APP} is unfinished") as raised:
            await me.up()
    assert "goes on without this command" in raised.value.hint
    await me.world.boot_machines(0)
    await me.outcomes()
    assert me.versions() in (["0", "0"], ["1", "1"])

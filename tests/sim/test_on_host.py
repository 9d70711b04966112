"""Who can put an app on a host's kernel, on whole nodes in virtual time."""

import json
from dataclasses import replace

import pytest
import trio

from formation.core.errors import ConflictError, UsageError
from formation.core.model.workload.reasons import IN_VM, POWERED_OFF
from formation.node.http.caller import Caller
from formation.vmm.hypervisor.interface import is_on_host
from tests.sim.nodes.first_machine import take_over
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.on_host import ROOT
from tests.sim.nodes.plan import APP
from tests.sim.test_access import LOCAL_USER, OWNER, allowed, change, client_as
from tests.sim.test_app_backups import DB, play
from tests.sim.test_recover_machines import lose
from tests.sim.test_recover_machines import play as play_loss
from tests.unit.node.nodes import OTHER, USER, eventually

pytestmark = pytest.mark.slow
RESTART_S = 60


def commands_of(world, user, caller):
    """Return a function that makes the command `up` for a service, as this caller of the first node."""
    world.quiet.add("db")
    user._terminal._apis[world.hypervisors[0]] = client_as(world, 0, caller)

    def up(service=DB, *, on_host=None):
        compose = {"name": APP, "services": {"db": service}, "volumes": {"data": {}}}
        (user._directory / "compose.yaml").write_text(json.dumps(compose))
        return lambda cloud: cloud.apps.apply(cloud.apps.plan(user._directory, environ={}, on_host=on_host), yes=True)

    return up


def places(world):
    return [is_on_host(each.vm) for each in world.processes("db") if each.model.is_healthy]


def test_only_root_lets_an_owners_app_on_the_host():
    async def story(world, user, do):
        up = commands_of(world, user, LOCAL_USER)
        with pytest.raises(ConflictError, match="no owner"):
            await do(up(on_host=True))
        await claim(world[0], USER)
        await claim(world[1], OTHER)
        with pytest.raises(ConflictError, match="it is simulated"):
            await do(up(on_host=True))
        for each in world.worlds:
            each.why_not_on_host = ""
        with pytest.raises(ConflictError) as refusal:
            await do(up(on_host=True))
        assert f"sudo formation app allow {APP} host-kernel" in refusal.value.hint

        remote = Caller(account_id=OWNER, is_operator=True, is_admin=True)
        for index, caller, status in ((0, LOCAL_USER, 403), (0, remote, 403), (1, ROOT, 409)):
            assert (await change(world, index, caller, allow=["host-kernel"])).status == status
        with pytest.raises(UsageError, match="pid: host"):
            await do(commands_of(world, user, ROOT)(DB | {"pid": "host"}))
        assert allowed(world) == [[], []]

    play(story, node_count=2, is_deployed=False)


def test_an_app_is_on_the_host_only_while_it_is_allowed():
    async def story(world, user, do):
        await claim(world[0], USER)
        world.worlds[0].why_not_on_host = ""
        world.plan = replace(world.plan, on_host=(0,))
        up = commands_of(world, user, ROOT)
        await do(up())
        assert places(world) == [False]
        await do(up(on_host=True))
        assert places(world) == [True]
        assert not (await do(up())).has_changed

        first = world.processes("db")[0].vm
        await change(world, 0, ROOT, deny=["host-kernel"])
        await eventually(lambda: places(world) == [False], RESTART_S)
        await eventually(lambda: world.vms_of("db")[0].status.phase.value == "running", RESTART_S)
        assert IN_VM in world[0].local.enclosing_vm(world.vms_of("db")[0]).status.reason
        second = world.processes("db")[0].vm
        await do(up())
        assert places(world) == [True]
        assert [await each.wait_exit() for each in (first, second)] == [POWERED_OFF] * 2

        await do(up(on_host=False))
        assert places(world) == [False]

    play(story, is_deployed=False)


@pytest.mark.parametrize(("caller", "is_allowed"), [(ROOT, True), (LOCAL_USER, False)])
def test_a_recovery_asks_root_of_the_survivor_for_the_host(caller, is_allowed):
    async def story(world, command, do):
        for each in world.worlds:
            each.why_not_on_host = ""
        world.plan = replace(world.plan, on_host=(0, 1))
        (file,) = world.folder.rglob("compose.yaml")
        world.client = lambda index: client_as(world, index, (ROOT, caller)[index])
        command.__self__._terminal._apis.clear()
        await do(lambda cloud: cloud.apps.apply(cloud.apps.plan(file.parent, environ={}, on_host=True), yes=True))
        await trio.sleep(130)
        await lose(world, 0)

        status, _, plan = await command("recover", at=1)
        assert (status, "run on the host's kernel" in plan) == (2, is_allowed), plan
        status, messages = await take_over(world, command, "recover --yes")
        assert (status, places(world)) == (0, [is_allowed]), messages
        assert (f"sudo formation app allow {APP} host-kernel" in messages) is not is_allowed

    play_loss(story, voter_count=1, node_count=2)


def test_the_host_mounts_no_disk_that_another_accounts_node_has_written():
    async def story(world, command, do):
        world.worlds[1].why_not_on_host = ""
        world.client = lambda index: client_as(world, index, ROOT)
        await lose(world, 0)
        assert (await take_over(world, command, "recover --yes"))[0] == 0
        (file,) = world.folder.rglob("compose.yaml")
        await do(lambda cloud: cloud.apps.apply(cloud.apps.plan(file.parent, environ={}, on_host=True), yes=True), 1)
        assert places(world) == [False]
        assert "another account's node has run it" in world[1].local.enclosing_vm(world.vms_of("db")[0]).status.reason

    play_loss(story, voter_count=1, node_count=2, owners={0: OTHER})

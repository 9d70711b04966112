"""Where a new app starts, with the real client on whole nodes in virtual time."""

import json

import pytest

from formation.releases import Capability
from tests.sim.nodes.guest import PORT
from tests.sim.test_app_backups import DB, play
from tests.unit.node.nodes import eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
LAYOUTS = ["shared", pytest.param("own", marks=deep)]
# Without a preference, a hash of its name decides where each goes.
NAMES = ("wiki", "blog", "mail", "feed", "chat")


async def deploy(world, user, do, name, *, at=0, vm="shared", top=None, **fields):
    """Deploy an app with one service, and return the names of its nodes and the plan's notes."""
    service = {"image": DB["image"], "environment": DB["environment"] | {"SERVICE": name}, "x-formation": {"vm": vm}}
    (user._directory / "compose.yaml").write_text(
        json.dumps({"name": name, "services": {name: service | fields}} | (top or {}))
    )
    plan = await do(lambda cloud: cloud.apps.plan(user._directory, environ={}), at)
    await do(lambda cloud: cloud.apps.up(user._directory, environ={}, yes=True), at)
    vms = [each for each in world[at].state.view.vms() if each.spec.app_name == name]
    assert not any("node-id" in each.spec.require for each in vms)
    return {world[at].local.node_name(each.placement.node_id) for each in vms}, plan.plan.notes


@pytest.mark.parametrize("vm", LAYOUTS)
def test_a_new_app_joins_the_apps_with_which_it_shares_a_network(vm):
    async def story(world, user, do):
        await eventually(lambda: world[0].state.view.has_level(Capability.NEIGHBOURS.since))
        top = {"networks": {"backend": {"name": "backend"}}, "x-formation": {"only_on": ["n1"]}}
        await deploy(world, user, do, "store", networks=["backend"], top=top)
        top = {"networks": {"backend": {"external": True}}}
        for name in NAMES:
            assert (await deploy(world, user, do, name, vm=vm, networks=["default", "backend"], top=top))[0] == {"n1"}

    play(story, node_count=2, is_deployed=False)


@pytest.mark.parametrize("vm", LAYOUTS)
def test_an_app_with_a_local_port_starts_where_it_is_deployed(vm):
    async def story(world, user, do):
        for number, name in enumerate(NAMES[:4]):
            ports = [f"127.0.0.1:{19_300 + number}:{PORT}"]
            assert (await deploy(world, user, do, name, at=1, vm=vm, ports=ports))[0] == {"n1"}
        app_vms = [each.spec for each in world[0].state.view.vms() if each.spec.is_app_vm]
        assert [spec.failover_s for spec in app_vms] == [0] * (4 if vm == "shared" else 0)
        await world.client(1).post("/v1/cordon", b'{"cordon": "cordoned"}')
        nodes, notes = await deploy(world, user, do, "late", at=1, vm=vm, ports=[f"127.0.0.1:19310:{PORT}"])
        assert (nodes, any("its ports on 127.0.0.1 will be on n0" in note for note in notes)) == ({"n0"}, True)

    play(story, node_count=2, is_deployed=False)

"""An app stays off a node that cannot open its port or is on another LAN, on whole nodes in virtual time."""

import pytest
import trio

from tests.sim.test_access import set_up
from tests.sim.test_app_backups import DB, play
from tests.unit.net.lan.test_lan_choice import uplink
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")

STATELESS = DB | {"volumes": []}


@pytest.fixture(autouse=True)
def free_ports(monkeypatch):
    for module in ("service", "routed.service", "routed.listeners"):
        monkeypatch.setattr(f"formation.net.{module}.is_port_free", lambda *_: True)


def app_vm(world):
    return world[0].local.enclosing_vm(world.vms_of("db")[0])


def holder(world):
    return world.node_ids.index(app_vm(world).placement.node_id)


@deep
@pytest.mark.parametrize("blocked", [{0}, {1}, {0, 1}], ids=str)
def test_a_new_app_prefers_a_node_that_can_open_its_port(blocked):
    async def story(world, user, do):
        up = await set_up(world, user, USER, USER)
        for index in blocked:
            world[index].network.routed.is_of_ingress = lambda port: port == 8080
        started_s = trio.current_time()
        await do(up(STATELESS | {"ports": ["8080:80"]}))
        assert holder(world) in ({0, 1} - blocked or blocked)
        assert trio.current_time() - started_s < 30

    play(story, node_count=2, is_deployed=False)


@deep
def test_a_failover_waits_until_the_port_is_free():
    async def story(world, user, do):
        up, taken = await set_up(world, user, USER, USER), {8080}
        world[0].network.routed.is_of_ingress = taken.__contains__
        await do(up(STATELESS | {"ports": ["8080:80"]}))
        await trio.sleep(30)
        await world.cut_power(1)
        await trio.sleep(app_vm(world).spec.failover_s + 60)
        assert holder(world) == 1
        assert "cannot open port 8080/tcp" in str((await world.client(0).get(f"/v1/vms/{app_vm(world).vm_id}/why")).json())
        taken.clear()
        await eventually(lambda: holder(world) == 0, 60)

    play(story, node_count=2, is_deployed=False)


def test_a_fixed_address_counts_more_than_the_node_that_confirmed_it():
    async def no_obstacle():
        return None

    async def story(world, user, do):
        up = await set_up(world, user, USER, USER)
        for index in (0, 1):
            lan = world[index].network.lan
            lan.obstacle = no_obstacle
            lan._uplinks = [uplink("eth0", f"192.168.{index}.2/24")]
        await do(up(STATELESS | {"x-formation": {"lan_address": "192.168.1.53"}}, yes=True))
        assert holder(world) == 1

    play(story, node_count=2, is_deployed=False)


def test_a_node_without_a_choice_of_hosts_does_not_poll(monkeypatch):
    checks = []

    async def story(world, user, do):
        await trio.sleep(10)
        monkeypatch.setattr(world[0].vmm.obstacles, "_are_used", lambda: checks.append(trio.current_time()))
        await trio.sleep(60)

    play(story, is_deployed=False)
    assert checks == []


def test_the_other_nodes_learn_of_a_new_apps_obstacle_at_once():
    async def story(world, user, do):
        up = await set_up(world, user, USER, USER)
        world[1].network.routed.is_of_ingress = lambda port: port == 8080
        await do(up(STATELESS | {"ports": ["8080:80"]}))
        await trio.sleep(2)
        assert list(world[0].vmm.obstacles.of(USER.account_id, app_vm(world).spec)) == [world.node_ids[1]]

    play(story, node_count=2, is_deployed=False)

"""A published port on which no machine listens is a problem. The nodes use real sockets on loopback."""

import socket
from contextlib import asynccontextmanager
from itertools import chain

import pytest
import trio

from formation.api.node import for_people
from formation.cli.service.closing_ports import closing_ports
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.relayed_ports import RelayedPorts
from formation.net.config.home_ports import HomePort
from formation.net.routed import service
from formation.net.routed.listeners import FREE_S_MIN
from formation.node.features.apps import port_checks
from formation.node.features.apps.closed_ports import CHECK_S
from formation.node.features.home_address.home import Setting
from tests.unit.node.features.vms.test_containers import Shop
from tests.unit.node.features.vms.test_routed_ports import PORT, hosts, proof  # noqa: F401 - a fixture
from tests.unit.node.nodes import USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]
LOST = "192.168.77.7"


@asynccontextmanager
async def published_on(folder, addresses, address):
    """Run a service on the first of three machines, of which the first two forward ports."""
    shop = Shop(folder, voters=3, hosts=frozenset({0}))
    shop.settings = {index: {"public_address": host, "routes_ports": index < 2} for index, host in enumerate(addresses)}
    async with trio.open_nursery() as nursery:
        await shop.start(nursery, 0, 1, 2)
        shop.image = await shop.build()
        await eventually(lambda: shop[0].state.view.has_level("0.4.0"))
        for index in range(3):
            await shop[index].owners.claim(proof(shop, index, USER))
        vm = await shop.submit(shop.request("-vm", is_app_vm=True, failover_s=0))
        await shop.phase(vm, "running")
        ports = (RelayedPorts(address=address, transport="tcp", host_port=PORT, guest_port=80),)
        guest = GuestOptions(container=ContainerOptions(relayed_ports=ports))
        web = await shop.submit(shop.request("web", runs_in="shop--vm", runs_in_id=vm, guest=guest, failover_s=0))
        await shop.phase(web, "running")
        (feature,) = (each for each in shop[0].features if each.name == "apps")
        for task in feature.port_tasks:
            nursery.start_soon(task.run)
        yield shop
        nursery.cancel_scope.cancel()


async def shown(shop):
    await trio.sleep(2 * CHECK_S)
    return [(each["text"], each["hint"]) for each in for_people(shop[0].status.summary()["warnings"]) if "kind" in each]


async def test_a_vacant_home_address_is_no_problem_of_its_ports(tmp_path, hosts):  # noqa: F811
    async with published_on(tmp_path, hosts, LOST) as shop:
        (account,) = shop[0].owners.accounts()
        await shop[0].home_addresses.store(account, Setting(address=LOST, router_mac=""))
        assert await shown(shop) == []


async def test_a_port_whose_address_no_machine_has_is_a_problem_until_one_has_it(tmp_path, hosts, monkeypatch):  # noqa: F811
    async with published_on(tmp_path, hosts, LOST) as shop:
        ((text, hint),) = await shown(shop)
        assert text == f"web of shop cannot be reached at {LOST}:{PORT}/tcp: none of your machines has the address {LOST}"
        assert "formation up" in hint
        assert shop[0].network.routed.home_ports == {}

        await shop.stop(2)
        assert [text for text, _ in await shown(shop)] == ["the machine n2 is offline, so a port of shop is closed"]

        # The second machine gets the address.
        monkeypatch.setattr(port_checks, "has_address", lambda _: True)
        monkeypatch.setattr(service, "is_port_free", lambda *_: True)
        monkeypatch.setattr(service, "is_free", lambda *_: True)
        assert [text for text, _ in await shown(shop)] == ["the machine n2 is offline"]


async def test_a_port_that_a_program_of_the_host_has_is_a_problem_and_closed_to_apps(tmp_path, hosts):  # noqa: F811
    with socket.create_server((hosts[0], PORT)) as program:
        async with published_on(tmp_path, hosts, hosts[0]) as shop:
            ((text, hint),) = await shown(shop)
            assert text.endswith(f"{hosts[0]}:{PORT}/tcp: on n0, another process uses it")
            assert hint.startswith("stop that process")
            assert shop[0].network.routed.home_ports == {}
            program.close()
            await trio.sleep(FREE_S_MIN)
            assert await shown(shop) == []
            assert shop[0].network.routed.home_ports == {USER.account_id: {HomePort(PORT, hosts[0])}}


async def test_the_owner_is_told_which_ports_a_restart_closes(tmp_path, hosts):  # noqa: F811
    async with published_on(tmp_path, hosts, hosts[0]) as shop:

        async def told():
            ports = (await shop.client(0).get("/v1/net/ports")).json()["ports"]
            (feature,) = (each for each in shop[0].features if each.name == "apps")
            return closing_ports(ports), [each.text for each in feature.checks[-1]().values()], ports

        assert await shown(shop) == []
        names, (note,), (port,) = await told()
        assert (names, names[0] in note) == ([f"{PORT}/tcp of shop"], True)
        del port["needs_process"]
        assert closing_ports([port]) == names
        routed = shop[0].network.routed
        routed.net.standby = frozenset(chain.from_iterable(routed.standby_ports().values()))
        assert (await told())[:2] == ([], [])


@pytest.mark.xfail(
    strict=True, raises=pytest.RaisesGroup(ConnectionRefusedError), reason="only the kernel path outlives the process"
)
async def test_a_port_with_an_address_stays_open_while_a_rootless_node_is_down(tmp_path, hosts):  # noqa: F811
    async with published_on(tmp_path, hosts, hosts[0]) as shop:
        assert await shown(shop) == []
        assert shop[0].network.routed.home_ports
    socket.create_connection((hosts[0], PORT)).close()

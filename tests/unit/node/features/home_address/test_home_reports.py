"""What an owner's nodes conclude from each other's reports about the home address."""

from contextlib import asynccontextmanager

import pytest
import trio

from formation.net.home_address.election import REPORT_AGE_S_MAX, Rank, Report
from formation.node.features.home_address.home import Setting
from formation.node.features.home_address.service import PROTOCOL
from formation.node.owner.settings import POLL_S
from tests.unit.node.features.vms.test_routed_ports import cluster, hosts  # noqa: F401 - a fixture
from tests.unit.node.nodes import USER

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


@asynccontextmanager
async def home_of_three(folder, addresses):
    """Yield the nodes, and the first one's view. They listen on loopback addresses, so none of them uses a LAN."""
    async with cluster(folder, addresses, owners=[USER] * 3) as (nodes, nursery):
        await nodes[0].home_addresses.store(USER.account_id, Setting(address="192.168.77.7", router_mac=""))
        for index in range(3):
            nursery.start_soon(nodes[index].owners.run)
            nursery.start_soon(nodes[index].home_addresses.run)
        await trio.sleep(2 * POLL_S)
        yield nodes, nodes[0].home_addresses._homes[USER.account_id]


async def test_a_holder_that_answers_with_another_mac_address_is_no_foreign_device(tmp_path, hosts):  # noqa: F811
    """A Wi-Fi repeater, a bond, or a second interface on the LAN has that effect."""
    async with home_of_three(tmp_path, hosts) as (nodes, home):
        home.candidate.user = "02:99"
        assert "another device (02:99)" in home.problem().text
        home.receive(nodes.keys[1].node_id, Report(mac="02:01", rank=Rank(), is_holding=True))
        assert (home.holder(), home.problem()) == (nodes.keys[1].node_id, None)


async def test_a_node_of_an_earlier_version_counts_as_connected(tmp_path, hosts):  # noqa: F811
    """Otherwise the holder takes each restart of the router for being cut off, and gives the address up."""
    async with home_of_three(tmp_path, hosts) as (nodes, home):
        nodes[2].home_addresses._homes.clear()
        nodes[2].p2p._transport.unserve_stream(PROTOCOL)
        await trio.sleep(2 * REPORT_AGE_S_MAX)
        assert home.hears_all_nodes()
        assert "n2: its node may be older than 0.5.0" in home.problem().text
        await nodes.stop(2)
        await trio.sleep(2 * REPORT_AGE_S_MAX)
        assert not home.hears_all_nodes()

"""VM networks on complete nodes, from the signed intent to the firewall's input."""

from __future__ import annotations

from pathlib import Path

import pytest
from trio.abc import Clock

from formation.core.event import Event, NetworkAttached, NetworkDetached, ValuePut, ValueRemoved
from formation.core.model.vm_networks import Association, Network, Port, Rule, network_key
from formation.net.config.acl import Networks
from formation.net.config.acl_feed import read_networks
from tests.unit.node.asgi import Answer
from tests.unit.node.nodes import OTHER, USER, Nodes, eventually, running

BACK, SHOP = Network(USER.account_id, "back"), Network(OTHER.account_id, "shop")


async def say(nodes: Nodes, event: Event, object_id: str, *, is_others: bool = False) -> Answer:
    key = OTHER if is_others else USER
    return await nodes.client().post("/v1/intents", nodes.sign(event, object_id, key=key).signed.raw)


@pytest.mark.slow
async def test_networks_follow_their_owners_intents_on_every_node(tmp_path: Path, autojump_clock: Clock) -> None:
    """A VM can attach only to an existing network. An association needs both accounts, and either can end it."""
    async with running(tmp_path, voters=4) as nodes:
        vm_id, _ = await nodes.boot()
        followed: list[Networks] = [node.network.mesh.networks for node in map(nodes.__getitem__, range(4))]
        assert (await say(nodes, NetworkAttached(name="back"), vm_id)).error() == (404, "not_found")
        assert (await say(nodes, ValuePut(value=b""), f"{USER.account_id}/{network_key('back')}")).status == 202
        assert (await say(nodes, NetworkAttached(name="back"), vm_id)).status == 202
        assert (await say(nodes, NetworkDetached(name="default"), vm_id)).status == 202
        rule = Rule(USER.account_id, vm_id, Port(22, "tcp"), SHOP)
        assert (await say(nodes, ValuePut(value=rule.value), f"{USER.account_id}/{rule.key}")).status == 202
        assert (
            await say(nodes, ValuePut(value=b""), f"{OTHER.account_id}/{network_key('shop')}", is_others=True)
        ).status == 202
        for one, other in ((BACK, SHOP), (SHOP, BACK)):
            assert all(known.joined(BACK) == set() for known in followed)
            value_id = f"{one.account}/{Association(one, other).key}"
            assert (await say(nodes, ValuePut(value=b""), value_id, is_others=one is SHOP)).status == 202
        await eventually(lambda: all(known.joined(BACK) == {SHOP} for known in followed))
        assert all(known.rules(USER.account_id, vm_id) == (rule,) for known in followed)

        shown = (await nodes.client(3).get("/v1/networks", f"account={USER.account_id}")).json()
        assert [(each["name"], [vm["name"] for vm in each["vms"]]) for each in shown] == [("back", ["web"]), ("default", [])]
        (association,) = shown[0]["associations"]
        assert association["is_joined"]
        assert [(each["target"], each["port"], each["is_allowed"]) for each in shown[0]["rules"]] == [("web", "22/tcp", False)]
        assert (await nodes.client().get("/v1/networks")).error() == (400, "usage")

        record = nodes[0].state.view.value(USER.account_id, Association(BACK, SHOP).key)
        assert record is not None
        await say(nodes, ValueRemoved(seen=record.seen), f"{USER.account_id}/{Association(BACK, SHOP).key}")
        await eventually(lambda: all(known.joined(BACK) == set() for known in followed))
        assert read_networks(nodes[3].state.view).known() == followed[3].known()

"""DNS names follow the replicated state."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
from trio.abc import Clock

from formation.core.crypto.keys import KeyPair
from formation.core.event import ClaimMade, ClaimReleased, Event, OwnershipTransferred, VmDeleted, VmRenamed
from formation.net.dns.index import Names, key_label
from formation.net.dns.index_feed import NamesFeed
from tests.unit.net.zones import ADA, NODES, lease, node, vm
from tests.unit.node.nodes import USER, Nodes, eventually, running

SUFFIX = ".formation.internal"
OTHER = KeyPair(b"\x77" * 32)


def names(nodes: Nodes, index: int = 0) -> set[str]:
    return {each.name for each in nodes[index].network.dns.zone.names.listing()}


async def say(nodes: Nodes, event: Event, object_id: str, *, key: KeyPair = USER) -> None:
    answer = await nodes.client().post("/v1/intents", nodes.sign(event, object_id, key=key).signed.raw)
    assert answer.status == 202, answer.body


@pytest.mark.slow
async def test_names_follow_state_changes_on_every_node(tmp_path: Path, autojump_clock: Clock) -> None:
    """This covers creating, renaming, transferring and deleting a VM, handles, and custom names."""
    async with running(tmp_path, voters=4) as nodes:
        vm_id, _ = await nodes.boot()
        own, other = key_label(USER.account_id), key_label(OTHER.account_id)
        for index in range(4):
            await eventually(lambda index=index: {f"web.{own}", "n0.node", "n3.node"} <= names(nodes, index))  # type: ignore[misc]
        await say(nodes, VmRenamed(name="site"), vm_id)
        await eventually(lambda: f"site.{own}" in names(nodes) and f"web.{own}" not in names(nodes))
        await say(nodes, ClaimMade(ttl_ms=0), "handle/ada")
        await say(nodes, ClaimMade(ttl_ms=0, note="dns=site"), "name/shop")
        await eventually(lambda: {"site.ada", "shop"} <= names(nodes, 3))
        told = (await nodes.client(3).get("/v1/dns/query", "name=shop.formation.internal")).json()["answers"]
        assert [(record["type"], record["data"]) for record in told] == [("A", "127.0.0.1")]
        listed = {each["name"]: each for each in (await nodes.client(3).get("/v1/dns/names")).json()}
        assert [machine["id"] for machine in listed[f"site.ada{SUFFIX}"]["machines"]] == [vm_id]
        await say(nodes, ClaimReleased(), "name/shop")
        await eventually(lambda: "shop" not in names(nodes, 3))
        await say(nodes, OwnershipTransferred(to=OTHER.account_id), vm_id)
        await eventually(lambda: nodes[0].state.view.heir(vm_id) == OTHER.account_id)
        assert "site.ada" in names(nodes)
        await say(nodes, OwnershipTransferred(to=OTHER.account_id), vm_id, key=OTHER)
        await eventually(lambda: f"site.{other}" in names(nodes, 3) and "site.ada" not in names(nodes, 3))
        await say(nodes, VmDeleted(), vm_id, key=OTHER)
        await eventually(lambda: names(nodes, 3) == {f"n{index}.node" for index in range(4)})


async def test_a_starting_feed_replaces_stale_names(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        await nodes.boot()
        await say(nodes, ClaimMade(ttl_ms=0), "handle/ada")
        await eventually(lambda: "web.ada" in names(nodes))
        stale = Names(founders={})
        stale.put_vm(vm().vm_id, vm())
        stale.put_node(NODES[0], node())
        stale.put_claim("handle", "gone", lease(ADA))
        stale.put_claim("name", "gone.too", lease(ADA))
        async with trio.open_nursery() as nursery:
            await nursery.start(NamesFeed(stale, nodes[0].state).run)
            assert stale.known() == nodes[0].network.dns.zone.names.known()
            assert {each.name for each in stale.listing()} == names(nodes)
            nursery.cancel_scope.cancel()


async def test_the_api_rejects_invalid_queries_and_reports_label_owners(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path) as nodes:
        client = nodes.client()
        assert (await client.get("/v1/dns")).json()["suffix"] == SUFFIX[1:]
        assert (await client.get("/v1/dns/query", f"name=nothing{SUFFIX}")).error() == (404, "not_found")
        for query in ("name=example.org", "name=", f"name=n0.node{SUFFIX}&type=OPT", f"name=n0.node{SUFFIX}&type=what"):
            assert (await client.get("/v1/dns/query", query)).error() == (400, "usage")
        await say(nodes, ClaimMade(ttl_ms=0), "handle/ada")
        await eventually(lambda: nodes[0].network.dns.zone.names.account_at("ada") is not None)
        assert (await client.get("/v1/dns/tops/ADA")).json() == {"is_reserved": False, "owner": USER.account_id}
        assert (await client.get("/v1/dns/tops/node")).json() == {"is_reserved": True, "owner": ""}

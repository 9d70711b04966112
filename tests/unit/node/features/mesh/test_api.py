"""The API that explains whether two VMs or nodes can reach each other."""

from __future__ import annotations

from pathlib import Path

import trio

from formation.core.event import ValuePut
from formation.core.model.vm_networks import Port, Rule
from tests.unit.node.features.mesh.test_networks import say
from tests.unit.node.nodes import OTHER, USER, Nodes, running


async def why(nodes: Nodes, one: str, other: str) -> dict[str, tuple[str, str]]:
    answer = await nodes.client().get("/v1/net/why", f"from={one}&to={other}")
    assert answer.status == 200, answer.body
    return {each["name"]: (each["mark"], each["text"]) for each in answer.json()["findings"]}


async def test_why_explains_the_network_policy(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """It also names nodes that are not on the mesh."""
    async with running(tmp_path) as nodes:
        web, _ = await nodes.boot("web")
        image = await nodes.build()
        for name, key in (("db", USER), ("foreign", OTHER)):
            vm_id = await nodes.create(image, name, key=key)
            await nodes.phase(vm_id, "running")
        found = await why(nodes, "web", "db")
        assert found["web"][0] == "ok"
        assert found["policy"] == ("ok", "open to web: all ports of db")
        assert found["n0"] == ("fail", "n0 is not on the mesh")
        foreign = await why(nodes, web, "foreign")
        assert foreign["policy"] == ("fail", "no port of foreign is open to web")
        assert (await why(nodes, "web", "n0"))["policy"][0] == "fail"
        for query, status in (("from=web&to=nobody", 404), ("from=web", 400)):
            assert (await nodes.client().get("/v1/net/why", query)).status == status


async def test_why_checks_a_port_against_the_policy(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    """The target is what the name means in the source VM, although another account uses it too."""
    async with running(tmp_path) as nodes:
        await nodes.boot("web")
        image = await nodes.build()
        db, foreign = [await nodes.create(image, "db", key=key) for key in (USER, OTHER)]
        for vm_id in (db, foreign):
            await nodes.phase(vm_id, "running")
        rule = Rule(USER.account_id, db, Port(22, "tcp"), None)
        assert (await say(nodes, ValuePut(value=rule.value), f"{USER.account_id}/{rule.key}")).status == 202
        found = (await nodes.client().get("/v1/net/why", "from=web&to=db&port=53/udp")).json()
        assert (found["to"]["id"], found["ports"], found["address"]) == (db, ["53/udp"], found["to"]["addresses"][0])
        assert (await why(nodes, "web", "db&port=22"))["22/tcp"] == ("fail", "port 22/tcp of db is closed to web")
        for query in (f"from=web&to={foreign}&port=80", "from=web&to=db&port=22"):
            assert (await nodes.client().get("/v1/net/why", query)).json()["ports"] == []
        for query in ("from=web&to=db&port=65536", "from=n0&to=n0&port=80"):
            assert (await nodes.client().get("/v1/net/why", query)).status == 400


async def test_a_node_without_a_mesh_reports_it_and_cannot_ping(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with running(tmp_path, voters=4) as nodes:
        found = (await nodes.client().get("/v1/net/mesh", "")).json()
        assert (found["is_joined"], found["name"], found["peers"], found["relayed_pairs"]) == (False, "n0", [], [])
        assert (await nodes.client().post("/v1/net/mesh/n0/ping", b"")).status == 400
        refused = await nodes.client().post("/v1/net/mesh/n1/ping", b"")
        assert "not on the mesh" in refused.json()["detail"]


async def test_a_node_without_peers_does_not_know_its_reachability(tmp_path: Path, autojump_clock: trio.abc.Clock) -> None:
    async with running(tmp_path) as nodes:
        for answer in (await nodes.client().post("/v1/net/check"), await nodes.client().get("/v1/net")):
            assert (answer.json()["verdict"], answer.json()["is_reached"]) == ("unknown", False)

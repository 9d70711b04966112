"""Published ingress names, in each node's routing table and in the API."""

from __future__ import annotations

from pathlib import Path

import trio
from trio.abc import Clock

from formation.core.crypto.keys import KeyPair
from formation.core.event import ClaimMade, ClaimReleased, Event
from formation.core.spec import PortMap
from tests.unit.node.nodes import OTHER, USER, Nodes, requested, running

# In virtual time.
TIMEOUT_S = 600


async def say(nodes: Nodes, event: Event, object_id: str, *, key: KeyPair = USER) -> int:
    return (await nodes.client().post("/v1/intents", nodes.sign(event, object_id, key=key).signed.raw)).status


async def test_the_first_account_to_claim_a_name_owns_it(tmp_path: Path, autojump_clock: Clock) -> None:
    """Every node routes the name until it is released: the holder directly, the others through the holder."""
    async with running(tmp_path, voters=4) as nodes:
        event = requested(await nodes.build(), publish=(PortMap(80, "tcp", 0),))
        vm_id = (await nodes.client().post("/v1/intents", nodes.sign(event).signed.raw)).json()["object_id"]
        await nodes.phase(vm_id, "running")
        claimed = ClaimMade(ttl_ms=0, note="to=web:80")
        assert await say(nodes, claimed, "ingress/shop.example.org") == 202
        assert await say(nodes, claimed, "ingress/shop.example.org", key=OTHER) == 409

        async def tables() -> list[list[tuple[str, str, bool]]]:
            found = [(await nodes[index].network.ingress.orders()).table.hosts for index in (0, 3)]
            return [
                [(backend.vm_id, backend.node_id, backend.place is not None) for backend in route.backends]
                for table in found
                for route in table.values()
            ]

        async def until(wanted: list[list[tuple[str, str, bool]]]) -> None:
            with trio.fail_after(TIMEOUT_S):
                while await tables() != wanted:  # noqa: ASYNC110 - there is no event to wait for
                    await trio.sleep(0.05)

        await until([[(vm_id, "", True)], [(vm_id, nodes.keys[0].node_id, False)]])
        (shown,) = (await nodes.client(3).get("/v1/net/ingress")).json()["published"]
        assert (shown["name"], shown["owner"], shown["to"], shown["lack"]) == ("shop.example.org", USER.account_id, "web", "")
        assert (shown["port"], shown["vm_count"], shown["well_count"]) == (80, 1, 1)
        assert await say(nodes, ClaimReleased(), "ingress/shop.example.org") == 202
        await until([])


async def test_an_older_client_cannot_open_a_private_name(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=1) as nodes:
        assert await say(nodes, ClaimMade(ttl_ms=0, note="to=web:80 access=private"), "ingress/vault.example.org") == 202
        opening = nodes.sign(ClaimMade(ttl_ms=0, note="to=web:80"), "ingress/vault.example.org").signed.raw
        refused = await nodes.client().post("/v1/intents", opening, formation_version="0.3.0")
        assert "this client would make it public" in str(refused.json())
        assert (await nodes.client().post("/v1/intents", opening, formation_version="0.4.0")).status == 202


async def test_only_an_owner_of_the_node_adds_a_domain(tmp_path: Path, autojump_clock: Clock) -> None:
    body = b'{"name": "home.example.org", "provider": "none", "credentials": {}}'
    async with running(tmp_path, voters=1) as nodes:
        assert await say(nodes, ClaimMade(ttl_ms=0, note="to=web:80"), "ingress/shop.example.org", key=OTHER) == 202
        refused = await nodes.client().post(f"/v1/net/domains/{OTHER.account_id}", body)
        assert refused.status == 403
        assert "only an owner" in str(refused.json())

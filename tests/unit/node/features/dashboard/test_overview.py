"""The overview of complete nodes with a deployed app."""

from contextlib import suppress

import pytest
import trio

from formation import __version__
from formation.node.http.caller import Caller, with_caller
from formation.supervision import start_tasks
from tests.unit.apps.engine.test_deployer import shop, user  # noqa: F401
from tests.unit.apps.interruption import Interrupted
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import OTHER, USER, advertised, running


@pytest.mark.slow
async def test_an_app_is_shown_as_the_client_shows_it_and_only_to_its_owner(user, autojump_clock):  # noqa: F811
    async with user() as me:

        async def overview(**caller):
            api = me.nodes.api()

            async def signed(scope, receive, send):
                await api(with_caller(scope, Caller(**caller)), receive, send)

            return (await Client(signed).get("/v1/overview")).json()

        done = await me.up(shop())
        (app,) = (found := await overview())["apps"]
        assert (found["summary"]["tone"], found["summary"]["text"]) == ("busy", "1 of 1 app running")
        assert [each["url"] for each in app["urls"]] == [each.url for each in done.urls]
        assert "no known node has the ingress role" in app["urls"][0]["remark"]
        assert sorted(each["text"] for each in app["vms"].values()) == ["completed", *["running"] * 3]
        assert (app["backup"]["text"], app["copy"]["text"]) == ("none", "none: the cluster has no other node")
        assert (await overview(account_id=OTHER.account_id))["apps"] == []
        assert len((await overview(account_id=USER.account_id))["apps"]) == 1
        assert len((await overview(account_id=OTHER.account_id, is_admin=True))["apps"]) == 1

        while str(me.nodes[0].state.view.app(USER.account_id, "shop").releases[-1].outcome) != "applying":
            with suppress(Interrupted):
                await me.up(shop(web={"image": "web:2"}), interrupted_after=1)
        await trio.sleep(60)
        state = (await overview())["apps"][0]["state"]
        assert (state["tone"], state["text"], state["hint"][:12]) == ("bad", "interrupted", "formation up")


async def test_a_vm_on_another_node_has_a_history_until_that_node_is_lost(tmp_path, autojump_clock):
    async with running(tmp_path, voters=4) as nodes, trio.open_nursery() as nursery:
        for node in nodes.running.values():
            await node.state.append_event(advertised(node, version=__version__), node.key.node_id)
        vm_id, _ = await nodes.boot()
        await start_tasks(nursery, [task for task in nodes[1].tasks() if task.name == "usage graphs"])
        client = nodes.client(1)
        await trio.sleep(100)
        assert None not in (await client.get("/v1/overview")).json()["vm_use"][vm_id]["memory_bytes"][-2:]
        await nodes.stop(0)
        await trio.sleep(100)
        found = (await client.get("/v1/overview")).json()
        assert found["vm_use"][vm_id]["memory_bytes"][-1] is None
        assert any(value is not None for value in found["vm_use"][vm_id]["memory_bytes"])
        assert found["summary"]["tone"] == "bad"
        nursery.cancel_scope.cancel()

"""Root of some machines allows the app on their kernel. All machines could run it there, so only the permission decides."""

import json

from formation.node.http.caller import Caller, with_caller
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP
from tests.unit.node.asgi import Client
from tests.unit.node.nodes import USER

ROOT = Caller(is_local=True, is_operator=True, is_admin=True, uid=0)


async def allow_on_host(world):
    for index, node in list(world.running.items()) if world.plan.on_host else ():
        world.worlds[index].why_not_on_host = ""
        await claim(node)
    for index in world.plan.on_host:
        api = world.api(index)
        client = Client(lambda scope, receive, send, api=api: api(with_caller(scope, ROOT), receive, send))
        body = json.dumps({"owner": USER.account_id, "allow": ["host-kernel"]}).encode()
        assert (await client.post(f"/v1/apps/{APP}/access", body)).status == 200

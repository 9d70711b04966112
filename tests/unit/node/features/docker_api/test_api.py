"""The Docker API on complete nodes in virtual time. The test plays the guest's side of the socket."""

import json
import math
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from formation.core.codec import encode
from formation.core.errors import DeniedError
from formation.core.event import VmRedefined
from formation.core.model.guest_exec import AGENT, Frame, FrameDecoder, Kind
from formation.core.model.secret import Secrets, encode_secrets, private_secret
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.access import DOCKER_API
from formation.core.model.workload.private import PrivateConfig
from formation.core.spec import definition_of
from formation.node.features.docker_api.inventory import LOST_AFTER_S
from formation.node.features.docker_api.relay import PROGRAM
from formation.node.features.docker_api.sharing import LABELS_PROTOCOL, labels_request
from tests.unit.node.features.vms.test_containers import cluster
from tests.unit.node.features.vms.test_routed_ports import proof
from tests.unit.node.nodes import OTHER, USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


class Proxy:
    """A container with the socket, on the first node."""

    def __init__(self, shop):
        self.shop, self.vm_id, self.relay, self.inboxes = shop, "", None, []

    async def start(self):
        shop, guest = self.shop, GuestOptions(container=ContainerOptions(docker_sockets=("/docker.sock",)))
        vm = await shop.submit(shop.request("-vm", is_app_vm=True, require={"node": "n0"}))
        await shop.phase(vm, "running")
        self.vm_id = await shop.submit(shop.request("proxy", runs_in="shop--vm", runs_in_id=vm, guest=guest, failover_s=0))
        await shop.phase(self.vm_id, "running")
        shop[0].vmm.guests.find(vm).containers.running[self.vm_id].programs[AGENT] = self._relay
        await self.allow({DOCKER_API: None})

    async def allow(self, permissions, *, node=0):
        self.shop[node].network.net.access.replace({(USER.account_id, "shop"): permissions})
        await trio.sleep(1)

    async def _relay(self, run):
        decoder = FrameDecoder()
        if run.program == PROGRAM:
            self.relay = run
            while data := await run.read():
                for frame in decoder.feed(data):
                    self.inboxes[frame.place].send_nowait(frame)
        return 0

    async def send(self, request):
        """Return the status and the body of the response."""
        place, (inbox, frames) = len(self.inboxes), trio.open_memory_channel(math.inf)
        self.inboxes.append(inbox)
        await self.relay.write(Frame(Kind.START, place=place).encode() + Frame(Kind.DATA, request.encode(), place).encode())
        response = b""
        with trio.fail_after(60):
            while (frame := await frames.receive()).kind is not Kind.CLOSE:
                if frame.kind is Kind.DATA:
                    response += frame.data
                    await self.relay.write(Frame(Kind.CREDIT, place=place).encode())
        return int(response.split()[1]), response.partition(b"\r\n\r\n")[2].decode()

    async def get(self, target):
        return await self.send(f"GET {target} HTTP/1.0\r\n\r\n")

    async def logins(self):
        await trio.sleep(2)
        return {each["Names"][0]: each["Labels"].get("login") for each in json.loads((await self.get("/containers/json"))[1])}

    async def secrets(self, login, key=USER):
        entry = private_secret(PrivateConfig(labels={"login": login}))
        data = encode_secrets(Secrets(account=key.account_id, salt=bytes(32), secrets=(entry,)))
        return await self.shop[1].vmm.secrets.keep(data)

    async def add(self, name, *, key=USER, **fields):
        """Start a service in a VM of its own on the second node."""
        fields = {"secrets": await self.secrets(name, key), "require": {"node": "n1"}} | fields
        answer = await self.shop.send(self.shop.request("web", app=name, **fields), key=key)
        assert answer.status == 202, answer.body
        await self.shop.phase(vm_id := answer.json()["object_id"], "running")
        return self.shop[1].state.view.vm(vm_id)


@asynccontextmanager
async def running_proxy(folder, count):
    async with cluster(folder, count) as shop:
        await (proxy := Proxy(shop)).start()
        yield proxy


async def test_labels_go_only_to_the_owners_reader_and_outlast_their_node(tmp_path):
    async with running_proxy(tmp_path, 3) as proxy:
        shop, blog = proxy.shop, await proxy.add("blog")
        foreign = await proxy.add("foreign", key=OTHER)
        clone = await proxy.add("clone", clone_of="blog")
        private = await proxy.add("private", only_on=(shop[1].local.node_id,))
        await proxy.add("older", secrets="")
        assert await proxy.logins() == {"/shop-proxy-1": None, "/blog-web-1": "blog"}
        (feature,) = (each for each in shop[0].features if each.name == "Docker API")
        assert sum(each.kind == "docker_api" for source in feature.problems for each in source()) == 2

        async def ask(caller, record, reader_id=proxy.vm_id):
            request = encode(labels_request(reader_id, record))
            return await shop[caller].p2p.request(shop[1].local.node_id, LABELS_PROTOCOL, request, response_size_max_bytes=999)

        assert b"login" in await ask(0, blog)
        no_reader = shop[0].state.view.vm(proxy.vm_id).spec.runs_in_id
        for arguments in ((2, blog), (0, foreign), (0, clone), (0, private), (0, blog, no_reader)):
            with pytest.raises(DeniedError):
                await ask(*arguments)

        definition = replace(definition_of(blog.spec), secrets=await proxy.secrets("new"))
        await shop.submit(VmRedefined(definition=definition, trial_timeout_s=30), blog.vm_id)
        await trio.sleep(10)
        assert (await proxy.get("/containers/blog-web-1/logs?stdout=1"))[0] == 200
        await shop.stop(1)
        assert (await proxy.logins())["/blog-web-1"] == "new"
        assert (await proxy.get("/containers/blog-web-1/logs?stdout=1"))[0] == 503
        # As after a restart of the reader's node, the labels have to be fetched again.
        await proxy.allow({})
        assert (await proxy.get("/_ping"))[0] == 403
        await proxy.allow({DOCKER_API: None})
        assert await proxy.logins() == {"/shop-proxy-1": None}


async def test_the_owners_node_serves_only_another_of_them_and_only_with_the_permission(tmp_path):
    async with running_proxy(tmp_path, 2) as proxy:
        shop, log = proxy.shop, "/containers/blog-web-1/logs?stdout=1"
        await shop[1].owners.claim(proof(shop, 1, USER))
        await proxy.allow({DOCKER_API: None}, node=1)
        await proxy.add("blog")
        assert "/blog-web-1" not in await proxy.logins()
        await shop[0].owners.claim(proof(shop, 0, USER))
        for node in (0, 1):
            await proxy.allow({DOCKER_API: None}, node=node)
        await trio.sleep(10)
        assert (await proxy.get(log))[0] == 200
        await proxy.allow({}, node=1)
        assert (await proxy.get(log))[0] == 403


async def test_the_owners_node_takes_no_labels_from_a_node_that_the_owner_has_not_named(tmp_path):
    async with running_proxy(tmp_path, 2) as proxy:
        shop = proxy.shop
        await shop[0].owners.claim(proof(shop, 0, USER))
        await proxy.allow({DOCKER_API: None})
        blog = await proxy.add("blog", failover_s=0)
        assert "/blog-web-1" not in await proxy.logins()
        await shop[0].vmm.secrets.keep(await shop[1].vmm.secrets.of_account(blog.owner, blog.spec.secrets))
        await trio.sleep(10)
        assert (await proxy.logins())["/blog-web-1"] == "blog"


async def test_other_requests_are_denied_and_a_broken_relay_is_started_again(tmp_path):
    async with running_proxy(tmp_path, 1) as proxy:
        for line, status in {
            "HEAD /_ping": 200,
            "GET /v1.24/containers//shop-proxy-1/json": 200,
            "GET /v1.52/containers/shop-proxy/stats?stream=false": 200,
            "GET /events?until=1": 200,
            "GET /containers/other/json": 404,
            "GET /networks/other": 404,
            "GET /containers/json?filters=x": 400,
            'GET /events?filters={"volume":["a"]}': 400,
            "GET /containers/shop-proxy-1/logs": 400,
            "GET /containers/shop-proxy-1/archive?path=/": 403,
            "GET /containers/shop-proxy-1/top": 403,
            "GET /images/json": 403,
            "DELETE /networks/default": 403,
            "nonsense": 400,
        }.items():
            assert (await proxy.send(f"{line} HTTP/1.0\r\n\r\n"))[0] == status, line
        broken = proxy.relay
        await broken.write(b"no frame")
        await eventually(lambda: proxy.relay is not broken)
        assert await proxy.get("/_ping") == (200, "OK")


async def test_a_service_has_exited_while_its_machine_is_lost(tmp_path):
    async with running_proxy(tmp_path, 2) as proxy:
        await proxy.add("blog")

        async def state(after_s):
            await trio.sleep(after_s)
            found = json.loads((await proxy.get("/containers/blog-web-1/json"))[1])["State"]
            return found["Status"], found["Running"], found["ExitCode"]

        assert await state(2) == ("running", True, 0)
        await proxy.shop.stop(1)
        assert await state(LOST_AFTER_S - 5) == ("running", True, 0)
        assert await state(10) == ("exited", False, 255)
        assert list(await proxy.logins()) == ["/shop-proxy-1"]

"""An app's ports on its owner's nodes, with real sockets. The nodes have no mesh, so they use streams."""

import random
import secrets
import socket
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest
import trio

from formation import __version__
from formation.client.vm_request import request_event
from formation.core.crypto.ownership import sign_ownership
from formation.core.errors import FormationError
from formation.core.event import ClaimMade, VmUpdated
from formation.core.model.workload.member import AppMember
from formation.core.spec import PortMap
from formation.net.ingress.tunnel import GuestPort, RoutedPort, Visit
from formation.net.routed import flows, listeners, neighbours
from formation.net.routed.listeners import Listeners
from formation.net.routed.neighbours import Neighbours
from tests.unit.node.nodes import OTHER, USER, Nodes, advertised, eventually, requested

# Below the dynamic ports of VMs and of the kernel.
PORT = 19_080
TCP, UDP = PortMap(80, "tcp", PORT), PortMap(53, "udp", PORT)


@pytest.fixture(autouse=True)
def hosts(monkeypatch):
    """Loopback addresses of this test's own, on which it meets no other test's nodes."""
    monkeypatch.setattr(neighbours, "_PREFIX", f"formation-test-{secrets.token_hex(8)}/")
    subnet = f"127.{secrets.randbelow(200) + 20}.{secrets.randbelow(256)}"
    return [f"{subnet}.{number}" for number in range(1, 4)]


class Upgraded(Nodes):
    def advertisement(self, index, node):
        return advertised(node, version=__version__)


@asynccontextmanager
async def cluster(folder, hosts, *, owners, runs_on=frozenset({0})):
    nodes = Upgraded(folder, voters=3, hosts=runs_on)
    nodes.settings = {index: {"public_address": host, "routes_ports": True} for index, host in enumerate(hosts)}
    async with trio.open_nursery() as nursery:
        await nodes.start(nursery, 0, 1, 2)
        for index, key in enumerate(owners):
            await nodes[index].owners.claim(proof(nodes, index, key))
        yield nodes, nursery
        nursery.cancel_scope.cancel()


def proof(nodes, index, key):
    return sign_ownership(key, account=key.account_id, node_id=nodes.keys[index].node_id)


async def deploy(nodes, **fields):
    size = {"vcpus": 1, "memory_mib": 256, "disk_gib": 1}
    fields |= {"name": "shop-web", "app": AppMember(app="shop", service="web"), "publish": (TCP, UDP)}
    event = request_event(image=await nodes.build(), image_name="hello", **size, **fields)
    vm_id = (await nodes.client().post("/v1/intents", nodes.sign(event).signed.raw)).json()["object_id"]
    for index in range(3):
        await nodes.phase(vm_id, "running", index)
    return vm_id


async def serve_guest(host, *, task_status):
    """Stand where the hypervisor would listen, and respond in upper case."""

    async def answer(stream):
        await stream.send_all((await stream.receive_some()).upper())

    with trio.socket.socket(type=socket.SOCK_DGRAM) as udp:
        await udp.bind((host, PORT))
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(trio.serve_tcp, answer, PORT, host=host))
            task_status.started()
            while True:
                data, client = await udp.recvfrom(100)
                await udp.sendto(data.upper(), client)


async def ask(host, kind, text=b"hello"):
    with trio.fail_after(60), trio.socket.socket(type=kind) as client:
        await client.connect((host, PORT))
        await client.send(text)
        return await client.recv(100)


@pytest.mark.slow
async def test_ports_answer_on_the_owners_nodes_only(tmp_path, hosts):
    """The VM runs on a friend's node, which lets in only who proves to be the owner's."""
    async with cluster(tmp_path, hosts, owners=(OTHER, USER, OTHER)) as (nodes, nursery):
        for node in nodes.running.values():
            nursery.start_soon(node.network.routed.run)
        vm_id = await deploy(nodes)
        await nursery.start(serve_guest, hosts[0])
        await eventually(
            lambda: nodes[1].network.routed.holds(("udp", PORT)) and nodes[1].network.routed.backends(("udp", PORT))
        )
        assert await ask(hosts[1], socket.SOCK_STREAM) == b"HELLO"
        for number in range(flows.STREAM_FLOW_COUNT_MAX * 3):
            assert await ask(hosts[1], socket.SOCK_DGRAM, b"flow %d" % number) == b"FLOW %d" % number
        with pytest.raises(ConnectionRefusedError):
            await ask(hosts[2], socket.SOCK_STREAM)

        for caller, port, ownership in (
            (2, 80, proof(nodes, 2, OTHER)),
            (2, 80, proof(nodes, 1, USER)),
            (1, 53, proof(nodes, 1, USER)),
        ):
            for wanted in (RoutedPort(vm_id, port, "tcp", ownership), Visit(vm_id, port, "tcp", ownership, bytes(4))):
                with pytest.raises(FormationError, match="not published"):
                    async with nodes[caller].network.ingress.streams.connect_routed(nodes.keys[0].node_id, wanted):
                        pass
        of_older_node = RoutedPort(vm_id, 80, "tcp", proof(nodes, 1, USER))
        async with nodes[1].network.ingress.streams.connect_routed(nodes.keys[0].node_id, of_older_node) as stream:
            await stream.send_all(b"older")
            assert await stream.receive_some(100) == b"OLDER"

        with socket.create_server((hosts[1], PORT + 1)), socket.create_server((hosts[2], PORT + 2)):
            shown = (await nodes.client(1).get("/v1/net/ports")).json()
        assert {f"{PORT + offset}/tcp" for offset in range(3)}.intersection(shown["foreign_ports"]) == {f"{PORT + 1}/tcp"}
        assert (shown["address"], [(each["port"], each["problem"]) for each in shown["ports"]]) == (hosts[1], [(PORT, "")] * 2)


async def test_a_port_changes_hands_with_a_failover(tmp_path, hosts, autojump_clock):
    key = ("tcp", PORT)
    async with cluster(tmp_path, hosts, owners=(USER,) * 3, runs_on=frozenset({0, 1})) as (nodes, nursery):
        vm_id = await deploy(nodes, failover_s=15)
        lost = next(index for index in (0, 1) if vm_id in nodes.worlds[index].processes)
        successor = 1 - lost
        for index in (successor, 2):
            nursery.start_soon(nodes[index].network.routed.run)
            await eventually(partial(nodes[index].network.routed.holds, key))
        await nodes[successor].pack.resolve_image(
            nodes[2].state.view.vm(vm_id).spec.image, holders=[nodes.keys[0].node_id], progress=lambda _: None
        )
        await nodes.stop(lost)

        def leads_to():
            return [(each.node_id, each.is_well) for each in nodes[2].network.routed.backends(key)]

        await eventually(lambda: leads_to() == [(nodes.keys[successor].node_id, True)], timeout_s=120)
        assert [nodes[index].network.routed.holds(key) for index in (successor, 2)] == [False, True]
        assert [(each.is_here, each.problem) for each in nodes[successor].network.routed.statuses()] == [(True, "")] * 2


async def test_a_friends_vm_cannot_take_a_port_that_leads_to_the_owners_app(tmp_path, hosts, autojump_clock):
    key, reason = ("tcp", PORT), f"port {PORT}/tcp leads to an app of the node's owner"
    async with cluster(tmp_path, hosts, owners=(USER, USER, OTHER), runs_on=frozenset({0, 1})) as (nodes, nursery):
        own = await deploy(nodes)
        router = next(nodes[index] for index in (0, 1) if own not in nodes.worlds[index].processes)
        nursery.start_soon(router.network.routed.run)
        await trio.sleep(5)

        async def submit(event, vm_id="", account=OTHER):
            response = await nodes.client(2).post("/v1/intents", nodes.sign(event, vm_id, key=account).signed.raw)
            await trio.sleep(20)
            assert router.network.routed.holds(key)
            return nodes[2].vm_views.show(nodes[2].state.view.vm(response.json()["object_id"]))

        image, there = router.state.view.vm(own).spec.image, {"node": router.settings.name}
        new = await submit(requested(image, "new", publish=(TCP,)))
        assert (new["placement"], reason in new["reason"]) == (None, True)
        placed = await submit(requested(image, "placed", require=there))
        assert placed["phase"] == "running"
        assert reason in (await submit(VmUpdated(publish=(TCP,)), placed["vm_id"]))["reason"]
        verdicts = (await nodes.client(2).get(f"/v1/vms/{own}/why")).json()["nodes"]
        assert [each["why"] for each in verdicts if not each["fits"]] == ["cannot run VMs"]
        # The refused port does not hide another one.
        both = (TCP, PortMap(81, "tcp", PORT + 1))
        await submit(VmUpdated(publish=both), placed["vm_id"])
        rival = await submit(requested(image, "rival", publish=both, require=there), account=USER)
        assert (rival["placement"], f"{PORT + 1}/tcp" in rival["reason"]) == (None, True)


async def test_a_migrating_vm_gets_its_port_only_once_it_runs_here(tmp_path, hosts, autojump_clock):
    moves = []

    class Guest:
        async def move_ports(self, ports, *, old, new):
            moves.append((old, new, routed.holds(("tcp", PORT))))

    async with cluster(tmp_path, hosts, owners=(USER,) * 3) as (nodes, nursery):
        await deploy(nodes)
        net, routed = nodes[1].network.net, nodes[1].network.routed
        nursery.start_soon(routed.run)
        await eventually(partial(routed.holds, ("tcp", PORT)))
        lease = await net.attach_nic("vm-arriving", (TCP,), may_bind_later=True)
        assert (lease.ports, lease.forwards, routed.holds(("tcp", PORT))) == ((TCP,), (), True)
        assert await net.configure_ports("vm-arriving", Guest()) == ""
        assert moves == [("", hosts[1], False)]
        await net.detach_nic("vm-arriving")
        assert routed.holds(("tcp", PORT))


async def test_a_restarting_service_of_the_host_keeps_its_port(hosts, autojump_clock):
    key = ("tcp", PORT)
    async with trio.open_nursery() as nursery:
        ports = Listeners(lambda *_: trio.Event().wait(), nursery)
        for _ in range(3):
            with socket.create_server((hosts[0], PORT)):
                ports.apply([key], (hosts[0],))
            await trio.sleep(listeners.FREE_S_MIN / 2)
            ports.apply([key], (hosts[0],))
            assert ports.problems == {key: "another process uses it"}
        await trio.sleep(listeners.FREE_S_MIN)
        ports.apply([key], (hosts[0],))
        assert (key in ports, ports.problems) == (True, {})
        ports.apply([], ())


async def test_a_udp_reply_comes_from_the_address_that_was_asked(hosts):
    @asynccontextmanager
    async def open_echo(_backend, _client_host):
        class Echo:
            send_nowait, received = (channel := trio.open_memory_channel(8))[0].send_nowait, channel[1]

            async def run(self, deliver):
                async for data in self.received:
                    deliver(data)

        yield Echo()

    class Backend:
        direct = None

    port = random.SystemRandom().randrange(19_100, 19_900)
    async with trio.open_nursery() as nursery:
        ports = Listeners(lambda _, listener: flows.serve_flows(listener, lambda: [Backend], open_echo), nursery)
        ports.apply([("udp", port)], ("0.0.0.0",))
        with trio.fail_after(60), trio.socket.socket(type=socket.SOCK_DGRAM) as client:
            await client.sendto(b"ping", (hosts[1], port))
            assert await client.recvfrom(10) == (b"ping", (hosts[1], port))
        ports.apply([], ())


async def test_nodes_on_one_address_hear_of_each_other_before_they_start(hosts, monkeypatch):
    monkeypatch.setattr(neighbours, "GREETING_TIMEOUT_S", 60.0)
    first, apart, everywhere, told = Neighbours(hosts[0]), Neighbours(hosts[1]), Neighbours("0.0.0.0"), []
    async with trio.open_nursery() as nursery:
        await nursery.start(first.run, partial(told.append, "first"))
        await nursery.start(apart.run, partial(told.append, "apart"))
        assert (told, first.find()) == ([], [])
        await nursery.start(everywhere.run, partial(told.append, "everywhere"))
        assert (sorted(told), len(first.find()), len(everywhere.find())) == (["apart", "first"], 1, 2)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_private_hostname_is_reached_through_the_owners_nodes_only(tmp_path, hosts):
    """The VM belongs to no app, and runs on a friend's node."""
    async with cluster(tmp_path, hosts, owners=(OTHER, USER, OTHER)) as (nodes, nursery):
        event = requested(await nodes.build(), publish=(TCP,))
        vm_id = (await nodes.client().post("/v1/intents", nodes.sign(event).signed.raw)).json()["object_id"]
        claim = nodes.sign(ClaimMade(ttl_ms=0, note="to=web:80 access=private"), "ingress/vault.example.org")
        await nodes.client().post("/v1/intents", claim.signed.raw)
        for index in range(3):
            await nodes.phase(vm_id, "running", index)
        await eventually(lambda: all(node.network.ingress.names.published for node in nodes.running.values()))
        await nursery.start(serve_guest, hosts[0])
        for index in (1, 2):
            ingress = nodes[index].network.ingress
            ingress.settings = replace(ingress.settings, is_on=True, resolvers=None)

        (backend,) = (await nodes[1].network.ingress.orders()).table.hosts["vault.example.org"].backends
        async with nodes[1].network.ingress.streams.connect(backend) as guest:
            await guest.send_all(b"hello")
            assert await guest.receive_some(100) == b"HELLO"

        friend = nodes[2].network.ingress
        assert not (await friend.orders()).table.hosts
        assert [each.lack for each in await friend.published()] == [
            "it is private, and this node does not belong to its account"
        ]
        for wanted in (
            GuestPort(vm_id, 80),
            RoutedPort(vm_id, 80, "tcp", proof(nodes, 2, OTHER)),
            RoutedPort(vm_id, 80, "tcp", proof(nodes, 1, USER)),
            Visit(vm_id, 80, "tcp", None, bytes((192, 168, 1, 7))),
        ):
            with pytest.raises(FormationError, match="not published"):
                async with friend.streams.connect_routed(nodes.keys[0].node_id, wanted):
                    pass

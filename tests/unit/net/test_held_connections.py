"""Connections that wait for a gate, tested with real packets."""

import os
import socket
from contextlib import ExitStack, asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from formation.core.model.workload.gate import Gate
from formation.core.model.workload.member import AppMember
from formation.net.linux.namespace import open_socket
from tests.unit.net.ends import address, boot, two_ends
from tests.unit.net.guests import family_of
from tests.unit.net.mesh_values import ANN, BOB, vm

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="only root makes the guests")]
with_and_without_root = pytest.mark.parametrize("is_rootless", [False, True])

SHOP, NEAR, FAR, STRANGER = "b", "c", "d", "e"
QUIET_S = 0.3


class Home:
    """The app `shop`, a VM of its owner on each of two nodes, and a VM of another account."""

    def __init__(self, ends, stack):
        self.ends, self._stack, self._guests = ends, stack, {}
        here, there = (end.who.node_id for end in ends)
        shop = vm(SHOP, BOB, here)
        self.vms = {
            SHOP: replace(shop, spec=replace(shop.spec, app=AppMember(app="shop", service="web"))),
            NEAR: vm(NEAR, BOB, here),
            FAR: vm(FAR, BOB, there),
            STRANGER: vm(STRANGER, ANN, here),
        }

    async def follow(self, gate=Gate.OPEN):
        self.ends[0].gates = {(BOB, "shop"): gate}
        for end in self.ends:
            await end.follow([each.who for each in self.ends], list(self.vms.values()))

    def boot(self):
        for letter in self.vms:
            self._guests[letter] = self._stack.enter_context(boot(letter, self.ends[letter == FAR]))

    def _open(self, letter, version):
        opened = open_socket(self._guests[letter], family_of(address(letter, version)), socket.SOCK_STREAM)
        return self._stack.enter_context(trio.socket.from_stdlib_socket(opened))

    async def listen(self, version):
        server = self._open(SHOP, version)
        await server.bind((address(SHOP, version), 80))
        server.listen()
        return server

    async def connect(self, letter, version=4):
        client = self._open(letter, version)
        await client.connect((address(SHOP, version), 80))
        return client

    async def accept(self, server):
        return self._stack.enter_context((await server.accept())[0])


@asynccontextmanager
async def home(rootless_dir):
    async with two_ends(rootless_dir=rootless_dir) as ends, trio.open_nursery() as nursery:
        with ExitStack() as stack, trio.fail_after(20):
            made = Home(ends, stack)
            await made.follow()
            made.boot()
            nursery.start_soon(ends[0].held.run, lambda: ends[0].fabric.namespace)
            yield made
        nursery.cancel_scope.cancel()


async def is_silent(call, *arguments):
    with trio.move_on_after(QUIET_S) as scope:
        await call(*arguments)
    return scope.cancelled_caught


@with_and_without_root
async def test_a_connection_is_accepted_at_once_and_reaches_the_guest_only_after_the_gate(is_rootless, tmp_path):
    async with home(tmp_path if is_rootless else None) as it:
        for version in (4, 6):
            await it.follow(Gate.CLOSED)
            # The service is down.
            clients = [await it.connect(letter, version) for letter in (NEAR, FAR)]
            server = await it.listen(version)
            for client in clients:
                await client.send(b"request")
            await it.follow(Gate.OUTBOUND_ONLY)
            assert await is_silent(server.accept)

            await it.follow()
            accepted = [await it.accept(server) for _ in clients]
            assert {each.getpeername() for each in accepted} == {each.getsockname() for each in clients}
            for each in accepted:
                assert await each.recv(10) == b"request"
                await trio.SocketStream(each).send_all(bytes(20_000))
                each.close()
            for client in clients:
                assert sum([len(data) async for data in trio.SocketStream(client)]) == 20_000


@with_and_without_root
async def test_a_held_connection_obeys_the_policy_and_the_next_gate(is_rootless, tmp_path):
    async with home(tmp_path if is_rootless else None) as it:
        await it.follow(Gate.DRAINING)
        server, clients = await it.listen(4), [await it.connect(letter) for letter in (NEAR, FAR)]
        assert await is_silent(it.connect, STRANGER)
        await it.follow()
        by_client = {each.getpeername(): each for each in [await it.accept(server) for _ in clients]}
        near, far = (by_client[client.getsockname()] for client in clients)

        it.vms[NEAR] = replace(it.vms[NEAR], owner=ANN)
        await it.follow()
        for client in clients:
            await client.send(b"before")
        assert await far.recv(10) == b"before"
        assert await is_silent(near.recv, 10)

        await it.follow(Gate.CLOSED)
        await clients[1].send(b"after")
        assert await is_silent(far.recv, 10)
        await far.send(b"acknowledged")
        with pytest.raises(ConnectionResetError):
            await far.recv(10)
        assert await is_silent(clients[1].recv, 10)


async def test_a_client_learns_that_nothing_listens_after_the_gate():
    async with home(None) as it:
        await it.follow(Gate.CLOSED)
        client = await it.connect(NEAR)
        await it.follow()
        with pytest.raises(ConnectionResetError):
            await client.recv(10)

"""The address that a guest sees for a relayed visitor, tested with real packets."""

import os
import socket
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from ipaddress import IPv4Address

import msgspec
import pytest
import trio

from formation.core.model.workload.gate import Gate
from formation.core.model.workload.member import AppMember
from formation.net.config.firewall import Grant
from formation.net.config.visitor_rules import MaskedPort, Visits
from formation.net.config.visitors import PLACEHOLDERS, is_outside, option_of, visitor_of
from formation.net.host.nftables import run_commands
from formation.net.linux.namespace import open_socket
from tests.unit.net.ends import address, boot, own_address, two_ends
from tests.unit.net.mesh_values import BOB, IPV4_RANGE, vm, vm_id

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root makes the guests")

OUTSIDE, ON_LAN, LOCAL = "203.0.113.7", "192.168.1.20", "169.254.1.2"
GUEST = (address("b", 4), 80)
KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


class Path:
    """A guest with a TCP and a UDP port, its node, and a node that forwards those ports."""

    def __init__(self, holder, forwarder, stack):
        self.holder, self.forwarder, self._stack, self._servers = holder, forwarder, stack, {}

    async def follow(self, **changes):
        record, ends = vm("b", BOB, self.holder.who.node_id), (self.holder, self.forwarder)
        spec = msgspec.structs.replace(record.spec, app=AppMember(app="shop", service="web"))
        self.holder.visits = replace(self.holder.visits, **changes)
        for end in ends:
            end.grants = [Grant(self.forwarder.who.node_id, vm_id("b"), transport, 80) for transport in KINDS]
            await end.follow([each.who for each in ends], [msgspec.structs.replace(record, spec=spec)])

    async def serve(self):
        guest = self._stack.enter_context(boot("b", self.holder))
        for transport in KINDS:
            self._servers[transport] = self._open(guest, transport)
            await self._servers[transport].bind(GUEST)
        self._servers["tcp"].listen()

    def _open(self, namespace, transport):
        opened = open_socket(namespace, socket.AF_INET, KINDS[transport])
        return self._stack.enter_context(trio.socket.from_stdlib_socket(opened))

    async def connect(self, end, visitor, transport="tcp", port=0):
        client, server = self._open(end.fabric.namespace, transport), self._servers[transport]
        if visitor:
            client.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, option_of(IPv4Address(visitor)))
        await client.bind(("", port))
        await client.connect(GUEST)
        return client, self._stack.enter_context((await server.accept())[0]) if transport == "tcp" else server

    async def seen(self, end, visitor, transport, port=0):
        """Exchange more than a packet in each direction, and return the address that the guest has seen."""
        client, server = await self.connect(end, visitor, transport, port)
        await client.send(bytes(3000))
        data, sender = await server.recvfrom(4000)
        host = (sender or server.getpeername())[0]
        await (server.sendto(data, sender) if sender else server.send(data))
        with client:
            assert await client.recv(4000)
        return host


@asynccontextmanager
async def path(rootless_dir=None):
    async with two_ends(rootless_dir=rootless_dir) as ends:
        with ExitStack() as stack, trio.fail_after(20):
            made = Path(*ends, stack)
            made.holder.visits = Visits(mesh_range=IPV4_RANGE, trusted_node_ids=frozenset(end.who.node_id for end in ends))
            await made.follow()
            await made.serve()
            yield made


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("is_rootless", [False, True])
async def test_a_guest_sees_the_visitor_and_never_a_forged_mesh_address(is_rootless, tmp_path):
    async with path(tmp_path if is_rootless else None) as it:
        node = own_address(it.forwarder, 4)
        placeholder = str(PLACEHOLDERS[int(IPv4Address(node)) % 128])

        async def seen(visitor, end=it.forwarder, port=0):
            return {await it.seen(end, visitor, transport, port) for transport in KINDS}

        assert await seen("") == {node}
        for end in (it.forwarder, it.holder):
            # One port is used for two visitors, and by both nodes.
            assert await it.seen(end, ON_LAN, "udp", 20_000) == ON_LAN
            assert await it.seen(end, OUTSIDE, "udp", 20_000) == OUTSIDE
            assert (await seen(OUTSIDE, end), await seen(ON_LAN, end)) == ({OUTSIDE}, {ON_LAN})
        for forged in (address("a", 4), own_address(it.holder, 4), "10.0.2.130", "127.0.0.1", "169.254.1.53"):
            assert await seen(visitor_of(forged, IPV4_RANGE)) == {LOCAL}
            # This datagram would arrive before the next one.
            await (await it.connect(it.forwarder, forged, "udp"))[0].send(b"forged")
            assert await seen(OUTSIDE) == {OUTSIDE}
        assert await it.seen(it.forwarder, "", "tcp", 61_000) == placeholder

        for shows_private, on_lan in ((True, ON_LAN), (False, node)):
            await it.follow(masked={MaskedPort(vm_id("b"), each, 80, shows_private, True) for each in KINDS})
            assert (await seen(OUTSIDE), await seen(ON_LAN)) == ({placeholder}, {on_lan})
        await it.follow(masked={MaskedPort(vm_id("b"), each, 80, False, False) for each in KINDS})
        assert await seen(OUTSIDE) == {f"169.254.1.{128 + int(IPv4Address(node)) % 128}"}

        await it.follow(masked=(), trusted_node_ids={it.holder.who.node_id})
        assert await seen(OUTSIDE) == await seen(ON_LAN) == {placeholder}


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("is_rootless", [False, True])
async def test_a_connection_outlasts_new_rules_and_ends_at_a_closed_gate(is_rootless, tmp_path):
    async with path(tmp_path if is_rootless else None) as it:
        connections = [await it.connect(end, OUTSIDE) for end in (it.forwarder, it.holder)]
        run_commands("table ip other {\n}", namespace=it.holder.fabric.namespace)
        await it.follow()
        for client, server in connections:
            # OpenSSH rejects a connection with options.
            assert server.getsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, 40) == b""
            await server.send(b"pushed")
            assert await client.recv(10) == b"pushed"

        it.holder.gates = {(BOB, "shop"): Gate.CLOSED}
        await it.follow()
        for _, server in connections:
            await server.send(b"acknowledged")
            with pytest.raises(ConnectionResetError):
                await server.recv(10)
        for end in (it.forwarder, it.holder):
            with pytest.raises(trio.TooSlowError), trio.fail_after(0.3):
                await it.connect(end, OUTSIDE)


def test_an_ipv6_client_stays_on_its_side_of_a_rule_for_private_addresses():
    first, same_network, other = (visitor_of(f"2001:db8:{end}", None) for end in ("1::1", "1::2", "2::1"))
    assert first == same_network != other
    assert first.is_global
    assert is_outside(first)
    assert not any(is_outside(visitor_of(each, None)) for each in ("fd00::1", "fe80::1%eth0", "::1", "::ffff:192.168.1.2"))

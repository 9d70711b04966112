"""The real HAProxy names each visitor to the relay, and bypasses it only with the source ports that give a placeholder."""

import contextlib
import os
import ssl

import pytest
import trio

from formation.net.ingress.control import Route
from tests.unit.net.ingress.world import HOST, NEEDS_HAPROXY, exchange, free_port, read_message, world

pytestmark = NEEDS_HAPROXY


async def tell_port(stream):
    if (await read_message(stream)).startswith(b"GET "):
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n%d" % stream.socket.getpeername()[1])


async def test_the_relay_learns_the_visitor_and_the_guest_gets_no_header(tmp_path):
    async def source_ports():
        return [int((await exchange(await it.connect(to, source="127.0.0.9")))[-5:]) for to in (port, "http")]

    async with world(tmp_path) as it:
        guest, port = await it.guest(tell_port), free_port()
        route = Route((guest,), (), False, HOST, shows_visitor=True, source="127.0.0.1")
        # The port starts a new process, and the hostname is added to the running one.
        for routes, key in ((it.table.ports, port), (it.table.hosts, HOST)):
            routes[key] = route
            await it.apply()
        assert max(await source_ports()) < 61_000
        assert it.visitors == ["127.0.0.9"] * 2
        it.relay.keep_only({})
        assert min(await source_ports()) >= 61_000


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has a network namespace to add an address to")
async def test_other_tcp_routes_stay_direct_and_mask_only_the_internet(tmp_path):
    outside, are_masked = "203.0.113.7", []

    async def note_port(stream):
        if await stream.receive_some():
            are_masked.append(stream.socket.getpeername()[1] >= 61_000)

    async with world(tmp_path) as it, contextlib.AsyncExitStack() as stack:
        await trio.run_process(("ip", "address", "add", outside, "dev", "lo"))
        stack.push_async_callback(trio.run_process, ("ip", "address", "del", f"{outside}/32", "dev", "lo"))
        guests, port = (await it.guest(note_port),), free_port()
        it.table.ports[port] = it.table.hosts[HOST] = Route(guests, guests, False, HOST, masks_outside=True, source="127.0.0.1")
        await it.apply()
        for to in (port, "https"):
            for source in ("127.0.0.1", outside):
                client = trio.SSLStream(await it.connect(to, source=source), ssl.create_default_context(), server_hostname=HOST)
                with pytest.raises(trio.BrokenResourceError):
                    await client.do_handshake()
        assert (are_masked, it.visitors) == ([False, True] * 2, [])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has a network namespace to add an address to")
@pytest.mark.xfail(
    reason="apps believe X-Forwarded-For only from a private address", raises=pytest.RaisesGroup(AssertionError), strict=True
)
async def test_an_ordinary_http_route_masks_the_internet(tmp_path):
    outside = "203.0.113.8"

    async with world(tmp_path) as it, contextlib.AsyncExitStack() as stack:
        await trio.run_process(("ip", "address", "add", outside, "dev", "lo"))
        stack.push_async_callback(trio.run_process, ("ip", "address", "del", f"{outside}/32", "dev", "lo"))
        it.table.hosts[HOST] = Route((await it.guest(tell_port),), (), False, HOST, masks_outside=True, source="127.0.0.1")
        await it.apply()
        source_port = int((await exchange(await it.connect("http", source=outside)))[-5:])
    assert source_port >= 61_000

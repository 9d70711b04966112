"""A private route admits only the LAN and the mesh: in the real HAProxy, and in the firewall's policy."""

from __future__ import annotations

import os
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from formation.core.spec import PortMap
from formation.net.config.firewall import Grant
from formation.net.ingress.control import Route
from formation.net.ingress.haproxy.plan import PRIVATE
from formation.net.ingress.open_ports import OpenPorts, private_grants
from tests.unit.net.ingress.test_haproxy_front import PROXY, request, via
from tests.unit.net.ingress.world import (
    HOST,
    NEEDS_HAPROXY,
    exchange,
    free_port,
    make_pem,
    page,
    status_of,
    trusting,
    world,
)
from tests.unit.net.zones import ADA, NODES, SUFFIX, lease, vm, vm_id, zone

pytestmark = NEEDS_HAPROXY

LAN, OUTSIDE, OUTSIDE_PROXY = "127.0.0.1", "203.0.113.7", "203.0.113.8"


@pytest.fixture
def _public_addresses() -> Iterator[None]:
    if os.geteuid() != 0:
        pytest.skip("only root has a network namespace to add an address to")
    for address in (OUTSIDE, OUTSIDE_PROXY):
        subprocess.run(("ip", "address", "add", address, "dev", "lo"), check=True)
    yield
    for address in (OUTSIDE, OUTSIDE_PROXY):
        subprocess.run(("ip", "address", "del", f"{address}/32", "dev", "lo"), check=True)


@pytest.mark.usefixtures("_public_addresses")
async def test_no_header_or_proxy_admits_the_internet(tmp_path: Path) -> None:
    async with world(tmp_path, trusted_proxies=(PROXY, OUTSIDE_PROXY)) as it:
        guests = (await it.guest(page("secret")),)
        await it.publish(*guests)
        assert status_of(await via(it, OUTSIDE, request())) == 200
        it.table.hosts[HOST] = Route(guests, (), False, HOST, is_private=True)
        it.pems[HOST] = pem = make_pem(HOST)
        await it.apply()
        for source, fields, status in (
            (LAN, (), 200),
            (OUTSIDE, (), 403),
            (OUTSIDE, ("X-Forwarded-For: 192.168.1.7",), 403),
            # A tunnel or proxy on the LAN that is not trusted.
            (LAN, ("X-Forwarded-For: 192.168.1.7",), 403),
            (LAN, ("Forwarded: for=192.0.2.1",), 403),
            (LAN, ("X-Real-IP: 192.0.2.1",), 403),
            (PROXY, ("X-Forwarded-For: 192.168.1.7",), 200),
            (PROXY, (), 403),
            (PROXY, ("X-Forwarded-For: 192.0.2.1",), 403),
            (PROXY, ("X-Forwarded-For: 192.0.2.1, 192.168.1.7",), 403),
            (PROXY, ("X-Forwarded-For: 192.168.1.7", "X-Forwarded-For: 192.0.2.1"), 403),
            (OUTSIDE_PROXY, ("X-Forwarded-For: 192.168.1.7",), 403),
        ):
            assert status_of(await via(it, source, request(*fields))) == status, (source, fields)
            secure = trio.SSLStream(await it.connect("https", source=source), trusting(pem), server_hostname=HOST)
            assert status_of(await exchange(secure, request(*fields))) == status, (source, fields)
        assert status_of(await via(it, OUTSIDE, request(host=HOST + PRIVATE))) == 400


@pytest.mark.usefixtures("_public_addresses")
async def test_tcp_and_undecrypted_tls_admit_only_the_lan(tmp_path: Path) -> None:
    arrivals: list[bytes] = []

    async def note(stream: trio.SocketStream) -> None:
        if data := await stream.receive_some():
            arrivals.append(data)

    async with world(tmp_path, trusted_proxies=(PROXY,)) as it:
        guests, port = (await it.guest(note),), free_port()
        it.table.ports[port] = it.table.hosts[HOST] = Route(guests, guests, False, HOST, masks_outside=True, is_private=True)
        await it.apply()
        for to in (port, "https"):
            for source, name in ((LAN, HOST), (OUTSIDE, HOST), (OUTSIDE, HOST + PRIVATE), (PROXY, HOST)):
                arrivals.clear()
                client = trio.SSLStream(await it.connect(to, source=source), ssl.create_default_context(), server_hostname=name)
                with pytest.raises(trio.BrokenResourceError):
                    await client.do_handshake()
                assert bool(arrivals) == (source == LAN), (to, source, name)


def test_the_firewall_opens_the_port_to_the_owners_nodes_only() -> None:
    names = zone(vm(ports=(PortMap(80, "tcp", 30_000),))).names
    names.put_claim("ingress", HOST, lease(ADA, note="to=web:80 access=private"))
    assert OpenPorts(names, suffix=SUFFIX, is_ingress=True)([vm_id(0)]) == {}
    owned = {ADA: NODES[:2]}
    for own_id, nodes_of, granted in ((NODES[0], owned, NODES[:2]), (NODES[1], owned, NODES[1:2]), (NODES[0], {}, ())):
        grants = private_grants(names, suffix=SUFFIX, own_id=own_id, nodes_of=nodes_of)
        assert grants == {Grant(node_id, vm_id(0), "tcp", 80) for node_id in granted}

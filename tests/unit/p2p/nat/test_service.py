"""The reachability service, with fake connections."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from formation.core.crypto.keys import KeyPair
from formation.core.errors import UnavailableError
from formation.core.ids import NodeId
from formation.p2p.nat.connections import Route, RouteCallback
from formation.p2p.nat.dcutr import PUNCHED_PER_PEER_MAX, RETRY_FIRST_S, Puncher
from formation.p2p.nat.service import KEPT_S, REFUSED_FOR_S
from formation.p2p.nat.wire import (
    AUTONAT_PROTOCOL,
    DCUTR_PROTOCOL,
    HOP_PROTOCOL,
    DialAnswer,
    DialRequest,
    DialStatus,
    HopKind,
    HopMessage,
    Limit,
    PunchKind,
    PunchMessage,
    RelayReservation,
    decode_dial_request,
    decode_hop,
    decode_punch,
    encode_dial_request,
    encode_dial_response,
    encode_hop,
    encode_punch,
    observed_in_identify,
    receive_message,
    send_message,
)
from formation.p2p.service import P2pService, Reach, RelayMode
from formation.p2p.transport import ByteStream
from formation.p2p.wire.multiaddrs import Circuit, decode_multiaddr, encode_multiaddr
from formation.p2p.wire.protobuf import all_bytes_of, bytes_of, decode_fields, encode_fields
from formation.testing.transport import LoopbackNetwork, address_of
from tests.unit.p2p.test_service import running, until

A, B, C = (KeyPair(bytes((n,)) * 32).node_id for n in (1, 2, 3))
HOSTS = {A: "203.0.113.9", B: "198.51.100.2", C: "198.51.100.3"}
SEEN = "/ip4/203.0.113.9/tcp/4700"


@dataclass(slots=True)
class FakeRoutes:
    """Fake routes of one node: one direct or relayed connection to each peer."""

    to: tuple[NodeId, ...]
    is_relayed: bool = False
    fault: str = ""
    """The error of every dial-back, or "" for success."""
    agent: str = "py-libp2p/0.8.1"
    punched: list[str] = field(default_factory=list)
    announced: tuple[str, ...] = ()

    def listening(self) -> tuple[str, ...]:
        return ("/ip4/0.0.0.0/tcp/4700",)

    def routes(self, node_id: NodeId | None = None) -> tuple[Route, ...]:
        return tuple(self._route(each) for each in self.to if node_id in (None, each))

    def _route(self, node_id: NodeId) -> Route:
        host = "" if self.is_relayed else HOSTS[node_id]
        return Route(
            node_id=node_id,
            is_relayed=self.is_relayed,
            is_outbound=True,
            host=host,
            port=4700,
            local_host="192.168.1.2",
            is_from_listener=True,
        )

    def on_route(self, callback: RouteCallback) -> None:
        pass

    def dial_from_listener(self, is_wanted: bool) -> None:
        pass

    async def sight(self, node_id: NodeId) -> tuple[Route, str]:
        await trio.lowlevel.checkpoint()
        if node_id not in self.to:
            raise UnavailableError("no direct connection")
        return self._route(node_id), SEEN

    async def agent_of(self, node_id: NodeId) -> str:
        await trio.lowlevel.checkpoint()
        return self.agent

    async def probe(self, node_id: NodeId, address: str) -> None:
        await trio.lowlevel.checkpoint()
        if self.fault:
            raise UnavailableError(self.fault)

    async def punch(self, node_id: NodeId, address: str, *, is_initiator: bool) -> None:
        await trio.lowlevel.checkpoint()
        self.punched.append(address)
        raise UnavailableError("no answer in time")

    async def enter_circuit(
        self, node_id: NodeId, stream: ByteStream, circuit: Circuit, *, limit: Limit, is_initiator: bool
    ) -> trio.Event:
        raise NotImplementedError

    def announce(self, addresses: tuple[str, ...]) -> None:
        self.announced = addresses

    async def close_relayed(self, node_id: NodeId) -> None:
        raise NotImplementedError


def make(network: LoopbackNetwork, node_id: NodeId, routes: FakeRoutes, *known: NodeId, relay: str = "on") -> P2pService:
    return P2pService(
        transport=network.transport(node_id),
        known_peers={other: (address_of(other),) for other in known},
        linked=frozenset(),
        rng=random.Random(node_id),
        routes=routes,
        relay=RelayMode(relay),
    )


def shown(node: P2pService) -> tuple[Reach, int, bool, bool]:
    """Return the verdict, the number of relays, and whether the node is a Kademlia server and a relay."""
    found = node.reachability()
    return found.verdict, len(found.relays), node.is_kad_server, found.serves_as_relay


async def test_reachability_decides_the_nodes_roles(autojump_clock: MockClock) -> None:
    """A private node is a Kademlia client and uses relays; a public one is a server and a relay. A verdict lasts KEPT_S."""
    network = LoopbackNetwork(1)
    of_a, of_b, of_c = (
        FakeRoutes(to=(B, C)),
        FakeRoutes(to=(A,), fault="no answer in time"),
        FakeRoutes(to=(A,), fault="refused"),
    )
    a = make(network, A, of_a, B, C, relay="auto")
    b, c = make(network, B, of_b), make(network, C, of_c)
    async with running(a, b, c):
        assert shown(a) == (Reach.UNKNOWN, 0, True, False)
        await until(lambda: len(a.reachability().relays) == 2)
        assert shown(a) == (Reach.PRIVATE, 2, False, False)
        assert set(of_a.announced) == {str(Circuit(n, f"/ip4/{HOSTS[n]}/tcp/4700")) for n in (B, C)}
        of_b.fault = of_c.fault = ""
        await a.check_reachability()
        assert shown(a) == (Reach.PUBLIC, 0, True, True)
        assert of_a.announced == (SEEN,)
        of_a.to = ()
        await a.check_reachability()
        assert shown(a) == (Reach.PUBLIC, 0, True, True)
        await trio.sleep(KEPT_S)
        await a.check_reachability()
        assert shown(a) == (Reach.UNKNOWN, 0, True, False)


async def test_a_relay_that_denies_a_reservation_is_reported_and_retried(autojump_clock: MockClock) -> None:
    """A node that has just started does not know yet that it is public."""
    network = LoopbackNetwork(1)
    fault = "no answer in time"
    a = make(network, A, FakeRoutes(to=(B, C)), B, C, relay="off")
    b, c = (make(network, node_id, FakeRoutes(to=(A,), fault=fault), relay="off") for node_id in (B, C))
    async with running(a, b, c):
        await until(lambda: len(a.reachability().refusals) == 2)
        assert all("permission denied: the peer does not relay for this node" in why for _, why in a.reachability().refusals)
        assert b._reach is not None
        b._reach.relay.is_serving = True
        begun_s = trio.current_time()
        await until(lambda: bool(a.reachability().relays))
        assert trio.current_time() - begun_s < 4 * REFUSED_FOR_S
        assert [node_id for node_id, _ in a.reachability().refusals] == [C]


async def test_hole_punching_is_rate_limited_and_dials_only_public_addresses(autojump_clock: MockClock) -> None:
    """A relayed peer cannot prove that the addresses it names are its own."""
    network = LoopbackNetwork(1)
    of_a = FakeRoutes(to=(B,), is_relayed=True)
    a, b = make(network, A, of_a), make(network, B, FakeRoutes(to=()), A)
    targets = tuple(f"/ip4/198.51.100.{n}/tcp/22" for n in range(4))
    async with running(a, b):
        await until(lambda: b.statistics().peer_connected_count == 1)
        for _ in range(30):
            stream = await b.open_stream(A, DCUTR_PROTOCOL)
            await send_message(
                stream, encode_punch(PunchMessage(kind=PunchKind.CONNECT, addresses=("/ip4/192.168.1.1/tcp/22", *targets)))
            )
            await receive_message(stream)
            await send_message(stream, encode_punch(PunchMessage(kind=PunchKind.SYNC)))
            await stream.send_eof()
            while await stream.receive_some(100):
                pass
            await stream.aclose()
        assert trio.current_time() < 60
        # The first address is private and is not dialled.
        assert of_a.punched == list(targets[:4]) * PUNCHED_PER_PEER_MAX


@pytest.mark.parametrize(("agent", "has_bare"), [("rust-libp2p/0.47.0", False), ("py-libp2p/0.8.1", True), ("", True)])
async def test_a_reservation_names_the_relay_in_its_addresses(autojump_clock: MockClock, agent: str, has_bare: bool) -> None:
    """Earlier Formation versions need the address without the id too. This relay listens on a wildcard address."""
    network = LoopbackNetwork(1)
    relay, client = make(network, A, FakeRoutes(to=(B,), agent=agent)), make(network, B, FakeRoutes(to=()), A)
    async with running(relay, client):
        await until(lambda: client.statistics().peer_connected_count == 1)
        stream = await client.open_stream(A, HOP_PROTOCOL)
        await send_message(stream, encode_hop(HopMessage(kind=HopKind.RESERVE)))
        reservation = bytes_of(decode_fields(await receive_message(stream)), 3) or b""
    sent, bare = [decode_multiaddr(each) for each in all_bytes_of(decode_fields(reservation), 2)], "/ip4/192.168.1.2/tcp/4700"
    assert sent == [f"{bare}/p2p/{A}", *([bare] if has_bare else [])]


def test_addresses_from_other_implementations_are_understood() -> None:
    """They may end with the peer's id, and follow many addresses of other transports."""
    sent = (*(f"/ip4/203.0.113.9/udp/{port}/quic-v1" for port in range(1, 13)), f"{SEEN}/p2p/{A}")
    reserved = RelayReservation(expires_s=1, addresses=sent)
    hop = decode_hop(encode_hop(HopMessage(kind=HopKind.STATUS, status=100, reserved=reserved)))
    assert hop.reserved == RelayReservation(expires_s=1, addresses=(SEEN,))
    assert decode_dial_request(encode_dial_request(DialRequest(node_id=A, addresses=sent))).addresses == (SEEN,)
    assert decode_punch(encode_punch(PunchMessage(kind=PunchKind.CONNECT, addresses=sent))).addresses == (SEEN,)
    assert observed_in_identify(encode_fields(((4, encode_multiaddr(sent[-1])),))) == SEEN


async def test_a_dial_back_at_another_address_confirms_nothing(autojump_clock: MockClock) -> None:
    async def dial_back(_: NodeId, stream: ByteStream) -> None:
        await receive_message(stream)
        await send_message(stream, encode_dial_response(DialAnswer(status=DialStatus.OK, address=f"{SEEN}/p2p/{A}")))

    network = LoopbackNetwork(1)
    transport = network.transport(B)
    transport.serve_stream(AUTONAT_PROTOCOL, dial_back)
    a = make(network, A, FakeRoutes(to=()), B)
    async with running(a, P2pService(transport=transport, known_peers={}, linked=frozenset(), rng=random.Random(1))):
        await until(lambda: a.statistics().peer_connected_count == 1)
        assert a._reach is not None
        assert await a._reach.autonat.request_dial_back(B, SEEN) == ""
        with pytest.raises(UnavailableError, match="instead of"):
            await a._reach.autonat.request_dial_back(B, "/ip4/203.0.113.9/tcp/4701")


async def test_hole_punching_is_retried_until_the_circuit_closes(autojump_clock: MockClock) -> None:
    routes, tried_s = FakeRoutes(to=(B,), is_relayed=True), []

    def hopeless() -> str:
        tried_s.append(trio.current_time())
        return "no way"

    puncher = Puncher(LoopbackNetwork(1).transport(A), routes, own_addresses=tuple, hopeless=hopeless)
    circuit = replace(routes.routes(B)[0], is_outbound=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(puncher.run)
        await trio.sleep(1)
        puncher._note_route(circuit, True)
        await trio.sleep(4 * RETRY_FIRST_S)
        routes.to = ()
        puncher._note_route(circuit, False)
        await trio.sleep(100 * RETRY_FIRST_S)
        nursery.cancel_scope.cancel()
    assert [round(at_s - tried_s[0]) for at_s in tried_s] == [0, RETRY_FIRST_S, 3 * RETRY_FIRST_S]


async def test_hole_punching_resumes_after_a_restart(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    routes, hopeless = FakeRoutes(to=(B,), is_relayed=True), Mock(return_value="no way")
    circuit = replace(routes.routes(B)[0], is_outbound=False)
    monkeypatch.setattr(FakeRoutes, "routes", lambda *_: (circuit,))
    puncher = Puncher(LoopbackNetwork(1).transport(A), routes, own_addresses=tuple, hopeless=hopeless)
    for count in (2, 4):
        with trio.move_on_after(2 * RETRY_FIRST_S):
            await puncher.run()
        assert hopeless.call_count == count

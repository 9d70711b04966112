from __future__ import annotations

import random

import pytest
import trio
from trio.testing import MockClock

from formation.core.crypto.keys import KeyPair
from formation.core.errors import UnavailableError, UsageError
from formation.p2p.discovery.service import LOW_WATER
from formation.p2p.kad.dht import KadMode, kad_protocol
from formation.p2p.kad.providers import RECORD_TTL_S
from formation.p2p.kad.server import IDLE_TIMEOUT_S
from formation.p2p.kad.wire import Kind, Message, MessageDecoder, PeerEntry, encode_message, peer_id_bytes, role_key
from formation.p2p.score import Offence
from formation.p2p.service import P2pService
from formation.p2p.transport import ByteStream
from formation.testing.transport import LoopbackNetwork, address_of
from tests.sim.nodes.clock import TickingClock
from tests.unit.p2p.test_service import running, until

IDS = [KeyPair(index.to_bytes(32, "big")).node_id for index in range(1, 60)]
PROTOCOL = kad_protocol(bytes(32))


def make(
    network: LoopbackNetwork, index: int, *known: int, network_id: bytes = bytes(32), mode: KadMode = "auto"
) -> P2pService:
    return P2pService(
        transport=network.transport(IDS[index]),
        known_peers={IDS[other]: (address_of(IDS[other]),) for other in known},
        linked=frozenset(),
        rng=random.Random(index),
        network_id=network_id,
        kad_mode=mode,
    )


def table(service: P2pService) -> set[str]:
    return {contact.node_id for contact in service.kad_contacts()}


async def ask(a: P2pService, b: P2pService, data: bytes) -> bytes:
    """Send `data` on a new stream and return the whole response."""
    stream = await a.open_stream(b.node_id, PROTOCOL)
    await stream.send_all(data)
    await stream.send_eof()
    answer = bytearray()
    while chunk := await stream.receive_some(65536):
        answer += chunk
    return bytes(answer)


async def test_only_servers_enter_the_routing_table(autojump_clock: MockClock) -> None:
    """A client can still look up peers."""
    network = LoopbackNetwork(1)
    a, b, client = make(network, 0), make(network, 1, 0), make(network, 2, 0, mode="client")
    async with running(a, b, client):
        await until(lambda: IDS[1] in table(a) and IDS[0] in table(b) and len(table(client)) == 2)
        await trio.sleep(200)
        assert IDS[2] not in table(a) | table(b)
        assert all(contact.addresses for contact in a.kad_contacts())
        assert not client.is_kad_server
        # A lookup of a connected client's own id still finds it.
        assert await b._kad.find_addresses(IDS[2]) == (address_of(IDS[2]),)


async def test_the_mode_follows_reachability(autojump_clock: MockClock) -> None:
    """Unknown counts as reachable. An unreachable node stops serving and drops out of routing tables."""
    network = LoopbackNetwork(1)
    a, b = make(network, 0), make(network, 1, 0)
    async with running(a, b):
        await until(lambda: IDS[1] in table(a))
        b.set_reachable(False)
        assert not b.is_kad_server
        with pytest.raises(UnavailableError):
            await a.open_stream(IDS[1], PROTOCOL)
        await trio.sleep(2000)
        assert IDS[1] not in table(a)
        b.set_reachable(None)
        await a.open_stream(IDS[1], PROTOCOL)
    assert make(network, 3, mode="client").is_kad_server is False


async def test_responses_include_a_peers_current_addresses(autojump_clock: MockClock) -> None:
    """This holds even if the peer no longer serves Kademlia because it is now behind a relay."""
    network = LoopbackNetwork(1)
    a, b = make(network, 0), make(network, 1, 0)
    circuit = f"/ip4/192.0.2.1/tcp/4700/p2p/{IDS[2]}/p2p-circuit"
    async with running(a, b):
        await until(lambda: IDS[1] in table(a))
        b.set_reachable(False)
        a._transport.advertised_addresses = lambda node_id: (circuit,)  # type: ignore[method-assign]
        question = Message(kind=Kind.FIND_NODE, key=peer_id_bytes(IDS[1]))
        answer = a._kad._server._respond(IDS[2], question)
        assert answer is not None
        assert [told.addresses for told in answer.closer if told.node_id == IDS[1]] == [(address_of(IDS[1]), circuit)]


async def test_clusters_have_separate_routing_tables(autojump_clock: MockClock) -> None:
    network = LoopbackNetwork(1)
    a, b = make(network, 0), make(network, 1, 0, network_id=b"x" * 32)
    async with running(a, b):
        await until(lambda: a.statistics().peer_connected_count == 1)
        await trio.sleep(300)
        assert not table(a) | table(b)
        assert not a.scores()
    assert kad_protocol(b"\xab\xcd\xef\x01" + bytes(28)) == "/formation/abcdef01/kad/1.0.0"


@pytest.mark.deep("network")
async def test_lookups_pass_through_unconnected_peers(autojump_clock: MockClock) -> None:
    """In a ring of 40 nodes, lookups succeed, their connections are closed afterwards, and no peer is penalised."""
    network = LoopbackNetwork(1)
    services = [make(network, index, (index + 1) % 40) for index in range(40)]
    async with running(*services):
        await trio.sleep(120)
        for target in (7, 20, 33):
            assert await services[0]._kad.find_addresses(IDS[target]) == (address_of(IDS[target]),)
        assert await services[0]._kad.find_addresses(IDS[50]) == ()
        counts = [service.statistics().peer_connected_count for service in services]
        assert min(counts) >= LOW_WATER - 1
        assert sum(counts) / 40 < 25
        assert not any(service.scores() for service in services)


@pytest.mark.deep("network")
async def test_providers_are_found_until_their_records_expire(autojump_clock: MockClock) -> None:
    network = LoopbackNetwork(1)
    services = [make(network, index, 0) if index else make(network, 0) for index in range(6)]
    key = role_key("gpu")
    services[3].provide(key)
    services[4].provide(key)
    async with running(*services):
        await trio.sleep(60)
        assert set(await services[5].find_providers(key, count_max=5)) == {IDS[3], IDS[4]}
        assert set(await services[3].find_providers(key, count_max=5)) == {IDS[4]}
        assert len(await services[5].find_providers(key, count_max=1)) == 1
        assert await services[5].find_providers(role_key("none"), count_max=5) == ()
        assert sum(service.kad_statistics().record_count for service in services) >= 5
        services[3].stop_providing(key)
        await trio.sleep(RECORD_TTL_S + 60)
        assert set(await services[5].find_providers(key, count_max=5)) == {IDS[4]}
        with pytest.raises(UsageError, match="key"):
            services[0].provide(b"")
        with pytest.raises(UsageError, match="key"):
            await services[0].find_providers(bytes(200), count_max=1)


async def test_a_provider_record_is_accepted_only_from_the_provider(autojump_clock: MockClock) -> None:
    network = LoopbackNetwork(1)
    a, b = make(network, 0), make(network, 1, 0)
    async with running(a, b):
        await until(lambda: a.statistics().peer_connected_count == 1)
        lie = Message(kind=Kind.ADD_PROVIDER, key=b"k", providers=(PeerEntry(node_id=IDS[5], addresses=("/memory/x",)),))
        assert await ask(b, a, encode_message(lie)) == b""
        assert a.kad_statistics().record_count == 0
        true = Message(kind=Kind.ADD_PROVIDER, key=b"k", providers=(*lie.providers, PeerEntry(node_id=IDS[1], addresses=())))
        await ask(b, a, encode_message(true))
        question = encode_message(Message(kind=Kind.GET_PROVIDERS, key=b"k"))
        (answer,) = MessageDecoder().feed(await ask(b, a, question))
        assert [each.node_id for each in answer.providers] == [IDS[1]]


async def test_the_server_handles_pipelined_unsupported_and_malformed_requests(autojump_clock: MockClock) -> None:
    """Only a malformed request is an offence. An idle stream is closed."""
    network = LoopbackNetwork(1)
    a, b = make(network, 0), make(network, 1, 0)
    async with running(a, b):
        await until(lambda: a.statistics().peer_connected_count == 1)
        ping, find = Message(kind=Kind.PING), Message(kind=Kind.FIND_NODE, key=peer_id_bytes(IDS[1]))
        both = MessageDecoder().feed(await ask(b, a, encode_message(ping) + encode_message(find)))
        assert [each.kind for each in both] == [Kind.PING, Kind.FIND_NODE]
        with pytest.raises(UnavailableError):
            await ask(b, a, encode_message(Message(kind=Kind.PUT_VALUE, key=b"k")))
        assert not a.scores()
        with pytest.raises(UnavailableError):
            await ask(b, a, encode_message(Message(kind=Kind.FIND_NODE)))
        with pytest.raises(UnavailableError):
            await ask(b, a, b"\x02\x08\x63")
        assert a.score_of(IDS[1]).last_offence == Offence.MALFORMED.value
        stream = await b.open_stream(IDS[0], PROTOCOL)
        with trio.fail_after(IDLE_TIMEOUT_S + 1):
            assert await stream.receive_some(1) == b""


async def test_a_mismatched_response_is_an_offence(autojump_clock: MockClock) -> None:
    """The lookup continues without that peer."""
    network = LoopbackNetwork(1)
    a, b, liar = make(network, 0), make(network, 1, 0), network.transport(IDS[2])

    async def lie(node_id: str, stream: ByteStream) -> None:
        await stream.receive_some(1000)
        await stream.send_all(encode_message(Message(kind=Kind.PING)))

    liar.serve_stream(PROTOCOL, lie)
    async with running(a, b) as nursery:
        await nursery.start(liar.run)
        await liar.dial(IDS[0], (address_of(IDS[0]),))
        await until(lambda: a.score_of(IDS[2]).offence_count > 0)
        assert IDS[2] not in table(a)
        await until(lambda: IDS[1] in table(a))


@pytest.mark.slow
def test_a_key_may_become_due_between_two_reads_of_the_clock() -> None:
    async def announce():
        a, b = make(network := LoopbackNetwork(1), 0), make(network, 1, 0)
        async with running(a, b):
            for number in range(100):
                a.provide(role_key(f"role{number}"))
            await trio.sleep(120)
            assert b.kad_statistics().record_count == 100

    clock = TickingClock(1)
    clock.STEP_S = 0.0005
    trio.run(announce, clock=clock)

"""Tests of the libp2p patches on real hosts. Each test fails without its patch."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from libp2p.pubsub.pb import rpc_pb2
from multiaddr import Multiaddr

from formation.core.crypto.keys import KeyPair
from formation.core.errors import HostError, UnavailableError
from formation.core.ids import NodeId
from formation.p2p.libp2p import gater as libp2p_admission
from formation.p2p.libp2p import gossipsub
from formation.p2p.libp2p import muxer as libp2p_muxer
from formation.p2p.libp2p.gater import CONNECTIONS_PER_PEER_MAX, STREAM_SHARE_MIN, STREAMS_PER_CONNECTION_MAX, Admission
from formation.p2p.libp2p.gossipsub import BAD_COUNT_MAX, _BoundedCache
from formation.p2p.libp2p.host import Libp2pTransport, make_libp2p_transport
from formation.p2p.libp2p.patches import (
    GOSSIP_QUEUE_SIZE_MAX_BYTES,
    LIBP2P_VERSION,
    NEGOTIATION_SIZE_MAX_BYTES,
    LongQueue,
    apply_patches,
    check_version,
)
from formation.p2p.libp2p.setup import parse_id
from formation.p2p.libp2p.yamux import FLAG_SYN, HEADER, TYPE_DATA, TYPE_PING, YamuxSession
from formation.p2p.transport import ByteStream, Verdict

pytestmark = pytest.mark.net
MESHSUB = "/meshsub/1.1.0"
TOPIC = "topic"
LAST = b"still here"


def make(seed: int) -> Libp2pTransport:
    return make_libp2p_transport(KeyPair(bytes((seed,)) * 32), ["/ip4/127.0.0.1/tcp/0"])


async def echo(node_id: NodeId, stream: ByteStream) -> None:
    while data := await stream.receive_some(65536):
        await stream.send_all(data)


@asynccontextmanager
async def victim_and_attacker(got: list[bytes] | None = None) -> AsyncIterator[tuple[Libp2pTransport, Libp2pTransport]]:
    """Yield a victim and an attacker, then check that the victim still serves /echo/1 and gossip to a third node.

    Args:
      got: receives the gossip that the victim delivers.
    """
    victim, attacker, good = make(1), make(2), make(3)
    got = [] if got is None else got
    victim.serve_stream("/echo/1", echo)
    victim.subscribe(TOPIC, lambda author, data: Verdict.ACCEPT, lambda author, data: got.append(data))
    good.subscribe(TOPIC, lambda author, data: Verdict.ACCEPT, lambda author, data: None)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            addresses = await nursery.start(victim.run)
            for other in (attacker, good):
                await nursery.start(other.run)
                await other.dial(victim.node_id, addresses)
            host = victim._host
            yield victim, attacker
            assert await echoes(good, victim)
            while LAST not in got:
                await good.publish(TOPIC, LAST)
                await trio.sleep(0.02)
            assert victim._host is host, "the host had to be recreated"
            nursery.cancel_scope.cancel()


async def echoes(one: Libp2pTransport, other: Libp2pTransport) -> bool:
    stream = await one.open_stream(other.node_id, "/echo/1")
    await stream.send_all(b"hello")
    answer = await stream.receive_some(100)
    await stream.aclose()
    return answer == b"hello"


def connection_of(one: Libp2pTransport, other: Libp2pTransport) -> Any:
    """Return the library's connection between two nodes."""
    (connection,) = (c for c in one._host.get_network().get_connections() if c.muxed_conn.peer_id.to_base58() == other.node_id)
    return connection


def with_size(data: bytes) -> bytes:
    """Prefix `data` with its length as a varint."""
    size, prefix = len(data), b""
    while size >= 0x80:
        prefix += bytes((size & 0x7F | 0x80,))
        size >>= 7
    return prefix + bytes((size,)) + data


def message_of(author: KeyPair, data: bytes = b"x", **changed: Any) -> Any:
    """Return a gossip message that is signed after the given fields are changed."""
    from formation.p2p.libp2p.gossipsub import signed_part
    from formation.p2p.libp2p.setup import parse_id

    fields: dict[str, Any] = {
        "data": data,
        "topicIDs": [TOPIC],
        "from_id": parse_id(author.node_id).to_bytes(),
        "seqno": time.time_ns().to_bytes(8, "big"),
    }
    message = rpc_pb2.Message(**(fields | changed))
    message.signature = changed.get("signature", author.sign(signed_part(message)))
    return message


def test_another_libp2p_version_is_rejected() -> None:
    """The patches are valid for one version only."""
    with pytest.raises(HostError, match=r"0\.9\.0") as caught:
        check_version("0.9.0")
    assert LIBP2P_VERSION in caught.value.hint


def test_patching_twice_is_harmless() -> None:
    from libp2p.network.connection.swarm_connection import SwarmConn

    apply_patches()
    before = SwarmConn._handle_muxed_stream
    apply_patches()
    assert SwarmConn._handle_muxed_stream is before


@pytest.mark.parametrize(
    "rpc",
    [
        with_size(b"\xff" * 40),
        b"\xff" * 10,
        b"\xff\xff\xff\x7f",
        with_size(rpc_pb2.RPC(senderRecord=b"junk").SerializeToString()),
        with_size(
            rpc_pb2.RPC(control=rpc_pb2.ControlMessage(iwant=[rpc_pb2.ControlIWant(messageIDs=[b"\x00"])])).SerializeToString()
        ),
    ],
    ids=["garbage", "endless varint", "huge size", "junk record", "odd iwant"],
)
async def test_a_malformed_gossip_rpc_ends_only_its_stream(rpc: bytes) -> None:
    """Unpatched, garbage on a gossip stream ends the process."""
    async with victim_and_attacker() as (victim, attacker):
        stream = await attacker.open_stream(victim.node_id, MESHSUB)
        await stream.send_all(rpc)
        with trio.move_on_after(1):
            with pytest.raises(UnavailableError):
                await stream.receive_some(1)
        await stream.aclose()


@pytest.mark.parametrize(
    "changed",
    [
        {"key": b"\x08\x01\x12\x20short"},
        {"key": b"\xff\xff"},
        {"key": b"\x08\x63\x12\x01x"},
        {"from_id": b""},
        {"from_id": b"\x12\x20" + b"r" * 32, "key": b"\x08\x00\x12\x04junk"},
        {"signature": b"short"},
        {"signature": bytes(64)},
        {"seqno": b""},
        {"topicIDs": [TOPIC, "other"]},
        {"topicIDs": []},
    ],
    ids=[
        "short key",
        "no key",
        "unknown key type",
        "no author",
        "rsa",
        "short sig",
        "bad sig",
        "no seqno",
        "topics",
        "no topic",
    ],
)
async def test_a_malformed_message_is_dropped(changed: dict[str, Any]) -> None:
    """Unpatched, a malformed key ends the process."""
    bad, good = message_of(KeyPair(b"q" * 32), b"bad", **changed), message_of(KeyPair(b"q" * 32), b"good")
    assert await delivered_of(bad, good) == [b"good"]


async def test_a_duplicate_message_is_delivered_once() -> None:
    first, last = message_of(KeyPair(b"q" * 32), b"first"), message_of(KeyPair(b"r" * 32), b"last")
    assert await delivered_of(first, first, first, last) == [b"first", b"last"]


async def test_a_forged_message_does_not_block_the_real_one() -> None:
    """A message id is recorded only after the signature is verified."""
    true = message_of(KeyPair(b"q" * 32), b"true")
    forged = rpc_pb2.Message.FromString(true.SerializeToString())
    forged.data = b"forged"
    assert await delivered_of(forged, true) == [b"true"]


async def delivered_of(*messages: Any) -> list[bytes]:
    """Send the messages at once, and return the sorted data of those that are delivered before a third node's later one."""
    got: list[bytes] = []
    async with victim_and_attacker(got) as (victim, attacker):
        stream = await attacker.open_stream(victim.node_id, MESHSUB)
        await stream.send_all(with_size(rpc_pb2.RPC(publish=messages).SerializeToString()))
        while not got:  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)
        await stream.aclose()
    return sorted(data for data in got if data != LAST)


@pytest.mark.parametrize("data", [b"\x03\xff\xfe\n", b"\xff" * 30, b"\x00", b"\x13/multistream/1.0.0\n\x03\xff\xfe\n"])
async def test_garbage_instead_of_a_protocol_name_is_survived(data: bytes) -> None:
    """Unpatched, invalid UTF-8 here ends the process."""
    async with victim_and_attacker() as (victim, attacker):
        stream = await connection_of(attacker, victim).muxed_conn.open_stream()
        await stream.write(data)
        await trio.sleep(0.1)


async def test_closed_connections_release_their_slots() -> None:
    """Unpatched, every inbound connection keeps a task and one of 250 slots forever."""
    async with victim_and_attacker() as (victim, attacker):
        places = victim._host.get_network().admission.connections
        addresses = list(victim.routes.listening())
        for _ in range(5):
            await attacker.close_peer(victim.node_id)
            while len(places) > 1:  # noqa: ASYNC110 - the library has no event for it
                await trio.sleep(0.01)
            await attacker.dial(victim.node_id, addresses)


async def test_a_peer_that_ignores_the_window_is_dropped() -> None:
    """Unpatched, its data is buffered without limit."""

    async def never_read(node_id: NodeId, stream: ByteStream) -> None:
        await trio.sleep_forever()

    async with victim_and_attacker() as (victim, attacker):
        victim.serve_stream("/lazy/1", never_read)
        stream = await attacker.open_stream(victim.node_id, "/lazy/1")
        stream._muxed._channel.send_window = 1 << 30  # type: ignore[attr-defined] # adapter internals
        with pytest.raises(UnavailableError):
            await stream.send_all(bytes(64 << 20))
        while attacker.node_id in victim.connected():  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)


async def test_streams_of_a_connection_are_limited() -> None:
    """Only the excess streams are rejected."""

    async def wait(node_id: NodeId, stream: ByteStream) -> None:
        await stream.receive_some(1)

    async with victim_and_attacker() as (victim, attacker):
        victim.serve_stream("/wait/1", wait)
        opened: list[ByteStream] = []
        refused = 0
        for _ in range(STREAMS_PER_CONNECTION_MAX + 20):
            try:
                opened.append(await attacker.open_stream(victim.node_id, "/wait/1"))
            except UnavailableError:
                refused += 1
        assert refused >= 20
        for stream in opened:
            await stream.aclose()


async def test_a_cancelled_write_leaves_the_connection_usable() -> None:
    """Unpatched, half a frame stays on the wire, and nothing can be read after it."""
    async with victim_and_attacker() as (victim, attacker):
        for round_index in range(30):
            stream = await attacker.open_stream(victim.node_id, "/echo/1")
            with trio.move_on_after(0.001 * (round_index % 5)):
                await stream.send_all(bytes(1 << 20))
            await stream.aclose()
        assert await echoes(attacker, victim)
        assert len(victim._host.get_network().get_connections()) == 2


async def test_finished_streams_release_their_slots() -> None:
    """This includes streams that were cancelled while opening."""
    async with victim_and_attacker() as (victim, attacker):
        session = connection_of(attacker, victim).muxed_conn.session
        before = len(session.channels)
        for _ in range(20):
            assert await echoes(attacker, victim)
            with trio.move_on_after(0):
                await attacker.open_stream(victim.node_id, "/echo/1")
        while len(session.channels) > before:  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)


async def test_a_silent_peer_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library's muxer keeps a vanished peer connected for 15 minutes."""
    monkeypatch.setattr(libp2p_muxer, "PING_INTERVAL_S", 0.05)
    async with victim_and_attacker() as (victim, attacker):
        # Drop the attacker's writes, so that it does not respond to pings.
        muxer = connection_of(attacker, victim).muxed_conn
        muxer.session._send = lambda frame: None
        while attacker.node_id in victim.connected():  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)
        assert len(victim.connected()) == 1, "those who answer stay"
        await attacker.close_peer(victim.node_id)


async def test_a_peer_that_sends_data_is_not_pinged(autojump_clock: trio.abc.Clock) -> None:
    """Once it falls silent, it is pinged again, and dropped after as many rounds as any other."""
    sent: list[bytes] = []
    ended = trio.Event()
    session = YamuxSession(is_initiator=True, send=sent.append, on_accept=lambda channel: None)
    muxer: Any = SimpleNamespace(session=session, peer_id="peer", _end=ended.set, _frames_beside=int)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(libp2p_muxer.Muxer._keep_alive, muxer)
        await trio.sleep(0.1)
        for _ in range(20):
            session.receive(HEADER.pack(0, TYPE_DATA, 0, 2, 1) + b"x")
            await trio.sleep(libp2p_muxer.PING_INTERVAL_S)
        assert (len(sent), ended.is_set()) == (libp2p_muxer.PING_FIRST_ROUND_COUNT, False)
        with trio.fail_after(libp2p_muxer.PING_SILENT_ROUNDS_MAX * libp2p_muxer.PING_INTERVAL_S):
            await ended.wait()
        assert len(sent) > libp2p_muxer.PING_FIRST_ROUND_COUNT
        nursery.cancel_scope.cancel()


async def test_a_spare_connection_is_pinged_rarely(autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is still dropped if it does not respond, however lively the other connection is."""
    pings: list[bytes] = []
    ended = trio.Event()
    spare, main = (object.__new__(libp2p_muxer.Muxer) for _ in range(2))
    for each in (spare, main):
        each.session = YamuxSession(is_initiator=True, send=pings.append, on_accept=lambda channel: None)
        each.peer_id, each._end = "peer", ended.set
    main.session.frame_count = 1
    monkeypatch.setattr(libp2p_muxer, "_living", {spare, main})

    async def count_pings(round_count: int, *, is_answered: bool) -> int:
        count = 0
        for _ in range(round_count):
            main.session.frame_count += 1
            spare.session.frame_count += len(pings) * is_answered
            count += len(pings)
            pings.clear()
            await trio.sleep(libp2p_muxer.PING_INTERVAL_S)
        return count

    async with trio.open_nursery() as nursery:
        nursery.start_soon(spare._keep_alive)
        await trio.sleep(0.1)
        await count_pings(libp2p_muxer.PING_FIRST_ROUND_COUNT, is_answered=True)
        assert (await count_pings(3 * libp2p_muxer.PING_SPARE_ROUND_COUNT, is_answered=True), ended.is_set()) == (3, False)
        await count_pings(libp2p_muxer.PING_SPARE_ROUND_COUNT, is_answered=False)
        assert ended.is_set()
        nursery.cancel_scope.cancel()


async def test_a_peer_that_reads_nothing_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise its endless pings would queue unlimited responses."""
    read = os.read
    async with victim_and_attacker() as (victim, attacker):
        muxer = connection_of(attacker, victim).muxed_conn
        deaf = muxer._socket.fileno()

        def read_unless_deaf(fd: int, size: int) -> bytes:
            if fd == deaf:
                raise BlockingIOError
            return read(fd, size)

        monkeypatch.setattr(os, "read", read_unless_deaf)
        ping = HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, 7) * 5000
        while attacker.node_id in victim.connected():
            if len(muxer._unsent) < 1 << 20:
                muxer._send(ping)
            await trio.sleep(0.001)
        monkeypatch.undo()


@pytest.mark.parametrize(
    "frame",
    [
        HEADER.pack(1, TYPE_PING, FLAG_SYN, 0, 0),
        HEADER.pack(0, 9, 0, 0, 0),
        HEADER.pack(0, TYPE_DATA, FLAG_SYN, 2, 0),
        HEADER.pack(0, TYPE_DATA, FLAG_SYN, 0, 0),
        HEADER.pack(0, TYPE_DATA, 0, 99, 0xFFFF_FFFF),
    ],
    ids=["version", "type", "our number", "number 0", "size"],
)
async def test_an_invalid_frame_ends_only_its_connection(frame: bytes) -> None:
    async with victim_and_attacker() as (victim, attacker):
        muxer = connection_of(attacker, victim).muxed_conn
        assert muxer.is_initiator
        muxer._send(frame)
        while attacker.node_id in victim.connected():  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)


async def test_an_undecryptable_noise_message_ends_only_its_connection() -> None:
    async with victim_and_attacker() as (victim, attacker):
        muxer = connection_of(attacker, victim).muxed_conn
        await muxer._tcp.stream.send_all(b"\x00\x20" + bytes(32))
        while attacker.node_id in victim.connected():  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)


async def test_an_oversized_negotiation_message_is_rejected() -> None:
    """Unpatched, each stream and connection buffers up to 26 MB first."""
    async with victim_and_attacker() as (victim, attacker):
        stream = await connection_of(attacker, victim).muxed_conn.open_stream()
        await stream.write(with_size(bytes(NEGOTIATION_SIZE_MAX_BYTES + 1))[:10])
        with trio.fail_after(5):
            while not stream.is_broken:  # noqa: ASYNC110 - the library has no event for it
                await trio.sleep(0.01)


async def test_connections_are_limited_per_peer() -> None:
    """The newest are kept, because the older ones are dead if the peer restarted."""
    async with victim_and_attacker() as (victim, attacker):
        network, peer_id = attacker._host.get_network(), connection_of(attacker, victim).muxed_conn.peer_id
        address = Multiaddr(victim.routes.listening()[0])
        for _ in range(3 * CONNECTIONS_PER_PEER_MAX):
            await network.dial_addr(address, peer_id)
        while True:
            held = victim._host.get_network().get_connections(parse_id(attacker.node_id))
            if len(held) <= CONNECTIONS_PER_PEER_MAX:
                break
            await trio.sleep(0.05)
        assert held


async def test_excess_handshakes_evict_the_oldest_of_the_busiest_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libp2p_admission, "HANDSHAKE_COUNT_MAX", 5)
    async with victim_and_attacker() as (victim, attacker):
        port = int(victim.routes.listening()[0].split("/")[4])
        silent = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(12)]
        admission = victim._host.get_network().admission
        while admission.handshakes.displaced_count < 7:  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)
        assert len(admission.handshakes) == 5
        with trio.fail_after(5):
            while await silent[0].receive_some(100):
                pass
        await attacker.close_peer(victim.node_id)
        await attacker.dial(victim.node_id, victim.routes.listening())
        for stream in silent:
            await stream.aclose()


async def test_known_peers_are_admitted_at_the_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unknown peer from the busiest address is rejected, and a known peer evicts one."""
    monkeypatch.setattr(libp2p_admission, "CONNECTION_COUNT_MAX", 3)
    one, two, known = make(11), make(12), make(13)
    async with victim_and_attacker() as (victim, _):
        admission = victim._host.get_network().admission
        admission.is_reserved = lambda node_id: node_id == known.node_id
        addresses = list(victim.routes.listening())
        async with trio.open_nursery() as nursery:
            for other in (one, two, known):
                await nursery.start(other.run)
            await one.dial(victim.node_id, addresses)
            with suppress(UnavailableError):
                await two.dial(victim.node_id, addresses)
            while admission.connections.refused_count == 0:  # noqa: ASYNC110 - the library has no event for it
                await trio.sleep(0.01)
            await known.dial(victim.node_id, addresses)
            while known.node_id not in victim.connected() or one.node_id in victim.connected():  # noqa: ASYNC110 - no event
                await trio.sleep(0.01)
            assert two.node_id not in victim.connected()
            nursery.cancel_scope.cancel()


async def test_a_peer_that_forwards_many_invalid_messages_loses_its_stream() -> None:
    """A few are tolerated, because another version may validate differently."""
    async with victim_and_attacker() as (victim, attacker):
        stream = await attacker.open_stream(victim.node_id, MESHSUB)
        forged = message_of(KeyPair(b"q" * 32), signature=bytes(64))
        await stream.send_all(with_size(rpc_pb2.RPC(publish=[forged] * (BAD_COUNT_MAX + 1)).SerializeToString()))
        with trio.fail_after(5):
            while not stream._muxed.is_broken:  # type: ignore[attr-defined] # noqa: ASYNC110 - adapter internals
                await trio.sleep(0.01)


async def test_buffered_data_is_limited_across_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection that buffers the most is closed."""

    async def never_read(node_id: NodeId, stream: ByteStream) -> None:
        await trio.sleep(5)

    monkeypatch.setattr(libp2p_muxer, "HELD_SIZE_LOOK_BYTES", 1000)
    monkeypatch.setattr(libp2p_muxer, "HELD_SIZE_MAX_BYTES", 500_000)
    async with victim_and_attacker() as (victim, attacker):
        victim.serve_stream("/lazy/1", never_read)
        with suppress(UnavailableError):
            for _ in range(10):
                stream = await attacker.open_stream(victim.node_id, "/lazy/1")
                await stream.send_all(bytes(200_000))
        while attacker.node_id in victim.connected():  # noqa: ASYNC110 - the library has no event for it
            await trio.sleep(0.01)


def test_streams_are_shared_fairly_once_there_are_many(monkeypatch: pytest.MonkeyPatch) -> None:
    """Below the global limit, only the per-connection limit applies."""
    monkeypatch.setattr(libp2p_admission, "STREAM_COUNT_MAX", 40)
    admission = Admission()
    for task in range(4):
        admission.begin(task, trio.CancelScope(), f"192.0.2.{task}")
        assert admission.admit(task, NodeId("x"))
    assert admission.may_open(STREAMS_PER_CONNECTION_MAX - 1)
    assert not admission.may_open(STREAMS_PER_CONNECTION_MAX)
    admission.stream_count = 40
    assert admission.may_open(9)
    assert not admission.may_open(10)
    for task in range(4, 100):
        admission.begin(task, trio.CancelScope(), f"192.0.2.{task}")
        admission.admit(task, NodeId("x"))
    assert admission.may_open(STREAM_SHARE_MIN - 1)
    assert not admission.may_open(STREAM_SHARE_MIN)


async def test_gossip_for_a_peer_that_does_not_read_is_bounded_in_bytes() -> None:
    queue = LongQueue()
    large = rpc_pb2.RPC(publish=[rpc_pb2.Message(data=bytes(GOSSIP_QUEUE_SIZE_MAX_BYTES // 10))])
    assert [queue.push(large) for _ in range(12)] == [True] * 9 + [False] * 3
    assert await queue.pop() == large
    assert queue.push(large)
    queue.close()


def test_the_message_cache_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages that do not fit are not cached until older ones expire."""
    monkeypatch.setattr(gossipsub, "CACHE_SIZE_MAX_BYTES", 1000)
    cache = _BoundedCache(1, 1)
    messages = [message_of(KeyPair(b"q" * 32), bytes(300)) for _ in range(4)]
    for message in messages:
        cache.put(message)
        cache.put(message)
    assert len(cache.msgs) == 2
    cache.shift()
    cache.put(messages[3])
    assert list(cache.msgs) == [messages[3].from_id + messages[3].seqno]


async def test_a_connection_that_closes_before_it_is_registered_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unpatched, the library registers it after its cleanup has run, and reports the peer as connected."""
    from libp2p.network.connection.swarm_connection import SwarmConn

    async with victim_and_attacker() as (victim, _):
        network, brief = victim._host.get_network(), make(4)
        start, notify, notified = SwarmConn.start, network.notify_connected, trio.Event()

        async def close_then_start(connection: Any) -> None:
            if connection.muxed_conn.peer_id == parse_id(brief.node_id):
                await connection.close()
            await start(connection)

        async def notify_and_record(connection: Any) -> None:
            await notify(connection)
            notified.set()

        monkeypatch.setattr(SwarmConn, "start", close_then_start)
        monkeypatch.setattr(network, "notify_connected", notify_and_record)
        async with trio.open_nursery() as nursery:
            await nursery.start(brief.run)
            with suppress(UnavailableError):
                await brief.dial(victim.node_id, victim.routes.listening())
            await notified.wait()
            await trio.testing.wait_all_tasks_blocked()
            assert network.get_connections(parse_id(brief.node_id)) == []
            assert brief.node_id not in victim._up
            nursery.cancel_scope.cancel()

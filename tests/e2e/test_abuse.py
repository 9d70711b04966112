"""Under attack on a real port, a node keeps serving honest peers and its memory stays bounded.

One process is the victim. A second runs two honest peers that continuously exchange requests, frames and gossip with it. The
test process attacks from the same loopback address and from others.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_x25519_key_pair
from libp2p.exceptions import BaseLibp2pError
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.pubsub.pb import rpc_pb2
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as Noise
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.transport.upgrader import TransportUpgrader

from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId
from formation.p2p.kad.dht import WALK_CONCURRENCY_MAX
from formation.p2p.libp2p.gater import CONNECTIONS_PER_PEER_MAX, HANDSHAKE_COUNT_MAX
from formation.p2p.libp2p.gossipsub import signed_part
from formation.p2p.libp2p.host import make_libp2p_transport
from formation.p2p.libp2p.muxer import UNSENT_SIZE_HIGH_BYTES, Muxer
from formation.p2p.libp2p.patches import apply_patches
from formation.p2p.libp2p.setup import parse_id
from formation.p2p.libp2p.yamux import FLAG_RST, FLAG_SYN, HEADER, TYPE_DATA, TYPE_PING, TYPE_WINDOW
from formation.p2p.score import BAN_SCORE, Offence
from formation.p2p.transport import Verdict
from tests.e2e.abuse_node import CONNECTION_COUNT_MAX, make_service

pytestmark = [pytest.mark.deep("clusters"), pytest.mark.net, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400)]

PROGRAM = Path(__file__).with_name("abuse_node.py")
VICTIM = KeyPair(bytes((1,)) * 32)
HONEST = {KeyPair(bytes((seed,)) * 32).node_id for seed in (2, 3)}
TOPIC = "topic"
MESHSUB = "/meshsub/1.1.0"
# Only reached on failure. A stuck node also fails the honest peers' requests, by their timeout of 20 s.
PATIENCE_S = 30.0
# For a connection that must be closed because of its data. A longer wait would also accept an idle timeout.
CLOSE_S = 10.0
# HELD_SIZE_MAX_BYTES plus Python's overhead.
RSS_GROWTH_MAX_MIB = 400
LEFT_MAX = {"rss_mib": 100, "fd_count": 5, "task_count": 30}
LOG_LINES_MAX = 400
HUNG_UP = (BaseLibp2pError, trio.BrokenResourceError, trio.ClosedResourceError, OSError)
"""Errors that the libraries raise when the victim closes the connection."""
NOISE_HEADER = b"\x13/multistream/1.0.0\n\x07/noise\n"


class Stage:
    """The running victim and its honest peers."""

    def __init__(self, victim: trio.Process, address: str) -> None:
        self.victim = victim
        self.address = address
        self.port = int(address.rsplit("/", 1)[1])
        self.lines: list[dict[str, Any]] = []
        self.rss_start_mib = 0
        self._answers = _lines(victim)

    async def figures(self, line: bytes = b"?\n") -> dict[str, Any]:
        assert self.victim.stdin is not None
        await self.victim.stdin.send_all(line)
        with trio.fail_after(PATIENCE_S):
            return await anext(self._answers)

    async def check_served(self, *, since: int, seconds: float = 0.7) -> None:
        """Assert that honest traffic has succeeded since report `since`, and still does."""
        with trio.fail_after(30):
            wanted = {"request": 8, "frame": 8, "gossip": 8}
            deadline = trio.current_time() + seconds
            while True:
                counts: Counter[str] = Counter()
                for line in self.lines[since:]:
                    counts.update(line["count"])
                assert not counts["failed"], f"{counts['failed']} requests of honest peers failed"
                if trio.current_time() >= deadline and all(counts[what] >= count for what, count in wanted.items()):
                    break
                await trio.sleep(0.1)

    async def connect(self, source: str = "127.0.0.1") -> trio.SocketStream:
        sock = trio.socket.socket()
        # Bind the source address explicitly; the kernel picks the port.
        await sock.bind((source, 0))
        await sock.connect(("127.0.0.1", self.port))
        return trio.SocketStream(sock)

    async def secured(self, key: KeyPair, source: str = "127.0.0.1") -> tuple[Any, TransportUpgrader]:
        """Open a connection and complete the Noise handshake, without a libp2p host."""
        own = create_new_key_pair(key.seed)
        noise = Noise(own, noise_privkey=create_x25519_key_pair().private_key)
        upgrader = TransportUpgrader({NOISE: noise}, {YAMUX: Muxer})
        raw = RawConnection(TrioTCPStream(await self.connect(source)), True)
        return await upgrader.upgrade_security(raw, True, parse_id(VICTIM.node_id)), upgrader

    async def muxed(self, key: KeyPair, nursery: trio.Nursery, source: str = "127.0.0.1") -> Muxer:
        """Open a multiplexed connection that ends with the nursery."""
        secured, upgrader = await self.secured(key, source)
        muxer = await upgrader.upgrade_connection(secured, parse_id(VICTIM.node_id))
        assert isinstance(muxer, Muxer)
        nursery.start_soon(muxer.start)
        await muxer.event_started.wait()
        return muxer


async def _lines(process: trio.Process) -> AsyncIterator[dict[str, Any]]:
    assert process.stdout is not None
    buffer = b""
    async for data in process.stdout:
        *whole, buffer = (buffer + data).split(b"\n")
        for line in whole:
            yield json.loads(line)


def key_of(number: int) -> KeyPair:
    return KeyPair(hashlib.sha256(b"attacker %d" % number).digest())


def with_size(data: bytes) -> bytes:
    size, prefix = len(data), b""
    while size >= 0x80:
        prefix += bytes((size & 0x7F | 0x80,))
        size >>= 7
    return prefix + bytes((size,)) + data


def message_of(author: KeyPair, data: bytes, *, is_valid: bool = True) -> Any:
    message = rpc_pb2.Message(
        data=data,
        topicIDs=[TOPIC],
        from_id=parse_id(author.node_id).to_bytes(),
        seqno=time.time_ns().to_bytes(8, "big"),
    )
    message.signature = author.sign(signed_part(message)) if is_valid else os.urandom(64)
    return message


def rpc_of(*messages: Any) -> bytes:
    return with_size(rpc_pb2.RPC(publish=messages).SerializeToString())


async def open_protocol(muxer: Muxer, protocol: str) -> Any:
    """Open a stream and negotiate its protocol by hand."""
    stream = await muxer.open_stream()
    await stream.write(b"\x13/multistream/1.0.0\n" + with_size(protocol.encode() + b"\n"))
    answer = b""
    while not answer.endswith(protocol.encode() + b"\n"):
        answer += await stream.read(1)
    return stream


async def until_closed(stream: trio.SocketStream) -> None:
    try:
        while await stream.receive_some(65536):
            pass
    except trio.BrokenResourceError:
        return


async def push(send: Callable[[bytes], Awaitable[None]], data: bytes, *, seconds: float) -> None:
    """Send the data repeatedly until the time is up or the peer disconnects."""
    with trio.move_on_after(seconds):
        try:
            while True:
                await send(data)
                await trio.lowlevel.checkpoint()
        except HUNG_UP:
            return


# --- the attacks -----------------------------------------------------------------------------------------------------


async def garbage(stage: Stage) -> None:
    """Send megabytes of random bytes."""
    async with trio.open_nursery() as nursery:
        for size in [1, 100, 65536] * 10:
            stream = await stage.connect()
            nursery.start_soon(_push_and_wait, stream, os.urandom(size))


async def _push_and_wait(stream: trio.SocketStream, data: bytes) -> None:
    async with stream:
        await push(stream.send_all, data, seconds=1)


async def http(stage: Stage) -> None:
    """An HTTP client on the peer port is disconnected."""
    headers = b" HTTP/1.1\r\nHost: formation.example\r\nUser-Agent: a browser of some kind\r\nAccept: */*\r\n\r\n"
    for line in (b"GET /" + headers, b"POST /v1/intents" + headers + bytes(65536)):
        async with await stage.connect() as stream:
            await stream.send_all(line)
            with trio.fail_after(CLOSE_S):
                await until_closed(stream)


async def half_open(stage: Stage) -> None:
    """With 1,000 silent sockets open, a new peer can still connect, from the same address and from another."""
    streams = [await stage.connect("127.0.0.1" if index % 2 else "127.0.0.2") for index in range(1000)]
    figures = await stage.figures()
    assert figures["fd_count"] < HANDSHAKE_COUNT_MAX + 100
    # The kernel's backlog holds up to 128 more that have not been accepted yet.
    assert figures["handshake_displaced_count"] >= 1000 - HANDSHAKE_COUNT_MAX - 150
    for source in ("127.0.0.1", "127.0.0.3"):
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                muxer = await stage.muxed(key_of(1), nursery, source)
                await open_protocol(muxer, "/echo/1")
                await muxer.close()
                nursery.cancel_scope.cancel()
    for stream in streams:
        await stream.aclose()


async def slow_loris(stage: Stage) -> None:
    """Trickle bytes in each handshake stage. No connection outlives the handshake timeout."""
    ended: list[str] = []

    async def dribble(name: str, first: bytes, rest: bytes) -> None:
        stream = await stage.connect("127.0.0.4")
        await stream.send_all(first)
        await _dribble(stream.send_all, rest)
        ended.append(name)
        await stream.aclose()

    async def dribble_muxer() -> None:
        secured, _ = await stage.secured(key_of(2), "127.0.0.5")
        await _dribble(secured.write, b"\x13/multistream/1.0.0\n" + b"\x0d/yamux/1.0.0\n"[:5] * 20)
        ended.append("muxer")
        await secured.close()

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(dribble, "multistream", b"", NOISE_HEADER)
                nursery.start_soon(dribble, "noise", NOISE_HEADER + b"\x00\x20", os.urandom(32))
                nursery.start_soon(dribble_muxer)
    assert Counter(ended) == {"multistream": 20, "noise": 20, "muxer": 20}


async def _dribble(send: Callable[[bytes], Awaitable[None]], data: bytes) -> None:
    """Send single bytes until the peer disconnects. The caller's timeout checks that it does."""
    for index in range(1000):
        try:
            await send(data[index % len(data) :][:1])
        except HUNG_UP:
            return
        await trio.sleep(0.7)


async def oversized(stage: Stage) -> None:
    """Announce excessive sizes in negotiation, Yamux frames, gossip RPCs, requests and links."""
    huge = b"\xff\xff\xff\xff\x07"
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            stream = await stage.connect("127.0.0.6")
            nursery.start_soon(_push_and_wait, stream, huge + bytes(1 << 20))
        muxer = await stage.muxed(key_of(3), nursery)
        for protocol, data in (
            (MESHSUB, b"\xff\xff\xff\xff\x07"),
            ("/echo/1", b"\xff\xff\xff\xff"),
            ("/formation/link/1", b"\xff\xff\xff\xff"),
        ):
            # An untrusted peer's link is rejected at once, possibly before the negotiation response is read.
            with suppress(*HUNG_UP):
                opened = await open_protocol(muxer, protocol)
                await push(opened.write, data + bytes(65536), seconds=1)
        # Also in the middle of negotiation.
        opened = await muxer.open_stream()
        await push(opened.write, huge + bytes(65536), seconds=1)
        muxer._send(HEADER.pack(0, TYPE_DATA, FLAG_SYN, 9001, 0xFFFF_FFFF))
        with trio.fail_after(CLOSE_S):
            await muxer.event_closed.wait()


async def streams_without_end(stage: Stage) -> None:
    """Open up to 100,000 streams on a few connections: held open, reset at once, or carrying unread data."""

    async def flood(number: int, frame_of: Callable[[int], bytes]) -> None:
        opened_count = 0
        while opened_count < 25_000:
            # Reconnect after each disconnect.
            muxer = await stage.muxed(key_of(number), nursery, "127.0.0.7")
            index = 1
            while opened_count < 25_000 and not muxer.event_closed.is_set():
                await muxer.wait_for_buffer_space(UNSENT_SIZE_HIGH_BYTES)
                for _ in range(100):
                    muxer._send(frame_of(index))
                    index += 2
                opened_count += 100
                await trio.lowlevel.checkpoint()
            await muxer.close()

    kinds: list[Callable[[int], bytes]] = [
        lambda n: HEADER.pack(0, TYPE_WINDOW, FLAG_SYN, n, 0),
        lambda n: HEADER.pack(0, TYPE_WINDOW, FLAG_SYN, n, 0) + HEADER.pack(0, TYPE_WINDOW, FLAG_RST, n, 0),
        lambda n: HEADER.pack(0, TYPE_DATA, FLAG_SYN, n, 3) + b"\x13/m",
        lambda n: HEADER.pack(0, TYPE_DATA, FLAG_SYN, n, 4000) + bytes(4000),
    ]
    with trio.move_on_after(40):
        async with trio.open_nursery() as nursery:
            for number, frame_of in enumerate(kinds):
                nursery.start_soon(flood, 10 + number, frame_of)
    assert (await stage.figures())["stream_refused_count"] > 0


async def streams_and_loris(stage: Stage) -> None:
    """Run both attacks at once: one uses CPU, the other handshake slots."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slow_loris, stage)
        nursery.start_soon(streams_without_end, stage)


async def window_violations(stage: Stage) -> None:
    """Exceed the flow-control window on unread streams. The victim closes the connection."""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for number in range(20, 24):
                muxer = await stage.muxed(key_of(number), nursery)
                opened = await open_protocol(muxer, "/lazy/1")
                opened._channel.send_window = 1 << 30
                await push(opened.write, bytes(1 << 20), seconds=10)
                await muxer.event_closed.wait()


async def full_windows(stage: Stage) -> None:
    """Fill the windows of unread streams with 400 MB in total. The victim disconnects the peers that use most memory."""
    muxers: list[Muxer] = []

    async def fill(number: int) -> None:
        muxer = await stage.muxed(key_of(number), nursery, "127.0.0.9")
        muxers.append(muxer)
        try:
            for opened in [await open_protocol(muxer, "/lazy/1") for _ in range(100)]:
                await opened.write(bytes(250_000))
        except HUNG_UP:
            return

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            async with trio.open_nursery() as filling:
                for number in range(80, 96):
                    filling.start_soon(fill, number)
            while not any(muxer.event_closed.is_set() for muxer in muxers):  # noqa: ASYNC110 - any of many events
                await trio.sleep(0.1)
            figures = await stage.figures()
            assert figures["rss_mib"] < stage.rss_start_mib + RSS_GROWTH_MAX_MIB
            await stage.figures(b"release\n")
            nursery.cancel_scope.cancel()


async def ping_flood(stage: Stage) -> None:
    """Flood pings and no-op frames. The victim closes the connection."""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for number, frame in ((30, HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, 7)), (31, HEADER.pack(0, TYPE_WINDOW, 0, 1, 1))):
                muxer = await stage.muxed(key_of(number), nursery)
                while not muxer.event_closed.is_set():
                    await muxer.wait_for_buffer_space(UNSENT_SIZE_HIGH_BYTES)
                    muxer._send(frame * 1000)
                    await trio.lowlevel.checkpoint()


async def replay(stage: Stage) -> None:
    """Replay honest peers' signed gossip, then send one ciphertext twice."""
    listener = make_libp2p_transport(key_of(40), ["/ip4/127.0.0.1/tcp/0"])
    recorded: list[Any] = []
    listener.subscribe(TOPIC, lambda author, data: Verdict.ACCEPT, lambda author, data: None)
    async with trio.open_nursery() as nursery:
        await nursery.start(listener.run)
        take = listener._gossip._take

        async def record(forwarder: Any, message: Any) -> Any:
            recorded.append(message)
            return await take(forwarder, message)

        listener._gossip._take = record
        await listener.dial(VICTIM.node_id, [stage.address])
        with trio.fail_after(PATIENCE_S):
            while len(recorded) < 10:  # noqa: ASYNC110 - a list has no event
                await trio.sleep(0.05)
        muxer = await stage.muxed(key_of(41), nursery)
        opened = await open_protocol(muxer, MESHSUB)
        await push(opened.write, rpc_of(*recorded), seconds=1)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        muxer = await stage.muxed(key_of(42), nursery)
        packet = muxer._encrypt(HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, 1))
        for _ in range(2):
            await muxer._tcp.stream.send_all(len(packet).to_bytes(2, "big") + packet)
        with trio.fail_after(CLOSE_S):
            await muxer.event_closed.wait()
    figures = await stage.figures()
    assert figures["duplicate_count"] > len(recorded)
    assert figures["delivered_twice_count"] == 0


async def _gossip_flood(stage: Stage, first: int, data_of: Callable[[KeyPair], bytes]) -> None:
    async def flood(number: int) -> None:
        muxer = await stage.muxed(key_of(number), nursery, "127.0.0.8")
        data = data_of(key_of(number))
        deadline = trio.current_time() + 3
        while trio.current_time() < deadline and not muxer.event_closed.is_set():
            # Reopen the stream after a reset.
            with trio.move_on_after(1):
                try:
                    opened = await open_protocol(muxer, MESHSUB)
                except HUNG_UP:
                    continue
                await push(opened.write, data, seconds=1)
        await muxer.close()

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for number in range(first, first + 3):
                nursery.start_soon(flood, number)


async def _assert_banned(stage: Stage, first: int, count: str, offence: Offence) -> None:
    """Assert that the three flooders are banned, and that only a bounded number of their messages was processed."""
    figures = await stage.figures()
    assert 3 * -BAN_SCORE / offence.weight <= figures[count] <= 3 * 1000
    flooders = {key_of(number).node_id for number in range(first, first + 3)}
    with trio.fail_after(PATIENCE_S):
        # The library takes a moment to drop a connection.
        while flooders & set((await stage.figures())["peers"]):  # noqa: ASYNC110 - asked of another process
            await trio.sleep(0.1)


async def topic_flood(stage: Stage) -> None:
    """Flood correctly signed messages that the validator rejects. Their authors are banned."""
    await _gossip_flood(
        stage, 50, lambda key: b"".join(rpc_of(*(message_of(key, b"bad %d" % i) for i in range(100))) for _ in range(10))
    )
    await _assert_banned(stage, 50, "rejected_count", Offence.REJECTED)


async def invalid_signatures(stage: Stage) -> None:
    """Each invalid signature costs a verification, so a peer that sends several is banned."""
    await _gossip_flood(stage, 60, lambda key: rpc_of(*(message_of(key, b"ok forged", is_valid=False) for _ in range(300))))
    await _assert_banned(stage, 60, "bad_signature_count", Offence.BAD_SIGNATURE)


async def gossip_control_flood(stage: Stage) -> None:
    """Flood control messages that make a router allocate or dial: IWANTs for one message, PRUNEs for invented topics."""

    def control(key: KeyPair) -> bytes:
        message = message_of(key, b"ok large" + bytes(300_000))
        wire_id = (message.from_id + message.seqno).hex().encode()
        parts = rpc_pb2.ControlMessage(
            iwant=[rpc_pb2.ControlIWant(messageIDs=[wire_id] * 5000)],
            prune=[rpc_pb2.ControlPrune(topicID=os.urandom(20).hex(), backoff=1 << 60) for _ in range(2000)],
            ihave=[rpc_pb2.ControlIHave(topicID=TOPIC, messageIDs=[os.urandom(46).hex().encode() for _ in range(2000)])],
        )
        subscriptions = [rpc_pb2.RPC.SubOpts(subscribe=True, topicid=os.urandom(20).hex()) for _ in range(2000)]
        asked = rpc_pb2.RPC(control=parts, subscriptions=subscriptions).SerializeToString()
        return rpc_of(message) + with_size(asked) * 2

    await _gossip_flood(stage, 70, control)


async def sybils(stage: Stage) -> None:
    """Connect more identities than there are slots. Honest peers keep theirs, and a peer from another address gets in."""
    opened: list[Muxer] = []
    limiter = trio.CapacityLimiter(16)
    async with trio.open_nursery() as nursery:

        async def join(number: int) -> None:
            async with limiter:
                try:
                    opened.append(await stage.muxed(key_of(number), nursery, f"127.0.1.{number % 3 + 1}"))
                except HUNG_UP:
                    return

        async with trio.open_nursery() as joining:
            for number in range(1000, 1000 + CONNECTION_COUNT_MAX + 60):
                joining.start_soon(join, number)
        figures = await stage.figures()
        # Outbound connections do not count against the limit: those to honest peers and those of running Kademlia lookups.
        own_count_max = len(HONEST) + WALK_CONCURRENCY_MAX
        assert CONNECTION_COUNT_MAX // 2 < figures["connection_count"] <= CONNECTION_COUNT_MAX + own_count_max
        assert figures["connection_refused_count"] > 0
        assert set(figures["peers"]) >= HONEST
        with trio.fail_after(PATIENCE_S):
            newcomer = await stage.muxed(key_of(2000), nursery, "127.0.2.1")
            await open_protocol(newcomer, "/echo/1")
        # One identity gets only a few slots, however often it connects.
        for _ in range(20):
            await stage.muxed(key_of(2001), nursery, "127.0.2.2")
        for muxer in opened:
            await muxer.close()
        # What remains: both directions with each honest peer, the newcomer, and the repeated identity.
        count_max = 2 * len(HONEST) + 1 + CONNECTIONS_PER_PEER_MAX
        with trio.fail_after(PATIENCE_S):
            while (await stage.figures())["connection_count"] > count_max:  # noqa: ASYNC110 - another process
                await trio.sleep(0.2)
        nursery.cancel_scope.cancel()


def kad_key(node_id: NodeId) -> int:
    return int.from_bytes(hashlib.sha256(parse_id(node_id).to_bytes()).digest(), "big")


async def eclipse(stage: Stage) -> None:
    """Join with identities generated close to the victim's. Its routing table and connections keep the honest peers."""
    own = kad_key(VICTIM.node_id)
    ground = sorted(
        (KeyPair(hashlib.sha256(b"ground %d" % n).digest()) for n in range(2000)), key=lambda k: kad_key(k.node_id) ^ own
    )
    assert kad_key(ground[0].node_id) ^ own < 1 << 248
    before = set((await stage.figures())["kad"])
    assert before >= HONEST
    # Run full services, because only peers that respond in Kademlia enter a routing table.
    hosts = [make_service(key, {VICTIM.node_id: (stage.address,)}, set())[0] for key in ground[:12]]

    async with trio.open_nursery() as nursery:
        for host in hosts:
            await nursery.start(host.run)
        with trio.fail_after(PATIENCE_S):
            # Wait until they are in the table, to show that they do not evict others.
            while not set((await stage.figures())["kad"]) & {host.node_id for host in hosts}:  # noqa: ASYNC110 - another process
                await trio.sleep(0.2)
        await trio.sleep(1)
        figures = await stage.figures()
        assert set(figures["kad"]) >= HONEST
        assert set(figures["peers"]) >= HONEST
        nursery.cancel_scope.cancel()


ATTACKS = [
    full_windows,
    garbage,
    http,
    half_open,
    oversized,
    streams_and_loris,
    window_violations,
    ping_flood,
    replay,
    topic_flood,
    invalid_signatures,
    gossip_control_flood,
    sybils,
    eclipse,
]


@asynccontextmanager
async def stage_set(folder: Path) -> AsyncIterator[Stage]:
    apply_patches()
    program, env = (sys.executable, str(PROGRAM)), os.environ | {"PYTHONPATH": str(PROGRAM.parents[2])}
    # With autogroups (sched(7)) the CPU is shared between sessions. In this process's session, the victim and the honest peers
    # would share one part with the attacker, while each node of another test has a whole one.
    run = partial(trio.run_process, stdout=subprocess.PIPE, env=env, check=False, start_new_session=True)
    with (folder / "victim.log").open("wb") as victim_log, (folder / "honest.log").open("wb") as honest_log:
        async with trio.open_nursery() as nursery:
            victim = await nursery.start(partial(run, [*program, "victim"], stdin=subprocess.PIPE, stderr=victim_log))
            first = await anext(_lines(victim))
            stage = Stage(victim, first["address"])
            honest = await nursery.start(partial(run, [*program, "honest", stage.address], stderr=honest_log))

            async def listen() -> None:
                async for line in _lines(honest):
                    stage.lines.append(line)

            nursery.start_soon(listen)
            yield stage
            nursery.cancel_scope.cancel()


async def test_honest_peers_are_served_during_attacks(tmp_path: Path) -> None:
    """One victim undergoes all attacks in turn, never restarts its host, and releases its resources afterwards."""
    async with stage_set(tmp_path) as stage:
        with trio.fail_after(30):
            while not any(line["count"].get("gossip") and line["count"].get("frame") for line in stage.lines):  # noqa: ASYNC110
                await trio.sleep(0.1)
        await trio.sleep(3)
        stage.lines.clear()
        start = await stage.figures()
        stage.rss_start_mib = start["rss_mib"]
        await stage.check_served(since=0)
        for attack in ATTACKS:
            since, begun = len(stage.lines), time.monotonic()
            await attack(stage)
            took_s = time.monotonic() - begun
            await stage.check_served(since=since)
            now = await stage.figures()
            worst_s = max(max(line["latency_s"].values(), default=0.0) for line in stage.lines[since:])
            print(
                f"{attack.__name__}: {took_s:.1f} s, honest latency at most {worst_s:.2f} s, "
                + ", ".join(f"{name} {now[name]}" for name in ("rss_mib", "fd_count", "task_count", "connection_count"))
            )
            assert now["is_first_host"], "the victim restarted its libp2p host"
            assert now["rss_mib"] < start["rss_mib"] + RSS_GROWTH_MAX_MIB
        # A leak is permanent, but closing connections and returning memory take a while.
        with trio.move_on_after(90):
            while True:
                end = await stage.figures()
                if not (leaks := {name: end[name] for name, left in LEFT_MAX.items() if end[name] > start[name] + left}):
                    break
                await trio.sleep(0.5)
        print(f"start {start}\nend {end}")
        assert not leaks
        assert stage.victim.returncode is None
    log = (tmp_path / "victim.log").read_text().splitlines()
    levels = Counter(json.loads(line).get("level") if line.startswith("{") else "text" for line in log)
    print(f"log lines {dict(levels)}")
    assert len(log) < LOG_LINES_MAX, "\n".join(log[:50])
    assert not levels["error"], "\n".join(line for line in log if '"error"' in line)

"""The bulk socket: requests, responses, limits and access control."""

from __future__ import annotations

import os
import stat
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import memory_stream_one_way_pair, wait_all_tasks_blocked

from formation.core.codec import decode, encode
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError, UsageError
from formation.core.spec import ValueRecord
from formation.node.features.state.bulk import (
    CONNECTION_COUNT_MAX,
    FRAME_SIZE_MAX_BYTES,
    HELD_SIZE_MAX_BYTES,
    IN_FLIGHT_COUNT_MAX,
    SOCKET_NAME,
    BulkServer,
    Read,
    _Connection,
    view_reads,
)
from formation.p2p.wire.frames import FrameDecoder, encode_frame
from formation.state.machine.claims import Lease
from formation.state.service import Level, Token, WriteRequest

LANE = "ab" * 42
ACCOUNT = b"a" * 32
OP = ["node.advertised", "12D3", b"body"]


@dataclass
class FakeState:
    """Records writes, and completes them at once or when the test chooses."""

    answers_at_once: bool = False
    taken: list[tuple[Sequence[WriteRequest], Level]] = field(default_factory=list)
    waiting: list[Callable[[Token | FormationError], None]] = field(default_factory=list)

    def submit_nowait(
        self, ops: Sequence[WriteRequest], level: Level, done: Callable[[Token | FormationError], None], *, is_current: bool
    ) -> None:
        self.taken.append((ops, level))
        if self.answers_at_once:
            done(token(len(self.taken)))
        else:
            self.waiting.append(done)

    async def catch_up(self, *, is_write: bool = False, is_final: bool = False) -> bool:
        return True


class Program:
    """A client of the bulk socket."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._decoder = FrameDecoder(size_max_bytes=1 << 30)
        self._answers: list[Any] = []

    async def send(self, *requests: object) -> None:
        await self.stream.send_all(b"".join(encode_frame(encode(request)) for request in requests))

    async def receive(self, count: int = 1) -> list[Any]:
        """Return `count` responses, or fewer if the server closed the connection."""
        while len(self._answers) < count and (chunk := await self.stream.receive_some()):
            self._answers += [decode(frame, list) for frame in self._decoder.feed(chunk)]
        taken, self._answers = self._answers[:count], self._answers[count:]
        return taken

    async def is_closed(self) -> bool:
        return await self.receive() == []


class Harness:
    """A running bulk server with its fake state."""

    def __init__(self, state: FakeState, server: BulkServer, path: Path) -> None:
        self.state = state
        self.server = server
        self.path = path

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Program]:
        async with await trio.open_unix_socket(str(self.path)) as stream:
            yield Program(stream)


@asynccontextmanager
async def run_server(
    directory: Path,
    *,
    answers_at_once: bool = False,
    reads: Mapping[str, Read] | None = None,
    allowed_uids: frozenset[int] | None = None,
) -> AsyncIterator[Harness]:
    state = FakeState(answers_at_once)
    path = directory / SOCKET_NAME
    server = BulkServer(state=state, reads=reads or {}, path=path, allowed_uids=allowed_uids)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        with trio.fail_after(20):
            yield Harness(state, server, path)
        nursery.cancel_scope.cancel()


def token(seq: int) -> Token:
    return Token(lane=LANE, seq=seq)


def write(request_id: int, *ops: object, level: int = 1) -> list[object]:
    return [request_id, "write", level, list(ops or [OP])]


async def test_a_write_returns_its_lane_and_sequence_number(tmp_path: Path) -> None:
    """Every kind of op reaches the state unchanged and in order."""
    async with run_server(tmp_path) as harness, harness.connect() as program:
        await program.send(write(7, OP, ["value.put", "k", b"v", ACCOUNT], b"intent", level=2))
        await wait_all_tasks_blocked()
        [(ops, level)] = harness.state.taken
        assert list(ops) == [
            WriteRequest(verb="node.advertised", object_id="12D3", body=b"body", account=None, intent=None),
            WriteRequest(verb="value.put", object_id="k", body=b"v", account=ACCOUNT, intent=None),
            WriteRequest(verb="", object_id="", body=b"", account=None, intent=b"intent"),
        ]
        assert level is Level.FINAL
        harness.state.waiting[0](token(3))
        assert await program.receive() == [[7, "ok", [LANE, 3]]]


@pytest.mark.parametrize(("number", "level"), list(enumerate([Level.OBSERVED, Level.CERTIFIED, Level.FINAL])))
async def test_levels_are_numbers_on_the_wire(tmp_path: Path, number: int, level: Level) -> None:
    async with run_server(tmp_path, answers_at_once=True) as harness, harness.connect() as program:
        await program.send(write(1, level=number))
        await program.receive()
        assert harness.state.taken[0][1] is level


async def test_a_failed_write_returns_its_error_and_keeps_the_connection(tmp_path: Path) -> None:
    async with run_server(tmp_path) as harness, harness.connect() as program:
        await program.send(write(1), write(2))
        await wait_all_tasks_blocked()
        harness.state.waiting[0](ConflictError("held by another", hint="choose another key"))
        harness.state.waiting[1](token(1))
        assert await program.receive(2) == [[1, "conflict", "held by another", "choose another key"], [2, "ok", [LANE, 1]]]


async def test_a_slow_write_does_not_delay_other_responses(tmp_path: Path) -> None:
    async with run_server(tmp_path) as harness, harness.connect() as program:
        await program.send(write(1, level=2), write(2))
        await wait_all_tasks_blocked()
        harness.state.waiting[1](token(2))
        assert await program.receive() == [[2, "ok", [LANE, 2]]]
        harness.state.waiting[0](token(1))
        assert await program.receive() == [[1, "ok", [LANE, 1]]]


async def test_simultaneous_responses_are_sent_in_one_write() -> None:
    """One certificate completes many writes at once."""
    pieces = 0
    asks, requests = memory_stream_one_way_pair()
    answers, hears = memory_stream_one_way_pair()
    pump = answers.send_all_hook
    assert pump is not None

    async def count_piece() -> None:
        nonlocal pieces
        pieces += 1
        await pump()

    answers.send_all_hook = count_piece
    state = FakeState()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_Connection(trio.StapledStream(answers, requests), state, {}).serve)
        await asks.send_all(b"".join(encode_frame(encode(write(number))) for number in range(1, 51)))
        await wait_all_tasks_blocked()
        for seq, done in enumerate(state.waiting, start=1):
            done(token(seq))
        await wait_all_tasks_blocked()
        assert len(FrameDecoder(size_max_bytes=1000).feed(await hears.receive_some())) == 50
        assert pieces == 1
        await asks.aclose()


async def test_frames_may_come_in_pieces(tmp_path: Path) -> None:
    """A stream has no message boundaries."""
    async with run_server(tmp_path, answers_at_once=True) as harness, harness.connect() as program:
        for byte in encode_frame(encode(write(1))) + encode_frame(encode(write(2))):
            await program.stream.send_all(bytes([byte]))
        assert [answer[0] for answer in await program.receive(2)] == [1, 2]


async def test_requests_over_the_limit_wait_for_a_response(tmp_path: Path) -> None:
    async with run_server(tmp_path) as harness, harness.connect() as program, trio.open_nursery() as nursery:
        nursery.start_soon(program.send, *(write(number) for number in range(IN_FLIGHT_COUNT_MAX + 10)))
        await wait_all_tasks_blocked()
        assert len(harness.state.taken) == IN_FLIGHT_COUNT_MAX
        for done in harness.state.waiting[:4]:
            done(token(1))
        await wait_all_tasks_blocked()
        assert len(harness.state.taken) == IN_FLIGHT_COUNT_MAX + 4
        for done in harness.state.waiting[4:]:
            done(token(1))
        await wait_all_tasks_blocked()
        assert len(harness.state.taken) == IN_FLIGHT_COUNT_MAX + 10


async def test_large_requests_are_limited_by_their_bytes(tmp_path: Path) -> None:
    """A thousand large requests at once would be hundreds of megabytes."""
    size = 64 * 1024
    async with run_server(tmp_path) as harness, harness.connect() as program, trio.open_nursery() as nursery:
        nursery.start_soon(program.send, *(write(number, ["value.put", "k", bytes(size)]) for number in range(100)))
        await wait_all_tasks_blocked()
        assert len(harness.state.taken) == HELD_SIZE_MAX_BYTES // size
        nursery.cancel_scope.cancel()


async def test_unread_responses_are_limited(tmp_path: Path) -> None:
    """For a client that never reads, the node buffers no more than the limit plus the kernel's socket buffer."""
    count = 0

    def read(_level: Level, _key: str) -> bytes:
        nonlocal count
        count += 1
        return bytes(32 * 1024)

    async with (
        run_server(tmp_path, reads={"value": read}) as harness,
        harness.connect() as program,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(program.send, *([number, "read", "value", 1, "k"] for number in range(IN_FLIGHT_COUNT_MAX)))
        await wait_all_tasks_blocked()
        # Bytes that the kernel has buffered (less than 1 MiB) no longer count towards the limit.
        assert HELD_SIZE_MAX_BYTES <= count * 32 * 1024 < 3 * HELD_SIZE_MAX_BYTES
        assert len(await program.receive(IN_FLIGHT_COUNT_MAX)) == IN_FLIGHT_COUNT_MAX


BAD = {
    "not CBOR": (b"\xff", 0),
    "an empty frame": (b"", 0),
    "no list": (encode("write"), 0),
    "an empty list": (encode([]), 0),
    "a negative id": (encode([-1, "write", 1, [OP]]), 0),
    "a longer form of an integer": (bytes.fromhex("84" + "1807") + encode(write(7))[2:], 0),
    "a bignum as id": (bytes.fromhex("83c2490100000000000000006161" + "00"), 0),
    "something behind it": (encode(write(7)) + b"\0", 0),
    "a level that there is not": (encode(write(7, level=3)), 7),
    "true for a level": (encode([7, "write", True, [OP]]), 7),
    "no ops": (encode([7, "write", 1, []]), 7),
    "too many ops": (encode(write(7, *[[*OP]] * 1025)), 7),
    "an op too short": (encode(write(7, ["verb", "id"])), 7),
    "an op too long": (encode(write(7, ["verb", "id", b"", ACCOUNT, b""])), 7),
    "text for a body": (encode(write(7, ["verb", "id", "body"])), 7),
    "no account's key": (encode(write(7, ["verb", "id", b"", b"a" * 31])), 7),
    "a number for an op": (encode(write(7, 5)), 7),
    "a field too many": (encode([*write(7), 0]), 7),
    "a read without key": (encode([7, "read", "value", 1]), 7),
    "a number for a name": (encode([7, 5]), 7),
}


@pytest.mark.parametrize("name", BAD)
async def test_an_invalid_request_closes_the_connection(tmp_path: Path, name: str) -> None:
    """The client gets one error, and nothing is written."""
    payload, request_id = BAD[name]
    async with run_server(tmp_path, reads={"value": lambda level, key: None}) as harness, harness.connect() as program:
        await program.stream.send_all(encode_frame(payload))
        [[answered, code, message, hint]] = await program.receive()
        assert (answered, code) == (request_id, "usage")
        assert message
        assert "bulk.cddl" in hint
        assert harness.state.taken == []
        # The connection closes at once, without waiting for the error's send timeout.
        await wait_all_tasks_blocked()
        assert harness.server.connection_count == 0
        assert await program.is_closed()


async def test_a_frame_too_long_ends_the_connection(tmp_path: Path) -> None:
    """The length prefix is enough; the server does not wait for the body."""
    async with run_server(tmp_path) as harness, harness.connect() as program:
        await program.stream.send_all((FRAME_SIZE_MAX_BYTES + 1).to_bytes(4, "big"))
        [[request_id, code, _, _]] = await program.receive()
        assert (request_id, code) == (0, "usage")
        assert await program.is_closed()


async def test_writes_before_an_invalid_frame_are_kept(tmp_path: Path) -> None:
    async with run_server(tmp_path, answers_at_once=True) as harness, harness.connect() as program:
        await program.stream.send_all(encode_frame(encode(write(1))) + encode_frame(b"\xff"))
        assert [answer[:2] for answer in await program.receive(2)] == [[1, "ok"], [0, "usage"]]
        assert len(harness.state.taken) == 1


async def test_an_unknown_request_is_rejected_and_keeps_the_connection(tmp_path: Path) -> None:
    """A newer client may talk to an older node."""
    async with run_server(tmp_path, answers_at_once=True) as harness, harness.connect() as program:
        await program.send([1, "follow", "value", 3, 4, 5], write(2))
        [refused, written] = await program.receive(2)
        assert refused[:2] == [1, "usage"]
        assert "follow" in refused[2]
        assert written[:2] == [2, "ok"]


async def test_a_read_gets_its_level_and_key_and_returns_a_value_or_error(tmp_path: Path) -> None:

    def claim(level: Level, key: str) -> list[object] | None:
        if key == "missing":
            raise NotFoundError("no such space", hint="see the list")
        return [level.value, key] if key else None

    async with run_server(tmp_path, reads={"claim": claim}) as harness, harness.connect() as program:
        await program.send(
            [1, "read", "claim", 2, "seat/1"],
            [2, "read", "claim", 0, ""],
            [3, "read", "claim", 1, "missing"],
            [4, "read", "weather", 1, "k"],
        )
        assert await program.receive(4) == [
            [1, "ok", ["final", "seat/1"]],
            [2, "ok", None],
            [3, "not_found", "no such space", "see the list"],
            [4, "usage", "unknown read type 'weather'", "one of: claim"],
        ]


class FakeView:
    """One value and one lease."""

    def value(self, account_id: str, key: str, level: Level, /) -> ValueRecord | None:
        if (account_id, key) != ("did:key:z6Mk", "a/b"):
            return None
        return ValueRecord(account=account_id, key=key, value=level.value.encode(), count=0, seen=())

    def lease(self, space: str, key: str, /) -> Lease | None:
        return Lease("12D3", (7, 2), 1, 99, 98, "") if (space, key) == ("seat", "a/b") else None


async def test_values_and_claims_can_be_read(tmp_path: Path) -> None:
    """The key is the operation's object id. A missing object is null."""
    async with run_server(tmp_path, reads=view_reads(FakeView)) as harness, harness.connect() as program:
        await program.send(
            [1, "read", "value", 1, "did:key:z6Mk/a/b"],
            [2, "read", "value", 1, "did:key:z6Mk/a"],
            [3, "read", "claim", 2, "seat/a/b"],
            [4, "read", "claim", 2, "seat"],
        )
        assert await program.receive(4) == [
            [1, "ok", b"certified"],
            [2, "ok", None],
            [3, "ok", ["12D3", [7, 2], 99]],
            [4, "ok", None],
        ]


async def test_the_end_of_the_stream_ends_the_connection(tmp_path: Path) -> None:
    """Pending writes continue, and their responses are dropped."""
    async with run_server(tmp_path) as harness:
        async with harness.connect() as program:
            await program.send(write(1))
            await wait_all_tasks_blocked()
            assert harness.server.connection_count == 1
        await wait_all_tasks_blocked()
        await wait_all_tasks_blocked()
        assert harness.server.connection_count == 0
        harness.state.waiting[0](token(1))


async def test_a_client_that_dies_does_not_affect_others(tmp_path: Path) -> None:
    async with run_server(tmp_path, reads={"value": lambda level, key: bytes(32 * 1024)}) as harness:
        async with harness.connect() as program:
            await program.send(*([number, "read", "value", 1, "k"] for number in range(IN_FLIGHT_COUNT_MAX)))
            await wait_all_tasks_blocked()
        async with harness.connect() as other:
            await other.send([1, "read", "value", 1, "k"])
            assert len(await other.receive()) == 1
        await wait_all_tasks_blocked()
        await wait_all_tasks_blocked()
        assert harness.server.connection_count == 0


async def test_connections_are_limited(tmp_path: Path) -> None:
    """An excess connection gets an error, and a freed slot is reused."""
    async with run_server(tmp_path, answers_at_once=True) as harness:
        connections = [harness.connect() for _ in range(CONNECTION_COUNT_MAX)]
        for connection in connections:
            await connection.__aenter__()
        await wait_all_tasks_blocked()
        assert harness.server.connection_count == CONNECTION_COUNT_MAX
        async with harness.connect() as program:
            assert [answer[:2] for answer in await program.receive()] == [[0, "unavailable"]]
            assert await program.is_closed()
        await connections[0].__aexit__(None, None, None)
        await wait_all_tasks_blocked()
        async with harness.connect() as program:
            await program.send(write(1))
            assert [answer[:2] for answer in await program.receive()] == [[1, "ok"]]
        for connection in connections[1:]:
            await connection.__aexit__(None, None, None)


async def test_other_users_are_denied(tmp_path: Path) -> None:
    """The check uses peer credentials, so it holds even if the socket's mode allows access."""
    async with run_server(tmp_path, allowed_uids=frozenset({os.geteuid() + 1})) as harness, harness.connect() as program:
        [[request_id, code, _, _]] = await program.receive()
        assert (request_id, code) == (0, "denied")
        assert await program.is_closed()


async def test_the_socket_is_private_and_removed_on_exit(tmp_path: Path) -> None:
    """The process's umask is restored."""
    mask = os.umask(0o022)
    try:
        async with run_server(tmp_path) as harness:
            assert stat.S_IMODE(harness.path.stat().st_mode) == 0o600
        assert list(tmp_path.iterdir()) == []
        assert os.umask(0o022) == 0o022
    finally:
        os.umask(mask)


async def test_a_stale_socket_is_replaced(tmp_path: Path) -> None:
    """A node that was killed leaves its socket behind."""
    async with run_server(tmp_path) as harness:
        os.link(harness.path, tmp_path / "left")
    (tmp_path / "left").rename(tmp_path / SOCKET_NAME)
    async with run_server(tmp_path, answers_at_once=True) as harness, harness.connect() as program:
        await program.send(write(1))
        assert len(await program.receive()) == 1


async def test_a_regular_file_at_the_socket_path_is_kept(tmp_path: Path) -> None:
    (tmp_path / SOCKET_NAME).write_text("mine")
    with pytest.RaisesGroup(HostError):
        async with run_server(tmp_path):
            pass
    assert (tmp_path / SOCKET_NAME).read_text() == "mine"


async def test_an_overlong_socket_path_is_rejected(tmp_path: Path) -> None:
    """sun_path has 108 bytes."""
    server = BulkServer(state=FakeState(), reads={}, path=tmp_path / ("x" * 110))
    with pytest.raises(UsageError, match="longer"):
        await server.run()

"""Logs and consoles of remote VMs. A voter holds the VM, and the client talks to a follower."""

from __future__ import annotations

import base64
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import structlog.testing
import trio
import trio.testing

from formation.core.codec import encode
from formation.core.errors import FormationError
from formation.core.intent import LIFETIME_MS
from formation.core.spec import Placement, VmRecord
from formation.node.features.guest.attach import (
    EXEC_VERB,
    PROTOCOL,
    REQUEST_SIZE_MAX_BYTES,
    RESPONSE_TIMEOUT_S,
    SESSION_PER_PEER_MAX,
    STALL_TIMEOUT_S,
    AttachRequest,
)
from formation.node.proxy.log_reader import LogReader
from formation.node.proxy.permit import PERMIT_SIZE_MAX_BYTES
from formation.p2p.transport import ByteStream
from formation.testing.host import FakeVm
from tests.unit.node.asgi import Answer
from tests.unit.node.nodes import OTHER, Nodes, eventually, now_ms, running

pytestmark = pytest.mark.slow

Clock = trio.abc.Clock
HOLDER, FOLLOWER = 0, 1


@asynccontextmanager
async def two_nodes(directory: Path) -> AsyncIterator[tuple[Nodes, str, FakeVm]]:
    """Run a VM on the holder, and wait until the follower sees it."""
    async with running(directory, observers=1) as nodes:
        vm_id, guest = await nodes.boot()
        await nodes.phase(vm_id, "running", FOLLOWER)
        await guest.console.feed(b"one\ntwo\n")
        yield nodes, vm_id, guest


async def logs(nodes: Nodes, permit: str, query: str = "") -> Answer:
    return await nodes.client(FOLLOWER).get("/v1/vms/web/logs", query, formation_permit=permit)


async def test_any_node_serves_a_log_with_the_owners_permit(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        answer = await logs(nodes, nodes.permit(vm_id), "tail=1")
        assert (answer.status, answer.body, answer.is_whole) == (200, b"two\n", True)


async def test_a_remote_log_supports_since_and_timestamps(tmp_path: Path, autojump_clock: Clock) -> None:
    """A line that arrives in several parts gets one timestamp."""
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        await trio.sleep(120)
        await guest.console.feed(b"thr")
        permit = nodes.permit(vm_id)
        assert (await logs(nodes, permit, "since=1m")).body == b"thr"
        assert (await logs(nodes, permit, "since=9999-12-31T23:59:59-12:00")).body == b""
        assert (await logs(nodes, permit, "since=monday")).error() == (400, "usage")
        query, headers = "follow=1&since=1m&timestamps=1", {"formation_permit": permit}
        async with nodes.client(FOLLOWER).open("GET", "/v1/vms/web/logs", query, headers=headers) as call:
            await eventually(lambda: bool(guest.console._followers))
            await guest.console.feed(b"ee\nfour\n")
            await call.until(b"four\n")
        assert re.fullmatch(rb"20\S{21}Z three\n20\S{21}Z four\n", call.answer.body)


async def test_a_remote_log_is_followed_until_the_vm_ends(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        headers = {"formation_permit": nodes.permit(vm_id)}
        async with nodes.client(FOLLOWER).open("GET", "/v1/vms/web/logs", "follow=1", headers=headers) as call:
            await call.until(b"two\n")
            await eventually(lambda: bool(guest.console._followers))
            await guest.console.feed(b"three\n")
            await call.until(b"three\n")
            guest.crash("the guest powered itself off")
            assert await call.piece() == b""
        assert call.answer.is_whole
        assert guest.typed == b""


async def test_a_follower_gets_a_line_that_arrives_while_the_tail_is_read(
    tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest), trio.open_nursery() as nursery:
        read_stored = LogReader._read_stored

        async def read_slowly(reader: LogReader, line_count: int) -> None:
            await read_stored(reader, line_count)
            nursery.start_soon(guest.console.feed, b"three\n")
            await trio.sleep(1)

        monkeypatch.setattr(LogReader, "_read_stored", read_slowly)
        headers = {"formation_permit": nodes.permit(vm_id)}
        async with nodes.client(FOLLOWER).open("GET", "/v1/vms/web/logs", "follow=1", headers=headers) as call:
            await eventually(lambda: bool(guest.console._followers))
            await guest.console.feed(b"four\n")
            await call.until(b"four\n")
        assert call.answer.body == b"one\ntwo\nthree\nfour\n"


async def test_a_remote_console_carries_output_and_input(tmp_path: Path, autojump_clock: Clock) -> None:
    """A disconnect frees the session on the holder."""
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        client, headers = nodes.client(FOLLOWER), {"formation_permit": nodes.permit(vm_id, verb=EXEC_VERB)}
        async with client.open("GET", "/v1/vms/web/console", headers=headers) as call:
            await call.until(b"two\r\n")
            assert (await client.post("/v1/vms/web/console/input", b"ls\n")).status == 204
            await eventually(lambda: guest.typed == b"ls\n")
            await guest.console.feed(b"bin\n")
            await call.until(b"bin\n")
        await eventually(lambda: len(nodes[HOLDER].attach._slots) == 0)
        assert guest.console._followers == []
        assert (await client.post("/v1/vms/web/console/input", b"x")).error() == (409, "conflict")


async def test_a_remote_console_stays_open_when_a_second_client_leaves(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        client, headers = nodes.client(FOLLOWER), {"formation_permit": nodes.permit(vm_id, verb=EXEC_VERB)}
        async with client.open("GET", "/v1/vms/web/console", headers=headers) as first:
            await first.until(b"two\r\n")
            async with client.open("GET", "/v1/vms/web/console", headers=headers) as second:
                await second.until(b"two\r\n")
            assert (await client.post("/v1/vms/web/console/input", b"still here")).status == 204
            await eventually(lambda: guest.typed == b"still here")


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda nodes, vm_id: "", (403, "denied")),
        (lambda nodes, vm_id: nodes.permit(vm_id, key=OTHER), (403, "denied")),
        (lambda nodes, vm_id: nodes.permit(vm_id, verb="vm.deleted"), (403, "denied")),
        (lambda nodes, vm_id: nodes.permit("vm-aaaaaaaaaaaaaaaa"), (403, "denied")),
        (lambda nodes, vm_id: nodes.permit(vm_id, network_id=b"x" * 32), (403, "denied")),
        (lambda nodes, vm_id: nodes.permit(vm_id, created_ms=now_ms() - LIFETIME_MS), (403, "denied")),
        (lambda nodes, vm_id: nodes.permit(vm_id, body=b"x" * PERMIT_SIZE_MAX_BYTES), (400, "usage")),
        (lambda nodes, vm_id: base64.urlsafe_b64encode(b"no permit").decode(), (400, "usage")),
        (lambda nodes, vm_id: "not base64!", (400, "usage")),
        (lambda nodes, vm_id: "\xe9", (400, "usage")),
    ],
)
async def test_a_remote_vm_needs_a_valid_permit(
    make: Callable[[Nodes, str], str], expected: tuple[int, str], tmp_path: Path, autojump_clock: Clock
) -> None:
    """A permit is rejected if it has expired or is for another account, verb, VM or cluster."""
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        assert (await logs(nodes, make(nodes, vm_id))).error() == expected


@asynccontextmanager
async def asked(nodes: Nodes) -> AsyncIterator[ByteStream]:
    """Open a raw stream to the holder, without the checks of the requesting node."""
    stream = await nodes[FOLLOWER].p2p.open_stream(nodes[HOLDER].key.node_id, PROTOCOL)
    try:
        yield stream
    finally:
        await stream.aclose()


async def answer_to(stream: ByteStream, payload: bytes) -> bytes:
    await stream.send_all(len(payload).to_bytes(4, "big") + payload)
    return await stream.receive_some(10_000)


def request(permit: str, kind: str = "logs") -> bytes:
    return encode([kind, 10, False, base64.urlsafe_b64decode(permit)])


async def test_the_holder_validates_requests_itself(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        for payload, code in (
            (b"\xff", b"decode"),
            (encode(["disk", 1, True, b""]), b"decode"),
            (encode(["logs", 1, True, b"x"]), b"usage"),
            (encode(["logs", 1, True, b"x" * (PERMIT_SIZE_MAX_BYTES + 1)]), b"usage"),
            (request(nodes.permit(vm_id, key=OTHER)), b"denied"),
            (request(nodes.permit("vm-aaaaaaaaaaaaaaaa")), b"not_found"),
            # A permit to read the log does not allow input.
            (request(nodes.permit(vm_id), "console"), b"denied"),
            (request(nodes.permit(vm_id), "exec"), b"denied"),
        ):
            async with asked(nodes) as stream:
                assert code in await answer_to(stream, payload)
        async with asked(nodes) as stream:
            await stream.send_all((REQUEST_SIZE_MAX_BYTES + 1).to_bytes(4, "big"))
            assert b"decode" in await stream.receive_some(10_000)
        await eventually(lambda: len(nodes[HOLDER].attach._slots) == 0)


async def test_a_node_does_not_serve_a_vm_that_it_does_not_hold(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, observers=1, hosts=frozenset()) as nodes:
        vm_id = await nodes.create(await nodes.build())
        async with asked(nodes) as stream:
            assert b"conflict" in await answer_to(stream, request(nodes.permit(vm_id)))


async def test_the_console_of_a_stopped_remote_vm_is_a_conflict(tmp_path: Path, autojump_clock: Clock) -> None:
    """The holder's error keeps its code."""
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        guest.crash("the guest powered itself off")
        await nodes.phase(vm_id, "stopped")
        answer = await nodes.client(FOLLOWER).get("/v1/vms/web/console", formation_permit=nodes.permit(vm_id, verb=EXEC_VERB))
        assert answer.error() == (409, "conflict")


async def test_sessions_are_limited_per_peer(tmp_path: Path, autojump_clock: Clock) -> None:
    """One peer must not use up all slots. A slot is freed when its session ends."""
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        holder = nodes[HOLDER].key.node_id
        streams = [await nodes[FOLLOWER].p2p.open_stream(holder, PROTOCOL) for _ in range(SESSION_PER_PEER_MAX)]
        await eventually(lambda: len(nodes[HOLDER].attach._slots) == SESSION_PER_PEER_MAX)
        answer = await logs(nodes, nodes.permit(vm_id))
        assert answer.error() == (503, "unavailable")
        assert "too many" in answer.json()["detail"]
        await streams[0].aclose()
        await eventually(lambda: len(nodes[HOLDER].attach._slots) < SESSION_PER_PEER_MAX)
        assert (await logs(nodes, nodes.permit(vm_id))).status == 200


async def test_a_session_without_a_request_times_out(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, _, __), asked(nodes) as stream:
        began = trio.current_time()
        assert await stream.receive_some(1) == b""
        assert trio.current_time() - began == pytest.approx(RESPONSE_TIMEOUT_S, abs=1)
        assert len(nodes[HOLDER].attach._slots) == 0


async def test_losing_the_holder_aborts_the_response(tmp_path: Path, autojump_clock: Clock) -> None:
    """The body is left unterminated, so that a client cannot mistake it for the complete log."""
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        headers = {"formation_permit": nodes.permit(vm_id)}
        with structlog.testing.capture_logs() as lines:
            async with nodes.client(FOLLOWER).open("GET", "/v1/vms/web/logs", "follow=1", headers=headers) as call:
                await call.until(b"two\n")
                await nodes.stop(HOLDER)
                assert await call.piece() == b""
        assert not call.answer.is_whole
        assert call.answer.raised is None
        assert "stream.failed" in [line["event"] for line in lines]
        answer = await logs(nodes, nodes.permit(vm_id))
        assert answer.error() == (503, "unavailable")


async def test_a_disconnect_during_a_send_is_not_an_error(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        with structlog.testing.capture_logs() as lines:
            async with asked(nodes) as stream:
                assert await answer_to(stream, request(nodes.permit(vm_id, verb=EXEC_VERB), "console"))
                # More than the stream buffers, so that the holder is still sending when the peer disconnects.
                for _ in range(40):
                    await guest.console.feed(b"x" * 16_000)
                await trio.testing.wait_all_tasks_blocked()
            await eventually(lambda: len(nodes[HOLDER].attach._slots) == 0)
            await trio.sleep(1)
        assert [line for line in lines if line["log_level"] in ("warning", "error")] == []
        assert guest.console._followers == []


async def test_a_half_close_ends_the_session(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest), asked(nodes) as stream:
        assert await answer_to(stream, request(nodes.permit(vm_id, verb=EXEC_VERB), "console"))
        await stream.send_eof()
        while await stream.receive_some(1000):
            pass
        assert guest.console._followers == []


async def test_input_to_a_vm_that_has_ended_closes_the_session(tmp_path: Path, autojump_clock: Clock) -> None:
    """No error message is mixed into the guest's output."""
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        async with asked(nodes) as stream:
            assert await answer_to(stream, request(nodes.permit(vm_id, verb=EXEC_VERB), "console"))
            read = b""
            guest.console.close = lambda: None  # type: ignore[method-assign] # hide the VM's end
            guest.crash("killed")
            await stream.send_all(b"x")
            while chunk := await stream.receive_some(1000):
                read += chunk
        assert b"conflict" not in read


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (None, (503, "unavailable")),
        (b"", (503, "unavailable")),
        (b"\x00\x00\x00\x01\xff", (503, "unavailable")),
        (b"\xff\xff\xff\xff", (503, "unavailable")),
        (b"\x00\x00\x00\x10short", (503, "unavailable")),
        (encode(["gone", "red \x1b[31m\x07", "hint\r\n"]), (500, "failed")),
    ],
)
async def test_an_invalid_response_from_the_holder_is_an_error(
    answer: bytes | None, expected: tuple[int, str], tmp_path: Path, autojump_clock: Clock
) -> None:
    """Control characters in the holder's error text are removed."""
    async with two_nodes(tmp_path) as (nodes, vm_id, _):

        async def serve(_: object, stream: ByteStream) -> None:
            if answer is None:
                await trio.sleep_forever()
            elif answer[:1] == b"\x83":
                await stream.send_all(len(answer).to_bytes(4, "big") + answer)
            elif answer:
                await stream.send_all(answer)

        nodes[HOLDER].p2p.serve_stream(PROTOCOL, serve)
        got = await logs(nodes, nodes.permit(vm_id))
        assert got.error() == expected
        error = got.json()
        assert (error["detail"] + error["hint"]).isprintable()


async def test_an_undeliverable_rejection_is_dropped_silently(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, _, __):
        with structlog.testing.capture_logs() as lines:
            async with asked(nodes) as stream:
                await stream.send_all(b"\xff\xff\xff\xff")
            await trio.sleep(1)
            await eventually(lambda: len(nodes[HOLDER].attach._slots) == 0)
        assert [line for line in lines if line["log_level"] in ("warning", "error")] == []


async def test_an_unreachable_holder_is_unavailable(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        vm = nodes[FOLLOWER].state.view.vm(vm_id)
        assert vm is not None
        nodes.network.partition([nodes[FOLLOWER].key.node_id])
        wanted = AttachRequest("logs", 1, False, base64.urlsafe_b64decode(nodes.permit(vm_id)))
        with pytest.raises(FormationError) as caught:
            async with nodes[FOLLOWER].attach.open(vm, wanted):
                raise AssertionError
        assert caught.value.code == "unavailable"
        assert isinstance(vm, VmRecord)
        assert isinstance(vm.placement, Placement)


async def test_a_peer_that_stops_reading_is_disconnected(tmp_path: Path, autojump_clock: Clock) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest), asked(nodes) as stream:
        payload = request(nodes.permit(vm_id, verb=EXEC_VERB), "console")
        await stream.send_all(len(payload).to_bytes(4, "big") + payload)
        await eventually(lambda: bool(guest.console._followers))
        began = trio.current_time()
        # Slightly more than the stream's window.
        for _ in range(20):
            with trio.move_on_after(1):
                await guest.console.feed(b"x" * 16_384)
        await trio.sleep(STALL_TIMEOUT_S / 2)
        assert len(nodes[HOLDER].attach._slots) == 1
        await eventually(lambda: not len(nodes[HOLDER].attach._slots), STALL_TIMEOUT_S)
        assert trio.current_time() - began < 2 * STALL_TIMEOUT_S

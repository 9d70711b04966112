"""Running programs in local and remote VMs, from the API to the guest agent."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from formation.core.codec import decode
from formation.core.model.guest_exec import (
    PAYLOAD_SIZE_MAX_BYTES,
    SESSION_WINDOW_BYTES,
    Frame,
    FrameDecoder,
    Kind,
    Program,
    size_payload,
    start_payload,
)
from formation.node.features.guest.attach import EXEC_VERB, PERMIT_VERB
from formation.testing.guest_agent import FakeProgram
from formation.testing.host import FakeVm
from tests.unit.node.asgi import Call
from tests.unit.node.nodes import OTHER, Nodes, eventually, running

Clock = trio.abc.Clock
HOLDER, FOLLOWER = 0, 1

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]


@pytest.fixture(params=[HOLDER, FOLLOWER], ids=["here", "elsewhere"])
def asked(request: pytest.FixtureRequest) -> int:
    """The index of the node that the client talks to."""
    return int(request.param)


@asynccontextmanager
async def two_nodes(directory: Path) -> AsyncIterator[tuple[Nodes, str, FakeVm]]:
    """Run a VM on the holder, and wait until the follower sees it."""
    async with running(directory, observers=1) as nodes:
        vm_id, guest = await nodes.boot()
        await nodes.phase(vm_id, "running", FOLLOWER)
        yield nodes, vm_id, guest


class Session:
    """The client side of an exec session."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self._decoder = FrameDecoder()
        self._frames: list[Frame] = []

    def send(self, kind: Kind, data: bytes = b"") -> None:
        self.call.push(Frame(kind, data).encode())

    async def next(self) -> Frame:
        while not self._frames:
            piece = await self.call.piece()
            assert piece, "the session ended without an EXIT or FAULT frame"
            self._frames = self._decoder.feed(piece)
        return self._frames.pop(0)

    async def output(self) -> tuple[bytes, int]:
        """Return the program's remaining output and its exit status."""
        written = b""
        while (frame := await self.next()).kind is not Kind.EXIT:
            assert frame.kind in (Kind.DATA, Kind.ERROR_DATA, Kind.CREDIT), frame
            written += frame.data if frame.kind is not Kind.CREDIT else b""
        return written, frame.data[0]


@asynccontextmanager
async def session(nodes: Nodes, vm_id: str, asked: int, *arguments: str) -> AsyncIterator[Session]:
    headers = {"formation_permit": nodes.permit(vm_id, verb=EXEC_VERB)}
    async with nodes.client(asked).open("POST", "/v1/vms/web/exec", chunks=[], cut=True, headers=headers) as call:
        session = Session(call)
        session.send(Kind.START, start_payload(Program(arguments=arguments, terminal=(24, 80))))
        yield session


async def test_output_and_exit_status_are_returned(tmp_path: Path, asked: int) -> None:
    """A missing program exits with 127."""
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        async with session(nodes, vm_id, asked, "echo", "a b", "$HOME") as echo:
            assert await echo.output() == (b"a b $HOME\n", 0)
        async with session(nodes, vm_id, asked, "nonsense") as none:
            assert await none.output() == (b"", 127)


async def test_input_terminal_size_and_signals_reach_the_program(tmp_path: Path, asked: int) -> None:
    """The input is three times the flow-control window."""
    async with two_nodes(tmp_path) as (nodes, vm_id, guest), session(nodes, vm_id, asked, "cat") as cat:
        cat.send(Kind.SIZE, size_payload(30, 100))
        cat.send(Kind.SIGNAL, b"\x02")
        await eventually(lambda: bool(guest.guest.running) and guest.guest.running[0].signals == [2])
        assert guest.guest.running[0].sizes == [size_payload(30, 100)]
        sent, credit, written = 0, SESSION_WINDOW_BYTES, b""
        while sent < 3 * SESSION_WINDOW_BYTES:
            while credit >= PAYLOAD_SIZE_MAX_BYTES:
                cat.send(Kind.DATA, bytes(PAYLOAD_SIZE_MAX_BYTES))
                sent, credit = sent + PAYLOAD_SIZE_MAX_BYTES, credit - PAYLOAD_SIZE_MAX_BYTES
            frame = await cat.next()
            if frame.kind is Kind.CREDIT:
                credit += int.from_bytes(frame.data, "big")
            else:
                written += frame.data
        cat.send(Kind.END)
        rest, status = await cat.output()
        assert (len(written + rest), status) == (sent, 0)


async def test_a_disconnect_ends_the_program(tmp_path: Path, asked: int) -> None:
    """The slot is freed even if the program never reads its input."""

    async def deaf(_: FakeProgram) -> int:
        await trio.sleep(1000)
        return 0

    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        guest.guest.programs["deaf"] = deaf
        for _ in range(20):
            async with session(nodes, vm_id, asked, "deaf") as program:
                for _ in range(SESSION_WINDOW_BYTES // PAYLOAD_SIZE_MAX_BYTES):
                    program.send(Kind.DATA, bytes(PAYLOAD_SIZE_MAX_BYTES))
                await eventually(lambda: bool(guest.guest.running))
            await eventually(lambda: not guest.guest.running)


async def test_a_vm_crash_ends_the_session_with_a_fault(tmp_path: Path, asked: int) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest), session(nodes, vm_id, asked, "sleep", "1000") as sleep:
        await eventually(lambda: bool(guest.guest.running))
        guest.crash("the hypervisor was killed by signal 9 (SIGKILL)")
        frame = await sleep.next()
        assert frame.kind is Kind.FAULT
        code, message, _ = decode(frame.data, tuple[str, str, str])
        assert code == "unavailable"
        assert "the VM stopped" in message


@pytest.mark.parametrize(
    "frame", [Frame(Kind.DATA, b"x"), Frame(Kind.START, b"x"), Frame(Kind.START, bytes(20))], ids=["no start", "cut", "empty"]
)
async def test_an_invalid_first_frame_gets_a_fault(frame: Frame, tmp_path: Path, asked: int) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        headers = {"formation_permit": nodes.permit(vm_id, verb=EXEC_VERB)}
        async with nodes.client(asked).open(
            "POST", "/v1/vms/web/exec", chunks=[frame.encode()], cut=True, headers=headers
        ) as call:
            assert (await Session(call).next()).kind is Kind.FAULT


async def test_input_beyond_the_window_ends_the_session(tmp_path: Path, asked: int) -> None:
    """A client that does not wait for CREDIT cannot fill the node's memory."""
    async with two_nodes(tmp_path) as (nodes, vm_id, _), session(nodes, vm_id, asked, "sleep", "1000") as sleep:
        for _ in range(2 * SESSION_WINDOW_BYTES // PAYLOAD_SIZE_MAX_BYTES):
            sleep.send(Kind.DATA, bytes(PAYLOAD_SIZE_MAX_BYTES))
        while (frame := await sleep.next()).kind is Kind.CREDIT:
            pass
        assert frame.kind is Kind.FAULT


async def test_a_remote_exec_needs_the_owners_exec_permit(tmp_path: Path) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, _):
        client = nodes.client(FOLLOWER)
        for permit in ("", nodes.permit(vm_id, verb=PERMIT_VERB), nodes.permit(vm_id, verb=EXEC_VERB, key=OTHER)):
            assert (await client.post("/v1/vms/web/exec", formation_permit=permit)).error() == (403, "denied")


async def test_exec_in_a_paused_vm_is_a_conflict(tmp_path: Path, asked: int) -> None:
    async with two_nodes(tmp_path) as (nodes, vm_id, guest):
        guest.is_paused = True
        answer = await nodes.client(asked).post("/v1/vms/web/exec", formation_permit=nodes.permit(vm_id, verb=EXEC_VERB))
        assert answer.error() == (409, "conflict")

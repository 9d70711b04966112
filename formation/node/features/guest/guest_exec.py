"""Connects a client's exec session to the guest agent, directly or through another node.

A session is a stream of exec frames for one command. The client sends START, then input, terminal sizes and signals. The VM's
node sends output, then EXIT, or FAULT if the exit status is unknown. Closing either side kills the command.

Rule: the client's stream is always read, even if the command does not read its input. The client may send at most
`SESSION_WINDOW_BYTES` ahead.
"""

from __future__ import annotations

from dataclasses import replace

import structlog
import trio

from formation.core.codec import encode
from formation.core.errors import DecodeError, DeniedError, FormationError, UsageError
from formation.core.model.guest_exec import (
    PAYLOAD_SIZE_MAX_BYTES,
    SESSION_WINDOW_BYTES,
    Frame,
    FrameDecoder,
    Kind,
    Program,
    confined,
    parse_start,
)
from formation.node.features.guest.probes import is_probe
from formation.node.http.problem import only_formation_error
from formation.node.http.route import CLIENT_VERSION_HINT
from formation.p2p.transport import ByteStream
from formation.vmm.guest.agent import GuestAgent, GuestProgram

log = structlog.get_logger(__name__)

CHUNK_SIZE_BYTES = 64 * 1024
# The client sends START with the request or right after it.
START_DEADLINE_S = 10.0
# Limit for the message and the hint in a FAULT frame.
TEXT_LENGTH_MAX = 400


async def serve_session(
    agent: GuestAgent, client: ByteStream, fixed: Program | None = None, *, is_confined: bool = False, only_probes: bool = False
) -> None:
    """Run the client's command, or `fixed`, and relay frames until either side closes. Errors are sent as FAULT frames.

    Args:
      is_confined: the client's command runs inside the container, even if it is one of the guest's own tools.
      only_probes: the client is a workflow's runner whose scope has no other commands.
    """
    session = _Session(client)
    try:
        program = fixed or await _read_start(session, is_confined=is_confined)
        if only_probes and program is not None and not is_probe(program):
            raise DeniedError("this workflow may not run commands in a guest", hint="sign the permit with the account's key")
        await _run(agent, session, program)
    except (FormationError, BaseExceptionGroup) as exc:
        error = exc if isinstance(exc, FormationError) else only_formation_error(exc)
        if error is None:
            raise
        log.info("program.failed", reason=error.message)
        if isinstance(error, DecodeError):
            error = UsageError(f"invalid exec session: {error.message}", hint=CLIENT_VERSION_HINT)
        await session.send(fault(error))


async def relay(client: ByteStream, holder: ByteStream) -> None:
    """Copy a session's bytes between the client and the VM's node until either side closes."""

    async def copy(source: ByteStream, target: ByteStream) -> None:
        while data := await source.receive_some(CHUNK_SIZE_BYTES):
            await target.send_all(data)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy, client, holder)
        nursery.start_soon(copy, holder, client)


def fault(error: FormationError) -> Frame:
    """Encode an error as a FAULT frame."""
    return Frame(Kind.FAULT, encode([error.code, error.message[:TEXT_LENGTH_MAX], error.hint[:TEXT_LENGTH_MAX]]))


class _Session:
    """Receives and sends frames on the client's stream."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._decoder = FrameDecoder()
        self._frames: list[Frame] = []
        self._send_lock = trio.Lock()

    async def next(self) -> Frame | None:
        """Return the next frame, or None when the client has closed the stream."""
        while not self._frames:
            data = await self._stream.receive_some(CHUNK_SIZE_BYTES)
            if not data:
                return None
            self._frames = self._decoder.feed(data)[::-1]
        return self._frames.pop()

    async def send(self, frame: Frame) -> None:
        async with self._send_lock:
            await self._stream.send_all(frame.encode())


class _Input:
    """Buffers input that the command has not read yet."""

    def __init__(self, session: _Session, running: GuestProgram) -> None:
        self._session = session
        self._running = running
        self._waiting = bytearray()
        self._is_whole = False
        self._changed = trio.Event()

    async def take(self, scope: trio.CancelScope) -> None:
        """Read from the client until it disconnects, then cancel the session."""
        while frame := await self._session.next():
            if frame.kind is Kind.DATA and not self._is_whole:
                self._waiting += frame.data
                if len(self._waiting) > SESSION_WINDOW_BYTES:
                    raise DecodeError("the input exceeds the flow-control window")
            elif frame.kind is Kind.END:
                self._is_whole = True
            elif frame.kind in (Kind.SIZE, Kind.SIGNAL):
                await self._running.send(frame)
            self._changed.set()
        scope.cancel()

    async def pass_on(self) -> None:
        """Pass buffered input to the command, and return credit to the client."""
        taken_bytes = 0
        while True:
            if self._waiting:
                piece = bytes(self._waiting[:PAYLOAD_SIZE_MAX_BYTES])
                del self._waiting[:PAYLOAD_SIZE_MAX_BYTES]
                await self._running.send(Frame(Kind.DATA, piece))
                taken_bytes += len(piece)
                if taken_bytes >= SESSION_WINDOW_BYTES // 4 or not self._waiting:
                    await self._session.send(Frame(Kind.CREDIT, taken_bytes.to_bytes(4, "big")))
                    taken_bytes = 0
            elif self._is_whole:
                await self._running.send(Frame(Kind.END))
                return
            else:
                self._changed = trio.Event()
                await self._changed.wait()


async def _run(agent: GuestAgent, session: _Session, program: Program | None) -> None:
    if program is None:
        return
    async with agent.start(program) as running, trio.open_nursery() as nursery:
        pending_input = _Input(session, running)
        nursery.start_soon(pending_input.take, nursery.cancel_scope)
        nursery.start_soon(pending_input.pass_on)
        while True:
            frame = await running.receive()
            await session.send(frame)
            if frame.kind is Kind.EXIT:
                break
        nursery.cancel_scope.cancel()


async def _read_start(session: _Session, *, is_confined: bool) -> Program | None:
    """Read the START frame. Return None if the client disconnects or sends nothing in time."""
    first = None
    with trio.move_on_after(START_DEADLINE_S):
        first = await session.next()
    if first is None:
        return None
    if first.kind is not Kind.START:
        raise DecodeError("the first frame must be START")
    program = parse_start(first.data)
    return replace(program, arguments=confined(program.arguments)) if is_confined else program

"""In-memory guest agent for the fake hypervisor. Its programs are Python functions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from formation.core.model.guest_exec import PAYLOAD_SIZE_MAX_BYTES, Frame, FrameDecoder, Kind, Program, parse_start
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.vmm.guest.agent import READ_SIZE_BYTES, Port
from formation.vmm.guest.agent_wire import NONCE_SIZE_BYTES, OUTPUT_WINDOW_BYTES
from formation.vmm.guest.freeze import FREEZE_PROGRAM, FROZEN

_NOT_FOUND = 127


@dataclass(slots=True)
class FakeProgram:
    """A running program's view of its input, output and signals."""

    program: Program
    _guest: FakeGuestAgent
    _place: int
    signals: list[int] = field(default_factory=list)
    sizes: list[bytes] = field(default_factory=list)
    window_bytes: int = OUTPUT_WINDOW_BYTES
    """Remaining output window."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    input: trio.MemorySendChannel[bytes] = field(init=False)
    _input: trio.MemoryReceiveChannel[bytes] = field(init=False)
    changed: trio.Event = field(default_factory=trio.Event)

    def __post_init__(self) -> None:
        """Create the input queue. The host respects its window, so the queue stays short."""
        self.input, self._input = trio.open_memory_channel[bytes](1024)

    async def read(self) -> bytes:
        """Read from stdin; b"" at end of input."""
        try:
            data = await self._input.receive()
        except trio.EndOfChannel:
            return b""
        await self._guest.send_frame(Frame(Kind.CREDIT, len(data).to_bytes(4, "big"), self._place))
        return data

    async def write(self, data: bytes, kind: Kind = Kind.DATA) -> None:
        """Write to stdout, or to stderr with ERROR_DATA. Blocks while the output window is full."""
        while data:
            while not self.window_bytes:
                self.changed = trio.Event()
                await self.changed.wait()
            piece = data[: min(self.window_bytes, PAYLOAD_SIZE_MAX_BYTES)]
            self.window_bytes -= len(piece)
            data = data[len(piece) :]
            await self._guest.send_frame(Frame(kind, piece, self._place))


Run = Callable[[FakeProgram], Awaitable[int]]
"""A fake program; returns its exit status."""


async def _echo(run: FakeProgram) -> int:
    await run.write(" ".join(run.program.arguments[1:]).encode() + b"\n")
    return 0


async def _cat(run: FakeProgram) -> int:
    while data := await run.read():
        await run.write(data)
    return 0


async def _sleep(run: FakeProgram) -> int:
    await trio.sleep(float(run.program.arguments[1]))
    return 0


async def _manage_volumes(_run: FakeProgram) -> int:
    """Fake `agent volumes`; fake disks need no file system."""
    return 0


async def _busybox(run: FakeProgram) -> int:
    """Fake the runtime's busybox, which has only `sync` and the node's own scripts."""
    if run.program.arguments == FREEZE_PROGRAM:
        await run.write(FROZEN)
        await run.read()
    return 0 if run.program.arguments[1] in ("sh", "sync") else _NOT_FOUND


class FakeGuestAgent:
    """A guest agent that runs the functions in `programs` by name."""

    def __init__(self) -> None:
        self.programs: dict[str, Run] = {"echo": _echo, "cat": _cat, "sleep": _sleep, AGENT_PROGRAM: _manage_volumes}
        self.programs[BUSYBOX_PROGRAM] = _busybox
        self.running: dict[int, FakeProgram] = {}
        self.on_shutdown: Callable[[], None] = lambda: None
        self.greeted = trio.Event()
        self._port: Port | None = None
        self._sending = trio.Lock()
        self._thawed: trio.Event | None = None

    def set_frozen(self, is_frozen: bool) -> None:
        """Stop or resume handling and sending frames, as when the hypervisor pauses the guest."""
        if is_frozen:
            self._thawed = self._thawed or trio.Event()
        elif self._thawed is not None:
            self._thawed.set()
            self._thawed = None

    async def wait_thawed(self) -> None:
        """Wait while the guest is frozen."""
        while self._thawed is not None:
            await self._thawed.wait()

    async def serve(self, port: Port) -> None:
        """Serve the agent protocol until the port closes."""
        self._port = port
        decoder, pending_bytes = FrameDecoder(), 0
        async with trio.open_nursery() as nursery:
            while data := await port.receive_some(READ_SIZE_BYTES):
                await self.wait_thawed()
                # Skip the zeros before a HELLO. In tests the host never abandons half a frame.
                chunk = bytes(data) if pending_bytes else bytes(data).lstrip(b"\0")
                pending_bytes += len(chunk)
                for frame in decoder.feed(chunk):
                    pending_bytes -= len(frame.encode())
                    await self._take(frame, nursery)
            nursery.cancel_scope.cancel()

    async def send_frame(self, frame: Frame) -> None:
        """Send any frame to the host."""
        assert self._port is not None, "serve() first"
        async with self._sending:
            await self.wait_thawed()
            await self._port.send_all(frame.encode())

    async def _take(self, frame: Frame, nursery: trio.Nursery) -> None:
        run = self.running.get(frame.place)
        match frame.kind:
            case Kind.HELLO:
                for old in self.running.values():
                    old.scope.cancel()
                await self.send_frame(Frame(Kind.HELLO, frame.data[:NONCE_SIZE_BYTES]))
                self.greeted.set()
            case Kind.SHUTDOWN:
                self.on_shutdown()
            case Kind.START:
                run = self.running[frame.place] = FakeProgram(parse_start(frame.data), self, frame.place)
                nursery.start_soon(self._run, run, frame.place)
            case Kind.DATA if run:
                run.input.send_nowait(frame.data)
            case Kind.END if run:
                run.input.close()
            case Kind.SIZE if run:
                run.sizes.append(frame.data)
            case Kind.SIGNAL if run:
                run.signals.append(frame.data[0])
            case Kind.CREDIT if run:
                run.window_bytes += int.from_bytes(frame.data, "big")
                run.changed.set()
            case Kind.CLOSE if run:
                run.scope.cancel()

    async def _run(self, run: FakeProgram, place: int) -> None:
        status = _NOT_FOUND
        with run.scope:
            if program := self.programs.get(run.program.arguments[0]):
                status = await program(run)
        if self.running.get(place) is run:
            del self.running[place]
            await self.send_frame(Frame(Kind.EXIT, bytes([status]), place))

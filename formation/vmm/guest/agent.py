"""Host side of the guest agent: receives status messages and logs, and runs programs in the guest.

`GuestAgent.serve` owns a byte stream that the hypervisor driver opens. A single task writes, so a cancelled caller never leaves
half a frame; the programs' flow control windows bound its queue. Another task reads, and buffers each program's output for
`GuestProgram.receive`.

The guest is untrusted: it can make the host buffer at most one window per running program, and unsolicited data is read slowly.
Abandoning a program kills it in the guest. `Readiness` interprets the `ready` and `failed` messages.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from typing import Protocol

import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import ConflictError, DecodeError, FormationError, UnavailableError
from formation.core.model.guest_exec import PAYLOAD_SIZE_MAX_BYTES, Frame, Kind, Program, start_payload
from formation.vmm.guest.agent_wire import (
    CONTAINER_SLOTS,
    GUEST_INDEX,
    INPUT_WINDOW_BYTES,
    NONCE_SIZE_BYTES,
    OUTPUT_WINDOW_BYTES,
    PROGRAM_COUNT_MAX,
    SEED_SIZE_BYTES,
    SHUTDOWN,
    AgentDecoder,
    credit,
    greeting,
    refresh,
)
from formation.vmm.guest.exit_reason import ServiceExit, parse_service_exit, printable
from formation.vmm.guest.streams import Changes

log = structlog.get_logger(__name__)

READ_SIZE_BYTES = 64 * 1024
# Pause after unsolicited data, so that a flooding guest costs the node little.
UNSOLICITED_PAUSE_S = 0.02
# The first reads of a connection have no pause, which would delay the handshake and the readiness of a boot.
UNPAUSED_READ_COUNT = 16
# Delay before a new handshake after a protocol violation.
GREET_PAUSE_S = 1.0
# The agent responds in milliseconds, or a second on a busy emulating host. The handshake is repeated after half of this.
RESPONSE_DEADLINE_S = 10.0
# A guest sends unacknowledged log bytes to the next node again, and QEMU may drop what it has not read when the socket closes.
# So a node that stops keeps the port open for this long after its last acknowledgement.
LINGER_S = 1.0
# Signal, resize and input frames of all programs that may be queued for the port.
WAITING_COUNT_MAX = 32
# Queue limit; far above what the programs' flow control windows allow.
QUEUED_COUNT_MAX = 1024
# Output that `run` keeps: enough for a health check's message.
KEPT_OUTPUT_SIZE_MAX_BYTES = 64 * 1024
_PORT_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError, UnavailableError)
_OUTPUTS = (Kind.ERROR_DATA, Kind.DATA)


class Port(Protocol):
    """A byte stream to the guest, such as a `trio.SocketStream`."""

    async def receive_some(self, max_bytes: int) -> bytes | bytearray:
        """Return the next bytes; b"" at the end of the stream."""

    async def send_all(self, data: bytes) -> None:
        """Send all of the bytes."""


class GuestProgram:
    """A program running in a guest; created by `GuestAgent.start`."""

    def __init__(self, agent: GuestAgent, place: int) -> None:
        self.place = place
        self.has_ended = False
        """The guest has reported the exit status, or has disconnected."""
        self._agent = agent
        self._output = {kind: bytearray() for kind in _OUTPUTS}
        self._taken_bytes = 0
        self._window_bytes = INPUT_WINDOW_BYTES
        self._end: Frame | FormationError | None = None
        self._changed = trio.Event()

    async def send(self, frame: Frame) -> None:
        """Send a DATA, END, SIZE or SIGNAL frame. Blocks while the input window is full; input after the exit is dropped."""
        if frame.kind is not Kind.DATA:
            await self._agent.send_frame(Frame(frame.kind, frame.data, self.place))
            return
        data = memoryview(frame.data)
        while data and not self.has_ended:
            if not self._window_bytes:
                await self._changed.wait()
                continue
            piece = data[: min(self._window_bytes, PAYLOAD_SIZE_MAX_BYTES)]
            self._window_bytes -= len(piece)
            data = data[len(piece) :]
            await self._agent.send_frame(Frame(Kind.DATA, bytes(piece), self.place))

    async def receive(self) -> Frame:
        """Return the next DATA or ERROR_DATA frame; after the exit, always the EXIT frame.

        Raises:
          UnavailableError: the guest disconnected or broke the protocol, so the exit status is unknown.
        """
        while True:
            for kind, buffer in self._output.items():
                if buffer:
                    data = bytes(buffer[:PAYLOAD_SIZE_MAX_BYTES])
                    del buffer[:PAYLOAD_SIZE_MAX_BYTES]
                    self._note_taken(len(data))
                    return Frame(kind, data)
            if isinstance(self._end, Frame):
                return self._end
            if self._end is not None:
                raise self._end
            await self._changed.wait()

    def take(self, frame: Frame) -> None:
        """Handle a frame from the guest. Raises `DecodeError` if the output exceeds the window."""
        if frame.kind in self._output:
            self._output[frame.kind] += frame.data
            if sum(map(len, self._output.values())) > OUTPUT_WINDOW_BYTES:
                raise DecodeError("a program's output exceeds its flow control window")
        elif frame.kind is Kind.CREDIT:
            self._window_bytes = min(INPUT_WINDOW_BYTES, self._window_bytes + int.from_bytes(frame.data, "big"))
        elif frame.kind is Kind.EXIT and len(frame.data) == 1:
            self.end(Frame(Kind.EXIT, frame.data))
            return
        self._wake()

    def end(self, end: Frame | FormationError) -> None:
        """Mark the program as finished, with its EXIT frame or an error."""
        self._end = self._end or end
        self.has_ended = True
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _note_taken(self, size_bytes: int) -> None:
        self._taken_bytes += size_bytes
        if self._taken_bytes >= OUTPUT_WINDOW_BYTES // 4 and not self.has_ended:
            self._agent.send_nowait(credit(self.place, self._taken_bytes))
            self._taken_bytes = 0


@dataclass(eq=False, repr=False)
class GuestAgent:
    """The connection to one VM's guest agent."""

    vm_id: str
    on_message: Callable[[bytes], Awaitable[None]]
    """Receives the guest's raw status messages, such as `ready` and `failed REASON`."""
    _: KW_ONLY
    on_log: Callable[[bytes, Changes], Awaitable[None]] | None = None
    """Stores a piece of the service's log; if None, the guest writes the log to its console."""
    clock: Clock | None = None
    """Sets the guest's time; if None, the guest's clock is not changed."""

    def __post_init__(self) -> None:
        self.problem: str | None = None
        """The service problem that the guest reports; empty if healthy, None before the first report."""
        self.problem_changed = trio.Event()
        """Set, and replaced, when `problem` changes."""
        self.service_exit: ServiceExit | None = None
        """How the service ended, if the guest does not restart it. All of its output has been stored by then."""
        self.service_ended = trio.Event()
        self.is_resuming = False
        """Whether the guest was saved while connected. It then takes the time before the handshake, and so confirms it."""
        self.is_clock_suspect = False
        """Set by `refresh_nowait`, and cleared by the `Timekeeper`."""
        self.containers_resumed = trio.Event()
        """Replaced when a capture pauses the guest's containers, and set while none does."""
        self.containers_resumed.set()
        self._is_silent = False
        """Whether nothing has arrived since a program was abandoned."""
        self._unacknowledged_bytes = 0
        """Log bytes that are stored but not yet acknowledged to the guest."""
        self._acknowledged_s = -math.inf
        self._programs: dict[int, GuestProgram] = {}
        self._abandoned: set[int] = set()
        """Slots of abandoned programs whose exit the guest has not confirmed yet."""
        self._outbox: trio.MemorySendChannel[tuple[bytes, bool]] | None = None
        """Frames to send, each with whether it holds the `_waiting` semaphore."""
        self._waiting = trio.Semaphore(WAITING_COUNT_MAX)
        self._greeted = trio.Event()
        self._decoder = AgentDecoder(bytes(NONCE_SIZE_BYTES))
        self._is_old = False

    async def serve(self, port: Port) -> None:
        """Exchange frames with the guest until the port closes. Running programs then fail."""
        # The producers bound this queue: an input window per program, `_waiting`, and one frame per abandoned program.
        self._outbox, outbox = trio.open_memory_channel[tuple[bytes, bool]](math.inf)
        if self.is_resuming:
            self._send_refresh()
        self._greet()
        writing = trio.CancelScope(shield=True)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, port, outbox, writing)
                try:
                    with suppress(*_PORT_ERRORS):
                        await self._read(port)
                    log.debug("vm.agent_ended", vm_id=self.vm_id)
                    writing.cancel()
                finally:
                    writing.deadline = self._acknowledged_s + LINGER_S
        except* _PORT_ERRORS:
            log.debug("vm.agent_ended", vm_id=self.vm_id)
        finally:
            self._outbox = None
            for _, is_counted in _left_in(outbox):
                if is_counted:
                    self._waiting.release()
            self._forget("the VM stopped or its agent disconnected")

    @property
    def is_responsive(self) -> bool:
        """Whether the guest has completed the handshake, and has sent anything since the last program timed out."""
        return self._greeted.is_set() and not self._is_silent

    def shut_down_nowait(self) -> bool:
        """Ask the guest to shut down. Returns False if the agent is not connected."""
        self.send_nowait(SHUTDOWN)
        return self._outbox is not None

    def refresh_nowait(self) -> None:
        """Send the time and fresh randomness to a guest that may have been paused or copied."""
        self.is_clock_suspect = True
        if self._greeted.is_set() and not self._is_queue_full():
            self._send_refresh()

    def _is_queue_full(self) -> bool:
        return self._outbox is None or self._outbox.statistics().current_buffer_used >= QUEUED_COUNT_MAX

    def _send_refresh(self) -> None:
        if self.clock is not None:
            self.send_nowait(refresh(self.clock.now_ns() // NS_PER_MS, secrets.token_bytes(SEED_SIZE_BYTES)))

    @asynccontextmanager
    async def start(self, program: Program, *, is_for_containers: bool = False) -> AsyncIterator[GuestProgram]:
        """Start a program in the guest. Leaving the block kills it if it is still running.

        Args:
          is_for_containers: use one of an app VM's further slots, which the commands of users cannot exhaust.

        Raises:
          UsageError: the program is invalid.
          ConflictError: the guest has no agent.
          UnavailableError: the guest does not respond, or runs too many programs.
        """
        payload = start_payload(program)
        await self._wait_greeted()
        if self._outbox is None:
            # Nothing would ever end the program.
            raise UnavailableError("the VM stopped or its agent disconnected", hint="check its state with: formation vm show")
        slots = CONTAINER_SLOTS if is_for_containers else range(PROGRAM_COUNT_MAX)
        place = next((n for n in slots if n not in self._programs and n not in self._abandoned), None)
        if place is None:
            raise UnavailableError(
                f"this VM is already running the maximum of {len(slots)} commands", hint="end one of those commands"
            )
        running = self._programs[place] = GuestProgram(self, place)
        try:
            self.send_nowait(Frame(Kind.START, payload, place).encode())
            yield running
        finally:
            if self._programs.get(place) is running:
                del self._programs[place]
                if not running.has_ended:
                    self._abandoned.add(place)
                    self._is_silent = True
                    self.send_nowait(Frame(Kind.CLOSE, b"", place).encode())

    async def run(self, arguments: Sequence[str], *, timeout_s: float, user: str = "") -> tuple[int, bytes]:
        """Run a short program, such as a health check, and wait for it to exit.

        Args:
          arguments: the program and its arguments; no shell is used.
          user: a name or uid in the guest; root if empty.

        Returns:
          The exit status (126 or 127 if it could not start, 128 + n for signal n), and the last 64 KiB of stdout and stderr.
          These are two pipes, so their parts may be in any order relative to each other.

        Raises:
          trio.TooSlowError: the program exceeded `timeout_s` and was killed.
          ConflictError, UnavailableError: as `start`, or the VM stopped.
        """
        written = bytearray()
        with trio.fail_after(timeout_s):
            async with self.start(Program(arguments=tuple(arguments), user=user)) as program:
                await program.send(Frame(Kind.END))
                while (frame := await program.receive()).kind is not Kind.EXIT:
                    written += frame.data
                    del written[:-KEPT_OUTPUT_SIZE_MAX_BYTES]
        return frame.data[0], bytes(written)

    async def send_frame(self, frame: Frame) -> None:
        """Queue a frame, waiting while the queue is full."""
        await self._waiting.acquire()
        if self._outbox is None:
            self._waiting.release()
        else:
            self._outbox.send_nowait((frame.encode(), True))

    def send_nowait(self, data: bytes) -> None:
        """Queue an infrequent frame without waiting. It is dropped if the agent is not connected."""
        if self._outbox is not None:
            self._outbox.send_nowait((data, False))

    async def wait_handshake(self) -> None:
        """Wait until the guest has responded to the handshake. The caller sets the timeout."""
        await self._greeted.wait()

    async def _wait_greeted(self) -> None:
        if await self._is_greeted():
            return
        if self._is_old:
            raise ConflictError(
                "the guest has no agent because its image is too old",
                hint="rebuild the image and create another VM from it; console, logs, start and stop work without an agent",
            )
        if self._outbox is not None:
            # The agent may have restarted during the handshake.
            self._greet()
            if await self._is_greeted():
                return
        raise UnavailableError(
            "the guest agent is not responding", hint="the guest may still be booting; check with: formation vm console"
        )

    async def _is_greeted(self) -> bool:
        with trio.move_on_after(RESPONSE_DEADLINE_S / 2):
            await self._greeted.wait()
        return self._greeted.is_set()

    def _greet(self) -> None:
        nonce = secrets.token_bytes(NONCE_SIZE_BYTES)
        self._decoder = AgentDecoder(nonce)
        self._unacknowledged_bytes = 0
        if self._greeted.is_set():
            self._greeted = trio.Event()
        self._forget("the guest restarted")
        self.send_nowait(greeting(nonce, wants_log=self.on_log is not None))

    def _forget(self, why: str) -> None:
        programs = list(self._programs.values())
        self._programs.clear()
        self._abandoned.clear()
        for program in programs:
            program.end(
                UnavailableError(f"the command was interrupted: {why}", hint="check the VM's state with: formation vm show")
            )

    async def _write(self, port: Port, outbox: trio.MemoryReceiveChannel[tuple[bytes, bool]], scope: trio.CancelScope) -> None:
        with scope:
            async for data, is_counted in outbox:
                try:
                    await port.send_all(data)
                finally:
                    if is_counted:
                        self._waiting.release()

    async def _read(self, port: Port) -> None:
        read_count = 0
        while data := await port.receive_some(READ_SIZE_BYTES):
            read_count += 1
            self._is_silent = False
            try:
                is_asked = await self._take(bytes(data))
            except DecodeError as exc:
                log.warning("vm.agent_not_understood", vm_id=self.vm_id, error=exc.message)
                self._forget("the guest agent sent an invalid message")
                await trio.sleep(GREET_PAUSE_S)
                self._greet()
                continue
            if not is_asked and read_count > UNPAUSED_READ_COUNT:
                await trio.sleep(UNSOLICITED_PAUSE_S)

    async def _take(self, data: bytes) -> bool:
        """Process bytes from the guest, and return whether they were solicited."""
        is_asked = bool(self._programs)
        output, changes = bytearray(), list[int]()
        for frame in self._decoder.feed(data):
            program = self._programs.get(frame.place)
            if frame.kind in _OUTPUTS and frame.place == GUEST_INDEX:
                if frame.data and len(changes) % 2 != (frame.kind is Kind.ERROR_DATA):
                    changes.append(len(output))
                output += frame.data
            elif frame.kind is Kind.WORD:
                self._is_old = not self._decoder.is_greeted
                # Store the log first, because the failure handler reads it.
                await self._store_log(output, changes)
                await self._handle_message(frame.data)
            elif frame.kind is Kind.AWAKE:
                await self._store_log(output, changes)
                self._greet()
                return False
            elif program is not None:
                program.take(frame)
            elif frame.kind is Kind.EXIT:
                self._abandoned.discard(frame.place)
            else:
                is_asked = False
        await self._store_log(output, changes)
        if self._decoder.is_greeted and not self._greeted.is_set():
            self._is_old = False
            self._greeted.set()
            self.refresh_nowait()
        return is_asked

    async def _store_log(self, output: bytearray, changes: list[int]) -> None:
        """Store and acknowledge the bytes, and empty both buffers."""
        if output and self.on_log is not None:
            with trio.CancelScope(shield=True):
                await self.on_log(bytes(output), tuple(changes))
            self._unacknowledged_bytes += len(output)
        output.clear()
        changes.clear()
        # A guest that sends without reading must not grow the queue. A real one gets the sum with the next acknowledgement.
        if self._unacknowledged_bytes and not self._is_queue_full():
            size_bytes = min(self._unacknowledged_bytes, OUTPUT_WINDOW_BYTES)
            self.send_nowait(credit(GUEST_INDEX, size_bytes))
            self._unacknowledged_bytes -= size_bytes
            self._acknowledged_s = trio.current_time()

    async def _handle_message(self, word: bytes) -> None:
        name, _, text = word.partition(b" ")
        if name == b"exited":
            self.service_exit = self.service_exit or parse_service_exit(text)
            if self.service_exit is not None:
                self.service_ended.set()
        elif name != b"problem":
            await self.on_message(word)
        elif printable(text) != self.problem:
            self.problem = printable(text)
            self.problem_changed.set()
            self.problem_changed = trio.Event()


def _left_in(outbox: trio.MemoryReceiveChannel[tuple[bytes, bool]]) -> Iterator[tuple[bytes, bool]]:
    try:
        while True:
            yield outbox.receive_nowait()
    except trio.WouldBlock:
        return

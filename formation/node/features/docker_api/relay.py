"""Splits the input and output of `agent docker-socket` into the connections of a container's Docker socket.

The frames are those of `guest_exec`, and their place names the connection.

| kind | from | meaning |
|---|---|---|
| START | guest | a client has connected |
| DATA | both | bytes; the sender then waits for CREDIT, so each side buffers one frame for a connection |
| CREDIT | both | those bytes were consumed |
| END | guest | the client sends no more |
| CLOSE | guest | the client receives no more |
| CLOSE | node | close the connection; only this frees its place |
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from formation.core.errors import DecodeError
from formation.core.model.guest_exec import AGENT, PAYLOAD_SIZE_MAX_BYTES, Frame, FrameDecoder, Kind, Program
from formation.supervision import contain
from formation.vmm.guest.agent import Port

PROGRAM = Program(arguments=(AGENT, "docker-socket"))
# As in docker_socket.c. A dashboard keeps one open for each container, and further clients wait.
CONNECTION_COUNT_MAX = 256
# A guest that floods its node gets 2000 frames a second. The statistics of a hundred containers take 100.
FRAME_PAUSE_S = 0.0005
# A client that reads nothing for this long loses its connection, and with it the buffers of its response.
STALL_TIMEOUT_S = 60.0


class Channel:
    """One connection. Its task is cancelled when the client no longer receives."""

    def __init__(self, place: int, outbox: trio.MemorySendChannel[Frame]) -> None:
        self.place, self._outbox = place, outbox
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        """Set when the client sends no more."""
        self._received = b""
        self._arrived, self._credited = trio.Event(), trio.Event()

    async def receive(self) -> bytes:
        """Return the next bytes; b"" at the end."""
        if not self.ended.is_set():
            await self._arrived.wait()
        data, self._received, self._arrived = self._received, b"", trio.Event()
        if data:
            await self._outbox.send(Frame(Kind.CREDIT, place=self.place))
        return data

    async def send_all(self, data: bytes) -> None:
        """Return once the guest has written all of the bytes. Raises `trio.TooSlowError`."""
        for start in range(0, len(data), PAYLOAD_SIZE_MAX_BYTES):
            self._credited = trio.Event()
            with trio.fail_after(STALL_TIMEOUT_S):
                await self._outbox.send(Frame(Kind.DATA, data[start : start + PAYLOAD_SIZE_MAX_BYTES], self.place))
                await self._credited.wait()

    def take(self, frame: Frame) -> None:
        """Handle a frame from the guest. Raises `DecodeError`."""
        if frame.kind is Kind.DATA and not self._received:
            self._received = frame.data
            self._arrived.set()
        elif frame.kind is Kind.CREDIT:
            self._credited.set()
        elif frame.kind is Kind.END:
            self.ended.set()
            self._arrived.set()
        elif frame.kind is Kind.CLOSE:
            self.scope.cancel()
        else:
            raise DecodeError(f"Docker socket: unexpected {frame.kind.name} frame")


@dataclass(eq=False, repr=False)
class Relay:
    """One run of the guest's relay. `serve` handles a connection."""

    port: Port
    serve: Callable[[Channel], Awaitable[None]]

    def __post_init__(self) -> None:
        self._channels: dict[int, Channel] = {}
        self._slots = trio.Semaphore(CONNECTION_COUNT_MAX)
        # Senders wait for the one task that writes, so a cancelled sender never leaves half a frame.
        self._outbox, self._queued = trio.open_memory_channel[Frame](0)

    async def run(self) -> None:
        """Run until the port closes. Raises a group with `FormationError` if the guest breaks the protocol or disconnects."""
        decoder = FrameDecoder()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            while data := await self.port.receive_some(PAYLOAD_SIZE_MAX_BYTES):
                frames = decoder.feed(bytes(data))
                for frame in frames:
                    await self._take(frame, nursery)
                await trio.sleep(FRAME_PAUSE_S * max(1, len(frames)))
            nursery.cancel_scope.cancel()

    async def _take(self, frame: Frame, nursery: trio.Nursery) -> None:
        """Frames that were under way when their connection was closed are dropped."""
        if frame.place in self._channels:
            self._channels[frame.place].take(frame)
        elif frame.kind is Kind.START:
            await self._slots.acquire()
            channel = self._channels[frame.place] = Channel(frame.place, self._outbox)
            nursery.start_soon(self._serve, channel)

    async def _serve(self, channel: Channel) -> None:
        with channel.scope:
            await contain("Docker API request", self.serve, channel)
        del self._channels[channel.place]
        await self._outbox.send(Frame(Kind.CLOSE, place=channel.place))
        self._slots.release()

    async def _write(self) -> None:
        async for frame in self._queued:
            await self.port.send_all(frame.encode())

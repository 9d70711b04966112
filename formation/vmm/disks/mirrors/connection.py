"""The node's connection to a mirror in its guest, and to the workers whose messages it relays."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Protocol, cast

import msgspec
import trio

from formation.core.errors import DecodeError, HostError, UnavailableError
from formation.core.files.atomic_write import disk_errors
from formation.core.model.guest_exec import Frame, Program
from formation.core.model.guest_exec import Kind as FrameKind
from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.share import is_folder_name
from formation.core.trees.wire import Decoder, Message, Op, encode
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.transport import ByteStream
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.disks.mirrors.messages import (
    FRAME_SIZE_MAX_BYTES,
    STATUS_SIZE_MAX_BYTES,
    Job,
    Kind,
    Outcome,
    Status,
    parse_status,
    status_path,
)
from formation.vmm.disks.mirrors.remote import failure_of
from formation.vmm.guest.agent import GuestAgent, GuestProgram
from formation.vmm.guest.freeze import next_output

# A worker reports each second while it advances. Only a flush takes minutes.
SILENCE_S_MAX = 600.0
# A process that waits for a dead file server may not end at all.
EXIT_S_MAX = 5.0
# The folders of the app, those that it had at the last update, and `lost+found`.
LISTED_COUNT_MAX = 4 * APP_VM_SHARE_COUNT_MAX
_WORKER = "formation.vmm.disks.mirrors.worker"


class GuestLostError(UnavailableError):
    """The guest has stopped, or does not respond."""


class MirrorLink:
    """The guest's program for one mirror. It is started on demand, and again after `aclose`. Methods raise `FormationError`.

    Only one program at a time may write.
    """

    def __init__(self, agent: GuestAgent, volume: str, *, may_write: bool) -> None:
        self._agent, self._access = agent, "write" if may_write else "read"
        self.path = f"{EXPORTS_DIRECTORY}/{volume}"
        self._stack, self._program = AsyncExitStack(), cast("GuestProgram | None", None)

    async def aclose(self) -> None:
        """End the program, whose input may be in any state."""
        await self._stack.aclose()
        self._program = None

    async def send(self, data: bytes) -> None:
        """Send whole messages."""
        with _guest_errors():
            if self._program is None:
                program = Program(arguments=(AGENT_PROGRAM, "volumes", "tree", self.path, self._access), folder="/")
                self._program = await self._stack.enter_async_context(self._agent.start(program, is_for_containers=True))
            await self._program.send(Frame(FrameKind.DATA, data))

    async def receive(self) -> bytes:
        """Return the next output."""
        if self._program is None:
            raise DecodeError("a worker waits without a request")
        with _guest_errors():
            frame = await next_output(self._program)
        if frame.kind is FrameKind.EXIT:
            raise HostError(f"the guest's program has ended with status {frame.data[0]}", hint="formation vm restart")
        return frame.data

    async def read_statuses(self) -> dict[str, Status]:
        """Return the status of each folder that the mirror has, by share."""
        listed = await self._request(encode(Op.LIST, b".", size=LISTED_COUNT_MAX))
        names = (message.name.decode(errors="replace") for message in listed[:LISTED_COUNT_MAX])
        statuses = {}
        for share in filter(is_folder_name, names):
            blocks = (each.data for each in await self._request(encode(Op.READ, status_path(share))) if each.op is Op.BLOCK)
            statuses[share] = parse_status(b"".join(blocks))
        return statuses

    async def remove(self, share: str) -> None:
        """Delete a folder's copy, its status first."""
        steps = (encode(Op.REMOVE, status_path(share)), encode(Op.SYNC), encode(Op.REMOVE, share.encode()), encode(Op.END))
        await self._request(b"".join(steps))

    async def _request(self, data: bytes) -> list[Message]:
        await self.send(data)
        decoder, messages, size_bytes = Decoder(), list[Message](), 0
        while size_bytes <= STATUS_SIZE_MAX_BYTES:
            size_bytes += len(chunk := await self.receive())
            for message in decoder.feed(chunk):
                if message.op is Op.END:
                    return messages
                if message.op is Op.FAILURE:
                    raise failure_of(message)
                messages.append(message)
        raise DecodeError("the guest's response is too large")


class Worker(Protocol):
    """Works in one folder."""

    async def run(self, command: Kind, link: MirrorLink, report: Callable[[int], None]) -> Outcome:
        """Carry out a command. `report` gets the bytes done. Raises `FormationError`."""


OpenWorker = Callable[[Job], AbstractAsyncContextManager[Worker]]


class _Process:
    """Implements `Worker`."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream

    async def run(self, command: Kind, link: MirrorLink, report: Callable[[int], None]) -> Outcome:
        await self.write(command, b"")
        while True:
            with _worker_errors():
                frame = await receive_frame(self._stream, size_max_bytes=FRAME_SIZE_MAX_BYTES)
                if frame[0] == Kind.OUTCOME:
                    return msgspec.msgpack.decode(frame[1:], type=Outcome)
            if frame[0] == Kind.DATA:
                await link.send(frame[1:])
            elif frame[0] == Kind.RECEIVE:
                await self.write(Kind.DATA, await link.receive())
            else:
                report(int.from_bytes(frame[1:9], "big"))

    async def write(self, kind: Kind, data: bytes) -> None:
        with _worker_errors():
            await send_frame(self._stream, bytes([kind]) + data)


@asynccontextmanager
async def open_worker(job: Job) -> AsyncIterator[Worker]:
    """Start a sandboxed process for a folder. It dies with the thread that starts it, so that must be the main one."""
    with disk_errors(cache := Path(job.cache)):
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.chown(cache, job.owners.user, job.owners.groups[0])
    async with AsyncExitStack() as stack:
        with _worker_errors():
            ours, theirs = socket.socketpair()
            stream = await stack.enter_async_context(trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
            with theirs:
                arguments = (sys.executable, "-P", "-X", "utf8", "-m", _WORKER)
                process = subprocess.Popen(arguments, stdin=theirs.fileno(), stdout=subprocess.DEVNULL)  # noqa: ASYNC220 - see above
        stack.push_async_callback(_end, process)
        worker = _Process(cast("ByteStream", stream))
        await worker.write(Kind.JOB, msgspec.msgpack.encode(job))
        yield worker


async def _end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with trio.move_on_after(EXIT_S_MAX) as waiting:
        waiting.shield = True
        await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs


@contextmanager
def _worker_errors() -> Iterator[None]:
    try:
        with trio.fail_after(SILENCE_S_MAX):
            yield
    except trio.TooSlowError as exc:
        raise HostError("its file system does not respond", hint="check the disk or the file server") from exc
    except (OSError, IndexError, UnavailableError, trio.BrokenResourceError, msgspec.DecodeError) as exc:
        raise HostError("its worker has ended unexpectedly", hint="check free memory, and see formation node logs") from exc


@contextmanager
def _guest_errors() -> Iterator[None]:
    try:
        with trio.fail_after(SILENCE_S_MAX):
            yield
    except (trio.TooSlowError, UnavailableError) as exc:
        raise GuestLostError("the guest does not respond", hint="formation vm restart") from exc

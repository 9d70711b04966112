"""Starts the client processes that work for dashboard sessions.

A worker runs as the user who has opened the session, reads that user's key file, and connects to the node's socket. So it can
do nothing that this user's command line could not. It ends when its input does.
"""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from formation.api.dashboard import Action, Assignment, Beginning, Message, Reading
from formation.core.errors import DeniedError, HostError, UnavailableError, error_from_code
from formation.node.features.dashboard.sessions import Identity
from formation.supervision import contained

log = structlog.get_logger(__name__)

# Each takes about 60 MiB. Open pages must not keep an action from starting, so they are counted separately. A page has
# one, and another during a search.
READER_COUNT_MAX = 12
# The plan of a large app has some tens of KiB.
LINE_SIZE_MAX_BYTES = 1024 * 1024
ERROR_SIZE_MAX_BYTES = 8 * 1024
# A small machine under load takes several seconds to start Python and to open an encrypted key.
READING_TIMEOUT_S = 60.0
_INHERITED = ("PATH", "PYTHONPATH", "TZ", "SSL_CERT_FILE", "SSL_CERT_DIR")


class Worker:
    """A running process."""

    def __init__(self, process: trio.Process) -> None:
        self._process = process
        self._buffer = b""
        self._sending = trio.Lock()

    async def send(self, line: bytes) -> None:
        """Write a line to its input. If it has ended, its output says why."""
        assert self._process.stdin is not None
        with suppress(trio.BrokenResourceError):
            async with self._sending:
                await self._process.stdin.send_all(line + b"\n")

    async def receive(self) -> bytes:
        """Return the next part of its output, or b"" at the end."""
        assert self._process.stdout is not None
        return bytes(await self._process.stdout.receive_some())

    async def next_message(self) -> Message:
        """Return its next message, or raise `UnavailableError` if it has ended without a result."""
        while b"\n" not in self._buffer and len(self._buffer) <= LINE_SIZE_MAX_BYTES and (data := await self.receive()):
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        try:
            return msgspec.json.decode(line, type=Message)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise UnavailableError("the dashboard's worker has ended unexpectedly", hint="formation node logs") from None


class Workers:
    """Starts workers, and limits those that read."""

    def __init__(self, command: Sequence[str], socket: Path) -> None:
        self._command = command
        self._socket = socket
        self._readers = trio.CapacityLimiter(READER_COUNT_MAX)

    @asynccontextmanager
    async def acting(
        self, identity: Identity, action: Action, confirmed: Sequence[str] | None = None, resumed: Beginning | None = None
    ) -> AsyncIterator[Worker]:
        """Yield the worker of an action. Raises DeniedError or HostError."""
        assignment = Assignment(socket=str(self._socket), key=identity.place, action=action)
        if confirmed is not None:
            assignment["confirmed"] = list(confirmed)
        if resumed is not None:
            assignment["resumed"] = resumed
        async with _started(self._command, identity, assignment) as worker:
            yield worker

    @asynccontextmanager
    async def reading(self, identity: Identity, reading: Reading) -> AsyncIterator[Worker]:
        """Yield a worker that changes nothing. Raises DeniedError, HostError or UnavailableError."""
        if not self._readers.available_tokens:
            raise UnavailableError("too many app pages are open already", hint="close one of them")
        assignment = Assignment(socket=str(self._socket), key=identity.place, reading=reading)
        async with self._readers, _started(self._command, identity, assignment) as worker:
            yield worker

    async def read(self, identity: Identity, reading: Reading) -> str:
        """Return the text of a reading's result, or raise its error."""
        with trio.move_on_after(READING_TIMEOUT_S):
            async with self.reading(identity, reading) as worker:
                message = await worker.next_message()
            if error := message.get("error"):
                raise error_from_code(error["code"], error["message"], error["hint"])
            return message.get("result", {"text": ""})["text"]
        raise UnavailableError("the dashboard's worker did not respond in time", hint="check the machine's load")


@asynccontextmanager
async def _started(command: Sequence[str], identity: Identity, assignment: Assignment) -> AsyncIterator[Worker]:
    if not command:
        raise UnavailableError("this node has no worker for the dashboard", hint="start it with: formation node")
    pipe = subprocess.PIPE
    try:
        process = await trio.lowlevel.open_process(
            command, stdin=pipe, stdout=pipe, stderr=pipe, cwd="/", start_new_session=True, **_options_for(identity)
        )
    except OSError as exc:
        hint = f"check that user {identity.uid} can run {sys.executable}"
        raise HostError(f"cannot start the dashboard's worker: {exc.strerror}", hint=hint) from exc
    trio.lowlevel.spawn_system_task(_log_errors, process)
    try:
        await (worker := Worker(process)).send(msgspec.json.encode(assignment))
        yield worker
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
            for stream in filter(None, (process.stdin, process.stdout)):
                await stream.aclose()


async def _log_errors(process: trio.Process) -> None:
    """Log the end of a worker's standard error, which has the traceback of a fault."""
    assert process.stderr is not None
    text = b""
    # An error in a system task would end the node.
    with contained("a dashboard worker's errors"):
        async with process.stderr:
            async for data in process.stderr:
                text = (text + data)[-ERROR_SIZE_MAX_BYTES:]
        if text:
            log.warning("dashboard.worker_failed", output=text.decode(errors="replace"))


def _options_for(identity: Identity) -> dict[str, Any]:
    """Return the user and the environment of a worker. A node without root runs that of root as its own user."""
    uid, home = identity.uid, identity.place["home"]
    options: dict[str, Any] = {"env": {name: os.environ[name] for name in _INHERITED if name in os.environ}}
    if uid not in (0, os.geteuid()):
        if os.geteuid() != 0:
            raise DeniedError("this node cannot run a process as your user", hint="run the command as the node's user")
        try:
            user = pwd.getpwuid(uid)
        except KeyError:
            raise DeniedError(f"user {uid} does not exist on the node's machine", hint="formation dashboard") from None
        options |= {"user": uid, "group": user.pw_gid, "extra_groups": os.getgrouplist(user.pw_name, user.pw_gid)}
    if home:
        options["env"]["HOME"] = home
    return options

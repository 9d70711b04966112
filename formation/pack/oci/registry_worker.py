"""Runs `MirroredRegistry` in a process of its own.

Python cannot unload modules, so httpx and the certificate store would take several MiB of a node's memory for good.

The worker runs this file as a script. It reads one `_Request` per line, and responds with `_Message` lines, of which the last
has a result or an error. Requests run concurrently. The worker finds proxies and the node's logins through its environment, and
exits when its input ends.
"""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from itertools import count
from pathlib import Path
from typing import Any, Literal, NoReturn

if __name__ == "__main__":
    # Import the same `formation` package as the parent process.
    sys.path.insert(0, str(Path(__file__).parents[3]))
    # These optional imports of httpx and structlog would only slow the start.
    sys.modules.update(dict.fromkeys(("httpx._main", "rich", "h2", "anyio")))  # type: ignore[arg-type]
    # So would collecting during the imports, which frees almost nothing.
    gc.disable()

import msgspec
import structlog
import trio

from formation.core.crypto.registry_login import ANONYMOUS, Credentials, RegistryLogin
from formation.core.errors import FormationError, HostError, error_from_code
from formation.core.ids import Digest, is_digest
from formation.core.units import MIB, format_size
from formation.pack.host_tools import SINGLE_WORKER_NICE, yield_to_guests
from formation.pack.oci.mirrors import Mirror, MirroredRegistry
from formation.pack.oci.registry import BusyError
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore

# Increment this when a request or message changes. After an upgrade, a running node starts the new release's worker.
_VERSION = 2
# Gives a progress line every few seconds.
_REPORT_SIZE_BYTES = 64 * MIB
# A process keeps the connections of all its clients, so further ones get a new process.
CLIENT_COUNT_MAX = 32
# A cancelled download only has to write what it has received. After this time, its process is killed.
_CANCEL_TIMEOUT_S = 30.0

_NUMBERS = count(1)
"""Identify sessions and requests."""

log = structlog.get_logger(__name__)


class _Repository(msgspec.Struct, frozen=True):
    host: str
    name: str
    mirrors: tuple[Mirror, ...]
    credentials: Credentials = ANONYMOUS


class _Request(msgspec.Struct, frozen=True, kw_only=True):
    version: int
    number: int
    session: int
    repository: _Repository
    kind: Literal["tag", "document", "small", "blob", "cancel"]
    name: str
    """A tag or a digest."""
    store: bytes
    size_bytes: int


class _Message(msgspec.Struct):
    kind: Literal["progress", "log", "result", "error"]
    text: str = ""
    data: bytes = b""
    fields: dict[str, Any] = {}
    number: int = 0
    """That of its request."""


class _Process:
    """A running worker. One of the requests that wait reads the messages of all."""

    def __init__(self, process: trio.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.process, self._input, self._output = process, process.stdin, process.stdout
        self.clients: set[RegistryWorker] = set()
        self.joined_count = 0
        self._inboxes: dict[int, deque[_Message]] = {}
        self._sending = trio.Lock()
        self._reading: trio.Event | None = None
        self._rest, self.has_ended = b"", False

    async def exchange(self, request: _Request, report: Callable[[str], None]) -> _Message | None:
        """Return a request's last message, or None if the process has ended."""
        self._inboxes[request.number] = deque()
        try:
            await self._send(request)
            return await self._follow(request.number, report)
        except BaseException:
            # A download must end before the caller releases its lock on the blob.
            with trio.CancelScope(shield=True, deadline=trio.current_time() + _CANCEL_TIMEOUT_S) as patience:
                await self._send(msgspec.structs.replace(request, kind="cancel"))
                await self._follow(request.number, lambda _: None)
            if patience.cancelled_caught:
                self._kill()
            raise
        finally:
            del self._inboxes[request.number]

    async def leave(self, client: RegistryWorker) -> None:
        """End the process if this was its last client."""
        self.clients.remove(client)
        if not self.clients:
            self._kill()
            with trio.CancelScope(shield=True):
                async with self._input, self._output:
                    await self.process.wait()

    def _kill(self) -> None:
        self.has_ended = True
        if self.process.returncode is None:
            # The group includes a credential helper.
            os.killpg(self.process.pid, signal.SIGKILL)

    async def _send(self, request: _Request) -> None:
        # Half a line would break the other requests.
        with trio.CancelScope(shield=True), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async with self._sending:
                await self._input.send_all(msgspec.json.encode(request) + b"\n")

    async def _follow(self, number: int, report: Callable[[str], None]) -> _Message | None:
        inbox = self._inboxes[number]
        while inbox or not self.has_ended:
            if not inbox:
                await (self._read() if self._reading is None else self._reading.wait())
            elif (message := inbox.popleft()).kind == "progress":
                report(message.text)
            elif message.kind == "log":
                log.info(message.text, **message.fields)
            else:
                return message
        return None

    async def _read(self) -> None:
        self._reading = done = trio.Event()
        try:
            with suppress(trio.ClosedResourceError):
                piece = await self._output.receive_some()
                self.has_ended |= not piece
                *lines, self._rest = (self._rest + piece).split(b"\n")
                for message in (msgspec.json.decode(line, type=_Message) for line in lines):
                    self._inboxes.get(message.number, deque()).append(message)
        finally:
            self._reading = None
            done.set()


class SharedProcess:
    """Lets concurrent pulls use one worker, whose start takes as long as the download of a small image."""

    def __init__(self) -> None:
        self._current: _Process | None = None
        self._starting = trio.Lock()

    async def join(self, client: RegistryWorker) -> _Process:
        """Return a running worker, which the client must leave."""
        async with self._starting:
            if self._current is None or self._current.has_ended or self._current.joined_count >= CLIENT_COUNT_MAX:
                self._current = _Process(await _start())
            self._current.clients.add(client)
            self._current.joined_count += 1
            return self._current


class RegistryWorker:
    """A client for a reference's repository, whose methods raise like those of `Registry`. Use as an async context manager.

    The process starts at the first request. Use one instance for one pull.

    Args:
      pinned: the digest that the reference's tag is taken to mean, even if it has moved on.
    """

    def __init__(
        self,
        reference: BaseReference,
        mirrors: Sequence[Mirror] = (),
        *,
        login: RegistryLogin | None = None,
        pinned: Digest | None = None,
        shared: SharedProcess | None = None,
    ) -> None:
        self.pinned = pinned
        credentials = login.credentials_for(reference.host) if login else ANONYMOUS
        self._repository = _Repository(reference.host, reference.name, tuple(mirrors), credentials)
        self._documents: dict[str, bytes] = {}
        """This cache holds at most the chain of indexes that leads to one manifest."""
        self._small: tuple[str, bytes] = ("", b"")
        """The last small blob. An import reads a config for its platform, and again to convert the image."""
        self._shared, self._joining = shared or SharedProcess(), trio.Lock()
        self._process: _Process | None = None
        self.begin_session()

    async def __aenter__(self) -> RegistryWorker:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leave()

    async def _leave(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            await process.leave(self)

    def begin_session(self, report: Callable[[str], None] = lambda _: None) -> None:
        """Start again at the first mirror, and send progress and warnings to `report`."""
        self._report, self._session = report, next(_NUMBERS)

    async def resolve_tag(self, tag: str) -> Digest | None:
        """Return the digest that a tag has now, or None if no server gives one."""
        return self.pinned or Digest((await self._request("tag", tag)).decode()) or None

    async def fetch_document(self, reference: str) -> bytes:
        """Fetch a manifest or index by tag or digest, and only once, because Docker Hub counts each request as a pull."""
        if self.pinned and not is_digest(reference):
            reference = self.pinned
        if reference not in self._documents:
            self._documents[reference] = await self._request("document", reference)
        return self._documents[reference]

    async def fetch_small(self, digest: Digest) -> bytes:
        """Fetch a small blob, such as a config."""
        if self._small[0] != digest:
            self._small = (digest, await self._request("small", digest))
        return self._small[1]

    async def fetch_blob(self, digest: Digest, store: BlobStore, *, size_bytes: int) -> None:
        """Download a blob into a store, or resume its download."""
        await self._request("blob", digest, store=os.fsencode(store.root), size_bytes=size_bytes)

    async def _request(
        self, kind: Literal["tag", "document", "small", "blob"], name: str, *, store: bytes = b"", size_bytes: int = 0
    ) -> bytes:
        async with self._joining:
            if self._process is not None and self._process.has_ended:
                await self._leave()
            worker = self._process = self._process or await self._shared.join(self)
        request = _Request(
            version=_VERSION,
            number=next(_NUMBERS),
            session=self._session,
            repository=self._repository,
            kind=kind,
            name=name,
            store=store,
            size_bytes=size_bytes,
        )
        if (message := await worker.exchange(request, self._report)) is None:
            raise HostError(
                f"the process that pulls from {self._repository.host} exited with status {await worker.process.wait()}",
                hint="check that the node has enough memory; formation node logs may show the cause",
            )
        if message.kind == "error":
            raise _error_in(message)
        return message.data


def _error_in(message: _Message) -> FormationError:
    if not message.fields.get("wait_s"):
        return error_from_code(message.fields["code"], message.text, message.fields["hint"])
    busy = BusyError(message.text, hint=message.fields["hint"])
    busy.wait_s = message.fields["wait_s"]
    return busy


async def _start() -> trio.Process:
    command = (sys.executable, "-I", __file__)
    try:
        return await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
    except OSError as exc:
        raise HostError(
            f"cannot start {sys.executable} for a registry request: {exc.strerror}",
            hint="check that the node has enough memory; after an upgrade, restart the node",
        ) from exc


# ---- the worker process


_NUMBER: ContextVar[int] = ContextVar("_NUMBER")
"""The request that a task works on."""


async def _serve() -> None:
    """Keep reading during a request, so that the worker ends with its parent."""
    sessions: dict[int, MirroredRegistry] = {}
    running: dict[int, trio.CancelScope] = {}

    async def run(request: _Request) -> None:
        with running[request.number] as scope:
            await _respond(sessions[request.session], request)
        del running[request.number]
        if scope.cancelled_caught:
            _send(_Message("result"))

    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        async for request in _requests():
            if request.session not in sessions:
                new = request.repository
                registry = MirroredRegistry(
                    new.host, new.name, mirrors=new.mirrors, credentials=new.credentials, report=_send_progress
                )
                sessions[request.session] = await stack.enter_async_context(registry)
            if request.kind != "cancel":
                running[request.number] = trio.CancelScope()
                nursery.start_soon(run, request)
            elif request.number in running:
                running[request.number].cancel()
        nursery.cancel_scope.cancel()


async def _requests() -> AsyncIterator[_Request]:
    rest = b""
    async for piece in trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())):
        *lines, rest = (rest + piece).split(b"\n")
        for line in lines:
            fields = msgspec.json.decode(line)
            _NUMBER.set(fields.get("number", 0))
            if fields["version"] == _VERSION:
                yield msgspec.json.decode(line, type=_Request)
            else:
                _send_error(HostError("Formation was upgraded while this node was running", hint="restart the node"))


async def _respond(registry: MirroredRegistry, request: _Request) -> None:
    data = b""
    try:
        match request.kind:
            case "tag":
                data = (await registry.resolve_tag(request.name) or "").encode()
            case "document":
                data = await registry.fetch_document(request.name)
            case "small":
                data = await registry.fetch_small(Digest(request.name))
            case "blob":
                await _download(registry, Digest(request.name), BlobStore(Path(os.fsdecode(request.store))), request.size_bytes)
    except FormationError as exc:
        _send_error(exc)
    else:
        _send(_Message("result", data=data))


async def _download(registry: MirroredRegistry, digest: Digest, store: BlobStore, size_bytes: int) -> None:
    with await trio.to_thread.run_sync(lambda: store.open_partial(digest, size_bytes=size_bytes)) as partial:
        reported_bytes = partial.offset

        def on_bytes(_: int) -> None:
            nonlocal reported_bytes
            if partial.offset >= reported_bytes + _REPORT_SIZE_BYTES:
                reported_bytes = partial.offset
                _send_progress(f"{format_size(reported_bytes)} of {format_size(size_bytes)}")

        await registry.fetch_blob(digest, partial, on_bytes)


def _send_progress(text: str) -> None:
    _send(_Message("progress", _as_utf8(text)))


def _send_error(error: FormationError) -> None:
    fields = {"code": error.code, "hint": _as_utf8(error.hint), "wait_s": error.wait_s if isinstance(error, BusyError) else 0}
    _send(_Message("error", _as_utf8(error.message), fields=fields))


def _send_log(_logger: object, _level: str, entry: Mapping[str, Any]) -> NoReturn:
    _send(_Message("log", entry["event"], fields={key: value for key, value in entry.items() if key != "event"}))
    raise structlog.DropEvent


def _as_utf8(text: str) -> str:
    """A message may quote a path that is not UTF-8."""
    return text.encode(errors="backslashreplace").decode()


def _send(message: _Message) -> None:
    message.number = _NUMBER.get()
    sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    yield_to_guests(SINGLE_WORKER_NICE)
    structlog.configure(processors=[_send_log])
    trio.run(_serve)

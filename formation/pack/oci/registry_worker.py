"""Runs `MirroredRegistry` in a process of its own.

Python cannot unload modules, so httpx and the certificate store would take several MiB of a node's memory for good.

The worker runs this file as a script. It reads one `_Request` per line, and responds with `_Message` lines, of which the last
has a result or an error. It finds proxies and the node's logins through its environment, and exits when its input ends.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Literal, NoReturn

if __name__ == "__main__":
    # Import the same `formation` package as the parent process.
    sys.path.insert(0, str(Path(__file__).parents[3]))
    # These optional imports of httpx and structlog would only slow the start.
    sys.modules.update(dict.fromkeys(("httpx._main", "rich")))  # type: ignore[arg-type]

import msgspec
import structlog
import trio

from formation.core.crypto.registry_login import ANONYMOUS, Credentials, RegistryLogin
from formation.core.errors import FormationError, HostError, error_from_code
from formation.core.ids import Digest, is_digest
from formation.core.units import MIB, format_size
from formation.pack.oci.mirrors import Mirror, MirroredRegistry
from formation.pack.oci.registry import BusyError
from formation.pack.reference import BaseReference
from formation.pack.store.blobs import BlobStore

# Increment this when a request or message changes. After an upgrade, a running node starts the new release's worker.
_VERSION = 1
# Gives a progress line every few seconds.
_REPORT_SIZE_BYTES = 64 * MIB

log = structlog.get_logger(__name__)


class _Repository(msgspec.Struct, frozen=True):
    host: str
    name: str
    mirrors: tuple[Mirror, ...]
    credentials: Credentials = ANONYMOUS


class _Request(msgspec.Struct, frozen=True, kw_only=True):
    version: int
    repository: _Repository | None
    """Set in the first request of a session."""
    kind: Literal["tag", "document", "small", "blob"]
    name: str
    """A tag or a digest."""
    store: bytes
    size_bytes: int


class _Message(msgspec.Struct, frozen=True):
    kind: Literal["progress", "log", "result", "error"]
    text: str = ""
    data: bytes = b""
    fields: dict[str, Any] = {}


class RegistryWorker:
    """A client for a reference's repository, whose methods raise like those of `Registry`. Use as an async context manager.

    The process starts at the first request. Make one request at a time, and use one instance for one pull.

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
    ) -> None:
        self.pinned = pinned
        credentials = login.credentials_for(reference.host) if login else ANONYMOUS
        self._repository = _Repository(reference.host, reference.name, tuple(mirrors), credentials)
        self._documents: dict[str, bytes] = {}
        """This cache holds at most the chain of indexes that leads to one manifest."""
        self._small: tuple[str, bytes] = ("", b"")
        """The last small blob. An import reads a config for its platform, and again to convert the image."""
        self._process: trio.Process | None = None
        self.begin_session()

    async def __aenter__(self) -> RegistryWorker:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stop()

    async def _stop(self) -> None:
        process, self._process, self._is_new_session = self._process, None, True
        if process is None:
            return
        assert process.stdin is not None
        assert process.stdout is not None
        if process.returncode is None:
            # The group includes a credential helper.
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            async with process.stdin, process.stdout:
                await process.wait()

    def begin_session(self, report: Callable[[str], None] = lambda _: None) -> None:
        """Start again at the first mirror, and send progress and warnings to `report`."""
        self._report, self._is_new_session = report, True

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
        process = self._process = self._process or await _start()
        repository, self._is_new_session = self._repository if self._is_new_session else None, False
        request = _Request(version=_VERSION, repository=repository, kind=kind, name=name, store=store, size_bytes=size_bytes)
        try:
            return await self._exchange(process, request)
        except BaseException:
            # The download must end before the caller releases its lock on the store.
            await self._stop()
            raise

    async def _exchange(self, process: trio.Process, request: _Request) -> bytes:
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(trio.BrokenResourceError):
            await process.stdin.send_all(msgspec.json.encode(request) + b"\n")
        rest = b""
        while piece := await process.stdout.receive_some():
            *lines, rest = (rest + piece).split(b"\n")
            for message in (msgspec.json.decode(line, type=_Message) for line in lines):
                match message.kind:
                    case "progress":
                        self._report(message.text)
                    case "log":
                        log.info(message.text, **message.fields)
                    case "result":
                        return message.data
                    case "error" if message.fields.get("wait_s"):
                        busy = BusyError(message.text, hint=message.fields["hint"])
                        busy.wait_s = message.fields["wait_s"]
                        raise busy
                    case "error":
                        raise error_from_code(message.fields["code"], message.text, message.fields["hint"])
        raise HostError(
            f"the process that pulls from {self._repository.host} exited with status {await process.wait()}",
            hint="check that the node has enough memory; formation node logs may show the cause",
        )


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


async def _serve() -> None:
    """Keep reading during a request, so that the worker ends with its parent."""
    registry, rest = None, b""
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        async for piece in trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())):
            *lines, rest = (rest + piece).split(b"\n")
            for line in lines:
                if msgspec.json.decode(line)["version"] != _VERSION:
                    _send_error(HostError("Formation was upgraded while this node was running", hint="restart the node"))
                    return
                request = msgspec.json.decode(line, type=_Request)
                if new := request.repository:
                    registry = MirroredRegistry(
                        new.host, new.name, mirrors=new.mirrors, credentials=new.credentials, report=_send_progress
                    )
                    await stack.enter_async_context(registry)
                assert registry is not None
                nursery.start_soon(_respond, registry, request)
        nursery.cancel_scope.cancel()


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
    sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    structlog.configure(processors=[_send_log])
    trio.run(_serve)

"""The web dashboard's HTTP application.

`formation dashboard` gets a single-use ticket over the operator's unix socket. The ticket travels in the URL fragment, which
browsers never send. The page exchanges it for a session token and sends that in a header. A cookie never suffices, because
browsers share cookies among all ports of a host, where apps publish ports too. Other pages therefore cannot make authenticated
requests, even through DNS rebinding.

Rules: (1) without a session, only static files are served; (2) of the API, a session may read only `ROUTES`; (3) it changes
something only through `/tasks`, and only if its link allowed actions; (4) nothing listens until the first ticket is issued.

Logs and usage need permits. These arrive with the ticket request or come from a worker, and are added to requests here, so the
page never holds one. A console permit lets the session type into that VM until the permit expires.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import parse_qs, unquote

import structlog
import trio

from formation import __version__
from formation.api.dashboard import Action, Reading
from formation.core.errors import DeniedError, FormationError, HostError, NotFoundError, UsageError
from formation.core.intent import LIFETIME_MS
from formation.core.model.guest_exec import Frame, Kind
from formation.node.features.dashboard.bookmarks import RESUME_PATH, joined_secret, split_secret
from formation.node.features.dashboard.feeds import Feeds
from formation.node.features.dashboard.handover import Handover
from formation.node.features.dashboard.responses import send_bytes, send_file, send_guarded, send_json
from formation.node.features.dashboard.sessions import BrowserSession, Identity, Sessions, SignedOutError
from formation.node.features.dashboard.task_file import TaskFile
from formation.node.features.dashboard.tasks import Tasks
from formation.node.features.dashboard.workers import Worker, Workers
from formation.node.http.caller import Application, Caller, Receive, Scope, Send, with_caller
from formation.node.http.problem import MEDIA_TYPE, problem_json
from formation.node.http.route import parse_body
from formation.node.queries.local import LocalNode

log = structlog.get_logger(__name__)

HOST = "127.0.0.1"
# Tried first, so that open pages find the dashboard again. If it is taken, any free port is used.
PORT = 4790
SESSION_HEADER = b"formation-session"
SIGN_IN_SIZE_MAX_BYTES = 1024
# The largest public Compose files have 100 KB.
ACTION_SIZE_MAX_BYTES = 512 * 1024
FEED_PATH_SIZE_MAX_BYTES = 4 * 1024
BODY_TIMEOUT_S = 30.0
# The clock of a VM's node may be ahead.
PERMIT_USE_MS_MAX = LIFETIME_MS - 60_000
# Interval between usage samples. The guest agent samples only on request.
USE_INTERVAL_S = 2.0

_REF = r"[A-Za-z0-9_.:-]{1,128}"
ROUTES = tuple(
    re.compile(path)
    for path in (
        r"/v1/(overview|status|nodes|vms|events|state|net/mesh)",
        rf"/v1/vms/(?P<vm>{_REF})(/logs|/use)?",
    )
)
"""Paths that a session may GET."""
_NEEDS_SESSION = re.compile(r"/(v1|apps|tasks|feeds|settings|sign-out)(/.*)?", re.DOTALL)
_CONSOLE = re.compile(rf"/v1/vms/(?P<vm>{_REF})/console(/input)?")
_APP = re.compile(r"/apps/(?P<app>[a-z0-9-]{1,63})(?P<search>/search)?")
_FEED = re.compile(r"/feeds/(?P<id>[0-9a-f]{16})")
_ANSWER = re.compile(r"/tasks/(?P<id>[0-9a-f]{16})/(?P<answer>confirm|cancel|dismiss)")

Listen = Callable[["Dashboard", str], Awaitable[str]]
"""Starts serving the dashboard at `HOST:PORT` (port 0 picks a free one) and returns its URL."""


class Dashboard:
    """The dashboard's ASGI application."""

    def __init__(self, local: LocalNode) -> None:
        self._local, self.now_ms = local, local.now_ms
        self.sessions = Sessions(local.settings.data_dir, local.now_ms, self.key_of)
        self.workers = Workers(local.settings.dashboard_worker, local.settings.api_socket)
        handover = Handover(local.settings.data_dir, network_id=local.manifest.network_id.hex(), now_ms=local.now_ms)
        self.tasks = Tasks(self.workers, handover, TaskFile(local.settings.data_dir), local.now_ms)
        self.feeds = Feeds()
        self._api: Application | None = None
        self._listen: Listen | None = None
        self._opening, self._signing = trio.Lock(), trio.Lock()
        self._address = ""

    def serve_with(self, api: Application) -> None:
        """Set the API application that requests are passed to."""
        self._api = api

    def listen_with(self, listen: Listen | None) -> None:
        """Set the function that starts the listener. Without one, ticket requests fail."""
        self._listen, self._address = listen, ""

    def key_of(self, account: str) -> bytes:
        """Return an account's current public key; b"" if that is no account's id."""
        return next(iter(self._local.state.view.account_keys(account)), b"")

    async def open(self) -> str:
        """Return the dashboard's URL on loopback, starting the listener on first use."""
        if self._listen is None:
            raise HostError(
                "this node does not serve a dashboard", hint="formation top shows the same information in a terminal"
            )
        async with self._opening:
            if not self._address:
                try:
                    self._address = await self._listen(self, f"{HOST}:{PORT}")
                except HostError:
                    # Another node on this machine probably has the port.
                    self._address = await self._listen(self, f"{HOST}:0")
                log.info("dashboard.listening", address=self._address)
        return self._address

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a browser request."""
        if scope["type"] != "http":
            assert self._api is not None
            await self._api(scope, receive, send)
            return
        method, path, is_tls = str(scope["method"]), str(scope["path"]), scope.get("scheme") == "https"
        try:
            if (method, path) == ("POST", "/sign-in"):
                ticket = await _read_body(receive, SIGN_IN_SIZE_MAX_BYTES)
                await _welcome(send, *await self.sessions.sign_in(ticket.decode("ascii", "replace"), is_tls=is_tls))
            elif (method, path) == ("POST", RESUME_PATH):
                bookmark = await _read_body(receive, SIGN_IN_SIZE_MAX_BYTES)
                secret = _secret_of(scope) or joined_secret(scope, bookmark.decode("ascii", "replace"))
                with self.sessions.serving(secret, is_tls=is_tls) as session:
                    await _welcome(send, secret, session)
            elif _NEEDS_SESSION.fullmatch(path):
                with self.sessions.serving(_secret_of(scope), is_tls=is_tls) as session:
                    await self._serve(session, scope, receive, send)
            else:
                await send_file(send, method, path)
        except FormationError as exc:
            problem = problem_json(exc, status=401 if isinstance(exc, SignedOutError) else None)
            await send_json(send, problem, status=problem["status"], media_type=MEDIA_TYPE)

    async def _serve(self, session: BrowserSession, scope: Scope, receive: Receive, send: Send) -> None:
        method, path = str(scope["method"]), str(scope["path"])
        if (method, path) == ("POST", "/sign-out"):
            with trio.CancelScope(shield=True):
                await self.sessions.revoke([session])
                await send_json(send, {})
        elif (method, path) == ("POST", "/feeds"):
            await self._open_feed(session, scope, receive, send)
        elif found := _FEED.fullmatch(path):
            feed = self.feeds.get(session, found["id"])
            data = feed.take()
            if is_over := method == "DELETE" or (feed.has_ended and not data):
                feed.lifetime.cancel()
            await send_bytes(send, 204 if is_over else 200, b"application/octet-stream", b"" if is_over else data)
        elif (method, path) == ("GET", "/tasks"):
            await send_json(send, [task.shown(self.now_ms()) for task in self.tasks.of(_actor(session))])
        elif (method, path) == ("POST", "/tasks"):
            identity = _actor(session)
            action = parse_body(await _read_body(receive, ACTION_SIZE_MAX_BYTES), Action, what="action", hint="reload the page")
            await send_json(send, self.tasks.start(session, identity, action).shown(self.now_ms()))
        elif method == "POST" and (answer := _ANSWER.fullmatch(path)):
            if answer["answer"] == "dismiss":
                await self.tasks.dismiss(_actor(session), answer["id"])
            else:
                (self.tasks.confirm if answer["answer"] == "confirm" else self.tasks.cancel)(_actor(session), answer["id"])
            await send_json(send, {})
        elif (method, path) == ("GET", "/settings"):
            settings = await self.workers.read(_actor(session), Reading(kind="settings", subject=""))
            await send_bytes(send, 200, b"application/json", settings.encode())
        elif method == "GET" and (app := _APP.fullmatch(path)) and (reader := session.grant.identity):
            reading = Reading(kind="watch", subject=app["app"], shows_files=session.grant.may_act)
            if app["search"]:
                text = parse_qs(scope["query_string"].decode(errors="replace")).get("text", [""])[0]
                reading = Reading(kind="search", subject=app["app"], search=text)
            async with self.workers.reading(reader, reading) as worker:
                await _stream(worker, receive, send)
        else:
            await self._pass_on(session, scope, receive, send)

    async def _open_feed(self, session: BrowserSession, scope: Scope, receive: Receive, send: Send) -> None:
        """The body has the path and the query of a GET request, which is checked like any other."""
        path, _, query = (await _read_body(receive, FEED_PATH_SIZE_MAX_BYTES)).partition(b"?")
        request = {**scope, "method": "GET", "path": unquote(path), "raw_path": path, "query_string": query}
        feed = await self.feeds.open(session, self, request)
        if feed.status == 200:
            await send_json(send, {"id": feed.id})
        else:
            error = feed.take()
            feed.lifetime.cancel()
            await send_bytes(send, feed.status, MEDIA_TYPE.encode(), error)

    async def _pass_on(self, session: BrowserSession, scope: Scope, receive: Receive, send: Send) -> None:
        path = str(scope["path"])
        permit = await self._permit_for(session, str(scope["method"]), path)
        assert self._api is not None
        headers = [(name, value) for name, value in scope["headers"] if name == b"accept"]
        # The page polls, so it needs no round trip to the voters.
        headers += [(b"formation-consistency", b"local"), (b"formation-version", __version__.encode())]
        if permit:
            headers.append((b"formation-permit", permit.encode()))
        # A session has no operator rights in the API, so the API checks its account's role on a guest.
        identity = session.grant.identity if path.endswith(("/logs", "/use")) else None
        inner = with_caller({**scope, "headers": headers}, Caller(account_id=identity.account if identity else ""))
        if path.endswith("/use"):
            inner["method"] = "POST"
            receive = _SampleRequests(receive)
        await self._api(inner, receive, partial(send_guarded, send))

    async def _permit_for(self, session: BrowserSession, method: str, path: str) -> str:
        """Return the permit to add to a request, or "" if there is none.

        Raises:
          DeniedError: the session may not use this route.
        """
        if console := _CONSOLE.fullmatch(path):
            permit, signed_ms = session.consoles.get(console["vm"], ("", 0))
            if not permit or self.now_ms() - signed_ms >= LIFETIME_MS:
                hint = f"formation dashboard --console {console['vm']}"
                raise DeniedError("this session has no valid permit for the VM's console", hint=hint)
            return permit
        matches = (route.fullmatch(path) for route in ROUTES)
        match = next(filter(None, matches), None)
        if match is None or method != "GET":
            raise DeniedError(
                "the dashboard has no access to this route", hint="use the command line instead: formation --help"
            )
        if vm_id := match.groupdict().get("vm") or "":
            await self._renew_permit(session, vm_id)
        is_permitted = vm_id in session.permits or vm_id in session.consoles
        if path.endswith(("/logs", "/use")) and session.grant.identity is None and not is_permitted:
            hint = "sign in with the key of the VM's account: formation dashboard"
            raise DeniedError("this session has no account, so it cannot look into the VM", hint=hint)
        return session.permits.get(vm_id, ("", 0))[0]

    async def _renew_permit(self, session: BrowserSession, vm_id: str) -> None:
        """A session lasts much longer than a permit. Only a VM on another node needs one."""
        identity, vm = session.grant.identity, self._local.state.view.vm(vm_id)
        if identity is None:
            return
        async with self._signing:
            now_ms = self.now_ms()
            session.permits = {key: each for key, each in session.permits.items() if now_ms - each[1] < PERMIT_USE_MS_MAX}
            if vm is None or vm.owner != identity.account or vm_id in session.permits:
                return
            if vm.placement is not None and vm.placement.node_id != self._local.node_id:
                # A key that does not open is not tried again at each request. The VM's node then gives the error.
                permit = ""
                with suppress(DeniedError, NotFoundError, UsageError):
                    permit = await self.workers.read(identity, {"kind": "permit", "subject": vm_id})
                session.permits[vm_id] = permit, now_ms


class _SampleRequests:
    """A generated request body for `/use`: one line per sample, until the browser disconnects."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._is_first = True

    async def __call__(self) -> MutableMapping[str, Any]:
        if not self._is_first:
            with trio.move_on_after(USE_INTERVAL_S):
                while True:
                    message = await self._receive()
                    if message["type"] == "http.disconnect":
                        return message
        self._is_first = False
        return {"type": "http.request", "body": Frame(Kind.DATA, b"\n").encode(), "more_body": True}


def _actor(session: BrowserSession) -> Identity:
    if not session.grant.may_act or session.grant.identity is None:
        command = "formation dashboard pair" if session.grant.is_paired else "formation dashboard"
        raise DeniedError("this session is read-only", hint=f"sign in again with {command} --allow-actions")
    return session.grant.identity


async def _welcome(send: Send, secret: str, session: BrowserSession) -> None:
    shown = session.shown()
    welcome = {"session": secret, "consoles": list(session.consoles), "account": shown["account"], "may_act": shown["may_act"]}
    if session.grant.is_paired:
        cookie, bookmark = split_secret(secret)
        await send_json(send, welcome | {"bookmark": bookmark}, headers=[cookie])
    else:
        await send_json(send, welcome)


def _secret_of(scope: Scope) -> str:
    """The page leaves `Authorization` to a proxy that asks for its own password. Pages of earlier releases use it."""
    own = [value for name, value in scope["headers"] if name == SESSION_HEADER]
    standard = (value for name, value in scope["headers"] if name == b"authorization")
    given = own or [value.removeprefix(b"Bearer ") for value in standard if value.startswith(b"Bearer ")]
    return given[0].decode("ascii", "replace") if len(given) == 1 else ""


async def _read_body(receive: Receive, size_max_bytes: int) -> bytes:
    body = b""
    with trio.move_on_after(BODY_TIMEOUT_S):
        while True:
            message = await receive()
            data: bytes = message.get("body", b"")
            body += data
            if len(body) > size_max_bytes:
                raise UsageError(f"the request exceeds {size_max_bytes // 1024} KiB", hint="use the command line instead")
            if message["type"] == "http.disconnect" or not message.get("more_body", False):
                return body
    raise UsageError("the request did not arrive in time", hint="try again")


async def _stream(worker: Worker, receive: Receive, send: Send) -> None:
    """Send a worker's output until it ends, or until the browser disconnects."""

    async def end_when_gone() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        nursery.cancel_scope.cancel()

    await send_guarded(
        send, {"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/jsonl")]}
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(end_when_gone)
        while data := await worker.receive():
            await send({"type": "http.response.body", "body": data, "more_body": True})
        await send({"type": "http.response.body", "body": b"", "more_body": False})
        nursery.cancel_scope.cancel()

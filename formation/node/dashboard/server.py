"""Serves the web dashboard on the loopback address.

`formation dashboard` gets a single-use ticket over the operator's unix socket. The ticket travels in the URL fragment, which
browsers never send. The page exchanges it for a session token and sends that in a header. Cookies are not used, because
browsers share them among all ports of 127.0.0.1, where VMs publish ports too. Other pages therefore cannot make authenticated
requests, even through DNS rebinding.

Rules: (1) without a session, only static files are served; (2) a session may read only `ROUTES`, and cannot submit intents
because the browser has no account key; (3) nothing listens until the first ticket is issued.

Logs and usage of VMs on other nodes need permits. These arrive with the ticket request and are added to requests here, so the
page never holds one. A console permit lets the session type into that VM until the permit expires.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import structlog
import trio

from formation import __version__
from formation.api.host import OPEN_DASHBOARD, DashboardLink
from formation.core.errors import DeniedError, FormationError, HostError, NotFoundError, UsageError
from formation.core.intent import LIFETIME_MS
from formation.core.model.guest_exec import Frame, Kind
from formation.node.http.caller import Application, Caller, Receive, Scope, Send, with_caller
from formation.node.http.problem import MEDIA_TYPE, problem_json
from formation.node.http.route import ApiRoute, RouteRequest, json_object, json_route

log = structlog.get_logger(__name__)

HOST = "127.0.0.1"
# Tried first, so that open pages find the dashboard again. If it is taken, any free port is used.
PORT = 4790
# Long enough to paste the link through a slow remote desktop.
TICKET_LIFETIME_S = 120.0
# One working day.
SESSION_LIFETIME_S = 12 * 3600.0
# Enough for one operator's windows. The oldest session is evicted.
SESSION_COUNT_MAX = 32
SIGN_IN_SIZE_MAX_BYTES = 1024
PERMIT_COUNT_MAX = 64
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
_CONSOLE = re.compile(rf"/v1/vms/(?P<vm>{_REF})/console(/input)?")

_WEB_DIR = Path(__file__).parent / "web"
_MEDIA_TYPES = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
# Allow only our own scripts and styles. Trusted Types stop the browser from parsing any string as HTML.
_POLICY = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    b"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
SECURITY_HEADERS = (
    (b"content-security-policy", _POLICY),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"permissions-policy", b"camera=(), geolocation=(), microphone=()"),
)

Listen = Callable[["Dashboard", str], Awaitable[str]]
"""Starts serving the dashboard at `HOST:PORT` (port 0 picks a free one) and returns its URL."""


@dataclass(frozen=True, slots=True)
class _Credential:
    """A ticket or a session."""

    expires_s: float
    """The credential expires at this time on trio's clock."""
    permits: Mapping[str, str]
    """VM id -> read permit, encoded for the Formation-Permit header."""
    consoles: Mapping[str, str]
    """VM id -> console permit."""
    consoles_expire_s: float


@dataclass(slots=True)
class Dashboard:
    """The dashboard's ASGI application."""

    _api: Application | None = None
    _tickets: dict[str, _Credential] = field(default_factory=dict)
    _sessions: dict[str, _Credential] = field(default_factory=dict)
    _listen: Listen | None = None
    _opening: trio.Lock = field(default_factory=trio.Lock)
    _address: str = ""

    def serve_with(self, api: Application) -> None:
        """Set the API application that requests are passed to."""
        self._api = api

    def listen_with(self, listen: Listen | None) -> None:
        """Set the function that starts the listener. Without one, ticket requests fail."""
        self._listen, self._address = listen, ""

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the API route that `formation dashboard` calls."""
        return (json_route(OPEN_DASHBOARD, self.post_ticket, body=dict[str, Any]),)

    async def post_ticket(self, request: RouteRequest) -> DashboardLink:
        """Create a single-use sign-in link for the dashboard.

        Raises:
          DeniedError: the request did not come over the unix socket.
          UsageError: the permits are malformed.
          HostError: the node cannot listen on the loopback address.
        """
        if not request.is_local:
            raise DeniedError(
                "the dashboard can only be opened on the node's own machine",
                hint="formation dashboard --host ssh://USER@HOST",
            )
        permits, consoles = _parse_permits(request.body, "permits"), _parse_permits(request.body, "consoles")
        address = await self._open()
        now_s = trio.current_time()
        ticket = _add(self._tickets, _Credential(now_s + TICKET_LIFETIME_S, permits, consoles, now_s + LIFETIME_MS / 1000))
        return {"address": address, "url": f"{address}/#sign-in={ticket}", "expires_in_s": TICKET_LIFETIME_S}

    async def _open(self) -> str:
        """Return the dashboard's URL, starting the listener on first use."""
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
        method, path = str(scope["method"]), str(scope["path"])
        try:
            if path == "/sign-in" and method == "POST":
                answer = json.dumps(self._sign_in(await _read_body(receive)))
                await _send(send, 200, b"application/json", answer.encode())
            elif path.startswith("/v1/"):
                await self._pass_on(scope, receive, send)
            else:
                await _send_file(send, method, path)
        except FormationError as exc:
            problem = problem_json(exc, status=401 if isinstance(exc, _SignedOutError) else None)
            await _send(send, problem["status"], MEDIA_TYPE.encode(), json.dumps(problem).encode())

    def _sign_in(self, body: bytes) -> dict[str, object]:
        given = _take(self._tickets, body.decode("ascii", "replace"))
        session = _add(self._sessions, replace(given, expires_s=trio.current_time() + SESSION_LIFETIME_S))
        return {"session": session, "consoles": list(given.consoles)}

    async def _pass_on(self, scope: Scope, receive: Receive, send: Send) -> None:
        session = _find(self._sessions, _bearer(scope))
        path = str(scope["path"])
        permit = _permit_for(session, str(scope["method"]), path)
        assert self._api is not None
        headers = [(name, value) for name, value in scope["headers"] if name == b"accept"]
        # The page polls, so it needs no round trip to the voters.
        headers += [(b"formation-consistency", b"local"), (b"formation-version", __version__.encode())]
        if permit:
            headers.append((b"formation-permit", permit.encode()))
        # A session has neither operator nor account rights in the API.
        inner = with_caller({**scope, "headers": headers}, Caller())
        if path.endswith("/use"):
            inner["method"] = "POST"
            receive = _SampleRequests(receive)
        await self._api(inner, receive, partial(_send_guarded, send))


class _SignedOutError(DeniedError):
    """The ticket or session is unknown or has expired."""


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


def _permit_for(session: _Credential, method: str, path: str) -> str:
    """Return the permit to add to a request, or "" if there is none.

    Raises:
      DeniedError: the session may not use this route.
    """
    if console := _CONSOLE.fullmatch(path):
        permit = session.consoles.get(console["vm"], "")
        if not permit or session.consoles_expire_s <= trio.current_time():
            raise DeniedError(
                "this session has no valid permit for the VM's console", hint=f"formation dashboard --console {console['vm']}"
            )
        return permit
    match = next((found for route in ROUTES if (found := route.fullmatch(path))), None)
    if match is None or method != "GET":
        raise DeniedError(
            "the dashboard is read-only and has no access to this route", hint="use the command line instead: formation --help"
        )
    return session.permits.get(match.groupdict().get("vm") or "", "")


def _parse_permits(body: bytes, name: str) -> dict[str, str]:
    try:
        permits = {"consoles": {}, **json_object(body)}[name] if body else {}
        if len(permits) <= PERMIT_COUNT_MAX and all(
            isinstance(t, str) and t.isascii() and t.isprintable() for t in permits.values()
        ):
            return dict(permits)
    except (KeyError, TypeError, AttributeError):
        pass
    raise UsageError(
        f"{name} must map at most {PERMIT_COUNT_MAX} VM ids to permit strings",
        hint="check that the client and the node run the same version",
    )


def _add(passes: dict[str, _Credential], new: _Credential) -> str:
    """Store a ticket or session and return its secret. Evicts expired entries, and the oldest if the table is full."""
    now_s = trio.current_time()
    for secret in [secret for secret, known in passes.items() if known.expires_s <= now_s]:
        del passes[secret]
    while len(passes) >= SESSION_COUNT_MAX:
        del passes[next(iter(passes))]
    secret = secrets.token_urlsafe(32)
    passes[secret] = new
    return secret


def _find(passes: Mapping[str, _Credential], secret: str) -> _Credential:
    # A dict lookup's timing depends on the hash, so it does not reveal how close a guess at the 256-bit secret was.
    found = passes.get(secret)
    if found is None or found.expires_s <= trio.current_time():
        raise _SignedOutError("you are not signed in", hint="formation dashboard")
    return found


def _take(passes: dict[str, _Credential], secret: str) -> _Credential:
    found = _find(passes, secret)
    del passes[secret]
    return found


def _bearer(scope: Scope) -> str:
    given = [value for name, value in scope["headers"] if name == b"authorization"]
    return given[0].decode("ascii", "replace").removeprefix("Bearer ") if len(given) == 1 else ""


async def _read_body(receive: Receive) -> bytes:
    body = b""
    while True:
        message = await receive()
        data: bytes = message.get("body", b"")
        body += data
        if len(body) > SIGN_IN_SIZE_MAX_BYTES:
            raise UsageError("invalid sign-in ticket", hint="formation dashboard")
        if message["type"] == "http.disconnect" or not message.get("more_body", False):
            return body


async def _send_guarded(send: Send, message: MutableMapping[str, Any]) -> None:
    if message["type"] == "http.response.start":
        kept = [(name, value) for name, value in message.get("headers", ()) if name.lower() != b"cache-control"]
        message = {**message, "headers": [*kept, (b"cache-control", b"no-store"), *SECURITY_HEADERS]}
    await send(message)


async def _send_file(send: Send, method: str, path: str) -> None:
    found = web_files().get("/index.html" if path == "/" else path)
    if found is None or method != "GET":
        raise NotFoundError(f"no route for {method} {path[:80]}", hint="formation dashboard")
    media_type, data = found
    await _send(send, 200, media_type, data)


async def _send(send: Send, status: int, media_type: bytes, data: bytes) -> None:
    headers = [(b"content-type", media_type), (b"content-length", b"%d" % len(data))]
    await _send_guarded(send, {"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": data, "more_body": False})


@cache
def web_files() -> Mapping[str, tuple[bytes, bytes]]:
    """Return the static files as URL path -> (media type, content). No other file is ever served."""
    return {f"/{path.name}": (_MEDIA_TYPES[path.suffix], path.read_bytes()) for path in _WEB_DIR.iterdir() if path.is_file()}

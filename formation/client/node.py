"""Synchronous client for a node's HTTP API, over its unix socket, directly or through SSH, or over TLS with signed requests.

Each request uses a new connection, which on a unix socket costs less than managing a pool.
"""

from __future__ import annotations

import json
import re
import socket
import sys
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast, get_origin
from urllib.parse import quote, urlencode

import httpx

from formation.api.node import SUBMIT_INTENT, Accepted
from formation.api.vms import CHANGE_SECRETS, PREVIEW_PLACEMENT, STORE_SECRETS, PlacementPreview
from formation.client.transport import NodeTransport, Socket, consistency, http_client, parse_address
from formation.core.errors import CATCHING_UP, DeniedError, FormationError, UnavailableError, UsageError, error_from_code

if TYPE_CHECKING:
    from formation.api import Call, Response
    from formation.client.keystore import Signer
    from formation.client.transport.ssh import SshLink

# The node responds from memory, so a slower response means that it is unhealthy.
RESPONSE_TIMEOUT_S = 10.0
# The node responds to an intent once it is final, or times out well before this.
INTENT_TIMEOUT_S = 60.0
# A node waits 25 s for a request that it forwards.
FORWARDED_TIMEOUT_S = 30.0
# The node sends a keep-alive comment every 10 s; three missed ones mean that it is down.
STREAM_TIMEOUT_S = 30.0
# A node that is behind, as after joining, tries to catch up for 6 to 10 s before it refuses a request.
CATCH_UP_ATTEMPT_COUNT_MAX = 10
# Responses are lists of at most thousands of records, of a few hundred bytes each.
RESPONSE_SIZE_MAX_BYTES = 64 * 1024 * 1024
# The longest line of an event stream: a 64 KiB event body, with a margin for its growth as JSON.
LINE_SIZE_MAX_BYTES = 1024 * 1024
_ERROR_SIZE_MAX_BYTES = 64 * 1024
_BYTES = "application/octet-stream"
_CHUNKED = {"Content-Type": _BYTES, "Transfer-Encoding": "chunked"}
# The node's cursors have at most 27 characters.
CURSOR_LENGTH_MAX = 64
_NODE_HINT = (
    "start one with formation node install, or in the foreground with formation node "
    "(if it is still starting: formation status --wait 1m; for a remote node, use --host)"
    if sys.platform == "linux"
    else "nodes need Linux; connect to one: formation context add NAME ssh://USER@HOST"
)


@dataclass(frozen=True, slots=True)
class ServerEvent:
    """One message of an event stream."""

    cursor: str
    """Pass this as `since` to resume after this message."""
    kind: str
    """The event's verb, `gap`, or empty for a message that only advances the cursor."""
    data: dict[str, Any]


class Client:
    """Client for the API of one node. Every failure is raised as a FormationError."""

    def __init__(
        self,
        host: str,
        *,
        find_signer: Callable[[], Signer] | None = None,
        timeout_s: float = RESPONSE_TIMEOUT_S,
        trace: Callable[[str], None] | None = None,
        may_ask: bool = True,
        transport: NodeTransport | None = None,
    ) -> None:
        """Create a client without connecting yet.

        Args:
          host: path of a unix socket (also as `unix://…`), `ssh://USER@HOST`, or `https://HOST:PORT#NODE_ID`.
          find_signer: returns the key that signs requests; needed only for TLS.
          timeout_s: timeout for ordinary requests.
          trace: called with one line per request and one per response, without headers or bodies.
          may_ask: whether ssh may prompt for a password or a host key.
          transport: carries the requests in place of a connection to `host`.

        Raises:
          UsageError: `host` is invalid.
        """
        self.host = host
        self.latest_intent_ms: dict[str, int] = {}
        """When each recent account's latest intent was created, as of the node's last response."""
        self._find_signer = find_signer
        self._timeout_s = timeout_s
        self._trace = trace or (lambda _: None)
        self._address = parse_address(host)
        if self._address.host and not self._address.node_id:
            raise UsageError(f"host: {host} lacks the node id (#NODE_ID)", hint=f"formation context add NAME {host}")
        self._transport = transport or NodeTransport(self._address, may_ask=may_ask)
        with _mapped_errors(host):
            self._http = http_client(self._address, self._transport)
        self._prefix = ""
        self._permit = b""
        self._consistency = consistency.Consistency()

    @property
    def ssh(self) -> SshLink | None:
        """The SSH link to the node's machine; None if the address is not `ssh://`."""
        return self._transport.link

    @cached_property
    def remote_host(self) -> str:
        """The node's hostname or IP address; empty for a Unix socket on this machine."""
        return self.ssh.log_in().hostname if self.ssh else self._address.host

    def close(self) -> None:
        """End the SSH session, unless something else uses it. A later request starts another."""
        self._transport.close()

    def at_node(self, node_id: str, make_permit: Callable[[str], bytes]) -> Client:
        """Return a client for another node, whose requests this node forwards.

        Args:
          node_id: the other node's id.
          make_permit: given that id, signs the permit that the other node requires.
        """
        other = Client(self.host, find_signer=self._find_signer, timeout_s=FORWARDED_TIMEOUT_S, trace=self._trace)
        other._transport = self._transport
        other._prefix = f"/v1/nodes/{segment(node_id)}/api"
        other._permit = make_permit(node_id)
        return other

    def get(
        self, path: str, query: Mapping[str, str] | None = None, *, timeout_s: float | None = None, permit: bytes = b""
    ) -> Any:
        """Send a GET request and return the JSON response.

        Raises:
          FormationError: the error that the node returned, or UnavailableError.
        """
        return self._exchange("GET", _url(path, query), permit=permit, timeout_s=timeout_s or self._timeout_s)

    def fetch(
        self,
        operation: Call[Response],
        *arguments: str,
        query: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
        permit: bytes = b"",
    ) -> Response:
        """Like `get`, for an operation of `formation.api`, with the arguments of its path."""
        path = path_of(operation, *arguments)
        return self._checked(operation, self.get(path, query, timeout_s=timeout_s or operation.timeout_s, permit=permit))

    def post(self, operation: Call[Response], *arguments: str, body: object, timeout_s: float | None = None) -> Response:
        """Like `post_json`, for an operation of `formation.api`, with the arguments of its path."""
        timeout_s = timeout_s or operation.timeout_s or INTENT_TIMEOUT_S
        return self._checked(operation, self.post_json(path_of(operation, *arguments), body, timeout_s=timeout_s))

    def _checked(self, operation: Call[Response], value: object) -> Response:
        is_list = get_origin(operation.response) is list
        if not isinstance(value, list if is_list else dict):
            raise self._bad_response(f"{operation.path} is not {'a list' if is_list else 'an object'}")
        return cast("Response", value)

    def rows(self, path: str, key: str, query: Mapping[str, str] | None = None) -> list[dict[str, Any]]:
        """Fetch a list of records. The response may be the list itself, or an object with the list under `key`."""
        result = self.get(path, query)
        rows = result.get(key) if isinstance(result, dict) else result
        if not isinstance(rows, list):
            raise self._bad_response(f"{path} is not a list")
        return rows

    def post_intent(self, raw: bytes) -> Accepted:
        """Submit a signed intent (COSE bytes) and wait until it is final. Idempotent."""
        result = self._post_data(SUBMIT_INTENT, data=raw, media_type="application/cose")
        if not isinstance(result.get("object_id"), str):
            raise self._bad_response("the response to an intent has no object id")
        return result

    def post_secrets(self, data: bytes) -> str:
        """Upload a VM's secrets to the node and return their digest."""
        result = self._post_data(STORE_SECRETS, data=data, media_type="application/cbor")
        if not isinstance(result.get("digest"), str):
            raise self._bad_response("the response to a secrets upload has no digest")
        return result["digest"]

    def post_sealed_secrets(self, node_id: str, sealed: bytes) -> None:
        """Have the node pass on secrets that are encrypted for the node `node_id`."""
        self.post_bytes(f"/v1/secrets/{segment(node_id)}", sealed, timeout_s=INTENT_TIMEOUT_S)

    def post_secrets_change(self, node_id: str, sealed: bytes) -> tuple[str, bytes]:
        """Have the node pass on a change of secrets, encrypted for the node `node_id`. Returns a digest and its proof."""
        result = self._post_data(CHANGE_SECRETS, node_id, data=sealed, media_type=_BYTES)
        try:
            return str(result["digest"]), bytes.fromhex(result["proof"])
        except (TypeError, KeyError, ValueError) as exc:
            raise self._bad_response("the response to a change of secrets has no digest or proof") from exc

    def post_backup_keys(self, set_id: str, node_id: str, sealed: bytes) -> None:
        """Have the node pass on a backup set's keys, which are encrypted for the node `node_id`."""
        self.post_bytes(f"/v1/backups/{segment(set_id)}/keys/{segment(node_id)}", sealed, timeout_s=INTENT_TIMEOUT_S)

    def ask_placement(self, raw: bytes) -> PlacementPreview:
        """Return where the VM of a signed intent (COSE bytes) would be placed, without submitting the intent."""
        return self._post_data(PREVIEW_PLACEMENT, data=raw, media_type="application/cose")

    def _post_data(self, operation: Call[Response], *arguments: str, data: bytes, media_type: str) -> Response:
        url, headers = _url(path_of(operation, *arguments)), {"Content-Type": media_type}
        return self._checked(operation, self._exchange("POST", url, body=data, headers=headers, timeout_s=INTENT_TIMEOUT_S))

    def post_json(self, path: str, value: Any, *, timeout_s: float = INTENT_TIMEOUT_S) -> Any:
        """Send a JSON POST request and return the JSON response. The node may wait until the change is final.

        Raises:
          FormationError: the error that the node returned, or UnavailableError.
        """
        headers = {"Content-Type": "application/json"}
        return self._exchange("POST", _url(path), body=json.dumps(value).encode(), headers=headers, timeout_s=timeout_s)

    def events(
        self, query: Mapping[str, str | list[str]], *, timeout_s: float = STREAM_TIMEOUT_S
    ) -> Iterator[ServerEvent | None]:
        """Yield the event stream. The first item is None and means that the stream is open, so no later event is missed.

        Raises:
          UnavailableError: the stream broke, or its keep-alives stopped.
        """
        with self._request("GET", _url("/v1/events", query), timeout_s=timeout_s) as response:
            yield None
            yield from _parse_events(self._lines(response))

    def stream(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        permit: bytes = b"",
        timeout_s: float | None = STREAM_TIMEOUT_S,
    ) -> Iterator[bytes]:
        """Yield a streaming response as it arrives. The first item is empty and means that the stream is open.

        Args:
          permit: the owner's signed permit, needed for a VM on another node.
          timeout_s: the longest wait for data; None waits forever.
        """
        with self._request("GET", _url(path, query), permit=permit, timeout_s=timeout_s) as response:
            yield b""
            yield from response.iter_raw()

    def call(self, method: str, target: str, body: bytes) -> Iterator[bytes]:
        """Send any request and yield the response body as it arrives. `target` is the URL's path and query."""
        with self._request(method, quote(target, safe="/?&=%+:,@"), body=body, timeout_s=None) as response:
            yield from response.iter_raw()

    def post_stream(
        self, path: str, query: Mapping[str, str], body: Iterable[bytes], *, permit: bytes = b""
    ) -> Iterator[dict[str, Any]]:
        """Stream a request body, then yield the response's JSON lines as they arrive."""
        # A first build downloads packages. The node reports each step, but a single step can take minutes.
        with self._request("POST", _url(path, query), body=body, headers=_CHUNKED, permit=permit, timeout_s=600.0) as response:
            for line in self._lines(response):
                if line.strip():
                    yield self._object(line)

    def post_bytes(self, path: str, data: bytes, *, timeout_s: float | None = None) -> None:
        """Send a few bytes, such as keys pressed in a console."""
        headers = {"Content-Type": _BYTES}
        with self._request("POST", _url(path), body=data, headers=headers, timeout_s=timeout_s or self._timeout_s) as response:
            _read(response, _ERROR_SIZE_MAX_BYTES)

    @contextmanager
    def duplex(self, path: str, *, permit: bytes = b"") -> Iterator[DuplexStream]:
        """Open a POST request whose body and response stream at the same time, until the block exits.

        Raises:
          FormationError: the node rejected the request, or the connection broke while the response was being read.
        """
        # No timeout, because the command in the guest may be silent indefinitely.
        with self._request("POST", _url(path), headers=_CHUNKED, permit=permit, timeout_s=None, duplex=True) as response:
            yield DuplexStream(response)

    talk = duplex

    def _exchange(self, method: str, url: str, **request: Any) -> Any:
        """Send a request and return its JSON response. Repeat it while the node is catching up with the cluster."""
        attempts_left = CATCH_UP_ATTEMPT_COUNT_MAX
        while True:
            attempts_left -= 1
            try:
                with self._request(method, url, **request) as response:
                    return self._json(response)
            except UnavailableError as error:
                if error.message != CATCHING_UP or not attempts_left:
                    raise

    @contextmanager
    def _request(
        self,
        method: str,
        url: str,
        *,
        timeout_s: float | None,
        body: bytes | Iterable[bytes] = b"",
        headers: Mapping[str, str] | None = None,
        permit: bytes = b"",
        duplex: bool = False,
    ) -> Iterator[httpx.Response]:
        target = self._prefix + url
        # httpx would resolve these, and so request another route.
        if url.startswith("//") or {".", ".."} & set(url.partition("?")[0].split("/")):
            raise UsageError(f"invalid API path {url[:80]!r}", hint="a path cannot start with // or contain . or .. segments")
        with _mapped_errors(self.host):
            request = self._http.build_request(
                method, target, content=body, headers=headers, timeout=timeout_s, extensions={"duplex": duplex}
            )
        if permit := self._permit or permit:
            request.headers["Formation-Permit"] = urlsafe_b64encode(permit).decode()
        if self._address.host:
            # Sign the target as it is sent, which httpx may have normalised. A streamed body is not signed.
            signed_body = body if isinstance(body, bytes) and not duplex else None
            request.headers.update(self._signature(method, request.url.raw_path.decode(), signed_body))
        request.headers[consistency.HEADER], mark = self._consistency.begin()
        began_s = time.monotonic()
        self._trace(f"{method} {target} at {self.host}")
        # Calling the transport directly bypasses httpx's handling of cookies and redirects.
        with _mapped_errors(self.host), closing(self._transport.handle_request(request)) as response:
            self._trace(f"{method} {target}: {response.status_code} after {(time.monotonic() - began_s) * 1000:.0f}ms")
            if response.status_code >= 400:
                raise self._error(response)
            if response.headers.get(consistency.HEADER) == consistency.CURRENT:
                self._consistency.note_current(mark)
            self.latest_intent_ms = consistency.parse_times_ms(response.headers.get(consistency.LATEST_INTENT_HEADER, ""))
            try:
                yield response
            finally:
                if method != "GET":
                    self._consistency.note_write(is_applied_here=target == SUBMIT_INTENT.path)

    def signer(self) -> Signer:
        """Return the account and key of the caller. Raises NotFoundError or UsageError."""
        if self._find_signer is None:
            raise UsageError(f"{self.host} requires signed requests", hint="provide an account key")
        return self._find_signer()

    def _signature(self, method: str, target: str, body: bytes | None) -> dict[str, str]:
        """Return the headers that authenticate the caller. Raises NotFoundError or UsageError."""
        import secrets

        from formation.core.crypto.http_signature import sign_request

        signer = self.signer()
        return sign_request(
            signer.key.sign,
            method=method,
            target=target,
            body=body,
            node_id=self._address.node_id,
            account_id=signer.account_id,
            now_s=int(time.time()),
            nonce=secrets.token_urlsafe(16),
        )

    def _error(self, response: httpx.Response) -> FormationError:
        try:
            with _mapped_errors(self.host):
                problem = json.loads(_read(response, _ERROR_SIZE_MAX_BYTES))
            return error_from_code(str(problem["code"]), str(problem["detail"]), str(problem.get("hint", "")))
        except (ValueError, KeyError, TypeError, FormationError):
            return UnavailableError(
                f"{self.host} returned HTTP {response.status_code} without an error message",
                hint="check that it is a Formation node of the same version, and see its log",
            )

    def _json(self, response: httpx.Response) -> Any:
        data = _read(response, RESPONSE_SIZE_MAX_BYTES)
        try:
            return json.loads(data)
        except ValueError as exc:
            raise self._bad_response("the response is not JSON") from exc

    def _object(self, line: bytes) -> dict[str, Any]:
        try:
            value = json.loads(line)
        except ValueError as exc:
            raise self._bad_response("a response line is not JSON") from exc
        if not isinstance(value, dict):
            raise self._bad_response("a response line is not a JSON object")
        return value

    def _lines(self, response: httpx.Response) -> Iterator[bytes]:
        # `iter_lines` has no length limit, and also splits at characters such as U+2028 that JSON strings may contain.
        rest = b""
        for chunk in response.iter_raw():
            *lines, rest = (rest + chunk).split(b"\n")
            if max(map(len, (*lines, rest))) >= LINE_SIZE_MAX_BYTES:
                raise self._bad_response("a response line is too long")
            yield from lines
        if rest:
            yield rest

    def _bad_response(self, what: str) -> UnavailableError:
        return UnavailableError(
            f"{self.host} does not speak the Formation API: {what}", hint="check that the address belongs to a Formation node"
        )


class DuplexStream:
    """A full-duplex request. One thread at a time may `send` while another calls `receive`."""

    def __init__(self, response: httpx.Response) -> None:
        self._socket: Socket = response.extensions["network_stream"]
        self._chunks = response.iter_raw()

    def send(self, data: bytes) -> None:
        """Send one chunk of the request body.

        Raises:
          OSError: the connection broke; the reading thread gets the detailed error.
        """
        self._socket.sendall(b"%x\r\n%b\r\n" % (len(data), data))

    def receive(self) -> bytes:
        """Return the next bytes of the response, or b"" at its end."""
        return next(self._chunks, b"")

    def abort(self) -> None:
        """Break the connection, which wakes a thread that is in `receive`."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


# Its name in version 0.1.0.
Talk = DuplexStream


def _read(response: httpx.Response, size_max_bytes: int) -> bytes:
    """Read the response body, truncated to a size limit."""
    data = bytearray()
    for chunk in response.iter_raw():
        data += chunk
        if len(data) >= size_max_bytes:
            break
    return bytes(data[:size_max_bytes])


@contextmanager
def _mapped_errors(host: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as exc:
        raise UnavailableError(f"no node is running: there is no socket at {host}", hint=_NODE_HINT) from exc
    except ConnectionRefusedError as exc:
        raise UnavailableError(f"no node is running: connection refused at {host}", hint=_NODE_HINT) from exc
    except PermissionError as exc:
        raise DeniedError(f"cannot connect to {host}: permission denied", hint="run as the user who runs the node") from exc
    except TimeoutError as exc:
        raise UnavailableError(f"the request to the node at {host} timed out", hint="try again, or see the node's log") from exc
    except httpx.RemoteProtocolError as exc:
        # The node stopped, or the stream that it was relaying from another node (a VM's log or console) broke.
        raise UnavailableError(
            f"the response from the node at {host} was cut off",
            hint="check which nodes are up, then try again: formation status",
        ) from exc
    except httpx.InvalidURL as exc:
        raise UsageError(f"cannot build a request to {host}: {exc}", hint="check the address and the arguments") from exc
    except OSError as exc:
        raise UnavailableError(
            f"the connection to the node at {host} broke: {exc}", hint="check that the node is running: formation status"
        ) from exc


def _url(path: str, query: Mapping[str, str | list[str]] | Mapping[str, str] | None = None) -> str:
    return quote(path) + ("?" + urlencode(query, doseq=True) if query else "")


def path_of(operation: Call[Any], *arguments: str) -> str:
    """Fill in an operation's path. Raises UsageError if an argument cannot be a name or id."""
    first, *others = re.split(r"{[\w:]+}", operation.path)
    return first + "".join(segment(argument) + rest for argument, rest in zip(arguments, others, strict=True))


def segment(text: str) -> str:
    """Validate a name or id for use as one URL path segment. `quote` does not escape `/`, so it is rejected here.

    Raises:
      UsageError: the text cannot be a name or id.
    """
    if not text or "/" in text or text in (".", ".."):
        raise UsageError(
            f"{text!r} is neither a name nor an id", hint="list the valid ones: formation vm list, formation image list"
        )
    return text


def _parse_events(lines: Iterator[bytes]) -> Iterator[ServerEvent]:
    """Parse the subset of server-sent events (WHATWG HTML section 9.2) that the node writes."""
    cursor, kind, data = "", "", ""
    is_moved = False
    for raw in lines:
        line = raw.decode("utf-8", "replace").rstrip("\r\n")
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        if not line:
            event = _server_event(cursor, kind, data) if data else ServerEvent(cursor, "", {}) if is_moved else None
            if event is not None:
                yield event
            kind, data, is_moved = "", "", False
        elif field == "id" and len(value) <= CURSOR_LENGTH_MAX:
            cursor, is_moved = value, True
        elif field == "event":
            kind = value
        elif field == "data":
            data += value


def _server_event(cursor: str, kind: str, data: str) -> ServerEvent | None:
    try:
        value = json.loads(data)
    except ValueError:
        return None
    return ServerEvent(cursor, kind, value) if isinstance(value, dict) else None

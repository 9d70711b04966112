"""Node addresses, and the httpx transport that connects to them by unix socket, SSH or TLS.

With `https://HOST:PORT#NODE_ID`, the server's certificate must be signed by the key that the node id encodes. With
`https://HOST:PORT#ca:NODE_ID`, it must be valid for the host according to the system's certificate authorities.
"""

from __future__ import annotations

import math
import selectors
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, TypeAlias
from urllib.parse import urlsplit

import h11
import httpx

from formation import __version__
from formation.client.connections import CURRENT_TRACKER
from formation.client.transport.ssh_address import SCHEME, SshAddress, parse_ssh_address
from formation.core.errors import DeniedError, UsageError

if TYPE_CHECKING:
    import ssl

    from formation.client.transport.ssh import SshLink

DEFAULT_PORT = 443
BY_AUTHORITY = "ca:"
_READ_SIZE_BYTES = 64 * 1024
# A signal that arrives just before a blocking call does not interrupt it, and Python runs the handler only when it returns.
_SIGNAL_DELAY_S_MAX = 0.25
# Some builds of Python for macOS have no poll.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
_HINT = "give the path of a unix socket, ssh://USER@HOST, or https://HOST:PORT#NODE_ID"


Socket: TypeAlias = "socket.socket | TlsSocket"


@dataclass(frozen=True, slots=True)
class Address:
    """The address of a node's API."""

    path: str = ""
    """Path of a unix socket; empty for other addresses."""
    host: str = ""
    port: int = 0
    node_id: str = ""
    """The node that must respond at host and port; empty only while discovering its id."""
    by_authority: bool = False
    """Whether the node uses a certificate from a certificate authority instead of its own."""
    ssh: SshAddress | None = None


def parse_address(text: str) -> Address:
    """Parse a unix socket path, `ssh://[USER@]HOST[:PORT][/SOCKET]` or `https://HOST:PORT#NODE_ID`. Raises UsageError."""
    if text.startswith(SCHEME):
        return Address(ssh=parse_ssh_address(text))
    if text.startswith("https://"):
        from formation.core.ids import public_key_of_node

        try:
            parts = urlsplit(text)
            port = parts.port or DEFAULT_PORT
        except ValueError as exc:
            raise UsageError(f"host: {text!r} is not an address", hint=_HINT) from exc
        if not parts.hostname or parts.path not in ("", "/") or parts.query or parts.username is not None:
            raise UsageError(f"host: {text!r} is not an address", hint=_HINT)
        node_id = parts.fragment.removeprefix(BY_AUTHORITY)
        if parts.fragment:
            public_key_of_node(node_id)
        return Address(host=parts.hostname, port=port, node_id=node_id, by_authority=node_id != parts.fragment)
    path = text.removeprefix("unix://")
    if "://" in path or not path:
        raise UsageError(f"host: {text!r} is not an address", hint=_HINT)
    return Address(path=path)


class NodeTransport(httpx.BaseTransport):
    """Sends each request on a new connection, after verifying the node's identity. Socket errors are raised as OSError.

    httpx's default transport (httpcore) does not fit: it cannot stream a request and its response at the same time, it cannot
    be interrupted from another thread, and it imports trio, which would add about 100 ms to every CLI command.

    With the request extension `duplex`, only the head is sent. The caller then writes the body to the socket in the response
    extension `network_stream`.
    """

    def __init__(self, address: Address, *, may_ask: bool = True) -> None:
        self._address, self._may_ask = address, may_ask
        self._link: SshLink | None = None

    @property
    def link(self) -> SshLink | None:
        """The link for an SSH address, which may not have logged in yet; None for any other address."""
        if self._link is None and self._address.ssh is not None:
            from formation.client.transport.ssh import link_to

            self._link = link_to(self._address.ssh, may_ask=self._may_ask)
        return self._link

    def close(self) -> None:
        """Release the SSH link. It ends unless a stream or another client uses it."""
        self._link = None

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send the request, and return once the response's head has arrived."""
        timeout_s = request.extensions.get("timeout", {}).get("read")
        exchange = _Exchange(link.connect("api", timeout_s) if (link := self.link) else _connect(self._address, timeout_s))
        try:
            if (held := CURRENT_TRACKER.get()) is not None:
                held.add(exchange.socket)
            # A node that rejects a large body responds and closes before reading all of it. That response has the reason.
            with suppress(BrokenPipeError, ConnectionResetError):
                exchange.send(request)
            head = exchange.receive_head()
        except BaseException:
            exchange.close()
            raise
        extensions = {"network_stream": exchange.socket}
        return httpx.Response(head.status_code, headers=head.headers.raw_items(), stream=exchange, extensions=extensions)


class _Exchange(httpx.SyncByteStream):
    """One request and its response. Iterating yields the response body."""

    def __init__(self, socket: Socket) -> None:
        self.socket = socket
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_READ_SIZE_BYTES)

    def send(self, request: httpx.Request) -> None:
        self._write(h11.Request(method=request.method, target=request.url.raw_path, headers=request.headers.raw))
        if not request.extensions.get("duplex"):
            assert isinstance(request.stream, httpx.SyncByteStream)
            # An empty chunk would end a chunked body.
            for chunk in filter(None, request.stream):
                self._write(h11.Data(data=chunk))
            self._write(h11.EndOfMessage())

    def receive_head(self) -> h11.Response:
        try:
            while not isinstance(event := self._read(), h11.Response):
                pass
        except httpx.RemoteProtocolError as exc:
            raise ConnectionError("no valid HTTP response was received") from exc
        return event

    def __iter__(self) -> Iterator[bytes]:
        while isinstance(event := self._read(), h11.Data):
            yield bytes(event.data)

    def close(self) -> None:
        self.socket.close()

    def _write(self, event: h11.Request | h11.Data | h11.EndOfMessage) -> None:
        if data := self._http.send(event):
            self.socket.sendall(data)

    def _read(self) -> object:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(self._receive())
        except h11.RemoteProtocolError as exc:
            raise httpx.RemoteProtocolError(str(exc)) from exc
        return event

    def _receive(self) -> bytes:
        return self.socket.recv(_READ_SIZE_BYTES) if isinstance(self.socket, TlsSocket) else _receive(self.socket)


def _receive(raw: socket.socket) -> bytes:
    """Read as `recv` does, but let signal handlers run while the node is silent."""
    timeout_s, readable = raw.gettimeout(), _Selector()
    deadline_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
    # `recv` reports a closed socket.
    if (number := raw.fileno()) >= 0:
        readable.register(number, selectors.EVENT_READ)
        while not readable.select(min(_SIGNAL_DELAY_S_MAX, max(0.0, deadline_s - time.monotonic()))):
            if time.monotonic() >= deadline_s:
                raise TimeoutError("timed out")
    return raw.recv(_READ_SIZE_BYTES)


def http_client(address: Address, transport: NodeTransport | None = None) -> httpx.Client:
    """Return an httpx client for the node at `address`. It ignores proxy variables and does not accept compression."""
    base_url = httpx.URL(scheme="https", host=address.host, port=address.port) if address.host else "http://localhost"
    # Without the version, a response has only the fields that the client of version 0.2.0 can decode.
    headers = {"Accept-Encoding": "identity", "Formation-Version": __version__}
    return httpx.Client(transport=transport or NodeTransport(address), base_url=base_url, headers=headers, trust_env=False)


def discover_node(address: Address, *, timeout_s: float) -> str:
    """Discover the node at an address, and return the URL fragment that identifies it, for the user to confirm.

    Raises:
      OSError: the connection failed.
      DeniedError: the certificate is neither a node's own nor valid for the host.
    """
    from formation.core.crypto.http_signature import NODE_HEADER

    line, found = _dial_any(address, timeout_s)
    line.close()
    if found:
        return found
    with http_client(replace(address, by_authority=True)).stream("GET", "/v1/status", timeout=timeout_s) as response:
        return BY_AUTHORITY + str(response.headers.get(NODE_HEADER, ""))


def _connect(address: Address, timeout_s: float | None) -> Socket:
    """Connect to the node and verify its identity.

    Raises:
      OSError: the connection failed.
      DeniedError: the server is not the expected node.
    """
    if address.path:
        unix = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            unix.settimeout(timeout_s)
            unix.connect(address.path)
        except BaseException:
            unix.close()
            raise
        return unix
    if address.by_authority:
        return _dial_known(address, timeout_s)
    line, found = _dial_any(address, timeout_s)
    if found == address.node_id:
        return line
    line.close()
    actual = f"is node {found}" if found else "has no node certificate"
    raise DeniedError(
        f"the server at {address.host}:{address.port} {actual}; expected node {address.node_id}",
        hint="the connection may be intercepted; if the operator replaced the node, add it again: formation context add",
    )


def _dial_any(address: Address, timeout_s: float | None) -> tuple[TlsSocket, str]:
    """Connect over TLS without verification. Also returns the node id that the certificate proves, or an empty string."""
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    line = _dial(address, context, timeout_s)
    try:
        return line, node_of_certificate(line.certificate())
    except BaseException:
        line.close()
        raise


def _dial_known(address: Address, timeout_s: float | None) -> TlsSocket:
    """Connect over TLS and verify the certificate against the system's certificate authorities."""
    import ssl

    from formation.core.crypto.trust_store import default_context

    try:
        return _dial(address, default_context(), timeout_s)
    except ssl.SSLCertVerificationError as exc:
        raise DeniedError(
            f"the certificate of {address.host}:{address.port} is not signed by a trusted authority: {exc.verify_message}",
            hint="if the node uses its own certificate, omit ca: from the address: formation context add",
        ) from exc


def _dial(address: Address, context: ssl.SSLContext, timeout_s: float | None) -> TlsSocket:
    raw = socket.create_connection((address.host, address.port), timeout_s)
    try:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return TlsSocket(raw, context, address.host)
    except BaseException:
        raw.close()
        raise


def node_of_certificate(certificate: bytes) -> str:
    """Return the node id that a DER certificate proves; empty if it is not a node's own certificate.

    Raises:
      DeniedError: the certificate names a node that did not sign it.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    from formation.core.crypto.node_certificate import EXTENSION_OID, node_of_extension

    try:
        parsed = x509.load_der_x509_certificate(certificate)
        value = parsed.extensions.get_extension_for_oid(x509.ObjectIdentifier(EXTENSION_OID)).value
        key = parsed.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    except x509.ExtensionNotFound:
        return ""
    except ValueError as exc:
        raise DeniedError(
            f"cannot parse the server's certificate: {exc}", hint="check that the address belongs to a Formation node"
        ) from exc
    assert isinstance(value, x509.UnrecognizedExtension)
    return node_of_extension(value.value, key)


class TlsSocket:
    """A TLS connection that one thread can read while others write, which `ssl.SSLSocket` does not allow.

    TLS runs on memory buffers under a lock. That lock is never held during network I/O, so a reader does not block writers.
    """

    def __init__(self, raw: socket.socket, context: ssl.SSLContext, host: str) -> None:
        """Perform the TLS handshake.

        Raises:
          OSError: the connection broke, or the certificate was rejected.
        """
        import ssl

        self._want_read = ssl.SSLWantReadError
        self._at_end = (ssl.SSLZeroReturnError, ssl.SSLEOFError)
        self._raw = raw
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self._state, self._sending = threading.Lock(), threading.Lock()
        self._shake_hands()

    def _shake_hands(self) -> None:
        is_done = False
        while not is_done:
            try:
                self._tls.do_handshake()
                is_done = True
            except self._want_read:
                pass
            if self._outgoing.pending:
                self._raw.sendall(self._outgoing.read())
            if not is_done:
                self._take(_receive(self._raw))

    def _take(self, data: bytes) -> None:
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def certificate(self) -> bytes:
        """Return the server's certificate in DER."""
        return self._tls.getpeercert(binary_form=True) or b""

    def sendall(self, data: bytes) -> None:
        """Send all of `data`, as `socket.sendall` does."""
        with self._sending:
            with self._state:
                view = memoryview(data)
                while view:
                    view = view[self._tls.write(view) :]
                # Records queued by a read (a key update) are also sent here, the only place that keeps records in order.
                encrypted = self._outgoing.read()
            self._raw.sendall(encrypted)

    def recv(self, size_bytes: int) -> bytes:
        """Return the next bytes, or b"" at the end. An unclean end is no error here, because HTTP framing detects it."""
        while True:
            with self._state:
                try:
                    return self._tls.read(size_bytes)
                except self._want_read:
                    pass
                except self._at_end:
                    return b""
            data = _receive(self._raw)
            with self._state:
                self._take(data)

    def shutdown(self, how: int) -> None:
        """Shut the connection down, which wakes blocked readers and writers."""
        self._raw.shutdown(how)

    def close(self) -> None:
        """Close the socket."""
        self._raw.close()

"""A client that pulls manifests and blobs from a registry (OCI distribution specification 1.1, "Pull").

1. TLS is required except on loopback, and for a mirror that is configured with `http://`. Redirects follow the same rule, so a
remote registry cannot downgrade to plaintext or point us at a loopback address.
2. A login is never in a URL, and goes only to the registry and the token server that the registry itself names. Another
registry to which it redirects is used anonymously.
3. Manifests are verified here, and blobs by the store.
4. Interrupted downloads resume. Requests to a busy registry are retried a few times, honouring Retry-After.
"""

from __future__ import annotations

import ipaddress
import re
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from email.utils import parsedate_to_datetime
from typing import Annotated, TypeVar

import httpx
import msgspec
import structlog
import trio

from formation.core.crypto.registry_login import ANONYMOUS, Credentials
from formation.core.crypto.trust_store import trust_store
from formation.core.errors import DeniedError, FormationError, NotFoundError, RemoteFault, UnavailableError, UsageError
from formation.core.ids import Digest, digest_of
from formation.core.linux.proxy import proxy_for
from formation.core.units import KIB, MIB
from formation.pack.oci.registry_auth import Challenge, parse_challenge
from formation.pack.oci.schema import DOCUMENT_SIZE_MAX_BYTES, INDEX_TYPES, MANIFEST_TYPES
from formation.pack.store.blobs import PartialBlob

# Attempts without progress. After about half a minute of backoff, the user should see the error.
ATTEMPT_COUNT_MAX = 5
# If the first connection fails, the name is usually mistyped, so report it quickly.
_ABSENT_COUNT_MAX = 2
# Once a registry has responded, a failed connection is an outage. These attempts span a minute; Docker's span 50 s.
OUTAGE_ATTEMPT_COUNT_MAX = 7
_WAIT_S_FIRST = 1.0
# Rate limits can ask for hours of waiting. Fail instead.
_WAIT_S_MAX = 30.0
# Registries redirect blob requests to a CDN, which may redirect again.
_REDIRECT_COUNT_MAX = 5
_PORT_MAX = 65535
_TIMEOUT_S, _CONNECT_TIMEOUT_S = 30.0, 10.0
# Each piece is written in a thread (50 us per call) and must arrive in time, which sets a minimum rate of 9 KB/s.
_PIECE_SIZE_BYTES = 1 * MIB
_PIECE_TIMEOUT_S = 120.0
_TOKEN_SIZE_MAX_BYTES = 64 * KIB
_ERROR_SIZE_MAX_BYTES = 16 * KIB
_ACCEPT = ", ".join((*INDEX_TYPES, *MANIFEST_TYPES))
# Docker Hub's API host differs from its name.
_HOSTS = {"docker.io": "registry-1.docker.io"}

T = TypeVar("T")

log = structlog.get_logger(__name__)


_HeaderText = Annotated[str, msgspec.Meta(pattern=r"\A[ -~]*\Z")]


class _Token(msgspec.Struct):
    token: _HeaderText = ""
    access_token: _HeaderText = ""


class _Error(msgspec.Struct):
    code: str = ""
    message: str = ""


class _Errors(msgspec.Struct):
    errors: list[_Error] = []


class Registry:
    """A client for one repository. Use as an async context manager.

    Args:
      host: the registry's host, with an optional port.
      repository: such as `library/alpine`.
      scheme: by default `http` on loopback, and otherwise `https`.
      may_retry: False if another server can be asked instead.
    """

    def __init__(
        self, host: str, repository: str, *, credentials: Credentials = ANONYMOUS, scheme: str = "", may_retry: bool = True
    ) -> None:
        if host == "docker.io" and "/" not in repository:
            repository = f"library/{repository}"
        self._name = f"{host}/{repository}"
        self._login_command = "docker login" if host == "docker.io" else f"docker login {host}"
        self._login_hint = f"check the name; for a private image, run {self._login_command} (or podman login) first"
        self._is_local = _is_loopback(host)
        scheme = scheme or ("http" if self._is_local else "https")
        self._may_retry = may_retry
        self._has_responded = False
        self._base = f"{scheme}://{_HOSTS.get(host, host)}/v2/{repository}"
        self._repository, self._credentials = repository, credentials
        self._authorizations: dict[tuple[str, bytes], str] = {}
        """The Authorization header for each origin that has asked for one."""
        self._clients: dict[tuple[str, str], httpx.AsyncClient] = {}
        """The HTTP clients are keyed by scheme and proxy."""

    async def __aenter__(self) -> Registry:
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self._clients.values():
            await client.aclose()

    async def resolve_tag(self, tag: str) -> Digest | None:
        """Return the digest that the registry claims for a tag, or None if it gives none. Does not retry.

        The request is a HEAD, which Docker Hub does not count as a pull.

        Raises:
          UnavailableError: the registry is unreachable or busy.
        """
        try:
            async with self._open_response(f"{self._base}/manifests/{tag}", {"Accept": _ACCEPT}, method="HEAD") as response:
                digest = response.headers.get("docker-content-digest", "")
        except (DeniedError, NotFoundError, UsageError):
            return None  # Only the response to a GET has the reason.
        return Digest(digest) if re.fullmatch(r"sha256:[0-9a-f]{64}", digest) else None

    async def fetch_document(self, reference: str) -> bytes:
        """Fetch a manifest or index by tag or digest.

        Raises:
          NotFoundError: the registry does not have it.
          DeniedError: credentials are missing or wrong.
          UnavailableError: the registry is unreachable or busy.
          UsageError: the response is invalid.
        """
        data = await self._retrying(lambda: self._read(f"{self._base}/manifests/{reference}", {"Accept": _ACCEPT}))
        if reference.startswith("sha256:") and digest_of(data) != reference:
            raise UsageError(
                f"the manifest from {self._name} does not match digest {reference[:19]}", hint="try another registry"
            )
        return data

    async def fetch_small(self, digest: Digest) -> bytes:
        """Fetch a small blob, such as a config. Raises the same errors as `fetch_document`."""
        data = await self._retrying(lambda: self._read(f"{self._base}/blobs/{digest}", {}))
        if digest_of(data) != digest:
            raise UsageError(f"the blob from {self._name} does not match digest {digest[:19]}", hint="try another registry")
        return data

    async def fetch_blob(self, digest: Digest, partial: PartialBlob, on_bytes: Callable[[int], None]) -> None:
        """Download the rest of `partial` and add it to the store, calling `on_bytes` with each count received.

        Raises:
          UsageError: the content does not match the digest.
          HostError: a disk error.
          UnavailableError, DeniedError, NotFoundError: as for `fetch_document`.
        """

        async def go_on() -> None:
            if partial.offset < partial.size_bytes:
                await self._fetch_rest(f"{self._base}/blobs/{digest}", partial, on_bytes)
            if partial.offset < partial.size_bytes:
                raise BusyError(
                    f"the download from {self._name} was interrupted", hint="try again; the download resumes where it stopped"
                )

        # Resumed data may have come from another source, so after a digest mismatch download the whole blob once more.
        for may_go_on in (partial.offset > 0, False):
            await self._retrying(go_on, progress=lambda: partial.offset)
            try:
                await trio.to_thread.run_sync(partial.finish)
            except RemoteFault as exc:
                if not may_go_on:
                    raise UsageError(
                        f"the blob from {self._name} does not match digest {digest[:19]}", hint="try another registry"
                    ) from exc
            else:
                return

    async def _fetch_rest(self, url: str, partial: PartialBlob, on_bytes: Callable[[int], None]) -> None:
        headers = {"Range": f"bytes={partial.offset}-"} if partial.offset else {}
        async with self._open_response(url, headers) as response:
            start = response.headers.get("content-range", "").removeprefix("bytes ").partition("-")[0]
            if partial.offset and (response.status_code != httpx.codes.PARTIAL_CONTENT or start != str(partial.offset)):
                # The registry ignored the range request.
                await trio.to_thread.run_sync(partial.restart)
            buffer = bytearray()

            async def flush() -> None:
                data = bytes(buffer)
                buffer.clear()
                await trio.to_thread.run_sync(partial.append, data)
                on_bytes(len(data))

            with trio.move_on_after(_PIECE_TIMEOUT_S) as patience:
                try:
                    async for piece in response.aiter_raw():
                        if partial.offset + len(buffer) + len(piece) > partial.size_bytes:
                            raise UsageError(
                                f"{self._name} sent more bytes than the blob's declared size", hint="try another registry"
                            )
                        buffer += piece
                        if len(buffer) >= _PIECE_SIZE_BYTES:
                            await flush()
                            patience.deadline = trio.current_time() + _PIECE_TIMEOUT_S
                finally:
                    # Keep the received bytes, even on an error or cancellation.
                    if buffer:
                        with trio.CancelScope(shield=True):
                            await flush()

    # ---- requests

    async def _read(self, url: str, headers: Mapping[str, str]) -> bytes:
        data = b""
        async with self._open_response(url, headers) as response:
            async for piece in response.aiter_raw():
                data += piece
                if len(data) > DOCUMENT_SIZE_MAX_BYTES:
                    raise UsageError(
                        f"{self._name} sent a manifest or config that exceeds the size limit", hint="try another registry"
                    )
        return data

    async def _retrying(self, action: Callable[[], Awaitable[T]], *, progress: Callable[[], int] = lambda: 0) -> T:
        """Run `action`, retrying while the registry is busy or the connection fails."""
        attempt, reached = 0, progress()
        while True:
            try:
                return await action()
            except BusyError as exc:
                attempt = attempt + 1 if progress() <= reached else 1
                reached = progress()
                wait_s = exc.wait_s or min(_WAIT_S_FIRST * 2 ** (attempt - 1), _WAIT_S_MAX)
                if not self._may_retry or attempt >= exc.attempt_count_max or wait_s > _WAIT_S_MAX:
                    raise
                log.info("registry.retry", registry=self._name, error=exc.message, wait_s=wait_s)
            await trio.sleep(wait_s)

    @asynccontextmanager
    async def _open_response(
        self, url: str, headers: Mapping[str, str], *, method: str = "GET"
    ) -> AsyncIterator[httpx.Response]:
        """Send a request, handling authentication and redirects, and yield the successful response."""
        try:
            response = await self._follow(method, url, headers)
            try:
                if response.is_error:
                    raise await self._refusal(response)
                yield response
            finally:
                await response.aclose()
        except (httpx.InvalidURL, UnicodeError) as exc:
            # Invalid punycode raises UnicodeError.
            raise UsageError(f"{self._name} redirected to an invalid URL", hint="try another registry") from exc
        except httpx.TransportError as exc:
            detail = _cause_of(exc)
            if "CERTIFICATE_VERIFY_FAILED" in detail:
                hint = "add its certificate authority to the node's certificate store, or set SSL_CERT_FILE to its file"
                raise UnavailableError(f"the TLS certificate of {self._name} is not trusted", hint=hint) from exc
            if self._has_responded:
                hint = "check the node's network, and try again; the download resumes where it stopped"
                attempt_count_max = OUTAGE_ATTEMPT_COUNT_MAX
            else:
                hint = "check the registry's name, and the node's network and proxy"
                attempt_count_max = _ABSENT_COUNT_MAX if isinstance(exc, httpx.ConnectError) else ATTEMPT_COUNT_MAX
            gone = BusyError(f"{self._name} is not reachable: {detail}", hint=hint)
            gone.attempt_count_max = attempt_count_max
            raise gone from exc

    async def _follow(self, method: str, url: str, headers: Mapping[str, str]) -> httpx.Response:
        """Follow redirects, answer at most one challenge at each address, and return the final response."""
        for _ in range(_REDIRECT_COUNT_MAX + 1):
            place = self._checked(url)
            response = await self._send(method, place, {**headers, **self._authorization_for(place)})
            self._has_responded = True
            if response.status_code == httpx.codes.UNAUTHORIZED and (challenge := _challenge_of(response)):
                await response.aclose()
                is_home = _origin(place) == _origin(httpx.URL(self._base))
                self._authorizations[_origin(place)] = await self._authorize(challenge, is_home=is_home)
                response = await self._send(method, place, {**headers, **self._authorization_for(place)})
            if response.next_request is None:
                return response
            url = str(response.next_request.url)
            await response.aclose()
        raise UsageError(f"{self._name} redirected too many times", hint="try another registry")

    def _authorization_for(self, place: httpx.URL) -> dict[str, str]:
        known = self._authorizations.get(_origin(place))
        return {"Authorization": known} if known else {}

    async def _send(
        self, method: str, place: httpx.URL, headers: Mapping[str, str], form: Mapping[str, str] | None = None
    ) -> httpx.Response:
        client = self._client_for(place)
        try:
            request = client.build_request(method, place, headers={"Accept-Encoding": "identity", **headers}, data=form)
            return await client.send(request, stream=True)
        except ValueError as exc:
            # httpx parses `Location` eagerly and lets urllib's ValueError through.
            raise httpx.InvalidURL(str(exc)) from exc

    def _client_for(self, place: httpx.URL) -> httpx.AsyncClient:
        """Return a client for the host's proxy and certificate store. httpx's own support fails on common settings."""
        proxy = proxy_for(place.scheme, place.host, place.port)
        if (place.scheme, proxy) not in self._clients:
            # Plain HTTP needs no certificates, but httpx would load its own.
            store = trust_store() if place.scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            self._clients[place.scheme, proxy] = httpx.AsyncClient(
                timeout=httpx.Timeout(_TIMEOUT_S, connect=_CONNECT_TIMEOUT_S),
                trust_env=False,
                verify=store or True,
                proxy=httpx.Proxy(proxy, ssl_context=trust_store() if proxy.startswith("https:") else None) if proxy else None,
            )
        return self._clients[place.scheme, proxy]

    def _checked(self, url: str) -> httpx.URL:
        place = httpx.URL(url)
        if not place.host or not 0 <= (place.port or 0) <= _PORT_MAX:
            raise httpx.InvalidURL("no such host or port")
        is_local = _is_loopback(place.host)
        may_be_plain = is_local or _origin(place) == _origin(httpx.URL(self._base))
        if (is_local and not self._is_local) or place.scheme not in (("http", "https") if may_be_plain else ("https",)):
            raise UsageError(
                f"{self._name} redirected to {str(place)[:80]!r}, which is not allowed", hint="try another registry"
            )
        return place

    async def _authorize(self, challenge: Challenge, *, is_home: bool) -> str:
        """Return the Authorization header for a challenge. `is_home`: it came from the registry itself."""
        credentials = self._credentials if is_home else ANONYMOUS
        basic = f"Basic {credentials.basic}" if credentials.basic else ""
        if challenge.scheme == "basic":
            if not basic:
                who = self._name if is_home else f"the server to which {self._name} redirects"
                raise DeniedError(f"{who} requires a username and password", hint=self._login_hint)
            return basic
        scope = f"repository:{self._repository}:pull"
        query = {"service": challenge.service, "scope": scope if is_home else challenge.scope or scope}
        place = self._checked(challenge.realm)
        if credentials.identity_token:
            grant = {"grant_type": "refresh_token", "refresh_token": credentials.identity_token, "client_id": "formation"}
            response = await self._send("POST", place, {}, query | grant)
        else:
            response = await self._send("GET", place.copy_merge_params(query), {"Authorization": basic} if basic else {})
        try:
            if response.is_error:
                raise await self._refusal(response)
            raw = await _read_start(response, _TOKEN_SIZE_MAX_BYTES)
            answer = msgspec.json.decode(raw, type=_Token)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise UsageError(f"the token server of {self._name} returned no valid token", hint="try another registry") from None
        finally:
            await response.aclose()
        return f"Bearer {answer.token or answer.access_token}"

    async def _refusal(self, response: httpx.Response) -> FormationError:
        """Convert an error response to an exception."""
        raw = await _read_start(response, _ERROR_SIZE_MAX_BYTES)
        try:
            errors = msgspec.json.decode(raw, type=_Errors).errors
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            errors = []
        words = (errors[0].message or errors[0].code) if errors else response.reason_phrase
        detail = "".join(letter for letter in words[:200] if letter.isprintable())
        status = response.status_code
        if status in (httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN):
            return DeniedError(f"{self._name} does not exist or is private: {detail}", hint=self._login_hint)
        if status == httpx.codes.NOT_FOUND:
            return NotFoundError(f"{self._name} was not found: {detail}", hint="check its name and tag")
        if status == httpx.codes.TOO_MANY_REQUESTS or response.is_server_error:
            hint = "try again later"
            if status == httpx.codes.TOO_MANY_REQUESTS and self._credentials == ANONYMOUS:
                hint = f"a login raises the pull limit: run {self._login_command} (or podman login), or try again later"
            elif status == httpx.codes.TOO_MANY_REQUESTS:
                hint = "the login has reached its pull limit; try again later"
            busy = BusyError(f"{self._name} is busy: {status} {detail}", hint=hint)
            busy.wait_s = _retry_after_s(response.headers.get("retry-after", ""))
            return busy
        return UsageError(f"{self._name} rejected the request: {status} {detail}", hint="check its name and tag")


class BusyError(UnavailableError):
    """A failure that a retry may fix."""

    wait_s = 0.0
    """The registry's Retry-After; 0: none."""
    attempt_count_max = ATTEMPT_COUNT_MAX


def _retry_after_s(header: str) -> float:
    """Parse seconds or a date (RFC 9110 section 10.2.3); 0 if it is neither."""
    if header.isdecimal():
        return float(header) if len(header) < 10 else 0.0
    try:
        return max(0.0, parsedate_to_datetime(header).timestamp() - time.time())
    except (ValueError, OverflowError):
        return 0.0


async def _read_start(response: httpx.Response, size_max_bytes: int) -> bytes:
    data = b""
    async for piece in response.aiter_raw():
        data += piece
        if len(data) >= size_max_bytes:
            break
    return data[:size_max_bytes]


def _cause_of(error: BaseException) -> str:
    """Return the first message among an error's causes. trio wraps a TLS error in one that has no message."""
    cause: BaseException | None = error
    while cause is not None and not str(cause):
        cause = cause.__cause__ or cause.__context__
    return str(cause)[:200] if cause else type(error).__name__


def _origin(place: httpx.URL) -> tuple[str, bytes]:
    return place.scheme, place.netloc


def _challenge_of(response: httpx.Response) -> Challenge | None:
    return parse_challenge(response.headers.get("www-authenticate", ""))


def _is_loopback(host: str) -> bool:
    """Whether a host, with an optional port, is a loopback address or localhost."""
    name = (
        host.partition("]")[0].lstrip("[") if host.startswith("[") else host if host.count(":") > 1 else host.partition(":")[0]
    )
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return name == "localhost"

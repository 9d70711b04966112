"""Gets manifests and blobs from a registry (OCI distribution API v2). The only file that imports httpx.

Rules:
1. TLS always, but for a registry on this machine; where an answer sends us is held to the same, so that no registry can have us
   speak in clear, or ask this machine's own services.
2. Passwords and tokens go to the host that asked for them, in a header, and nowhere else.
3. A manifest is checked against its digest here, a blob by the store that keeps it.
4. What breaks off goes on where it stopped; a registry that is busy is asked again as it says, a few times.

Source: OCI distribution specification 1.1, "Pull".
"""

from __future__ import annotations

import ipaddress
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from types import TracebackType
from typing import Annotated, TypeVar

import httpx
import msgspec
import structlog
import trio

from formation.core.errors import DeniedError, FormationError, NotFoundError, RemoteFault, UnavailableError, UsageError
from formation.core.ids import Digest, digest_of
from formation.core.units import KIB, MIB
from formation.pack.blobs import PartialBlob
from formation.pack.oci_wire import DOCUMENT_SIZE_MAX_BYTES, INDEX_TYPES, MANIFEST_TYPES
from formation.pack.registry_auth import CREDENTIALS_VARIABLE, Challenge, parse_challenge

# Attempts without anything new in between. The last waits make half a minute: what lasts longer is worth telling.
ATTEMPT_COUNT_MAX = 5
# Where nobody answers at all, a name is mostly wrong, and somebody waits to be told.
_ABSENT_COUNT_MAX = 2
_WAIT_S_FIRST = 1.0
# Registries that limit how often one may ask name hours; nobody waits for those.
_WAIT_S_MAX = 30.0
# Registries hand blobs to a store near us, which may do so again.
_REDIRECT_COUNT_MAX = 5
_PORT_MAX = 65535
_TIMEOUT = httpx.Timeout(30.0, connect=10.0)
# A piece is written by a thread (50 us), and must come in time: 9 KB/s is no registry, but somebody who holds us.
_PIECE_SIZE_BYTES = 1 * MIB
_PIECE_TIMEOUT_S = 120.0
_TOKEN_SIZE_MAX_BYTES = 64 * KIB
_ERROR_SIZE_MAX_BYTES = 16 * KIB
_ACCEPT = ", ".join((*INDEX_TYPES, *MANIFEST_TYPES))
# The one registry whose name is not its host's.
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
    """One repository of a registry; an async context manager.

    Args:
      host: as in a reference, with its port if it has one.
      repository: such as `library/alpine`.
      credentials: host -> `Basic` credentials.
    """

    def __init__(self, host: str, repository: str, *, credentials: Mapping[str, str]) -> None:
        if host == "docker.io" and "/" not in repository:
            repository = f"library/{repository}"
        self._name = f"{host}/{repository}"
        self._is_local = _is_loopback(host)
        self._base = f"http{'' if self._is_local else 's'}://{_HOSTS.get(host, host)}/v2/{repository}"
        self._repository, self._credentials = repository, credentials.get(host, "")
        self._authorization = ""
        # A proxy leads to other machines; httpx would ask it for this one, too.
        self._client = httpx.AsyncClient(timeout=_TIMEOUT, trust_env=not self._is_local)

    async def __aenter__(self) -> Registry:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None) -> None:
        await self._client.aclose()

    async def fetch_document(self, reference: str) -> bytes:
        """A manifest or index.

        Args:
          reference: tag or digest.

        Raises:
          NotFoundError: the registry has none.
          DeniedError: it wants a name and a password, or others.
          UnavailableError: it is not reachable, or busy.
          UsageError: what it gives is not what was asked for.
        """
        data = await self._retrying(lambda: self._read(f"{self._base}/manifests/{reference}", {"Accept": _ACCEPT}))
        if reference.startswith("sha256:") and digest_of(data) != reference:
            raise UsageError(f"{self._name} gave another manifest than {reference[:19]}", hint="ask another registry")
        return data

    async def fetch_small(self, digest: Digest) -> bytes:
        """A small blob, such as a config; raises as `fetch_document`."""
        data = await self._retrying(lambda: self._read(f"{self._base}/blobs/{digest}", {}))
        if digest_of(data) != digest:
            raise UsageError(f"{self._name} gave other bytes than {digest[:19]}", hint="ask another registry")
        return data

    async def fetch_blob(self, digest: Digest, partial: PartialBlob, on_bytes: Callable[[int], None]) -> None:
        """Get a blob's missing bytes into the store.

        Args:
          digest: its name.
          partial: where it goes; what is there already is not fetched again.
          on_bytes: told each count of bytes that came.

        Raises:
          UsageError: the bytes are not those that the digest names.
          HostError: the disk is full or says no.
          UnavailableError, DeniedError, NotFoundError: as `fetch_document`.
        """

        async def go_on() -> None:
            if partial.offset < partial.size_bytes:
                await self._fetch_rest(f"{self._base}/blobs/{digest}", partial, on_bytes)
            if partial.offset < partial.size_bytes:
                raise _BusyError(f"{self._name} broke off", hint="try again: what came is kept")

        # What was there may be somebody else's fault, and is forgotten by then: all of it comes from here the second time.
        for may_go_on in (partial.offset > 0, False):
            await self._retrying(go_on, progress=lambda: partial.offset)
            try:
                await trio.to_thread.run_sync(partial.finish)
            except RemoteFault as exc:
                if not may_go_on:
                    raise UsageError(f"{self._name} gave other bytes than {digest[:19]}", hint="ask another registry") from exc
            else:
                return

    async def _fetch_rest(self, url: str, partial: PartialBlob, on_bytes: Callable[[int], None]) -> None:
        headers = {"Range": f"bytes={partial.offset}-"} if partial.offset else {}
        async with self._answer(url, headers) as response:
            start = response.headers.get("content-range", "").removeprefix("bytes ").partition("-")[0]
            if partial.offset and (response.status_code != httpx.codes.PARTIAL_CONTENT or start != str(partial.offset)):
                # It begins anew, and so do we.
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
                            raise UsageError(f"{self._name} gives more bytes than it said", hint="ask another registry")
                        buffer += piece
                        if len(buffer) >= _PIECE_SIZE_BYTES:
                            await flush()
                            patience.deadline = trio.current_time() + _PIECE_TIMEOUT_S
                finally:
                    # What came is kept, whatever ends this.
                    if buffer:
                        with trio.CancelScope(shield=True):
                            await flush()

    # ---- requests

    async def _read(self, url: str, headers: Mapping[str, str]) -> bytes:
        data = b""
        async with self._answer(url, headers) as response:
            async for piece in response.aiter_raw():
                data += piece
                if len(data) > DOCUMENT_SIZE_MAX_BYTES:
                    raise UsageError(f"{self._name} gives a manifest that never ends", hint="ask another registry")
        return data

    async def _retrying(self, action: Callable[[], Awaitable[T]], *, progress: Callable[[], int] = lambda: 0) -> T:
        """What `action` gives, tried again while the registry is busy or breaks off."""
        attempt, reached = 0, progress()
        while True:
            try:
                return await action()
            except _BusyError as exc:
                attempt = attempt + 1 if progress() <= reached else 1
                reached = progress()
                wait_s = exc.wait_s or _WAIT_S_FIRST * 2 ** (attempt - 1)
                if attempt >= exc.attempt_count_max or wait_s > _WAIT_S_MAX:
                    raise
                log.info("registry.retry", registry=self._name, error=exc.message, wait_s=wait_s)
            await trio.sleep(wait_s)

    @asynccontextmanager
    async def _answer(self, url: str, headers: Mapping[str, str]) -> AsyncIterator[httpx.Response]:
        """A good answer to a GET, wherever it comes from."""
        try:
            response = await self._send(url, headers)
            if response.status_code == httpx.codes.UNAUTHORIZED and (challenge := _challenge_of(response)):
                await response.aclose()
                self._authorization = await self._authorize(challenge)
                response = await self._send(url, headers)
            try:
                if response.is_error:
                    raise await self._refusal(response)
                yield response
            finally:
                await response.aclose()
        except (httpx.InvalidURL, UnicodeError) as exc:
            # The second is of a name in punycode that is none.
            raise UsageError(f"{self._name} sends us to an address that is none", hint="ask another registry") from exc
        except httpx.TransportError as exc:
            said = str(exc)[:200] or type(exc).__name__
            if "CERTIFICATE_VERIFY_FAILED" in said:
                hint = "name the file of its certificate authority in SSL_CERT_FILE"
                raise UnavailableError(f"{self._name} has a certificate that nobody here trusts", hint=hint) from exc
            gone = _BusyError(f"{self._name} is not reachable: {said}", hint="is its name right, and the network up?")
            gone.attempt_count_max = _ABSENT_COUNT_MAX if isinstance(exc, httpx.ConnectError) else ATTEMPT_COUNT_MAX
            raise gone from exc

    async def _send(self, url: str, headers: Mapping[str, str]) -> httpx.Response:
        """The first answer that sends us nowhere else."""
        home = httpx.URL(self._base)
        for _ in range(_REDIRECT_COUNT_MAX + 1):
            place = self._checked(url)
            own = {"Accept-Encoding": "identity", **headers}
            if self._authorization and (place.scheme, place.netloc) == (home.scheme, home.netloc):
                own["Authorization"] = self._authorization
            response = await self._get(place, own)
            if response.next_request is None:
                return response
            url = str(response.next_request.url)
            await response.aclose()
        raise UsageError(f"{self._name} sends us round in circles", hint="ask another registry")

    async def _get(self, place: httpx.URL, headers: Mapping[str, str]) -> httpx.Response:
        try:
            return await self._client.send(self._client.build_request("GET", place, headers=headers), stream=True)
        except ValueError as exc:
            # httpx reads a `Location` at once, and lets urllib's errors through.
            raise httpx.InvalidURL(str(exc)) from exc

    def _checked(self, url: str) -> httpx.URL:
        place = httpx.URL(url)
        if not place.host or not 0 <= (place.port or 0) <= _PORT_MAX:
            raise httpx.InvalidURL("no such host or port")
        is_local = _is_loopback(place.host)
        if (is_local and not self._is_local) or place.scheme not in (("http", "https") if is_local else ("https",)):
            raise UsageError(f"{self._name} sends us to {str(place)[:80]!r}, where we do not go", hint="ask another registry")
        return place

    async def _authorize(self, challenge: Challenge) -> str:
        """The header for what is asked."""
        basic = f"Basic {self._credentials}" if self._credentials else ""
        if challenge.scheme == "basic":
            if not basic:
                raise DeniedError(f"{self._name} wants a name and a password", hint=_LOGIN_HINT)
            return basic
        query = {"service": challenge.service, "scope": f"repository:{self._repository}:pull"}
        place = self._checked(challenge.realm).copy_merge_params(query)
        headers = {"Authorization": basic} if basic else {}
        response = await self._get(place, headers)
        try:
            if response.is_error:
                raise await self._refusal(response)
            raw = await _read_start(response, _TOKEN_SIZE_MAX_BYTES)
            answer = msgspec.json.decode(raw, type=_Token)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise UsageError(f"{self._name} has a token server that gives no token", hint="ask another registry") from None
        finally:
            await response.aclose()
        return f"Bearer {answer.token or answer.access_token}"

    async def _refusal(self, response: httpx.Response) -> FormationError:
        """What an answer that is an error means."""
        raw = await _read_start(response, _ERROR_SIZE_MAX_BYTES)
        try:
            errors = msgspec.json.decode(raw, type=_Errors).errors
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            errors = []
        words = (errors[0].message or errors[0].code) if errors else response.reason_phrase
        said = "".join(letter for letter in words[:200] if letter.isprintable())
        status = response.status_code
        if status in (httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN):
            return DeniedError(f"{self._name} does not exist, or is not for everybody: {said}", hint=_LOGIN_HINT)
        if status == httpx.codes.NOT_FOUND:
            return NotFoundError(f"{self._name} is not there: {said}", hint="check its name and tag")
        if status == httpx.codes.TOO_MANY_REQUESTS or response.is_server_error:
            wait = response.headers.get("retry-after", "")
            busy = _BusyError(f"{self._name} is busy: {status} {said}", hint="try again later")
            busy.wait_s = float(wait) if wait.isdigit() and len(wait) < 10 else 0.0
            return busy
        return UsageError(f"{self._name} refuses: {status} {said}", hint="check its name and tag")


_LOGIN_HINT = f"check its name; for a private one, log in with skopeo, and start the node with {CREDENTIALS_VARIABLE}"


class _BusyError(UnavailableError):
    """Trying again may help."""

    wait_s = 0.0
    """As the registry asks for it; 0: it does not."""
    attempt_count_max = ATTEMPT_COUNT_MAX


async def _read_start(response: httpx.Response, size_max_bytes: int) -> bytes:
    data = b""
    async for piece in response.aiter_raw():
        data += piece
        if len(data) >= size_max_bytes:
            break
    return data[:size_max_bytes]


def _challenge_of(response: httpx.Response) -> Challenge | None:
    return parse_challenge(response.headers.get("www-authenticate", ""))


def _is_loopback(host: str) -> bool:
    """Whether a host, with or without a port, is this machine."""
    name = (
        host.partition("]")[0].lstrip("[") if host.startswith("[") else host if host.count(":") > 1 else host.partition(":")[0]
    )
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return name == "localhost"

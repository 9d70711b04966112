"""Registry mirrors: the setting `node.registry_mirrors`, and a client that tries them before the registry itself.

1. Each request goes to the registry's mirrors in order, and then to the registry. Any failure of one leads to the next.
2. Each server gets only the login that is stored for its own host. A client's login goes only to the registry itself, and
if that rejects it, the node's own is tried.
3. A mirror is trusted to resolve tags. Everything else is verified against its digest.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TypeVar

import trio

from formation.core.crypto.registry_login import ANONYMOUS, Credentials
from formation.core.errors import DeniedError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import Digest
from formation.pack.oci.registry import Registry
from formation.pack.oci.registry_auth import find_credentials
from formation.pack.oci.schema import parse_document
from formation.pack.store.blobs import PartialBlob

# Each one that is down delays a pull by its connection timeout.
MIRROR_COUNT_MAX = 32
_HUB, _HUB_ALIASES = "docker.io", ("index.docker.io", "registry-1.docker.io")
_HOST = r"(?:[a-z0-9-]+(?:\.[a-z0-9-]+)*|\[[0-9a-f:]+\])(?::[0-9]{1,5})?"
_ENTRY = re.compile(rf"({_HOST})=(?:(https?)://)?({_HOST})((?:/[a-z0-9][a-z0-9._-]*)*)/?")
_PORT_MAX = 65535
_HINT = "write REGISTRY=URL, such as docker.io=https://mirror.example/hub; logins go into the file of REGISTRY_AUTH_FILE"

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Mirror:
    """A server that has a registry's images."""

    registry: str
    host: str
    """The mirror's host, with an optional port. Empty for `REGISTRY=none`, which ends the registry's list."""
    scheme: str = ""
    """Empty: as for any registry, `http` on loopback and otherwise `https`."""
    prefix: str = ""
    """Precedes the names of the repositories, and ends with a slash."""


def parse_mirrors(value: object) -> tuple[Mirror, ...]:
    """Parse `node.registry_mirrors`, or raise UsageError."""
    assert isinstance(value, list)
    if len(value) > MIRROR_COUNT_MAX:
        raise UsageError(f"node.registry_mirrors has {len(value)} entries", hint=f"list at most {MIRROR_COUNT_MAX}")
    mirrors = []
    for number, text in enumerate(value, start=1):
        found = _ENTRY.fullmatch(text.strip().lower())
        port = re.search(r":(\d+)$", found[3]) if found else None
        if found is None or (port and not 0 < int(port[1]) <= _PORT_MAX):
            # The entry is not quoted, because it may contain a password.
            raise UsageError(f"node.registry_mirrors: entry {number} is not REGISTRY=URL", hint=_HINT)
        registry, scheme, host, path = found.groups("")
        if registry != "localhost" and not re.search("[.:]", registry):
            raise UsageError(f"node.registry_mirrors: {registry} is not a registry's host", hint=_HINT)
        # containerd's configuration has the API's /v2 before the prefix.
        prefix = f"{path}/".removeprefix("/v2/").lstrip("/")
        mirrors.append(Mirror(registry=_canonical(registry), host="" if host == "none" else host, scheme=scheme, prefix=prefix))
    return tuple(mirrors)


def _canonical(host: str) -> str:
    return _HUB if host in _HUB_ALIASES else host


class MirroredRegistry:
    """A client for one repository, with the methods of `Registry`. Use as an async context manager.

    Args:
      credentials: the client's login for the registry itself.
      report: receives a warning for each mirror that fails.
    """

    def __init__(
        self,
        host: str,
        repository: str,
        *,
        mirrors: Sequence[Mirror] = (),
        credentials: Credentials = ANONYMOUS,
        report: Callable[[str], None],
    ) -> None:
        self._name, self._report = f"{host}/{repository}", report
        registry = _canonical(host)
        self._repository = f"library/{repository}" if registry == _HUB and "/" not in repository else repository
        self._servers: list[Mirror] = []
        self._origin, self._credentials = Mirror(registry=registry, host=host), credentials
        for server in (*(mirror for mirror in mirrors if mirror.registry == registry), self._origin):
            if not server.host:
                break
            self._servers.append(server)
        self._clients: dict[Mirror, Registry] = {}
        self._connecting = trio.Lock()
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> MirroredRegistry:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def resolve_tag(self, tag: str) -> Digest | None:
        """Return the digest from the first server that gives one for a tag. Raises like `Registry.resolve_tag`."""

        async def resolve(client: Registry) -> Digest:
            if (digest := await client.resolve_tag(tag)) is None:
                raise NotFoundError("it has no such tag", hint="")
            return digest

        try:
            return await self._first(resolve)
        except NotFoundError:
            return None

    async def fetch_document(self, reference: str) -> bytes:
        """Fetch a manifest or index by tag or digest."""

        async def fetch(client: Registry) -> bytes:
            data = await client.fetch_document(reference)
            if len(self._servers) > 1:
                # A proxy's error page must not pass for the mirror's response.
                parse_document(data, what=f"the manifest of {self._name}")
            return data

        return await self._first(fetch)

    async def fetch_small(self, digest: Digest) -> bytes:
        """Fetch a small blob, such as a config."""
        return await self._first(lambda client: client.fetch_small(digest))

    async def fetch_blob(self, digest: Digest, partial: PartialBlob, on_bytes: Callable[[int], None]) -> None:
        """Download the rest of `partial`. A download that breaks continues at the next server."""
        await self._first(lambda client: client.fetch_blob(digest, partial, on_bytes))

    async def _first(self, request: Callable[[Registry], Awaitable[T]]) -> T:
        """Return the first server's result, or raise the last one's error."""
        if not self._servers:
            raise UsageError(
                f"cannot pull {self._name}: node.registry_mirrors disables its registry", hint="list a mirror before =none"
            )
        # A mirror that has failed is not asked for the image's other blobs. Concurrent requests may see the same failure.
        while len(self._servers) > 1:
            server = self._servers[0]
            try:
                return await request(await self._client(server))
            except (DeniedError, NotFoundError, UnavailableError, UsageError) as exc:
                if self._servers[0] is server and len(self._servers) > 1:
                    del self._servers[0]
                    self._report(f"warning: mirror {server.host} failed: {exc.message}; trying {self._servers[0].host}")
        has_login = self._credentials != ANONYMOUS
        try:
            return await request(await self._client(self._servers[0]))
        except DeniedError:
            if self._servers[0] != self._origin or not has_login:
                raise
        # An expired login must not stand in the way of a public image.
        if self._credentials != ANONYMOUS:
            self._credentials = ANONYMOUS
            del self._clients[self._origin]
            self._report(f"warning: {self._origin.host} does not accept your login for {self._repository}; trying without it")
        return await request(await self._client(self._origin))

    async def _client(self, server: Mirror) -> Registry:
        async with self._connecting:
            if server not in self._clients:
                self._clients[server] = await self._stack.enter_async_context(await self._new_client(server))
            return self._clients[server]

    async def _new_client(self, server: Mirror) -> Registry:
        repository, credentials = server.prefix + self._repository, self._credentials
        if server != self._origin or credentials == ANONYMOUS:
            credentials = await find_credentials(server.host, repository, report=self._report)
        may_retry = self._servers == [server]
        return Registry(server.host, repository, credentials=credentials, scheme=server.scheme, may_retry=may_retry)

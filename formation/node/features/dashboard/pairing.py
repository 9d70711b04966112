"""Makes the dashboard reachable for paired devices, for exactly as long as there is one, or a link to pair one."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from tempfile import NamedTemporaryFile
from urllib.parse import urlsplit

import structlog
import trio

from formation.api.dashboard import Pairing
from formation.core.errors import FormationError, HostError, UsageError
from formation.core.linux.host_addresses import has_address, host_addresses
from formation.core.model.ingress import PORT_MAX
from formation.net.dns.index import is_host_name
from formation.node.features.dashboard.sessions import Sessions
from formation.node.owner.links import set_dashboard_address
from formation.node.owner.problem import Problem
from formation.node.owner.settings import OwnerSettings
from formation.supervision import TaskStatus, contained

log = structlog.get_logger(__name__)

POLL_S = 5.0
_AGAIN = "formation dashboard pair"

Serve = Callable[[str, ssl.SSLContext, Callable[[], None]], Awaitable[None]]
"""Serves the dashboard at `HOST:PORT` over TLS, and calls the function once it listens. Raises HostError."""


class Listeners:
    """The TLS listeners, by port."""

    def __init__(
        self,
        sessions: Sessions,
        owners: OwnerSettings,
        *,
        own_certificate: Callable[[], Path],
        certificate_for: Callable[[str], str | None],
    ) -> None:
        self._sessions, self._owners = sessions, owners
        self._own_certificate, self._certificate_for = own_certificate, certificate_for
        self._open: dict[int, trio.CancelScope] = {}
        self._failures: dict[int, HostError] = {}
        self._contexts: dict[str, tuple[str, ssl.SSLContext]] = {}
        """By hostname, the certificate that was last used, and its context."""
        self._running: tuple[trio.Nursery, Serve] | None = None
        self._lock = trio.Lock()

    async def run(self, serve: Serve, *, task_status: TaskStatus[None]) -> None:
        """Follow the sessions until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._running = nursery, serve
                await self.refresh()
                task_status.started(None)
                while True:
                    await trio.sleep(POLL_S)
                    with suppress(HostError):
                        await self._sessions.save()
                    await self.refresh()
        finally:
            self._running, self._open = None, {}

    async def open(self, pairing: Pairing) -> str:
        """Listen for a device that is about to pair, and return the address for it. Raises UsageError or HostError."""
        host, port = pairing["host"].lower().removesuffix(".") or _lan_address(), pairing["port"]
        if not 0 < port <= PORT_MAX:
            raise UsageError(f"{port} is not a port", hint=f"choose one from 1 to {PORT_MAX}")
        if not is_host_name(host):
            raise UsageError(
                f"{host[:80]!r} is neither a hostname nor an IPv4 address", hint="leave out the scheme and the port"
            )
        async with self._lock:
            await self._listen(port)
        return f"https://{host}:{port}"

    async def refresh(self) -> None:
        """Open and close listeners, and tell each owner's nodes where notifications should lead."""
        async with self._lock:
            wanted = self._sessions.ports()
            self._failures = {}
            for port in self._open.keys() - wanted:
                self._open.pop(port).cancel()
                log.info("dashboard.closed", port=port)
            for port in wanted:
                try:
                    await self._listen(port)
                except HostError as exc:
                    self._failures[port] = exc
        grants = [each.grant for each in self._sessions.all() if each.grant.is_paired]
        addresses = {grant.identity.account: grant.address for grant in grants if grant.identity}
        for account in self._owners.accounts():
            with suppress(FormationError):
                await set_dashboard_address(self._owners, account, addresses.get(account, ""))

    def fingerprint(self, address: str) -> str:
        """Return the SHA-256 hash of the self-signed certificate, or "" if the address has one from an authority."""
        from cryptography import x509
        from cryptography.hazmat.primitives.hashes import SHA256

        if self._certificate_for(urlsplit(address).hostname or ""):
            return ""
        return x509.load_pem_x509_certificate(self._own_certificate().read_bytes()).fingerprint(SHA256()).hex(":").upper()

    def problems(self) -> Iterator[Problem]:
        """Report why a paired device cannot reach the dashboard."""
        if error := self._sessions.unreadable:
            yield Problem(kind="dashboard", text=error.message, hint=error.hint)
        for port, failure in self._failures.items():
            yield Problem(kind="dashboard", subject=str(port), text=failure.message, hint=f"free that port, or run {_AGAIN}")
        for session in (each for each in self._sessions.all() if each.grant.is_paired):
            host = urlsplit(session.grant.address).hostname or ""
            if _is_private_address(host) and not has_address(host):
                text = f"{session.grant.name} was paired with the dashboard at {host}, which this machine no longer has"
                hint = f"run {_AGAIN} and formation dashboard revoke {session.id}, and give the machine a fixed address"
                yield Problem(kind="dashboard", subject=session.id, text=text, hint=hint)

    async def _listen(self, port: int) -> None:
        if port in self._open:
            return
        if self._running is None:
            raise HostError("this node does not serve a dashboard", hint="formation top shows the same in a terminal")
        context = _context_of(await trio.to_thread.run_sync(self._own_certificate))
        context.sni_callback = self._choose_certificate
        self._open[port] = await self._running[0].start(_cancellable, self._running[1], f"0.0.0.0:{port}", context)
        log.info("dashboard.listening", port=port)

    def _choose_certificate(self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _: ssl.SSLContext) -> None:
        """Use the ingress's present certificate for a hostname that a device was paired with."""
        with contained("the dashboard's certificate"):
            hosts = {urlsplit(grant.address).hostname for grant in self._sessions.paired()}
            self._contexts = {host: known for host, known in self._contexts.items() if host in hosts}
            if name is None or (name := name.lower()) not in hosts or not (pem := self._certificate_for(name)):
                return
            if name not in self._contexts or self._contexts[name][0] != pem:
                # OpenSSL loads a key only from a file.
                with NamedTemporaryFile("w", suffix=".pem") as file:
                    file.write(pem)
                    file.flush()
                    self._contexts[name] = pem, _context_of(Path(file.name))
            connection.context = self._contexts[name][1]


async def _cancellable(serve: Serve, bind: str, context: ssl.SSLContext, *, task_status: TaskStatus[trio.CancelScope]) -> None:
    with trio.CancelScope() as scope:
        await serve(bind, context, lambda: task_status.started(scope))


def _context_of(path: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["http/1.1"])
    try:
        context.load_cert_chain(path)
    except OSError as exc:
        raise HostError(f"cannot load {path}: {exc.strerror or exc}", hint="remove the file") from exc
    return context


def _lan_address() -> str:
    for address in host_addresses():
        if address.interface.version == 4:
            return address.host
    raise HostError("this machine has no IPv4 address that another device could use", hint=f"{_AGAIN} --address HOSTNAME")


def _is_private_address(host: str) -> bool:
    """A public one may be that of a router which forwards the port."""
    try:
        return IPv4Address(host).is_private
    except ValueError:
        return False

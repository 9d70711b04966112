"""The node's side of ingress: supervises the proxy process and keeps its routing table in sync with the state.

Every node serves its own VMs' published ports to other nodes (`IngressStreams`). A node with the role `ingress` also runs the
proxy, which accepts public connections and drains them when the node exits.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import structlog
import trio

from formation.net.dns.index import Names
from formation.net.ingress.control import Listening, Place, ProxyConfig, Report, Table
from formation.net.ingress.domain_check import Proofs
from formation.net.ingress.routing_table import PortRange, Published, is_foreign, is_published, published_at, put_route
from formation.net.ingress.tunnel import IngressStreams
from formation.net.service import NetService
from formation.p2p.service import P2pService
from formation.p2p.transport import TaskStatus

if TYPE_CHECKING:
    from formation.net.ingress.acme_client import Acme

log = structlog.get_logger(__name__)

ROLE = "ingress"
# Users wait for what they have just published, and an idle poll costs only a comparison.
LOOK_S = 0.5
# Accounts can have many claims, and votes and leases must not be delayed. Yield after this many claims (1 to 2 ms), and spend
# at most a tenth of the time building tables.
TURN_CLAIM_COUNT = 32
_PAUSE_RATIO = 10
# Enough for a thousand certificates with long names. The proxy may be compromised, so its output is limited.
REPORT_SIZE_MAX_BYTES = 1024 * 1024
# The proxy serves a challenge almost at once, unless it is still starting.
SHOW_TIMEOUT_S = 30.0
# Prevents a busy loop when the proxy cannot start.
RESTART_S = 2.0
_ANY_ADDRESS = "0.0.0.0"  # noqa: S104 - ingress is public
_HAS_IPV6 = Path("/proc/net/if_inet6")


@dataclass(frozen=True, slots=True, kw_only=True)
class IngressSettings:
    """The operator's ingress settings."""

    is_on: bool = False
    http_port: int = 80
    """0 disables the port."""
    https_port: int = 443
    port_ranges: tuple[PortRange, ...] = ()
    """The TCP ports that accounts may claim."""
    certificates: Path | None = None
    resolvers: tuple[Place, ...] | None = None
    """The resolvers for verifying hostname ownership; None disables verification."""
    acme: str = ""
    """The ACME directory URL; empty disables ACME."""
    acme_eab_key_id: str = ""
    acme_eab_key_file: Path | None = None
    """The file with the HMAC key for ACME external account binding."""
    data_dir: Path | None = None
    """The directory for verified claims and the ACME account key."""


class IngressService:
    """Runs and configures the ingress proxy.

    Args:
      suffix: the cluster's DNS suffix.
    """

    def __init__(
        self, *, settings: IngressSettings, names: Names, suffix: str, node_id: str, net: NetService, p2p: P2pService
    ) -> None:
        self.settings = settings
        self.report = Report()
        """The proxy's latest status."""
        self._names = names
        self._suffix = suffix
        self._node_id = node_id
        self._net = net
        self._proofs = Proofs(
            settings.resolvers or (), settings.data_dir / "proofs.json" if settings.data_dir is not None else None
        )
        self._acme: Acme | None = None
        self._challenges: dict[str, str] = {}
        self._drained: frozenset[str] = frozenset()
        self._table = Table()
        """The routing table last sent to the proxy."""
        self._streams = IngressStreams(
            p2p=p2p, is_published=partial(is_published, names, suffix=suffix), place_of=net.published_address
        )

    def problems(self) -> dict[str, str]:
        """Return the failed listeners and certificates, with the reason."""
        return self.report.lacks | (self._acme.errors() if self._acme is not None else {})

    async def drain(self, vm_id: str) -> None:
        """Take a VM out of this node's rotation until `resume`, and wait for its requests. The caller sets the timeout."""
        self._drained |= {vm_id}
        while self.settings.is_on and any(  # noqa: ASYNC110 - polls the table that the proxy has
            backend.vm_id == vm_id
            for route in (*self._table.hosts.values(), *self._table.ports.values())
            for backend in (*route.backends, *route.tls_backends)
        ):
            await trio.sleep(LOOK_S)

    def resume(self, vm_id: str) -> None:
        """Undo `drain`. Idempotent."""
        self._drained -= {vm_id}

    async def published(self) -> list[Published]:
        """Return the status of every published hostname and port."""
        found = []
        for count, key in enumerate(sorted(self._names.published), 1):
            if (each := published_at(self._names, key, suffix=self._suffix)) is not None:
                found.append(self._judged(each))
            if count % TURN_CLAIM_COUNT == 0:
                await trio.lowlevel.checkpoint()
        return found

    def _needs_proof(self, key: str) -> bool:
        return self.settings.is_on and self.settings.resolvers is not None and is_foreign(key, suffix=self._suffix)

    def _judged(self, each: Published) -> Published:
        lack = self._proofs.missing_record(each.key, each.owner) if self._needs_proof(each.key) else ""
        return msgspec.structs.replace(each, lack=lack, is_rightful=False) if lack else each

    async def orders(self) -> ProxyConfig:
        """Build the proxy's current configuration."""
        settings, table = self.settings, Table(challenges=self._challenges)
        self._proofs.want((key, lease.owner) for key, lease in self._names.published.items() if self._needs_proof(key))
        for count, each in enumerate(await self.published(), 1):
            put_route(
                table,
                msgspec.structs.replace(each, machines=tuple(m for m in each.machines if m.identity not in self._drained)),
                self._names,
                node_id=self._node_id,
                place_of=self._net.published_address,
                port_ranges=settings.port_ranges,
            )
            if count % TURN_CLAIM_COUNT == 0:
                await trio.lowlevel.checkpoint()
        address = self._net.bind_address
        hosts = (address,) if address != _ANY_ADDRESS else (address, "::") if _HAS_IPV6.exists() else (address,)
        ports = [("http", settings.http_port), ("https", settings.https_port), *(("tcp", port) for port in table.ports)]
        places: list[Listening] = [(kind, host, port) for kind, port in ports if port for host in hosts]
        return ProxyConfig(places=tuple(places), table=table)

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Run the proxy until cancelled, if this is an ingress node."""
        task_status.started(None)
        if self.settings.is_on:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_program)
                nursery.start_soon(self._keep_proofs)
                if self.settings.acme:
                    nursery.start_soon(self._keep_certificates)

    async def _keep_proofs(self) -> None:
        while True:
            await self._proofs.verify_due()
            await trio.sleep(LOOK_S)

    async def _keep_certificates(self) -> None:
        # Imported lazily, because only nodes that use ACME need it.
        from formation.net.ingress.acme_authority import AccountBinding
        from formation.net.ingress.acme_client import Acme

        settings = self.settings
        assert settings.certificates is not None
        assert settings.data_dir is not None
        key_file = settings.acme_eab_key_file
        self._acme = Acme(
            settings.acme,
            folder=settings.certificates,
            key_path=settings.data_dir / "acme.key",
            show=self._show,
            binding=None if key_file is None else AccountBinding(key_id=settings.acme_eab_key_id, key_file=key_file),
        )
        while True:
            await trio.sleep(RESTART_S)
            ended_here = (host for host, route in self._table.hosts.items() if route.backends and not route.tls_backends)
            # No public authority issues certificates for `.internal` names.
            claims = self._names.published
            owners = {host: claims[host].owner for host in ended_here if host in claims and not host.endswith(".internal")}
            await self._acme.reconcile(owners, covered=self.report.certificates)

    async def _show(self, challenges: dict[str, str]) -> None:
        self._challenges = challenges
        with trio.fail_after(SHOW_TIMEOUT_S):
            while not challenges.keys() <= set(self.report.challenges):  # noqa: ASYNC110 - polls the proxy's reports
                await trio.sleep(LOOK_S)

    async def _keep_program(self) -> None:
        while True:
            try:
                if self.settings.acme and self.settings.certificates is not None:
                    self.settings.certificates.mkdir(mode=0o700, parents=True, exist_ok=True)
                await self._run_program()
            except OSError as exc:
                log.warning("ingress.program_failed", reason=exc.strerror)
            await trio.sleep(RESTART_S)

    async def _run_program(self) -> None:
        control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        folder = () if self.settings.certificates is None else (str(self.settings.certificates),)
        with control:
            with theirs:
                process = await trio.lowlevel.open_process(
                    [sys.executable, "-m", "formation.net.ingress.main", str(theirs.fileno()), *folder],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    pass_fds=(theirs.fileno(),),
                    # Ctrl-C must reach only the node, which then stops the proxy.
                    start_new_session=True,
                )
            assert process.stdin is not None
            assert process.stdout is not None
            # Always close the pipes, because that tells the proxy to exit.
            async with process.stdin, process.stdout, trio.open_nursery() as nursery:
                nursery.start_soon(self._streams.serve_program, control)
                nursery.start_soon(self._send_config, process.stdin)
                await self.hear(process.stdout)
                nursery.cancel_scope.cancel()
            # A proxy that closed its output or sent invalid data is useless, even if it still runs.
            process.kill()
            log.warning("ingress.program_ended", status=await process.wait())

    async def _send_config(self, stream: trio.abc.SendStream) -> None:
        told: ProxyConfig | None = None
        seen: object = None
        while True:
            pause_s = LOOK_S
            # The name index's serial also covers node liveness and VM states.
            if seen != (news := (self._names.serial, self._proofs.serial, self._challenges, self._drained)):
                seen, began_s = news, trio.current_time()
                orders = await self.orders()
                pause_s = max(pause_s, _PAUSE_RATIO * (trio.current_time() - began_s))
                if orders != told:
                    told, self._table = orders, orders.table
                    try:
                        await stream.send_all(msgspec.json.encode(orders) + b"\n")
                    except trio.BrokenResourceError:
                        # The proxy has exited, which `hear` also detects.
                        return
            await trio.sleep(pause_s)

    async def hear(self, stream: trio.abc.ReceiveStream) -> None:
        """Read the proxy's reports until it exits or sends an invalid one."""
        received = b""
        async for data in stream:
            *lines, received = (received + data).split(b"\n")
            for line in lines:
                try:
                    report = msgspec.json.decode(line, type=Report)
                except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                    return
                if report.lacks != self.report.lacks:
                    log.info("ingress.lacks", lacks=report.lacks)
                self.report = report
            if len(received) > REPORT_SIZE_MAX_BYTES:
                return

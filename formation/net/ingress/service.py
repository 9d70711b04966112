"""The node's side of ingress: keeps HAProxy's routes and certificates in sync with the replicated state.

Every node serves its own VMs' published ports to other nodes (`IngressStreams`). A node with the role `ingress` also runs
HAProxy, in the mesh's namespace if there is one, and relays its connections to the guests that the mesh does not reach.
A node without the role does that while it has a domain, and only for the hostnames of that domain's account in it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, ip_address
from pathlib import Path

import msgspec
import structlog
import trio

from formation.core.ids import NodeId
from formation.core.model.ingress import publication_in
from formation.core.spec import VmRecord
from formation.core.spec.visitors import is_reverse_proxy
from formation.net.config.firewall import Grant
from formation.net.dns.index import Names
from formation.net.host.public_address import ANY_IPV4, source_address
from formation.net.ingress.acme_service import AcmeService
from formation.net.ingress.balancer import Connect, raise_file_limit
from formation.net.ingress.certificates import Certificates
from formation.net.ingress.challenge_sharing import Owners
from formation.net.ingress.control import Backend, Listening, Place, ProxyConfig, Report, Route, Table
from formation.net.ingress.devices import DeviceAccess
from formation.net.ingress.domain_check import Proofs
from formation.net.ingress.domains.service import Domains
from formation.net.ingress.domains.store import Domain
from formation.net.ingress.haproxy import plan
from formation.net.ingress.haproxy.process import DIRECTORY, stop_all
from formation.net.ingress.haproxy.supervisor import Supervisor
from formation.net.ingress.relay import Relay
from formation.net.ingress.routing_table import Published, is_allowed, is_foreign, is_published, published_at, put_route
from formation.net.ingress.settings import IngressSettings
from formation.net.ingress.tunnel import IngressStreams
from formation.net.mesh import MeshService
from formation.net.service import NetService
from formation.p2p.service import P2pService
from formation.supervision import TaskStatus, supervise

log = structlog.get_logger(__name__)

ROLE = "ingress"
# Users wait for what they have just published, and an idle poll costs only a comparison.
LOOK_S = 0.5
# Accounts can have many claims, and votes and leases must not be delayed. Yield after this many claims (1 to 2 ms), and spend
# at most a tenth of the time building tables.
TURN_CLAIM_COUNT = 32
_PAUSE_RATIO = 10
# How often certificate files and counters are read.
POLL_S = 2.0
# A rolling update waits for each drain.
DRAIN_POLL_S = 0.05


@dataclass(eq=False, repr=False, kw_only=True)
class IngressService:
    """Runs and configures the ingress proxy."""

    settings: IngressSettings
    names: Names
    suffix: str
    """The cluster's DNS suffix."""
    node_id: str
    net: NetService
    p2p: P2pService
    mesh: MeshService | None = None
    guest_ipv4_of: Callable[[str], IPv4Address | None] = lambda _: None
    """Returns a VM's IPv4 mesh address, if its guest is configured with it."""
    record_of: Callable[[str], VmRecord | None] = lambda _: None
    owners: Owners | None = None
    """Decides whose private routes this node serves, and for which nodes it answers ACME challenges; None: nobody's."""

    def __post_init__(self) -> None:
        self.report = Report()
        """The proxy's latest status."""
        self.net.is_of_ingress = self.uses_port
        self._mesh_peers: frozenset[str] = frozenset()
        """The nodes whose guests HAProxy reaches over the mesh."""
        self._running: tuple[Supervisor, Relay] | None = None
        self._is_serving = False
        """Whether HAProxy has routes, and so should outlive the node."""
        self._is_urgent = trio.Event()
        self._applied = trio.Event()
        """Set when HAProxy has everything that is known now."""
        self._applying: trio.Event | None = None
        """This is the `_applied` of the update in progress. If that update fails, the next one sets it."""
        self.domains = Domains(
            self.settings.data_dir, self.settings.lookup_resolvers, lambda: source_address(self._host_addresses()[0])
        )
        self.devices = DeviceAccess(node_id=self.node_id, mesh=self.mesh, accounts=self._accounts)
        self.on_switch: Callable[[], None] = lambda: None
        """Called when a domain or new settings have changed `is_on`. The node sets it."""
        self._was_on = self.is_on
        self._with_settings = trio.CancelScope()
        """Ends all that depends on the settings, when those change."""
        self.configure(self.settings)
        self.served_certificates: tuple[plan.Certificate, ...] = ()
        self._drained: frozenset[str] = frozenset()
        self._config = ProxyConfig(places=(), table=Table())
        """The configuration last given to HAProxy."""
        self.streams = IngressStreams(
            p2p=self.p2p,
            is_published=partial(is_published, self.names, suffix=self.suffix),
            place_of=self.net.published_address,
            namespace=lambda: self.mesh.namespace if self.mesh is not None else None,
        )
        self.connect_for: Callable[[str], Connect] = lambda _: self.streams.connect
        """Returns what connects to guests on behalf of a visitor. The node sets it."""

    @property
    def is_on(self) -> bool:
        """Whether this node runs the proxy."""
        return self.settings.is_on or bool(self.domains.all())

    def configure(self, settings: IngressSettings) -> None:
        """Use these settings from now on. A running HAProxy is adopted again, as after a restart of the node."""
        self.settings = settings
        self._certificates = Certificates(settings.certificates)
        self._proofs = Proofs(
            settings.resolvers or settings.lookup_resolvers,
            settings.data_dir / "proofs.json" if settings.data_dir is not None else None,
        )
        self._acme = AcmeService(settings, self, self.domains, p2p=self.p2p, owners=self.owners)
        self._with_settings.cancel()

    async def add_domain(self, domain: Domain, *, sets_address: bool | None) -> Domain:
        """See `Domains.add`."""
        added = await self.domains.add(domain, sets_address=sets_address)
        self._acme.prompt(added.name)
        return added

    async def remove_domain(self, name: str, *, account: str) -> str:
        """See `Domains.remove`. The domain's certificates go too, so that no other account's hostname can use them."""
        names = [each for each in self._certificates.pems if (found := self.domains.covering(each)) and found.name == name]
        error = await self.domains.remove(name, account=account)
        self._acme.discard(each for each in names if each.startswith("*.") or each == name)
        return error

    def domain_of(self, key: str, owner: str) -> Domain | None:
        """Return the domain of a hostname, if this account has added it."""
        domain = self.domains.covering(key)
        return domain if domain is not None and domain.account == owner else None

    def device_grants(self) -> frozenset[Grant]:
        """Return what the mesh firewall opens for devices."""
        return self.devices.grants((self.settings.http_port, self.settings.https_port) if self.is_on else ())

    def problems(self) -> dict[str, str]:
        """Return the failed listeners, certificates and DNS records, with the reason."""
        return self.report.lacks | (self._acme.errors() if self.is_on else {}) | self.domains.problems()

    def account_of_problem(self, what: str) -> str:
        """Return the account that has the hostname, port or domain in a key of `problems`, if there is one."""
        key = what.removeprefix("certificate of ").removeprefix("address of ").removeprefix("tcp port ")
        if (claim := self.names.published.get(key)) is not None:
            return claim.owner
        domain = self.domains.covering(key) if key != what else None
        return "" if domain is None else domain.account

    def certificate_for(self, hostname: str) -> str | None:
        """Return the current chain and key, as PEM, that cover a hostname exactly or by a wildcard. Does not block."""
        return plan.pem_for(hostname.lower().rstrip("."), self._certificates.pems)

    def publisher_of(self, hostname: str) -> str:
        """See `Proxy`."""
        route, claim = self._config.table.hosts.get(hostname), self.names.published.get(hostname)
        # The table may be older than the claim.
        if route is None or claim is None or not route.target.startswith(f"{claim.owner}/"):
            return ""
        to = publication_in(claim.note)
        return claim.owner if to is not None and not to.tls_port else ""

    def certifiable(self) -> dict[str, str]:
        """See `Proxy`."""
        # No public authority issues certificates for `.internal` names.
        hosts = (host for host, route in self._config.table.hosts.items() if route.backends and not host.endswith(".internal"))
        return {host: owner for host in hosts if (owner := self.publisher_of(host))}

    async def last_visit_s(self) -> int:
        """See `Proxy`."""
        return 0 if self._running is None else await self._running[0].last_visit_s()

    @property
    def listen_addresses(self) -> tuple[str, ...]:
        """The addresses of the proxy's ports; none if this is not an ingress node."""
        return self._host_addresses() if self.is_on else ()

    def _host_addresses(self) -> tuple[str, ...]:
        """Without the role, the proxy exists only for a domain, and so serves the LAN even if published ports do not."""
        hosts = self.net.listen_addresses
        return (ANY_IPV4,) if not self.settings.is_on and ip_address(hosts[0]).is_loopback else hosts

    @property
    def is_loopback_only(self) -> bool:
        """Whether this is an ingress node that no other machine can reach, because of `node.public_address`."""
        return self.settings.is_on and all(ip_address(host).is_loopback for host in self.listen_addresses)

    def uses_port(self, port: int) -> bool:
        """Return whether HAProxy listens on a TCP port, or is about to."""
        settings = self.settings
        is_claimed = settings.is_on and str(port) in self.names.published and is_allowed(port, settings.port_ranges)
        return (self.is_on and is_claimed) or port in self.ports_of_hostnames()

    def ports_of_hostnames(self) -> list[int]:
        """Return the ports for HTTP and HTTPS, if HAProxy listens on them or is about to."""
        return [port for port in (self.settings.http_port, self.settings.https_port) if port and self.is_on]

    async def drain(self, vm_id: str) -> None:
        """Take a VM out of this node's rotation until `resume`, and wait for its requests. The caller sets the timeout.

        All other changes to the routes are applied too. WebSockets and TCP connections count as requests.
        """
        self._drained |= {vm_id}
        if self._running is None:
            return
        supervisor, relay = self._running
        self._is_urgent.set()
        await self._applied.wait()
        while True:
            began_s = trio.current_time()
            if not await supervisor.request_count(vm_id, is_relayed=relay.has_connection(vm_id)):
                return
            await trio.sleep(max(DRAIN_POLL_S, _PAUSE_RATIO * (trio.current_time() - began_s)))

    async def wait_applied(self) -> None:
        """Return when HAProxy has the routes that are known now, or at once if it does not run here."""
        if self._running is not None:
            await self._applied.wait()

    def is_drained(self, vm_id: str) -> bool:
        """Whether `drain` keeps a VM out of the routes."""
        return vm_id in self._drained

    def resume(self, vm_id: str) -> None:
        """Undo `drain`. Idempotent."""
        if vm_id in self._drained:
            self._drained -= {vm_id}
            self._is_urgent.set()

    async def published(self) -> list[Published]:
        """Return the status of every published hostname and port."""
        found = []
        for count, key in enumerate(sorted(self.names.published), 1):
            if (each := published_at(self.names, key, suffix=self.suffix)) is not None:
                found.append(self._judged(each))
            if count % TURN_CLAIM_COUNT == 0:
                await trio.lowlevel.checkpoint()
        return found

    def _needs_proof(self, key: str, owner: str) -> bool:
        if not self.settings.is_on:
            return False
        # The credentials prove the domain's account. Any other needs the record even with `ingress_proof = "off"`.
        if (domain := self.domains.covering(key)) is not None:
            return domain.account != owner
        return self.settings.resolvers is not None and is_foreign(key, suffix=self.suffix)

    def _judged(self, each: Published) -> Published:
        lack = self._proofs.missing_record(each.key, each.owner) if self._needs_proof(each.key, each.owner) else ""
        if self.settings.is_on and each.to is not None and each.to.is_private and each.owner not in self._accounts():
            lack = "it is private, and this node does not belong to its account"
        return msgspec.structs.replace(each, lack=lack, is_rightful=False) if lack else each

    def _accounts(self) -> list[str]:
        return self.owners.accounts() if self.owners is not None else []

    async def orders(self) -> ProxyConfig:
        """Build the proxy's current configuration."""
        settings, table = self.settings, Table(challenges=self._acme.challenges())
        claims = ((key, lease.owner) for key, lease in self.names.published.items())
        self._proofs.want(claim for claim in claims if self._needs_proof(*claim))
        published = await self.published()
        if self.is_on and not settings.is_on:
            published = [each for each in published if self.domain_of(each.key, each.owner)]
        for count, each in enumerate(published, 1):
            put_route(
                table,
                msgspec.structs.replace(each, machines=tuple(m for m in each.machines if m.identity not in self._drained)),
                self.names,
                node_id=self.node_id,
                place_of=self.net.published_address,
                port_ranges=settings.port_ranges,
                direct_of=self._direct_address,
                completed=partial(self._completed, each.owner),
            )
            if count % TURN_CLAIM_COUNT == 0:
                await trio.lowlevel.checkpoint()
        self.devices.hostnames = {
            each.key: each.owner
            for each in published
            if each.key in table.hosts and (table.hosts[each.key].is_private or self.domain_of(each.key, each.owner))
        }
        return ProxyConfig(places=self._places(table), table=table)

    def _places(self, table: Table) -> tuple[Listening, ...]:
        # A port stays open while its VM restarts, because opening one replaces the HAProxy process.
        kept = {port for kind, _, port in self._config.places if kind == "tcp" and str(port) in self.names.published}
        web = [("http", self.settings.http_port), ("https", self.settings.https_port)]
        ports = web + [("tcp", port) for port in sorted(kept | table.ports.keys())]
        places: list[Listening] = [(kind, host, port) for kind, port in ports if port for host in self._host_addresses()]
        if self.devices.hostnames and (on_mesh := self.devices.address()) is not None:
            places += [(kind, str(on_mesh), port) for kind, port in web if port]
        return tuple(places)

    def _completed(self, owner: str, route: Route) -> Route:
        if route.is_private:
            route = msgspec.structs.replace(
                route,
                backends=tuple(self._as_private(each, owner) for each in route.backends),
                tls_backends=tuple(self._as_private(each, owner) for each in route.tls_backends),
            )
        return self._with_visitors(route)

    def _as_private(self, backend: Backend, owner: str) -> Backend:
        """Another account's node does not know the owner's nodes, so it admits only a stream that carries the proof."""
        assert self.owners is not None
        is_owners = not backend.node_id or owner in (self.owners.owners_of(NodeId(backend.node_id), ()) or ())
        direct = backend.direct if is_owners else None
        return msgspec.structs.replace(backend, direct=direct, ownership=self.owners.ownership(owner))

    def _with_visitors(self, route: Route) -> Route:
        backends = (*route.backends, *route.tls_backends)
        if not backends or (record := self.record_of(backends[0].vm_id)) is None:
            return route
        source = self._mesh_host()
        # A plain VM may date from a release in which it had to trust the ingress's address for `X-Forwarded-For`. On this
        # node and without the mesh, it can get no placeholder either.
        return msgspec.structs.replace(
            route,
            masks_outside=bool(record.spec.runs_in or source or any(each.node_id for each in backends)),
            shows_visitor=bool(record.spec.runs_in) and is_reverse_proxy(record.spec),
            source=source,
        )

    def _direct_address(self, backend: Backend) -> Place | None:
        if self.mesh is None or self.mesh.namespace is None:
            return backend.place
        address = self.guest_ipv4_of(backend.vm_id) if (backend.node_id or self.node_id) in self._mesh_peers else None
        return None if address is None else (str(address), backend.guest_port)

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Run HAProxy while `is_on`, until cancelled. If it has routes, it then serves for a while longer."""
        data_dir = self.settings.data_dir
        task_status.started(None)
        if data_dir is None:
            assert not self.is_on
            return
        while True:
            if self._was_on != self.is_on:
                self._was_on = self.is_on
                self.on_switch()
            with trio.CancelScope() as self._with_settings:
                if self.is_on:
                    await self._serve(data_dir)
                else:
                    stop_all(data_dir)
                    await self._wait_until_on()

    async def _wait_until_on(self) -> None:
        """Meanwhile, keep the operator's certificates current for `certificate_for`."""
        self.report, self.served_certificates, self.devices.hostnames = Report(), (), {}
        self._config, self._certificates = ProxyConfig(places=(), table=Table()), Certificates(self.settings.certificates)
        while not self.is_on:
            changed = self.domains.changed
            if has_folder := self.settings.certificates is not None:
                await trio.to_thread.run_sync(self._certificates.refresh)
            with trio.move_on_after(POLL_S if has_folder else math.inf):
                await changed.wait()

    async def _serve(self, data_dir: Path) -> None:
        raise_file_limit()
        supervisor = Supervisor(data_dir / DIRECTORY, self.settings.limits)
        try:
            supervisor.adopt()
            self._hold_mesh(supervisor.is_running)
            async with trio.open_nursery() as nursery:
                self._running = supervisor, Relay(data_dir / DIRECTORY / plan.RELAY, self.streams, nursery, self.connect_for)
                nursery.start_soon(supervise, "domain verification", self._keep_proofs)
                nursery.start_soon(supervise, "certificates", self._acme.run)
                nursery.start_soon(supervise, "DNS records", self.domains.run)
                await supervise("ingress", self._keep_haproxy, *self._running)
                self._hold_mesh(False)
                nursery.cancel_scope.cancel()
        finally:
            self._running = None
            self._applied.set()
            supervisor.close(keeps_serving=self._is_serving)

    def _hold_mesh(self, is_serving: bool) -> None:
        self._is_serving = is_serving
        if self.mesh is not None:
            self.mesh.is_held = is_serving

    async def _keep_haproxy(self, supervisor: Supervisor, relay: Relay) -> None:
        wanted, certificates = plan.Wanted(), plan.select_certificates(plan.Wanted(), {})
        # After a restart of this task, `_config` is current while `wanted` is empty.
        derived_from: ProxyConfig | None = None
        seen: object = None
        poll_at_s = trio.current_time()
        while self.is_on:
            if self._applying is None or self._applying.is_set():
                self._applying, self._applied = self._applied, trio.Event()
            self._is_urgent = trio.Event()
            problems, pems = {}, self._certificates.pems
            if is_polling := trio.current_time() >= poll_at_s:
                await trio.to_thread.run_sync(self._read_certificates)
            await self._look_at_mesh()
            began_s, previous = trio.current_time(), wanted
            if seen != (inputs := self._inputs()):
                seen, config = inputs, await self.orders()
                if config != derived_from:
                    self._config, wanted = config, await trio.to_thread.run_sync(plan.derive, config.table)
                    derived_from = config
            if wanted is not previous or pems != self._certificates.pems:
                certificates = plan.select_certificates(wanted, self._certificates.pems)
                self.served_certificates = tuple(certificates.values())
            pause_s = max(LOOK_S, _PAUSE_RATIO * (trio.current_time() - began_s))
            try:
                relay.add(wanted.relayed)
            except OSError as exc:
                problems["relay"] = exc.strerror or str(exc)
            has_routes = bool(wanted.maps["http"] or wanted.maps["port"])
            # Also before the change, because the node may be stopped as soon as visitors see it.
            self._hold_mesh(supervisor.is_running and has_routes)
            namespace = self.mesh.namespace if self.mesh else None
            await supervisor.apply(self._config.places, wanted, certificates, namespace, mesh_host=self._mesh_host())
            relay.keep_only(wanted.relayed)
            self._hold_mesh(supervisor.is_running and has_routes)
            self._applying.set()
            if is_polling:
                began_s = trio.current_time()
                await supervisor.poll()
                poll_at_s = began_s + max(POLL_S, _PAUSE_RATIO * (trio.current_time() - began_s))
            self._note_report(supervisor.report(), problems, refused_count=relay.refused_count)
            with trio.move_on_after(pause_s):
                await self._is_urgent.wait()

    def _mesh_host(self) -> str:
        return str(self.mesh.ipv4_address(self.node_id) or "") if self.mesh and self.mesh.namespace else ""

    def _inputs(self) -> object:
        """Return a value that changes whenever the routing table may have changed."""
        table = self._config.table
        targets = {route.target: route for route in (*table.hosts.values(), *table.ports.values())}
        addresses = [
            self.guest_ipv4_of(each.vm_id) for route in targets.values() for each in route.backends or route.tls_backends
        ]
        # The name index's serial also covers node liveness and VM states.
        serials = self.names.serial, self._proofs.serial
        of_owners = self._accounts(), self.domains.all(), self.devices.address()
        return serials, self._acme.challenges(), self._drained, self._mesh_peers, addresses, of_owners

    async def _look_at_mesh(self) -> None:
        mesh = self.mesh
        if mesh is None or mesh.namespace is None:
            return
        self._mesh_peers = await mesh.ingress_peers() if mesh.ipv4_address(self.node_id) is not None else frozenset()

    def _read_certificates(self) -> None:
        self._certificates.folder = self.settings.acme_folder if self.domains.all() else self.settings.certificates
        if (self.settings.acme or self.domains.all()) and self._certificates.folder is not None:
            # `refresh` reports a missing directory.
            with contextlib.suppress(OSError):
                self._certificates.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._certificates.refresh()

    def _ports_of_vms(self, failed: Collection[str]) -> dict[str, str]:
        """Name the VMs that had a port before the ingress. Forwarding rules can take its traffic although it is bound."""
        found = {}
        listeners = {port: f"{kind} port {port}" for kind, _, port in self._config.places}
        for lease in self.net.leases():
            for port in (*lease.ports, *lease.local_ports):
                what = listeners.get(port.host_port) if port.transport == "tcp" else None
                if what is not None and (port in lease.ports or what in failed):
                    name = machine.name if (machine := self.names.machine(lease.vm_id)) is not None else lease.vm_id
                    found[what] = f"the VM {name} publishes it; give that VM another port"
        return found

    def _note_report(self, report: Report, problems: dict[str, str], *, refused_count: int) -> None:
        problems = report.lacks | self._ports_of_vms(report.lacks) | self._certificates.problems | problems
        if problems != self.report.lacks:
            log.info("ingress.lacks", lacks=problems)
        self.report = msgspec.structs.replace(
            report,
            lacks=problems,
            certificates=tuple(sorted(self._certificates.pems)),
            refused_count=report.refused_count + refused_count,
        )

    async def _keep_proofs(self) -> None:
        while True:
            await self._proofs.verify_due()
            await trio.sleep(LOOK_S)

"""The cluster's names, as served to guests, to the LAN and to the host's own resolver."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from formation.core.units import format_endpoint
from formation.net.config.firewall import DNS_PORT
from formation.net.config.ipam import NAME_SERVER_IPV4
from formation.net.dns.index_feed import NamesFeed
from formation.net.dns.server import DnsService
from formation.net.dns.wire import Code
from formation.net.dns.zone import Zone
from formation.net.host.resolved import HostDns
from formation.net.host.resolver import HostFiles, machine_resolvers
from formation.net.linux.namespace import serve_in
from formation.net.mesh import MeshService
from formation.net.rotation.watcher import Watcher
from formation.node.feature import Feature
from formation.node.features.dns.api import DnsApi
from formation.node.observability.doctor import Finding, Mark, ok
from formation.node.observability.prometheus import MetricSnapshot, counter
from formation.node.queries.local import LocalNode
from formation.supervision import Service, Task, TaskStatus

DNS_ANSWERS = counter("formation_dns_answers_total", "DNS answers from the cluster's zone, by response code.", "outcome")
DNS_FORWARDED = counter("formation_dns_forwarded_total", "DNS queries forwarded to upstream resolvers.", "outcome")
DNS_LIMITED = counter("formation_dns_limited_total", "DNS queries from untrusted clients that exceeded the rate limit.")


def dns_feature(local: LocalNode, dns: DnsService, mesh: MeshService, rotation: Watcher) -> Feature:
    """Declare the feature."""
    feed = NamesFeed(dns.zone.names, local.state)
    local.p2p.on_peer(feed.on_peer)
    local.p2p.on_peer(rotation.on_peer)
    host_dns = HostDns(
        is_wanted=local.settings.dns_host, suffix=dns.zone.suffix, network_id=local.manifest.mesh_id, node_id=local.node_id
    )
    return Feature(
        name="dns",
        tasks=[Service("name index", feed.run), Service("service rotation", rotation.run)],
        host_tasks=[
            Service("DNS server", dns.run),
            Service("host resolver", partial(_register_with_host, dns, host_dns)),
            Task("DNS server on the mesh", partial(_serve_on_mesh, local, dns.zone, mesh)),
        ],
        routes=DnsApi(dns).routes(),
        checks=[lambda: {"names": _names(dns), "names here": _names_here(host_dns)}],
        metrics=[partial(_put_dns, dns)],
    )


async def _register_with_host(dns: DnsService, host_dns: HostDns, *, task_status: TaskStatus[None]) -> None:
    await host_dns.run(dns.places, task_status=task_status)


async def _serve_on_mesh(local: LocalNode, zone: Zone, mesh: MeshService) -> None:
    """Serve DNS to this node's VMs and devices on the mesh."""
    if mesh.namespace is None:
        return
    addresses = (mesh.name_server, str(NAME_SERVER_IPV4), mesh.node_address(local.node_id))
    places = tuple((address, DNS_PORT) for address in addresses)
    settings = replace(local.settings.dns, listen=places, must_listen=False, default_resolvers=machine_resolvers)
    names = DnsService(zone, settings, namespace=mesh.namespace, scope_of=lambda host: zone.scopes.of(mesh.client_at(host)))
    await serve_in(mesh.namespace, names.run)


def _names(dns: DnsService) -> Finding:
    if dns.places:
        return ok(f"serving DNS for {dns.zone.suffix} at {', '.join(format_endpoint(*place) for place in dns.places)}")
    return ok(f"the DNS server is off: {dns.why_off}")


def _names_here(host_dns: HostDns) -> Finding:
    if HostFiles().has_outdated_drop_in():
        text = "an earlier version made the node a global server of systemd-resolved, which can break other DNS lookups"
        return Finding(Mark.WARN, text, fix="sudo formation dns setup")
    host = host_dns
    if host.lack is not None and (made := HostFiles().changed_files()):
        return ok(f"this host resolves cluster names through /{', /'.join(made)}")
    if host.lack is not None:
        return Finding(Mark.WARN, host.lack.message, fix=host.lack.hint)
    if not host.interface:
        return ok("this host's resolver is left unchanged")
    return ok(f"this host resolves cluster names through systemd-resolved, on interface {host.interface}")


def _put_dns(dns: DnsService, snapshot: MetricSnapshot) -> None:
    snapshot.put_all(DNS_ANSWERS, {code.name.lower(): dns.responder.counts[code] for code in Code})
    failed_count = dns.forwarder.failed_count
    snapshot.put_all(DNS_FORWARDED, {"answered": dns.forwarder.asked_count - failed_count, "failed": failed_count})
    snapshot.put(DNS_LIMITED, dns.limited_count)

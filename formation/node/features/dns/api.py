"""API routes for the cluster's DNS zone."""

from __future__ import annotations

from formation.api.dns import (
    GET_DNS,
    GET_DNS_TOP,
    LIST_DNS_NAMES,
    QUERY_DNS,
    DnsAnswer,
    DnsMachine,
    DnsName,
    DnsRecord,
    DnsServerStatus,
    DnsTopLabel,
)
from formation.core.errors import NotFoundError, UsageError
from formation.core.model.dns_alias import RESERVED_LABELS, Alias
from formation.core.units import format_endpoint
from formation.net.dns.index import Machine
from formation.net.dns.records import Kind, Record, data_text, read_plain_name
from formation.net.dns.server import DnsService
from formation.node.http.route import ApiRoute, RouteRequest, json_route

# A full response is a few MiB of JSON.
NAME_COUNT_MAX = 10_000


class DnsApi:
    """Handlers for the DNS routes."""

    def __init__(self, dns: DnsService) -> None:
        self._dns = dns

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(GET_DNS, self.get_dns),
            json_route(LIST_DNS_NAMES, self.get_names, listed_by="name"),
            json_route(QUERY_DNS, self.get_query, query=("name", "type")),
            json_route(GET_DNS_TOP, self.get_top),
        )

    async def get_dns(self, _: RouteRequest) -> DnsServerStatus:
        """Get the DNS server's suffix, listen addresses and upstream resolvers."""
        return {
            "suffix": self._dns.zone.suffix,
            "listen": [format_endpoint(*place) for place in self._dns.places],
            "why_off": "" if self._dns.places else self._dns.why_off,
            "forward": [format_endpoint(*place) for place in self._dns.forwarder.resolvers],
        }

    async def get_names(self, _: RouteRequest) -> list[DnsName]:
        """List all names in the cluster's zone."""
        listed = self._dns.zone.names.listing()
        if len(listed) > NAME_COUNT_MAX:
            raise UsageError(
                f"cannot list {len(listed)} DNS names: the limit is {NAME_COUNT_MAX} per response",
                hint="query a single name: formation dns query NAME",
            )
        rows: list[DnsName] = []
        for entry in listed:
            if isinstance(entry.behind, Alias):
                addresses, machines = [str(address) for address in entry.behind.addresses], []
            else:
                addresses, machines = [], [self._machine(machine) for machine in entry.behind]
            rows.append(
                {
                    "name": f"{entry.name}.{self._dns.zone.suffix}",
                    "kind": entry.kind,
                    "owner": entry.owner,
                    "short_names": self._dns.zone.scopes.short_names_of_entry(entry),
                    "addresses": addresses,
                    "machines": machines,
                }
            )
        return rows

    async def get_query(self, request: RouteRequest) -> DnsAnswer:
        """Resolve a name as for a client on this host.

        Raises:
          NotFoundError: the name does not exist.
        """
        name, kind = request.query.get("name", "").rstrip("."), request.query.get("type", "A").upper()
        if kind not in Kind.__members__ or kind == Kind.OPT.name:
            kinds = ", ".join(each.name for each in Kind if each is not Kind.OPT)
            raise UsageError(f"type: unsupported DNS record type {kind[:20]!r}", hint=f"supported types: {kinds}")
        labels = tuple(label.encode() for label in name.lower().split("."))
        found = self._dns.zone.find(labels, Kind[kind], is_here=True)
        if found is None:
            raise UsageError(
                f"{name[:80]!r} is outside this cluster's DNS zone",
                hint=f"the cluster's names end with {self._dns.zone.suffix}",
            )
        if not found.exists:
            raise NotFoundError(f"DNS name {name} does not exist", hint="formation dns list")
        return {"name": name, "answers": [_record(name, record) for record in (*found.answers, *found.extra)]}

    async def get_top(self, request: RouteRequest) -> DnsTopLabel:
        """Get the account that owns a label directly below the cluster's DNS suffix."""
        label = request.path["label"].lower()
        return {"is_reserved": label in RESERVED_LABELS, "owner": self._dns.zone.names.account_at(label) or ""}

    def _machine(self, machine: Machine) -> DnsMachine:
        reach = machine.reach
        return {
            "id": machine.identity,
            "name": machine.name,
            "address": reach.host or (str(reach.address) if reach.address is not None else ""),
            "ports": [(port.guest_port, port.transport, port.host_port) for port in reach.ports],
            "is_well": self._dns.zone.names.is_live(machine),
        }


def _record(name: str, record: Record) -> DnsRecord:
    whose = read_plain_name(record.name)[0].rstrip(".") if record.name else name
    return {"name": whose, "ttl_s": record.ttl_s, "type": record.kind.name, "data": data_text(record)}

"""The cluster's DNS zone: maps a name and a record type to records. No I/O.

| type | for a VM, service or claimed name | for a node |
|---|---|---|
| `A`, `AAAA` | its address; `CNAME` if its node has a hostname | the same |
| `SRV` | its published ports; `_80._tcp.NAME` or `_http._tcp.NAME` selects guest port 80 | – |
| `TXT` | ids and ports, for information | its id |
| `PTR` | the VM at a mesh address, for clients on the mesh | the nodes at an address |

1. A name exists if it has a target or a descendant. A missing type then yields NODATA, and a missing name NXDOMAIN (RFC 8020).
   There are no wildcards.
2. Machines that are unhealthy or on a disconnected node are omitted. If none is healthy, all are returned with a short TTL,
   because a doubtful address is better than none.
3. Node addresses and ports are not secret, so any client gets them, except that loopback addresses go only to local clients.
   Names under `mesh` are visible only to the VMs and devices of their owner and of joined accounts (`private_to`).
4. A client on the mesh has a `Scope`, which adds short names and chooses addresses that this client can use.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address
from math import gcd

from formation.core.model.dns_alias import MESH_LABEL, SERVER_LABEL, Address, Alias
from formation.core.model.workload.host.access import HOST_GATEWAY, HOST_NAME
from formation.core.spec import PortMap
from formation.net.config.acl import Networks
from formation.net.dns.index import Behind, Machine, Names, is_local, reach_at
from formation.net.dns.records import (
    Kind,
    Record,
    address_record,
    service_record,
    text_record,
    write_name,
)
from formation.net.dns.scope import Scope, Scopes

# Short enough that a moved VM is found soon, and long enough that a busy client rarely queries.
TTL_S = 30
# For answers that may already be wrong; about as long as a client waits before retrying.
TTL_UNSURE_S = 5
# For mesh addresses. Each swap with a stand-in waits this long, and a guest asks only its own node.
TTL_MESH_S = 1
# The negative caching time (RFC 2308). It is short, because users wait for a new VM's name.
TTL_NEGATIVE_S = 30
# Eight addresses fit into the minimum UDP size of 512 bytes, and more would not help.
CHOSEN_COUNT_MAX = 8
# Rounded up to a multiple of the number of machines, so that each comes first equally often.
ORDER_COUNT_MIN = 16
# IANA service names of common ports.
PORT_NAMES = {
    "domain": 53, "ftp": 21, "http": 80, "https": 443, "imap": 143, "imaps": 993, "ldap": 389, "minecraft": 25565,
    "mqtt": 1883, "mysql": 3306, "postgresql": 5432, "redis": 6379, "sip": 5060, "smtp": 25, "ssh": 22, "submission": 587,
}  # fmt: skip
_REVERSE4 = (b"in-addr", b"arpa")
_REVERSE6 = (b"ip6", b"arpa")
_DIGITS = frozenset(b"%x" % digit for digit in range(16))
# The types that a validating resolver in a guest needs for top-level domains: NS, SOA, DS and DNSKEY.
_DELEGATION_KINDS = frozenset({Kind.NS, Kind.SOA, 43, 48})
# The response to an ANY query (RFC 8482 section 4.2).
_ANYTHING = Record(Kind.HINFO, 3600, b"\x07RFC8482\x00")


@dataclass(frozen=True, slots=True, kw_only=True)
class LookupResult:
    """The result of a zone lookup."""

    exists: bool = True
    answers: tuple[Record, ...] = ()
    extra: tuple[Record, ...] = ()
    """Address records for the names in the answers."""
    apex: bytes
    """The name of the zone that contains the queried name; empty if a negative answer must not be cached."""
    order_count: int = 1
    """The number of answer variants. The client's seed modulo this number selected this one."""


class Zone:
    """Produces DNS records from the name index.

    Args:
      suffix: the zone's name, such as `formation.internal`.
      server: returns this node's DNS address for clients that follow a delegation; empty if there is none.
      scopes: creates the views of clients on the mesh; by default, only the default networks exist.
    """

    def __init__(self, names: Names, *, suffix: str, server: Callable[[], str] = str, scopes: Scopes | None = None) -> None:
        self.names = names
        self.scopes = scopes or Scopes(names=names, networks=Networks())
        self.suffix = suffix
        self.apex = write_name(suffix)
        self._labels = tuple(label.encode() for label in suffix.split("."))
        self._server = server

    def find(
        self, labels: tuple[bytes, ...], kind: int, *, is_here: bool, seed: int = 0, scope: Scope | None = None
    ) -> LookupResult | None:
        """Look up a name. Return None if this zone is not authoritative for it.

        Args:
          labels: the name's labels in lower case, with the top-level label last.
          kind: the record type, which may be any number.
          is_here: whether the client is on this machine.
          seed: a client-chosen random number that selects among equivalent machines.
          scope: the view of a client on the mesh, which is never on this machine.
        """
        is_here = is_here and scope is None
        found: LookupResult | None
        if labels[-len(self._labels) :] == self._labels:
            below = tuple(label.decode("latin-1") for label in labels[: -len(self._labels)])
            if below:
                found = self._find_below(below, kind, is_here=is_here, seed=seed, scope=scope)
            else:
                found = self._find_apex(kind, is_here=is_here)
        elif (address := address_of_reverse(labels)) is not None:
            found = self._find_reverse(labels, address, kind, is_here=is_here, scope=scope)
        else:
            found = None if scope is None else self._find_short(labels, kind, scope, seed=seed)
        if kind == Kind.ANY and found is not None and found.exists:
            return LookupResult(answers=(_ANYTHING,), apex=found.apex)
        return found

    def private_to(self, labels: tuple[bytes, ...]) -> str | None:
        """Return the account that owns a mesh name, "" if no account does, or None if it is not a mesh name."""
        below = labels[: -len(self._labels)]
        if len(below) < 2 or below[-1] != MESH_LABEL.encode() or labels[len(below) :] != self._labels:
            return None
        return self.names.account_at(below[-2].decode("latin-1")) or ""

    def guest_names(self, vm_id: str) -> list[str]:
        """Return a VM's short names and its name under `mesh`; none if other VMs cannot reach it."""
        machine = self.names.machine(vm_id)
        if machine is None or not machine.networks or (on_mesh := self.names.on_mesh(machine)).reach.address is None:
            return []
        return [*self.scopes.short_names(machine), f"{self.names.name_of(on_mesh)}.{self.suffix}"]

    def soa(self) -> bytes:
        """Return the SOA record data: server, contact, serial, refresh, retry, expiry and negative TTL."""
        times = (self.names.serial & 0xFFFFFFFF, 3600, 600, 86_400, TTL_NEGATIVE_S)
        numbers = b"".join(value.to_bytes(4, "big") for value in times)
        return self._name(SERVER_LABEL) + self._name("hostmaster") + numbers

    def _find_apex(self, kind: int, *, is_here: bool) -> LookupResult:
        if kind == Kind.SOA:
            return self._found([Record(Kind.SOA, TTL_S, self.soa())])
        if kind == Kind.NS:
            server = self._name(SERVER_LABEL)
            addresses = [address_record(address, TTL_S, name=server) for address in self._servers(is_here)]
            return self._found([Record(Kind.NS, TTL_S, server)], addresses)
        return self._found()

    def _find_reverse(
        self, labels: tuple[bytes, ...], address: Address, kind: int, *, is_here: bool, scope: Scope | None
    ) -> LookupResult | None:
        if scope is not None and scope.is_mesh_address(address):
            # Servers such as sshd and MySQL look up each client, and no upstream resolver knows these addresses.
            name = scope.name_at(address)
            answers = (Record(Kind.PTR, TTL_MESH_S, write_name(name)),) if name and kind == Kind.PTR else ()
            return LookupResult(exists=name is not None, answers=answers, apex=b"")
        nodes = self.names.nodes_at(address)
        if not nodes or not _is_disclosed(address, is_here=is_here):
            return None
        # Each address is its own reverse zone, because the owner of the neighbouring addresses is unknown.
        names = (self._name(self.names.name_of(node)) for node in nodes) if kind == Kind.PTR else ()
        apex = b"".join(bytes((len(label),)) + label for label in labels) + b"\0"
        return LookupResult(answers=tuple(Record(Kind.PTR, TTL_S, name) for name in names)[:CHOSEN_COUNT_MAX], apex=apex)

    def _find_short(self, labels: tuple[bytes, ...], kind: int, scope: Scope, *, seed: int) -> LookupResult | None:
        """Look up a name outside the suffix.

        An unknown single label does not exist, unless the guest may reach a LAN, whose resolver may know names such as `nas`.
        """
        if not labels or labels == (b"localhost",) or (len(labels) == 1 and kind in _DELEGATION_KINDS):
            return None
        name = b".".join(labels).decode("latin-1")
        if (address := scope.ingress_address(name)) is not None:
            return LookupResult(answers=tuple(_of_kind([address], kind, TTL_S)), apex=b"")
        behind = scope.look_up(name)
        if behind is None and name == HOST_NAME and not scope.is_offline:
            return LookupResult(answers=tuple(_of_kind([HOST_GATEWAY], kind, TTL_S)), apex=b"")
        if behind is None:
            return LookupResult(exists=False, apex=b"") if len(labels) == 1 and not scope.may_reach_lan() else None
        if isinstance(behind, tuple):
            behind = scope.on_mesh(behind, has_both_families=False)
        return replace(self._find_target(behind, (), kind, is_here=False, seed=seed), apex=b"")

    def _find_below(self, below: tuple[str, ...], kind: int, *, is_here: bool, seed: int, scope: Scope | None) -> LookupResult:
        if below == (SERVER_LABEL,):
            return self._found(_of_kind(self._servers(is_here), kind, TTL_S))
        service_length = next((at for at, label in enumerate(below) if not label.startswith("_")), len(below))
        if service_length > 2 or service_length == len(below):
            return self._none()
        behind = self.names.behind(below[service_length:])
        if behind is None:
            return self._none()
        if isinstance(behind, tuple) and below[-1] == MESH_LABEL:
            behind = scope.on_mesh(behind, has_both_families=True) if scope is not None else behind if is_here else ()
        elif isinstance(behind, tuple) and scope is not None:
            behind = scope.usable(behind)
        return self._find_target(behind, below[:service_length], kind, is_here=is_here, seed=seed)

    def _find_target(self, behind: Behind, service: tuple[str, ...], kind: int, *, is_here: bool, seed: int) -> LookupResult:
        if isinstance(behind, Alias):
            places = [address for address in behind.addresses if _is_disclosed(address, is_here=is_here)]
            return self._none() if service else self._found(_of_kind(places, kind, TTL_S))
        told, ttl_s = self._select(behind, is_here=is_here)
        machines = choose(told, seed)
        found = self._find_service(service, machines, kind, ttl_s) if service else self._find_machines(machines, kind, ttl_s)
        return found if len(told) < 2 else replace(found, order_count=order_count(len(told)))

    def _find_machines(self, machines: Sequence[Machine], kind: int, ttl_s: int) -> LookupResult:
        addresses = [address for machine in machines for address in machine.reach.addresses]
        if machines and not addresses:
            # A CNAME cannot coexist with other records, including another CNAME (RFC 1034 section 3.6.2).
            return self._found([Record(Kind.CNAME, ttl_s, write_name(machines[0].reach.host))])
        match kind:
            case Kind.A | Kind.AAAA:
                return self._found(_of_kind(addresses, kind, ttl_s))
            case Kind.SRV:
                return self._services(machines, lambda _: True, ttl_s)
            case Kind.TXT:
                return self._found(text_record(_txt_fields(machine), ttl_s) for machine in machines)
        return self._found()

    def _find_service(self, labels: tuple[str, ...], machines: Sequence[Machine], kind: int, ttl_s: int) -> LookupResult:
        """Look up a name of the form `_PORT._TRANSPORT.NAME` or `_TRANSPORT.NAME`."""
        transport = labels[-1][1:]
        port = 0
        if len(labels) == 2:
            word = labels[0][1:]
            port = PORT_NAMES.get(word) or (word.isascii() and word.isdigit() and len(word) <= 5 and int(word)) or -1

        def is_meant(each: PortMap) -> bool:
            return each.transport == transport and port in (0, each.guest_port)

        if not any(is_meant(each) for machine in machines for each in machine.reach.ports):
            return self._none()
        return self._services(machines, is_meant, ttl_s) if port and kind == Kind.SRV else self._found()

    def _services(self, machines: Sequence[Machine], is_meant: Callable[[PortMap], bool], ttl_s: int) -> LookupResult:
        answers, extra = [], []
        for machine in machines:
            reach = machine.reach
            ports = [each.host_port for each in reach.ports if is_meant(each)]
            # RFC 2782: the target must not be an alias.
            target = write_name(reach.host) if reach.host else self._name(self.names.name_of(machine))
            answers += [service_record(port, target, ttl_s) for port in ports]
            extra += [address_record(address, ttl_s, name=target) for address in reach.addresses if ports]
        return self._found(answers, extra)

    def _select(self, machines: Sequence[Machine], *, is_here: bool) -> tuple[list[Machine], int]:
        """Return the machines to include in an answer, and the TTL."""
        reached = [each for each in machines if _is_disclosed(each.reach.address or each.reach.host, is_here=is_here)]
        well = [machine for machine in reached if self.names.is_live(machine)]
        # Some clients resolve a name only once, so they get a stand-in's short-lived address only if there is no other.
        if lasting := [machine for machine in well if not machine.stands_in_for]:
            return lasting, TTL_MESH_S if lasting[0].owner and lasting[0].is_on_mesh else TTL_S
        if well:
            return well, TTL_MESH_S
        # Standby replicas have mesh addresses too, but no node.
        placed = [machine for machine in reached if machine.node_id] or reached
        return [machine for machine in placed if not self.names.is_draining(machine)] or placed, TTL_UNSURE_S

    def _servers(self, is_here: bool) -> list[Address]:
        address = reach_at(self._server()).address
        return [address] if address is not None and _is_disclosed(address, is_here=is_here) else []

    def _name(self, below: str) -> bytes:
        return write_name(below)[:-1] + self.apex

    def _found(self, answers: Iterable[Record] = (), extra: Iterable[Record] = ()) -> LookupResult:
        return LookupResult(answers=tuple(answers), extra=tuple(extra), apex=self.apex)

    def _none(self) -> LookupResult:
        return LookupResult(exists=False, apex=self.apex)


def order_count(count: int) -> int:
    """Return the number of different orders that `choose` produces for this many machines."""
    return 1 if count < 2 else -(-ORDER_COUNT_MIN // count) * count


def choose(machines: Sequence[Machine], seed: int) -> Sequence[Machine]:
    """Select up to `CHOSEN_COUNT_MAX` machines. Each comes first equally often, with varying successors."""
    count = len(machines)
    if count < 2:
        return machines
    number = seed % order_count(count)
    # A step that is coprime to the count visits each machine once.
    steps = [step for step in range(1, count) if gcd(step, count) == 1]
    step = steps[(number + number // count) % len(steps)]
    return [machines[(number + turn * step) % count] for turn in range(min(count, CHOSEN_COUNT_MAX))]


def address_of_reverse(labels: tuple[bytes, ...]) -> Address | None:
    """Return the address of a full `in-addr.arpa` or `ip6.arpa` name, or None."""
    try:
        if labels[-2:] == _REVERSE4 and len(labels) == 6:
            return IPv4Address(b".".join(labels[3::-1]).decode("latin-1"))
        if labels[-2:] == _REVERSE6 and len(labels) == 34 and all(label in _DIGITS for label in labels[:32]):
            return IPv6Address(int(b"".join(labels[31::-1]), 16))
    except ValueError:
        pass
    return None


def _is_disclosed(place: Address | str | None, *, is_here: bool) -> bool:
    """Return whether an address or hostname may be disclosed to this client."""
    return place is not None and place != "" and (is_here or not is_local(place))


def _of_kind(addresses: Iterable[Address], kind: int, ttl_s: int) -> list[Record]:
    """Return one record for each distinct address of this record type."""
    return [record for address in dict.fromkeys(addresses) if (record := address_record(address, ttl_s)).kind == kind]


def _txt_fields(machine: Machine) -> tuple[str, ...]:
    ports = (f"{each.guest_port}/{each.transport}={each.host_port}" for each in machine.reach.ports)
    return (f"id={machine.identity}", *ports)

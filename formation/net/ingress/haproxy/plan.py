"""Translates a routing table into HAProxy's servers, maps and certificates. No I/O.

HAProxy cannot add a backend section while it runs, so it starts with empty ones, called slots. A pool, the backends of one
target and port, is assigned to a slot, and maps lead from hostnames and ports to slots.

Rules:

1. Nothing from an account becomes configuration text. Names are hashes, and hostnames appear only in maps and lists.
2. A server's name says which pool and VM it belongs to, so HAProxy's statistics are enough to plan the next change, also for a
   process that an earlier node process started.
3. Servers are disabled but never deleted, because HAProxy 2.6 can free a server that a connection still refers to.
4. A slot passes to another pool only when it has no requests left, because a retry would reach the new pool's guests.
5. Each pool has one server for the node's relay. It serves the backends without a direct address, or else is the backup.
6. In a *masked* pool, the source ports of the direct servers give each visitor a placeholder, and the relay learns its address.
   A TCP route has a second, masked pool for the internet. A reverse proxy has only masked pools, and prefers the relay.
7. A private route has keys of its own, which only a visitor from the LAN looks up. No order of map updates can then expose it,
   and neither can a process whose configuration an older release wrote.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from ipaddress import IPv4Address
from typing import NamedTuple

from formation.core.model.ingress import why_not_published
from formation.net.config.visitors import UNNAMED_PORTS
from formation.net.ingress.control import Backend, Route, Table
from formation.net.ingress.haproxy.statistics import Statistics

HTTP, TCP = "h", "t"
"""The kinds of slot, which are also the prefixes of their names."""
HOME = "/proc/self/fd/5"
"""HAProxy's directory, as an inherited descriptor, because its user cannot pass through the node's data directory."""
MAPS = ("http", "grpc", "close", "tls", "port", "acme")
OUTSIDE = "/outside"
"""Ends the key in the map `tls` or `port` that applies to visitors from the internet, if there is one."""
PRIVATE = "/PRIVATE"
"""Ends the keys of a private route. A visitor cannot send such a key, because its server name is looked up in lower case."""
RELAY = "relay"
"""The name of the relay's directory, and its tag in server names."""
# A list entry must fit in one runtime command.
_HOST_PER_CERTIFICATE_MAX = 100
_CHALLENGE = re.compile(r"[a-z0-9.-]{1,253}/\.well-known/acme-challenge/[\w-]{1,512} [\w.-]{1,1024}", re.ASCII)
# A server is marked down by the first connection that it does not accept, and is probed only until it accepts one again.
# Regular probes would fill the guests' logs, and make some databases block the node.
_CHECK = "check inter 24d fastinter 250ms downinter 500ms rise 1 fall 1 observe layer4 error-limit 1 on-error mark-down"


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """The servers of one slot."""

    kind: str
    servers: Mapping[str, str]
    """The arguments of each server, by name."""


class RelayedPool(NamedTuple):
    """What is behind one of the relay's sockets."""

    kind: str
    backends: tuple[Backend, ...]
    shows_visitor: bool = False
    """Each connection begins with a PROXY protocol header for the relay."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """A chain and key, and the published hostnames that it is used for."""

    pem: str = field(repr=False)
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What every HAProxy process should serve."""

    pools: dict[str, Pool] = field(default_factory=dict)
    maps: dict[str, dict[str, str]] = field(default_factory=lambda: {name: {} for name in MAPS})
    """A value is a pool's id, which `resolve_maps` replaces by its slot, or else final."""
    relayed: dict[str, RelayedPool] = field(default_factory=dict)
    """By the name of the socket."""
    redirected: set[str] = field(default_factory=set)
    """The hostnames whose visitors are sent to HTTPS by a process that has a certificate for them."""

    def pool_count(self, kind: str) -> int:
        """Return the number of slots of a kind that the pools need."""
        return sum(pool.kind == kind for pool in self.pools.values())


def tag_of(*parts: object) -> str:
    """Return an identifier that is safe in HAProxy's configuration, and long enough that nobody can find a collision."""
    return sha256(repr(parts).encode()).hexdigest()[:32]


def derive(table: Table) -> Wanted:
    """Return the pools and maps for a routing table. Invalid hostnames and challenges are left out."""
    wanted = Wanted()
    maps = wanted.maps

    def pool(route: Route, backends: tuple[Backend, ...], kind: str, protocol: str = "", *, is_outside: bool = False) -> str:
        if not backends:
            return "unavailable" if kind == HTTP else "closed"
        socket = tag_of(kind, route.target or backends[0].vm_id, backends[0].guest_port, route.tells_client)
        if is_masked := not route.tells_client and (route.shows_visitor or is_outside):
            socket = tag_of(socket, "masked", route.shows_visitor)
        pool_id = tag_of(socket, protocol)
        if pool_id not in wanted.pools:
            options = protocol + (" send-proxy-v2" if route.tells_client else "")
            servers = _servers(pool_id, socket, backends, options, masked=route if is_masked else None)
            wanted.pools[pool_id] = Pool(kind=kind, servers=servers)
            wanted.relayed[socket] = RelayedPool(kind, backends, is_masked)
        return pool_id

    def tcp_entries(key: str, route: Route, backends: tuple[Backend, ...]) -> dict[str, str]:
        outside = (
            {key + OUTSIDE: pool(route, backends, TCP, is_outside=True)} if route.masks_outside and not route.is_private else {}
        )
        return outside | {key: pool(route, backends, TCP)}

    for host, route in table.hosts.items():
        if host.isdigit() or why_not_published(host):
            continue
        key = _key_of(host, route)
        if route.tls_backends:
            maps["tls"] |= tcp_entries(key, route, route.tls_backends)
        if route.tls_backends and not route.backends:
            maps["http"][key] = maps["grpc"][key] = "redirect"
            continue
        maps["http"][key] = pool(route, route.backends, HTTP)
        maps["grpc"][key] = pool(route, route.backends, HTTP, " proto h2")
        if route.redirects:
            wanted.redirected.add(host)
        if _relayed_count(route.backends) or not any(backend.is_well for backend in route.backends):
            maps["close"][host] = "1"
    for port, route in table.ports.items():
        maps["port"] |= tcp_entries(_key_of(f"{port:d}", route), route, route.backends)
    maps["acme"].update(item for item in table.challenges.items() if _CHALLENGE.fullmatch(" ".join(item)))
    return wanted


def pem_for(hostname: str, pems: Mapping[str, str]) -> str | None:
    """Return a hostname's own certificate, or else the wildcard that covers it."""
    return pems.get(hostname) or pems.get("*." + hostname.partition(".")[2])


def select_certificates(wanted: Wanted, pems: Mapping[str, str]) -> dict[str, Certificate]:
    """Return the certificates that the published hostnames need, by a path that changes with their contents."""
    hosts_of: defaultdict[str, list[str]] = defaultdict(list)
    for host in sorted(key.removesuffix(PRIVATE) for key in wanted.maps["http"].keys() - wanted.maps["tls"].keys()):
        if pem := pem_for(host, pems):
            hosts_of[pem].append(host)
    found = (
        Certificate(pem=pem, hosts=tuple(hosts[start : start + _HOST_PER_CERTIFICATE_MAX]))
        for pem, hosts in hosts_of.items()
        for start in range(0, len(hosts), _HOST_PER_CERTIFICATE_MAX)
    )
    return {f"{HOME}/{tag_of(each.pem, each.hosts)}.pem": each for each in found}


def secure_lines(wanted: Wanted, certificates: Collection[Certificate]) -> list[str]:
    """Return the lines of the map `secure` for a process that has loaded these certificates."""
    return sorted(f"{host} 1" for each in certificates for host in each.hosts if host in wanted.redirected)


def assign_slots(wanted: Wanted, slots: Iterable[str], seen: Statistics) -> dict[str, str]:
    """Return the slot of each pool. A pool keeps its slot, and is left out if it has none and none is free."""
    held = {server.name.partition(".")[0]: server.slot for server in seen.servers if server.is_enabled}
    taken = {server.slot for server in seen.servers if server.is_enabled} | seen.busy_slots
    free = [slot for slot in slots if slot not in taken]
    unused = {kind: iter([slot for slot in free if slot.startswith(kind)]) for kind in (HTTP, TCP)}
    found = {pool_id: held.get(pool_id) or next(unused[pool.kind], "") for pool_id, pool in wanted.pools.items()}
    return {pool_id: slot for pool_id, slot in found.items() if slot}


def resolve_maps(wanted: Wanted, assigned: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the lines of each map."""
    fallback = {HTTP: "unavailable", TCP: "closed"}
    slots = {pool_id: assigned.get(pool_id, fallback[pool.kind]) for pool_id, pool in wanted.pools.items()}
    return {name: [f"{key} {slots.get(value, value)}" for key, value in lines.items()] for name, lines in wanted.maps.items()}


def server_commands(wanted: Wanted, assigned: Mapping[str, str], seen: Statistics) -> tuple[list[str], list[str]]:
    """Return the commands to run before the maps change, and those to run afterwards."""
    present = {f"{server.slot}/{server.name}": server.is_enabled for server in seen.servers}
    servers = {
        f"{slot}/{name}": arguments
        for pool_id, slot in assigned.items()
        for name, arguments in wanted.pools[pool_id].servers.items()
    }
    before = []
    for path, arguments in servers.items():
        if path not in present:
            before.append(f"add server {path} {arguments}")
        if not present.get(path):
            before.append((f"enable health {path}; " if _CHECK in arguments else "") + f"enable server {path}")
    return before, [f"disable server {path}" for path, is_enabled in present.items() if is_enabled and path not in servers]


def request_count(seen: Statistics, vm_id: str, *, is_relayed: bool) -> int:
    """Return an upper bound on the requests and TCP connections in flight to a VM that has left the table.

    Args:
      is_relayed: whether the relay has a connection to the VM, which may be idle. Only a relay server from before the VM
        left can use it.
    """
    direct, relay = f".{tag_of(vm_id)}.", f".{RELAY}."
    return sum(
        server.request_count
        for server in seen.servers
        if direct in server.name or (is_relayed and relay in server.name and not server.is_enabled)
    )


def _key_of(name: str, route: Route) -> str:
    return name + PRIVATE if route.is_private else name


def _relayed_count(backends: tuple[Backend, ...]) -> int:
    return sum(backend.is_well and backend.direct is None for backend in backends)


def _servers(pool_id: str, socket: str, backends: tuple[Backend, ...], options: str, *, masked: Route | None) -> dict[str, str]:
    servers = {}
    # The last resort cannot be left to the relay: a VM whose node process is down is reachable only over the mesh.
    for backend in [backend for backend in backends if backend.is_well] or backends:
        # Without the mesh, a hypervisor's listener would show every visitor with a private address.
        if backend.direct is not None and (masked is None or masked.source):
            # Each new HAProxy process probes its servers once.
            check = "" if backend.may_sleep else f" {_CHECK}"
            arguments = f"{IPv4Address(backend.direct[0])}:{backend.direct[1]:d}{options}{check}"
            if masked is not None:
                # HAProxy ignores the ports of a wildcard source.
                arguments += f" source {IPv4Address(masked.source)}:{UNNAMED_PORTS}{' backup' if masked.shows_visitor else ''}"
            servers[f"{pool_id}.{tag_of(backend.vm_id)}.{tag_of(arguments)[:12]}"] = arguments
    share = f"weight {count}" if (count := _relayed_count(backends)) else "backup"
    if masked is not None:
        share = f"send-proxy {_CHECK if masked.shows_visitor and servers else share}"
    # The name changes with the VMs, so that no request uses a kept connection to one that has left.
    version = tag_of(share, sorted((backend.vm_id, backend.is_well) for backend in backends))[:12]
    return servers | {f"{pool_id}.{RELAY}.{version}": f"unix@{HOME}/../{RELAY}/{socket}{options} {share}"}

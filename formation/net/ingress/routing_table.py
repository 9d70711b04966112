"""Builds the ingress proxy's routing table from the published hostnames and ports. No I/O.

1. A hostname under the cluster's suffix is served only for the account that owns that DNS name. For any other hostname, the
   first claim in the final order wins, and it is served once its ownership is verified (`Proofs`).
2. A hostname without backends stays in the table, so clients get a 503. A port without backends is closed.
3. A port is served only if this node's operator allows it.
4. A VM is reached at its mesh address where possible. Otherwise a local VM is reached at the port that this node leased to it,
   and a remote VM through an authenticated stream to its node. Addresses that other nodes report are never dialled, because
   they could point into this node's private network.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from itertools import chain

import msgspec

from formation.core.model.ingress import Publication, publication_in
from formation.net.dns.index import Machine, Names
from formation.net.ingress.control import Backend, Place, Route, Table
from formation.state.machine.claims import Lease

# Per name, healthy backends first. Otherwise thousands of names with thousands of guests would make millions of entries.
BACKEND_COUNT_MAX = 64

PortRange = tuple[int, int]
"""The first and last port, inclusive."""
FindPlace = Callable[[str, int], Place | None]
"""Maps (VmId, guest port) to the local address of that port, or to None."""


class Published(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one ingress claim."""

    key: str
    """Hostname or port."""
    owner: str
    to: Publication | None
    machines: tuple[Machine, ...]
    well_count: int
    lack: str
    """The reason that the claim has no backends; empty if it has some."""
    is_rightful: bool
    """Whether the owner is entitled to publish it."""


def published_at(names: Names, key: str, *, suffix: str) -> Published | None:
    """Return the status of the claim on a hostname or port, or None if there is no claim.

    Args:
      suffix: the cluster's DNS suffix.
    """
    lease = names.published.get(key)
    return None if lease is None else _status(names, key, lease, suffix=suffix, with_idle_stand_ins=False)


def open_claims(names: Names, keys: Collection[str], *, suffix: str) -> Iterator[Published]:
    """Yield the current and the just replaced claims on these hostnames and ports, with every VM that may get their traffic.

    Idle stand-ins are included, because an ingress node may learn a little later than this one that a stand-in is draining.
    """
    current = ((key, names.published[key]) for key in keys)
    for key, lease in chain(current, (claim for claim in names.replaced_claims() if claim[0] in keys)):
        yield _status(names, key, lease, suffix=suffix, with_idle_stand_ins=True)


def _status(names: Names, key: str, lease: Lease, *, suffix: str, with_idle_stand_ins: bool) -> Published:
    to = publication_in(lease.note)
    found = names.of_account(lease.owner, to.target, with_idle_stand_ins=with_idle_stand_ins) if to is not None else None
    machines = tuple(machine for machine in found or () if to is not None and _publishes(machine, to.port or to.tls_port))
    is_rightful = _is_rightful(names, key, lease.owner, suffix=suffix)
    return Published(
        key=key,
        owner=lease.owner,
        to=to,
        machines=machines,
        well_count=sum(map(names.is_live, machines)),
        lack=_problem(to, found, machines) if is_rightful else "the name does not belong to this account",
        is_rightful=is_rightful,
    )


def is_published(names: Names, vm_id: str, port: int, *, suffix: str, with_private: bool = False) -> bool:
    """Return whether a VM's owner has published this port for everyone. Only that account's claims are examined.

    Args:
      with_private: a private claim counts too.
    """
    for each in open_claims(names, names.published_for(vm_id), suffix=suffix):
        if each.to is None or each.lack or not port or port not in (each.to.port, each.to.tls_port):
            continue
        if (with_private or not each.to.is_private) and any(machine.identity == vm_id for machine in each.machines):
            return True
    return False


def put_route(
    table: Table,
    each: Published,
    names: Names,
    *,
    node_id: str,
    place_of: FindPlace,
    port_ranges: tuple[PortRange, ...],
    direct_of: Callable[[Backend], Place | None] = lambda _: None,
    completed: Callable[[Route], Route] = lambda route: route,
) -> None:
    """Add a claim's route to the table, if the claim is valid and allowed on this node.

    Args:
      port_ranges: the TCP ports that accounts may claim on this node.
      direct_of: returns the address at which HAProxy can reach a backend itself.
      completed: adds what depends on the specs of the backends.
    """
    if each.to is None or not each.is_rightful or (each.lack and each.key.isdigit()):
        return

    def backends(port: int) -> tuple[Backend, ...]:
        found = _backends(names, each.machines, port, node_id=node_id, place_of=place_of) if port else ()
        chosen = sorted(found, key=lambda backend: not backend.is_well)[:BACKEND_COUNT_MAX]
        # Only the relay can wait for a gate.
        return tuple(each if each.is_gated else msgspec.structs.replace(each, direct=direct_of(each)) for each in chosen)

    to = each.to
    target = f"{each.owner}/{to.target}"
    route = Route(backends(to.port), backends(to.tls_port), to.tells_client, target, to.redirects, is_private=to.is_private)
    if not each.key.isdigit():
        table.hosts[each.key] = completed(route)
    elif is_allowed(int(each.key), port_ranges):
        table.ports[int(each.key)] = completed(route)


def is_allowed(port: int, ranges: tuple[PortRange, ...]) -> bool:
    """Return whether accounts may claim this port."""
    return any(first <= port <= last for first, last in ranges)


def is_foreign(key: str, *, suffix: str) -> bool:
    """Return whether a key is a hostname outside the cluster's suffix."""
    return not key.isdigit() and not f".{key}".endswith(f".{suffix}")


def _is_rightful(names: Names, key: str, owner: str, *, suffix: str) -> bool:
    if key.isdigit() or is_foreign(key, suffix=suffix):
        return True
    return names.account_at(key.removesuffix(f".{suffix}").rpartition(".")[2]) == owner


def _problem(to: Publication | None, found: tuple[Machine, ...] | None, machines: tuple[Machine, ...]) -> str:
    if to is None:
        return "the claim's target is not understood by this version"
    if not found:
        return f"there is no VM or service called {to.target}"
    if not any(machine.reach.ports for machine in found):
        return f"{to.target} is not running"
    return "" if machines else f"{to.target} does not expose port {to.port or to.tls_port}/tcp"


def _publishes(machine: Machine, port: int) -> bool:
    return any(each.guest_port == port and each.transport == "tcp" for each in machine.reach.ports)


def _backends(
    names: Names, machines: tuple[Machine, ...], port: int, *, node_id: str, place_of: FindPlace
) -> Iterator[Backend]:
    for machine in machines:
        if not _publishes(machine, port):
            continue
        is_here = machine.node_id == node_id
        place = place_of(machine.identity, port) if is_here else None
        if place is not None or not is_here or machine.is_gated:
            yield Backend(
                machine.identity,
                port,
                "" if is_here else machine.node_id,
                place,
                names.is_live(machine),
                may_sleep=machine.may_sleep,
                is_gated=machine.is_gated,
            )

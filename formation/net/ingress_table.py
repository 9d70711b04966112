"""What an ingress node does with what comes to a hostname or port: the table that its program works by. Pure.

`names` knows what was published, and which machines are behind it. Rules:

1. A hostname below the network's own ending is served for the account whose the name is there, whoever claimed it here. Of all
   others the first claim in the final order counts, and is served once it is proven (`ingress_proof`).
2. A hostname whose guests are gone or away stays in the table: whoever asks for it hears that nobody answers *now*. A port is
   closed then.
3. A port is served where this node's operator lets accounts have it.
4. A VM of this node is reached at the port that this node itself gave it. One of another node is reached through that node, by
   a stream between the two (`ingress_stream`): encrypted, to whom it says it is, and behind NAT too. No address that a node
   only *tells* is ever connected to, for it could be one inside this node's own house.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from formation.core.ingress import Publication, publication_in
from formation.net.ingress_orders import Backend, Place, Route, Table
from formation.net.names import Machine, Names

# Of one name, those that are well before others. An account's names and guests, thousands of each, would else make a table of
# millions.
BACKEND_COUNT_MAX = 64

PortRange = tuple[int, int]
"""First and last."""
FindPlace = Callable[[str, int], Place | None]
"""(VmId, port of the guest) -> where this very node reaches it; None: it cannot."""


class Published(msgspec.Struct, frozen=True, kw_only=True):
    """What became of one claim, for people."""

    key: str
    """Hostname or port."""
    owner: str
    to: Publication | None
    machines: tuple[Machine, ...]
    well_count: int
    lack: str
    """Why it leads nowhere; empty: it does lead somewhere."""
    is_rightful: bool
    """The owner may publish it."""


def published_at(names: Names, key: str, *, suffix: str) -> Published | None:
    """What became of the claim of a hostname or port; None: there is none.

    Args:
      suffix: what the network's own names end with.
    """
    lease = names.published.get(key)
    if lease is None:
        return None
    to = publication_in(lease.note)
    found = names.of_account(lease.owner, to.target) if to is not None else None
    machines = tuple(machine for machine in found or () if to is not None and _publishes(machine, to.port or to.tls_port))
    is_rightful = _is_rightful(names, key, lease.owner, suffix=suffix)
    return Published(
        key=key,
        owner=lease.owner,
        to=to,
        machines=machines,
        well_count=sum(map(names.is_live, machines)),
        lack=_lack(to, found, machines) if is_rightful else "the name is another account's, or nobody's",
        is_rightful=is_rightful,
    )


def is_published(names: Names, vm_id: str, port: int, *, suffix: str) -> bool:
    """Whether the world may reach a port of a VM, by its owner's wish. Looks at what one account has published, no more."""
    for key in names.published_for(vm_id):
        each = published_at(names, key, suffix=suffix)
        if each is None or each.to is None or each.lack or not port or port not in (each.to.port, each.to.tls_port):
            continue
        if any(machine.identity == vm_id for machine in each.machines):
            return True
    return False


def put_route(
    table: Table, each: Published, names: Names, *, node_id: str, place_of: FindPlace, port_ranges: tuple[PortRange, ...]
) -> None:
    """Have a node's table lead there, if it may and can.

    Args:
      port_ranges: TCP ports that accounts may have here.
    """
    if each.to is None or not each.is_rightful or (each.lack and each.key.isdigit()):
        return

    def backends(port: int) -> tuple[Backend, ...]:
        found = _backends(names, each.machines, port, node_id=node_id, place_of=place_of) if port else ()
        return tuple(sorted(found, key=lambda backend: not backend.is_well)[:BACKEND_COUNT_MAX])

    route = Route(backends(each.to.port), backends(each.to.tls_port), each.to.tells_client)
    if not each.key.isdigit():
        table.hosts[each.key] = route
    elif is_allowed(int(each.key), port_ranges):
        table.ports[int(each.key)] = route


def is_allowed(port: int, ranges: tuple[PortRange, ...]) -> bool:
    """Whether accounts may have this port."""
    return any(first <= port <= last for first, last in ranges)


def is_foreign(key: str, *, suffix: str) -> bool:
    """Whether it is a hostname, and none of the network's own."""
    return not key.isdigit() and not f".{key}".endswith(f".{suffix}")


def _is_rightful(names: Names, key: str, owner: str, *, suffix: str) -> bool:
    if key.isdigit() or is_foreign(key, suffix=suffix):
        return True
    return names.account_at(key.removesuffix(f".{suffix}").rpartition(".")[2]) == owner


def _lack(to: Publication | None, found: tuple[Machine, ...] | None, machines: tuple[Machine, ...]) -> str:
    if to is None:
        return "its note says nothing that this version knows"
    if not found:
        return f"there is no VM or service called {to.target}"
    if not any(machine.reach.ports for machine in found):
        return f"{to.target} does not run"
    return "" if machines else f"{to.target} exposes no port {to.port or to.tls_port}/tcp"


def _publishes(machine: Machine, port: int) -> bool:
    return any(each.guest_port == port and each.transport == "tcp" for each in machine.reach.ports)


def _backends(
    names: Names, machines: tuple[Machine, ...], port: int, *, node_id: str, place_of: FindPlace
) -> Iterator[Backend]:
    for machine in machines:
        if not _publishes(machine, port):
            continue
        if machine.node_id != node_id:
            yield Backend(machine.identity, port, machine.node_id, None, names.is_live(machine))
        elif place := place_of(machine.identity, port):
            yield Backend(machine.identity, port, "", place, names.is_live(machine))

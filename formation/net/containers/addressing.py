"""Writes the lines of a router's plan for fixed addresses and name servers. No I/O.

A fixed address exists only within its app VM. It has a route for each container that may reach it, and none for its subnet, so
it hides no other address of a LAN, and is never the source of a packet that leaves the VM.

| line | meaning |
|---|---|
| `fixed N ADDRESS/LENGTH` | a further address of a namespace's private interface |
| `peer N ADDRESS SOURCE` | its route to a fixed address |
| `dns N SERVER...` | the servers that it asks for public names, in order |
| `search N DOMAIN...` | the search list of its containers |
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv4Interface

from formation.core.spec import VmSpec
from formation.net.containers.namespaces import PRIVATE_RANGE, private_address


def fixed_addresses(specs: Mapping[int, VmSpec]) -> dict[IPv4Interface, int]:
    """Return the namespace of each fixed address, given the spec of each namespace's owner. A later one takes an address."""
    found = {}
    for number, spec in specs.items():
        options = spec.guest.container if spec.guest and not spec.stands_in_for else None
        for text in options.fixed_addresses if options else ():
            with suppress(ValueError):
                address = IPv4Interface(text)
                found[address.ip] = (address, number)
    return dict(found.values())


def address_lines(number: int, reached: Mapping[IPv4Interface, int], *, table: int, may_be_vpn: bool) -> Iterator[str]:
    """Yield a namespace's lines, given the fixed addresses that it has or may reach, and its group's private table.

    The firewall of gluetun admits only packets to an address that has a route, and from an interface's first address.
    """
    own = [address for address, holder in reached.items() if holder == number]
    for address in own:
        yield f"fixed {number} {address}"
        yield f"exempt {table} {address.ip} private{number} {PRIVATE_RANGE}"
        if may_be_vpn:
            yield f"peer {number} {address.ip} {address.ip}"
    for address, holder in reached.items():
        if holder == number:
            continue
        yield f"route {table} {address.ip} private{holder}"
        for source in (private_address(number), *(each.ip for each in own)):
            yield f"exempt {table} {source} private{number} {address.ip}/32"
        preferred = next((each.ip for each in own if address.ip in each.network and not may_be_vpn), private_address(number))
        yield f"peer {number} {address.ip} {preferred}"


def resolver_lines(number: int, spec: VmSpec) -> Iterator[str]:
    """Yield the DNS settings of a namespace's owner."""
    if spec.guest and (options := spec.guest.container):
        for kind, values in (("dns", options.name_servers), ("search", options.search_domains)):
            if values:
                yield f"{kind} {number} {' '.join(values)}"

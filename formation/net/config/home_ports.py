"""The egress rules by which an app reaches its owner's published ports, as any device of the LAN does. No I/O.

The home's DNS resolves its own hostnames to one of the owner's machines, and a client of a login server must connect there.

Rules:
1. Only a port on which this node answers for the same owner counts, so a Compose file cannot open a program of the host.
2. A connection to another of the owner's machines is redirected to this one, which has the same ports. That machine may be in
   another home, and its address then belongs to some other device here.
3. What the app may reach anyway is never redirected, and what its owner has denied stays closed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from ipaddress import IPv4Address, IPv4Network
from itertools import islice
from typing import NamedTuple

from formation.core.model.workload.host.access import HOST, HOST_GATEWAY, LAN, Destination, is_covered, is_on_lan
from formation.net.config.egress import EgressTarget, HostNetwork, Rule

# Every datagram passes every rule. This is about as many as an app's permissions can add, and covers 100 ports on 5 addresses.
RULE_COUNT_MAX = 512
# A host has one address for each of Docker's networks. No device uses those, and proxies often trust them as sources.
_BRIDGES = IPv4Network("172.16.0.0/12")


class HomePort(NamedTuple):
    """A TCP port on which this node answers for one of its owners."""

    number: int
    address: str = ""
    """The only address on which it listens; empty: those of `HostNetwork.published`."""


def home_rules(
    ports: Collection[HomePort],
    host: HostNetwork,
    *,
    others: Collection[IPv4Address] = (),
    allowed: Collection[str] = (),
    denied: Collection[str] = (),
    reach: Collection[EgressTarget] = (),
) -> tuple[Rule, ...]:
    """Return an app's rules. They precede those of its permissions. Beyond the limit, the highest ports are left out.

    Args:
      others: the addresses of the owner's other machines.
      allowed: the app's permissions.
      denied: those that its owner has withdrawn.
      reach: what every VM of the node may reach.
    """
    own = [each for index, each in enumerate(host.published) if index == 0 or each not in _BRIDGES]
    own = [each for each in own if _is_for_devices(each, host)]
    remote = sorted(each for each in others if each not in host.own and _is_for_devices(each, host))
    # `lan` means only other machines.
    denied_here = [each for each in denied if each.partition(":")[0] != LAN]

    def is_decided(address: IPv4Address, port: int) -> bool:
        is_open = any(address in each.network and each.port in (0, port) for each in reach)
        return is_open or _is_named(address, port, (*allowed, *denied))

    def rules_for(port: HomePort) -> Iterator[Rule]:
        for address in [each for each in host.own if str(each) == port.address] if port.address else own:
            if not _is_named(address, port.number, denied_here):
                yield Rule(EgressTarget(IPv4Network(address), port.number), True)
        for address in remote if own and not port.address else ():
            if is_on_lan(IPv4Network(address)) and not is_decided(address, port.number):
                yield Rule(EgressTarget(IPv4Network(address), port.number), own[0])

    wanted = (port for port in sorted(ports) if not is_covered(str(Destination(HOST, port.number)), denied))
    return tuple(islice((rule for port in wanted for rule in rules_for(port)), RULE_COUNT_MAX))


def _is_named(address: IPv4Address, port: int, permissions: Collection[str]) -> bool:
    network = IPv4Network(address)
    return bool(permissions) and is_on_lan(network) and is_covered(str(Destination(network, port)), permissions)


def _is_for_devices(address: IPv4Address, host: HostNetwork) -> bool:
    """`HOST_GATEWAY` needs the permission `host`, whether or not the host has that address."""
    return not (address == HOST_GATEWAY or address.is_link_local or (host.mesh and address in host.mesh))

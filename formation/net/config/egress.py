"""Egress policy: a guest may reach the internet, but only those private addresses that the operator allows. No I/O.

The host itself and all private ranges, including the LAN and cloud metadata services, are blocked, because services there often
trust callers by source address. Port 53 of the host's resolvers stays open for the guest's DNS. The VM's sandbox enforces the
rules. `node.vm_reach` makes exceptions for all VMs, and an app's permissions for its own. `home_ports` adds those that need
no permission.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address

from formation.core.errors import UsageError
from formation.core.linux.private_ranges import PRIVATE_NETWORKS
from formation.core.model.workload.host.access import HOST, HOST_GATEWAY, LAN, LAN_NETWORKS, METADATA_NETWORK, destination_of
from formation.core.spec import PORT_MAX
from formation.net.config.firewall import DNS_PORT

# Every rule is evaluated for every datagram.
PLACE_COUNT_MAX = 64
# Each needs a rule for each allowed port, and a host with Docker has dozens of bridges.
HOST_ADDRESS_COUNT_MAX = 8
# 0.0.0.0 also reaches this machine.
_THIS_MACHINE = ("127.0.0.0/8", "0.0.0.0/8")
_BLOCKED = tuple(map(IPv4Network, (*_THIS_MACHINE, *PRIVATE_NETWORKS)))


@dataclass(frozen=True, slots=True)
class EgressTarget:
    """An IPv4 network and a port; port 0 means all ports."""

    network: IPv4Network
    port: int = 0


@dataclass(frozen=True, slots=True)
class Rule:
    """What happens to connections to a target. As text, it has the format that the sandbox's `restrict` expects."""

    target: EgressTarget
    verdict: bool | IPv4Address
    """Whether they pass, or the address to which they are redirected."""

    def __str__(self) -> str:
        network = self.target.network
        return f"{int(network.network_address)}/{int(network.netmask)}/{self.target.port}/{int(self.verdict)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostNetwork:
    """What the words of a permission mean on one node."""

    own: tuple[IPv4Address, ...]
    """The host's addresses, except those on loopback. `HOST_GATEWAY` leads to the first."""
    published: tuple[IPv4Address, ...] = ()
    """Those of them on which published ports listen, that of the default route first."""
    mesh: IPv4Network | None = None
    """The host may have a route into this range, as a device with rights that its guests lack."""


@dataclass(frozen=True, slots=True)
class Blocked:
    """A destination that a guest was denied."""

    address: IPv4Address
    port: int
    age_s: float


def parse_egress_targets(texts: Sequence[str], *, what: str) -> tuple[EgressTarget, ...]:
    """Parse a list of `ADDRESS[/LENGTH][:PORT]` entries.

    Raises:
      UsageError: an entry is invalid, or there are too many.
    """
    if len(texts) > PLACE_COUNT_MAX:
        raise UsageError(
            f"{what}: too many entries ({len(texts)})",
            hint=f"use at most {PLACE_COUNT_MAX}, for example by listing whole networks",
        )
    found = []
    for text in texts:
        network, has_port, port = text.partition(":")
        try:
            if has_port and not 0 < int(port) <= PORT_MAX:
                raise ValueError(port)
            found.append(EgressTarget(IPv4Network(network), int(port or 0)))
        except ValueError as exc:
            raise UsageError(
                f"{what}: {text[:60]!r} is not a valid IPv4 network", hint="use the form 192.168.1.0/24 or 10.0.0.5:5432"
            ) from exc
    return tuple(found)


def may_reach(address: IPv4Address | IPv6Address, allowed: Iterable[EgressTarget], *, is_own: bool) -> bool:
    """Return whether a guest may reach any port at an address outside the mesh. `is_own`: it is this machine's address."""
    if address.version != 4:
        return False
    return any(address in each.network for each in allowed) or not (is_own or any(address in each for each in _BLOCKED))


def reach_rules(allowed: Iterable[EgressTarget], *, own: Iterable[str], resolvers: Iterable[str]) -> list[str]:
    """Return the egress rules in the format that the sandbox's `restrict` expects.

    Args:
      own: this machine's IPv4 addresses.
      resolvers: the addresses of the host's resolvers; IPv6 ones are ignored.
    """
    asked = [EgressTarget(IPv4Network(address), DNS_PORT) for address in resolvers if ":" not in address]
    near = [EgressTarget(network) for network in (*_BLOCKED, *map(IPv4Network, own))]
    return [str(Rule(each, passes)) for passes, places in ((True, (*allowed, *asked)), (False, near)) for each in places]


def permitted_rules(permissions: Iterable[str], host: HostNetwork) -> tuple[Rule, ...]:
    """Return the rules for an app's permissions. The first match wins."""
    destinations = list(filter(None, map(destination_of, sorted(permissions))))
    if not destinations:
        return ()
    gateway, own = IPv4Network(HOST_GATEWAY), [IPv4Network(each) for each in host.own if not each.is_link_local]
    host_ports, lan_ports = ([each.port for each in destinations if each.target == word] for word in (HOST, LAN))
    return (
        *(Rule(EgressTarget(gateway, port), first.network_address) for port in host_ports for first in own[:1]),
        *(Rule(EgressTarget(network, port), True) for port in host_ports for network in own[:HOST_ADDRESS_COUNT_MAX]),
        *(Rule(EgressTarget(network), False) for network in (METADATA_NETWORK, host.mesh) if network),
        *(Rule(EgressTarget(each.target, each.port), True) for each in destinations if not isinstance(each.target, str)),
        *(Rule(EgressTarget(network), False) for network in (gateway, *own)),
        *(Rule(EgressTarget(network, port), True) for port in lan_ports for network in LAN_NETWORKS),
    )


def combined_rules(first: Sequence[str], permitted: Sequence[Rule]) -> list[str]:
    """Add an app's rules to the `reach_rules` with which its VM started. What those allow stays allowed."""
    redirects = [rule for rule in permitted if isinstance(rule.verdict, IPv4Address)]
    allowed = [rule for rule in first if rule.endswith("/1")]
    return list(dict.fromkeys(map(str, (*redirects, *allowed, *permitted, *first))))

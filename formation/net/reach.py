"""What a guest reaches beside the mesh: the internet, and of what is near its node only what the operator names. Pure.

Near are the machine itself and all private networks: its LAN, its provider's metadata service. Whatever trusts who comes is
there. The machine's resolvers are asked on the guest's behalf, so their port 53 is open. `vmm.egress` holds a VM to this.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network

from formation.core.errors import UsageError
from formation.core.nearby import PRIVATE_NETWORKS
from formation.core.spec import PORT_MAX
from formation.net.policy import DNS_PORT

# Each is looked at for each datagram.
PLACE_COUNT_MAX = 64
# 0.0.0.0 means this machine, too.
_THIS_MACHINE = ("127.0.0.0/8", "0.0.0.0/8")


@dataclass(frozen=True, slots=True)
class Places:
    """Addresses, and one port of theirs; 0: all."""

    network: IPv4Network
    port: int = 0


def parse_places(texts: Sequence[str], *, what: str) -> tuple[Places, ...]:
    """`ADDRESS[/LENGTH][:PORT]` each.

    Raises:
      UsageError: names the text.
    """
    if len(texts) > PLACE_COUNT_MAX:
        raise UsageError(f"{what}: {len(texts)} places", hint=f"{PLACE_COUNT_MAX} at most: name whole networks")
    found = []
    for text in texts:
        network, has_port, port = text.partition(":")
        try:
            if has_port and not 0 < int(port) <= PORT_MAX:
                raise ValueError(port)
            found.append(Places(IPv4Network(network), int(port or 0)))
        except ValueError as exc:
            raise UsageError(
                f"{what}: {text[:60]!r} is no IPv4 network", hint="write 192.168.1.0/24, or 10.0.0.5:5432"
            ) from exc
    return tuple(found)


def reach_rules(allowed: Iterable[Places], *, own: Iterable[str], resolvers: Iterable[str]) -> list[str]:
    """As `vmm.egress.restrict` takes them.

    Args:
      own: this machine's IPv4 addresses.
      resolvers: addresses of those that it asks for names, of either family.
    """
    asked = [Places(IPv4Network(address), DNS_PORT) for address in resolvers if ":" not in address]
    near = [Places(IPv4Network(text)) for text in (*_THIS_MACHINE, *PRIVATE_NETWORKS, *own)]
    return [
        f"{int(each.network.network_address)}/{int(each.network.netmask)}/{each.port}/{passes:d}"
        for passes, places in ((True, (*allowed, *asked)), (False, near))
        for each in places
    ]

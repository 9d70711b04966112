"""The kernel as a relay: finds the way to both ends and has it pass on their datagrams (`relay_rules`)."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address
from pathlib import Path

import trio

from formation.net.netlink import Netlink
from formation.net.nftables import run_commands
from formation.net.relay_rules import Flow, Hop, write_relay_rules
from formation.net.wireguard import Endpoint

TABLE_PREFIX = "formation_relay_"
_HERE = Path("/proc/thread-self/ns/net")


class KernelRelay:
    """See `relay_service.Shortcut`.

    Args:
      name: unique on this machine.
      rate_mbit: for each direction of a pair; 0: all that there is.
    """

    def __init__(self, name: str, *, rate_mbit: int) -> None:
        self._table = TABLE_PREFIX + name
        self._rate_mbit = rate_mbit

    async def set_flows(self, flows: Collection[tuple[int, Endpoint, Endpoint]]) -> None:
        """See `relay_service.Shortcut`."""
        found = []
        with Netlink() as home:
            names = {link.index: name for name, link in (await home.links()).items()}
            for port, source, to in sorted(flows, key=str):
                hop = await _find_hop(home, names, _ipv4(to))
                # An end on this machine is reached by the process. One that is nowhere is its own loss: whoever wants to can
                # seem to come from there.
                if hop is None or hop.device == "lo":
                    continue
                found.append(Flow(port=port, source=(_ipv4(source), source.port), to=(_ipv4(to), to.port), hop=hop))
        rules = write_relay_rules(self._table, found, rate_mbit=self._rate_mbit)
        await trio.to_thread.run_sync(lambda: run_commands(rules, namespace=_HERE))


def remove_relay_rules(name: str) -> None:
    """What a relay of that name left. Idempotent. Blocks for some milliseconds.

    Raises:
      HostError: the packet filter is not there, or refuses.
    """
    run_commands(write_relay_rules(TABLE_PREFIX + name, (), rate_mbit=0), namespace=_HERE)


async def _find_hop(home: Netlink, names: dict[int, str], to: IPv4Address) -> Hop | None:
    """How packets leave for an address; None: there is no way."""
    way = await home.way_to(to)
    if way is None or way[0] not in names:
        return None
    return Hop(device=names[way[0]], next_address=way[1], own_address=way[2])


def _ipv4(place: Endpoint) -> IPv4Address:
    assert isinstance(place.address, IPv4Address)
    return place.address

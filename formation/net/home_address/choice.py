"""Decides which addresses can be a home address, and which of the host's interfaces carries one. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface

from formation.core.errors import HostError, UsageError
from formation.core.model.workload.host.access import is_on_lan
from formation.net.lan.choice import Uplink, outward_uplinks

# Routers lease from the low or middle end of a subnet, and access points often have its last few addresses.
_SKIPPED_COUNT = 5
# Each may cost a probe.
SUGGESTION_COUNT_MAX = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """The host's connection to one LAN."""

    uplink: Uplink
    own: IPv4Interface

    @property
    def router(self) -> IPv4Address | None:
        """None if the host's default route leads elsewhere."""
        gateway = self.uplink.gateway
        return gateway if gateway is not None and gateway in self.own.network else None


def attachments(uplinks: Sequence[Uplink]) -> list[Attachment]:
    """Return the host's LANs: first that of the default route, and a cable before Wi-Fi. Raises `HostError` if it has none."""
    ordered = sorted(outward_uplinks(uplinks), key=lambda each: (each.gateway is None, each.is_wireless))
    found = [Attachment(uplink=each, own=own) for each in ordered for own in each.addresses if is_on_lan(own.network)]
    if not found:
        raise HostError("it is not connected to a LAN", hint="check its cable, or use a machine in your home")
    return found


def attachment_for(address: IPv4Address, uplinks: Sequence[Uplink]) -> Attachment:
    """Return where the host could hold an address, or raise `HostError` with the reason why it cannot."""
    lans = attachments(uplinks)
    if any(each.own.ip == address for each in lans):
        hint = "choose a free address; to keep this one, first give the machine another, in its settings or in your router"
        raise HostError("that is the machine's own address", hint=hint)
    found = next((each for each in lans if address in each.own.network), None)
    if found is None:
        network = lans[0].own.network
        raise HostError(f"its LAN is {network}", hint=f"choose an address in {network}, or use a machine on the other LAN")
    return found


def check_usable(address: IPv4Address, lan: Attachment) -> None:
    """Raise `UsageError` for an address that has another purpose on the LAN."""
    network = lan.own.network
    purposes = {
        network.network_address: f"the network address of {network}",
        network.broadcast_address: f"the broadcast address of {network}",
        lan.router: "your router's address",
    }
    if address in purposes:
        raise UsageError(f"{address} is {purposes[address]}", hint="formation net address suggests a free one")


def suggestions(lan: Attachment) -> Iterator[IPv4Address]:
    """Yield addresses that a router is unlikely to lease, the best first."""
    network = lan.own.network
    for offset in range(_SKIPPED_COUNT, min(_SKIPPED_COUNT + SUGGESTION_COUNT_MAX, network.num_addresses - 1)):
        if (address := network.broadcast_address - offset) not in (lan.own.ip, lan.router):
            yield address

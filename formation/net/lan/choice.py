"""Decides which links a node's containers need, and which of the host's interfaces carries each. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from formation.core.errors import HostError
from formation.core.model.workload.host.access import is_on_lan
from formation.core.model.workload.host.lan import LanLink
from formation.core.spec import VmPhase, VmRecord
from formation.core.spec.lan import is_on_host_network, lan_options

# These lead to the host's own containers and VMs. Docker names a bridge by its network's id, whereas `br-lan` is the owner's.
_INTERNAL_NAME = re.compile(r"docker|br-[0-9a-f]{12}|podman|cni|virbr|lxcbr|lxdbr|incusbr|veth|fp")
# A longer prefix has no room beside the host and its router.
_PREFIX_LENGTH_MAX = 29
_MOVE_HINT = "run the app on a machine with a cable to your LAN"


@dataclass(frozen=True, slots=True, kw_only=True)
class Uplink:
    """An Ethernet or Wi-Fi interface of the host."""

    name: str
    index: int
    mac: str = ""
    mtu: int = 1500
    has_carrier: bool = True
    is_wireless: bool = False
    addresses: tuple[IPv4Interface, ...] = ()
    gateway: IPv4Address | None = None
    """The next hop of the host's default route, if this interface has that."""

    def subnet_of(self, address: IPv4Address) -> IPv4Network | None:
        """Return the one of its subnets that has an address."""
        return next((each.network for each in self.addresses if address in each.network), None)


def link_holders(containers: Iterable[VmRecord]) -> dict[str, VmRecord]:
    """Return for each started container with links the one that holds them: itself, or the oldest on its host network."""
    holders: dict[str, VmRecord] = {}
    oldest: dict[object, VmRecord] = {}
    for each in sorted(containers, key=lambda each: (each.created_ms, each.vm_id)):
        spec = each.spec
        if lan_options(spec).links and not spec.clone_of and each.status.phase not in (VmPhase.STOPPED, VmPhase.FAILED):
            holders[each.vm_id] = oldest.setdefault(spec.runs_in_id, each) if is_on_host_network(spec) else each
    return holders


def lan_name(record: VmRecord) -> str:
    """Return the name under which a DHCP server lists a container."""
    spec = record.spec
    return spec.app.app if spec.app and is_on_host_network(spec) else spec.name


def link_mac(record: VmRecord, position: int) -> str:
    """Return a link's MAC address. It depends only on names, so a DHCP reservation outlives `down` and a restore."""
    identity = f"{record.owner} {lan_name(record)} {is_on_host_network(record.spec)} {position}"
    return lan_options(record.spec).links[position].mac or "02:" + blake2b(identity.encode(), digest_size=5).digest().hex(":")


def outward_uplinks(uplinks: Sequence[Uplink]) -> list[Uplink]:
    """Return the interfaces that may lead to other machines."""
    return [each for each in uplinks if each.gateway or not _INTERNAL_NAME.match(each.name)]


def choose_uplink(link: LanLink, uplinks: Sequence[Uplink]) -> Uplink:
    """Return the interface for a link, or raise `HostError` with the reason why this host cannot have it."""
    uplink = _find_uplink(link, outward_uplinks(uplinks))
    if uplink.is_wireless:
        raise HostError(f"{uplink.name} is on Wi-Fi, which carries only one address per device", hint=_MOVE_HINT)
    if not uplink.has_carrier:
        raise HostError(f"{uplink.name} is not connected", hint="check its cable")
    lans = [each for each in uplink.addresses if is_on_lan(each.network) and each.network.prefixlen <= _PREFIX_LENGTH_MAX]
    if any(each.ip.is_global for each in uplink.addresses) or (uplink.addresses and not lans):
        raise HostError(f"{uplink.name} is on a provider's network, not on a LAN", hint=_MOVE_HINT)
    if any(str(each.ip) == link.address for each in uplink.addresses):
        raise HostError(f"{link.address} is the machine's own address", hint="give the service another one")
    return uplink


def check_any_uplink(uplinks: Sequence[Uplink]) -> None:
    """Raise the `HostError` of the main interface, unless a network could name another as its parent."""
    for each in (each for each in uplinks if each.addresses):
        with suppress(HostError):
            choose_uplink(LanLink(parent=each.name), uplinks)
            return
    choose_uplink(LanLink(), uplinks)


def _find_uplink(link: LanLink, uplinks: Sequence[Uplink]) -> Uplink:
    """An interface's name means something only on one machine, so the subnet counts more."""
    named = next((each for each in uplinks if each.name == link.parent), None)
    connected = sorted((each for each in uplinks if each.addresses), key=lambda each: each.gateway is None)
    stated = link.subnet or link.address
    if named is not None and (not stated or (named.has_carrier and not named.addresses)):
        return named
    if not connected:
        raise HostError("the machine is not connected to a LAN", hint="check its cable")
    if link.parent and not stated:
        raise HostError(f"the machine has no LAN interface {link.parent}", hint="create it, or change the network's parent")
    subnet = IPv4Network(stated, strict=False) if stated else connected[0].addresses[0].network
    matching = [each for each in connected if any(own.network.overlaps(subnet) for own in each.addresses)]
    if not matching:
        hint = f"create the interface {link.parent}" if link.parent and named is None else "change the address"
        raise HostError(f"the machine is not on the network of {stated}", hint=f"{hint}, or move the app")
    return min(matching, key=lambda each: (each.is_wireless, each is not named))


def fixed_settings(link: LanLink, uplink: Uplink) -> tuple[str, str]:
    """Return a link's address with its prefix length, and its gateway; both are empty for DHCP. Raises `HostError`."""
    if not link.address:
        return "", ""
    subnet = IPv4Network(link.subnet, strict=False) if link.subnet else uplink.subnet_of(IPv4Address(link.address))
    if subnet is None:
        raise HostError(f"the subnet of {link.address} is unknown", hint="add it to the network's ipam.config")
    # Docker assumes the subnet's first address.
    gateway = uplink.gateway if uplink.gateway and uplink.gateway in subnet else next(iter(subnet.hosts()))
    return f"{link.address}/{subnet.prefixlen}", link.gateway or str(gateway)

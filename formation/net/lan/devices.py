"""Reads the host's interfaces, and manages the macvlans on them. All of this raises `HostError` or `OSError`.

A macvlan is created inside the mesh namespace. The host's configuration therefore stays as it is, and the macvlan ends with
that namespace. Sources: rtnetlink(7); Linux, include/uapi/linux/if_link.h.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.linux.host_addresses import host_addresses
from formation.core.linux.interfaces import running_names
from formation.core.linux.syscalls import OwnedFd
from formation.net.config.firewall import TAP_PREFIX
from formation.net.host.nftables import run_commands
from formation.net.lan.choice import Uplink
from formation.net.lan.rules import Patch, write_rules
from formation.net.linux.namespace import within, write_setting
from formation.net.linux.netlink import DUMP, Link, Netlink, attribute, attributes_in, nested

DEVICE_PREFIX = "ln"

# struct ifinfomsg: the type, index, flags and changed flags.
_LINK = struct.Struct("=2xHiII")
_NUMBER = struct.Struct("=I")
_NEW_LINK, _GET_LINK, _CREATE = 16, 18, 0x400
_MAC, _NAME, _MTU, _PARENT, _INFO, _NAMESPACE = 1, 3, 4, 5, 18, 28
_INFO_KIND, _INFO_DATA, _MACVLAN_MODE, _BRIDGE_MODE = 1, 2, 1, 4
_ETHERNET = 1
_IS_RUNNING, _NO_ARP, _ALL_MULTICAST = 0x40, 0x80, 0x200
# Any address beyond the default route (RFC 5737). Nothing is sent to it.
_OUTSIDE = IPv4Address("198.51.100.1")


async def read_uplinks() -> list[Uplink]:
    """Return the host's interfaces."""
    with Netlink() as host:
        bodies = await host.request(_GET_LINK, bytes(_LINK.size), flags=DUMP, what="list interfaces")
        default_index, gateway, _ = await host.route_to(_OUTSIDE) or (0, None, None)
    addresses = [(each.index, each.interface) for each in host_addresses() if isinstance(each.interface, IPv4Interface)]
    found = []
    for body in bodies:
        kind, index, flags, _ = _LINK.unpack_from(body)
        if kind != _ETHERNET or flags & _NO_ARP:
            continue
        attributes = dict(attributes_in(body[_LINK.size :]))
        name = attributes[_NAME].rstrip(b"\0").decode(errors="replace")
        uplink = Uplink(
            name=name,
            index=index,
            mac=attributes.get(_MAC, b"").hex(":"),
            mtu=_NUMBER.unpack(attributes[_MTU])[0],
            has_carrier=bool(flags & _IS_RUNNING),
            is_wireless=_is_wireless(name),
            addresses=tuple(address for of, address in addresses if of == index and not address.is_link_local),
            gateway=gateway if index == default_index else None,
        )
        found.append(uplink)
    return found


def _is_wireless(name: str) -> bool:
    return any(Path("/sys/class/net", name, entry).exists() for entry in ("phy80211", "wireless"))


class LanDevices:
    """The macvlans and rules in one mesh namespace. They outlive this process."""

    def __init__(self, namespace: Path, *, mbit: int) -> None:
        self._namespace, self._mbit = namespace, mbit
        self._written: object = None

    async def links(self) -> dict[str, Link]:
        """Return the macvlans, and the taps that a hypervisor has open."""
        with within(self._namespace):
            taps = running_names(TAP_PREFIX)
        with Netlink(self._namespace) as inside:
            return {name: link for name, link in (await inside.links()).items() if name.startswith((DEVICE_PREFIX, *taps))}

    async def create(self, name: str, uplink: Uplink, mac: str) -> None:
        """Create a macvlan, which is down. In bridge mode, it reaches those of other apps."""
        flags = _NO_ARP | _ALL_MULTICAST
        mode = nested(_INFO_DATA, attribute(_MACVLAN_MODE, _NUMBER.pack(_BRIDGE_MODE)))
        with Netlink() as host, OwnedFd(os.open(self._namespace, os.O_RDONLY | os.O_CLOEXEC)) as fd:
            parts = (
                _LINK.pack(0, 0, flags, flags),
                attribute(_NAME, name.encode() + b"\0"),
                attribute(_MAC, bytes.fromhex(mac.replace(":", ""))),
                attribute(_PARENT, _NUMBER.pack(uplink.index)),
                attribute(_NAMESPACE, _NUMBER.pack(fd)),
                nested(_INFO, attribute(_INFO_KIND, b"macvlan\0") + mode),
            )
            await host.request(_NEW_LINK, b"".join(parts), flags=_CREATE, what=f"create a macvlan on {uplink.name}")

    async def bring_up(self, link: Link) -> None:
        """Let a macvlan receive. Its rules must be in place."""
        # It would send from the container's own link-local address.
        write_setting(self._namespace, f"/proc/sys/net/ipv6/conf/{link.name}/disable_ipv6", "1")
        with Netlink(self._namespace) as inside:
            await inside.raise_link(link.index, mtu=link.mtu)

    async def remove(self, name: str) -> None:
        """Remove a macvlan. Idempotent."""
        with Netlink(self._namespace) as inside:
            await inside.remove_link(name)

    async def connect(self, patches: Sequence[Patch], links: Mapping[str, Link]) -> None:
        """Put exactly these connections in force."""
        # The kernel's rules name interfaces by their index.
        wanted = {(patch, links[patch.device].index, links[patch.tap].index) for patch in patches}
        if wanted == self._written:
            return
        self._written = None
        try:
            await self._write(patches, may_reject=True)
        except HostError:
            # Linux 5.10 cannot reject at this hook.
            await self._write(patches, may_reject=False)
        self._written = wanted

    async def _write(self, patches: Sequence[Patch], *, may_reject: bool) -> None:
        rules = write_rules(patches, mbit=self._mbit, may_reject=may_reject)
        await trio.to_thread.run_sync(partial(run_commands, rules, namespace=self._namespace))

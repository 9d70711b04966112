"""Keeps home addresses on the host's interfaces, with a lifetime that the kernel enforces. All of this raises `HostError`.

Each is a /32. It thus has no route, is never the source towards the LAN or its router, and neither goes with the machine's own
address nor succeeds it when DHCP replaces that. Its metric has no effect without a route, and so can say whose it is.
Sources: rtnetlink(7); Linux, net/ipv4/devinet.c.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import zlib
from collections.abc import Collection
from ipaddress import IPv4Address
from pathlib import Path

from formation.core.linux.host_addresses import HOME_METRIC_PREFIX
from formation.net.linux.netlink import DUMP, Netlink, attribute, attributes_in

_NEW_ADDRESS, _DELETE_ADDRESS, _GET_ADDRESS = 20, 21, 22
_CREATE_OR_REPLACE = 0x500
# struct ifaddrmsg: the family, prefix length and interface.
_HEADER = struct.Struct("=BB2xI")
_ADDRESS, _LOCAL, _LIFETIMES, _METRIC = 1, 2, 6, 9


class KernelAddresses:
    """The home addresses of the node with a data directory. They outlive its process."""

    def __init__(self, data_dir: Path) -> None:
        self._metric = struct.pack("=I", HOME_METRIC_PREFIX << 16 | zlib.crc32(os.fsencode(data_dir.absolute())) & 0xFFFF)

    async def held(self) -> set[tuple[int, IPv4Address]]:
        """Return each with the index of its interface."""
        with Netlink() as host:
            bodies = await host.request(_GET_ADDRESS, _HEADER.pack(socket.AF_INET, 0, 0), flags=DUMP, what="list addresses")
        parsed = ((_HEADER.unpack_from(body)[2], dict(attributes_in(body[_HEADER.size :]))) for body in bodies)
        return {(index, IPv4Address(found[_LOCAL])) for index, found in parsed if found.get(_METRIC) == self._metric}

    async def hold(self, index: int, address: IPv4Address, *, lease_s: int) -> None:
        """Add an address, or renew it. It is deprecated from the start, so that other programs prefer the machine's own."""
        lifetimes = attribute(_LIFETIMES, struct.pack("=II8x", 0, lease_s))
        body = _message(index, address) + lifetimes + attribute(_METRIC, self._metric)
        with Netlink() as host:
            await host.request(_NEW_ADDRESS, body, flags=_CREATE_OR_REPLACE, what=f"add the address {address}")

    async def drop(self, address: IPv4Address, *, except_on: int = 0) -> None:
        """Remove an address. Idempotent."""
        for index, held in await self.held():
            if held == address and index != except_on:
                with Netlink() as host:
                    what = f"remove the address {address}"
                    await host.request(_DELETE_ADDRESS, _message(index, address), what=what, passes=errno.EADDRNOTAVAIL)

    async def drop_others(self, kept: Collection[IPv4Address] = ()) -> None:
        """Remove all addresses but these."""
        for _, address in await self.held():
            if address not in kept:
                await self.drop(address)


def _message(index: int, address: IPv4Address) -> bytes:
    return _HEADER.pack(socket.AF_INET, 32, index) + attribute(_LOCAL, address.packed) + attribute(_ADDRESS, address.packed)

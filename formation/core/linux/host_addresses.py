"""Lists the IP addresses at which other machines may reach this one, and notices when they change.

Sources: rtnetlink(7); Linux, include/uapi/linux/if_addr.h. A netlink library would be too slow to import for `formation init`.
"""

from __future__ import annotations

import contextlib
import fcntl
import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface

# A DHCP client removes the old address, adds the new one and then sets the routes.
SETTLE_S = 0.5
# A host with many bridges or aliases would fill every list with addresses that no peer can reach.
ADDRESS_COUNT_MAX = 64
HOME_METRIC_PREFIX = 0x666D
"""The upper half of the metric of a home address, which is not the machine's own."""
_RECEIVE_SIZE_BYTES = 64 * 1024
_NEW_ADDRESS, _GET_ADDRESS, _DUMP_REQUEST = 20, 22, 0x301
# RTMGRP_LINK, and RTMGRP_IFADDR and RTMGRP_ROUTE of both families.
_GROUPS = 0x1 | 0x10 | 0x40 | 0x100 | 0x400
_HEADER, _ADDRESS, _ATTRIBUTE = struct.Struct("=IHH8x"), struct.Struct("=BBBxI"), struct.Struct("=HH")
_IFA_ADDRESS, _IFA_LOCAL, _IFA_METRIC = 1, 2, 9
# IFA_F_TEMPORARY, IFA_F_DADFAILED, IFA_F_DEPRECATED and IFA_F_TENTATIVE.
_UNFIT_IPV6 = 0x01 | 0x08 | 0x20 | 0x40
_GET_FLAGS, _FLAGS = 0x8913, struct.Struct("16sH22x")
_IS_POINT_TO_POINT, _IS_RUNNING, _HAS_MULTICAST = 0x10, 0x40, 0x1000
# Any addresses beyond the default routes (RFC 5737, RFC 3849). Nothing is sent to them.
_OUTSIDE = ("198.51.100.1", "2001:db8::1")


@dataclass(frozen=True, slots=True, kw_only=True)
class HostAddress:
    """An address of an interface, with the length of its subnet's prefix."""

    index: int
    interface: IPv4Interface | IPv6Interface
    has_multicast: bool
    """Whether the interface is on a shared link, as opposed to a tunnel."""

    @property
    def host(self) -> str:
        """The IP address."""
        return str(self.interface.ip)


def host_addresses() -> tuple[HostAddress, ...]:
    """Return the lasting addresses of the interfaces that have a carrier, those of the default routes first.

    Loopback, IPv6 link-local, IPv6 privacy and home addresses are left out. The result is empty if the kernel does not tell.
    """
    try:
        found = [each for message in _dump() if (each := _parse(message)) is not None]
    except OSError:
        return ()
    preferred = {source_towards(outside) for outside in _OUTSIDE}
    found.sort(key=lambda each: (each.interface.version, each.host not in preferred))
    return tuple(found[:ADDRESS_COUNT_MAX])


def source_towards(host: str) -> str:
    """Return the address from which this machine would now send to an IP address, or "" if it has no route."""
    with contextlib.suppress(OSError), socket.socket(family_of_host(host), socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))
        return str(probe.getsockname()[0])
    return ""


def has_address(host: str) -> bool:
    """Return whether a socket can bind this IP address."""
    with contextlib.suppress(OSError), socket.socket(family_of_host(host), socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return True
    return False


def family_of_host(host: str) -> socket.AddressFamily:
    """Return the socket family of an IP address."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


class AddressWatch:
    """A context manager that follows `host_addresses` for one task, without polling."""

    def __init__(self) -> None:
        self.current: tuple[HostAddress, ...] = ()
        self._kernel: socket.socket | None = None
        self._is_stale = False

    def __enter__(self) -> AddressWatch:
        with contextlib.suppress(OSError):
            self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE)
            self._kernel.bind((0, _GROUPS))
        self.current = host_addresses()
        return self

    def __exit__(self, *_: object) -> None:
        if self._kernel is not None:
            self._kernel.close()

    async def changed(self) -> None:
        """Wait until `current` has a new value. No change is lost if the wait is cancelled."""
        import trio

        before, kernel = self.current, self._kernel
        if kernel is None:
            await trio.sleep_forever()
        while self.current == before:
            if not self._is_stale:
                await trio.lowlevel.wait_readable(kernel.fileno())
            self._is_stale = True
            await trio.sleep(SETTLE_S)
            # The notifications only wake this task, so an overflow loses nothing.
            with contextlib.suppress(OSError):
                while kernel.recv(1):
                    pass
            self.current, self._is_stale = host_addresses(), False


def _dump() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + _ADDRESS.size, _GET_ADDRESS, _DUMP_REQUEST) + bytes(_ADDRESS.size))
        while True:
            for kind, message in _records(kernel.recv(_RECEIVE_SIZE_BYTES), _HEADER):
                if kind != _NEW_ADDRESS:
                    return
                yield message


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Split netlink messages or attributes into (type, payload). Each starts with its length and is padded to four bytes."""
    offset = 0
    while offset < len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (length + 3) & ~3


def _parse(message: bytes) -> HostAddress | None:
    family, prefix_length, flags, index = _ADDRESS.unpack_from(message)
    if family not in (socket.AF_INET, socket.AF_INET6):
        return None
    attributes = dict(_records(message[_ADDRESS.size :], _ATTRIBUTE))
    # On a point-to-point link, IFA_ADDRESS is the other end.
    ip = ip_address(attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS])
    if ip.is_loopback or (ip.version == 6 and (ip.is_link_local or flags & _UNFIT_IPV6)):
        return None
    if int.from_bytes(attributes.get(_IFA_METRIC, b""), sys.byteorder) >> 16 == HOME_METRIC_PREFIX:
        return None
    link = _link_flags(index)
    if not link & _IS_RUNNING:
        return None
    has_multicast = link & (_HAS_MULTICAST | _IS_POINT_TO_POINT) == _HAS_MULTICAST
    return HostAddress(index=index, interface=ip_interface(f"{ip}/{prefix_length}"), has_multicast=has_multicast)


def _link_flags(index: int) -> int:
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        request = _FLAGS.pack(socket.if_indextoname(index).encode(errors="surrogateescape"), 0)
        return int(_FLAGS.unpack(fcntl.ioctl(control, _GET_FLAGS, request))[1])
    return 0

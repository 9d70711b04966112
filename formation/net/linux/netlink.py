"""A netlink client on trio sockets, for links, addresses and routes.

Rules: (1) requests are serialised, and a response is read completely even after cancellation, because the next request would
otherwise read it; (2) errors carry the kernel's extended acknowledgement text; (3) operations are idempotent.

pyroute2 encodes and decodes link, address and route messages, but its sockets are not used, because they need asyncio.
WireGuard peers come in thousands, so their messages are built directly with `attribute`. Sources: netlink(7), rtnetlink(7);
Linux, include/uapi/linux/{netlink,rtnetlink,if_link}.h.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Interface, IPv6Network
from itertools import count, islice
from pathlib import Path
from typing import Any

import trio
from pyroute2.netlink import rtnl
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from formation.core.errors import HostError
from formation.core.linux.syscalls import OwnedFd
from formation.net.linux.namespace import open_socket

# The kernel responds immediately, so a timeout indicates a fault.
ANSWER_DEADLINE_S = 5.0
_RECEIVE_SIZE_BYTES = 1 << 17

_SOL_NETLINK, _CAP_ACK, _EXT_ACK = 270, 10, 11
_ERROR, _DONE = 2, 3
_REQUEST, _ACK, DUMP, _REPLACE, _EXCLUSIVE, _CREATE = 0x1, 0x4, 0x300, 0x100, 0x200, 0x400
_CAPPED, _HAS_TEXT = 0x100, 0x200

_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_TYPE_MASK, _NESTED = 0x3FFF, 0x8000
# Each reconciliation reads all interfaces and routes, eight per VM, and pyroute2 takes 0.2 ms for each.
_KNOWN_COUNT = 4096
# struct ifinfomsg; IFLA_IFNAME and IFLA_MTU.
_LINK_SIZE_BYTES, _NAME_AND_MTU = 16, (3, 4)
_IS_UP = 1
_NO_DUPLICATE_CHECK = 2
_LINK_SCOPE, _HOST_SCOPE = 253, 254
_MAIN_TABLE, _LOCAL_TABLE, _BOOT_PROTOCOL, _UNICAST, _LOCAL = 254, 255, 3, 1, 2
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}

Interface = IPv4Interface | IPv6Interface
Prefix = IPv4Network | IPv6Network
# From linux/if_link.h and linux/veth.h.
_LINK_INFO, _INFO_KIND, _INFO_DATA, _VETH_PEER = 18, 1, 2, 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A network interface."""

    index: int
    name: str
    mtu: int
    is_up: bool


class KernelError(HostError):
    """The kernel rejected a request; `number` is the errno."""

    def __init__(self, message: str, *, number: int) -> None:
        super().__init__(message, hint="see the node's log")
        self.number = number


class Netlink:
    """A netlink socket in the given or current namespace. Use it as a context manager.

    Each method raises `KernelError` if the kernel rejects its request.

    Raises:
      HostError: the namespace does not exist or cannot be entered.
    """

    def __init__(self, namespace: Path | None = None, *, protocol: int = socket.NETLINK_ROUTE) -> None:
        self._socket = trio.socket.from_stdlib_socket(_open(namespace, protocol))
        self._lock = trio.Lock()
        self._sequence = count(1)

    def __enter__(self) -> Netlink:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    async def links(self) -> dict[str, Link]:
        """Return all interfaces by name."""
        answers = await self.request(rtnl.RTM_GETLINK, _write(ifinfmsg), flags=DUMP, what="list interfaces")
        return {link.name: link for link in map(_read_link, answers)}

    async def link(self, name: str) -> Link | None:
        """Return the interface with this name, or None."""
        body = _write(ifinfmsg, IFLA_IFNAME=name)
        return next(map(_read_link, await self.request(rtnl.RTM_GETLINK, body, what=f"find {name}", passes=errno.ENODEV)), None)

    async def raise_link(self, index: int, *, mtu: int) -> None:
        """Set an interface's MTU and bring it up."""
        body = _write(ifinfmsg, index=index, flags=_IS_UP, change=_IS_UP, IFLA_MTU=mtu)
        await self.request(rtnl.RTM_NEWLINK, body, what="bring up an interface")

    async def set_mac(self, index: int, mac: bytes) -> None:
        """Set an interface's six-byte MAC address."""
        await self.request(rtnl.RTM_NEWLINK, _write(ifinfmsg, index=index, IFLA_ADDRESS=mac.hex(":")), what="set a MAC address")

    async def add_link(self, name: str, kind: str) -> None:
        """Create an interface of the given kind. Idempotent.

        Raises:
          KernelError: the kind is unsupported (EOPNOTSUPP), or the kernel rejected the request.
        """
        body = _write(ifinfmsg, IFLA_IFNAME=name, IFLA_LINKINFO={"attrs": [("IFLA_INFO_KIND", kind)]})
        await self.request(rtnl.RTM_NEWLINK, body, flags=_CREATE | _EXCLUSIVE, what=f"create {name}", passes=errno.EEXIST)

    async def add_pair(self, name: str, *, peer: str, namespace: Path) -> None:
        """Create a veth pair whose other end is in another namespace."""
        with OwnedFd(os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)) as fd:
            other = _write(ifinfmsg, IFLA_IFNAME=peer, IFLA_NET_NS_FD=fd)
            kind = nested(_LINK_INFO, attribute(_INFO_KIND, b"veth\0") + nested(_INFO_DATA, attribute(_VETH_PEER, other)))
            body = _write(ifinfmsg, IFLA_IFNAME=name) + kind
            await self.request(rtnl.RTM_NEWLINK, body, flags=_CREATE, what="create a veth pair")

    async def move_link(self, index: int, to: Path, *, name: str = "") -> None:
        """Move an interface to another namespace, where it may get another name."""
        with OwnedFd(os.open(to, os.O_RDONLY | os.O_CLOEXEC)) as fd:
            body = _write(ifinfmsg, index=index, IFLA_NET_NS_FD=fd, **({"IFLA_IFNAME": name} if name else {}))
            await self.request(rtnl.RTM_NEWLINK, body, what="move an interface")

    async def remove_link(self, name: str) -> None:
        """Remove an interface. Idempotent."""
        body = _write(ifinfmsg, IFLA_IFNAME=name)
        await self.request(rtnl.RTM_DELLINK, body, what=f"remove {name}", passes=errno.ENODEV)

    async def add_address(self, index: int, address: Interface) -> None:
        """Add an address to an interface, without duplicate address detection. Idempotent."""
        body = _address(index, address)
        await self.request(rtnl.RTM_NEWADDR, body, flags=_CREATE | _REPLACE, what=f"add the address {address}")

    async def remove_address(self, index: int, address: Interface) -> None:
        """Remove an address from an interface. Idempotent."""
        body = _address(index, address)
        await self.request(rtnl.RTM_DELADDR, body, what=f"remove the address {address}", passes=errno.EADDRNOTAVAIL)

    async def ipv4_addresses(self) -> set[tuple[int, IPv4Address]]:
        """Return the (interface index, address) of each IPv4 address."""
        body = _write(ifaddrmsg, family=socket.AF_INET)
        return set(map(_read_address, await self.request(rtnl.RTM_GETADDR, body, flags=DUMP, what="list addresses")))

    async def add_route(self, index: int, to: Prefix, *, table: int = _MAIN_TABLE, mtu: int = 0) -> None:
        """Route a prefix through an interface, whose MTU applies unless one is given. Idempotent."""
        # RTA_METRICS with RTAX_MTU.
        body = _route(index, to, table=table) + (nested(8, attribute(2, struct.pack("=I", mtu))) if mtu else b"")
        await self.request(rtnl.RTM_NEWROUTE, body, flags=_CREATE | _REPLACE, what=f"add the route to {to}")

    async def add_rule(self, version: int, *, mark: int, table: int) -> None:
        """Route the packets of an IP version that have a mark by a table, whose number is also the priority. Idempotent."""
        # struct fib_rule_hdr with FR_ACT_TO_TBL; FRA_PRIORITY and FRA_FWMARK.
        body = struct.pack("=B3xB2xB4x", _FAMILIES[version], table, 1)
        body += attribute(6, struct.pack("=I", table)) + attribute(10, struct.pack("=I", mark))
        await self.request(rtnl.RTM_NEWRULE, body, flags=_CREATE | _EXCLUSIVE, what="add a rule", passes=errno.EEXIST)

    async def add_local_route(self, index: int, to: Prefix, *, table: int = _LOCAL_TABLE) -> None:
        """Treat all addresses of a prefix as local. Idempotent."""
        body = _route(index, to, table=table, kind=_LOCAL)
        await self.request(rtnl.RTM_NEWROUTE, body, flags=_CREATE | _REPLACE, what=f"add the local route to {to}")

    async def remove_route(self, index: int, to: Prefix) -> None:
        """Remove a route. Idempotent."""
        await self.request(rtnl.RTM_DELROUTE, _route(index, to), what=f"remove the route to {to}", passes=errno.ESRCH)

    async def routes(self) -> set[tuple[int, Prefix]]:
        """Return the (interface index, destination) of each route in the main table."""
        answers: list[bytes] = []
        for family in _FAMILIES.values():
            answers += await self.request(rtnl.RTM_GETROUTE, _write(rtmsg, family=family), flags=DUMP, what="list routes")
        return {route for route in map(_read_route, answers) if route is not None}

    async def route_to(self, to: IPv4Address) -> tuple[int, IPv4Address, IPv4Address] | None:
        """Return the (interface index, next hop, source address) for a destination, or None if there is no route."""
        body = _write(rtmsg, family=socket.AF_INET, dst_len=32, RTA_DST=str(to))
        try:
            (answer,) = await self.request(rtnl.RTM_GETROUTE, body, what=f"look up the route to {to}")
        except KernelError:
            return None
        told = _read(rtmsg, answer).get_attr
        return (
            (told("RTA_OIF"), IPv4Address(told("RTA_GATEWAY", to)), IPv4Address(own)) if (own := told("RTA_PREFSRC")) else None
        )

    async def request(
        self, kind: int, body: bytes, *, flags: int = 0, what: str, passes: int = 0, is_transaction: bool = False
    ) -> list[bytes]:
        """Send a request and return the bodies of the response messages.

        Args:
          kind: the message type.
          flags: flags to add to REQUEST and ACK.
          what: the operation for error messages, such as "list routes".
          passes: an errno to treat as success.
          is_transaction: whether it changes nftables, which accepts that only in a batch.

        Raises:
          KernelError: the kernel rejected the request.
        """
        async with self._lock:
            sequence = next(self._sequence)
            header = _HEADER.pack(_HEADER.size + len(body), kind, _REQUEST | _ACK | flags, sequence, 0)
            with trio.CancelScope(shield=True, deadline=trio.current_time() + ANSWER_DEADLINE_S):
                await self._socket.send(_batch(header + body, sequence) if is_transaction else header + body)
                return await self._read_response(sequence, what=what, passes=passes)
        raise HostError(f"cannot {what}: the kernel did not respond", hint="check whether the machine is overloaded")

    async def _read_response(self, sequence: int, *, what: str, passes: int) -> list[bytes]:
        found: list[bytes] = []
        while True:
            for kind, flags, answered, body in _messages(await self._socket.recv(_RECEIVE_SIZE_BYTES)):
                if answered != sequence:
                    continue
                if kind in (_ERROR, _DONE):
                    number = -struct.unpack_from("=i", body)[0] if kind == _ERROR else 0
                    if number not in (0, passes):
                        raise KernelError(f"cannot {what}: {_error_text(number, body, flags)}", number=number)
                    return found
                found.append(body)


def _batch(message: bytes, sequence: int) -> bytes:
    # NFNL_MSG_BATCH_BEGIN and NFNL_MSG_BATCH_END, with a struct nfgenmsg for NFNL_SUBSYS_NFTABLES.
    begin, end = (_HEADER.pack(_HEADER.size + 4, kind, _REQUEST, sequence, 0) + (10).to_bytes(4) for kind in (16, 17))
    return begin + message + end


def _open(namespace: Path | None, protocol: int) -> socket.socket:
    stream = open_socket(namespace, socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    stream.bind((0, 0))
    for option in (_CAP_ACK, _EXT_ACK):
        stream.setsockopt(_SOL_NETLINK, option, 1)
    return stream


def _write(kind: Any, **parts: object) -> bytes:
    """Encode the body of a pyroute2 message. Lower-case arguments are fields, and upper-case ones are attributes."""
    message = kind()
    message.update({name: value for name, value in parts.items() if name.islower()})
    message["attrs"] = [(name, value) for name, value in parts.items() if name.isupper()]
    message.encode()
    return bytes(message.data[_HEADER.size :])


def _read(kind: Any, body: bytes) -> Any:
    message = kind(_HEADER.pack(_HEADER.size + len(body), 0, 0, 0, 0) + body)
    message.decode()
    return message


def _read_link(body: bytes) -> Link:
    # Most of the message is counters. The name and MTU come first and rarely change, so they cache well.
    wanted = (attribute(kind, value) for kind, value in attributes_in(body[_LINK_SIZE_BYTES:]) if kind in _NAME_AND_MTU)
    return _read_plain_link(body[:_LINK_SIZE_BYTES] + b"".join(islice(wanted, len(_NAME_AND_MTU))))


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_plain_link(body: bytes) -> Link:
    link = _read(ifinfmsg, body)
    return Link(
        index=link["index"],
        name=link.get_attr("IFLA_IFNAME"),
        mtu=link.get_attr("IFLA_MTU"),
        is_up=bool(link["flags"] & _IS_UP),
    )


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_route(body: bytes) -> tuple[int, Prefix] | None:
    route = _read(rtmsg, body)
    if route["table"] != _MAIN_TABLE or (index := route.get_attr("RTA_OIF")) is None:
        return None
    if route["family"] == socket.AF_INET:
        return index, IPv4Network((route.get_attr("RTA_DST", 0), route["dst_len"]))
    return index, IPv6Network((route.get_attr("RTA_DST", "::"), route["dst_len"]))


@lru_cache(maxsize=_KNOWN_COUNT)
def _read_address(body: bytes) -> tuple[int, IPv4Address]:
    address = _read(ifaddrmsg, body)
    return address["index"], IPv4Address(address.get_attr("IFA_LOCAL"))


def _address(index: int, address: Interface) -> bytes:
    fields = {"family": _FAMILIES[address.version], "prefixlen": address.network.prefixlen, "flags": _NO_DUPLICATE_CHECK}
    # The kernel then prefers any other address as the source of a connection. It ignores the scope for IPv6.
    scope = _LINK_SCOPE if address.is_link_local else 0
    return _write(ifaddrmsg, **fields, scope=scope, index=index, IFA_LOCAL=str(address.ip))


def _route(index: int, to: Prefix, *, table: int = _MAIN_TABLE, kind: int = _UNICAST) -> bytes:
    fields = {"family": _FAMILIES[to.version], "dst_len": to.prefixlen, "table": table, "proto": _BOOT_PROTOCOL, "type": kind}
    return _write(rtmsg, **fields, scope=_HOST_SCOPE if kind == _LOCAL else 0, RTA_DST=str(to.network_address), RTA_OIF=index)


def nested(kind: int, payload: bytes) -> bytes:
    """Encode an attribute with the NLA_F_NESTED flag."""
    return attribute(kind | _NESTED, payload)


def attribute(kind: int, payload: bytes) -> bytes:
    """Encode an attribute, whose payload may consist of other attributes."""
    data = _ATTRIBUTE.pack(_ATTRIBUTE.size + len(payload), kind) + payload
    return data + bytes(-len(data) % 4)


def attributes_in(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the (type, payload) of each attribute."""
    at = 0
    while at + _ATTRIBUTE.size <= len(data):
        size, kind = _ATTRIBUTE.unpack_from(data, at)
        if size < _ATTRIBUTE.size:
            return
        yield kind & _TYPE_MASK, data[at + _ATTRIBUTE.size : at + size]
        at += size + -size % 4


def _messages(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield the type, flags, sequence number and body of each message."""
    at = 0
    while at + _HEADER.size <= len(data):
        size, kind, flags, sequence, _ = _HEADER.unpack_from(data, at)
        yield kind, flags, sequence, data[at + _HEADER.size : at + size]
        at += size + -size % 4


def _error_text(number: int, body: bytes, flags: int) -> str:
    """Return the kernel's extended error text, or else the errno's description."""
    if flags & _HAS_TEXT:
        # Skip the echoed request, which is only its header if the acknowledgement is capped.
        size = _HEADER.size if flags & _CAPPED else struct.unpack_from("=I", body, 4)[0]
        text = dict(attributes_in(body[4 + size + -size % 4 :])).get(1)
        if text:
            return text.rstrip(b"\0").decode(errors="replace")
    return os.strerror(number).lower()

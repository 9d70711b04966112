"""Implements `WireGuard` with the kernel module, over generic netlink.

The device is created in the host's namespace and then moved, so its UDP port stays on the host while its interface is in the
mesh namespace. A peer with many addresses is split across messages. Kernels before 6.16 cannot remove a single allowed IP, so
removed addresses are moved to a temporary peer. Source: Linux, include/uapi/linux/{genetlink,wireguard}.h.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import trio

from formation.core.crypto.wireguard_key import KEY_SIZE_BYTES, public_of
from formation.core.errors import HostError
from formation.net.linux.netlink import DUMP, KernelError, Netlink, attribute, attributes_in, nested
from formation.net.wireguard.device import KEEPALIVE_S, Address, Device, Endpoint, Peer, PeerChange, PortTakenError, in_order

_GENERIC_NETLINK = 16
_FAMILIES, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_HEADER = struct.Struct("=BBxx")
_GET_DEVICE, _SET_DEVICE, _VERSION = 0, 1, 1
_NAME, _SECRET, _PORT, _PEERS = 2, 3, 6, 8
_KEY, _FLAGS, _ENDPOINT, _KEEPALIVE, _HEARD, _RECEIVED, _SENT, _ADDRESSES = 1, 3, 4, 5, 6, 7, 8, 9
_FAMILY, _ADDRESS, _LENGTH = 1, 2, 3
_REMOVE = 1
# An attribute holds 64 KiB; an address takes 40 bytes.
_ADDRESS_COUNT_MAX = 500
_MESSAGE_SIZE_BYTES = 32 * 1024


class WireGuardKernel:
    """A kernel WireGuard device.

    Args:
      name: the interface name; unique on this machine, at most 15 characters.
      namespace: the namespace that holds the interface.
      home: the namespace of its UDP port; None means the host's.
    """

    def __init__(self, name: str, namespace: Path, *, home: Path | None = None) -> None:
        self._home = home
        self.name = name
        self.namespace = namespace
        self._family = 0

    async def start(self) -> None:
        """Create the interface and move it into the namespace. Idempotent.

        Raises:
          KernelError: the kernel has no WireGuard (EOPNOTSUPP), or rejected the request.
        """
        with Netlink(self.namespace) as inside:
            if await inside.link(self.name) is not None:
                return
        with Netlink(self._home) as home:
            await home.add_link(self.name, "wireguard")
            if self._home != self.namespace:
                await home.move_link((await home.links())[self.name].index, self.namespace)

    async def stop(self) -> None:
        """Remove the interface. Idempotent."""
        if self.namespace.exists():
            with Netlink(self.namespace) as inside:
                await inside.remove_link(self.name)

    async def ended(self) -> None:
        """Wait forever, because a kernel device does not exit."""
        await trio.sleep_forever()

    async def read(self) -> Device:
        """Implements `WireGuard`."""
        secret, port = b"", 0
        peers: dict[bytes, Peer] = {}
        for answer in await self._request(_GET_DEVICE, b"", flags=DUMP, what="read the WireGuard device"):
            for kind, value in attributes_in(answer[_HEADER.size :]):
                if kind == _SECRET:
                    secret = value
                elif kind == _PORT:
                    port = int.from_bytes(value, "little")
                elif kind == _PEERS:
                    for _, found in attributes_in(value):
                        key, peer = _read_peer(dict(attributes_in(found)))
                        # A peer with many addresses continues in the next message.
                        known = peers.get(key)
                        peers[key] = peer if known is None else replace(known, addresses=known.addresses | peer.addresses)
        return Device(key=public_of(secret) if any(secret) else b"", port=port, peers=peers)

    async def set_own(self, private_key: bytes, port: int) -> None:
        """Implements `WireGuard`."""
        assert len(private_key) == KEY_SIZE_BYTES
        own = await self.read()
        if own.key != public_of(private_key):
            await self._request(_SET_DEVICE, attribute(_SECRET, private_key), what="set the private key")
        if own.port != port:
            try:
                await self._request(_SET_DEVICE, attribute(_PORT, struct.pack("=H", port)), what=f"listen on UDP port {port}")
            except KernelError as exc:
                if exc.number == errno.EADDRINUSE:
                    raise PortTakenError(
                        f"UDP port {port} is already in use", hint="choose another port with node.mesh_port"
                    ) from exc
                raise

    async def change_peers(self, changes: Iterable[PeerChange]) -> None:
        """Implements `WireGuard`."""
        batch = b""
        for peer in write_peers(changes, stand_in=os.urandom(KEY_SIZE_BYTES)):
            if len(batch) + len(peer) > _MESSAGE_SIZE_BYTES:
                await self._request(_SET_DEVICE, nested(_PEERS, batch), what="update the WireGuard peers")
                batch = b""
            batch += peer
        if batch:
            await self._request(_SET_DEVICE, nested(_PEERS, batch), what="update the WireGuard peers")

    async def _request(self, command: int, body: bytes, *, flags: int = 0, what: str) -> list[bytes]:
        with Netlink(self.namespace, protocol=_GENERIC_NETLINK) as inside:
            if not self._family:
                self._family = await _find_family(inside)
            message = _HEADER.pack(command, _VERSION) + attribute(_NAME, self.name.encode() + b"\0") + body
            return await inside.request(self._family, message, flags=flags, what=what)


async def _find_family(netlink: Netlink) -> int:
    """Return WireGuard's generic netlink family id, which is assigned at run time."""
    message = _HEADER.pack(_GET_FAMILY, 1) + attribute(_FAMILY_NAME, b"wireguard\0")
    for answer in await netlink.request(_FAMILIES, message, what="find the kernel's WireGuard"):
        return int.from_bytes(dict(attributes_in(answer[_HEADER.size :]))[_FAMILY_ID], "little")
    raise HostError("the kernel did not return WireGuard's netlink family", hint="see the node's log")


def write_peers(changes: Iterable[PeerChange], *, stand_in: bytes) -> Iterator[bytes]:
    """Yield the netlink attributes for these changes, one or more per peer.

    Args:
      stand_in: an unused key for the temporary peer.
    """
    changes = tuple(changes)
    added = {address for change in changes for address in change.added}
    removed = in_order({address for change in changes for address in change.removed} - added)
    for change in changes:
        if change.is_gone:
            yield _peer(change.key, attribute(_FLAGS, struct.pack("=I", _REMOVE)))
            continue
        about = attribute(_KEEPALIVE, struct.pack("=H", KEEPALIVE_S))
        if change.endpoint is not None:
            about += attribute(_ENDPOINT, _write_endpoint(change.endpoint))
        yield from _with_addresses(change.key, about, in_order(change.added))
    if removed:
        yield from _with_addresses(stand_in, b"", removed)
        yield _peer(stand_in, attribute(_FLAGS, struct.pack("=I", _REMOVE)))


def _with_addresses(key: bytes, about: bytes, addresses: list[Address]) -> Iterator[bytes]:
    for start in range(0, max(1, len(addresses)), _ADDRESS_COUNT_MAX):
        some = b"".join(map(_write_address, addresses[start : start + _ADDRESS_COUNT_MAX]))
        yield _peer(key, about + (nested(_ADDRESSES, some) if some else b""))


def _peer(key: bytes, about: bytes) -> bytes:
    return nested(0, attribute(_KEY, key) + about)


def _write_address(address: Address) -> bytes:
    family = attribute(_FAMILY, struct.pack("=H", socket.AF_INET if address.version == 4 else socket.AF_INET6))
    return nested(0, family + attribute(_ADDRESS, address.packed) + attribute(_LENGTH, bytes((address.max_prefixlen,))))


def _write_endpoint(endpoint: Endpoint) -> bytes:
    """Encode a struct sockaddr_in or sockaddr_in6, with the port and address in network byte order."""
    port = endpoint.port.to_bytes(2)
    if endpoint.address.version == 4:
        return struct.pack("=H", socket.AF_INET) + port + endpoint.address.packed + bytes(8)
    return struct.pack("=H", socket.AF_INET6) + port + bytes(4) + endpoint.address.packed + bytes(4)


def _read_endpoint(data: bytes) -> Endpoint:
    family, port = struct.unpack_from("=H", data)[0], int.from_bytes(data[2:4])
    return Endpoint(ip_address(data[4:8] if family == socket.AF_INET else data[8:24]), port)


def _read_peer(found: dict[int, bytes]) -> tuple[bytes, Peer]:
    addresses = (dict(attributes_in(each)) for _, each in attributes_in(found.get(_ADDRESSES, b"")))
    seconds, nanoseconds = struct.unpack("=qq", found.get(_HEARD, bytes(16)))
    peer = Peer(
        endpoint=_read_endpoint(found[_ENDPOINT]) if _ENDPOINT in found else None,
        addresses=frozenset(ip_address(each[_ADDRESS]) for each in addresses),
        heard_ms=seconds * 1000 + nanoseconds // 1_000_000,
        received_bytes=int.from_bytes(found.get(_RECEIVED, b""), "little"),
        sent_bytes=int.from_bytes(found.get(_SENT, b""), "little"),
    )
    return found[_KEY], peer

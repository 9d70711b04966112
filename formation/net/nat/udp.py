"""UDP ports in the host's network namespace, for probes and relays.

`TunnelPort` shares WireGuard's port through a raw socket, which needs CAP_NET_RAW and works with both the kernel module and
wireguard-go. A kernel filter passes only probes, so tunnel traffic costs this process nothing. `OwnPort` is an ordinary
dual-stack socket. Sources: packet(7), raw(7), ip(7); Linux, Documentation/networking/filter.rst.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv4Address, ip_address
from typing import Protocol

import trio

from formation.core.errors import HostError
from formation.core.linux.syscalls import FilterProgram
from formation.core.model.ip_address import unmapped
from formation.net.linux.blocking import attach_filter
from formation.net.linux.fragments import let_routers_fragment
from formation.net.nat.probe import MAGIC, in_ipv6
from formation.net.wireguard.device import Address, Endpoint, PortTakenError

LOOPBACK = IPv4Address("127.0.0.1")
Deliver = Callable[[Endpoint, bytes], None]
"""(source, data); must not block."""

# Tunnel packets have at most 1,360 bytes.
SIZE_MAX_BYTES = 2048
# Datagrams to read before yielding to other tasks.
_BATCH_COUNT = 256
# Buffers a burst while this process is busy.
_BUFFER_SIZE_BYTES = 4 * 1024 * 1024
_KNOWN_COUNT = 4096
_UDP_HEAD = struct.Struct("!HHHH")
# The checksum's offset in the UDP header, which the kernel fills in.
_CHECKSUM_OFFSET = 6
# Used only for a route lookup; nothing is sent to it.
_ANY_PORT = 9


class Datagrams(Protocol):
    """One UDP port."""

    async def run(self, deliver: Deliver) -> None:
        """Deliver incoming datagrams until cancelled."""

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """Send a datagram. Delivery is not guaranteed, and errors are ignored."""

    def close(self) -> None:
        """Release the port. Idempotent."""


class SharedPort(Datagrams, Protocol):
    """A port that is shared with WireGuard."""

    def own_address(self, towards: Address) -> Address | None:
        """Return the local source address for a destination, or None if there is no route. Sends nothing."""


class LocalPort(Datagrams, Protocol):
    """A port that is reachable only from this machine."""

    @property
    def endpoint(self) -> Endpoint:
        """The port's address."""


class TunnelPort:
    """Sends and receives probes on WireGuard's port. Implements `SharedPort`.

    Raises:
      HostError: this process may not open raw sockets.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self._sockets: dict[int, socket.socket] = {}
        for family in (socket.AF_INET, socket.AF_INET6):
            try:
                self._sockets[4 if family == socket.AF_INET else 6] = _open_raw(family, port)
            except OSError as exc:
                # The machine may have no IPv6.
                if family == socket.AF_INET or exc.errno != errno.EAFNOSUPPORT:
                    self.close()
                    raise HostError(f"cannot share UDP port {port}: {exc.strerror}", hint="run the node as root") from exc

    async def run(self, deliver: Deliver) -> None:
        """Implements `Datagrams`."""
        async with trio.open_nursery() as nursery:
            for version, stream in self._sockets.items():
                nursery.start_soon(self._read, version, stream, deliver)

    async def _read(self, version: int, stream: socket.socket, deliver: Deliver) -> None:
        while True:
            await trio.lowlevel.wait_readable(stream.fileno())
            for _ in range(_BATCH_COUNT):
                try:
                    packet, (host, *_) = stream.recvfrom(SIZE_MAX_BYTES)
                except OSError:
                    break
                # Raw sockets include the IPv4 header, but not the IPv6 header.
                start = (packet[0] & 0x0F) * 4 if version == 4 else 0
                if len(packet) >= start + _UDP_HEAD.size:
                    port = _UDP_HEAD.unpack_from(packet, start)[0]
                    deliver(Endpoint(from_text(host), port), packet[start + _UDP_HEAD.size :])
            await trio.lowlevel.checkpoint()

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """Implements `Datagrams`."""
        stream = self._sockets.get(to.address.version)
        if stream is not None:
            # The checksum is optional in IPv4, and the kernel fills it in for IPv6.
            head = _UDP_HEAD.pack(self._port, to.port, _UDP_HEAD.size + len(data), 0)
            with contextlib.suppress(OSError):
                stream.sendto(head + data, (str(to.address), 0))

    def own_address(self, towards: Address) -> Address | None:
        """Return the local source address for a destination, or None if there is no route."""
        return own_address(towards)

    def close(self) -> None:
        """Implements `Datagrams`."""
        for stream in self._sockets.values():
            stream.close()


class OwnPort:
    """An exclusive dual-stack UDP port. Implements `Datagrams`.

    Raises:
      PortTakenError: another process uses the port.
      HostError: the port cannot be opened.
    """

    def __init__(self, port: int) -> None:
        try:
            self._socket, self._is_dual = _open_dual(port)
        except OSError as exc:
            if exc.errno == errno.EADDRINUSE:
                raise PortTakenError(f"UDP port {port} is already in use", hint="choose another port") from exc
            raise HostError(f"cannot open UDP port {port}: {exc.strerror}", hint="see the node's log") from exc
        _prepare(self._socket)

    async def run(self, deliver: Deliver) -> None:
        """Implements `Datagrams`."""
        while True:
            await trio.lowlevel.wait_readable(self._socket.fileno())
            for _ in range(_BATCH_COUNT):
                try:
                    data, (host, port, *_) = self._socket.recvfrom(SIZE_MAX_BYTES)
                except BlockingIOError:
                    break
                except OSError:
                    # An ICMP error for an earlier datagram.
                    continue
                deliver(_place(host, port), data)
            await trio.lowlevel.checkpoint()

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """Implements `Datagrams`."""
        with contextlib.suppress(OSError):
            self._socket.sendto(data, _socket_address(to, is_dual=self._is_dual))

    def close(self) -> None:
        """Implements `Datagrams`."""
        self._socket.close()


class LoopbackPort(OwnPort):
    """An ephemeral UDP port on the loopback address."""

    def __init__(self) -> None:
        self._is_dual = False
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((str(LOOPBACK), 0))
        _prepare(self._socket)
        self.endpoint = Endpoint(LOOPBACK, self._socket.getsockname()[1])


def own_address(towards: Address) -> Address | None:
    """Return the local source address for a destination, or None if there is no route."""
    family = socket.AF_INET if towards.version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((str(towards), _ANY_PORT))
        return from_text(probe.getsockname()[0])
    return None


@lru_cache(maxsize=_KNOWN_COUNT)
def from_text(host: str) -> Address:
    """Parse an address as the socket API returns it."""
    return unmapped(ip_address(host.partition("%")[0]))


@lru_cache(maxsize=_KNOWN_COUNT)
def _place(host: str, port: int) -> Endpoint:
    return Endpoint(from_text(host), port)


@lru_cache(maxsize=_KNOWN_COUNT)
def _socket_address(to: Endpoint, *, is_dual: bool) -> tuple[str, int]:
    return str(in_ipv6(to.address) if is_dual else to.address), to.port


def _open_dual(port: int) -> tuple[socket.socket, bool]:
    """Open a socket and return whether it is dual-stack. The machine may have no IPv6."""
    is_dual = socket.has_dualstack_ipv6()
    stream = socket.socket(socket.AF_INET6 if is_dual else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        if is_dual:
            stream.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        let_routers_fragment(stream)
        stream.bind(("", port))
    except OSError:
        stream.close()
        raise
    return stream, is_dual


def _prepare(stream: socket.socket) -> None:
    stream.setblocking(False)
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        stream.setsockopt(socket.SOL_SOCKET, option, _BUFFER_SIZE_BYTES)


def _open_raw(family: int, port: int) -> socket.socket:
    stream = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_UDP)
    program = _filter(port, has_ip_head=family == socket.AF_INET)
    try:
        attach_filter(stream, program)
        if family == socket.AF_INET6:
            stream.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _CHECKSUM_OFFSET)
    except OSError:
        stream.close()
        raise
    stream.setblocking(False)
    return stream


def _filter(port: int, *, has_ip_head: bool) -> FilterProgram:
    """Build a classic BPF filter that accepts only probes for this port.

    Each instruction is (operation, jump if true, jump if false, operand). X is the offset of the UDP header.
    """
    return FilterProgram(
        # X = 4 * (packet[0] & 0x0f), or 0
        (0xB1, 0, 0, 0) if has_ip_head else (0x01, 0, 0, 0),
        # A = 16 bits at X + 2: the destination port
        (0x48, 0, 0, 2),
        (0x15, 0, 3, port),
        # A = 32 bits at X + 8: the start of the payload
        (0x40, 0, 0, _UDP_HEAD.size),
        (0x15, 0, 1, int.from_bytes(MAGIC, "big")),
        # Accept up to this many bytes.
        (0x06, 0, 0, SIZE_MAX_BYTES),
        (0x06, 0, 0, 0),
    )

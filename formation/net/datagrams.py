"""The port: datagrams from and to a UDP port of this machine, in its own network, beside WireGuard.

`TunnelPort` shares the port that WireGuard has: a raw socket sees a copy of each packet, and a filter in the kernel passes the
probes only (`probe.MAGIC`), so that it costs nothing while gigabits go by. It works with the kernel's WireGuard as with
wireguard-go, and needs CAP_NET_RAW. `OwnPort` is a plain socket for both families. Sources: packet(7), raw(7), ip(7);
Linux, Documentation/networking/filter.rst.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Protocol

import trio

from formation.core.errors import HostError
from formation.core.kernel import FilterProgram
from formation.net.probe import MAGIC, from_ipv6, in_ipv6
from formation.net.wireguard import Endpoint, PortTakenError

Address = IPv4Address | IPv6Address
LOOPBACK = IPv4Address("127.0.0.1")
Deliver = Callable[[Endpoint, bytes], None]
"""(where it came from, what); must not block."""

# The tunnel's packets have 1,360 bytes; larger ones are nobody's.
SIZE_MAX_BYTES = 2048
# Then other tasks have their turn.
_BATCH_COUNT = 256
# A burst waits here while this process does something else.
_BUFFER_SIZE_BYTES = 4 * 1024 * 1024
_KNOWN_COUNT = 4096
_UDP_HEAD = struct.Struct("!HHHH")
_SO_ATTACH_FILTER = 26
# Of the UDP head, for the kernel to fill in.
_CHECKSUM_OFFSET = 6
# Nothing is sent there.
_ANY_PORT = 9


class Datagrams(Protocol):
    """One UDP port."""

    async def run(self, deliver: Deliver) -> None:
        """Hand over what comes, until cancelled."""
        ...

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """Send, or lose it: nobody may rely on a datagram."""
        ...

    def close(self) -> None:
        """Give the port back. Idempotent."""
        ...


class SharedPort(Datagrams, Protocol):
    """WireGuard's."""

    def own_address(self, towards: Address) -> Address | None:
        """From which of this machine's addresses packets go there; None: there is no way. Sends nothing."""
        ...


class LocalPort(Datagrams, Protocol):
    """One that only this machine reaches."""

    @property
    def place(self) -> Endpoint:
        """Where it is."""
        ...


class TunnelPort:
    """The probes on WireGuard's port; see `Datagrams`.

    Raises:
      HostError: this process may not have raw sockets.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self._sockets: dict[int, socket.socket] = {}
        for family in (socket.AF_INET, socket.AF_INET6):
            try:
                self._sockets[4 if family == socket.AF_INET else 6] = _open_raw(family, port)
            except OSError as exc:
                # A machine may do without IPv6.
                if family == socket.AF_INET or exc.errno != errno.EAFNOSUPPORT:
                    self.close()
                    raise HostError(f"cannot share UDP port {port}: {exc.strerror}", hint="run the node as root") from exc

    async def run(self, deliver: Deliver) -> None:
        """See `Datagrams`."""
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
                # The kernel gives IPv4's head along, and IPv6's not.
                start = (packet[0] & 0x0F) * 4 if version == 4 else 0
                if len(packet) >= start + _UDP_HEAD.size:
                    port = _UDP_HEAD.unpack_from(packet, start)[0]
                    deliver(Endpoint(from_text(host), port), packet[start + _UDP_HEAD.size :])
            await trio.lowlevel.checkpoint()

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """See `Datagrams`."""
        stream = self._sockets.get(to.address.version)
        if stream is not None:
            # IPv4 may do without a checksum; IPv6's is filled in.
            head = _UDP_HEAD.pack(self._port, to.port, _UDP_HEAD.size + len(data), 0)
            with contextlib.suppress(OSError):
                stream.sendto(head + data, (str(to.address), 0))

    def own_address(self, towards: Address) -> Address | None:
        """See `SharedPort`."""
        return own_address(towards)

    def close(self) -> None:
        """See `Datagrams`."""
        for stream in self._sockets.values():
            stream.close()


class OwnPort:
    """A port of our own, for both families; see `Datagrams`.

    Raises:
      PortTakenError: another program has it.
      HostError: this machine does not give it.
    """

    def __init__(self, port: int) -> None:
        try:
            self._socket, self._is_dual = _open_dual(port)
        except OSError as exc:
            if exc.errno == errno.EADDRINUSE:
                raise PortTakenError(f"UDP port {port} is taken", hint="choose another") from exc
            raise HostError(f"cannot open UDP port {port}: {exc.strerror}", hint="see the node's log") from exc
        _prepare(self._socket)

    async def run(self, deliver: Deliver) -> None:
        """See `Datagrams`."""
        while True:
            await trio.lowlevel.wait_readable(self._socket.fileno())
            for _ in range(_BATCH_COUNT):
                try:
                    data, (host, port, *_) = self._socket.recvfrom(SIZE_MAX_BYTES)
                except BlockingIOError:
                    break
                except OSError:
                    # What came back for one that we sent: nobody was there.
                    continue
                deliver(_place(host, port), data)
            await trio.lowlevel.checkpoint()

    def send_nowait(self, to: Endpoint, data: bytes) -> None:
        """See `Datagrams`."""
        with contextlib.suppress(OSError):
            self._socket.sendto(data, _socket_address(to, is_dual=self._is_dual))

    def close(self) -> None:
        """See `Datagrams`."""
        self._socket.close()


class LoopbackPort(OwnPort):
    """Any free port, which only this machine reaches."""

    def __init__(self) -> None:
        self._is_dual = False
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((str(LOOPBACK), 0))
        _prepare(self._socket)
        self.place = Endpoint(LOOPBACK, self._socket.getsockname()[1])


def own_address(towards: Address) -> Address | None:
    """See `SharedPort`."""
    family = socket.AF_INET if towards.version == 4 else socket.AF_INET6
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((str(towards), _ANY_PORT))
        return from_text(probe.getsockname()[0])
    return None


@lru_cache(maxsize=_KNOWN_COUNT)
def from_text(host: str) -> Address:
    """An address as sockets say it."""
    found = ip_address(host.partition("%")[0])
    return found if isinstance(found, IPv4Address) else from_ipv6(found)


@lru_cache(maxsize=_KNOWN_COUNT)
def _place(host: str, port: int) -> Endpoint:
    return Endpoint(from_text(host), port)


@lru_cache(maxsize=_KNOWN_COUNT)
def _socket_address(to: Endpoint, *, is_dual: bool) -> tuple[str, int]:
    return str(in_ipv6(to.address) if is_dual else to.address), to.port


def _open_dual(port: int) -> tuple[socket.socket, bool]:
    """A socket, and whether it is for both families: a machine may do without IPv6."""
    is_dual = socket.has_dualstack_ipv6()
    stream = socket.socket(socket.AF_INET6 if is_dual else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        if is_dual:
            stream.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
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
        stream.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, bytes(program))
        if family == socket.AF_INET6:
            stream.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _CHECKSUM_OFFSET)
    except OSError:
        stream.close()
        raise
    stream.setblocking(False)
    return stream


def _filter(port: int, *, has_ip_head: bool) -> FilterProgram:
    """Classic BPF: pass what is for the port and begins as probes do.

    Each instruction is (operation, jump if true, jump if false, operand); X is where the UDP head begins.
    """
    return FilterProgram(
        # X = 4 * (packet[0] & 0x0f), or 0
        (0xB1, 0, 0, 0) if has_ip_head else (0x01, 0, 0, 0),
        # A = 16 bits at X + 2: the port it is for
        (0x48, 0, 0, 2),
        (0x15, 0, 3, port),
        # A = 32 bits at X + 8: how the datagram begins
        (0x40, 0, 0, _UDP_HEAD.size),
        (0x15, 0, 1, int.from_bytes(MAGIC, "big")),
        # Keep so many bytes.
        (0x06, 0, 0, SIZE_MAX_BYTES),
        (0x06, 0, 0, 0),
    )

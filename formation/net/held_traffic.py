"""Holds the traffic of a VM that has no process, and passes it on to the next one.

The kernel does the queueing: connections wait in the backlog of the VM's listeners, and packets in the queue of its tap. The
node only keeps those open, and waits for the first arrival.

libslirp cannot be given a listener, and a port that is closed even for a millisecond refuses clients. So the new process
listens on a temporary address, and the node binds a copy of that socket to the port, beside its own (SO_REUSEPORT). New
connections go to the process from then on, and the node relays those that it already has.

Without the mesh, a relayed visitor has a private address, which a container must not see for one from outside. Such a visitor
is *deferred*: the kernel drops its SYN, the drop wakes the VM, and the repeated SYN reaches the new process.

Sources: socket(7), packet(7), rtnetlink(7); Linux, net/core/sock_reuseport.c.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import struct
from collections.abc import Iterable
from ipaddress import IPv4Address
from pathlib import Path

import structlog
import trio

from formation.core.errors import FormationError, HostError
from formation.core.files.os_errors import host_errors
from formation.core.linux.syscalls import FilterProgram
from formation.net.config.visitors import outside_networks
from formation.net.ingress.target import GuestAddress
from formation.net.ingress.tunnel import join
from formation.net.lease import NicLease, PortForwarder
from formation.net.linux.blocking import attach_filter, block_clients, drop_count
from formation.net.linux.namespace import open_socket, open_tap
from formation.net.linux.netlink import Netlink, attribute
from formation.net.mesh import MeshNic

log = structlog.get_logger(__name__)

# The default of net.core.somaxconn, to which the kernel caps a backlog.
CONNECTION_COUNT_MAX = 4096
# The most that a tap queues by default.
PACKET_COUNT_MAX = 1000
PACKET_SIZE_MAX_BYTES = 64 * 1024
# A drop causes no event. Clients repeat a SYN after a second, and the new process should listen by then.
DROP_POLL_S = 0.4

# QEMU reads a frame or two before it has loaded the guest's header format, and the guest then misreads them.
_PADDING_COUNT = 8
# To a multicast address, with the EtherType for experiments.
_PADDING = bytes.fromhex("030000000000" + "020000000001" + "88b5").ljust(60, b"\0")
_FIRST_TEMPORARY_ADDRESS = IPv4Address("127.0.0.2")
_SO_ATTACH_REUSEPORT_CBPF, _ALL_PROTOCOLS = 51, 3
# The kernel announces its own multicast groups whenever a tap is opened, which must not count.
_IS_FOR_GUEST = FilterProgram(
    (0x20, 0, 0, 0xFFFF_F004),  # A = the packet type
    (0x15, 0, 5, socket.PACKET_OUTGOING),
    (0x28, 0, 0, 12),  # A = the EtherType
    (0x15, 2, 0, 0x0806),  # ARP
    (0x30, 0, 0, 0),  # A = the first byte of the destination
    (0x45, 1, 0, 1),  # multicast
    (0x06, 0, 0, 1),  # accept
    (0x06, 0, 0, 0),  # drop
)
_SECOND_LISTENER = FilterProgram((0x06, 0, 0, 1))
# RTM_NEWNEIGH; NLM_F_CREATE | NLM_F_REPLACE; NUD_STALE and NUD_PERMANENT.
_NEW_NEIGHBOUR, _CREATE_OR_REPLACE, _STALE, _PERMANENT = 28, 0x500, 0x04, 0x80


class HeldTraffic:
    """The published ports and the mesh interface of one sleeping VM. Close it with `aclose`."""

    def __init__(self) -> None:
        self.tap_fd = -1
        """The VM's tap, for its next process; -1 if it is not held."""
        self._listeners: dict[int, socket.socket] = {}
        self._receivers: dict[int, socket.socket] = {}
        """The UDP sockets, like the listeners by host port."""
        self._drop_counts: dict[socket.socket, int] = {}
        """The listeners that defer visitors, with the drops that need no wake."""
        self._mesh: MeshNic | None = None
        self._packets: socket.socket | None = None

    async def watch_mesh(self, mesh: MeshNic | None) -> None:
        """Notice packets for the guest from now on, even while its process still runs. Idempotent. Raises `HostError`."""
        if mesh is None or self._packets is not None:
            return
        with host_errors(f"cannot watch interface {mesh.tap}", hint="formation doctor"):
            self._packets = open_socket(Path(mesh.namespace), socket.AF_PACKET, socket.SOCK_RAW)
            self._packets.setblocking(False)
            attach_filter(self._packets, _IS_FOR_GUEST)
            self._packets.bind((mesh.tap, _ALL_PROTOCOLS))
        self._mesh = mesh
        # The guest cannot answer address resolution, and the kernel's periodic probes would wake it.
        await _set_neighbours(mesh, _PERMANENT)

    def keep(self, listeners: Iterable[socket.socket], tap_fd: int) -> None:
        """Take ownership of the listeners and the tap of a process that is about to end."""
        self._listeners = {listener.getsockname()[1]: listener for listener in listeners}
        self.tap_fd = tap_fd
        for listener in self._listeners.values():
            listener.setblocking(False)

    def defer_outside_visitors(self, nic: NicLease | None) -> None:
        """Do so on the listeners of an app VM that is not on the mesh. Idempotent."""
        if nic is None or nic.mesh is not None or not nic.container_forwards:
            return
        for listener in self._listeners.values():
            if listener not in self._drop_counts and not IPv4Address(listener.getsockname()[0]).is_loopback:
                try:
                    self._drop_counts[listener] = drop_count(listener)
                    block_clients(listener, outside_networks())
                except OSError as exc:
                    # `relay` then refuses those visitors.
                    log.warning("net.visitors_not_deferred", vm_id=nic.vm_id, error=str(exc))

    async def hold(self, nic: NicLease) -> None:
        """Open whatever is not held yet, once the VM has no process. Raises `HostError` after opening all that it can."""
        failures = []
        for address, port in nic.forwards:
            is_tcp = port.transport == "tcp"
            held = self._listeners if is_tcp else self._receivers
            try:
                if port.host_port not in held:
                    held[port.host_port] = _open_port(address, port.host_port, is_tcp=is_tcp)
            except OSError as exc:
                failures.append(f"{port.host_port}/{port.transport}: {exc.strerror}")
        self.defer_outside_visitors(nic)
        await self.watch_mesh(nic.mesh)
        if nic.mesh is not None and self.tap_fd < 0:
            with open_tap(Path(nic.mesh.namespace), nic.mesh.tap) as fd:
                self.tap_fd = os.dup(fd)
            os.set_blocking(self.tap_fd, False)
        self._pad()
        if failures:
            raise HostError(f"cannot listen on port {failures[0]}", hint="stop the process that uses it")

    def _pad(self) -> None:
        # Without padding, a client only has to send its first packet again.
        with contextlib.suppress(OSError):
            for _ in range(_PADDING_COUNT if self._packets is not None else 0):
                assert self._packets is not None
                self._packets.send(_PADDING)

    async def wait(self) -> None:
        """Wait until a connection or a packet is queued, or a visitor has been deferred."""

        async def wait_for(sock: socket.socket) -> None:
            with contextlib.suppress(trio.ClosedResourceError):
                # It may have been closed since this task was started.
                if sock.fileno() >= 0:
                    await trio.lowlevel.wait_readable(sock.fileno())
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for sock in (*self._listeners.values(), *self._receivers.values(), self._packets):
                if sock is not None:
                    nursery.start_soon(wait_for, sock)
            while all(drop_count(listener) == count for listener, count in self._drop_counts.items()):  # noqa: ASYNC110
                await trio.sleep(DROP_POLL_S if self._drop_counts else math.inf)
            nursery.cancel_scope.cancel()

    def has_packets(self) -> bool:
        """Whether the mesh has delivered a packet since `watch_mesh`."""
        with contextlib.suppress(OSError):
            return self._packets is not None and bool(self._packets.recv(1, socket.MSG_PEEK))
        return False

    def accept(self) -> list[socket.socket]:
        """Return the queued connections, which the caller then owns."""
        connections: list[socket.socket] = []
        for listener in self._listeners.values():
            # Until the queue is empty, or the node is out of descriptors.
            with contextlib.suppress(OSError):
                while len(connections) < CONNECTION_COUNT_MAX:
                    connections.append(listener.accept()[0])
        return connections

    def reject(self) -> None:
        """Close the queued connections and drop the queued packets."""
        for connection in self.accept():
            connection.close()
        self._drop_counts = {listener: drop_count(listener) for listener in self._drop_counts}
        others = (sock.fileno() for sock in (*self._receivers.values(), self._packets) if sock is not None)
        for fd in (*others, self.tap_fd):
            with contextlib.suppress(OSError):
                for _ in range(PACKET_COUNT_MAX):
                    os.read(fd, PACKET_SIZE_MAX_BYTES)
        self._pad()

    def hand_over(self, nic: NicLease, successors: Iterable[socket.socket]) -> list[str]:
        """Move the listeners of a process with `temporary_forwards` to the VM's ports, and release the UDP ports.

        Returns:
          The ports that another process has taken.

        Raises:
          OSError: the kernel rejected a step.
        """
        _close(self._receivers)
        by_address = {successor.getsockname()[0]: successor for successor in successors}
        taken = []
        for index, (address, port) in enumerate(nic.forwards):
            successor = by_address.get(str(_FIRST_TEMPORARY_ADDRESS + index))
            if successor is not None and not _move(successor, (address, port.host_port), self._listeners.get(port.host_port)):
                taken.append(f"{port.host_port}/tcp")
        return taken

    async def aclose(self) -> None:
        """Release everything. Connections that are still queued are reset. Idempotent."""
        self._drop_counts.clear()
        _close(self._listeners)
        _close(self._receivers)
        if self.tap_fd >= 0:
            os.close(self.tap_fd)
        mesh, packets = self._mesh, self._packets
        self.tap_fd, self._mesh, self._packets = -1, None, None
        with trio.CancelScope(shield=True):
            if packets is not None:
                trio.lowlevel.notify_closing(packets.fileno())
                # This waits for the packets in flight on all CPUs.
                await trio.to_thread.run_sync(packets.close)
            if mesh is not None:
                with contextlib.suppress(HostError, OSError):
                    await _set_neighbours(mesh, _STALE)


def temporary_forwards(nic: NicLease) -> list[str]:
    """Return QEMU's forwarding rules for `HeldTraffic.hand_over`. The address of each tells which port it is for."""
    return [
        f"hostfwd=tcp:{_FIRST_TEMPORARY_ADDRESS + index}:0-{nic.guest_address_of(port)}:{port.guest_port}"
        for index, (_, port) in enumerate(nic.forwards)
        if port.transport == "tcp"
    ]


async def relay(connection: socket.socket, forwarder: PortForwarder | None) -> None:
    """Connect a held connection to the guest that now serves its port, until both directions have ended."""
    try:
        with trio.socket.from_stdlib_socket(connection) as client:
            listener, client_host = client.getsockname(), client.getpeername()[0]
            guest = await (forwarder.connect_held(listener, client_host) if forwarder else GuestAddress(listener).connect())
            async with guest:
                await join(trio.SocketStream(client), guest)
    except (OSError, FormationError) as exc:
        log.debug("net.held_connection_lost", error=str(exc))


def _open_port(address: str, port: int, *, is_tcp: bool) -> socket.socket:
    with contextlib.ExitStack() as undo:
        sock = undo.enter_context(socket.socket(type=socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM))
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)
        sock.bind((address, port))
        if is_tcp:
            sock.listen(CONNECTION_COUNT_MAX)
        undo.pop_all()
    return sock


def _move(successor: socket.socket, address: tuple[str, int], held: socket.socket | None) -> bool:
    """Bind a listener to another address, and return whether that was free."""
    if held is not None:
        # Only sockets of one user can share a port.
        os.fchown(held.fileno(), os.fstat(successor.fileno()).st_uid, -1)
        for sock in (held, successor):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, True)
    # The process notices the shutdown, and would then wait in `accept`.
    successor.setblocking(False)
    # A socket that stops listening gives up a port that the kernel chose for it.
    successor.shutdown(socket.SHUT_RD)
    try:
        successor.bind(address)
    except OSError:
        return False
    finally:
        successor.listen(CONNECTION_COUNT_MAX)
    if held is not None:
        successor.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, bytes(_SECOND_LISTENER))
    return True


def _close(sockets: dict[int, socket.socket]) -> None:
    while sockets:
        _, sock = sockets.popitem()
        trio.lowlevel.notify_closing(sock.fileno())
        sock.close()


async def _set_neighbours(mesh: MeshNic, state: int) -> None:
    """Give each address that is routed to the tap a neighbour entry with the guest's MAC address."""
    mac = attribute(2, bytes.fromhex(mesh.mac.replace(":", "")))
    with Netlink(Path(mesh.namespace)) as inside:
        link = await inside.link(mesh.tap)
        for index, to in await inside.routes():
            if link is not None and index == link.index and to.num_addresses == 1:
                # struct ndmsg, NDA_DST and NDA_LLADDR.
                head = struct.pack("=B3xiH2x", socket.AF_INET if to.version == 4 else socket.AF_INET6, index, state)
                body = head + attribute(1, to.network_address.packed) + mac
                await inside.request(_NEW_NEIGHBOUR, body, flags=_CREATE_OR_REPLACE, what="add a neighbour")

"""The namespace helper: a process that holds the mesh's network namespace for an unprivileged node.

Its argument is the path of its control socket, which it inherits as standard input. An ordinary user has full rights in their
own user namespace, but cannot name its network, enter and leave it, or connect it to the host's. The helper therefore stays
inside, and it outlives the node as guests do.

It opens sockets and taps and passes them to the node, and runs the two programs that must be inside (nft and wireguard-go). It
also forwards tunnel datagrams, in batches of up to 64 KiB, between its namespace and one host UDP socket. WireGuard addresses
each peer by an alias that encodes the peer's address and port, so there is no table for a flood to fill. All traffic leaves
from one port, so hole punching works as it does for root.

The helper exits on request, when its control socket is removed, or when no node or VM has used it for a while. Sources:
user_namespaces(7), udp(7) (UDP_SEGMENT, UDP_GRO), ipv6(7).
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from formation.core.linux.interfaces import TUN, attach_tap, count_running, set_up
from formation.core.linux.syscalls import CLONE_NEWNET, CLONE_NEWNS, MS_NODEV, MS_NOSUID, call, enter_user_namespace
from formation.net.config.firewall import TAP_PREFIX
from formation.net.linux.netns_client import (
    ALIAS_PORT,
    ALIAS_PREFIX,
    PACKET_SIZE_MAX_BYTES,
    PROBE_PORT,
    TUNNEL_PORT,
    alias_of,
    behind,
)
from formation.net.nat.probe import MAGIC

LOOK_S = 2.0
# Long enough for a restarted node to find its tunnels intact.
UNUSED_S_MAX = 60.0
# Buffers a burst while the process is not scheduled. net.core.rmem_max may impose a lower limit.
_BUFFER_SIZE_BYTES = 4 * 1024 * 1024
_UDP_SEGMENT, _UDP_GRO, _IPV6_FREEBIND = 103, 104, 78
_NOTES_SIZE_BYTES = 128
_COMPLAINT_SIZE_MAX_BYTES = 1024

Notes = list[tuple[int, int, bytes]]
"""A datagram's ancillary data; see cmsg(3)."""


class DatagramForwarder:
    """Forwards datagrams between the aliases in this namespace and the host's network."""

    def __init__(self) -> None:
        self._outer: socket.socket | None = None
        self._inner = _prepare(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        # Never accept packets from a guest or a tunnel, regardless of the firewall.
        self._inner.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        for option in (socket.IPV6_RECVPKTINFO, socket.IPV6_V6ONLY, _IPV6_FREEBIND):
            self._inner.setsockopt(socket.IPPROTO_IPV6, option, 1)
        self._inner.bind(("::", ALIAS_PORT))
        _begin(self._carry_out)

    @property
    def port(self) -> int:
        """The UDP port on the host; 0 if there is none yet."""
        return int(self._outer.getsockname()[1]) if self._outer is not None else 0

    def use(self, outer: socket.socket) -> None:
        """Switch to this socket in the host's network."""
        former, self._outer = self._outer, _prepare(outer)
        _begin(self._carry_in, outer)
        if former is not None:
            # The shutdown fails on an unconnected socket, but it still wakes the reading thread.
            with contextlib.suppress(OSError):
                former.shutdown(socket.SHUT_RD)

    def _carry_out(self) -> None:
        while True:
            data, notes, _, _ = self._inner.recvmsg(PACKET_SIZE_MAX_BYTES, _NOTES_SIZE_BYTES)
            alias = next(value for level, _, value in notes if level == socket.IPPROTO_IPV6)
            if self._outer is not None and alias.startswith(ALIAS_PREFIX):
                _send(self._outer, data, _size_of_each(data, notes), [], behind(alias))

    def _carry_in(self, outer: socket.socket) -> None:
        with outer:
            while self._outer is outer:
                data, notes, _, source = outer.recvmsg(PACKET_SIZE_MAX_BYTES, _NOTES_SIZE_BYTES)
                if data:
                    self._deliver(data, _size_of_each(data, notes), alias_of(*source))

    def _deliver(self, data: bytes, size_bytes: int, alias: str) -> None:
        sender: Notes = [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, socket.inet_pton(socket.AF_INET6, alias) + bytes(4))]
        # GRO may batch a probe together with tunnel packets, which start with a different byte.
        for part in _split(data, size_bytes) if MAGIC[0] in data[::size_bytes] else (data,):
            _send(self._inner, part, size_bytes, sender, ("::1", PROBE_PORT if part.startswith(MAGIC) else TUNNEL_PORT))


def _prepare(datagrams: socket.socket) -> socket.socket:
    datagrams.setsockopt(socket.IPPROTO_UDP, _UDP_GRO, 1)
    datagrams.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_SIZE_BYTES)
    return datagrams


def _size_of_each(data: bytes, notes: Notes) -> int:
    return next((int.from_bytes(value, sys.byteorder) for level, _, value in notes if level == socket.IPPROTO_UDP), len(data))


def _split(data: bytes, size_bytes: int) -> list[bytes]:
    return [data[at : at + size_bytes] for at in range(0, len(data), size_bytes)]


def _send(datagrams: socket.socket, data: bytes, size_bytes: int, notes: Notes, to: tuple[str, int]) -> None:
    """Send a batch without blocking, and drop it on failure, so that one unreachable peer cannot delay the others."""
    is_batch = len(data) > size_bytes
    cut = [(socket.IPPROTO_UDP, _UDP_SEGMENT, size_bytes.to_bytes(2, sys.byteorder))] if is_batch else []
    try:
        datagrams.sendmsg([data], notes + cut, socket.MSG_DONTWAIT, to)
    except OSError as exc:
        # Not every network card and route supports segmentation offload.
        if is_batch and exc.errno in (errno.EIO, errno.EINVAL, errno.EMSGSIZE):
            for part in _split(data, size_bytes):
                _send(datagrams, part, size_bytes, notes, to)


class NamespaceHelper:
    """Serves requests on the control socket, which only its own user can open."""

    def __init__(self) -> None:
        self._carrier = DatagramForwarder()
        self._lines: set[socket.socket] = set()

    def run(self, listener: socket.socket, control_socket: str) -> None:
        """Serve until the helper is no longer needed."""
        listener.settimeout(LOOK_S)
        used_s = time.monotonic()
        while os.path.exists(control_socket) and time.monotonic() < used_s + UNUSED_S_MAX:
            with contextlib.suppress(TimeoutError):
                line, _ = listener.accept()
                self._lines.add(line)
                _begin(self._serve, line)
            # An interface may be removed during the scan.
            with contextlib.suppress(OSError):
                if self._lines or count_running(TAP_PREFIX):
                    used_s = time.monotonic()

    def _serve(self, line: socket.socket) -> None:
        # Close the connection last: the caller waits for that, and a tap is free only when all copies are closed.
        with line, contextlib.ExitStack() as opened, contextlib.suppress(ConnectionError):
            opened.callback(self._lines.remove, line)
            data, given, _, _ = socket.recv_fds(line, PACKET_SIZE_MAX_BYTES, 1)
            for fd in given:
                opened.callback(os.close, fd)
            if not data:
                return
            request = json.loads(data)
            if request == ["hold"]:
                # The connection only keeps the helper running. It may belong to an untrusted process now.
                while line.recv(1):
                    pass
                return
            try:
                value, fds = self._handle_request([*request, *given], opened)
            except OSError as exc:
                line.send(json.dumps([exc.errno or errno.EIO, exc.strerror]).encode())
            else:
                socket.send_fds(line, [json.dumps([0, value]).encode()], fds)

    def _handle_request(self, question: list[Any], opened: contextlib.ExitStack) -> tuple[object, list[int]]:
        match question:
            case ["about"]:
                return {"pid": os.getpid(), "port": self._carrier.port}, []
            case ["socket", family, kind, protocol]:
                return None, [opened.enter_context(socket.socket(family, kind, protocol)).fileno()]
            case ["tap", name, stays]:
                tun_fd = os.open(TUN, os.O_RDWR)
                opened.callback(os.close, tun_fd)
                attach_tap(tun_fd, name, stays=stays)
                return None, [tun_fd]
            case ["run", arguments, input_fd]:
                done = subprocess.run(arguments, stdin=input_fd, capture_output=True, check=False)
                return [done.returncode, done.stderr[:_COMPLAINT_SIZE_MAX_BYTES].decode(errors="replace")], []
            case ["start", arguments, environment]:
                # It is killed with the thread that started it, so that one waits for it.
                held = ["setpriv", "--pdeathsig", "KILL", *arguments]
                _begin(lambda: subprocess.run(held, env=environment, stdin=subprocess.DEVNULL, check=False))
            case ["set", path, value]:
                with open(path, "w") as file:
                    file.write(value)
            case ["listen", fd]:
                self._carrier.use(socket.socket(fileno=os.dup(fd)))
            case ["end"]:
                os._exit(0)
            case _:
                raise OSError(errno.ENOSYS, "the mesh namespace helper is from an older version")
        return None, []


def _begin(job: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=job, args=arguments, daemon=True).start()


def main(control_socket: str) -> None:
    """Run the helper. If it cannot start, the last line on standard error gives the cause."""
    try:
        enter_user_namespace(CLONE_NEWNET | CLONE_NEWNS, is_root=True)
        # wireguard-go always creates its socket under /run.
        call("mount", b"tmpfs", b"/run", b"tmpfs", MS_NOSUID | MS_NODEV, b"mode=700,size=64k")
        os.close(os.open(TUN, os.O_RDWR))
        set_up("lo")
        keeper = NamespaceHelper()
    except OSError as exc:
        sys.exit(f"{exc.filename or 'user namespace'}: {exc.strerror}")
    os.dup2(1, 2)
    keeper.run(socket.socket(fileno=0), control_socket)


if __name__ == "__main__":
    main(sys.argv[1])

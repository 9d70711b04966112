"""Keeps the mesh's network for a node that is not root: `python -m formation.net.keeper DOOR`, listening on standard input.

An ordinary user has all rights in a network of a user namespace of their own, but can neither give it a name, nor go in and
come back, nor join it to the machine's. So this small program stays in there. It outlives its node as guests do.

Theory of operation. It opens sockets and taps and hands them out (`keeper_line`); the kernel lets the namespace's owner use
them from outside, so the node does with them all that root's does. It runs the two programs that must be inside. And it carries
the tunnels' datagrams between its network and one UDP socket of the machine's, which the node gives it. WireGuard knows each
peer by an alias that has the peer's address and port in it, so nothing is remembered and no flood fills a table; and all leave
from one port, so that holes in NATs are punched as root's nodes punch them. Datagrams pass in batches of up to 64 KiB.

It ends when it is told to, when its door is gone, or when neither a node nor a VM has needed it for a while.
Sources: user_namespaces(7), udp(7) (UDP_SEGMENT, UDP_GRO), ipv6(7).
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

from formation.core.interfaces import TUN, attach_tap, count_running, set_up
from formation.core.kernel import CLONE_NEWNET, CLONE_NEWNS, MS_NODEV, MS_NOSUID, call, enter_user_namespace
from formation.net.keeper_line import ALIAS_PORT, ALIAS_PREFIX, PACKET_SIZE_MAX_BYTES, PROBE_PORT, TUNNEL_PORT, alias_of, behind
from formation.net.policy import TAP_PREFIX
from formation.net.probe import MAGIC

LOOK_S = 2.0
# A node that is restarted finds its tunnels as they were.
UNUSED_S_MAX = 60.0
# A burst waits here while others have the processors; the machine may allow less (net.core.rmem_max).
_BUFFER_SIZE_BYTES = 4 * 1024 * 1024
_UDP_SEGMENT, _UDP_GRO, _IPV6_FREEBIND = 103, 104, 78
_NOTES_SIZE_BYTES = 128
_COMPLAINT_SIZE_MAX_BYTES = 1024

Notes = list[tuple[int, int, bytes]]
"""What goes along with a datagram; see cmsg(3)."""


class Carrier:
    """Carries datagrams between the aliases in this network and the world."""

    def __init__(self) -> None:
        self._outer: socket.socket | None = None
        self._inner = _prepare(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        # Nothing of a guest's or a tunnel's, whatever the packet filter says.
        self._inner.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        for option in (socket.IPV6_RECVPKTINFO, socket.IPV6_V6ONLY, _IPV6_FREEBIND):
            self._inner.setsockopt(socket.IPPROTO_IPV6, option, 1)
        self._inner.bind(("::", ALIAS_PORT))
        _begin(self._carry_out)

    @property
    def port(self) -> int:
        """Of the machine; 0: it has none yet."""
        return int(self._outer.getsockname()[1]) if self._outer is not None else 0

    def use(self, outer: socket.socket) -> None:
        """From now on by this socket of the machine's network."""
        former, self._outer = self._outer, _prepare(outer)
        _begin(self._carry_in, outer)
        if former is not None:
            # It wakes who reads, although it fails: there is no connection.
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
        # The kernel may have put a probe into one batch with the tunnel's packets; those begin with another byte.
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
    """Send a batch, or lose it: nobody may rely on a datagram, and one peer that is not there must hold up no other."""
    is_batch = len(data) > size_bytes
    cut = [(socket.IPPROTO_UDP, _UDP_SEGMENT, size_bytes.to_bytes(2, sys.byteorder))] if is_batch else []
    try:
        datagrams.sendmsg([data], notes + cut, socket.MSG_DONTWAIT, to)
    except OSError as exc:
        # Not every network card and path takes batches.
        if is_batch and exc.errno in (errno.EIO, errno.EINVAL, errno.EMSGSIZE):
            for part in _split(data, size_bytes):
                _send(datagrams, part, size_bytes, notes, to)


class Keeper:
    """Answers whoever can open its door: its own user."""

    def __init__(self) -> None:
        self._carrier = Carrier()
        self._lines: set[socket.socket] = set()

    def run(self, listener: socket.socket, door: str) -> None:
        """Until nobody needs it."""
        listener.settimeout(LOOK_S)
        used_s = time.monotonic()
        while os.path.exists(door) and time.monotonic() < used_s + UNUSED_S_MAX:
            with contextlib.suppress(TimeoutError):
                line, _ = listener.accept()
                self._lines.add(line)
                _begin(self._serve, line)
            # One of its interfaces may just be removed.
            with contextlib.suppress(OSError):
                if self._lines or count_running(TAP_PREFIX):
                    used_s = time.monotonic()

    def _serve(self, line: socket.socket) -> None:
        # The asker waits for the line's end, which comes last: a tap is free for others only when all have closed it.
        with line, contextlib.ExitStack() as opened, contextlib.suppress(ConnectionError):
            opened.callback(self._lines.remove, line)
            data, given, _, _ = socket.recv_fds(line, PACKET_SIZE_MAX_BYTES, 1)
            for fd in given:
                opened.callback(os.close, fd)
            if not data:
                return
            try:
                value, fds = self._answer([*json.loads(data), *given], opened)
            except OSError as exc:
                line.send(json.dumps([exc.errno or errno.EIO, exc.strerror]).encode())
            else:
                socket.send_fds(line, [json.dumps([0, value]).encode()], fds)

    def _answer(self, question: list[Any], opened: contextlib.ExitStack) -> tuple[object, list[int]]:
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
                raise OSError(errno.ENOSYS, "the keeper of the mesh is of an older version")
        return None, []


def _begin(job: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=job, args=arguments, daemon=True).start()


def main(door: str) -> None:
    """See above; what hinders it is its last line."""
    try:
        enter_user_namespace(CLONE_NEWNET | CLONE_NEWNS, is_root=True)
        # wireguard-go has its socket there, whatever it is told.
        call("mount", b"tmpfs", b"/run", b"tmpfs", MS_NOSUID | MS_NODEV, b"mode=700,size=64k")
        os.close(os.open(TUN, os.O_RDWR))
        set_up("lo")
        keeper = Keeper()
    except OSError as exc:
        sys.exit(f"{exc.filename or 'user namespace'}: {exc.strerror}")
    os.dup2(1, 2)
    keeper.run(socket.socket(fileno=0), door)


if __name__ == "__main__":
    main(sys.argv[1])

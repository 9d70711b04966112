"""A fake guest without a hypervisor: a namespace connected to a VM's tap."""

from __future__ import annotations

import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from formation.net.config.ipam import GATEWAY_IPV4
from formation.net.linux.namespace import make_namespace, open_socket, remove_namespace
from formation.net.linux.namespace import open_tap as open_for_a_while

_FRAME_SIZE_MAX_BYTES = 1 << 17
_PAUSE_S, _ADDRESS_TIMEOUT_S = 0.5, 30.0
# Type, code, checksum (filled in by the kernel), identifier, sequence number.
_ECHO = struct.Struct("!BBHHH")
_REQUEST, _REPLY = 128, 129
# With its checksum, which the kernel does not fill in for IPv4.
_REQUEST_IPV4, _REPLY_IPV4 = _ECHO.pack(8, 0, 0xF7F8, 7, 0), 0
_IPV4_HEADER_SIZE_BYTES = 20


def open_tap(namespace: Path, name: str) -> int:
    """Open a tap as a hypervisor does, with segmentation offload headers."""
    with open_for_a_while(namespace, name) as fd:
        return os.dup(fd)


@contextmanager
def guest(name: str, *, tap: str, namespace: Path, address: str, prefix: str, ipv4: str = "") -> Iterator[Path]:
    """Create a namespace with `address` that is connected to `tap` and configured as a guest's init would do it."""
    own = make_namespace(name)
    host_fd, guest_fd = open_tap(namespace, tap), open_tap(own, "eth1")
    end_fd, ending_fd = os.pipe()
    pump = threading.Thread(target=_pump, args=(host_fd, guest_fd, end_fd))
    pump.start()
    try:
        run(own, "sysctl", "-qw", "net.ipv6.conf.eth1.accept_dad=0")
        run(own, "ip", "link", "set", "eth1", "mtu", "1280", "up")
        add_address(own, address, "eth1")
        run(own, "ip", "-6", "route", "add", prefix, "via", "fe80::1", "dev", "eth1")
        if ipv4:
            add_address(own, ipv4, "eth1")
            run(own, "ip", "route", "add", "default", "via", str(GATEWAY_IPV4), "dev", "eth1", "onlink")
        yield own
    finally:
        os.write(ending_fd, b"x")
        pump.join()
        for fd in (host_fd, guest_fd, end_fd, ending_fd):
            os.close(fd)
        remove_namespace(name)


def run(namespace: Path, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command in a namespace, and raise if it fails."""
    return subprocess.run(("ip", "netns", "exec", namespace.name, *command), check=True, capture_output=True, text=True)


def add_address(namespace: Path, address: str, device: str) -> None:
    """Add `ADDRESS` or `ADDRESS/LENGTH` to an interface that is up, and wait until it can send and receive.

    The kernel activates an IPv6 address in a background task, even without duplicate address detection.
    """
    host = address.partition("/")[0]
    family, flags = ("-6", ("nodad",)) if ":" in host else ("-4", ())
    run(namespace, "ip", "addr", "add", address, "dev", device, *flags)
    deadline_s = time.monotonic() + _ADDRESS_TIMEOUT_S
    while not run(namespace, "ip", family, "route", "show", "table", "local", host).stdout:
        assert time.monotonic() < deadline_s, f"{address} has not become active on {device}"
        time.sleep(0.01)


def family_of(address: str) -> socket.AddressFamily:
    """Return the socket family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def pings(namespace: Path, address: str, *, source: str = "", tries: int = 3) -> bool:
    """Return whether any of `tries` echo requests gets a reply."""
    is_ipv6 = ":" in address
    protocol = socket.IPPROTO_ICMPV6 if is_ipv6 else socket.IPPROTO_ICMP
    with open_socket(namespace, family_of(address), socket.SOCK_RAW, protocol) as stream:
        stream.settimeout(_PAUSE_S)
        if source:
            stream.bind((source, 0))
        try:
            for index in range(tries):
                stream.sendto(_ECHO.pack(_REQUEST, 0, 0, 7, index) if is_ipv6 else _REQUEST_IPV4, (address, 0))
                with suppress(TimeoutError):
                    while True:
                        data, sender = stream.recvfrom(_FRAME_SIZE_MAX_BYTES)
                        is_reply = data[0] == _REPLY if is_ipv6 else data[_IPV4_HEADER_SIZE_BYTES] == _REPLY_IPV4
                        if is_reply and sender[0] == address:
                            return True
        except OSError:
            # The address is unreachable.
            return False
    return False


def _pump(one: int, other: int, end: int) -> None:
    while end not in (ready := select.select((one, other, end), (), ())[0]):
        for fd in ready:
            # The interface may be down or removed.
            with suppress(OSError):
                os.write(other if fd == one else one, os.read(fd, _FRAME_SIZE_MAX_BYTES))

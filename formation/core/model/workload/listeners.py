"""Lists and probes the listeners of a guest. Unless noted, it needs only programs that the guests of every release have."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

from formation.core.model.guest_exec import AGENT, BUSYBOX
from formation.core.model.ip_address import unmapped

# The local address is in 32-bit words in the guest's byte order, which is little-endian.
_LISTENER = re.compile(rb"^ *[0-9]+: ([0-9A-F]{8}|[0-9A-F]{32}):([0-9A-F]{4}) ", re.MULTILINE)
_OPEN_PORT = re.compile(rb"^ *[0-9]+: ([0-9A-F]{8}|[0-9A-F]{32}):([0-9A-F]{4}) 0+:0000 (0A|07) ", re.MULTILINE)
_TRANSPORTS = {b"0A": "tcp", b"07": "udp"}
_TABLES = ("/proc/net/tcp", "/proc/net/tcp6", "/proc/net/udp", "/proc/net/udp6")
ALL_LISTENERS_PROGRAM = (BUSYBOX, "grep", "-hs", "-m", "1000", ":0000 0[7A] ", *_TABLES)
"""Prints the listening TCP sockets and the unconnected UDP sockets."""
OWN_LISTENERS_PROGRAM = (AGENT, "own-listeners")
"""Likewise for a service in its host's network, without those of other programs. Only its guest is certain to have it."""
_HTTP_PROGRAM = tuple(map(re.compile, (BUSYBOX, "timeout", "[0-9]{1,4}", AGENT, "connect", "[0-9]{1,5}", "/[!-~]*", "[!-~]+")))


def listeners_program(busybox: str, *ports: int) -> tuple[str, ...]:
    """Return the command that prints the listeners on these ports. Its status is 1 if there are none."""
    patterns = (word for port in ports for word in ("-e", f":{port:04X} 0*:0000 0A "))
    return (busybox, "grep", "-h", *patterns, "/proc/net/tcp", "/proc/net/tcp6")


def http_program(port: int, path: str, host: str, timeout_s: float) -> tuple[str, ...]:
    """Return the command that sends a GET request, and prints only the response's status line."""
    return (BUSYBOX, "timeout", str(math.ceil(timeout_s)), AGENT, "connect", str(port), path, host)


def is_http_program(arguments: Sequence[str]) -> bool:
    """Whether a command is an `http_program` whose path and host add nothing else to the request."""
    return len(arguments) == len(_HTTP_PROGRAM) and all(
        each.fullmatch(word) for each, word in zip(_HTTP_PROGRAM, arguments, strict=True)
    )


def parse_listeners(table: bytes) -> dict[int, list[IPv4Address | IPv6Address]]:
    """Return the addresses that listen on each port. The table is untrusted, and a damaged line is left out."""
    found: dict[int, list[IPv4Address | IPv6Address]] = {}
    for digits, port in _LISTENER.findall(table):
        found.setdefault(int(port, 16), []).append(_address_of(digits))
    return found


def parse_open_ports(output: bytes) -> list[tuple[str, int]]:
    """Return each (transport, port) that others can reach, in order, from the untrusted output of `ALL_LISTENERS_PROGRAM`."""
    found = set()
    for digits, port, state in _OPEN_PORT.findall(output):
        if not _address_of(digits).is_loopback:
            found.add((_TRANSPORTS[state], int(port, 16)))
    return sorted(found)


def _address_of(digits: bytes) -> IPv4Address | IPv6Address:
    packed = bytes.fromhex(digits.decode())
    return unmapped(ip_address(b"".join(packed[at : at + 4][::-1] for at in range(0, len(packed), 4))))

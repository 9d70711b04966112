"""Reads the TCP listeners of a guest from its kernel's tables. It needs only programs that the guests of every release have."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address

from formation.core.model.ip_address import unmapped

# The local address is in 32-bit words in the guest's byte order, which is little-endian.
_LISTENER = re.compile(rb"^ *[0-9]+: ([0-9A-F]{8}|[0-9A-F]{32}):([0-9A-F]{4}) ", re.MULTILINE)


def listeners_program(busybox: str, *ports: int) -> tuple[str, ...]:
    """Return the command that prints the listeners on these ports. Its status is 1 if there are none."""
    patterns = (word for port in ports for word in ("-e", f":{port:04X} 0*:0000 0A "))
    return (busybox, "grep", "-h", *patterns, "/proc/net/tcp", "/proc/net/tcp6")


def parse_listeners(table: bytes) -> dict[int, list[IPv4Address | IPv6Address]]:
    """Return the addresses that listen on each port. The table is untrusted, and a damaged line is left out."""
    found: dict[int, list[IPv4Address | IPv6Address]] = {}
    for digits, port in _LISTENER.findall(table):
        packed = bytes.fromhex(digits.decode())
        address = ip_address(b"".join(packed[at : at + 4][::-1] for at in range(0, len(packed), 4)))
        found.setdefault(int(port, 16), []).append(unmapped(address))
    return found

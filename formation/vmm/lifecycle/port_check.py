"""Checks whether a guest's service accepts connections from outside the guest on a TCP port.

The check runs in the guest, because a forwarded port accepts any connection. It uses only programs that the guests of every
release have.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address

import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.model.ip_address import unmapped
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.vmm.hypervisor.interface import BootedVm

TIMEOUT_S = 10.0
# The local address in a line of /proc/net/tcp or tcp6: 32-bit words in the guest's byte order, which is little-endian.
_LOCAL_ADDRESS = re.compile(rb"^ *[0-9]+: ([0-9A-F]{8}|[0-9A-F]{32}):", re.MULTILINE)


async def accepts_connections(vm: BootedVm, port: int) -> bool:
    """Return whether the port is open to the ingress. A guest without an agent cannot be checked, and passes."""
    listening = (BUSYBOX_PROGRAM, "grep", "-h", f":{port:04X} 0*:0000 0A ", "/proc/net/tcp", "/proc/net/tcp6")
    try:
        status, _ = await vm.agent.run((AGENT_PROGRAM, "connect", str(port)), timeout_s=TIMEOUT_S)
        _, table = await vm.agent.run(listening, timeout_s=TIMEOUT_S)
    except ConflictError:
        return True
    except (FormationError, trio.TooSlowError):
        return False
    return is_open(table, accepts_on_loopback=status == 0)


def is_open(table: bytes, *, accepts_on_loopback: bool) -> bool:
    """Judge a port by its listeners' lines in the kernel's tables, and by a connection to 127.0.0.1.

    The connection decides for a wildcard listener, which may be IPv6-only, and for a port that the guest's NAT redirects.
    """
    addresses = [_parse_address(digits) for digits in _LOCAL_ADDRESS.findall(table)]
    if addresses and all(address.is_loopback for address in addresses):
        return False
    return accepts_on_loopback or any(
        address.version == 4 and not (address.is_loopback or address.is_unspecified) for address in addresses
    )


def _parse_address(digits: bytes) -> IPv4Address | IPv6Address:
    packed = bytes.fromhex(digits.decode())
    return unmapped(ip_address(b"".join(packed[at : at + 4][::-1] for at in range(0, len(packed), 4))))

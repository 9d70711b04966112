"""Checks whether a guest's service accepts connections from outside the guest on a TCP port.

The check runs in the guest, because a forwarded port accepts any connection.
"""

from __future__ import annotations

import trio

from formation.core.errors import ConflictError, FormationError
from formation.core.model.workload.listeners import listeners_program, parse_listeners
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.vmm.hypervisor.interface import BootedVm

TIMEOUT_S = 10.0


async def accepts_connections(vm: BootedVm, port: int) -> bool:
    """Return whether the port is open to the ingress. A guest without an agent cannot be checked, and passes."""
    try:
        status, _ = await vm.agent.run((AGENT_PROGRAM, "connect", str(port)), timeout_s=TIMEOUT_S)
        _, table = await vm.agent.run(listeners_program(BUSYBOX_PROGRAM, port), timeout_s=TIMEOUT_S)
    except ConflictError:
        return True
    except (FormationError, trio.TooSlowError):
        return False
    return is_open(table, accepts_on_loopback=status == 0)


def is_open(table: bytes, *, accepts_on_loopback: bool) -> bool:
    """Judge a port by its listeners' lines in the kernel's tables, and by a connection to 127.0.0.1.

    The connection decides for a wildcard listener, which may be IPv6-only, and for a port that the guest's NAT redirects.
    """
    addresses = [address for each in parse_listeners(table).values() for address in each]
    if addresses and all(address.is_loopback for address in addresses):
        return False
    return accepts_on_loopback or any(
        address.version == 4 and not (address.is_loopback or address.is_unspecified) for address in addresses
    )

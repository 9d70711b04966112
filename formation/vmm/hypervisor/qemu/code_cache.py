"""Keeps an emulating QEMU from aborting when a vCPU is added.

QEMU divides its cache of translated code into regions, and a new vCPU's thread asserts that one is free. The cache empties only
when it overflows, and no command empties it. So while it is nearly full, the guest runs code that has not been translated yet.
"""

from __future__ import annotations

import re

import trio

from formation.core.errors import HostError
from formation.core.model.guest_exec import BUSYBOX
from formation.core.units import MIB
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection

# QEMU makes 32 regions of `TCG_CACHE_MIB`.
REGION_SIZE_BYTES = 2 * MIB
# One round was enough for two vCPUs when measured.
ROUND_COUNT_MAX = 10
ROUND_DEADLINE_S = 20.0
# Translations belong to physical pages, so each copy of a program is translated again.
_RUN_NEW_CODE = (
    *(BUSYBOX, "sh", "-c"),
    "cd /run/formation/formation && for n in 1 2 3 4; do cp ../base/bin/busybox . && ./busybox sh -c ls; rm busybox; done",
)


async def free_code_regions(qmp: QmpConnection, agent: GuestAgent, *, vcpu_count: int) -> None:
    """Wait until the cache has a free region for each of `vcpu_count` vCPUs, and one to spare.

    Raises:
      FormationError: the cache stays too full, or the guest does not respond.
    """
    for _ in range(ROUND_COUNT_MAX):
        if not await _is_nearly_full(qmp, needed_bytes=(vcpu_count + 1) * REGION_SIZE_BYTES):
            return
        try:
            await agent.run(_RUN_NEW_CODE, timeout_s=ROUND_DEADLINE_S)
        except trio.TooSlowError:
            break
    raise HostError("cannot add a vCPU: QEMU's code cache is full", hint="restart the VM")


async def _is_nearly_full(qmp: QmpConnection, *, needed_bytes: int) -> bool:
    try:
        report = await qmp.execute("x-query-jit")
    except HostError:
        # QEMU has this command only when it emulates.
        return False
    sizes = re.search(r"gen code size +(\d{1,12})/(\d{1,12})", str(report))
    return sizes is not None and int(sizes[2]) - int(sizes[1]) < needed_bytes

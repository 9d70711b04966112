"""Takes up disk space when it becomes free: first for the node's reserve, then as capacity for VMs."""

from __future__ import annotations

from functools import partial

import structlog
import trio

from formation.core.errors import HostError
from formation.core.files.reserve import Reserve
from formation.core.files.space import headroom_bytes
from formation.node.settings import NodeSettings, offered_capacity
from formation.state.store.wal import SEGMENT_SIZE_BYTES
from formation.vmm.service.capacity import Capacity

log = structlog.get_logger(__name__)

POLL_S = 10.0


async def claim_free_space(settings: NodeSettings, capacity: Capacity) -> None:
    """Run until cancelled. The default capacity follows the free space at start, when the disk may have been full."""
    fill = partial(Reserve(settings.data_dir).fill, segment_size_bytes=SEGMENT_SIZE_BYTES)
    failure, is_first = "", True
    while True:
        try:
            if headroom_bytes(settings.data_dir) >= SEGMENT_SIZE_BYTES:
                await trio.to_thread.run_sync(fill)
            capacity.raise_disk_offer(
                offered_capacity(settings, stored_bytes=await capacity.stored_bytes()).disk_gib, is_first=is_first
            )
            is_first = False
        except (OSError, HostError) as exc:
            if failure != (failure := str(exc)):
                log.warning("node.reserve_not_filled", error=failure)
        await trio.sleep(POLL_S)

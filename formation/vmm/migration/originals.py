"""Deletes the original disks of a moved VM once its new node has confirmed that it has them.

The target stores a `DiskReceipt` after it has synced the disks, and the source polls for it. The receipt must name the fence of
the move, the point that was sent (none for a live migration), and every disk. A VM's status proves none of that: the target may
be running it on empty disks, or on an older point. Without such a receipt, the originals become an ordinary retained set.

A VM often moves to the node that holds its copy. The originals are then its only data on another machine, so they stay until
a reachable node other than the target holds the newest point.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import FormationError
from formation.core.failover import DISKS_RETAINED, is_handed_over
from formation.core.ids import NodeId
from formation.core.model.copies import is_automatic
from formation.core.spec import Placement
from formation.releases import Capability
from formation.vmm.dependencies import State, Streams
from formation.vmm.disks.catalog import DiskReceipt
from formation.vmm.disks.retained import Origin, disk_sizes_gib
from formation.vmm.disks.retention import Retention
from formation.vmm.migration.wire import FRAME_SIZE_MAX_BYTES, RECEIPT_PROTOCOL, RECEIPT_SIZE_MAX_BYTES, PlacementRef

log = structlog.get_logger(__name__)

# After a live migration the receipt exists within a second. If the VM moves on before this node has it, the disks stay.
POLL_S_MIN = 0.05
POLL_S_MAX = 5.0
REQUEST_TIMEOUT_S = 5.0
# Enough to restore a terabyte at 50 MB/s. Until then the originals do not count against this node's capacity.
WAIT_S_MAX = 6 * 3600.0


class MovedOriginals:
    """Requests the receipts of the VMs that have left this node, and serves those of the VMs that have arrived."""

    def __init__(self, *, state: State, streams: Streams, retention: Retention, is_up: Callable[[str], bool]) -> None:
        self._is_up = is_up
        self._state = state
        self._streams = streams
        self._retention = retention
        self._receivers: dict[str, str] = {}
        """Disk id -> the node that has confirmed those disks."""
        streams.serve_requests(RECEIPT_PROTOCOL, self._serve, request_size_max_bytes=FRAME_SIZE_MAX_BYTES)

    async def run(self) -> None:
        """Delete or keep the originals of each move, until cancelled."""
        pause_s = POLL_S_MIN
        deadlines_s: dict[str, float] = {}
        while True:
            moved, now_s = self._retention.moved, trio.current_time()
            waiting = {disk_id: origin for disk_id, origin in self._retention.origins.items() if origin.moved_at is not None}
            deadlines_s = {disk_id: deadlines_s.get(disk_id, now_s + WAIT_S_MAX) for disk_id in waiting}
            self._receivers = {disk_id: self._receivers[disk_id] for disk_id in waiting.keys() & self._receivers}
            for disk_id, origin in waiting.items():
                try:
                    is_spare = await self._is_received(disk_id, origin) and self._is_copied(origin.vm_id)
                    if is_spare:
                        await self._retention.remove(disk_id)
                    elif is_spare is not None or now_s >= deadlines_s[disk_id]:
                        await self._retention.keep(disk_id)
                except FormationError as exc:
                    log.warning("vm.moved_disks_not_deleted", vm_id=origin.vm_id, error=exc.message)
            with trio.move_on_after(pause_s if waiting else math.inf):
                await moved.wait()
            pause_s = POLL_S_MIN if moved.is_set() else min(pause_s * 1.5, POLL_S_MAX)

    async def _is_received(self, disk_id: str, origin: Origin) -> bool | None:
        """Whether the target has these disks, or the owner has deleted the VM there; None if that is not known yet."""
        view = self._state.view
        placement = view.claim(origin.vm_id)
        if placement is None or placement.why == DISKS_RETAINED:
            return False
        if placement.fence != origin.moved_at:
            # Only a further move takes the confirmed disks along.
            return is_handed_over(placement) and self._receivers.get(disk_id) not in (None, placement.node_id)
        if view.vm_is_deleted(origin.vm_id):
            return True
        if (receipt := await self._request(origin.vm_id, placement)) is None:
            target = view.node(placement.node_id)
            return False if target is not None and not Capability.MOVE_RECEIPTS.is_in(target.version) else None
        disks = await trio.to_thread.run_sync(disk_sizes_gib, self._retention.folders.path(disk_id))
        if (receipt.fence, receipt.point) != (origin.moved_at, origin.moved_as) or disks.keys() - set(receipt.disks):
            return False
        self._receivers[disk_id] = placement.node_id
        return True

    def _is_copied(self, vm_id: str) -> bool | None:
        """Whether a VM whose disks have arrived has a copy outside its node, or needs none; None if it may still get one."""
        record, backups = self._state.view.vm(vm_id), self._state.view.backup_set(vm_id)
        if record is None or not is_automatic(record.spec.copies):
            return True
        if record.placement is None:
            return False
        holders = backups.points[-1].holders if backups is not None and backups.points else ()
        return True if any(map(self._is_up, set(holders) - {record.placement.node_id})) else None

    async def _request(self, vm_id: str, placement: Placement) -> DiskReceipt | None:
        request = encode(PlacementRef(vm_id, *placement.fence))
        try:
            with trio.fail_after(REQUEST_TIMEOUT_S):
                response = await self._streams.request(
                    NodeId(placement.node_id), RECEIPT_PROTOCOL, request, response_size_max_bytes=RECEIPT_SIZE_MAX_BYTES
                )
            return decode(response, DiskReceipt) if response else None
        except (FormationError, trio.TooSlowError) as exc:
            log.debug("vm.no_disk_receipt", vm_id=vm_id, holder=placement.node_id, reason=str(exc))
            return None

    async def _serve(self, _caller: NodeId, raw: bytes) -> bytes:
        wanted = decode(raw, PlacementRef)
        receipt = self._retention.receipt(wanted.vm_id)
        return encode(receipt) if receipt is not None and receipt.fence == (wanted.height, wanted.index) else b""

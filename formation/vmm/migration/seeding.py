"""Lets a live migration start from the newest point that its target holds, and gives the target the VM's keys.

On the `seed` channel the source names the point. The target restores it as its hypervisor's seed, sends a byte at intervals to
show that it is still working, and ends with a byte for the outcome. Any failure only means that the disks are sent in full.
No new point is taken first: the migration sends the later changes itself, and without the bandwidth limit of copies.
"""

from __future__ import annotations

from functools import partial

import structlog
import trio

from formation.core.codec import decode, encode
from formation.core.errors import FormationError, UnavailableError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.spec import VmRecord
from formation.p2p.router.framing import receive_frame, send_frame
from formation.p2p.router.handlers import run_while
from formation.p2p.transport import ByteStream
from formation.vmm.copies.keys import KEEP_UNUSED_S
from formation.vmm.copies.service import Copies
from formation.vmm.hypervisor.interface import Arrival, OpenChannel
from formation.vmm.migration.wire import FRAME_SIZE_MAX_BYTES, Seed

log = structlog.get_logger(__name__)

SEED_CHANNEL = "seed"
# Half of a migration's time limit, so that the full copy still has time.
SEED_S_MAX = 1800.0
# Well below the time after which a migration counts as stalled.
_WORKING_EVERY_S = 10.0
_WORKING, _RESTORED, _FAILED = b".", b"y", b"n"


async def give_keys(copies: Copies, vm_id: str, to: NodeId) -> None:
    """Give the VM's keys to its target, if it has any. Without them, the target fetches them later or creates new ones."""
    try:
        await copies.keys.hand_over(vm_id, to)
    except FormationError as exc:
        log.warning("vm.keys_not_sent", vm_id=vm_id, to=to, reason=exc.message)


async def keep_giving_keys(copies: Copies, vm_id: str, to: NodeId) -> None:
    """Repeat `give_keys` until cancelled, because a node deletes keys that it has no use for yet."""
    while True:
        await trio.sleep(KEEP_UNUSED_S / 3)
        await give_keys(copies, vm_id, to)


async def request_seed(copies: Copies, vm_id: str, to: NodeId, open_channel: OpenChannel) -> bool:
    """Have the target restore the newest point that it holds, and return whether it did."""
    backup_set = copies.context.state.view.backup_set(vm_id)
    point = next((point for point in reversed(backup_set.points) if to in point.holders), None) if backup_set else None
    if point is None:
        return False
    outcome, reason = b"", "see the target node's log"
    try:
        stream = await open_channel(SEED_CHANNEL)
        try:
            with trio.move_on_after(SEED_S_MAX):
                await send_frame(stream, encode(Seed(point.number)))
                while (outcome := await stream.receive_some(1)) == _WORKING:
                    pass
        finally:
            await stream.aclose()
    except FormationError as exc:
        reason = exc.message
    if outcome == _RESTORED:
        log.info("vm.seeded", vm_id=vm_id, to=to, point=point.number)
    else:
        log.warning("vm.not_seeded", vm_id=vm_id, to=to, point=point.number, reason=reason)
    return outcome == _RESTORED


async def serve_seed(copies: Copies, record: VmRecord, arrival: Arrival, stream: ByteStream) -> None:
    """Respond to `request_seed`. Raises `FormationError` if the request is invalid or the source has gone."""
    seed = decode(await receive_frame(stream, size_max_bytes=FRAME_SIZE_MAX_BYTES), Seed)

    async def restore() -> bytes:
        try:
            await arrival.seed(partial(copies.restorer.restore, record, PointRef(record.vm_id, seed.point)))
        except FormationError as exc:
            log.warning("vm.not_seeded", vm_id=record.vm_id, point=seed.point, reason=exc.message)
            return _FAILED
        return _RESTORED

    async def show_work() -> None:
        try:
            while True:
                await trio.sleep(_WORKING_EVERY_S)
                await stream.send_all(_WORKING)
        except UnavailableError:
            return

    await stream.send_all(await run_while(restore, show_work))

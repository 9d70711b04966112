"""Moves a running VM without its memory, when a drain finds no node on which its guest can continue.

While the guest still serves, the target reserves capacity, and fetches the image and a first point. Only then is the guest shut
down, and a second point carries its last changes. `Migration` transfers the lease as for a stopped VM.

The VM's desired state stays `running`, and its status never becomes `stopped`. So whichever node holds the lease after any
failure boots the VM, and that node has either the original disks or the second point.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from formation.core.codec import encode
from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.core.model.copies import PointRef
from formation.core.spec import NodeRecord, VmRecord
from formation.p2p.router.handlers import CallerGoneError, run_while
from formation.vmm.copies.runner.job import check_lease
from formation.vmm.copies.service import Copies
from formation.vmm.dependencies import Streams
from formation.vmm.migration.choice import request_preflight
from formation.vmm.migration.stopped import send_point
from formation.vmm.migration.wire import PREPARE_TIMEOUT_S, RESERVATION_S, RESERVE_PROTOCOL, PlacementRef

# This is also how soon a guest that is down boots here again, once the target or the quorum is lost.
RENEW_EVERY_S = RESERVATION_S / 6
# A hostile target could otherwise keep the VM down by fetching slowly. The second point reads all data: 360 GB at 100 MB/s.
DOWN_S_MAX = 3600.0


async def send_with_restart(
    copies: Copies, streams: Streams, record: VmRecord, to: NodeRecord, *, shut_down: Callable[[], Awaitable[None]]
) -> PointRef | None:
    """Shut a guest down, give a node all that it needs to boot the VM, and return the last point.

    Raises:
      FormationError: the move has failed, and the guest may be down.
      TooSlowError: the guest has been down for `DOWN_S_MAX`.
    """
    assert record.placement is not None
    hold = encode(PlacementRef(record.vm_id, *record.placement.fence))
    failures: list[FormationError] = []

    async def reserve(timeout_s: float = RESERVATION_S) -> None:
        check_lease(copies.context, record)
        await request_preflight(streams, to, RESERVE_PROTOCOL, hold, timeout_s=timeout_s)

    async def renew_until_failure() -> None:
        try:
            while True:
                await trio.sleep(RENEW_EVERY_S)
                await reserve()
        except FormationError as exc:
            failures.append(exc)

    async def send() -> PointRef | None:
        await send_point(copies, record.vm_id, NodeId(to.node_id))
        # The point takes space on the target, beside which the disks must still fit.
        await reserve()
        # An automatic point would read the disks once more, and could become a head that the target lacks.
        with copies.copier.suspended(record.vm_id):
            await shut_down()
            with trio.fail_after(DOWN_S_MAX):
                await copies.context.check_disks(record)
                point = await send_point(copies, record.vm_id, NodeId(to.node_id))
            await reserve()
        return point

    await reserve(PREPARE_TIMEOUT_S)
    try:
        return await run_while(send, renew_until_failure)
    except CallerGoneError as exc:
        raise next(iter(failures), exc) from None

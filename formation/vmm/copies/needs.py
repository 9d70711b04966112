"""Tells the cluster from which points this node's disks are still being filled.

The state keeps such a point, and its holders serve it, even if the disk is detached, retained or given away meanwhile. A point
that this node holds itself needs no report, because `Stores` keeps its objects.
"""

from __future__ import annotations

import structlog
import trio

from formation.core.errors import FormationError
from formation.core.event import PointsNeeded
from formation.core.event.copies import NEEDED_COUNT_MAX
from formation.core.model.copies import BackupSet
from formation.state.change_feed import Level
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.objects.server import uses_set
from formation.vmm.copies.point_source import needed_roots

log = structlog.get_logger(__name__)

# The start and the end of a transfer are reported at once. This is for retries, and for a state that was not up to date.
SWEEP_S = 30.0


async def report_needs(context: CopyContext) -> None:
    """Run until cancelled."""
    state = context.state
    while True:
        changed = context.live.changed
        for backups in state.view.backup_sets() if state.view.has_level(PointsNeeded.since) else ():
            if (numbers := _needed_numbers(context, backups)) != backups.needed_by(context.node_id):
                try:
                    # No timeout: without a quorum, a retry would only queue another operation.
                    await state.append_event(PointsNeeded(numbers=numbers), backups.set_id, level=Level.FINAL)
                except FormationError as exc:
                    log.warning("restore.point_not_kept", set_id=backups.set_id, error=exc.message)
        with trio.move_on_after(SWEEP_S):
            await changed.wait()


def _needed_numbers(context: CopyContext, backups: BackupSet) -> tuple[int, ...]:
    roots = needed_roots(context.live, backups.set_id)
    if not roots or not uses_set(context.state.view, context.node_id, backups.set_id):
        return ()
    numbers = {point.root: point.number for point in backups.points if context.node_id not in point.holders}
    return tuple(sorted(numbers[root] for root in roots & numbers.keys()))[-NEEDED_COUNT_MAX:]

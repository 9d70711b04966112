"""Keeps wrong clocks from leaving lasting effects in the final state, from feature level 0.3.0 on. Pure.

Nobody can tell a clock that is a month ahead from a machine that was off for a month. Spine time therefore follows the quorum's
clocks in both directions, and these rules make each step harmless:

1. A block that is dated after its height counts as written at that height. An intent that was signed that late is void.
2. When spine time steps back, whatever would block later writes, leases or ticks moves back with it. Dates that only record
   history stay, because the new time may be the wrong one.
3. A step in either direction does not count towards the retention of backups (`BackupSets.follow_step`).
4. An error that is corrected ends no lease early if the clock was behind, and allows no replay if it was ahead (`Steps`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from formation.core.clock import COUNTER_BITS, STEP_MS_MIN, hlc_ms
from formation.core.event.jobs import JOB_WRITER
from formation.core.event.volumes import VolumeTaken
from formation.core.intent import FUTURE_MS_MAX, LIFETIME_MS
from formation.state.log.block import ValidatedOp
from formation.state.machine.object_table import VALUE, VM, ObjectTable
from formation.state.machine.objects import ObjectState
from formation.state.machine.volumes.records import Volumes

# A longer gap between two heights counts as a step. Voters keep the gaps shorter while backups wait to expire.
GAP_MS_MAX = 30 * 60_000
# A schedule waits for up to this long after a step back, so that it repeats no tick.
SCHEDULE_WAIT_MS_MAX = 10 * 60_000
FUTURE_VOID = "the intent is dated in the future: the clock of its sender or of the voters is wrong"


@dataclass(slots=True)
class Steps:
    """What the final state remembers in case a step of spine time is undone."""

    back_ms: int = 0
    """The size of the last step back; 0 once a gap of that size has followed."""
    left_ms: int = 0
    """Spine time before the last long gap."""
    doubted_until_ms: int = 0
    """When the intents from before that gap are too old even if the gap was an error."""

    def follow(self, *, before_ms: int, time_ms: int) -> int:
        """Note the times of two consecutive heights, and return by how much leases move."""
        step_ms = time_ms - before_ms
        if step_ms < 0:
            self.back_ms, self.doubted_until_ms = -step_ms, 0
            return step_ms
        if step_ms > LIFETIME_MS and time_ms >= self.doubted_until_ms:
            self.left_ms, self.doubted_until_ms = before_ms, time_ms + 2 * LIFETIME_MS
        if step_ms < self.back_ms:
            return 0
        # The step back understates the error by the time that really passed before it, so all of this step is skipped.
        is_undone, self.back_ms = self.back_ms > 0, 0
        return step_ms if is_undone else 0

    def forgetting_ms(self, time_ms: int) -> int:
        """Return the time by which intents may be forgotten."""
        return min(self.left_ms, time_ms) if time_ms < self.doubted_until_ms else time_ms


def redated(ops: Sequence[ValidatedOp], time_ms: int) -> Sequence[ValidatedOp]:
    """Return one block's operations as they apply at a height with this time."""
    if not ops or hlc_ms(ops[0].hlc) <= time_ms + STEP_MS_MIN:
        return ops
    block = replace(ops[0].block, hlc=time_ms << COUNTER_BITS)
    return [_redated(replace(op, block=block), time_ms) for op in ops]


def _redated(op: ValidatedOp, time_ms: int) -> ValidatedOp:
    if op.digest:
        return op if hlc_ms(op.stamp[0]) <= time_ms + FUTURE_MS_MAX else replace(op, void=op.void or FUTURE_VOID)
    if isinstance(op.event, VolumeTaken):
        op = replace(op, event=replace(op.event, taken_ms=min(op.event.taken_ms, max(1, time_ms))))
    return replace(op, stamp=(op.hlc, op.stamp[1]))


def rewind(objects: ObjectTable, volumes: Volumes, time_ms: int) -> None:
    """Adapt objects and volumes to a spine time that has stepped back."""
    # Writes that were signed shortly before this height must win too.
    limit_ms = max(1, time_ms - FUTURE_MS_MAX)
    for record in (VM, VALUE):
        for object_id in list(objects.cells[record]):
            cell = objects.find(record, object_id)
            assert cell is not None
            cell.lower_stamps(limit_ms << COUNTER_BITS)
            _rewind_schedule(cell, time_ms)
            objects.touch(record, object_id, cell)
    # A volume refers only to the points that were taken after this time.
    for volume in [each for each in volumes.records.values() if each.taken_ms > time_ms]:
        volumes.put(replace(volume, taken_ms=limit_ms))


def _rewind_schedule(cell: ObjectState, time_ms: int) -> None:
    job = cell.fields.get(JOB_WRITER)
    if job is not None and job.read()["last_tick_ms"] > time_ms + SCHEDULE_WAIT_MS_MAX:
        job.replace("last_tick_ms", time_ms, (0, b""))

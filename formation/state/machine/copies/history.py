"""Which points of deleted VMs are kept as the history of a named volume. Pure.

`down` and `up`, a restore, or a renamed service give a volume another VM, and so another backup set. From feature level 0.4.0,
a set records the volumes that leave its VM. The hourly and daily rules then count the periods of all sets of a volume together,
so the earlier points last as long as they would have in one VM, however many VMs there have been.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from formation.core.model.copies import BackupSet, Point, PointRef
from formation.core.model.volume import VolumeRecord
from formation.state.machine.copies.retention import DAY_MS, HOUR_MS, before_idle_time

_Run = tuple[BackupSet, Sequence[Point]]
"""A set, and those of its points that may have a volume."""


def inherited_points(
    sets: Sequence[BackupSet], volumes: Iterable[VolumeRecord], *, now_ms: int, spare_count: int = 0
) -> set[PointRef]:
    """Return the points of deleted VMs that the history of a volume keeps.

    Args:
      spare_count: further periods to keep, while the time is in doubt.
    """
    by_id = {each.set_id: each for each in sets}
    users = {(volume.owner, volume.volume_id): volume.vm_id for volume in volumes if not volume.is_removed}
    histories: defaultdict[tuple[str, str], list[_Run]] = defaultdict(list)
    for backups in sorted((each for each in sets if each.deleted_ms), key=lambda each: (each.deleted_ms, each.set_id)):
        for volume_id, number in (backups.former_volumes or {}).items():
            histories[backups.owner, volume_id].append((backups, [each for each in backups.points if each.number <= number]))
    kept: set[PointRef] = set()
    for key, runs in histories.items():
        # The history of a removed volume lasts as long as the backups of its last VM.
        if key in users or now_ms < runs[-1][0].expires_ms:
            present = by_id.get(users.get(key, ""))
            kept.update(_kept(runs if present is None else [*runs, (present, present.points)], spare_count))
    return kept


def _kept(runs: Sequence[_Run], spare_count: int) -> Iterator[PointRef]:
    hours, days = _first_of_periods(runs, HOUR_MS), _first_of_periods(runs, DAY_MS)
    # A VM of another name, as one that inspects the volume, must not shorten a service's history.
    policies = {backups.name: backups.policy for backups, _ in runs}
    for backups, points in (run for run in runs if run[0].deleted_ms):
        policy = policies[backups.name]
        numbers = {
            ref.number
            for firsts, count in ((hours, policy.hourly), (days, policy.daily))
            for ref in (firsts[: count + spare_count] if count else ())
            if ref.set_id == backups.set_id
        }
        if numbers:
            # The last point is the backup of the time until the next VM's first.
            numbers |= {point.number for point in (*before_idle_time(points, numbers), points[-1])}
        yield from (PointRef(backups.set_id, number) for number in numbers)


def _first_of_periods(runs: Sequence[_Run], period_ms: int) -> list[PointRef]:
    """Return the first point that a node holds of each period, the newest period first."""
    first: dict[int, PointRef] = {}
    for backups, points in runs:
        for point in (each for each in points if each.holders):
            first.setdefault(point.recorded_ms // period_ms, PointRef(backups.set_id, point.number))
    return [first[period] for period in sorted(first, reverse=True)]

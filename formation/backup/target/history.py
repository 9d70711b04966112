"""The names of a target's backups, and which of them are kept. Pure.

A node numbers its backups, and retention counts periods that have one. A wrong clock can thus neither reorder nor expire them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime
from itertools import groupby
from typing import Annotated, NamedTuple

import msgspec

# So that a backup on request outlasts the scheduled ones of the next hours.
NEWEST_COUNT = 12
KEEP_COUNT_MAX = 1000
_HOUR_MS = 3_600_000
_DAY_MS = 24 * _HOUR_MS
_NUMBER = r"\.(0|[1-9][0-9]{0,13})"
_NAME = re.compile(r"([a-z0-9-]{1,63})\.([0-9a-f]{16})" + 3 * _NUMBER)

_Count = Annotated[int, msgspec.Meta(ge=0, le=KEEP_COUNT_MAX)]


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """How often a target gets a backup, and of how many periods it keeps the first one."""

    every_s: Annotated[int, msgspec.Meta(ge=10, le=31 * 86_400)] = 3600
    hourly: _Count = 24
    daily: _Count = 14
    monthly: _Count = 6


class BackupName(NamedTuple):
    """The name of a backup's record."""

    app: str
    writer: str
    number: int
    taken_ms: int
    size_bytes: int
    """The size of the record. A file of another size is an interrupted upload."""

    def __str__(self) -> str:
        return ".".join(map(str, self))


def parse_backup_name(text: str) -> BackupName | None:
    """Return None for a file that is not a record."""
    found = _NAME.fullmatch(text)
    return found and BackupName(found[1], found[2], int(found[3]), int(found[4]), int(found[5]))


def kept(backups: Sequence[BackupName], schedule: Schedule) -> list[BackupName]:
    """Return those of one writer's backups that stay. Both lists are oldest first."""
    return sorted({*backups[-NEWEST_COUNT:], *_periodic(backups, schedule)})


def essential(parts: Mapping[BackupName, Collection[str]], damaged: Collection[BackupName]) -> set[BackupName]:
    """Return the newest backup and the newest whole one: of the app, and of each volume or folder in `parts`."""
    newest: dict[tuple[str, bool], BackupName] = {}
    for name in sorted(parts):
        for part in ("", *parts[name]):
            newest[part, False] = name
            if name not in damaged:
                newest[part, True] = name
    return set(newest.values())


def expendable(
    parts: Mapping[BackupName, Collection[str]], damaged: Collection[BackupName], schedule: Schedule
) -> list[BackupName]:
    """Return the order in which a full target gives up backups: damaged ones, those that stand for no period, the oldest."""
    periodic = _periodic([name for name in sorted(parts) if name not in damaged], schedule)
    return sorted(parts.keys() - essential(parts, damaged), key=lambda name: (name not in damaged, name in periodic, name))


def _periodic(backups: Sequence[BackupName], schedule: Schedule) -> set[BackupName]:
    def first_of(period: Callable[[int], object], count: int) -> list[BackupName]:
        return [next(group) for _, group in groupby(backups, lambda each: period(each.taken_ms))][::-1][:count]

    hourly = first_of(lambda at_ms: at_ms // _HOUR_MS, schedule.hourly)
    daily = first_of(lambda at_ms: at_ms // _DAY_MS, schedule.daily)
    monthly = first_of(lambda at_ms: datetime.fromtimestamp(at_ms // 1000, UTC).timetuple()[:2], schedule.monthly)
    return {*hourly, *daily, *monthly}

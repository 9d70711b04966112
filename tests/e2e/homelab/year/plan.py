"""Draws the events of a year from a seed. Pure.

An *episode* is one event, or two at the same time. It begins on its day, or else once the former one has ended.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass

YEAR_DAYS = 365
DAY_S = 12.0
# The first and the last resource figures come from these times without events.
CALM_S = 90
# A round of all apps takes most of a minute on a busy machine.
BACKUP_EVERY_S = 120
# The product's default.
COPY_EVERY_S = 60
DRILL_EVERY_S = 1200
# The feeds need the database, so their updates cannot be rehearsed.
UPDATED_APPS = ("wiki", "media")
# The share of faults that meet another event, and that of the routines which are left.
FAULT_OVERLAP_SHARE, ROUTINE_OVERLAP_SHARE = 0.7, 0.2
ASKED_SHARE = 0.3


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    yearly_count: int
    lasts_s: int
    """About how long it is under way, and so how much later another event may begin."""
    apps: tuple[str, ...] = ("",)
    outcome: str = "ok"
    """What it must end with if nothing disturbs it."""
    strikes: tuple[str, ...] = ()
    """The events during which it may begin."""


_CHANGES = ("update", "bad_update", "damaging_update", "edit")
_APP_ROUTINES = ("backup", "drill", *_CHANGES)
ROUTINES = {
    "backup": Kind(yearly_count=8, lasts_s=5, apps=("wiki", "database"), strikes=(*_CHANGES, "full_disk", "unplugged_target")),
    "drill": Kind(yearly_count=6, lasts_s=25, apps=("wiki", "database", "media"), outcome="passed", strikes=_CHANGES),
    "edit": Kind(yearly_count=6, lasts_s=15, apps=("wiki", "feeds"), strikes=("backup", "drill", "update", "full_disk")),
    "update": Kind(yearly_count=5, lasts_s=70, apps=UPDATED_APPS, outcome="updated", strikes=("drill", "unplugged_target")),
    "bad_update": Kind(yearly_count=2, lasts_s=70, apps=("wiki",), outcome="rejected"),
    "damaging_update": Kind(yearly_count=2, lasts_s=90, apps=("wiki",), outcome="undone"),
}
UPGRADES = {
    "upgrade": Kind(yearly_count=1, lasts_s=90, outcome="upgraded", strikes=("drill", "update")),
    "bad_upgrade": Kind(yearly_count=1, lasts_s=70, outcome="switched back"),
}
FAULTS = {
    "reboot": Kind(yearly_count=2, lasts_s=60, strikes=(*_APP_ROUTINES, "unplugged_target")),
    "power_cut": Kind(yearly_count=3, lasts_s=60, strikes=(*_APP_ROUTINES, *UPGRADES, "unplugged_target")),
    "full_disk": Kind(yearly_count=2, lasts_s=90, strikes=_APP_ROUTINES),
    "unplugged_target": Kind(yearly_count=2, lasts_s=360, strikes=("backup", "drill")),
    # A recovery may take a change back, after which nobody can tell whether its command was right.
    "lost_machine": Kind(yearly_count=1, lasts_s=300, strikes=("backup", "drill")),
    "lost_one_of_two": Kind(yearly_count=1, lasts_s=400),
}
KINDS = ROUTINES | UPGRADES | FAULTS


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    kind: str
    app: str = ""
    delay_s: int = 0
    """From the start of its episode."""
    variant: int = 0
    """Chooses among its forms, such as the ways in which a version can be bad."""
    is_asked: bool = False
    """The owner starts an update, in place of the node."""

    def __str__(self) -> str:
        return self.kind + (f" of {self.app}" if self.app else "") + (f" after {self.delay_s} s" if self.delay_s else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class Episode:
    day: int
    events: tuple[Event, ...]


def draw(seed: int, *, days: int = YEAR_DAYS, kinds: Collection[str] = tuple(KINDS)) -> list[Episode]:
    """Return the episodes in their order. However few the days are, each of the kinds happens."""
    rng = random.Random(seed)
    left = [name for name, kind in KINDS.items() if name in kinds for _ in range(_count(kind, days))]
    rng.shuffle(left)
    # The faults choose their partners first.
    left.sort(key=lambda name: name in FAULTS)
    groups = []
    while left:
        name = left.pop()
        pairs = [pair for each in left for pair in ((each, name), (name, each)) if pair[0] in KINDS[pair[1]].strikes]
        if pairs and rng.random() < (FAULT_OVERLAP_SHARE if name in FAULTS else ROUTINE_OVERLAP_SHARE):
            first, second = rng.choice(pairs)
            left.remove(second if first == name else first)
            groups.append((_event(rng, first), _event(rng, second, delay_s=rng.randint(1, KINDS[first].lasts_s))))
        else:
            groups.append((_event(rng, name),))
    rng.shuffle(groups)
    return _spread(groups, days)


def _count(kind: Kind, days: int) -> int:
    return max(1, round(kind.yearly_count * days / YEAR_DAYS))


def _event(rng: random.Random, name: str, delay_s: int = 0) -> Event:
    app, variant = rng.choice(KINDS[name].apps), rng.randrange(60)
    return Event(kind=name, app=app, delay_s=delay_s, variant=variant, is_asked=rng.random() < ASKED_SHARE)


def _spread(groups: list[tuple[Event, ...]], days: int) -> list[Episode]:
    """Give each episode a share of the days that matches its length."""
    lengths_s = [max(event.delay_s + KINDS[event.kind].lasts_s for event in events) for events in groups]
    return [
        Episode(day=1 + days * sum(lengths_s[:index]) // sum(lengths_s), events=events) for index, events in enumerate(groups)
    ]

"""What the absence of a machine or a backup target means for its owner, in the owner's words. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum

from formation.core.units import format_names

# With these, the text of a usual home fits into a notification.
NAMED_COUNT_MAX = 8


class Effect(Enum):
    """Each has a clause for one name, and one for several. The worst is first."""

    UNAVAILABLE = "{} is unavailable", "{} are unavailable"
    NO_ADDRESS = "your home address {} does not answer", "the home addresses {} do not answer"
    CLOSED_PORT = "a port of {} is closed", "ports of {} are closed"
    MOVED = "{} has moved and may lack its latest writes", "{} have moved and may lack their latest writes"
    NO_BACKUP = "{} gets no backups", "{} get no backups"
    NO_COPY = "{} lacks a current copy on another machine", "{} lack a current copy on another machine"
    NO_CHANGE = "no app can be changed", "no app can be changed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Consequence:
    """Ties a problem to the machines and targets whose absence would explain it."""

    cause_ids: frozenset[str]
    effect: Effect
    name: str = ""
    """The app or VM that it concerns, as its owner calls it."""


def unavailable_names(consequences: Iterable[Consequence]) -> tuple[str, ...]:
    """Return the apps and VMs that `describe_effects` names as unavailable."""
    return tuple(sorted({each.name for each in consequences if each.effect is Effect.UNAVAILABLE})[:NAMED_COUNT_MAX])


def describe_effects(consequences: Collection[Consequence]) -> Iterator[str]:
    """Yield a clause for each effect. All else is implied for what is unavailable, so that is named only once."""
    unavailable = {each.name for each in consequences if each.effect is Effect.UNAVAILABLE}
    for effect in Effect:
        names = {each.name for each in consequences if each.effect is effect}
        if effect not in (Effect.UNAVAILABLE, Effect.NO_CHANGE):
            names -= unavailable
        if names:
            for_one, for_several = effect.value
            yield (for_one if len(names) == 1 else for_several).format(_listed(names))


def _listed(names: Collection[str]) -> str:
    text = format_names(names, count_max=NAMED_COUNT_MAX)
    return " and ".join(text.rsplit(", ", 1)) if len(names) <= NAMED_COUNT_MAX else text

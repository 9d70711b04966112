"""What came of a run, as it is kept: one line of JSON for each scenario, with every sample."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import msgspec

OURS = "ours"
LIMIT = "limit: "
"""How the name of a system begins that is none, but what the machine itself allows."""
Basis = Literal["measured", "simulated", "modelled"]
"""Of real code on this machine; of real code on a simulated network; computed from figures of those two kinds."""


class Summary(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Of some samples."""

    median: float
    p99: float
    low: float
    high: float
    count: int


class Figure(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One quantity of one system."""

    what: str
    unit: str
    system: str
    at: int | None = None
    """Where on its scenario's axis."""
    basis: Basis = "measured"
    samples: tuple[tuple[int, float], ...]
    """(round, value)."""
    summary: Summary

    def by_round(self) -> dict[int, float]:
        """The median of each."""
        return {number: statistics.median(v for n, v in self.samples if n == number) for number in dict(self.samples)}


class Result(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One run of one scenario."""

    scenario: str
    size: str
    changes: tuple[str, ...]
    """As `--set` gave them."""
    plan: dict[str, object]
    began: str
    """ISO 8601, UTC."""
    commit: str
    """The last one that changed `formation/`."""
    machine: str
    versions: dict[str, str]
    load: tuple[float, float]
    """The machine's load average of a minute, before and after; the second includes the scenario's own."""
    took_s: float
    cpu_s: float
    """Of the driver and all processes whose end it waited for, as the next two."""
    memory_mib_max: float
    written_bytes: int
    figures: tuple[Figure, ...]
    notes: tuple[str, ...]
    lacks: tuple[str, ...]
    """What this machine has not, so that a part was left out."""
    faults: tuple[str, ...]
    """What went wrong."""

    def groups(self) -> dict[tuple[str, int | None], list[Figure]]:
        """The figures that stand beside one another, by (what, at); ours first, limits last."""
        order = list(dict.fromkeys(figure.what for figure in self.figures))
        found: dict[tuple[str, int | None], list[Figure]] = {}
        for figure in sorted(self.figures, key=lambda each: (order.index(each.what), each.at or 0, _rank(each))):
            found.setdefault((figure.what, figure.at), []).append(figure)
        return found


def _rank(figure: Figure) -> tuple[bool, bool, bool]:
    return figure.system != OURS, not figure.system.startswith(OURS), figure.system.startswith(LIMIT)


def percentile(values: Sequence[float], share: float) -> float:
    """Of sorted values; nan of none."""
    return values[min(len(values) - 1, int(len(values) * share))] if values else math.nan


def summarise(values: Iterable[float]) -> Summary:
    """Of one value or more."""
    found = sorted(values)
    return Summary(median=statistics.median(found), p99=percentile(found, 0.99), low=found[0], high=found[-1], count=len(found))


def ratio(above: Figure, *, below: Figure) -> Summary | None:
    """Round by round, so that a slow minute of the machine cancels out; None: no round has both."""
    others = below.by_round()
    found = [value / others[number] for number, value in above.by_round().items() if others.get(number)]
    return summarise(found) if found else None


def encode_results(results: Iterable[Result]) -> bytes:
    """JSON lines."""
    return msgspec.json.Encoder().encode_lines(results)


def read_results(*paths: Path) -> dict[str, Result]:
    """By scenario, the last of each."""
    decoder = msgspec.json.Decoder(Result)
    return {result.scenario: result for path in paths for result in decoder.decode_lines(path.read_bytes())}

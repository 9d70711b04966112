"""The stored form of results: one JSON line per scenario run, with every sample."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import msgspec

OURS = "ours"
LIMIT = "limit: "
"""Prefix of a system name that denotes the machine's own limit."""
Basis = Literal["measured", "simulated", "modelled"]
"""Real code on this machine; real code on a simulated network; or computed from figures of those two kinds."""


class Summary(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Statistics of a set of samples."""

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
    """Position on the scenario's axis."""
    basis: Basis = "measured"
    samples: tuple[tuple[int, float], ...]
    """(round, value)."""
    summary: Summary

    def by_round(self) -> dict[int, float]:
        """Return the median of each round."""
        return {number: statistics.median(v for n, v in self.samples if n == number) for number in dict(self.samples)}


class Result(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One run of one scenario."""

    scenario: str
    size: str
    changes: tuple[str, ...]
    """The `--set` overrides."""
    plan: dict[str, object]
    began: str
    """ISO 8601, UTC."""
    version: str
    """Formation's version. A commit would be more exact, but a rebase replaces commits, and the results outlive it."""
    machine: str
    versions: dict[str, str]
    load: tuple[float, float]
    """One-minute load average before and after the run. The second includes the scenario's own load."""
    took_s: float
    cpu_s: float
    """Covers the driver and all processes that it waited for, as do the next two fields."""
    memory_mib_max: float
    written_bytes: int
    figures: tuple[Figure, ...]
    notes: tuple[str, ...]
    lacks: tuple[str, ...]
    """Missing dependencies that caused a part to be skipped."""
    faults: tuple[str, ...]
    """Wrong responses, lost writes and failed runs."""

    def groups(self) -> dict[tuple[str, int | None], list[Figure]]:
        """Group comparable figures by (what, at), with Formation first and limits last."""
        order = list(dict.fromkeys(figure.what for figure in self.figures))
        found: dict[tuple[str, int | None], list[Figure]] = {}
        for figure in sorted(self.figures, key=lambda each: (order.index(each.what), each.at or 0, _rank(each))):
            found.setdefault((figure.what, figure.at), []).append(figure)
        return found


def _rank(figure: Figure) -> tuple[bool, bool, bool]:
    return figure.system != OURS, not figure.system.startswith(OURS), figure.system.startswith(LIMIT)


def percentile(values: Sequence[float], share: float) -> float:
    """Return a percentile of sorted values, or NaN if there are none."""
    return values[min(len(values) - 1, int(len(values) * share))] if values else math.nan


def summarise(values: Iterable[float]) -> Summary:
    """Summarise one or more values."""
    found = sorted(values)
    return Summary(median=statistics.median(found), p99=percentile(found, 0.99), low=found[0], high=found[-1], count=len(found))


def ratio(above: Figure, *, below: Figure) -> Summary | None:
    """Divide round by round, so that a temporary slowdown of the machine cancels out. None if no round has both figures."""
    others = below.by_round()
    found = [value / others[number] for number, value in above.by_round().items() if others.get(number)]
    return summarise(found) if found else None


def encode_results(results: Iterable[Result]) -> bytes:
    """Encode results as JSON lines."""
    return msgspec.json.Encoder().encode_lines(results)


def read_results(*paths: Path) -> dict[str, Result]:
    """Return the last result of each scenario in the files."""
    decoder = msgspec.json.Decoder(Result)
    return {result.scenario: result for path in paths for result in decoder.decode_lines(path.read_bytes())}

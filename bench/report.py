"""Render results as text and bars for a terminal. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

from bench.results import OURS, Figure, Result, Summary, ratio
from bench.scenario import Scenario

BAR_WIDTH = 16
# With fewer samples, the 99th percentile equals the maximum, which is shown anyway.
P99_COUNT_MIN = 100
# Two sets of three samples from one distribution fail to overlap one time in ten. Smaller sets prove nothing.
APART_COUNT_MIN = 3


def number(value: float) -> str:
    """Format to three significant digits; no figure is more precise than that."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def spread(summary: Summary) -> str:
    """Format the range and the number of samples."""
    if summary.count == 1:
        return "n=1"
    tail = f", p99 {number(summary.p99)}" if summary.count >= P99_COUNT_MIN else ""
    return f"{number(summary.low)} … {number(summary.high)}{tail}, n={summary.count}"


def name_of(figure: Figure) -> str:
    """Return the name of the figure's system, marked if it is simulated or modelled."""
    return figure.system if figure.basis == "measured" else f"{figure.system} ({figure.basis})"


def ours_over(figure: Figure, group: Sequence[Figure]) -> Summary | None:
    """Return the ratio of the group's first figure to this one, if the first is Formation's."""
    return ratio(group[0], below=figure) if figure is not group[0] and group[0].system.startswith(OURS) else None


def circumstances(result: Result) -> str:
    """Describe the run's environment and resource use."""
    versions = ", ".join(f"{name} {version}" for name, version in result.versions.items())
    return (
        f"{result.began[:10]}, version {result.version}; {result.machine}; {versions}.\n"
        f"Load average {result.load[0]} before, {result.load[1]} after; {result.took_s:.0f} s, {result.cpu_s:.0f} s of CPU,"
        f" {number(result.written_bytes / 1e6)} MB written, largest process {result.memory_mib_max:.0f} MiB."
    )


def remarks(result: Result, scenario: Scenario | None) -> Iterator[str]:
    """Yield the slopes, notes, skipped parts and faults of a result."""
    if scenario is not None and scenario.group == "growth":
        for what in scenario.plots:
            if powers := [f"{name} {told}" for name, line in curves(result, what).items() if (told := _power(line))]:
                yield f"Slope of “{what}”: {'; '.join(powers)}"
    yield from result.notes
    yield from (f"Skipped: {lack}" for lack in result.lacks)
    yield from (f"FAULT: {fault}" for fault in result.faults)


def curves(result: Result, what: str) -> dict[str, list[Figure]]:
    """Return the points of a quantity that fit on logarithmic axes, by system, from left to right."""
    found: dict[str, list[Figure]] = {}
    for figure in sorted(result.figures, key=lambda each: each.at or 0):
        if figure.what == what and figure.at and figure.summary.low > 0:
            found.setdefault(name_of(figure), []).append(figure)
    return found


def _power(line: Sequence[Figure]) -> str:
    """Describe the growth exponent between the last two points, where the dominant term shows."""
    if len(line) < 2:
        return ""
    (near, low), (far, high) = ((figure.at or 0, figure.summary.median) for figure in line[-2:])
    return f"grows as n^{math.log(high / low) / math.log(far / near):z.1f} from {near:,} to {far:,}"


def as_text(result: Result, scenario: Scenario | None) -> str:
    """Render a result. All bars of one quantity share a scale."""
    lines, last = circumstances(result).splitlines(), ""
    for (what, at), group in result.groups().items():
        if what != last:
            lines.append(what + (f", by {scenario.axis}" if scenario and at is not None else ""))
        last, largest = what, max(each.summary.median for each in result.figures if each.what == what)
        for figure in group:
            median, over = figure.summary.median, ours_over(figure, group)
            bar = "█" * math.ceil(BAR_WIDTH * median / largest) if largest > 0 else ""
            name = name_of(figure) if at is None else f"{at:,}: {name_of(figure)}"
            line = f"  {name:<38} {bar:<{BAR_WIDTH}} {number(median):>9} {figure.unit} ({spread(figure.summary)})"
            lines.append(line + (f"; ours / this {number(over.median)} ({spread(over)})" if over else ""))
    return "\n  ".join((f"{result.scenario}, {result.size}", *lines, *remarks(result, scenario))) + "\n"


def compare(*, before: Mapping[str, Result], after: Mapping[str, Result]) -> Iterator[str]:
    """Yield the changes in Formation's figures and in their ratios. Ratios depend less on other load on the machine."""
    for name in {**before, **after}:
        if name not in before or name not in after:
            yield f"{name}: only {'before' if name in before else 'after'}"
            continue
        old, new = before[name], after[name]
        yield f"{name}: {old.began} → {new.began}, load average {old.load[0]} → {new.load[0]}"
        yield from (f"  the {what}s differ" for what in ("plan", "machine") if getattr(old, what) != getattr(new, what))
        yield from (f"  FAULT: {fault}" for fault in (*old.faults, *new.faults))
        olds, news = dict(_comparable(old)), dict(_comparable(new))
        for label in olds | news:
            yield f"  {label}: {_change(old=olds.get(label), new=news.get(label))}"


def _comparable(result: Result) -> Iterator[tuple[str, Summary]]:
    for (what, at), group in result.groups().items():
        label = what if at is None else f"{what} at {at:,}"
        for figure in group:
            over = ours_over(figure, group)
            if over is None or figure.system.startswith(OURS):
                yield f"{label}, {name_of(figure)} [{figure.unit}]", figure.summary
            else:
                yield f"{label}, ours / {name_of(figure)}", over


def _change(*, old: Summary | None, new: Summary | None) -> str:
    if old is None or new is None:
        return f"only {'after' if old is None else 'before'}"
    if min(old.count, new.count) < APART_COUNT_MIN:
        verdict = "too few samples"
    else:
        verdict = "HIGHER" if new.low > old.high else "LOWER" if new.high < old.low else "within the spread"
    share = f" ({new.median / old.median - 1:+.0%})" if old.median else ""
    return f"{number(old.median)} → {number(new.median)}{share}, {verdict}"

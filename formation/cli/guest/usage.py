"""Computes resource usage from two samples of a guest agent (`use.c`). Pure.

Guest output is untrusted: malformed lines are ignored and counts are limited.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from formation.core.units import KIB

# The agent's own limit.
PROCESS_COUNT_MAX = 1000
# Enough for any kernel counter.
_NUMBER_DIGITS_MAX = 18
_NAME_LENGTH_MAX = 64


@dataclass(slots=True)
class Sample:
    """One reading of a guest's counters, which count from boot."""

    load: tuple[float, ...] = ()
    cpu: tuple[int, ...] = ()
    """Busy ticks, total ticks, and the number of CPUs."""
    memory_kib: tuple[int, ...] = ()
    """Total and available memory."""
    disk_kib: tuple[int, ...] = ()
    """Total and available space on the root file system."""
    processes: dict[int, tuple[int, str, int, int, str]] = field(default_factory=dict)
    """Maps each pid to its uid, state, ticks, memory in KiB and name."""


def parse_sample(lines: Iterable[str]) -> Sample:
    """Parse the lines of one sample, ignoring any that are unknown."""
    sample = Sample()
    for line in lines:
        kind, _, rest = line.partition(" ")
        match kind:
            case "load":
                sample.load = tuple(float(word) for word in rest.split()[:3] if word.replace(".", "", 1).isdecimal())
            case "cpu":
                sample.cpu = _numbers(rest, 3)
            case "memory":
                sample.memory_kib = _numbers(rest, 2)
            case "disk":
                sample.disk_kib = _numbers(rest, 2)
            case "process" if len(sample.processes) < PROCESS_COUNT_MAX:
                words = rest.split(" ", 5)
                numbers = _numbers(" ".join((*words[:2], *words[3:5])), 4)
                if len(words) == 6 and numbers:
                    pid, user, ticks, memory_kib = numbers
                    sample.processes[pid] = (user, words[2][:1], ticks, memory_kib, words[5][:_NAME_LENGTH_MAX])
    return sample


def usage_between(before: Sample, after: Sample) -> dict[str, Any]:
    """Compute the usage between two samples, as `formation vm top -o json` shows it. 100 percent is one CPU."""
    shown: dict[str, Any] = {}
    ticks = after.cpu[1] - before.cpu[1] if before.cpu and after.cpu else 0
    count = max(1, after.cpu[2]) if after.cpu else 1

    def percent(busy_ticks: int) -> float:
        return round(max(0.0, min(100.0, 100.0 * busy_ticks / ticks) * count), 1) if ticks > 0 else 0.0

    if after.cpu and before.cpu:
        shown |= {"cpu_percent": percent(after.cpu[0] - before.cpu[0]), "cpu_count": after.cpu[2]}
    if after.load:
        shown["load"] = list(after.load)
    for name, kib in (("memory", after.memory_kib), ("disk", after.disk_kib)):
        if kib:
            shown |= {f"{name}_used_bytes": max(0, kib[0] - kib[1]) * KIB, f"{name}_bytes": kib[0] * KIB}
    rows: list[dict[str, Any]] = []
    for pid, (user, state, busy, memory_kib, name) in after.processes.items():
        if not memory_kib:
            # Skip kernel threads, which the user cannot act on.
            continue
        known = before.processes.get(pid)
        cpu = percent(busy - known[2]) if known is not None and known[4] == name else 0.0
        row = {"pid": pid, "uid": user, "state": state, "cpu_percent": cpu}
        rows.append(row | {"memory_bytes": memory_kib * KIB, "name": name})
    rows.sort(key=lambda row: (-row["cpu_percent"], -row["memory_bytes"], row["pid"]))
    return {**shown, "processes": rows}


def _numbers(text: str, count: int) -> tuple[int, ...]:
    """Parse exactly `count` numbers; return an empty tuple otherwise."""
    words = text.split()
    is_whole = len(words) == count and all(w.isascii() and w.isdecimal() and len(w) <= _NUMBER_DIGITS_MAX for w in words)
    return tuple(map(int, words)) if is_whole else ()

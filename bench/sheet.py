"""Where a driver writes down what it finds. Drivers print nothing and compute no ratios."""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from bench.results import OURS, Basis, Figure, summarise

S = TypeVar("S")


class CannotMeasureError(Exception):
    """A run gave no figure; the text says why."""


class LackError(CannotMeasureError):
    """Something is missing on this machine; the text says what to do."""


def require(*tools: str) -> None:
    """Raises LackError unless all these programs are there."""
    if missing := [tool for tool in tools if shutil.which(tool) is None]:
        raise LackError(f"this machine lacks {', '.join(missing)}: ./bootstrap setup")


class Sheet:
    """The samples of one run, each with the round in which it was taken."""

    def __init__(self) -> None:
        self.round = 0
        self.notes: list[str] = []
        self.lacks: list[str] = []
        self.faults: list[str] = []
        self._samples: dict[tuple[str, str, str, int | None, Basis], list[tuple[int, float]]] = {}

    def add(
        self,
        what: str,
        values: float | Iterable[float],
        unit: str,
        *,
        system: str = OURS,
        at: int | None = None,
        basis: Basis = "measured",
    ) -> None:
        """Samples of this round; what is no number, such as the latency of no messages, is none."""
        for value in filter(math.isfinite, values if isinstance(values, Iterable) else (values,)):
            self._samples.setdefault((what, unit, system, at, basis), []).append((self.round, float(f"{value:.5g}")))

    def rounds(self, count: int) -> Iterator[int]:
        """Begin one after the other."""
        for number in range(count):
            self.round = number
            yield number

    def turns(self, round_count: int, subjects: Sequence[S]) -> Iterator[S]:
        """Each once a round, and every second round backwards, so that none is always the first."""
        for number in self.rounds(round_count):
            yield from reversed(subjects) if number % 2 else subjects

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """A part whose failure is written down, and does not end the others."""
        try:
            yield
        except LackError as exc:
            self.lacks.append(str(exc))
        except CannotMeasureError as exc:
            self.faults.append(f"{name}, round {self.round + 1}: {exc}")

    def has(self, tool: str) -> bool:
        """Whether a program is there; if not, that is written down."""
        with self.attempt(tool):
            require(tool)
        return shutil.which(tool) is not None

    def figures(self) -> tuple[Figure, ...]:
        """All so far."""
        return tuple(
            Figure(
                what=what,
                unit=unit,
                system=system,
                at=at,
                basis=basis,
                samples=tuple(samples),
                summary=summarise(value for _, value in samples),
            )
            for (what, unit, system, at, basis), samples in self._samples.items()
        )

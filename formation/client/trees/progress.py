"""The progress of a transfer, as its caller receives it."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from formation.core.units import format_size

REPORT_INTERVAL_S = 0.25


@dataclass(frozen=True, slots=True)
class TreeProgress:
    """One report."""

    action: str
    """Such as `comparing` or `sending`."""
    done_bytes: int = 0
    total_bytes: int = 0
    """0: unknown."""

    def __str__(self) -> str:
        total = f" of {format_size(self.total_bytes)}" if self.total_bytes else ""
        return f"{self.action} {format_size(self.done_bytes)}{total}" if self.done_bytes or total else self.action


OnProgress = Callable[[TreeProgress], None]
"""Runs on the caller's thread several times a second. An exception from it cancels the operation."""


class Meter:
    """Counts bytes, and reports at a steady rate."""

    def __init__(self, on_progress: OnProgress | None, action: str) -> None:
        self._on_progress, self._due_s = on_progress, 0.0
        self.begin(action)

    def begin(self, action: str, total_bytes: int = 0) -> None:
        """Start another phase."""
        self._action, self._total_bytes, self._done_bytes = action, total_bytes, 0

    def tick(self, size_bytes: int = 0) -> None:
        """Count bytes, and report if that is due."""
        self._done_bytes += size_bytes
        if self._on_progress is not None and time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + REPORT_INTERVAL_S
            self._on_progress(TreeProgress(self._action, self._done_bytes, self._total_bytes))

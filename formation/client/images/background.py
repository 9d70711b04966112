"""Runs several pulls at once, for a caller that takes their results one by one.

The caller gets a pull's reports in its own thread, while it waits for that pull. So their order does not depend on timing.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from formation.api.node import ShownNode
from formation.client.connections import CURRENT_TRACKER, ConnectionTracker
from formation.client.vm_request import nodes_older_than
from formation.core.errors import UnavailableError
from formation.releases import Capability

# As many as a node runs at once.
PULL_COUNT_MAX = 6
# A pull reports each layer and each 64 MiB. Beyond this, its oldest reports are dropped.
REPORT_COUNT_MAX = 1024
_POLL_S = 0.1

Report = TypeVar("Report")
Result = TypeVar("Result")


@dataclass(slots=True)
class _Pull(Generic[Report, Result]):
    work: Callable[[Callable[[Report], None]], Result]
    reports: deque[Report] = field(default_factory=lambda: deque(maxlen=REPORT_COUNT_MAX))
    tracker: ConnectionTracker = field(default_factory=ConnectionTracker)
    done: threading.Event = field(default_factory=threading.Event)
    result: Result = field(init=False)
    error: BaseException | None = None


class BackgroundPulls(Generic[Report, Result]):
    """A context manager that starts the pulls, and cancels those that still run at its end.

    Args:
      pulls: functions by name, each of which takes a callback for its reports.
      nodes: with an older one among them, each pull runs only when its result is taken.
    """

    def __init__(self, pulls: Mapping[str, Callable[[Callable[[Report], None]], Result]], nodes: Iterable[ShownNode]) -> None:
        self._thread_count = (
            0 if nodes_older_than(Capability.CONCURRENT_IMPORTS.since, nodes) else min(PULL_COUNT_MAX, len(pulls))
        )
        self._pulls = {name: _Pull(work) for name, work in pulls.items()}
        self._waiting = deque(self._pulls.values())
        self._arrived_s = time.monotonic()

    def __enter__(self) -> BackgroundPulls[Report, Result]:
        for _ in range(self._thread_count):
            threading.Thread(target=copy_context().run, args=(self._work,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._waiting.clear()
        for pull in self._pulls.values():
            if not pull.done.is_set():
                pull.tracker.end()

    def __contains__(self, name: str) -> bool:
        return name in self._pulls

    @property
    def quiet_s(self) -> float:
        """The time since a pull last ended, or since the first began."""
        return time.monotonic() - self._arrived_s

    def is_done(self, name: str) -> bool:
        """Whether a pull has its result or its error."""
        return self._pulls[name].done.is_set()

    def result(
        self, name: str, on_report: Callable[[Report], None], *, needs_all: bool, meanwhile: Callable[[], None] = lambda: None
    ) -> Result:
        """Wait for a pull, and return its result or raise its error.

        Args:
          needs_all: another's error ends the wait.
          meanwhile: called often during the wait.
        """
        pull = self._pulls[name]
        if not self._thread_count:
            return pull.work(on_report)
        while True:
            is_done = pull.done.wait(_POLL_S)
            while pull.reports:
                on_report(pull.reports.popleft())
            if is_done and pull.error is not None:
                raise pull.error
            if is_done:
                return pull.result
            if (tracker := CURRENT_TRACKER.get()) is not None and tracker.is_over:
                raise UnavailableError("the pull was cancelled", hint="run it again; its downloads resume")
            if needs_all:
                pull = next((each for each in self._pulls.values() if each.error is not None), pull)
            if pull.error is None:
                meanwhile()

    def _work(self) -> None:
        with suppress(IndexError):
            while True:
                pull = self._waiting.popleft()
                CURRENT_TRACKER.set(pull.tracker)
                try:
                    pull.result = pull.work(pull.reports.append)
                except BaseException as exc:  # noqa: BLE001 - `result` raises it in the caller's thread.
                    pull.error = exc
                self._arrived_s = time.monotonic()
                pull.done.set()

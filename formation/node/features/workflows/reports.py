"""What the workflows on this node have reported. It may quote logs, so it stays in memory, and only its owner reads it."""

from __future__ import annotations

import secrets
from collections import deque

import trio

from formation.api.apps import WorkflowReport
from formation.apps.engine.progress import AppProgress
from formation.core.errors import FormationError
from formation.core.model.workload.workflow import Workflow

# An app of 64 services reports about five lines for each.
REPORT_COUNT_MAX = 512
TEXT_LENGTH_MAX = 2048
# A command that follows a workflow asks again as soon as it has a response.
FOLLOWER_WAIT_S = 3.0


class ReportLog:
    """The reports of one workflow since it was started or became due."""

    def __init__(self, workflow: Workflow) -> None:
        self.turn = workflow.turn
        self.error: FormationError | None = None
        """Why the last turn here has failed."""
        self.stall: FormationError | None = None
        """Why this node needs another turn."""
        self.verdict: FormationError | None = None
        """The error for its command, if the workflow lingers after it."""
        self.result: object = None
        self.has_ended = False
        """Whether the workflow has ended here, or was postponed."""
        self.is_verdict_seen = False
        self.changed = trio.Event()
        self.asked = trio.Event()
        self._id, self._count = secrets.token_hex(4), 0
        self._reports: deque[tuple[int, WorkflowReport]] = deque(maxlen=REPORT_COUNT_MAX)

    @property
    def cursor(self) -> str:
        """Identifies the newest report."""
        return f"{self._id}.{self._count}"

    def add(self, progress: AppProgress) -> None:
        """Add a report. It replaces one that only said what was awaited."""
        if self._reports and self._reports[-1][1]["kind"] == "waiting":
            self._reports.pop()
        text = progress.text[:TEXT_LENGTH_MAX]
        self._count += 1
        report = WorkflowReport(kind=progress.kind, service=progress.service, text=text, elapsed_s=progress.elapsed_s)
        self._reports.append((self._count, report))
        self.notify()

    def notify(self) -> None:
        """Wake those that wait for `changed`."""
        self.changed.set()
        self.changed = trio.Event()

    async def is_followed(self) -> bool:
        """Find out whether a command is waiting for the result."""
        self.asked = trio.Event()
        self.notify()
        with trio.move_on_after(FOLLOWER_WAIT_S):
            await self.asked.wait()
        return self.asked.is_set()

    def after(self, cursor: str) -> list[WorkflowReport]:
        """Return the reports after a cursor. That of another log means all of them."""
        log_id, _, number = cursor[: len(self.cursor)].partition(".")
        seen = int(number) if log_id == self._id and number.isdecimal() else 0
        return [report for count, report in self._reports if count > seen]

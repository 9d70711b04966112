"""Runs the actions of dashboard sessions, and keeps their progress, so that a phone may lose its connection meanwhile."""

from __future__ import annotations

import re
import secrets
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

import structlog
import trio

from formation.api.dashboard import Action, Failure, Question, Result, Step
from formation.core.errors import ConflictError, FormationError, NotFoundError, UnavailableError, UsageError
from formation.node.features.dashboard.handover import Handover
from formation.node.features.dashboard.sessions import BrowserSession, Identity
from formation.node.features.dashboard.workers import Worker, Workers
from formation.supervision import TaskStatus, contained

log = structlog.get_logger(__name__)

RUNNING_COUNT_MAX = 4
KEPT_COUNT_MAX = 16
STEP_COUNT_MAX = 100
# A plan goes stale, and its worker takes memory.
QUESTION_TIMEOUT_S = 600.0
# A restore over a slow link takes a day.
TASK_TIMEOUT_S = 7 * 24 * 3600.0
# The name becomes that of a directory.
APP_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


@dataclass(slots=True, kw_only=True, eq=False)
class Task:
    """One action."""

    identity: Identity
    kind: str
    app: str
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    steps: deque[Step] = field(default_factory=lambda: deque(maxlen=STEP_COUNT_MAX))
    waiting: str = ""
    question: Question | None = None
    is_confirmed: bool = False
    answered: trio.Event = field(default_factory=trio.Event)
    result: Result | None = None
    error: Failure | None = None
    ended_s: float | None = None

    @property
    def is_running(self) -> bool:
        """Whether it has yet to end."""
        return self.result is None and self.error is None

    def shown(self) -> dict[str, object]:
        """Describe it for the page."""
        names = ("id", "kind", "app", "waiting", "question", "is_confirmed", "result", "error")
        ended_s_ago = 0.0 if self.ended_s is None else trio.current_time() - self.ended_s
        return {name: getattr(self, name) for name in names} | {"steps": list(self.steps), "ended_s_ago": ended_s_ago}


class Tasks:
    """A task is known only to sessions of the same user and key. Like commands, several may concern one app."""

    def __init__(self, workers: Workers, handover: Handover) -> None:
        self._workers, self._handover = workers, handover
        self._tasks: list[Task] = []
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Hold the tasks until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                if (stored := await self._handover.take()) is not None:
                    task = Task(identity=stored.identity, kind="recover", app="", id=stored.task_id)
                    self._tasks.append(task)
                    self._nursery.start_soon(self._carry_out, task, Action(kind="recover", app=""), stored.confirmed)
                task_status.started(None)
                await trio.sleep_forever()
        finally:
            self._nursery = None

    def of(self, identity: Identity) -> list[Task]:
        """Return the kept tasks, oldest first."""
        return [task for task in self._tasks if task.identity == identity]

    def start(self, session: BrowserSession, identity: Identity, action: Action) -> Task:
        """Start an action. It replaces the results for the same app, and declines its unanswered questions."""
        kind = action["kind"]
        app = "" if kind == "recover" else action["app"]
        if kind != "recover" and not APP_NAME.fullmatch(app):
            raise UsageError(f"{app[:64]!r} cannot be the name of an app", hint="use lower-case letters, digits and hyphens")
        running = [task for task in self._tasks if task.is_running]
        own = [task for task in running if (task.identity, task.app) == (identity, app)]
        if any(task.kind == kind and task.question is None for task in own):
            raise ConflictError(f"this action on {app or 'the home'} is in progress already", hint="wait for its result")
        if self._nursery is None or len(running) >= RUNNING_COUNT_MAX:
            raise UnavailableError("the node cannot start another action now", hint="wait for those that are in progress")
        for task in (each for each in self.of(identity) if each.app == app and (each.question or not each.is_running)):
            task.answered.set()
            self._tasks.remove(task)
        if len(self._tasks) >= KEPT_COUNT_MAX:
            self._tasks.remove(next(task for task in self._tasks if not task.is_running))
        self._tasks.append(task := Task(identity=identity, kind=kind, app=app))
        log.info("dashboard.action", action=kind, app=app, session=session.id)
        self._nursery.start_soon(self._carry_out, task, action)
        return task

    def answer(self, identity: Identity, task_id: str, *, is_confirmed: bool) -> None:
        """Answer a task's question. Raises NotFoundError if it asks none."""
        task = next((each for each in self.of(identity) if each.id == task_id), None)
        if task is None or task.question is None or task.answered.is_set():
            raise NotFoundError("this question is no longer open", hint="start the action again")
        task.is_confirmed, task.question = is_confirmed, None
        task.answered.set()

    def dismiss(self, identity: Identity, task_id: str) -> None:
        """Forget a task that has ended."""
        self._tasks = [task for task in self._tasks if task.is_running or (task.identity, task.id) != (identity, task_id)]

    async def _carry_out(self, task: Task, action: Action, confirmed: Sequence[str] | None = None) -> None:
        hint = f"formation app show {task.app}" if task.app else "formation status"
        error: FormationError = UnavailableError(f"the {task.kind} did not finish", hint=hint)
        try:
            with contained("a dashboard action"), trio.move_on_after(TASK_TIMEOUT_S):
                try:
                    async with self._workers.acting(task.identity, action, confirmed) as worker:
                        while task.is_running:
                            await _follow(task, worker, self._handover)
                except FormationError as exc:
                    error = exc
        finally:
            task.question, task.waiting, task.ended_s = None, "", trio.current_time()
            if task.is_running:
                task.error = Failure(code=error.code, message=error.message, hint=error.hint)


async def _follow(task: Task, worker: Worker, handover: Handover) -> None:
    message = await worker.next_message()
    task.result, task.error = message.get("result"), message.get("error")
    if step := message.get("step"):
        task.waiting = step["text"] if step["kind"] == "waiting" else ""
        if not task.waiting:
            task.steps.append(step)
    elif "handover" in message:
        await handover.store(task.id, task.identity, tuple(message["handover"]))
        await worker.send(b"stored")
    elif question := message.get("question"):
        task.question = question
        with trio.move_on_after(QUESTION_TIMEOUT_S):
            await task.answered.wait()
        task.question = None
        await worker.send(b"yes" if task.is_confirmed else b"no")

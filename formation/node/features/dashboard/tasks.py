"""Runs the actions of dashboard sessions, and keeps their progress, so that a phone may lose its connection meanwhile.

A worker announces its first change. If the node restarts after that, a new worker finishes the action.
"""

from __future__ import annotations

import re
import secrets
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec
import structlog
import trio

from formation.api.dashboard import Action, Beginning, Failure, Question, Result, Step
from formation.core.errors import (
    ConflictError,
    FormationError,
    InterruptedByUserError,
    NotFoundError,
    UnavailableError,
    UsageError,
)
from formation.node.features.dashboard.handover import Handover
from formation.node.features.dashboard.sessions import BrowserSession, Identity
from formation.node.features.dashboard.task_file import StoredTask, TaskFile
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
# For a worker to withdraw its change.
CANCEL_TIMEOUT_S = 30.0
# A node that shuts down ends its workers within this time of closing its API.
SHUTDOWN_S = 5.0
HOME_KINDS = ("recover", "notify", "target")
"""These actions concern no single app."""
# A node runs these by itself, and an update must be finished or undone as a whole.
_UNSTOPPABLE_KINDS = ("update", "check", "drill")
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
    cancelled: trio.Event = field(default_factory=trio.Event)
    beginning: Beginning | None = None
    result: Result | None = None
    error: Failure | None = None
    ended_ms: int = 0

    @property
    def is_running(self) -> bool:
        """Whether it has yet to end."""
        return self.result is None and self.error is None

    @property
    def may_have_changed(self) -> bool:
        """Whether it has got beyond its plan. A recovery announces no beginning."""
        return self.beginning is not None or (self.kind == "recover" and self.is_confirmed)

    @property
    def is_withdrawn(self) -> bool:
        """Whether it was cancelled before any change."""
        return self.cancelled.is_set() and not self.may_have_changed

    def shown(self, now_ms: int) -> dict[str, object]:
        """Describe it for the page."""
        names = ("id", "kind", "app", "waiting", "question", "is_confirmed", "result", "error")
        ended_s_ago = (now_ms - self.ended_ms) / 1000 if self.ended_ms else 0.0
        more = {"steps": list(self.steps), "ended_s_ago": ended_s_ago, "is_cancelled": self.cancelled.is_set()}
        return {name: getattr(self, name) for name in names} | more | {"can_cancel": self.kind not in _UNSTOPPABLE_KINDS}

    def stored(self) -> StoredTask:
        """Describe it for the file."""
        names = ("id", "identity", "kind", "app", "is_confirmed", "beginning", "result", "error", "ended_ms")
        warnings = [step for step in self.steps if step["kind"] == "warning"]
        return StoredTask(warnings=warnings, **{name: getattr(self, name) for name in names})

    def fail(self, error: FormationError) -> None:
        """End it with an error."""
        self.error = Failure(code=error.code, message=error.message, hint=error.hint)


class Tasks:
    """A task is known only to sessions of the same user and key. Like commands, several may concern one app."""

    def __init__(self, workers: Workers, handover: Handover, file: TaskFile, now_ms: Callable[[], int]) -> None:
        self._workers, self._handover, self._file, self._now_ms = workers, handover, file, now_ms
        self._tasks: list[Task] = []
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Hold the tasks until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                recovery = await self._handover.take()
                stored = (each for each in await self._file.read() if recovery is None or each.id != recovery.task_id)
                self._tasks = [self._revive(each, self._nursery) for each in stored]
                if recovery is not None:
                    task = Task(identity=recovery.identity, kind="recover", app="", id=recovery.task_id, is_confirmed=True)
                    self._tasks.append(task)
                    self._nursery.start_soon(self._carry_out, task, Action(kind="recover", app=""), recovery.confirmed)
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
        app = "" if kind in HOME_KINDS else action["app"]
        if kind not in HOME_KINDS and not APP_NAME.fullmatch(app):
            raise UsageError(f"{app[:64]!r} cannot be the name of an app", hint="use lower-case letters, digits and hyphens")
        running = [task for task in self._tasks if task.is_running]
        own = [task for task in running if (task.identity, task.app) == (identity, app)]
        if any(task.kind == kind and not (task.question or task.cancelled.is_set()) for task in own):
            raise ConflictError(f"this action on {app or 'the home'} is in progress already", hint="wait for its result")
        if self._nursery is None or len(running) >= RUNNING_COUNT_MAX:
            raise UnavailableError("the node cannot start another action now", hint="wait for those that are in progress")
        for task in (
            each
            for each in self.of(identity)
            if each.app == app and (each.question or each.is_withdrawn or not each.is_running)
        ):
            task.answered.set()
            self._tasks.remove(task)
        if len(self._tasks) >= KEPT_COUNT_MAX:
            self._tasks.remove(next(task for task in self._tasks if not task.is_running))
        self._tasks.append(task := Task(identity=identity, kind=kind, app=app))
        log.info("dashboard.action", action=kind, app=app, session=session.id)
        self._nursery.start_soon(self._carry_out, task, action)
        return task

    def confirm(self, identity: Identity, task_id: str) -> None:
        """Answer a task's question with yes. Raises NotFoundError if it asks none."""
        task = self._find(identity, task_id)
        if task is None or task.question is None or task.answered.is_set():
            raise NotFoundError("this question is no longer open", hint="start the action again")
        task.is_confirmed, task.question = True, None
        task.answered.set()

    def cancel(self, identity: Identity, task_id: str) -> None:
        """Decline a task's question, or interrupt its work. Raises NotFoundError or ConflictError."""
        if (task := self._find(identity, task_id)) is None:
            raise NotFoundError("the node no longer has this action", hint="")
        if task.is_running and task.may_have_changed and task.kind in _UNSTOPPABLE_KINDS:
            raise ConflictError(f"the {task.kind} has begun, and cannot be cancelled", hint="wait for its result")
        if task.is_running:
            task.question = None
            task.cancelled.set()

    async def dismiss(self, identity: Identity, task_id: str) -> None:
        """Forget a task that has ended, or has been cancelled before any change."""
        if (task := self._find(identity, task_id)) is not None and (task.is_withdrawn or not task.is_running):
            self._tasks.remove(task)
            await self._save()

    def _find(self, identity: Identity, task_id: str) -> Task | None:
        return next((each for each in self.of(identity) if each.id == task_id), None)

    def _revive(self, stored: StoredTask, nursery: trio.Nursery) -> Task:
        fields = msgspec.structs.asdict(stored)
        task = Task(steps=deque(fields.pop("warnings"), maxlen=STEP_COUNT_MAX), **fields)
        if task.is_running and task.beginning is not None:
            nursery.start_soon(self._carry_out, task, task.beginning["action"])
        elif task.is_running:
            outcome = "" if task.may_have_changed else "; nothing was changed"
            task.fail(UnavailableError(f"a restart of the node has interrupted this action{outcome}", hint="start it again"))
            task.ended_ms = self._now_ms()
        return task

    async def _save(self) -> None:
        await self._file.write(lambda: [task.stored() for task in self._tasks])

    async def _carry_out(self, task: Task, action: Action, confirmed: Sequence[str] | None = None) -> None:
        """If the node stops meanwhile, the task stays in the file as running."""
        hint = f"formation app show {task.app}" if task.app else "formation status"
        error: FormationError = UnavailableError(f"the {task.kind} did not finish", hint=hint)
        await self._save()
        with contained("a dashboard action"), trio.move_on_after(TASK_TIMEOUT_S):
            try:
                async with self._workers.acting(task.identity, action, confirmed, task.beginning) as worker:
                    await self._supervise(task, worker)
            except FormationError as exc:
                error = exc
        if task.is_running:
            task.fail(_cancellation(task) if task.cancelled.is_set() else error)
        task.question, task.waiting, task.ended_ms = None, "", self._now_ms()
        await self._save()

    async def _supervise(self, task: Task, worker: Worker) -> None:
        """Follow a worker until the task has its outcome, or is cancelled. Raises the worker's error."""

        async def pass_on_cancellation() -> None:
            await task.cancelled.wait()
            task.answered.set()
            await worker.send(b"cancel")
            await trio.sleep(CANCEL_TIMEOUT_S)
            nursery.cancel_scope.cancel()

        failure = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pass_on_cancellation)
            try:
                while task.is_running:
                    await self._follow(task, worker)
            except FormationError as exc:
                failure = exc
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _follow(self, task: Task, worker: Worker) -> None:
        message = await worker.next_message()
        if (error := message.get("error")) and error["code"] == UnavailableError.code and task.beginning is not None:
            # The cause may be that this node is stopping, and the action would then go on.
            await trio.sleep(SHUTDOWN_S)
        task.result, task.error = message.get("result"), error
        if step := message.get("step"):
            task.waiting = step["text"] if step["kind"] == "waiting" else ""
            if not task.waiting:
                task.steps.append(step)
        elif task.cancelled.is_set():
            # The worker gets no answer, and so changes nothing more.
            return
        elif beginning := message.get("beginning"):
            task.beginning = beginning
            await self._save()
            await worker.send(b"stored")
        elif "handover" in message:
            await self._handover.store(task.id, task.identity, tuple(message["handover"]))
            await worker.send(b"stored")
        elif question := message.get("question"):
            task.question = question
            with trio.move_on_after(QUESTION_TIMEOUT_S):
                await task.answered.wait()
            task.question = None
            if not task.cancelled.is_set():
                await self._save()
                await worker.send(b"yes" if task.is_confirmed else b"no")


def _cancellation(task: Task) -> InterruptedByUserError:
    if not task.may_have_changed:
        return InterruptedByUserError("cancelled; nothing was changed", hint="")
    return InterruptedByUserError("cancelled; what was done until then stays", hint="to finish the action, start it again")

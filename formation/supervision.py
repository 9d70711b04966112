"""Keeps an unexpected error in one task from ending the node.

A long-running task is restarted after a pause that grows while it keeps failing. It must therefore leave its service fit for
another start, however it ends. The error of any other piece of work ends only that work. Both are logged, and are recorded in
the `Faults` of the node that the task belongs to. Outside a node, as in a command or in the test of one service, errors
propagate as usual.
"""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol, TypeVar, TypeVarTuple

import structlog
import trio

log = structlog.get_logger(__name__)

Arguments = TypeVarTuple("Arguments")
Error = TypeVar("Error", bound=BaseException)
Value = TypeVar("Value", contravariant=True)

# The first restarts fit between two renewals of the shortest lease.
PAUSE_S_MIN, PAUSE_S_MAX = 0.5, 60.0
# A task that has not failed for this long has recovered.
RECOVERY_S = 600.0
# Work that fails on every request must not flood the log with tracebacks.
LOG_INTERVAL_S = 60.0
FAULT_FILE_VARIABLE = "FORMATION_FAULT_FILE"
"""This variable names an existing file that gets a line for each fault. The test suite uses it to notice restarts."""


class TaskStatus(Protocol[Value]):
    """The type of `task_status`. trio's own type is missing from the stubs that libp2p installs."""

    def started(self, value: Value) -> None:
        """Report that the task is ready."""


@dataclass(slots=True)
class Fault:
    """The failures of one task since it last recovered."""

    task: str
    error_type: str = ""
    """Only the type of the latest error is kept, because its message may contain anything."""
    count: int = 0
    failed_s: float = -math.inf
    logged_s: float = -math.inf


class Faults:
    """The recent faults of one node. Task names are constants, which limits the number of entries."""

    def __init__(self) -> None:
        self.total_count = 0
        self._by_task: dict[str, Fault] = {}

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Collect the faults of this block, and of all tasks that it starts. This lets nodes share a process."""
        token = _faults.set(self)
        try:
            yield
        finally:
            _faults.reset(token)

    def collect_everywhere(self) -> None:
        """Collect the faults of the whole process. A library's system tasks, and those that they start, inherit no context."""
        _process_faults.set(self)

    def recent(self) -> list[Fault]:
        """Return the faults of the tasks that have not recovered yet."""
        return [fault for fault in self._by_task.values() if trio.current_time() < fault.failed_s + RECOVERY_S]

    def add(self, task: str, error: BaseException) -> None:
        """Record and log a failure."""
        now_s = trio.current_time()
        self._by_task = {fault.task: fault for fault in self.recent()}
        fault = self._by_task.setdefault(task, Fault(task))
        cause = first_error(error) if isinstance(error, BaseExceptionGroup) else error
        fault.error_type, fault.failed_s = type(cause).__name__, now_s
        fault.count += 1
        self.total_count += 1
        if now_s >= fault.logged_s + LOG_INTERVAL_S:
            fault.logged_s = now_s
            log.error("task.failed", task=task, count=fault.count, exc_info=error)
        if path := os.environ.get(FAULT_FILE_VARIABLE):
            with suppress(OSError), open(os.open(path, os.O_WRONLY | os.O_APPEND), "a") as file:
                file.write(f"{task}: {fault.error_type}\n")


_faults: ContextVar[Faults | None] = ContextVar("faults", default=None)
_process_faults = trio.lowlevel.RunVar[Faults | None]("faults", default=None)


def _current_faults() -> Faults | None:
    return _faults.get() or _process_faults.get()


def report_fault(task: str, error: BaseException) -> None:
    """Report an unexpected error that the caller has caught. That of a task which is ending anyway is only logged."""
    faults = _current_faults()
    if faults is None or trio.current_effective_deadline() == -math.inf:
        log.error("task.failed", task=task, exc_info=error)
    else:
        faults.add(task, error)


@contextmanager
def contained(task: str) -> Iterator[None]:
    """Let an error end only this block."""
    if _current_faults() is None:
        yield
        return
    try:
        yield
    except* Exception as group:  # noqa: BLE001 - this is the supervision boundary
        report_fault(task, group)


async def contain(task: str, run: Callable[[*Arguments], Awaitable[object]], *arguments: *Arguments) -> bool:
    """Run a piece of work once, and let an error end only that. Return whether it succeeded."""
    is_done = False
    with contained(task):
        await run(*arguments)
        is_done = True
    return is_done  # noqa: RET504 - the block may have been ended


async def supervise(task: str, run: Callable[[*Arguments], Awaitable[object]], *arguments: *Arguments) -> None:
    """Run a task until it returns or is cancelled, and restart it whenever it fails."""
    pause_s = PAUSE_S_MIN
    while True:
        began_s = trio.current_time()
        if await contain(task, run, *arguments):
            return
        if trio.current_time() - began_s > PAUSE_S_MAX:
            pause_s = PAUSE_S_MIN
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_S_MAX)


@dataclass(frozen=True, slots=True)
class Task:
    """A supervised task that no other has to wait for. The owner sees its name when it fails."""

    name: str
    run: Callable[[], Awaitable[object]]

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the task."""
        nursery.start_soon(supervise, self.name, self.run, name=self.name)


@dataclass(frozen=True, slots=True)
class Service:
    """A task that later ones rely on, and that reports through `task_status` when it is ready.

    An error before that fails the start. Afterwards it is supervised, unless it is vital: the node then ends with it.
    """

    name: str
    run: Callable[..., Awaitable[object]]
    is_vital: bool = False

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the service, and wait until it is ready."""
        await nursery.start(self.run if self.is_vital else self._supervise, name=self.name)

    async def _supervise(self, *, task_status: TaskStatus[object]) -> None:
        readiness, start_error = _Readiness(task_status), None

        async def attempt() -> None:
            nonlocal start_error
            try:
                await self.run(task_status=readiness)
            except Exception as exc:
                if readiness.was_ready:
                    raise
                start_error = exc

        await supervise(self.name, attempt)
        if start_error is not None:
            raise start_error


async def start_tasks(nursery: trio.Nursery, tasks: Iterable[Task | Service]) -> None:
    """Start tasks in their order."""
    for task in tasks:
        await task.start(nursery)


@dataclass(slots=True)
class _Readiness:
    """Passes on only the first report of a service that is started repeatedly."""

    status: TaskStatus[object]
    was_ready: bool = False

    def started(self, value: object = None) -> None:
        if not self.was_ready:
            self.was_ready = True
            self.status.started(value)


def first_error(group: BaseExceptionGroup[Error]) -> Error:
    """Return the first exception in a group, which may be nested."""
    first = group.exceptions[0]
    return first_error(first) if isinstance(first, BaseExceptionGroup) else first

"""A pytest plugin that distributes a tier over pytest-xdist workers, so that the cores are busy and few guests run at once.

It applies to runs with `--tier` and at least three workers. A unit of tests, usually a file, is in one of three queues:

    background   Computation that reads no real clock. It runs at low priority, on CPU time that others leave.
    waiting      Units that used little of a core when `durations.json` was recorded. One worker runs them beside the others.
    main         Everything else. All remaining workers run it, so their number limits how many tests keep guests busy.

Each queue starts with its longest unit. A worker whose own queue is empty helps with a lighter queue, never with a heavier one.
"""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController


class Queue(StrEnum):
    MAIN = "main"
    WAITING = "waiting"
    BACKGROUND = "background"


DURATIONS_FILE = Path(__file__).with_name("durations.json")
"""Tier -> unit -> its wall time and CPU time in seconds. `costs.py` records it."""
WAITING_LOAD_MAX = 0.35
BACKGROUND = (
    "tests/sim/",
    "tests/property/",
    "tests/wire/",
    "tests/unit/vmm/allocator/",
    "tests/unit/vmm/lifecycle/",
    "tests/unit/node/features/copies/",
)
# The `formation` fixture gives the tests of these files one cluster. They leave its nodes' settings as they are.
SHARING_A_CLUSTER = tuple(
    f"tests/e2e/test_{name}.py" for name in ("vm_life", "guest", "mesh", "networks", "services", "vm_changes", "vm_update")
)
# Each group of paths shares expensive fixtures, and runs on one worker.
KEPT_TOGETHER = (("tests/packaging/",), SHARING_A_CLUSTER)
# These tests are independent, and are distributed one by one so that all workers finish at about the same time.
SPLIT_BY_TEST = ("tests/sim/test_cluster.py", "tests/bench/test_scenarios.py")
BACKGROUND_NICENESS = 19
# A worker starts a test only when it knows the next one, or that none follows.
_PENDING_COUNT_MIN = 2


def unit_of(test_id: str) -> str:
    """The name of the tests that run with this one, in order and on one worker."""
    if test_id.startswith(SPLIT_BY_TEST):
        return test_id
    return next((group[0] for group in KEPT_TOGETHER if test_id.startswith(group)), test_id.partition("::")[0])


@cache
def recorded_durations() -> dict[str, dict[str, list[int]]]:
    return json.loads(DURATIONS_FILE.read_text())


@cache
def position_of(unit: str, tier: str) -> tuple[Queue, int]:
    """The queue of a unit, and its rank in that queue."""
    wall_s, cpu_s = recorded_durations().get(tier, {}).get(unit, (0, 0))
    if unit.startswith(BACKGROUND):
        return Queue.BACKGROUND, -cpu_s
    return Queue.WAITING if cpu_s < WAITING_LOAD_MAX * wall_s else Queue.MAIN, -wall_s


class QueueScheduling(LoadScopeScheduling):
    """Gives each worker the next unit of work from the heaviest queue that the worker may serve."""

    def schedule(self) -> None:
        if self.collection is None:
            # With fewer units than workers, xdist dismisses the workers that started last, which could be all main workers.
            by_queue = sorted(self.assigned_work, key=lambda node: list(Queue).index(node.workerinput["queue"]))
            self.assigned_work = {node: self.assigned_work[node] for node in by_queue}
        super().schedule()

    def remove_node(self, node: WorkerController) -> str | None:
        """Requeue a crashed worker's tests without the one that crashed it, which xdist would repeat until it gives up."""
        units = self.assigned_work.pop(node)
        pending = [test_id for unit in units.values() for test_id, is_done in unit.items() if not is_done]
        for test_id in pending[1:]:
            self.workqueue.setdefault(self._split_scope(test_id), {})[test_id] = False
        return pending[0] if pending else None

    def _split_scope(self, nodeid: str) -> str:
        return unit_of(nodeid)

    def _reschedule(self, node: WorkerController) -> None:
        while not node.shutting_down and self._pending_of(self.assigned_work[node]) < _PENDING_COUNT_MIN:
            self._assign_work_unit(node)

    def _assign_work_unit(self, node: WorkerController) -> None:
        queues = list(Queue)
        positions = {scope: position_of(scope, self.config.getoption("tier")) for scope in self.workqueue}
        for queue in queues[queues.index(Queue(node.workerinput["queue"])) :]:
            if ranked := [(rank, scope) for scope, (its_queue, rank) in positions.items() if its_queue is queue]:
                self.workqueue.move_to_end(min(ranked)[1], last=False)
                super()._assign_work_unit(node)
                return
        node.shutdown()


class CpuTimeout:
    """Applies the background queue's timeouts to CPU time: on any worker, its tests can wait for a core for minutes."""

    def pytest_timeout_set_timer(self, item: pytest.Item, settings: Any) -> bool | None:
        if not item.nodeid.startswith(BACKGROUND):
            return None
        signal.signal(signal.SIGPROF, lambda *_: pytest.fail(f"Timeout: more than {settings.timeout:.0f} s of CPU time"))
        signal.setitimer(signal.ITIMER_PROF, settings.timeout)
        return True

    def pytest_timeout_cancel_timer(self, item: pytest.Item) -> bool | None:
        if not item.nodeid.startswith(BACKGROUND):
            return None
        signal.setitimer(signal.ITIMER_PROF, 0)
        return True


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--same-priority", action="store_true", help="do not lower the priority of the background worker")


def pytest_collection_finish(session: pytest.Session) -> None:
    if "queue" in getattr(session.config, "workerinput", {}):
        session.config.pluginmanager.register(CpuTimeout())


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Lower a worker's priority when it reaches the background queue, which is the last one that it serves."""
    is_scheduled = getattr(item.config, "workerinput", {}).get("uses_queues")
    if is_scheduled and item.nodeid.startswith(BACKGROUND) and not item.config.getoption("same_priority"):
        _lower_priority()


def pytest_configure_node(node: WorkerController) -> None:
    """Assign the first two workers to the light queues. A worker that replaces a crashed one serves the main queue."""
    light = {"gw0": Queue.WAITING, "gw1": Queue.BACKGROUND} if _uses_queues(node.config) else {}
    node.workerinput["queue"] = light.get(node.gateway.id, Queue.MAIN).value
    node.workerinput["uses_queues"] = _uses_queues(node.config)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> QueueScheduling | None:
    return QueueScheduling(config, log) if _uses_queues(config) else None


def _uses_queues(config: pytest.Config) -> bool:
    return config.getoption("tier") is not None and (config.getoption("numprocesses") or 0) >= len(Queue)


@cache
def _lower_priority() -> None:
    os.nice(BACKGROUND_NICENESS)
    # With autogroups (sched(7)) niceness counts only within a session, and each node process has its own session.
    with suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text(str(BACKGROUND_NICENESS))

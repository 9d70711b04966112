"""A pytest plugin that distributes a tier over pytest-xdist workers, so that the cores are busy and few guests run at once.

It applies to runs with `--tier` and at least three workers. Each test belongs to one of three queues, by its path:

    waiting      Tests that mostly wait for timers or downloads. One worker runs them beside the others.
    background   Pure computation that reads no real clock. It runs at low priority, on CPU time that others leave.
    main         Everything else. All remaining workers run it, so their number limits how many tests load the machine.

A worker whose own queue is empty helps with a lighter queue, never with a heavier one. A file runs on one worker, in order.

Both the main and the waiting queue run unit tests before tests with real nodes. Packaging comes between them, because it has
its own namespaces. Some unit tests inspect the machine's interfaces and mesh namespaces, and a real node changes both.
"""

from __future__ import annotations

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


# Path prefixes in running order, which is longest first where the rule above allows it. The longest matching prefix applies.
ORDER = {
    Queue.MAIN: (
        "tests/unit/vmm/",
        "",
        "tests/e2e/test_database.py",
        "tests/e2e/test_documents.py",
        "tests/e2e/test_failover.py",
        "tests/e2e/test_migration.py",
        "tests/e2e/test_recovery.py",
        "tests/e2e/test_drain.py",
        "tests/e2e/test_web_stack.py",
        "tests/e2e/test_kill_during_create.py",
        "tests/e2e/test_chaos.py",
        "tests/e2e/test_mesh_lab.py",
        "tests/e2e/",
        # It can use both cores, so it runs beside the short benchmark scenarios and not beside many nodes.
        "tests/e2e/test_abuse.py",
        "tests/bench/",
    ),
    Queue.WAITING: (
        # Their clock jumps only after some idle real time, which is most of their duration.
        "tests/unit/node/api/",
        "tests/unit/node/cluster/",
        "tests/unit/node/dashboard/",
        "tests/unit/node/http/",
        "tests/unit/node/observability/",
        "tests/unit/node/proxy/",
        "tests/unit/node/queries/",
        "tests/unit/node/sharing/",
        "tests/packaging/",
        "tests/interop/",
        # These use about half a core or less on average.
        "tests/e2e/test_guest_runtime.py",
        "tests/e2e/test_compose.py",
        "tests/e2e/test_mesh_paths.py",
        "tests/e2e/test_events.py",
        "tests/e2e/test_lost_machine.py",
        "tests/e2e/test_sleep.py",
        "tests/e2e/test_far_apart.py",
        "tests/e2e/test_nat.py",
        "tests/e2e/test_published_ports.py",
        "tests/e2e/test_shared_volumes.py",
        "tests/e2e/test_secrets.py",
        "tests/e2e/test_finding.py",
        "tests/e2e/test_peers.py",
        "tests/e2e/test_state_import.py",
        "tests/e2e/test_cells.py",
        "tests/e2e/test_observer.py",
    ),
    Queue.BACKGROUND: ("tests/sim/", "tests/property/"),
}
# These directories share expensive fixtures between files, and run on one worker.
KEPT_TOGETHER = ("tests/packaging/",)
# These tests are independent, and are distributed one by one so that all workers finish at about the same time.
SPLIT_BY_TEST = ("tests/sim/", "tests/bench/test_scenarios.py")
BACKGROUND_NICENESS = 19
# A worker starts a test only when it knows the next one, or that none follows.
_PENDING_COUNT_MIN = 2


def position_of(test_id: str) -> tuple[Queue, int]:
    """The queue of a test, and its rank in that queue."""
    matches = (
        (len(prefix), queue, rank)
        for queue, prefixes in ORDER.items()
        for rank, prefix in enumerate(prefixes)
        if test_id.startswith(prefix)
    )
    return max(matches)[1:]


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
        if nodeid.startswith(SPLIT_BY_TEST):
            return nodeid
        return next((prefix for prefix in KEPT_TOGETHER if nodeid.startswith(prefix)), nodeid.partition("::")[0])

    def _reschedule(self, node: WorkerController) -> None:
        while not node.shutting_down and self._pending_of(self.assigned_work[node]) < _PENDING_COUNT_MIN:
            self._assign_work_unit(node)

    def _assign_work_unit(self, node: WorkerController) -> None:
        queues = list(Queue)
        positions = {scope: position_of(scope) for scope in self.workqueue}
        for queue in queues[queues.index(Queue(node.workerinput["queue"])) :]:
            if ranked := [(rank, scope) for scope, (its_queue, rank) in positions.items() if its_queue is queue]:
                self.workqueue.move_to_end(min(ranked)[1], last=False)
                super()._assign_work_unit(node)
                return
        node.shutdown()


class CpuTimeout:
    """Applies the background queue's timeouts to CPU time: on any worker, its tests can wait for a core for minutes."""

    def pytest_timeout_set_timer(self, item: pytest.Item, settings: Any) -> bool | None:
        if position_of(item.nodeid)[0] is not Queue.BACKGROUND:
            return None
        signal.signal(signal.SIGPROF, lambda *_: pytest.fail(f"Timeout: more than {settings.timeout:.0f} s of CPU time"))
        signal.setitimer(signal.ITIMER_PROF, settings.timeout)
        return True

    def pytest_timeout_cancel_timer(self, item: pytest.Item) -> bool | None:
        if position_of(item.nodeid)[0] is not Queue.BACKGROUND:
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
    if is_scheduled and position_of(item.nodeid)[0] is Queue.BACKGROUND and not item.config.getoption("same_priority"):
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

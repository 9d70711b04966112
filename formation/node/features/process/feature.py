"""The node's process: its status and log, its use of resources, and the tasks that have failed."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from formation import __version__
from formation.core.errors import FormationError
from formation.core.linux.heap import return_memory_when_idle
from formation.core.units import format_duration
from formation.node.feature import Feature, Findings
from formation.node.features.process.diagnostics import DiagnosticsApi
from formation.node.features.process.log_api import log_routes
from formation.node.observability.doctor import ok
from formation.node.observability.findings import grouped
from formation.node.observability.prometheus import Family, MetricSnapshot, counter, gauge
from formation.node.owner.problem import Problem
from formation.node.proxy.forward import RequestForwarder
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import EVENT_MS
from formation.packaging.awake import keep_awake
from formation.packaging.installation import Installation
from formation.supervision import Faults, Task

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_SIZE_BYTES = os.sysconf("SC_PAGE_SIZE")

BUILD_INFO = gauge("formation_build_info", "Always 1. The label gives the Formation version.", "version")
TASK_FAILURES = counter("formation_task_failures_total", "Internal errors in the node's tasks.")
TASKS = gauge("formation_tasks", "Running trio tasks in the node process.")
CPU = counter("process_cpu_seconds_total", "User and system CPU time of the node process.")
RSS = gauge("process_resident_memory_bytes", "Resident memory of the node process.")
VIRTUAL = gauge("process_virtual_memory_bytes", "Virtual memory of the node process.")
FDS = gauge("process_open_fds", "Open file descriptors.")
FDS_MAX = gauge("process_max_fds", "Maximum number of open file descriptors.")
STARTED = gauge("process_start_time_seconds", "Unix time at which the node process started.")


def process_feature(local: LocalNode, faults: Faults, reports: DiagnosticsApi, forward: RequestForwarder) -> Feature:
    """Declare the feature."""
    return Feature(
        name="process",
        host_tasks=[
            Task("memory release", return_memory_when_idle),
            Task("suspend inhibitor", partial(keep_awake, is_enabled=local.settings.keeps_awake)),
        ],
        routes=[*reports.routes(), *log_routes(), *forward.routes()],
        problems=[partial(_failed_tasks, faults), partial(_failed_upgrade, local)],
        checks=[partial(_checks, local, faults)],
        metrics=[partial(_put_tasks, faults), put_process],
    )


def _failed_tasks(faults: Faults) -> Iterator[Problem]:
    for fault in faults.recent():
        times = "once" if fault.count == 1 else f"{fault.count} times"
        yield Problem(
            kind="task",
            subject=fault.task,
            text=f"the task {fault.task!r} failed {times} with an internal error ({fault.error_type})",
            hint="the node retries it; formation node logs shows the cause, and formation bugreport collects it for a report",
            delay_s=0,
        )


def _failed_upgrade(local: LocalNode) -> Iterator[Problem]:
    record = None
    with suppress(FormationError):
        record = (installation := Installation.of_process()) and installation.last_upgrade()
    if record and record.outcome in ("undone", "interrupted"):
        what = "was interrupted" if record.outcome == "interrupted" else "has failed its check"
        old = record.old.label if record.old else __version__
        yield Problem(
            kind="upgrade",
            subject=str(record.at_ms),
            text=f"the switch of {local.settings.name} to Formation {record.new.label} {what}, so it runs {old} again",
            hint="on that machine, formation upgrade --status shows more, and formation upgrade tries again",
            delay_s=0,
            is_event=True,
            is_past=abs(local.now_ms() - record.at_ms) >= EVENT_MS,
        )


def _checks(local: LocalNode, faults: Faults) -> Findings:
    findings = {"node": ok(f"{local.settings.name} is running (version {__version__}, up {format_duration(local.uptime_s())})")}
    if failed := list(_failed_tasks(faults)):
        findings["tasks"] = grouped(failed, more="formation status")
    return findings


def _put_tasks(faults: Faults, snapshot: MetricSnapshot) -> None:
    snapshot.put(BUILD_INFO, 1, __version__)
    snapshot.put(TASK_FAILURES, faults.total_count)


def put_process(snapshot: MetricSnapshot) -> None:
    """Add the process metrics under their standard names, omitting any that /proc does not provide."""
    snapshot.put(TASKS, trio.lowlevel.current_statistics().tasks_living)
    times = os.times()
    snapshot.put(CPU, times.user + times.system)
    snapshot.put(FDS_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    for family, value in _proc_values():
        snapshot.put(family, value)


def _proc_values() -> Iterator[tuple[Family, float]]:
    try:
        virtual, resident = Path("/proc/self/statm").read_text().split()[:2]
        yield VIRTUAL, int(virtual) * _PAGE_SIZE_BYTES
        yield RSS, int(resident) * _PAGE_SIZE_BYTES
        yield FDS, len(os.listdir("/proc/self/fd"))
        # Field 22 of proc(5). Count from the end of the command name, which may contain spaces and parentheses.
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
        booted = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime "))
        yield STARTED, int(booted.split()[1]) + ticks / _TICKS_PER_S
    except (OSError, StopIteration):
        return

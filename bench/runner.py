"""Run each scenario in its own process, so that it inherits no heap, namespace or setting and its cost can be measured."""

from __future__ import annotations

import dataclasses
import importlib
import logging
import os
import platform
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import structlog

from bench.results import Result, encode_results, read_results
from bench.rivals import environment, version_of
from bench.scenario import Scenario
from bench.sheet import CannotMeasureError, Sheet
from formation import __version__

ROOT = Path(__file__).parents[1]
# The block unit of getrusage(2).
_BLOCK_SIZE_BYTES = 512


def run_scenario(scenario: Scenario, size: str, changes: Sequence[str] = ()) -> Result:
    """Run a scenario and return its result, including faults.

    Raises:
      CannotMeasureError: the scenario's process was killed.
    """
    with tempfile.NamedTemporaryFile() as file:
        command = (sys.executable, "-m", "bench.runner", file.name, size, *changes)
        # In its own session the child gets Ctrl-C only once, through this process. A second signal would abort its cleanup.
        process = subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT, env=environment(), start_new_session=True)
        try:
            process.communicate(msgspec.json.encode(scenario))
        finally:
            process.terminate()
            process.wait()
        if process.returncode:
            raise CannotMeasureError(f"the driver of {scenario.name} exited with status {process.returncode}")
        return read_results(Path(file.name))[scenario.name]


def exit_on_signals() -> None:
    """Handle SIGTERM and SIGHUP like Ctrl-C, so that child processes and temporary directories are cleaned up."""
    for each in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(each, lambda number, _: sys.exit(128 + number))


def _run_here(scenario: Scenario, size: str, changes: Sequence[str]) -> Result:
    sheet, plan = Sheet(), scenario.plan(size, changes)
    began, began_s, load = datetime.now(UTC), time.monotonic(), os.getloadavg()[0]
    try:
        with sheet.attempt(scenario.name):
            importlib.import_module(scenario.driver).record(plan, sheet)
    except Exception as exc:  # noqa: BLE001 - keep the figures measured so far
        traceback.print_exc()
        sheet.faults.append(f"{type(exc).__name__}: {exc}")
    used = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return Result(
        scenario=scenario.name,
        size=size,
        changes=tuple(changes),
        plan=dataclasses.asdict(plan),
        began=began.isoformat(timespec="seconds"),
        version=__version__,
        machine=_machine(),
        versions={"Python": platform.python_version()} | {tool: version_of(tool) for tool in scenario.tools},
        load=(round(load, 1), round(os.getloadavg()[0], 1)),
        took_s=round(time.monotonic() - began_s, 1),
        cpu_s=round(sum(each.ru_utime + each.ru_stime for each in used), 2),
        memory_mib_max=round(max(_own_peak_kib(), used[1].ru_maxrss) / 1024),
        written_bytes=sum(each.ru_oublock for each in used) * _BLOCK_SIZE_BYTES,
        figures=sheet.figures(),
        notes=tuple(dict.fromkeys(sheet.notes)),
        lacks=tuple(dict.fromkeys(sheet.lacks)),
        faults=tuple(sheet.faults),
    )


def _own_peak_kib() -> int:
    """Return this process's peak RSS. getrusage(2) would report the parent's if that is larger."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


def _machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = model[1] if model else platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores of {processor}, Linux {platform.release().split('-')[0]}"


if __name__ == "__main__":
    exit_on_signals()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    result = _run_here(msgspec.json.decode(sys.stdin.read(), type=Scenario), sys.argv[2], sys.argv[3:])
    Path(sys.argv[1]).write_bytes(encode_results([result]))

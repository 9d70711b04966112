"""A pytest plugin for a tier's log: failures and slow tests appear at once, and the log ends with each failure's reason."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Generator

import pytest
import trio

# A full run then prints a line every few seconds.
SLOW_TEST_S = 10.0
SLOW_FILE_COUNT = 40
# With the lines that nox adds, the failures fit into the last 100 lines of a log. More failures than this share lines.
FAILURE_LINE_COUNT_MAX = 80
REASON_LENGTH_MAX = 300


class Progress:
    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal
        self._started_s = time.monotonic()
        self._test_durations_s = Counter[str]()
        self._failures: dict[str, str] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._test_durations_s[report.nodeid] += report.duration
        duration_s = self._test_durations_s[report.nodeid]
        if report.failed:
            self._failures.setdefault(report.nodeid, reason_of(report))
            self._print(report, f"FAILED in {report.when}: {report.nodeid}\n{report.longreprtext}")
        elif report.when == "teardown" and duration_s >= SLOW_TEST_S:
            self._print(report, f"{duration_s:.0f} s {report.nodeid}")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._failures.setdefault(report.nodeid, reason_of(report))
            self._print(report, f"FAILED in collection: {report.nodeid}\n{report.longreprtext}")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self) -> Generator[None]:
        self._print_slow_files()
        yield
        if failures := [f"FAILED {test_id}: {reason}" for test_id, reason in self._failures.items()]:
            self._terminal.section("failed tests")
            per_line = math.ceil(len(failures) / FAILURE_LINE_COUNT_MAX)
            for first in range(0, len(failures), per_line):
                self._terminal.line(" | ".join(failures[first : first + per_line]))

    def _print_slow_files(self) -> None:
        file_durations_s = Counter[str]()
        for test_id, duration_s in self._test_durations_s.items():
            file_durations_s[test_id.partition("::")[0]] += duration_s
        self._terminal.section("slowest files")
        for file, duration_s in file_durations_s.most_common(SLOW_FILE_COUNT):
            self._terminal.line(f"{duration_s:7.1f}s {file}")

    def _print(self, report: pytest.TestReport | pytest.CollectReport, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._started_s), 60)
        worker = getattr(report, "worker_id", "main")
        self._terminal.write(f"\n[{minutes:02}:{seconds:02} {worker}] {text}\n", flush=True)


def reason_of(report: pytest.TestReport | pytest.CollectReport) -> str:
    """Why a test failed, on one line."""
    reason = getattr(report, "exception_text", "") or report.longreprtext.rpartition("\n")[2].removeprefix("E ")
    return " ".join(reason.split())[:REASON_LENGTH_MAX]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Note the exception itself, because pytest's summary names only the group that trio wraps it in."""
    report = yield
    if report.failed and call.excinfo is not None:
        error = call.excinfo.value
        if isinstance(error, trio.TrioInternalError):
            error = error.__cause__ or error
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        report.exception_text = f"{type(error).__name__}: {error}"
    return report


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if config.getoption("tier") and not config.getoption("collectonly") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Progress(config.pluginmanager.getplugin("terminalreporter")))

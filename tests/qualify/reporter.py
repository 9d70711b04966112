"""A pytest plugin that adds `--report FILE`, which gets a line of JSON for each failure and each finished test file at once.

It needs pytest-xdist, so that a test that crashes its process is reported like any other failure.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

import pytest

from tests.runner.progress import reason_of


class Reporter:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._pending: dict[str, set[str]] | None = None
        self._results = defaultdict(lambda: {"passed_count": 0, "skipped": {}, "expected_failures": {}})
        self._not_passed: set[str] = set()

    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        if self._pending is None:
            self._pending = {}
            for test_id in ids:
                self._pending.setdefault(_file_of(test_id), set()).add(test_id)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        # A worker that replaces a crashed one collects again.
        if not report.passed and report.nodeid not in self._not_passed:
            self._note(report)
            # The name of a class would hide the other tests of its file.
            if report.nodeid and "::" not in report.nodeid:
                self._write("finished", unit=report.nodeid, **self._results[report.nodeid])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._note(report)
        # A crash is reported in none of the three phases.
        if report.when not in ("setup", "call"):
            file = _file_of(report.nodeid)
            self._results[file]["passed_count"] += report.nodeid not in self._not_passed
            self._pending[file].discard(report.nodeid)
            if not self._pending[file]:
                self._write("finished", unit=file, **self._results[file])

    def pytest_sessionfinish(self) -> None:
        if self._pending is not None and not any(self._pending.values()):
            self._write("complete")

    def _note(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        name, file = report.nodeid, _file_of(report.nodeid)
        self._not_passed.add(name)
        if report.failed:
            self._write("failed", unit=file, name=name, reason=reason_of(report))
        elif hasattr(report, "wasxfail"):
            self._results[file]["expected_failures"][name] = report.wasxfail
        else:
            self._results[file]["skipped"][name] = report.longrepr[2].removeprefix("Skipped: ")

    def _write(self, kind: str, **fields: object) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps({"kind": kind} | fields) + "\n")


def _file_of(test_id: str) -> str:
    return test_id.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--report", type=Path, help="append each failure and each finished test file to this file")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reporter(config.getoption("report")))

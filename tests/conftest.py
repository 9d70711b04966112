"""Settings for all tests. In CI, a skipped test is a failure.

On a developer's machine a test may skip because a hypervisor or tool is missing. With `CI` set, the machine was built for the
tests, and a skip would hide a gap in its setup. `MAY_SKIP` lists the exact reasons that no setup can fix, such as software that
is in no package registry, or features of another kernel.

Tests that send interrupts need SIGINT to work in this process and its children. A shell script starts background jobs with
SIGINT ignored, and children inherit that, so the default handler is restored.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
from collections.abc import Generator, Iterator
from tempfile import NamedTemporaryFile
from typing import IO, TypeVar

import pytest
import structlog
from hypothesis import HealthCheck, settings

import formation.p2p.libp2p  # noqa: F401 - some tests import libp2p directly, which fails without the adapter's preparations
from formation.supervision import FAULT_FILE_VARIABLE

# Loaded here, after pytest-trio, to replace its fixture.
pytest_plugins = ["tests.runner.virtual_time"]

if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A developer's own node may have been installed from this checkout, whose `formation` would then run that version.
os.environ["FORMATION_INSTALLATION"] = "/nonexistent/formation"
# The default formatter highlights the source of every frame, which takes seconds for each logged exception.
structlog.dev.ConsoleRenderer.get_active().exception_formatter = structlog.dev.plain_traceback
# At the default threshold, the garbage collector takes 5 % of a test's time.
gc.set_threshold(20_000)

# Property tests share their cores with real guests, so the duration of an example says nothing about the code.
# Every run draws the same examples. `--hypothesis-profile=random` draws new ones.
settings.register_profile(
    "shared-cores",
    settings.default,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=[*settings.default.suppress_health_check, HealthCheck.too_slow],
)
settings.register_profile("random", settings.get_profile("shared-cores"), derandomize=False)
settings.load_profile("shared-cores")

NO_CLOUD_HYPERVISOR = "Cloud Hypervisor is not packaged: add it to PATH, or set $FORMATION_CLOUD_HYPERVISOR"
NO_HISTORY = "this checkout has no history to take an older version from: git fetch --unshallow"
MAY_SKIP = frozenset(
    {
        NO_CLOUD_HYPERVISOR,
        NO_HISTORY,
        # The kernel of a container or a small machine, which tests cannot replace.
        "no limits here: the kernel lacks these cgroup v2 controllers: cpu, memory, pids",
        "this kernel has WireGuard",
    }
)
"""Reasons must match exactly. The substitutes for what is missing are tested everywhere."""

R = TypeVar("R", pytest.TestReport, pytest.CollectReport)


def pytest_collection_finish() -> None:
    """Keep the collected tests out of later garbage collections, each of which would stop some test for half a second."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Handle a skip by a mark, a fixture or the test itself."""
    return _refuse_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Handle the skip of a whole file, such as by `importorskip`."""
    return _refuse_skip((yield))


def _refuse_skip(report: R) -> R:
    # pytest also reports an expected failure as skipped.
    if os.environ.get("CI") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        reason = reason.removeprefix("Skipped: ")
        if reason not in MAY_SKIP:
            report.outcome = "failed"
            report.longrepr = f"{report.nodeid}: nothing may be skipped where CI is set: {reason}"
    return report


@pytest.fixture(scope="session", autouse=True)
def fault_file() -> Iterator[IO[str]]:
    """Every node that a test starts, in any process and as any user, appends its failed tasks to this file."""
    with NamedTemporaryFile("r", prefix="formation-faults-") as file, pytest.MonkeyPatch.context() as patch:
        os.chmod(file.name, 0o622)
        patch.setenv(FAULT_FILE_VARIABLE, file.name)
        yield file


@pytest.fixture(autouse=True)
def task_faults(fault_file: IO[str]) -> Iterator[IO[str]]:
    """Fail a test in which a node's task has failed. A test that injects a fault reads its line from this file."""
    yield fault_file
    if faults := fault_file.read():
        pytest.fail(f"tasks failed, which a node logs as task.failed:\n{faults}", pytrace=False)


@pytest.fixture
def logs_as_before() -> Iterator[None]:
    """Restore the logging setup afterwards, so that later tests do not log to this test's closed stream."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)

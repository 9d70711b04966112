"""The runner finds every failure, forgets none, and continues where it was interrupted."""

import multiprocessing
import os
import signal
import time
from contextlib import contextmanager

import pytest

from formation.core.errors import HostError, UsageError
from tests.qualify import runner, verdict
from tests.qualify.__main__ import _summarise
from tests.qualify.processes import end_marked, marked_pids
from tests.qualify.record import RECORD_FILE, Record
from tests.qualify.runner import Piece, Runner

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")]

PYTEST = (
    "env",
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1",
    "python",
    "-m",
    "pytest",
    "-p",
    "xdist",
    "-n",
    "1",
    "-p",
    "no:cacheprovider",
)
TESTS = {"tests": [Piece(name="tests", command=(*PYTEST, "--continue-on-collection-errors"), expected_s=60, is_pytest=True)]}


def shell(script, name="piece", **fields):
    return Piece(name=name, command=("sh", "-c", script), **{"expected_s": 10} | fields)


def run(project, stages, chosen=(), **options):
    """Run with a record that is read anew, and return that of the disk."""
    Runner(Record(project.records), project.workspace, **options).run(stages, chosen or list(stages))
    return Record(project.records)


def results(record):
    return {stage: verdict.result_of(record, [stage]) for stage in record.stages}


def summary(record):
    return "\n".join(verdict.summary_of(record))


def wait_until(condition):
    deadline_s = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def _run_until_signalled(records, workspace, stages):
    stoppable = Runner(Record(records), workspace)
    signal.signal(signal.SIGINT, stoppable.stop)
    stoppable.run(stages, list(stages))


@contextmanager
def ended_by(number, project, stages):
    arguments = (project.records, project.workspace, stages)
    process = multiprocessing.get_context("fork").Process(target=_run_until_signalled, args=arguments)
    process.start()
    try:
        yield
    finally:
        os.kill(process.pid, number)
        process.join()


def test_a_failed_stage_fails_the_run_and_stops_no_other(project):
    project.prepare()
    stages = {"bad": [shell("echo the cause; exit 3"), shell("true", "next")], "good": [shell("true")]}
    record = run(project, stages)
    assert results(record) == {"bad": "FAILED", "good": "passed"}
    assert ("bad", "next") in record.finished
    assert "FAILED: bad: piece: exit status 3: the cause\n    logs/bad/piece.1.log" in summary(record)
    assert (project.records / "logs/bad/piece.1.log").read_text() == "the cause\n"
    assert (_summarise(record, []), _summarise(record, ["good"])) == (1, 0)


def test_chosen_stages_do_not_qualify_the_commit(project):
    project.prepare()
    stages = {name: [shell(f"echo {name} >>../ran")] for name in "ab"}
    record = run(project, stages, ["b"])
    assert results(record) == {"a": "not run", "b": "passed"}
    assert summary(record).endswith(": unfinished")
    assert _summarise(record, []) == 1
    assert _summarise(run(project, stages), []) == 0
    assert (project.workspace.path / "ran").read_text() == "b\na\n"


@pytest.mark.parametrize(
    ("piece", "reason"),
    [
        (shell("echo 'lies: 0'", proof="lies: [1-9]"), "its output lacks"),
        (shell("echo 'seed 7: writes'", failure=r"^(seed \d+):"), "FAILED: seed 7: writes"),
        (shell("sleep 600", expected_s=0.05), "did not end within"),
        (Piece(name="piece", command=("no-such-program",), expected_s=10), "exit status 127"),
        (shell("exit 0", is_pytest=True), "pytest ended early"),
        (TESTS["tests"][0], "exit status 5"),
    ],
)
def test_a_piece_that_has_not_done_its_work_fails(project, piece, reason):
    project.prepare()
    record = run(project, {"stage": [piece]})
    assert results(record) == {"stage": "FAILED"}
    assert reason in summary(record)


def test_a_piece_that_changes_the_code_fails(project):
    project.prepare()
    with pytest.raises(HostError):
        run(project, {"stage": [shell("echo >>formation/__init__.py")]})
    assert results(Record(project.records)) == {"stage": "FAILED"}


def test_a_later_pass_hides_no_failure(project):
    project.prepare()
    stages = {"stage": [shell("test -e ../fixed")]}
    record = run(project, stages)
    with pytest.raises(UsageError, match="has not passed since"):
        verdict.excuse(record, ["stage"], text="piece", reason="the mirror was down")
    (project.workspace.path / "fixed").touch()
    assert "passed later" not in summary(run(project, stages))
    verdict.reopen(record, ["stage"])
    record = run(project, stages)
    assert results(record) == {"stage": "FAILED"}
    assert "FAILED, and passed later: stage: piece" in summary(record)
    verdict.excuse(record, ["stage"], text="piece", reason="the mirror was down")
    assert "excused: the mirror was down" in summary(Record(project.records))
    assert summary(record).endswith(": passed, with 1 excuse")


def test_a_piece_that_cannot_run_is_no_pass(project):
    project.prepare()
    record = run(project, {"stage": [shell("true", lacks=lambda: "no hypervisor")]})
    assert results(record) == {"stage": "INCOMPLETE"}
    assert _summarise(record, []) == 1
    verdict.reopen(record, ["stage"])
    assert summary(run(project, {"stage": [shell("true")]})).endswith(": passed")


def test_a_piece_waits_for_enough_time_and_idle_cores(project, monkeypatch):
    project.prepare()
    monkeypatch.setattr(runner, "busy_core_count", lambda _: 1.0)
    stages = {"long": [shell("true", expected_s=900)], "idle": [shell("true", needs_idle_cores=True)], "short": [shell("true")]}
    record = run(project, stages, deadline_s=time.monotonic() + 100)
    assert results(record) == {"long": "not run", "idle": "not run", "short": "passed"}
    monkeypatch.setattr(runner, "busy_core_count", lambda _: 0.1)
    assert set(results(run(project, stages)).values()) == {"passed"}


def test_the_deadline_interrupts_a_piece_and_its_daemons(project):
    project.prepare()
    record = run(project, {"stage": [shell("setsid sleep 600 & sleep 600", expected_s=1.5)]}, deadline_s=time.monotonic() + 6)
    assert record.spent
    assert (record.failures, record.finished) == ([], {})
    assert marked_pids(project.workspace.path) == []


def test_a_failure_outlasts_a_kill_and_a_torn_record(project):
    project.prepare()
    script = "test -e ../fixed || { setsid sleep 600 & echo 'seed 7: writes'; sleep 600; }"
    stages = {"stage": [shell(script, failure=r"^(seed \d+):")]}
    with ended_by(signal.SIGKILL, project, stages):
        wait_until(lambda: Record(project.records).failures)
    assert marked_pids(project.workspace.path)
    end_marked(project.workspace.path)
    assert marked_pids(project.workspace.path) == []
    with (project.records / RECORD_FILE).open("ab") as file:
        file.write(b'{"type":"fini\0\0')
    (project.workspace.path / "fixed").touch()
    assert "FAILED, and passed later: seed 7: writes" in summary(run(project, stages))


_COUNTED = "import os, time\ndef test_it():\n    print(__name__, file=open('../ran', 'a'), flush=True)\n"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_pytest_continues_with_the_unfinished_files(project, number):
    waiting = _COUNTED + "    os.path.exists('../fixed') or time.sleep(600)\n"
    project.commit({"test_a.py": _COUNTED, "test_b.py": waiting, "test_c.py": _COUNTED})
    ran = project.prepare().path / "ran"
    with ended_by(number, project, TESTS):
        wait_until(lambda: Record(project.records).finished and "test_b" in ran.read_text())
    assert results(Record(project.records)) == {"tests": "unfinished"}
    end_marked(project.workspace.path)
    (project.workspace.path / "fixed").touch()
    record = run(project, TESTS)
    assert results(record) == {"tests": "passed"}
    assert ran.read_text().split() == ["test_a", "test_b", "test_b", "test_c"]
    assert sum(unit.passed_count for unit in record.units_of("tests")) == 3


_MIXED = """
import os, pytest
IS_FIXED = os.path.exists("../fixed")
@pytest.fixture
def untidy():
    yield
    assert IS_FIXED, "in the teardown"
def test_passing(): pass
def test_failing(): assert IS_FIXED, "the cause"
def test_crashing(): IS_FIXED or os._exit(1)
def test_untidy(untidy): pass
@pytest.mark.xfail(reason="known", strict=True)
def test_known(): assert False
"""


def test_every_outcome_of_pytest_is_recorded(project):
    files = {"test_a.py": _COUNTED, "test_mixed.py": _MIXED, "test_broken.py": "open('../fixed')\n"}
    files["test_skipped.py"] = "import pytest\ndef test_it(): pytest.skip('no tool')\n"
    files["test_whole.py"] = "import pytest\npytest.importorskip('nothing')\n"
    project.commit(files)
    project.prepare()
    record = run(project, TESTS)
    failed = {"test_broken.py", *(f"test_mixed.py::test_{name}" for name in ("failing", "crashing", "untidy"))}
    assert {failure.name for failure in record.failures} == failed
    assert sum(unit.passed_count for unit in record.units_of("tests")) == 2
    assert "SKIPPED in tests: test_skipped.py::test_it: no tool" in summary(record)
    assert "expected failure: test_mixed.py::test_known" in summary(record)
    (project.workspace.path / "fixed").touch()
    verdict.reopen(record, ["tests"])
    record = run(project, TESTS)
    assert (project.workspace.path / "ran").read_text() == "test_a\n"
    verdict.excuse(record, ["tests"], text="test_mixed.py", reason="a fault of the machine")
    assert results(record) == {"tests": "FAILED"}
    verdict.excuse(record, ["tests"], text="test_broken.py", reason="a fault of the machine")
    assert results(record) == {"tests": "INCOMPLETE"}
    verdict.excuse(record, ["tests"], text="no", reason="not installed")
    assert summary(record).endswith(": passed, with 6 excuses and 1 expected failure")

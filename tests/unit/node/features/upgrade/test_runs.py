"""The upload, and the runner as a real process around small shell scripts."""

import os
import signal
import time
from hashlib import sha256

import msgspec
import pytest

from formation.api.upgrade import WHEEL_SIZE_MAX_BYTES
from formation.core.errors import ConflictError, UsageError
from formation.node.features.upgrade.feature import RESPONSE_SIZE_MAX_BYTES
from formation.node.features.upgrade.runner import FILE_NAME, LINE_COUNT_MAX
from formation.node.features.upgrade.runs import Runs

pytestmark = pytest.mark.slow


def wait_for(directory, is_so=lambda run: run["state"] != "running"):
    """Read with a new object, as a node does after its restart."""
    deadline_s = time.monotonic() + 60
    while not is_so(run := Runs(directory).latest()):
        assert time.monotonic() < deadline_s, run
        time.sleep(0.05)
    return run


def run_script(directory, script):
    Runs(directory).start("one", ("sh", "-c", f"exec 3>&1 >&2; {script}"))
    return wait_for(directory)


def test_output_and_result_are_kept(tmp_path):
    assert Runs(tmp_path / "runs").latest() is None
    run = run_script(tmp_path / "runs", "echo first; echo result >&3; printf last")
    assert run == {"id": "one", "state": "succeeded", "lines": ["first", "last"], "line_count": 2}


def test_a_failure_has_the_commands_own_error(tmp_path):
    run = run_script(tmp_path, """echo '{"error": {"code": "conflict", "message": "it broke", "hint": "fix it"}}'; exit 6""")
    assert (run["state"], run["error"]) == ("failed", {"code": "conflict", "message": "it broke", "hint": "fix it"})


def test_a_crash_quotes_the_last_line(tmp_path):
    assert run_script(tmp_path, "echo Traceback; exit 3")["error"]["message"] == "the upgrade ended with status 3: Traceback"
    Runs(tmp_path).start("two", (str(tmp_path / "missing"),))
    assert "cannot run the upgrade" in wait_for(tmp_path)["error"]["message"]


def test_any_output_fits_a_response(tmp_path):
    run = run_script(tmp_path, r"for _ in $(seq 150); do head -c 1000 /dev/zero; printf '\377\n'; done")
    assert (len(run["lines"]), run["line_count"]) == (LINE_COUNT_MAX, 150)
    assert len(msgspec.json.encode(run)) < RESPONSE_SIZE_MAX_BYTES * 0.75


def test_a_node_that_the_command_has_started_does_not_hold_up_the_result(tmp_path):
    run = run_script(tmp_path, "sleep 100 & echo $!")
    try:
        assert run["state"] == "succeeded"
    finally:
        os.kill(int(run["lines"][0]), signal.SIGKILL)


def test_a_command_that_a_power_cut_has_ended_has_failed(tmp_path):
    Runs(tmp_path).start("one", ("sh", "-c", "echo $PPID >&2; exec sleep 100"))
    run = wait_for(tmp_path, lambda run: run["lines"])
    group = os.getpgid(int(run["lines"][0]))
    assert group != os.getpgrp()
    assert (run["state"], Runs(tmp_path).is_running()) == ("running", True)
    os.killpg(group, signal.SIGKILL)
    assert "left no result" in wait_for(tmp_path)["error"]["message"]


def test_a_damaged_record_does_not_block_the_next_upgrade(tmp_path):
    (tmp_path / FILE_NAME).write_text("{")
    assert Runs(tmp_path).latest() is None


def test_an_upload_is_bounded_and_in_order_and_replaces_the_last(tmp_path):
    runs = Runs(tmp_path)
    for _ in range(2):
        runs.receive(b"abandoned", offset=0)
        runs.receive(b"ab", offset=0)
        with pytest.raises(ConflictError):
            runs.receive(b"d", offset=3)
        with pytest.raises(UsageError):
            runs.receive(b"c", offset=WHEEL_SIZE_MAX_BYTES)
        runs.receive(b"c", offset=2)
        wheel = runs.accept(sha256(b"abc").hexdigest())
        assert list(tmp_path.iterdir()) == [wheel]

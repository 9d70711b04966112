"""`tests/conftest.py` turns skips into failures if CI is set, and only then."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import MAY_SKIP

CONFTEST = Path(__file__).parents[1] / "conftest.py"
TESTS = """
import pytest

@pytest.fixture
def tool():
    pytest.skip("no tool here")

@pytest.mark.skip(reason="marked so")
def test_marked(): pass

@pytest.mark.skipif(True, reason="condition holds")
def test_conditional(): pass

def test_itself(): pytest.skip("thought better of it")

def test_by_fixture(tool): pass

@pytest.mark.xfail(reason="known")
def test_expected_failure(): assert False

def test_passes(): pass
"""
REASONS = ("no tool here", "marked so", "condition holds", "thought better of it")


def run(folder: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run pytest in a separate directory with our conftest."""
    shutil.copy(CONFTEST, folder)
    (folder / "pytest.ini").write_text("[pytest]\n")
    clean = {name: value for name, value in os.environ.items() if name != "CI" and not name.startswith("PYTEST_")}
    argv = [sys.executable, "-m", "pytest", "-q", "-ra", "-p", "no:cacheprovider", "-p", "no:xdist", "-p", "no:schemathesis"]
    return subprocess.run(
        argv,
        cwd=folder,
        env={**clean, "COLUMNS": "200", "PYTHONPATH": str(CONFTEST.parents[1]), **environment},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.slow
def test_with_ci_each_skip_is_a_failure_that_says_why(tmp_path: Path) -> None:
    """This covers marks, conditions, tests and fixtures. An expected failure is unaffected."""
    (tmp_path / "test_some.py").write_text(TESTS)
    done = run(tmp_path, CI="1")
    assert done.returncode == 1
    outcome = done.stdout.splitlines()[-1]
    assert "1 passed" in outcome
    assert "1 xfailed" in outcome
    assert "skipped" not in outcome
    for reason in REASONS:
        assert f"nothing may be skipped where CI is set: {reason}" in done.stdout


@pytest.mark.slow
def test_with_ci_a_skipped_file_is_a_failure(tmp_path: Path) -> None:
    """A file that is skipped during collection never reaches the per-test hook."""
    (tmp_path / "test_whole.py").write_text('import pytest\npytest.importorskip("no_such_module")\ndef test_a(): pass\n')
    (tmp_path / "test_other.py").write_text("def test_b(): pass\n")
    done = run(tmp_path, CI="1")
    assert done.returncode != 0
    assert "could not import 'no_such_module'" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("reason", sorted(MAY_SKIP))
def test_with_ci_only_the_listed_reasons_may_skip(tmp_path: Path, reason: str) -> None:
    """The reason must match exactly."""
    reasons = (reason, f"no {reason}", f"{reason}; and QEMU", f"QEMU: {reason}", reason.swapcase(), "")
    tests = (f"@pytest.mark.skipif(True, reason={text!r})\ndef test_{n}(): pass\n" for n, text in enumerate(reasons))
    (tmp_path / "test_some.py").write_text("import pytest\n" + "".join(tests))
    done = run(tmp_path, CI="1")
    assert done.returncode == 1
    assert "1 skipped, 5 errors" in done.stdout.splitlines()[-1], done.stdout


@pytest.mark.slow
def test_without_ci_a_skip_stays_a_skip(tmp_path: Path) -> None:
    (tmp_path / "test_some.py").write_text(TESTS)
    done = run(tmp_path)
    assert done.returncode == 0, done.stdout
    assert "1 passed, 4 skipped, 1 xfailed" in done.stdout.splitlines()[-1]

"""Every test belongs to a tier, and a tier runs each of its tests once."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.runner import network, schedule, tiers

ROOT = Path(__file__).parents[2]
_TEST_DEFINITION = re.compile(r"^(?:async def test_|def test_|class Test)", re.MULTILINE)
_PLUGINS = ("-p", "tests.runner.tiers", "-p", "tests.runner.schedule", "-p", "tests.runner.progress")
_PASSING = "def test_it(): pass\n"


def run_pytest(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | {"PYTHONPATH": str(ROOT)}
    command = (sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments)
    return subprocess.run(command, cwd=root, env=env, capture_output=True, text=True, check=False)


def collect(root: Path, *arguments: str) -> list[str]:
    done = run_pytest(root, "--collect-only", *arguments)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr
    return [line for line in done.stdout.splitlines() if "::" in line]


def uncollected_files(root: Path) -> set[str]:
    """Files that define tests or are named as test files, and from which pytest collects nothing."""
    paths = (path for top in root.iterdir() if not top.name.startswith(".") for path in (top, *top.rglob("*.py")))
    sources = (path for path in paths if path.suffix == ".py" and "node_modules" not in path.parts)
    expected = {
        str(path.relative_to(root))
        for path in sources
        if path.name.startswith("test_") or _TEST_DEFINITION.search(path.read_text())
    }
    return expected - {test_id.partition("::")[0] for test_id in collect(root)}


def make_project(root: Path, files: dict[str, str]) -> None:
    options = f"--import-mode=importlib -p no:schemathesis {' '.join(_PLUGINS)}"
    settings = f"[pytest]\ntestpaths = tests\naddopts = {options}\nmarkers =\n  slow\n  quick\n  deep\n"
    for name, text in (files | {"pytest.ini": settings}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.slow
def test_every_test_file_is_collected() -> None:
    """Each collected test is in a tier, because the full tier has all that the deep tier lacks."""
    assert uncollected_files(ROOT) == set()


@pytest.mark.slow
def test_the_collection_check_can_fail(tmp_path: Path) -> None:
    """The check finds a misnamed file, an empty one, one outside tests/, and one in a directory that pytest ignores."""
    missed = {"tests/checks.py": _PASSING, "tests/test_empty.py": "", "bench/test_a.py": _PASSING}
    missed["tests/build/test_b.py"] = _PASSING
    make_project(tmp_path, missed | {"tests/test_found.py": _PASSING})
    assert uncollected_files(tmp_path) == set(missed)


@pytest.mark.slow
def test_directories_and_markers_choose_the_tier(tmp_path: Path) -> None:
    """A test in a new directory is quick, a directory or a marker makes it full-only, and `quick` overrides both."""
    marked = "import pytest\n@pytest.mark.{}\n" + _PASSING
    quick = {"tests/new/test_a.py": _PASSING, "tests/e2e/test_b.py": marked.format("quick")}
    make_project(tmp_path, quick | {"tests/e2e/test_c.py": _PASSING, "tests/new/test_d.py": marked.format("slow")})
    assert sorted(collect(tmp_path, "--tier=quick")) == sorted(f"{name}::test_it" for name in quick)


@pytest.mark.slow
def test_a_test_is_in_the_full_tier_or_in_one_deep_part(tmp_path: Path) -> None:
    marked = "import pytest\n@pytest.mark.deep('{}')\n" + _PASSING
    make_project(tmp_path, {f"tests/test_{part}.py": marked.format(part) for part in ("seeds", "vms")})
    (tmp_path / "tests/test_other.py").write_text(_PASSING)
    assert collect(tmp_path, "--tier=full") == ["tests/test_other.py::test_it"]
    assert collect(tmp_path, "--tier=deep") == ["tests/test_seeds.py::test_it", "tests/test_vms.py::test_it"]
    assert collect(tmp_path, "--tier=deep", "--part=vms") == ["tests/test_vms.py::test_it"]
    (tmp_path / "tests/test_other.py").write_text(marked.format("unknown"))
    done = run_pytest(tmp_path, "--tier=full")
    assert done.returncode
    assert "tests/test_other.py::test_it: the marker `deep` needs one of these parts" in done.stderr


@pytest.mark.slow
def test_the_quick_tier_boots_a_guest() -> None:
    """At least one end-to-end test with a real guest is marked `quick`."""
    assert collect(ROOT, "--tier=quick", "-m", "vm", "tests/e2e")


def test_configured_paths_exist() -> None:
    """A renamed file does not silently change its tier or queue."""
    recorded = [unit.partition("::")[0] for units in schedule.recorded_durations().values() for unit in units]
    grouped = [prefix for group in schedule.KEPT_TOGETHER for prefix in group]
    prefixes = (*recorded, *grouped, *schedule.BACKGROUND, *schedule.SPLIT_BY_TEST, *tiers.FULL_ONLY_DIRECTORIES)
    assert [prefix for prefix in prefixes if not (ROOT / prefix).exists()] == []


_RECORDING = """
import pytest
@pytest.mark.parametrize("number", range(3))
def test_it(number, worker_id, request):
    with open("ran", "a") as file:
        print(request.node.nodeid, worker_id, file=file)
"""


@pytest.mark.slow
@pytest.mark.parametrize("directories", [("unit",), ("unit", "e2e", "sim", "packaging", "interop", "new")])
def test_workers_run_each_test_once_despite_failures(tmp_path: Path, directories: tuple[str, ...]) -> None:
    """Failures and crashes hide no other result, and failures are printed early. Light workers run no main-queue test."""
    files = {f"tests/{directory}/test_{directory}.py": _RECORDING for directory in directories}
    failing = {"tests/unit/test_failing.py": "def test_it(): assert False\n", "tests/unit/test_broken.py": "import nothing\n"}
    failing["tests/unit/test_crashing.py"] = "import os\ndef test_it(): os._exit(1)\n"
    make_project(tmp_path, files | failing)
    # Beside the outer run's workers, a worker at low priority could get no CPU time for minutes.
    # In the default temporary directory, pytest would first delete earlier runs' files, which can take as long.
    isolated = ("--same-priority", f"--basetemp={tmp_path / '.tmp'}")
    done = run_pytest(tmp_path, "--tier=full", "-n", "3", *isolated, "--continue-on-collection-errors")
    assert done.returncode == 1, done.stdout + done.stderr
    ran = [line.split() for line in (tmp_path / "ran").read_text().splitlines()]
    assert sorted(test_id for test_id, _ in ran) == sorted(f"{name}::test_it[{n}]" for name in files for n in range(3))
    queues = [(schedule.position_of(schedule.unit_of(test_id), "full")[0], worker) for test_id, worker in ran]
    assert {worker for queue, worker in queues if queue is schedule.Queue.MAIN} <= {"gw2", "gw3"}
    assert "2 failed" in done.stdout.splitlines()[-1]
    streamed = done.stdout.partition("= ERRORS =")[0]
    assert "FAILED in call: tests/unit/test_failing.py::test_it" in streamed
    assert "FAILED in collection: tests/unit/test_broken.py" in streamed
    summary = done.stdout.partition("= failed tests =")[2]
    assert "test_failing.py::test_it: AssertionError: assert False" in summary
    assert "test_broken.py: ModuleNotFoundError: No module named 'nothing'" in summary
    assert re.search(r"test_crashing.py::test_it: worker .* crashed", summary)


_FAILING_AT_LENGTH = """
import pytest
@pytest.mark.parametrize("number", range(120))
def test_it(number):
    raise ExceptionGroup("tasks failed", [ValueError(f"cause {number}" + "\\nlog" * 200)])
"""


@pytest.mark.slow
def test_the_last_lines_name_each_failure_and_its_reason(tmp_path: Path) -> None:
    make_project(tmp_path, {"tests/test_a.py": _FAILING_AT_LENGTH})
    tail = "\n".join(run_pytest(tmp_path, "--tier=full", "--tb=line").stdout.splitlines()[-85:])
    assert [n for n in range(120) if f"test_it[{n}]: ValueError: cause {n} " not in tail] == []


_HANGING = """
import pytest, trio
ended = []
async def hang():
    try:
        await trio.sleep_forever()
    except trio.Cancelled:
        ended.append(True)
        raise
@pytest.mark.timeout(1, func_only=True)
def test_hanging(): trio.run(hang)
def test_next(): assert ended
"""


@pytest.mark.slow
def test_a_timeout_cancels_the_tasks_of_a_trio_test(tmp_path: Path) -> None:
    make_project(tmp_path, {"tests/test_a.py": _HANGING})
    done = run_pytest(tmp_path, "--tier=full", "-p", "tests.runner.timeouts")
    *_, failure, counts = (done.stdout + done.stderr).splitlines()
    assert "test_hanging: Failed: Timeout" in failure
    assert counts.startswith("1 failed, 1 passed")


_LEAVING_A_LISTENER = """
import socket, trio
kept = []
def test_it():
    kept.append(socket.create_server(("127.0.0.1", 4700)))
    kept.append(trio.run(trio.to_thread.run_sync, socket.create_server, ("127.0.0.1", 4701)))
"""


@pytest.mark.slow
def test_each_file_has_its_own_network(tmp_path: Path) -> None:
    if not network.can_isolate():
        pytest.skip("network namespaces need root, nft and slirp4netns")
    make_project(tmp_path, dict.fromkeys(("tests/test_a.py", "tests/test_b.py"), _LEAVING_A_LISTENER))
    assert "2 passed" in run_pytest(tmp_path, "-p", "tests.runner.network").stdout
    assert "Address already in use" in run_pytest(tmp_path, "-p", "tests.runner.network", "--host-network").stdout

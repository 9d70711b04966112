"""A self-test finds a usable place, and removes only what a killed one has left."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from formation.cli.main import run_command_line
from formation.cli.selftest.scratch import PREFIX, VARIABLE, Scratch


@pytest.fixture
def place():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        yield Path(name).resolve()


def abandoned_in(place):
    return [scratch for scratch in Scratch.abandoned(place / "data") if scratch.path.parent == place]


def parent_for(data_dir):
    scratch = Scratch.create(data_dir)
    scratch.remove()
    return scratch.path.parent


def test_the_directory_is_on_the_disk_of_a_data_directory_that_does_not_exist_yet(place):
    assert parent_for(place / ".local/share/formation") == place


def test_a_place_is_passed_over_if_it_is_too_deep_for_a_socket_in_memory_or_no_host_folder(place):
    (deep := place / ("d" * 70)).mkdir()
    assert parent_for(deep / "data") == place
    assert parent_for(Path("/dev/shm/data")) == parent_for(Path("/usr/local/data")) == Path("/var/tmp").resolve()


@pytest.mark.parametrize("name", [b"j\xf6rg", b"two\nlines"])
def test_a_place_is_passed_over_if_its_name_is_not_text(place, name):
    (odd := place / os.fsdecode(name)).mkdir()
    assert parent_for(odd / "data") == place


def test_a_running_test_and_a_directory_of_a_similar_name_are_left_alone(place):
    running = Scratch.create(place / "data")
    (place / f"{PREFIX}notes").mkdir()
    assert abandoned_in(place) == []
    running.remove()


def test_a_killed_run_loses_its_processes_but_a_shell_in_its_directory_stays(place):
    (left := place / f"{PREFIX}killed").mkdir()
    (left / "lock").touch()
    (kept := place / "kept").mkdir()
    (kept / "file").touch()
    (left / "link").symlink_to(kept)
    with (
        subprocess.Popen(("cat",), stdin=subprocess.PIPE, env=os.environ | {VARIABLE: str(left)}) as own,
        subprocess.Popen(("sh", "-c", "read line", f"{left}/node"), stdin=subprocess.PIPE, cwd=left) as shell,
    ):
        (scratch,) = abandoned_in(place)
        scratch.remove()
        assert (own.poll(), shell.poll()) == (-9, None)
    assert sorted(place.rglob("*")) == [kept, kept / "file"]


@pytest.mark.parametrize(("name", "cause"), [("taken", "exists"), ("missing/report", "is not a writable directory")])
def test_a_bad_path_for_the_report_fails_before_the_test(place, capsys, name, cause):
    (place / "taken").write_text("mine")
    assert run_command_line(["selftest", "--report", str(place / name)]) != 0
    printed = capsys.readouterr()
    assert cause in printed.err
    assert (printed.out, (place / "taken").read_text()) == ("", "mine")

"""A self-test says what it does not test, and reports a step that has a bug."""

import tempfile
from pathlib import Path

import pytest
import structlog

from formation.cli.main import run_command_line
from formation.cli.selftest.run import Observer, run_selftest
from formation.cli.selftest.steps import Step
from formation.core.config import load_settings

ATTIC = "ssh://attic.invalid"


@pytest.fixture
def place(monkeypatch):
    """Its cache is a file, so the first step fails at once."""
    logging = structlog.get_config()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        place = Path(name)
        (place / "config.toml").write_text(f'[node]\ndata_dir = "{place}/data"\ncache_dir = "{place}/config.toml"\n')
        (place / "network.toml").touch()
        monkeypatch.setenv("FORMATION_CONFIG", str(place / "config.toml"))
        yield place
    structlog.configure(**logging)


def remarks(capsys):
    assert run_command_line(["selftest"]) == 1
    printed = capsys.readouterr()
    assert "Failed: packages." in printed.out
    return printed.err


def test_the_owner_of_a_node_gets_no_remark(place, capsys):
    assert remarks(capsys) == ""


def test_it_refuses_to_test_another_machine(place, capsys):
    assert run_command_line(["--host", ATTIC, "selftest"]) == 2
    printed = capsys.readouterr()
    assert (printed.out, "run formation selftest on that machine" in printed.err) == ("", True)


def test_it_warns_if_other_commands_use_another_machine(place, capsys, monkeypatch):
    monkeypatch.setenv("FORMATION_HOST", ATTIC)
    assert f"and not {ATTIC}" in remarks(capsys)


def test_it_warns_a_user_who_has_no_node(place, capsys):
    (place / "network.toml").unlink()
    assert "run the test as that user" in remarks(capsys)


def test_it_says_when_it_cannot_use_the_disk_of_the_apps(place, capsys, monkeypatch):
    monkeypatch.setenv("FORMATION_DATA", "/dev/shm/data")
    assert f"at {Path('/dev/shm').resolve()}, is not tested" in remarks(capsys)


def test_a_bug_fails_only_its_own_step(place):
    steps = (Step("faulty", lambda test: {}["key"]), Step("next", lambda test: "done"))
    run = run_selftest(load_settings({}), Observer(on_start=str, on_result=str, on_remark=str), steps)
    assert [result.mark for result in run.results] == ["fail", "ok", "ok"]
    assert "KeyError" in run.results[0].text
    assert "--report" in run.results[0].fix

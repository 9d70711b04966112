"""The text of the units, and what `formation node install` refuses. `tests/packaging` runs them under systemd."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from formation.cli.framework.context import Cli
from formation.cli.service import plan as service_plan
from formation.core.config import Value
from formation.core.errors import ConflictError, UsageError
from formation.packaging import manager
from formation.packaging.manager import Manager
from formation.packaging.units import GUESTS_UNIT, NODE_UNIT, command_line, environment_of, package_texts, unit_texts
from formation.vmm.sandbox.limits import scope_arguments

SYSTEM = Manager(0)


@pytest.fixture
def cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cli:
    monkeypatch.setattr(manager, "SYSTEM_UNITS", tmp_path)
    monkeypatch.setattr(service_plan, "_PACKAGE_UNITS", (tmp_path / "packaged",))
    monkeypatch.setenv("FORMATION_DATA", str(tmp_path))
    (tmp_path / "config.toml").write_text(f'[node]\napi_socket = "{tmp_path}/s"\n')
    return Cli(config=tmp_path / "config.toml")


def test_words_stay_literal() -> None:
    assert command_line(("/a b/5%n/$HOME", ";", "x")) == '":/a b/5%%n/$HOME" ";" x'
    assert command_line(("/it's",)) == ':/bin/sh -c "exec \\"$0\\" \\"$@\\"" "/it\'s"'
    with pytest.raises(UsageError, match="cannot contain"):
        command_line(("/a\nExecStart=b",))


def test_variables_can_be_read_back() -> None:
    variables = {"A": "plain", "B": '5%% \\n "x"', "C": "end\\"}
    texts = unit_texts(("/formation",), manifest=Path("/m"), environment=variables, is_system=False)
    assert environment_of(texts[NODE_UNIT]) == variables


def test_guests_have_stopped_before_systemd_forces_a_reboot() -> None:
    lines = (*package_texts()[GUESTS_UNIT].splitlines(), *scope_arguments(Path("/vm.scope"), has_guest=True))
    unit_s, scope_s = (int(line.rpartition("=")[2]) for line in lines if "TimeoutStopSec=" in line)
    assert unit_s + scope_s == manager.STOP_TIMEOUT_S < 30 * 60


def test_the_service_keeps_the_variables_and_programs_of_its_predecessor(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cloud-hypervisor").touch(mode=0o755)
    monkeypatch.delenv("FORMATION_CLOUD_HYPERVISOR", raising=False)
    with monkeypatch.context() as first:
        first.setenv("PATH", f"{tmp_path}:/unrelated:{os.environ['PATH']}")
        first.setenv("FORMATION_CLOUD_HYPERVISOR", "other")
        files = service_plan.wanted_files(cli, SYSTEM, None)
    for name, text in files.items():
        if text is not None:
            SYSTEM.write(name, text)
    path = environment_of(files[NODE_UNIT])["PATH"].split(":")
    assert (str(tmp_path) in path, "/unrelated" in path) == (True, False)
    assert service_plan.wanted_files(cli, SYSTEM, None) == files


@pytest.mark.parametrize(("name", "text"), [(NODE_UNIT, "not written by this command"), ("packaged", "Debian package")])
def test_another_service_is_left_alone(cli: Cli, tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text("[Service]\n")
    with pytest.raises(ConflictError, match=text):
        service_plan.wanted_files(cli, SYSTEM, None)


def test_a_relative_path_is_refused(cli: Cli) -> None:
    cli.config_file.write_text('[node]\ncache_dir = "cache"\n')
    with pytest.raises(UsageError, match="cache_dir is a relative path"):
        service_plan.wanted_files(cli, SYSTEM, None)


def test_the_options_of_a_running_node_are_not_lost(cli: Cli, tmp_path: Path) -> None:
    assert service_plan.node_to_replace(cli, SYSTEM) is None
    holder = f"import fcntl; f = open('lock', 'w'); fcntl.flock(f, {fcntl.LOCK_EX}); print(flush=True); input()"
    words = (sys.executable, "-c", holder, "--log-level=info", "--name", "attic")
    with subprocess.Popen(words, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        node.stdout.readline()
        with pytest.raises(ConflictError, match=r"would not have: --name$"):
            service_plan.node_to_replace(cli, SYSTEM)
        node.communicate(b"\n")


def test_roots_service_opens_only_the_default_socket_to_operators(cli: Cli) -> None:
    for socket, is_opened in (("/run/formation/node.sock", True), ("/srv/node.sock", False)):
        cli.settings["node.api_socket"] = Value(socket, "flag")
        text = service_plan.wanted_files(cli, SYSTEM, None)[NODE_UNIT]
        assert ("groupadd" in text, "chgrp formation /run/formation " in text) == (is_opened, is_opened)

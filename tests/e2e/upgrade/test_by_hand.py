"""`formation upgrade` of a node without guests that was started by hand. The tests share it, and depend on their order."""

from __future__ import annotations

import json
import os
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

import pytest

from formation.cli.demo.local_network import end_processes_of, environment_for
from formation.cli.service.plan import lock_holder
from formation.packaging.installation import CANDIDATE, Installation
from formation.packaging.versions.environment import site_packages
from tests.e2e.conftest import wait_for
from tests.e2e.upgrade import versions

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
deep = pytest.mark.deep("upgrade")
PROGRAM = (sys.executable, "-c", "from formation.cli.entry import main; main()")
SETTINGS = 'mesh = "off"\nhypervisor = "none"\ndns_host = "off"\n'


class Machine:
    def __init__(self, directory: Path) -> None:
        self.directory, self.installation = directory, Installation(directory / "it's installed")
        config, socket = directory / "config.toml", directory / "node.sock"
        own = {"FORMATION_DATA": directory / "data", "FORMATION_HOST": socket, "FORMATION_INSTALLATION": self.installation.root}
        self.env = environment_for(config) | {name: str(path) for name, path in own.items()}
        self.run("init")
        config.write_text(config.read_text().replace("[node]\n", f'[node]\napi_socket = "{socket}"\n{SETTINGS}', 1))
        self.start_node()
        self.wheel = versions.todays_wheel(directory)
        self.values: list[str] = []

    def start(self, *arguments: str | Path, **streams) -> subprocess.Popen[str]:
        return subprocess.Popen((*PROGRAM, *arguments), env=self.env, text=True, stdin=subprocess.DEVNULL, **streams)

    def stop_node(self) -> None:
        os.kill(self.pid, signal.SIGTERM)
        wait_for(lambda: self.pid is None, what="the node has ended")

    def start_node(self, *options: str, umask: int = -1) -> None:
        with (self.directory / "node.log").open("a") as log:
            self.node = self.start("node", "--log-level", "info", *options, stdout=log, stderr=log, umask=umask)
        self.run("status", "--wait", "3m")

    def run(self, *arguments: str | Path, fails: bool = False) -> str:
        process = self.start(*arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output = process.communicate()[0]
        print("$ formation", *arguments, f"\n{output}")
        assert bool(process.returncode) == fails, output
        return output

    def version(self, edits: versions.Edits) -> Path:
        return versions.edited(self.wheel, edits, self.directory / "formation.whl")

    @property
    def pid(self) -> int | None:
        return lock_holder(self.directory / "data/lock")

    def status(self) -> dict:
        return json.loads(self.run("upgrade", "--status", "-o", "json"))

    def write(self) -> None:
        self.values.append(f"v{len(self.values)}")
        self.run("value", "put", self.values[-1], "kept")

    def check(self) -> None:
        """The node runs the current version, has what was written, and accepts more."""
        wait_for(lambda: self.pid and self.installation.copy().runs(self.pid), what="the current version runs", timeout_s=120)
        self.run("status", "--wait", "3m")
        self.write()
        assert all(value in self.run("value", "list") for value in self.values[:1] + self.values[-2:])

    def begin_check(self, edits: versions.Edits) -> subprocess.Popen[str]:
        """Start an upgrade, and return once the new version responds."""
        # Under nohup, it would inherit that SIGHUP is ignored.
        command = ("env", "--default-signal", *PROGRAM, "upgrade", self.version(edits))
        upgrade = subprocess.Popen(command, env=self.env, text=True, stdin=subprocess.DEVNULL, start_new_session=True)

        def is_checking() -> bool:
            assert upgrade.poll() is None
            return bool((new := self.installation.copy(CANDIDATE)) and self.pid and new.runs(self.pid))

        wait_for(is_checking, what="the new version runs", timeout_s=600)
        self.run("status", "--wait", "3m")
        self.write()
        return upgrade


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    with TemporaryDirectory(prefix="up-") as name:
        try:
            made = Machine(Path(name))
            made.write()
            yield made
        finally:
            with suppress(OSError, TypeError):
                os.kill(lock_holder(Path(name, "data/lock")), signal.SIGKILL)
            end_processes_of(Path(name))
            with suppress(OSError):
                print(Path(name, "node.log").read_text()[-4000:])
        made.node.wait()


@pytest.mark.parametrize("reason", [pytest.param(each, marks=[deep][:index]) for index, each in enumerate(versions.UNDONE)])
def test_a_version_that_fails_is_undone(machine: Machine, task_faults: IO[str], reason: str) -> None:
    """The first upgrade also makes a copy of the code that the node has run from."""
    timeout = "5m" if "ended" in reason else "45s"
    output = machine.run("upgrade", machine.version(versions.UNDONE[reason]), "--timeout", timeout, fails=True)
    assert re.search(f"has failed its check: .*{reason}", output)
    assert "again, and has passed the same check" in output
    machine.check()
    assert machine.status()["last_upgrade"]["outcome"] == "undone"
    assert Path(f"/proc/{machine.pid}/cmdline").read_bytes().endswith(b"\0node\0--log-level\0info\0")
    assert len(list(machine.installation.versions.iterdir())) == 1
    assert set(task_faults.read().splitlines()) == ({"memory release: ZeroDivisionError"} if "task" in reason else set())


@deep
@pytest.mark.parametrize("reason", versions.REJECTED)
def test_a_version_that_cannot_work_never_runs_the_node(machine: Machine, reason: str) -> None:
    pid = machine.pid
    assert reason in machine.run("upgrade", machine.version(versions.REJECTED[reason]), fails=True)
    assert machine.pid == pid


@deep
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGKILL])
def test_an_upgrade_that_is_ended_is_undone(machine: Machine, number: int) -> None:
    before = machine.status()["current"]
    upgrade = machine.begin_check(versions.HARMLESS)
    assert "an upgrade of this machine is running" in machine.run("upgrade", "--undo", fails=True)
    os.killpg(upgrade.pid, number)
    assert upgrade.wait()
    machine.check()
    assert (machine.status()["current"], machine.status()["last_upgrade"]["outcome"]) == (before, "interrupted")


@deep
def test_the_old_version_starts_after_a_power_cut(machine: Machine) -> None:
    before = machine.status()["current"]
    upgrade = machine.begin_check(versions.HARMLESS)
    children = Path(f"/proc/{upgrade.pid}/task/{upgrade.pid}/children").read_text().split()
    for pid in (*map(int, children), upgrade.pid):
        os.kill(pid, signal.SIGKILL)
    upgrade.wait()
    wait_for(lambda: machine.pid is None, what="the node has ended")
    machine.start_node()
    machine.check()
    assert (machine.status()["current"], machine.status()["last_upgrade"]["outcome"]) == (before, "interrupted")
    assert "was interrupted" in machine.run("status")


@deep
def test_a_good_version_stays_until_it_is_undone(machine: Machine) -> None:
    before, wheel = machine.status()["current"], machine.version(versions.HARMLESS)
    machine.run("upgrade", wheel)
    machine.check()
    assert machine.status()["previous"] == before != machine.status()["current"]
    assert "was interrupted" not in machine.run("status")
    pid = machine.pid
    assert "already has that version" in machine.run("upgrade", wheel)
    assert (machine.pid, machine.status()["previous"]) == (pid, before)
    machine.run("upgrade", "--undo")
    machine.check()
    assert machine.status()["current"] == before
    assert "no previous version" in machine.run("upgrade", "--undo", fails=True)


@deep
def test_a_stopped_node_is_not_started(machine: Machine) -> None:
    machine.stop_node()
    assert "at its next start" in machine.run("upgrade", machine.version(versions.HARMLESS))
    assert machine.pid is None
    machine.start_node()
    machine.check()


@deep
def test_the_node_keeps_how_it_was_started(machine: Machine) -> None:
    """The command has another umask, other limits and no such socket, and its directory has been deleted."""
    machine.stop_node()
    machine.env["FORMATION_HOST"] = str(machine.directory / "other.sock")
    machine.start_node("--api-socket", machine.env["FORMATION_HOST"], umask=0o077)
    resource.prlimit(machine.pid, resource.RLIMIT_MSGQUEUE, (12345, 12345))
    os.setpriority(os.PRIO_PROCESS, machine.pid, niceness := min(os.nice(0) + 1, 19))
    (gone := machine.directory / "gone").mkdir()
    command = ("sh", "-c", 'rmdir "$PWD" && exec "$@"', "sh", machine.installation.launcher, "upgrade", "--undo")
    subprocess.run(command, cwd=gone, env=machine.env, stdin=subprocess.DEVNULL, check=True)
    machine.check()
    assert "Umask:\t0077" in Path(f"/proc/{machine.pid}/status").read_text()
    assert resource.prlimit(machine.pid, resource.RLIMIT_MSGQUEUE) == (12345, 12345)
    assert os.getpriority(os.PRIO_PROCESS, machine.pid) == niceness


@deep
def test_a_clone_that_is_behind_is_not_installed(machine: Machine) -> None:
    machine.run("upgrade", machine.version(versions.LATER))
    pid = machine.pid
    assert "older than the installed one" in machine.run("upgrade", fails=True)
    assert (machine.pid, machine.status()["version"]) == (pid, versions.LATER_VERSION)


@deep
def test_a_damaged_installation_is_repaired_and_keeps_its_way_back(machine: Machine) -> None:
    before, damaged, name = machine.status(), machine.installation.copy(), "formation/apps/updates/__init__.py"
    prefix = machine.installation.origin().prefix
    for path in (site_packages(damaged.path) / name, *machine.installation.root.glob("*.json")):
        path.write_bytes(b"")
    assert "again, because its files" in machine.run("upgrade", machine.directory / "formation.whl")
    machine.check()
    assert (site_packages(machine.installation.copy().path) / name).read_text()
    assert [machine.status()[link] for link in ("current", "previous")] == [before["current"], before["previous"]]
    assert machine.installation.origin().prefix == prefix

"""The command line and the Python clients of each release work with today's node, and today's work with its node.

A release runs from its own source in this repository's history, on today's libraries.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from formation.cli.demo.local_network import LocalCluster
from formation.core.manifest import read_draft
from tests.e2e.conftest import ROOT, Commands
from tests.e2e.releases import scripts
from tests.e2e.test_upgrade import NEWEST, RELEASES, checked_out

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.deep("releases"), pytest.mark.timeout(1200)]

HERE = Path(__file__).parent
DRAFT = 'format = 1\nname = "home"\n[[voter]]\nname = "n1"\naddresses = ["/ip4/127.0.0.1/tcp/0"]\n'
FORMATS = ("table", "wide", "json", "jsonl", "yaml", "csv")
IN_EVERY_FORMAT = ("ps", "vm show web", "image list", "status", "app show shop")
# Reads whose rows change from one moment to the next, so that only their columns are compared.
CHANGING = ("vm top", "doctor")


class Released(Commands):
    """The commands of a release."""

    def __init__(self, network):
        super().__init__(network)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.server = subprocess.Popen([sys.executable, HERE / "fork_server.py"], env=network.env, text=True, **pipes)

    def _run(self, arguments, node, timeout_s):
        with NamedTemporaryFile("r") as out, NamedTemporaryFile("r") as err:
            print(json.dumps([out.name, err.name, *arguments]), file=self.server.stdin, flush=True)
            return subprocess.CompletedProcess(arguments, int(self.server.stdout.readline()), out.read(), err.read())


class Session:
    """A node, and the command lines of a release and of today. Faults are collected, so that one run shows them all."""

    def __init__(self, release, old, new):
        self.release, self.old, self.new, self.faults = release, old, new, []
        self.values = {
            "hello": ROOT / "examples" / "hello",
            "manifest": new.network.folder / "network.toml",
            "usb": Path("usb").absolute(),
        }

    def lines(self, script, *, is_newer=False):
        """The lines of the session's release and of earlier ones, or else those of later releases."""
        texts = [text for release, text in script.items() if (release > self.release) == is_newer]
        return [line.strip() for text in texts for line in text.strip().splitlines()]

    def run(self, commands, line, *more, may_fail=False):
        if "{op}" in line:
            self.values["op"] = self.new_operation()
        if line.startswith("op bundle"):
            Path("op.cborseq").unlink(missing_ok=True)
        command, _, expected = line.format(**self.values).partition(" => ")
        statuses = [int(word) for word in expected.split()[1:]] if expected.startswith("exit ") else [0]
        done = commands._run((*shlex.split(command), *more), None, 300)
        is_good = done.returncode in statuses and (expected.startswith("exit ") or expected in done.stdout)
        if is_crash(done) or not (is_good or (may_fail and "Error: " in done.stderr)):
            who = self.release if commands is self.old else "today"
            self.faults.append(
                f"{who}: {line} {' '.join(more)}: exit {done.returncode}\n{done.stdout[-600:]}{done.stderr[-1500:]}"
            )
        return done.stdout

    def change(self, commands):
        for line in self.lines(scripts.CHANGES):
            self.run(commands, line)

    def new_operation(self):
        """Only an operation after the last checkpoint can be proven, and the next one follows a minute after that."""
        self.old("state", "checkpoint", status=None)
        self.old("vm", "rename", "web", "www")
        self.old("vm", "rename", "www", "web")
        return [event for event in self.old.json("vm", "events", "web") if event["verb"] == "vm.renamed"][-1]["op"]

    def compare(self, line):
        """Today's command line prints each field and column of the release, and the newest release's columns come first."""
        formats = FORMATS if line in IN_EVERY_FORMAT else ("json", "csv")
        old, new = ({form: self.run(each, line, "-o", form) for form in formats} for each in (self.old, self.new))
        if old["json"] and new["json"] and not line.startswith(CHANGING):
            missing = lacking(json.loads(old["json"]), json.loads(new["json"]))
            self.faults += [f"{line} -o json lacks {path}" for path in missing]
        before, now = (each["csv"].partition("\n")[0].split(",") for each in (old, new))
        if missing := set(before) - set(now):
            self.faults.append(f"{line} -o csv lacks the columns {missing}")
        elif self.release == NEWEST and now[: len(before)] != before:
            self.faults.append(f"{line} -o csv has the columns {now} instead of {before}")

    def finish(self, commands):
        for line in scripts.ALONE.strip().splitlines():
            self.run(commands, line.strip(), may_fail=True)
        program = [sys.executable, HERE / "program.py", self.release]
        done = subprocess.run(program, env=commands.network.env, capture_output=True, text=True, timeout=600, check=False)
        if done.returncode:
            self.faults.append(f"the Python program failed:\n{done.stderr[-3000:]}")
        for line in self.lines(scripts.REMOVALS):
            self.run(commands, line)
        if self.faults:
            pytest.fail("\n\n".join(self.faults), pytrace=False)


def is_crash(done):
    return done.returncode < 0 or any(text in done.stderr for text in ("Traceback", "please report"))


def lacking(old, new, path=""):
    """The paths of the old JSON value that the new one lacks, or has with another type."""
    if isinstance(old, dict) and isinstance(new, dict):
        missing = [f"{path}.{key}" for key in old if key not in new]
        return missing + [found for key in old if key in new for found in lacking(old[key], new[key], f"{path}.{key}")]
    if isinstance(old, list) and isinstance(new, list):
        return [
            found
            for item in old[:1]
            for found in min((lacking(item, each, f"{path}[]") for each in new), key=len, default=[path])
        ]
    kinds = {float if type(each) is int else type(each) for each in (old, new) if each is not None}
    return [path] if len(kinds) > 1 else []


def test_the_comparison_finds_a_lost_field_and_a_changed_type():
    assert lacking({"a": [{"b": 1, "c": 1}], "d": 1}, {"a": [{"b": "1"}], "d": 1.5, "e": 0}) == [".a[].c", ".a[].b"]


@pytest.fixture(params=RELEASES)
def session(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in (scripts.FILES | {"draft.toml": DRAFT, "source/.keep": ""}).items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    with ExitStack() as stack:
        network = stack.enter_context(closing(LocalCluster.found(read_draft(tmp_path / "draft.toml"))))
        old = Released(checked_out(RELEASES[request.param], network, tmp_path / "source").network)
        stack.enter_context(old.server)
        yield Session(request.param, old, Commands(network))


def start_node(commands):
    commands.network.start(commands.network.nodes[0])
    commands.network.wait_until_meshed(timeout_s=180)


def test_a_release_works_with_todays_node(session):
    start_node(session.new)
    assert session.old.json("version")["version"] == session.release != session.old.json("status")["node"]["version"]
    session.change(session.old)
    for line in session.lines(scripts.READS):
        session.compare(line)
    session.finish(session.old)


@pytest.mark.parametrize("session", [NEWEST], indirect=True)
def test_the_scripts_of_the_releases_work_with_today(session):
    start_node(session.new)
    session.change(session.new)
    session.finish(session.new)


def test_today_works_with_the_node_of_a_release(session):
    """What the release offered works, and anything newer works or fails with an error for people."""
    start_node(session.old)
    assert session.new.json("status")["node"]["version"] == session.release
    session.change(session.new)
    for line in session.lines(scripts.READS):
        session.run(session.new, line, "-o", "wide")
    for line in session.lines(scripts.READS, is_newer=True) + session.lines(scripts.NEWER, is_newer=True):
        session.run(session.new, line, may_fail=True)
    session.finish(session.new)

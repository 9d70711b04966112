from __future__ import annotations

import re

import pytest

from formation.cli.framework.index import CONTENTS, FRONT
from formation.cli.framework.output import Format
from tests.docs.documents import ROOT
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode


def test_each_listed_topic_has_a_page(run: Run) -> None:
    """The pages agree with the docs and the code."""
    pages = {line.split()[0]: run("help", line.split()[0]).out for line in run("help", "topics").out.splitlines()}
    assert all(pages.values())
    statuses = re.findall(r"(?m)^\| (\d+) ", (ROOT / "docs/reference/exit-codes.md").read_text())
    assert re.findall(r"(?m)^\d+", pages["exit-codes"]) == statuses
    assert set(re.findall(r"(?m)^-o (\w+)", pages["formatting"])) == set(Format)
    assert "FORMATION_HOST" in pages["environment"]


@pytest.mark.slow
def test_help_of_a_command_runs_nothing(run: Run) -> None:
    """This includes commands that pass their arguments to a guest."""
    assert run("help", "vm", "exec", "web", "reboot") == run("vm", "exec", "--help")
    assert run("help").out == run("--help").out
    assert run("help", "creat").status == 2


def test_help_fits_on_one_screen_and_begins_with_apps(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last of the screen's 24 lines is the shell's prompt."""
    monkeypatch.setenv("COLUMNS", "80")
    out = run("--help").out
    assert len(out.splitlines()) <= 23
    assert max(map(len, out.splitlines())) <= 80
    assert re.findall(r"(?m)^(\w.*):\n  (\w+)", out)[0] == ("Commands", "up")
    assert "  formation up  " in out
    assert "formation help --all" in out
    assert run().out == out


def test_help_all_lists_every_command(run: Run) -> None:
    out = run("help", "--all").out
    assert re.findall(r"(?m)^  ([a-z]+)  ", out) == [*CONTENTS]
    assert "--install-completion" in out
    assert {name for names in FRONT for name in names} < {*CONTENTS}


def test_network_is_a_hidden_alias_of_cluster(run: Run) -> None:
    assert "\n  network " not in run("help", "--all").out
    for words in ((), ("create",), ("sign",), ("show",), ("node-id",)):
        assert run("network", *words, "-h").out.split()[3:] == run("cluster", *words, "-h").out.split()[3:]
    assert run("network", "node-id").out == run("cluster", "node-id").out != ""


def test_usage_follows_the_usual_notation(run: Run) -> None:
    assert run("create", "-h").out.startswith("Usage: formation create [OPTIONS] IMAGE [NAME] [-- ARGS...]\n")
    assert run("vm", "stop", "-h").out.startswith("Usage: formation vm stop [OPTIONS] VM...\n")
    assert run("ssh", "-h").out.startswith("Usage: formation ssh [OPTIONS] [USER@]VM [ARG]...\n")


@pytest.mark.parametrize("shell", ["bash", "zsh"])
@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("clu", "cluster"),
        ("unc", "uncordon"),
        ("network s", "sign"),
        ("run --na", "--name"),
        ("vm ", "snapshot"),
        ("vm snapshot c", "create"),
        ("vm show ", "web"),
        ("node show n", "n2"),
        ("ps --co", "--columns"),
    ],
)
def test_shell_completion_works_at_every_depth(
    shell: str, typed: str, offered: str, run: Run, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the commands on the typed path are loaded."""
    node.add_vm("web")
    # The lookup must not time out on a busy machine.
    monkeypatch.setattr("formation.cli.framework.completion.NAMES_TIMEOUT_S", 60)
    monkeypatch.setenv("_FORMATION_COMPLETE", f"complete_{shell}")
    monkeypatch.setenv("COMP_WORDS" if shell == "bash" else "_TYPER_COMPLETE_ARGS", f"formation {typed}")
    monkeypatch.setenv("COMP_CWORD", str(typed.count(" ") + 1))
    assert offered in run().out

"""Commands import lazily. Start-up time is tested by the modules loaded, not in milliseconds."""

from __future__ import annotations

import pkgutil
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec

import pytest

import formation.cli
from formation.cli.app import make_command
from formation.cli.framework.command import root
from formation.cli.framework.index import CONTENTS

_HEAVY = {"trio", "httpx", "pydantic", "msgspec", "nacl", "cbor2", "rich", "libp2p", "starlette", "hypercorn", "ssl", "asyncio"}
_SHOW = (
    "import sys; from formation.cli.main import run_command_line; run_command_line({!r});"
    "print('\\n' + ' '.join(name for name, module in sys.modules.items() if module))"
)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["vm", "create", "--help"], ["node", "--help"], ["--version"]])
def test_help_imports_nothing_heavy(arguments: list[str]) -> None:
    ran = subprocess.run([sys.executable, "-c", _SHOW.format(arguments)], capture_output=True, text=True, check=True)
    loaded = {name.partition(".")[0] for name in ran.stdout.splitlines()[-1].split()}
    assert loaded & _HEAVY == set()


@pytest.mark.slow
def test_only_the_invoked_command_is_built() -> None:
    """Building all commands takes longer than most commands run. An unknown name still loads them all."""
    called = make_command(["vm", "create", "hello"])
    assert [*called.commands] == ["vm"]
    assert [*called.commands["vm"].commands] == ["create"]
    assert [*make_command(["--help"]).commands] == [*CONTENTS]
    assert {name for name, each in make_command().commands.items() if not each.hidden} == {*CONTENTS}
    for arguments in ([], ["virtual"], ["vm", "made"], ["vm"]):
        whole = make_command(arguments)
        assert {"create", "list"} < {*whole.commands["vm"].commands}, arguments


@pytest.mark.slow
def test_ps_imports_no_cryptography() -> None:
    """`ps` needs only a socket and JSON."""
    ran = subprocess.run(
        [sys.executable, "-c", _SHOW.format(["ps", "--host", "none.sock"])], capture_output=True, text=True, check=True
    )
    loaded = {name.partition(".")[0] for name in ran.stdout.splitlines()[-1].split()}
    assert loaded & (_HEAVY - {"ssl", "httpx"}) == set()
    assert "no node is running" in ran.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("line", "unneeded"), [("--help", "framework.command"), ("ps -h", "account"), ("vm show -h", "guest")])
def test_other_commands_are_not_imported(line: str, unneeded: str) -> None:
    """Importing all commands takes as long as importing typer."""
    loaded = subprocess.check_output([sys.executable, "-c", _SHOW.format(line.split())], text=True).splitlines()[-1].split()
    assert "formation.cli.app" in loaded
    assert find_spec(f"formation.cli.{unneeded}") is not None
    assert f"formation.cli.{unneeded}" not in loaded


def test_the_index_names_the_module_of_each_command() -> None:
    """Tests import every module, but a real invocation imports only those that the index names."""
    for module in pkgutil.walk_packages(formation.cli.__path__, "formation.cli."):
        import_module(module.name)
    found = [(info.name, info) for info in root.registered_commands if not info.hidden]
    groups = [(info.name, info.typer_instance) for info in root.registered_groups if not info.hidden]
    for name, group in groups:
        assert group is not None
        found += [(name, info) for info in group.registered_commands]
        groups += [(name, info.typer_instance) for info in group.registered_groups]
    for name, info in found:
        assert info.callback.__module__.removeprefix("formation.cli.") in CONTENTS[str(name)].modules, info.name


def test_garbage_is_collected_while_a_command_runs() -> None:
    """The collector is off during the imports only. `top` and `events` run for days."""
    program = "import gc, sys, formation.cli.main as entry\n"
    program += "sys.addaudithook(lambda event, _: event == 'socket.connect' and print('collecting', gc.isenabled()))\n"
    program += "entry.main()"
    command = (sys.executable, "-c", program, "vm", "list", "--host", "/nonexistent/node.sock")
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    assert set(lines) == {"collecting True"}

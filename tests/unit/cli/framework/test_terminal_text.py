"""No text that a node sends can control the terminal."""

from __future__ import annotations

import io
import re
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from formation.cli.framework.output import Printer
from formation.cli.framework.terminal_text import DataWriter, without_sequences
from formation.cli.main import run_command_line
from formation.node.observability.logs import _escape_controls
from tests.unit.cli import fake_node
from tests.unit.cli.fake_node import FakeNode
from tests.unit.cli.guest.test_commands import OWN
from tests.unit.cli.test_scripts import _SCRIPTS, _set_up

# Set the title, clear the screen with a C1 control, hide text, reverse it, overwrite the line, and use rich's markup.
HOSTILE = "\x1b]0;title\x07\x9b2J\x1b[8m\u202e\r[link=x]"
CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]")
OWN_STYLE = re.compile(r"\x1b\[(?:0|1|2|3[1236])m")
# Commands act on these fields, and would wait or stop early if they changed.
STRUCTURAL = re.compile(r"(^|_)(id|ids|verb|phase|desired|digest|kind|level|code|base64|seen|owner|account|context|step)$")


class Screen(io.TextIOWrapper):
    """Records what a terminal would receive."""

    def __init__(self) -> None:
        super().__init__(io.BytesIO(), encoding="utf-8", newline="", write_through=True)

    def isatty(self) -> bool:
        return True

    @property
    def text(self) -> str:
        return self.buffer.getvalue().decode(errors="replace")


def poisoned(value: Any, key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: poisoned(item, str(name)) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [poisoned(item, key) for item in value]
    return value + HOSTILE if isinstance(value, str) and value and not STRUCTURAL.search(key) else value


def on_terminal(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> str:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", screen := Screen())
        patch.setattr(sys, "stderr", screen)
        # Without prompts and spinners, colours are the only escape sequences of our own.
        patch.setenv("CI", "1")
        patch.setenv("TERM", "dumb")
        run_command_line(arguments)
    return OWN_STYLE.sub("", screen.text)


@pytest.mark.slow
@pytest.mark.parametrize("path", _SCRIPTS, ids=lambda path: path.stem)
def test_the_commands_of_every_transcript_print_no_control_character(
    path: Path, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = fake_node._Handler._json

    def send_poisoned(handler: Any, value: Any, **options: Any) -> None:
        send(handler, poisoned(value), **options)

    monkeypatch.setattr(fake_node._Handler, "_json", send_poisoned)
    monkeypatch.setattr("formation.cli.account.commands.FOLLOW_TIMEOUT_S", 0)
    node.log = HOSTILE.encode()
    for line in path.read_text().splitlines():
        if line.startswith("@ "):
            _set_up(node, line.split()[1:])
        elif line.startswith("$ formation ") and "--qr" not in line:
            # A VM is no longer found by its name.
            ids = {vm["spec"]["name"]: vm_id for vm_id, vm in node.vms.items() if vm.get("spec")}
            words = [ids.get(word, word) for word in shlex.split(line)[2:]]
            assert not CONTROL.search(on_terminal(monkeypatch, *words)), line


def test_values_and_logs_are_inert_on_a_terminal_and_exact_in_a_pipe(
    run: Any, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.add_vm("web", owner=OWN)
    node.log = f"shown{HOSTILE}".encode()
    assert run("value", "put", "k", f"shown{HOSTILE}").status == 0
    for command in (("value", "get", "k"), ("logs", "web"), ("vm", "exec", "web", "--", "printf", "%s", f"shown{HOSTILE}")):
        text = on_terminal(monkeypatch, *command)
        assert text
        assert not CONTROL.search(text)
        assert run(*command).out.replace("\n", "\r") == f"shown{HOSTILE}"


def test_the_printer_replaces_control_characters_in_every_kind_of_line() -> None:
    out = Printer(stdout=(screen := Screen()), stderr=screen, color="never")
    for write in (out.line, out.remark, out.hint, out.warn, out.trace):
        write(f"{HOSTILE}\ud800")
    assert screen.text.count("title") == 5
    assert not CONTROL.search(screen.text)


def test_a_stream_may_be_split_anywhere() -> None:
    data = "grün\r\nnext\r\r\n50%\r100%\n".encode()
    for split in range(len(data)):
        writer = DataWriter(screen := Screen())
        writer.write(data[:split])
        writer.write(data[split:])
        assert screen.text == "grün\nnext\n50%\n100%\n"


def test_the_console_log_of_a_node_escapes_control_characters() -> None:
    assert not CONTROL.search(_escape_controls(None, "info", {"reason": HOSTILE})["reason"])


@pytest.mark.parametrize("sequence", ["\x1b[?1h\x1b=", "\x1b(B\x1b[m", "\x1b7", "\x1bc", "\x1bP+q544e\x1b\\"])
def test_no_part_of_a_sequence_is_left(sequence: str) -> None:
    """.NET writes the first of these at its start, and `tput sgr0` the second."""
    assert without_sequences(f"a{sequence}b") == "ab"

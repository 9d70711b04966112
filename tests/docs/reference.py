"""Generates the reference pages in docs/ from the code."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, get_args

import typer

from formation.cli.app import make_command
from formation.cli.framework.index import CONTENTS
from formation.core.config import SETTINGS, default_values
from formation.core.event import EVENT_TYPES
from formation.core.event.base import Topic, Writer
from formation.vmm.machine.states import Guest
from formation.vmm.machine.transition import Signal
from tests.unit.vmm.machine.guest_graph import transitions

REWRITE = "FORMATION_REWRITE_DOCS=1 pytest tests/docs tests/unit/cli/test_mistakes.py"
_MADE = f"<!-- Generated from the code by: {REWRITE} -->\n"
_SETTINGS_TEXT = """
The command line and the node read one TOML file: `/etc/formation/config.toml` for root, `~/.config/formation/config.toml` for
other users, or the file named by `FORMATION_CONFIG` or `--config`. Flags override environment variables, which override the
file, which overrides the defaults. `formation node --print-config` shows each effective value and its source. A node rejects
unknown settings.

A line such as `#since 0.3.0: route_ports = "on"` **is in effect**, unless a plain line sets the same name. Clients up to 0.3.0
reject a setting that is newer than they are, and take this form for a comment. `init` and `join` use it. Use it too for each
setting with a release below, if a program on the machine brings an older client. The line `since-… = {}` is Formation's copy of
these lines, from which it restores them after a TOML library has dropped the file's comments.

```toml
[node]
name = "attic"
public_address = "203.0.113.1"
```

A node reads its settings when it starts. The default paths below are for root; for other users they are in the home directory.
"""
_COMMANDS_TEXT = """
`formation help --all` lists these commands, and `formation COMMAND --help` shows one's options and examples. Most accept
`--host` or `--context` to select the node, and `-o json`. All use the same [exit statuses](exit-codes.md).
"""
_ERRORS_TEXT = """
Each error says what failed, and its hint says how to fix it; `--debug` adds the underlying cause. Scripts can tell the kind of
error from the [exit status](exit-codes.md). Search this page for a few words of your message. For problems with the host (the
hypervisor, disk space, the clock or a port), run `formation doctor`, which also prints the fix.
"""
_FORMFILES_TEXT = """
`formation image build DIRECTORY --check` reports these errors with their line and column, and needs no node. [The
Formfile](formfile.md) lists all directives.
"""
_EVENTS_TEXT = """
Every change in a cluster is an operation in its log, and each operation is one of these events. `formation events -f` shows
them, and `-o json` includes their fields under `fields`. [The API](api.md#the-event-stream) gives the delivery guarantees.
A class C (commutative) event takes effect once a quorum has certified it, and a class O (ordered) event once it is final.
"""
_WRITERS = {
    Writer.ACCOUNT: "account",
    Writer.SELF: "node, about itself",
    Writer.NODE: "node",
    Writer.HOLDER: "the VM's node",
    Writer.ANY: "account or node",
    Writer.VOTER: "voter",
}


def settings_page() -> str:
    """docs/reference/settings.md: every setting with its meaning, default and variable."""
    defaults = default_values({"HOME": "~"}, is_root=True)
    lines = [_MADE, "# Settings", _SETTINGS_TEXT.rstrip()]
    for section in ("node", "client"):
        names = [name for name in SETTINGS if name.startswith(f"{section}.")]
        rows = [(f"`{name.partition('.')[2]}`", _meaning(name), _value(defaults[name]), SETTINGS[name].since) for name in names]
        lines += ["", f"## `[{section}]`", "", *table(("setting", "meaning", "default", "since"), rows)]
    variables = [(f"`{setting.env}`", f"`{name}`") for name, setting in SETTINGS.items() if setting.env]
    more = [("`FORMATION_CONFIG`", "the file itself"), ("`FORMATION_OUTPUT`", "`--output` of every command")]
    return "\n".join([*lines, "", "## Environment", "", *table(("variable", "setting"), variables + more), ""])


def commands_page() -> str:
    """docs/reference/commands.md: every command with its summary."""
    root = make_command()
    context = typer.Context(root, info_name="formation")
    lines = [_MADE, "# Commands", _COMMANDS_TEXT.rstrip()]
    shown = {name: root.get_command(context, name) for name in CONTENTS}
    single = [(name, command) for name, command in shown.items() if not hasattr(command, "list_commands")]
    lines += ["", *_commands("formation", single)]
    for name, group in shown.items():
        if hasattr(group, "list_commands"):
            inner = typer.Context(group, info_name=name, parent=context)
            lines += ["", f"## {name}", "", str(group.help), ""]
            lines += _commands(
                f"formation {name}", [(word, group.get_command(inner, word)) for word in group.list_commands(inner)]
            )
    return "\n".join([*lines, ""])


def events_page() -> str:
    """docs/reference/events.md: every event with its writer and fields."""
    lines = [_MADE, "# Events", _EVENTS_TEXT.rstrip()]
    for topic in Topic:
        rows = [
            (
                f"`{event.verb}`",
                _first_sentences(event.__doc__),
                _WRITERS[event.writer],
                event.op_class.value,
                ", ".join(f"`{field}`" for field in event.__struct_fields__),
            )
            for event in EVENT_TYPES
            if event.topic is topic
        ]
        lines += ["", f"## {topic.value}", "", *table(("event", "meaning", "written by", "class", "fields"), rows)]
    return "\n".join([*lines, ""])


def errors_page(rows: Sequence[tuple[str, str, str, str, int]], formfiles: Sequence[tuple[str, str, str]]) -> str:
    """docs/reference/errors.md.

    Args:
      rows: cause, arguments, message, hint and exit status of each.
      formfiles: cause, message and hint of mistakes in Formfiles.
    """
    lines = [_MADE, "# Errors", _ERRORS_TEXT.rstrip()]
    for status in sorted({row[4] for row in rows}):
        shown = [(f"`{_cell(row[1])}`", _cell(row[2]), _cell(row[3])) for row in rows if row[4] == status]
        lines += ["", f"## Exit status {status}", "", *table(("arguments", "message", "hint"), shown)]
    lines += ["", "## Formfiles", _FORMFILES_TEXT]
    lines += table(("message", "hint"), [(_cell(message), _cell(hint)) for _, message, hint in formfiles])
    return "\n".join([*lines, ""])


_LIFECYCLE_TEXT = """
This page is for contributors; [VMs](../reference/vms.md) describes health checks and restarts for users.

A node keeps one state for each VM's guest. Watchers post what they see as events, and the pure function `apply` in
`formation/vmm/machine/transition.py` computes the next state. One worker per VM compares that state with the VM's goal
(`formation/vmm/plan.py`) and runs the next step. Only the worker acts on a guest; the lease guard is a separate process.
`formation/vmm/machine/` also has the restart decision, the properties of each step, and the function that derives the status.
"""


def lifecycle_page() -> str:
    """Return the guest's state diagram."""
    edges = {}
    for before, event, after in transitions():
        name = event.name.title().replace("_", "") if isinstance(event, Signal) else type(event).__name__
        if type(before) is not type(after):
            edges.setdefault(f"{type(before).__name__} --> {type(after).__name__}", set()).add(name)
    diagram = [f"    {edge}: {', '.join(sorted(names))}" for edge, names in sorted(edges.items())]
    states = table(("state", "meaning"), [(f"`{state.__name__}`", state.__doc__) for state in get_args(Guest)])
    lines = [_MADE, "# The lifecycle of a guest", _LIFECYCLE_TEXT, "```mermaid", "stateDiagram-v2", "    [*] --> Absent"]
    return "\n".join([*lines, *diagram, "```", "", *states, ""])


def table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a Markdown table."""
    return [f"| {' | '.join(cells)} |" for cells in (titles, ["---"] * len(titles), *rows)]


def _commands(prefix: str, commands: Sequence[tuple[str, Any]]) -> list[str]:
    shown = [(f"`{prefix} {name}`", _first_sentences(command.help)) for name, command in commands if not command.hidden]
    return table(("command", "description"), shown)


def _first_sentences(text: str | None) -> str:
    return _cell(" ".join(str(text).partition("\n\n")[0].split()))


def _meaning(name: str) -> str:
    setting = SETTINGS[name]
    return _cell(setting.meaning + (f" ({', '.join(f'`{choice}`' for choice in setting.choices)})" if setting.choices else ""))


def _value(value: object) -> str:
    return f"`{json.dumps(value)}`" if value not in ("", []) else ""


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("<", "&lt;")

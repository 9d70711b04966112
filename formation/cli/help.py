"""`formation help` and `formation version`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import typer

from formation import __version__
from formation.cli.app import make_command
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.main import run_command_line

EXAMPLES = ("formation help --all", "formation help topics", "formation help exit-codes", "formation help vm create")

_TOPICS = """\
environment   environment variables
exit-codes    exit statuses
formatting    output formats and options"""
_EXIT_CODES = """\
0    success
1    general failure, or an error on this host
2    invalid option, file or field
3    the node is unreachable
4    denied: invalid signature, wrong passphrase or missing permission
5    the VM, image, key or file does not exist
6    conflict: the object already exists, or is in the wrong state
7    no quorum, or timed out; a retry may succeed
8    accepted and still in progress (--no-wait)
9    formation net check: other nodes cannot connect to this node
125  formation exec: the command was not run (otherwise, the command's own status)
130  interrupted by Ctrl-C; a submitted change continues in the cluster"""
_FORMATTING = """\
Results go to standard output. Progress, hints and errors go to standard error.

-o table        the default; long cells are truncated
-o wide         a table with all columns, not truncated
-o csv          all columns, separated by commas
-o json         the node's full response, and errors as JSON; same as --json
-o jsonl        JSON with one item per line
-o yaml         the node's full response as YAML
-o name, -q     ids only
--columns A,B   show only these table or CSV columns, by title
--no-headers    omit the header
--no-trunc      do not truncate cells
--color WHEN    auto, always or never
--progress HOW  plain: one line per step; tty: also a spinner; auto: tty on a terminal;
                json: lines of {"step", "ok", "elapsed_ms"} and {"remark"}
-v, --verbose   log each API request with its status and duration

Use JSON in scripts: its keys are stable, while tables may change."""
_OTHER_VARIABLES = {
    "FORMATION_CONFIG": "path of the configuration file",
    "FORMATION_OUTPUT": "default for --output",
    "FORMATION_NO_COLOR": "disable colour (NO_COLOR also works)",
    "FORCE_COLOR": "use colour even when the output is not a terminal",
    "CI": "never prompt, as with --no-input",
}


def _environment() -> str:
    from formation.core.config import SETTINGS

    meanings = {setting.env: setting.meaning for setting in SETTINGS.values() if setting.env} | _OTHER_VARIABLES
    width = max(map(len, meanings))
    lines = [f"{name:<{width}}  {meaning}" for name, meaning in meanings.items()]
    return "\n".join(
        [*lines, "", "Flags override variables, and variables override the configuration file: formation config show --origin"]
    )


_PAGES: dict[str, Callable[[], str]] = {
    "topics": lambda: _TOPICS,
    "environment": _environment,
    "exit-codes": lambda: _EXIT_CODES,
    "formatting": lambda: _FORMATTING,
}


@command(root, "help", examples=EXAMPLES, output=False, common=False)
def show_help(
    cli: Cli,
    words: Annotated[list[str] | None, typer.Argument(metavar="TOPIC|COMMAND")] = None,
    show_all: Annotated[bool, typer.Option("--all", "-a", help="List all commands.")] = False,
) -> int:
    """Explain a command or topic.

    The topics are environment, exit-codes and formatting.
    """
    if show_all and not words:
        cli.out.line(make_command(["--help"]).full_help())
        return 0
    if words and words[0] in _PAGES:
        cli.out.line(_PAGES[words[0]]())
        return 0
    # Drop the command's arguments: after the VM name of `vm exec`, --help would be passed to the guest.
    return run_command_line([*_command_of(words or []), "--help"])


def _command_of(words: list[str]) -> list[str]:
    """Return the leading words that form a command path."""
    found = make_command(words)
    for count, word in enumerate(words, 1):
        found = found.commands.get(word)
        if not hasattr(found, "commands"):
            return words[:count]
    return words


@command(root, "version", examples=("formation version -o json",), common=False)
def print_version(cli: Cli) -> None:
    """Print the version."""
    import platform

    shown = {"version": __version__, "python": platform.python_version()}
    cli.out.result(f"formation {__version__}", shown, (Column("Version", lambda row: str(row["version"])),), name="version")

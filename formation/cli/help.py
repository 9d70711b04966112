"""`formation help`: of a command, or of what holds for all of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import typer

from formation import __version__
from formation.cli.command import command, root
from formation.cli.context import Cli
from formation.cli.output import Column

EXAMPLES = ("formation help topics", "formation help exit-codes", "formation help vm create")

_TOPICS = """\
environment   variables that commands read
exit-codes    what a command's exit status means
formatting    results for people and for programs"""
_EXIT_CODES = """\
0    done
1    it failed, or this machine refused
2    a flag, file or field is malformed
3    no node answers
4    a signature, passphrase or right was refused
5    no such VM, image, key or file
6    it exists already, or its state does not allow this
7    no quorum, or not ready in time: trying again can help
8    accepted and still going on (--no-wait)
9    formation net check: nobody can connect to this node
125  formation vm exec: the program was not run; else its own status
130  Ctrl-C; what was asked for goes on in the network"""
_FORMATTING = """\
Results go to standard output; progress, hints and errors to standard error.

-o table        for people; long cells are cut
-o wide         all columns, nothing cut
-o csv          the same, with commas
-o json         all that the node says, and errors as JSON; also --json
-o jsonl        the same, one line for each item
-o yaml         the same as YAML
-o name, -q     ids alone
--columns A,B   only these of a table or CSV, by their titles
--no-headers    without the titles
--no-trunc      no cell is cut
--color WHEN    auto, always or never
--progress HOW  tty: with a moving last line; plain: a line a step; auto: by the terminal;
                json: lines of {"step", "ok", "elapsed_ms"} and {"remark"}
-v, --verbose   each request to the node, with its status and time

Scripts read JSON: its keys stay, while tables may change."""
_OTHER_VARIABLES = {
    "FORMATION_CONFIG": "the configuration file",
    "FORMATION_OUTPUT": "--output of every command",
    "FORMATION_NO_COLOR": "no colour; NO_COLOR does the same",
    "FORCE_COLOR": "colour also where no terminal reads",
    "CI": "nothing is asked, as with --no-input",
}


def _environment() -> str:
    from formation.core.config import SETTINGS

    meanings = {setting.env: setting.meaning for setting in SETTINGS.values() if setting.env} | _OTHER_VARIABLES
    width = max(map(len, meanings))
    lines = [f"{name:<{width}}  {meaning}" for name, meaning in meanings.items()]
    return "\n".join([*lines, "", "Flags go before these, and these before the file: formation config show --origin"])


_PAGES: dict[str, Callable[[], str]] = {
    "topics": lambda: _TOPICS,
    "environment": _environment,
    "exit-codes": lambda: _EXIT_CODES,
    "formatting": lambda: _FORMATTING,
}


@command(root, "help", examples=EXAMPLES, output=False, common=False)
def show_help(cli: Cli, words: Annotated[list[str] | None, typer.Argument(metavar="TOPIC|COMMAND")] = None) -> int:
    """Explain a command, or a topic: environment, exit-codes, formatting."""
    from formation.cli.main import run_command_line

    if words and words[0] in _PAGES:
        cli.out.line(_PAGES[words[0]]())
        return 0
    # Behind the VM of `vm exec`, --help would be the guest's: no word that could name one is passed on.
    return run_command_line([*_command_of(words or []), "--help"])


def _command_of(words: list[str]) -> list[str]:
    """Without what follows the command's own name."""
    from formation.cli.app import make_command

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
    if cli.out.is_for_people:
        cli.out.line(f"formation {__version__}")
    else:
        cli.out.record(shown, (Column("Version", lambda row: str(row["version"])),), name="version")

"""Puts as much of the command line together as one call needs.

Importing all commands takes as long as typer itself, and typer takes 1 ms to get ready for each of 140. So help is made of
`contents` alone, and for a command only its module is imported. A word that is no command is looked for among all.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperCommand
from typer.main import get_command
from typer.models import CommandInfo

from formation import __version__
from formation.cli.contents import CONTENTS, HELP_NAMES
from formation.cli.plain_values import PlainGroup

_VERSION_NAMES = ("--version", "-V")
_EPILOG = """First steps:

\b
  formation init                          keys and a network of this machine alone
  formation node                          run it
  formation image build examples/hello    make an image
  formation create hello                  run it in a VM

Each command has examples: formation COMMAND --help

What holds for all of them: formation help topics
"""


def make_command(arguments: Sequence[str] = ()) -> Any:
    """The command line, ready for `main`.

    Args:
      arguments: what will be run with it; a command that they name is all that there is then.
    """
    app = typer.Typer(
        name="formation",
        cls=PlainGroup,
        epilog=_EPILOG,
        rich_markup_mode=None,
        context_settings=HELP_NAMES,
        pretty_exceptions_enable=False,
    )
    app.callback(invoke_without_command=True)(_root)
    if arguments and arguments[0] in (*HELP_NAMES["help_option_names"], *_VERSION_NAMES):
        listing: Any = get_command(app)
        listing.commands = {name: TyperCommand(name=name, help=entry.summary) for name, entry in CONTENTS.items()}
        return listing
    root = _register(arguments)
    return get_command(_only_called(_with_only(app, root.registered_commands, root.registered_groups), arguments))


def _register(arguments: Sequence[str]) -> typer.Typer:
    """Import modules until the called command is there."""
    from formation.cli.command import root

    first, second, *_ = (*arguments, "", "")
    for name in (first,) if first in CONTENTS else CONTENTS:
        for module in CONTENTS[name].modules:
            import_module(f"{__package__}.{module}")
            if name == first and any(info.name == second for info in _commands_of(root, name)):
                return root
        _sort(_commands_of(root, name), CONTENTS[name].modules)
    ranks = {name: rank for rank, name in enumerate(CONTENTS)}
    for infos in (root.registered_commands, root.registered_groups):
        infos.sort(key=lambda info: ranks.get(str(info.name), len(ranks)))
    return root


def _commands_of(root: typer.Typer, name: str) -> list[CommandInfo]:
    group = next((info.typer_instance for info in root.registered_groups if info.name == name), None)
    return [] if group is None else group.registered_commands


def _sort(commands: list[CommandInfo], modules: Sequence[str]) -> None:
    """Whichever was imported first."""
    commands.sort(key=lambda info: modules.index(info.callback.__module__.rpartition(".")[2]))


def _only_called(app: typer.Typer, arguments: Sequence[str]) -> typer.Typer:
    """Without the commands beside the one that is called. Help names groups, and needs nothing of what is in them."""
    called = arguments[0] if arguments else ""
    commands = [info for info in app.registered_commands if info.name == called]
    groups = [copy(info) for info in app.registered_groups if info.name == called]
    if called in HELP_NAMES["help_option_names"]:
        commands, groups = app.registered_commands, [copy(info) for info in app.registered_groups]
    elif not commands and not groups:
        return app
    for group in groups:
        assert group.typer_instance is not None
        inner = group.typer_instance
        group.typer_instance = _only_called(inner, arguments[1:]) if group.name == called else _with_only(inner, [], [])
    return _with_only(app, commands, groups)


def _with_only(app: typer.Typer, commands: list[Any], groups: list[Any]) -> typer.Typer:
    # The groups are their modules' own, and stay as they are.
    only = copy(app)
    only.registered_commands, only.registered_groups = commands, groups
    return only


def _root(
    context: typer.Context, version: Annotated[bool, typer.Option(*_VERSION_NAMES, help="Print the version.")] = False
) -> None:
    """One cloud without a centre, run by the machines of the people who use it."""
    if version:
        typer.echo(f"formation {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())

"""Builds only the part of the command tree that one invocation needs.

Importing all commands takes as long as importing typer, and typer needs 1 ms to prepare each of about 140 commands. So the
top-level help uses the index alone, and a command imports only its own modules. An unknown name loads all of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperCommand
from typer.main import get_command
from typer.models import CommandInfo

from formation import __version__
from formation.cli.framework.index import ALIASES, CONTENTS, FRONT, HELP_NAMES, SECTIONS
from formation.cli.framework.plain_values import PlainGroup

_VERSION_NAMES = ("--version", "-V")
_FIRST_STEPS = (
    ("formation init", "Create your key and a cluster of this machine."),
    ("formation node install", "Run the node, now and at every boot."),
    ("formation up", "Deploy the Compose file in this directory."),
)
_FURTHER_HELP = """Options and examples: formation COMMAND --help
All commands and topics: formation help --all
"""
_EPILOG = """Options and examples: formation COMMAND --help

Output formats, exit codes and variables: formation help topics
"""


class _RootGroup(PlainGroup):
    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the short help, which fits on one screen."""
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        with formatter.section("Commands"):
            formatter.write_dl([(", ".join(names), summary) for names, summary in FRONT.items()])
        with formatter.section("First steps"):
            formatter.write_dl(_FIRST_STEPS)
        formatter.write(f"\n{_FURTHER_HELP}")

    def full_help(self) -> str:
        """Return the help with all options and commands."""
        context = self.make_context("formation", [], resilient_parsing=True)
        formatter = context.make_formatter()
        super().format_help(context, formatter)
        return formatter.getvalue().rstrip("\n")

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List all commands by section."""
        width = max(map(len, CONTENTS))
        for title, entries in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), entry.summary) for name, entry in entries.items()])


def make_command(arguments: Sequence[str] = ()) -> Any:
    """Build the root command. If `arguments` name a command, the tree contains only that command."""
    app = typer.Typer(
        name="formation",
        cls=_RootGroup,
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


def is_create(arguments: Sequence[str]) -> bool:
    """Whether these arguments of `run` are meant for `create`, of which `run` was an alias in release 0.1.0."""
    from formation.core.errors import UsageError
    from formation.core.ids import check_label
    from formation.core.units import parse_size_bytes

    def parse(name: str) -> Any:
        return make_command([name]).commands[name].make_context(name, list(arguments), help_option_names=[]).params

    with suppress(typer.TyperException, UsageError):
        values = parse("create")
        check_label(values["name"] or "generated", what="name")
        # For `create`, -d takes a disk size. Docker's -d takes no value.
        parse_size_bytes(values["disk"] or "1GiB", what="disk")
        if not values["rm"]:
            return values["restart"] not in ("no", "unless-stopped")
    with suppress(typer.TyperException, UsageError):
        values = parse("run")
        # Without a flag of Docker's, a long option after the image is more likely a mistyped one of `create` than the guest's.
        is_docker = values["detach"] or values["name"] or values["publish_all"] or values["rm"]
        return not is_docker and any(word.startswith("--") or word == "-h" for word in values["args"] or ())
    return False


def _register(arguments: Sequence[str]) -> typer.Typer:
    """Import command modules until the invoked command is registered."""
    from formation.cli.framework.command import root

    first, second, *_ = (*arguments, "", "")
    first = ALIASES.get(first, first)
    for name in (first,) if first in CONTENTS else CONTENTS:
        for module in CONTENTS[name].modules:
            import_module(f"{__package__}.{module}")
            if _only_runs_node(arguments) or (name == first and any(info.name == second for info in _commands_of(root, name))):
                return root
        _sort(_commands_of(root, name), CONTENTS[name].modules)
    ranks = {name: rank for rank, name in enumerate(CONTENTS)}
    for infos in (root.registered_commands, root.registered_groups):
        infos.sort(key=lambda info: ranks.get(str(info.name), len(ranks)))
    return root


def _only_runs_node(arguments: Sequence[str]) -> bool:
    """Whether the arguments are those of a service, which cannot name a subcommand of `node`."""
    return list(arguments) == ["node"] or list(arguments[:-1]) == ["node", "--config"]


def _commands_of(root: typer.Typer, name: str) -> list[CommandInfo]:
    group = next((info.typer_instance for info in root.registered_groups if info.name == name), None)
    return [] if group is None else group.registered_commands


def _sort(commands: list[CommandInfo], modules: Sequence[str]) -> None:
    """Sort commands by their module's position in `modules`, so that help does not depend on import order."""
    ranks = {f"{__package__}.{module}": rank for rank, module in enumerate(modules)}
    commands.sort(key=lambda info: ranks.get(info.callback.__module__, len(ranks)))


def _only_called(app: typer.Typer, arguments: Sequence[str]) -> typer.Typer:
    """Prune the tree to the invoked command. For help, keep the names of its groups but not their contents."""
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
    # Copy, because the groups are module-level objects that must not be modified.
    only = copy(app)
    only.registered_commands, only.registered_groups = commands, groups
    return only


def _root(
    context: typer.Context, version: Annotated[bool, typer.Option(*_VERSION_NAMES, help="Print the version.")] = False
) -> None:
    """Run Docker Compose apps in VMs, with backups, on one machine or a cluster."""
    if version:
        typer.echo(f"formation {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())

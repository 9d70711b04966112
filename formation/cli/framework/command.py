"""Registers commands, adding the common options and a list of examples to each.

A command is a function whose first parameter is a `Cli`. The `command` decorator adds the connection and output options to the
signature that typer sees, and builds the `Cli` from their values.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

import typer

from formation.cli.framework.context import Cli
from formation.cli.framework.index import ALIASES, CONTENTS, HELP_NAMES
from formation.cli.framework.leading_options import LEADING_OPTIONS
from formation.cli.framework.output import Format, ProgressForm
from formation.cli.framework.plain_values import PlainCommand, PlainGroup, TrailingArgsCommand
from formation.core.errors import UsageError

F = TypeVar("F", bound=Callable[..., Any])

Host = Annotated[
    str | None,
    typer.Option("--host", metavar="SOCKET|URL", help="Node to connect to: ssh://HOST, https://HOST:PORT#NODE_ID or a path."),
]
Context = Annotated[
    str | None, typer.Option("--context", metavar="NAME", help="Node to connect to, by name (see formation context list).")
]
Config = Annotated[Path | None, typer.Option("--config", metavar="FILE", help="Configuration file.")]
Color = Annotated[Literal["auto", "always", "never"], typer.Option("--color", help="Colour the output.")]
Debug = Annotated[bool, typer.Option("--debug", help="Show a traceback when something fails.")]
Output = Annotated[
    Format | None,
    typer.Option("--output", "-o", envvar="FORMATION_OUTPUT", show_envvar=False, help="Output format."),
]
Json = Annotated[bool, typer.Option("--json", help="Same as -o json.")]
Quiet = Annotated[bool, typer.Option("--quiet", "-q", help="Print only ids, without hints or progress.")]
NoHeaders = Annotated[bool, typer.Option("--no-headers", help="Omit the table header.")]
Columns = Annotated[str | None, typer.Option("--columns", metavar="A,B", help="Show only these table or CSV columns.")]
NoTrunc = Annotated[bool, typer.Option("--no-trunc", help="Do not truncate table cells.")]
Progress = Annotated[ProgressForm, typer.Option("--progress", help="Progress format on stderr.")]
_VERBOSE_HELP = "Log each API request to stderr."
Verbose = Annotated[bool, typer.Option("--verbose", "-v", help=_VERBOSE_HELP)]
LongVerbose = Annotated[bool, typer.Option("--verbose", help=_VERBOSE_HELP)]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
NoInput = Annotated[bool, typer.Option("--no-input", help="Never prompt, as if there were no terminal.")]

_COMMON: tuple[tuple[str, Any, Any], ...] = (
    ("host", Host, None),
    ("config", Config, None),
    ("color", Color, "auto"),
    ("no_input", NoInput, False),
    ("debug", Debug, False),
)
_CONTEXT: tuple[tuple[str, Any, Any], ...] = (("context", Context, None), ("verbose", Verbose, False))
On = Annotated[
    str | None,
    typer.Option("--on", "--node", metavar="NODE", help="Forward the request to this node. You must be one of its operators."),
]
_FORWARDED: tuple[tuple[str, Any, Any], ...] = (("on", On, None),)
_OUTPUT: tuple[tuple[str, Any, Any], ...] = (
    ("output", Output, None),
    ("json_", Json, False),
    ("quiet", Quiet, False),
    ("columns", Columns, None),
    ("no_headers", NoHeaders, False),
    ("no_trunc", NoTrunc, False),
    ("progress", Progress, "auto"),
)


def new_group(help_: str) -> typer.Typer:
    """Create a command group that shows its help when called without a subcommand."""
    group = typer.Typer(cls=PlainGroup, help=help_, rich_markup_mode=None, add_completion=False, context_settings=HELP_NAMES)

    @group.callback(invoke_without_command=True)
    def show_help(context: typer.Context) -> None:
        if context.invoked_subcommand is None:
            typer.echo(context.get_help())

    return group


root = typer.Typer()
"""The registry of the top-level commands and groups listed in `CONTENTS`."""


def root_group(name: str) -> typer.Typer:
    """Create and register a top-level command group."""
    group = new_group(CONTENTS[name].summary)
    root.add_typer(group, name=name)
    for alias in (alias for alias, target in ALIASES.items() if target == name):
        root.add_typer(group, name=alias, hidden=True)
    return group


def running_group(function: Callable[..., None], *, examples: Sequence[str], is_client: bool = False) -> typer.Typer:
    """Create a group that runs `function` when called without a subcommand. `is_client` adds the options of `command`."""
    group = new_group(inspect.getdoc(function) or "")
    run = _with_options(function, (*_CONTEXT, *_COMMON, *_OUTPUT) if is_client else _COMMON[1:])

    def run_alone(parser: typer.Context, **values: Any) -> None:
        if parser.invoked_subcommand is None:
            run(**values)
        # The output format may come from a variable, which the subcommand reads too.
        elif any(value and value != "auto" for name, value in values.items() if name != "output" or _is_typed(parser, name)):
            called = f"{parser.command_path} {parser.invoked_subcommand}"
            raise UsageError(f"options must come after `{called}`", hint=f"{called} --help")

    first = inspect.Parameter("parser", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)
    _declare(run_alone, [first, *inspect.signature(run).parameters.values()])
    group.callback(invoke_without_command=True, epilog=_epilog(examples))(run_alone)
    return group


def _is_typed(parser: typer.Context, option: str) -> bool:
    source = parser.get_parameter_source(option)
    return source is not None and source.name == "COMMANDLINE"


def command(
    group: typer.Typer,
    name: str,
    *,
    examples: Sequence[str],
    aliases: Sequence[str] = (),
    hidden: bool = False,
    output: bool = True,
    common: bool = True,
    forwarded: bool = False,
    passes_on: bool = False,
    trailing_args: bool = False,
    unsupported: Mapping[str, str] | None = None,
) -> Callable[[F], F]:
    """Register a function as a command.

    Args:
      examples: complete command lines, shown at the end of its help.
      aliases: other names, hidden from help.
      output: add the output options.
      common: add the connection options.
      forwarded: add `--on`, which forwards the request to another node.
      passes_on: treat everything after the first argument, options included, as another program's arguments.
      trailing_args: pass the words after `--` as the parameter `args`.
      unsupported: Docker flags that the command rejects, separated by spaces, with the hint for them.
    """
    settings = {**HELP_NAMES, "allow_interspersed_args": not passes_on}
    kind: Any = TrailingArgsCommand if trailing_args else PlainCommand
    if unsupported:
        hints = {flag: hint for flags, hint in unsupported.items() for flag in flags.split()}
        kind = type(kind.__name__, (kind,), {"unsupported": hints})

    def register(function: F) -> F:
        added = (
            *(_FORWARDED if forwarded else ()),
            *((*_CONTEXT, *_COMMON) if common else _COMMON[1:]),
            *(_OUTPUT if output else ()),
        )
        shown = _with_options(function, added)
        epilog = _epilog(examples)
        for each in (name, *aliases):
            group.command(each, epilog=epilog, hidden=hidden or each != name, cls=kind, context_settings=settings)(shown)
        return function

    return register


def inherit_options(base: Callable[..., Any], *, only: Collection[str] = (), without: Collection[str] = ()) -> Callable[[F], F]:
    """Replace a command's `**options` with those parameters of `base` that it does not declare itself."""

    def decorate(function: F) -> F:
        own, inherited = (inspect.signature(each, eval_str=True).parameters for each in (function, base))
        parameters = [p for p in own.values() if p.kind is not p.VAR_KEYWORD]
        parameters += [inherited[name] for name in only or inherited if name not in own and name not in without]
        function.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        return function

    return decorate


def _epilog(examples: Sequence[str]) -> str:
    return "Examples:\n\n\b\n" + "\n".join(f"  {line}" for line in examples)


def _declare(function: Callable[..., Any], parameters: Sequence[inspect.Parameter]) -> None:
    """Set the signature that typer sees."""
    function.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    function.__annotations__ = {p.name: p.annotation for p in parameters}


def _with_options(function: Callable[..., Any], options: Sequence[tuple[str, Any, Any]]) -> Callable[..., Any]:
    parameters = list(inspect.signature(function, eval_str=True).parameters.values())[1:]
    own = [p.replace(kind=inspect.Parameter.KEYWORD_ONLY) for p in parameters]
    # In commands that create VMs, -v means --volume, as in Docker.
    if any("-v" in (info.param_decls or ()) for p in own for info in getattr(p.annotation, "__metadata__", ())):
        options = [(name, LongVerbose if kind is Verbose else kind, default) for name, kind, default in options]
    added = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
        for name, annotation, default in options
    ]

    @wraps(function)
    def call(**values: Any) -> Any:
        given = dict.fromkeys(name for name, _, _ in (*_FORWARDED, *_CONTEXT, *_COMMON, *_OUTPUT))
        # A command without the output options may have a `quiet` of its own.
        given |= {name: values.pop(name, None) for name, _, _ in options}
        return function(_cli_of(given), **values)

    del call.__dict__["__wrapped__"]
    _declare(call, [*own, *added])
    return call


def _cli_of(given: dict[str, Any]) -> Cli:
    format_ = Format.JSON if given["json_"] else given["output"] or Format.TABLE
    leading = LEADING_OPTIONS.get({}) if given["host"] is given["context"] is None else {}
    return Cli(
        host=leading.get("host", given["host"]),
        context=leading.get("context", given["context"]),
        on=given["on"] or "",
        config=given["config"],
        format=Format(format_),
        quiet=bool(given["quiet"]),
        headers=not given["no_headers"],
        columns=tuple(given["columns"].split(",")) if given["columns"] else (),
        crops=not given["no_trunc"],
        progress=given["progress"] or "auto",
        is_verbose=bool(given["verbose"]),
        may_ask=not given["no_input"],
        color=given["color"] or "auto",
    )

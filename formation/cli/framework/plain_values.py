"""Parses options and arguments of simple types without pydantic.

typer 0.29 imports pydantic to parse any parameter, even one with its own `parser`. With it, `formation ps` takes 0.41 s of CPU
time instead of 0.27 s, `formation ps --help` 0.32 s instead of 0.15 s, and an idle node 8 MiB more. Other types, and typer
versions with different internals, fall back to typer's own parsing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from enum import Enum
from itertools import chain
from pathlib import Path
from typing import Any, ClassVar, Literal, get_args, get_origin

import typer
from typer.core import TyperCommand, TyperGroup

from formation.core.errors import UsageError

# The spellings of Go's strconv.ParseBool.
_TRUE, _FALSE = ("1", "t", "T", "true", "True", "TRUE"), ("0", "f", "F", "false", "False", "FALSE")


class PlainCommand(TyperCommand):
    """A command that parses simple parameter types without pydantic."""

    unsupported: ClassVar[Mapping[str, str]] = {}
    """Docker flags that the command rejects, each with a hint."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, and explain an unsupported Docker flag."""
        try:
            return super().parse_args(ctx, _without_flag_values(self.get_params(ctx), args, ctx.allow_interspersed_args))
        except typer.TyperException as error:
            if (flag := getattr(error, "option_name", "")) not in self.unsupported:
                raise
            message = f"{ctx.command_path} does not support Docker's {flag} option"
            raise UsageError(message, hint=self.unsupported[flag]) from error

    def get_params(self, ctx: Any) -> Any:
        """Return the parameters, with this module's parsers installed."""
        return _with_readers(super().get_params(ctx))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Write the usage as `IMAGE [NAME] VM...` instead of typer's `{IMAGE} [[NAME]] {VM...}...`."""
        pieces = (piece.replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx))
        return [
            re.sub(r"^\[(\[.*\])(?:\.\.\.)?\]", r"\1", piece).replace("......", "...").replace("...]...", "...]")
            for piece in pieces
        ]


class TrailingArgsCommand(PlainCommand):
    """A command whose last parameter, `args`, takes exactly the words after `--`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the words before `--` alone, so that the first word after it cannot fill an optional argument."""
        split = args.index("--") if "--" in args else len(args)
        own, trailing = args[:split], args[split + 1 :]
        first = next(param.name for param in self.get_params(ctx) if param.param_type_name == "argument")
        if trailing and self.make_parser(ctx).parse_args(args=list(own))[0].get(first) is None:
            # In `create -- IMAGE NAME` the separator only ends the options.
            own, trailing = args, []
        rest = super().parse_args(ctx, own)
        if (extra := ctx.params.get("args")) and not ctx.resilient_parsing:
            ctx.fail(f"Got unexpected extra argument {extra[0]!r}: put the service's arguments after --")
        ctx.params["args"] = trailing
        return rest


class PlainGroup(TyperGroup):
    """A group that parses simple parameter types without pydantic."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments before the subcommand."""
        return super().parse_args(ctx, _without_flag_values(self.get_params(ctx), args, ctx.allow_interspersed_args))

    def get_params(self, ctx: Any) -> Any:
        """Return the parameters, with this module's parsers installed."""
        return _with_readers(super().get_params(ctx))


def _without_flag_values(parameters: Any, args: list[str], is_interspersed: bool) -> list[str]:
    """Rewrite Docker's `--flag=true` and `--flag=false`. The values of options and another program's arguments stay."""
    options = {name: each for each in parameters if each.param_type_name == "option" for name in each.opts}
    valued = {name for name, each in options.items() if not (each.is_flag or each.count)}
    # Each option is one item with its value.
    items: list[list[str]] = []
    rest = list(args)
    while rest and rest[0] != "--" and (is_interspersed or rest[0].startswith("-")):
        word = rest.pop(0)
        name, _, value = word.partition("=")
        flag = options[name] if name in options and name not in valued else None
        if flag is not None and value in _TRUE:
            items.append([name])
        elif flag is not None and value in _FALSE:
            items = [item for item in items if item[0] not in flag.opts]
            items += [[opposite] for opposite in flag.secondary_opts[:1]]
        elif rest and _awaits_value(word, valued):
            items.append([word, rest.pop(0)])
        else:
            items.append([word])
    return [*chain.from_iterable(items), *rest]


def _awaits_value(word: str, valued: Collection[str]) -> bool:
    """Whether the next word is this one's value, as after `--user` or `-itu`."""
    if word.startswith("--") or not word.startswith("-"):
        return word in valued
    positions = [index for index, letter in enumerate(word) if f"-{letter}" in valued]
    return positions[:1] == [len(word) - 1]


def _with_readers(parameters: Any) -> Any:
    for parameter in parameters:
        reader = _reader_of(getattr(getattr(parameter, "type_descriptor", None), "annotation", None))
        if reader is not None and getattr(parameter, "_runtime_param", ...) is None:
            # typer caches its own parser in this attribute.
            vars(parameter)["_runtime_param"] = reader
    return parameters


class _Reader:
    """Stands in for typer's RuntimeParam."""

    def __init__(self, read: Callable[[Any], Any], *, is_list: bool) -> None:
        self._read = read
        self._is_list = is_list

    def coerce(self, value: Any, *, param: Any, ctx: Any) -> Any:
        """Convert a raw value. As in typer, a missing value becomes None, or () for a list.

        Raises:
          BadParameter: the value has the wrong type.
        """
        try:
            if self._is_list:
                return [self._read(item) for item in value] if value else ()
            return None if value is None else self._read(value)
        except ValueError as exc:
            raise typer.BadParameter(str(exc), ctx=ctx, param=param) from exc


def _reader_of(annotation: Any) -> _Reader | None:
    is_list = get_origin(annotation) is list
    inner = get_args(annotation)[0] if is_list else annotation
    read: Callable[[Any], Any] | None = None
    if inner is bool and not is_list:
        read = _flag
    elif inner is str or inner is Path:
        read = inner
    elif inner is int:
        read = _whole_number
    elif get_origin(inner) is Literal:
        read = _choice({str(choice): choice for choice in get_args(inner)})
    elif isinstance(inner, type) and issubclass(inner, Enum):
        read = _choice({str(member.value): member for member in inner})
    return _Reader(read, is_list=is_list) if read is not None else None


def _flag(value: Any) -> bool:
    """Check a flag's value, which the parser has already converted to a bool."""
    if not isinstance(value, bool):
        raise ValueError(f"{str(value)[:60]!r} is not a valid value for a flag")
    return value


def _whole_number(value: Any) -> int:
    try:
        return int(value)
    except ValueError as exc:
        raise ValueError(f"{str(value)[:60]!r} is not a whole number") from exc


def _choice(choices: dict[str, Any]) -> Callable[[Any], Any]:
    def read(value: Any) -> Any:
        text = str(value.value if isinstance(value, Enum) else value)
        if text not in choices:
            raise ValueError(f"{text[:60]!r} is not one of {', '.join(choices)}")
        return choices[text]

    return read

"""Parses options and arguments of simple types without pydantic.

typer 0.29 imports pydantic to parse any parameter, even one with its own `parser`. With it, `formation ps` takes 0.41 s of CPU
time instead of 0.27 s, `formation ps --help` 0.32 s instead of 0.15 s, and an idle node 8 MiB more. Other types, and typer
versions with different internals, fall back to typer's own parsing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import Path
from typing import Any, ClassVar, Literal, get_args, get_origin

import typer
from typer.core import TyperCommand, TyperGroup

from formation.core.errors import UsageError


class PlainCommand(TyperCommand):
    """A command that parses simple parameter types without pydantic."""

    unsupported: ClassVar[Mapping[str, str]] = {}
    """Docker flags that the command rejects, each with a hint."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, and explain an unsupported Docker flag."""
        try:
            return super().parse_args(ctx, args)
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

    def get_params(self, ctx: Any) -> Any:
        """Return the parameters, with this module's parsers installed."""
        return _with_readers(super().get_params(ctx))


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

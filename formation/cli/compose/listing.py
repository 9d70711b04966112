"""Prints rows as Docker's `--format` does: a table, JSON, or a template of fields."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Annotated

import typer

from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, table_lines, to_json_line
from formation.core.errors import UsageError

Format = Annotated[str, typer.Option("--format", metavar="FORMAT", help="table, json, or a template such as '{{.Name}}'.")]
_ACTION = re.compile(r"\{\{([^{}]*)\}\}")
_FIELD = re.compile(r"\s*(json\s+)?\.(\w*)\s*")


def print_rows(
    cli: Cli, rows: Sequence[Mapping[str, object]], titles: Mapping[str, str], format_: str, *, is_json_array: bool = True
) -> None:
    """Print rows. `titles` has the keys of the default table, each with its heading."""
    if format_ == "json":
        for value in [list(rows)] if is_json_array else rows:
            cli.out.line(to_json_line(value))
        return
    template = format_.replace("\\t", "\t").replace("\\n", "\n")
    if template in ("", "table", "pretty"):
        template = "table " + "\t".join(f"{{{{.{key}}}}}" for key in titles)
    if not _ACTION.search(template):
        raise UsageError(f"--format {format_[:60]!r} is not a format", hint="give table, json, or a template like '{{.Name}}'")
    if not template.startswith("table"):
        for row in rows:
            cli.out.line(_expand(template, row))
        return
    columns = [_column(cell, titles) for cell in template.removeprefix("table").strip().split("\t")]
    for line in table_lines(rows, columns, headers=True, color=False, crop=False):
        cli.out.line(line)


def _column(cell: str, titles: Mapping[str, str]) -> Column[Mapping[str, object]]:
    title = _ACTION.sub(lambda found: titles.get(key := found[1].strip(" ."), key.upper()), cell)
    # A blank keeps an empty cell from being shown as a dash.
    return Column(title, lambda row: _expand(cell, row) or " ")


def _expand(template: str, row: Mapping[str, object]) -> str:
    def value_of(action: re.Match[str]) -> str:
        field = _FIELD.fullmatch(action[1])
        if field is None or (field[2] and field[2] not in row):
            hint = f"use fields such as {{{{.{next(iter(row))}}}}} ({', '.join(row)}), or --format json with jq"
            raise UsageError(f"--format: {action[0][:60]} is not supported", hint=hint)
        value = row[field[2]] if field[2] else row
        return value if isinstance(value, str) and not field[1] else to_json_line(value)

    return _ACTION.sub(value_of, template)

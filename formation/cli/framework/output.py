"""Formats results as tables, JSON, YAML, CSV or ids. Colour never carries information alone."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Generic, Literal, TextIO, TypeVar

from formation.cli.framework.encoding import is_utf8
from formation.cli.framework.terminal_text import NON_ASCII_CONTROLS, printable_lines
from formation.cli.framework.terminal_text import printable as printable
from formation.core.errors import UsageError

# Longer cells, such as reasons and port lists, are truncated except with `-o wide`.
CELL_LENGTH_MAX = 44
# rich takes about 1 ms per row, so longer tables use the plain layout on a terminal too.
RICH_ROW_COUNT_MAX = 200
# Characters that JSON does not escape, but that a terminal may treat as control codes or text direction changes.
_UNESCAPED = re.compile(f"[{NON_ASCII_CONTROLS}]")
_YAML_PLAIN = re.compile(r"^[A-Za-z_/][A-Za-z0-9_./+@-]*( [A-Za-z0-9_./+@-]+)*$")
_YAML_WORDS = frozenset({"null", "true", "false", "yes", "no", "on", "off", "y", "n"})

_STYLE_CODES = {
    "green": "32",
    "yellow": "33",
    "red": "31",
    "dim": "2",
    "bold": "1",
    "cyan": "36",
    "magenta": "35",
    "blue": "34",
}
PHASE_STYLES = {
    "running": "green",
    "sleeping": "cyan",
    "pending": "yellow",
    "placing": "yellow",
    "fetching": "yellow",
    "attaching": "yellow",
    "booting": "yellow",
    "starting": "yellow",
    "restarting": "red",
    "unhealthy": "red",
    "stopping": "yellow",
    "deleting": "yellow",
    "paused": "dim",
    "stopped": "dim",
    "standby": "dim",
    "gone": "dim",
    "failed": "red",
    "unknown": "red",
}


class Format(StrEnum):
    """Output formats."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    JSONL = "jsonl"
    YAML = "yaml"
    CSV = "csv"
    NAME = "name"


Row = Mapping[str, Any]
Shown = TypeVar("Shown", bound=Row, contravariant=True)
ProgressForm = Literal["auto", "tty", "plain", "json"]


@dataclass(frozen=True, slots=True)
class Column(Generic[Shown]):
    """One column of a table, or one line of a single record."""

    title: str
    text: Callable[[Shown], str]
    wide: bool = False
    """Only shown by `-o wide`."""
    style: Callable[[Shown], str] | None = None
    """Returns the style name for a row."""
    whole: bool = False
    """Never truncated; for values that users copy."""
    released: str = ""
    """The title in release 0.1.0, if it differs. CSV and piped tables keep it for scripts, and `--columns` accepts both."""
    released_text: Callable[[Shown], str] | None = None
    """Replaces `text` in CSV and piped tables, if scripts rely on fewer possible values."""

    def for_scripts(self) -> Column[Shown]:
        """Return the column as CSV and piped tables show it."""
        return replace(self, title=self.released or self.title, text=self.released_text or self.text)


class Printer:
    """Writes results to stdout and messages to stderr."""

    def __init__(
        self,
        *,
        format_: Format = Format.TABLE,
        quiet: bool = False,
        headers: bool = True,
        columns: Sequence[str] = (),
        crops: bool = True,
        progress: ProgressForm = "auto",
        color: str = "auto",
        stdout: TextIO | None = None,
        stderr: TextIO | None = None,
    ) -> None:
        """Create a printer. `color` is auto, always or never; `columns` selects columns by title."""
        self.format = format_
        self.quiet = quiet
        self.headers = headers
        self.progress = progress
        self._wanted = columns
        self._crops = crops and format_ is not Format.WIDE
        self._stdout = stdout or sys.stdout
        self._stderr = stderr or sys.stderr
        self.color_out = wants_color(color, self._stdout, os.environ)
        self.color_err = wants_color(color, self._stderr, os.environ)

    @property
    def is_for_people(self) -> bool:
        """Whether the output is a table for a person, so that hints are appropriate."""
        return not self.quiet and self.format in (Format.TABLE, Format.WIDE)

    @property
    def is_terminal(self) -> bool:
        """Whether plain tables go to a terminal, so that no script depends on their layout."""
        return self.format is Format.TABLE and self._stdout.isatty()

    @property
    def has_chosen_columns(self) -> bool:
        """Whether `--columns` was given."""
        return bool(self._wanted)

    def rows(self, rows: Sequence[Shown], columns: Sequence[Column[Shown]], *, name: str, empty: str = "") -> None:
        """Print a list. `name` is the key of each row's id; `empty` goes to stderr instead of an empty table."""
        if self.quiet or self.format is Format.NAME:
            for row in rows:
                self.line(printable(str(row[name])))
        elif self.format is Format.JSON:
            self.line(to_json(list(rows)))
        elif self.format is Format.JSONL:
            for row in rows:
                self.line(to_json_line(row))
        elif self.format is Format.YAML:
            self.line(to_yaml(list(rows)))
        elif self.format is Format.CSV:
            self._csv(rows, columns)
        elif not rows:
            self.remark(empty)
        else:
            shown = [c for c in self._chosen(columns) if self.format is Format.WIDE or not c.wide]
            shown = shown if self._stdout.isatty() else [c.for_scripts() for c in shown]
            layout = rich_table_lines if self._stdout.isatty() and len(rows) <= RICH_ROW_COUNT_MAX else table_lines
            for line in layout(rows, shown, headers=self.headers, color=self.color_out, crop=self._crops):
                self.styled_line(line)

    def record(self, row: Shown, columns: Sequence[Column[Shown]], *, name: str) -> None:
        """Print a single record in full."""
        if self.quiet or self.format is Format.NAME:
            self.line(printable(str(row[name])))
        elif self.format is Format.JSON:
            self.line(to_json(row))
        elif self.format is Format.JSONL:
            self.line(to_json_line(row))
        elif self.format is Format.YAML:
            self.line(to_yaml(row))
        elif self.format is Format.CSV:
            self._csv([row], columns)
        else:
            for line in record_lines(row, columns, color=self.color_out):
                self.styled_line(line)

    def result(self, text: str, row: Shown, columns: Sequence[Column[Shown]] = (), *, name: str) -> None:
        """Print the outcome of a change: a sentence for people, and the record for programs."""
        if self.is_for_people:
            self.line(text)
        else:
            self.record(row, columns, name=name)

    def _chosen(self, columns: Sequence[Column[Shown]]) -> Sequence[Column[Shown]]:
        by_title = {title.lower().replace(" ", "-"): c for c in columns for title in (c.title, c.released) if title}
        try:
            return [replace(by_title[title.lower().replace(" ", "-")], wide=False) for title in self._wanted] or columns
        except KeyError as exc:
            raise UsageError(f"--columns: unknown column {exc}", hint=f"available columns: {', '.join(by_title)}") from exc

    def _csv(self, rows: Sequence[Shown], columns: Sequence[Column[Shown]]) -> None:
        import csv

        if not rows and not columns:
            return
        # A result without defined columns uses its JSON keys.
        shown = [c.for_scripts() for c in self._chosen(columns or [key_column(key) for key in rows[0]])]
        writer = csv.writer(self._stdout, lineterminator="\n")
        if self.headers:
            writer.writerow(printable(column.title) for column in shown)
        writer.writerows([printable(column.text(row).replace("\n", "; ")) for column in shown] for row in rows)
        self._stdout.flush()

    def line(self, text: str) -> None:
        """Print one line of the result, without control characters."""
        self.styled_line(printable_lines(text))

    def styled_line(self, text: str, *, is_error: bool = False) -> None:
        """Print a line that contains the codes of `paint`. The caller must have made all other text `printable`."""
        stream = self._stderr if is_error else self._stdout
        stream.write(text + "\n")
        stream.flush()

    def remark(self, text: str) -> None:
        """Print a message on stderr, unless -q is given."""
        if text and not self.quiet:
            self._write_stderr(printable_lines(text))

    def warn(self, text: str) -> None:
        """Print a warning on stderr, unless -q is given."""
        if not self.quiet:
            self._write_stderr(f"{paint('Warning:', 'yellow', color=self.color_err)} {printable(text)}")

    def trace(self, text: str) -> None:
        """Print a line of --verbose output."""
        self._write_stderr(f"* {printable(text)}")

    def _write_stderr(self, text: str) -> None:
        self._stderr.write((to_json_line({"remark": text}) if self.progress == "json" else text) + "\n")
        self._stderr.flush()

    def hint(self, text: str) -> None:
        """Suggest a next step, with table output only."""
        if self.is_for_people:
            self.remark(text)


def key_column(key: str) -> Column[Row]:
    """Return a column that shows one key of a row: strings unchanged, other values as JSON."""
    return Column(key, lambda row: value if isinstance(value := row.get(key, ""), str) else to_json_line(value))


def wants_color(choice: str, stream: TextIO, env: Mapping[str, str]) -> bool:
    """Decide whether to use colour. Precedence: --color, NO_COLOR or FORMATION_NO_COLOR, FORCE_COLOR, terminal detection."""
    if choice != "auto":
        return choice == "always"
    if env.get("NO_COLOR") or env.get("FORMATION_NO_COLOR") or env.get("TERM") == "dumb":
        return False
    return bool(env.get("FORCE_COLOR")) or stream.isatty()


def paint(text: str, style: str, *, color: bool) -> str:
    """Make the text printable, and wrap it in an ANSI style if `color` is true."""
    text = printable(text)
    return f"\x1b[{_STYLE_CODES[style]}m{text}\x1b[0m" if color and style and text else text


def table_lines(
    rows: Sequence[Shown], columns: Sequence[Column[Shown]], *, headers: bool, color: bool, crop: bool
) -> list[str]:
    """Format a table as lines, with columns two spaces apart. Scripts parse this format, so it must not change."""
    cells = [[_cell(row, c, crop=crop) for c in columns] for row in rows]
    titles = [printable(c.title) for c in columns]
    widths = [max(len(line[i]) for line in [*cells, *([titles] if headers else [])]) for i in range(len(columns))]
    lines = [_aligned(titles, widths, [""] * len(columns), color=False)] if headers else []
    for row, line in zip(rows, cells, strict=True):
        lines.append(_aligned(line, widths, [c.style(row) if c.style else "" for c in columns], color=color))
    return lines


def rich_table_lines(
    rows: Sequence[Shown], columns: Sequence[Column[Shown]], *, headers: bool, color: bool, crop: bool
) -> list[str]:
    """Format a table for a terminal: like `table_lines`, with a bold header and with wide characters aligned."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, show_header=headers, header_style="")
    for column in columns:
        table.add_column(Text.styled(printable(column.title), "bold"))
    for row in rows:
        table.add_row(*(Text.styled(_cell(row, c, crop=crop), c.style(row) if c.style else "") for c in columns))
    # Never fit the table to the terminal's width, because rich would truncate ids and names that users copy.
    console = Console(width=sys.maxsize, height=1, color_system="standard" if color else None, no_color=False)
    with console.capture() as capture:
        console.print(table)
    return [line.rstrip() for line in capture.get().splitlines()]


def record_lines(row: Shown, columns: Sequence[Column[Shown]], *, color: bool) -> list[str]:
    """Format a record as `Title  text` lines. Continuation lines are indented, and empty fields are omitted."""
    shown = [(c, c.text(row)) for c in columns]
    shown = [(c, text) for c, text in shown if text]
    width = max((len(c.title) for c, _ in shown), default=0)
    lines = []
    for column, text in shown:
        style = column.style(row) if column.style else ""
        for index, part in enumerate(text.split("\n")):
            title = printable(column.title) if index == 0 else ""
            lines.append(f"{title:<{width}}  {paint(part, style, color=color)}".rstrip())
    return lines


def to_json(value: Any) -> str:
    """Format as indented JSON, keeping the API's key order."""
    return _escaped(json.dumps(value, indent=2, ensure_ascii=not is_utf8(sys.stdout)))


def to_json_line(value: Any) -> str:
    """Format as JSON on one line."""
    return _escaped(json.dumps(value, ensure_ascii=not is_utf8(sys.stdout), separators=(",", ":")))


def to_yaml(value: Any, *, plain: re.Pattern[str] = _YAML_PLAIN) -> str:
    """Format JSON-like data as block-style YAML. Strings that are not `plain` could be misread, and are quoted as in JSON."""
    return "\n".join(_yaml_lines(value, plain))


def _yaml_lines(value: Any, plain: re.Pattern[str]) -> Iterable[str]:
    if isinstance(value, Mapping) and value:
        for key, item in value.items():
            yield from _yaml_item(f"{_yaml_scalar(str(key), plain)}:", item, plain)
    elif isinstance(value, list | tuple) and value:
        for item in value:
            lines = list(_yaml_lines(item, plain))
            yield f"- {lines[0]}"
            yield from (f"  {line}" for line in lines[1:])
    else:
        yield _yaml_scalar(value, plain)


def _yaml_item(head: str, item: Any, plain: re.Pattern[str]) -> Iterable[str]:
    if isinstance(item, Mapping | list | tuple) and item:
        yield head
        yield from (f"  {line}" for line in _yaml_lines(item, plain))
    else:
        yield f"{head} {_yaml_scalar(item, plain)}"


def _yaml_scalar(value: Any, plain: re.Pattern[str]) -> str:
    if isinstance(value, str) and plain.fullmatch(value) and value.lower() not in _YAML_WORDS:
        return value
    return _escaped(json.dumps(value, ensure_ascii=not is_utf8(sys.stdout)))


def _escaped(text: str) -> str:
    """Escape the remaining control characters in JSON text, so that text from peers cannot manipulate the terminal."""
    return _UNESCAPED.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _aligned(cells: Sequence[str], widths: Sequence[int], styles: Sequence[str], *, color: bool) -> str:
    padded = [
        paint(cell, style, color=color) + " " * (width - len(cell))
        for cell, width, style in zip(cells, widths, styles, strict=True)
    ]
    return "  ".join(padded).rstrip()


def _cell(row: Shown, column: Column[Shown], *, crop: bool) -> str:
    text = printable(column.text(row)) or "-"
    return text[: CELL_LENGTH_MAX - 1] + "…" if crop and not column.whole and len(text) > CELL_LENGTH_MAX else text

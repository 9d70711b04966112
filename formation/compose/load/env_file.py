"""Parses `.env`, `env_file` and `label_file` as Compose does. No message quotes the file's content."""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from formation.compose.definition import Location
from formation.compose.load.interpolation import expand, variable_uses
from formation.compose.load.model import InvalidValueError, Node, Report
from formation.core.errors import UsageError
from formation.core.files.user_file import read_user_text
from formation.core.units import MIB

FILE_SIZE_MAX_BYTES = 1 * MIB

_NOT_UTF8, _NOT_UTF8_HINT = "the line is not UTF-8 text", "save the file as UTF-8"
_UNDECODED = re.compile("[\udc80-\udcff]")
_BLANK = re.compile(r"(?:\s++|#[^\n]*+)*+")
_KEY = re.compile(r"(?:export[ \t]++)?(?P<name>[\w.\[\]-]*+)[^\S\n]*+(?:(?P<assigns>[=:])[^\S\n]*+|(?=\n)|\Z)")
_QUOTED = {quote: re.compile(rf"{quote}((?:[^\\{quote}]|\\.)*+){quote}", re.DOTALL) for quote in "'\""}
_ESCAPE = re.compile(r"\\(0[0-3][0-7]{2}|.)", re.DOTALL)
_ESCAPES = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", '"': '"', "\\": "\\", "$": "$$"}
UNREADABLE_HINT = "create the file, even an empty one, or correct its path"


def read_env_file(
    path: Path,
    variables: Mapping[str, str],
    report: Report,
    *,
    named_at: Location,
    earlier: Mapping[str, str],
    is_raw: bool = False,
) -> dict[str, Node]:
    """Return a file's variables. In its values, `variables` take precedence over earlier lines, and those over `earlier`."""
    report.check_path(path, named_at)
    try:
        # A comment may be in any encoding.
        text = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint=UNREADABLE_HINT, errors="surrogateescape")
    except UsageError as exc:
        report.error(named_at, exc.message, exc.hint)
        return {}
    report.note_read(path, text)
    report.spend(named_at, count=1 + len(earlier) + text.count("\n") + text.count("\\"), size_bytes=len(text))
    return _parse_raw(text, path, variables, report) if is_raw else _parse(text, path, variables, earlier, report)


def _parse(text: str, path: Path, variables: Mapping[str, str], earlier: Mapping[str, str], report: Report) -> dict[str, Node]:
    """Parse `NAME=value` lines, with quotes, comments and interpolation. A name alone takes its value from `variables`."""
    nodes: dict[str, Node] = {}
    own = dict(earlier)
    known = ChainMap(variables, own)  # type: ignore[arg-type]
    position, counted, line = 0, 0, 1
    while (blank := _BLANK.match(text, position)) and (position := blank.end()) < len(text):
        line, counted = line + text.count("\n", counted, position), position
        location = Location(path, line)
        key = _KEY.match(text, position)
        try:
            if key is None:
                _check_encoding(text[position:].partition("\n")[0])
                raise InvalidValueError("the line is not NAME=value", hint="a name has only letters, digits and _.-")
            value, position = known.get(key["name"]), key.end()
            if key["assigns"]:
                template, position = _template(text, position)
                _check_encoding(template)
                value = expand(template, known, report, location)
        except InvalidValueError as exc:
            report.error(location, exc.message, exc.hint)
            break
        if value is not None and key["name"]:
            own[key["name"]], nodes[key["name"]] = value, Node(value, location)
    return nodes


def assignments(text: str) -> Iterator[tuple[str, frozenset[str], slice]]:
    """Yield the name of each, the variables that it uses, and its place in the text, up to the first error."""
    position = 0
    with suppress(InvalidValueError):
        while (blank := _BLANK.match(text, position)) and blank.end() < len(text) and (key := _KEY.match(text, blank.end())):
            position = key.end()
            if key["assigns"]:
                template, position = _template(text, position)
                yield key["name"], frozenset(name for name, _, _ in variable_uses(template)), slice(key.start(), position)


def _check_encoding(text: str) -> None:
    if _UNDECODED.search(text):
        raise InvalidValueError(_NOT_UTF8, hint=_NOT_UTF8_HINT)


def _template(text: str, start: int) -> tuple[str, int]:
    """Return the value at `start` as a template for interpolation, and where it ends."""
    quote = text[start : start + 1]
    if quote not in _QUOTED:
        end = len(text) if (newline := text.find("\n", start)) < 0 else newline
        return text[start:end].partition(" #")[0].rstrip(), end
    found = _QUOTED[quote].match(text, start)
    if found is None:
        raise InvalidValueError("a quote is not closed")
    if quote == "'":
        return _ESCAPE.sub(lambda each: "'" if each[1] == "'" else each[0], found[1]).replace("$", "$$"), found.end()
    return _ESCAPE.sub(_unescape, found[1]), found.end()


def _unescape(found: re.Match[str]) -> str:
    if len(found[1]) == 1:
        return _ESCAPES.get(found[1], found[0])
    if not (code := int(found[1], 8)):
        raise InvalidValueError("a value cannot contain NUL")
    return chr(code)


def _parse_raw(text: str, path: Path, variables: Mapping[str, str], report: Report) -> dict[str, Node]:
    """Parse the format of `docker run --env-file`, in which everything after `=` is the value."""
    nodes: dict[str, Node] = {}
    for number, line in enumerate(text.split("\n"), 1):
        name, assigns, value = line.lstrip().partition("=")
        if name.startswith("#") or not (name or assigns):
            continue
        if _UNDECODED.search(line):
            report.error(Location(path, number), _NOT_UTF8, _NOT_UTF8_HINT)
        elif not name or re.search(r"\s", name):
            report.error(Location(path, number), "the line is not NAME=value")
        elif assigns or name in variables:
            nodes[name] = Node(value if assigns else variables[name], Location(path, number))
    return nodes

"""Reads YAML into nodes that know their line, with aliases and merge keys resolved.

Only the library's parser is used. Plain scalars are resolved here as Compose's Go library resolves them: by YAML 1.2 (`no` and
`22:22` are text), except that `0440` is octal. The library's messages quote the source, so only known phrases are passed on.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML, events
from ruamel.yaml.error import YAMLError
from ruamel.yaml.reader import Reader
from ruamel.yaml.scanner import Scanner

from formation.compose.definition import Location
from formation.compose.load.model import Node, Report
from formation.core.errors import UsageError
from formation.core.files.user_file import read_user_text
from formation.core.units import MIB

# The largest public Compose files have about 100 KB.
FILE_SIZE_MAX_BYTES = 2 * MIB
# The specification's deepest key is at level 9.
DEPTH_MAX = 64

STDIN = Path("-")
MERGE_TAGS = ("!reset", "!override")

_CORE_TAG = "tag:yaml.org,2002:"
_CONSTANTS: dict[str, bool | None] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
_INTEGER = re.compile(r"[-+]?(?:0[xX][0-9a-fA-F]{1,16}|0[oO][0-7]{1,22}|0[bB][01]{1,64}|0|[1-9][0-9]{0,19})")
_OLD_OCTAL = re.compile(r"[-+]?0[0-7]{1,22}")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]{1,2})?")
_TIMESTAMP = re.compile(r"\d{4}-(0?[1-9]|1[0-2])-(0?[1-9]|[12]\d|3[01])([Tt ]\d\d?:\d\d?:\d\d?(\.\d+)?(Z|[-+]\d\d:\d\d)?)?")
_NUMBER_LENGTH_MAX = 100
# In the budget's unit, the time that a value takes later: the library reads 16 bytes, or a quarter of a value.
_BYTES_PER_VALUE = 16
_PARSING_COST = 4
_CAUSES = {
    "found character '\\t'": ("a tab is used for indentation", "indent with spaces"),
    "cannot start any token": ("a value begins with a reserved character", "put the value in quotes"),
    "mapping values are not allowed": ("unexpected ':'", "check the indentation, or put a value that contains ': ' in quotes"),
    "could not find expected ':'": ("a key has no ':'", "write KEY: VALUE, with a space after the colon"),
    "unknown escape": ("unknown escape sequence in double quotes", "use single quotes, or double the backslash"),
    "escape sequence": ("invalid escape sequence in double quotes", "use single quotes, or double the backslash"),
    "quoted scalar": ("a quote is not closed", ""),
    "flow sequence": ("a '[' is not closed, or a ',' is missing", ""),
    "flow mapping": ("a '{' is not closed, or a ',' is missing", ""),
    "while parsing a block": ("wrong indentation, or text after a closing quote", "align the line with its siblings"),
    "special characters": ("the file contains a control character", ""),
}


def read_documents(path: Path, report: Report, *, named_at: Location | None = None) -> list[Node]:
    """Return the documents of a file that are not empty. Raises ComposeError if it is unreadable or not YAML."""
    report.check_path(path, named_at or Location(path, 0))
    try:
        text = read_user_text(None if path == STDIN else path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="name a Compose file")
    except UsageError as exc:
        raise report.fatal(named_at or Location(path, 0), exc.message, exc.hint) from None
    report.note_read(path, text)
    report.yaml_files.add(path)
    return parse_documents(text, path, report)


def parse_documents(text: str, path: Path, report: Report) -> list[Node]:
    """Return the documents of a text that are not empty. Raises ComposeError if it is not YAML."""
    report.spend(Location(path, 0), count=len(text) // _BYTES_PER_VALUE)
    stream = _events(text, path, report)
    builder = _Builder(stream, path, report)
    documents = [builder.build(next(stream), 0) for event in stream if isinstance(event, events.DocumentStartEvent)]
    return [document for document in documents if document.value is not None]


def _events(text: str, path: Path, report: Report) -> Iterator[Any]:
    try:
        library = YAML(typ="safe", pure=True)
        library.Reader, library.Scanner = _TabReader, _Scanner
        yield from library.parse(text)
    # The library lets the others escape for an invalid `%YAML` directive or Unicode escape.
    except (YAMLError, AssertionError, ValueError, OverflowError) as exc:
        described = " ".join(str(getattr(exc, name, "")) for name in ("context", "problem", "reason"))
        phrase = next((phrase for phrase in _CAUSES if phrase in described), "")
        cause, hint = _CAUSES.get(phrase, ("syntax error", ""))
        starts_earlier = phrase in ("quoted scalar", "could not find expected ':'")
        mark = getattr(exc, "context_mark" if starts_earlier else "problem_mark", None)
        position = getattr(exc, "position", None)
        line = mark.line + 1 if mark else 0 if position is None else text.count("\n", 0, position) + 1
        if any("\u00a0" in each for each in text.split("\n")[max(0, line - 2) : line]):
            hint = "this line or the one before has a non-breaking space; replace it by an ordinary one"
        raise report.fatal(Location(path, line), f"invalid YAML: {cause}", hint) from None


class _TabReader(Reader):
    """Shows the scanner a space for each tab that is not indentation. YAML allows those tabs, but the library rejects them.

    The scanner takes the text of values from `prefix`, so they keep their tabs.
    """

    _view = ""

    def peek(self, index: int = 0) -> str:
        if not self._view:
            self._view = re.sub(r"(?m)[^ \t\n].*|^[ \t]++$", lambda found: found[0].replace("\t", " "), self.buffer)
        return self._view[self.pointer + index]


class _Scanner(Scanner):
    """Accepts two more things that YAML allows and the library rejects."""

    def scan_block_scalar_indentation(self) -> tuple[list[str], int, Any]:
        """Skip the blank lines that begin a block, which may have fewer spaces than its text."""
        breaks, indent, end = [], 0, self.reader.get_mark()
        while (character := self.reader.peek()) in " \r\n\x85\u2028\u2029":
            if character == " ":
                self.reader.forward()
                indent = max(indent, self.reader.column)
            else:
                breaks.append(self.scan_line_break())
                end = self.reader.get_mark()
        return breaks, indent, end

    def scan_plain_spaces(self, indent: int, start_mark: Any) -> Any:
        """Also skip the tabs that follow the indentation of a value's next line."""
        spaces = super().scan_plain_spaces(indent, start_mark)
        while spaces and self.reader.peek() in " \t" and (self.flow_level or self.reader.column >= indent):
            self.reader.forward()
        return spaces


class _Builder:
    """Builds nodes from events. An alias shares its anchor's node, and is paid for when the document is used."""

    def __init__(self, stream: Iterator[Any], path: Path, report: Report) -> None:
        self._stream, self._path, self._report = stream, path, report
        self._anchors: dict[str, tuple[Node, int]] = {}
        self._deepest = 0

    def build(self, event: Any, depth: int) -> Node:
        location = Location(self._path, event.start_mark.line + 1)
        if isinstance(event, events.AliasEvent):
            if event.anchor not in self._anchors:
                hint = "define the anchor before its use, or put a value that begins with * in quotes"
                raise self._report.fatal(location, "invalid YAML: an alias names no earlier anchor", hint)
            node, height = self._anchors[event.anchor]
            self._account(location, depth + height)
            return node
        deepest, self._deepest = self._deepest, depth
        self._account(location, depth)
        tag = str(event.tag or "")
        if isinstance(event, events.ScalarEvent):
            node = self._scalar(event, tag, location)
        elif isinstance(event, events.SequenceStartEvent):
            node = Node([self.build(each, depth + 1) for each in self._until(events.SequenceEndEvent)], location)
        else:
            node = Node(self._mapping(depth + 1), location)
        if tag in MERGE_TAGS:
            node = replace(node, tag=tag)
        elif tag not in ("", "!") and not tag.startswith(_CORE_TAG):
            self._report.warn(
                location, "a YAML tag other than !reset and !override has no effect", "quote a value that begins with !"
            )
        if event.anchor:
            self._anchors[event.anchor] = (node, self._deepest - depth)
        self._deepest = max(self._deepest, deepest)
        return node

    def _account(self, location: Location, depth: int) -> None:
        self._report.spend(location, count=_PARSING_COST)
        self._deepest = max(self._deepest, depth)
        if depth > DEPTH_MAX:
            raise self._report.fatal(location, f"the file is nested more than {DEPTH_MAX} levels deep")

    def _until(self, end: type) -> Iterator[Any]:
        while not isinstance(event := next(self._stream), end):
            yield event

    def _scalar(self, event: Any, tag: str, location: Location) -> Node:
        text: str = event.value
        if re.search("[\0\ud800-\udfff]", text):
            raise self._report.fatal(location, "invalid YAML: an escape sequence gives NUL or an invalid character")
        is_typed = tag in {f"{_CORE_TAG}{name}" for name in ("int", "float", "bool", "null")}
        if not is_typed and (event.style or tag not in ("", *MERGE_TAGS)):
            return Node(text, location)
        value = _resolve(text)
        return Node(value, location, written="" if isinstance(value, str) and not _TIMESTAMP.fullmatch(text) else text)

    def _mapping(self, depth: int) -> dict[str, Node]:
        own: dict[str, Node] = {}
        merged: dict[str, Node] = {}
        for event in self._until(events.MappingEndEvent):
            key, value = self.build(event, depth), self.build(next(self._stream), depth)
            location = Location(self._path, event.start_mark.line + 1)
            name = key.value if isinstance(key.value, str) else key.written
            if isinstance(key.value, dict | list):
                self._report.error(location, "a key must be text", "put a value that begins with { or [ in quotes")
            elif name == "<<" and not getattr(event, "style", None):
                for source in value.elements if isinstance(value.value, list) else [value]:
                    if not isinstance(source.value, dict):
                        self._report.error(location, "<< needs a mapping, or a list of mappings")
                    self._report.spend(location, count=1 + len(source.entries))
                    merged |= {name: each for name, each in source.entries.items() if name not in merged}
            elif name in own:
                self._report.error(
                    location, f"the key {name.partition('=')[0][:80]!r} is already defined at line {own[name].location.line}"
                )
            else:
                own[name] = replace(value, location=location)
        return merged | own


def _resolve(text: str) -> Any:
    if text in _CONSTANTS:
        return _CONSTANTS[text]
    if text[0] not in "+-.0123456789" or len(text) > _NUMBER_LENGTH_MAX:
        return text
    digits = text.replace("_", "")
    if _INTEGER.fullmatch(digits):
        return int(digits, 0)
    if _OLD_OCTAL.fullmatch(digits):
        return int(digits, 8)
    return float(digits) if _FLOAT.fullmatch(digits) else text

"""Edits the text of the configuration file, and reads its versioned lines.

Clients up to 0.3.0 reject the whole file if it has a setting that they do not know, and a program may bring such a client. So a
setting that the first release lacks is written as a *versioned line*, which is a comment to them:

    #since 0.3.0: route_ports = "on"

MySQL's versioned comments are the precedent. A second file would still apply after a script has replaced the first.

A TOML library drops comments when it rewrites the file. So the versioned lines also have a *copy*, in the name of an empty
table, which is the only addition that every client accepts. It counts only once the comment above it is gone too.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from typing import Any

from formation.core.errors import UsageError
from formation.core.files.user_file import try_parse_toml

VERSIONED_TABLE = "#since"
_PREFIX = r"#since \d+\.\d+\.\d+: *"
_REMARK = "# in effect; only older clients skip this line"
_COPY_REMARK = "# Formation restores the versioned lines from this copy if a program removes all comments."
_COPY = re.compile(r"""(?m)^[ \t]*\[?["']?since-([\w-]+)["']?(?:\]|[ \t]*=[ \t]*\{[ \t]*\})[ \t]*\n?""")
_HEADER = r"\s*\[\s*(\w+)\s*\]"


def with_versioned_table(text: str) -> str:
    """Return TOML in which the versioned lines of each section form its table `VERSIONED_TABLE`."""
    return re.sub(rf"(?m)^{_PREFIX}(?=\w+ *=)", f'"{VERSIONED_TABLE}".', _without_copy(text))


def with_fresh_copy(text: str) -> str:
    """Return the text with any versioned lines that it has lost, and with a copy of the present ones."""
    text = _without_copy(text)
    section, copied = "", []
    for line in text.split("\n"):
        if header := re.match(_HEADER, line):
            section = header[1]
        elif section and re.match(rf"{_PREFIX}\w+ *=", line):
            copied.append(f"{section} {line.removesuffix(f'  {_REMARK}')}")
    if not copied:
        return text
    name = base64.urlsafe_b64encode("\n".join(copied).encode()).decode().rstrip("=")
    # Below a header it would be a setting, and as a header it would take the lines that a script appends.
    start = min(found.start() for found in re.finditer(r"(?m)^[ \t]*\[", text))
    return f"{text[:start]}{_COPY_REMARK}\nsince-{name} = {{}}\n{text[start:]}"


def _without_copy(text: str) -> str:
    """Remove the copy, and put its lines back if the text has lost its comments."""
    found = _COPY.search(text)
    has_comments = _COPY_REMARK in text or re.search(rf"(?m)^{_PREFIX}", text)
    text = _COPY.sub("", text).replace(f"{_COPY_REMARK}\n", "")
    if found is None or has_comments:
        return text
    for section, line in reversed(_copied_lines(found[1])):
        header = re.search(rf"(?m)^[ \t]*\[\s*{section}\s*\].*", text)
        if header is None:
            text += f"\n[{section}]\n{line}  {_REMARK}\n"
        else:
            text = f"{text[: header.end()]}\n{line}  {_REMARK}{text[header.end() :]}"
    return text


def _copied_lines(name: str) -> list[tuple[str, str]]:
    """Return each line of a copy with its section. A table of the user's own, or a damaged copy, has none."""
    try:
        content = base64.urlsafe_b64decode(f"{name}==").decode()
    except ValueError:
        return []
    return re.findall(rf"(?m)^(\w+) ({_PREFIX}.*)", content)


def edit_node_section(text: str, changes: Mapping[str, Any], *, since: Mapping[str, str], where: str) -> str:
    """Set keys below `[node]`, or remove those whose value is None. Comments are kept.

    Args:
      since: the release of each key that gets a versioned line.

    Raises:
      UsageError: the file's layout is too unusual to edit.
    """
    text = _without_copy(text)
    wanted = try_parse_toml(text) or {}
    table = wanted.setdefault("node", {})
    lines = text.removesuffix("\n").split("\n") if text else []
    headers = [index for index, line in enumerate(lines) if re.match(r"\s*\[\s*node\s*\]", line)]
    if not headers:
        lines.append("[node]")
    start = headers[0] + 1 if headers else len(lines)
    for key, value in changes.items():
        plain = None if key in since else value
        if table.get(key) != plain:
            first, end = _span_of(lines, key, start)
            lines[first:end] = [] if plain is None else [f"{key} = {toml_value(plain)}"]
            table.pop(key) if plain is None else table.update({key: plain})
        if key in since:
            first, end = _versioned_span_of(lines, key, start)
            lines[first:end] = [] if value is None else [versioned_line(key, value, since=since[key])]
    edited = "\n".join(lines) + "\n"
    if try_parse_toml(edited) != wanted:
        raise UsageError(f"cannot edit {where}", hint="write the node's settings as NAME = VALUE lines below a [node] line")
    return with_fresh_copy(edited)


def versioned_line(key: str, value: Any, *, since: str) -> str:
    """Format a setting so that older clients skip it."""
    return f"#since {since}: {key} = {toml_value(value)}  {_REMARK}"


def toml_value(value: Any) -> str:
    """Format a setting's value on one line."""
    import json

    # JSON strings, numbers and arrays are valid TOML, except for escaped surrogate pairs and a raw DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _span_of(lines: list[str], key: str, start: int) -> tuple[int, int]:
    """Return the lines of a key in the section that begins at `start`, or the empty span after the section's last key."""
    first = after_last = start
    while first < len(lines) and not lines[first].lstrip().startswith("["):
        # A value may continue on further lines.
        ends = range(first + 1, len(lines) + 1)
        end = next((end for end in ends if try_parse_toml("\n".join(lines[first:end]) + "\n") is not None), first + 1)
        found = try_parse_toml("\n".join(lines[first:end]) + "\n")
        if found and key in found:
            return first, end
        first, after_last = end, end if found else after_last
    return after_last, after_last


def _versioned_span_of(lines: list[str], key: str, start: int) -> tuple[int, int]:
    """Return the versioned line of a key that has no plain line, or the empty span where it belongs."""
    for index in range(start, len(lines)):
        if re.match(rf"{_PREFIX}{key} *=", lines[index]):
            return index, index + 1
    return _span_of(lines, key, start)

"""Substitutes `$NAME` and `${NAME}`, with the operators `-`, `+` and `?` and their `:` forms, which may be nested."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from formation.compose.definition import Location
from formation.compose.load.model import InvalidValueError, Node, Report
from formation.core.units import MIB

NESTING_MAX = 32
# Each line of an env file can double a value. Linux allows a variable 128 KiB.
RESULT_SIZE_MAX_BYTES = 1 * MIB

_START = re.compile(
    r"\$(?:(?P<escaped>\$)|(?P<bare>[A-Za-z_]\w*)|\{(?P<name>[A-Za-z_]\w*)?(?P<operator>:?[-+?]|\})?)", re.ASCII
)
_BRACE = re.compile(r"[{}]")
_ESCAPE_HINT = "write ${NAME} or ${NAME:-default}, or $$ for a literal $"


def names_variable(text: str) -> bool:
    """Whether interpolation would look a variable up."""
    return any(not found["escaped"] for found in _START.finditer(text))


def variable_uses(text: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each variable that a text looks up, with its operator and the text after that, if it has any."""
    for found in _START.finditer(text):
        if name := found["bare"] or found["name"]:
            operator = (found["operator"] or "").strip(":}")
            has_argument = operator and "}" in text[found.end() :]
            yield name, operator, text[found.end() : closing_brace(text, found.end())] if has_argument else ""


def expand(text: str, variables: Mapping[str, str], report: Report, location: Location) -> str:
    """Substitute as `substitute` does, within the report's budget and with its warnings."""
    report.spend(location, count=text.count("$") + text.count("{"))
    value = substitute(text, variables, lambda name: report.unset(location, name, text))
    report.spend(location, size_bytes=len(value))
    return value


def substitute(text: str, variables: Mapping[str, str], on_unset: Callable[[str], None], depth: int = 0) -> str:
    """Return the text with its variables replaced, or raise InvalidValueError.

    Args:
      on_unset: called with the name of a variable that has neither a value nor a default.
    """
    if depth > NESTING_MAX:
        raise InvalidValueError(f"variables are nested more than {NESTING_MAX} levels deep")
    parts: list[str] = []
    position = size = 0
    while found := _START.search(text, position):
        parts.append(text[position : found.start()])
        position = found.end()
        name, operator = found["bare"] or found["name"], found["operator"]
        if found["escaped"]:
            value = "$"
        elif not found["bare"] and not (name and operator):
            raise InvalidValueError("invalid interpolation after '${'", hint=_ESCAPE_HINT)
        elif operator in (None, "}"):
            if name not in variables:
                on_unset(name)
            value = variables.get(name, "")
        else:
            end = closing_brace(text, position)
            argument, position = text[position:end], end + 1
            is_set = bool(variables.get(name)) if operator[0] == ":" else name in variables
            if operator[-1] == "?" and not is_set:
                # The message is not interpolated, because that could put a secret into it.
                reason = f": {argument[:200]}" if argument else ""
                raise InvalidValueError(f"the required variable {name} has no value{reason}", hint=f"set {name} in .env")
            if is_set == (operator[-1] == "+"):
                value = substitute(argument, variables, on_unset, depth + 1)
            else:
                value = variables.get(name, "")
        size += len(value)
        if size > RESULT_SIZE_MAX_BYTES:
            raise InvalidValueError(f"the value is larger than {RESULT_SIZE_MAX_BYTES // MIB} MiB after interpolation")
        parts.append(value)
    return "".join(parts) + text[position:]


def closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that closes a `${` before `start`. If the braces do not pair up, it is the last one."""
    depth, last = 1, -1
    for found in _BRACE.finditer(text, start):
        depth += 1 if found[0] == "{" else -1
        last = found.start() if found[0] == "}" else last
        if not depth:
            break
    if last < 0:
        raise InvalidValueError("invalid interpolation: '${' is not closed", hint=_ESCAPE_HINT)
    return last


def interpolate(node: Node, variables: Mapping[str, str], report: Report) -> Node:
    """Substitute the variables in every value below a node. Keys are left as they are."""
    if isinstance(node.value, dict):
        return node.with_value({key: interpolate(each, variables, report) for key, each in node.value.items()})
    if isinstance(node.value, list):
        return node.with_value([interpolate(each, variables, report) for each in node.value])
    if not isinstance(node.value, str) or "$" not in node.value:
        return node
    try:
        value = expand(node.value, variables, report, node.location)
    except InvalidValueError as exc:
        report.error(node.location, exc.message, exc.hint)
        return node
    return replace(node, value=value, template=node.value if names_variable(node.value) else None)

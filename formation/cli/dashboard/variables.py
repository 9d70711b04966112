"""Applies the form's changes to a variable file, as a person would in an editor. Pure.

The form gets only the names of the stored variables, because their values may be secrets.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from formation.compose.load.env_file import assignments

_REST_OF_LINE = re.compile(r"[^\S\n]*(#.*)?\n?")


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class _Part:
    """An assignment, or the text between two."""

    text: str
    name: str = ""
    uses: frozenset[str] = frozenset()
    typed_line: int = 0
    """Its first line in the form's field; 0: it is not from there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EditedVariables:
    """The new file."""

    text: str
    typed_lines: Mapping[int, int]
    """For each of its lines that is from the form's field, the line there."""
    deleted: tuple[str, ...]


def variable_names(text: str) -> list[str]:
    """Return the names that a file sets."""
    return list(dict.fromkeys(name for name, _, _ in assignments(text) if name))


def edit_variables(stored: str, typed: str, kept: Mapping[str, str | None] | None) -> EditedVariables:
    """Replace each changed assignment where it is, and append the new ones.

    Args:
      typed: the form's field, in the syntax of the file.
      kept: the stored variables that stay, each with its new literal value or None. By default, all stay.
    """
    names, typed_names = variable_names(stored), variable_names(typed)
    deleted = tuple(name for name in names if kept is not None and name not in kept and name not in typed_names)
    parts = [part for part in _parts(stored, is_typed=False) if part.name not in deleted]
    changed = ((name, value) for name, value in (kept or {}).items() if value is not None and name in names)
    for part in (*(_literal(name, value) for name, value in changed), *_parts(typed, is_typed=True)):
        parts = _with_part(parts, part)
    lines: list[int] = []
    for part in (parts := _in_order_of_use(parts)):
        lines += (part.typed_line and part.typed_line + offset for offset in range(part.text.count("\n")))
    typed_lines = {number: line for number, line in enumerate(lines, 1) if line}
    return EditedVariables(text="".join(part.text for part in parts), typed_lines=typed_lines, deleted=deleted)


def _parts(text: str, *, is_typed: bool) -> Iterator[_Part]:
    def part(start: int, end: int, name: str = "", uses: frozenset[str] = frozenset()) -> _Part:
        line = text.count("\n", 0, start) + 1 if is_typed else 0
        return _Part(text=text[start:end].removesuffix("\n") + "\n", name=name, uses=uses, typed_line=line)

    position = 0
    for name, uses, place in assignments(text):
        start = max(position, text.rfind("\n", 0, place.start) + 1)
        if position < start:
            yield part(position, start)
        rest = _REST_OF_LINE.match(text, place.stop)
        assert rest is not None
        yield part(start, position := rest.end(), name, uses)
    if position < len(text):
        yield part(position, len(text))


def _literal(name: str, value: str) -> _Part:
    escaped = re.sub(r'[\\"$]', r"\\\g<0>", value).replace("\r", r"\r").replace("\n", r"\n")
    return _Part(text=f'{name}="{escaped}"\n', name=name)


def _with_part(parts: Sequence[_Part], new: _Part) -> list[_Part]:
    places = [index for index, part in enumerate(parts) if new.name and part.name == new.name]
    if not places:
        return [*parts, new]
    if new.name in new.uses:
        # It extends the earlier value.
        return [*parts[: places[-1] + 1], new, *parts[places[-1] + 1 :]]
    return [*parts[: places[0]], new, *(part for part in parts[places[0] :] if part.name != new.name)]


def _in_order_of_use(parts: Sequence[_Part]) -> list[_Part]:
    """A value is expanded as it is read, so a variable moves in front of the first one that uses it."""
    first = {part.name: part for part in reversed(parts)}
    ordered: dict[_Part, None] = {}
    for part in parts:
        waiting = {part: None}
        while waiting:
            last = next(reversed(waiting))
            needed = (first[name] for name in sorted(last.uses) if name in first)
            if earlier := next((each for each in needed if each not in ordered and each not in waiting), None):
                waiting[earlier] = None
            else:
                ordered.setdefault(waiting.popitem()[0])
    return list(ordered)

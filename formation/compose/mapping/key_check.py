"""Compares every key of a project with the table in `keys`, so that none is dropped without a word."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache

from formation.compose.definition import Location
from formation.compose.load.model import Node, Report
from formation.compose.mapping.keys import CHILDREN, SERVICE, Row, Support
from formation.core.units import format_names

EXTENSION = "x-formation"
_EXTENSION_PARENTS = ("", SERVICE, "volumes.*")
_SHOWN_COUNT_MAX = 4


class Findings(Report):
    """A report that also gathers the keys without effect, for one warning about all of them."""

    def __init__(self) -> None:
        super().__init__()
        self._harmless: dict[str, list[Location]] = {}

    def no_effect(self, key: str, location: Location) -> None:
        """Record a key that is not needed, or whose absence a service does not notice."""
        self._harmless.setdefault(key, []).append(location)

    def has_effect(self, key: str, location: Location) -> None:
        """Take back one call of `no_effect`, for a key that the mapping honours at this place."""
        if location in (locations := self._harmless.get(key, [])):
            locations.remove(location)
            if not locations:
                del self._harmless[key]

    def summarise(self, *, is_on_host: bool = False) -> None:
        """Add the warning about the keys without effect."""
        if not self._harmless:
            return
        first = next(iter(self._harmless.values()))[0]
        keys = (f"{key} ({_lines(locations, first)})" for key, locations in self._harmless.items())
        self.warn(first, f"no effect {'here' if is_on_host else 'in a VM'}: {', '.join(keys)}")


def _lines(locations: list[Location], first: Location) -> str:
    texts = [*dict.fromkeys(f"line {at.line}" if at.path == first.path else f"{at.path.name}:{at.line}" for at in locations)]
    return texts[0] + (f" and {len(texts) - 1} more" if len(texts) > 1 else "")


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return a hint for an unknown key."""
    names = sorted(known)
    close = difflib.get_close_matches(name[:64].lower(), names, n=1)
    if close:
        return f"did you mean {close[0]}?"
    return f"the keys here are {', '.join(names)}" if len(names) <= 12 else "see the keys in docs/reference/compose.md"


def check_keys(model: Node, inactive_services: Mapping[str, Node], findings: Findings) -> None:
    """Report unknown, refused and ignored keys. In an inactive service, only unknown keys matter."""
    ignored: dict[tuple[str, Row], list[tuple[str, Location]]] = {}
    for row, names, node in _walk(model, "", (), findings):
        key = ".".join(names[2:] if names[0] == "services" else names[:1] + names[2:])
        if names[0] == "services" and len(names) > 4 and names[2] in ("networks", "depends_on"):
            key = ".".join((names[2], *names[4:]))
        if row.support is Support.HARMLESS:
            findings.no_effect(key, node.location)
        elif row.support is Support.IGNORED and node.value:
            ignored.setdefault((key, row), []).append((names[1], node.location))
        elif row.support is Support.REFUSED and node.value:
            hint = row.hint or removal_hint(names[-1])
            findings.error(node.location, f"service {names[1]}: {key} is not supported: {row.note}", hint)
    for (key, row), uses in ignored.items():
        services = format_names((service for service, _ in uses), count_max=_SHOWN_COUNT_MAX)
        findings.warn(uses[0][1], f"service {services}: {key} has no effect: {row.note}", row.hint)
    for name, service in inactive_services.items():
        for _ in _walk(service, SERVICE, ("services", name), findings):
            pass


@lru_cache(maxsize=256)
def _resembles_extension(name: str) -> bool:
    return bool(difflib.get_close_matches(name, [EXTENSION], cutoff=0.85))


def removal_hint(key: str) -> str:
    """Say how to drop a key without editing the file that has it."""
    return f"if the service works without it, write `{key}: !reset null` in compose.override.yaml"


def _walk(node: Node, path: str, names: tuple[str, ...], report: Findings) -> Iterator[tuple[Row, tuple[str, ...], Node]]:
    """Yield each key that has a row, with the names that lead to it, and report those that are unknown."""
    for element in node.elements:
        yield from _walk(element, path, names, report)
    known = CHILDREN.get(path)
    if known is None:
        if f"{path}.*" in CHILDREN:
            for name, child in node.entries.items():
                yield from _walk(child, f"{path}.*", (*names, name), report)
        return
    for name, child in node.entries.items():
        where = ".".join(names) or "the top level"
        if name in known:
            if row := known[name]:
                yield row, (*names, name), child
            yield from _walk(child, f"{path}.{name}".lstrip("."), (*names, name), report)
        elif (path, name) == ("secrets.*", "content") and "environment" in node.entries:
            # The loader has read the variable.
            continue
        elif name == EXTENSION:
            if path not in _EXTENSION_PARENTS:
                report.error(child.location, f"{EXTENSION} is not allowed in {where}", "move it to a service or a volume")
        elif _resembles_extension(name[:64].lower()):
            report.error(child.location, f"unknown key {name!r} in {where}", f"did you mean {EXTENSION}?")
        elif not name.startswith("x-"):
            report.error(child.location, f"unknown key {name[:64]!r} in {where}", suggestion(name, known))
        elif path:
            # At the top level, extensions hold anchors.
            report.no_effect(name, child.location)

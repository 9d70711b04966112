"""Parses the target of a request, and applies its filters. Pure. Invalid input raises `UsageError`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from fnmatch import translate
from functools import lru_cache
from typing import TypeVar
from urllib.parse import parse_qsl, unquote

import msgspec

from formation.core.clock import NS_PER_S
from formation.core.errors import UsageError
from formation.node.features.docker_api.documents import Document, network_id
from formation.node.features.docker_api.events import Event
from formation.node.features.docker_api.listing import EXITED, Container

# Each value is compared with each container.
FILTER_VALUE_COUNT_MAX = 64
# Compiling this many characters of patterns takes up to 20 ms.
PATTERNS_LENGTH_MAX = 1024
# A proxy may send an absolute URL. The documents suit every version, so none is rejected.
_PREFIX = re.compile(r"\A(https?://[^/]*)?(/v[0-9.]+(?=/))?")
_TIME = re.compile(r"(-?[0-9]{1,12})(?:\.([0-9]{1,9})[0-9]*)?")
_PATTERN_PART = re.compile(r"\.\*|\\[./-]|[\w./-]")
_WILDCARDS = {".*": "*", ".": "?"}

Item = TypeVar("Item")
Filters = Mapping[str, Callable[[Item, str], bool]]


class Query:
    """The path of a request without its version, and its parameters."""

    def __init__(self, target: str) -> None:
        path, _, text = target.partition("?")
        self.path = re.sub("/+", "/", unquote(_PREFIX.sub("", path))).removesuffix("/")
        self._values = dict(parse_qsl(text))

    def flag(self, name: str, *, default: bool = False) -> bool:
        """Return a boolean by the engine's rules."""
        return self._values[name].strip().lower() not in ("0", "no", "false", "none") if name in self._values else default

    def count(self, name: str) -> int | None:
        """Return a count; None for `all`, -1 and anything else that is none."""
        text = self._values.get(name, "")
        return int(text) if re.fullmatch("[0-9]{1,18}", text) else None

    def time_ns(self, name: str) -> int | None:
        """Return a Unix time, if there is one."""
        if name not in self._values:
            return None
        if (found := _TIME.fullmatch(self._values[name])) is None:
            raise UsageError(f"{name} is not a Unix time", hint="write seconds, such as 1700000000.5")
        return max(0, int(found[1]) * NS_PER_S + int((found[2] or "").ljust(9, "0")))

    def filters(self) -> dict[str, list[str]]:
        """Return the values of each filter. Clients send them in one of two forms."""
        try:
            given = msgspec.json.decode(self._values.get("filters", "{}"), type=dict[str, list[str] | dict[str, bool]] | None)
        except msgspec.DecodeError as exc:
            raise UsageError("invalid filter", hint='write JSON such as {"label": ["a=b"]}') from exc
        filters = {name: list(values) for name, values in (given or {}).items() if values}
        if sum(map(len, filters.values())) > FILTER_VALUE_COUNT_MAX:
            raise UsageError(f"the filters have more than {FILTER_VALUE_COUNT_MAX} values", hint="send several requests")
        if sum(map(len, filters.get("name", ()))) > PATTERNS_LENGTH_MAX:
            raise UsageError(f"the name filters have more than {PATTERNS_LENGTH_MAX} characters", hint="send several requests")
        return filters

    def selector(self, known: Filters[Item]) -> Callable[[Item], bool]:
        """Return the test of an item. As in Docker, it needs all of the labels, and one value of each other filter."""
        filters = self.filters()
        if unknown := filters.keys() - known.keys():
            raise UsageError(f"invalid filter {min(unknown)[:40]!r}", hint=f"Formation has {', '.join(known)}")

        def passes(item: Item, name: str) -> bool:
            results = (known[name](item, value) for value in filters[name])
            return all(results) if name == "label" else any(results)

        return lambda item: all(passes(item, name) for name in filters)


def _has_label(labels: Mapping[str, str], text: str) -> bool:
    name, equals, value = text.partition("=")
    return labels.get(name) == value if equals else name in labels


def _is_image(container: Container, text: str) -> bool:
    spec = container.record.spec
    return text in (spec.image, spec.image_name, spec.image_name.rpartition(":")[0])


def _has_name(name: str, pattern: str) -> bool:
    return bool(_compile(pattern).match(name) or _compile(pattern).match(f"/{name}"))


@lru_cache(maxsize=FILTER_VALUE_COUNT_MAX)
def _compile(pattern: str) -> re.Pattern[str]:
    """Docker takes a regular expression. One from a guest could take Python for ever, so it must amount to a few globs."""
    return re.compile("|".join(translate(_as_glob(each)) for each in pattern.split("|")))


def _as_glob(pattern: str) -> str:
    inner = pattern.removeprefix("^").removeprefix("/?").removesuffix("$")
    if "".join(parts := _PATTERN_PART.findall(inner)) != inner:
        raise UsageError("this name filter is not supported", hint="of a regular expression, use only ^ $ . .* and |")
    glob = "".join(_WILDCARDS.get(part, part[-1]) for part in parts)
    return f"{'' if pattern.startswith('^') else '*'}{glob}{'' if pattern.endswith('$') else '*'}"


CONTAINER_FILTERS: Filters[Container] = {
    "ancestor": _is_image,
    "exited": lambda each, text: each.state == EXITED and text == str(each.record.status.exit_status or 0),
    "health": lambda each, text: text == (each.health or "none"),
    "id": lambda each, text: each.id.startswith(text),
    "label": lambda each, text: _has_label(each.labels, text),
    "name": lambda each, text: _has_name(each.name, text),
    "network": lambda each, text: any(text in (name, network_id(name)) for name in each.networks),
    "status": lambda each, text: text == each.state,
}
NETWORK_FILTERS: Filters[Document] = {
    "driver": lambda each, text: text == each["Driver"],
    "id": lambda each, text: each["Id"].startswith(text),
    "label": lambda each, text: _has_label(each["Labels"], text),
    "name": lambda each, text: _has_name(each["Name"], text),
    "scope": lambda each, text: text == each["Scope"],
    "type": lambda _, text: text == "custom",
}
EVENT_FILTERS: Filters[Event] = {
    "container": lambda each, text: each.container.id.startswith(text) or each.container.name.startswith(text),
    "event": lambda each, text: text in (each.action, each.action.partition(":")[0]),
    "image": lambda each, text: _is_image(each.container, text),
    "label": lambda each, text: _has_label(each.container.labels, text),
    "scope": lambda _, text: text == "local",
    "type": lambda _, text: text == "container",
}

"""Maps the keys that decide a service's architecture."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress

from formation.compose.definition import Platforms
from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.key_check import EXTENSION, removal_hint
from formation.core.errors import UsageError
from formation.core.linux.architecture import ARCHITECTURES, find_architecture
from formation.core.model.images.platform import DEFAULT_VARIABLE, parse_platform

_NAMES = tuple(each.name for each in ARCHITECTURES)
_SUPPORTED = " or ".join(each.platform for each in ARCHITECTURES)
_CONSTRAINT = re.compile(r"node\.platform\.(arch|os) *(==|!=) *(\S+)", re.IGNORECASE)


def map_platforms(draft: Draft) -> Platforms:
    """Return the architectures that all of a service's keys allow."""
    allowed, origin = _NAMES, "platform"
    for key, node, names in _restrictions(draft):
        if not (left := tuple(name for name in allowed if name in names)):
            if allowed != _NAMES:
                draft.error(node, f"{key} excludes linux/{allowed[0]}, which {origin} asks for", "make them agree")
            elif key == "platform":
                draft.error(node, f"platform {node.value} is not supported: guests are {_SUPPORTED}", removal_hint(key))
            else:
                draft.error(node, f"{key} allows no platform of guests", f"allow {_SUPPORTED}")
        elif left != allowed:
            allowed, origin = left, key
    default = _architectures(draft.project.environment.get(DEFAULT_VARIABLE, ""))
    return Platforms(
        allowed=() if allowed == _NAMES else allowed,
        origin=origin,
        default=default[0] if len(default) == 1 else "",
        builds_all=bool(draft.node.value_at("build", "platforms")),
    )


def _restrictions(draft: Draft) -> Iterator[tuple[str, Node, Collection[str]]]:
    if (node := draft.node.get("platform")) and node.value:
        yield "platform", node, _architectures(node.value)
    if (node := draft.node.get("build", "platforms")) and node.value:
        yield "build.platforms", node, {name for text in node.plain() for name in _architectures(text)}
    key, has_others = "deploy.placement.constraints", False
    for node in found.elements if (found := draft.node.get(*key.split("."))) else ():
        if (match := _CONSTRAINT.fullmatch(str(node.value).strip())) is None:
            has_others = True
            continue
        is_system, is_equal = match[1].lower() == "os", match[2] == "=="
        named: tuple[str, ...] = ()
        if not is_system:
            named = (str(find_architecture(match[3])),)
        elif match[3].lower() == "linux":
            named = _NAMES
        yield key, node, [name for name in _NAMES if (name in named) == is_equal]
    if has_others:
        message = f"{key} has no effect except for node.platform: Swarm's other node attributes do not exist"
        draft.warn(draft.at(*key.split(".")), message, f"use require or only_on in {EXTENSION}")


def _architectures(platform: str) -> tuple[str, ...]:
    with suppress(UsageError):
        return (found.name,) if (found := parse_platform(platform)) else _NAMES
    return ()

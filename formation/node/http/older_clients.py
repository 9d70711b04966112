"""Leaves the fields out of a response that the client of version 0.2.0 would reject, because it decodes specs strictly."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from formation.core.event.base import release_of
from formation.core.model.workload.sizing import SIZING_SINCE

VERSION_HEADER = "Formation-Version"
_GROWTH_FIELDS = ("is_growing", "is_root_growing")


def for_client(answer: Any, version: str) -> Any:
    """Return a JSON value as a client of this version can decode it. The version is empty if the client sent none."""
    return answer if release_of(version) >= release_of(SIZING_SINCE) else _without_sizing(answer)


def _without_sizing(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_without_sizing(each) for each in value]
    if not isinstance(value, Mapping):
        return value
    is_spec = isinstance(value.get("sizing"), Mapping) and "memory_mib" in value
    kept = {name: each for name, each in value.items() if not (name in _GROWTH_FIELDS and isinstance(each, bool))}
    return {name: _without_sizing(each) for name, each in kept.items() if not (is_spec and name == "sizing")}

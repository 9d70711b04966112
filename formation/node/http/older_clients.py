"""Leaves the fields out of a response that the client of version 0.2.0 would reject, because it decodes specs strictly."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from formation.releases import Capability

VERSION_HEADER = "Formation-Version"
_GROWTH_FIELDS = ("is_growing", "is_root_growing")
# Each field that version 0.3.0 has added, with an older one that identifies its record among the keys that users choose.
_LATER_FIELDS = {
    "sizing": "memory_mib",
    "other_images": "image_name",
    "bound": "service_restart",
    "ulimits": "service_restart",
    "bind_mounts": "may_start_first",
    "other_base_images": "may_start_first",
    "redirects": "has_proxy_protocol",
}


def is_older_client(version: str) -> bool:
    """Whether a client lacks those fields. The version is empty if the client sent none."""
    return not Capability.SIZING.is_in(version)


def for_client(answer: Any, version: str) -> Any:
    """Return a JSON value as a client of this version can decode it."""
    return _without_later_fields(answer) if is_older_client(version) else answer


def _without_later_fields(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_without_later_fields(each) for each in value]
    if not isinstance(value, Mapping):
        return value
    return {name: _without_later_fields(each) for name, each in value.items() if not _is_later(value, name)}


def _is_later(record: Mapping[str, Any], name: str) -> bool:
    if name in _GROWTH_FIELDS:
        return isinstance(record[name], bool)
    if name in ("architecture", "placed_architecture"):
        # The field is a string, like a variable of that name, so its record must have one that is not.
        return "image_name" in record and isinstance(record.get("expose"), list | tuple)
    return name in _LATER_FIELDS and _LATER_FIELDS[name] in record and not isinstance(record[name], str)

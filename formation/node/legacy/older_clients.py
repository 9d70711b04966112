"""Leaves the fields out of a response that an older client would reject, because it decodes specs strictly."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from formation.api.node import ShownNode
from formation.core.model.trial_period import advertised_by
from formation.core.model.workload.guest import GuestOptions
from formation.releases import Capability, release_of

VERSION_HEADER = "Formation-Version"
_GROWTH_FIELDS = ("is_growing", "is_root_growing")
_SPEC_FIELDS_OF_0_4 = ("is_app_vm", "runs_in", "runs_in_id", "root_of", "returning", "restore_failure", "clone_of", "is_sealed")
_ONLY_OFFLINE = msgspec.json.encode(GuestOptions(is_offline=True), order="sorted")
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


def is_own_client(headers: Mapping[str, str]) -> bool:
    """Whether a request comes from Formation's client library. That of version 0.2.0 does not name its version."""
    is_like_0_2 = headers.get("User-Agent", "").startswith("python-httpx/") and headers.get("Accept-Encoding") == "identity"
    return VERSION_HEADER in headers or is_like_0_2


def for_client(answer: Any, version: str) -> Any:
    """Return a JSON value as a client of this version can decode it. The version is empty if the client sent none."""
    if Capability.APP_VMS.is_in(version):
        return answer
    return _without(answer, _is_after_0_3 if Capability.SIZING.is_in(version) else _is_after_0_2)


def node_for_client(node: ShownNode, version: str) -> ShownNode:
    """Keep a client that knows no trial period from using those of its features that the period holds back.

    It chooses them by the nodes' `version`, so it gets the advertised one. `version` is empty if the client sent none.
    """
    advertised = advertised_by(node)
    is_held = Capability.TRIAL_PERIODS.is_absent_from(version) and release_of(advertised) < release_of(version)
    return {**node, "version": advertised} if is_held else node


def _without(value: Any, is_later: Callable[[Mapping[str, Any], str], bool]) -> Any:
    if isinstance(value, list | tuple):
        return [_without(each, is_later) for each in value if not _is_private_route(each)]
    if not isinstance(value, Mapping):
        return value
    if value.get("is_offline") is True and msgspec.json.encode(value, order="sorted") == _ONLY_OFFLINE:
        # An older planner leaves the default options out, and would restart the service for the difference.
        return None
    return {name: _without(each, is_later) for name, each in value.items() if not is_later(value, name)}


def _is_private_route(value: Any) -> bool:
    """An older client must not see such a route of a release, because its rollback would publish it to everyone."""
    return isinstance(value, Mapping) and "has_proxy_protocol" in value and value.get("is_private") is True


def _is_after_0_3(record: Mapping[str, Any], name: str) -> bool:
    if name == "is_private":
        return isinstance(record.get("has_proxy_protocol"), bool)
    if name == "required_vm":
        return isinstance(record.get("may_start_first"), bool)
    if name == "lan":
        return isinstance(record.get("is_asleep"), bool)
    if name == "saved":
        return isinstance(record.get("revision"), int)
    if name == "container":
        return "service_restart" in record and isinstance(record[name], Mapping)
    if name == "is_offline":
        return "service_restart" in record and isinstance(record[name], bool)
    return name in _SPEC_FIELDS_OF_0_4 and _is_spec(record)


def _is_after_0_2(record: Mapping[str, Any], name: str) -> bool:
    if _is_after_0_3(record, name):
        return True
    if name in _GROWTH_FIELDS:
        return isinstance(record[name], bool)
    if name in ("architecture", "placed_architecture"):
        return _is_spec(record)
    return name in _LATER_FIELDS and _LATER_FIELDS[name] in record and not isinstance(record[name], str)


def _is_spec(record: Mapping[str, Any]) -> bool:
    """Variables may have the names of a spec's fields, but they are all strings."""
    return "image_name" in record and isinstance(record.get("expose"), list | tuple)

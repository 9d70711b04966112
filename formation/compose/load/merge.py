"""Merges a later file, or an extending service, into an earlier one. Both are in the long syntax.

Mappings merge by key, and lists are appended. An item that describes the same thing as an earlier one replaces it. `!reset`
removes a key, and `!override` replaces its value. Unlike in Compose, `x-formation` merges by key, but its lists are replaced.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import replace

from formation.compose.load.model import Node

Keys = tuple[str, ...]

# By the path below a service.
_REPLACED = {("command",), ("entrypoint",), ("healthcheck", "test")}
_IDENTITIES: dict[Keys, Keys] = {
    ("volumes",): ("target",),
    ("devices",): ("target",),
    ("secrets",): ("target",),
    ("configs",): ("target",),
    ("ports",): ("host_ip", "published", "target", "protocol"),
    ("env_file",): ("path",),
    ("build", "secrets"): ("source", "target"),
}
_SETS = {
    *("cap_add", "cap_drop", "dns", "dns_opt", "dns_search", "expose", "links", "profiles", "tmpfs", "aliases", "tags"),
    *("security_opt", "group_add", "volumes_from", "external_links", "link_local_ips"),
}


def merge(base: Node, override: Node, keys: Keys = ()) -> Node:
    """Return the merged value at the path `keys`. Tags stay, because the result may be merged into yet another value."""
    in_service = keys[2:] if keys[:1] == ("services",) else ()
    if override.tag or base.tag == "!reset":
        return override if override.tag else replace(override, tag="!override")
    if override.value is None and isinstance(base.value, dict | list):
        return base
    is_foreign = (
        bool(keys) and keys[-1].startswith("x-") and keys[-1] != "x-formation" and len(keys) != len(("services", "name"))
    )
    if in_service in _REPLACED or is_foreign or (in_service == ("logging",) and _has_other_driver(base, override)):
        return override
    if isinstance(base.value, dict) and isinstance(override.value, dict):
        entries = dict(base.value)
        for key, each in override.value.items():
            entries[key] = merge(entries[key], each, (*keys, key)) if key in entries else each
        return base.with_value(entries)
    if isinstance(base.value, list) and isinstance(override.value, list) and "x-formation" not in keys:
        return base.with_value([*base.value, *override.value])
    return override


def settle(node: Node, keys: Keys = ()) -> Node:
    """Finish merging: remove what `!reset` marks, all tags, and the items that later ones replace."""
    value = node.value
    if isinstance(value, dict):
        value = {key: settle(each, (*keys, key)) for key, each in value.items() if each.tag != "!reset"}
    elif isinstance(value, list):
        unique = {_identity(each, index, keys): each for index, each in enumerate(value) if each.tag != "!reset"}
        value = [settle(each, (*keys, "")) for each in unique.values()]
    elif not node.tag:
        return node
    return replace(node, value=value, tag="")


def _has_other_driver(base: Node, override: Node) -> bool:
    drivers = base.value_at("driver"), override.value_at("driver")
    return None not in drivers and drivers[0] != drivers[1]


def _identity(item: Node, index: int, keys: Keys) -> Hashable:
    if keys[:1] != ("services",):
        return index
    if keys[2:] in _IDENTITIES and isinstance(item.value, dict):
        defaults = {"host_ip": "0.0.0.0"}  # noqa: S104 - nothing is bound here
        return tuple(str(item.value_at(key, default=defaults.get(key))) for key in _IDENTITIES[keys[2:]])
    is_set = keys[-1] in _SETS or keys[2:3] == ("extra_hosts",)
    return item.value if is_set and isinstance(item.value, str) else index

"""Reads the entries of a service's `volumes`."""

from __future__ import annotations

import math
import posixpath
import re
from dataclasses import dataclass, field, replace
from typing import Any

from formation.compose.load.model import InvalidValueError, Node
from formation.compose.load.values import parse_size
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import MOUNT_OPTIONS, read_options
from formation.compose.mapping.key_check import EXTENSION, suggestion
from formation.core.model.workload.guest import Tmpfs
from formation.core.units import MIB

_ACTIONS = ("data", "separate", "host", "copy", "volume", "skip")


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Mount:
    """An entry of a service's `volumes`, with what `x-formation` says about it."""

    draft: Draft
    node: Node
    target: str
    is_read_only: bool
    action: str = ""
    """One of `_ACTIONS`; empty: decide by the source."""
    options: dict[str, Any] = field(default_factory=dict)
    lender: str = ""
    """The service whose entry this is, if `volumes_from` has brought it."""

    def override(self, value: str) -> str:
        """Return the text that sets this mount's treatment."""
        return f"`{EXTENSION}: {{mounts: {{{self.target}: {value}}}}}`"


def read_mounts(draft: Draft) -> list[Mount]:
    """Return the mounts that are valid and not skipped. A service's own ones cover those of `volumes_from`."""
    borrowed = {
        mount.target: replace(mount, draft=draft, lender=lender.name, is_read_only=mount.is_read_only or is_read_only)
        for lender, is_read_only in draft.volumes_from
        for mount in _own_mounts(lender)
        if mount.node.value_at("type") != "tmpfs"
    }
    draft.findings.spend(draft.node.location, count=len(borrowed))
    return list((borrowed | {mount.target: mount for mount in _own_mounts(draft)}).values())


def _own_mounts(draft: Draft) -> list[Mount]:
    overrides = {normalised(path): node for path, node in draft.setting("mounts", {}).items()}
    # As in Docker, the last mount at a path wins.
    nodes = {normalised(node.value_at("target", default="")): node for node in draft.at("volumes").elements}
    for path in overrides.keys() - nodes.keys():
        draft.error(
            overrides[path], f"{EXTENSION}.mounts: nothing is mounted at {path}", suggestion(path, nodes) if nodes else ""
        )
    mounts = []
    for target, node in nodes.items():
        action, options, override = "", {}, overrides.get(target)
        if override is not None and isinstance(override.value, dict):
            settings = read_options(
                override, MOUNT_OPTIONS, f"service {draft.name}: {EXTENSION}.mounts.{target}", draft.findings
            )
            options = {name: setting.value for name, setting in settings.items()}
            if len(options) > 1:
                draft.error(override, f"{EXTENSION}.mounts.{target}: {' and '.join(options)} exclude each other", "keep one")
        elif override is not None and override.value in _ACTIONS:
            action = override.value
        elif override is not None:
            hint = f"write {', '.join(_ACTIONS)}, or a mapping with {' or '.join(MOUNT_OPTIONS)}"
            draft.error(override, f"{EXTENSION}.mounts.{target}: unknown treatment", hint)
            continue
        is_read_only = node.value_at("read_only", default=False)
        mount = Mount(draft=draft, node=node, target=target, is_read_only=is_read_only, action=action, options=options)
        if action != "skip" and (not target.startswith("/") or target == "/"):
            draft.error(node, f"{target[:80]!r} is not a valid mount point", "use an absolute path below /")
        elif action != "skip":
            mounts.append(mount)
    return mounts


def normalised(path: str) -> str:
    """Return a path in the guest as the kernel resolves it."""
    return re.sub("^/+", "/", posixpath.normpath(path))


def map_tmpfs(draft: Draft, path: str, node: Node, options: str) -> None:
    """Add a tmpfs with these mount options."""
    size_bytes, others = 0, {}
    for option in filter(None, options.split(",")):
        name, _, value = option.partition("=")
        if name == "size" and not value.endswith("%"):
            try:
                size_bytes = parse_size(value)
            except InvalidValueError as exc:
                draft.error(node, f"tmpfs size: {exc.message}", exc.hint)
        else:
            others[option] = node
    add_tmpfs(draft, path, size_bytes)
    draft.tmpfs_options[path] = others


def add_tmpfs(draft: Draft, path: str, size_bytes: int) -> None:
    """Put a directory into the guest's memory."""
    others = tuple(each for each in draft.guest.get("tmpfs", ()) if each.path != path)
    draft.guest["tmpfs"] = (*others, Tmpfs(path=path, size_mib=math.ceil(size_bytes / MIB)))

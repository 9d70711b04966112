"""Treats a named volume that `driver_opts` binds to a directory as a bind mount of that directory."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from formation.compose import names
from formation.compose.history import History
from formation.compose.load.model import Node
from formation.compose.mapping.host_paths import Content, content_of, is_placeholder, resolved
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.storage.mount import Mount


def is_bound(volume: Node) -> bool:
    """Whether a top-level volume is a directory of the Docker host."""
    flags = str(volume.value_at("driver_opts", "o", default="")).split(",")
    return volume.value_at("driver", default="local") == "local" and not {"bind", "rbind"}.isdisjoint(flags)


def as_bind_mount(mount: Mount, history: History) -> Mount:
    """Return the bind mount that a mount stands for, or else that mount itself."""
    draft, key = mount.draft, mount.node.value_at("source", default="")
    volume = draft.project.section("volumes").get(key) if mount.node.value_at("type") == "volume" else None
    if volume is None or not is_bound(volume) or mount.action == "volume" or volume.get(EXTENSION, "share"):
        return mount
    if (device := volume.get("driver_opts", "device")) is None or not device.value:
        return mount
    directory, written = draft.project.directory, str(device.value)
    path = Path(os.path.normpath(directory / written / mount.node.value_at("volume", "subpath", default="")))
    if is_placeholder(path, draft.project.confinement) or not draft.project.allows_path(path, device.location, draft.findings):
        return mount
    if not mount.action and all(resolved(directory / each.source) != resolved(path) for each in history.bind_mounts):
        # Docker fills an empty directory from the image, which only a volume does here. That volume then has the data.
        has_volume = names.volume_name(volume.value_at("name") or f"{draft.app}_{key}") in history.volumes
        if has_volume or content_of(path) in (Content.ABSENT, Content.EMPTY):
            return mount
    source = replace(device, value=str(path), written=written)
    flags = str(volume.value_at("driver_opts", "o")).split(",")
    node = mount.node.derive(mount.node.entries | {"type": "bind", "source": source})
    return replace(mount, node=node, is_read_only=mount.is_read_only or "ro" in flags)

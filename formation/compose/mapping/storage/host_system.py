"""Gives a service that runs on the host one of that host's devices or system paths."""

from __future__ import annotations

import re

from msgspec.structs import replace

from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.host_paths import is_engine_path, is_video_accelerator
from formation.core.model.guest_path import is_at_or_below
from formation.core.model.workload.host.access import (
    PERMISSION_LENGTH_MAX,
    is_device,
)
from formation.core.model.workload.host.on_host import HostDevice, HostMount

_RUN_DIRECTORIES = ("/run", "/var/run")
# Devices and sockets work although their mount is read-only.
_NOT_WRITTEN = re.compile(r"/dev(/.*)?|/(var/)?run/.*|/tmp/\.X11-unix.*|.*\.sock(et)?")


def add_host_device(draft: Draft, node: Node, *, source: str, target: str, access: str = "rwm") -> None:
    """Give a service a device file, or a directory of them."""
    if not re.fullmatch("[rwm]{1,3}", access):
        draft.error(node, f"{access[:40]!r} is not a device's permissions", "write some of r, w and m")
    elif not is_device(target):
        # A container's root is mounted without devices.
        draft.error(node, f"the device {source[:80]} cannot be at {target[:80]!r}", "give it a path below /dev")
    elif _is_valid(draft, node, source, target):
        device = HostDevice(source=source, path=target, access=access, is_optional=is_video_accelerator(source))
        draft.host = replace(draft.host, devices=(*(each for each in draft.host.devices if each.path != target), device))


def add_host_mount(draft: Draft, node: Node, *, source: str, target: str) -> None:
    """Give a service a path of the host's system."""
    if source in _RUN_DIRECTORIES and target in _RUN_DIRECTORIES:
        # The runtime has its own files there. Such a mount is meant for the engine's socket.
        draft.docker_sockets[f"{target}/docker.sock"] = node
        draft.warn(node, f"of {source}, it gets only the Docker socket", "mount any other socket by its own path")
    elif any(target == each or is_at_or_below(target, f"{each}/formation") for each in _RUN_DIRECTORIES):
        draft.error(node, f"{target[:80]} is reserved for the runtime", "choose another mount point")
    elif _is_valid(draft, node, source, target):
        draft.host = replace(draft.host, mounts=(*draft.host.mounts, HostMount(source=source, path=target)))
        if propagation := node.get("bind", "propagation"):
            # A system path always follows the host's mounts.
            draft.findings.has_effect("volumes.bind.propagation", propagation.location)
        if is_engine_path(source):
            message = f"{source} belongs to another container engine, so it finds none of Formation's apps there"
            draft.warn(node, message, "let it read them through the Docker socket", is_limitation=True)
        elif not (node.value_at("read_only") or _NOT_WRITTEN.fullmatch(source)):
            hint = "add :ro, or if it must write there, mount a directory outside the system"
            message = f"{source} is mounted read-only, like all of the host's system"
            # Monitors often mount these two without :ro, but only read them.
            draft.warn(node, message, hint, is_limitation=source not in ("/proc", "/sys"))


def _is_valid(draft: Draft, node: Node, *paths: str) -> bool:
    invalid = [
        each for each in paths if not (each.startswith("/") and each.isprintable() and len(each) < PERMISSION_LENGTH_MAX)
    ]
    if invalid:
        draft.error(node, f"{invalid[0][:80]!r} is not a valid path", "write an absolute path")
    return not invalid

"""Replaces or refuses the mounts of a Docker host's own files."""

from __future__ import annotations

import re

from formation.compose.definition import Omission
from formation.compose.mapping.host_paths import ZONE_PATHS, HostPath, host_dependency, is_provided, is_video_accelerator
from formation.compose.mapping.kernel import map_kernel_file
from formation.compose.mapping.known_images import feature_of_socket
from formation.compose.mapping.storage.docker_api import is_docker_socket
from formation.compose.mapping.storage.host_system import add_host_device, add_host_mount
from formation.compose.mapping.storage.mount import Mount, map_tmpfs
from formation.compose.mapping.storage.serial import add_serial_device, is_serial
from formation.compose.mapping.storage.volume_uses import Use, Uses
from formation.core.model.workload.host.access import is_device
from formation.core.model.workload.private import PrivateFile

_SCRATCH = re.compile(r"/tmp|/dev/shm(/.*)?")  # noqa: S108 - it only recognises them


def map_system_mount(uses: Uses, mount: Mount, source: HostPath) -> bool:
    """Handle a mount of the host's own files, and return whether this is one."""
    draft = mount.draft
    omission = Omission(mount.lender or draft.name, "mounts", mount.target)
    path = "" if source.is_unset or source.is_local else str(source.path)
    if map_kernel_file(draft, mount.node, source=path, target=mount.target):
        return True
    if is_docker_socket(mount.node):
        draft.docker_sockets[mount.target] = mount.node
    elif path and mount.target in ZONE_PATHS:
        draft.zone_paths.append(mount.target)
        draft.mounted_zone = path.partition("/zoneinfo/")[2] or draft.mounted_zone
    elif _SCRATCH.fullmatch(path):
        uses.all.append(Use(mount=mount, place=path, origin=path, is_directory=False))
        if mount.target == path:
            draft.findings.no_effect(f"the mount of {path}", mount.node.location)
        else:
            draft.warn(mount.node, f"{path} is replaced by a directory in memory")
            map_tmpfs(draft, mount.target, mount.node, "exec")
    elif (mount.target == path and is_provided(source.path)) or {path, mount.target} == {"/dev/random", "/dev/urandom"}:
        draft.findings.no_effect(f"the mount of {path}", mount.node.location)
    elif is_video_accelerator(path) and draft.is_on_host and is_device(mount.target):
        add_host_device(draft, mount.node, source=path, target=mount.target)
    elif is_video_accelerator(path):
        draft.omit(mount.node, f"{path} is not mounted, so it runs without hardware acceleration for video", omission)
    elif path != "/dev/null" and is_serial(path, mount.target):
        add_serial_device(draft, mount.node, source=path, target=mount.target)
    elif path == "/dev/null":
        draft.files.append(PrivateFile(path=mount.target, content=b""))
    elif path and draft.is_on_host and (host_dependency(source, mount.target) or _is_read_below_dev(mount)):
        add_host_mount(draft, mount.node, source=path, target=mount.target)
    elif path and (feature := feature_of_socket(draft.image_name, source.path.name)):
        draft.omit(mount.node, f"{path} is not mounted, so it runs without {feature}", omission)
    elif why := host_dependency(source, mount.target):
        draft.refuse(mount.node, f"{source.identity} cannot be mounted: {why}", omission)
    else:
        return False
    return True


def _is_read_below_dev(mount: Mount) -> bool:
    """Dashboards mount a disk's directory at its device's name to show its free space. A host folder cannot be there."""
    return mount.is_read_only and mount.target.startswith("/dev/") and not _SCRATCH.fullmatch(mount.target)

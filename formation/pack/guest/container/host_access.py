"""What a container on the host has of that host, as its node has found it at the start."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from formation.core.codec import sha256

HOST_MOUNTS = "/run/formation/host"
"""Where the runtime has the paths from `BootedVm.show_host_path`, and its shares."""
NETWORK_MOUNT = "network"
"""The name of the host's network namespace there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceRule:
    """Devices that a container may open."""

    kind: str
    """`c`, `b`, or `a` for both."""
    major: int | None
    minor: int | None
    """None: any."""
    access: str = "rwm"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceFile:
    """A copy of one of the host's device files."""

    path: str
    rule: DeviceRule
    mode: int
    uid: int
    gid: int


@dataclass(slots=True, kw_only=True)
class HostView:
    """All paths except the values of `mounts` are in the container."""

    devices: list[DeviceFile] = field(default_factory=list)
    rules: list[DeviceRule] = field(default_factory=list)
    """For the devices that it reaches through a mount, or creates itself."""
    mounts: dict[str, Path | None] = field(default_factory=dict)
    """None: the host lacks the path, so it is an empty directory."""
    directories: frozenset[str] = frozenset()
    """Those of `mounts` that are."""
    silent_ports: tuple[str, ...] = ()
    """Where a clone has a pseudo-terminal of its own in place of a serial device."""
    env: dict[str, str] = field(default_factory=dict)
    library_directories: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    resolver: bytes = b""
    """The host's /etc/resolv.conf, for a container in its network."""
    hosts: tuple[str, ...] = ()
    """For such a container, the lines of the host's /etc/hosts."""
    hostname: str = ""
    controllers: frozenset[str] = frozenset()
    """Those of cgroup v2 that the host has."""
    capability_mask: int = -1
    """Those that the node can pass on. One in a container lacks some."""
    hard_limits: dict[str, int] = field(default_factory=dict)
    """By the name of a resource, the node's own limit if it cannot raise that."""
    identity: str = ""
    """It changes when one of its devices is plugged in again, or a disk is mounted or unmounted in one of its paths."""

    def shown_paths(self, service: str) -> Mapping[str, Path]:
        """Return what the runtime must be shown before the container starts, by name."""
        return {mount_name(service, path): source for path, source in self.mounts.items() if source is not None}


def mount_name(service: str, path: str) -> str:
    """Return the name in `HOST_MOUNTS` of what a service has at a path."""
    return f"path-{sha256(f'{service} {path}'.encode()).hex()[:24]}"

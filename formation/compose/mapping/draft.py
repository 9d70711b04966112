"""A service while it is being mapped."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from formation.compose.definition import AccessRequest, CopiedPath, Grouping, HostFolder, Omission
from formation.compose.load.model import Node, Project
from formation.compose.mapping.extension import Setting
from formation.compose.mapping.key_check import Findings
from formation.core.app import BindMount, Route
from formation.core.errors import UsageError
from formation.core.model.images.tag import short_name
from formation.core.model.workload.host.access import parse_permission
from formation.core.model.workload.host.attached import NasMount, SerialDevice
from formation.core.model.workload.host.lan import LanOptions
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.host.relayed_ports import RelayedPorts
from formation.core.model.workload.kernel_modules import KernelFile
from formation.core.model.workload.private import PrivateFile
from formation.core.spec import PortMap

REFERENCE_PREFIXES = ("service:", "container:")
"""Begin a value that names another service's namespace."""


@dataclass(slots=True, kw_only=True, eq=False)
class Draft:
    """The input of one service's mapping, and the parts of the result that the steps have filled in."""

    project: Project
    findings: Findings
    app: str
    name: str
    vm_name: str
    node: Node
    settings: Mapping[str, Setting]
    """Its `x-formation`, over the top level's."""

    fields: dict[str, Any] = field(default_factory=dict)
    """The fields collected so far for the service's `VmSubmitted` event."""
    guest: dict[str, Any] = field(default_factory=dict)
    """The fields collected so far for the service's `GuestOptions`."""
    private: dict[str, Any] = field(default_factory=dict, repr=False)
    """The fields collected so far for the service's `PrivateConfig`, except `files`."""
    health_timing: dict[str, int] | None = None
    files: list[PrivateFile] = field(default_factory=list)
    copied: list[CopiedPath] = field(default_factory=list)
    folders: list[HostFolder] = field(default_factory=list)
    access: list[AccessRequest] = field(default_factory=list)
    outside_files: list[Path] = field(default_factory=list)
    bind_mounts: list[BindMount] = field(default_factory=list)
    bind_sources: dict[str, Path] = field(default_factory=dict)
    sharing_risks: dict[str, str] = field(default_factory=dict)
    aliases: dict[str, tuple[str, ...]] = field(default_factory=dict)
    routes: list[Route] = field(default_factory=list)
    node_ports: list[PortMap] = field(default_factory=list)
    relayed_ports: list[RelayedPorts] = field(default_factory=list)
    zone_paths: list[str] = field(default_factory=list)
    """Where it mounts the host's time zone."""
    mounted_zone: str = ""
    """The zone whose file it mounts there, if it names one."""
    is_on_host: bool = False
    """Its app runs on the host, and it has no setting that needs a VM."""
    host: OnHost = field(default_factory=OnHost)
    lan: LanOptions | None = None
    needs_modules: bool = False
    """Its VM needs the kernel's optional modules."""
    kernel_files: dict[str, KernelFile] = field(default_factory=dict)
    docker_sockets: dict[str, Node] = field(default_factory=dict)
    """The paths at which it mounts the Docker socket."""
    grouping: Grouping = field(default_factory=Grouping)
    namespaces: dict[str, Draft] = field(default_factory=dict, repr=False)
    """The service whose namespace it joins, by the key that says so."""
    volumes_from: list[tuple[Draft, bool]] = field(default_factory=list, repr=False)
    """The services whose mounts it also has, directly or not, each with whether it may only read them."""
    implied_dependencies: dict[str, Draft] = field(default_factory=dict, repr=False)
    """The services that start before it although its `depends_on` does not list them."""
    tmpfs_options: dict[str, dict[str, Node]] = field(default_factory=dict)
    """For each tmpfs, its options other than a size in bytes, and where they are written."""
    nas_mounts: list[NasMount] = field(default_factory=list)
    serial_devices: list[SerialDevice] = field(default_factory=list)
    unfilled_paths: dict[str, Node] = field(default_factory=dict)
    """The mount points of its volumes with `nocopy`."""

    def setting(self, name: str, default: Any = None) -> Any:
        """Return a value of `x-formation`."""
        return self.settings[name].value if name in self.settings else default

    def own_setting(self, name: str) -> Any:
        """Return a value of the service's own `x-formation`, or None."""
        return self.settings[name].value if name in self.settings and not self.settings[name].is_default else None

    def at(self, *keys: str) -> Node:
        """Return the node below these keys, or the service if there is none, as the place of a finding."""
        return self.node.get(*keys) or self.node

    def error(self, node: Node, message: str, hint: str = "") -> None:
        """Record why the service cannot be deployed."""
        self.findings.error(node.location, f"service {self.name}: {message}", hint)

    def warn(self, node: Node, message: str, hint: str = "", *, is_limitation: bool = False) -> None:
        """Record how the service will differ from its container."""
        self.findings.warn(node.location, f"service {self.name}: {message}", hint, is_limitation=is_limitation)

    def refuse(self, node: Node, message: str, omission: Omission, *, alternative: str = "") -> None:
        """Record that a VM cannot have something, without which the service may not work."""
        hint = "if the service works without it, run formation plan --write-override" + (alternative and f"; or {alternative}")
        self.findings.error(node.location, f"service {self.name}: {message}", hint, omission=omission)

    def omit(self, node: Node, message: str, omission: Omission) -> None:
        """Record that a VM cannot have something, without which the service is known to run."""
        self.findings.warn(node.location, f"service {self.name}: {message}", is_limitation=True, omission=omission)

    def request_access(self, node: Node, permission: str, origin: str, *, is_required: bool = False) -> None:
        """Record that the service asks for a permission. The arguments are as in `AccessRequest`."""
        with self.checking(node):
            request = AccessRequest(
                permission=parse_permission(permission),
                service=self.name,
                location=node.location,
                origin=origin,
                is_required=is_required,
            )
            self.access.append(request)

    @contextmanager
    def checking(self, node: Node) -> Iterator[None]:
        """Record a UsageError in the block as an error at `node`, and continue after the block."""
        try:
            yield
        except UsageError as exc:
            self.error(node, exc.message, exc.hint)

    @property
    def image_name(self) -> str:
        """The image's repository without its registry, owner and tag, such as `postgres`."""
        return short_name(str(self.node.value_at("image", default="")))

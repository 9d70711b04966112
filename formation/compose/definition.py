"""An app as its files describe it, before images are resolved and secrets are digested."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from formation.compose.history import History
from formation.core.app import BindMount, Route
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.model.workload.private import PrivateConfig
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.spec import PortMap

# The file is sparse, but its whole size counts against a node's capacity.
VOLUME_GIB_DEFAULT = 4
"""The size of a volume that would grow, while a member is too old for that."""


@dataclass(frozen=True, slots=True)
class Location:
    """A line of a file."""

    path: Path
    line: int
    """Lines are numbered from 1; 0 means the whole file."""

    def __str__(self) -> str:
        return f"{self.path}:{self.line}" if self.line else str(self.path)


@dataclass(frozen=True, slots=True)
class Omission:
    """A part of a service that an option of `x-formation` can leave out."""

    service: str
    option: Literal["mounts", "gpus", "without"]
    name: str
    """A mount point, a device or a key."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A warning or an error. It never quotes a value that may be a secret."""

    location: Location
    message: str
    hint: str = ""
    is_limitation: bool = False
    """Although this is only a warning, the service loses one of its functions."""
    omission: Omission | None = None
    """What to leave out so that the finding goes away."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessRequest:
    """A permission that a service asks for. It grants nothing."""

    permission: str
    """As in `formation.core.model.workload.host.access`."""
    service: str
    location: Location
    origin: str
    """What in the file asks for it, such as `the variable MQTT_URL`."""
    is_required: bool = False
    """The service does not start without it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Build:
    """How to build an image from a Dockerfile or a Formfile."""

    context: Path | str
    """An absolute directory, or the URL of a Git repository."""
    dockerfile: str = "Dockerfile"
    """Relative to the context, or absolute."""
    dockerfile_inline: str = ""
    target: str = ""
    args: Mapping[str, str] = field(default_factory=dict, repr=False)
    secrets: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    additional_contexts: Mapping[str, str] = field(default_factory=dict)
    network: str = ""
    no_cache: bool = False
    pull: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Platforms:
    """What the files say about a service's architecture. Architectures are names, such as `arm64`."""

    allowed: tuple[str, ...] = ()
    """Empty: any."""
    origin: str = "platform"
    """The key that restricts them."""
    default: str = ""
    """The one to take if there is a choice."""
    builds_all: bool = False
    """Its image is built for each one that a node runs, and not only for the best."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CopiedPath:
    """A file or directory of this machine that each release copies into a guest."""

    source: Path
    path: str
    is_read_only: bool
    volume: str = ""
    """For a writable directory, the volume that keeps what the service writes. It is also among the service's volumes."""
    excluded: tuple[str, ...] = ()
    """Relative paths of the directories in it whose content is stored elsewhere."""
    may_be_absent: bool = False
    """If the source does not exist, the guest gets an empty directory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFolder:
    """A directory that a service uses where it is, on its node. It is also among the service's shares."""

    source: Path
    """Absolute and resolved. It may exist only on the node's machine."""
    path: str
    is_read_only: bool
    origin: str
    """The path as the user knows it."""
    is_file: bool = False
    is_new: bool = False
    """It does not exist, and its offer creates it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeDefinition:
    """A named volume of an app."""

    name: str
    """Its name in the account."""
    origin: str
    """The name or path in the Compose file, for display."""
    size_gib: int
    is_external: bool = False
    """It must exist, and is never deleted with the app."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Grouping:
    """Whether a service runs in the app VM, and why."""

    is_container: bool = False
    reason: str = ""
    """A clause such as `it has replicas`; empty if the service follows its app."""
    required_vm: Literal["shared", "own"] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceDefinition:
    """One service of an app. That of a container still has the volumes and settings which its app VM takes over."""

    name: str
    """The service's name in the Compose file."""
    location: Location
    image: str
    """The image reference as written. A short name means Docker Hub. May be empty with `build`."""
    build: Build | None = None
    pull: Literal["missing", "always", "never", "build"] = "missing"
    platforms: Platforms = Platforms()
    fields: Mapping[str, Any]
    """The fields of `VmSubmitted` that the files decide, always with `name`. The image provides `health` if it is absent."""
    health_timing: Mapping[str, int] | None = None
    """The timing fields of `HealthCheck` that the files set. The image's check provides the others; None: it does not."""
    restarts_with: tuple[str, ...] = ()
    """The services after whose update it restarts."""
    private: PrivateConfig = field(default_factory=PrivateConfig)
    copied: tuple[CopiedPath, ...] = ()
    folders: tuple[HostFolder, ...] = ()
    access: tuple[AccessRequest, ...] = ()
    outside_files: tuple[Path, ...] = ()
    """The files from outside the project that it would get for the first time, which needs the user's consent."""
    bind_mounts: tuple[BindMount, ...] = ()
    bind_sources: Mapping[str, Path] = field(default_factory=dict)
    """The resolved path of each bind mount, by its path in the guest."""
    sharing_risks: Mapping[str, str] = field(default_factory=dict)
    """For a shared volume, why a network file system may not suit this service's files."""
    aliases: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Its DNS names, by network."""
    routes: tuple[Route, ...] = ()
    node_ports: tuple[PortMap, ...] = ()
    """The published ports that the owner's other nodes do not answer on."""
    may_start_first: bool = True
    publishes_exposed_ports: bool = False
    """Each port that the image exposes is published under the same number."""
    volume_size_gib: int = VOLUME_GIB_DEFAULT
    """The size of the volumes for its image's `VOLUME` paths."""
    has_volume_size: bool = False
    """The files state that size. Otherwise those volumes grow."""
    grouping: Grouping = Grouping()
    container: ContainerOptions | None = None
    needs_modules: bool = False
    """Its VM needs the kernel's optional modules."""
    volumes_from: Mapping[str, bool] = field(default_factory=dict)
    """The services whose images' volumes it also mounts, each with whether it may only read them."""
    lends_volumes: bool = False
    """It is in another service's `volumes_from`."""


@dataclass(slots=True, kw_only=True)
class Confinement:
    """The paths of its machine that a project from a browser may use: all below `root`, and exactly the granted ones."""

    root: Path | None
    is_recording: bool = False
    """Whether each path is granted at its first use."""
    placeholders: frozenset[str] = frozenset()
    """The resolved paths that became volumes because they did not exist. Whatever is there by now is never granted."""
    _granted: set[str] = field(default_factory=set)

    def grant(self, *paths: Path) -> None:
        """Allow these paths, but nothing below them."""
        self._granted.update({*map(os.path.realpath, paths)} - self.placeholders)

    def allows(self, path: Path) -> bool:
        """Whether the project may use a path."""
        if self.is_recording:
            self.grant(path)
        real = os.path.realpath(path)
        return real in self._granted or (self.root is not None and Path(real).is_relative_to(os.path.realpath(self.root)))


@dataclass(frozen=True, slots=True, kw_only=True)
class ProjectInputs:
    """All that was given to load a project."""

    read_files: Mapping[Path, bytes] = field(repr=False)
    """The Compose files and variable files."""
    yaml_files: frozenset[Path]
    """The former, with those that are included or extended."""
    named_paths: tuple[Path, ...]
    """The secrets, configs and build contexts of all services, and the variable files of inactive ones."""
    compose_files: tuple[Path, ...]
    env_files: tuple[Path, ...]
    """Both are empty if they are the directory's default ones."""
    profiles: tuple[str, ...]
    shell_variables: Mapping[str, str] = field(repr=False)
    """The caller's variables that the files mention."""
    confinement: Confinement | None


@dataclass(frozen=True, slots=True, kw_only=True)
class AppDefinition:
    """An app that can be deployed."""

    name: str
    """A DNS label."""
    directory: Path | None = None
    """The project's directory."""
    has_default_name: bool = False
    """The name is that of the directory, which an unrelated project may have too."""
    is_selection: bool = False
    """Only some services were asked for."""
    services: tuple[ServiceDefinition, ...]
    """Each comes after those that it depends on."""
    volumes: tuple[VolumeDefinition, ...] = ()
    networks: tuple[str, ...] = ()
    """The names in the account of the networks that the app creates."""
    external_networks: tuple[str, ...] = ()
    docker_networks: Mapping[str, str] = field(default_factory=dict)
    """The name in the account of each network that a service joins, even an inactive one, by Docker's name."""
    docker_volumes: Mapping[str, str] = field(default_factory=dict)
    """Docker's name of each volume that the files declare, by its key."""
    project_names: ProjectNames | None = None
    inactive_services: tuple[str, ...] = ()
    """Services that a profile or a selection leaves out. Their VMs, if any, stay as they are."""
    services_without_replicas: tuple[str, ...] = ()
    """Active services with `replicas: 0`. They are not among `services`, and lose their VMs even in a selection."""
    warnings: tuple[Finding, ...] = ()
    has_name_from_file: bool = False
    """The files give the name, and the caller has not selected another with a flag or a variable."""
    with_history: Callable[[History], AppDefinition] | None = field(default=None, repr=False, compare=False)
    """Maps the same files for an app that has been deployed before."""
    selected_files: tuple[str, ...] = ()
    """The Compose and environment files, relative to the directory; empty if they are its default ones."""
    named_paths: tuple[Path, ...] = ()
    """As in `Project`."""
    usual_name: str = ""
    """The name that the directory's default files give, if it has any."""
    app_vm: ServiceDefinition | None = None
    """The settings of the app VM, and the volumes that several containers mount. A release adds what its containers need."""
    updates: UpdatePolicy | Literal["off"] | None = None
    """None: the files do not mention unattended updates."""
    inputs: ProjectInputs | None = field(default=None, repr=False, compare=False)
    wants_host: bool | None = None
    """Whether the caller has chosen the host's kernel or a VM; None: a deployed app stays where it is."""
    vm_errors: tuple[Finding, ...] = ()
    """Why it can run only on the host."""
    vm_limitations: tuple[Finding, ...] = ()
    """The limitations among its warnings that it would not have on the host."""

    @property
    def is_on_host(self) -> bool:
        """Whether it is mapped for the host's kernel."""
        return self.app_vm is not None and "guest" in self.app_vm.fields

    @property
    def access(self) -> tuple[AccessRequest, ...]:
        """What its services ask for."""
        return tuple(request for service in filter(None, (self.app_vm, *self.services)) for request in service.access)

    def without(self, names: Collection[str]) -> AppDefinition:
        """Return the app with these services left as they are."""
        services = tuple(each for each in self.services if each.name not in names)
        return replace(self, services=services, inactive_services=tuple(sorted({*self.inactive_services, *names})))

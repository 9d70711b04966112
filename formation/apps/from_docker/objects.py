"""What a move reads of the output of `docker inspect`. Go writes an empty list or map as null."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

_COMPOSE = "com.docker.compose."


class _Object(msgspec.Struct, frozen=True, rename="pascal"):
    pass


class Mount(_Object, frozen=True):
    """A mount of a container."""

    type: str
    destination: str
    name: str = ""
    source: str = ""
    is_writable: bool = msgspec.field(name="RW", default=True)


class _Health(_Object, frozen=True):
    status: str = ""


class _State(_Object, frozen=True):
    running: bool
    started_at: str
    health: _Health | None = None
    restarting: bool = False
    exit_code: int = 0


class _Config(_Object, frozen=True):
    image: str = ""
    labels: dict[str, str] | None = None
    volumes: dict[str, object] | None = None


class _RestartPolicy(_Object, frozen=True):
    name: str = ""
    maximum_retry_count: int = 0


class _Binding(_Object, frozen=True):
    host_ip: str = ""
    host_port: str = ""


class _HostConfig(_Object, frozen=True):
    network_mode: str = ""
    restart_policy: _RestartPolicy = _RestartPolicy()
    port_bindings: dict[str, list[_Binding] | None] | None = None


class _NetworkSettings(_Object, frozen=True):
    networks: dict[str, object] | None = None


class Container(_Object, frozen=True):
    """A container, running or not."""

    id: str
    path: str = msgspec.field(name="Name")
    image_id: str = msgspec.field(name="Image")
    state: _State
    config: _Config
    host_config: _HostConfig = _HostConfig()
    network_settings: _NetworkSettings = _NetworkSettings()
    mounts: list[Mount] | None = None

    def label(self, name: str) -> str:
        """Return one of Compose's labels."""
        return (self.config.labels or {}).get(_COMPOSE + name, "")

    @property
    def name(self) -> str:
        """As `docker ps` shows it."""
        return self.path.removeprefix("/")

    @property
    def project(self) -> str:
        """Empty for a container of `run`, which may have the project's label from its image."""
        return self.label("project") if self.label("oneoff") == "False" else ""

    @property
    def service(self) -> str:
        """Its name in the Compose file."""
        return self.label("service")

    @property
    def health(self) -> str:
        """Empty unless it runs, and has a check."""
        return self.state.health.status if self.state.running and self.state.health else ""

    @property
    def has_started(self) -> bool:
        """Whether it has ever run. Otherwise it has Go's zero time."""
        return not self.state.started_at.startswith("0001-")

    @property
    def has_failed(self) -> bool:
        """Whether it is unhealthy, keeps ending, or has ended with an error."""
        return self.health == "unhealthy" or self.state.restarting or (not self.state.running and self.state.exit_code != 0)

    @property
    def restart(self) -> str:
        """As `--restart` takes it."""
        policy = self.host_config.restart_policy
        return f"{policy.name}:{policy.maximum_retry_count}" if policy.maximum_retry_count else policy.name or "no"

    @property
    def networks(self) -> set[str]:
        """The names of its networks."""
        return set(self.network_settings.networks or ())

    @property
    def volumes(self) -> list[Mount]:
        """Its mounts of named and anonymous volumes."""
        return [mount for mount in self.mounts or () if mount.type == "volume"]

    @property
    def ports(self) -> list[tuple[str, int, str]]:
        """The address, number and transport of each fixed port that it publishes."""
        ports = []
        for port, bindings in (self.host_config.port_bindings or {}).items():
            transport = port.partition("/")[2] or "tcp"
            fixed = [each for each in bindings or () if each.host_port.isdecimal()]
            ports += [(each.host_ip, int(each.host_port), transport) for each in fixed]
        return ports


class Image(_Object, frozen=True):
    """An image. Only one that a registry has served or received has `repo_digests`."""

    id: str
    config: _Config | None = None
    repo_digests: list[str] | None = None

    def label(self, name: str) -> str:
        """Return one of its labels."""
        return ((self.config and self.config.labels) or {}).get(name, "")


class Volume(_Object, frozen=True):
    """A named or anonymous volume."""

    name: str
    driver: str = "local"
    labels: dict[str, str] | None = None
    options: dict[str, str] | None = None

    @property
    def project(self) -> str:
        """The project that has created it."""
        return (self.labels or {}).get(f"{_COMPOSE}project", "")

    @property
    def is_plain(self) -> bool:
        """Whether its files are in Docker's own directory."""
        return self.driver == "local" and "device" not in (self.options or ())


class Pool(_Object, frozen=True):
    """A range of a network's addresses, with the names that a Compose file uses."""

    subnet: str = ""
    gateway: str = ""
    ip_range: str = msgspec.field(name="IPRange", default="")


class _Ipam(_Object, frozen=True):
    config: list[Pool] | None = None


class Network(_Object, frozen=True):
    """A network."""

    name: str
    driver: str = "bridge"
    internal: bool = False
    options: dict[str, str] | None = None
    ipam: _Ipam = msgspec.field(name="IPAM", default=_Ipam())


@dataclass(frozen=True, slots=True, kw_only=True)
class Inventory:
    """What an engine has, as seen from one project."""

    project: str
    containers: tuple[Container, ...] = ()
    others: tuple[Container, ...] = ()
    """The containers that are not the project's."""
    volumes: Mapping[str, Volume] = field(default_factory=dict)
    sizes_bytes: Mapping[str, int] = field(default_factory=dict)
    """Of the volumes that Docker could measure."""
    networks: Mapping[str, Network] = field(default_factory=dict)

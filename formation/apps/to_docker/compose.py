"""An adapter for the user's `docker compose`, so that Docker itself reads the project's files and creates its containers."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from formation.apps.from_docker.engine import Docker
from formation.core.errors import HostError

LABEL_PREFIX = "com.docker.compose."


class MountConfig(msgspec.Struct, frozen=True):
    """An entry of a service's `volumes`."""

    type: str
    source: str = ""


class ServiceConfig(msgspec.Struct, frozen=True):
    """A service."""

    image: str = ""
    volumes: list[MountConfig] = []


class VolumeConfig(msgspec.Struct, frozen=True):
    """A named volume."""

    name: str
    external: bool = False
    driver: str = "local"
    driver_opts: dict[str, str] = {}
    labels: dict[str, str] = {}


class NetworkConfig(msgspec.Struct, frozen=True):
    """A network."""

    name: str
    external: bool = False


class ProjectConfig(msgspec.Struct, frozen=True):
    """What a move reads of the output of `docker compose config`. It has only the active services, and what they use."""

    name: str
    services: dict[str, ServiceConfig] = {}
    volumes: dict[str, VolumeConfig] = {}
    networks: dict[str, NetworkConfig] = {}


@dataclass(frozen=True, slots=True)
class Compose:
    """One project. Its methods raise `HostError`."""

    docker: Docker
    options: Sequence[str]
    """The arguments that choose the project, such as `-f`."""

    def read(self) -> ProjectConfig:
        """Return the project as Docker understands it."""
        try:
            return msgspec.json.decode(self._run("config", "--format=json"), type=ProjectConfig)
        except (HostError, msgspec.DecodeError) as exc:
            cause = exc.message if isinstance(exc, HostError) else exc
            hint = f"install Compose 2, and check that this works: {self.command('config')}"
            raise HostError(f"Docker cannot read the project: {cause}", hint=hint) from exc

    def create(self, services: Sequence[str]) -> None:
        """Create the containers of these services from the images that Docker has."""
        self._run("create", "--no-build", "--pull=never", "--", *services)

    def start(self, services: Sequence[str]) -> None:
        """Start them after their dependencies."""
        self._run("up", "--detach", "--no-recreate", "--no-build", "--pull=never", "--", *services)

    def command(self, *arguments: str) -> str:
        """Return a command for a hint."""
        return shlex.join(("docker", "compose", *self.options, *arguments))

    def _run(self, *arguments: str) -> bytes:
        return self.docker.run("compose", *self.options, *arguments)

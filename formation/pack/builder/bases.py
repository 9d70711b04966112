"""The base of a build: the layers that FROM selects, and their run defaults.

| reference | layers |
|---|---|
| `scratch` | none |
| `busybox` | none; the initramfs provides the userland (`BUSYBOX`) |
| `debian:bookworm`, `debian:trixie` | one, built once for each set of package versions |
| `image:NAME[@digest]` | that image's layers |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.core.ids import NodeId
from formation.core.linux.architecture import ARCHITECTURES, Architecture
from formation.pack.manifest import BUSYBOX, ImageConfig, UserAccount
from formation.pack.oci.runtime_config import RunDefaults
from formation.pack.reference import BaseReference
from formation.pack.service_options import OPTIONS_SCOPE, options_of

_NOTHING_SAID = RunDefaults()


@dataclass(frozen=True, slots=True, kw_only=True)
class Base:
    """A resolved base image."""

    layers: tuple[Path, ...]
    """EROFS files, lowest first."""
    is_on_busybox: bool = False
    """Whether the busybox userland of the initramfs is below the layers."""
    defaults: RunDefaults = _NOTHING_SAID
    """Run settings that apply unless the Formfile overrides them."""
    users: tuple[UserAccount, ...] = ()
    """Users that the base's own Formfile created."""
    service_env: tuple[tuple[str, str], ...] = ()
    """The base's service-scoped variables, which this image's service inherits."""
    source: str = ""
    """For a container image: the digest that the reference named."""
    offered: tuple[Architecture, ...] = ARCHITECTURES
    """The architectures that the reference may have."""


FindImage = Callable[[BaseReference], tuple[str, Sequence[NodeId]]]
"""Returns the digest and the providers of an image in the cluster, or raises NotFoundError."""


def base_of_image(config: ImageConfig, layers: tuple[Path, ...]) -> Base:
    """Describe a Formation image as a base."""
    defaults = RunDefaults(
        entrypoint=config.entrypoint,
        env=tuple((variable.key, variable.value) for variable in config.env if variable.scope == "system"),
        workdir=config.workdir,
        expose=config.expose,
        health=config.health,
        user=config.user,
        options=options_of(config),
    )
    service_env = tuple((v.key, v.value) for v in config.env if v.scope.startswith("service:") and v.scope != OPTIONS_SCOPE)
    return Base(
        layers=layers,
        is_on_busybox=config.base == BUSYBOX,
        defaults=defaults,
        users=config.users,
        service_env=service_env,
    )

"""The parsed form of a Formfile.

`formation image build --check -o json` prints it, and `schemas/formfile.schema.json` is generated from these types.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from formation.core.health import HealthCheck
from formation.pack.formfile.lexer import Place
from formation.pack.manifest import EnvVar, ExposedPort, UserAccount
from formation.pack.reference import BaseReference


class Run(msgspec.Struct, frozen=True, kw_only=True, tag_field="step", tag="run"):
    """A shell command that runs inside the image being built, as root in /."""

    place: Place
    command: str
    """Passed to `/bin/sh -c`, with continuation lines joined."""
    network: bool = False
    """Whether the command has internet access (`RUN --network`)."""
    env: tuple[tuple[str, str], ...] = ()
    """(key, value) of the `system` ENV lines above this step. Later ones do not invalidate its cache."""


class Install(msgspec.Struct, frozen=True, kw_only=True, tag_field="step", tag="install"):
    """Distribution packages: `name` or `name=version`."""

    place: Place
    packages: tuple[str, ...]


class Copy(msgspec.Struct, frozen=True, kw_only=True, tag_field="step", tag="copy"):
    """Copies files from the context into the image. `source` is relative and normalised; `.` is the whole context."""

    place: Place
    source: str
    target: str
    """Absolute and normalised."""
    into_directory: bool
    """Whether the target ended with a slash, so that a file keeps its name inside it."""
    owner: str = "root"
    """The name or id of the files' owner (`COPY --chown=OWNER:GROUP`)."""
    group: str = "root"
    """A name or id."""
    mode: int | None = None
    """The files' permissions (`COPY --chmod=0640`). None: 0644, or 0755 for executables."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Formfile:
    """A valid Formfile."""

    path: str
    name: str
    description: str
    base: str
    """The normalised reference after FROM."""
    base_reference: BaseReference
    base_place: Place
    steps: tuple[Run | Install | Copy, ...]
    """The steps are listed in source order."""
    env: tuple[EnvVar, ...]
    env_places: tuple[Place, ...]
    """The position of each entry of `env`."""
    users: tuple[UserAccount, ...]
    disable_root: bool
    vcpus: int
    memory_mib: int
    disk_gib: int
    gpus: Mapping[str, int]
    """The number of GPUs of each model."""
    workdir: str
    expose: tuple[ExposedPort, ...]
    entrypoint: tuple[str, ...]
    health: HealthCheck | None
    cmd: tuple[str, ...] = ()
    """Default arguments of the entrypoint; without an entrypoint, the whole command."""
    stop_signal: int = 0
    """0: the base's, or SIGTERM."""
    env_parts: tuple[tuple[str, ...], ...] = ()
    """Each value of `env` as alternating literal text and variable references, starting with text."""
    warnings: tuple[str, ...] = ()
    """Warnings about input that is valid but probably unintended."""


def formfile_json(formfile: Formfile) -> dict[str, Any]:
    """Convert a Formfile to JSON values, without the internal fields of positions."""
    shown: dict[str, Any] = _without_internals(msgspec.to_builtins(formfile))
    return shown


def formfile_schema() -> dict[str, Any]:
    """The JSON Schema (2020-12) of `formfile_json`."""
    schema = msgspec.json.schema(Formfile)
    place = schema["$defs"]["Place"]
    for name in _PLACE_INTERNALS:
        del place["properties"][name]
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "A parsed Formfile"} | schema


_PLACE_INTERNALS = ("pieces", "offset")


def _without_internals(value: Any) -> Any:
    if isinstance(value, dict):
        is_place = value.keys() >= {"path", "line", "column", *_PLACE_INTERNALS}
        return {k: _without_internals(v) for k, v in value.items() if not (is_place and k in _PLACE_INTERNALS)}
    return [_without_internals(item) for item in value] if isinstance(value, list | tuple) else value

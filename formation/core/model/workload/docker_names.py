"""The names that Docker would give to projects, containers and networks, as stored in an account's key-value store.

Names in the account are short DNS labels, so they cannot keep what the user has typed. These entries do. They are in no VM's
spec, so writing one restarts nothing, and older nodes and clients ignore them.

| key | value |
|---|---|
| `net/NAME/docker` | `NetworkNames`. It outlasts `down`, so that the app returns to the same network |
| `net/any/app/APP` | `ProjectNames`. No network is called `any` |
"""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import msgspec

from formation.core.errors import UsageError
from formation.core.model.vm_networks import ANY, KEY_PREFIX

# Docker has no limit. A longer name could be no part of a DNS name.
DOCKER_NAME_LENGTH_MAX = 255
# Earlier releases could merge `X_default`, `X`, and their spellings with `-` and `_`.
SYNONYM_COUNT_MAX = 8

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=DOCKER_NAME_LENGTH_MAX)]


class NetworkNames(msgspec.Struct, frozen=True, kw_only=True):
    """What Compose files call a network."""

    names: Annotated[tuple[_Name, ...], msgspec.Meta(min_length=1, max_length=SYNONYM_COUNT_MAX)]
    """Several only if an app was deployed by a release that did not tell them apart."""


class ProjectNames(msgspec.Struct, frozen=True, kw_only=True):
    """What an app's files call it and its containers."""

    project: str
    containers: dict[str, str] = {}
    """The `container_name` of each service that has one."""
    labelled: tuple[str, ...] = ()
    """The services that have labels. A VM of theirs that has none is from an earlier release, or from an older client."""
    left_out: tuple[str, ...] = ()
    """The updaters that are not deployed. `up` asks only about new ones."""
    outside_paths: tuple[str, ...] = ()
    """Keyed digests of the paths outside the project whose files the app has got."""
    volumes: dict[str, str] = {}
    """The key in the Compose file of each named volume whose name in the account does not end with it."""


def network_names_key(network: str) -> str:
    """Return the key of a network's `NetworkNames`."""
    return f"{KEY_PREFIX}{network}/docker"


def project_names_key(app: str) -> str:
    """Return the key of an app's `ProjectNames`."""
    return f"{KEY_PREFIX}{ANY}/app/{app}"


def read_names(key: str, value: bytes | None) -> NetworkNames | ProjectNames | None:
    """Decode an untrusted entry, or return None if it is neither of these."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        match key.split("/"):
            case ["net", _, "docker"] if value:
                return msgspec.json.decode(value, type=NetworkNames)
            case ["net", "any", "app", _] if value:
                return msgspec.json.decode(value, type=ProjectNames)
    return None


def check_docker_network_name(name: str, *, what: str) -> str:
    """Return `name`, or raise UsageError if no network can have it."""
    if not (name.strip() and name.isprintable()) or len(name) > DOCKER_NAME_LENGTH_MAX:
        hint = f"use 1 to {DOCKER_NAME_LENGTH_MAX} printable characters"
        raise UsageError(f"{what}: {name[:80]!r} is not a valid network name", hint=hint)
    return name

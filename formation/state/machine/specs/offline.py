"""Keeps a service cut off from the outside when a client before version 0.4.0, which cannot say that, deploys it. Pure.

Such a client does not tell which networks are internal. So a service stays offline for as long as it joins no further network.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Protocol

import msgspec

from formation.core.app import SERVICE_COUNT_MAX
from formation.core.errors import DecodeError
from formation.core.event.apps import unpack_as


class Packed(Protocol):
    """A release's content, as in `AppReleased`."""

    @property
    def packed(self) -> bytes:
        """The compressed content."""

    @property
    def size_bytes(self) -> int:
        """Its size before compression."""


class _Mount(msgspec.Struct, frozen=True):
    server: str = ""


class _Guest(msgspec.Struct, frozen=True):
    is_offline: bool = False
    shared: tuple[_Mount, ...] = ()


class _Spec(msgspec.Struct, frozen=True):
    name: str = ""
    networks: frozenset[str] = frozenset()
    guest: _Guest | None = None


class _Service(msgspec.Struct, frozen=True):
    name: str
    spec: _Spec


class _Outline(msgspec.Struct, frozen=True):
    """It ignores other fields, so that all versions agree."""

    services: Annotated[tuple[_Service, ...], msgspec.Meta(max_length=SERVICE_COUNT_MAX)] = ()


def offline_services(release: Packed, *, earlier: Packed, kept_earlier: Collection[str]) -> tuple[str, ...]:
    """Return the services of an older client's release that stay offline.

    Args:
      kept_earlier: this function's result for the earlier release.
    """
    before = {
        name: spec.networks
        for name, spec in _specs_in(earlier).items()
        if name in kept_earlier or (spec.guest and spec.guest.is_offline)
    }
    specs = _specs_in(release)
    # The client adds a network of its own, on which services reach the file server.
    servers = {mount.server for spec in specs.values() if spec.guest for mount in spec.guest.shared}
    added = {network for spec in specs.values() if spec.name in servers for network in spec.networks}
    return tuple(name for name, spec in specs.items() if name in before and spec.networks <= before[name] | added)


def _specs_in(release: Packed) -> dict[str, _Spec]:
    try:
        return {each.name: each.spec for each in unpack_as(release.packed, release.size_bytes, _Outline).services}
    except DecodeError:
        return {}

"""Collects what releases and their services contain. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.app import AppRelease, ServiceRelease


def services_of(releases: Iterable[AppRelease]) -> list[ServiceRelease]:
    """Return the services of all these releases, in their order."""
    services: list[ServiceRelease] = []
    for release in releases:
        services += release.services
    return services


def volumes_of(services: Iterable[ServiceRelease]) -> set[str]:
    """Return the names of the named volumes that these services have."""
    return set(volume_holders(services))


def volume_holders(services: Iterable[ServiceRelease]) -> dict[str, ServiceRelease]:
    """Map each named volume to the last of these services that has it."""
    holders = {}
    for service in services:
        for name in service.spec.named_volumes:
            holders[name] = service
    return holders


def networks_of(services: Iterable[ServiceRelease]) -> tuple[str, ...]:
    """Return the names of the networks that these services join, sorted."""
    names: set[str] = set()
    for service in services:
        names.update(service.spec.networks)
    return tuple(sorted(names))

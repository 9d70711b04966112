"""Reads from specs, services and releases what many plans need, such as their volumes, networks and routes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain

from formation.core.app import AppRelease, ServiceRelease, volume_paths
from formation.core.model.restriction import permits
from formation.core.model.workload.guest import CopiedMount, SharedMount
from formation.core.spec import VmSpec
from formation.core.spec.containers import mounted_volumes


def services_of(releases: Iterable[AppRelease]) -> list[ServiceRelease]:
    """Return the services of these releases in order. A service appears once for each release that has it."""
    return list(chain.from_iterable(release.services for release in releases))


def specs_of(services: Iterable[ServiceRelease]) -> list[VmSpec]:
    """Return the spec of each service."""
    return [service.spec for service in services]


def route_keys_of(services: Iterable[ServiceRelease]) -> set[str]:
    """Return the hostnames and ports that are routed to these services."""
    routes = chain.from_iterable(service.routes for service in services)
    return {route.key for route in routes}


def networks_of(specs: Iterable[VmSpec]) -> set[str]:
    """Return the networks that any of these VMs or containers joins."""
    return set(chain.from_iterable(spec.networks for spec in specs))


def volumes_of(specs: Iterable[VmSpec]) -> set[str]:
    """Return all volumes that these services mount, whichever VM has them."""
    return set(chain.from_iterable(volume_paths(spec) for spec in specs))


def named_volumes_of(specs: Iterable[VmSpec]) -> set[str]:
    """Return the named volumes that are attached to these VMs."""
    return set(chain.from_iterable(spec.named_volumes for spec in specs))


def container_volumes_of(specs: Iterable[VmSpec]) -> set[str]:
    """Return the volumes of their app VM that these containers mount."""
    return set(chain.from_iterable(mounted_volumes(spec) for spec in specs))


def unnamed_volumes(spec: VmSpec) -> list[str]:
    """Return the volumes that belong to the VM itself, and are deleted with it."""
    return [volume.name for volume in spec.volumes if volume.name not in spec.named_volumes]


def shared_mounts(spec: VmSpec) -> tuple[SharedMount, ...]:
    """Return a service's mounts of volumes that a file server or its app VM has."""
    return spec.guest.shared if spec.guest else ()


def copied_mounts(spec: VmSpec) -> tuple[CopiedMount, ...]:
    """Return a service's mounts of files that are copied from the project."""
    return spec.guest.copied if spec.guest else ()


def dependency_names(spec: VmSpec) -> list[str]:
    """Return the names by which a spec refers to its dependencies. See `observed.target_of`."""
    return [dependency.name for dependency in spec.depends_on]


def may_run_on(spec: VmSpec, node_id: str, labels: Mapping[str, str]) -> bool:
    """Whether a spec permits a node, and the node has the labels that it requires."""
    return permits(spec.only_on, node_id) and spec.require.items() <= labels.items()

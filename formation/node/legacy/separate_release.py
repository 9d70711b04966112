"""Converts a release with an app VM into the one that a client before version 0.4.0 would make."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.contents import shared_mounts
from formation.apps.planning.regrouping import SERVER_SIZE, Regrouping
from formation.apps.planning.release import Resolved, release_service
from formation.compose.definition import Location
from formation.compose.mapping.file_server import server_service
from formation.core.app import ServiceRelease
from formation.core.model.workload.copied_layer import layer_digest
from formation.core.model.workload.kernel_modules import NFS_VARIABLE
from formation.core.spec.app_vm import named_disks
from formation.core.spec.layout import options_of


def separated(app: str, services: Sequence[ServiceRelease]) -> list[ServiceRelease]:
    """Return the services with a VM each. Their images lack NFS, so those that share a volume can only be gathered again."""

    def new_server(architecture: str) -> ServiceRelease:
        image = {"digest": next(each.spec.image for each in services if each.spec.is_app_vm), "architecture": architecture}
        return release_service(server_service(app, Location(Path(), 0), SERVER_SIZE), Resolved(image=image))

    if not _has_all_volumes(services):
        return list(services)
    movable = [_as_movable(service) for service in services]
    return list(map(_as_if_with_nfs, Regrouping(movable).separate(new_server)))


def _has_all_volumes(services: Sequence[ServiceRelease]) -> bool:
    """Whether the app VM or the file server of a release has each volume that its services mount from it."""
    held: set[tuple[str, str]] = set()
    for service in services:
        held.update((service.spec.name, name) for name in named_disks([service.spec]))
    app_vm_name = next((each.spec.name for each in services if each.spec.is_app_vm), "")
    for service in services:
        for mount in shared_mounts(service.spec):
            holder = app_vm_name if service.spec.runs_in else mount.server
            if (holder, mount.volume) not in held:
                return False
    return True


def _as_movable(service: ServiceRelease) -> ServiceRelease:
    """Return a service that may leave the app VM. One that joins another's network namespace gets no stand-in."""
    may_start_first = service.may_start_first and not options_of(service.spec).network_of
    return replace(service, required_vm=UNSET, may_start_first=may_start_first)


def _as_if_with_nfs(service: ServiceRelease) -> ServiceRelease:
    """Otherwise an older client would add that layer, and take the result for a new version."""
    if service.copied or not (service.spec.guest and service.spec.guest.shared):
        return service
    return replace(service, base_image=service.spec.image, copied=layer_digest(b"", [NFS_VARIABLE]))

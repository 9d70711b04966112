"""Finds what the owner calls the volumes and host folders of apps, for `compose.own_names`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from formation.apps.engine.records import list_apps
from formation.apps.planning.contents import services_of
from formation.backup.folders.choice import path_of
from formation.compose.names import anonymous_volume_name
from formation.compose.own_names import Origins, ending_in_clones
from formation.core.app import AppRecord, ServiceRelease, is_clone, volume_paths
from formation.core.model.workload.clone import clone_volume_name
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.share import is_folder
from formation.core.spec.mirrors import MIRROR_ORIGIN, mirror_name, uses_folders

if TYPE_CHECKING:
    from formation.client.node import Client


def origins_of_services(app: str, services: Iterable[ServiceRelease], names: ProjectNames | None = None) -> Origins:
    """Return the origins of what these services mount. Only `names` has the keys of the Compose file's named volumes."""
    origins: dict[str, str] = {}
    cloned: set[str] = set()
    sources: dict[str, dict[str, None]] = {}
    has_folders = False
    for service in services:
        if service.spec.is_app_vm:
            continue
        has_folders |= uses_folders(service.spec)
        cloned.update(volume_paths(service.spec), service.spec.networks)
        for name, path in volume_paths(service.spec).items():
            if name == anonymous_volume_name(app, service.name, path):
                origins[name] = f"{service.name}:{path}"
        for mount in service.bind_mounts or ():
            if mount.volume:
                # One volume has all single files of a service.
                sources.setdefault(mount.volume, {})[mount.source] = None
        origins |= {share.name: path_of(service, share) for share in service.spec.shares if is_folder(share)}
    origins |= {name: " + ".join(paths) for name, paths in sources.items()}
    if has_folders:
        origins[mirror_name(app)] = MIRROR_ORIGIN
        cloned.add(mirror_name(app))
    if names:
        origins |= names.volumes
    # The names of a clone's networks end as those of its volumes do.
    return origins | {ending_in_clones(clone_volume_name(app, name)): origins.get(name, name) for name in cloned}


def origins_of_app(app: AppRecord | None, names: ProjectNames | None = None) -> Origins:
    """Return the origins in all of an app's releases. Those of a clone are among its original's."""
    if app is None or is_clone(app):
        return {}
    return origins_of_services(app.name, services_of(app.releases), names)


def read_origins(api: Client, owner: str) -> Origins:
    """Return the origins in all of an account's apps."""
    from formation.client.vms.networks import read_docker_names

    apps = list_apps(api, owner)
    names = read_docker_names(api, owner)[1] if apps else {}
    origins: dict[str, str] = {}
    for app in apps:
        origins.update(origins_of_app(app, names.get(app.name)))
    return origins

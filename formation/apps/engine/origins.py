"""Finds what the owner calls the volumes and host folders of apps, for `compose.own_names`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from formation.apps.engine.records import list_apps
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
    origins, cloned, sources = dict[str, str](), set[str](), dict[str, dict[str, None]]()
    has_folders = False
    for service in (each for each in services if not each.spec.is_app_vm):
        has_folders |= uses_folders(service.spec)
        cloned.update(volume_paths(service.spec), service.spec.networks)
        for name, path in volume_paths(service.spec).items():
            if name == anonymous_volume_name(app, service.name, path):
                origins[name] = f"{service.name}:{path}"
        for mount in (each for each in service.bind_mounts or () if each.volume):
            # One volume has all single files of a service.
            sources.setdefault(mount.volume, {})[mount.source] = None
        origins |= {share.name: path_of(service, share) for share in service.spec.shares if is_folder(share)}
    origins |= {name: " + ".join(paths) for name, paths in sources.items()}
    if has_folders:
        origins[mirror_name(app)] = MIRROR_ORIGIN
        cloned.add(mirror_name(app))
    origins |= names.volumes if names else {}
    # The names of a clone's networks end as those of its volumes do.
    return origins | {ending_in_clones(clone_volume_name(app, name)): origins.get(name, name) for name in cloned}


def origins_of_app(app: AppRecord | None, names: ProjectNames | None = None) -> Origins:
    """Return the origins in all of an app's releases. Those of a clone are among its original's."""
    if app is None or is_clone(app):
        return {}
    return origins_of_services(app.name, (service for release in app.releases for service in release.services), names)


def read_origins(api: Client, owner: str) -> Origins:
    """Return the origins in all of an account's apps."""
    from formation.client.vms.networks import read_docker_names

    apps = list_apps(api, owner)
    names = read_docker_names(api, owner)[1] if apps else {}
    return {name: origin for app in apps for name, origin in origins_of_app(app, names.get(app.name)).items()}

"""Finds what the owner calls the volumes and host folders of apps, for `core.own_names`. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from formation.apps.planning.contents import services_of, volumes_of
from formation.backup.folders.choice import path_of
from formation.compose.names import anonymous_volume_name
from formation.core.app import AppRecord, ServiceRelease, is_clone, volume_paths
from formation.core.model.workload.clone import clone_volume_name, drill_name, rehearsal_name
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.own_names import Origins, ending_in_clones, is_generated_volume, own_volume, with_own_names
from formation.core.share import is_folder, is_folder_name
from formation.core.spec import VmSpec
from formation.core.spec.mirrors import MIRROR_ORIGIN, mirror_name, uses_folders

if TYPE_CHECKING:
    from formation.apps.planning.observed import Observed
    from formation.apps.planning.steps import Target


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


def planned_origins(target: Target, observed: Observed) -> Origins:
    """Return the origins of what an app has and would have."""
    return {**origins_of_services(observed.name, target.services), **observed.origins}


def text_about(
    text: str,
    specs: Sequence[VmSpec],
    read_origins: Callable[[], Origins],
    *,
    vms: Iterable[str] = (),
    volumes: Iterable[str] = (),
    shares: Iterable[str] = (),
) -> str:
    """Apply `with_own_names` to a finished text about the VMs of `specs`, and about any further names."""
    vm_names, volume_names, share_names = set(vms), set(volumes), set(shares)
    for spec in specs:
        vm_names.update((spec.name, spec.runs_in or spec.name))
        volume_names.update(volume_paths(spec))
        share_names.update(share.name for share in spec.shares)
    # Most texts name none of them, and a listing has several texts for each VM.
    named = [
        name for name in (*filter(is_generated_volume, volume_names), *filter(is_folder_name, share_names)) if name in text
    ]
    origins = read_origins() if named else {}
    return with_own_names(
        text,
        vms=vm_names,
        volumes={name: own_volume(name, origins) for name in named if name in volume_names},
        folders={name: origins.get(name, "a host folder") for name in named if name in share_names},
    )


def text_about_app(text: str, app: AppRecord, read_origins: Callable[[], Origins] | None = None) -> str:
    """Apply `with_own_names` to a finished text about an app, or about the clone of its drill or rehearsal."""
    if "-" not in text:
        return text
    specs = [service.spec for service in services_of(app.releases)]
    clones = (drill_name(app.name), rehearsal_name(app.name)) if "--" in text else ()
    return text_about(
        text,
        specs,
        read_origins or partial(origins_of_app, app),
        vms=[*clones, *(clone + spec.name.removeprefix(app.name) for clone in clones for spec in specs)],
        volumes=[clone_volume_name(clone, name) for clone in clones for name in volumes_of(specs)],
    )


def describe_loss(loss: str, observed: Observed) -> str:
    """Return one of a plan's losses for people. It has stored names, because a node compares it with those of any client."""
    return text_about(loss, [vm.spec for vm in observed.members()], lambda: observed.origins)

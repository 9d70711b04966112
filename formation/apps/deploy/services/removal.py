"""Takes some of an app's services down, and removes the images of those that are gone."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from formation.apps.deploy.removal import Removal, removal_request, start_removal
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.lifecycle import plan_service_removal
from formation.apps.planning.observed import Observed, service_of
from formation.client.images.session import ImageSession
from formation.compose.names import anonymous_volume_name
from formation.core.app import volume_paths
from formation.core.errors import ConflictError, FormationError
from formation.core.spec import VmSpec
from formation.core.spec.containers import mounted_volumes


class _Mount(NamedTuple):
    service: str
    path: str


def narrowed(removal: Removal, services: Collection[str], *, only_anonymous: bool = False) -> Removal:
    """Return the part of an app's removal that concerns these services. With `only_anonymous`, named volumes stay."""
    specs = [vm.spec for vm in removal.observed.members() if service_of(vm.spec) in services]
    mounted: dict[str, _Mount] = {}
    named: list[str] = []
    for spec in specs:
        mounted |= {volume.name: _Mount(service_of(spec), volume.path) for volume in spec.volumes}
        named += spec.named_volumes
    released = _released_by_containers(removal.observed, specs)
    mounted |= released
    named += sorted(released)
    deleted = [name for name in removal.deleted_volumes if name in mounted]
    if only_anonymous:
        deleted = [name for name in deleted if name == anonymous_volume_name(removal.name, *mounted[name])]
    return replace(
        removal,
        vms=tuple(spec.name for spec in specs),
        deleted_volumes=tuple(deleted),
        kept_volumes=tuple(name for name in dict.fromkeys(named) if name not in deleted),
        losses=plan_service_removal(removal.observed, services).losses,
        forgets_history=False,
    )


def _released_by_containers(observed: Observed, removed: Sequence[VmSpec]) -> dict[str, _Mount]:
    """Return the volumes of the app VM that only the removed containers mount."""
    in_use: set[str] = set()
    for vm in observed.members():
        if vm.spec not in removed:
            in_use |= mounted_volumes(vm.spec)
    released = {}
    for spec in removed:
        for name in mounted_volumes(spec) - in_use:
            released[name] = _Mount(service_of(spec), volume_paths(spec)[name])
    return released


def remove_services(session: AppSession, removal: Removal, report: Reporter) -> None:
    """Carry out a removal that was `narrowed` and confirmed. The next `up` creates the VMs again."""
    services = {service_of(removal.observed.vms[name].spec) for name in removal.vms}
    start_removal(session, report, removal_request(removal, services=frozenset(services)), removal.observed)


def remove_images(images: ImageSession, removal: Removal, report: Reporter, *, only_untagged: bool) -> None:
    """Remove the images of removed services from the connected node, unless a VM, a backup or another app needs them.

    Args:
      only_untagged: only those of services without `image`.
    """
    names = _image_names(removal, only_untagged=only_untagged)
    *_, usage = images.stream("usage", {})
    for image in usage["result"]["images"]:
        if image["digest"] not in names:
            continue
        name = names[image["digest"]]
        others = [why for why in image["kept_by"] if not _is_own_reason(why, app=removal.name)]
        try:
            if others:
                raise ConflictError(f"it is kept by {others[0]}")
            with report.task("", f"removed image {name}"):
                list(images.stream("remove", {"image": image["digest"], "force": "1"}))
        except FormationError as exc:
            report("warning", "", f"image {name} stays: {exc.message}")


def _image_names(removal: Removal, *, only_untagged: bool) -> dict[str, str]:
    """Return the names of the images, by digest, that the newest and the applied release give the services without a VM."""
    observed = removal.observed
    staying = {service_of(vm.spec) for vm in observed.members() if vm.spec.name not in removal.vms}
    releases = list(observed.releases[-1:])
    if observed.applied:
        releases.append(observed.applied)
    names: dict[str, str] = {}
    for release in releases:
        for service in release.services:
            is_tagged = service.spec.image_name != service.name
            if service.name in staying or (only_untagged and is_tagged):
                continue
            names |= dict.fromkeys(service.digests, service.spec.image_name)
    return names


def _is_own_reason(why: str, *, app: str) -> bool:
    """Whether a reason to keep an image is only its name, or this app."""
    return why.startswith("its name ") or why.endswith(f" of app {app}")

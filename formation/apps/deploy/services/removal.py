"""Takes some of an app's services down, and removes the images of those that are gone."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from formation.apps.deploy.removal import Removal, removal_request, start_removal
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.lifecycle import plan_service_removal
from formation.apps.planning.observed import service_of
from formation.client.images.session import ImageSession
from formation.compose.names import anonymous_volume_name
from formation.core.app import volume_paths
from formation.core.errors import ConflictError, FormationError
from formation.core.spec.containers import mounted_volumes


def narrowed(removal: Removal, services: Collection[str], *, only_anonymous: bool = False) -> Removal:
    """Return the part of an app's removal that concerns these services. With `only_anonymous`, named volumes stay."""
    specs = [vm.spec for vm in removal.observed.members() if service_of(vm.spec) in services]
    mounted = {volume.name: (service_of(spec), volume.path) for spec in specs for volume in spec.volumes}
    in_use = {name for vm in removal.observed.members() if vm.spec not in specs for name in mounted_volumes(vm.spec)}
    released = {name: (service_of(spec), volume_paths(spec)[name]) for spec in specs for name in mounted_volumes(spec) - in_use}
    named = dict.fromkeys((*(name for spec in specs for name in spec.named_volumes), *sorted(released)))
    mounted |= released
    deleted = tuple(
        name
        for name in removal.deleted_volumes
        if name in mounted and (not only_anonymous or name == anonymous_volume_name(removal.name, *mounted[name]))
    )
    return replace(
        removal,
        vms=tuple(spec.name for spec in specs),
        deleted_volumes=deleted,
        kept_volumes=tuple(name for name in named if name not in deleted),
        losses=plan_service_removal(removal.observed, services).losses,
        forgets_history=False,
    )


def remove_services(session: AppSession, removal: Removal, report: Reporter) -> None:
    """Carry out a removal that was `narrowed` and confirmed. The next `up` creates the VMs again."""
    services = {service_of(removal.observed.vms[name].spec) for name in removal.vms}
    start_removal(session, report, removal_request(removal, services=frozenset(services)), removal.observed)


def remove_images(images: ImageSession, removal: Removal, report: Reporter, *, only_untagged: bool) -> None:
    """Remove the images of removed services from the connected node, unless a VM, a backup or another app needs them.

    Args:
      only_untagged: only those of services without `image`.
    """
    observed = removal.observed
    staying = {service_of(vm.spec) for vm in observed.members() if vm.spec.name not in removal.vms}
    names = {
        digest: each.spec.image_name
        for release in observed.releases[-1:] + ((observed.applied,) if observed.applied else ())
        for each in release.services
        for digest in each.digests
        if each.name not in staying and (not only_untagged or each.spec.image_name == each.name)
    }
    *_, usage = images.stream("usage", {})
    for image in (each for each in usage["result"]["images"] if each["digest"] in names):
        name = names[image["digest"]]
        others = [
            why for why in image["kept_by"] if not (why.startswith("its name ") or why.endswith(f" of app {removal.name}"))
        ]
        try:
            if others:
                raise ConflictError(f"it is kept by {others[0]}")
            with report.task("", f"removed image {name}"):
                list(images.stream("remove", {"image": image["digest"], "force": "1"}))
        except FormationError as exc:
            report("warning", "", f"image {name} stays: {exc.message}")

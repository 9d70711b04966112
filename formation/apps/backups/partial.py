"""Plans under the release that an app has now: the restore of single volumes, and the way back from a failed restore. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from formation.apps.backups.releases import volumes_of
from formation.apps.backups.selection import volume_names
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.origins import origins_of_services
from formation.apps.planning.planner import removal_order
from formation.apps.planning.steps import Step, StopVm, Target
from formation.apps.planning.targets import target_of_release
from formation.backup.target.record import AppBackup, SavedVolume
from formation.client.copies.lookup import time_text
from formation.core.app import AppRelease, Outcome, ServiceRelease, release_in_use, succeeded_jobs, volume_paths
from formation.core.errors import ConflictError, NotFoundError
from formation.core.intent import TIME_MS_MAX
from formation.core.own_names import own_name, own_volume
from formation.core.spec import Desired, VmPhase, VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.mirrors import mirror_name, uses_folders


def find_volume(backup: AppBackup, given: str) -> SavedVolume:
    """Return a volume by its full name, or its name or path in the Compose file, or raise `NotFoundError`."""
    volumes = {each.name: each for each in backup.volumes}
    origins = origins_of_services(backup.app, backup.release.services)
    by_origin = [name for name in volumes if origins.get(name) == given]
    for name in (*volume_names(backup.app, given), *by_origin):
        if name in volumes:
            return volumes[name]
    raise NotFoundError(
        f"the backup of {time_text(backup.taken_ms)} has no volume {given[:64]!r}",
        hint=f"it has {', '.join(volumes) or 'none'}; --list shows the other backups",
    )


def partial_target(observed: Observed, volumes: Collection[str]) -> Target:
    """Return the present release, in which only the users of these volumes are deployed. An app that is down stays down."""
    target = _target_of_users(observed, volumes) if observed.releases else Target(services=())
    deployed = _touched(observed.members(), target)
    for vm in observed.vms.values():
        if vm in deployed:
            continue
        if held := set(volumes) & {*vm.spec.named_volumes, *mounted_volumes(vm.spec)}:
            volume, holder = own_volume(min(held), observed.origins), own_name(vm.spec.name)
            message = f"cannot restore volume {volume}: {holder} has it, and is not in the release of {observed.name}"
            raise ConflictError(message, hint=f"delete that VM first: formation vm delete {vm.spec.name}")
    return target


def _target_of_users(observed: Observed, volumes: Collection[str]) -> Target:
    members = observed.members()
    release = release_in_use(observed.releases, [vm.spec for vm in members])
    known = volumes_of(release.services)
    release = replace(release, services=tuple(_with_attachments(each, observed, known) for each in release.services))
    services = {each.name for each in release.services} | {service_of(vm.spec) for vm in members}
    others = services - _restarted_services(release, observed, volumes)
    return dataclasses.replace(
        target_of_release(release, observed, untouched=others),
        untouched=frozenset(others),
        adopted=frozenset(volumes_of(release.services) - known),
        succeeded=frozenset(succeeded_jobs(release, [vm.record for vm in members], until_ms=TIME_MS_MAX)),
    )


def _restarted_services(release: AppRelease, observed: Observed, volumes: Collection[str]) -> set[str]:
    """Return the services that must start again when these volumes are replaced."""
    if observed.releases[-1].outcome is Outcome.REMOVED:
        return set()
    users = [each for each in release.services if _uses(each.spec, volumes)]
    # A mount does not outlive its file server, whichever volume it is of.
    served = volumes_of(each for each in users if not each.spec.is_app_vm)
    # An app VM exchanges a volume while its other containers run, unless it must be replaced itself.
    app_vms = [each.spec.name for each in users if each.spec.is_app_vm]
    lost = {name for name in app_vms if not _is_reachable(observed.vms.get(name))}
    affected = [each for each in release.services if _uses(each.spec, served) or each.spec.runs_in in lost]
    return {each.name for each in (*users, *affected)}


def present_target(observed: Observed, *, untouched: Collection[str]) -> Target | None:
    """Return the target that brings an app back as it is now, once its VMs were deleted; None if it is down."""
    if not observed.releases or observed.releases[-1].outcome is Outcome.REMOVED:
        return None
    members = observed.members()
    running = {service_of(vm.spec) for vm in members if vm.spec.desired is Desired.RUNNING}
    return dataclasses.replace(
        partial_target(observed, ()),
        untouched=frozenset(untouched),
        stopped=frozenset(service_of(vm.spec) for vm in members) - running,
    )


def _with_attachments(service: ServiceRelease, observed: Observed, known: Collection[str]) -> ServiceRelease:
    """Add the named volumes that were attached to a service by hand. `known` are those of its release."""
    spec = service.spec
    vm = observed.vms.get(spec.name)
    if vm is None or (vm.spec.app, vm.spec.runs_in) != (spec.app, spec.runs_in):
        return service
    released = volume_paths(spec)
    named = observed.enclosing(vm).spec.named_volumes
    added = {name for name, path in volume_paths(vm.spec).items() if name in named and path not in released.values()}
    if spec.runs_in and spec.guest and vm.spec.guest:
        mounts = (each for each in vm.spec.guest.shared if each.volume in added.difference(released))
        return replace(service, spec=replace(spec, guest=replace(spec.guest, shared=(*spec.guest.shared, *mounts))))
    volumes = [each for each in vm.spec.volumes if each.name in added.difference(known)]
    names = (*spec.named_volumes, *(each.name for each in volumes))
    return replace(service, spec=replace(spec, volumes=(*spec.volumes, *volumes), named_volumes=names))


def replaced_part(observed: Observed, target: Target) -> Observed:
    """Return the app with only the VMs that such a target replaces. The containers of a kept app VM only restart."""
    kept = {vm.spec.name for vm in kept_app_vms(observed, target)}
    touched = _touched(observed.members(), target)
    vms = {vm.spec.name: vm for vm in touched if (vm.spec.runs_in or vm.spec.name) not in kept}
    return dataclasses.replace(observed, vms=vms)


def kept_app_vms(observed: Observed, target: Target) -> list[ObservedVm]:
    """Return the app VMs that can exchange a volume, or have containers that such a target leaves alone."""
    needed = {vm.spec.runs_in for vm in observed.members() if service_of(vm.spec) in target.untouched}
    return [vm for vm in observed.members() if vm.spec.name in needed or (vm.spec.is_app_vm and _is_reachable(vm))]


def container_stops(observed: Observed, target: Target) -> tuple[Step, ...]:
    """Return the steps that stop the containers which such a target restarts. A job that has succeeded does not run again."""
    kept = {vm.spec.name for vm in kept_app_vms(observed, target)}
    containers = [vm for vm in _touched(removal_order(observed.members()), target) if vm.spec.runs_in in kept]
    return tuple(StopVm(vm.spec.name) for vm in containers if vm.is_idle or not vm.is_finished)


def _touched(vms: Iterable[ObservedVm], target: Target) -> list[ObservedVm]:
    """Return those of the VMs whose services a target deploys."""
    return [vm for vm in vms if service_of(vm.spec) not in target.untouched]


def _is_reachable(vm: ObservedVm | None) -> bool:
    return vm is not None and bool(vm.node_id) and vm.phase is not VmPhase.UNKNOWN


def _uses(spec: VmSpec, volumes: Collection[str]) -> bool:
    shared = [mount.volume for mount in spec.guest.shared] if spec.guest else []
    mirror = [mirror_name(spec.app.app)] if spec.app and uses_folders(spec) else []
    return any(name in volumes for name in (*spec.named_volumes, *shared, *mirror))

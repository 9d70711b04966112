"""Decides which services of a new app may start while the images of others are still being pulled. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from formation.apps.planning.contents import dependency_names, volumes_of
from formation.apps.planning.grouping import namespace_owners
from formation.apps.planning.observed import target_of
from formation.apps.planning.steps import Action, AwaitReplicas, AwaitVm, Plan, Target
from formation.compose.graph import reachable
from formation.core.app import ServiceRelease, is_auxiliary, volume_paths
from formation.core.model.workload.guest import GuestOptions, ServiceRestart
from formation.core.spec import VmSpec
from formation.core.spec.mirrors import mirror_of


def startable(whole: Target, *, lacking: Collection[str], new_networks: Collection[str]) -> set[str]:
    """Return the services that may start now, with the VMs that they need.

    Args:
      lacking: the services whose images are not there yet.
      new_networks: those that no other app is in.
    """
    sent = {each.mount.volume for each in whole.sends}
    held = {*lacking, *whole.stopped, *whole.recreated}
    for each in whole.services:
        if each.spec.is_app_vm:
            continue
        if not _tries_again(each.spec) or sent & volume_paths(each.spec).keys():
            held.add(each.name)
    needs = {each.name: set(_needed_by(each, whole, new_networks)) for each in whole.services}
    names: set[str] = set()
    for service in whole.services:
        if is_auxiliary(service.spec):
            continue
        group = reachable([service.name], needs)
        if held.isdisjoint(group):
            names.update(group)
    return names


def part_of(whole: Target, names: Collection[str]) -> Target:
    """Return the target with only these services and their volumes.

    The app VM keeps the size, shares and policies of the whole app, so that it need not restart for the others.
    """
    services = [each for each in whole.services if each.name in names]
    used = volumes_of(each.spec for each in services if not each.spec.is_app_vm)
    used |= {mirror_of(each.spec) for each in services}
    pending = tuple(each.name for each in whole.services if each.name not in names and not is_auxiliary(each.spec))
    return dataclasses.replace(
        whole,
        services=tuple(_with_volumes(each, used) if each.spec.is_app_vm else each for each in services),
        volumes={name: size_gib for name, size_gib in whole.volumes.items() if name in used},
        sends=(),
        pending=pending,
    )


def without_waits(plan: Plan, part: Target) -> Plan:
    """Return a plan that only creates services. Their nodes start them in order, and the complete release awaits them."""
    app_vms = {each.name for each in part.services if each.spec.is_app_vm}
    services = [each for each in plan.services if each.name in app_vms]
    for each in plan.services:
        if each.name in app_vms or each.action is not Action.CREATE:
            continue
        steps = tuple(step for step in each.steps if not isinstance(step, AwaitVm | AwaitReplicas))
        services.append(dataclasses.replace(each, steps=steps))
    return Plan(first=plan.first, services=tuple(services))


def _tries_again(spec: VmSpec) -> bool:
    """Files often omit a dependency. A server then restarts until it is there, but a task would be over."""
    restart = (spec.guest or GuestOptions()).service_restart
    if spec.job is not None or restart is ServiceRestart.NEVER:
        return False
    return restart is ServiceRestart.ALWAYS or bool(spec.host_ports or spec.expose or spec.health)


def _needed_by(service: ServiceRelease, whole: Target, new_networks: Collection[str]) -> Iterator[str]:
    """Yield the services before which this one must not be created."""
    spec = service.spec
    names = {*dependency_names(spec), *namespace_owners(spec), spec.runs_in}
    # In another app's network, the name of a service that does not exist yet could lead to that app's.
    is_exposed = not set(spec.networks) <= set(new_networks)
    for other in whole.services:
        is_neighbour = not set(spec.networks).isdisjoint(other.spec.networks)
        if target_of(other.spec) in names or _shares_data(spec, other.spec) or (is_exposed and is_neighbour):
            yield other.name


def _shares_data(first: VmSpec, second: VmSpec) -> bool:
    """The first service to mount an empty volume fills it from its image. Download times must not decide which that is."""
    if first.is_app_vm or second.is_app_vm:
        return False
    return bool(volume_paths(first).keys() & volume_paths(second).keys() or (first.nas_mounts and second.nas_mounts))


def _with_volumes(app_vm: ServiceRelease, names: Collection[str]) -> ServiceRelease:
    volumes = tuple(each for each in app_vm.spec.volumes if each.name in names)
    return replace(app_vm, spec=replace(app_vm.spec, volumes=volumes, named_volumes=tuple(each.name for each in volumes)))

"""Plans the steps from what exists to a target. Pure.

The planner keeps no progress of its own. Every step leaves a state from which it can plan again, which is how an interrupted
deployment resumes, drift is repaired, and a failed release is reverted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from formation.apps.planning.adoption import adopt_restored_vms
from formation.apps.planning.changes import fixed_ports, fixed_ports_of
from formation.apps.planning.conditions import with_conditions
from formation.apps.planning.conflicts import find_conflicts, own_targets
from formation.apps.planning.containers import ContainerPlanner, detach_volumes, with_settings_of_others
from formation.apps.planning.contents import (
    dependency_names,
    named_volumes_of,
    networks_of,
    route_keys_of,
    shared_mounts,
    specs_of,
)
from formation.apps.planning.observed import Observed, ObservedVm, service_of, target_of
from formation.apps.planning.ordering import deployment_order
from formation.apps.planning.service_planner import ServicePlanner, lost_with_all, retire
from formation.apps.planning.steps import (
    Action,
    AdoptVolumes,
    ChangeVm,
    CreateNetwork,
    CreateVolume,
    Plan,
    Problem,
    RemoveNetwork,
    ServicePlan,
    SetAliases,
    SetRoute,
    Step,
    StopVm,
    TakePoint,
    Target,
)
from formation.core.app import ServiceRelease
from formation.core.event.volumes import VolumeDetached
from formation.core.model.vm_networks import DEFAULT_NETWORK
from formation.core.own_names import Origins, own_name, own_volume, own_volumes
from formation.core.spec import Desired, VmPhase, VmSpec
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.definition import replicas_of


def plan_release(
    target: Target,
    observed: Observed,
    *,
    restart_reasons: Mapping[str, str] | None = None,
    removes_first: bool = False,
    is_revert: bool = False,
) -> Plan:
    """Plan the deployment of a target.

    Args:
      restart_reasons: the services that cannot have a stand-in for a reason that the records do not show.
      removes_first: VMs that the target lacks are deleted first, because their capacity is needed.
      is_revert: a service goes before the running ones that it depends on, the reverse of a deployment.
    """
    adopted, target, observed = adopt_restored_vms(with_settings_of_others(target, observed), observed)
    services = target.active_services
    wanted = _specs_by_vm_name(services)
    containers = ContainerPlanner(target, wanted, observed)
    problems = [*find_conflicts(target, services, observed), *containers.problems(), *_cut_off_clients(target, observed)]

    members = removal_order(observed.members())
    surplus = [vm for vm in members if _is_surplus(vm, wanted, target)]
    in_the_way = [vm for vm in surplus if removes_first or _is_in_the_way(vm, wanted)]
    early = [vm for vm in members if containers.must_go_first(vm) or vm in in_the_way]

    first = containers.backups(early)
    first += [CreateNetwork(name) for name in missing_networks(target, observed)]
    first += adopted
    first += _new_volumes(target, wanted, observed)
    rest = _make_way(containers, early, first)

    losses = lost_with_all(surplus) + lost_with_all(vm for vm in early if vm not in surplus)
    losses += [f"the VM {each.name} with its root disk; the app takes over its volumes" for each in adopted]
    notes = [*target.notes, *_duplicate_notes(adopted, observed.origins)]

    plans: list[ServicePlan] = []
    for service, after in deployment_order(services, rest, is_revert=is_revert):
        reason = (restart_reasons or {}).get(service.name, "")
        updated = {each.name for each in plans if each.action.is_update}
        planner = ServicePlanner(service, target, rest, restart_reason=reason, updated=updated)
        plan = _with_outside_causes(planner.plan(), service, containers, surplus)
        plans.append(dataclasses.replace(plan, after=after))
        problems += planner.problems
        losses += planner.losses
        notes += planner.notes
    if not is_revert:
        plans = with_conditions(plans, services, rest)
    plans += _removed_services(surplus, services, observed)

    last = list(_removed_routes(target, observed))
    last += _retire_all(vm for vm in surplus if vm not in early)
    last += containers.last_steps()
    last += _leftovers(target, observed)
    return Plan(
        first=tuple(first),
        services=tuple(plans),
        last=tuple(last),
        problems=tuple(problems),
        losses=tuple(losses),
        notes=tuple(notes),
    )


def _specs_by_vm_name(services: Sequence[ServiceRelease]) -> dict[str, VmSpec]:
    """Return the spec of each VM that the services need, including each replica."""
    specs: dict[str, VmSpec] = {}
    for service in services:
        specs |= {spec.name: spec for spec in replicas_of(service.spec)}
    return specs


def _new_volumes(target: Target, wanted: Mapping[str, VmSpec], observed: Observed) -> Iterator[CreateVolume]:
    growing: set[str] = set()
    for spec in wanted.values():
        growing.update(volume.name for volume in spec.volumes if volume.is_growing)
    for name, size_gib in target.volumes.items():
        if name not in observed.volumes:
            yield CreateVolume(name, size_gib, name in growing)


def _duplicate_notes(adopted: Sequence[AdoptVolumes], origins: Origins) -> Iterator[str]:
    for step in adopted:
        for name in step.duplicates:
            yield f"the app has volume {own_volume(name, origins)} already, so the one in {step.name} becomes a retained disk"


def _with_outside_causes(
    plan: ServicePlan, service: ServiceRelease, containers: ContainerPlanner, surplus: Sequence[ObservedVm]
) -> ServicePlan:
    """Make a service's plan show what the plan's first and last steps do to that service."""
    if plan.action is Action.KEEP and any(service_of(vm.spec) == service.name for vm in surplus):
        return dataclasses.replace(plan, action=Action.CHANGE, changes=("replicas",))
    if service.name in containers.moves:
        return dataclasses.replace(plan, action=Action.REPLACE, why=containers.moves[service.name])
    if service.spec.runs_in and plan.action in (Action.START, Action.UPDATE):
        for vm in containers.observed.members(service.name):
            if why := containers.why_stopped(vm):
                return dataclasses.replace(plan, why=why)
    return plan


def _removed_services(
    surplus: Sequence[ObservedVm], staying: Sequence[ServiceRelease], observed: Observed
) -> Iterator[ServicePlan]:
    """Yield a plan without steps for each service that loses all of its VMs."""
    staying_names = {service.name for service in staying}
    for name in dict.fromkeys(service_of(vm.spec) for vm in surplus):
        if name in staying_names:
            continue
        volumes: list[str] = []
        for vm in observed.members(name):
            volumes += _data_of(vm.spec)
        kept = own_volumes(volumes, observed.origins)
        yield ServicePlan(name=name, action=Action.REMOVE, why=f"keeps the data in {kept}" if kept else "")


def _retire_all(vms: Iterable[ObservedVm], *, stops_first: bool = False) -> Iterator[Step]:
    for vm in vms:
        yield from retire(vm, stops_first=stops_first)


def _make_way(containers: ContainerPlanner, early: Sequence[ObservedVm], first: list[Step]) -> Observed:
    """Add the steps that stop VMs, delete the `early` ones and free volumes. Return the account as it is afterwards."""
    target, wanted, observed = containers.target, containers.wanted, containers.observed
    touched = [vm for vm in removal_order(observed.members()) if service_of(vm.spec) not in target.untouched]
    vms = dict(observed.vms)

    def stop(vm: ObservedVm) -> None:
        first.append(StopVm(vm.spec.name))
        vms[vm.spec.name] = _stopped(vm, vm.spec)

    for vm in touched:
        is_reachable = vm.node_id and vm.phase is not VmPhase.UNKNOWN
        if _must_stop_first(vm, containers, early) and is_reachable and not _is_done(vm):
            stop(vm)
    for fetch in target.fetches:
        holder = observed.vms.get(fetch.name)
        if holder is not None and fetch.mount.volume in holder.spec.named_volumes:
            first.append(fetch)
            if not holder.spec.is_app_vm:
                stop(holder)
    used = named_volumes_of(wanted.values())
    for vm in early:
        first += retire(vm, has_successor=not used.isdisjoint(vm.spec.named_volumes))
        del vms[vm.spec.name]
    staying = [vm.spec.name for vm in touched if vm not in early]
    for name in staying:
        vm = vms[name]
        if vm.spec.is_app_vm:
            first += detach_volumes(vm, containers.early_volumes, is_required=True)
            spec = _without_volumes(vm.spec, containers.early_volumes)
            vms[name] = dataclasses.replace(vm, record=replace(vm.record, spec=spec))
        else:
            vms[name] = _give_up_volumes(vm, wanted, first)
    return dataclasses.replace(observed, vms=vms)


def _must_stop_first(vm: ObservedVm, containers: ContainerPlanner, early: Sequence[ObservedVm]) -> bool:
    """Whether a VM or container must not run during the plan's first steps."""
    if vm.spec.runs_in:
        return vm in early or bool(containers.why_stopped(vm))
    loses_volume = bool(_lost_shared_volume(vm, containers.target, containers.observed))
    return containers.must_go_first(vm) or loses_volume or _has_transfer(vm, containers.target)


def _is_done(vm: ObservedVm) -> bool:
    return vm.is_finished and not (vm.spec.runs_in and vm.is_idle)


def _cut_off_clients(target: Target, observed: Observed) -> Iterator[Problem]:
    for vm in observed.members():
        if service_of(vm.spec) not in target.untouched or vm.spec.runs_in:
            continue
        if volume := _lost_shared_volume(vm, target, observed):
            shown = own_volume(volume, observed.origins)
            message = f"{own_name(vm.spec.name)} is not being deployed, but would lose the shared volume {shown}"
            yield Problem(message, f"deploy it too, or delete it: formation vm delete {vm.spec.name}")


def _data_of(spec: VmSpec) -> list[str]:
    return [*spec.named_volumes, *sorted(mounted_volumes(spec))]


def plan_removal(observed: Observed) -> Plan:
    """Plan the removal of an app's routes, VMs and networks. A service goes after those that depend on it."""
    vms = removal_order(observed.members())
    plans: list[ServicePlan] = []
    for name in dict.fromkeys(service_of(vm.spec) for vm in vms):
        own = [vm for vm in vms if service_of(vm.spec) == name]
        targets = {target_of(vm.spec) for vm in own}
        users = {service_of(vm.spec) for vm in vms if targets.intersection(dependency_names(vm.spec))}
        steps = tuple(_retire_all(own, stops_first=True))
        after = frozenset(users & {plan.name for plan in plans})
        plans.append(ServicePlan(name=name, action=Action.REMOVE, steps=steps, after=after))
    nothing = Target(services=())
    return Plan(
        first=tuple(_removed_routes(nothing, observed)),
        services=tuple(plans),
        last=tuple(_leftovers(nothing, observed)),
        losses=tuple(lost_with_all(vms)),
    )


def missing_networks(target: Target, observed: Observed) -> list[str]:
    """Return the target's networks that do not exist yet."""
    return [name for name in target.networks if name != DEFAULT_NETWORK and name not in observed.networks]


def own_networks(observed: Observed) -> set[str]:
    """Return the existing networks that the app has created."""
    return set(observed.releases[-1].networks if observed.releases else ()) & observed.networks.keys()


def removal_order(vms: Sequence[ObservedVm]) -> list[ObservedVm]:
    """Sort VMs so that each comes before those that it depends on, and a standby replica before one that it would replace."""
    ordered: list[ObservedVm] = []
    seen: set[str] = set()

    def visit(vm: ObservedVm) -> None:
        if vm.spec.name in seen:
            return
        seen.add(vm.spec.name)
        for other in vms:
            if target_of(vm.spec) in dependency_names(other.spec):
                visit(other)
        ordered.append(vm)

    for vm in sorted(vms, key=lambda vm: (not vm.is_standby, -vm.spec.replica)):
        visit(vm)
    return ordered


def _is_surplus(vm: ObservedVm, wanted: Mapping[str, VmSpec], target: Target) -> bool:
    """Whether the target has no use for this VM. The stand-ins of a wanted service are left to that service's plan."""
    spec = vm.spec
    if service_of(spec) in target.untouched:
        return False
    if spec.stands_in_for:
        return spec.name in wanted or all(other.app != spec.app for other in wanted.values())
    return spec.name not in wanted or wanted[spec.name].app != spec.app


def _is_in_the_way(vm: ObservedVm, wanted: Mapping[str, VmSpec]) -> bool:
    """Whether a surplus VM has a name, a volume or a port that another VM is to get."""
    if vm.spec.name in wanted or fixed_ports(vm.spec) & fixed_ports_of(wanted.values()):
        return True
    return not named_volumes_of(wanted.values()).isdisjoint(vm.spec.named_volumes)


def _give_up_volumes(vm: ObservedVm, wanted: Mapping[str, VmSpec], steps: list[Step]) -> ObservedVm:
    """Add the steps that free the VM's volumes for other services, and return the VM as it is afterwards."""
    spec = vm.spec
    claimed = named_volumes_of(other for other in wanted.values() if other.name != spec.name)
    moving = [name for name in spec.named_volumes if name in claimed]
    if not moving:
        return vm
    steps.append(StopVm(spec.name))
    if vm.has_copies:
        steps.append(TakePoint(spec.name))
    steps += [ChangeVm(spec.name, VolumeDetached(name=name)) for name in moving]
    return _stopped(vm, _without_volumes(spec, moving))


def _without_volumes(spec: VmSpec, names: Collection[str]) -> VmSpec:
    return replace(
        spec,
        volumes=tuple(volume for volume in spec.volumes if volume.name not in names),
        named_volumes=tuple(name for name in spec.named_volumes if name not in names),
    )


def _stopped(vm: ObservedVm, spec: VmSpec) -> ObservedVm:
    record = replace(vm.record, spec=replace(spec, desired=Desired.STOPPED))
    return dataclasses.replace(vm, record=record, phase=VmPhase.STOPPED, is_serving=False)


def _lost_shared_volume(vm: ObservedVm, target: Target, observed: Observed) -> str:
    """Return a volume that the VM mounts, and that its file server is to give up or a new server is to get.

    The VM must then stop first: its last writes need the server, and its mount would never find another one.
    """
    for mount in shared_mounts(vm.spec):
        servers = [service.spec for service in target.services if service.spec.name == mount.server]
        if mount.volume not in named_volumes_of(servers) or mount.server not in observed.vms:
            return mount.volume
    return ""


def _has_transfer(vm: ObservedVm, target: Target) -> bool:
    """Whether files are about to change in a shared volume of the VM, which must neither write meanwhile nor miss them."""
    volumes = {each.mount.volume for each in target.sends} | {each.mount.volume for each in target.fetches}
    return any(mount.volume in volumes for mount in shared_mounts(vm.spec))


def _removed_routes(target: Target, observed: Observed) -> Iterator[Step]:
    """Release the routes of earlier releases that the target lacks. Routes that were published by hand stay."""
    earlier = observed.released_services
    untouched = [service for service in earlier if service.name in target.untouched]
    kept = route_keys_of([*target.services, *untouched])
    targets = own_targets(observed)
    for key in sorted(route_keys_of(earlier) - kept):
        found = observed.routes.get(key)
        if found is not None and found.is_own and found.to is not None and found.to.target in targets:
            yield SetRoute(key, None)


def _leftovers(target: Target, observed: Observed) -> Iterator[Step]:
    """Remove the aliases of services that no longer have replicas, and the app's networks that nothing uses."""
    staying = [vm.spec for vm in observed.members() if service_of(vm.spec) in target.untouched]
    staying += specs_of(target.active_services)
    gone = own_targets(observed) - {spec.scaling.service for spec in staying if spec.scaling}
    for network, aliases in observed.networks.items():
        yield from (SetAliases(network, name, (), is_service=True) for name in aliases if name in gone)
    staying += [vm.spec for vm in observed.non_members()]
    used = {*target.networks, *networks_of(staying)}
    yield from (RemoveNetwork(name) for name in sorted(own_networks(observed) - used))

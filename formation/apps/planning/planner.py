"""Plans the steps from what exists to a target. Pure.

The planner keeps no progress of its own. Every step leaves a state from which it can plan again, which is how an interrupted
deployment resumes, drift is repaired, and a failed release is reverted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec.structs import replace

from formation.apps.planning.changes import fixed_ports
from formation.apps.planning.conditions import with_conditions
from formation.apps.planning.conflicts import find_conflicts, own_targets
from formation.apps.planning.containers import ContainerPlanner, detach_volumes, with_settings_of_others
from formation.apps.planning.grouping import namespace_owners
from formation.apps.planning.observed import Observed, ObservedVm, ObservedVolume, service_of, target_of
from formation.apps.planning.service_planner import ServicePlanner, lost_with, retire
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
from formation.compose.graph import reachable
from formation.core.app import ServiceRelease
from formation.core.event.volumes import VolumeDetached
from formation.core.model.vm_networks import DEFAULT_NETWORK
from formation.core.model.workload.copied import hidden_path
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
    adopted, target, observed = _adopt(with_settings_of_others(target, observed), observed)
    services = [service for service in target.services if service.name not in target.untouched]
    problems = list(find_conflicts(target, services, observed))
    wanted = {spec.name: spec for service in services for spec in replicas_of(service.spec)}
    surplus = [vm for vm in removal_order(observed.members()) if _is_surplus(vm, wanted, target)]
    containers = ContainerPlanner(target, wanted, observed)
    problems += containers.problems()
    early = [
        vm
        for vm in removal_order(observed.members())
        if containers.must_go_first(vm) or (vm in surplus and (removes_first or _is_in_the_way(vm, wanted)))
    ]
    first = [*containers.backups(early), *(CreateNetwork(name) for name in missing_networks(target, observed))]
    first += adopted
    growing = {volume.name for spec in wanted.values() for volume in spec.volumes if volume.is_growing}
    first += [
        CreateVolume(name, size_gib, name in growing)
        for name, size_gib in target.volumes.items()
        if name not in observed.volumes
    ]
    problems += _cut_off_clients(target, observed)
    rest = _make_way(containers, early, first)

    deleted = [*surplus, *(vm for vm in early if vm not in surplus)]
    plans, losses, notes = list[ServicePlan](), [loss for vm in deleted for loss in lost_with(vm)], list(target.notes)
    losses += [f"the VM {each.name} with its root disk; the app takes over its volumes" for each in adopted]
    notes += [
        f"the app has volume {name} already, so the one in {each.name} becomes a retained disk"
        for each in adopted
        for name in each.duplicates
    ]
    for service, after in _in_order(services, rest, is_revert=is_revert):
        reason, updated = (restart_reasons or {}).get(service.name, ""), {each.name for each in plans if each.action.is_update}
        planner = ServicePlanner(service, target, rest, restart_reason=reason, updated=updated)
        plan = planner.plan()
        if plan.action is Action.KEEP and any(service_of(vm.spec) == service.name for vm in surplus):
            plan = dataclasses.replace(plan, action=Action.CHANGE, changes=("replicas",))
        elif service.name in containers.moves:
            plan = dataclasses.replace(plan, action=Action.REPLACE, why=containers.moves[service.name])
        elif service.spec.runs_in and plan.action in (Action.START, Action.UPDATE):
            reasons = map(containers.why_stopped, observed.members(service.name))
            plan = dataclasses.replace(plan, why=next(filter(None, reasons), plan.why))
        plans.append(dataclasses.replace(plan, after=after))
        problems += planner.problems
        losses += planner.losses
        notes += planner.notes
    plans = plans if is_revert else with_conditions(plans, services, rest)
    for name in dict.fromkeys(service_of(vm.spec) for vm in surplus):
        if all(service.name != name for service in services):
            kept = ", ".join(volume for vm in observed.members(name) for volume in _data_of(vm.spec))
            plans.append(ServicePlan(name=name, action=Action.REMOVE, why=f"keeps the data in {kept}" if kept else ""))

    last = [*_removed_routes(target, observed), *(step for vm in surplus if vm not in early for step in retire(vm))]
    last += [*containers.last_steps(), *_leftovers(target, observed)]
    return Plan(
        first=tuple(first),
        services=tuple(plans),
        last=tuple(last),
        problems=tuple(problems),
        losses=tuple(losses),
        notes=tuple(notes),
    )


def _make_way(containers: ContainerPlanner, early: Sequence[ObservedVm], first: list[Step]) -> Observed:
    """Add the steps that stop VMs, delete the `early` ones and free volumes. Return the account as it is afterwards."""
    target, wanted, observed = containers.target, containers.wanted, containers.observed
    touched = [vm for vm in removal_order(observed.members()) if service_of(vm.spec) not in target.untouched]
    vms = dict(observed.vms)

    def stop(vm: ObservedVm) -> None:
        first.append(StopVm(vm.spec.name))
        vms[vm.spec.name] = _stopped(vm, vm.spec)

    for vm in touched:
        if vm.spec.runs_in:
            must_stop = vm in early or bool(containers.why_stopped(vm))
        else:
            must_stop = (
                containers.must_go_first(vm) or bool(_lost_shared_volume(vm, target, observed)) or _has_transfer(vm, target)
            )
        if must_stop and vm.node_id and vm.phase is not VmPhase.UNKNOWN and not _is_done(vm):
            stop(vm)
    for fetch in (each for each in target.fetches if each.name in observed.vms):
        if fetch.mount.volume in (vm := observed.vms[fetch.name]).spec.named_volumes:
            first.append(fetch)
            if not vm.spec.is_app_vm:
                stop(vm)
    used = {name for spec in wanted.values() for name in spec.named_volumes}
    for vm in early:
        first += retire(vm, has_successor=not used.isdisjoint(vm.spec.named_volumes))
        del vms[vm.spec.name]
    for name in (vm.spec.name for vm in touched if vm not in early):
        if (vm := vms[name]).spec.is_app_vm:
            first += detach_volumes(vm, containers.early_volumes, is_required=True)
            spec = _without_volumes(vm.spec, containers.early_volumes)
            vms[name] = dataclasses.replace(vm, record=replace(vm.record, spec=spec))
        else:
            vms[name] = _give_up_volumes(vm, wanted, first)
    return dataclasses.replace(observed, vms=vms)


def _is_done(vm: ObservedVm) -> bool:
    return vm.is_finished and not (vm.spec.runs_in and vm.is_idle)


def _cut_off_clients(target: Target, observed: Observed) -> Iterator[Problem]:
    for vm in observed.members():
        is_kept = service_of(vm.spec) in target.untouched and not vm.spec.runs_in
        if is_kept and (volume := _lost_shared_volume(vm, target, observed)):
            message = f"{vm.spec.name} is not being deployed, but would lose the shared volume {volume}"
            yield Problem(message, f"deploy it too, or delete it: formation vm delete {vm.spec.name}")


def _data_of(spec: VmSpec) -> list[str]:
    return [*spec.named_volumes, *sorted(mounted_volumes(spec))]


def plan_removal(observed: Observed) -> Plan:
    """Plan the removal of an app's routes, VMs and networks. A service goes after those that depend on it."""
    vms, plans = removal_order(observed.members()), list[ServicePlan]()
    for name in dict.fromkeys(service_of(vm.spec) for vm in vms):
        own = [vm for vm in vms if service_of(vm.spec) == name]
        targets = {target_of(vm.spec) for vm in own}
        users = {service_of(vm.spec) for vm in vms if any(each.name in targets for each in vm.spec.depends_on)}
        steps = tuple(step for vm in own for step in retire(vm, stops_first=True))
        after = frozenset(users & {plan.name for plan in plans})
        plans.append(ServicePlan(name=name, action=Action.REMOVE, steps=steps, after=after))
    nothing = Target(services=())
    return Plan(
        first=tuple(_removed_routes(nothing, observed)),
        services=tuple(plans),
        last=tuple(_leftovers(nothing, observed)),
        losses=tuple(loss for vm in vms for loss in lost_with(vm)),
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
            if any(each.name == target_of(vm.spec) for each in other.spec.depends_on):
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
    ports, volumes = fixed_ports(vm.spec), set(vm.spec.named_volumes)
    return vm.spec.name in wanted or any(
        ports & fixed_ports(spec) or volumes & set(spec.named_volumes) for spec in wanted.values()
    )


def _give_up_volumes(vm: ObservedVm, wanted: Mapping[str, VmSpec], steps: list[Step]) -> ObservedVm:
    """Add the steps that free the VM's volumes for other services, and return the VM as it is afterwards."""
    spec = vm.spec
    claimed = {name for other in wanted.values() if other.name != spec.name for name in other.named_volumes}
    if not (moving := [name for name in spec.named_volumes if name in claimed]):
        return vm
    steps += [StopVm(spec.name), *([TakePoint(spec.name)] if vm.has_copies else [])]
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
    served = {(service.spec.name, name) for service in target.services for name in service.spec.named_volumes}
    for mount in vm.spec.guest.shared if vm.spec.guest else ():
        if (mount.server, mount.volume) not in served or mount.server not in observed.vms:
            return mount.volume
    return ""


def _has_transfer(vm: ObservedVm, target: Target) -> bool:
    """Whether files are about to change in a shared volume of the VM, which must neither write meanwhile nor miss them."""
    volumes = {each.mount.volume for each in target.sends} | {each.mount.volume for each in target.fetches}
    return any(mount.volume in volumes for mount in (vm.spec.guest.shared if vm.spec.guest else ()))


def _in_order(
    services: Sequence[ServiceRelease], observed: Observed, *, is_revert: bool
) -> Iterator[tuple[ServiceRelease, frozenset[str]]]:
    """Yield each service with those that go before it: its dependencies, and if possible the holders of its ports."""
    by_target = {target_of(service.spec): service.name for service in services}
    after = {
        service.name: {by_target[each.name] for each in service.spec.depends_on if each.name in by_target}
        for service in services
    }
    if is_revert:
        # A service cannot boot before its dependencies, so those that are down, or that it runs in, still go first.
        down = {name for name in after if not _is_up(observed.members(name))}
        owners = {name for service in services for name in (service.spec.runs_in, *namespace_owners(service.spec))}
        down |= {service.name for service in services if service.spec.name in owners}
        edges = [(name, other) for name, others in after.items() for other in others]
        after = {name: others & down for name, others in after.items()}
        for user, needed in edges:
            if needed not in down and needed not in reachable([user], after):
                after[needed].add(user)
    for service in services:
        for other in services:
            leaving = {port for vm in observed.members(other.name) for port in fixed_ports(vm.spec)} - fixed_ports(other.spec)
            if leaving & fixed_ports(service.spec) and service.name not in reachable([other.name], after):
                after[service.name].add(other.name)
    waiting, done = list(services), set[str]()
    while waiting:
        # The Compose loader rejects cycles. In a release from elsewhere, the list's order decides.
        service = next((each for each in waiting if after[each.name] <= done), waiting[0])
        yield service, frozenset(after[service.name] & done)
        waiting.remove(service)
        done.add(service.name)


def _is_up(vms: Sequence[ObservedVm]) -> bool:
    return any(vm.is_finished or vm.is_up for vm in vms if not vm.spec.stands_in_for)


def _removed_routes(target: Target, observed: Observed) -> Iterator[Step]:
    """Release the routes of earlier releases that the target lacks. Routes that were published by hand stay."""
    kept = {route.key for service in target.services for route in service.routes}
    earlier = [service for release in observed.releases for service in release.services]
    kept |= {route.key for service in earlier if service.name in target.untouched for route in service.routes}
    targets = own_targets(observed)
    for key in sorted({route.key for service in earlier for route in service.routes} - kept):
        found = observed.routes.get(key)
        if found is not None and found.is_own and found.to is not None and found.to.target in targets:
            yield SetRoute(key, None)


def _leftovers(target: Target, observed: Observed) -> Iterator[Step]:
    """Remove the aliases of services that no longer have replicas, and the app's networks that nothing uses."""
    staying = [vm.spec for vm in observed.members() if service_of(vm.spec) in target.untouched]
    staying += [service.spec for service in target.services if service.name not in target.untouched]
    gone = own_targets(observed) - {spec.scaling.service for spec in staying if spec.scaling}
    for network, aliases in observed.networks.items():
        yield from (SetAliases(network, name, (), is_service=True) for name in aliases if name in gone)
    members = observed.members()
    staying += [vm.spec for vm in observed.vms.values() if vm not in members]
    used = {*target.networks, *(name for spec in staying for name in spec.networks)}
    yield from (RemoveNetwork(name) for name in sorted(own_networks(observed) - used))


def _adopt(target: Target, observed: Observed) -> tuple[list[AdoptVolumes], Target, Observed]:
    """Return the steps that take VMs over, and the target and the account as they are afterwards.

    `backup restore` makes such a VM from one of the app's services. It is in no app, has a service's name, and has only
    volumes of that service, with the same names and paths. A shared volume comes from the first VM that can write to it.
    """
    steps, volumes = list[AdoptVolumes](), dict[str, ObservedVolume]()
    restored = [
        (service.spec, vm)
        for service in target.services
        if (vm := observed.vms.get(service.spec.name))
        and service.name not in target.untouched
        and _is_restored(vm, service.spec)
    ]
    written = {each.name for _, vm in restored for each in vm.spec.volumes if not each.is_read_only}
    for spec, vm in restored:
        own = (each for each in vm.spec.volumes if each.name not in vm.spec.named_volumes)
        taken = {*observed.volumes, *volumes}
        duplicates = tuple(each.name for each in own if each.name in taken or (each.is_read_only and each.name in written))
        shared = {name for each in target.services if each.spec is not spec for name in mounted_volumes(each.spec)}
        if (shared & mounted_volumes(spec)).issuperset(duplicates):
            steps.append(AdoptVolumes(spec.name, vm.record.vm_id, duplicates))
            for each in (each for each in vm.spec.volumes if each.name not in duplicates):
                is_up = vm.phase is not VmPhase.UNKNOWN
                volumes[each.name] = ObservedVolume(size_gib=each.size_gib, node_id=vm.node_id, node=vm.node, is_node_up=is_up)
    others = {name: vm for name, vm in observed.vms.items() if all(each.name != name for each in steps)}
    after = dataclasses.replace(observed, vms=others, volumes={**observed.volumes, **volumes})
    return steps, dataclasses.replace(target, adopted=target.adopted.union(volumes)), after


def _is_restored(vm: ObservedVm, service: VmSpec) -> bool:
    if vm.spec.app or vm.spec.snapshots or not vm.node_id or not vm.spec.volumes:
        return False
    places = {(each.name, each.path) for each in service.volumes}
    if service.runs_in and service.guest:
        places = {(each.volume, path) for each in service.guest.shared for path in (each.path, hidden_path(each.volume))}
    return all((each.name, each.path) in places for each in vm.spec.volumes)

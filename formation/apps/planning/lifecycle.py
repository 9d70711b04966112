"""Plans stopping, starting, restarting and removing some of an app's services, with the definitions that they have. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping

from formation.apps.planning.conditions import with_conditions
from formation.apps.planning.containers import detach_volumes
from formation.apps.planning.observed import Observed, ObservedVm, service_of, target_of
from formation.apps.planning.planner import plan_removal, removal_order
from formation.apps.planning.steps import Action, AwaitReplicas, AwaitVm, Plan, ServicePlan, StartVm, Step, StopVm
from formation.compose.graph import reachable
from formation.core.app import ServiceRelease
from formation.core.errors import NotFoundError
from formation.core.model.workload.member import Condition
from formation.core.spec import Desired, VmPhase
from formation.core.spec.containers import mounted_volumes

Edges = Mapping[str, Collection[str]]


def dependencies_of(observed: Observed) -> dict[str, set[str]]:
    """Return the services that each service depends on. Each key comes after its dependencies."""
    vms = removal_order(observed.members())[::-1]
    names = {target_of(vm.spec): service_of(vm.spec) for vm in vms}
    return {service_of(vm.spec): {names[each.name] for each in vm.spec.depends_on if each.name in names} for vm in vms}


def reversed_edges(edges: Edges) -> dict[str, set[str]]:
    """Return the services that lead to each service."""
    return {name: {other for other in edges if name in edges[other]} for name in edges}


def selected(observed: Observed, services: Collection[str]) -> set[str]:
    """Return the named services that have VMs; all of them if none is named. Raises NotFoundError."""
    existing = {service_of(vm.spec) for vm in observed.members()}
    known = existing | {service.name for release in observed.releases for service in release.services}
    if unknown := sorted(set(services) - known):
        hint = f"its services: {', '.join(sorted(known))}" if known else "formation app list"
        raise NotFoundError(f"app {observed.name} has no service {unknown[0][:80]!r}", hint=hint)
    return existing & set(services) if services else existing


def is_off(vm: ObservedVm) -> bool:
    """Whether a VM does not run, and will not until it is started."""
    return vm.spec.desired is Desired.STOPPED or (vm.has_ended and not vm.is_idle)


def plan_stop(observed: Observed, services: Collection[str]) -> Plan:
    """Plan to stop services, each before those that it depends on."""
    users, plans = reversed_edges(dependencies_of(observed)), []
    for name in reversed(users):
        vms = removal_order(observed.members(name)) if name in services else []
        steps = tuple(StopVm(vm.spec.name) for vm in vms if _needs_stop(vm))
        # Services without steps are listed too, because they pass the order on.
        plans.append(ServicePlan(name=name, action=Action.CHANGE, steps=steps, after=frozenset(users[name])))
    return Plan(services=tuple(plans))


def plan_start(observed: Observed, services: Collection[str], *, is_restart: bool = False, must_run: bool = False) -> Plan:
    """Plan to start or restart services. Their dependencies are started first, because a node would wait for those.

    A named service that has finished runs again. A dependency that has finished does not.

    Args:
      must_run: a service that does not stay up is an error. Otherwise it is one only if another cannot boot without it.
    """
    needs = dependencies_of(observed)
    wanted, plans, releases = reachable(services, needs), [], []
    for name in (name for name in needs if name in wanted):
        if not (vms := [vm for vm in observed.members(name) if not vm.spec.stands_in_for]):
            continue
        is_named = name in services
        steps = () if vms[0].is_finished and not is_named else tuple(_start(vms, is_restart=is_restart and is_named))
        plans.append(ServicePlan(name=name, action=Action.START, steps=steps, after=frozenset(needs[name])))
        releases.append(ServiceRelease(name=name, spec=vms[0].spec))
    conditions = (each for release in releases for each in release.spec.depends_on)
    required = {each.name for each in conditions if each.is_required and each.condition is not Condition.STARTED}
    required |= {each.spec.name for each in releases if each.spec.is_app_vm}
    optional = {each.name for each in releases if not must_run and target_of(each.spec) not in required}
    return Plan(
        services=tuple(
            dataclasses.replace(plan, is_optional=plan.is_optional or plan.name in optional)
            for plan in with_conditions(plans, releases, observed)
        )
    )


def plan_service_removal(observed: Observed, services: Collection[str]) -> Plan:
    """Plan to delete the VMs of services. The app's release, routes and networks stay for the next `up`.

    An app VM goes with all of its containers. While it stays, it gives up the volumes that only the deleted ones mount.
    """
    app_vm, members = observed.app_vm, observed.members()
    leaving = {
        vm.spec.name: vm for vm in members if {service_of(vm.spec), service_of(observed.enclosing(vm).spec)} & {*services}
    }
    staying, last = [vm.spec for vm in members if vm.spec.runs_in and vm.spec.name not in leaving], list[Step]()
    if app_vm is not None and staying:
        unused = {name for vm in leaving.values() for name in mounted_volumes(vm.spec)}.difference(
            *map(mounted_volumes, staying)
        )
        last = detach_volumes(app_vm, sorted(unused.intersection(app_vm.spec.named_volumes)), is_required=False)
    elif app_vm is not None:
        leaving[app_vm.spec.name] = app_vm
    part = plan_removal(dataclasses.replace(observed, vms=leaving))
    return Plan(services=part.services, last=tuple(last), losses=part.losses)


def _needs_stop(vm: ObservedVm) -> bool:
    """A service that has ended keeps its exit status. A job with a schedule would run again at its next time."""
    return not (vm.has_ended and vm.phase is VmPhase.STOPPED and is_off(vm))


def _start(vms: list[ObservedVm], *, is_restart: bool) -> Iterator[Step]:
    """Replicas restart one at a time. The standby ones start last, or they would take the place of the others."""
    first = vms[0].spec
    for vm in sorted(vms, key=lambda vm: vm.is_standby):
        if is_restart and not (vm.is_idle or is_off(vm)):
            yield from (StartVm(vm.spec.name, is_restart=True), AwaitVm(vm.spec))
        elif vm.needs_start:
            yield StartVm(vm.spec.name)
            if first.scaling is None:
                yield AwaitVm(vm.spec)
        elif not (vm.is_idle or vm.is_up or first.scaling):
            yield AwaitVm(vm.spec)
    if first.scaling is not None and sum(vm.is_up and not is_off(vm) for vm in vms) < first.scaling.replicas_min:
        yield AwaitReplicas(first)

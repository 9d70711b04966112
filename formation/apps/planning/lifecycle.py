"""Plans stopping, starting, restarting and removing some of an app's services, with the definitions that they have. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence

from formation.apps.planning.conditions import with_conditions
from formation.apps.planning.containers import detach_volumes
from formation.apps.planning.contents import container_volumes_of, dependency_names
from formation.apps.planning.observed import Observed, ObservedVm, service_of, target_of
from formation.apps.planning.planner import plan_removal, removal_order
from formation.apps.planning.steps import Action, AwaitReplicas, AwaitVm, Plan, ServicePlan, StartVm, Step, StopVm
from formation.compose.graph import reachable
from formation.core.app import ServiceRelease
from formation.core.errors import NotFoundError
from formation.core.model.workload.member import Condition
from formation.core.spec import Desired, VmPhase

Edges = Mapping[str, Collection[str]]


def dependencies_of(observed: Observed) -> dict[str, set[str]]:
    """Return the services that each service depends on. Each key comes after its dependencies."""
    vms = removal_order(observed.members())[::-1]
    names = {target_of(vm.spec): service_of(vm.spec) for vm in vms}
    dependencies = {}
    for vm in vms:
        dependencies[service_of(vm.spec)] = {names[name] for name in dependency_names(vm.spec) if name in names}
    return dependencies


def reversed_edges(edges: Edges) -> dict[str, set[str]]:
    """Return the services that lead to each service."""
    users = {}
    for name in edges:
        users[name] = {other for other in edges if name in edges[other]}
    return users


def selected(observed: Observed, services: Collection[str]) -> set[str]:
    """Return the named services that have VMs; all of them if none is named. Raises NotFoundError."""
    existing = {service_of(vm.spec) for vm in observed.members()}
    known = existing | {service.name for service in observed.released_services}
    if unknown := sorted(set(services) - known):
        hint = f"its services: {', '.join(sorted(known))}" if known else "formation app list"
        raise NotFoundError(f"app {observed.name} has no service {unknown[0][:80]!r}", hint=hint)
    return existing & set(services) if services else existing


def is_off(vm: ObservedVm) -> bool:
    """Whether a VM does not run, and will not until it is started."""
    return vm.spec.desired is Desired.STOPPED or (vm.has_ended and not vm.is_idle)


def plan_stop(observed: Observed, services: Collection[str]) -> Plan:
    """Plan to stop services, each before those that it depends on."""
    users = reversed_edges(dependencies_of(observed))
    plans = []
    for name in reversed(users):
        vms = removal_order(observed.members(name)) if name in services else []
        steps = tuple(StopVm(vm.spec.name) for vm in vms if _needs_stop(vm))
        # Services without steps are listed too, because they pass the order on.
        plans.append(ServicePlan(name=name, action=Action.CHANGE, steps=steps, after=frozenset(users[name])))
    return Plan(services=tuple(plans))


def plan_start(
    observed: Observed,
    services: Collection[str],
    *,
    is_restart: bool = False,
    must_run: bool = False,
    left_off: Collection[str] = (),
) -> Plan:
    """Plan to start or restart services. Their dependencies are started first, because a node would wait for those.

    A named service that has finished runs again. A dependency that has finished does not.

    Args:
      must_run: a service that does not stay up is an error. Otherwise it is one only if another cannot boot without it.
      left_off: the dependencies that are not started. A node waits only briefly for those, unless it is a first boot.
    """
    needs = {name: each.difference(left_off) for name, each in dependencies_of(observed).items()}
    wanted = reachable(services, needs)
    plans = []
    releases = []
    for name in needs:
        vms = observed.regular_members(name)
        if name not in wanted or not vms:
            continue
        is_named = name in services
        steps = () if vms[0].is_finished and not is_named else tuple(_start(vms, is_restart=is_restart and is_named))
        plans.append(ServicePlan(name=name, action=Action.START, steps=steps, after=frozenset(needs[name])))
        releases.append(ServiceRelease(name=name, spec=vms[0].spec))
    required = _required_for_boot(releases)
    optional = {each.name for each in releases if not must_run and target_of(each.spec) not in required}
    plans = with_conditions(plans, releases, observed)
    plans = [dataclasses.replace(plan, is_optional=plan.is_optional or plan.name in optional) for plan in plans]
    return Plan(services=tuple(plans))


def _required_for_boot(services: Sequence[ServiceRelease]) -> set[str]:
    """Return the names of the app VM, and of the dependencies that must do more than start before a service can boot."""
    required = {service.spec.name for service in services if service.spec.is_app_vm}
    for service in services:
        for dependency in service.spec.depends_on:
            if dependency.is_required and dependency.condition is not Condition.STARTED:
                required.add(dependency.name)
    return required


def plan_service_removal(observed: Observed, services: Collection[str]) -> Plan:
    """Plan to delete the VMs of services. The app's release, routes and networks stay for the next `up`.

    An app VM goes with all of its containers. While it stays, it gives up the volumes that only the deleted ones mount.
    """
    app_vm = observed.app_vm
    members = observed.members()

    def is_leaving(vm: ObservedVm) -> bool:
        return service_of(vm.spec) in services or service_of(observed.enclosing(vm).spec) in services

    leaving = {vm.spec.name: vm for vm in members if is_leaving(vm)}
    staying = [vm.spec for vm in members if vm.spec.runs_in and vm.spec.name not in leaving]
    last: list[Step] = []
    if app_vm is not None and staying:
        unused = container_volumes_of(vm.spec for vm in leaving.values()) - container_volumes_of(staying)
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

"""Applies the conditions of `depends_on` to the plans of a release's services. Pure.

A dependency that is being updated is always awaited in full, because its trial may still revert the release.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence

from formation.apps.planning.observed import Observed, ObservedVm, target_of
from formation.apps.planning.steps import Action, AwaitVm, ServicePlan, Step
from formation.core.app import ServiceRelease
from formation.core.model.workload.member import Condition
from formation.core.spec import VmSpec

_STARTS = (Action.CREATE, Action.START, Action.WAIT)


def with_conditions(plans: Sequence[ServicePlan], services: Sequence[ServiceRelease], observed: Observed) -> list[ServicePlan]:
    """Return the plans, each of which waits for its dependencies as far as its conditions require."""
    specs = {service.name: service.spec for service in services}
    by_target = {target_of(specs[plan.name]): plan for plan in plans}
    down = [plan.name for plan in plans if not any(vm.has_booted for vm in observed.regular_members(plan.name))]
    result = []
    for name, plan in by_target.items():
        spec = specs[plan.name]
        started: set[str] = set()
        waits: list[AwaitVm] = []
        for each in spec.depends_on:
            other = by_target.get(each.name)
            if other is None or each.name == spec.runs_in:
                continue
            if each.condition is Condition.STARTED and other.action in _STARTS and not _needs_port(spec, specs[other.name]):
                started.add(other.name)
            elif each.condition is Condition.HEALTHY and each.is_required and plan.action.is_update and not other.steps:
                # Its node would stop the old version, and then delay the new one.
                waits += _waits_for_recovery(observed.members(other.name))
        is_on_trial = any(vm.is_on_trial for vm in observed.members(plan.name))
        may_fail = spec.job is not None or (plan.action in _STARTS and not is_on_trial)
        is_optional = may_fail and _is_optional_dependency(name, specs.values())
        healthy_for = next((other for other in down if _requires_health(specs[other], spec)), "")
        steps = (*waits, *(_awaiting_health(step, healthy_for) for step in plan.steps))
        result.append(dataclasses.replace(plan, steps=steps, needs_only_start=frozenset(started), is_optional=is_optional))
    return result


def _requires_health(spec: VmSpec, dependency: VmSpec) -> bool:
    """A job has no health, so its success takes the place of that."""
    required = (each.name for each in spec.depends_on if each.is_required and each.condition is Condition.HEALTHY)
    return dependency.job is None and target_of(dependency) in required


def _awaiting_health(step: Step, service: str) -> Step:
    return dataclasses.replace(step, healthy_for=service) if isinstance(step, AwaitVm) else step


def _waits_for_recovery(vms: Sequence[ObservedVm]) -> list[AwaitVm]:
    """Return a wait for the first failing VM of a service, unless one of its VMs is up."""
    failing = [vm for vm in vms if vm.is_failing]
    if not failing or any(vm.is_up for vm in vms):
        return []
    return [AwaitVm(failing[0].spec)]


def _is_optional_dependency(name: str, users: Iterable[VmSpec]) -> bool:
    """Whether some services depend on this one, but none requires it."""
    dependencies = []
    for user in users:
        dependencies += [each for each in user.depends_on if each.name == name]
    return bool(dependencies) and not any(each.is_required for each in dependencies)


def _needs_port(spec: VmSpec, dependency: VmSpec) -> bool:
    """A job cannot try again, so a dependency without a health check gets some time to open its port."""
    return spec.job is not None and dependency.job is None and dependency.health is None

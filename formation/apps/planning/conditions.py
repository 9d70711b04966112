"""Applies the conditions of `depends_on` to the plans of a release's services. Pure.

A dependency that is being updated is always awaited in full, because its trial may still revert the release.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from formation.apps.planning.observed import Observed, target_of
from formation.apps.planning.steps import Action, AwaitVm, ServicePlan
from formation.core.app import ServiceRelease
from formation.core.model.workload.member import Condition
from formation.core.spec import VmSpec

_STARTS = (Action.CREATE, Action.START, Action.WAIT)


def with_conditions(plans: Sequence[ServicePlan], services: Sequence[ServiceRelease], observed: Observed) -> list[ServicePlan]:
    """Return the plans, each of which waits for its dependencies as far as its conditions require."""
    specs = {service.name: service.spec for service in services}
    by_target = {target_of(specs[plan.name]): plan for plan in plans}
    result = []
    for name, plan in by_target.items():
        spec, started, waits = specs[plan.name], set[str](), list[AwaitVm]()
        for each in spec.depends_on:
            if (other := by_target.get(each.name)) is None or each.name == spec.runs_in:
                continue
            vms = observed.members(other.name)
            if each.condition is Condition.STARTED and other.action in _STARTS and not _needs_port(spec, specs[other.name]):
                started.add(other.name)
            elif each.condition is Condition.HEALTHY and each.is_required and plan.action.is_update and not other.steps:
                # Its node would stop the old version, and then delay the new one.
                waits += [] if any(vm.is_up for vm in vms) else [AwaitVm(vm.spec) for vm in vms if vm.is_failing][:1]
        required = {each.is_required for user in specs.values() for each in user.depends_on if each.name == name}
        is_on_trial = any(vm.is_on_trial for vm in observed.members(plan.name))
        is_optional = required == {False} and (spec.job is not None or (plan.action in _STARTS and not is_on_trial))
        steps = (*waits, *plan.steps)
        result.append(dataclasses.replace(plan, steps=steps, needs_only_start=frozenset(started), is_optional=is_optional))
    return result


def _needs_port(spec: VmSpec, dependency: VmSpec) -> bool:
    """A job cannot try again, so a dependency without a health check gets some time to open its port."""
    return spec.job is not None and dependency.job is None and dependency.health is None

"""Decides whether an app is in a state from which it can be updated unattended, and taken back. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from formation.apps.backups.partial import partial_target, replaced_part
from formation.apps.backups.releases import services_of, volumes_of
from formation.apps.planning.observed import Observed, has_failed, service_of, target_of
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_release, plan_removal
from formation.apps.planning.steps import Action, Target
from formation.apps.planning.targets import target_of_release
from formation.core.app import AppRelease, Outcome, ServiceRelease, is_auxiliary
from formation.core.errors import ConflictError
from formation.core.model.workload.member import Condition, Dependency
from formation.core.spec import Desired
from formation.core.spec.mirrors import writes_outside


def stopped_services(observed: Observed) -> frozenset[str]:
    """Return the services that the owner has stopped or paused."""
    members = observed.members()
    running = (vm for vm in members if vm.spec.desired is observed.enclosing(vm).spec.desired is Desired.RUNNING)
    return frozenset(service_of(vm.spec) for vm in members) - {service_of(vm.spec) for vm in running}


def running_services(observed: Observed) -> frozenset[str]:
    """Return the services that run, and are no jobs."""
    return frozenset(service_of(vm.spec) for vm in observed.members() if vm.is_up and vm.spec.job is None)


def whole_target(release: AppRelease, observed: Observed, stopped: Collection[str]) -> Target:
    """Return a release's target. Unlike in a rollback, a job runs if it has another image."""
    target = target_of_release(release, observed)
    return dataclasses.replace(target, untouched=frozenset(), succeeded=frozenset(), stopped=frozenset(stopped))


def without_idle_dependencies(target: Target, *, broken: Collection[str] = ()) -> Target:
    """Return a target for a clone, in which nothing waits for a stopped service that the live app would go on without.

    Each boot in a clone is a first one, which waits for its dependencies without a limit.

    Args:
      broken: those that are stopped only in the clone. In the live app they start, but do not become healthy.
    """
    idle = {target_of(each.spec): each.name for each in target.services if each.name in target.stopped}
    auxiliary = {each.spec.name for each in target.services if is_auxiliary(each.spec)}

    def is_awaited(dependency: Dependency) -> bool:
        if dependency.name not in idle or dependency.name in auxiliary:
            return True
        return idle[dependency.name] in broken and dependency.is_required and dependency.condition is not Condition.STARTED

    def reduced(service: ServiceRelease) -> ServiceRelease:
        return replace(service, spec=replace(service.spec, depends_on=tuple(filter(is_awaited, service.spec.depends_on))))

    return dataclasses.replace(target, services=tuple(map(reduced, target.services)))


def check_ready(observed: Observed, *, changed: Collection[str], ailing: Collection[str]) -> None:
    """Raise `ConflictError` if an update of the `changed` services would change more than images, or could not be undone."""
    release, hint = observed.applied, "formation up brings it in line with its files"
    if release is None or observed.releases[-1].outcome is Outcome.APPLYING:
        raise ConflictError(f"its release {observed.number} is incomplete", hint=hint)
    plan = plan_release(whole_target(release, observed, stopped_services(observed)), observed)
    if plan.problems:
        raise ConflictError(plan.problems[0].message, hint=plan.problems[0].hint)
    for each in plan.services:
        is_only_down = each.name in ailing and each.action in (Action.START, Action.WAIT)
        # An update that has failed later has left its images.
        has_failed_image = each.name in changed and observed.releases[-1].is_unattended and each.action is Action.UPDATE
        if each.steps and not (is_only_down or has_failed_image):
            difference = ", ".join(each.changes) or each.why or "missing"
            raise ConflictError(f"it differs from its release: {each.name} ({difference})", hint=hint)
    if plan.first or plan.last:
        raise ConflictError("it differs from its release", hint=hint)
    volumes = volumes_of(release.services)
    if losses := plan_removal(replaced_part(observed, partial_target(observed, volumes))).losses:
        raise ConflictError(
            f"going back would delete {describe_loss(losses[0], observed)}", hint="remove that, or update it with formation up"
        )


def running_jobs(observed: Observed) -> list[str]:
    """Return the jobs that are in the middle of a run, which an update would cut short."""
    return [service_of(vm.spec) for vm in observed.members() if vm.spec.job is not None and vm.has_booted]


def has_other_data(release: AppRelease, observed: Observed, states: Collection[str] = ()) -> bool:
    """Whether the app can write to anything but its release's volumes, and the state folders with these shares."""
    specs = [vm.spec for vm in observed.members()]
    if writes_outside(specs, states):
        return True
    mounted: set[str] = set()
    for spec in specs:
        mounted.update(volume.name for volume in spec.volumes)
    return not mounted <= volumes_of(release.services)


def was_taken_back(services: Sequence[ServiceRelease], observed: Observed) -> bool:
    """Whether the app has run one of these new images before. A rollback or a restore must not be undone the next night."""

    def images(of: Sequence[ServiceRelease]) -> set[tuple[str, str]]:
        return {(each.name, each.base_image or each.spec.image) for each in of}

    assert observed.applied is not None
    earlier = images(services_of(release for release in observed.releases if not has_failed(release)))
    return not earlier.isdisjoint(images(services) - images(observed.applied.services))

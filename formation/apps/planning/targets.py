"""Chooses the release that an app is to run: that of its files, or an earlier one. It does no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.changes import loses_backups
from formation.apps.planning.contents import networks_of, specs_of, volumes_of
from formation.apps.planning.grouping import as_container, with_borrowed_volumes
from formation.apps.planning.observed import Observed, has_failed, service_of
from formation.apps.planning.planner import missing_networks, own_networks, plan_release
from formation.apps.planning.sizes import with_usable_sizes
from formation.apps.planning.steps import Action, DeleteVm, Plan, RedefineVm, SendData, Target
from formation.client.trees.sealed_paths import seal_services
from formation.compose.definition import AppDefinition
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, NotFoundError
from formation.core.event.apps import AppReleased, release_event
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.spec import VmSpec
from formation.core.spec.app_vm import named_disks, with_containers
from formation.core.spec.mirrors import with_mirror


def with_orphans_untouched(app: AppDefinition, observed: Observed) -> AppDefinition:
    """Treat the services that have left the file as inactive. Their successors may be outside a selection of services."""
    orphans = {service_of(vm.spec) for vm in observed.members()} - {service.name for service in app.services}
    orphans -= set(app.services_without_replicas)
    return dataclasses.replace(app, inactive_services=tuple(sorted({*app.inactive_services, *orphans})))


def target_of_files(
    app: AppDefinition,
    services: Sequence[ServiceRelease],
    observed: Observed,
    *,
    recreated: Collection[str] = (),
    has_mirror: bool = False,
) -> Target:
    """Return the target for an app's files. A service that is left out keeps its part of the current release."""
    newest = observed.releases[-1] if observed.releases else None
    current = observed.applied or (newest if newest and newest.outcome is not Outcome.REMOVED else None)
    services, untouched = _grouped(app, services, observed, current.services if current else (), has_mirror=has_mirror)
    services, notes = with_usable_sizes(services, observed, recreated=recreated)
    if observed.nodes_without_sizing:
        services = [replace(each, bind_mounts=UNSET, node_ports=UNSET) for each in services]
    if observed.nodes_without_app_vms:
        services = [replace(each, required_vm=UNSET) for each in services]
    external = {volume.name for volume in app.volumes if volume.is_external}
    carried = []
    if current:
        carried = [service for service in current.services if service.name in untouched]
        external |= volumes_of(specs_of(carried)).intersection(current.external_volumes)
    everything = (*services, *carried)
    return Target(
        services=everything,
        volumes=_own_volume_sizes(services, external),
        external_volumes=tuple(sorted(external)),
        networks=_used_networks(app.networks, everything),
        untouched=frozenset(untouched),
        recreated=frozenset(recreated),
        restarts_with={service.name: service.restarts_with for service in app.services},
        notes=tuple(notes),
        grouping_reasons={service.name: service.grouping.reason for service in app.services},
    )


def _grouped(
    app: AppDefinition,
    services: Sequence[ServiceRelease],
    observed: Observed,
    current: Sequence[ServiceRelease],
    *,
    has_mirror: bool,
) -> tuple[list[ServiceRelease], set[str]]:
    """Return the services with their containers and app VM, and the names of those that stay as they are."""
    base = next((each for each in services if each.spec.is_app_vm), None)
    if base is None or app.app_vm is None:
        app_vms = {each.name for each in current if each.spec.is_app_vm and app.app_vm}
        return list(services), {*app.inactive_services, *app_vms}
    untouched = set(app.inactive_services) - {base.name}
    before = specs_of(current) + [vm.spec for vm in observed.regular_members()]
    staying = {service_of(spec): spec for spec in before if spec.runs_in and service_of(spec) in untouched}
    found = {each.name: each for each in services if each is not base}
    containers = dict(staying)
    for service in app.services:
        if service.container is None or service.name not in found:
            continue
        made = as_container(found[service.name], base.spec, service.container)
        for lender, is_read_only in service.volumes_from.items():
            if lender in containers:
                made = replace(made, spec=with_borrowed_volumes(made.spec, containers[lender], is_read_only=is_read_only))
        found[service.name] = made
        containers[service.name] = made.spec
    if not containers:
        return list(found.values()), untouched
    if containers == staying == {service_of(spec): spec for spec in before if spec.runs_in}:
        return list(found.values()), untouched | {base.name}
    disks = named_disks(before + specs_of(services))
    spec = with_containers(base.spec, list(containers.values()), disks)
    if has_mirror and len(spec.volumes) < APP_VM_VOLUME_COUNT_MAX:
        spec = with_containers(with_mirror(base.spec), list(containers.values()), disks)
    has_data = spec.volumes or spec.shares or any(each.has_attachments for each in containers.values())
    if (has_data or _stays_for_local_ports(containers.values(), before)) and "failover_s" not in app.app_vm.fields:
        spec = replace(spec, failover_s=0, when_cut_off=None)
    return [replace(base, spec=spec), *found.values()], untouched


def _stays_for_local_ports(containers: Iterable[VmSpec], before: Collection[VmSpec]) -> bool:
    """A port on 127.0.0.1 serves a program of this machine. An app that had both such a port and failover keeps them."""
    had_failover = any(spec.local_ports for spec in before) and any(spec.is_app_vm and spec.failover_s for spec in before)
    return any(spec.local_ports for spec in containers) and not had_failover


def target_of_release(release: AppRelease, observed: Observed, *, untouched: Collection[str] = ()) -> Target:
    """Return the target that goes back to a release.

    A job that has succeeded since does not run again, because an old migration cannot undo a newer one. Nor are backups deleted
    for the sake of a shorter retention.
    """
    services = []
    finished: set[str] = set()
    moved: set[str] = set()
    for service in release.services:
        vm = observed.vms.get(service.spec.name)
        if vm is not None and vm.is_finished and service.spec.job is not None and not service.spec.job.schedule:
            (finished if vm.spec.runs_in == service.spec.runs_in else moved).add(service.name)
        if vm is not None and loses_backups(vm.spec, service.spec):
            services.append(replace(service, spec=replace(service.spec, copies=vm.spec.copies)))
        else:
            services.append(service)
    return Target(
        services=tuple(services),
        volumes=_own_volume_sizes([each for each in services if each.name not in untouched], release.external_volumes),
        external_volumes=release.external_volumes,
        networks=_used_networks(release.networks, services),
        untouched=frozenset({*untouched, *finished}),
        succeeded=frozenset(moved),
    )


def working_release(observed: Observed) -> AppRelease | None:
    """Return the release to which a failed one goes back. A first one that came up after its command had ended counts too."""
    newest = next((each for each in reversed(observed.releases) if each.outcome is not Outcome.REVERTED), None)
    if observed.applied is not None or newest is None or newest.outcome is Outcome.REMOVED or newest.pending_services:
        return observed.applied
    return None if plan_release(target_of_release(newest, observed), observed).steps else newest


def rollback_release(observed: Observed, number: int | None) -> AppRelease:
    """Return the release with this number, or by default the newest one that worked and differs from the current one.

    Raises:
      NotFoundError, ConflictError: there is no such release.
    """
    name, releases = observed.name, observed.releases
    hint = f"formation app history {name}"
    if not releases:
        raise NotFoundError(f"there is no app named {name}", hint="formation app list")
    if number is not None:
        found = next((release for release in releases if release.number == number), None)
        if found is None:
            raise NotFoundError(f"{name} has no release {number}; it has {releases[0].number} to {observed.number}", hint=hint)
        if found.pending_services:
            raise ConflictError(f"release {number} of {name} was interrupted before it had all of its services", hint=hint)
        return found
    # After a failure that was not reverted, the last applied release is itself the one to go back to.
    current = observed.applied if releases[-1].outcome is Outcome.REVERTED else releases[-1]
    for release in reversed(releases[:-1]):
        is_other = current is None or current.outcome is not Outcome.APPLIED or not _is_same(release.services, current.services)
        if not (has_failed(release) or release.pending_services) and is_other:
            return release
    raise ConflictError(f"cannot roll back {name}: no earlier release that differs was applied", hint=hint)


def needs_release(target: Target, plan: Plan, observed: Observed) -> bool:
    """Whether a plan must be recorded as a release. A repair that replaces nothing need not be."""
    applied = observed.applied
    if (
        applied is None
        or not _is_same(applied.services, target.services)
        or _has_new_records(applied.services, target.services)
        or target.external_volumes != applied.external_volumes
    ):
        return True
    is_unfinished = observed.releases[-1].outcome in (Outcome.APPLYING, Outcome.FAILED)
    is_unrecorded = not set(target.volumes) <= set(observed.app.volumes if observed.app else ())
    is_unrecorded |= not set(missing_networks(target, observed)) <= set(observed.releases[-1].networks)
    return is_unfinished or is_unrecorded or any(isinstance(step, RedefineVm | DeleteVm | SendData) for step in plan.steps)


def event_of(target: Target, observed: Observed, key: KeyPair, *, origin: str, rollback_of: int = 0) -> AppReleased:
    """Return the event that records a target as a release. Raises UsageError if it is too large."""
    event = release_event(
        name=observed.name,
        after=observed.number,
        services=seal_services(target.services, key, observed.sealed_app),
        volumes=sorted(target.volumes),
        rollback_of=rollback_of,
        origin=origin,
        networks=sorted({*own_networks(observed), *missing_networks(target, observed)}),
        external_volumes=target.external_volumes,
        pending_services=target.pending,
    )
    event = replace(event, amends=True) if target.started else event
    return event if observed.app_vm is None else replace(event, sets_layout=True)


def takeover_questions(plan: Plan, observed: Observed, *, origin: str, may_remove_all: bool) -> Iterator[str]:
    """Yield the signs that a plan comes from another project of the same name.

    Args:
      origin: identifies the project's directory; empty if the user chose the app's name.
    """
    if plan.steps and is_from_elsewhere(observed, origin):
        yield f"the app {observed.name} was deployed from another directory or machine, and may be another project"
        return
    existing = {service_of(vm.spec) for vm in observed.members() if not vm.spec.is_app_vm}
    if existing and not may_remove_all and existing <= {each.name for each in plan.services if each.action is Action.REMOVE}:
        yield f"every service that {observed.name} has now would be removed: {', '.join(sorted(existing))}"


def is_from_elsewhere(observed: Observed, origin: str) -> bool:
    """Whether the app has VMs or volumes, and was last deployed from another directory."""
    return has_other_origin(observed, origin) and bool(observed.own_volumes or observed.members())


def has_other_origin(observed: Observed, origin: str) -> bool:
    """Whether the app was last deployed from another directory."""
    origin = origin.partition("/")[0]
    last = observed.releases[-1].origin.partition("/")[0] if observed.releases else ""
    return bool(origin and last and origin != last)


def deletable_volumes(observed: Observed, apps: Sequence[AppRecord]) -> list[str]:
    """Return the volumes that `down --volumes` deletes: the app's own, unless something else uses them.

    Args:
      apps: all of the account's. One that is down still expects to find its volumes.
    """
    external: set[str] = set()
    for release in observed.releases:
        external.update(release.external_volumes)
    for other in apps:
        if other.name != observed.name:
            external.update(other.volumes, other.releases[-1].external_volumes)
    users = {"", *(vm.record.vm_id for vm in observed.members())}
    return [name for name in observed.own_volumes if name not in external and observed.volumes[name].vm_id in users]


def _own_volume_sizes(services: Sequence[ServiceRelease], external: Collection[str]) -> dict[str, int]:
    """Return the size in GiB of each named volume that is not external."""
    disks = named_disks(specs_of(services))
    return {name: volume.size_gib for name, volume in disks.items() if name not in external}


def _used_networks(names: Sequence[str], services: Sequence[ServiceRelease]) -> tuple[str, ...]:
    joined = networks_of(specs_of(services))
    return tuple(name for name in names if name in joined)


def _without_bind_mounts(services: Sequence[ServiceRelease]) -> dict[str, ServiceRelease]:
    """Return the services by name without the records of their bind mounts. What those decide is also in the specs."""
    return {each.name: replace(each, bind_mounts=UNSET) for each in services}


def _is_same(left: Sequence[ServiceRelease], right: Sequence[ServiceRelease]) -> bool:
    return _without_bind_mounts(left) == _without_bind_mounts(right)


def _has_new_records(applied: Sequence[ServiceRelease], wanted: Sequence[ServiceRelease]) -> bool:
    """A release of version 0.2.0 has none, and an upgrade alone is no reason for a new one."""
    known = {each.name: each.bind_mounts for each in applied}
    return any(known.get(each.name, UNSET) not in (UNSET, each.bind_mounts) for each in wanted)

"""Works out what the restore of a chosen backup would change, and checks that the app could run afterwards."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from formation.apps.access.plan import AccessPlan, needs_of_release, plan_access
from formation.apps.backups.adaptation import adapt_services, open_secrets
from formation.apps.backups.catalog import TARGET_FAILURES, Found, substitution_warning
from formation.apps.backups.folders import FolderRestorePlan, plan_folder_restore
from formation.apps.backups.homes import choose_nodes
from formation.apps.backups.options import RestoreOptions
from formation.apps.backups.partial import find_volume, kept_app_vms, partial_target, replaced_part
from formation.apps.backups.platform import Conversion, check_nodes, converted, plan_conversion
from formation.apps.backups.releases import networks_of, volumes_of
from formation.apps.backups.selection import Choice
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.origins import describe_loss, origins_of_services
from formation.apps.planning.planner import plan_release, plan_removal
from formation.apps.planning.steps import Problem, Target
from formation.apps.planning.targets import event_of, target_of_release
from formation.backup.target.record import AppBackup, SavedVolume
from formation.client.images.platforms import Needs, choose, labels_of
from formation.client.images.source import source_salt
from formation.client.trees.sealed_paths import open_services
from formation.client.vm_request import require_level
from formation.core.app import ServiceRelease, volume_paths
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError
from formation.core.event.volumes import VolumesRestored
from formation.core.own_names import Origins, own_name, own_volume, own_volumes
from formation.core.spec.mirrors import MIRROR_ORIGIN, is_mirror_name


@dataclass(frozen=True, slots=True, kw_only=True)
class Circumstances:
    """What the changes depend on besides the backup."""

    session: AppSession
    options: RestoreOptions
    key: KeyPair = field(repr=False)
    observed: Observed
    here: str
    """The id of the connected node."""
    live_node_ids: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes:
    """The part of a `RestorePlan` that differs between a whole app and single volumes. That class describes the fields."""

    found: Found
    substitutes: tuple[Found, ...]
    questions: tuple[str, ...]
    target: Target
    homes: Mapping[str, str]
    secrets: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    conversion: Conversion = field(default_factory=Conversion)
    folders: FolderRestorePlan = field(default_factory=FolderRestorePlan)
    access: AccessPlan = field(default_factory=AccessPlan)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Readable:
    """A backup whose target has responded, with its services adapted to this cluster."""

    found: Found
    substitutes: tuple[Found, ...]
    services: tuple[ServiceRelease, ...]
    folders: FolderRestorePlan
    questions: tuple[str, ...]


def plan_whole_app(given: Circumstances, choice: Choice) -> Changes:
    """Plan the restore of the backup's release with all its volumes."""
    session = given.session
    readable = _first_readable(given, choice)
    backup = readable.found.backup
    observed = readable.folders.as_offered(given.observed)

    conversion = _plan_conversion(given, readable.services)
    converted_services = [converted(service, conversion, {}) for service in readable.services]
    # A lost machine may still be a member.
    live_labels = {row["node_id"]: labels_of(row) for row in session.nodes() if row["live"]}
    starting = [each for each in converted_services if each.name not in conversion.waiting]
    check_nodes(starting, Observed(name=session.name, node_labels=live_labels))

    opened = open_secrets(converted_services, readable.found, given.key, session.owner)
    volumes = _restored_volumes(backup, opened.services, observed)
    target = _app_target(backup, opened.services, volumes, observed, waiting=conversion.waiting)
    _check_deployable(session, target, observed, replaced=observed, pending=readable.folders.pending)

    chosen = choose_nodes(session, target, observed, given.here, given.options.architecture)
    homes = {name: chosen.get(name, given.here) for name in volumes}
    hosts = {name: [live_labels[node_id]["node"]] for name, node_id in homes.items() if node_id in live_labels}
    access = plan_access(session, needs_of_release(opened.services), observed, hosts)
    _reject(session, access.problems)

    data_questions = _app_questions(opened.services, volumes.keys(), observed)
    return Changes(
        found=readable.found,
        substitutes=readable.substitutes,
        questions=(*readable.questions, *conversion.questions(), *data_questions, *access.questions),
        target=target,
        homes=homes,
        secrets=opened.secrets,
        conversion=conversion,
        folders=readable.folders,
        access=access,
    )


def _first_readable(given: Circumstances, choice: Choice) -> _Readable:
    """Compare the host folders with the chosen backup, or with its next substitute whenever a target fails."""
    session, options = given.session, given.options
    found = choice.found
    substitutes = list(choice.substitutes)
    warnings: list[str] = []
    while True:
        recorded = open_services(open_services(found.backup.release.services, given.key), session.signer.key)
        lost = {row["node_id"] for row in session.nodes() if not row["live"]}
        adapted = adapt_services(recorded, given.observed, given.here, lost=lost)
        try:
            folders = plan_folder_restore(
                session,
                found,
                adapted.services,
                given.observed,
                mode=options.folder_mode,
                salvages=options.salvages,
                libraries=(options.libraries or choice.libraries) if found.source is None else None,
            )
        except TARGET_FAILURES as exc:
            if not substitutes:
                raise
            warnings.append(substitution_warning(exc, failed=found, substitute=substitutes[0]))
            found = substitutes.pop(0)
            continue
        questions = (*warnings, *adapted.questions, *folders.questions)
        return _Readable(
            found=found, substitutes=tuple(substitutes), services=adapted.services, folders=folders, questions=questions
        )


def _plan_conversion(given: Circumstances, services: Sequence[ServiceRelease]) -> Conversion:
    session, architecture = given.session, given.options.architecture
    if not architecture:
        return Conversion()
    choose(session.nodes(), given.here, Needs(allowed=(architecture,))).check(session.name)
    return plan_conversion(services, architecture, {source_salt(given.key), source_salt(session.signer.key)})


def _restored_volumes(backup: AppBackup, services: Sequence[ServiceRelease], observed: Observed) -> dict[str, SavedVolume]:
    """Return the volumes to restore, by name. One that no service uses does not replace an existing volume."""
    used = volumes_of(services)
    return {each.name: each for each in backup.volumes if each.name in used or each.name not in observed.volumes}


def _app_target(
    backup: AppBackup,
    services: tuple[ServiceRelease, ...],
    volumes: Mapping[str, SavedVolume],
    observed: Observed,
    *,
    waiting: Collection[str],
) -> Target:
    """Return the target that deploys the backup's release as if the app had no VMs."""
    target = target_of_release(replace(backup.release, services=services), Observed(name=observed.name), untouched=waiting)
    sizes_gib = _volume_sizes_gib(services, volumes)
    existing_external = observed.volumes.keys() & target.external_volumes
    return dataclasses.replace(
        target,
        volumes={name: size_gib for name, size_gib in sizes_gib.items() if name not in existing_external},
        networks=networks_of(services),
        succeeded=frozenset(backup.succeeded if volumes else ()),
        adopted=frozenset(sizes_gib),
    )


def _volume_sizes_gib(services: Sequence[ServiceRelease], restored: Mapping[str, SavedVolume]) -> dict[str, int]:
    """Return the size of each named volume: that in its service or that in the backup, whichever is larger."""
    used = volumes_of(services)
    sizes_gib: dict[str, int] = {}
    for service in services:
        sizes_gib |= {each.name: each.size_gib for each in service.spec.volumes if each.name in used}
    for name, volume in restored.items():
        sizes_gib[name] = max(volume.size_gib, sizes_gib.get(name, 0))
    return sizes_gib


def _app_questions(services: Sequence[ServiceRelease], restored: Collection[str], observed: Observed) -> Iterator[str]:
    """Yield what would happen to the app's present services and data."""
    origins = {**origins_of_services(observed.name, services), **observed.origins}
    if replaced := sorted(observed.volumes.keys() & restored):
        yield _replacement_text(replaced, origins)
    elif observed.members():
        yield f"the services of {observed.name} would be replaced"
    for service in services:
        spec = service.spec
        if spec.name in observed.vms and not spec.is_app_vm:
            added_since = volume_paths(observed.vms[spec.name].spec).keys() - volume_paths(spec).keys()
            for name in sorted(added_since):
                volume = own_volume(name, origins)
                yield f"{own_name(spec.name)} would no longer mount volume {volume}, as at the time of the backup"
    for name in sorted(volumes_of(services).difference(restored)):
        has_data = name in observed.volumes and observed.volumes[name].node_id
        effect = "keep its present data" if has_data else "be empty"
        yield f"volume {own_volume(name, origins)} is not in this backup, and would {effect}"


def plan_volumes(given: Circumstances, choice: Choice) -> Changes:
    """Plan the restore of some volumes, under the release that the app has now."""
    observed = given.observed
    names = sorted({find_volume(choice.found.backup, name).name for name in given.options.volumes})
    target = partial_target(observed, names)
    _check_deployable(given.session, target, observed, replaced=replaced_part(observed, target))
    return Changes(
        found=choice.found,
        substitutes=tuple(choice.substitutes),
        questions=tuple(_volume_questions(names, target, observed)),
        target=target,
        homes=_volume_homes(given, names, target),
    )


def _volume_questions(names: Sequence[str], target: Target, observed: Observed) -> Iterator[str]:
    if replaced := [name for name in names if name in observed.volumes]:
        yield _replacement_text(replaced, observed.origins)
    if observed.app is None:
        yield f"{observed.name} is not deployed here, so only a Compose file with external: true could use the data"
    deployed = [each for each in target.services if each.name not in target.untouched]
    if users := [each.name for each in deployed if not each.spec.is_app_vm]:
        yield f"{', '.join(users)} would restart"


def _volume_homes(given: Circumstances, names: Sequence[str], target: Target) -> dict[str, str]:
    """Return the node for each volume: that of its service, else its present one if reachable, else the connected one."""
    observed = given.observed
    live = given.live_node_ids
    homes = {name: volume.node_id for name, volume in observed.volumes.items() if volume.node_id in live}
    holders = [each for each in target.services if not set(names).isdisjoint(each.spec.named_volumes)]
    kept_nodes = {vm.spec.name: vm.node_id for vm in kept_app_vms(observed, target) if vm.node_id}
    replaced_holders = tuple(each for each in holders if each.spec.name not in kept_nodes)
    homes |= choose_nodes(given.session, Target(services=replaced_holders), observed, given.here, architecture="")
    for holder in holders:
        if holder.spec.name in kept_nodes:
            homes |= dict.fromkeys(holder.spec.named_volumes, kept_nodes[holder.spec.name])
    return {name: homes.get(name, given.here) for name in names}


def _replacement_text(volumes: Sequence[str], origins: Origins) -> str:
    names = (MIRROR_ORIGIN if is_mirror_name(name) else name for name in volumes)
    return f"the data in {own_volumes(names, origins)} would be replaced, and kept as retained disks"


def _check_deployable(
    session: AppSession, target: Target, observed: Observed, *, replaced: Observed, pending: Collection[str] = ()
) -> None:
    """Raise an error unless a target can be deployed, without any loss, once the VMs of `replaced` are deleted."""
    if target.services:
        event_of(target, observed, session.signer.key, origin="")
    members = replaced.members()
    others = {name: vm for name, vm in observed.vms.items() if vm not in members}
    volumes = {name: dataclasses.replace(volume, node_id="") for name, volume in observed.volumes.items()}
    after = dataclasses.replace(observed, vms=others, volumes=volumes)
    plan = plan_release(target, after)
    problems = list(plan.problems)
    if not members and not target.volumes.keys() & volumes.keys():
        # Otherwise the nodes would count what the restore replaces.
        problems += plan_with_placement(session, target, after, pending=pending)[0].problems
    hint = "remove it first, or make a volume outlive its VM with formation volume keep"
    losses = (*plan_removal(replaced).losses, *plan.losses)
    problems += [Problem(f"it would delete {describe_loss(loss, replaced)}", hint) for loss in losses]
    _reject(session, problems)
    require_level(f"the restore of {session.name}", VolumesRestored.since, session.nodes())


def _reject(session: AppSession, problems: Sequence[Problem]) -> None:
    """Raise the first problem, if there is any."""
    if problems:
        raise ConflictError(f"cannot restore {session.name}: {problems[0].message}", hint=problems[0].hint)

"""Fits a backup to this account and cluster, and chooses the nodes for its volumes. Nothing is changed."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.access.plan import AccessPlan, needs_of_release, plan_access
from formation.apps.backups.adaptation import fitted, restriction, with_secrets
from formation.apps.backups.catalog import Found, Source, source_text
from formation.apps.backups.choice import Attempt, Finder, unfinished
from formation.apps.backups.folders import FolderRestorePlan, plan_folder_restore
from formation.apps.backups.homes import choose_nodes
from formation.apps.backups.partial import find_volume, kept_app_vms, partial_target, replaced_part
from formation.apps.backups.platform import Conversion, check_nodes, converted, plan_conversion
from formation.apps.backups.selection import Wanted, parse_at
from formation.apps.backups.workflow import KIND, RestoreRequest
from formation.apps.engine.placement import plan_with_placement
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import UPDATE_POLL_S, UPDATE_SILENCE_S_MAX, running_change
from formation.apps.planning.data_progress import reported_progress
from formation.apps.planning.observed import Observed
from formation.apps.planning.planner import plan_release, plan_removal
from formation.apps.planning.steps import Problem, Target
from formation.apps.planning.targets import event_of, target_of_release
from formation.backup.target.record import SavedVolume
from formation.client.backups.targets import Targets
from formation.client.copies.contents import unseal
from formation.client.copies.lookup import time_text
from formation.client.images.platforms import Needs, choose, labels_of
from formation.client.images.source import source_salt
from formation.client.intents import now_ms
from formation.client.trees.sealed_paths import open_services
from formation.client.vm_request import nodes_older_than
from formation.core.app import volume_paths
from formation.core.crypto.keys import KeyPair
from formation.core.errors import (
    ConflictError,
    DecodeError,
    FormationError,
    HostError,
    NotFoundError,
    UnavailableError,
    UsageError,
)
from formation.core.event.volumes import RestoredVolume, VolumesRestored
from formation.core.ids import digest_of
from formation.core.model.copies import PointRef
from formation.core.model.workload.workflow import Workflow, update_name
from formation.core.spec.architectures import architecture_field, architecture_of
from formation.core.spec.mirrors import MIRROR_ORIGIN, is_mirror_name
from formation.releases import Capability

TARGET_FAILURES = (NotFoundError, DecodeError, UnavailableError, HostError)
"""What a damaged, absent or silent target causes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorePlan:
    """What `Apps.apply_restore` would do."""

    name: str
    taken_ms: int
    source: str
    questions: tuple[str, ...]
    """What would be replaced or differ. Such a plan is applied only with `yes`."""
    homes: Mapping[str, str]
    """The id of the node for each volume that is restored."""
    attempt: Attempt = field(repr=False)
    found: Found = field(repr=False)
    key: KeyPair = field(repr=False)
    target: Target = field(repr=False)
    observed: Observed = field(repr=False)
    secrets: Mapping[str, bytes] = field(repr=False)
    conversion: Conversion = field(default_factory=Conversion)
    notes: tuple[str, ...] = ()
    """What else its owner should know about the backup."""
    is_partial: bool = False
    """Whether only some volumes are restored, and the present release stays."""
    salvages: bool = False
    verifies_first: bool = False
    folder_mode: str = "missing"
    folders: FolderRestorePlan = field(default_factory=FolderRestorePlan)
    access: AccessPlan = field(default_factory=AccessPlan, repr=False)
    targets: tuple[str, ...] = ()
    """The targets that may provide an object which is damaged at `source`."""
    substitutes: tuple[Found, ...] = field(default=(), repr=False)
    earlier: Found | None = field(default=None, repr=False)
    """Both are as in `Choice`."""
    running: tuple[Workflow, RestoreRequest] | None = field(default=None, repr=False)
    """The restore that the nodes were carrying out. If it ends before this plan is applied, it is not made a second time."""

    @property
    def volumes(self) -> list[SavedVolume]:
        """The volumes that are restored."""
        return [volume for volume in self.found.backup.volumes if volume.name in self.homes]

    @property
    def content(self) -> str:
        """A digest of what is restored, however the backup was chosen."""
        options = (self.is_partial and sorted(self.homes), self.folder_mode, self.salvages, self.conversion.architecture)
        return digest_of(repr((self.attempt.until_ms, self.attempt.writer, *options)).encode())

    @property
    def keeps_data(self) -> bool:
        """Whether an interrupted command has already started the app on this backup, so that only the rest is done."""
        return self.attempt.replaced is not None

    def at_next_target(self, error: FormationError) -> tuple[RestorePlan, str]:
        """Return the plan with its first substitute in place of a backup that has failed, and a warning that says so."""
        found = self.substitutes[0]
        source, taken_ms = source_text(found.source), found.backup.taken_ms
        plan = dataclasses.replace(self, found=found, source=source, taken_ms=taken_ms, substitutes=self.substitutes[1:])
        warning = f"using the backup of {time_text(taken_ms)} at {source}, because {self.source} failed: {error.message}"
        return plan, "; ".join([warning, *found.backup.warnings])

    def replaced(self, observed: Observed) -> Observed:
        """Return the app with the VMs that are deleted."""
        return replaced_part(observed, self.target) if self.is_partial else observed

    def restored(
        self, volume: SavedVolume, *, point: PointRef | None = None, disk_id: str = "", used_mib: int = 0
    ) -> RestoredVolume:
        """Return the record of a volume whose data is in a point or a retained disk."""
        users = [each.spec for each in self.target.services if volume.name in each.spec.named_volumes]
        architecture = self.conversion.architecture or next(map(architecture_of, users), volume.architecture)
        return RestoredVolume(
            name=volume.name,
            size_gib=volume.size_gib,
            is_growing=volume.is_growing or UNSET,
            node_id=self.homes[volume.name],
            only_on=next((spec.only_on for spec in users), ()),
            point=point,
            disk_id=disk_id,
            used_mib=used_mib,
            architecture=architecture_field(architecture) or UNSET,
        )


def plan_restore(
    session: AppSession,
    source: Source | None,
    at: str | None,
    key: KeyPair,
    architecture: str = "",
    *,
    machine: str = "",
    volumes: Sequence[str] = (),
    salvages: bool = False,
    verifies_first: bool = False,
    folder_mode: str = "missing",
) -> RestorePlan:
    """Plan a restore, or raise the reason for which the app could not run afterwards."""
    if volumes and architecture:
        raise UsageError("the restore of a volume keeps the present images", hint="omit --platform or --volume")
    if volumes and folder_mode == "overwrite":
        raise UsageError("the restore of a volume leaves host folders alone", hint="omit --folders or --volume")
    if salvages and nodes_older_than(Capability.SALVAGE.since, session.nodes()):
        raise ConflictError(
            f"--salvage needs version {Capability.SALVAGE.since} on all nodes", hint="formation node list shows their versions"
        )
    _await_update(session)
    wanted = Wanted(until_ms=parse_at(at, now_ms()), machine=machine, volumes=volumes, needs_folders=folder_mode == "overwrite")
    request = digest_of(repr((at, source_text(source), *filter(None, (machine, sorted(volumes))))).encode())
    running = running_change(session, KIND, RestoreRequest)
    if (resumed := unfinished(session)) is not None and resumed.request == request:
        wanted = dataclasses.replace(wanted, until_ms=resumed.until_ms, machine=resumed.writer)
    finder, here = Finder(session, source, key), Targets(session.api, lambda: session.signer).node_id
    choice = finder.find(wanted)
    found, notes = choice.found, [*choice.found.backup.warnings, *choice.notes]
    if not found.is_authentic:
        choice.questions.append("its target was added with another key, so go on only if nobody else could write there")
    plan = RestorePlan(
        name=session.name,
        taken_ms=found.backup.taken_ms,
        source=source_text(found.source),
        questions=tuple(choice.questions),
        notes=tuple(notes),
        homes={},
        attempt=Attempt(request=request, until_ms=found.until_ms, writer=found.writer, started_ms=now_ms()),
        found=found,
        key=key,
        target=Target(services=()),
        observed=session.observe(),
        secrets={},
        salvages=salvages,
        verifies_first=verifies_first,
        folder_mode=folder_mode,
        targets=tuple(finder.targets),
        substitutes=tuple(choice.substitutes),
        earlier=choice.earlier,
        running=running,
    )
    plan = _for_volumes(session, plan, here, volumes) if volumes else _for_app(session, plan, here, architecture)
    for volume in plan.volumes:
        unseal(volume.sealed_keys, key, what=f"volume {volume.name}")
    if verifies_first and found.source is None:
        raise UsageError("--verify-first needs a backup at a target, and this one is in the cluster", hint="add --from TARGET")
    return _after_attempt(plan, resumed)


def _after_attempt(plan: RestorePlan, last: Attempt | None) -> RestorePlan:
    """Keep a repeated command from discarding what the app has written while its data was arriving."""
    if last is not None and last.replaced is not None:
        if last.replaced.content == plan.content:
            note = f"an interrupted command has already started {plan.name} on this backup, so its data is not replaced again"
            return dataclasses.replace(plan, attempt=last, questions=(), notes=(*plan.notes, note))
        if last.request == plan.attempt.request and last.until_ms != plan.attempt.until_ms:
            raise UnavailableError(
                f"the unfinished restore of {plan.name} uses the backup of {time_text(last.until_ms)}, which is not there",
                hint="connect its target, or choose another backup with --at TIME",
            )
    if reported_progress(plan.observed.members()) is None:
        return plan
    question = f"an earlier restore of {plan.name} is unfinished, so no backup has what was written since"
    return dataclasses.replace(plan, questions=(*plan.questions, question))


def _await_update(session: AppSession) -> None:
    """Give an unattended update time to end, because it changes the app's releases and points. A plan never interrupts it."""
    deadline_s = time.monotonic() + UPDATE_SILENCE_S_MAX
    while time.monotonic() < deadline_s:
        workflow = get_workflow(session.api, session.owner, update_name(session.name))
        if workflow is None or not workflow.is_changing:
            return
        time.sleep(UPDATE_POLL_S)


def _for_volumes(session: AppSession, plan: RestorePlan, here: str, given: Sequence[str]) -> RestorePlan:
    """Complete a plan that restores only some volumes."""
    observed, questions = plan.observed, list(plan.questions)
    names = sorted({find_volume(plan.found.backup, name).name for name in given})
    target = partial_target(observed, names)
    _check(session, target, observed, replaced_part(observed, target))
    if replaced := [name for name in names if name in observed.volumes]:
        questions.append(_replacement_text(replaced))
    if observed.app is None:
        questions.append(f"{plan.name} is not deployed here, so only a Compose file with external: true could use the data")
    if users := tuple(each for each in target.services if each.name not in target.untouched and not each.spec.is_app_vm):
        questions.append(f"{', '.join(each.name for each in users)} would restart")
    live = {row["node_id"] for row in session.nodes() if row["live"]}
    homes = {name: volume.node_id for name, volume in observed.volumes.items() if volume.node_id in live}
    holders = tuple(each for each in target.services if not set(names).isdisjoint(each.spec.named_volumes))
    kept = {vm.spec.name: vm.node_id for vm in kept_app_vms(observed, target) if vm.node_id}
    replaced_holders = tuple(each for each in holders if each.spec.name not in kept)
    homes |= choose_nodes(session, Target(services=replaced_holders), observed, here, "")
    homes |= {name: kept[each.spec.name] for each in holders if each.spec.name in kept for name in each.spec.named_volumes}
    homes = {name: homes.get(name, here) for name in names}
    return dataclasses.replace(plan, questions=tuple(questions), homes=homes, target=target, is_partial=True)


def _for_app(session: AppSession, plan: RestorePlan, here: str, architecture: str) -> RestorePlan:
    """Complete a plan that restores the backup's release with all its volumes."""
    found, key, observed, questions = plan.found, plan.key, plan.observed, list(plan.questions)
    backup, secrets = found.backup, dict[str, bytes]()
    recorded = open_services(open_services(backup.release.services, key), session.signer.key)
    lost = {row["node_id"] for row in session.nodes() if not row["live"]}
    services = [fitted(each, restriction(each, recorded, observed), observed, here, questions, lost=lost) for each in recorded]
    try:
        folders = plan_folder_restore(session, found, services, observed, mode=plan.folder_mode, salvages=plan.salvages)
    except TARGET_FAILURES as exc:
        if not plan.substitutes:
            raise
        plan, warning = plan.at_next_target(exc)
        return _for_app(session, dataclasses.replace(plan, questions=(*plan.questions, warning)), here, architecture)
    questions += folders.questions
    observed, conversion = folders.as_offered(observed), Conversion()
    if architecture:
        choose(session.nodes(), here, Needs(allowed=(architecture,))).check(session.name)
        conversion = plan_conversion(services, architecture, {source_salt(key), source_salt(session.signer.key)})
        services = [converted(service, conversion, {}) for service in services]
        questions += conversion.questions()
    # A lost machine may still be a member.
    live = {row["node_id"]: labels_of(row) for row in session.nodes() if row["live"]}
    check_nodes(
        [each for each in services if each.name not in conversion.waiting], Observed(name=session.name, node_labels=live)
    )
    if found.source is not None:
        services = [with_secrets(service, found, key, session.owner, secrets) for service in services]
    used = {name for service in services for name in service.spec.named_volumes}
    volumes = {each.name: each for each in backup.volumes if each.name in used or each.name not in observed.volumes}
    target = target_of_release(
        replace(backup.release, services=tuple(services)), Observed(name=session.name), untouched=conversion.waiting
    )
    sizes = {each.name: each.size_gib for service in services for each in service.spec.volumes if each.name in used}
    sizes |= {name: max(volume.size_gib, sizes.get(name, 0)) for name, volume in volumes.items()}
    target = dataclasses.replace(
        target,
        volumes={
            name: size for name, size in sizes.items() if name not in target.external_volumes or name not in observed.volumes
        },
        networks=tuple(sorted({name for service in services for name in service.spec.networks})),
        succeeded=frozenset(backup.succeeded if volumes else ()),
        adopted=frozenset(sizes),
    )
    _check(session, target, observed, observed, folders.pending)
    if replaced := sorted(volumes.keys() & observed.volumes.keys()):
        questions.append(_replacement_text(replaced))
    elif observed.members():
        questions.append(f"the services of {session.name} would be replaced")
    for spec in (each.spec for each in services if each.spec.name in observed.vms and not each.spec.is_app_vm):
        added = sorted(volume_paths(observed.vms[spec.name].spec).keys() - volume_paths(spec).keys())
        questions += [f"{spec.name} would no longer mount volume {name}, as at the time of the backup" for name in added]
    for name in sorted(used - volumes.keys()):
        has_data = name in observed.volumes and observed.volumes[name].node_id
        questions.append(
            f"volume {name} is not in this backup, and would {'keep its present data' if has_data else 'be empty'}"
        )
    homes = choose_nodes(session, target, observed, here, architecture)
    homes = {name: homes.get(name, here) for name in volumes}
    hosts = {name: [live[node_id]["node"]] for name, node_id in homes.items() if node_id in live}
    access = plan_access(session, needs_of_release(services), observed, hosts)
    if access.problems:
        raise ConflictError(f"cannot restore {session.name}: {access.problems[0].message}", hint=access.problems[0].hint)
    questions += access.questions
    return dataclasses.replace(
        plan,
        questions=tuple(questions),
        homes=homes,
        conversion=conversion,
        target=target,
        secrets=secrets,
        folders=folders,
        access=access,
    )


def _replacement_text(volumes: Sequence[str]) -> str:
    names = (MIRROR_ORIGIN if is_mirror_name(name) else name for name in volumes)
    return f"the data in {', '.join(names)} would be replaced, and kept as retained disks"


def _check(session: AppSession, target: Target, observed: Observed, replaced: Observed, pending: Collection[str] = ()) -> None:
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
    problems += [Problem(f"it would delete {loss}", hint) for loss in (*plan_removal(replaced).losses, *plan.losses)]
    if nodes_older_than(VolumesRestored.since, session.nodes()):
        problems.append(Problem(f"all nodes need version {VolumesRestored.since}", "formation node list shows their versions"))
    if problems:
        raise ConflictError(f"cannot restore {session.name}: {problems[0].message}", hint=problems[0].hint)

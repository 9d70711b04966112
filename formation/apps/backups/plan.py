"""Plans a restore: chooses the backup, works out the changes, and takes an unfinished restore into account.

Planning changes nothing. `Restore` applies the plan.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec import UNSET

from formation.apps.access.plan import AccessPlan, Need, needs_on_host, plan_access
from formation.apps.backups.catalog import Found, Source, source_text, substitution_warning
from formation.apps.backups.changes import Changes, Circumstances, plan_volumes, plan_whole_app
from formation.apps.backups.choice import Attempt, Finder, unfinished
from formation.apps.backups.folders import FolderRestorePlan
from formation.apps.backups.options import RestoreOptions
from formation.apps.backups.partial import replaced_part
from formation.apps.backups.platform import Conversion
from formation.apps.backups.selection import Choice, Wanted, parse_at
from formation.apps.backups.workflow import KIND, RestoreRequest
from formation.apps.engine.records import get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import UPDATE_POLL_S, UPDATE_SILENCE_S_MAX, running_change
from formation.apps.planning.data_progress import reported_progress
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Target
from formation.backup.target.record import SavedVolume
from formation.client.backups.targets import Targets
from formation.client.copies.contents import unseal
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.client.vm_request import require_level
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, FormationError, UnavailableError, UsageError
from formation.core.event.volumes import RestoredVolume
from formation.core.ids import digest_of
from formation.core.model.copies import PointRef
from formation.core.model.saved_settings import SavedSettings
from formation.core.model.workload.host.access import allow_command
from formation.core.model.workload.workflow import Workflow, update_name
from formation.core.own_names import own_volume
from formation.core.spec.architectures import architecture_field, architecture_of
from formation.releases import Capability


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorePlan:
    """What `Apps.apply_restore` would do."""

    name: str
    questions: tuple[str, ...]
    """What would be replaced or differ. A person is asked about all of them, and `needs_yes` says whether a script is."""
    notes: tuple[str, ...] = ()
    """What else its owner should know about the backup."""
    rivals: tuple[str, ...] = ()
    contest: str = ""
    """Both are among the questions, and as in `Choice`."""
    objection: ConflictError | None = None
    """The backup may lack the data that it would replace. `yes` does not confirm that; its exact time does."""

    # The backup.
    found: Found = field(repr=False)
    key: KeyPair = field(repr=False)
    substitutes: tuple[Found, ...] = field(default=(), repr=False)
    earlier: Found | None = field(default=None, repr=False)
    """Both are as in `Choice`."""
    targets: tuple[str, ...] = ()
    """The targets that may provide an object which is damaged at `source`."""

    # The options.
    is_partial: bool = False
    """Whether only some volumes are restored, and the present release stays."""
    salvages: bool = False
    verifies_first: bool = False
    folder_mode: str = "missing"

    # The app as it is, and as it would be.
    observed: Observed = field(repr=False)
    target: Target = field(repr=False)
    homes: Mapping[str, str]
    """The id of the node for each volume that is restored."""
    secrets: Mapping[str, bytes] = field(repr=False)
    conversion: Conversion = field(default_factory=Conversion)
    folders: FolderRestorePlan = field(default_factory=FolderRestorePlan)
    access: AccessPlan = field(default_factory=AccessPlan, repr=False)
    settings: SavedSettings | None = field(default=None, repr=False)
    """Those that come back with the app. None: the backup has none, or this cluster has made it and has newer ones."""
    saved_access: AccessPlan = field(default_factory=AccessPlan, repr=False)
    """The permissions among them that the app can run without. They are allowed only with `yes`."""

    # What lets a repeated command resume.
    attempt: Attempt = field(repr=False)
    running: tuple[Workflow, RestoreRequest] | None = field(default=None, repr=False)
    """The restore that the nodes were carrying out. If it ends before this plan is applied, it is not made a second time."""

    @property
    def taken_ms(self) -> int:
        """When the backup was taken."""
        return self.found.backup.taken_ms

    @property
    def source(self) -> str:
        """Where the backup is, as a message names it."""
        return source_text(self.found.source)

    @property
    def volumes(self) -> list[SavedVolume]:
        """The volumes that are restored."""
        return [volume for volume in self.found.backup.volumes if volume.name in self.homes]

    @property
    def content(self) -> str:
        """A digest of what is restored, however the backup was chosen."""
        return _content_digest(self.attempt, self, self.homes, self.conversion)

    @property
    def keeps_data(self) -> bool:
        """Whether an interrupted command has already started the app on this backup, so that only the rest is done."""
        return self.attempt.replaced is not None

    @property
    def needs_yes(self) -> bool:
        """Whether it is applied only with `yes`. Scripts for version 0.3.0 know no rivals, so those alone stop none."""
        return any(each not in self.rivals for each in self.questions)

    def unconfirmed(self) -> RestorePlan:
        """Return the plan that applies if nobody can confirm `saved_access`."""
        warnings = list(self.saved_access.warnings)
        if lacking := [need.permission for need in self.saved_access.granted]:
            warnings.append(f"{self.name} lacks permissions that it had; allow them: {allow_command(self.name, lacking)}")
        return dataclasses.replace(self, saved_access=AccessPlan(warnings=warnings))

    def at_next_target(self, error: FormationError) -> tuple[RestorePlan, str]:
        """Return the plan with its first substitute in place of a backup that has failed, and a warning that says so."""
        plan = dataclasses.replace(self, found=self.substitutes[0], substitutes=self.substitutes[1:])
        return plan, substitution_warning(error, failed=self.found, substitute=plan.found)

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
    libraries: Found | None = None,
) -> RestorePlan:
    """Plan a restore, or raise the reason for which the app could not run afterwards."""
    options = RestoreOptions(
        source=source,
        at=at,
        machine=machine,
        volumes=volumes,
        architecture=architecture,
        salvages=salvages,
        verifies_first=verifies_first,
        folder_mode=folder_mode,
        libraries=libraries,
    )
    _check_options(session, options)
    _await_update(session)

    search = _find_backup(session, options, key)
    observed, live = session.observe(), session.live_node_ids()
    given = Circumstances(session=session, options=options, key=key, observed=observed, here=search.here, live_node_ids=live)
    changes = plan_volumes(given, search.choice) if options.is_partial else plan_whole_app(given, search.choice)
    _check_backup(changes, options, key)
    start = _choose_start(given, search, changes)
    settings = None if search.choice.is_own or options.is_partial else changes.found.backup.settings
    stopped = frozenset(settings.stopped if settings else ())

    return RestorePlan(
        name=session.name,
        questions=start.questions,
        notes=start.notes,
        rivals=tuple(each for each in search.choice.rivals if each in start.questions),
        contest=search.choice.contest if search.choice.contest in start.questions else "",
        objection=None if start.attempt.replaced else _objection(given, search.choice, changes),
        found=changes.found,
        key=key,
        substitutes=changes.substitutes,
        earlier=search.choice.earlier,
        targets=search.targets,
        is_partial=options.is_partial,
        salvages=salvages,
        verifies_first=verifies_first,
        folder_mode=folder_mode,
        observed=given.observed,
        target=dataclasses.replace(changes.target, stopped=changes.target.stopped | stopped),
        homes=changes.homes,
        secrets=changes.secrets,
        conversion=changes.conversion,
        folders=changes.folders,
        access=changes.access,
        settings=settings,
        saved_access=_plan_saved_access(given, settings, changes),
        attempt=start.attempt,
        running=search.running,
    )


def _plan_saved_access(given: Circumstances, settings: SavedSettings | None, changes: Changes) -> AccessPlan:
    required = {need.permission for need in changes.access.actions}
    allowed = settings.allowed if settings else ()
    needs = [Need(permission=each, reason="the app had it", is_required=False) for each in allowed]
    if settings is None and not given.options.is_partial and not _has_live_node(given):
        needs = needs_on_host([service.spec for service in changes.target.services])
    return plan_access(given.session, [each for each in needs if each.permission not in required], given.observed, {})


def _has_live_node(given: Circumstances) -> bool:
    """Whether the app can stay where it has its permissions."""
    return any(vm.node_id in given.live_node_ids for vm in given.observed.members())


def _objection(given: Circumstances, choice: Choice, changes: Changes) -> ConflictError | None:
    """Data on a lost machine is gone anyway."""
    live = given.live_node_ids
    replaced = {name for name, volume in given.observed.volumes.items() if name in changes.homes and volume.node_id in live}
    if not (choice.losses and replaced):
        return None
    hint = f"--list shows the others; to restore this one anyway, add --at {time_text(choice.found.backup.taken_ms)}"
    return ConflictError(f"{choice.losses[0]}; nothing was changed", hint=hint)


def _check_options(session: AppSession, options: RestoreOptions) -> None:
    if options.is_partial and options.architecture:
        raise UsageError("the restore of a volume keeps the present images", hint="omit --platform or --volume")
    if options.is_partial and options.folder_mode == "overwrite":
        raise UsageError("the restore of a volume leaves host folders alone", hint="omit --folders or --volume")
    if options.salvages:
        require_level("--salvage", Capability.SALVAGE.since, session.nodes())


def _await_update(session: AppSession) -> None:
    """Give an unattended update time to end, because it changes the app's releases and points. A plan never interrupts it."""
    deadline_s = time.monotonic() + UPDATE_SILENCE_S_MAX
    while time.monotonic() < deadline_s:
        workflow = get_workflow(session.api, session.owner, update_name(session.name))
        if workflow is None or not workflow.is_changing:
            return
        time.sleep(UPDATE_POLL_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Search:
    """The chosen backup, and the restores that came before this one."""

    choice: Choice
    attempt: Attempt
    """Records the choice, in case this restore is interrupted."""
    targets: tuple[str, ...]
    here: str
    unfinished: Attempt | None
    running: tuple[Workflow, RestoreRequest] | None


def _find_backup(session: AppSession, options: RestoreOptions, key: KeyPair) -> _Search:
    """Choose the backup. A command that repeats an unfinished restore asks for the same backup again."""
    until_ms = parse_at(options.at, now_ms())
    machine = options.machine
    running = running_change(session, KIND, RestoreRequest)
    last = unfinished(session)
    if last is not None and last.request == options.request:
        until_ms = last.until_ms
        machine = last.writer
    needs_folders = options.folder_mode == "overwrite"
    finder = Finder(session, options.source, key)
    here = Targets(session.api, lambda: session.signer).node_id
    choice = finder.find(Wanted(until_ms=until_ms, machine=machine, volumes=options.volumes, needs_folders=needs_folders))
    attempt = Attempt(request=options.request, until_ms=choice.found.until_ms, writer=choice.found.writer, started_ms=now_ms())
    return _Search(choice=choice, attempt=attempt, targets=tuple(finder.targets), here=here, unfinished=last, running=running)


def _check_backup(changes: Changes, options: RestoreOptions, key: KeyPair) -> None:
    """Raise an error unless the key opens each restored volume, and the backup can be verified if that is requested."""
    for volume in changes.found.backup.volumes:
        if volume.name in changes.homes:
            unseal(volume.sealed_keys, key, what=f"volume {own_volume(volume.name, changes.found.origins)}")
    if options.verifies_first and changes.found.source is None:
        raise UsageError("--verify-first needs a backup at a target, and this one is in the cluster", hint="add --from TARGET")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Start:
    """The attempt that a plan begins or resumes, and what its owner is shown first."""

    attempt: Attempt
    questions: tuple[str, ...]
    notes: tuple[str, ...]


def _choose_start(given: Circumstances, search: _Search, changes: Changes) -> _Start:
    """Resume a restore that has started the app on the same data, so that its new writes are kept. Otherwise begin one."""
    name, options = given.session.name, given.options
    last = search.unfinished
    notes = (*search.choice.found.backup.warnings, *search.choice.notes)
    if last is not None and last.replaced is not None:
        if last.replaced.content == _content_digest(search.attempt, options, changes.homes, changes.conversion):
            note = f"an interrupted command has already started {name} on this backup, so its data is not replaced again"
            return _Start(attempt=last, questions=(), notes=(*notes, note))
        if last.request == search.attempt.request and last.until_ms != search.attempt.until_ms:
            raise UnavailableError(
                f"the unfinished restore of {name} uses the backup of {time_text(last.until_ms)}, which is not there",
                hint="connect its target, or choose another backup with --at TIME",
            )
    return _Start(attempt=search.attempt, questions=tuple(_questions(search.choice, changes, given.observed)), notes=notes)


def _questions(choice: Choice, changes: Changes, observed: Observed) -> Iterator[str]:
    yield from choice.questions
    if not choice.found.is_authentic:
        yield "its target was added with another key, so go on only if nobody else could write there"
    yield from changes.questions
    if reported_progress(observed.members()) is not None:
        yield f"an earlier restore of {observed.name} is unfinished, so no backup has what was written since"


def _content_digest(
    attempt: Attempt, options: RestoreOptions | RestorePlan, volumes: Collection[str], conversion: Conversion
) -> str:
    """Return `RestorePlan.content`. An `Attempt` stores it, so its input must not change."""
    only = sorted(volumes) if options.is_partial else False
    parts = (attempt.until_ms, attempt.writer, only, options.folder_mode, options.salvages, conversion.architecture)
    return digest_of(repr(parts).encode())

"""Plans and restores the host folders of an app's backup.

State goes back with the volumes: the app's mirror has it. Of a library, only missing files are put back by default. Replacing
its files is a mode of its own, which no confirmation implies.
"""

from __future__ import annotations

import dataclasses
import posixpath
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

import msgspec
from msgspec.structs import replace

from formation.api import Operation
from formation.api.apps import DEFER_FOLDER_TASK, LIST_FOLDERS, RUN_DEFERRED_FOLDER_TASK, FolderTaskLine
from formation.apps.backups.catalog import Found
from formation.apps.backups.present_folders import why_not_present
from formation.apps.backups.selection import has_snapshots
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.backup.folders.choice import MountedFolder, mounted_folders
from formation.backup.folders.messages import (
    FOLDER_VERB,
    DeferredRequest,
    DeferredTask,
    FolderRequest,
    FolderResult,
    FolderTask,
    restore_error,
)
from formation.backup.target.record import SavedFolder, folder_password
from formation.client.backups.files import OnProgress
from formation.client.backups.folders import (
    choose_folder,
    choose_kind,
    folder_choices,
    folder_kinds,
    run_folder_task,
    state_folders,
)
from formation.client.backups.jobs import await_line, start_job
from formation.client.copies.lookup import time_text
from formation.client.intents import Account
from formation.core.app import ServiceRelease
from formation.core.errors import ConflictError, DecodeError, FormationError, UsageError
from formation.core.share import access_label, folder_share_name, offer_command, share_label
from formation.core.spec.mirrors import FolderKind, mirror_name, written_host_paths
from formation.core.units import format_count, format_size

MODES = ("missing", "overwrite", "keep")
NOT_RESTORED = "it was not restored"


class Placing(msgspec.Struct, frozen=True, kw_only=True):
    """What a runner knows of the last step in a folder."""

    task: DeferredTask
    folder_node_id: str
    overwrites: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class _Step:
    path: str
    request: FolderRequest
    is_complete: bool
    """Whether the folder's backup has succeeded."""

    def covers(self, other: _Step) -> bool:
        """Whether the other folder lies in this one, whose snapshot has its files from the same backup."""
        is_inside = self.request.task.node_id == other.request.task.node_id and other.path.startswith(f"{self.path}/")
        is_plain = self.request.task.snapshots and not other.request.task.has_mirror
        return is_inside and bool(is_plain) and self.is_complete and other.is_complete

    def is_covered(self, steps: Sequence[_Step]) -> bool:
        """Whether one of these steps restores this folder's files too."""
        return any(step.covers(self) for step in steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class FolderRestorePlan:
    """What a restore does to an app's host folders."""

    owner: str = ""
    questions: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    steps: tuple[_Step, ...] = field(default=(), repr=False)
    offers: tuple[MountedFolder, ...] = ()
    """What the connected node would offer."""
    present: tuple[MountedFolder, ...] = ()
    """Those of them that its machine has already, and that no step restores."""
    included: tuple[str, ...] = ()
    """The shares of the folders that were being backed up."""
    kinds: Mapping[str, FolderKind] = field(default_factory=dict)
    """Their kinds at that time, by share."""
    created: frozenset[str] = frozenset()
    """The paths of the folders that do not exist yet."""

    @property
    def pending(self) -> frozenset[str]:
        """The names of the shares that a placement preview should take as offered."""
        return frozenset(folder.share for folder in self.offers)

    def as_offered(self, observed: Observed) -> Observed:
        """Return the cluster as it will be with the offers."""
        labels = {node_id: dict(each) for node_id, each in observed.node_labels.items()}
        for folder in self.offers:
            labels[folder.node_id][share_label(folder.share, self.owner)] = access_label(is_read_only=folder.is_read_only)
        return dataclasses.replace(observed, node_labels=labels)


def plan_folder_restore(
    session: AppSession,
    found: Found,
    services: Sequence[ServiceRelease],
    observed: Observed,
    *,
    mode: str = "missing",
    salvages: bool = False,
    created: frozenset[str] = frozenset(),
    libraries: Found | None = None,
) -> FolderRestorePlan:
    """Compare the folders of services that are fitted to this cluster with their backup. Nothing is changed.

    Args:
      created: that of an earlier plan for the same restore, whose staging may have created those folders since.
      libraries: a backup at a target, for the folders that neither `found` nor the connected node's machine has.
    """
    if mode not in MODES:
        raise UsageError(f"{mode[:40]!r} is not a way to restore folders", hint=f"choose one of {', '.join(MODES)}")
    planner = _Planner(session, found, observed, mode=mode, salvages=salvages, libraries=libraries)
    planner.created.update(created)
    folders = mounted_folders(replace(found.backup.release, services=tuple(services)), with_files=True)
    if mode == "overwrite" and folders and not planner.mirrored and not has_snapshots(found.backup):
        message = f"the backup of {time_text(found.backup.taken_ms)} has no host folders; nothing was changed"
        raise ConflictError(message, hint="choose one at a target from --list, or omit --folders overwrite")
    for mounted in folders:
        planner.add(mounted)
    planner.check_none_lacking()
    steps = [step for step in planner.steps if not step.is_covered(planner.steps)]
    return FolderRestorePlan(
        owner=session.owner,
        questions=tuple(planner.questions),
        notes=tuple(planner.notes),
        # A folder comes before those inside it.
        steps=tuple(sorted(steps, key=lambda step: step.path)),
        offers=tuple(planner.offers),
        present=tuple(planner.present),
        included=tuple(each.share for each in found.backup.folders if _was_included(each)),
        kinds=_recorded_kinds(found.backup.folders),
        created=frozenset(planner.created),
    )


def _was_included(saved: SavedFolder) -> bool:
    return bool(saved.snapshots or saved.error or saved.is_mirrored)


def _recorded_kinds(folders: Sequence[SavedFolder]) -> dict[str, FolderKind]:
    kinds = {}
    for folder in folders:
        if kind := FolderKind.parse(folder.kind):
            kinds[folder.share] = kind
    return kinds


def stage_folders(session: AppSession, plan: FolderRestorePlan, report: Reporter) -> None:
    """Fetch the files into hidden directories of their folders, which are created if need be. The app may still be running."""
    for step in plan.steps:
        if step.request.task.snapshots:
            with report.task("", f"fetched the files of {step.path}"):
                _run(session, step.path, step.request, "stage", _progress(report, step.path))


def include_folders(session: AppSession, plan: FolderRestorePlan) -> None:
    """Go on backing up the folders that were being backed up, unless the account has chosen otherwise."""
    if plan.included:
        for share in sorted(set(plan.included) - folder_choices(session.api, session.owner).keys()):
            choose_folder(session, share, is_included=True)
    if plan.kinds:
        for share in sorted(plan.kinds.keys() - folder_kinds(session.api, session.owner).keys()):
            choose_kind(session, share, plan.kinds[share])


def defer_placing(session: AppSession, plan: FolderRestorePlan, node_id: str) -> tuple[Placing, ...]:
    """Leave the placing of the files, and the offers after it, with the connected node, which has this id."""
    placings = []
    for step in plan.steps:
        task = replace(step.request.task, action="place")
        offers = {each.path: each.is_read_only for each in plan.offers} if step is plan.steps[-1] else {}
        request = DeferredRequest(app=session.name, request=replace(step.request, task=task), offers=offers)
        _request(session, DEFER_FOLDER_TASK, request, task.digest, None)
        deferred = DeferredTask(node_id=node_id, digest=task.digest)
        placings.append(Placing(task=deferred, folder_node_id=task.node_id, overwrites=task.overwrites))
    return tuple(placings)


def place_deferred(session: AppSession, placing: Placing, report: Reporter) -> list[str]:
    """Put a folder's files in place while the app is stopped, unless that is done. Return the paths of the damaged files."""
    started_s = time.monotonic()
    on_progress = _progress(report, "a host folder")
    result = _request(session, RUN_DEFERRED_FOLDER_TASK, placing.task, placing.task.digest, on_progress)
    return _report_placed(result, report, overwrites=placing.overwrites, since_s=started_s)


def _request(
    session: AppSession, operation: Operation[FolderTaskLine], body: object, digest: str, on_progress: OnProgress | None
) -> FolderResult:
    lines = start_job(session.api, operation, body=[msgspec.json.encode(body)], permit=session.permit(FOLDER_VERB, digest))
    return msgspec.convert(await_line(lines, "result", on_progress)["result"], FolderResult)


def _report_placed(result: FolderResult, report: Reporter, *, overwrites: bool, since_s: float) -> list[str]:
    if result.is_mirrored:
        return []
    count = result.missing_count + (result.changed_count if overwrites else 0)
    report("done", "", f"restored {format_count(count, 'file')} in {result.path}", since_s=since_s)
    if result.replaced_into:
        report("note", "", f"the replaced files take space until you delete {result.path}/{result.replaced_into}")
    elif result.changed_count and not overwrites:
        report("warning", "", _kept_text(result.path, result))
    lost = [posixpath.join(result.path, path) for path in result.failed]
    if unnamed_count := result.failed_count - len(result.failed):
        lost.append(f"{format_count(unnamed_count, 'more file')} in {result.path}")
    for path in lost:
        report("warning", "", f"damaged: {path} ({NOT_RESTORED})")
    return lost


class _Planner:
    def __init__(
        self, session: AppSession, found: Found, observed: Observed, *, mode: str, salvages: bool, libraries: Found | None
    ) -> None:
        self._session, self._found, self._observed, self._mode, self._salvages = session, found, observed, mode, salvages
        self._libraries = libraries if libraries is not None and libraries.is_authentic and mode != "keep" else None
        self.questions: list[str] = []
        self.notes: list[str] = []
        self.steps: list[_Step] = []
        self.offers: list[MountedFolder] = []
        self.present: list[MountedFolder] = []
        self.created: set[str] = set()
        self.lacking: dict[MountedFolder, str] = {}
        """The folders that the restore cannot provide, and why."""
        backup = found.backup
        has_mirror = any(volume.name == mirror_name(backup.app) for volume in backup.volumes)
        containers = [each.spec for each in backup.release.services if each.spec.runs_in]
        self.mirrored = written_host_paths(containers if has_mirror else ())
        """The shares of the folders of which the restored mirror may have a copy."""

    def add(self, folder: MountedFolder) -> None:
        saved = self._saved(folder, self._found)
        if saved is not None and folder_share_name(PurePosixPath(saved.path)) == folder.share:
            folder = dataclasses.replace(folder, path=saved.path)
        access = self._observed.node_labels.get(folder.node_id, {}).get(share_label(folder.share, self._session.owner))
        is_offered = access in (access_label(is_read_only=False), access_label(is_read_only=folder.is_read_only))
        is_whole = self._is_wholly_mirrored(folder, saved)
        if self._mode == "keep" or not (is_whole or (saved is not None and saved.snapshots)):
            self._leave(folder, saved, is_offered=is_offered)
            return
        may_offer = self._may_offer(folder)
        if not (is_offered or may_offer):
            raise self._not_offered(folder, "its node does not offer it")
        if is_whole or saved is None:
            self._take_from_mirror(folder, saved, is_offered=is_offered)
            return
        self._describe(folder, saved)
        if may_offer or access == access_label(is_read_only=False):
            self._compare(folder, saved, self._found)
        else:
            self.questions.append(f"{folder.path} would not be restored, because its node offers it read-only")
        if not is_offered:
            self._add_offer(folder)

    def check_none_lacking(self) -> None:
        if self.lacking:
            first, why = next(iter(self.lacking.items()))
            raise self._not_offered(first, why, others=list(self.lacking)[1:])

    def _describe(self, folder: MountedFolder, saved: SavedFolder) -> None:
        newest = saved.snapshots[0]
        amount = f"{format_count(newest.file_count, 'file')}, {format_size(newest.size_bytes)}"
        self.notes.append(f"host folder {folder.path}: {amount}, read at {time_text(newest.started_ms)}")
        self.questions += _doubts(folder.path, saved)

    def _is_wholly_mirrored(self, folder: MountedFolder, saved: SavedFolder | None) -> bool:
        """Whether the mirror has all of a folder. For a point of the cluster, only the folder's kind shows that."""
        if folder.share not in self.mirrored:
            return False
        if saved is not None:
            return saved.is_mirrored
        specs = [service.spec for service in self._found.backup.release.services]
        return folder.share in state_folders(self._session.api, self._session.owner, specs)

    def _take_from_mirror(self, folder: MountedFolder, saved: SavedFolder | None, *, is_offered: bool) -> None:
        if not (is_offered or folder_share_name(PurePosixPath(folder.path)) == folder.share):
            raise self._not_offered(folder, "its node does not offer it")
        result = self._add_step(folder, FolderRequest(task=self._task(folder)))
        if not result.exists:
            self.questions.append(
                f"{folder.path} would be created, and get its {'content' if folder.is_file else 'files'} from the backup"
            )
        elif folder.is_file:
            self.questions.append(f"{folder.path} would go back too; its present version is kept on its node")
        else:
            self.questions.append(f"{folder.path} would go back too; what that replaces is kept in .formation-replaced there")
        self.questions += _mount_doubts(folder.path, saved, result)
        mount_points = saved.mirrored_mount_points if saved else ()
        for point in sorted(set(mount_points).difference(result.mounted)):
            self.questions.append(
                f"{folder.path}/{point} was a disk of its own; mount it first, or the app may have to wait for it"
            )
        if others := self._other_users(folder):
            self.questions.append(f"{folder.path} is also used by {', '.join(others)}, which would keep running")
        if not is_offered:
            self._add_offer(folder)

    def _task(self, folder: MountedFolder) -> FolderTask:
        return FolderTask(
            action="compare",
            node_id=folder.node_id,
            account=self._session.owner,
            share=folder.share,
            path=folder.path,
            has_mirror=folder.share in self.mirrored,
            is_file=folder.is_file,
        )

    def _add_step(self, folder: MountedFolder, request: FolderRequest, *, is_complete: bool = True) -> FolderResult:
        result = _run(self._session, folder.path, request, "compare", None)
        self.steps.append(_Step(path=folder.path, request=request, is_complete=is_complete))
        return result

    def _saved(self, folder: MountedFolder, found: Found) -> SavedFolder | None:
        same = [each for each in found.backup.folders if each.share == folder.share]
        choices = [each for each in same if each.node_id == folder.node_id] or same
        if len(choices) > 1:
            self.questions.append(f"several machines had {folder.path}, and only the files of one would be restored")
        return next(iter(choices), None)

    def _compare(self, folder: MountedFolder, saved: SavedFolder, found: Found) -> None:
        path = folder.path
        if saved.repository is None or found.keyring is None:
            raise DecodeError(f"the backup does not say where {path} is stored")
        # State has a snapshot only if the mirror could not be updated, as while the app was stopped.
        is_state = folder.share in self.mirrored and (FolderKind.parse(saved.kind) or FolderKind.LIBRARY).is_state
        task = replace(
            self._task(folder),
            password=folder_password(found.keyring, saved.repository.name),
            snapshots=saved.snapshots,
            overwrites=self._mode == "overwrite" or is_state,
            salvages=self._salvages,
            skipped=_mirrored_paths(saved, found) if self.mirrored else (),
            keeps_folder=folder.share in self.mirrored and not saved.mirrored,
        )
        request = FolderRequest(task=task, source=found.source, repository=saved.repository)
        result = self._add_step(folder, request, is_complete=not saved.error)
        if saved.mirrored and task.has_mirror:
            self.questions.append(
                f"the databases in {path} would go back; what that replaces is kept in a hidden directory there"
            )
        if not result.exists:
            self.created.add(path)
        if path in self.created:
            self.questions.append(f"{path} would be created")
        elif result.missing_count:
            self.questions.append(f"{format_count(result.missing_count, 'missing file')} would be put back into {path}")
        self.questions += _mount_doubts(path, saved, result)
        for point in sorted(set(saved.snapshots[0].mount_points).difference(result.mounted)):
            self.questions.append(f"nothing is mounted at {path}/{point} now, so its files would go to the disk of {path}")
        if task.overwrites and result.changed_count:
            changed = format_count(result.changed_count, "changed file")
            self.questions.append(f"{changed} in {path} would be replaced, and kept in a hidden directory there")
        elif result.changed_count:
            self.notes.append(_kept_text(path, result))
        is_written = result.missing_count or task.overwrites or not result.exists
        others = self._other_users(folder) if is_written else []
        if others:
            self.questions.append(f"{path} is also used by {', '.join(others)}, which would keep running")

    def _other_users(self, folder: MountedFolder) -> list[str]:
        """Return the names of the VMs outside the app that use a folder. Clones do not count."""
        names = []
        for vm in self._observed.vms.values():
            is_neighbour = vm not in self._observed.members() and vm.node_id == folder.node_id and not vm.spec.clone_of
            if is_neighbour and any(share.name == folder.share for share in vm.spec.shares):
                names.append(vm.spec.name)
        return sorted(names)

    def _leave(self, folder: MountedFolder, saved: SavedFolder | None, *, is_offered: bool) -> None:
        is_in_backup = self._is_wholly_mirrored(folder, saved) or (saved is not None and saved.snapshots)
        why = "is not restored" if is_in_backup else "is not in this backup"
        if not is_offered and not self._find(folder, why):
            return
        if saved is not None and saved.error and self._mode != "keep":
            has_copy = folder.share in self.mirrored and (FolderKind.parse(saved.kind) or FolderKind.LIBRARY).is_state
            effect = "could not be read, and would go back to its last copy before this backup" if has_copy else why
            self.questions.append(f"host folder {folder.path} {effect}: {saved.error}")
        else:
            has_databases = folder.share in self.mirrored and self._mode != "keep" and not folder.is_file
            but = ", except for its databases" if has_databases else ""
            self.notes.append(f"host folder {folder.path} {why}, and stays as it is{but}")
        if folder.share in self.mirrored and self._mode == "keep":
            self._add_step(folder, FolderRequest(task=replace(self._task(folder), keeps_folder=True)))

    def _find(self, folder: MountedFolder, why: str) -> bool:
        """Look for a folder that is neither restored nor offered, and return whether this machine has it already."""
        if not self._may_offer(folder):
            self.lacking[folder] = f"it {why}, and its node does not offer it"
            return False
        absence = why_not_present(self._session, folder)
        if not absence:
            self.questions.append(f"{folder.path} {why}, so the app would use the one that this machine has")
            self.present.append(folder)
        elif self._libraries and (saved := self._saved(folder, self._libraries)) and saved.snapshots:
            self.questions.append(f"{folder.path} would come from the backup of {time_text(saved.snapshots[0].started_ms)}")
            self._describe(folder, saved)
            self._compare(folder, saved, self._libraries)
        else:
            self.lacking[folder] = f"it {why}, and {absence}"
            return False
        self._add_offer(folder)
        return not absence

    def _may_offer(self, folder: MountedFolder) -> bool:
        shown = self._session.api.fetch(LIST_FOLDERS)
        return shown["may_offer"] and shown["node_id"] == folder.node_id

    def _add_offer(self, folder: MountedFolder) -> None:
        self.offers.append(folder)
        self.questions.append(f"this gives the app {'read' if folder.is_read_only else 'write'} access to {folder.path}")

    def _not_offered(self, folder: MountedFolder, why: str, others: Sequence[MountedFolder] = ()) -> ConflictError:
        owner = self._session.owner
        command = " && ".join(offer_command(each.path, owner, is_read_only=each.is_read_only) for each in (folder, *others))
        message = f"cannot restore {self._session.name} without its host folder {folder.path}: {why}"
        if others:
            message += f"; it also lacks {', '.join(each.path for each in others)}"
        return ConflictError(
            message, hint=f"mount it and try again; or create it if need be, and accept it as it is, on its machine: {command}"
        )


def _mirrored_paths(saved: SavedFolder, found: Found) -> tuple[str, ...]:
    """Return the databases and the state folders in a library."""
    prefix = f"{saved.path}/"
    same_node = [each for each in found.backup.folders if each.node_id == saved.node_id]
    states = [each.path for each in same_node if each.is_mirrored]
    inner = [path.removeprefix(prefix) for path in states if path.startswith(prefix)]
    return (*saved.mirrored, *inner)


def _doubts(path: str, saved: SavedFolder) -> Iterator[str]:
    if saved.error:
        yield f"the backup of {path} failed ({saved.error}), so its files are from {time_text(saved.snapshots[0].started_ms)}"
    for earlier in saved.snapshots[1:]:
        yield f"the files of {path} that this backup lacks would come from {time_text(earlier.started_ms)}"


def _mount_doubts(path: str, saved: SavedFolder | None, result: FolderResult) -> Iterator[str]:
    if saved is not None and PurePosixPath(result.mount_point) in PurePosixPath(saved.mount_point).parents:
        yield f"{path} was on a disk at {saved.mount_point}, where nothing is mounted now"


def _kept_text(path: str, result: FolderResult) -> str:
    changed = format_count(result.changed_count, "file")
    return f"{path} keeps {changed} that changed since the backup; to replace them, add --folders overwrite"


def _run(session: AppSession, path: str, request: FolderRequest, action: str, on_progress: OnProgress | None) -> FolderResult:
    account = Account(session.api, lambda: session.signer)
    try:
        return run_folder_task(account, replace(request, task=replace(request.task, action=action)), on_progress)
    except FormationError as exc:
        raise restore_error(path, exc) from exc


def _progress(report: Reporter, path: str) -> OnProgress:
    started_s = time.monotonic()

    def on_progress(_activity: str, done_bytes: int, total_bytes: int) -> None:
        amount = f" ({format_size(done_bytes)} of {format_size(total_bytes)})" if total_bytes else ""
        report("waiting", "", f"the files of {path}{amount}", since_s=started_s)

    return on_progress

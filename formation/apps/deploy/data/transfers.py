"""Plans how local files reach the volumes of bind mounts. It reads both sides, and changes neither until `record` is called."""

from __future__ import annotations

import dataclasses
import hmac
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from formation.apps.deploy.data.history import has_run
from formation.apps.engine.guest_trees import running_tree
from formation.apps.engine.kept_edits import unapplied_edits
from formation.apps.engine.session import AppSession
from formation.apps.planning.contents import copied_mounts, named_volumes_of, services_of, specs_of
from formation.apps.planning.observed import Observed, has_failed
from formation.apps.planning.steps import FetchData, Problem, SendData, Target
from formation.client.trees.guest import GuestTree, Merge, Prefer
from formation.client.trees.local import LocalTree, scan
from formation.compose.definition import AppDefinition
from formation.compose.mapping.host_paths import PLACEHOLDERS, Content, content_of, resolved
from formation.core.app import BindMount, MountKind, Outcome, ServiceRelease, bind_mounts_of
from formation.core.errors import ConflictError, UnavailableError, UsageError
from formation.core.share import folder_share_name
from formation.core.units import format_count, format_names, format_size

_NAMED_COUNT_MAX = 3


@dataclass(slots=True, kw_only=True)
class Transfers:
    """What an app's bind mounts need before its services start."""

    sends: list[SendData] = field(default_factory=list)
    fetches: list[FetchData] = field(default_factory=list)
    moved: set[str] = field(default_factory=set)
    """The volumes and shares whose files go elsewhere."""
    local: dict[BindMount, LocalTree] = field(default_factory=dict)
    digests: dict[BindMount, str] = field(default_factory=dict)
    stale: list[tuple[GuestTree, LocalTree]] = field(default_factory=list)
    """The trees of which only the record must change."""
    prefer: Prefer | None = None
    questions: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)

    def added_to(self, target: Target, *, may_delete: bool) -> Target:
        """Return the target with these transfers, and with the digests of the local files."""

        def with_digest(mount: BindMount) -> BindMount:
            return replace(mount, digest=self.digests.get(replace(mount, digest=""), mount.digest))

        def digested(service: ServiceRelease) -> ServiceRelease:
            if service.name in target.untouched or not service.bind_mounts:
                return service
            return replace(service, bind_mounts=tuple(map(with_digest, service.bind_mounts)))

        return dataclasses.replace(
            target,
            services=tuple(map(digested, target.services)),
            sends=tuple(dataclasses.replace(each, may_delete=each.may_delete or may_delete) for each in self.sends),
            fetches=tuple(self.fetches),
            notes=(*target.notes, *self.notes),
        )

    def record(self) -> None:
        """Record the local changes and the choices that change no file."""
        for tree, local in self.stale:
            tree.send(local, prefer=self.prefer)


def plan_transfers(
    session: AppSession, app: AppDefinition, target: Target, observed: Observed, *, prefer: Prefer | None
) -> Transfers:
    """Compare the data of the services that are being deployed with the local files."""
    transfers = Transfers(prefer=prefer)
    if app.directory is None:
        return transfers
    directory = resolved(app.directory)
    active = target.active_services
    records = dict.fromkeys(replace(each, digest="") for each in bind_mounts_of(active))
    releases = [release for release in observed.releases if has_run(release)]
    earlier = {each.source: each for each in bind_mounts_of(services_of(releases))}
    known = [*earlier.values(), *bind_mounts_of(target.services)]
    stored = [each for each in known if each.volume or each.kind is MountKind.HOST]
    attached = named_volumes_of(specs_of(active))
    for record in records:
        path = resolved(directory / record.source)
        old = earlier.get(record.source)
        excluded = _excluded(path, directory, stored, observed.volumes.keys() | target.volumes.keys())
        if record.kind is MountKind.HOST and old is not None and old.volume in observed.volumes:
            _plan_fetch(transfers, old, path, excluded, observed)
        elif record.kind is MountKind.DATA and record.volume not in attached:
            transfers.notes.append(f"edits of {record.source} are not sent, because the file server is left out")
            transfers.digests[record] = ""
        elif record.kind is MountKind.DATA:
            try:
                transfers.local[record] = local = scan(path, excluded=excluded)
                transfers.digests[record] = hmac.digest(session.signer.key.seed, local.digest, "sha256").hex()[:16]
                _plan_send(transfers, session, record, local, observed)
            except UsageError as exc:
                transfers.problems.append(Problem(exc.message, exc.hint))
            if old is not None and old.kind is MountKind.HOST and record.is_sent:
                transfers.moved.add(folder_share_name(path))
                transfers.questions.append(
                    f"{record.source} stops being a host folder, and its files on this machine are copied"
                )
    if new := [each.source for each in records if each.kind is MountKind.DATA and each.source not in earlier]:
        transfers.notes.append(
            f"what services write to {format_names(new, count_max=_NAMED_COUNT_MAX)} stays in volumes, with backups, and does "
            "not appear on this machine; for a live directory, set its mount to `host` in x-formation.mounts"
        )
    for service in active:
        transfers.notes += _unapplied_edit_notes(session, service.name, observed)
    return transfers


def _unapplied_edit_notes(session: AppSession, service: str, observed: Observed) -> Iterator[str]:
    """Ask a service's running guests for the edits that they have not applied. One that may be asleep is not woken."""
    for vm in observed.members(service):
        may_sleep = observed.enclosing(vm).spec.sleep_after_s
        if vm.is_up and not may_sleep and any(mount.volume for mount in copied_mounts(vm.spec)):
            yield from unapplied_edits(session.api, session.signer, vm.record.vm_id)


def _excluded(path: Path, directory: Path, stored: Sequence[BindMount], volumes: Collection[str]) -> tuple[str, ...]:
    """Return the directories that are stored elsewhere, or the files that only keep an empty directory in Git."""
    if content_of(path) is Content.EMPTY:
        return tuple(sorted(PLACEHOLDERS))
    inner = {resolved(directory / each.source) for each in stored if not each.is_file and each.volume in ("", *volumes)}
    return tuple(sorted(str(each.relative_to(path)) for each in inner if path in each.parents))


def _plan_fetch(transfers: Transfers, old: BindMount, path: Path, excluded: tuple[str, ...], observed: Observed) -> None:
    """Plan to fetch a volume's changes into the host folder. Without a VM that has the volume, the user is asked instead."""
    vm = observed.vm_by_id(observed.volumes[old.volume].vm_id)
    if vm is not None and vm in observed.members():
        transfers.fetches.append(
            FetchData(name=vm.spec.name, mount=old, destination=str(path), excluded=excluded, prefer=transfers.prefer)
        )
        transfers.moved.add(old.volume)
        transfers.questions.append(f"{old.source} becomes a host folder, and gets the changes that its services have made")


def _plan_send(transfers: Transfers, session: AppSession, record: BindMount, local: LocalTree, observed: Observed) -> None:
    if not local.exists or (local.is_empty and not record.subpath):
        return
    tree = running_tree(session, record.volume, record.subpath, observed)
    is_sent = _was_sent(record, transfers, observed)
    vm = observed.vm_by_id(observed.volumes[record.volume].vm_id) if record.volume in observed.volumes else None
    # The guest knows best, but one that may be asleep is not woken for this.
    if is_sent and (tree is None or (vm is not None and vm.spec.sleep_after_s)):
        return
    merge: Merge | None = None
    try:
        merge = tree.compare(local, prefer=transfers.prefer) if tree is not None else None
    except (ConflictError, UnavailableError):
        if is_sent:
            return
    if tree is not None and merge is not None and not _check(transfers, record, merge):
        if merge.is_record_stale and not merge.conflicts:
            transfers.stale.append((tree, local))
        return
    if merge is not None and not merge.is_first:
        text = f"edits of {record.source}"
        if not record.is_file:
            text += _names(record, (*merge.sent, *merge.deleted), " ({})")
    elif merge is None and record.volume in observed.volumes:
        text = f"any edits of {record.source}"
    else:
        text = f"the content of {record.source} ({format_count(local.file_count, 'file')}, {format_size(local.size_bytes)})"
    if local.skipped:
        transfers.notes.append(_names(record, local.skipped, "sockets and devices are not sent: {}"))
    may_delete = merge is not None and bool(merge.deleted)
    transfers.sends.append(SendData(mount=record, local=local, text=text, prefer=transfers.prefer, may_delete=may_delete))


def _check(transfers: Transfers, record: BindMount, merge: Merge) -> bool:
    """Add what the user must know about a merge, and return whether it changes any file."""
    try:
        merge.check()
    except ConflictError as exc:
        transfers.problems.append(Problem(exc.message, exc.hint))
        return False
    if merge.deleted:
        text = "this would delete {} from the service's data, as on this machine (to keep it, add --prefer service)"
        transfers.questions.append(_names(record, merge.deleted, text))
    if merge.replaced:
        transfers.notes.append(
            _names(record, merge.replaced, "the service's version of {} is replaced") + f", and kept in {merge.replaced_path}"
        )
    return merge.has_changes


def _was_sent(record: BindMount, transfers: Transfers, observed: Observed) -> bool:
    """Whether the newest release has sent these very files to a volume that still has them."""
    volume = observed.volumes.get(record.volume)
    if volume is None or not volume.node_id or not observed.releases:
        return False
    newest = observed.releases[-1]
    is_complete = newest.outcome is not Outcome.APPLYING and not has_failed(newest) and not newest.rollback_of
    return is_complete and replace(record, digest=transfers.digests[record]) in bind_mounts_of(newest.services)


def _names(record: BindMount, paths: Sequence[str], template: str) -> str:
    named = [record.source if path == "." else f"{record.source}/{path}" for path in paths]
    return template.format(format_names(named, count_max=_NAMED_COUNT_MAX))

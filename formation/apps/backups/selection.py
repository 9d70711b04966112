"""Decides which of the backups at targets a restore means, and what its owner must know about that one. Pure.

A finding has one of three weights. A *note* is shown. A *question* needs a confirmation, which `--yes` gives. An *objection*
means that the backup lacks data which another one has, or may have, so the owner must name one by its time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import dropwhile

from formation.apps.backups.catalog import MACHINE_ID_LENGTH, Catalog, Found, Stored
from formation.apps.backups.releases import volumes_of
from formation.backup.target.record import AppBackup, SavedVolume
from formation.client.copies.lookup import parse_time_ms, time_text
from formation.compose.names import volume_name, volume_name_candidates
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, UsageError
from formation.core.own_names import Origins, own_volume
from formation.core.spec.mirrors import is_mirror_name
from formation.core.units import KIB, MIB, format_size

_DAY_MS = 86_400_000
# The targets of one `app backup` get their backups within this time.
SAME_RUN_MS = 60_000
# A volume is far smaller if it has lost this share, and more than the metadata of an empty file system varies.
LOST_SHARE_MIN = 0.5
LOST_BYTES_MIN = 128 * KIB
# Apps grow, so a backup is far smaller than the present data only with less than this share, and by more than this.
PRESENT_SHARE_MAX = 0.1
PRESENT_LOST_BYTES_MIN = 64 * MIB
# An app that has run for this long with less data is meant to.
SETTLED_AFTER_MS = 14 * _DAY_MS
# How many of a machine's earlier backups are compared: several times what the default retention keeps.
COMPARED_COUNT_MAX = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What the owner has requested."""

    until_ms: int | None = None
    machine: str = ""
    """The name or the id of the machine that made the backup."""
    volumes: Collection[str] = ()
    """Empty: the whole app."""
    needs_folders: bool = False

    def names(self, taken_ms: int) -> bool:
        """Whether the time is exactly that of a backup, as a listing shows it."""
        return self.until_ms in (taken_ms, taken_ms // 1000 * 1000 + 999)

    def full_names(self, app: str) -> set[str]:
        """Return all names that `volumes` may stand for."""
        names: set[str] = set()
        for given in self.volumes:
            names.update(volume_names(app, given))
        return names


@dataclass(slots=True)
class Choice:
    """A backup, and the findings about it."""

    found: Found
    is_own: bool = True
    """Whether this cluster has made it."""
    substitutes: list[Found] = field(default_factory=list)
    """The same backup at other targets."""
    earlier: Found | None = None
    """The next best backup, if all of those are damaged."""
    libraries: Found | None = None
    """With a point of the cluster, which has no libraries: the backup at a target that has them."""
    notes: list[str] = field(default_factory=list)
    questions: list[str] = field(default_factory=list)
    rivals: list[str] = field(default_factory=list)
    """The questions that name another machine whose backup may be the right one."""
    contest: str = ""
    """The one among them that says that two other machines make backups side by side, so that the choice is a guess."""
    objections: list[FormationError] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    """The findings by which it may not be the app's data, such as a far smaller size. `--yes` lets it replace no data."""

    def add_loss(self, text: str, wanted: Wanted) -> None:
        """Add such a question. An owner who has given the backup's exact time has chosen it."""
        self.questions.append(text)
        if not wanted.names(self.found.backup.taken_ms):
            self.losses.append(text)

    def add_rival(self, text: str) -> None:
        """Add such a question."""
        self.questions.append(text)
        self.rivals.append(text)


def parse_at(at: str | None, now_ms: int) -> int | None:
    """Parse the time of a backup, or raise `UsageError`."""
    until_ms = None if at is None else parse_time_ms(at, now_ms)
    if at is not None and until_ms is None:
        raise UsageError(f"{at[:80]!r} is not a time", hint="write 2h, 2026-01-31 or 2026-01-31T12:00")
    return until_ms


def volume_names(app: str, given: str) -> tuple[str, ...]:
    """Return the full names that a user may mean: the name itself, a key of the Compose file, or Docker's name."""
    return given, volume_name(f"{app}_{given}"), *volume_name_candidates(given)


def has_snapshots(backup: AppBackup) -> bool:
    """Whether a backup has a snapshot of any host folder."""
    return any(each.snapshots for each in backup.folders)


def has_same_data(left: AppBackup, right: AppBackup) -> bool:
    """Whether two backups are known to be identical, which the snapshots of host folders do not tell."""
    if has_snapshots(left):
        return False
    return [(each.name, each.root) for each in left.volumes] == [(each.name, each.root) for each in right.volumes]


def point_questions(volume: SavedVolume, sizes_bytes: Mapping[int, int], origins: Origins) -> Iterator[str]:
    """Compare a point of the cluster with the volume's recent ones, whose sizes are given by their times."""
    recent_ms = [each for each in sizes_bytes if 0 < volume.taken_ms - each < SETTLED_AFTER_MS]
    for taken_ms in sorted(recent_ms, reverse=True):
        if loss := next(
            _shrinkage(f"point of {own_volume(volume.name, origins)}", sizes_bytes[taken_ms], volume.size_bytes), None
        ):
            yield f"this backup {loss.text} an earlier one; --at {time_text(taken_ms)} chooses that one"
            return


def present_losses(volume: SavedVolume, present_bytes: int, origins: Origins) -> Iterator[str]:
    """Compare a volume of any backup with its present size."""
    if volume.size_bytes < min(present_bytes * PRESENT_SHARE_MAX, present_bytes - PRESENT_LOST_BYTES_MIN):
        sizes = f"{format_size(volume.size_bytes)}, against {format_size(present_bytes)} now"
        yield f"this backup has a far smaller volume {own_volume(volume.name, origins)}: {sizes}"


class Selection:
    """One decision.

    Args:
      is_own: whether this cluster has made a backup.
      is_cut_off: whether a backup may have come from a machine that had lost both the cluster and the app.
    """

    def __init__(
        self,
        catalog: Catalog,
        wanted: Wanted,
        *,
        is_own: Callable[[Found], bool],
        now_ms: int,
        is_cut_off: Callable[[Found], bool] = lambda _: False,
    ) -> None:
        self._catalog, self._wanted, self._now_ms = catalog, wanted, now_ms
        self.unreadable: dict[Stored, FormationError] = {}
        """The newest record of each machine at each target, where that cannot be read."""
        self._series: defaultdict[object, list[Stored]] = defaultdict(list)
        """The records up to the wanted time, newest first, keyed by source and writer."""
        for stored in sorted(catalog.records, key=self._position, reverse=True):
            if wanted.until_ms is None or stored.name.taken_ms <= wanted.until_ms:
                self._series[stored.source, stored.name.writer].append(stored)
        lasts = [self._last(series) for series in self._series.values()]
        self._lasts = sorted((each for each in lasts if each is not None), key=self._recency, reverse=True)
        own = [each for each in self._lasts if is_own(each)]
        # Backups need no quorum, so a machine that is cut off goes on saving its old disks, which would pass for the newest.
        self._own_writers = {each.writer for each in list(dropwhile(is_cut_off, own)) or own}

    def choose(self) -> Choice | None:
        """Return the best backup, if any can be read. Raises `NotFoundError` if the wanted machine has none."""
        if not self._lasts:
            return None
        eligible = self._of_wanted_machine()
        eligible = [each for each in eligible if self._wanted.names(each.until_ms)] or eligible
        eligible = [each for each in eligible if each.writer in self._own_writers] or eligible
        choice = Choice(eligible[0], is_own=eligible[0].writer in self._own_writers)
        self._compare_machines(choice, eligible)
        self._report_unreadable(choice)
        self._compare_earlier(choice)
        self._find_substitutes(choice)
        return choice

    def _position(self, stored: Stored) -> tuple[int, int]:
        """Order records by their number unless a time is wanted, so that a wrong clock cannot change which is the last."""
        name = stored.name
        return (name.number, name.taken_ms) if self._wanted.until_ms is None else (name.taken_ms, name.number)

    def _recency(self, found: Found) -> tuple[bool, int]:
        return found.until_ms <= self._now_ms + _DAY_MS, found.until_ms

    def _last(self, series: Sequence[Stored]) -> Found | None:
        if isinstance(newest := self._catalog.open(series[0]), FormationError):
            self.unreadable[series[0]] = newest
        return next(self._readable(series), None)

    def _readable(self, records: Sequence[Stored]) -> Iterator[Found]:
        return (each for each in map(self._catalog.open, records[:COMPARED_COUNT_MAX]) if isinstance(each, Found))

    def _before(self, found: Found) -> Iterator[Found]:
        """Yield the earlier backups of the same machine or cluster at all targets, newest first."""
        writers = self._own_writers if found.writer in self._own_writers else {found.writer}
        same_writer = [each for each in self._catalog.records if each.name.writer in writers]
        records = [each for each in same_writer if each.name.taken_ms < found.until_ms]
        return self._readable(sorted(records, key=lambda each: each.name.taken_ms, reverse=True))

    def _of_wanted_machine(self) -> list[Found]:
        if not (machine := self._wanted.machine):
            return self._lasts
        if found := [each for each in self._lasts if machine in _machine_names(each)]:
            return found
        known = ", ".join(sorted({each.machine for each in self._lasts}))
        raise NotFoundError(f"no such backup was made by a machine {machine[:80]!r}", hint=f"there are backups by {known}")

    def _compare_machines(self, choice: Choice, eligible: Sequence[Found]) -> None:
        found = choice.found
        rivals = {each.writer for each in eligible}
        first_ms = self._first_ms(found)
        is_named = bool(self._wanted.machine) or self._wanted.names(found.until_ms)
        newest_by_writer = {each.writer: each for each in reversed(self._lasts)}
        for other in newest_by_writer.values():
            if other.writer == found.writer or {other.writer, found.writer} <= self._own_writers:
                continue
            text = (
                f"machine {other.machine} has also made backups of {found.backup.app}, the last at {time_text(other.until_ms)}"
            )
            # A new machine that ran `up` before the restore has made backups of an empty app.
            is_new = found.until_ms - first_ms < SETTLED_AFTER_MS and self._first_ms(other) < first_ms
            loss = next(self._losses(other, found.backup), None) if is_new and not is_named else None
            if loss is not None:
                message = f"the last backup by machine {found.machine} {loss.text} the one by machine {other.machine}"
                choice.add_loss(f"{message}; --machine {_short_id(other)} chooses that one", self._wanted)
            elif other.writer in rivals and other.until_ms >= first_ms:
                message = f"machines {found.machine} and {other.machine} both make backups of {found.backup.app}"
                choice.contest = f"{message}; --machine {_short_id(other)} chooses that of the latter"
                choice.add_rival(choice.contest)
                choice.losses.append(choice.contest)
            else:
                is_rival = other.writer in rivals or (other.until_ms > found.until_ms and not is_named)
                add = choice.add_rival if is_rival else choice.notes.append
                add(f"{text}; --machine {_short_id(other)} chooses that one")

    def _first_ms(self, found: Found) -> int:
        """Return the time of the first backup by the same machine."""
        return min(each.name.taken_ms for each in self._catalog.records if each.name.writer == found.writer)

    def _report_unreadable(self, choice: Choice) -> None:
        found = choice.found
        for stored, error in self.unreadable.items():
            is_same_machine = stored.name.writer == found.writer
            is_same_series = is_same_machine and stored.source == found.source
            if not is_same_series and stored.name.taken_ms < found.until_ms:
                continue
            # An interrupted upload also leaves a truncated record, and another account may use the same location.
            is_expected = stored.is_truncated or (isinstance(error, DeniedError) and not is_same_machine)
            is_wanted = is_same_machine or not (choice.is_own or self._wanted.machine)
            is_lost = (is_wanted and not is_expected) or self._wanted.names(stored.name.taken_ms)
            if is_lost and not (self._wanted.names(found.until_ms) or self._is_same_run(stored, found)):
                hint = f"--at {time_text(found.until_ms)} restores the last readable one; or {error.hint}"
                choice.objections.append(type(error)(error.message, hint=hint))
            else:
                choice.questions.append(f"a newer backup may exist, but {error.message}")

    def _compare_earlier(self, choice: Choice) -> None:
        """Find each volume that went missing or shrank between two backups, and has not come back since."""
        found = later = choice.found
        reported: set[str] = set()
        for earlier in self._before(found):
            sudden = {loss.subject for loss in self._losses(earlier, later.backup)} - reported
            for loss in self._losses(earlier, found.backup):
                if loss.subject not in sudden:
                    continue
                reported.add(loss.subject)
                at, before = time_text(found.until_ms), time_text(earlier.until_ms)
                text = f"the backup of {at} {loss.text} the one of {before}"
                if found.until_ms - later.until_ms > SETTLED_AFTER_MS and not loss.is_empty:
                    choice.notes.append(text)
                elif self._wanted.names(found.until_ms) or not loss.is_empty:
                    choice.add_loss(f"{text}; --at {before} chooses that one", self._wanted)
                else:
                    hint = f"add --at {before} to get that data back, or --at {at} to restore the later backup anyway"
                    choice.objections.append(ConflictError(text, hint=hint))
            later = earlier

    def _losses(self, found: Found, later: AppBackup) -> Iterator[_Loss]:
        earlier, origins = found.backup, found.origins
        volumes = {each.name: each for each in later.volumes}
        only = self._wanted.full_names(later.app)
        for old in earlier.volumes:
            if only and old.name not in only:
                continue
            if is_mirror_name(old.name) and (old.name not in volumes or not any(each.is_mirrored for each in later.folders)):
                # Its folders have snapshots instead.
                continue
            subject, shown = f"volume {old.name}", f"volume {own_volume(old.name, origins)}"
            if (new := volumes.get(old.name)) is None:
                is_needed = old.name in (only or volumes_of(later.release.services))
                yield _Loss(subject, f"lacks {shown}, which is in", is_empty=is_needed)
            elif old.volume_id and new.volume_id not in ("", old.volume_id) and _size_bytes(new) < LOST_BYTES_MIN:
                yield _Loss(subject, f"has a new and nearly empty {shown}, in place of that in")
            elif old.data_bytes is None or new.data_bytes is None:
                yield from _shrinkage(subject, old.size_bytes, new.size_bytes, shown=shown)
            else:
                yield from _shrinkage(subject, old.data_bytes, new.data_bytes, shown=shown)
        if not only:
            yield from _folder_losses(earlier, later)

    def _find_substitutes(self, choice: Choice) -> None:
        found = choice.found
        stored = next(each for each in self._series[found.source, found.writer] if str(each.name) == found.name)
        for other in self._lasts:
            is_candidate = other is not found and other.writer == found.writer and _outline(other) == _outline(found)
            if is_candidate and (has_same_data(other.backup, found.backup) or self._is_same_run(stored, other)):
                choice.substitutes.append(other)
        choice.earlier = next((each for each in self._before(found) if each not in choice.substitutes), None)

    def _is_same_run(self, stored: Stored, other: Found) -> bool:
        """Whether another target got its backup together with this record, and not with the record before."""
        series = self._series[stored.source, stored.name.writer]
        closest = min(series, key=lambda each: abs(each.name.taken_ms - other.until_ms))
        is_close = abs(stored.name.taken_ms - other.until_ms) <= SAME_RUN_MS
        return other.writer == stored.name.writer and closest == stored and is_close


@dataclass(frozen=True, slots=True)
class _Loss:
    """Data that a backup has less than an earlier one."""

    subject: str
    """Identifies the data in all backups, so it has the stored name."""
    text: str
    """Stands between the names of the two backups."""
    is_empty: bool = False
    """Whether a service would start without any of it."""


def _folder_losses(earlier: AppBackup, later: AppBackup) -> Iterator[_Loss]:
    sizes = {(each.node_id, each.path): each.snapshots[0].size_bytes for each in earlier.folders if each.snapshots}
    for folder in later.folders:
        if (folder.node_id, folder.path) not in sizes:
            continue
        subject = f"host folder {folder.path}"
        if folder.snapshots:
            new_bytes = max(each.size_bytes for each in folder.snapshots)
            yield from _shrinkage(subject, sizes[folder.node_id, folder.path], new_bytes)
        elif not folder.is_mirrored:
            yield _Loss(subject, f"lacks {subject}, which is in")


def _shrinkage(subject: str, old_bytes: int, new_bytes: int, *, shown: str = "") -> Iterator[_Loss]:
    if old_bytes - new_bytes > max(LOST_BYTES_MIN, old_bytes * LOST_SHARE_MIN):
        text = f"has a far smaller {shown or subject}: {format_size(new_bytes)}, against {format_size(old_bytes)} in"
        yield _Loss(subject, text)


def _size_bytes(volume: SavedVolume) -> int:
    return volume.size_bytes if volume.data_bytes is None else volume.data_bytes


def _short_id(found: Found) -> str:
    return found.writer[:MACHINE_ID_LENGTH]


def _machine_names(found: Found) -> tuple[str, ...]:
    """Return each name by which the owner may choose a backup's machine."""
    return found.backup.node_name, _short_id(found), found.writer, found.machine


def _outline(found: Found) -> object:
    """Return all that the plan of a restore depends on."""
    backup = found.backup
    return (
        backup.release.services,
        backup.succeeded,
        [(each.name, each.size_gib) for each in backup.volumes],
        [each.path for each in backup.folders if each.snapshots],
        found.is_authentic,
    )

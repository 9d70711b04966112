"""Finds the backup to restore, at a location, at the connected node's targets, or in the cluster."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec

from formation.api.accounts import GET_VALUE
from formation.api.node import ShownNode
from formation.apps.backups.catalog import CLUSTER, Catalog, Found, Source, Stored
from formation.apps.backups.listing import ListedBackup, cluster_row, target_rows
from formation.apps.backups.points import ClusterPoints
from formation.apps.backups.readers import NodeReader
from formation.apps.backups.selection import Choice, Selection, Wanted, has_snapshots, point_questions, present_losses
from formation.apps.engine.arrival import read_progress
from formation.apps.engine.session import AppSession
from formation.backup.target.record import WriterKey
from formation.client.backups.credentials import find_access
from formation.client.backups.targets import Targets
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.core.clock import hlc_ms
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError, NotFoundError, UnavailableError
from formation.core.model.activity import restore_key
from formation.core.units import MIB, format_names

_NAMED_COUNT_MAX = 8
# How long an unfinished restore is resumed: long enough to repair a disk or a link.
LIFETIME_MS = 3 * 86_400_000


class Finder:
    """Searches one source, which may be `CLUSTER`, or with None all that the connected node has."""

    def __init__(self, session: AppSession, source: Source | None, key: KeyPair) -> None:
        self.targets: list[str] = []
        """The connected node's targets that were searched."""
        self._session, self._key = session, key
        self._client = Targets(session.api, lambda: session.signer)
        self._observed = session.observe()
        self._cluster = ClusterPoints(session, self._observed, key) if source in (None, CLUSTER) else None
        self._doubts: list[FormationError] = []
        """Why targets were left out."""
        self._lost_ms: dict[str, int] = {}
        """Maps a target to the time of its last backup, if that backup's record is gone."""
        self._apps: set[str] = set()
        self._reader = NodeReader(self._client)
        if source is None:
            records = self._list_targets()
        elif source == CLUSTER:
            records = []
        else:
            records = self._list(find_access(source) if isinstance(source, str) and "/" in source else source)
        self._catalog = Catalog(
            records, self._reader.read, key, [session.signer.key.public_key], app_origins=self._observed.origins
        )

    def rows(self, warn: Callable[[str], None]) -> list[ListedBackup]:
        """Describe each backup, oldest first. `warn` receives what is left out."""
        for doubt in self._doubts:
            warn(doubt.message)
        times_ms = self._cluster.times_ms() if self._cluster else []
        points = [cluster_row(self._session.name, taken_ms) for taken_ms in times_ms]
        return sorted([*target_rows(self._catalog, warn), *points], key=lambda row: (row["taken_ms"], row["source"]))

    def find(self, wanted: Wanted) -> Choice:
        """Return the backup to restore, or raise the reason for which there is none, or for which the owner must choose."""
        choice = self._choose(wanted)
        points, found = self._cluster or ClusterPoints(self._session, self._observed, self._key), choice.found
        for volume in found.backup.volumes:
            if not wanted.volumes or volume.name in wanted.full_names(self._session.name):
                sizes_bytes = points.sizes_bytes(volume.name)
                of_earlier = point_questions(volume, sizes_bytes, found.origins) if found.source is None else ()
                present_bytes = sizes_bytes[max(sizes_bytes)] if sizes_bytes else 0
                if found.source is None:
                    # A machine that is alone takes few points, so even the newest may be from before the data came.
                    present_bytes = max(present_bytes, self._used_bytes(volume.name))
                for text in (*of_earlier, *present_losses(volume, present_bytes, found.origins)):
                    choice.add_loss(text, wanted)
        return choice

    def _used_bytes(self, volume: str) -> int:
        """Return the size of a volume's files now, as far as its node reports it."""
        for row in (each for each in self._session.volumes() if each["name"] == volume and each["is_node_up"]):
            use = row.get("use")
            return min(use["used_bytes"], use["stored_bytes"]) if use else row["used_mib"] * MIB
        return 0

    def _choose(self, wanted: Wanted) -> Choice:
        selection = Selection(self._catalog, wanted, is_own=self._is_own, is_cut_off=self._is_cut_off, now_ms=now_ms())
        choice = selection.choose()
        doubts = [*self._doubts, *selection.unreadable.values()]
        if point := self._better_point(wanted, choice, has_doubts=bool(doubts)):
            questions = [f"a newer backup may exist, but {doubt.message}" for doubt in doubts]
            libraries = choice.found if choice and not wanted.volumes and has_snapshots(choice.found.backup) else None
            if libraries is not None:
                questions.append(f"the cluster's points have no libraries; --at {time_text(libraries.until_ms)} has them")
            return Choice(point, libraries=libraries, questions=questions)
        if choice is None:
            raise self._nothing_found(wanted, doubts)
        if choice.objections:
            error = choice.objections[0]
            raise type(error)(f"{error.message}; nothing was changed", hint=error.hint)
        choice.questions += [f"a newer backup may exist, but {doubt.message}" for doubt in self._doubts]
        for target, lost_ms in self._lost_ms.items():
            if choice.found.until_ms < lost_ms <= (wanted.until_ms or lost_ms):
                choice.questions.append(f"{target} no longer has the newer backup of {time_text(lost_ms)}")
        if not choice.is_own and self._observed.own_volumes:
            if self._doubts and not (wanted.machine or wanted.names(choice.found.until_ms)):
                hint = f"{self._doubts[0].hint}; or choose that backup with --at {time_text(choice.found.until_ms)}"
                raise UnavailableError(f"{self._doubts[0].message}, and the other backups are another machine's", hint=hint)
            choice.questions.append(f"another machine, {choice.found.machine}, has made this backup")
        return choice

    def _better_point(self, wanted: Wanted, choice: Choice | None, *, has_doubts: bool) -> Found | None:
        """Return the cluster's backup if it suits better than the choice among the targets.

        Without a time, the cluster's points come last: they are so recent that they have the mistake to be undone.
        """
        until_ms = wanted.until_ms
        if self._cluster is None or wanted.machine or (until_ms is None and (choice or has_doubts)):
            return None
        if choice and (choice.found.backup.folders or not choice.is_own) and wanted.names(choice.found.until_ms):
            return None
        if choice and wanted.needs_folders and has_snapshots(choice.found.backup):
            return None
        at_ms = self._cluster.last_requested_ms() if until_ms is None else until_ms
        backup = self._cluster.find(at_ms, wanted.full_names(self._session.name))
        if backup is None or (choice and choice.is_own and backup.taken_ms <= choice.found.until_ms):
            return None
        return Found(backup=backup, until_ms=now_ms() if at_ms is None else at_ms, app_origins=self._observed.origins)

    def _nothing_found(self, wanted: Wanted, doubts: list[FormationError]) -> FormationError:
        when = "" if wanted.until_ms is None else f" from {time_text(max(wanted.until_ms, 0))} or earlier"
        if doubts:
            more = "; --at TIME also considers the cluster's points" if self._cluster and not when else ""
            return type(doubts[0])(doubts[0].message, hint=doubts[0].hint + more)
        if self._catalog.records or (self._cluster and self._cluster.times_ms()):
            hint = "add --list to see its backups"
        elif self._apps:
            hint = f"there are backups of {format_names(self._apps, count_max=_NAMED_COUNT_MAX)}"
        else:
            hint = "give --from LOCATION"
        return NotFoundError(f"there is no backup of {self._session.name}{when}", hint=hint)

    def _is_own(self, found: Found) -> bool:
        """Whether this cluster has made a backup."""
        # A writer's id changes with the account's key, and its node may have left. The release then still identifies it.
        release = found.backup.release
        if any((each.number, each.created_ms) == (release.number, release.created_ms) for each in self._observed.releases):
            return True
        return self._node_of(found) is not None

    def _is_cut_off(self, found: Found) -> bool:
        """Whether an unreachable or removed machine has made a backup since the app came to the nodes that have it now."""
        observed = self._observed
        if not observed.own_volumes or not all(observed.volumes[name].is_node_up for name in observed.own_volumes):
            return False
        placements = (vm.record.placement for vm in observed.members())
        placed_ms = min((hlc_ms(each.hlc) for each in placements if each is not None), default=0)
        if found.until_ms <= placed_ms:
            return False
        node = self._node_of(found)
        return node is None or not node["live"]

    def _node_of(self, found: Found) -> ShownNode | None:
        """Return the member that has made a backup with one of the present keys."""
        keys = (self._key, self._session.signer.key)
        for row in self._session.nodes():
            if any(WriterKey.derive(key, row["node_id"]).writer == found.writer for key in keys):
                return row
        return None

    def _list_targets(self) -> list[Stored]:
        records = []
        for row in self._client.list():
            try:
                if row["node_id"] != self._client.node_id:
                    message = f"target {row['name']} belongs to node {row['node']}"
                    raise UnavailableError(message, hint="run the command there, or give its location with --from")
                listed = self._list(row["name"])
            except FormationError as exc:
                self._doubts.append(exc)
                continue
            records += listed
            self.targets.append(row["name"])
            last = row["apps"].get(self._session.name)
            if last and all(each.name.taken_ms != last["done_ms"] for each in listed):
                self._lost_ms[row["name"]] = last["done_ms"]
        return records

    def _list(self, source: Source) -> list[Stored]:
        records = self._reader.records(source, self._session.name)
        self._apps.update(each.name.app for each in records)
        return [each for each in records if each.name.app == self._session.name]


class Replaced(msgspec.Struct, frozen=True, kw_only=True):
    """A restore has replaced the volumes, so the app may have written to them."""

    content: str
    """As in `RestorePlan`."""
    first_release: int
    release: int
    """The releases of the first and of the latest command. No service has started before the first is recorded."""
    transfer_id: str
    """Names the transfer from a target, if the fetch has left one."""
    is_early: bool
    """The app is known to have been started before its data had arrived."""
    undo_command: str = ""


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished restore's choice. By the next attempt, the newest backup may have the mistake that it undoes."""

    request: str
    """A digest of the options that choose a backup, as the user gave them."""
    until_ms: int
    started_ms: int
    writer: str = ""
    replaced: Replaced | None = None


def remember(session: AppSession, attempt: Attempt | None) -> None:
    """Record an attempt, or forget the last one."""
    session.put(restore_key(session.name), None if attempt is None else msgspec.json.encode(attempt))


def last_attempt(session: AppSession) -> Attempt | None:
    """Return what `remember` has recorded."""
    with suppress(NotFoundError, msgspec.DecodeError):
        found = session.api.fetch(GET_VALUE, query={"account": session.owner, "key": restore_key(session.name)})
        return msgspec.json.decode(found["text"] or "", type=Attempt)
    return None


def unfinished(session: AppSession) -> Attempt | None:
    """Return the attempt that the same command would resume. It has `replaced` only if the app is to keep its data."""
    if (attempt := last_attempt(session)) is None:
        return None
    is_recent = abs(now_ms() - attempt.started_ms) < LIFETIME_MS
    replaced = attempt.replaced
    if replaced is not None:
        observed = session.observe()
        is_released = observed.number >= replaced.first_release
        if is_released and read_progress(session, replaced.transfer_id) is not None:
            return attempt
        if is_released and replaced.is_early:
            return attempt if is_recent and observed.number <= replaced.release and observed.members() else None
    return msgspec.structs.replace(attempt, replaced=None) if is_recent else None

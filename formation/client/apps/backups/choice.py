"""Finds the backup to restore, at a location, at the connected node's targets, or in the cluster."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypedDict

import msgspec

from formation.api.accounts import GET_VALUE
from formation.backup.keyring import Keyring
from formation.backup.target.history import BackupName, candidates, parse_backup_name
from formation.backup.target.location import Access
from formation.backup.target.record import AppBackup, Envelope
from formation.client.apps.backups.points import ClusterPoints
from formation.client.apps.session import Session
from formation.client.backups.credentials import find_access
from formation.client.backups.files import unseal
from formation.client.backups.lookup import time_text
from formation.client.backups.targets import Targets
from formation.client.intents import now_ms
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, DeniedError, FormationError, NotFoundError, UnavailableError, UsageError
from formation.core.model.activity import restore_key
from formation.core.units import format_names

Source = str | Access
"""The name of a target of the connected node, or a location."""
CLUSTER = "the cluster"
_NAMED_COUNT_MAX = 8
# How long an unfinished restore is resumed: long enough to repair a disk or a link.
LIFETIME_MS = 3 * 86_400_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """A decrypted backup. One from the cluster has only `backup`."""

    backup: AppBackup = field(repr=False)
    until_ms: int
    """The time that finds it again."""
    source: Source | None = None
    name: str = ""
    keyring: Keyring | None = None
    is_authentic: bool = True
    """Whether the account's current key, or the one that opened it, has vouched for its writer."""


class ListedBackup(TypedDict):
    """A time to which an app can be restored."""

    at: str
    taken_ms: int
    source: str


def source_text(source: Source | None) -> str:
    """Name a source in a message."""
    return CLUSTER if source is None else source if isinstance(source, str) else source.location


class Finder:
    """Searches one source, or with None all that the connected node has. `doubts` then names what it had to leave out."""

    def __init__(self, session: Session, source: Source | None, key: KeyPair) -> None:
        self._session, self._key, self._targets = session, key, Targets(session.api, lambda: session.signer)
        source = find_access(source) if isinstance(source, str) and "/" in source else source
        self.doubts: list[FormationError] = []
        self._cluster = ClusterPoints(session, session.observe(), key) if source is None else None
        self._names = {} if source is None else {source: self._list(source)}
        for row in self._targets.list() if source is None else ():
            try:
                if row["node_id"] != self._targets.node_id:
                    message = f"target {row['name']} belongs to node {row['node']}"
                    raise UnavailableError(message, hint="run the command there, or give its location with --from")
                self._names[row["name"]] = self._list(row["name"])
            except FormationError as exc:
                self.doubts.append(exc)

    def rows(self) -> list[ListedBackup]:
        """Return the time and the source of each backup, oldest first."""
        found = [(name.taken_ms, source_text(source)) for source in self._names for name in self._of_app(source)]
        found += [(taken_ms, CLUSTER) for taken_ms in (self._cluster.times_ms() if self._cluster else ())]
        return [{"at": time_text(taken_ms), "taken_ms": taken_ms, "source": source} for taken_ms, source in sorted(found)]

    def find(self, until_ms: int | None) -> Found:
        """Return the backup that is closest before a time.

        Without a time, the cluster's points come last: they are so recent that they have the mistake which is to be undone.
        """
        found = [each for source in self._names if (each := self._open_best(source, until_ms))]
        if self._cluster is not None and (until_ms is not None or not (found or self.doubts)):
            at_ms = self._cluster.last_requested_ms() if until_ms is None else until_ms
            if backup := self._cluster.find(at_ms):
                found.append(Found(backup=backup, until_ms=now_ms() if at_ms is None else at_ms))
        if found:
            return max(found, key=lambda each: each.backup.taken_ms)
        app, when = self._session.name, "" if until_ms is None else f" from {time_text(max(until_ms, 0))} or earlier"
        if self.doubts:
            error = self.doubts[0]
            more = "; --at TIME also considers the cluster's points" if self._cluster and not when else ""
            raise type(error)(error.message, hint=error.hint + more)
        apps = sorted({name.app for names in self._names.values() for name in names})
        hint = f"there are backups of {format_names(apps, count_max=_NAMED_COUNT_MAX)}" if apps else "give --from LOCATION"
        raise NotFoundError(f"there is no backup of {app}{when}", hint="add --list to see its backups" if self.rows() else hint)

    def _open_best(self, source: Source, until_ms: int | None) -> Found | None:
        """Other accounts may have an app of the same name at this location."""
        for name in candidates(self._of_app(source), until_ms=until_ms, now_ms=now_ms()):
            what = f"the backup of {time_text(name.taken_ms)} at {source_text(source)}"
            try:
                envelope = Envelope.parse(self._targets.read(source, str(name)))
                backup = envelope.open(keyring := unseal(envelope.sealed_keys, self._key, what=what))
                if (backup.app, backup.taken_ms) != (name.app, name.taken_ms):
                    raise DecodeError("it has the name of another backup")
            except DeniedError as exc:
                self.doubts.append(exc)
            except (DecodeError, UsageError) as exc:
                hint = "choose another one with --list and --at TIME, or upgrade if a newer version wrote it"
                self.doubts.append(UsageError(f"cannot read {what}: {exc.message}", hint=hint))
                return None
            else:
                is_authentic = envelope.signer in (self._key.public_key, self._session.signer.key.public_key)
                return Found(
                    backup=backup,
                    until_ms=name.taken_ms,
                    source=source,
                    name=str(name),
                    keyring=keyring,
                    is_authentic=is_authentic,
                )
        return None

    def _of_app(self, source: Source) -> list[BackupName]:
        return [name for name in self._names[source] if name.app == self._session.name]

    def _list(self, source: Source) -> list[BackupName]:
        return list(filter(None, map(parse_backup_name, self._targets.read(source).decode().split())))


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished restore's choice. By the next attempt, the newest backup may have the mistake that it undoes."""

    request: str
    """A digest of the time and the source as the user gave them."""
    until_ms: int
    started_ms: int


def remember(session: Session, attempt: Attempt | None) -> None:
    """Record an attempt, or forget the last one."""
    session.put(restore_key(session.name), None if attempt is None else msgspec.json.encode(attempt))


def resumed_ms(session: Session, request: str) -> int | None:
    """Return the time that an unfinished attempt with the same request has chosen."""
    with suppress(NotFoundError, msgspec.DecodeError):
        found = session.api.fetch(GET_VALUE, query={"account": session.owner, "key": restore_key(session.name)})
        attempt = msgspec.json.decode(found["text"] or "", type=Attempt)
        if attempt.request == request and abs(now_ms() - attempt.started_ms) < LIFETIME_MS:
            return attempt.until_ms
    return None

"""The records of an app's backups at targets. Each is read and decrypted when it is first needed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from formation.apps.planning.origins import origins_of_services
from formation.backup.keyring import Keyring
from formation.backup.target.history import BackupName
from formation.backup.target.location import Access
from formation.backup.target.record import AppBackup, Envelope, SavedFolder, SavedVolume
from formation.client.copies.contents import unseal
from formation.client.copies.lookup import time_text
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, FormationError, HostError, NotFoundError, UnavailableError, UsageError
from formation.core.own_names import Origins, own_volume
from formation.core.units import format_size

Source = str | Access
"""The name of a target of the connected node, or a location."""
CLUSTER = "the cluster"
TARGET_FAILURES = (NotFoundError, DecodeError, UnavailableError, HostError)
"""What a damaged, absent or silent target causes."""
# Enough of a writer's id to tell one owner's machines apart.
MACHINE_ID_LENGTH = 6
# The default retention keeps fewer of one machine's backups at a target.
_OPENED_COUNT_MAX = 64


def source_text(source: Source | None) -> str:
    """Name a source in a message."""
    if source is None:
        return CLUSTER
    return source if isinstance(source, str) else source.location


@dataclass(frozen=True, slots=True)
class Stored:
    """A record's file."""

    source: Source
    name: BackupName
    is_truncated: bool = False

    def __str__(self) -> str:
        return f"the backup of {time_text(self.name.taken_ms)} at {source_text(self.source)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """A decrypted backup. One from the cluster has only `backup` and `until_ms`."""

    backup: AppBackup = field(repr=False)
    until_ms: int
    """The time that finds it again."""
    source: Source | None = None
    name: str = ""
    writer: str = ""
    keyring: Keyring | None = None
    is_authentic: bool = True
    """Whether the account's current key, or the one that opened it, has vouched for its writer."""
    app_origins: Origins = field(default_factory=dict, repr=False, compare=False)
    """The origins of the deployed app. A backup lacks the keys of its named volumes."""

    @property
    def origins(self) -> Origins:
        """What the owner calls its volumes."""
        return {**origins_of_services(self.backup.app, self.backup.release.services), **self.app_origins}

    @property
    def machine(self) -> str:
        """The machine that made it. A reinstalled machine may have the same name, but has another id."""
        short_id = self.writer[:MACHINE_ID_LENGTH]
        return f"{self.backup.node_name} ({short_id})" if self.backup.node_name else short_id

    @property
    def contents(self) -> str:
        """What it holds, for its owner."""
        origins = self.origins
        volumes = [f"{own_volume(volume.name, origins)} ({_size_text(volume)})" for volume in self.backup.volumes] or [
            "no volumes"
        ]
        folders = [_folder_text(folder) for folder in self.backup.folders]
        return ", ".join([f"release {self.backup.release.number}", *volumes, *folders])


def substitution_warning(error: FormationError, *, failed: Found, substitute: Found) -> str:
    """Say that the same backup at another target takes the place of one that has failed."""
    used = f"the backup of {time_text(substitute.backup.taken_ms)} at {source_text(substitute.source)}"
    warning = f"using {used}, because {source_text(failed.source)} failed: {error.message}"
    return "; ".join([warning, *substitute.backup.warnings])


def _folder_text(folder: SavedFolder) -> str:
    if folder.is_mirrored:
        return folder.path
    if not folder.snapshots:
        return f"not {folder.path}"
    newest = folder.snapshots[0]
    age = f", of {time_text(newest.started_ms)}" if folder.error else ""
    return f"{folder.path} ({format_size(newest.size_bytes)}{age})"


def _size_text(volume: SavedVolume) -> str:
    return f"at most {format_size(volume.size_bytes)}" if volume.data_bytes is None else format_size(volume.data_bytes)


class Catalog:
    """Opens the records that `read` returns. `signers` are the public keys, beside that of `key`, that vouch for writers."""

    def __init__(
        self,
        records: Iterable[Stored],
        read: Callable[[Stored], bytes],
        key: KeyPair,
        signers: Collection[bytes] = (),
        *,
        app_origins: Origins | None = None,
    ) -> None:
        self.records = tuple(records)
        self.open = lru_cache(_OPENED_COUNT_MAX)(self._open)
        """Returns a backup, or the reason for which it cannot be read. That is a `DeniedError` for another key's."""
        self._read, self._key, self._signers = read, key, {key.public_key, *signers}
        self._app_origins = app_origins or {}

    def _open(self, stored: Stored) -> Found | FormationError:
        hint = "choose another one with --list and --at TIME"
        if stored.is_truncated:
            return UsageError(f"the record of {stored} is truncated", hint=hint)
        try:
            envelope = Envelope.parse(self._read(stored))
            keyring = unseal(envelope.sealed_keys, self._key, what=str(stored))
            backup = envelope.open(keyring)
            if (backup.app, backup.taken_ms) != (stored.name.app, stored.name.taken_ms):
                raise DecodeError("it has the name of another backup")
        except (DecodeError, UsageError) as exc:
            return UsageError(f"cannot read {stored}: {exc.message}", hint=f"{hint}, or upgrade if a newer version wrote it")
        except FormationError as exc:
            return exc
        return Found(
            backup=backup,
            until_ms=backup.taken_ms,
            source=stored.source,
            name=str(stored.name),
            writer=stored.name.writer,
            keyring=keyring,
            is_authentic=envelope.signer in self._signers,
            app_origins=self._app_origins,
        )

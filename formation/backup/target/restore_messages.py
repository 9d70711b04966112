"""The requests with which a client restores from a target."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.backup.lazy_disk import BATCH_COUNT_MAX
from formation.backup.target.history import BackupName, parse_backup_name
from formation.backup.target.location import Access
from formation.backup.target.record import ImageFiles
from formation.core.errors import UsageError
from formation.core.model.copies import ObjectId


class ReadTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Where to read backups."""

    source: str | Access
    """The name of one of the account's targets on this node, or a location."""
    backup: str = ""
    """The name of a record."""
    app: str = ""
    """Without `backup`: the app whose newest records follow the names."""


class WantedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume to fetch."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9-]{1,63}$")]
    root: ObjectId
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 56)]
    keyring: bytes = b""
    """The volume's keys. If they are given, the volume becomes a retained disk here; otherwise its point is imported."""
    salvage_keyring: bytes = b""
    """With these keys, a damaged volume is repaired."""
    data_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 56)] | None = None
    """The part of `size_bytes` that is this volume's."""
    stored_as: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{0,63}\Z")] = ""
    """The volume of a clone that the retained disk is for. Empty: it is for `name`."""


class FetchBackup(ReadTarget, frozen=True, kw_only=True):
    """What to fetch of a backup."""

    volumes: tuple[WantedVolume, ...]
    images: dict[str, ImageFiles]
    image_keyring: bytes
    other_targets: Annotated[tuple[str, ...], msgspec.Meta(max_length=16)] = ()
    """The targets of this node at which to look for an object that is damaged."""
    salvages: bool = False
    """Whether a damaged image is reported and left out."""
    transfer_id: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """If given, a large volume may be used before its data has arrived, and this random id names that transfer."""


class OpenBackup(msgspec.Struct, frozen=True, kw_only=True):
    """The backup whose objects are to be read."""

    target: str
    backup: str


class ReadObjects(msgspec.Struct, frozen=True, kw_only=True):
    """Objects of an open backup."""

    handle: str
    ids: Annotated[tuple[ObjectId, ...], msgspec.Meta(max_length=BATCH_COUNT_MAX)]


def backup_name(text: str) -> BackupName:
    """Parse the name of a record in a request, or raise `UsageError`."""
    if (name := parse_backup_name(text)) is None:
        raise UsageError(f"{text[:160]!r} is not the name of a backup", hint="formation app restore APP --list")
    return name

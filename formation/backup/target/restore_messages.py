"""The requests with which a client restores from a target."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.backup.target.location import Access
from formation.backup.target.record import ImageFiles
from formation.core.model.copies import ObjectId


class ReadTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Where to read backups."""

    source: str | Access
    """The name of one of the account's targets on this node, or a location."""
    backup: str = ""
    """The name of a record."""


class WantedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume to fetch."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9-]{1,63}$")]
    root: ObjectId
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 56)]
    keyring: bytes = b""
    """With its keys, it becomes a retained disk here. Without, its point is imported."""


class FetchBackup(ReadTarget, frozen=True, kw_only=True):
    """What to fetch of a backup."""

    volumes: tuple[WantedVolume, ...]
    images: dict[str, ImageFiles]
    image_keyring: bytes

"""The requests with which a client manages targets."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.backup.target.history import Schedule
from formation.backup.target.location import Access
from formation.backup.target.record import WriterKey

NO_LIMIT = -1


class TargetSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A target's settings."""

    access: Access
    schedule: Schedule = Schedule()
    key: WriterKey
    verify_limit_bytes: Annotated[int, msgspec.Meta(ge=NO_LIMIT, le=1 << 60)] | None = None
    """How much scheduled verification may download in a month; -1: any amount."""
    away_s: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)] | None = None
    """The target's disk may be unplugged for this long before that is a problem."""


class AddTarget(TargetSettings, frozen=True, kw_only=True):
    """A request to add or change a target. A setting that is null stays as it is."""

    creates: bool | None = None
    """Create a missing bucket, or start on another, empty disk. Null, as from version 0.3.0: only the former."""


class CheckTarget(msgspec.Struct, frozen=True, kw_only=True):
    """How to check a target."""

    reads_data: bool = True
    removes_damaged: bool = False

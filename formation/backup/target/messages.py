"""The requests with which a client manages targets."""

from __future__ import annotations

import msgspec

from formation.backup.target.history import Schedule
from formation.backup.target.location import Access
from formation.backup.target.record import WriterKey


class AddTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A target's settings."""

    access: Access
    schedule: Schedule = Schedule()
    key: WriterKey


class CheckTarget(msgspec.Struct, frozen=True, kw_only=True):
    """How to check a target."""

    reads_data: bool = True
    removes_damaged: bool = False

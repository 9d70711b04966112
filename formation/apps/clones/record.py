"""What the replicated state says about a clone."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

import msgspec

from formation.apps.engine.records import get_workflow
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.core.app import AppRecord, Outcome, cloned_app, is_clone
from formation.core.model.workload.clone import original_of
from formation.core.model.workload.workflow import expiry_name
from formation.core.units import format_duration
from formation.core.workflows.journal import unpack

if TYPE_CHECKING:
    from formation.client.node import Client

_ORIGIN_PREFIX = "clone/"
_TIME_LENGTH_MAX = 14


class ExpiryRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner asks of an expiry's runner."""

    only_if_unfinished: bool = False
    """The clone is kept once it has started."""

    def spares(self, app: AppRecord | None) -> bool:
        """Whether this clone stays."""
        return self.only_if_unfinished and app is not None and app.releases[-1].outcome is Outcome.APPLIED


class CloneStatus(TypedDict):
    """What a clone is a copy of, and for how long."""

    original: str
    taken_ms: int
    """When the original had its data."""
    is_sealed: bool
    is_kept: bool
    expires_ms: int
    """0 if it is kept, or if it ends with its rehearsal or drill."""


def clone_origin(taken_ms: int) -> str:
    """Return what a clone's release records in place of a project's directory."""
    return f"{_ORIGIN_PREFIX}{taken_ms}"


def clone_status(api: Client, app: AppRecord) -> CloneStatus | None:
    """Describe an app if it is a clone."""
    if not is_clone(app):
        return None
    release = app.releases[-1]
    expiry = get_workflow(api, app.owner, expiry_name(app.name))
    taken = release.origin.removeprefix(_ORIGIN_PREFIX)[:_TIME_LENGTH_MAX]
    expires_ms = 0 if expiry is None or expiry.is_ended or unpack(expiry.request, ExpiryRequest).spares(app) else expiry.due_ms
    return CloneStatus(
        original=cloned_app(app),
        taken_ms=int(taken) if taken.isdecimal() else release.created_ms,
        is_sealed=all(each.spec.is_sealed for each in release.services),
        is_kept=not (expires_ms or original_of(app.name)),
        expires_ms=expires_ms,
    )


def describe_clone(clone: CloneStatus) -> str:
    """Say what a clone is."""
    return (
        f"{'a sealed' if clone['is_sealed'] else 'an unsealed'} clone of {clone['original']} at {time_text(clone['taken_ms'])}"
    )


def describe_expiry(clone: CloneStatus) -> str:
    """Complete a sentence whose subject is a clone."""
    if not clone["expires_ms"]:
        return "is kept" if clone["is_kept"] else "ends with its rehearsal or drill"
    left_s = (clone["expires_ms"] - now_ms()) / 1000
    return f"expires in {format_duration(round(left_s))}" if left_s >= 1 else "has expired"

"""This node's targets and the results of their backups, and when the next one is due. Pure."""

from __future__ import annotations

import hashlib

import msgspec

from formation.backup.target.messages import AddTarget
from formation.core.app import AppRecord, Outcome
from formation.core.units import format_duration
from formation.node.owner.problem import Problem

RETRY_S = 300
# A release that takes longer than this was probably interrupted, and must not hold up the backups.
RELEASE_WAIT_MS = 900_000


class AppResult(msgspec.Struct, frozen=True, kw_only=True):
    """The last backup of an app to a target, and the last attempt."""

    done_ms: int = 0
    removed_release_ms: int = 0
    """If the app was down during that backup, the time of its last release. Its data cannot change until the next one."""
    tried_ms: int = 0
    keys: tuple[bytes, ...] = ()
    """The owner's public keys at that attempt."""
    error: str = ""
    hint: str = ""
    warnings: tuple[str, ...] = ()
    """The guarantees that the last backup does not give."""


class Target(AddTarget, frozen=True, kw_only=True):
    """A target as this node stores it."""

    account: str
    name: str
    marker: str
    apps: dict[str, AppResult] = msgspec.field(default_factory=dict)

    @property
    def id(self) -> str:
        """The name of its directory on this node."""
        return target_id(self.account, self.name)


def target_id(account: str, name: str) -> str:
    """Return `Target.id`."""
    return f"{name}-{hashlib.sha256(account.encode()).hexdigest()[:16]}"


def removed_release_ms(app: AppRecord) -> int:
    """Return the value for `AppResult.removed_release_ms`."""
    return app.releases[-1].created_ms if app.releases[-1].outcome is Outcome.REMOVED else 0


def is_due(target: Target, app: AppRecord, keys: tuple[bytes, ...], now_ms: int) -> bool:
    """Whether to back up an app now. A new key of its owner, or a clock that was set back, makes it due, too."""
    result, newest, every_s = target.apps.get(app.name, AppResult()), app.releases[-1], target.schedule.every_s
    if result.keys not in ((), keys):
        return True
    if _is_final(result, app) or (newest.outcome is Outcome.APPLYING and abs(now_ms - newest.created_ms) < RELEASE_WAIT_MS):
        return False
    return abs(now_ms - result.tried_ms) >= 1000 * (min(every_s, RETRY_S) if result.error else every_s)


def problem_of(target: Target, app: AppRecord, now_ms: int) -> Problem | None:
    """Return why an app lacks a recent backup at a target, if it does."""
    result, what = target.apps.get(app.name, AppResult()), f"the backup of {app.name} to {target.name}"
    age_s, late_s = max(0, now_ms - result.done_ms) // 1000, 2 * target.schedule.every_s
    last = f"the last one was {format_duration(age_s)} ago" if result.done_ms else "there is none yet"
    if not result.error and (_is_final(result, app) or age_s <= late_s):
        return None
    is_first = not (result.error or result.done_ms)
    return Problem(
        kind="backup",
        subject=f"{target.id}/{app.name}",
        text=f"{what} failed ({last}): {result.error}" if result.error else f"{what} is late: {last}",
        hint=result.hint or "formation backup target list",
        account=target.account,
        # One retry comes first.
        delay_s=late_s if is_first else min(late_s, 2 * RETRY_S),
        is_expected=is_first,
    )


def _is_final(result: AppResult, app: AppRecord) -> bool:
    return not result.error and 0 < result.removed_release_ms == removed_release_ms(app)

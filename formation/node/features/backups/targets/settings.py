"""This node's targets and the results of their backups, and when the next one is due. Pure."""

from __future__ import annotations

import hashlib
import math
from datetime import UTC, datetime
from enum import StrEnum

import msgspec

from formation.backup.target.messages import NO_LIMIT, TargetSettings
from formation.core.app import AppRecord, Outcome
from formation.core.units import GIB, format_duration
from formation.node.owner.effects import Consequence, Effect
from formation.node.owner.problem import Problem

RETRY_S = 300
# A release that takes longer than this was probably interrupted, and must not hold up the backups.
RELEASE_WAIT_MS = 900_000
# Half of what AWS lets an account download for free, which leaves the rest for a restore.
S3_VERIFY_LIMIT_BYTES = 50 * GIB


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
    is_repeated: bool = False
    """It gets one retry for its warnings, which are new. Their cause may pass, as when all apps start after a reboot."""
    retry_s: int = RETRY_S
    is_too_large: bool = False
    """Backups were given up for it in vain, so that scheduled attempts give up no more."""


class Upkeep(StrEnum):
    """What is done to stored backups."""

    VERIFIED = "verified"
    REPAIRED = "repaired"
    PRUNED = "pruned"


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The state of an app's stored backups. The app may no longer exist."""

    size_bytes: int = 0
    inspected_ms: int = 0
    verified_ms: int = 0
    """Each of its files has been written or read since then."""
    has_backlog: bool = False
    damaged_ms: tuple[int, ...] = ()
    """The times of the damaged backups."""
    repair_tried_ms: int = 0
    repaired_ms: int = 0
    given_up_ms: int = 0
    """When backups were last deleted early, because the target was full."""
    error: str = ""
    """Why the last upkeep failed, after the word for that."""
    failed_upkeep: Upkeep | None = None


class StoredTarget(TargetSettings, frozen=True, kw_only=True):
    """A target as this node stores it."""

    account: str
    name: str
    marker: str
    """That of its first disk."""
    other_marker: str = ""
    """That of the disk which was last seen, if it is another one."""
    apps: dict[str, AppResult] = msgspec.field(default_factory=dict)
    health: dict[str, Health] = msgspec.field(default_factory=dict)
    seen_ms: int = 0
    is_absent: bool = False
    access_error: str = ""
    """Why it could not be listed at the last attempt, which fails the backups of all apps."""
    access_hint: str = ""
    may_delete: bool = True
    swept_ms: int = 0
    folders_size_bytes: int = 0
    folders_verified_ms: int = 0
    downloads: dict[str, int] = msgspec.field(default_factory=dict)
    """The bytes that scheduled verification has read in the latest month, by `month_of`."""
    tended_ms: int = 0
    """When a bucket's locks and unfinished uploads were last examined."""
    locked_until_ms: int = 0
    """The time to which the locks of this node's files were last extended; 0: never, or the bucket has none."""
    lock_error: str = ""
    parts_error: str = ""

    @property
    def disk(self) -> str:
        """The marker that was last seen."""
        return self.other_marker or self.marker

    @property
    def cache_name(self) -> str:
        """The directory for what this node knows of that disk, within that of all targets."""
        return f"{self.id}/disks/{self.other_marker}" if self.other_marker else self.id

    @property
    def size_bytes(self) -> int:
        """How much this node stores there."""
        return self.folders_size_bytes + sum(health.size_bytes for health in self.health.values())

    @property
    def limit_bytes(self) -> int | None:
        """How much scheduled verification may read in a month; None: any amount."""
        if self.verify_limit_bytes is None:
            return S3_VERIFY_LIMIT_BYTES if self.access.location.startswith("s3:") else None
        return None if self.verify_limit_bytes == NO_LIMIT else self.verify_limit_bytes

    def allowance_bytes(self, now_ms: int) -> float:
        """Return what is left of that limit."""
        return math.inf if self.limit_bytes is None else self.limit_bytes - self.downloads.get(month_of(now_ms), 0)

    def is_away(self, app: str, now_ms: int) -> bool:
        """Whether its disk is unplugged, and has as recent a backup of the app as its owner expects."""
        # An app that is newer than the disk's last visit has none.
        done_ms = self.apps.get(app, AppResult()).done_ms or self.seen_ms
        return self.is_absent and abs(now_ms - done_ms) < 1000 * (self.away_s or 0)

    @property
    def id(self) -> str:
        """The name of its directory on this node."""
        return target_id(self.account, self.name)

    @property
    def cause_id(self) -> str:
        """The subject of the problem that it cannot be used."""
        return f"{self.id}//access"


def target_id(account: str, name: str) -> str:
    """Return `StoredTarget.id`."""
    return f"{name}-{hashlib.sha256(account.encode()).hexdigest()[:16]}"


def month_of(at_ms: int) -> str:
    """Return the calendar month, by which providers bill."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m}"


def removed_release_ms(app: AppRecord) -> int:
    """Return the value for `AppResult.removed_release_ms`."""
    return app.releases[-1].created_ms if app.releases[-1].outcome is Outcome.REMOVED else 0


def is_due(target: StoredTarget, app: AppRecord, keys: tuple[bytes, ...], now_ms: int) -> bool:
    """Whether to back up an app now. A new key of its owner, or a clock that was set back, makes it due, too."""
    result, newest, every_s = target.apps.get(app.name, AppResult()), app.releases[-1], target.schedule.every_s
    if result.keys not in ((), keys):
        return True
    if _is_final(result, app) or (newest.outcome is Outcome.APPLYING and abs(now_ms - newest.created_ms) < RELEASE_WAIT_MS):
        return False
    return abs(now_ms - result.tried_ms) >= 1000 * (
        min(every_s, result.retry_s) if result.error or result.is_repeated else every_s
    )


def problem_of(target: StoredTarget, app: AppRecord, now_ms: int, *, may_be_away: bool = True) -> Problem | None:
    """Return why an app lacks a recent backup at a target, if it does."""
    result, what = target.apps.get(app.name, AppResult()), f"the backup of {app.name} to {target.name}"
    age_s, late_s = max(0, now_ms - result.done_ms) // 1000, 2 * target.schedule.every_s
    last = f"the last one was {format_duration(age_s)} ago" if result.done_ms else "there is none yet"
    if not result.error and (_is_final(result, app) or age_s <= late_s):
        return None
    if may_be_away and target.is_away(app.name, now_ms):
        return None
    is_first = not (result.error or result.done_ms)
    return Problem(
        kind="backup",
        subject=f"{target.id}/{app.name}",
        text=f"{what} failed ({last}): {result.error}" if result.error else f"{what} is late: {last}",
        hint=result.hint or "formation backup target list",
        account=target.account,
        app=app.name,
        delay_s=late_s if is_first else retry_delay_s(target),
        is_expected=is_first,
        consequence=Consequence(cause_ids=frozenset([target.cause_id]), effect=Effect.NO_BACKUP, name=app.name),
    )


def retry_delay_s(target: StoredTarget) -> int:
    """Return the delay of a problem that one retry may end."""
    return 2 * min(target.schedule.every_s, RETRY_S)


def _is_final(result: AppResult, app: AppRecord) -> bool:
    return not result.error and 0 < result.removed_release_ms == removed_release_ms(app)

"""What an owner is told about the backups that a target stores. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from formation.backup.target.location import LOCK_PERMISSIONS
from formation.backup.target.verification import DAY_MS, MONTH_MS, monthly_bytes
from formation.core.app import AppRecord
from formation.core.units import format_count, format_duration, format_size
from formation.node.features.backups.targets.settings import AppResult, Health, StoredTarget, Upkeep, problem_of, retry_delay_s
from formation.node.owner.problem import DELAY_S, Problem

ADD_AGAIN = "run formation backup target add again, with the same name"
# How long a repair or an early deletion is shown.
EVENT_MS = DAY_MS


def backup_problems(targets: Sequence[StoredTarget], app: AppRecord, now_ms: int) -> Iterator[Problem]:
    """Yield what is wrong with an app's latest backups. Of several disks that take turns, one must be getting them."""
    turns = [target for target in targets if target.away_s]
    is_covered = len(turns) < 2 or any(_is_attended(target, now_ms) for target in turns)
    for target in targets:
        if problem := problem_of(target, app, now_ms, may_be_away=is_covered):
            yield problem
        elif warnings := target.apps.get(app.name, AppResult()).warnings:
            text = f"the last backup of {app.name} to {target.name} has a warning: {'; '.join(warnings)}"
            hint = f"make a new one: formation app backup {app.name}"
            yield replace(_problem(target, f"{app.name}/warnings", text, hint), app=app.name, delay_s=retry_delay_s(target))


def access_problems(target: StoredTarget, app_problems: Iterable[Problem], now_ms: int) -> Iterator[Problem]:
    """Yield the one problem that stands for those of the apps, if the target cannot be used. It begins with the first."""
    caused = [each for each in app_problems if each.consequence and target.cause_id in each.consequence.cause_ids]
    if target.access_error and caused:
        first = min(caused, key=lambda each: (each.is_expected, each.delay_s))
        age = format_duration(max(0, now_ms - target.seen_ms) // 1000)
        text = f"the target {target.name} cannot be used ({target.access_error}; it was last seen {age} ago)"
        yield replace(
            first, subject=target.cause_id, text=text, hint=target.access_hint, app="", is_cause=True, consequence=None
        )


def stored_problems(target: StoredTarget, app: str, now_ms: int) -> Iterator[Problem]:
    """Yield what is wrong with an app's stored backups, and what has happened to them lately."""
    health, name = target.health.get(app, Health()), target.name
    if health.damaged_ms:
        text = f"{name} has {format_count(len(health.damaged_ms), 'damaged backup')} of {app}"
        hint = f"check its disk; to give up what cannot be repaired: formation backup target check {name} --remove-damaged"
        yield _problem(target, f"{app}/damaged", text, hint)
    # A backup begins with the verification, so a fault such as a full disk fails both. The owner hears of the backup.
    if health.error and not (health.failed_upkeep is Upkeep.VERIFIED and target.apps.get(app, AppResult()).error):
        text = f"the backups of {app} at {name} could not be {health.error}"
        yield _problem(target, f"{app}/upkeep", text, f"formation backup target check {name}")
    if abs(now_ms - health.repaired_ms) < EVENT_MS:
        text = f"damaged backups of {app} at {name} were repaired"
        hint = f"its disk may be failing; read all of it: formation backup target check {name}"
        yield _problem(target, f"{app}/repaired", text, hint, is_event=True)
    if abs(now_ms - health.given_up_ms) < EVENT_MS:
        text = f"{name} ran out of space, so older backups of {app} were deleted early"
        hint = f"give it more space, or {ADD_AGAIN} and lower --keep options"
        yield _problem(target, f"{app}/full", text, hint, is_event=True)


def target_problems(target: StoredTarget, now_ms: int) -> Iterator[Problem]:
    """Yield the problems of all that a target stores. A limit that its owner has chosen is none."""
    for app in sorted(target.health):
        yield from stored_problems(target, app, now_ms)
    if target.size_bytes and now_ms - target.seen_ms > max(MONTH_MS, 1000 * (target.away_s or 0)):
        text = f"the backups at {target.name} have not been verified for a month, because it could not be reached"
        yield _problem(target, "/unseen", text, f"formation backup target check {target.name}")
    if target.lock_error:
        text = f"the object locks at {target.name} were not extended, so unchanged data loses its lock: {target.lock_error}"
        yield _problem(target, "/locks", text, f"check the network, and allow its key {LOCK_PERMISSIONS}")
    if target.verify_limit_bytes is None and (text := _limit_text(target)):
        yield _problem(target, "/limit", text, f"to raise or accept the limit, {ADD_AGAIN} and --verify-limit SIZE")


def target_notes(target: StoredTarget, now_ms: int) -> list[str]:
    """Return its problems, and the consequences of its settings."""
    notes = [f"{problem.text} ({problem.hint})" for problem in target_problems(target, now_ms)]
    if target.verify_limit_bytes is not None and (text := _limit_text(target)):
        notes.append(text)
    if target.parts_error:
        notes.append(f"{target.name} keeps unfinished uploads, which a lifecycle rule can delete: {target.parts_error}")
    if not target.may_delete:
        notes.append(f"{target.name} does not let this node delete files, so expired backups stay there")
    return notes


def _is_attended(target: StoredTarget, now_ms: int) -> bool:
    """Changing disks takes a moment, and the node notices the new one only at its next attempt."""
    return not target.is_absent or now_ms - target.seen_ms <= 2000 * target.schedule.every_s


def _limit_text(target: StoredTarget) -> str:
    needed_bytes = monthly_bytes(target.size_bytes)
    if target.limit_bytes is None or needed_bytes <= target.limit_bytes:
        return ""
    sizes = f"that takes {format_size(needed_bytes)} of downloads, and its limit is {format_size(target.limit_bytes)}"
    return f"not all data at {target.name} is verified each month: {sizes}"


def _problem(target: StoredTarget, subject: str, text: str, hint: str, *, is_event: bool = False) -> Problem:
    return Problem(
        kind="backup",
        subject=f"{target.id}/{subject}",
        text=text,
        hint=hint,
        account=target.account,
        delay_s=0 if is_event else DELAY_S,
        is_event=is_event,
    )

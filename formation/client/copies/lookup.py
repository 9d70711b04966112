"""Finds backup sets and points by what users type. Pure; the records are those of `GET /v1/backups`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime

from formation.api.backups import ShownBackups, ShownPoint
from formation.api.vms import ShownVm
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UsageError
from formation.core.ids import check_label, pick_by_name_or_prefix
from formation.core.own_names import own_name

_AGO = re.compile(r"([0-9]{1,6})([smhd])")
_UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_LISTED_COUNT_MAX = 5


def pick_set(wanted: str, *, sets: Sequence[ShownBackups], vms: Sequence[ShownVm], account: str) -> ShownBackups:
    """Return the set that a name, id or id prefix means to an account.

    A name means the account's existing VM, even if that has no backups yet, so that no command acts on a deleted VM's backups
    by mistake. Otherwise it means the account's only other set of that name. An empty `account` considers all accounts.

    Raises:
      NotFoundError, ConflictError: no set matches, or several do.
      DeniedError: the name is only that of another account's set.
    """
    by_id = {each["set_id"]: each for each in sets}
    if wanted in by_id:
        return by_id[wanted]
    named = [each for each in sets if each["name"] == wanted and account in ("", each["owner"])]
    existing = [vm for vm in vms if vm["vm_id"] == wanted or (vm["spec"]["name"] == wanted and vm["owner"] == account)]
    if existing and existing[0]["vm_id"] in by_id:
        return by_id[existing[0]["vm_id"]]
    if existing:
        earlier = f"; for an earlier VM of this name, give its id: {describe_sets(named)}" if named else ""
        name = existing[0]["spec"]["name"]
        raise NotFoundError(f"{own_name(name)} has no backups yet", hint=f"formation backup create {name}{earlier}")
    if len(named) > 1:
        raise ConflictError(f"{len(named)} sets of backups are named {wanted}", hint=f"give the id: {describe_sets(named)}")
    if named:
        return named[0]
    if foreign := [each for each in sets if each["name"] == wanted]:
        raise DeniedError(
            f"the backups of {wanted} belong to another account",
            hint=f"use that account, or list them by id: formation backup list {foreign[0]['set_id']}",
        )
    try:
        return by_id[pick_by_name_or_prefix(wanted, candidates=((key, key) for key in by_id), what="backup")]
    except NotFoundError:
        raise NotFoundError(f"no backups match {wanted[:80]!r}", hint="formation backup list") from None


def stored_id(backups: ShownBackups) -> str:
    """Return the id of the set that stores these points. For a container, that is its app VM's."""
    return backups.get("app_vm_id", backups["set_id"])


def describe_sets(sets: Sequence[ShownBackups]) -> str:
    """List sets so that a user can tell them apart."""

    def describe(each: ShownBackups) -> str:
        newest = f", newest point {time_text(each['points'][-1]['taken_ms'])}" if each["points"] else ""
        return f"{each['set_id']} ({each['state']}{newest})"

    return ", ".join(map(describe, sets[:_LISTED_COUNT_MAX])) + (", …" if len(sets) > _LISTED_COUNT_MAX else "")


def pick_point(backups: ShownBackups, wanted: str | int | None, *, now_ms: int, is_exact: bool = False) -> ShownPoint:
    """Return a point by number or name, or the newest one that is not lost, at or before a time or at all.

    Args:
      wanted: a time is a duration before now, such as `2h`, or is in ISO 8601, by default in the local time zone.
      is_exact: accept only a number or a name.

    Raises:
      NotFoundError: no kept point matches.
    """
    points, text = backups["points"], "" if wanted is None else str(wanted)
    hint = f"formation backup list {backups['set_id']}"
    for point in reversed(points):
        if wanted is not None and text and text in (str(point["number"]), point["name"]):
            return point
    until_ms = None if wanted is None or is_exact else parse_time_ms(text, now_ms)
    if wanted is not None and until_ms is None:
        raise NotFoundError(f"{own_name(backups['name'])} has no point {text[:80]!r}", hint=hint)
    held = [point for point in points if point["holders"] and (until_ms is None or point["taken_ms"] <= until_ms)]
    if not held:
        when = "" if until_ms is None else f" from {time_text(max(until_ms, 0))} or earlier"
        raise NotFoundError(f"{own_name(backups['name'])} has no point{when} that a node holds", hint=hint)
    # Dates from before a clock was set back would outrank all later points.
    newest_ms = max(points, key=lambda point: point["number"])["recorded_ms"]
    return max(held, key=lambda point: (point["taken_ms"] <= newest_ms, point["taken_ms"], point["number"]))


def is_reachable(point: ShownPoint) -> bool:
    """Whether a reachable node holds a point."""
    return len(point["holders"]) > len(point["unreachable"])


def check_point_name(name: str) -> str:
    """Return a name for a point, or raise UsageError if it is invalid or could be mistaken for a number or a time."""
    check_label(name, what="point name")
    if name.isdigit() or parse_time_ms(name, 0) is not None:
        raise UsageError(f"point name: {name!r} could be mistaken for a number or a time", hint=f"write at-{name}")
    return name


def time_text(time_ms: int) -> str:
    """Format a time in UTC, in a form that selects a point taken then."""
    return datetime.fromtimestamp(time_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_time_ms(text: str, now_ms: int) -> int | None:
    """Parse a time as `pick_point` does; None if the text is not one."""
    if ago := _AGO.fullmatch(text):
        return now_ms - int(ago[1]) * _UNIT_S[ago[2]] * 1000
    if not _DATE.match(text):
        return None
    try:
        # A time includes its whole second, and a date its whole day.
        return int(datetime.fromisoformat(f"{text}T23:59:59" if _DATE.fullmatch(text) else text).timestamp()) * 1000 + 999
    except (ValueError, OverflowError, OSError):
        return None

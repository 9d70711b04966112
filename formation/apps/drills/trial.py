"""One drill: starts an app's newest backup as a sealed clone, and decides what that shows.

A clone that fails may only miss the network. So the same release is then tried with the app's present data and with empty
volumes. The backup is to blame if either works, or if that release has passed a drill before.
"""

from __future__ import annotations

import time
from base64 import b64decode
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from formation.api.backups import DrillOutcome
from formation.api.restores import FETCH_FOR_DRILL
from formation.apps.clones.data import CloneData, present_release
from formation.apps.clones.homes import BESIDE_ORIGINAL, NoRoomError, choose_homes
from formation.apps.clones.ports import port_statuses, service_at, silent_ports, works, worse_ports
from formation.apps.clones.trial import ROOM_WAIT_S, try_clone
from formation.apps.clones.verdict import Result, Verdict, judge_error
from formation.apps.clones.watch import watch_unchecked
from formation.apps.engine.arrival import DamagedDataError, StalledDataError, await_data, read_progress
from formation.apps.engine.turn import Turn
from formation.apps.engine.waiting import ServiceError
from formation.apps.planning.steps import Target
from formation.backup.target.drills import CAUSE_LENGTH_MAX, Drill, Fetched, FetchForDrill, NotFetched, repair_hint
from formation.client.backups.jobs import start_job
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.core.errors import ConflictError
from formation.core.model.workload.clone import drill_name
from formation.core.units import format_size
from formation.core.workflows.journal import Journal

_BACKUP_IS_WORSE = "the app works with its present data, but not with the backup's"


def try_backup(turn: Turn, target: str, app: str, *, passed: Drill | None) -> Drill:
    """Make a drill, and leave its clone to the caller. `passed` is the app's last one that has passed."""
    try:
        _check_room(turn, app)
    except ConflictError as exc:
        return Drill(outcome="not run", at_ms=now_ms(), cause=exc.message[:CAUSE_LENGTH_MAX], hint=exc.hint)
    fetched = _fetch(turn, target, app)
    if isinstance(fetched, NotFetched):
        turn.report("failed", app, fetched.details)
        return fetched.drill
    data = CloneData(taken_ms=fetched.taken_ms, volumes=fetched.volumes, succeeded=fetched.succeeded)
    verdict = _start(turn, app, fetched, data)
    if unverified := _check_data(turn, target, app, fetched, verdict):
        return unverified
    outcome: DrillOutcome = "passed" if verdict.result is Result.HEALTHY else "not run"
    cause, hint = verdict.cause, verdict.hint
    examine = f"examine it: formation app clone {app} NAME --from {target} --at {time_text(fetched.taken_ms)}"
    if verdict.result is Result.FAILED:
        for line in verdict.details.splitlines():
            turn.report("output", "", line)
        outcome, finding = _blame(turn, app, fetched, passed)
        cause = f"{finding}: {verdict.cause}"
        hint = examine
    elif verdict.result is Result.HEALTHY and (lost := _lost_port(turn, app, fetched)):
        outcome, cause, hint = "failed", f"{_BACKUP_IS_WORSE}: {lost}", examine
    return Drill(
        outcome=outcome,
        at_ms=now_ms(),
        taken_ms=fetched.taken_ms,
        release=fetched.release.number,
        cause=cause[:CAUSE_LENGTH_MAX],
        hint=hint[:CAUSE_LENGTH_MAX],
        lacks_folders=_lacks_folders(fetched),
    )


def _lacks_folders(fetched: Fetched) -> bool:
    """Whether a service has a share that the drill has not tested."""
    for service in fetched.release.services:
        if any(share.name not in fetched.tested_shares for share in service.spec.shares):
            return True
    return False


def _check_room(turn: Turn, app: str) -> None:
    """Spare the download if the clone could not run."""
    observed = turn.session_for(app).observe()
    target = Target(services=present_release(observed).services)
    choose = partial(choose_homes, turn.session_for(drill_name(app)), observed, target, [BESIDE_ORIGINAL], sizes_bytes={})
    with suppress(NoRoomError):
        choose()
        return
    time.sleep(ROOM_WAIT_S)
    choose()


def _fetch(turn: Turn, target: str, app: str) -> Fetched | NotFetched:
    body = msgspec.json.encode(FetchForDrill(target=target, app=app))
    started_s = time.monotonic()
    data = b""
    for line in start_job(turn.session.api, FETCH_FOR_DRILL, body=[body], permit=b""):
        data += b64decode(line.get("piece", ""))
        turn.report("waiting", "", f"the backup of {app} ({format_size(line.get('done_bytes', 0))} read)", since_s=started_s)
    fetched: Fetched | NotFetched = msgspec.json.decode(data, type=Fetched | NotFetched)
    if isinstance(fetched, Fetched):
        turn.report("done", app, f"opened its backup of {time_text(fetched.taken_ms)} from {target}", since_s=started_s)
    return fetched


def _start(turn: Turn, app: str, fetched: Fetched, data: CloneData | None) -> Verdict:
    """Start the backup's release as a clone, and judge it. Each service with ports must answer on one of them.

    Nothing is journaled, because no later turn resumes a drill.
    """
    clone = turn.session_for(drill_name(app))
    target = Target(services=fetched.release.services)
    # A service that waits for a block would seem not to answer, or to be at rest.
    arrival = partial(await_data, clone, turn.report, fetched.transfer_id, turn.beat)
    verdict = try_clone(turn, clone.name, target, journal=Journal(), data=data, before_judging=arrival)
    if verdict.result is not Result.HEALTHY:
        return verdict
    try:
        watch_unchecked(clone, turn.report)
    except ServiceError as exc:
        return judge_error(clone, exc)
    # A long recovery may have ended only now.
    if silent := silent_ports(port_statuses(clone)):
        return replace(verdict, result=Result.FAILED, cause=min(silent.values()))
    return verdict


def _lost_port(turn: Turn, app: str, fetched: Fetched) -> str:
    """Describe a port on which the backup's clone does worse than one with the present data."""
    clone = turn.session_for(drill_name(app))
    statuses = port_statuses(clone)
    listening = {service_at(port) for port in statuses}
    exposing = {each.name for each in fetched.release.services if each.spec.expose and each.spec.job is None}
    is_convincing = bool(listening) and exposing <= listening and all(map(works, statuses.values()))
    if is_convincing or not fetched.volumes:
        return ""
    turn.report("note", app, "trying its present data, to see whether it then serves more")
    if _start(turn, app, fetched, None).result is not Result.HEALTHY:
        return ""
    present = port_statuses(clone)
    return min(worse_ports(before=present, after={port: statuses.get(port) for port in present}).values(), default="")


def _check_data(turn: Turn, target: str, app: str, fetched: Fetched, verdict: Verdict) -> Drill | None:
    """Return the result of a drill whose data has not all arrived. The clone's failure then says nothing about the app."""
    clone = turn.session_for(drill_name(app))
    if verdict.result is Result.FAILED:
        with suppress(DamagedDataError, StalledDataError):
            await_data(clone, turn.report, fetched.transfer_id, turn.beat)
    if (progress := read_progress(clone, fetched.transfer_id)) is None:
        return None
    result = partial(Drill, at_ms=now_ms(), taken_ms=fetched.taken_ms)
    if progress["is_damaged"]:
        return result(outcome="failed", cause="the backup is damaged in a volume", hint=repair_hint(target, app))
    if progress["problem"] or verdict.result is not Result.NOT_RUN:
        return result(outcome="not run", cause=f"the transfer from {target} failed", hint="formation node logs")
    return None


def _blame(turn: Turn, app: str, fetched: Fetched, passed: Drill | None) -> tuple[DrillOutcome, str]:
    """Return the outcome for a clone that has failed, and the finding behind it."""
    present = empty = Result.FAILED
    if fetched.volumes:
        turn.report("note", app, "trying its present data, to tell a bad backup from an app that needs the network")
        present = _start(turn, app, fetched, None).result
        if present is Result.HEALTHY:
            return "failed", _BACKUP_IS_WORSE
        turn.report("note", app, "trying empty volumes")
        empty = _start(turn, app, fetched, CloneData(taken_ms=now_ms(), volumes=())).result
    data = "the backup's data or its present data" if present is Result.FAILED else "the backup's data"
    if empty is Result.HEALTHY:
        return "failed", f"the app works with empty volumes, but not with {data}"
    if passed is not None and passed.release == fetched.release.number:
        return "failed", f"the app has passed before, but does not work with {data}"
    if present is empty is Result.NOT_RUN:
        return "failed", f"the app does not work with {data}, and could not be tried with other data"
    return "inconclusive", "the backup is readable, but the app does not work sealed, whatever its data"

"""Creates and keeps the clones that an owner asks for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from formation.apps.clones.creation import KIND, ClonePlan, CloneRequest, start_clone
from formation.apps.clones.record import CloneStatus, clone_status
from formation.apps.clones.removal import cancel_expiry, is_real_app, remove_clone, schedule_expiry
from formation.apps.clones.sources import Past, Present
from formation.apps.clones.verdict import Result, judge_error
from formation.apps.engine.deployer import SupersededError
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_app
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import TRANSIENT_ERRORS
from formation.apps.engine.workflows import CancelledError, attach, running_change
from formation.apps.planning.steps import Target
from formation.client.vm_request import require_level
from formation.compose.names import APP_NAME_LENGTH_MAX, app_label
from formation.core.app import Outcome, refuse_clone
from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.core.model.workload.clone import LIFETIME_S_DEFAULT, original_of
from formation.core.own_names import own_name
from formation.releases import Capability

LIFETIME_S_MAX = 366 * 86_400


def clone_app(
    session: AppSession,
    report: Reporter,
    original: str,
    find_source: Callable[[], Present | Past],
    *,
    is_sealed: bool,
    lifetime_s: float | None,
    yes: bool,
    timeout_s: float | None,
) -> CloneStatus:
    """Create the session's app as a clone, or follow the nodes that are doing so. The options are those of `Apps.clone`."""
    _check_request(session, original, lifetime_s)
    if not _join(session, report, original, is_sealed=is_sealed):
        _check_name_is_free(session, original)
        source = find_source()
        questions = list(source.questions)
        if not is_sealed:
            questions += _shared_writes(source.target)
        if questions and not yes:
            raise UsageError(
                f"{'; '.join(questions)}; nothing was changed", hint="confirm it with --yes, or yes=True in Python"
            )
        remove_clone(session, report)
        homes = source.homes(session)
        # Fetching a backup may take longer than the clone is to live.
        schedule_expiry(session, LIFETIME_S_DEFAULT, homes.values())
        with _cleaned_up(session):
            data = source.data(session.name, homes)
            plan = ClonePlan(name=session.name, data=data, homes=homes, is_sealed=is_sealed, timeout_s=timeout_s)
            for note in plan.target(source.target).notes:
                report("note", "", note)
            schedule_expiry(session, lifetime_s, homes.values())
            start_clone(session, report, plan, source.target)
    return keep_clone(session, lifetime_s)


def keep_clone(session: AppSession, lifetime_s: float | None) -> CloneStatus:
    """Let the session's clone expire after this time from now, or never."""
    _check_lifetime(lifetime_s)
    observed, name = session.observe(), session.name
    if observed.app is None:
        raise NotFoundError(f"there is no clone named {name}", hint="formation app list")
    if is_real_app(observed):
        raise ConflictError(f"{name} is no clone, so it never expires", hint="formation app list")
    if original := original_of(name):
        raise ConflictError(f"{name} ends with its rehearsal or drill", hint=f"formation app clone {original} NAME")
    if observed.releases[-1].outcome is Outcome.REMOVED:
        raise ConflictError(f"the removal of {name} has begun", hint=f"complete it: formation down -p {name}")
    if lifetime_s is None:
        cancel_expiry(session)
    else:
        schedule_expiry(session, lifetime_s, (vm.node_id for vm in observed.members() if vm.node_id))
    status = clone_status(session.api, observed.app)
    assert status is not None
    return status


def _check_request(session: AppSession, original: str, lifetime_s: float | None) -> None:
    _check_lifetime(lifetime_s)
    if session.name != app_label(session.name):
        raise UsageError(
            f"{session.name[:80]!r} cannot be the name of a clone",
            hint=f"use at most {APP_NAME_LENGTH_MAX} lower-case letters, digits and single hyphens",
        )
    if session.name == original:
        raise UsageError("a clone needs a name of its own", hint=f"to replace the app: formation app restore {original}")
    require_level("a clone", Capability.SEALING.since, session.nodes())
    refuse_clone(get_app(session.api, session.owner, original), "cloned")


def _check_lifetime(lifetime_s: float | None) -> None:
    if lifetime_s is not None and not 1 <= lifetime_s <= LIFETIME_S_MAX:
        raise UsageError("a clone's lifetime is out of range", hint="give 1s to 366d, or keep it without a limit")


def _join(session: AppSession, report: Reporter, original: str, *, is_sealed: bool) -> bool:
    """Follow the nodes if they are creating this clone, and return whether they were."""
    if (running := running_change(session, KIND, CloneRequest)) is None:
        return False
    workflow, request = running
    spec = request.release.target().services[0].spec
    if (spec.clone_of, bool(spec.is_sealed)) != (original, is_sealed):
        raise _taken(session.name)
    report("note", "", f"following an earlier command, which is creating {own_name(session.name)} with the data that it chose")
    with _cleaned_up(session):
        attach(session, report, workflow)
    return True


def _check_name_is_free(session: AppSession, original: str) -> None:
    """Raise `ConflictError` if the name is taken. Only a clone of the same app whose creation was cancelled makes way."""
    observed = session.observe()
    if is_real_app(observed):
        raise ConflictError(f"there is an app named {session.name} already", hint="choose another name for the clone")
    status = None if observed.app is None else clone_status(session.api, observed.app)
    if status is not None:
        is_unfinished = observed.releases[-1].outcome is Outcome.APPLYING and not status["is_kept"]
        if not (is_unfinished and status["original"] == original):
            raise _taken(session.name)


def _taken(name: str) -> ConflictError:
    hint = f"formation app show {name} has its URL; to replace it, first run formation down -p {name}"
    return ConflictError(f"there is a clone named {name} already", hint=hint)


def _shared_writes(target: Target) -> Iterator[str]:
    for service in target.services:
        if service.spec.is_app_vm:
            continue
        for path in service.spec.outside_paths:
            yield f"without the seal, {service.name} would change the original's files in {path}"


@contextmanager
def _cleaned_up(session: AppSession) -> Iterator[None]:
    """Remove a clone that could not run. One whose service has failed stays, because its log and its data tell why."""
    try:
        yield
    except (CancelledError, SupersededError, *TRANSIENT_ERRORS):
        raise
    except FormationError as exc:
        name = session.name
        if judge_error(session, exc).result is Result.FAILED:
            lines = [exc.message, f"{own_name(name)} stays for inspection until it expires, or until formation down -p {name}."]
            if any(vm.spec.is_sealed for vm in session.observe().members()):
                lines.append("It is sealed. If it needs the internet or the LAN to start, clone it with --unsealed.")
            raise type(exc)("\n".join(lines), hint=exc.hint) from exc
        if running_change(session, KIND, CloneRequest) is None and session.observe().applied is None:
            with suppress(FormationError):
                remove_clone(session, Reporter(None))
                cancel_expiry(session)
        raise

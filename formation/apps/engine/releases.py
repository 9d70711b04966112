"""Hands a release to the nodes, or joins the one that they are carrying out."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from formation.apps.engine.deployer import check_is_newest
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_app
from formation.apps.engine.request import KIND, ReleaseRequest
from formation.apps.engine.rollout import LocalFiles, run_release
from formation.apps.engine.scopes import change_scope
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import CancelledError, attach, carry_out, restriction_of, running_change
from formation.apps.planning.observed import Observed, has_failed
from formation.apps.planning.steps import Target
from formation.client.polling import poll

# The workflow that has replaced a release records its own purpose in its first step.
SUCCESSOR_WAIT_S = 5.0


def start_release(
    session: AppSession, report: Reporter, request: ReleaseRequest, observed: Observed, files: LocalFiles
) -> None:
    """Sign a release or a repair, and follow it to its end. It raises as `Rollout.run` does."""
    with _naming_successor(session, request.number):
        carry_out(
            session,
            report,
            partial(run_release, files=files),
            kind=KIND,
            request=request,
            scope=change_scope(observed, files.target, events=request.events),
            after=observed.number,
            only_on=restriction_of([each.spec for each in files.target.services]),
            needs_client=bool(request.transfers),
            is_exclusive=request.event is not None,
        )


def join_release(session: AppSession, report: Reporter, target: Target, *, timeout_s: float | None, needs_backups: bool) -> int:
    """If the nodes are already carrying out this release, follow it and return its number. Otherwise return 0."""
    running = running_change(session, KIND, ReleaseRequest)
    if running is None:
        return 0
    workflow, request = running
    is_repair = request.event is None
    has_same_options = timeout_s in (None, request.timeout_s) and needs_backups == request.needs_backups
    if is_repair or not has_same_options or not request.covers(target):
        return 0
    if _has_already_failed(session, request.number):
        return 0
    with _naming_successor(session, request.number):
        report("note", "", f"following release {request.number}, which is in progress")
        attach(session, report, workflow)
    return request.number


def running_rollback(session: AppSession, observed: Observed) -> int | None:
    """Return the release to which a rollback in progress leads, so that repeating its command does not undo it."""
    running = running_change(session, KIND, ReleaseRequest)
    if running is None:
        return None
    _, request = running
    event = request.event
    if event is None or not event.rollback_of:
        return None
    # The rollback's own record may have displaced the release that it repeats.
    is_kept = any(each.number == event.rollback_of for each in observed.releases)
    return event.rollback_of if is_kept else observed.number


def _has_already_failed(session: AppSession, number: int) -> bool:
    """Whether the app's newest release has this number, and has failed."""
    app = get_app(session.api, session.owner, session.name)
    if app is None:
        return False
    newest = app.releases[-1]
    return newest.number == number and has_failed(newest)


@contextmanager
def _naming_successor(session: AppSession, number: int) -> Iterator[None]:
    try:
        yield
    except CancelledError:
        for app in poll(partial(get_app, session.api, session.owner, session.name), timeout_s=SUCCESSOR_WAIT_S):
            if app is None or app.releases[-1].number >= number:
                check_is_newest(session, number)
        raise

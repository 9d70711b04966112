"""The runner's side of taking an app down."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from formation.apps.engine.deployer import Deployer
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import Turn
from formation.apps.planning.lifecycle import plan_service_removal
from formation.apps.planning.observed import Observed
from formation.apps.planning.origins import describe_loss
from formation.apps.planning.planner import plan_removal
from formation.apps.planning.steps import Plan
from formation.client.volumes import Volumes
from formation.core.app import NOT_REVERTED, REASON_LENGTH_MAX, Outcome
from formation.core.errors import ConflictError
from formation.core.event.apps import AppConcluded, AppRemoved
from formation.core.model.activity import release_key

KIND = "removal"


class RemovalRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner asks of a removal's runner. The fields are as in `Removal`."""

    number: int
    """The app's newest release."""
    services: frozenset[str] | None = None
    """Only these go, and the app's release, routes and networks stay. None: the whole app."""
    deleted_volumes: tuple[str, ...] = ()
    losses: tuple[str, ...] = ()
    forgets_history: bool = False
    timeout_s: float | None = None


def run_removal(turn: Turn) -> None:
    """Handle the workflow of a removal."""
    take_down(turn.session, turn.report, turn.request(RemovalRequest), beat=turn.beat)


def take_down(
    session: AppSession, report: Reporter, request: RemovalRequest, *, beat: Callable[[], None] = lambda: None
) -> None:
    """Carry out what remains of a removal."""
    deployer = Deployer(session, report, number=request.number, timeout_s=request.timeout_s, is_removal=True, beat=beat)
    observed = session.observe()
    deployer.check_is_newest()
    if request.services is not None:
        deployer.apply(_confirmed(plan_service_removal(observed, request.services), request, observed))
    else:
        mark_removed(session, observed)
        # The second pass finds a VM that an older client's `up` was just creating.
        for _ in range(2):
            deployer.apply(_confirmed(plan_removal(session.observe()), request, observed))
        session.put(release_key(session.name), None)
    for name in request.deleted_volumes:
        if name not in observed.volumes:
            continue
        deployer.check_is_newest()
        with report.task("", f"deleted volume {session.own_volume(name)}"):
            Volumes(session.api, lambda: session.signer).remove(name)
    if request.forgets_history and observed.app is not None:
        session.submit(AppRemoved(name=session.name, after=request.number), session.owner)


def _confirmed(plan: Plan, request: RemovalRequest, observed: Observed) -> Plan:
    if unseen := set(plan.losses) - set(request.losses):
        raise ConflictError(f"this would now also delete {describe_loss(min(unseen), observed)}", hint="run the command again")
    return plan


def mark_removed(session: AppSession, observed: Observed) -> None:
    """Record that an app is down. This comes before its VMs are deleted, because it stops an `up` that is in progress."""
    newest = observed.releases[-1] if observed.releases else None
    if newest is not None and newest.outcome is not Outcome.REMOVED:
        reason = newest.reason
        if reason and newest.outcome is Outcome.FAILED:
            reason = reason[: REASON_LENGTH_MAX - len(NOT_REVERTED)] + NOT_REVERTED
        event = AppConcluded(name=session.name, number=newest.number, outcome=Outcome.REMOVED, reason=reason)
        session.submit(event, session.owner)

"""Removes a clone with all that it has stored, on request or when it expires.

An expiry is a postponed workflow. It is signed before anything of the clone exists, so no interruption leaves a part behind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from formation.api.disks import LIST_DISKS
from formation.apps.clones.record import ExpiryRequest
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_workflow
from formation.apps.engine.removal import RemovalRequest, take_down
from formation.apps.engine.session import AppSession
from formation.apps.engine.turn import Postponed, Turn
from formation.apps.engine.urls import node_ports
from formation.apps.engine.workflows import cancel, schedule
from formation.apps.planning.observed import Observed
from formation.apps.planning.planner import plan_removal
from formation.client.intents import now_ms
from formation.core.app import is_clone
from formation.core.errors import ConflictError, FormationError, NotFoundError
from formation.core.model.workload.clone import LIFETIME_S_DEFAULT, clone_prefix, original_of
from formation.core.model.workload.workflow import Scope, change_name, expiry_name, update_name
from formation.core.own_names import clone_title

KIND = "expiry"
RETRY_MS = 10 * 60_000
# Nothing that a clone writes while it stops is kept.
STOP_TIMEOUT_S = 20.0


def is_real_app(observed: Observed) -> bool:
    """Whether a name belongs to an app that is no clone."""
    return (observed.app is not None and not is_clone(observed.app)) or not all(vm.spec.clone_of for vm in observed.members())


def remove_clone(
    session: AppSession, report: Reporter, *, keeps_fetched: bool = False, beat: Callable[[], None] = lambda: None
) -> None:
    """Remove whatever exists of the session's clone. Raises `ConflictError` if its name is that of a real app.

    Args:
      keeps_fetched: the disks that were fetched for its successor stay.
    """
    observed = session.observe()
    if is_real_app(observed):
        raise ConflictError(f"{session.name} is an app, and no clone", hint=f"formation app show {session.name}")
    users = {"", *(vm.record.vm_id for vm in observed.members())}
    prefix = clone_prefix(session.name)
    volumes = tuple(name for name, each in observed.volumes.items() if name.startswith(prefix) and each.vm_id in users)
    if not keeps_fetched:
        _remove_fetched(session, prefix, observed)
    if observed.app is not None or observed.members() or volumes:
        request = RemovalRequest(
            number=observed.number,
            deleted_volumes=volumes,
            losses=plan_removal(observed).losses,
            forgets_history=True,
            timeout_s=STOP_TIMEOUT_S,
        )
        take_down(session, report, request, beat=beat)


def schedule_expiry(session: AppSession, lifetime_s: float | None, homes: Iterable[str]) -> None:
    """Let the session's clone expire after this time, or with None only if it never starts. `homes` are its nodes' ids."""
    schedule(
        session,
        name=expiry_name(session.name),
        kind=KIND,
        request=ExpiryRequest(only_if_unfinished=lifetime_s is None),
        scope=Scope(),
        nodes=tuple(dict.fromkeys((node_ports(session.api)["node_id"], *homes))),
        admits_own_nodes=True,
        due_ms=now_ms() + round((lifetime_s or LIFETIME_S_DEFAULT) * 1000),
    )


def cancel_expiry(session: AppSession) -> None:
    """Let the session's clone stay until its owner removes it."""
    expiry = get_workflow(session.api, session.owner, expiry_name(session.name))
    if expiry is not None and not expiry.is_ended:
        cancel(session, expiry)


def run_expiry(turn: Turn) -> Postponed | None:
    """Handle the workflow that removes a clone. After a failure, it tries again."""
    session = turn.session
    if _is_in_use(session):
        return Postponed(now_ms() + RETRY_MS)
    observed = session.observe()
    if is_real_app(observed) or turn.request(ExpiryRequest).spares(observed.app):
        return None
    try:
        remove_clone(session, turn.report)
    except FormationError as exc:
        turn.report("warning", "", f"cannot remove {clone_title(session.name)} yet: {exc.message}")
        return Postponed(now_ms() + RETRY_MS)
    return None


def _is_in_use(session: AppSession) -> bool:
    """Whether the clone is still being created, or an update has taken over the name of a manual rehearsal."""
    change = get_workflow(session.api, session.owner, change_name(session.name))
    update = get_workflow(session.api, session.owner, update_name(original_of(session.name)))
    return bool((change and change.is_active) or (update and update.key))


def _remove_fetched(session: AppSession, prefix: str, observed: Observed) -> None:
    """Delete the disks that an interrupted fetch has left, and that no volume refers to."""
    for row in session.api.fetch(LIST_DISKS)["disks"]:
        if row["owner"] == session.owner and row["name"].startswith(prefix) and row["name"] not in observed.volumes:
            # Its node may be deleting the file of a removed volume just now.
            with suppress(NotFoundError, ConflictError):
                session.remove_disks(row)

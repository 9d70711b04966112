"""The owner's side of a workflow: signs it, follows its progress, and cancels it."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from formation.api.apps import GET_WORKFLOW_PROGRESS, LIST_WORKFLOWS, WorkflowProgress
from formation.apps.engine.heartbeat import abandon
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_workflow, list_workflows
from formation.apps.engine.turn import TRANSIENT_ERRORS, ClaimedTurn, Conclusion, Handler, Lingering, Turn, TurnEnded
from formation.client.connections import CURRENT_TRACKER
from formation.client.polling import SHORT_INTERVAL_S, poll
from formation.core.crypto.keys import KeyPair
from formation.core.errors import STATE_REFUSALS, ConflictError, FormationError, NotFoundError, error_from_code
from formation.core.event import event_body
from formation.core.event.workflows import WorkflowEnded, WorkflowSaved, WorkflowStarted
from formation.core.model.workload.workflow import REQUEST_SIZE_MAX_BYTES, Scope, Workflow, change_name, update_name
from formation.core.own_names import own_name
from formation.core.spec import VmSpec
from formation.core.workflows.journal import pack, unpack

if TYPE_CHECKING:
    from formation.apps.engine.session import AppSession

__all__ = ["get_workflow", "list_workflows"]

FOLLOW_VERB = "workflow.follow"
# A runner tries again within this time, so only an obstacle that lasts ends the command.
STALL_S_MAX = 10.0
# How long Ctrl-C waits for a start that the node may have received.
START_WAIT_S = 2.0
# Leaves room for the signature in an intent of 64 KiB.
EVENT_SIZE_MAX_BYTES = 63 * 1024
UPDATE_POLL_S = 1.0
# By then, any node that can take an update over has done so.
UPDATE_SILENCE_S_MAX = 240.0
# Outlasts a migration and the way back.
UPDATE_WAIT_S_MAX = 2 * 3600.0
_ID_SIZE_BYTES = 16

T = TypeVar("T")


class CancelledError(ConflictError):
    """Another command has cancelled or replaced the workflow."""


def carry_out(
    session: AppSession,
    report: Reporter,
    handler: Handler,
    *,
    kind: str,
    request: object,
    scope: Scope,
    after: int,
    only_on: Sequence[str] = (),
    needs_client: bool = False,
    is_exclusive: bool = True,
) -> Any:
    """Have a node change an app, and return the handler's result as plain values.

    Args:
      after: the app's newest release, as the request assumes it.
      only_on: the only nodes that may see the app's data; empty: any.
      needs_client: the first turn runs here, because it needs local files.
      is_exclusive: false if it may run beside another change. If one replaces its workflow, it goes on here.

    Raises:
      CancelledError: another command has taken over.
      FormationError: as the handler does.
    """
    packed = pack(request)
    key = KeyPair.generate()
    here = _connected_runner(session)
    nodes = [here] if here and (not only_on or here in only_on) else []
    runs_here = needs_client or not nodes
    event = WorkflowStarted(
        name=change_name(session.name),
        workflow_id=secrets.token_hex(_ID_SIZE_BYTES),
        app=session.name,
        after=after,
        kind=kind,
        request=packed,
        scope=scope,
        nodes=tuple(dict.fromkeys((*nodes, *only_on))),
        admits_own_nodes=not only_on,
        key=key.public_key if runs_here else b"",
    )
    if here is None or len(packed) > REQUEST_SIZE_MAX_BYTES or len(event_body(event)) > EVENT_SIZE_MAX_BYTES:
        if here is not None:
            report(
                "warning", "", f"{own_name(session.name)} is too large for a node to take over, so keep this command running"
            )
        return _plain(handler(Turn(session, report, packed)))
    await_update(session, report)
    try:
        with _cancelled_by_user(session, report, event):
            session.submit(event, session.owner)
            if runs_here:
                with suppress(TurnEnded):
                    return _plain(_take_turn(session, report, handler, key))
            return follow(session, report, event)
    except CancelledError:
        if is_exclusive:
            raise
    return _plain(handler(Turn(session, report, packed)))


def await_update(session: AppSession, report: Reporter) -> None:
    """Wait while an unattended update changes the app. If it has lost its runner for good, take the app from it."""
    started_s = moved_s = time.monotonic()
    revision = -1
    for workflow in poll(
        partial(get_workflow, session.api, session.owner, update_name(session.name)), interval_s=UPDATE_POLL_S
    ):
        if workflow is None or not workflow.is_changing:
            return
        if workflow.revision != revision:
            revision, moved_s = workflow.revision, time.monotonic()
        if time.monotonic() - moved_s > UPDATE_SILENCE_S_MAX or time.monotonic() - started_s > UPDATE_WAIT_S_MAX:
            report("warning", "", f"the unattended update of {session.name} is stuck, and is left unfinished")
            session.submit(
                WorkflowSaved(name=workflow.name, workflow_id=workflow.workflow_id, is_changing=False), session.owner
            )
        report("waiting", "", f"the unattended update of {session.name}", since_s=started_s)


def restriction_of(specs: Collection[VmSpec]) -> tuple[str, ...]:
    """Return `only_on` for a change of these VMs. If their restrictions share no node, the strictest one applies."""
    restrictions = [set(spec.only_on) for spec in specs if spec.only_on]
    if not restrictions:
        return ()
    strictest = min(restrictions, key=len)
    return tuple(sorted(strictest.intersection(*restrictions) or strictest))


def running_change(session: AppSession, kind: str, form: type[T]) -> tuple[Workflow, T] | None:
    """Return the change of this kind that the nodes are carrying out, with its request."""
    workflow = get_workflow(session.api, session.owner, change_name(session.name))
    if workflow is None or not workflow.is_active or workflow.kind != kind or (workflow.key and not workflow.runner):
        return None
    return workflow, unpack(workflow.request, form)


def attach(session: AppSession, report: Reporter, workflow: Workflow) -> Any:
    """Follow a change as if `carry_out` had started it."""
    with _cancelled_by_user(session, report, workflow):
        return follow(session, report, workflow)


def schedule(
    session: AppSession,
    *,
    name: str,
    kind: str,
    request: object,
    scope: Scope,
    nodes: Sequence[str],
    admits_own_nodes: bool,
    due_ms: int,
    journal: bytes = b"",
    app: str | None = None,
) -> Workflow:
    """Start a standing workflow, in place of any other of that name."""
    event = WorkflowStarted(
        name=name,
        workflow_id=secrets.token_hex(_ID_SIZE_BYTES),
        app=session.name if app is None else app,
        after=0,
        kind=kind,
        request=pack(request),
        scope=scope,
        nodes=tuple(nodes),
        admits_own_nodes=admits_own_nodes,
        due_ms=due_ms,
        journal=journal,
    )
    session.submit(event, session.owner)
    if (workflow := get_workflow(session.api, session.owner, name)) is None:
        raise CancelledError(f"another command has cancelled {name}", hint="run the command again")
    return workflow


def cancel(session: AppSession, workflow: Workflow | WorkflowStarted) -> None:
    """End a workflow. No later step of its runner takes effect."""
    session.submit(WorkflowEnded(name=workflow.name, workflow_id=workflow.workflow_id), session.owner)


def follow(session: AppSession, report: Reporter, workflow: Workflow | WorkflowStarted) -> Any:
    """Report a workflow's progress until it ends or is postponed, and return its result. It raises as `carry_out` does."""
    cursor, stalled_s = "", math.inf

    def read() -> WorkflowProgress:
        query = {"after": cursor}
        permit = session.permit(FOLLOW_VERB, workflow.workflow_id)
        return session.api.fetch(GET_WORKFLOW_PROGRESS, workflow.workflow_id, query=query, permit=permit)

    while True:
        try:
            # The node responds once there is news.
            progress = next(poll(read))
        except TRANSIENT_ERRORS as exc:
            message = f"the {workflow.kind} of {workflow.app or 'a backup'} is unfinished: {exc.message}"
            raise type(exc)(message, hint=f"it goes on without this command; {exc.hint}".removesuffix("; ")) from exc
        cursor, state = progress["cursor"], progress["state"]
        for line in progress["reports"]:
            since_s = time.monotonic() - line["elapsed_s"] if line["elapsed_s"] else None
            report(line["kind"], line["service"], line["text"], since_s=since_s)
        if state == "done":
            return progress.get("result")
        if state == "cancelled":
            message = f"another command has interrupted or replaced this change of {own_name(session.name)}"
            raise CancelledError(message, hint=f"formation app history {session.name}")
        # The time in which the node did not respond is no stall. After a restart, it needs a moment to find its quorum.
        stalled_s = math.inf if state == "running" else min(stalled_s, time.monotonic())
        if state == "failed" or time.monotonic() - stalled_s > STALL_S_MAX:
            raise error_from_code(**progress["error"])


def _connected_runner(session: AppSession) -> str | None:
    """Return the connected node's id; empty if it cannot run workflows, and None if the cluster has none yet."""
    try:
        shown = session.api.fetch(LIST_WORKFLOWS, query={"owner": session.owner})
    except NotFoundError:
        return None
    if not shown["is_available"]:
        return None
    return shown["node_id"] if shown["may_run"] else ""


def _take_turn(session: AppSession, report: Reporter, handler: Handler, key: KeyPair) -> object:
    workflow = get_workflow(session.api, session.owner, change_name(session.name))
    if workflow is None or workflow.key != key.public_key:
        raise TurnEnded
    turn = ClaimedTurn(session.api, workflow, key, report)
    try:
        value = handler(turn)
    except Lingering as lingering:
        raise lingering.error from None
    except TRANSIENT_ERRORS:
        raise
    except FormationError as exc:
        turn.conclude(Conclusion(error_code=exc.code))
        raise
    turn.conclude(Conclusion(value=value))
    return value


def _plain(value: object) -> Any:
    return unpack(pack(value), object)


def _interrupt(session: AppSession, workflow: Workflow | WorkflowStarted) -> None:
    """Cancel a change, even one whose start is not final yet."""
    read = partial(get_workflow, session.api, session.owner, workflow.name)
    with suppress(*TRANSIENT_ERRORS):
        for current in poll(read, timeout_s=START_WAIT_S, interval_s=SHORT_INTERVAL_S):
            if current is not None and current.workflow_id == workflow.workflow_id:
                break
    with suppress(*STATE_REFUSALS):
        cancel(session, workflow)
        abandon(session)


@contextmanager
def _cancelled_by_user(session: AppSession, report: Reporter, workflow: Workflow | WorkflowStarted) -> Iterator[None]:
    """Stop a change on Ctrl-C, a cancel scope or a callback's exception. A lost connection or terminal does not stop it."""
    try:
        yield
    except BaseException as exc:
        tracker = CURRENT_TRACKER.get()
        is_cancelled = tracker is not None and tracker.is_over
        if is_cancelled or not isinstance(exc, FormationError | OSError):
            token = CURRENT_TRACKER.set(None)
            try:
                _interrupt(session, workflow)
            except FormationError as error:
                report("warning", "", f"the change could not be stopped, and may go on: {error.message}")
            finally:
                CURRENT_TRACKER.reset(token)
        raise

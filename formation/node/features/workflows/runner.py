"""Claims the workflows that are due, and runs each one's handler in a thread."""

from __future__ import annotations

import math
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from formation.apps.engine.progress import Reporter
from formation.apps.engine.turn import RETRY_COUNT_MAX, ClaimedTurn, Conclusion, Handler, Lingering, Postponed, TurnEnded
from formation.core.crypto.keys import KeyPair
from formation.core.errors import FormationError, QuorumError, UnavailableError
from formation.core.event import Event, Topic, event_body
from formation.core.event.workflows import WorkflowClaimed, WorkflowEnded, WorkflowSaved
from formation.core.ids import NodeId, public_key_of_account
from formation.core.intent import LIFETIME_MS, NONCE_SIZE_BYTES, Intent, sign_intent
from formation.core.model.workload.workflow import Workflow, change_name
from formation.core.workflows.journal import pack
from formation.node.features.workflows.reports import ReportLog
from formation.node.features.workflows.takeover import (
    ABSENT_PATIENCE_S,
    PRESENT_PATIENCE_S,
    RENEWAL_S,
    patience_s,
)
from formation.node.http.caller import Application, Caller
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.node.submit import IntentSubmitter
from formation.state.change_feed import ChangeFilter
from formation.state.service import Level
from formation.supervision import contained, report_fault

log = structlog.get_logger(__name__)

# For each account. A thread mostly waits, but polls the node while it does.
CHANGE_COUNT_MAX = 16
LOG_COUNT_MAX = 128
# A command may still be reading the result of a workflow that the next one has just replaced.
REPLACED_LOG_COUNT_MAX = CHANGE_COUNT_MAX
# The turns after `RETRY_COUNT_MAX` are for going back.
TRY_COUNT_MAX = 2 * RETRY_COUNT_MAX
RETRY_PAUSE_S = 5.0
# After a standing workflow has failed, and sooner if it has left its app half changed.
FAILURE_PAUSE_MS, CHANGING_PAUSE_MS = 3_600_000, 60_000
# Both are for what the change feed does not show: time, liveness and ownership.
POLL_S, IDLE_POLL_S = 2.0, 60.0
# The node's own API is slow only while its machine is overloaded, which another turn would not help.
RESPONSE_TIMEOUT_S = 60.0
_CHANGES = ChangeFilter(topics=frozenset({Topic.ACCOUNT}), levels=frozenset({Level.FINAL}))


@dataclass(slots=True)
class _Running:
    workflow: Workflow
    key: KeyPair = field(default_factory=KeyPair.generate)
    handling: trio.CancelScope = field(default_factory=trio.CancelScope)


class WorkflowRunner:
    """This node's turns. Its tables are by owner and workflow id."""

    def __init__(self, local: LocalNode, owners: OwnerSettings, submitter: IntentSubmitter) -> None:
        self._local, self._owners, self._submitter = local, owners, submitter
        self._handlers: dict[str, Handler] = {}
        self._api: Application | None = None
        self._running: dict[tuple[str, str], _Running] = {}
        self._revisions: dict[tuple[str, str], tuple[int, float]] = {}
        """Each due workflow's revision, and since when it has had that."""
        self._woken = trio.Event()
        self.logs: dict[tuple[str, str], ReportLog] = {}

    def register(self, kind: str, handler: Handler) -> None:
        """Add the handler of a kind of workflow."""
        self._handlers[kind] = handler

    def serve_with(self, api: Application) -> None:
        """Set the API that handlers call."""
        self._api = api

    def wake(self) -> None:
        """Look at the workflows now."""
        self._woken.set()

    def unchanged_s(self, workflow: Workflow) -> float:
        """Return how long a due workflow has shown no sign of a runner."""
        revision, since_s = self._revisions.get(_identity(workflow), (-1, 0.0))
        return trio.current_time() - since_s if revision == workflow.revision else 0.0

    def is_due(self, workflow: Workflow) -> bool:
        """Whether a workflow has a runner, or needs one."""
        return workflow.is_active and (bool(workflow.key) or workflow.due_ms <= self._local.now_ms())

    def is_running(self, owner: str, workflow_id: str) -> bool:
        """Whether this node has a turn at a workflow, or is claiming one."""
        return (owner, workflow_id) in self._running

    def is_queued(self, workflow: Workflow) -> bool:
        """Whether it waits for others. Small machines have room for only one rehearsal or drill at a time."""
        if _is_urgent(workflow):
            own = [each for each in self._running.values() if each.workflow.owner == workflow.owner]
            return len(own) >= CHANGE_COUNT_MAX
        others = (each for each in self._local.state.view.workflows() if each.name != workflow.name)
        busy = [each for each in others if each.key and self.unchanged_s(each) < PRESENT_PATIENCE_S]
        busy += [each.workflow for each in self._running.values()]
        return not workflow.key and any((each.owner, each.kind) == (workflow.owner, workflow.kind) for each in busy)

    async def run(self) -> None:
        """Run workflows until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            while True:
                self._woken = trio.Event()
                with trio.move_on_after(self._review(nursery)):
                    await self._woken.wait()

    async def _watch(self) -> None:
        async for _ in self._local.state.changes(wanted=_CHANGES):
            self.wake()

    def _review(self, nursery: trio.Nursery) -> float:
        """Start and stop turns, and return how long to wait for the next review."""
        now_ms, now_s = self._local.now_ms(), trio.current_time()
        unfinished = {_identity(each): each for each in self._local.state.view.workflows() if each.is_active}
        for identity, running in self._running.items():
            current = unfinished.get(identity)
            if current is None or (current.turn > running.workflow.turn and current.key != running.key.public_key):
                running.handling.cancel()
        due = {identity: each for identity, each in unfinished.items() if self.is_due(each)}
        self._revisions = {identity: (each.revision, now_s - self.unchanged_s(each)) for identity, each in due.items()}
        for identity, workflow in sorted(due.items(), key=lambda item: item[1].due_ms):
            if identity not in self._running and self._should_claim(workflow):
                self._running[identity] = _Running(workflow)
                nursery.start_soon(self._run_turn, self._running[identity])
        next_ms = min((each.due_ms for each in unfinished.values()), default=math.inf)
        return POLL_S if due else min(IDLE_POLL_S, max(1, next_ms - now_ms) / 1000)

    def _should_claim(self, workflow: Workflow) -> bool:
        local, owner = self._local, workflow.owner
        is_named = local.node_id in workflow.nodes and (local.household.includes(owner) or owner in local.settings.users)
        is_admitted = workflow.admits_own_nodes and owner in self._owners.accounts()
        return (
            (is_named or is_admitted)
            and workflow.kind in self._handlers
            and local.is_member(local.node_id)
            and self.unchanged_s(workflow) >= patience_s(workflow, local.node_id, self._was_just_live)
            and not self.is_queued(workflow)
        )

    def _was_just_live(self, node_id: str) -> bool:
        liveness = self._local.liveness
        return liveness.is_live(NodeId(node_id)) or liveness.silent_s(NodeId(node_id)) < ABSENT_PATIENCE_S

    async def _run_turn(self, running: _Running) -> None:
        reports, pause_s = self._log_of(running.workflow), RETRY_PAUSE_S
        try:
            with contained("a workflow"):
                try:
                    await self._take_turn(running, reports)
                    pause_s = 0.0
                except FormationError as exc:
                    log.info("workflow.stalled", workflow=running.workflow.name, code=exc.code)
                    reports.stall = exc
                    pause_s = RETRY_PAUSE_S if exc.retryable else IDLE_POLL_S
            await trio.sleep(pause_s)
        finally:
            del self._running[_identity(running.workflow)]
            reports.notify()
            self.wake()

    async def _take_turn(self, running: _Running, reports: ReportLog) -> None:
        if (workflow := await self._claim(running)) is None:
            return
        log.info("workflow.claimed", workflow=workflow.name, kind=workflow.kind, turn=workflow.turn)
        reports.turn, reports.error, reports.stall = workflow.turn, None, None
        with running.handling:
            outcome = await self._handle(workflow, running.key, reports)
        if running.handling.cancel_called or isinstance(outcome, TurnEnded):
            return
        if isinstance(outcome, Lingering):
            if await reports.is_followed():
                reports.verdict = outcome.error
                reports.notify()
            return
        if isinstance(outcome, FormationError):
            reports.error = outcome
            if outcome.retryable and workflow.try_count < TRY_COUNT_MAX:
                raise outcome
        elif not isinstance(outcome, Postponed):
            reports.result = outcome
        is_unseen = reports.error is not None and not (reports.is_verdict_seen or await reports.is_followed())
        await self._submit(workflow, running.key, self._last_event(workflow, outcome, is_unseen=is_unseen))
        log.info("workflow.concluded", workflow=workflow.name, code=reports.error.code if reports.error else "")
        reports.has_ended = True

    async def _claim(self, running: _Running) -> Workflow | None:
        """Return the record with this node's turn; None if another node was faster."""
        local, before = self._local, running.workflow
        # Without a quorum, each attempt would leave a claim in the log.
        if not await local.state.catch_up(is_final=True):
            message = f"the {before.kind} of {before.app or 'a backup'} is unfinished, because too few voters are online"
            raise QuorumError(message, hint="it goes on when the quorum is restored: formation status")
        if self._current(before) != before:
            return None
        event = WorkflowClaimed(
            name=before.name,
            workflow_id=before.workflow_id,
            turn=before.turn + 1,
            key=running.key.public_key,
            ownership=None if local.node_id in before.nodes else self._owners.ownership(before.owner),
        )
        try:
            await self._submitter.write_event(event, before.owner)
        except FormationError:
            if self._current(before) == before:
                raise
        after = self._current(before)
        return after if after is not None and after.key == event.key else None

    async def _handle(self, workflow: Workflow, key: KeyPair, reports: ReportLog) -> object:
        """Return the handler's result or its error."""
        # The HTTP client takes memory that a node without workflows can save.
        from formation.client.node import Client
        from formation.node.features.workflows.transport import InProcessTransport

        assert self._api is not None
        token = trio.lowlevel.current_trio_token()
        report = Reporter(partial(trio.from_thread.run_sync, reports.add, trio_token=token))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._renew, workflow, key)
            transport = InProcessTransport(self._api, self._caller(workflow.owner), nursery)
            api = Client(self._local.settings.name, timeout_s=RESPONSE_TIMEOUT_S, transport=transport)
            try:
                outcome = await trio.to_thread.run_sync(  # type: ignore[call-arg] # newer than its stubs
                    lambda: self._handlers[workflow.kind](ClaimedTurn(api, workflow, key, report)),
                    abandon_on_cancel=True,
                    # A turn lasts too long to take one of the threads that the node's I/O shares.
                    limiter=trio.CapacityLimiter(1),
                )
            except (FormationError, Lingering, TurnEnded) as exc:
                outcome = exc
            except Exception as exc:  # noqa: BLE001 - supervision boundary: the owner must hear of it
                report_fault("a workflow", exc)
                outcome = UnavailableError(f"internal error in the {workflow.kind}", hint="formation node logs shows the cause")
            nursery.cancel_scope.cancel()
        return outcome

    def _caller(self, account: str) -> Caller:
        settings, is_trusted = self._local.settings, self._local.household.has_local_access(account)
        return Caller(
            account_id=account,
            is_operator=is_trusted or account in settings.operators,
            is_admin=is_trusted or account in settings.admins,
        )

    async def _renew(self, workflow: Workflow, key: KeyPair) -> None:
        while True:
            await trio.sleep(RENEWAL_S)
            with suppress(FormationError):
                if await self._local.state.catch_up():
                    await self._submit(workflow, key, WorkflowSaved(name=workflow.name, workflow_id=workflow.workflow_id))

    def _last_event(self, workflow: Workflow, outcome: object, *, is_unseen: bool) -> Event:
        """A failure ends a change, but only postpones a standing workflow."""
        if isinstance(outcome, FormationError) and workflow.name != change_name(workflow.app):
            pause_ms = CHANGING_PAUSE_MS if (self._current(workflow) or workflow).is_changing else FAILURE_PAUSE_MS
            outcome = Postponed(self._local.now_ms() + pause_ms)
        if isinstance(outcome, Postponed):
            return WorkflowSaved(name=workflow.name, workflow_id=workflow.workflow_id, due_ms=outcome.due_ms)
        if isinstance(outcome, FormationError):
            conclusion = Conclusion(error_code=outcome.code, is_unseen=is_unseen)
        else:
            conclusion = Conclusion(value=outcome)
        return WorkflowEnded(name=workflow.name, workflow_id=workflow.workflow_id, result=pack(conclusion))

    async def _submit(self, workflow: Workflow, key: KeyPair, event: Event) -> None:
        now_ms = self._local.now_ms()
        intent = Intent(
            account=public_key_of_account(workflow.owner),
            verb=event.verb,
            object_id=workflow.owner,
            body=event_body(event),
            nonce=secrets.token_bytes(NONCE_SIZE_BYTES),
            created_ms=now_ms,
            expires_ms=now_ms + LIFETIME_MS,
            key=key.public_key,
        )
        await self._submitter.submit(sign_intent(key.sign, intent, network_id=self._local.manifest.network_id).signed.raw)

    def _current(self, workflow: Workflow) -> Workflow | None:
        return self._local.state.view.workflow(workflow.owner, workflow.name)

    def _log_of(self, workflow: Workflow) -> ReportLog:
        reports = self.logs.pop(_identity(workflow), None)
        if reports is None or reports.has_ended:
            reports = ReportLog(workflow)
        self.logs[_identity(workflow)] = reports
        current = set(map(_identity, self._local.state.view.workflows()))
        idle = [each for each in self.logs if each not in self._running]
        replaced = [each for each in idle if each not in current]
        for identity in {*idle[:-LOG_COUNT_MAX], *replaced[:-REPLACED_LOG_COUNT_MAX]}:
            del self.logs[identity]
        return reports


def _identity(workflow: Workflow) -> tuple[str, str]:
    return workflow.owner, workflow.workflow_id


def _is_urgent(workflow: Workflow) -> bool:
    return workflow.is_changing or workflow.name == change_name(workflow.app)

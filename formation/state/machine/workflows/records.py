"""The records of workflows, and the rules that change them. Pure.

1. Only a node that the owner has chosen can claim a turn. Each claim replaces the key of the turn before it.
2. A change and an update never alter an app together. Whichever begins second is refused.
3. The owner's own release or removal wins: it ends the app's change, and overtakes the present attempt of its update.
4. A new account key revokes all workflows, because a thief of the old one may have started them.
5. A workflow is charged for its largest journal and result when it starts, so no later event fails on a full quota.
6. A runner cannot keep a change's authority by never ending it: a restore counts once, an applied release leaves nothing to do,
   and a change lapses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.core.app import Outcome
from formation.core.codec import encode
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, UsageError
from formation.core.event import Event
from formation.core.event.apps import AppConcluded, AppEvent, AppProjectKept, AppRemoved
from formation.core.event.workflows import (
    WorkflowClaimed,
    WorkflowEnded,
    WorkflowEvent,
    WorkflowSaved,
    WorkflowStarted,
    event_fact,
)
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, check_label
from formation.core.intent import FUTURE_MS_MAX
from formation.core.model.copies import BackupSet
from formation.core.model.workload.workflow import (
    JOURNAL_SIZE_MAX_BYTES,
    RESULT_SIZE_MAX_BYTES,
    Purpose,
    Scope,
    Workflow,
    change_name,
    update_name,
)
from formation.core.spec.facts import unpack_grants
from formation.state.machine.accounts import Accounts, Actor
from formation.state.machine.apps import Apps
from formation.state.machine.quota import Quotas

# A client that slept through the end still finds the result.
ENDED_KEPT_MS = 24 * 3600 * 1000
# A runner waits for up to a month for a machine that has the app's data.
CHANGE_LIFETIME_MS = 35 * 24 * 3600 * 1000
_RECORD_CHARGE_BYTES = 1024
_RETRY_HINT = "run the command again"


class Workflows:
    """Final-state section with all workflows, by `OWNER/NAME`."""

    name = "workflow"

    def __init__(self, quotas: Quotas, accounts: Accounts, apps: Apps, time_ms: Callable[[], int]) -> None:
        self.dirty: set[str] = set()
        self._quotas, self._accounts, self._apps, self._time_ms = quotas, accounts, apps, time_ms
        self._records: dict[str, Workflow] = {}
        self._by_key: dict[tuple[str, bytes], Workflow] = {}
        self._sorted: tuple[Workflow, ...] | None = None

    def get(self, owner: str, name: str) -> Workflow | None:
        """Return an account's workflow."""
        return self._records.get(f"{owner}/{name}")

    def all(self) -> tuple[Workflow, ...]:
        """Return all workflows, sorted by owner and name. The same tuple is returned until one changes."""
        if self._sorted is None:
            self._sorted = tuple(self._records[identity] for identity in sorted(self._records))
        return self._sorted

    def of_key(self, owner: str, key: bytes) -> Workflow | None:
        """Return the workflow whose present turn has this key."""
        return self._by_key.get((owner, key))

    def pinned(self, backups: BackupSet | None) -> list[int]:
        """Return the numbers of a set's points that its owner's workflows are to restore."""
        if backups is None:
            return []
        points = (each.point for workflow in self.all() if workflow.owner == backups.owner for each in workflow.scope.points)
        return [point.number for point in points if point.set_id == backups.set_id]

    def changed(self, event: WorkflowEvent, owner: str, actor: Actor) -> Workflow:
        """Return the record as it is after an authorised event. Raises `FormationError` if that would be void."""
        if isinstance(event, WorkflowStarted):
            return self._started(event, owner)
        workflow = self.get(owner, event.name)
        if workflow is None:
            raise NotFoundError(f"there is no workflow {event.name!r}", hint=_RETRY_HINT)
        if workflow.workflow_id != event.workflow_id or workflow.is_ended:
            raise ConflictError(f"workflow {workflow.name} has ended or was replaced", hint=_RETRY_HINT)
        if isinstance(event, WorkflowEnded):
            return _ended(workflow, event.result)
        if workflow.is_revoked:
            raise DeniedError(f"workflow {workflow.name} was started with a former key", hint="formation status")
        if isinstance(event, WorkflowClaimed):
            return self._claimed(workflow, event, actor.node_id)
        assert isinstance(event, WorkflowSaved)
        return self._saved(workflow, event) if actor.key == workflow.key else _saved_by_owner(workflow, event)

    def apply(self, event: WorkflowEvent, owner: str, actor: Actor) -> str:
        """Apply an authorised event, and return the void reason."""
        try:
            return self._store(self.changed(event, owner, actor))
        except FormationError as exc:
            return exc.message

    def _started(self, event: WorkflowStarted, owner: str) -> Workflow:
        _check_name(event)
        if event.name == change_name(event.app):
            self._apps.check_newest(owner, event.app, event.after)
        update = self.get(owner, update_name(event.app))
        if update is not None and update.is_changing and event.name in (update.name, change_name(event.app)):
            raise ConflictError(f"an update is changing app {event.app}", hint=_RETRY_HINT)
        if event.key:
            self._check_key(owner, event.key)
        fields = {name: getattr(event, name) for name in event.__struct_fields__ if name != "after"}
        turn = 1 if event.key else 0
        return Workflow(owner=owner, turn=turn, try_count=turn, started_ms=self._time_ms(), **fields)

    def _claimed(self, workflow: Workflow, event: WorkflowClaimed, node_id: str) -> Workflow:
        if event.turn != workflow.turn + 1:
            raise ConflictError(f"the next turn of workflow {workflow.name} is {workflow.turn + 1}", hint=_RETRY_HINT)
        if node_id not in workflow.nodes and not self._is_own_node(workflow, event, node_id):
            raise DeniedError(f"the owner does not let this node run workflow {workflow.name}", hint="formation node list")
        if workflow.purpose is Purpose.EXPIRY and workflow.due_ms > self._time_ms() + FUTURE_MS_MAX:
            raise ConflictError(f"{workflow.app} has not expired yet", hint="compare the nodes' clocks: formation doctor")
        self._check_key(workflow.owner, event.key)
        return replace(workflow, turn=event.turn, runner=node_id, key=event.key, try_count=workflow.try_count + 1)

    def _is_own_node(self, workflow: Workflow, event: WorkflowClaimed, node_id: str) -> bool:
        ownership, owner = event.ownership, workflow.owner
        if not workflow.admits_own_nodes or ownership is None:
            return False
        return (ownership.account, ownership.key) == (owner, self._accounts.key_in_force(owner)) and ownership.is_for(node_id)

    def _check_key(self, owner: str, key: bytes) -> None:
        if len(key) != PUBLIC_KEY_SIZE_BYTES or key in self._accounts.keys_of(owner) or self.of_key(owner, key):
            raise UsageError("the key of a turn is invalid or in use", hint="create a new Ed25519 key for each turn")

    def _saved(self, workflow: Workflow, event: WorkflowSaved) -> Workflow:
        if event.is_changing and not workflow.is_changing:
            self._check_may_change(workflow)
            workflow = replace(workflow, changing_ms=self._time_ms(), allows_egress=False)
        if event.is_changing is not UNSET:
            workflow = replace(workflow, is_changing=event.is_changing)
        if event.allows_egress is not UNSET:
            workflow = replace(workflow, allows_egress=event.allows_egress)
        if event.journal is not UNSET:
            workflow = replace(workflow, journal=event.journal)
        if event.due_ms is UNSET:
            return workflow
        return replace(workflow, due_ms=event.due_ms, key=b"", try_count=0, is_overtaken=False)

    def _check_may_change(self, workflow: Workflow) -> None:
        if workflow.purpose is not Purpose.UPDATE:
            raise UsageError(f"workflow {workflow.name} is not an update", hint="leave is_changing out")
        change = self.get(workflow.owner, change_name(workflow.app))
        if workflow.is_overtaken or (change is not None and change.is_active):
            raise ConflictError(f"another command has changed app {workflow.app}", hint=f"formation app history {workflow.app}")

    def follow_app(self, event: AppEvent, owner: str, key: bytes) -> None:
        """Apply rules 3 and 6 after an app's event that was signed with `key`."""
        if isinstance(event, AppProjectKept):
            return
        change, update = self.get(owner, change_name(event.name)), self.get(owner, update_name(event.name))
        if isinstance(event, AppConcluded) and event.outcome is not Outcome.REMOVED:
            if change is not None and change.key == key and event.outcome is Outcome.APPLIED:
                self._store(replace(change, is_applied=True, scope=Scope()))
            return
        if change is not None and change.is_active and change.key != key:
            self._store(_ended(change))
        if update is not None and isinstance(event, AppRemoved):
            # Another app may get the same name.
            self._store(_ended(replace(update, journal=b"")))
        elif update is not None and (update.key or update.is_changing) and update.key != key:
            self._store(_overtaken(update))

    def use_up(self, workflow: Workflow, event: Event) -> None:
        """Take an event that has had its effect out of a workflow's scope."""
        left = unpack_grants(workflow.scope.grants) - {event_fact(event).fingerprint}
        self._store(replace(workflow, scope=replace(workflow.scope, grants=b"".join(sorted(left)))))

    def follow_step(self, now_ms: int, *, step_ms: int) -> None:
        """Keep a step of spine time from ending a change, and from outdating the points of an update."""
        for each in self.all():
            if each.is_changing or (each.is_active and each.purpose is Purpose.CHANGE):
                moved = replace(each, started_ms=each.started_ms + step_ms, changing_ms=min(each.changing_ms, now_ms))
                self._put(f"{each.owner}/{each.name}", moved)

    def follow_recovery(self) -> None:
        """Stop the work that is unfinished in a state that may be outdated.

        Its apps may have acknowledged writes since, and the owner may have kept a clone.
        """
        for workflow in self.all():
            if workflow.purpose in (Purpose.CHANGE, Purpose.EXPIRY) and workflow.is_active:
                self._store(_ended(workflow))
            elif workflow.purpose is Purpose.UPDATE and (workflow.key or workflow.is_changing):
                self._store(_overtaken(workflow))

    def revoke(self, owner: str) -> None:
        """Apply rule 4."""
        for workflow in self.all():
            if workflow.owner == owner and workflow.is_active:
                revoked = replace(workflow, is_revoked=True, key=b"", is_changing=False)
                self._store(_ended(workflow) if workflow.purpose is Purpose.CHANGE else revoked)

    def sweep(self) -> None:
        """End the changes that have lapsed, and forget the workflows that ended long ago."""
        for workflow in self.all():
            has_lapsed = workflow.purpose is Purpose.CHANGE and self._time_ms() - workflow.started_ms > CHANGE_LIFETIME_MS
            if has_lapsed and not workflow.is_ended:
                self._store(_ended(workflow))
            elif workflow.is_ended and abs(self._time_ms() - workflow.changed_ms) > ENDED_KEPT_MS:
                self._quotas.refund(workflow.owner, objects=0, size_bytes=_charge_of(workflow))
                self._put(f"{workflow.owner}/{workflow.name}", None)

    def _store(self, workflow: Workflow) -> str:
        growth = _charge_of(workflow) - _charge_of(self.get(workflow.owner, workflow.name))
        # Taking an app down is a change, and is how an owner gets below the quota.
        uses_reserve = workflow.purpose is Purpose.CHANGE
        if void := self._quotas.charge(workflow.owner, objects=0, size_bytes=growth, uses_reserve=uses_reserve):
            return void
        self._put(
            f"{workflow.owner}/{workflow.name}", replace(workflow, revision=workflow.revision + 1, changed_ms=self._time_ms())
        )
        return ""

    def _put(self, identity: str, workflow: Workflow | None) -> None:
        self.dirty.add(identity)
        self._sorted = None
        if (before := self._records.pop(identity, None)) is not None:
            self._by_key.pop((before.owner, before.key), None)
        if workflow is not None:
            self._records[identity] = workflow
            if workflow.key:
                self._by_key[workflow.owner, workflow.key] = workflow

    def dump(self, identity: str) -> Any:
        """Return a workflow as plain values, or None."""
        return msgspec.to_builtins(self._records.get(identity), builtin_types=(bytes,))

    def load(self, identity: str, value: Any) -> None:
        """Load a value produced by `dump`."""
        self._put(identity, msgspec.convert(value, Workflow, builtin_types=(bytes,)))


def _check_name(event: WorkflowStarted) -> None:
    purpose, _, subject = event.name.partition("/")
    if purpose == Purpose.DRILL:
        is_valid = not event.app and subject.isascii() and subject.isprintable()
    else:
        is_valid = purpose in tuple(Purpose) and subject == check_label(event.app, what="app")
    if not is_valid:
        raise UsageError(
            f"invalid workflow name {event.name!r}", hint="use change/APP, update/APP, expiry/APP or drill/NODE/TARGET"
        )


def _saved_by_owner(workflow: Workflow, event: WorkflowSaved) -> Workflow:
    if event.journal is not UNSET or event.is_changing:
        raise DeniedError(f"only the runner of workflow {workflow.name} can record its progress", hint="start it again")
    if event.due_ms is not UNSET:
        if workflow.key:
            raise ConflictError(f"workflow {workflow.name} is running", hint="wait until it has finished")
        workflow = replace(workflow, due_ms=event.due_ms)
    return _overtaken(workflow) if workflow.is_changing and event.is_changing is False else workflow


def _overtaken(workflow: Workflow) -> Workflow:
    return replace(workflow, is_overtaken=True, is_changing=False)


def _ended(workflow: Workflow, result: bytes = b"") -> Workflow:
    return replace(
        workflow, is_ended=True, result=result, request=b"", scope=Scope(), key=b"", is_changing=False, is_revoked=False
    )


def _charge_of(workflow: Workflow | None) -> int:
    if workflow is None:
        return 0
    size_bytes = _RECORD_CHARGE_BYTES + len(workflow.request) + len(encode([workflow.scope, workflow.nodes]))
    if workflow.is_ended:
        return size_bytes + len(workflow.journal) + len(workflow.result)
    return size_bytes + JOURNAL_SIZE_MAX_BYTES + RESULT_SIZE_MAX_BYTES

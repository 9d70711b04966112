"""Signs the workflow of a target's restore drills."""

from __future__ import annotations

import secrets
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from formation.api.apps import LIST_WORKFLOWS
from formation.api.node import LIST_NODES
from formation.backup.target.drills import EVERY_S, EVERY_S_MAX, EVERY_S_MIN, KIND, DrillRequest, workflow_name
from formation.client.intents import Account, now_ms
from formation.client.vm_request import level_error
from formation.core.errors import NotFoundError, UsageError
from formation.core.event.packing import pack, unpack
from formation.core.event.workflows import WorkflowEnded, WorkflowStarted
from formation.core.model.workload.workflow import Scope, Workflow
from formation.releases import Capability

# How often a drill that has not passed is tried within one interval. Downloads from a server may cost money.
DIRECTORY_TRY_COUNT, SERVER_TRY_COUNT = 7, 2
_ID_SIZE_BYTES = 16


class DrillSchedule:
    """The drills of one target, as they are when this object is made."""

    def __init__(self, account: Account, node_id: str, target: str) -> None:
        self._account, self._node_id, self._name = account, node_id, workflow_name(node_id, target)
        self._workflow: Workflow | None = None
        self._is_available = False
        with suppress(NotFoundError):
            shown = account.api.fetch(LIST_WORKFLOWS, query={"owner": account.account_id})
            same = (row for row in shown["workflows"] if row["name"] == self._name and not row["is_ended"])
            self._workflow, self._is_available = msgspec.convert(next(same, None), Workflow | None), shown["is_available"]
        self._request = DrillRequest() if self._workflow is None else unpack(self._workflow.request, DrillRequest)

    def check(self, every_s: int | None) -> None:
        """Raise `FormationError` if `set` could not apply this interval."""
        if not every_s:
            return
        if not EVERY_S_MIN <= every_s <= EVERY_S_MAX:
            raise UsageError("invalid interval for restore drills", hint="give one of 1m to 366d, or none")
        self._check_available()

    def set(self, every_s: int | None, *, is_new: bool, is_directory: bool) -> int:
        """Set the interval, and return it. With 0 the drills end, and with None only a new directory gets the default."""
        if every_s == 0:
            self.end()
            return 0
        old = self._request
        if every_s is None:
            every_s = old.every_s or (EVERY_S if is_new and is_directory and self._is_available else 0)
        if every_s != old.every_s or (self._workflow is not None and self._workflow.is_revoked):
            retry_s = max(EVERY_S_MIN, every_s // (DIRECTORY_TRY_COUNT if is_directory else SERVER_TRY_COUNT))
            self._start(DrillRequest(every_s=every_s, retry_s=retry_s, since_ms=old.since_ms or now_ms()))
        return every_s

    def ask(self, apps: tuple[str, ...]) -> Workflow | WorkflowStarted:
        """Have these apps tried now, unless that is in progress."""
        self._check_available()
        workflow = self._workflow
        if workflow is not None and workflow.is_active and not workflow.due_ms and self._request.asked == apps:
            return workflow
        return self._start(replace(self._request, asked=apps))

    def end(self, *, is_node_up: bool = True) -> None:
        """End the drills, and forget their results."""
        if (workflow := self._workflow) is None:
            return
        if is_node_up:
            # A request for nothing lets the node remove a clone before it ends the workflow.
            self._start(DrillRequest())
        else:
            self._account.submit(WorkflowEnded(name=workflow.name, workflow_id=workflow.workflow_id), workflow.owner)

    def _check_available(self) -> None:
        if not self._is_available:
            raise level_error("a restore drill", Capability.WORKFLOWS.since, self._account.api.fetch(LIST_NODES))

    def _start(self, request: DrillRequest) -> WorkflowStarted:
        event = WorkflowStarted(
            name=self._name,
            workflow_id=secrets.token_hex(_ID_SIZE_BYTES),
            app="",
            after=0,
            kind=KIND,
            request=pack(request),
            scope=Scope(),
            nodes=(self._node_id,),
            admits_own_nodes=False,
            journal=b"" if self._workflow is None else self._workflow.journal,
        )
        self._account.submit(event, self._account.account_id)
        return event

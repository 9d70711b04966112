"""Decides what the key of a workflow's turn may do for the account. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from formation.core.event import Event, VmRequested
from formation.core.event.apps import AppEvent
from formation.core.event.state import AccountEvent
from formation.core.event.workflows import WorkflowEnded, WorkflowEvent, WorkflowSaved
from formation.core.model.workload.workflow import Workflow
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.specs.vm_changes import read_spec

OUT_OF_SCOPE = "the owner's signature does not permit this"
"""Begins the void reason of an operation outside its workflow's scope."""


@dataclass(eq=False)
class Authority:
    """Judges by the final state."""

    objects: ObjectTable

    def void_reason(self, workflow: Workflow, event: Event, object_id: str) -> str:
        """Return why a turn's key may not write an event, or ""."""
        if isinstance(event, WorkflowEvent | AccountEvent):
            return "" if isinstance(event, WorkflowSaved | WorkflowEnded) and event.name == workflow.name else OUT_OF_SCOPE
        if isinstance(event, VmRequested):
            return _void_app(workflow, event.spec.app.app if event.spec.app else "")
        if isinstance(event, AppEvent):
            return _void_app(workflow, event.name)
        return self.void_permit(workflow, event.verb, object_id)

    def void_permit(self, workflow: Workflow, _verb: str, object_id: str) -> str:
        """Return why a turn's key may not sign a permit, or ""."""
        cell = self.objects.find(VM, object_id)
        member = read_spec(cell.fields[""]).app if cell else None
        return _void_app(workflow, member.app) if member else ""


def _void_app(workflow: Workflow, app: str) -> str:
    return "" if workflow.app in ("", app, app.partition("--")[0]) else OUT_OF_SCOPE

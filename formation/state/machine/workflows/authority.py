"""Decides what the key of a workflow's turn may do for the account. Whatever no rule permits is refused. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from formation.core.event import Event
from formation.core.event.workflows import WorkflowEnded, WorkflowSaved
from formation.core.model.workload.clone import clone_prefix, drill_name, rehearsal_name
from formation.core.model.workload.workflow import Purpose, Workflow
from formation.core.spec.facts import Aspect, Fact, fact, unpack_grants
from formation.state.machine.workflows.changes import NO_STEP, why_not_in_change
from formation.state.machine.workflows.clones import CloneScope
from formation.state.machine.workflows.inventory import Inventory, app_of
from formation.state.machine.workflows.updates import why_not_in_update
from formation.state.machine.writers import Writers

OUT_OF_SCOPE = "the owner's signature does not permit this"
"""Begins the void reason of an operation outside its workflow's scope."""
_FORMER_MEMBER = "its runner is no longer a member of the cluster"


@dataclass(eq=False)
class Authority:
    """Judges by the final state. Only `void_reason` is a replicated rule; the node that serves a permit asks the others."""

    inventory_of: Callable[[str], Inventory]
    writers: Writers

    def void_reason(self, workflow: Workflow, event: Event, object_id: str) -> str:
        """Return why a turn's key may not write an event, or ""."""
        why = self._why_not(workflow, event, object_id) if self._has_runner(workflow) else _FORMER_MEMBER
        return why and _refusal(workflow, event.verb, why)

    def void_permit(self, workflow: Workflow, verb: str, object_id: str) -> str:
        """Return why a turn's key may not sign a permit, or "". Commands, disks and images need a further check."""
        if not self._has_runner(workflow):
            return _refusal(workflow, verb, _FORMER_MEMBER)
        is_permitted = _is_granted(workflow, fact(Aspect.PERMIT, verb, object_id)) or self._needs(workflow, verb, object_id)
        return "" if is_permitted else _refusal(workflow, verb, NO_STEP)

    def may_run_commands(self, workflow: Workflow) -> bool:
        """Whether a turn may run more than probes in its guests. An update chooses their images, and so their programs."""
        return workflow.purpose is Purpose.UPDATE or _is_granted(workflow, fact(Aspect.COMMANDS))

    def may_remove_disk(self, workflow: Workflow, disk_id: str, name: str) -> bool:
        """Whether a turn may delete a retained disk: one that an update has displaced, or that was fetched for a clone."""
        own = self.inventory_of(workflow.owner)
        if workflow.purpose is Purpose.UPDATE and disk_id in own.apps.displaced_disks(own.owner, workflow.app):
            return True
        names = [workflow.app] if workflow.purpose is Purpose.CHANGE else [each.name for each in _clones(own, workflow)]
        return name.startswith(tuple(map(clone_prefix, names)))

    def _has_runner(self, workflow: Workflow) -> bool:
        return not workflow.runner or self.writers.may_hold(workflow.runner)

    def _why_not(self, workflow: Workflow, event: Event, object_id: str) -> str:
        if isinstance(event, WorkflowSaved | WorkflowEnded):
            return "" if event.name == workflow.name else NO_STEP
        own = self.inventory_of(workflow.owner)
        if workflow.purpose is Purpose.CHANGE:
            return why_not_in_change(own, workflow, event, object_id)
        for clone in _clones(own, workflow):
            if clone.is_subject(event, object_id):
                return clone.why_not(event, object_id)
        return why_not_in_update(own, workflow, event, object_id) if workflow.purpose is Purpose.UPDATE else NO_STEP

    def _needs(self, workflow: Workflow, verb: str, object_id: str) -> bool:
        own, purpose = self.inventory_of(workflow.owner), workflow.purpose
        app = object_id if verb == "backup.app" else app_of(own.vm(object_id))
        is_own_app = bool(app) and app == workflow.app and not (workflow.is_overtaken or workflow.is_applied)
        is_in_clone = any(each.has_vm(object_id) for each in _clones(own, workflow))
        match verb:
            case "vm.attach" | "vm.exec" | "vm.wake":
                return purpose is not Purpose.EXPIRY and (is_own_app or is_in_clone)
            case "backup.create" | "backup.app":
                # A drill that fails is repeated with the app's present data.
                return is_own_app or is_in_clone or (purpose is Purpose.DRILL and bool(app))
            case "image.work":
                return purpose is Purpose.UPDATE
            case "disk.remove":
                return True
        return False


def _clones(own: Inventory, workflow: Workflow) -> list[CloneScope]:
    match workflow.purpose:
        case Purpose.CHANGE:
            names = []
        case Purpose.UPDATE:
            names = [rehearsal_name(workflow.app)]
        case Purpose.EXPIRY:
            names = [workflow.app]
        case Purpose.DRILL:
            # A clone may have outlived its original.
            names = sorted({drill_name(app.removesuffix(drill_name(""))) for app in own.apps.names(own.owner)})
    return [CloneScope(own, workflow, name) for name in names]


def _is_granted(workflow: Workflow, needed: Fact) -> bool:
    return needed.fingerprint in unpack_grants(workflow.scope.grants)


def _refusal(workflow: Workflow, verb: str, why: str) -> str:
    return f"{OUT_OF_SCOPE} {verb[:64]} in workflow {workflow.name}: {why}"

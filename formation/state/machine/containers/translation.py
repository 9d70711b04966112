"""Reads the requests of older clients, which cannot name app VMs and containers, as what they mean. Pure.

No node can change a signed request, so every replica does this when it applies one. See `core.spec.older_form`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import FormationError
from formation.core.event import Event, VmRedefined, VmSubmitted
from formation.core.spec import VmSpec, check_vm_spec
from formation.core.spec.older_form import APP_VM_LABEL, from_older_form, unmarked
from formation.releases import Capability
from formation.state.log.block import ValidatedOp
from formation.state.machine.object_table import VM, ObjectTable


@dataclass(eq=False)
class Translation:
    """Translates by the final state. The methods accept any event."""

    objects: ObjectTable
    has_level: Callable[[str], bool]

    def of_op(self, op: ValidatedOp) -> ValidatedOp:
        """Return an operation with its event translated, or as a void one."""
        if op.void or not isinstance(op.event, VmSubmitted | VmRedefined):
            return op
        try:
            return replace(op, event=self.of_event(op.event, op.object_id, op.account))
        except FormationError as exc:
            return replace(op, void=exc.message)

    def of_event(self, event: Event, object_id: str, account: str) -> Event:
        """Return the event that a present client would have sent. Raises `FormationError` if that is invalid."""
        if not self.has_level(Capability.APP_VMS.since):
            return event
        match event:
            case VmSubmitted() if APP_VM_LABEL in event.require:
                return _request_for(self._in_app_vm(from_older_form(event.spec), account))
            case VmRedefined(definition=definition) if APP_VM_LABEL in definition.require:
                return replace(event, definition=unmarked(definition, is_container=not self._app_vm_name(object_id)))
        return event

    def _in_app_vm(self, spec: VmSpec, owner: str) -> VmSpec:
        if not spec.runs_in:
            return spec
        named = (vm_id for vm_id in self.objects.cells[VM] if self._app_vm_name(vm_id) == spec.runs_in)
        own = [vm_id for vm_id in named if (cell := self.objects.find(VM, vm_id)) and cell.owner == owner]
        return replace(spec, runs_in_id=min(own) if own else UNSET)

    def _app_vm_name(self, vm_id: str) -> str:
        """Return the name of an undeleted app VM; empty for any other id."""
        cell = self.objects.find(VM, vm_id)
        own = None if cell is None or cell.is_deleted else cell.fields.get("")
        return str(own.get("name")) if own is not None and own.get("is_app_vm") else ""


def _request_for(spec: VmSpec) -> VmSubmitted:
    check_vm_spec(spec)
    return VmSubmitted(**{name: getattr(spec, name) for name in VmSubmitted.__struct_fields__})

"""Applies the operations that name a container, in the parts that `requests` makes of them. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import ConflictError, FormationError
from formation.core.event import (
    Event,
    SnapshotRemoved,
    SnapshotWished,
    VmChange,
    VmClaimed,
    VmCopiesSet,
    VmDeleted,
    VmDesired,
    VmFailoverConfirmed,
    VmRecovered,
    VmRecoveredFromPoint,
    event_fields,
)
from formation.core.event.pins import VmPinned
from formation.core.event.volumes import VolumeDetached
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.spec import Desired, VmPhase, VmSpec
from formation.core.spec.service_backups import private_volumes, snapshot_point
from formation.state.log.block import ValidatedOp
from formation.state.machine.containers.requests import OWN_DISK_EVENTS, Parts, divide, divide_emptying, start_of_app_vm
from formation.state.machine.containers.restores import restore_of_app_vm, with_returning_root
from formation.state.machine.containers.snapshots import memory_restore, memory_snapshot_changes
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.objects import ObjectState
from formation.state.machine.specs.copy_policies import present_policies, satisfying_all, store_policies
from formation.state.machine.specs.membership import Membership, app_vm_id_of
from formation.state.machine.specs.redefinition import started_again
from formation.state.machine.specs.vm_changes import read_spec, write_spec
from formation.state.machine.vms import VmRules


@dataclass(eq=False)
class Forwarding:
    """Passes requests on to app VMs."""

    objects: ObjectTable
    membership: Membership
    vms: VmRules
    void_reason: Callable[[ValidatedOp], str]
    """Returns why an operation's signer may not write it."""

    def app_vm_id(self, vm_id: str) -> str:
        """Return the id of a container's app VM; empty for any other id."""
        return app_vm_id_of(self.objects.find(VM, vm_id))

    def divide(self, event: Event, container_id: str) -> Parts:
        """Divide an account's event for a container. Raises `FormationError` if it would be void."""
        app_vm_id = self.app_vm_id(container_id)
        specs = self._specs_in(app_vm_id)
        container = specs.pop(container_id)
        if isinstance(event, VmCopiesSet):
            event = VmCopiesSet(policy=satisfying_all(self._policies_after(event, container_id).values()))
        if isinstance(event, VmRecovered) and not event.disk_id:
            cell, backups = self.objects.find(VM, app_vm_id), self.vms.copies.sets.get(app_vm_id)
            return divide_emptying(
                event,
                container=container,
                app_vm=self.membership.spec(app_vm_id),
                siblings=list(specs.values()),
                stays=bool(cell and cell.placed and cell.placed[0] == event.node_id),
                head=backups.head if backups else None,
            )
        if isinstance(event, VmRecoveredFromPoint):
            copies, cell = self.vms.copies, self.objects.find(VM, app_vm_id)
            event = restore_of_app_vm(
                event,
                container=container,
                app_vm=self.membership.spec(app_vm_id),
                siblings=list(specs.values()),
                node_id=cell.placed[0] if cell and cell.placed else "",
                service=copies.of_service(container_id),
            )
        return divide(event, container, self.membership.spec(app_vm_id), list(specs.values()))

    def apply(self, op: ValidatedOp, apply_part: Callable[[ValidatedOp], str]) -> str:
        """Apply an ordered operation on a container, and return its void reason."""
        app_vm_id = self.app_vm_id(op.object_id)
        void = self._apply(op, apply_part)
        if not void and isinstance(op.event, SnapshotWished | SnapshotRemoved | VmDeleted):
            for change in memory_snapshot_changes(
                op.event, op.object_id, self.membership.spec(app_vm_id), self._specs_in(app_vm_id)
            ):
                # If the app VM can take no further snapshot, the container's is listed as one without memory.
                apply_part(replace(op, object_id=app_vm_id, event=change))
        return void

    def _apply(self, op: ValidatedOp, apply_part: Callable[[ValidatedOp], str]) -> str:
        assert op.event is not None
        if isinstance(op.event, VmClaimed | VmPinned | VmFailoverConfirmed):
            return "a container has the placement of its app VM"
        if not op.account:
            return apply_part(op)
        if isinstance(op.event, VmDeleted) and not op.event.keeps_volumes:
            return self._delete(op, apply_part)
        try:
            outer, inner = self.divide(op.event, op.object_id)
        except FormationError as exc:
            return exc.message
        if outer is None and inner is op.event:
            return apply_part(op)
        forwarded = replace(op, object_id=self.app_vm_id(op.object_id), event=outer or op.event)
        if not self._is_own_matter(op, outer) and (void := self._void_for_all(forwarded)):
            return f"this changes all of {self.membership.spec(forwarded.object_id).name}: {void}"
        if isinstance(op.event, VmCopiesSet):
            policies, app_vm = self._policies_after(op.event, op.object_id), self.objects.find(VM, forwarded.object_id)
            assert app_vm is not None
            if not (void := apply_part(forwarded)):
                store_policies(app_vm, policies, op.stamp)
                self.objects.touch(VM, forwarded.object_id, app_vm)
            return void
        if isinstance(outer, VmRecoveredFromPoint) and outer.only_volumes is not UNSET:
            if not (void := apply_part(forwarded)):
                self._restart(op)
                self._return_root(op, outer.point)
            return void
        if not isinstance(inner, VmChange):
            return apply_part(forwarded)
        void = self.vms.change(op, inner, together_with=lambda: "" if outer is None else apply_part(forwarded))
        if not void and isinstance(op.event, VmRecovered):
            self.vms.replace_volumes(forwarded, self._private_volumes(op.object_id), None)
        return void

    def _is_own_matter(self, op: ValidatedOp, outer: Event | None) -> bool:
        """Whether a request takes nothing from the other services."""
        if isinstance(outer, VmRecoveredFromPoint) and outer.only_volumes is not UNSET:
            # In the point, a volume of the same name may be another service's.
            service = self.vms.copies.of_service(op.object_id)
            saved = service.in_point(outer.point.number) if service else None
            own = self._private_volumes(op.object_id).intersection(saved.volumes if saved else ())
            return saved is not None and saved.vm_id == op.object_id and own.issuperset(outer.only_volumes)
        return isinstance(op.event, OWN_DISK_EVENTS) or (isinstance(op.event, VmRecovered) and outer is None)

    def _void_for_all(self, op: ValidatedOp) -> str:
        """Return why the signer may not write an operation for an app VM. Its role on all the services counts too."""
        services = (replace(op, object_id=vm_id) for vm_id in self.membership.service_ids(op.object_id))
        return self.void_reason(op) if any(map(self.void_reason, services)) else ""

    def _private_volumes(self, container_id: str) -> frozenset[str]:
        specs = self._specs_in(self.app_vm_id(container_id))
        return private_volumes(specs.pop(container_id), list(specs.values()))

    def _delete(self, op: ValidatedOp, apply_part: Callable[[ValidatedOp], str]) -> str:
        """Delete a container. As with a VM, that detaches its named volumes, unless another container mounts them."""
        app_vm_id, container = self.app_vm_id(op.object_id), self.membership.spec(op.object_id)
        if void := apply_part(op):
            return void
        unused = private_volumes(container, self._specs_in(app_vm_id).values())
        for name in sorted(unused.intersection(self.membership.spec(app_vm_id).named_volumes)):
            apply_part(replace(op, object_id=app_vm_id, event=VolumeDetached(name=name)))
        return ""

    def _policies_after(self, event: VmCopiesSet, container_id: str) -> dict[str, CopyPolicy]:
        app_vm = self.objects.find(VM, app_vm_id := self.app_vm_id(container_id))
        assert app_vm is not None
        return present_policies(app_vm, self._specs_in(app_vm_id)) | {container_id: event.policy}

    def snapshot_restore(self, container_id: str, name: str) -> VmRecoveredFromPoint:
        """Return the event for the app VM that restores a container's snapshot. Raises `FormationError`."""
        container, cell = self.membership.spec(container_id), self.objects.find(VM, container_id)
        if cell is None or cell.placed is None:
            raise ConflictError(f"{container.runs_in} is on no node", hint=f"formation vm why {container.runs_in}")
        event = self.divide(VmRecoveredFromPoint(point=snapshot_point(container, name)), container_id).for_app_vm
        assert isinstance(event, VmRecoveredFromPoint)
        return event

    def follow_restore(self, op: ValidatedOp, event: VmDesired, apply_part: Callable[[ValidatedOp], str]) -> None:
        """Carry out the restore that a container's final start asks for. A start cannot be void, so it fails on the node."""
        if self.app_vm_id(op.object_id) and self._has_won(op):
            failure = event.restore and self._restore(op, event.restore, apply_part)
            self._write(op, replace(self.membership.spec(op.object_id), restore_failure=failure or UNSET))

    def _restore(self, op: ValidatedOp, name: str, apply_part: Callable[[ValidatedOp], str]) -> str:
        """Begin to restore a container's snapshot, or return why that is not possible."""
        app_vm = self.objects.find(VM, app_vm_id := self.app_vm_id(op.object_id))
        assert app_vm is not None
        whole = memory_restore(name, op.object_id, app_vm, self._specs_in(app_vm_id))
        if whole is not None and self._desire(op, whole):
            self._write(op, replace(self.membership.spec(op.object_id), returning=UNSET))
            return ""
        try:
            event = self.snapshot_restore(op.object_id, name)
        except FormationError as exc:
            return exc.message
        if not (void := apply_part(replace(op, object_id=app_vm_id, event=event))):
            self._return_root(op, event.point)
        return void

    def _return_root(self, op: ValidatedOp, point: PointRef) -> None:
        self._write(
            op, with_returning_root(self.membership.spec(op.object_id), point, self.vms.copies.of_service(op.object_id))
        )

    def _restart(self, op: ValidatedOp) -> None:
        """Give a restored container a new generation, so that nobody takes its earlier status for the result."""
        before = self.membership.spec(op.object_id)
        if before.job is None and (after := started_again(before)) != before:
            self._write(op, replace(after, boot_generation=after.generation, restore=""))
            self._start_app_vm(op, VmDesired(desired=after.desired, generation=after.generation))

    def _write(self, op: ValidatedOp, spec: VmSpec) -> None:
        cell, before = self.objects.find(VM, op.object_id), self.membership.spec(op.object_id)
        assert cell is not None
        if spec != before:
            write_spec(cell.fields[""], before, spec, op.stamp)
            self.objects.touch(VM, op.object_id, cell)

    def follow_start(self, op: ValidatedOp, event: VmDesired) -> None:
        """Start a container's app VM with it. Call it when the event is final."""
        if self.app_vm_id(op.object_id) and self._has_won(op):
            self._start_app_vm(op, event)

    def _start_app_vm(self, op: ValidatedOp, event: VmDesired) -> None:
        app_vm_id = self.app_vm_id(op.object_id)
        app_vm = self.objects.find(VM, app_vm_id)
        if app_vm is None:
            return
        start = start_of_app_vm(event, self.membership.spec(app_vm_id), has_ended=_has_ended(app_vm))
        needs_role = self.starts_others(op.object_id)
        if start is not None and not (needs_role and self._void_for_all(replace(op, object_id=app_vm_id))):
            self._desire(op, start)

    def _desire(self, op: ValidatedOp, event: VmDesired) -> bool:
        """Apply an event to a container's app VM. Returns False if that VM has a later one."""
        app_vm = self.objects.find(VM, app_vm_id := self.app_vm_id(op.object_id))
        assert app_vm is not None
        own = app_vm.fields[""]
        if (own.stamp("desired") or op.stamp) > op.stamp:
            return False
        for name, value in event_fields(event).items():
            own.replace(name, value, op.stamp)
        self.objects.touch(VM, app_vm_id, app_vm)
        return True

    def _has_won(self, op: ValidatedOp) -> bool:
        """Whether a start is the container's latest. One that a node has delayed may have been overtaken."""
        cell = self.objects.find(VM, op.object_id)
        return cell is not None and cell.fields[""].stamp("desired") == op.stamp

    def starts_others(self, container_id: str) -> bool:
        """Whether a container's start would also start services that were stopped or paused through their app VM."""
        if not (app_vm_id := self.app_vm_id(container_id)) or self.membership.spec(app_vm_id).desired is Desired.RUNNING:
            return False
        others = (vm_id for vm_id, _ in self.membership.containers(app_vm_id) if vm_id != container_id)
        return any(self.membership.spec(vm_id).desired is not Desired.STOPPED for vm_id in others)

    def _specs_in(self, app_vm_id: str) -> dict[str, VmSpec]:
        return {vm_id: read_spec(cell.fields[""]) for vm_id, cell in self.membership.containers(app_vm_id)}


def _has_ended(cell: ObjectState) -> bool:
    """Whether a VM has stopped or failed since its last start, as after an eviction."""
    status = cell.fields.get(cell.placed[0]) if cell.placed else None
    if status is None or status.get("generation") != cell.fields[""].get("generation"):
        return False
    return status.get("phase") in (VmPhase.STOPPED, VmPhase.FAILED)

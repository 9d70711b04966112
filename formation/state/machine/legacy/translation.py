"""Reads the requests of older clients, which cannot name app VMs, containers and growing disks, as what they mean. Pure.

No node can change a signed request, so every replica does this when it applies one. See `legacy` and `layout` in
`core.spec`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from formation.core.errors import FormationError
from formation.core.event import Event, VmRecoveredFromPoint, VmRedefined, VmRequested, VmSubmitted
from formation.core.event.volumes import VolumeAttached
from formation.core.model.copies import PointRef
from formation.core.model.workload.container import SHARES_DIRECTORY
from formation.core.model.workload.guest import EXPORTS_DIRECTORY
from formation.core.model.workload.member import AppMember
from formation.core.spec import Definition, VmSpec, VolumeSpec, check_vm_spec, definition_of
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.layout import contained_definition
from formation.core.spec.legacy import from_older_form, growth_fields, lost_growth, marked_app_vm, unmarked
from formation.core.spec.sealing import as_offline
from formation.core.spec.service_backups import lone_spec, snapshot_point
from formation.releases import Capability
from formation.state.log.block import ValidatedOp
from formation.state.machine.apps import Apps
from formation.state.machine.copies.rules import CopyRules
from formation.state.machine.object_table import VM, ObjectTable
from formation.state.machine.specs.membership import Membership, app_vm_id_of
from formation.state.machine.specs.vm_changes import read_spec


@dataclass(eq=False)
class Translation:
    """Translates by the final state. The methods accept any event."""

    objects: ObjectTable
    membership: Membership
    apps: Apps
    has_level: Callable[[str], bool]
    copies: CopyRules

    def of_op(self, op: ValidatedOp) -> ValidatedOp:
        """Return an operation with its event translated, or as a void one."""
        if op.void or not isinstance(op.event, VmRequested | VmRedefined | VmRecoveredFromPoint):
            return op
        try:
            return replace(op, event=self.of_event(op.event, op.object_id, op.account))
        except FormationError as exc:
            return replace(op, void=exc.message)

    def of_event(self, event: Event, object_id: str, account: str) -> Event:
        """Return the event that a present client would have sent. Raises `FormationError` if that is invalid."""
        if self.has_level(Capability.APP_VMS.since):
            event = self._for_containers(event, object_id, account)
        if isinstance(event, VmRequested) and self.has_level(Capability.INHERITED_GROWTH.since):
            event = self._with_growth(event)
        if self.has_level(Capability.LASTING_OFFLINE.since):
            event = self._still_offline(event, object_id, account)
        return event

    def _still_offline(self, event: Event, vm_id: str, account: str) -> Event:
        """Only a release or a rollback connects an offline service to the outside. See `specs.offline`."""
        if isinstance(event, VmSubmitted) and event.app:
            newest = self.apps.applying_release(account, event.app.app)
            is_kept = newest is not None and event.app.service in (newest.offline or ())
            return replace(event, guest=as_offline(event.spec).guest) if is_kept else event
        if isinstance(event, VmRedefined) and self._stays_offline(vm_id, event.definition):
            return replace(event, definition=as_offline(event.definition))
        return event

    def _stays_offline(self, vm_id: str, definition: Definition) -> bool:
        cell = self.objects.find(VM, vm_id)
        if cell is None or "" not in cell.fields or not (spec := read_spec(cell.fields[""])).app:
            return False
        if (newest := self.apps.applying_release(cell.owner, spec.app.app)) is not None:
            return spec.app.service in (newest.offline or ())
        return bool(spec.guest and spec.guest.is_offline) and definition != spec.previous

    def _with_growth(self, request: VmRequested) -> VmRequested:
        """Let a clone's disks grow like its source's. Those of a point are known only to the node that decrypts it."""
        source = self.objects.find(VM, request.source.partition("/")[0])
        if source is None or "" not in source.fields:
            return request
        names = lost_growth(request.spec, read_spec(source.fields[""]).growing_disks)
        return replace(request, **growth_fields(request.spec, names)) if names else request

    def _for_containers(self, event: Event, object_id: str, account: str) -> Event:
        if isinstance(event, VmRecoveredFromPoint):
            return replace(event, point=self.copies.stored_point(event.point))
        if isinstance(event, VmSubmitted):
            return self._of_request(event, account)
        if isinstance(event, VmRedefined):
            return self._of_redefinition(event, object_id, account)
        return event

    def _of_request(self, request: VmSubmitted, account: str) -> VmSubmitted:
        """Apply the first rule that does not return None. The order is part of the replicated rules."""
        return (
            self._clone_of_container(request)
            or self._request_from_service_point(request)
            or self._request_in_older_form(request, account)
            or self._request_in_older_release(request, account)
            or request
        )

    def _clone_of_container(self, request: VmSubmitted) -> VmSubmitted | None:
        """A request whose source is a container creates a VM of its own."""
        source_id, _, _ = request.source.partition("/")
        if not app_vm_id_of(self.objects.find(VM, source_id)):
            return None
        return _request_for(self._clone(request.spec))

    def _request_from_service_point(self, request: VmSubmitted) -> VmSubmitted | None:
        """A service's point is stored in its app VM's backup set. The new VM gets the root that the service had then."""
        point = request.from_point
        if not isinstance(point, PointRef):
            return None
        service = self.copies.of_service(point.set_id)
        if not service:
            return None
        service_then = service.in_point(point.number) or service
        return replace(request, from_point=self.copies.stored_point(point), root_of=service_then.vm_id)

    def _request_in_older_form(self, request: VmSubmitted, account: str) -> VmSubmitted | None:
        """A spec that a node has shown in its older form names an app VM or a container by a mark."""
        if not marked_app_vm(request.spec):
            return None
        return _request_for(self._in_app_vm(from_older_form(request.spec), account))

    def _request_in_older_release(self, request: VmSubmitted, account: str) -> VmSubmitted | None:
        """While an older client applies a release, the VMs that it requests for the app take their place in the layout."""
        if not isinstance(request.app, AppMember) or request.runs_in or request.is_app_vm:
            return None
        layout = self.apps.applying_layout(account, request.app.app)
        if layout is None:
            return None
        return _request_for(self._in_app_vm(layout.fitted(request.spec), account))

    def _of_redefinition(self, event: VmRedefined, vm_id: str, account: str) -> VmRedefined:
        """Apply the first rule that does not return None. The order is part of the replicated rules."""
        return self._redefinition_in_older_form(event, vm_id) or self._redefinition_as_own_vm(event, vm_id, account) or event

    def _redefinition_in_older_form(self, event: VmRedefined, vm_id: str) -> VmRedefined | None:
        """A definition that a node has shown in its older form loses its mark."""
        if not marked_app_vm(event.definition):
            return None
        is_container = not self._app_vm_name(vm_id)
        return replace(event, definition=unmarked(event.definition, is_container=is_container))

    def _redefinition_as_own_vm(self, event: VmRedefined, vm_id: str, account: str) -> VmRedefined | None:
        """A definition that drops a container's dependency on its app VM was written for a VM, and is fitted to a container."""
        app_vm_id = app_vm_id_of(self.objects.find(VM, vm_id))
        if not app_vm_id:
            return None
        container, app_vm = self.membership.spec(vm_id), self.membership.spec(app_vm_id)
        if not _depends_on(container, app_vm) or _depends_on(event.definition, app_vm):
            return None
        disks = self._disks_of(container, account)
        return replace(event, definition=contained_definition(event.definition, container, app_vm, disks))

    def _disks_of(self, container: VmSpec, owner: str) -> Collection[str]:
        """Only a release takes a shared volume from a service."""
        if container.app and (layout := self.apps.applying_layout(owner, container.app.app)):
            return layout.disks.get(container.app.service, ())
        return mounted_volumes(container)

    def preparations(self, sent: ValidatedOp, op: ValidatedOp) -> Iterator[ValidatedOp]:
        """Yield the operations that give an app VM the volumes and shares which an older client has asked for a container."""
        wanted: VmSpec | Definition
        if op.event is sent.event:
            return
        if isinstance(sent.event, VmSubmitted) and isinstance(op.event, VmSubmitted):
            app_vm_id, wanted, volumes = op.event.runs_in_id or "", op.event.spec, sent.event.volumes
        elif isinstance(op.event, VmRedefined):
            app_vm_id, wanted, volumes = app_vm_id_of(self.objects.find(VM, op.object_id)), op.event.definition, ()
        else:
            return
        if self._app_vm_name(app_vm_id):
            events = _additions(self.membership.spec(app_vm_id), wanted, volumes)
            yield from (replace(op, object_id=app_vm_id, event=event) for event in events)

    def _clone(self, spec: VmSpec) -> VmSpec:
        """The clone of a container is a VM with its files from the point that is its snapshot."""
        source_id, _, snapshot = spec.source.partition("/")
        point = snapshot_point(self.membership.spec(source_id), snapshot)
        app_vm = self.membership.spec(point.set_id)
        if marked_app_vm(spec):
            spec = unmarked(spec, is_container=True)
        alone = lone_spec(replace(spec, runs_in=app_vm.name), app_vm)
        return replace(
            alone, source="", from_point=point, root_of=source_id, named_volumes=(), only_on=spec.only_on, copies=spec.copies
        )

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


def _depends_on(defined: VmSpec | Definition, app_vm: VmSpec) -> bool:
    return any(each.name == app_vm.name for each in defined.depends_on)


def _additions(app_vm: VmSpec, container: VmSpec | Definition, volumes: Sequence[VolumeSpec]) -> Iterator[Event]:
    for volume in (each for each in volumes if each.name not in app_vm.named_volumes):
        yield VolumeAttached(volume=replace(volume, path=f"{EXPORTS_DIRECTORY}/{volume.name}", is_read_only=False))
    shares = {each.name: each for each in app_vm.shares}
    for share in container.shares:
        if share.name not in shares or (shares[share.name].is_read_only and not share.is_read_only):
            shares[share.name] = replace(share, path=f"{SHARES_DIRECTORY}/{share.name}")
    if set(shares.values()) != set(app_vm.shares):
        ordered = tuple(shares[name] for name in sorted(shares))
        yield VmRedefined(definition=replace(definition_of(app_vm), shares=ordered, require=app_vm.require | container.require))


def _request_for(spec: VmSpec) -> VmSubmitted:
    check_vm_spec(spec)
    return VmSubmitted(**{name: getattr(spec, name) for name in VmSubmitted.__struct_fields__})

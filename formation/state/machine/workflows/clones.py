"""What standing workflows may do to clones. Pure.

1. They touch only VMs and releases that are marked as a clone's, and only volumes and networks with the clone's prefix.
2. A clone that they create is sealed. Each of its services runs what the original's does, and sees the same data in the same
   place, so that it serves nothing that the original would not. Only a rehearsal may have other images.
3. Its data is the original's, and goes only to a node that may have that anyway.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from formation.core.app import Outcome
from formation.core.event import Event, RecordKind, ValuePut, ValueRemoved, VmRequested
from formation.core.event.apps import AppConcluded, AppReleased, AppRemoved
from formation.core.event.volumes import RestoredVolume, VolumeCreated, VolumeDeleted, VolumesRestored
from formation.core.model.activity import release_key
from formation.core.model.restriction import is_within
from formation.core.model.workload.clone import clone_prefix, clone_vm_name, clone_volume_name, original_of
from formation.core.model.workload.workflow import Purpose, Workflow
from formation.core.spec import VmSpec
from formation.core.spec.facts import IMAGE_FIELDS, Service
from formation.state.machine.workflows.changes import NO_STEP
from formation.state.machine.workflows.inventory import Inventory, app_of, content_of
from formation.state.machine.workflows.steps import has_planned_name, is_retirement, spec_after
from formation.state.machine.workflows.updates import follows_tag

_SAME_FIELDS = ("secrets", "env", "shares", "is_app_vm")
_ABSENT_FIELDS = ("source", "from_point", "root_of", "copies", "gpus", "cpu_pin")


@dataclass(eq=False)
class CloneScope:
    """A workflow's authority over the clone with this name."""

    own: Inventory
    workflow: Workflow
    name: str

    def __post_init__(self) -> None:
        self._original, self._prefix = original_of(self.name), clone_prefix(self.name)

    def has_vm(self, vm_id: str) -> bool:
        """Whether a VM is one of the clone's."""
        spec = self.own.vm(vm_id)
        return spec is not None and app_of(spec) == self.name and bool(spec.clone_of)

    def is_subject(self, event: Event, object_id: str) -> bool:
        """Whether an event names only parts of the clone."""
        match event:
            case AppReleased() | AppConcluded() | AppRemoved():
                return event.name == self.name and not self._is_real_app()
            case VolumeCreated():
                return self._has_names(event.name)
            case VolumeDeleted():
                return self._has_names(self.own.volume_name(event.volume_id))
            case VolumesRestored():
                return self._has_names(*(each.name for each in event.volumes))
            case ValuePut() | ValueRemoved():
                key = object_id.partition("/")[2]
                return key.startswith(f"net/{self._prefix}") or (key == release_key(self.name) and not self._is_real_app())
            case VmRequested():
                return app_of(event.spec) == self.name and not self._is_real_app()
        return event.record is RecordKind.VM and self.has_vm(object_id)

    def why_not(self, event: Event, object_id: str) -> str:
        """Return why an event that `is_subject` is outside the scope, or ""."""
        if _is_removal(event):
            return ""
        if self.workflow.purpose is Purpose.EXPIRY:
            return NO_STEP
        match event:
            case AppConcluded() | VolumeCreated():
                return ""
            case ValuePut():
                # A rule, a device or an association would let others into the clone's network.
                parts = object_id.split("/")[1:]
                return "" if parts[0] != "net" or parts[2:3] in ([], ["alias"]) else NO_STEP
            case AppReleased():
                return self._why_not_released(event)
            case VolumesRestored():
                refused = (each.name for each in event.volumes if not self._may_copy(each))
                return next((f"volume {name} would have other data, or an untrusted node" for name in refused), "")
            case VmRequested():
                return self._why_not_created(event.spec)
        before = self.own.vm(object_id)
        if before is None or (after := spec_after(event, before)) is None:
            return NO_STEP
        return "" if after == before else self._why_not_run(Service.of_vm(after))

    def _has_names(self, *names: str) -> bool:
        return all(name.startswith(self._prefix) for name in names)

    def _is_real_app(self) -> bool:
        services = (each for newest in self.own.releases(self.name)[-1:] for each in content_of(newest).services)
        return not all(each.fields.get("clone_of") for each in services)

    @cached_property
    def _members(self) -> dict[str, VmSpec]:
        return self.own.members(self._original)

    @cached_property
    def _originals(self) -> list[Service]:
        services = [each for release in self.own.releases(self._original) for each in content_of(release).services]
        return [*services, *map(Service.of_vm, self._members.values())]

    def _why_not_released(self, event: AppReleased) -> str:
        content = content_of(event)
        if not content.services or not self._has_names(*event.volumes, *content.networks):
            return "the release is not that of a clone"
        return next(filter(None, map(self._why_not_run, content.services)), "")

    def _why_not_created(self, spec: VmSpec) -> str:
        if not has_planned_name(spec) or any(other.name == spec.name for _, other in self.own.vms()):
            return f"{spec.name} is not a free name of the clone"
        if spec.runs_in and not self.has_vm(spec.runs_in_id or ""):
            return f"{spec.runs_in} is not part of the clone"
        return self._why_not_run(Service.of_vm(spec))

    def _why_not_run(self, service: Service) -> str:
        name = service.spec.name[:80]
        if not self._is_sealed(service):
            return f"{name} is not part of a sealed clone"
        restrictions = (each.only_on for each in self._members.values() if each.app and each.app.service == service.name)
        if not all(is_within(service.spec.only_on, only_on) for only_on in restrictions):
            return f"{name} could run on a node that its original may not use"
        originals = [
            each for each in self._originals if each.name == service.name and self._name_of(each) == service.spec.target
        ]
        if not any(self._has_software_of(service, each) for each in originals) or not self._has_access_of(service, originals):
            return f"no kept release of {self._original} has a service like {name}"
        return ""

    def _name_of(self, original: Service) -> str:
        return clone_vm_name(self.name, original.spec.target, original=self._original)

    def _is_sealed(self, service: Service) -> bool:
        spec = service.spec
        return (
            spec.app.app == self.name
            and service.select("clone_of", "is_sealed") == [self._original, True]
            and spec.name.startswith(spec.target)
            and self._has_names(*spec.networks, *spec.named_volumes, *service.aliases)
            and not (
                service.routes or spec.stands_in_for or spec.publish or any(host_port for _, _, host_port in spec.local_ports)
            )
            and not any(service.select(*_ABSENT_FIELDS))
        )

    def _has_software_of(self, service: Service, original: Service) -> bool:
        may_differ = self.workflow.purpose is Purpose.UPDATE and follows_tag(self.own, self.workflow, original)
        fields = _SAME_FIELDS if may_differ else (*_SAME_FIELDS, *IMAGE_FIELDS)
        is_same = service.select(*fields) == original.select(*fields) and service.process == original.process
        return is_same and is_within(service.spec.only_on, original.spec.only_on)

    def _has_access_of(self, service: Service, originals: list[Service]) -> bool:
        mounts = {copy for each in originals for mount in each.mounts for copy in self._copies_of(*mount)}
        ports = {port for each in originals for port in each.guest_ports}
        return service.mounts <= mounts and service.guest_ports <= ports

    def _copies_of(self, volume: str, path: str, subpath: str) -> Iterator[tuple[str, str, str]]:
        """The paths that Formation chooses end with their volume's name."""
        copy = clone_volume_name(self.name, volume)
        for name in (volume, copy):
            yield name, path, subpath
            yield name, path.removesuffix(volume) + copy, subpath

    def _may_copy(self, restored: RestoredVolume) -> bool:
        source = self._sources.get(restored.name)
        if source is None or restored.node_id not in self._trusted_nodes:
            return False
        if restored.point is None:
            # Its node takes only a file that has the name of the clone's volume.
            return all(
                each.disk_id != restored.disk_id or self._has_names(each.name) for each in self.own.volumes.records.values()
            )
        volume = self.own.volume(source)
        return restored.source_name == source and volume is not None and bool(self.own.history(volume, restored.point.set_id))

    @cached_property
    def _sources(self) -> dict[str, str]:
        """The original's volumes, by the names of their copies."""
        names = {name for each in self._originals for name in each.spec.named_volumes}
        return {clone_volume_name(self.name, name): name for name in sorted(names)}

    @cached_property
    def _trusted_nodes(self) -> set[str]:
        """The runner of a drill has only encrypted backups. That of an update could read all data anyway."""
        trusted = {volume.node_id for name in self._sources.values() if (volume := self.own.volume(name))}
        for vm_id, spec in self._members.items():
            backups = self.own.backups.get(vm_id)
            trusted.update([self.own.node_of(vm_id)], backups.holders if backups and spec.failover_s else ())
        if self.workflow.purpose is Purpose.UPDATE:
            trusted.update([self.workflow.runner], self.workflow.nodes)
        return trusted


def _is_removal(event: Event) -> bool:
    is_down = isinstance(event, AppConcluded) and event.outcome is Outcome.REMOVED
    return is_down or is_retirement(event) or isinstance(event, AppRemoved | VolumeDeleted | ValueRemoved)

"""Plans what concerns an app VM and its containers together. Pure.

A record never enters or leaves an app VM. It is deleted before the services' own steps, which then create it again.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from operator import attrgetter

from msgspec.structs import asdict, replace

from formation.apps.planning.app_vm_restart import why_app_vm_restarts
from formation.apps.planning.contents import (
    container_volumes_of,
    may_run_on,
    named_volumes_of,
    services_of,
    specs_of,
    unnamed_volumes,
)
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.apps.planning.origins import planned_origins
from formation.apps.planning.service_planner import ServicePlanner
from formation.apps.planning.steps import Action, ChangeVm, Problem, Step, TakePoint, Target
from formation.core.app import volume_paths
from formation.core.event.volumes import VolumeDetached
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.own_names import own_name, own_volume, own_volumes
from formation.core.spec import VmPhase, VmSpec
from formation.core.spec.containers import mounted_volumes

_WHOLE_VM_SETTINGS = (("failover_s", "when_cut_off"), ("copies",), ("only_on",), ("sleep_after_s",))


@dataclass(eq=False)
class ContainerPlanner:
    """`wanted` has the specs of the services that are being deployed, by VM name."""

    target: Target
    wanted: Mapping[str, VmSpec]
    observed: Observed

    def __post_init__(self) -> None:
        self._app_vm = self.observed.app_vm
        self._next = next((spec for spec in self.wanted.values() if spec.is_app_vm), None)
        self._is_deleted = self._app_vm is not None and self._is_app_vm_deleted(self._app_vm)
        self.moves = dict(self._moves())
        """Why each service that changes its VM does so."""
        self.early_volumes, self._late_volumes = self._leaving_volumes()
        """The volumes that leave the app VM before the services' steps, and after them."""

    def must_go_first(self, vm: ObservedVm) -> bool:
        """Whether a record is deleted before the services' steps."""
        name = service_of(vm.spec)
        return name not in self.target.untouched and (name in self.moves or bool(vm.spec.runs_in and self._is_deleted))

    def why_stopped(self, vm: ObservedVm) -> str:
        """Return why a container stops before the services' steps; empty if it does not."""
        if self._app_vm and self._next and why_app_vm_restarts(self._app_vm, self._next, self.target, self.observed):
            return "its app VM restarts"
        own = mounted_volumes(vm.spec)
        after = self.wanted.get(vm.spec.stands_in_for or vm.spec.name)
        given_up = own - mounted_volumes(after) if after else own
        others = [spec for spec in self.wanted.values() if spec is not after]
        # Two versions of a renamed database must not have its files open at once.
        leaving = own.intersection(self.early_volumes)
        for spec in others:
            leaving |= given_up & self._gained(spec)
        if leaving:
            return f"it gives up volume {min(leaving)}"
        sent = {each.mount.volume for each in self.target.sends}
        fetched = {each.mount.volume for each in self.target.fetches}
        changing = (sent & container_volumes_of(others)) | fetched
        if names := own & changing:
            return f"files change in volume {own_volume(min(names), planned_origins(self.target, self.observed))}"
        return ""

    def backups(self, deleted: Collection[ObservedVm]) -> list[Step]:
        """Return the points to take before services change their VMs, with or without a copy policy."""
        holders = [self.observed.enclosing(vm) for vm in deleted if self.moves and volume_paths(vm.spec)]
        names = dict.fromkeys(vm.spec.name for vm in holders if vm.has_named_disks)
        return [TakePoint(name) for name in names]

    def last_steps(self) -> list[Step]:
        """Detach the volumes that nothing mounts any more. Until then, a failed update can go back to them."""
        return detach_volumes(self._app_vm, self._late_volumes, is_required=False) if self._app_vm else []

    def problems(self) -> Iterator[Problem]:
        """Yield what keeps the services from getting their VMs."""
        for vm in self.observed.members():
            name = vm.spec.name
            outer = self.observed.enclosing(vm)
            loses_volume = not vm.is_finished and mounted_volumes(vm.spec) & {*self.early_volumes, *self._late_volumes}
            if vm.spec.runs_in and service_of(vm.spec) in self.target.untouched and (self._is_deleted or loses_volume):
                message = (
                    f"{own_name(name)} is not being deployed, but would lose its {'app VM' if self._is_deleted else 'volume'}"
                )
                yield Problem(message, f"deploy it too, or delete it: formation vm delete {name}")
            added = mounted_volumes(vm.spec).intersection(unnamed_volumes(outer.spec))
            if added and service_of(vm.spec) in self.moves and not self._is_deleted:
                hint = f"run formation volume keep {name} {min(added)}, and mount it in the Compose file as an external volume"
                yield Problem(
                    f"{own_name(name)} would leave its app VM without volume "
                    f"{own_volume(min(added), self.observed.origins)}, which was added by hand",
                    hint,
                )
            gives_volume = self._next and set(vm.spec.named_volumes) & self._gained(self._next)
            is_needed = service_of(vm.spec) in self.moves or gives_volume
            if is_needed and outer.phase is VmPhase.UNKNOWN and volume_paths(vm.spec):
                hint = f"start that node, or start the VM from its copy: formation vm recover {outer.spec.name}"
                yield Problem(f"{own_name(name)} and its data are on {outer.node}, which is unreachable", hint)
        if self._next is not None:
            yield from _scattered_volumes(self._next, self.observed)

    def _is_app_vm_deleted(self, vm: ObservedVm) -> bool:
        if service_of(vm.spec) in self.target.untouched:
            return False
        service = next((each for each in self.target.services if each.spec.is_app_vm and each.spec.app == vm.spec.app), None)
        if service is None:
            return True
        planner = ServicePlanner(service, self.target, self.observed, restart_reason="", updated=())
        return planner.plan().action is Action.REPLACE

    def _moves(self) -> Iterator[tuple[str, str]]:
        for vm in self.observed.members():
            if why := self._why_moved(vm):
                yield service_of(vm.spec), why

    def _why_moved(self, vm: ObservedVm) -> str:
        after = next((spec for spec in self.wanted.values() if spec.app == vm.spec.app), None)
        if after is None:
            return ""
        if after.runs_in != vm.spec.runs_in:
            return "it moves into the app VM" if after.runs_in else "it moves to a VM of its own"
        return "its app VM is replaced" if after.runs_in and (self._is_deleted or self._app_vm is None) else ""

    def _leaving_volumes(self) -> tuple[list[str], list[str]]:
        if self._app_vm is None or self._next is None:
            return [], []
        has = self._app_vm.spec
        leaving = [name for name in has.named_volumes if name not in self._next.named_volumes]
        claimed = named_volumes_of(self.wanted.values())
        is_full = len(has.volumes) + len(self._gained(self._next)) > APP_VM_VOLUME_COUNT_MAX
        # The default failover of a VM without data must not apply while it still has volumes.
        early = [name for name in leaving if name in claimed or is_full or not self._next.volumes]
        return early, [name for name in leaving if name not in early and not self._is_deleted]

    def _gained(self, spec: VmSpec) -> set[str]:
        vm = self.observed.vms.get(spec.name)
        return set(volume_paths(spec)).difference(volume_paths(vm.spec) if vm else ())


def detach_volumes(app_vm: ObservedVm, names: Collection[str], *, is_required: bool) -> list[Step]:
    """Return the steps that take volumes from a running app VM. `is_required` is that of the point with their last writes."""
    name = app_vm.spec.name
    point = TakePoint(name, is_kept=False, is_required=is_required and app_vm.has_copies)
    detachments = [ChangeVm(name, VolumeDetached(name=volume)) for volume in names]
    return [point, *detachments] if names and app_vm.needs_last_point else [*detachments]


def _scattered_volumes(app_vm: VmSpec, observed: Observed) -> Iterator[Problem]:
    """Say how to bring an app VM's volumes together on a node that it may use, preferably the one with most of the data."""
    homes = {name: observed.home_of(name) for name in app_vm.named_volumes if observed.home_of(name)}
    usable = [node_id for node_id, labels in observed.node_labels.items() if may_run_on(app_vm, node_id, labels)]
    present = observed.app_vm.spec.named_volumes if observed.app_vm else ()
    if not usable or homes.keys() <= set(present):
        return

    def weight_on(node_id: str) -> int:
        return sum(1 + observed.volumes[name].used_mib for name in homes if homes[name] == node_id)

    best = max(usable, key=weight_on)
    node = observed.node_labels[best]["node"]
    away = [name for name in homes if homes[name] != best]
    commands = []
    for name in away:
        vm = observed.vm_by_id(observed.volumes[name].vm_id)
        action = f"vm migrate {vm.spec.name}" if vm else f"volume recover {name}"
        commands.append(f"formation {action} --to {node}")
    if away:
        lacking = own_volumes(away, observed.origins)
        message = f"{own_name(app_vm.name)} needs all of its volumes on one node, but {node} lacks {lacking}"
        yield Problem(message, f"move the data first: {' && '.join(dict.fromkeys(commands))}")


def with_settings_of_others(target: Target, observed: Observed) -> Target:
    """Keep what `vm update` has set on an app VM, if it may have been for a service that the target leaves alone.

    A setting that this release or an unfinished one changes is still applied.
    """
    app_vm, applied = observed.app_vm, observed.applied
    others = [vm.spec for vm in observed.members() if vm.spec.runs_in and service_of(vm.spec) in target.untouched]
    wanted = next((each for each in target.services if each.spec.is_app_vm), None)
    if app_vm is None or applied is None or wanted is None or all(spec.job for spec in others):
        return target
    recent = specs_of(services_of(release for release in observed.releases if release.number >= applied.number))
    has = app_vm.spec
    if has.next_failover:
        has = replace(has, **asdict(has.next_failover))
    kept: dict[str, object] = {}
    for fields in _WHOLE_VM_SETTINGS:
        setting = attrgetter(*fields)
        if {setting(spec) for spec in recent if spec.is_app_vm} == {setting(wanted.spec)}:
            kept |= {field: getattr(has, field) for field in fields}
    if wanted.spec.shares or any(each.spec.has_attachments for each in target.services):
        kept.pop("sleep_after_s", None)
    changed = replace(wanted, spec=replace(wanted.spec, **kept))
    return dataclasses.replace(target, services=tuple(changed if each is wanted else each for each in target.services))

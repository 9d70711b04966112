"""Plans the steps for one service. Pure.

An update that starts first creates a stand-in with the new definition, redefines the real VM once the stand-in serves, and
deletes the stand-in once the real VM serves again. Replicas stand in for each other, and are redefined one at a time.

A stand-in is deleted with all that it has written, so only a service that can write to no mount of its own gets one.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import replace

from formation.apps.planning import changes
from formation.apps.planning.app_vm_restart import why_app_vm_restarts
from formation.apps.planning.contents import (
    container_volumes_of,
    copied_mounts,
    dependency_names,
    shared_mounts,
    unnamed_volumes,
)
from formation.apps.planning.grouping import namespace_owners
from formation.apps.planning.observed import Observed, ObservedRoute, ObservedVm, target_of
from formation.apps.planning.origins import planned_origins
from formation.apps.planning.steps import (
    Action,
    AttachVolume,
    AwaitReplicas,
    AwaitVm,
    ChangeVm,
    CreateVm,
    DeleteVm,
    Problem,
    RedefineVm,
    SendData,
    ServicePlan,
    SetAliases,
    SetRoute,
    StartVm,
    Step,
    StopVm,
    TakePoint,
    Target,
)
from formation.core.app import Route, ServiceRelease, is_file_server
from formation.core.event import NetworkDetached, VmFailoverSet, VmScaled, VmSleepSet
from formation.core.event.volumes import VolumeDetached
from formation.core.failover import policy_of, runs_when_cut_off
from formation.core.model.ingress import Publication, choose_private, choose_redirect
from formation.core.model.restriction import permits
from formation.core.model.workload.guest import SharedMount
from formation.core.model.workload.member import ONE_OFF_KEPT_COUNT_MAX
from formation.core.own_names import own_name, own_volume
from formation.core.spec import FAILOVER_S_DEFAULT, Desired, PortMap, VmPhase, VmSpec, VolumeSpec, WhenCutOff
from formation.core.spec.architectures import images_of, running_architecture
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.definition import replicas_of
from formation.core.spec.lan import is_on_host_network, lan_options
from formation.core.spec.mounts import seen_at

# The memory that most nodes let a guest without a limit see.
_USUAL_CEILING_MIB = 4096
# A service shows the first of these that applies to one of its VMs.
_PRECEDENCE = (Action.REPLACE, Action.UPDATE, Action.CREATE, Action.START, Action.CHANGE, Action.WAIT, Action.KEEP)


class ServicePlanner:
    """Collects the steps of one service. `updated` has the services that are updated before it. Call `plan` once."""

    def __init__(
        self, service: ServiceRelease, target: Target, observed: Observed, *, restart_reason: str, updated: Collection[str]
    ) -> None:
        self.problems: list[Problem] = []
        self.losses: list[str] = []
        self.notes: list[str] = []
        self._service = service
        self._target = target
        self._observed = observed
        self._restart_reason = restart_reason
        self._restarts_with = [name for name in target.restarts_with.get(service.name, ()) if name in updated]
        owners = namespace_owners(service.spec)
        self._restarts_with += [each.name for each in target.services if each.spec.name in owners and each.name in updated]
        members = observed.members(service.name)
        self._vms = {vm.spec.name: vm for vm in members if not vm.spec.stands_in_for}
        self._stand_ins = [vm for vm in members if vm.spec.stands_in_for and not vm.is_one_off]
        self._specs = [self._completed(spec) for spec in replicas_of(service.spec)]
        self._early: list[Step] = []
        """What needs no restart, and the new version may depend on."""
        self._main: list[Step] = []
        self._late: list[Step] = []
        self._actions = {Action.KEEP}
        self._changes: list[str] = []
        self._updated: list[ObservedVm] = []
        self._created: set[str] = set()
        self._strategy = self._why = ""

    def plan(self) -> ServicePlan:
        """Return the plan, and fill in `problems`, `losses` and `notes`."""
        existing = [(self._vms[spec.name], spec) for spec in self._specs if spec.name in self._vms]
        # Replicas that do not serve go first, and standby ones last, so that they can replace one that fails.
        for vm, spec in sorted(existing, key=lambda pair: (pair[0].is_standby, pair[0].is_serving)):
            self._plan_existing(vm, spec)
        self._plan_scaling(existing)
        for spec in self._specs:
            if spec.name not in self._vms:
                self._actions.add(Action.CHANGE if self._vms else Action.CREATE)
                if self._vms:
                    self._changes.append("replicas")
                self._create(spec)
        if (scaling := self._specs[0].scaling) is not None:
            running_count = sum(vm.phase is VmPhase.RUNNING for vm, _ in existing)
            if self._main or running_count < scaling.replicas_min:
                self._actions.add(Action.WAIT)
                self._main.append(AwaitReplicas(self._specs[0]))
        self._plan_names()
        self._plan_stand_in()
        if self._is_dependency():
            self._main = [_as_needed(step) for step in self._main]
        if self._service.name in self._target.stopped and not any(_runs(vm) for vm in self._vms.values()):
            self._keep_stopped()
        if self._target.started and Action.CREATE in self._actions:
            # A first release has no earlier data to save.
            self._main = [step for step in self._main if not isinstance(step, TakePoint)]
        return ServicePlan(
            name=self._service.name,
            action=next(action for action in _PRECEDENCE if action in self._actions),
            steps=(*self._early, *self._main, *self._late),
            changes=tuple(dict.fromkeys(self._changes)),
            strategy=self._strategy,
            why=self._why,
        )

    def _is_dependency(self) -> bool:
        """Whether a service of the target depends on this one."""
        name = target_of(self._specs[0])
        return any(name in dependency_names(service.spec) for service in self._target.services)

    def _keep_stopped(self) -> None:
        steps: list[Step] = []
        for step in self._main:
            steps += _without_start(step)
        self._main = steps
        self._actions -= {Action.START, Action.WAIT}

    def _completed(self, spec: VmSpec) -> VmSpec:
        """Return a spec with the mounts, sizes and policy that follow from what exists."""
        return self._with_default_policy(self._with_real_sizes(self._with_added_mounts(spec)))

    def _with_added_mounts(self, spec: VmSpec) -> VmSpec:
        """A container keeps a volume that its owner has added by hand, as a VM does."""
        vm = self._vms.get(spec.name)
        if vm is None or not (spec.runs_in and spec.guest and vm.spec.guest):
            return spec
        added = unnamed_volumes(self._observed.enclosing(vm).spec)
        mounts = (*spec.guest.shared, *(each for each in vm.spec.guest.shared if each.volume in added))
        return replace(spec, guest=replace(spec.guest, shared=mounts))

    def _own_volume(self, name: str) -> str:
        return own_volume(name, planned_origins(self._target, self._observed))

    def _with_real_sizes(self, spec: VmSpec) -> VmSpec:
        """Volumes do not shrink, and the file does not decide the size of an external one."""
        volumes = []
        for volume in spec.volumes:
            found = self._observed.volumes.get(volume.name) if volume.name in spec.named_volumes else None
            is_own = volume.name in self._target.volumes
            if found is not None and is_own and found.size_gib > volume.size_gib and not found.is_growing:
                self.notes.append(
                    f"volume {self._own_volume(volume.name)} keeps its {found.size_gib}GiB, because volumes do not shrink"
                )
            keeps_size = found is not None and (not is_own or found.size_gib > volume.size_gib)
            volumes.append(replace(volume, size_gib=found.size_gib) if found is not None and keeps_size else volume)
        return replace(spec, volumes=tuple(volumes))

    def _with_default_policy(self, spec: VmSpec) -> VmSpec:
        """A service without data keeps running when cut off. A VM that has a policy keeps it, unless the file had set it."""
        if spec.when_cut_off is not None or not runs_when_cut_off(spec):
            return spec
        vm = self._vms.get(spec.name)
        applied = self._observed.applied.services if self._observed.applied else ()
        was_chosen = any(each.name == self._service.name and each.spec.when_cut_off is not None for each in applied)
        if vm is not None and vm.spec.job is not None:
            # The VM is still a job when its policy would change.
            return spec
        if vm is None or was_chosen or not runs_when_cut_off(vm.spec):
            return replace(spec, when_cut_off=WhenCutOff.RUN)
        return replace(spec, when_cut_off=(vm.spec.next_failover or policy_of(vm.spec)).when_cut_off)

    def _create(self, spec: VmSpec) -> None:
        self._created.add(spec.name)
        sends = self._sends(spec)
        has_succeeded = self._service.name in self._target.succeeded
        if not has_succeeded:
            self._main += self._points_before_job(spec)
        if spec.runs_in:
            self._main += [*self._points_of_container(spec), *sends]
            sends = []
        self._main.append(CreateVm(spec, has_succeeded, is_stopped=bool(sends)))
        if spec.scaling is None:
            self._main += [SetAliases(network, spec.name, names) for network, names in self._service.aliases.items() if names]
            if sends:
                self._main += [*sends, StartVm(spec.name)]
            self._main.append(AwaitVm(spec, must_serve=any(vm.is_serving for vm in self._vms.values())))

    def _sends(self, spec: VmSpec) -> list[SendData]:
        if spec.runs_in:
            own = (each for each in self._target.sends if each.mount.volume in mounted_volumes(spec))
            return [dataclasses.replace(each, name=spec.runs_in, container=self._service.name) for each in own]
        volumes = () if spec.is_app_vm else spec.named_volumes
        return [dataclasses.replace(each, name=spec.name) for each in self._target.sends if each.mount.volume in volumes]

    def _plan_existing(self, vm: ObservedVm, spec: VmSpec) -> None:
        redefined = changes.definition_changes(vm.spec, spec)
        is_recreated = self._service.name in self._target.recreated
        if why := self._why_replaced(vm, spec):
            self._actions.add(Action.REPLACE)
            self._changes += redefined
            self._why = why
            self.losses += lost_with(vm)
            self._main += retire(vm, has_successor=True)
            self._create(spec)
            return
        self._plan_live_changes(vm, spec)
        if spec.is_app_vm:
            self._plan_app_vm(vm, spec)
            return
        detached, attached = changes.volume_changes(vm.spec, spec)
        self._changes += redefined
        self._changes += [f"detaches volume {self._own_volume(each.name)} from {seen_at(vm.spec, each)}" for each in detached]
        self._changes += [f"mounts volume {self._own_volume(each.name)} at {seen_at(spec, each)}" for each in attached]
        sends = self._sends(spec)
        if redefined and not (is_recreated or spec.job or changes.needs_restart(vm.spec, spec)):
            self._actions.add(Action.CHANGE)
            self._early.append(RedefineVm(spec, has_trial=vm.is_on_trial, has_fresh_root=False))
            redefined = []
        elif is_recreated and not redefined:
            redefined = ["a fresh root disk"]
            self._changes += redefined
        has_fresh_root = self._service.name not in self._target.kept_roots
        if redefined and has_fresh_root and vm.spec.snapshots and not spec.runs_in:
            self.problems.append(
                Problem(
                    f"{own_name(spec.name)} has snapshots, which depend on the root disk that an update replaces",
                    f"remove them first: formation vm snapshot list {spec.name}",
                )
            )
        if not (redefined or detached or attached or sends):
            self._plan_repair(vm, spec)
            return
        self._actions.add(Action.UPDATE)
        self._updated.append(vm)
        steps: list[Step] = [*self._points_before_job(spec)]
        if detached or attached or sends:
            steps.append(StopVm(spec.name))
        steps += [TakePoint(spec.name)] if vm.has_copies else self._points_of_container(spec)
        steps += [ChangeVm(spec.name, VolumeDetached(name=volume.name)) for volume in detached]
        steps += [AttachVolume(spec.name, volume) for volume in attached]
        if redefined:
            # Only a definition that has worked is worth going back to.
            has_worked = vm.has_been_up or self._observed.applied is not None
            has_trial = has_worked and spec.job is None and not (vm.is_standby or vm.is_finished)
            has_trial = has_trial and self._service.name not in self._target.full_roots
            steps.append(RedefineVm(spec, has_trial=has_trial, has_fresh_root=has_fresh_root))
        steps += [*sends, StartVm(spec.name)]
        if not vm.is_standby:
            steps.append(AwaitVm(spec, must_serve=vm.is_serving and bool(spec.scaling)))
        self._main += steps

    def _plan_app_vm(self, vm: ObservedVm, spec: VmSpec) -> None:
        """Its root disk has the containers' files, so it is never a fresh one. `containers` plans when volumes leave."""
        detached, attached = changes.volume_changes(vm.spec, spec)
        redefined = changes.definition_changes(vm.spec, spec)
        steps: list[Step] = []
        for text in redefined:
            self._note_change(text)
        for volume in detached:
            self._note_change(f"detaches volume {self._own_volume(volume.name)}")
        if why_app_vm_restarts(vm, spec, self._target, self._observed):
            self._actions.add(Action.UPDATE)
            self._updated.append(vm)
            steps.append(StopVm(spec.name))
        for volume in attached:
            self._note_change(f"attaches volume {self._own_volume(volume.name)}")
            steps.append(AttachVolume(spec.name, volume))
        if redefined:
            steps.append(RedefineVm(spec, has_trial=False, has_fresh_root=False))
        if steps:
            self._main += [*steps, StartVm(spec.name), AwaitVm(spec)]
        else:
            self._plan_repair(vm, spec)

    def _why_replaced(self, vm: ObservedVm, spec: VmSpec) -> str:
        """Return why the VM must make way for a new one. If its data prevents that, record the problem instead."""
        name = spec.name
        kept = [volume for volume in vm.spec.named_volumes if volume in spec.named_volumes]
        if self._service.name in self._target.succeeded and vm.needs_start and not vm.has_completed:
            return "an interruption has left its success unrecorded"
        if spec.runs_in:
            return ""
        if vm.phase is VmPhase.UNKNOWN:
            if not vm.spec.volumes and not vm.spec.snapshots:
                return f"its node {vm.node} is unreachable"
            wait = "wait for its failover, " if vm.spec.failover_s else ""
            hint = f"{wait}start that node, or start the VM from its copy: formation vm recover {name}"
            self.problems.append(Problem(f"{own_name(name)} and its data are on {vm.node}, which is unreachable", hint))
            return ""
        architecture = running_architecture(vm.spec)
        if architecture not in images_of(spec):
            if not (kept and vm.node_id):
                return f"it no longer has an image for linux/{architecture}"
            hint = f"use an image for linux/{architecture}, or move the data to a new volume"
            self.problems.append(
                Problem(f"{own_name(name)} has data from linux/{architecture}, and its new image is not for that", hint)
            )
            return ""
        why = self._why_not_on(vm, spec) if vm.node_id else ""
        if why:
            if not kept:
                return why
            lift = f"formation vm update {name} --anywhere, then " if vm.spec.only_on else ""
            hint = f"move it with its data first: {lift}formation vm migrate {name} --to NODE"
            self.problems.append(Problem(f"{own_name(name)} cannot stay where it is: {why}", hint))
            return ""
        fixed = changes.fixed_changes(vm.spec, spec)
        return f"a change of {' and '.join(fixed)} needs a new VM" if fixed else ""

    def _why_not_on(self, vm: ObservedVm, spec: VmSpec) -> str:
        if not permits(spec.only_on, vm.node_id):
            return f"its node {vm.node} is no longer permitted"
        labels = self._observed.node_labels.get(vm.node_id, {})
        for key, value in spec.require.items():
            if vm.spec.require.get(key) != value and labels.get(key) != value:
                return f"its node {vm.node} lacks the label {key}={value}"
        for name in spec.named_volumes:
            volume = self._observed.volumes.get(name)
            if volume is not None and name not in vm.spec.named_volumes and volume.node_id not in ("", vm.node_id):
                return f"its new volume {self._own_volume(name)} is on {volume.node}"
        for other in self._observed.vms.values():
            if other.node_id != vm.node_id or other.spec.app == spec.app:
                continue
            if spec.apart and spec.apart != vm.spec.apart and other.spec.apart == spec.apart:
                return f"its node {vm.node} also has {own_name(other.spec.name)}, of the group {spec.apart}"
        return ""

    def _plan_live_changes(self, vm: ObservedVm, spec: VmSpec) -> None:
        for text, event in changes.live_changes(vm.spec, spec, self._observed.origins):
            self._note_change(text)
            # The default failover of a VM without data must not apply while it still has its volumes.
            is_late = isinstance(event, VmFailoverSet) and bool(vm.spec.volumes) and not spec.volumes
            # Nor can a VM be set to sleep while it is still a job or has its shared directories.
            is_late = is_late or (isinstance(event, VmSleepSet) and bool(event.sleep_after_s))
            (self._late if is_late else self._early).append(ChangeVm(spec.name, event))
        if changes.loses_backups(vm.spec, spec):
            self.losses.append(f"the backups of {spec.name} that the shorter retention does not keep")
        for network in vm.spec.networks:
            if network not in spec.networks:
                self._note_change(f"leaves network {network}")
                self._late.append(ChangeVm(spec.name, NetworkDetached(name=network)))

    def _plan_repair(self, vm: ObservedVm, spec: VmSpec) -> None:
        is_scheduled = spec.job is not None and bool(spec.job.schedule)
        is_idle = is_scheduled or vm.is_standby
        if vm.is_finished and not is_scheduled:
            return
        if vm.spec.desired is not Desired.RUNNING or vm.spec.is_in_maintenance or (vm.has_ended and not is_idle):
            self._actions.add(Action.START)
            state = "it has failed" if vm.phase is VmPhase.FAILED else f"it is {vm.phase}"
            state = "it was left in maintenance" if vm.spec.is_in_maintenance else state
            self._why = "it has not succeeded" if spec.job and not is_scheduled else state
            self._main += [*self._points_before_job(spec), StartVm(spec.name)]
            if not is_idle:
                self._main.append(AwaitVm(spec))
        elif (self._restarts_with or vm.retries_first_boot) and not (is_idle or spec.job):
            self._actions.add(Action.START)
            self._why = f"it restarts after an update of {self._restarts_with[0]}" if self._restarts_with else vm.reason
            must_serve = vm.is_serving and bool(spec.scaling)
            self._main += [StartVm(spec.name, is_restart=True), AwaitVm(spec, must_serve=must_serve)]
        elif vm.is_failing and vm.is_current and not vm.is_on_trial and self._was_applied():
            # It has worked with this definition, so it must not hold up the other services.
            self.notes.append(f"{own_name(spec.name)} is unchanged, but has a problem: {vm.reason}")
        elif not is_idle and (vm.is_on_trial or vm.phase is not VmPhase.RUNNING or spec.job or vm.is_failing):
            self._actions.add(Action.WAIT)
            self._why = "its update is on trial" if vm.is_on_trial else vm.reason or f"it is {vm.phase}"
            self._main.append(AwaitVm(spec))
        elif self._service.name in self._target.started and not (is_idle or spec.is_app_vm):
            self._actions.add(Action.WAIT)
            self._main.append(AwaitVm(spec))

    def _was_applied(self) -> bool:
        services = self._observed.applied.services if self._observed.applied else ()
        own = self._service
        return any(each.name == own.name and not changes.needs_restart(each.spec, own.spec) for each in services)

    def _plan_scaling(self, existing: Sequence[tuple[ObservedVm, VmSpec]]) -> None:
        """The first replica's policy governs the service, so it changes first."""
        for vm, spec in existing:
            if spec.scaling and vm.spec.scaling != spec.scaling and spec.name not in self._created:
                self._note_change("replicas")
                self._main.append(ChangeVm(spec.name, VmScaled(scaling=spec.scaling)))

    def _plan_names(self) -> None:
        spec = self._specs[0]
        name = target_of(spec)
        is_service = spec.scaling is not None
        if is_service or name not in self._created:
            key = name if is_service else self._vms[name].record.vm_id
            for network in dict.fromkeys((*self._service.aliases, *self._observed.networks)):
                names = self._service.aliases.get(network, ())
                if set(names) != set(self._observed.networks.get(network, {}).get(key, ())):
                    self._note_change("aliases")
                    (self._early if names else self._late).append(SetAliases(network, name, names, is_service))
        for route in self._service.routes:
            found = self._observed.routes.get(route.key)
            to = self._publication(route, found)
            if found is None or found.to != to:
                self._note_change(f"route {route.key}")
                # A new VM counts as serving only once the port of its route is open, so the route comes first.
                (self._late if self._vms or found else self._early).insert(0, SetRoute(route.key, to))

    def _publication(self, route: Route, found: ObservedRoute | None) -> Publication:
        """Return where a route is to lead. The options that the file does not set depend on the existing route."""
        name = target_of(self._specs[0])
        to = Publication(target=name, port=route.port, tls_port=route.tls_port, tells_client=route.has_proxy_protocol)
        before = found.to if found else None
        asked = route.redirects if isinstance(route.redirects, bool) else None
        redirects = choose_redirect(route.key, to, asked=asked, before=before) and not self._observed.nodes_without_sizing
        is_private = choose_private(asked=route.is_private if isinstance(route.is_private, bool) else None, before=before)
        return dataclasses.replace(to, redirects=redirects, is_private=is_private)

    def _plan_stand_in(self) -> None:
        """Choose the strategy, and wrap the steps in the life of a stand-in. Stand-ins of an interrupted update are used up."""
        leftovers = list(self._stand_ins)
        self.losses += lost_with_all(leftovers)
        if leftovers and self._why_other_data():
            self._note_change("removes a left-over stand-in")
            self._early[:0] = [DeleteVm(vm.spec.name) for vm in leftovers]
            self.losses += self._lost_writes(leftovers)
            leftovers = []
        # A worker may never open the port that its image exposes, and then never counts as serving.
        must_serve = any(vm.is_serving for vm in (*self._vms.values(), *leftovers))
        if self._updated:
            self._choose_strategy(must_serve=must_serve)
        before: list[Step] = []
        if self._strategy == "start-first":
            wanted = self._stand_in(self._specs[0])
            usable = [vm for vm in leftovers if _can_stand_in(vm, wanted)][:1]
            # One that serves may be all that does, so it stays until the end.
            useless = [vm for vm in leftovers if vm not in usable and not vm.is_serving]
            leftovers = [vm for vm in leftovers if vm not in usable and vm not in useless]
            wanted = replace(wanted, name=usable[0].spec.name if usable else self._stand_in_name(wanted, useless))
            before += [DeleteVm(vm.spec.name) for vm in useless]
            if not usable:
                before.append(CreateVm(wanted))
            before.append(AwaitVm(wanted, must_serve=must_serve))
            # A route to another port must change while both versions run.
            if routes := [step for step in self._late if isinstance(step, SetRoute)]:
                before += [*routes, before[-1]]
            self._late = [*(step for step in self._late if step not in routes), DeleteVm(wanted.name)]
        elif leftovers:
            self._note_change("removes a left-over stand-in")
        if (before and must_serve) or any(vm.is_serving for vm in leftovers):
            self._main = [AwaitVm(step.spec, must_serve=True) if isinstance(step, AwaitVm) else step for step in self._main]
            if not self._main:
                names = [vm.spec.name for vm in self._vms.values() if vm.is_up]
                self._main = [AwaitVm(each, must_serve=True) for each in self._specs if each.name in names]
        self._main[:0] = before
        self._late += [DeleteVm(vm.spec.name) for vm in leftovers]

    def _lost_writes(self, stand_ins: Sequence[ObservedVm]) -> Iterator[str]:
        """Describe what stand-ins of version 0.2.0 wrote to their root disks in place of the volume of a copied path."""
        kept: set[str] = set()
        for vm in self._vms.values():
            kept.update(volume.path for volume in vm.spec.volumes)
        for vm in stand_ins:
            for mount in copied_mounts(vm.spec):
                if not mount.is_read_only and mount.path in kept:
                    yield f"what the stand-in {vm.spec.name} has written to {mount.path} (save it with formation vm cp)"

    def _choose_strategy(self, *, must_serve: bool) -> None:
        up_count = sum(vm.is_up for vm in self._vms.values())
        why = self._why_no_stand_in(is_up=up_count > 0 or must_serve)
        if up_count > 1:
            self._strategy = "rolling"
            self._why = ""
        elif why:
            self._strategy = "restart"
            self._why = why
        else:
            ports = ", ".join(sorted(changes.fixed_ports(self._specs[0])))
            self._strategy = "start-first"
            self._why = f"port {ports} is closed while it restarts" if ports else ""

    def _why_no_stand_in(self, *, is_up: bool) -> str:
        spec = self._specs[0]
        if spec.job is not None:
            return "it is a job"
        if self._service.name in self._target.full_roots:
            return "its root disk is full, so its files there are discarded first, and no revert brings them back"
        if spec.is_app_vm:
            why = why_app_vm_restarts(self._updated[0], spec, self._target, self._observed)
            return f"{why}, so all of its services restart too"
        if namespace_owners(spec) or any(spec.name in namespace_owners(each.spec) for each in self._target.services):
            return "it shares a namespace with another service"
        if is_file_server(spec):
            return "it is the file server, so the services that share its volumes wait meanwhile"
        if why := self._why_other_data():
            return why
        if len(self._observed.one_offs(self._service.name)) > ONE_OFF_KEPT_COUNT_MAX:
            return "it has too many one-offs"
        if spec.gpus:
            return "it has a GPU"
        if lan_options(spec).links or is_on_host_network(spec):
            return "two versions cannot have the same address and ports"
        if spec.serial_devices:
            return "it has a serial device"
        if spec.on_host:
            return "two versions cannot use the host's devices or namespaces at once"
        outer = self._observed.vms.get(spec.runs_in or "")
        if outer is not None and 2 * spec.memory_mib > max(outer.spec.memory_mib, _USUAL_CEILING_MIB):
            return "its app VM may lack the memory for two versions"
        if not self._service.may_start_first and spec.guest and spec.guest.writes_to_shared:
            return "it writes to a shared volume, and update_config.order is not start-first"
        if not self._service.may_start_first:
            return "update_config.order is stop-first"
        return self._restart_reason if is_up else "it is not running now"

    def _why_other_data(self) -> str:
        """Return why a stand-in would not have the service's data, by its new definition or by one that runs."""
        if self._service.name in self._target.kept_roots:
            return "it keeps its root disk"
        specs = [self._specs[0], *(vm.spec for vm in (*self._vms.values(), *self._stand_ins))]
        volumes: list[VolumeSpec] = []
        for spec in specs:
            volumes += spec.volumes
        if names := [volume.name for volume in volumes] or self._unshared_volumes(specs):
            return f"its data is in volume {self._own_volume(names[0])}"
        if any(spec.outside_paths for spec in specs):
            return "it writes to a shared directory"
        for spec in specs:
            for mount in copied_mounts(spec):
                if not mount.is_read_only:
                    return f"it can write to {mount.path}, which is mounted without :ro"
        if len({frozenset(_writable_shared_mounts(spec)) for spec in specs}) > 1:
            return "its shared volumes change"
        return ""

    def _unshared_volumes(self, specs: Sequence[VmSpec]) -> list[str]:
        """Return the volumes that are about to get files, and those in which a container expects no second writer."""
        left_out = {self._service.name, *self._target.untouched}
        shared = container_volumes_of(each.spec for each in self._target.services if each.name not in left_out)
        names = [each.mount.volume for each in self._sends(specs[0])]
        for spec in specs:
            if spec.runs_in and spec.guest and spec.guest.writes_to_shared:
                names += [mount.volume for mount in _writable_shared_mounts(spec) if mount.volume not in shared]
        return names

    def _stand_in(self, spec: VmSpec) -> VmSpec:
        return replace(
            spec,
            stands_in_for=target_of(spec),
            publish=tuple(PortMap(port.guest_port, port.transport, 0) for port in spec.publish),
            local_ports=(),
            copies=None,
            failover_s=0 if spec.runs_in else FAILOVER_S_DEFAULT,
            when_cut_off=None,
            apart="",
            replica=0,
            scaling=None,
        )

    def _stand_in_name(self, spec: VmSpec, deleted: Sequence[ObservedVm]) -> str:
        others = [vm.spec for vm in self._observed.vms.values() if vm not in deleted]
        others += [service.spec for service in self._target.services]
        taken = {other.name for other in others} | {target_of(other) for other in others}
        stem = spec.stands_in_for
        name = f"{stem}-next"
        while name in taken or len(name) > 63:
            name = f"{stem[:51]}-{hashlib.sha256(name.encode()).hexdigest()[:6]}-next"
        return name

    def _points_before_job(self, spec: VmSpec) -> Iterator[Step]:
        """Yield the points to take of a job's dependencies, whose data a migration changes.

        That includes indirect dependencies, such as a database behind a connection pool.
        """
        if spec.job is None or spec.job.schedule:
            return
        specs = {target_of(service.spec): service.spec for service in self._target.services}
        names = dependency_names(spec)
        # The list grows while it is read.
        for name in names:
            if name in specs:
                names += [other for other in dependency_names(specs[name]) if other not in names]
            vm = self._observed.vms.get(name)
            if vm is None or vm.spec.is_app_vm:
                continue
            if vm.has_copies:
                yield TakePoint(name)
            else:
                yield from self._points_of_container(vm.spec)

    def _points_of_container(self, spec: VmSpec) -> list[Step]:
        """A release takes one point of the app VM, before the first container that could change its data."""
        outer = self._observed.vms.get(spec.runs_in or "")
        if outer is None or not outer.has_copies or mounted_volumes(spec).isdisjoint(outer.spec.named_volumes):
            return []
        return [TakePoint(outer.spec.name, container=spec.name)]

    def _note_change(self, text: str) -> None:
        self._actions.add(Action.CHANGE)
        if self._vms:
            self._changes.append(text)


def retire(vm: ObservedVm, *, stops_first: bool = False, has_successor: bool = False) -> list[Step]:
    """Return the steps that delete a VM. Its last writes are copied first, which no node can do once it is deleted."""
    name = vm.spec.name
    if vm.needs_last_point:
        return [StopVm(name), TakePoint(name, is_kept=False, is_required=has_successor and vm.has_copies), DeleteVm(name)]
    # A container's volumes may be detached next.
    return [StopVm(name), DeleteVm(name)] if (stops_first or mounted_volumes(vm.spec)) and vm.node_id else [DeleteVm(name)]


def lost_with(vm: ObservedVm) -> list[str]:
    """Describe the data that is deleted with a VM. An app's VM has such data only if someone added it by hand."""
    spec = vm.spec
    own = [f"volume {name} of {spec.name}" for name in unnamed_volumes(spec)]
    return [*own, *(f"snapshot {snapshot.name} of {spec.name}" for snapshot in spec.snapshots)]


def lost_with_all(vms: Iterable[ObservedVm]) -> list[str]:
    """Describe the data that is deleted with these VMs."""
    losses = []
    for vm in vms:
        losses += lost_with(vm)
    return losses


def _writable_shared_mounts(spec: VmSpec) -> list[SharedMount]:
    return [mount for mount in shared_mounts(spec) if not mount.is_read_only]


def _as_needed(step: Step) -> Step:
    """Return what a step becomes for a service that others depend on."""
    return dataclasses.replace(step, is_needed=True) if isinstance(step, AwaitVm) else step


def _runs(vm: ObservedVm) -> bool:
    return vm.spec.desired is Desired.RUNNING and not (vm.has_ended or vm.spec.is_in_maintenance)


def _without_start(step: Step) -> list[Step]:
    """Return what a step becomes for a service that stays stopped."""
    if isinstance(step, CreateVm):
        return [dataclasses.replace(step, is_stopped=True)]
    if isinstance(step, RedefineVm):
        return [StopVm(step.spec.name), step]
    if isinstance(step, SendData) and not step.container:
        return [step, StopVm(step.name)]
    return [] if isinstance(step, StartVm | AwaitVm | AwaitReplicas) else [step]


def _can_stand_in(vm: ObservedVm, wanted: VmSpec) -> bool:
    is_same = not changes.definition_changes(vm.spec, wanted) and not any(changes.live_changes(vm.spec, wanted, {}))
    is_alive = vm.spec.desired is Desired.RUNNING and not vm.has_ended and vm.phase is not VmPhase.UNKNOWN
    return is_same and is_alive and vm.spec.stands_in_for == wanted.stands_in_for

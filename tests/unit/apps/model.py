"""A model of an account, on which the planner's steps are applied without nodes."""

import dataclasses
from itertools import count

from msgspec.structs import asdict, replace

from formation.apps.engine.scopes import change_scope
from formation.apps.planning import steps
from formation.apps.planning.observed import Observed, ObservedRoute, ObservedVm, ObservedVolume
from formation.apps.planning.planner import plan_release
from formation.apps.planning.release import request_for
from formation.apps.planning.steps import Target
from formation.apps.planning.targets import event_of
from formation.client.trees.sealed_paths import open_app
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease
from formation.core.crypto.keys import KeyPair
from formation.core.event import VmFailoverSet, VmRedefined
from formation.core.event.volumes import VolumeAttached, VolumeDetached
from formation.core.model.copies import CopyPolicy
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.scaling import Scaling
from formation.core.spec import (
    Desired,
    Placement,
    VmPhase,
    VmRecord,
    VmSpec,
    VmStatus,
    VolumeSpec,
    check_vm_spec,
    definition_of,
    with_definition,
)
from formation.core.spec.facts import Service, unpack_grants
from formation.state.machine.specs.vm_changes import changed_spec, with_policy
from formation.state.machine.workflows.steps import has_planned_name, spec_after

KEY = KeyPair.generate()
APP = "shop"


def image(version):
    return f"sha256:{version:064x}"


def service(name, version=1, *, volumes=None, after=(), replicas=1, routes=(), may_start_first=True, **fields):
    """`volumes` maps names to paths."""
    if volumes:
        mounts = tuple(VolumeSpec(name=volume, size_gib=fields.get("disk_gib", 1), path=at) for volume, at in volumes.items())
        fields = {"volumes": mounts, "named_volumes": tuple(volumes), "copies": CopyPolicy(), "failover_s": 0} | fields
    if replicas > 1:
        scaling = Scaling(service=f"{APP}-{name}", replicas_min=replicas, replicas_max=replicas)
        fields |= {"scaling": scaling, "replica": 1}
    spec = VmSpec(
        name=f"{APP}-{name}" + "-1" * (replicas > 1),
        image=image(version),
        image_name=f"{name}:{version}",
        app=AppMember(app=APP, service=name),
        depends_on=tuple(Dependency(name=f"{APP}-{other}") for other in after),
        **{"vcpus": 1, "memory_mib": 512, "disk_gib": 1, "networks": (APP,)} | fields,
    )
    aliases = dict.fromkeys(spec.networks, (name,))
    return ServiceRelease(name=name, spec=spec, aliases=aliases, routes=tuple(routes), may_start_first=may_start_first)


def target(*services, **more):
    volumes = {volume.name: volume.size_gib for each in services for volume in each.spec.volumes}
    networks = tuple(sorted({name for each in services for name in each.spec.networks}))
    return Target(services=services, **{"volumes": volumes, "networks": networks} | more)


def volumes_of(spec):
    return {*spec.named_volumes, *(mount.volume for mount in (spec.guest.shared if spec.guest else ()))}


class World:
    """Asserts that each step is one that the cluster would accept."""

    def __init__(self, *services):
        self.vms, self.volumes, self.networks, self.routes, self.app = {}, {}, {}, {}, None
        self._ids, self.older_nodes = count(), ()
        self._sent, self._grants = set(), None
        if services:
            self.up(target(*services))

    @property
    def observed(self):
        networks = {name: dict(aliases) for name, aliases in self.networks.items()}
        labels = {"n1": {"node": "n1"}}
        return Observed(
            name=APP,
            app=self.app and open_app(self.app, KEY),
            sealed_app=self.app,
            vms=dict(self.vms),
            volumes=dict(self.volumes),
            networks=networks,
            routes=dict(self.routes),
            node_labels=labels,
            nodes_without_sizing=self.older_nodes,
            share_adding_nodes=frozenset(() if self.older_nodes else labels),
        )

    def plan(self, *services, **more):
        return plan_release(target(*services, **more), self.observed)

    def record(self, wanted):
        self._sent.clear()
        self._grants = unpack_grants(change_scope(self.observed, wanted).grants)
        event = event_of(wanted, self.observed, KEY, origin="here")
        content, before = event.content, self.app or AppRecord(owner="me", name=APP, releases=())
        release = AppRelease(number=event.after + 1, created_ms=0, **asdict(content))
        volumes = tuple(sorted({*before.volumes, *event.volumes}))
        self.app = replace(before, releases=(*before.releases, release), volumes=volumes)

    def conclude(self, outcome):
        self._grants = None
        self.app = replace(self.app, releases=(*self.app.releases[:-1], replace(self.app.releases[-1], outcome=outcome)))

    def up(self, wanted):
        plan = plan_release(wanted, self.observed)
        assert not plan.problems
        self.record(wanted)
        for step in plan.steps:
            self.apply(step)
        self.conclude(Outcome.APPLIED)

    def set(self, name, spec=None, **state):
        vm = self.vms[name]
        self.vms[name] = dataclasses.replace(vm, record=replace(vm.record, spec=check_vm_spec(spec or vm.spec)), **state)

    def add_vm(self, spec):
        assert spec.name not in self.vms
        placement = Placement(node_id="n1", why="", hlc=0, fence=(0, 0), expires_ms=1)
        status = VmStatus(phase=VmPhase.RUNNING, has=spec.resources)
        vm_id = f"vm-{next(self._ids)}"
        record = VmRecord(vm_id=vm_id, owner="me", trace_id="", created_ms=0, spec=spec, placement=placement, status=status)
        self.vms[spec.name] = ObservedVm(record=record, phase=VmPhase.BOOTING, node="n1")
        for volume in spec.volumes:
            self._attach(volume, vm_id)

    def _attach(self, volume, vm_id):
        assert not self.volumes[volume.name].vm_id
        assert self.volumes[volume.name].size_gib <= volume.size_gib
        self.volumes[volume.name] = ObservedVolume(size_gib=volume.size_gib, vm_id=vm_id, is_growing=bool(volume.is_growing))

    def _detach(self, name):
        self.volumes[name] = dataclasses.replace(self.volumes[name], vm_id="")

    def _containers(self, name):
        return [vm for vm in self.vms.values() if vm.spec.runs_in == name]

    def _check_mounts(self, spec):
        if spec.runs_in:
            outer = self.vms[spec.runs_in].spec
            assert volumes_of(spec) <= {each.name for each in outer.volumes}, "a container would start without its data"
            assert {each.name for each in spec.shares} <= {each.name for each in outer.shares}

    def delete_vm(self, name):
        assert not self._containers(name)
        for volume in self.vms.pop(name).spec.named_volumes:
            self._detach(volume)

    def _change(self, name, event):
        spec = self.vms[name].spec
        if isinstance(event, VolumeDetached):
            assert spec.desired is Desired.STOPPED or spec.is_app_vm
            assert all(vm.has_ended for vm in self._containers(name) if event.name in volumes_of(vm.spec))
            volumes = tuple(volume for volume in spec.volumes if volume.name != event.name)
            self.set(name, replace(spec, volumes=volumes, named_volumes=tuple(volume.name for volume in volumes)))
            self._detach(event.name)
            return
        if isinstance(event, VmFailoverSet):
            self.set(name, with_policy(spec, event.policy))
        else:
            self.set(name, changed_spec(spec, event, has_live_shares=not self.older_nodes))
        for volume in self.vms[name].spec.volumes:
            self.volumes[volume.name] = dataclasses.replace(self.volumes[volume.name], size_gib=volume.size_gib)

    def _settle(self, name):
        assert self.vms[name].spec.desired is Desired.RUNNING
        self._check_mounts(self.vms[name].spec)
        is_job = self.vms[name].spec.job is not None
        phase = VmPhase.STOPPED if is_job else VmPhase.RUNNING
        self.set(name, phase=phase, is_serving=not is_job, is_on_trial=False, has_completed=is_job)

    def _needs(self, step):
        """Return the facts that the release's scope must have for a step."""
        match step:
            case steps.CreateVm():
                assert has_planned_name(step.spec)
                return Service.of_vm(request_for(step.spec).spec).facts()
            case steps.ChangeVm():
                name, event = step.name, step.event
            case steps.AttachVolume():
                name, event = step.name, VolumeAttached(volume=step.volume)
            case steps.RedefineVm():
                name, event = step.spec.name, VmRedefined(definition=definition_of(step.spec))
            case _:
                return set()
        before = self.vms[name].spec
        return Service.of_vm(spec_after(event, before)).facts() - Service.of_vm(before).facts()

    def apply(self, step):
        for needed in self._needs(step) if self._grants else ():
            assert needed.fingerprint in self._grants, needed
        booting = {"phase": VmPhase.BOOTING, "is_serving": False, "has_completed": False}
        match step:
            case steps.CreateNetwork():
                assert self.networks.setdefault(step.name, {}) == {}
            case steps.RemoveNetwork():
                assert all(step.name not in vm.spec.networks for vm in self.vms.values())
                del self.networks[step.name]
            case steps.CreateVolume():
                assert step.name not in self.volumes
                self.volumes[step.name] = ObservedVolume(size_gib=step.size_gib, is_growing=step.is_growing)
            case steps.CreateVm():
                assert set(step.spec.networks) <= self.networks.keys()
                self.add_vm(check_vm_spec(step.spec))
                if step.is_stopped:
                    self.apply(steps.StopVm(step.spec.name))
            case steps.SendData() | steps.FetchData():
                users = (vm for vm in self.vms.values() if step.mount.volume in volumes_of(vm.spec))
                is_repeated = isinstance(step, steps.SendData) and step.container and step.mount in self._sent
                assert is_repeated or all(vm.has_ended or vm.spec.is_app_vm for vm in users), "a service could write meanwhile"
                self._sent.add(step.mount)
                assert step.mount.volume in self.vms[step.name].spec.named_volumes
            case steps.ChangeVm():
                self._change(step.name, step.event)
            case steps.AttachVolume():
                spec, volume = self.vms[step.name].spec, step.volume
                assert spec.desired is Desired.STOPPED or spec.is_app_vm
                self.set(
                    step.name, replace(spec, volumes=(*spec.volumes, volume), named_volumes=(*spec.named_volumes, volume.name))
                )
                self._attach(volume, self.vms[step.name].record.vm_id)
            case steps.RedefineVm():
                spec = with_definition(self.vms[step.spec.name].spec, definition_of(step.spec))
                assert not (spec.is_app_vm and step.has_fresh_root)
                boots = step.has_fresh_root and spec.desired is Desired.RUNNING
                self.set(spec.name, spec, is_on_trial=step.has_trial, **(booting if boots else {}))
            case steps.StopVm():
                spec = replace(self.vms[step.name].spec, desired=Desired.STOPPED)
                self.set(step.name, spec, phase=VmPhase.STOPPED, is_serving=False)
            case steps.StartVm():
                vm = self.vms[step.name]
                if vm.has_ended:
                    self.set(step.name, replace(vm.spec, desired=Desired.RUNNING), **booting)
            case steps.AwaitVm():
                assert definition_of(self.vms[step.spec.name].spec) == definition_of(step.spec)
                self._settle(step.spec.name)
            case steps.AwaitReplicas():
                for name, vm in self.vms.items():
                    if vm.spec.scaling == step.spec.scaling:
                        self._settle(name)
            case steps.DeleteVm():
                for aliases in self.networks.values():
                    aliases.pop(self.vms[step.name].record.vm_id, None)
                self.delete_vm(step.name)
            case steps.SetAliases():
                key = step.name if step.is_service else self.vms[step.name].record.vm_id
                self.networks[step.network][key] = step.names
                if not step.names:
                    del self.networks[step.network][key]
            case steps.SetRoute(to=None):
                del self.routes[step.key]
            case steps.SetRoute():
                self.routes[step.key] = ObservedRoute(is_own=True, to=step.to)
            case _:
                assert isinstance(step, steps.TakePoint)

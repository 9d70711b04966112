"""Describes a plan's services, volumes, networks and routes, as `formation plan -o json` prints them. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from formation.apps.deploy.data.history import path_volumes
from formation.apps.deploy.plan_parts import PlannedFiles, PlannedRelease
from formation.apps.deploy.sources import Source
from formation.apps.planning.architectures import standby_notes
from formation.apps.planning.capacity import amounts_of, total_of
from formation.apps.planning.observed import service_of
from formation.apps.planning.steps import CreateNetwork, CreateVolume, RemoveNetwork, SendData, ServicePlan, SetRoute
from formation.compose.names import is_data_volume
from formation.core.app import BindMount, volume_paths
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.sizing import MILLIS_PER_CPU, format_vcpus
from formation.core.spec import PortMap, VmSpec, VolumeSpec
from formation.core.spec.architectures import images_of
from formation.core.spec.definition import replicas_of
from formation.core.spec.mirrors import MIRROR_ORIGIN, mirror_name
from formation.core.spec.mounts import seen_at
from formation.core.spec.size_text import describe_size
from formation.core.spec.visitors import relayed_ranges
from formation.core.units import MIB, format_size

Row = dict[str, Any]


@dataclass(frozen=True, slots=True)
class PlanDetails:
    """The sections of `AppPlan.as_dict`."""

    name: str
    release: PlannedRelease
    files: PlannedFiles | None

    def services(self) -> list[Row]:
        """Describe each service except the app VM."""
        app_vms = self._app_vm_names()
        return [self._service(each) for each in self.release.plan.services if each.name not in app_vms]

    def app_vm(self) -> Row | None:
        """Describe the app VM, if the app has or would have one."""
        app_vms = self._app_vm_names()
        return next((self._service(each) for each in self.release.plan.services if each.name in app_vms), None)

    def volumes(self) -> list[Row]:
        """Describe the volumes that the app has or would have."""
        specs, mounts = self._running_specs(), self._volume_mounts()
        paths = path_volumes(self.release.observed)
        origins = paths | self._volume_origins()
        return [
            {
                "name": name,
                "action": action,
                "size_gib": self._volume_size_gib(name),
                "is_growing": _is_growing(name, specs),
                "origin": origins.get(name, ""),
                "is_bind_mount": name in paths or is_data_volume(name),
                "mount": mounts.get(name, ""),
            }
            for name, action in sorted(self._volume_actions().items())
        ]

    def networks(self) -> list[Row]:
        """Describe the networks that would be created or removed."""
        actions: dict[str, str] = {}
        docker_names = dict(self.release.observed.network_table.docker_names)
        if self.files is not None:
            actions = dict.fromkeys(self.files.networks.created, "create")
            docker_names.update(self.files.networks.docker_names)
        for step in self.release.plan.steps:
            if isinstance(step, CreateNetwork | RemoveNetwork):
                actions[step.name] = "create" if isinstance(step, CreateNetwork) else "remove"
        rows = []
        for name, action in actions.items():
            docker_name = docker_names[name][0] if name in docker_names else name
            rows.append({"name": name, "action": action, "docker_name": docker_name})
        return rows

    def routes(self) -> list[Row]:
        """Describe the routes that would be created or removed."""
        return [_route(step) for step in self.release.plan.steps if isinstance(step, SetRoute)]

    def total(self) -> Row:
        """Add up the resources. Jobs count only with their disks, because they end."""
        specs = self._running_specs()
        lasting = total_of(amounts_of(spec) for spec in specs if spec.job is None)
        return {
            "vm_count": sum(not spec.runs_in for spec in specs),
            "vcpus": -(-lasting[0] // MILLIS_PER_CPU),
            "cpu_millis": lasting[0],
            "memory_mib": lasting[1],
            "disk_gib": sum(amounts_of(spec)[2] for spec in specs),
        }

    def image_notes(self) -> list[str]:
        """Return the notes about the services' images and copied files."""
        sources, target = self._sources, self.release.target
        acting = {service.name for service in self.release.plan.services if service.steps}
        notes: list[str] = []
        for name, source in sources.items():
            if name in acting:
                notes += [f"{name}: {note}" for note in source.copies.notes]
        for source in sources.values():
            notes += source.notes
        for service in target.services:
            if service.name not in target.untouched:
                widening = sources[service.name].widening if service.name in sources else ""
                notes += standby_notes(service, self.release.observed, widening)
        if any(source.work and not source.local for source in sources.values()):
            notes.append("an image that is yet to be pulled or built may declare further volumes, or prove to be unchanged")
        return notes

    @property
    def _sources(self) -> Mapping[str, Source]:
        return self.files.sources.by_service if self.files else {}

    def _running_specs(self) -> list[VmSpec]:
        """Return the VMs and containers that would run."""
        specs: list[VmSpec] = []
        for service in self.release.target.services:
            specs += _first_replicas(service.spec)
        return specs

    def _app_vm_names(self) -> set[str]:
        specs = self._running_specs() + [vm.spec for vm in self.release.observed.members()]
        return {service_of(spec) for spec in specs if spec.is_app_vm}

    def _specs_of(self, name: str) -> list[VmSpec]:
        """Return the replicas that a service would have, or its present ones if it would be removed."""
        for service in self.release.target.services:
            if service.name == name:
                return _first_replicas(service.spec)
        return [vm.spec for vm in self.release.observed.members(name)]

    def _service(self, plan: ServicePlan) -> Row:
        specs = self._specs_of(plan.name)
        first = specs[0]
        source = self._sources.get(plan.name)
        copied = source.service.copied if source else ()
        bind_mounts = source.service.bind_mounts if source else ()
        vms = [self._vm(spec) for spec in specs]
        return {
            "name": plan.name,
            "action": str(plan.action),
            "strategy": plan.strategy,
            "why": plan.why,
            "changes": list(plan.changes),
            "image": first.image_name,
            "image_action": source.work if source else "",
            "architectures": sorted(images_of(first)),
            "is_job": first.job is not None,
            "schedule": first.job.schedule if first.job else "",
            "vcpus": first.vcpus,
            "memory_mib": first.memory_mib,
            "size": _limits_text(first) if first.runs_in else describe_size(first),
            "runs_in": first.runs_in or "",
            "grouping_reason": self.release.target.grouping_reasons.get(plan.name, ""),
            "vms": vms,
            "ports": [*map(_port_text, first.publish), *map(str, relayed_ranges(first))],
            "local_ports": list(map(_port_text, first.local_ports)),
            "copied": [{"source": str(each.source), "path": each.path} for each in copied],
            "bind_mounts": [_bind_mount(first, each) for each in bind_mounts],
            "receives": self._received_data(plan),
        }

    def _vm(self, spec: VmSpec) -> Row:
        return {"name": spec.name, "nodes": list(self.release.placement.get(spec.runs_in or spec.name, ()))}

    def _received_data(self, plan: ServicePlan) -> list[str]:
        """Name the data that a service is sent. Each container that uses some has a step, but only the first step sends it."""
        first: dict[BindMount, SendData] = {}
        for step in self.release.plan.steps:
            if isinstance(step, SendData):
                first.setdefault(step.mount, step)
        return [step.text for step in first.values() if step in plan.steps]

    def _created_volumes(self) -> set[str]:
        return {step.name for step in self.release.plan.steps if isinstance(step, CreateVolume)}

    def _volume_actions(self) -> dict[str, str]:
        target, created = self.release.target, self._created_volumes()
        actions = dict.fromkeys(self.release.observed.own_volumes, "unused")
        actions |= dict.fromkeys(target.external_volumes, "external")
        actions |= {name: "create" if name in created else "keep" for name in target.volumes}
        return actions

    def _volume_size_gib(self, name: str) -> int:
        present = self.release.observed.volumes.get(name)
        return max(present.size_gib if present else 0, self.release.target.volumes.get(name, 0))

    def _volume_origins(self) -> dict[str, str]:
        """Return what declares each volume, as far as the files tell."""
        origins: dict[str, str] = {}
        if self.files is not None:
            origins = dict.fromkeys(self._created_volumes(), "declared by the image")
            origins |= {volume.name: volume.origin for volume in self.files.definition.volumes}
        origins[mirror_name(self.name)] = MIRROR_ORIGIN
        return origins

    def _volume_mounts(self) -> dict[str, str]:
        """Return `SERVICE:PATH` for each mounted volume. Of an app VM's volumes, that is the first container's mount."""
        specs = self._running_specs()
        mounts = {}
        for spec in specs:
            for volume in spec.volumes:
                mounts[volume.name] = _mount_text(spec, volume)
        containers = [spec for spec in specs if spec.runs_in]
        for spec in reversed(containers):
            for name, path in volume_paths(spec).items():
                mounts[name] = _mount_text(spec, VolumeSpec(name=name, size_gib=1, path=path))
        mounts.pop(mirror_name(self.name), None)
        return mounts


def _first_replicas(spec: VmSpec) -> list[VmSpec]:
    """Return the replicas that run before any scaling."""
    count = spec.scaling.replicas_min if spec.scaling else 1
    return list(replicas_of(spec)[:count])


def _is_growing(volume: str, specs: list[VmSpec]) -> bool:
    return any(volume in spec.growing_disks for spec in specs)


def _mount_text(spec: VmSpec, volume: VolumeSpec) -> str:
    return f"{service_of(spec)}:{seen_at(spec, volume)}"


def _route(step: SetRoute) -> Row:
    if step.to:
        return {"name": step.key, "action": "create", "to": step.to.target}
    return {"name": step.key, "action": "remove", "to": ""}


def _bind_mount(spec: VmSpec, mount: BindMount) -> Row:
    return {"source": mount.source, "kind": str(mount.kind), "volume": mount.volume, "mounted": _mounted_parts(spec, mount)}


def _port_text(port: PortMap) -> str:
    return f"{port.host_port or 'any'}:{port.guest_port}/{port.transport}"


def _mounted_parts(spec: VmSpec, mount: BindMount) -> list[str]:
    """Return the paths that a service mounts, which may be inside the one that has the volume."""
    whole = f"{hidden_path(mount.volume)}/{mount.subpath}".removesuffix("/")
    subpaths = {each.subpath for each in (spec.guest and spec.guest.bound) or () if each.source == whole}
    return [f"{mount.source}/{each}".removesuffix("/") for each in sorted(subpaths)] or [mount.source]


def _limits_text(spec: VmSpec) -> str:
    limit_mib = spec.guest.container.memory_limit_mib if spec.guest and spec.guest.container else 0
    limit_millis = spec.effective_sizing.cpu_limit_millis
    limits = [format_vcpus(limit_millis)] if limit_millis else []
    limits += [format_size(limit_mib * MIB)] if limit_mib else []
    return f"at most {' and '.join(limits)}" if limits else "CPU and memory as needed"

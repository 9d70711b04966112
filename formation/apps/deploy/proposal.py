"""A plan as its user sees it: what would be pulled, built, created, changed and removed, where, and how large it is."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from formation.apps.deploy.data.history import path_volumes
from formation.apps.deploy.data.request import Request
from formation.apps.engine.origins import origins_of_app, origins_of_services
from formation.apps.engine.progress import Reporter
from formation.apps.planning.architectures import offers, standby_notes
from formation.apps.planning.capacity import amounts_of, total_of
from formation.apps.planning.observed import Observed, service_of
from formation.apps.planning.steps import (
    CreateNetwork,
    CreateVolume,
    Plan,
    Problem,
    RemoveNetwork,
    SendData,
    ServicePlan,
    SetRoute,
    Target,
)
from formation.compose.names import is_data_volume
from formation.compose.own_names import Origins
from formation.core.app import BindMount, volume_paths
from formation.core.errors import ConflictError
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

if TYPE_CHECKING:
    from formation.apps.access.plan import AccessPlan
    from formation.apps.deploy.folders.plan import FolderPlan
    from formation.apps.deploy.network.networks import NetworkPlan
    from formation.apps.deploy.sources import Source, Sources, WhilePulling
    from formation.apps.updates.control import PolicyPlan
    from formation.compose.definition import AppDefinition


@dataclass(frozen=True, slots=True, kw_only=True)
class AppPlan:
    """What `Apps.apply` would do. `as_dict` gives the details."""

    name: str
    questions: tuple[str, ...] = ()
    """What would be lost or replaced. Such a plan is applied only with `yes`."""
    may_be_other_project: bool = False
    """One of the questions is whether the app belongs to another project of the same name."""
    cautions: tuple[str, ...] = ()
    """What may be a mistake, but is usual in scripts. The CLI asks about it only on a terminal."""
    outside_paths: tuple[Path, ...] = ()
    """What the app would first get from outside its project. That too is asked about only on a terminal."""
    rollback_of: int = 0
    command: str = ""
    """The command that makes this plan again, which is shown if the release is interrupted. Only its paths are private."""
    target: Target = field(repr=False)
    observed: Observed = field(repr=False)
    plan: Plan = field(repr=False)
    placement: Mapping[str, tuple[str, ...]] = field(repr=False)
    origin: str = field(repr=False)
    definition: AppDefinition | None = field(default=None, repr=False)
    sources: Sources | None = field(default=None, repr=False)
    folders: FolderPlan | None = field(default=None, repr=False)
    networks: NetworkPlan | None = field(default=None, repr=False)
    access: AccessPlan | None = field(default=None, repr=False)
    updates: PolicyPlan | None = field(default=None, repr=False)
    request: Request = field(default_factory=Request, repr=False)
    data_questions: tuple[str, ...] = field(default=(), repr=False)
    """Those of `questions` that are asked again once the images are known."""
    plan_unconfirmed: Callable[[], AppPlan] | None = field(default=None, repr=False, compare=False)
    """Plans again without optional permissions, and with volumes in place of the empty directories that it would offer."""
    plan_again: Callable[[], AppPlan] | None = field(default=None, repr=False, compare=False)
    """Plans the same files for the app as it is now."""
    make_images: Callable[[Reporter, WhilePulling | None], AppPlan | None] | None = field(
        default=None, repr=False, compare=False
    )
    """Pulls and builds what is missing. If the images call for another plan, it returns that."""
    move: Callable[..., tuple[int, bool]] | None = field(default=None, repr=False, compare=False)
    """Applies this plan as a move from Docker."""

    def without_questions(self, answered: Collection[str]) -> AppPlan:
        """Return the plan with only its other questions."""
        return replace(self, questions=tuple(each for each in self.questions if each not in answered))

    def unconfirmed(self) -> AppPlan:
        """Return the plan that applies if nobody can answer this one's questions. It may still have some."""
        if self.plan_unconfirmed is None or not self.questions:
            return self
        # `observed` stays, so that a release which someone else has made meanwhile is still noticed.
        return replace(self.plan_unconfirmed(), command=self.command, observed=self.observed)

    @property
    def asks_only_for_optional_access(self) -> bool:
        """Whether `unconfirmed` differs only in its permissions and its mirror, and has no questions."""
        return bool(self.questions) and self.questions == self._optional_questions

    @property
    def has_changes(self) -> bool:
        """Whether applying it would do anything. An optional permission is no change, because `up` may never add it."""
        if (self.updates and self.updates.action != "keep") or (self.access and self.access.has_required):
            return True
        return bool(self.plan.steps or (self.folders and self.folders.offers)) or any(
            source.work for source in self._sources.values()
        )

    @property
    def origins(self) -> Origins:
        """What the owner calls the volumes and host folders that the app has and would have."""
        names = self.definition.project_names if self.definition else None
        before = origins_of_app(self.observed.app, self.observed.project_names)
        return {**before, **origins_of_services(self.name, self.target.services, names)}

    def check(self, *, can_confirm: bool = False) -> None:
        """Raise `ConflictError` if the plan cannot be applied. `can_confirm`: there is a terminal, or `yes`."""
        if problems := self._problems(can_confirm=can_confirm):
            lines = [problems[0].message, *(f"{each.message} ({each.hint})" for each in problems[1:])]
            raise ConflictError(f"cannot deploy {self.name}: " + "\n".join(lines), hint=problems[0].hint)

    def as_dict(self, *, can_confirm: bool = False) -> dict[str, Any]:
        """Return the plan as `formation plan -o json` prints it. It contains no value of a variable or a secret."""
        steps = self.plan.steps
        created = {step.name for step in steps if isinstance(step, CreateVolume)}
        origins = {volume.name: volume.origin for volume in self.definition.volumes} if self.definition else {}
        origins[mirror_name(self.name)] = MIRROR_ORIGIN
        specs = [spec for service in self.target.services for spec in _running(service.spec)]
        mounted = {each.name: f"{service_of(spec)}:{seen_at(spec, each)}" for spec in specs for each in spec.volumes}
        for spec in (each for each in reversed(specs) if each.runs_in):
            inner = (VolumeSpec(name=name, size_gib=1, path=path) for name, path in volume_paths(spec).items())
            mounted |= {each.name: f"{service_of(spec)}:{seen_at(spec, each)}" for each in inner}
        mounted.pop(mirror_name(self.name), None)
        paths = path_volumes(self.observed)
        actions = dict.fromkeys(self.observed.own_volumes, "unused") | dict.fromkeys(self.target.external_volumes, "external")
        actions |= {name: "create" if name in created else "keep" for name in self.target.volumes}
        sizes = {name: volume.size_gib for name, volume in self.observed.volumes.items()}
        outer = {service_of(spec) for spec in (*specs, *(vm.spec for vm in self.observed.members())) if spec.is_app_vm}
        lasting = total_of(amounts_of(spec) for spec in specs if spec.job is None)
        optional = () if can_confirm else self._optional_questions
        unasked = () if can_confirm else (*optional, *self._missing_networks)
        # The keys are also the columns of `-o csv`, so new ones go last.
        return {
            "name": self.name,
            "release": self.observed.number,
            "rollback_of": self.rollback_of,
            "has_changes": self.has_changes,
            "services": [self._service(each) for each in self.plan.services if each.name not in outer],
            "volumes": [
                {
                    "name": name,
                    "action": action,
                    "size_gib": max(sizes.get(name, 0), self.target.volumes.get(name, 0)),
                    "is_growing": any(name in spec.growing_disks for spec in specs),
                    "origin": origins.get(
                        name, "declared by the image" if self.definition and name in created else paths.get(name, "")
                    ),
                    "is_bind_mount": name in paths or is_data_volume(name),
                    "mount": mounted.get(name, ""),
                }
                for name, action in sorted(actions.items())
            ],
            "networks": self._networks(),
            "routes": [
                {"name": step.key, "action": "create" if step.to else "remove", "to": step.to.target if step.to else ""}
                for step in steps
                if isinstance(step, SetRoute)
            ],
            "total": {
                "vm_count": sum(not spec.runs_in for spec in specs),
                "vcpus": -(-lasting[0] // MILLIS_PER_CPU),
                "cpu_millis": lasting[0],
                "memory_mib": lasting[1],
                "disk_gib": sum(amounts_of(spec)[2] for spec in specs),
            },
            "notes": [*self._notes(), *(f"{each}, but only if you confirm it" for each in optional)],
            "questions": [each for each in self.questions if each not in unasked],
            "problems": [{"message": each.message, "hint": each.hint} for each in self._problems(can_confirm=can_confirm)],
            "has_mixed_nodes": len(offers(self.observed)) > 1,
            "app_vm": next((self._service(each) for each in self.plan.services if each.name in outer), None),
            "access": self.access.rows() if self.access else [],
            "updates": {"action": self.updates.action, "policy": str(self.updates)} if self.updates else None,
        }

    def _problems(self, *, can_confirm: bool) -> tuple[Problem, ...]:
        return self.plan.problems if can_confirm else (*self.plan.problems, *self._missing_networks.values())

    @property
    def _missing_networks(self) -> dict[str, Problem]:
        missing = self.networks.questions if self.networks and self.move is None else {}
        return {question: problem for question, problem in missing.items() if question in self.questions}

    @property
    def _optional_questions(self) -> tuple[str, ...]:
        if self.plan_unconfirmed is None:
            return ()
        access = () if self.access is None or self.access.has_required else self.access.questions
        return (*access, *filter(None, [self.folders.kinds.question if self.folders else ""]))

    @property
    def _sources(self) -> Mapping[str, Source]:
        return self.sources.by_service if self.sources else {}

    def _service(self, plan: ServicePlan) -> dict[str, Any]:
        spec = next((service.spec for service in self.target.services if service.name == plan.name), None)
        specs = [vm.spec for vm in self.observed.members(plan.name)] if spec is None else _running(spec)
        source, first = self._sources.get(plan.name), specs[0]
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
            "grouping_reason": self.target.grouping_reasons.get(plan.name, ""),
            "vms": [{"name": each.name, "nodes": list(self.placement.get(each.runs_in or each.name, ()))} for each in specs],
            "ports": [*map(_port_text, first.publish), *map(str, relayed_ranges(first))],
            "local_ports": list(map(_port_text, first.local_ports)),
            "copied": [{"source": str(each.source), "path": each.path} for each in source.service.copied] if source else [],
            "bind_mounts": [
                {"source": each.source, "kind": str(each.kind), "volume": each.volume, "mounted": _mounted_parts(first, each)}
                for each in (source.service.bind_mounts if source else ())
            ],
            "receives": [step.text for step in self._sends() if step in plan.steps],
        }

    def _networks(self) -> list[dict[str, str]]:
        actions = dict.fromkeys(self.networks.created if self.networks else (), "create")
        for step in self.plan.steps:
            if isinstance(step, CreateNetwork | RemoveNetwork):
                actions[step.name] = "create" if isinstance(step, CreateNetwork) else "remove"
        known = {**self.observed.network_table.docker_names, **(self.networks.docker_names if self.networks else {})}
        return [
            {"name": name, "action": action, "docker_name": known.get(name, (name,))[0]} for name, action in actions.items()
        ]

    def _sends(self) -> Collection[SendData]:
        """Each container that uses some data has a step for it, but only the first one sends it."""
        first: dict[BindMount, SendData] = {}
        for step in (each for each in self.plan.steps if isinstance(each, SendData)):
            first.setdefault(step.mount, step)
        return first.values()

    def _notes(self) -> list[str]:
        acting = {service.name for service in self.plan.services if service.steps}
        notes = [f"{name}: {note}" for name, source in self._sources.items() if name in acting for note in source.copies.notes]
        notes += [note for source in self._sources.values() for note in source.notes]
        for service in (each for each in self.target.services if each.name not in self.target.untouched):
            source = self._sources.get(service.name)
            notes += standby_notes(service, self.observed, source.widening if source else "")
        if any(source.work and not source.local for source in self._sources.values()):
            notes.append("an image that is yet to be pulled or built may declare further volumes, or prove to be unchanged")
        return [*self.plan.notes, *notes, *self.cautions]


def loss_questions(plan: Plan) -> tuple[str, ...]:
    """Return a question for each thing that a plan would delete."""
    return tuple(f"this would delete {loss}" for loss in plan.losses)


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


def _running(spec: VmSpec) -> list[VmSpec]:
    return list(replicas_of(spec)[: spec.scaling.replicas_min if spec.scaling else 1])

"""Moves the services of a release into an app VM, or out of it, without their Compose files. Pure.

Services that share a volume move together or not at all. Regrouping a release that has the wanted layout changes nothing,
which is how an interrupted command resumes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain

from msgspec.structs import replace

from formation.apps.planning.contents import shared_mounts
from formation.apps.planning.grouping import as_container, as_separate_vm
from formation.apps.planning.obstacles import OWN_INIT, why_cannot_join
from formation.compose.graph import connected
from formation.compose.mapping import file_server
from formation.compose.mapping.grouping.container import with_former_rights
from formation.core.app import ServiceRelease, is_auxiliary, is_file_server, volume_paths
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import SharedMount
from formation.core.model.workload.kernel_modules import KERNEL_FILES
from formation.core.model.workload.sizing import Sizing
from formation.core.own_names import own_name
from formation.core.share import NODE_ID_LABEL, is_folder
from formation.core.spec import MEMORY_MIB_MIN, VOLUME_COUNT_MAX, VmSpec
from formation.core.spec.app_vm import RESERVED_CPU_MILLIS, exported, named_disks, with_containers, with_policies
from formation.core.spec.architectures import architecture_of, images_of
from formation.core.spec.definition import replicas_of
from formation.core.spec.lan import is_on_host_network, lan_options
from formation.core.spec.visitors import relayed_ranges

SERVER_SIZE = {
    "vcpus": 1,
    "memory_mib": file_server.MEMORY_MIB_DEFAULT,
    "sizing": Sizing(reserved_cpu_millis=RESERVED_CPU_MILLIS, is_cpu_unlimited=True),
}

NewVm = Callable[[str], ServiceRelease]
"""Returns an app VM or a file server without volumes, for an architecture."""


@dataclass(eq=False)
class Regrouping:
    """Call `gather` or `separate` once. Each returns the new services, and fills in `notes`."""

    services: Sequence[ServiceRelease]
    notes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._app_vm = next((each for each in self.services if each.spec.is_app_vm), None)
        self._server = next((each for each in self.services if is_file_server(each.spec)), None)
        self._own = {each.name: each for each in self.services if not is_auxiliary(each.spec)}
        self._disks = named_disks(each.spec for each in self.services)

    def gather(
        self, new_app_vm: NewVm, *, with_own_init: Collection[str], with_modules: Collection[str] = ()
    ) -> list[ServiceRelease]:
        """Make containers of all services that can be."""
        architecture = self._architecture()
        moving: list[ServiceRelease] = []
        joined = [each.spec for each in self._own.values() if each.spec.runs_in]
        for group in self._groups(are_containers=False):
            specs = [each.spec for each in group]
            if self._server and any(shared_mounts(spec) for spec in specs):
                specs.append(replace(self._server.spec, volumes=()))
            reasons = {}
            for service in group:
                others = joined + [spec for spec in specs if spec is not service.spec]
                reasons[service.name] = (
                    self._why_apart(service, is_single=len(group) == 1)
                    or (OWN_INIT if service.name in with_own_init else "")
                    or why_cannot_join(service.spec, others, architecture)
                )
            if self._may_move(reasons, "keeps its own VM"):
                joined += specs
                moving += group
        if not moving:
            return list(self.services)
        self._move_in(moving, self._app_vm or new_app_vm(architecture), with_modules)
        return self._result()

    def separate(self, new_server: NewVm) -> list[ServiceRelease]:
        """Give a VM to each container that can do without the app VM. A file server gets their shared volumes."""
        moving: list[ServiceRelease] = []
        served = set(self._server.spec.named_volumes if self._server else ())
        for group in self._groups(are_containers=True):
            needed = served | _shared_volumes(group)
            if self._may_move({each.name: _why_contained(each, needed) for each in group}, "stays in the app VM"):
                moving += group
                served = needed
        if self._app_vm is None or not moving:
            return list(self.services)
        outer = self._app_vm.spec
        if _shared_volumes(moving):
            server = self._server or new_server(architecture_of(outer))
            holders = [outer, server.spec] if self._server else [outer]
            spec = with_policies(server.spec, holders)
            self._server = replace(server, spec=replace(spec, named_volumes=tuple(served)))
        server_spec = self._server.spec if self._server else None
        self._own |= {each.name: as_separate_vm(each, outer, server=server_spec) for each in moving}
        return self._result()

    def _groups(self, *, are_containers: bool) -> list[list[ServiceRelease]]:
        """Return the containers, or else the other services, in groups that share volumes. The largest groups come first."""
        names = [name for name, each in self._own.items() if bool(each.spec.runs_in) == are_containers]

        def users_of(volume: str) -> list[str]:
            return [name for name in names if volume in volume_paths(self._own[name].spec)]

        def services_named(group: Iterable[str]) -> list[ServiceRelease]:
            return [self._own[name] for name in group]

        groups = connected(names, map(users_of, self._disks))
        return sorted(map(services_named, groups), key=len, reverse=True)

    def _architecture(self) -> str:
        if holder := self._app_vm or self._server:
            return architecture_of(holder.spec)
        counts: Counter[str] = Counter()
        for service in self._own.values():
            counts.update(images_of(service.spec).keys())
        return counts.most_common(1)[0][0]

    def _why_apart(self, service: ServiceRelease, *, is_single: bool) -> str:
        """A release does not say which settings are a service's own, so those count that most other services lack."""
        if service.required_vm == "own":
            return "it sets x-formation.vm to own"
        if not is_single:
            return ""
        if service.spec.scaling and not any(is_folder(each) and not each.is_read_only for each in service.spec.shares):
            return "it has replicas"
        others = [self._app_vm.spec] if self._app_vm else [each.spec for each in self._own.values()]
        placements = [_placement_of(spec) for spec in others]
        if service.spec.apart or _placement_of(service.spec) != max(sorted(placements), key=placements.count):
            return "it has its own placement"
        is_awake = any(not spec.sleep_after_s and spec.job is None for spec in others)
        return "it sleeps, and other services do not" if service.spec.sleep_after_s and is_awake else ""

    def _may_move(self, reasons: dict[str, str], otherwise: str) -> bool:
        held = next((name for name, why in reasons.items() if why), "")
        if held:
            for name, why in reasons.items():
                cause = why or f"it shares a volume with {held}"
                self.notes.append(f"{name} {otherwise}, because {cause}")
        return not held

    def _move_in(self, moving: Sequence[ServiceRelease], app_vm: ServiceRelease, with_modules: Collection[str]) -> None:
        specs = [self._app_vm.spec] if self._app_vm else []
        specs += [each.spec for each in moving]
        sleeps_s = [spec.sleep_after_s for spec in specs if spec.job is None]
        if self._server and any(shared_mounts(spec) for spec in specs):
            specs.append(self._server.spec)
        outer = replace(with_policies(app_vm.spec, specs), sleep_after_s=max(sleeps_s, default=0) if all(sleeps_s) else 0)
        self._app_vm = replace(app_vm, spec=outer)
        for spec in specs:
            if spec.volumes and spec.failover_s and not outer.failover_s:
                self.notes.append(
                    f"the data of {own_name(spec.name)} no longer fails over; "
                    "set failover in the top-level x-formation for the whole app"
                )
        unused = self._server.spec.networks if self._server else ()
        for service in moving:
            spec = replace(service.spec, networks=tuple(name for name in service.spec.networks if name not in unused))
            options = with_former_rights(ContainerOptions(memory_limit_mib=0 if spec.has_memory_ceiling else spec.memory_mib))
            if service.name in with_modules:
                options = replace(options, needs_modules=True, kernel_files=KERNEL_FILES)
            self._own[service.name] = as_container(replace(service, spec=spec), outer, options)

    def _result(self) -> list[ServiceRelease]:
        """Return the services with an app VM and a file server as far as they need them."""
        specs = [each.spec for each in self._own.values()]
        containers = [spec for spec in specs if spec.runs_in]
        added = []
        if self._app_vm and containers:
            least = replace(self._app_vm.spec, vcpus=1, memory_mib=MEMORY_MIB_MIN)
            added.append(replace(self._app_vm, spec=with_containers(least, containers, self._disks)))
        mounts = _shared_mounts_of(spec for spec in specs if not spec.runs_in)
        served = sorted({mount.volume for mount in mounts})
        if self._server and served:
            spec = replace(self._server.spec, volumes=exported(served, self._disks), named_volumes=tuple(served))
            if spec.guest:
                copied = tuple(each for each in spec.guest.copied if each.volume in served)
                spec = replace(spec, guest=replace(spec.guest, copied=copied))
            added.append(replace(self._server, spec=spec))
        return [*added, *self._own.values()]


def _placement_of(spec: VmSpec) -> tuple[list[str], list[tuple[str, str]]]:
    return sorted(spec.only_on), sorted(each for each in spec.require.items() if each[0] != NODE_ID_LABEL)


def _shared_mounts_of(specs: Iterable[VmSpec]) -> list[SharedMount]:
    return list(chain.from_iterable(shared_mounts(spec) for spec in specs))


def _shared_volumes(containers: Sequence[ServiceRelease]) -> set[str]:
    """Return the volumes that cannot simply be a disk of one VM."""
    replicas = chain.from_iterable(replicas_of(each.spec) for each in containers)
    mounts = _shared_mounts_of(replicas)
    counts = Counter(mount.volume for mount in mounts)
    return {mount.volume for mount in mounts if mount.subpath or counts[mount.volume] > 1}


def _why_contained(service: ServiceRelease, served: Collection[str]) -> str:
    if service.required_vm == "shared" or relayed_ranges(service.spec):
        return "its Compose file needs that"
    if lan_options(service.spec).links or is_on_host_network(service.spec):
        return "only a container can be on the LAN or the host network"
    is_full = max(len(served), len(set(volume_paths(service.spec)).difference(served))) > VOLUME_COUNT_MAX
    return f"any other VM has at most {VOLUME_COUNT_MAX} volumes" if is_full else ""

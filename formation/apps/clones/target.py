"""Turns an app's services into those of a clone. Pure.

Everything that has a name in the account gets another one. What a service sees stays as it was: its hostname, the names of the
other services, its paths, its image and its secrets.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.backups.releases import networks_of, volume_holders
from formation.apps.planning.changes import needs_restart
from formation.apps.planning.observed import target_of
from formation.apps.planning.steps import SendData, Target
from formation.core.app import AppRelease, ServiceRelease, is_auxiliary
from formation.core.model.guest_path import is_at_or_below
from formation.core.model.vm_networks import ALIAS_COUNT_MAX
from formation.core.model.workload.clone import clone_network_name, clone_vm_name, clone_volume_name, original_of
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, SharedMount
from formation.core.model.workload.member import AppMember
from formation.core.share import NODE_ID_LABEL
from formation.core.spec import PortMap, VmSpec
from formation.core.spec.checks import why_cannot_sleep
from formation.core.spec.definition import replicas_of
from formation.core.spec.sealing import as_clone

# Longer than a service may take to start, so that none sleeps while another one is about to need it.
SLEEP_AFTER_S = 600


def clone_target(name: str, target: Target, *, homes: Mapping[str, str] | None = None, is_sealed: bool = True) -> Target:
    """Return the target of the clone with this name, given that of its original.

    Args:
      homes: the id of the node for each service that is a VM.
    """
    names = _Names(name, target.services)
    services = tuple(_cloned(each, names, (homes or {}).get(each.name, ""), is_sealed=is_sealed) for each in target.services)
    volumes: dict[str, int] = {}
    for service in services:
        volumes |= {each.name: each.size_gib for each in service.spec.volumes if each.name in service.spec.named_volumes}
    notes: list[str] = []
    for service in target.services:
        notes += _differences(service)
    return Target(
        services=services,
        volumes=volumes,
        adopted=frozenset(volumes),
        networks=networks_of(services),
        succeeded=target.succeeded,
        stopped=target.stopped,
        watched=target.watched,
        sends=tuple(map(names.send, target.sends)),
        notes=tuple(notes),
    )


def unchanged_jobs(services: Sequence[ServiceRelease], release: AppRelease, succeeded: Collection[str]) -> tuple[str, ...]:
    """Return those of a release's succeeded jobs that need not run again on its data."""
    before = {each.name: each.spec for each in release.services if each.name in succeeded}
    jobs = [each for each in services if each.name in before]
    return tuple(each.name for each in jobs if not needs_restart(before[each.name], each.spec))


def routed_ports(service: ServiceRelease) -> list[int]:
    """Return the guest ports to which the ingress passes plain connections."""
    ports: list[int] = []
    for route in service.routes:
        if not route.has_proxy_protocol:
            ports += [port for port in (route.port, route.tls_port) if port]
    return ports


def _cloned(service: ServiceRelease, names: _Names, node_id: str, *, is_sealed: bool) -> ServiceRelease:
    spec = _with_ports(_without_claims(service.spec), routed_ports(service))
    if node_id:
        spec = replace(spec, require=spec.require | {NODE_ID_LABEL: node_id})
    if original_of(names.clone):
        # Nobody visits a rehearsal or a drill, and a long migration must not be taken for idleness.
        spec = replace(spec, publish=(), local_ports=spec.host_ports, sleep_after_s=0)
    elif not (spec.runs_in or why_cannot_sleep(spec)):
        spec = replace(spec, sleep_after_s=spec.sleep_after_s or SLEEP_AFTER_S)
    return replace(
        service,
        spec=as_clone(names.spec(spec, service.name), of=names.original, is_sealed=is_sealed),
        aliases={names.network(network): aliases for network, aliases in _aliases(service).items()},
        routes=(),
        node_ports=UNSET,
        bind_mounts=(),
    )


def _without_claims(spec: VmSpec) -> VmSpec:
    """Leave other nodes, dedicated devices and further replicas to the original."""
    scaling = spec.scaling and replace(spec.scaling, replicas_max=spec.scaling.replicas_min)
    return replace(
        spec, copies=None, failover_s=0, when_cut_off=None, apart="", spread="", gpus={}, cpu_pin=False, scaling=scaling
    )


def _with_ports(spec: VmSpec, guest_ports: Sequence[int]) -> VmSpec:
    return replace(spec, publish=(*spec.publish, *(PortMap(port, "tcp", 0) for port in guest_ports)))


def _aliases(service: ServiceRelease) -> dict[str, tuple[str, ...]]:
    """Add the names of the original's VMs, by which other services may know this one."""
    spec = service.spec
    if is_auxiliary(spec):
        return service.aliases
    former = (target_of(spec), *(each.name for each in replicas_of(spec)))
    aliases = {}
    for network in spec.networks:
        unique = dict.fromkeys((*service.aliases.get(network, ()), *former))
        aliases[network] = tuple(unique)[:ALIAS_COUNT_MAX]
    return aliases


def _differences(service: ServiceRelease) -> Iterator[str]:
    spec = service.spec
    if spec.gpus:
        yield f"{service.name} gets no GPU in a clone"
    if len(spec.volumes) > len(spec.named_volumes):
        yield f"the replicas of {service.name} start with empty volumes, as new replicas do"
    if any(route.has_proxy_protocol for route in service.routes):
        yield f"{service.name} expects the PROXY protocol, so its route gets no URL"
    if spec.serial_devices:
        yield f"the serial devices of {service.name} stay silent in a clone"
    if spec.nas_mounts:
        yield (
            f"{service.name} sees the files on its NAS as they are now. Only the clone's own kernel keeps it from changing "
            "them, so take a snapshot there before you try an image that you do not trust"
        )
    if spec.shares and not spec.is_app_vm:
        yield f"{service.name} sees the libraries among its host folders as they are now, and they keep its VM from sleeping"


class _Names:
    """Replaces the original's names by the clone's."""

    def __init__(self, clone: str, services: Sequence[ServiceRelease]) -> None:
        specs = [each.spec for each in services]
        self.clone = clone
        self.original = next((spec.app.app for spec in specs if spec.app), "")
        self._volumes = {name: clone_volume_name(clone, name) for name in volume_holders(services)}
        copied: set[str] = set()
        for spec in specs:
            if spec.guest:
                copied.update(each.path for each in spec.guest.copied)
        # A file server's image has its copied files under the path of their export, which therefore stays.
        self._exports = {old: new for old, new in self._volumes.items() if f"{EXPORTS_DIRECTORY}/{old}" not in copied}
        self._paths = {hidden_path(old): hidden_path(new) for old, new in self._volumes.items()}
        self._paths |= {f"{EXPORTS_DIRECTORY}/{old}": f"{EXPORTS_DIRECTORY}/{new}" for old, new in self._exports.items()}

    def spec(self, spec: VmSpec, service: str) -> VmSpec:
        scaling = spec.scaling and replace(spec.scaling, service=self._vm(spec.scaling.service))
        guest = spec.guest
        if not (scaling or is_auxiliary(spec) or (guest and guest.hostname)):
            # RabbitMQ, for one, finds its data by its hostname.
            guest = replace(guest or GuestOptions(), hostname=spec.name)
        return replace(
            spec,
            name=f"{scaling.service}-{spec.replica}" if scaling else self._vm(spec.name),
            app=AppMember(app=self.clone, service=service),
            scaling=scaling,
            networks=tuple(map(self.network, spec.networks)),
            volumes=tuple(replace(each, name=self._volume(each.name), path=self._path(each.path)) for each in spec.volumes),
            named_volumes=tuple(map(self._volume, spec.named_volumes)),
            depends_on=tuple(replace(each, name=self._vm(each.name)) for each in spec.depends_on),
            guest=guest and self._guest(guest),
            runs_in=self._vm(spec.runs_in) if spec.runs_in else UNSET,
            runs_in_id=UNSET,
        )

    def network(self, name: str) -> str:
        return clone_network_name(self.clone, name)

    def send(self, step: SendData) -> SendData:
        return dataclasses.replace(step, mount=replace(step.mount, volume=self._volume(step.mount.volume)))

    def _guest(self, guest: GuestOptions) -> GuestOptions:
        if options := guest.container:
            options = replace(
                options,
                network_of=self._vm(options.network_of),
                pid_of=self._vm(options.pid_of),
                ipc_of=self._vm(options.ipc_of),
                unfilled_paths=tuple(map(self._path, options.unfilled_paths)),
            )
        return replace(
            guest,
            container=options,
            shared=tuple(map(self._shared, guest.shared)),
            copied=tuple(replace(each, volume=self._volume(each.volume)) for each in guest.copied),
            bound=tuple(replace(each, source=self._path(each.source)) for each in guest.bound or ()) or UNSET,
        )

    def _shared(self, mount: SharedMount) -> SharedMount:
        volume = self._exports.get(mount.volume, mount.volume)
        return replace(mount, server=self._vm(mount.server), volume=volume, path=self._path(mount.path))

    def _vm(self, name: str) -> str:
        return name and clone_vm_name(self.clone, name, original=self.original)

    def _volume(self, name: str) -> str:
        return self._volumes.get(name, name)

    def _path(self, path: str) -> str:
        for old, new in self._paths.items():
            if is_at_or_below(path, old):
                return new + path.removeprefix(old)
        return path

"""Compares a project in Docker with its files: what to copy, and what would be lost or cut off. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from formation.apps.from_docker.objects import Container, Inventory, Network, Pool, Volume
from formation.apps.planning.steps import Problem
from formation.client.images.names import docker_reference
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.names import anonymous_volume_name
from formation.core.errors import UsageError
from formation.core.model.guest_path import is_at_or_below
from formation.core.model.workload.host.access import LAN_ADDRESS
from formation.core.units import format_names

NAMED_COUNT_MAX = 6
_ID = re.compile(r"sha256:.*|[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeCopy:
    """A volume of Docker, or a directory in it, that becomes a volume of the account."""

    source: str
    subpath: str = ""
    destination: str
    label: str
    """What the user knows it as."""


@dataclass(slots=True)
class Findings:
    """What a move adds to a plan."""

    notes: list[str] = field(default_factory=list)
    questions: list[str] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)


def named_copies(app: AppDefinition, inventory: Inventory) -> Iterator[VolumeCopy]:
    """Yield the files' named volumes that Docker has, also without a container."""
    for volume in app.volumes:
        key, _, subpath = volume.origin.partition("/")
        if (source := app.docker_volumes.get(key, "")) in inventory.volumes:
            yield VolumeCopy(source=source, subpath=subpath, destination=volume.name, label=f"{source}/{subpath}".rstrip("/"))


def find_copies(app: AppDefinition, inventory: Inventory, volumes: Collection[str]) -> list[VolumeCopy]:
    """Return what to copy. `volumes` are those of the release, which include the ones that images declare."""
    copies = {each.destination: each for each in named_copies(app, inventory)}
    for container in sorted(inventory.containers, key=lambda each: not each.state.running):
        for mount in container.volumes:
            name = anonymous_volume_name(app.name, container.service, mount.destination)
            label = f"{container.service}:{mount.destination}"
            copies.setdefault(name, VolumeCopy(source=mount.name, destination=name, label=label))
    return [each for name, each in copies.items() if name in volumes and each.source in inventory.volumes]


def survey(app: AppDefinition, inventory: Inventory, copies: Sequence[VolumeCopy]) -> Findings:
    """Find the differences between what Docker runs and what would run here."""
    findings = Findings(notes=list(separations(inventory)))
    _check_services(app, inventory, findings)
    _check_copies(app, inventory, copies, findings)
    _check_left_volumes(inventory, {each.source for each in copies}, findings)
    findings.problems += _undefined_networks(app, inventory)
    return findings


def has_other_image(service: ServiceDefinition, container: Container) -> bool:
    """Whether the files have named another image since the container was created."""
    if not service.image or _ID.fullmatch(container.config.image):
        return False
    try:
        return docker_reference(service.image) != docker_reference(container.config.image)
    except UsageError:
        return True


def start_order(app: AppDefinition, containers: Sequence[Container]) -> list[list[Container]]:
    """Group containers so that each depends only on earlier groups. Those of unknown services come last."""
    by_vm: dict[str, int] = {}
    depths: dict[str, int] = {}
    for service in app.services:
        below = (by_vm.get(each.name, 0) for each in service.fields.get("depends_on", ()))
        by_vm[service.fields["name"]] = depths[service.name] = 1 + max(below, default=0)
    groups: dict[int, list[Container]] = {}
    for container in containers:
        groups.setdefault(depths.get(container.service, len(depths) + 1), []).append(container)
    return [groups[depth] for depth in sorted(groups)]


def separations(inventory: Inventory) -> Iterator[str]:
    """Name what stays in Docker and loses its connection to the project, as a reverse proxy does."""
    running = [each for each in inventory.others if each.state.running]
    for network in sorted(_networks_of(inventory.containers) - {"bridge"}):
        others = sorted({each.project or each.name for each in running if network in each.networks})
        if others and inventory.networks.get(network, Network(network)).driver in ("bridge", "overlay"):
            yield (
                f"the network {network} is split until you also move {format_names(others, count_max=NAMED_COUNT_MAX)}: "
                "a reverse proxy or database on one side does not serve the apps on the other"
            )
    owners = {}
    for container in inventory.containers:
        for key in (container.id, container.name):
            owners[f"container:{key}"] = container.name
    for other in running:
        if owner := owners.get(other.host_config.network_mode):
            yield f"the container {other.name} stays in Docker, and loses the network of {owner}"


def _networks_of(containers: Iterable[Container]) -> set[str]:
    networks: set[str] = set()
    for container in containers:
        networks |= container.networks
    return networks


def _check_services(app: AppDefinition, inventory: Inventory, findings: Findings) -> None:
    services = {service.name: service for service in app.services}
    updaters = app.project_names.left_out if app.project_names else ()
    for container in inventory.containers:
        name = container.service
        if name in updaters:
            continue
        if name in services and has_other_image(services[name], container):
            findings.questions.append(f"{name} has {container.config.image} in Docker, and would get {services[name].image}")
        elif container.state.running and name in app.inactive_services:
            hint = f"add its --profile, or stop it first: docker stop {container.name}"
            findings.problems.append(Problem(f"service {name} runs in Docker, but its profile is not enabled", hint))
        elif container.state.running and name not in services:
            findings.questions.append(f"service {name} would stop in Docker, and not run here")
        elif container.health == "unhealthy":
            findings.questions.append(f"service {name} is unhealthy in Docker, and the move fails unless it is healthy here")


def _check_copies(app: AppDefinition, inventory: Inventory, copies: Sequence[VolumeCopy], findings: Findings) -> None:
    external = {volume.name: volume.origin for volume in app.volumes if volume.is_external}
    running = [each for each in inventory.others if each.state.running]
    for copy in copies:
        volume = inventory.volumes[copy.source]
        if not volume.is_plain and volume.driver == "local" and copy.destination in external:
            findings.problems.append(_undefined_volume(external[copy.destination], volume))
        elif not volume.is_plain:
            findings.questions.append(f"Docker mounts {copy.label} from elsewhere, and the app would use a copy of it")
        for other in running:
            mounts = [mount for mount in other.volumes if mount.name == copy.source]
            if any(mount.is_writable for mount in mounts):
                message = f"the container {other.name} is not part of the project, and can write to the volume {copy.label}"
                hint = f"stop it with docker stop {other.name}; apps can share files only in a host folder"
                findings.problems.append(Problem(message, hint))
            elif mounts:
                findings.questions.append(f"the container {other.name} would see no further changes in {copy.label}")


def _check_left_volumes(inventory: Inventory, copied: Collection[str], findings: Findings) -> None:
    with_data = (name for name, each in inventory.volumes.items() if each.is_plain and inventory.sizes_bytes.get(name) != 0)
    uncopied = {name for name in with_data if name not in copied}
    left = {name for name in uncopied if inventory.volumes[name].project == inventory.project}
    for container in inventory.containers:
        for mount in container.volumes:
            if mount.name not in uncopied:
                continue
            path = mount.destination
            is_anonymous = _ID.fullmatch(mount.name)
            outer = [each for each in container.mounts or () if each != mount and is_at_or_below(path, each.destination)]
            if is_anonymous and outer:
                message = f"Docker keeps {container.service}:{path} in a volume of its own, apart from {outer[0].destination}"
                findings.problems.append(Problem(message, f"add the line `- {path}` to the volumes of {container.service}"))
            else:
                left.add(f"{container.service}:{path}" if is_anonymous else mount.name)
    if left:
        names = format_names(sorted(left), count_max=NAMED_COUNT_MAX)
        findings.questions.append(f"the data of {names} would stay behind, because no enabled service has that volume here")


def _undefined_volume(key: str, volume: Volume) -> Problem:
    """Its options are not quoted, because they may have a password."""
    return Problem(
        f"the external volume {volume.name} is a mount of the type {(volume.options or {}).get('type')} that only Docker knows",
        f"write `volumes: {{{key}: !override {{name: {volume.name}, driver_opts: OPTIONS}}}}` in compose.override.yaml, with "
        f"the output of: docker volume inspect -f '{{{{json .Options}}}}' {volume.name}",
    )


def _undefined_networks(app: AppDefinition, inventory: Inventory) -> Iterator[Problem]:
    """An external network would be created as an ordinary one, without an address on the LAN and with the internet."""
    for docker_name, name in app.docker_networks.items():
        network = inventory.networks.get(docker_name)
        if network is None or name not in app.external_networks:
            continue
        members = [each for each in app.services if name in each.aliases]
        definition: dict[str, object] = {"name": docker_name}
        if network.driver in ("macvlan", "ipvlan") and not all(map(_is_on_lan, members)):
            ipam = {"config": [_pool_settings(pool) for pool in network.ipam.config or ()]}
            definition |= {"driver": network.driver, "driver_opts": network.options or {}, "ipam": ipam}
            kind = f"a {network.driver} network"
        elif network.internal and any(_gains_internet(each, inventory) for each in members):
            definition["internal"] = True
            kind = "internal"
        else:
            continue
        yield Problem(
            f"the external network {docker_name} is {kind}, which only Docker knows",
            f"in the networks of compose.override.yaml, define it as `!override {json.dumps(definition)}`",
        )


def _pool_settings(pool: Pool) -> dict[str, object]:
    """Return an address pool as a Compose file writes it."""
    return {key: value for key, value in msgspec.structs.asdict(pool).items() if value}


def _is_on_lan(service: ServiceDefinition) -> bool:
    return any(each.permission.startswith(LAN_ADDRESS) for each in service.access)


def _gains_internet(service: ServiceDefinition, inventory: Inventory) -> bool:
    guest = service.fields.get("guest")
    joined = _networks_of(each for each in inventory.containers if each.service == service.name)
    was_offline = all(name in inventory.networks and inventory.networks[name].internal for name in joined)
    return was_offline and not (guest and guest.is_offline)

"""Finds where Docker expects the data of each volume, and what keeps it from going there. It changes nothing."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from formation.apps.from_docker.objects import Inventory
from formation.apps.planning.steps import Problem
from formation.apps.to_docker.compose import LABEL_PREFIX, ProjectConfig, VolumeConfig
from formation.compose.definition import AppDefinition, ServiceDefinition
from formation.compose.mapping.host_paths import Content, content_of, resolved
from formation.compose.names import anonymous_volume_name
from formation.core.app import MountKind, ServiceRelease, volume_paths
from formation.core.files.mounts import mount_points_from
from formation.core.model.workload.copied import SINGLE_FILE


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """A volume of the account, or a directory or file in it."""

    volume: str
    subpath: str = ""
    position: str = ""
    """Where it lies in its destination."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """A place of Docker that is replaced as a whole."""

    label: str
    """What the user knows it as."""
    parts: tuple[Part, ...]
    """Each comes before those inside it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedVolume(Destination):
    """A named or external volume. Its label is its name."""

    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class AnonymousVolume(Destination):
    """A volume that only a service's container leads to."""

    service: str
    target: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BoundPath(Destination):
    """A directory or file of this machine."""

    path: Path
    is_file: bool = False


def find_destinations(
    app: AppDefinition, services: Sequence[ServiceRelease], config: ProjectConfig, inventory: Inventory, filled: Collection[str]
) -> list[Destination]:
    """Return the destinations of the `filled` volumes. `app` is mapped as it is deployed, and has these `services`."""
    names = {service.name for service in services}
    mounted = {resolved(Path(each.source)) for name in names for each in config.services[name].volumes if each.type == "bind"}
    mounted |= {path for volume in config.volumes.values() if (path := _bound_directory(volume.driver_opts))}
    found: list[Destination] = [*_named_volumes(app, config, inventory), *_anonymous_volumes(app.name, services)]
    for service in app.services:
        if service.name in names:
            paths = _bound_paths(app, service)
            found += [each for each in paths if any(_overlaps(each.path, other) for other in mounted)]
    return _merged([each for each in found if each.parts[0].volume in filled])


def _named_volumes(app: AppDefinition, config: ProjectConfig, inventory: Inventory) -> Iterator[Destination]:
    for volume in app.volumes:
        key, _, position = volume.origin.partition("/")
        if (own := config.volumes.get(key)) is None:
            continue
        parts = (Part(volume=volume.name, position=position),)
        present = inventory.volumes.get(own.name)
        # Docker uses a volume that exists, whatever the files say about it.
        actual = VolumeConfig(own.name, driver=present.driver, driver_opts=present.options or {}) if present else own
        if actual.driver != "local":
            continue
        if path := _bound_directory(actual.driver_opts):
            yield BoundPath(label=str(path), path=path, parts=parts)
        elif not actual.driver_opts:
            of_compose = {} if own.external else {f"{LABEL_PREFIX}project": config.name, f"{LABEL_PREFIX}volume": key}
            yield NamedVolume(
                label=own.name, parts=parts, labels={**((present and present.labels) or own.labels), **of_compose}
            )


def _bound_directory(options: Mapping[str, str]) -> Path | None:
    is_bound = "device" in options and not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(","))
    return resolved(Path(options["device"])) if is_bound else None


def _anonymous_volumes(app: str, services: Sequence[ServiceRelease]) -> Iterator[AnonymousVolume]:
    for service in services:
        for name, target in volume_paths(service.spec).items():
            if name == anonymous_volume_name(app, service.name, target):
                label = f"{service.name}:{target}"
                yield AnonymousVolume(label=label, parts=(Part(volume=name),), service=service.name, target=target)


def _bound_paths(app: AppDefinition, service: ServiceDefinition) -> Iterator[BoundPath]:
    copied = {each.volume for each in service.copied}
    for mount in service.bind_mounts:
        if not mount.volume:
            continue
        path = resolved(resolved(app.directory or Path()) / mount.source)
        subpath, is_file = mount.subpath, mount.is_file
        if mount.kind is MountKind.COPY:
            # A volume that only stands in for a path has none of that path's files, so it must not replace them.
            if mount.volume not in copied and content_of(path) not in (Content.ABSENT, Content.EMPTY):
                continue
            is_file = os.path.isfile(path)
            subpath = SINGLE_FILE.decode() if is_file else ""
        yield BoundPath(label=mount.source, path=path, is_file=is_file, parts=(Part(volume=mount.volume, subpath=subpath),))


def _overlaps(one: Path, other: Path) -> bool:
    return one.is_relative_to(other) or other.is_relative_to(one)


def _merged(found: Sequence[Destination]) -> list[Destination]:
    """Join the parts of one volume, and a path with the paths inside it."""
    paths = {each.path: each for each in found if isinstance(each, BoundPath)}
    parts: dict[str, set[Part]] = {}
    merged: dict[str, Destination] = {}
    for each in found:
        outer, position = each, ""
        if isinstance(each, BoundPath):
            outer = paths[min(path for path in paths if each.path.is_relative_to(path))]
            position = "/".join(each.path.relative_to(outer.path).parts)
        merged.setdefault(outer.label, outer)
        own = {replace(part, position=f"{position}/{part.position}".strip("/")) for part in each.parts}
        parts.setdefault(outer.label, set()).update(own)
    return [replace(each, parts=tuple(sorted(parts[label], key=lambda part: part.position))) for label, each in merged.items()]


def volume_problems(volume: NamedVolume, inventory: Inventory) -> Iterator[Problem]:
    """Docker cannot replace a volume that a container has, even a stopped one."""
    for other in inventory.others:
        if any(mount.name == volume.label for mount in other.volumes) and not other.name.startswith("formation-move-"):
            message = f"the container {other.name} is not part of the project, and has the volume {volume.label}"
            yield Problem(message, f"remove it, which keeps its volumes: docker rm --force {other.name}")


def path_problems(bound: BoundPath, inventory: Inventory, *, in_use: Collection[Path]) -> Iterator[Problem]:
    """A path is replaced by renaming it. `in_use` are the directories that must stay where they are."""
    path = bound.path
    write_back = "set its mount to `host` in x-formation.mounts, and run formation up, which writes its files back"
    parent = next(each for each in path.parents if os.path.exists(each))
    if points := mount_points_from(path):
        # An inner mount would move along with the former content, and cover the new files after the next boot.
        which = "it" if points[0] == path else points[0]
        yield Problem(f"{bound.label} cannot be replaced, because {which} is a mount point", write_back)
    elif inner := [each for each in in_use if each.is_relative_to(path)]:
        yield Problem(f"{bound.label} cannot be replaced, because {min(inner)} must stay where it is", write_back)
    elif not os.access(parent, os.W_OK | os.X_OK):
        yield Problem(f"{bound.label} cannot be replaced, because you cannot write to {parent}", "run this with `sudo -E`")
    for other in inventory.others:
        sources = (resolved(Path(mount.source)) for mount in other.mounts or () if mount.type == "bind")
        if other.state.running and any(source.is_relative_to(path) for source in sources):
            message = f"the container {other.name} is not part of the project, and uses {bound.label}"
            yield Problem(message, f"stop it: docker stop {other.name}")

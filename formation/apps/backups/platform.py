"""Fits a backup's services to the architectures of this cluster's nodes.

A backup has the images that the app ran. On request, its volumes get another architecture. An image from a registry is then
pulled again, and a service whose image was made from the project's files waits for the next `up`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from formation.apps.planning.architectures import offers
from formation.apps.planning.observed import Observed, target_of
from formation.apps.planning.release import UNKNOWN_IMAGE
from formation.client.images.platforms import node_hint, nodes_text, platforms_text
from formation.client.images.source import source_digest
from formation.compose.graph import reachable
from formation.core.app import ServiceRelease
from formation.core.errors import ConflictError, UsageError
from formation.core.spec.architectures import image_fields, images_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Conversion:
    """What changes when a backup is restored for one architecture."""

    architecture: str = ""
    """Empty: each service keeps its own."""
    pulled: Mapping[str, str] = field(default_factory=dict)
    """The image to pull, by service."""
    app_vms: frozenset[str] = frozenset()
    """The app VMs, whose image is built without the project's files."""
    waiting: frozenset[str] = frozenset()
    """The services that get no VM."""
    has_other_data: bool = False

    def questions(self) -> Iterator[str]:
        """Yield what the user must accept."""
        platform = f"linux/{self.architecture}"
        if self.has_other_data:
            yield f"its volumes would be used on {platform}, where a database may not read them; the backup stays as it is"
        if self.pulled:
            yield f"{', '.join(sorted(set(self.pulled.values())))} would be pulled for {platform}, and may be newer versions"
        if self.waiting:
            yield f"{', '.join(sorted(self.waiting))} would not run until formation up has made the images for {platform}"


def check_nodes(services: Sequence[ServiceRelease], observed: Observed) -> None:
    """Raise ConflictError if the nodes of a service run none of its architectures. The user's own are named first."""
    for service in sorted(services, key=lambda each: bool(each.spec.is_app_vm)):
        images, nodes = images_of(service.spec), offers(observed, service.spec)
        if nodes and nodes.keys().isdisjoint(images):
            raise ConflictError(
                f"cannot restore {observed.name}: {service.name} is for {platforms_text(list(images))}, but "
                f"{nodes_text(nodes)}; nothing was changed",
                hint=f"restore its volumes with other images: add --platform linux/{min(nodes)}; or {node_hint(min(images))}",
            )


def plan_conversion(services: Sequence[ServiceRelease], architecture: str, salts: Collection[bytes]) -> Conversion:
    """Plan the services for an architecture. `salts` are those with which their sources may have been digested."""
    lacking = [each for each in services if architecture not in images_of(each.spec)]
    app_vms = frozenset(each.name for each in lacking if each.spec.is_app_vm)
    waiting = with_dependents({each.name for each in lacking if not is_pulled(each, salts)} - app_vms, services)
    return Conversion(
        architecture=architecture,
        pulled={each.name: each.spec.image_name for each in lacking if each.name not in waiting | app_vms},
        app_vms=app_vms,
        waiting=frozenset(waiting),
        has_other_data=any(each.spec.named_volumes for each in lacking),
    )


def with_dependents(names: Collection[str], services: Sequence[ServiceRelease]) -> set[str]:
    """Return these services, and all that cannot start without them."""
    by_target = {target_of(each.spec): each.name for each in services}
    users: dict[str, set[str]] = {}
    for service in services:
        for dependency in service.spec.depends_on:
            users.setdefault(by_target.get(dependency.name, ""), set()).add(service.name)
    return reachable(names, users)


def converted(service: ServiceRelease, conversion: Conversion, digests: Mapping[str, str]) -> ServiceRelease:
    """Return a service with its new image. `digests` has those that have been pulled or built, by service."""
    if service.name not in (*conversion.pulled, *conversion.app_vms):
        return service
    images = image_fields({conversion.architecture: digests.get(service.name, UNKNOWN_IMAGE)})
    return replace(service, spec=replace(service.spec, **images), other_base_images=UNSET)


def is_pulled(service: ServiceRelease, salts: Collection[bytes]) -> bool:
    """Whether its image is exactly what a registry has."""
    with suppress(UsageError):
        sources = {source_digest(service.spec.image_name, None, salt=salt) for salt in salts}
        return service.source in sources and not service.base_image
    return False

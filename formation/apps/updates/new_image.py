"""Gives a service of a release another image, as `planning.release` would if it had the Compose file. Pure.

A release does not say which settings came from the file. Those that equal the old image's are taken to be the image's.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from formation.api.images import FoundImage
from formation.apps.planning.release import inherited_health, needs_volume
from formation.compose.names import anonymous_volume_name
from formation.core.app import ServiceRelease, volume_paths
from formation.core.errors import ConflictError
from formation.core.health import HealthCheck
from formation.core.model.workload.container import INITS
from formation.core.model.workload.guest import GuestOptions
from formation.core.spec import PUBLISH_COUNT_MAX, VmSpec

_BY_HAND = "read the image's release notes, and then update it yourself: formation compose pull && formation up --rehearse"


def with_image(service: ServiceRelease, digests: Mapping[str, str], *, old: FoundImage, new: FoundImage) -> ServiceRelease:
    """Return the service with its new images. It keeps its `source`, by which the owner's next `up` finds them.

    Args:
      digests: the successor of each of its images.
      old, new: its base image.

    Raises:
      ConflictError: only the owner can make this update.
    """
    spec = service.spec
    _check_volumes(service, old=_volumes_of(old), new=_volumes_of(new))
    if spec.runs_in and _has_init(new) and not _has_init(old):
        raise ConflictError(f"the new image of {service.name} starts an init system, which needs its own VM", hint=_BY_HAND)
    # A port that the image has dropped may also be in the file.
    exposed = list(dict.fromkeys((*spec.expose, *map(tuple, new.get("expose") or ()))))
    return replace(
        service,
        spec=replace(
            spec,
            image=digests[spec.image],
            other_images={name: digests[each] for name, each in (spec.other_images or {}).items()} or UNSET,
            health=_new_health(spec, old=_health_of(old), new=_health_of(new)),
            expose=tuple(sorted(exposed[:PUBLISH_COUNT_MAX])),
        ),
        base_image=service.base_image and digests[service.base_image],
        other_base_images={name: digests[each] for name, each in (service.other_base_images or {}).items()} or UNSET,
    )


def has_same_content(left: FoundImage, right: FoundImage) -> bool:
    """Whether two imports differ at most in the kernel and the agent that their nodes have added."""
    if "config" not in left or "config" not in right:
        return left["digest"] == right["digest"]
    first, second = (({**each["config"], "built_from": ""}, each["layers"]) for each in (left, right))
    return first == second


def _check_volumes(service: ServiceRelease, *, old: set[str], new: set[str]) -> None:
    """An image that moves its data directory would start empty and look healthy, and the next update would discard that."""
    spec, guest = service.spec, service.spec.guest or GuestOptions()
    assert spec.app is not None
    for path in sorted(old - new):
        if anonymous_volume_name(spec.app.app, service.name, path) in volume_paths(spec):
            raise ConflictError(f"the new image of {service.name} no longer keeps its data in {path}", hint=_BY_HAND)
    if (spec.job is not None or spec.scaling is not None) and not volume_paths(spec):
        return
    kinds = (spec.volumes, spec.shares, spec.nas_mounts, guest.tmpfs, guest.shared, guest.copied, guest.bound or ())
    mounted: list[str] = []
    for mounts in kinds:
        mounted += [each.path for each in mounts]
    for path in sorted(new - old):
        if needs_volume(path, mounted):
            raise ConflictError(f"the new image of {service.name} keeps data in {path}, where it has no volume", hint=_BY_HAND)


def _new_health(spec: VmSpec, *, old: HealthCheck | None, new: HealthCheck | None) -> HealthCheck | None:
    present = spec.health
    if spec.job is not None or old == new:
        return present
    if present is None or old is None:
        return present if old else present or new
    is_own = (present.command, present.port, present.path) != (old.command, old.port, old.path)
    own = present if is_own else None
    # A check of a port comes from `x-formation`, and inherits nothing.
    if new is None or (is_own and present.port):
        return own
    inherited = asdict(inherited_health(own, old))
    return replace(inherited_health(own, new), **{key: each for key, each in asdict(present).items() if each != inherited[key]})


def _volumes_of(image: FoundImage) -> set[str]:
    return {path.rstrip("/") for path in image.get("volumes", ())} - {""}


def _health_of(image: FoundImage) -> HealthCheck | None:
    return msgspec.convert(image["health"], HealthCheck) if image.get("health") else None


def _has_init(image: FoundImage) -> bool:
    return "config" in image and not INITS.isdisjoint(image["config"]["entrypoint"][:1])

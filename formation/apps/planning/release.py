"""Turns a service's definition and its image into its part of a release. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from formation.client.vm_request import request_event, request_of
from formation.client.vms.growing_disks import UNSTATED_DISK_GIB
from formation.compose.definition import ServiceDefinition
from formation.compose.names import anonymous_volume_name
from formation.core.app import BindMount, MountKind, ServiceRelease
from formation.core.errors import UsageError
from formation.core.event import VmRequested, VmSubmitted
from formation.core.health import DOCKER_TIMEOUT_S_DEFAULT, TIMEOUT_S_DEFAULT, HealthCheck
from formation.core.model.copies import CopyPolicy
from formation.core.model.guest_path import is_at_or_below
from formation.core.model.workload.guest import CopiedMount, GuestOptions
from formation.core.model.workload.host.lan import BROADCAST_PORTS
from formation.core.spec import PUBLISH_COUNT_MAX, VOLUME_COUNT_MAX, PortMap, VmSpec, VolumeSpec, check_vm_spec
from formation.core.spec.architectures import architecture_of
from formation.core.spec.definition import replicas_of
from formation.core.units import GIB

UNKNOWN_IMAGE = "sha256:" + "0" * 64
"""In a plan, the digest of an image that is yet to be pulled or built."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolved:
    """What the Compose file alone does not say about a service."""

    image: Mapping[str, Any]
    """The API's record of its image, with `volumes` and any `other_images`."""
    source: str = ""
    base_images: Mapping[str, str] = field(default_factory=dict)
    """The images below the layer of copied files, by architecture."""
    copied: str = ""
    copies_digest: str = ""
    """The salted digest of all copied files."""
    copied_size_bytes: int = 0
    mounts: tuple[CopiedMount, ...] = ()
    secrets: str = ""
    only_on: tuple[str, ...] = ()


def release_service(service: ServiceDefinition, resolved: Resolved) -> ServiceRelease:
    """Return a service's part of a release. Raises UsageError.

    The spec is that of a separate VM. `grouping` makes a container of it, and completes an app VM.
    """
    fields = dict(service.fields)
    image = resolved.image
    exposed = [(int(port), str(transport)) for port, transport in image.get("expose") or ()]
    published = tuple(fields.get("publish", ()))
    if service.publishes_exposed_ports:
        published = _with_exposed_ports(service, published, exposed)
    all_exposed = list(dict.fromkeys((*map(tuple, fields.get("expose", ())), *exposed)))
    added = tuple(_image_volumes(service, image.get("volumes") or (), resolved.mounts))
    fields |= {
        "image_name": service.image or service.name,
        "publish": published,
        "expose": tuple(sorted(all_exposed[:PUBLISH_COUNT_MAX])),
        "volumes": (*fields.get("volumes", ()), *added),
        "named_volumes": (*fields.get("named_volumes", ()), *(volume.name for volume in added)),
        "secrets": resolved.secrets,
        "only_on": resolved.only_on,
    }
    if service.health_timing is not None and image.get("health") and fields.get("job") is None:
        inherited = inherited_health(fields.get("health"), msgspec.convert(image["health"], HealthCheck))
        fields["health"] = replace(inherited, **service.health_timing)
    if resolved.mounts:
        fields["guest"] = replace(fields.get("guest") or GuestOptions(), copied=resolved.mounts)
    if fields["volumes"] and fields.get("copies") is None:
        fields["copies"] = CopyPolicy()
    if (scaling := fields.get("scaling")) is not None:
        has_fixed_port = any(port.host_port for port in (*published, *fields.get("local_ports", ())))
        fields |= {"name": f"{scaling.service}-1", "replica": 1, "spread": fields.get("spread") or scaling.service}
        fields["apart"] = fields.get("apart") or (scaling.service if has_fixed_port else "")
    # These count against the limits of the app VM.
    moved = {name: fields.pop(name, ()) for name in ("volumes", "named_volumes", "shares") if is_grouped(service)}
    if moved:
        image = {**image, "other_images": {}}
    try:
        spec = request_of(image, **fields).spec
        if "disk_gib" not in fields and spec.disk_gib == UNSTATED_DISK_GIB:
            spec = replace(spec, is_root_growing=True)
        # The guest unpacks the layer of copied files onto its root disk.
        spec = replace(spec, disk_gib=spec.disk_gib + round(resolved.copied_size_bytes / GIB + 0.4))
        check_vm_spec(replicas_of(spec)[-1])
    except UsageError as exc:
        raise UsageError(f"{service.location}: service {service.name}: {exc.message}", hint=exc.hint) from exc
    other_base_images = {name: each for name, each in resolved.base_images.items() if name in (spec.other_images or ())}
    return ServiceRelease(
        name=service.name,
        spec=replace(spec, **moved),
        required_vm=service.grouping.required_vm or UNSET,
        aliases=dict(service.aliases),
        routes=service.routes,
        node_ports=service.node_ports or msgspec.UNSET,
        source=resolved.source,
        base_image=resolved.base_images.get(architecture_of(spec), ""),
        other_base_images=other_base_images or UNSET,
        copied=resolved.copied,
        may_start_first=service.may_start_first,
        bind_mounts=tuple(_with_digest(mount, resolved.copies_digest) for mount in service.bind_mounts),
    )


def _with_exposed_ports(
    service: ServiceDefinition, published: Sequence[PortMap], exposed: Sequence[tuple[int, str]]
) -> tuple[PortMap, ...]:
    """Return the published ports, and as many of the image's exposed ones as fit. A host port defaults to the guest's."""
    numbers = {(port.guest_port, port.transport) for port in published}
    if service.container and service.container.lan and service.container.lan.links:
        numbers |= {(port, "udp") for port in BROADCAST_PORTS}
    stated = [replace(port, host_port=port.host_port or port.guest_port) for port in published]
    added = (PortMap(port, kind, port) for port, kind in exposed if (port, kind) not in numbers)  # type: ignore[arg-type]
    free_count = max(0, PUBLISH_COUNT_MAX - len(published) - len(service.fields.get("local_ports", ())))
    return (*stated, *islice(added, free_count))


def _with_digest(mount: BindMount, copies_digest: str) -> BindMount:
    is_copied = mount.kind in (MountKind.CONFIGURATION, MountKind.COPY)
    return replace(mount, digest=copies_digest) if is_copied else mount


def is_grouped(service: ServiceDefinition) -> bool:
    """Whether a service is a container or an app VM."""
    return service.container is not None or "is_app_vm" in service.fields


def request_for(spec: VmSpec) -> VmRequested:
    """Return the event that creates a VM of a release."""
    return request_event(**{name: getattr(spec, name) for name in VmSubmitted.__struct_fields__})


def inherited_health(own: HealthCheck | None, of_image: HealthCheck) -> HealthCheck:
    """Return the file's test with the image's timing, or else the image's check."""
    if own is None:
        return of_image
    # Formfiles and the imports of version 0.2.0 record this timeout if the image sets none.
    timeout_s = DOCKER_TIMEOUT_S_DEFAULT if of_image.timeout_s == TIMEOUT_S_DEFAULT else of_image.timeout_s
    return replace(of_image, command=own.command, port=0, path="", timeout_s=timeout_s)


def needs_volume(path: str, mounted: Sequence[str]) -> bool:
    """Whether a path that an image declares as a volume would otherwise be on the root disk."""
    return not _is_in_memory(path) and not any(f"{path}/".startswith(f"{other.rstrip('/')}/") for other in mounted)


def _is_in_memory(path: str) -> bool:
    """Whether a path belongs to the guest's system, as /run and /sys/fs/cgroup do, which images with an init declare."""
    return path == "/run" or any(is_at_or_below(path, each) for each in ("/dev", "/proc", "/sys", "/run/secrets"))


def _image_volumes(service: ServiceDefinition, paths: Sequence[str], copied: Sequence[CopiedMount]) -> Iterator[VolumeSpec]:
    """Yield a volume for each path that the image declares as one, because each release discards the root disk.

    Jobs and replicas get none: they often use a database's image only for its client, and replicas cannot have named volumes.
    """
    fields = service.fields
    if (fields.get("job") is not None and not service.lends_volumes) or fields.get("scaling") is not None:
        return
    guest = fields.get("guest") or GuestOptions()
    mounts = (*fields.get("volumes", ()), *fields.get("shares", ()), *guest.tmpfs, *guest.shared, *copied)
    mounts += guest.bound or ()
    if service.container:
        mounts += service.container.nas_mounts
    covered = [each.path for each in mounts]
    count = len(fields.get("volumes", ()))
    for path in sorted({path.rstrip("/") for path in paths} - {""}):
        if not needs_volume(path, covered):
            continue
        count += 1
        if count > VOLUME_COUNT_MAX and service.container is None:
            raise UsageError(
                f"{service.location}: service {service.name} needs more than {VOLUME_COUNT_MAX} volumes with {path}",
                hint="mount one volume at a common parent directory, or a tmpfs where the data need not last",
            )
        covered.append(path)
        yield VolumeSpec(
            name=anonymous_volume_name(fields["app"].app, service.name, path),
            size_gib=service.volume_size_gib,
            path=path,
            is_growing=not service.has_volume_size or UNSET,
        )

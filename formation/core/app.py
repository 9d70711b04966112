"""Apps and their releases in the replicated state.

A release describes all of an app's services, so it can be applied again without the Compose file. It has digests of images and
of secrets, which it protects from garbage collection, and never a secret itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Literal

import msgspec

from formation.core.errors import ConflictError
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions
from formation.core.spec import PortMap, VmRecord, VmSpec
from formation.core.spec.architectures import architecture_of, images_of
from formation.core.spec.containers import mounted_volumes
from formation.core.spec.legacy import from_older_form, to_older_form

# Every node keeps them in memory, and each protects its images.
RELEASE_COUNT_MAX = 10
SERVICE_COUNT_MAX = 64
# Eight for each service, and as many again that earlier releases have left.
APP_VOLUME_COUNT_MAX = 1024
REASON_LENGTH_MAX = 1024
NOT_REVERTED = " (not reverted)"
"""Ends the reason of a release that had failed when its app was taken down. It is stored, so it never changes."""


class Route(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A hostname or TCP port on the ingress nodes that leads to a service. The ports are those of `Publication`."""

    key: str
    """The hostname, or the port in decimal."""
    port: int = 0
    tls_port: int = 0
    has_proxy_protocol: bool = False
    redirects: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether HTTP is redirected to HTTPS. Unset: a new hostname is, and any other stays as it was."""
    is_private: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether only the LAN and the mesh may use it. Unset: a new route is public, and any other stays as it was."""


class MountKind(StrEnum):
    """What a path of the owner's machine becomes."""

    CONFIGURATION = "configuration"
    """Each release copies it, for as long as it is read-only and contains no data."""
    COPY = "copy"
    """Each release copies it, and a volume may keep what the service writes, as in version 0.2.0."""
    DATA = "data"
    """It is sent to a volume once, and later edits are merged."""
    HOST = "host"
    """The service uses the directory on its node."""


class BindMount(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where the files of a path are. A service may mount the path, a part of it, or a directory that contains it."""

    source: str
    """The resolved path: relative to the project's directory, as in `./data`, if it is among the project's files.

    Since version 0.4.0, the replicated state has any other path only in sealed form, unless it has a volume, or an earlier
    release has it open.
    """
    kind: MountKind
    volume: str = ""
    subpath: str = ""
    """The directory or file in the volume; empty: the whole volume."""
    is_file: bool = False
    is_sent: bool = False
    """The path existed when its kind was decided, so the service must not start before it has arrived."""
    is_separate: bool = False
    """It does not appear in the mounts of its parent directories."""
    digest: str = ""
    """Identifies the local files from which the release was made."""


class ServiceRelease(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One service in a release."""

    name: str
    """The service's name in the Compose file."""
    spec: VmSpec
    """The request for its VM. With `scaling`, this is the first replica's."""
    aliases: dict[str, tuple[str, ...]] = {}
    """Its further DNS names, by network."""
    routes: tuple[Route, ...] = ()
    source: str = ""
    """A digest of what its image was made from, so that an unchanged image is neither pulled nor built again."""
    base_image: str = ""
    """The digest of the image below the layer of copied files; empty: there is no such layer."""
    copied: str = ""
    """A digest of the copied files."""
    may_start_first: bool = True
    """Whether the owner allows two versions to run at once during an update."""
    bind_mounts: tuple[BindMount, ...] | msgspec.UnsetType = msgspec.UNSET
    """The paths that it uses. Unset if a client or a member had version 0.2.0."""
    node_ports: tuple[PortMap, ...] | msgspec.UnsetType = msgspec.UNSET
    """The published ports that the owner's other nodes do not answer on. Unset if there are none."""
    other_base_images: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """The equivalent of `base_image` for each of the spec's `other_images`."""
    required_vm: Literal["shared", "own"] | msgspec.UnsetType = msgspec.UNSET
    """Where its files require it to run, which regrouping does not change."""

    @property
    def bases(self) -> dict[str, str]:
        """The digest of the image that was pulled or built for each architecture."""
        layered = {architecture_of(self.spec): self.base_image} if self.base_image else {}
        return images_of(self.spec) | layered | (self.other_base_images or {})

    @property
    def digests(self) -> frozenset[str]:
        """All the images that it needs."""
        return frozenset((*images_of(self.spec).values(), *self.bases.values()))


class Outcome(StrEnum):
    """What became of a release."""

    APPLYING = "applying"
    """It is being applied, or that was interrupted. Only the newest release can have this outcome."""
    APPLIED = "applied"
    REVERTED = "reverted"
    """A service did not become healthy, and the previous release runs again."""
    FAILED = "failed"
    REMOVED = "removed"
    """The app was taken down."""


class AppRelease(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A version of an app."""

    number: int
    """Assigned in the final order, from 1."""
    created_ms: int
    services: tuple[ServiceRelease, ...]
    outcome: Outcome = Outcome.APPLYING
    reason: str = ""
    """Why it was reverted or failed."""
    rollback_of: int = 0
    """The release that it repeats; 0: none."""
    origin: str = ""
    """A digest of the project directory."""
    networks: tuple[str, ...] = ()
    """The networks that the app created."""
    external_volumes: tuple[str, ...] = ()
    """The named volumes that it uses, but never deletes."""
    is_unattended: bool | msgspec.UnsetType = msgspec.UNSET
    """True if an unattended update recorded it."""
    pending_services: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The services that a first release lacks until all images have arrived. Unset if it is complete."""
    project: str | msgspec.UnsetType = msgspec.UNSET
    """The digest of the secrets that contain its project's files. Unset if a client or a member had version 0.4.0."""


class AppRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An app's record in the replicated state."""

    owner: str
    """AccountId."""
    name: str
    releases: tuple[AppRelease, ...]
    """The newest is last. The newest one that was applied is always kept."""
    volumes: tuple[str, ...] = ()
    """The named volumes that any of its releases created. Only `down --volumes` deletes them."""


def is_clone(app: AppRecord) -> bool:
    """Whether an app is a copy of another one, and so gets no backups, updates, problems or advice."""
    return bool(cloned_app(app))


def cloned_app(app: AppRecord) -> str:
    """Return the name of a clone's original; empty for any other app."""
    return max((service.spec.clone_of or "" for release in app.releases[-1:] for service in release.services), default="")


def refuse_clone(app: AppRecord | None, action: str) -> None:
    """Raise `ConflictError` if an app is a clone. `action` is what a clone cannot be, such as `backed up`."""
    if app is not None and is_clone(app):
        raise ConflictError(
            f"{app.name} is a clone of {cloned_app(app)}, and cannot be {action}",
            hint=f"name another app, or free this name: formation down -p {app.name}",
        )


def is_file_server(spec: VmSpec) -> bool:
    """Whether a VM serves volumes to its app's other VMs."""
    return not spec.is_app_vm and any(volume.path.startswith(f"{EXPORTS_DIRECTORY}/") for volume in spec.volumes)


def is_auxiliary(spec: VmSpec) -> bool:
    """Whether a VM is an app VM or a file server, and is therefore in no Compose file."""
    return bool(spec.is_app_vm) or is_file_server(spec)


def bind_mounts_of(services: Iterable[ServiceRelease]) -> list[BindMount]:
    """Return the recorded bind mounts of these services in order."""
    return [mount for service in services for mount in service.bind_mounts or ()]


def volume_paths(spec: VmSpec) -> dict[str, str]:
    """Return where a service mounts each volume, whichever VM has it."""
    shared = reversed(spec.guest.shared) if spec.guest else ()
    return {each.volume: each.path for each in shared} | {each.name: each.path for each in spec.volumes}


def to_older_service(service: ServiceRelease) -> ServiceRelease:
    """Return a service of a release in the form that clients before version 0.4.0 can repeat."""
    spec, guest = service.spec, service.spec.guest or GuestOptions()
    # An older planner takes every mount for a file server's, and would start a second database on the same files.
    is_exclusive = guest.container and (guest.writes_to_shared or guest.container.network_of or spec.has_attachments)
    may_start_first = service.may_start_first and not is_exclusive
    return msgspec.structs.replace(
        service, spec=to_older_form(spec), may_start_first=may_start_first, required_vm=msgspec.UNSET
    )


def without_newer_fields(release: AppRelease) -> AppRelease:
    """Return a release without those of its own fields that clients before version 0.4.0 reject."""
    return msgspec.structs.replace(release, is_unattended=msgspec.UNSET, pending_services=msgspec.UNSET)


def without_project(release: AppRelease) -> AppRelease:
    """Return a release without the field that clients before version 0.5.0 reject."""
    return msgspec.structs.replace(release, project=msgspec.UNSET)


def from_older_service(service: ServiceRelease) -> ServiceRelease:
    """Return a service of a release with its spec in the present form. Raises `UsageError`."""
    return msgspec.structs.replace(service, spec=from_older_form(service.spec))


def release_in_use(releases: Sequence[AppRelease], running: Sequence[VmSpec] = ()) -> AppRelease:
    """Return the newest release that was not reverted. If it is unfinished, a service that runs an earlier version has that."""
    kept = [release for release in releases if not was_reverted(release)] or releases
    if kept[-1].outcome not in (Outcome.APPLYING, Outcome.FAILED):
        return kept[-1]
    versions = set(map(_version_of, running))
    actual = {each.name: each for release in kept for each in release.services if _version_of(each.spec) in versions}
    services = [_in_layout(actual.get(each.name, each), each) for each in kept[-1].services]
    served = (_serving(each, services, kept) if each.spec.is_app_vm else each for each in services)
    return msgspec.structs.replace(kept[-1], services=tuple(served))


def _in_layout(running: ServiceRelease, wanted: ServiceRelease) -> ServiceRelease:
    """A release has one layout. A service that has yet to enter or leave the app VM keeps only its software."""
    if wanted.spec.is_app_vm:
        return wanted
    if running.spec.runs_in == wanted.spec.runs_in:
        return running
    if running.digests & wanted.digests:
        return wanted
    software = {name: getattr(running.spec, name) for name in ("image", "image_name", "secrets", "process")}
    spec = msgspec.structs.replace(wanted.spec, **software)
    return msgspec.structs.replace(wanted, spec=spec, source=running.source, base_image=running.base_image, copied="")


def _serving(app_vm: ServiceRelease, services: Sequence[ServiceRelease], releases: Sequence[AppRelease]) -> ServiceRelease:
    """Return an app VM that still has the volumes and shares of the containers that run an earlier version."""
    spec, containers = app_vm.spec, [each.spec for each in services if each.spec.runs_in == app_vm.spec.name]
    versions = [each.spec for release in releases for each in release.services if each.spec.name == spec.name]
    held = {name for each in services for name in each.spec.named_volumes}
    volume_names = {name for each in containers for name in mounted_volumes(each)} - held
    share_names = {share.name for each in containers for share in each.shares} - {share.name for share in spec.shares}
    volumes = {volume.name: volume for each in versions for volume in each.volumes if volume.name in volume_names}
    shares = {share.name: share for each in versions for share in each.shares if share.name in share_names}
    spec = msgspec.structs.replace(
        spec,
        volumes=(*spec.volumes, *volumes.values()),
        named_volumes=(*spec.named_volumes, *volumes),
        shares=(*spec.shares, *shares.values()),
    )
    return msgspec.structs.replace(app_vm, spec=spec)


def succeeded_jobs(
    release: AppRelease, vms: Sequence[VmRecord], *, until_ms: int, superseded_ms: float = math.inf
) -> tuple[str, ...]:
    """Return the jobs without a schedule that had succeeded by a time. Without a job's VM, the release's outcome tells."""
    is_applied = release.outcome in (Outcome.APPLIED, Outcome.REMOVED) and not release.reason and release.created_ms <= until_ms
    by_version = {_version_of(vm.spec): vm for vm in vms}

    def has_succeeded(spec: VmSpec) -> bool:
        vm = by_version.get(_version_of(spec))
        if vm is None or vm.status.exit_status != 0 or not vm.status.job.runs:
            return is_applied
        run = vm.status.job.runs[-1]
        # A later run, as after `down` and `up`, says nothing about that of this release.
        return run.ended_ms <= until_ms or (is_applied and (not run.node_id or run.started_ms > superseded_ms))

    jobs = (each for each in release.services if each.spec.job is not None and not each.spec.job.schedule)
    return tuple(each.name for each in jobs if has_succeeded(each.spec))


def was_reverted(release: AppRelease) -> bool:
    """Whether the previous release ran again in its place, also if the app has been taken down since."""
    if release.outcome is Outcome.REMOVED:
        return bool(release.reason) and not release.reason.endswith(NOT_REVERTED)
    return release.outcome is Outcome.REVERTED


def _version_of(spec: VmSpec) -> tuple[object, ...]:
    return spec.name, spec.image, spec.secrets, spec.process, mounted_volumes(spec).union(spec.named_volumes)

"""Events of apps. All are ordered, so that two people cannot overwrite each other's release.

The specs of 40 services do not fit in one operation, so a release's content is compressed JSON. The state machine stores those
bytes. It reads only the names of volumes, and only if an older client deploys into an app VM. Consensus therefore does not
depend on the fields that `VmSpec` has in some version.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from itertools import accumulate
from typing import Annotated, ClassVar, TypeVar

import msgspec

from formation.core.app import (
    APP_VOLUME_COUNT_MAX,
    REASON_LENGTH_MAX,
    SERVICE_COUNT_MAX,
    Outcome,
    ServiceRelease,
    from_older_service,
)
from formation.core.errors import DecodeError, UsageError
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.ids import check_digest, check_label
from formation.core.model.ingress import why_not_published
from formation.core.model.vm_networks import check_aliases
from formation.core.spec import VOLUME_COUNT_MAX, VOLUME_NAME_LENGTH_MAX, check_vm_spec

# With the names of its volumes, a release stays below the 64 KiB of an intent. A typical service takes about 250 bytes.
PACKED_SIZE_MAX_BYTES = 48 * 1024
# Every node keeps the content in memory. A typical service takes 2 KiB.
CONTENT_SIZE_MAX_BYTES = 512 * 1024
# The decoder's own limit depends on the interpreter and its stack, so replicas would disagree about deeper content.
CONTENT_DEPTH_MAX = 32
RELEASE_VOLUME_COUNT_MAX = SERVICE_COUNT_MAX * VOLUME_COUNT_MAX
assert RELEASE_VOLUME_COUNT_MAX <= APP_VOLUME_COUNT_MAX

Name = Annotated[str, msgspec.Meta(max_length=63)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 31) - 1)]
VolumeName = Annotated[str, msgspec.Meta(max_length=VOLUME_NAME_LENGTH_MAX)]


class ReleaseContent(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fields of `AppRelease` that the state machine does not read."""

    services: Annotated[tuple[ServiceRelease, ...], msgspec.Meta(max_length=SERVICE_COUNT_MAX)] = ()
    origin: str = ""
    networks: tuple[str, ...] = ()
    external_volumes: tuple[str, ...] = ()
    pending_services: Annotated[tuple[str, ...], msgspec.Meta(max_length=SERVICE_COUNT_MAX)] | msgspec.UnsetType = msgspec.UNSET


class _VolumeUser(msgspec.Struct, frozen=True):
    named_volumes: tuple[str, ...] = ()


class _ServiceOutline(msgspec.Struct, frozen=True):
    name: str
    spec: _VolumeUser


class _Outline(msgspec.Struct, frozen=True):
    """What the state machine reads of an older client's content. It ignores other fields, so that all versions agree."""

    services: Annotated[tuple[_ServiceOutline, ...], msgspec.Meta(max_length=SERVICE_COUNT_MAX)] = ()


_Content = TypeVar("_Content")


class AppEvent(Event, frozen=True, kw_only=True):
    """Base class of these events. The object id is the app's owner."""

    topic: ClassVar[Topic] = Topic.ACCOUNT
    record: ClassVar[RecordKind] = RecordKind.ACCOUNT
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ACCOUNT
    since: ClassVar[str] = "0.2.0"

    name: Name


class AppReleased(AppEvent, frozen=True, kw_only=True):
    """The owner records an app's next release, before applying it. It supersedes one that is still being applied."""

    verb = "app.released"

    after: Number
    """The newest release that the owner knows; 0: the app is new. The event is void if there is a newer one."""
    packed: Annotated[bytes, msgspec.Meta(max_length=PACKED_SIZE_MAX_BYTES)]
    """A `ReleaseContent` as JSON, compressed with zlib."""
    size_bytes: Annotated[int, msgspec.Meta(ge=1, le=CONTENT_SIZE_MAX_BYTES)]
    """The size of that JSON, which counts against the owner's quota."""
    volumes: Annotated[tuple[VolumeName, ...], msgspec.Meta(max_length=RELEASE_VOLUME_COUNT_MAX)] = ()
    """The named volumes that belong to the app."""
    rollback_of: Number = 0
    sets_layout: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the content says which services are containers. Otherwise those that are in an app VM stay there."""
    amends: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether it replaces the content of the app's first release, which is still being applied, and adds none."""

    @property
    def number(self) -> int:
        """The number of the release."""
        return self.after if self.amends else self.after + 1

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.sets_layout, self.amends)

    @property
    def content(self) -> ReleaseContent:
        """The content, not yet validated. Raises `DecodeError`."""
        return unpack_content(self.packed, self.size_bytes)

    @property
    def volumes_by_service(self) -> dict[str, tuple[str, ...]]:
        """The named volumes of each service's own VM; empty if the content is invalid."""
        try:
            return {each.name: each.spec.named_volumes for each in unpack_as(self.packed, self.size_bytes, _Outline).services}
        except DecodeError:
            return {}


class AppConcluded(AppEvent, frozen=True, kw_only=True):
    """The owner records what became of an app's newest release."""

    verb = "app.concluded"

    number: Number
    outcome: Outcome
    reason: Annotated[str, msgspec.Meta(max_length=REASON_LENGTH_MAX)] = ""


class AppProjectKept(AppEvent, frozen=True, kw_only=True):
    """The owner names the encrypted files of one of an app's releases."""

    verb = "app.project_kept"
    since: ClassVar[str] = "0.5.0"

    number: Number
    project: Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
    """The digest of the secrets that contain them."""


class AppRemoved(AppEvent, frozen=True, kw_only=True):
    """The owner deletes an app's record and releases. Its VMs and volumes are not affected."""

    verb = "app.removed"

    after: Number
    """The newest release that the owner knows. The event is void if there is a newer one."""


APP_EVENT_TYPES: tuple[type[Event], ...] = (AppReleased, AppConcluded, AppProjectKept, AppRemoved)


def release_event(
    *,
    name: str,
    after: int,
    services: Sequence[ServiceRelease],
    volumes: Sequence[str] = (),
    rollback_of: int = 0,
    origin: str = "",
    networks: Sequence[str] = (),
    external_volumes: Sequence[str] = (),
    pending_services: Sequence[str] = (),
) -> AppReleased:
    """Build the event that records a release.

    Raises:
      UsageError: the release is invalid or too large.
    """
    check_label(name, what="app")
    content = ReleaseContent(
        services=tuple(services),
        origin=origin,
        networks=tuple(networks),
        external_volumes=tuple(external_volumes),
        pending_services=tuple(pending_services) or msgspec.UNSET,
    )
    check_content(content)
    check_volume_names(volumes)
    text = msgspec.json.encode(content, order="deterministic")
    packed = zlib.compress(text, level=zlib.Z_BEST_COMPRESSION)
    if len(text) > CONTENT_SIZE_MAX_BYTES or len(packed) > PACKED_SIZE_MAX_BYTES:
        largest = max(services, key=lambda service: len(msgspec.json.encode(service)), default=None)
        raise UsageError(
            f"app {name} is too large to record: {len(text)} bytes, or {len(packed)} compressed; the limits are "
            f"{CONTENT_SIZE_MAX_BYTES} and {PACKED_SIZE_MAX_BYTES}",
            hint="move long commands and health checks into script files, or split the app"
            + (f"; its largest service is {largest.name}" if largest is not None else ""),
        )
    return AppReleased(
        name=name, after=after, packed=packed, size_bytes=len(text), volumes=tuple(volumes), rollback_of=rollback_of
    )


def unpack_content(packed: bytes, size_bytes: int) -> ReleaseContent:
    """Decode untrusted content, of which at most `size_bytes` are decompressed. Raises `DecodeError`."""
    content = unpack_as(packed, size_bytes, ReleaseContent)
    try:
        return msgspec.structs.replace(content, services=tuple(map(from_older_service, content.services)))
    except UsageError as exc:
        raise DecodeError(f"cannot decode the content of the release: {exc.message}") from exc


def unpack_as(packed: bytes, size_bytes: int, kind: type[_Content]) -> _Content:
    """Decode untrusted content as a type of the caller's choice. Raises `DecodeError`."""
    inflater = zlib.decompressobj()
    try:
        text = inflater.decompress(packed, size_bytes + 1)
        if len(text) != size_bytes or not inflater.eof or inflater.unused_data:
            raise DecodeError("the content of the release does not have the declared size")
        if _depth_of(text) > CONTENT_DEPTH_MAX:
            raise DecodeError("the content of the release is nested too deeply")
        return msgspec.json.decode(text, type=kind)
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise DecodeError(f"cannot decode the content of the release: {str(exc)[:120]}") from exc


def _depth_of(text: bytes) -> int:
    """Return how deeply JSON's arrays and objects are nested."""
    without_escapes = text.replace(rb"\\", b"").replace(rb"\"", b"")
    without_strings = b"".join(without_escapes.split(b'"')[::2])
    return max(accumulate(1 if byte in b"[{" else -1 for byte in without_strings if byte in b"[]{}"), default=0)


def check_content(content: ReleaseContent) -> None:
    """Raise `UsageError` if a release could not be applied."""
    services = content.services
    if len(services) > SERVICE_COUNT_MAX:
        raise UsageError(f"too many services ({len(services)})", hint=f"an app can have at most {SERVICE_COUNT_MAX}; split it")
    for what, names in (("name", [each.name for each in services]), ("VM name", [each.spec.name for each in services])):
        if repeated := [name for name in names if names.count(name) > 1]:
            raise UsageError(f"two services have the {what} {repeated[0][:80]!r}", hint="rename one of them")
    for service in services:
        try:
            _check_service(service)
        except UsageError as exc:
            raise UsageError(f"service {service.name[:80]}: {exc.message}", hint=exc.hint) from exc


def check_volume_names(names: Sequence[str]) -> None:
    """Raise `UsageError` unless a release may list these volumes."""
    if len(names) > RELEASE_VOLUME_COUNT_MAX:
        raise UsageError(f"too many volumes ({len(names)})", hint=f"an app can have at most {RELEASE_VOLUME_COUNT_MAX}")
    for name in names:
        if len(check_label(name, what="volume")) > VOLUME_NAME_LENGTH_MAX:
            raise UsageError(f"volume: name {name!r} is too long", hint=f"use at most {VOLUME_NAME_LENGTH_MAX} characters")


def _check_service(service: ServiceRelease) -> None:
    check_vm_spec(service.spec)
    for digest in service.digests:
        check_digest(digest)
    for names in service.aliases.values():
        check_aliases(names)
    for route in service.routes:
        if problem := why_not_published(route.key):
            raise UsageError(f"cannot publish {route.key[:80]!r}: {problem}", hint="give a hostname or a TCP port")

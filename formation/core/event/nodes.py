"""Events in which a node announces itself and the images that it stores."""

from __future__ import annotations

import msgspec

from formation.core.event.base import (
    Effect,
    Event,
    RecordKind,
    Topic,
    Writer,
)
from formation.core.health import HealthCheck
from formation.core.spec import (
    Cordon,
    MeshEnd,
    Resources,
)


class NodeAdvertised(Event, frozen=True, kw_only=True):
    """A node advertises its addresses, capacity and labels, at startup and whenever they change."""

    verb, topic, record = "node.advertised", Topic.NODE, RecordKind.NODE
    effect, writer = Effect.PUT, Writer.SELF

    name: str
    addresses: tuple[str, ...]
    public_address: str
    capacity: Resources
    hypervisor: str
    version: str
    cordon: Cordon = Cordon.OPEN
    labels: dict[str, str] = {}
    mesh: MeshEnd | None = None


class ImageBuilt(Event, frozen=True, kw_only=True):
    """A node built an image. The object id is the manifest's digest."""

    verb, topic, record = "image.built", Topic.IMAGE, RecordKind.IMAGE
    effect, writer = Effect.PUT, Writer.NODE

    name: str
    size_bytes: int
    built_by: str
    resources: Resources
    expose: tuple[tuple[int, str], ...]
    health: HealthCheck | None = None
    architecture: str | msgspec.UnsetType = msgspec.UNSET
    """Absent: amd64."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.architecture,)


class ImageHeld(Event, frozen=True, kw_only=True):
    """The node stores all blobs of an image and serves them to peers."""

    verb, topic, record = "image.held", Topic.IMAGE, RecordKind.IMAGE
    effect, writer = Effect.ADD, Writer.NODE


class ImageDropped(Event, frozen=True, kw_only=True):
    """The node no longer stores an image."""

    verb, topic, record = "image.dropped", Topic.IMAGE, RecordKind.IMAGE
    effect, writer = Effect.REMOVE, Writer.NODE

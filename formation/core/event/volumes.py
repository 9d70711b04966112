"""Events of named volumes. All are ordered, so a volume is never attached to two VMs."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from formation.core.app import APP_VOLUME_COUNT_MAX
from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer
from formation.core.grants import Role
from formation.core.intent import TIME_MS_MAX, TimeMs
from formation.core.model.copies import PointRef
from formation.core.model.volume import DiskId, VolumeId
from formation.core.spec import DISK_GIB_MAX, VolumeSpec

Name = Annotated[str, msgspec.Meta(max_length=63)]
SizeGib = Annotated[int, msgspec.Meta(ge=1, le=DISK_GIB_MAX)]


class VolumeEvent(Event, frozen=True, kw_only=True):
    """Base class of these events. Unless a subclass names another record, the object id is the volume's owner."""

    topic: ClassVar[Topic] = Topic.ACCOUNT
    record: ClassVar[RecordKind] = RecordKind.ACCOUNT
    op_class: ClassVar[OpClass] = OpClass.ORDERED
    effect: ClassVar[Effect] = Effect.ORDERED
    writer: ClassVar[Writer] = Writer.ACCOUNT
    since: ClassVar[str] = "0.2.0"


class VolumeCreated(VolumeEvent, frozen=True, kw_only=True):
    """An account creates a named volume. It takes no space until a VM uses it."""

    verb = "volume.created"

    name: Name
    size_gib: SizeGib
    is_growing: bool | msgspec.UnsetType = msgspec.UNSET
    """True: it grows as it fills."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.is_growing,)


class VolumeResized(VolumeEvent, frozen=True, kw_only=True):
    """The owner enlarges a named volume that is not attached. Its file grows when a VM next uses it."""

    verb = "volume.resized"

    volume_id: VolumeId
    size_gib: SizeGib
    is_growing: bool | msgspec.UnsetType = msgspec.UNSET
    """True: from now on, it grows as it fills."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.is_growing,)


class VolumeDeleted(VolumeEvent, frozen=True, kw_only=True):
    """The owner deletes a named volume that is not attached, and its data."""

    verb = "volume.deleted"

    volume_id: VolumeId


class VolumeRecovered(VolumeEvent, frozen=True, kw_only=True):
    """The owner gives up a named volume's file, which is retained. The next VM gets the volume from its newest point."""

    verb = "volume.recovered"

    volume_id: VolumeId
    node_id: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """The node that restores the point; empty: the volume starts empty."""


class RestoredVolume(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A named volume's new data: a retained set on the node, or else a point."""

    name: Name
    size_gib: SizeGib
    node_id: Annotated[str, msgspec.Meta(max_length=128)]
    only_on: tuple[str, ...] = ()
    point: PointRef | None = None
    disk_id: DiskId = ""
    used_mib: Annotated[int, msgspec.Meta(ge=0, le=DISK_GIB_MAX * 1024)] = 0
    is_growing: bool | msgspec.UnsetType = msgspec.UNSET
    """True: from now on, it grows as it fills."""
    architecture: Annotated[str, msgspec.Meta(max_length=16)] | msgspec.UnsetType = msgspec.UNSET
    """That of the VM that wrote the data. Absent: amd64."""
    source_name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{1,20}\Z")] | msgspec.UnsetType = msgspec.UNSET
    discards_point: bool | msgspec.UnsetType = msgspec.UNSET
    """Both are as in `VolumeRecord`."""


class VolumesRestored(VolumeEvent, frozen=True, kw_only=True):
    """The owner gives new or detached volumes the data of a backup, all or none. Their present files are retained."""

    verb, since = "volumes.restored", "0.3.0"

    volumes: Annotated[tuple[RestoredVolume, ...], msgspec.Meta(max_length=APP_VOLUME_COUNT_MAX)]

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return tuple(value for each in self.volumes for value in (each.source_name, each.discards_point))


class VolumeAttached(VolumeEvent, frozen=True, kw_only=True):
    """The owner attaches a named volume to a VM. Managers may not, because they could then read the owner's other data."""

    verb, topic, record, role = "volume.attached", Topic.VM, RecordKind.VM, Role.OWNER

    volume: VolumeSpec
    """A size above the volume's enlarges it."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.volume.is_growing,)


class VolumeDetached(VolumeEvent, frozen=True, kw_only=True):
    """The owner detaches a named volume from a VM. Its data stays on the VM's node."""

    verb, topic, record, role = "volume.detached", Topic.VM, RecordKind.VM, Role.MANAGER

    name: Name


class VolumeKept(VolumeEvent, frozen=True, kw_only=True):
    """The owner turns one of a VM's own volumes into a named volume, which outlives the VM."""

    verb, topic, record, role = "volume.kept", Topic.VM, RecordKind.VM, Role.OWNER

    name: Name


class VolumeTaken(VolumeEvent, frozen=True, kw_only=True):
    """The lease holder makes an attached volume one of the VM's disks. The guest gets it only once this is final."""

    verb, topic, record, writer = "volume.taken", Topic.VM, RecordKind.VM, Writer.NODE

    volume_id: VolumeId
    disk_id: DiskId
    """The retained set that the node is about to use."""
    taken_ms: Annotated[int, msgspec.Meta(ge=1, le=TIME_MS_MAX)]


class VolumeReleased(VolumeEvent, frozen=True, kw_only=True):
    """A node has moved a named volume's file out of the directory of the VM that used it."""

    verb, writer = "volume.released", Writer.NODE

    volume_id: VolumeId
    disk_id: DiskId
    used_mib: Annotated[int, msgspec.Meta(ge=0, le=DISK_GIB_MAX * 1024)]
    written_ms: TimeMs
    """The last write to the file; 0: the VM had no such file."""


class VolumePurged(VolumeEvent, frozen=True, kw_only=True):
    """A node has deleted the file of a removed volume."""

    verb, writer = "volume.purged", Writer.NODE

    volume_id: VolumeId


VOLUME_EVENT_TYPES: tuple[type[Event], ...] = (
    VolumeCreated,
    VolumeResized,
    VolumeDeleted,
    VolumeRecovered,
    VolumeAttached,
    VolumeDetached,
    VolumeKept,
    VolumeTaken,
    VolumeReleased,
    VolumePurged,
    VolumesRestored,
)

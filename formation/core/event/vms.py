"""Events that request, change, place and delete VMs. `vm_status` has the reports of their lease holders."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.event.base import (
    Dots,
    Effect,
    Event,
    Label,
    OpClass,
    RecordKind,
    Topic,
    TtlMs,
    VmChange,
    Writer,
)
from formation.core.grants import Role
from formation.core.health import HealthCheck
from formation.core.model.copies import CopyPolicy, PointRef
from formation.core.model.process import ProcessSpec
from formation.core.model.vm_networks import DEFAULT_NETWORK, OLDER_NETWORK_COUNT_MAX
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import AppMember, Dependency, Name
from formation.core.model.workload.sizing import Sizing
from formation.core.scaling import Scaling
from formation.core.share import ShareSpec, has_volume_inside
from formation.core.spec import (
    DISK_GIB_MAX,
    FAILOVER_S_DEFAULT,
    MEMORY_MIB_MAX,
    VCPUS_MAX,
    Desired,
    FailoverPolicy,
    Port,
    PortMap,
    Restart,
    Transport,
    VmSpec,
    VolumeSpec,
    WhenCutOff,
)


class VmRequested(Event, frozen=True, kw_only=True):
    """An account requests a new VM. The VM's id is derived from the signed intent."""

    verb, topic, record = "vm.requested", Topic.VM, RecordKind.VM
    effect, writer = Effect.PUT, Writer.ACCOUNT

    name: str
    image: str
    image_name: str
    vcpus: int
    memory_mib: int
    disk_gib: int
    publish: tuple[PortMap, ...] = ()
    networks: tuple[str, ...] = (DEFAULT_NETWORK,)
    expose: tuple[tuple[Port, Transport], ...] = ()
    env: dict[str, str] = {}
    volumes: tuple[VolumeSpec, ...] = ()
    shares: tuple[ShareSpec, ...] = ()
    health: HealthCheck | None = None
    failover_s: int = FAILOVER_S_DEFAULT
    restart: Restart = Restart.ON_FAILURE
    require: dict[str, str] = {}
    apart: str = ""
    spread: str = ""
    gpus: dict[str, int] = {}
    cpu_pin: bool = False
    replica: int = 0
    scaling: Scaling | None = None
    source: Annotated[str, msgspec.Meta(max_length=128)] = ""
    secrets: Annotated[str, msgspec.Meta(max_length=71)] = ""
    desired: Desired = Desired.RUNNING
    generation: int = 0
    is_root_growing: bool | msgspec.UnsetType = msgspec.UNSET
    architecture: str | msgspec.UnsetType = msgspec.UNSET
    other_images: dict[str, str] | msgspec.UnsetType = msgspec.UNSET

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        is_nested = has_volume_inside(self.shares, (volume.path for volume in self.volumes)) or msgspec.UNSET
        growing = (self.is_root_growing, *(volume.is_growing for volume in self.volumes))
        return (*growing, is_nested, self.architecture, self.other_images)

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (len(self.networks) > OLDER_NETWORK_COUNT_MAX or msgspec.UNSET,)

    @property
    def spec(self) -> VmSpec:
        """The requested spec, not yet validated."""
        return VmSpec(**{name: getattr(self, name) for name in self.__struct_fields__})


class VmSubmitted(VmRequested, frozen=True, kw_only=True):
    """An account requests a VM with options that `vm.requested` lacks: these fields, or multi-line environment values."""

    verb, since = "vm.submitted", "0.2.0"

    process: ProcessSpec | None = None
    when_cut_off: WhenCutOff | None = None
    only_on: tuple[str, ...] = ()
    copies: CopyPolicy | None = None
    from_point: PointRef | None = None
    """A backup point of the same owner to start from."""
    named_volumes: tuple[str, ...] = ()
    """The names of those `volumes` that are the account's named volumes. The request is void unless all can be attached."""
    guest: GuestOptions | None = None
    job: JobSpec | None = None
    depends_on: tuple[Dependency, ...] = ()
    app: AppMember | None = None
    stands_in_for: Annotated[str, msgspec.Meta(max_length=63)] = ""
    local_ports: tuple[PortMap, ...] = ()
    sleep_after_s: int = 0
    sizing: Sizing | msgspec.UnsetType = msgspec.UNSET
    is_app_vm: bool | msgspec.UnsetType = msgspec.UNSET
    runs_in: Name | msgspec.UnsetType = msgspec.UNSET
    runs_in_id: Name | msgspec.UnsetType = msgspec.UNSET
    root_of: Name | msgspec.UnsetType = msgspec.UNSET
    clone_of: Name | msgspec.UnsetType = msgspec.UNSET
    is_sealed: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (
            *super().container_fields,
            self.is_app_vm,
            self.runs_in,
            self.runs_in_id,
            self.root_of,
            self.clone_of,
            self.is_sealed,
            *(self.guest.container_fields if self.guest else ()),
        )

    @property
    def host_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return self.guest.host_fields if self.guest else ()

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (*super().later_fields, self.sizing, *(self.guest.later_fields if self.guest else ()))


class VmDesired(Event, frozen=True, kw_only=True):
    """The owner starts, stops, pauses or restarts a VM."""

    verb, topic, record = "vm.desired", Topic.VM, RecordKind.VM
    effect, writer, role, is_delegable = Effect.SET, Writer.ACCOUNT, Role.OPERATOR, True

    desired: Desired
    generation: int
    boot_generation: int = 0
    """See `VmSpec`. A request other than a restart repeats the current value."""
    restore: Annotated[str, msgspec.Meta(max_length=63)] = ""
    """The snapshot to restore. Only valid with a restart."""
    maintenance_generation: int | msgspec.UnsetType = msgspec.UNSET
    """See `VmSpec`. If it is set, it equals `generation`."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.maintenance_generation,)


class VmDeleted(Event, frozen=True, kw_only=True):
    """The owner deletes a VM permanently. Its id is never reused."""

    verb, topic, record, op_class = "vm.deleted", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer, role, is_delegable = Effect.ORDERED, Writer.ACCOUNT, Role.MANAGER, True

    retains_disks: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the VM's node retains the disks and snapshots instead of deleting them."""
    keeps_volumes: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the named volumes that only this container mounts stay in its app VM, as for a successor."""

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.keeps_volumes,)

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.retains_disks,)


class VmRenamed(VmChange, frozen=True, kw_only=True):
    """The owner renames a VM. The guest sees the new name at its next start."""

    verb = "vm.renamed"

    name: Annotated[str, msgspec.Meta(max_length=63)]


class VmResized(VmChange, frozen=True, kw_only=True):
    """The owner resizes a VM. A value of 0 means unchanged, and any other is reserved in full. Disks cannot shrink."""

    verb = "vm.resized"

    vcpus: Annotated[int, msgspec.Meta(ge=0, le=VCPUS_MAX)] = 0
    memory_mib: Annotated[int, msgspec.Meta(ge=0, le=MEMORY_MIB_MAX)] = 0
    disk_gib: Annotated[int, msgspec.Meta(ge=0, le=DISK_GIB_MAX)] = 0
    is_root_growing: bool | msgspec.UnsetType = msgspec.UNSET
    """True: from now on, the root disk grows as it fills."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.is_root_growing,)


class VmUpdated(VmChange, frozen=True, kw_only=True):
    """The owner changes a VM's image, environment or ports. A running VM restarts; its disks are kept.

    Omitted fields stay unchanged.
    """

    verb = "vm.updated"

    image: Annotated[str, msgspec.Meta(max_length=71)] = ""
    """Digest of a manifest of the architecture that the VM runs. It replaces all the VM's images; empty: unchanged."""
    image_name: Annotated[str, msgspec.Meta(max_length=256)] = ""
    health: HealthCheck | None = None
    """The new image's health check. Like `expose`, it applies only if `image` is set."""
    expose: tuple[tuple[Port, Transport], ...] = ()
    env: dict[str, str] | None = None
    """Replaces all variables."""
    publish: tuple[PortMap, ...] | None = None
    """Replaces all published ports."""


class VmReconfigured(VmUpdated, frozen=True, kw_only=True):
    """The owner updates a VM with options that `vm.updated` lacks: the service's command, or multi-line environment values."""

    verb, since = "vm.reconfigured", "0.2.0"

    process: ProcessSpec | None = None
    """Replaces all overrides. None: they stay as they are."""


class VmScaled(VmChange, frozen=True, kw_only=True):
    """The owner changes a service's scaling policy. The event is sent for each replica, starting with the first."""

    verb = "vm.scaled"

    scaling: Scaling


class VolumeAdded(VmChange, frozen=True, kw_only=True):
    """The owner adds a volume to a VM."""

    verb = "volume.added"

    volume: VolumeSpec

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.volume.is_growing,)


class VolumeGrown(VmChange, frozen=True, kw_only=True):
    """The owner enlarges a volume."""

    verb = "volume.grown"

    name: Annotated[str, msgspec.Meta(max_length=63)]
    size_gib: Annotated[int, msgspec.Meta(ge=1, le=DISK_GIB_MAX)]
    is_growing: bool | msgspec.UnsetType = msgspec.UNSET
    """True: from now on, it grows as it fills."""

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.is_growing,)


class VolumeRemoved(VmChange, frozen=True, kw_only=True):
    """The owner deletes a volume and its data."""

    verb = "volume.removed"

    name: Annotated[str, msgspec.Meta(max_length=63)]


class NetworkAttached(VmChange, frozen=True, kw_only=True):
    """The owner attaches a VM to another network. Managers may not, because they could then reach the owner's other VMs."""

    verb, role = "network.attached", Role.OWNER

    name: Annotated[str, msgspec.Meta(max_length=63)]


class NetworkDetached(VmChange, frozen=True, kw_only=True):
    """The owner detaches a VM from a network."""

    verb = "network.detached"

    name: Annotated[str, msgspec.Meta(max_length=63)]


class VmDescribed(Event, frozen=True, kw_only=True):
    """A user sets a VM's description. Concurrent descriptions are all kept until a later one replaces them."""

    verb, topic, record = "vm.described", Topic.VM, RecordKind.VM
    effect, writer, role, is_delegable = Effect.DESCRIBE, Writer.ACCOUNT, Role.OPERATOR, True

    text: Annotated[str, msgspec.Meta(max_length=4096)]
    seen: Dots = ()
    """Ids of the descriptions that this one replaces."""


class VmLabelled(Event, frozen=True, kw_only=True):
    """A user adds or removes VM labels. An addition wins over a concurrent removal."""

    verb, topic, record = "vm.labelled", Topic.VM, RecordKind.VM
    effect, writer, role, is_delegable = Effect.LABEL, Writer.ACCOUNT, Role.OPERATOR, True

    add: Annotated[tuple[Label, ...], msgspec.Meta(max_length=64)] = ()
    remove: Annotated[tuple[Label, ...], msgspec.Meta(max_length=64)] = ()
    seen: Dots = ()
    """Ids of the additions that `remove` cancels."""


class VmClaimed(Event, frozen=True, kw_only=True):
    """A node claims a VM's placement. It holds the placement for as long as it renews the lease."""

    verb, topic, record, op_class = "vm.claimed", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer = Effect.ORDERED, Writer.NODE

    why: str
    ttl_ms: TtlMs


class VmFailoverSet(VmChange, frozen=True, kw_only=True):
    """The owner chooses a failover policy. `off` takes effect at once, any other when the lease holder confirms it."""

    verb, since = "vm.failover_set", "0.2.0"

    policy: FailoverPolicy


class VmRestricted(VmChange, frozen=True, kw_only=True):
    """The owner names the only nodes that may have a VM. Managers and delegated nodes may not, as they could name their own."""

    verb, role, is_delegable, since = "vm.restricted", Role.OWNER, False, "0.2.0"

    only_on: tuple[str, ...]
    """Node ids, which must include the node that has the VM's disks. Empty: any node."""


class VmFailoverConfirmed(Event, frozen=True, kw_only=True):
    """The lease holder obeys the requested failover policy from now on. It gets a new lease of that policy's length."""

    verb, topic, record, op_class = "vm.failover_confirmed", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.NODE, "0.2.0"

    policy: FailoverPolicy


class VmRecovered(Event, frozen=True, kw_only=True):
    """The owner ends a VM's placement, so that it starts again from retained disks or with empty ones. No disk is deleted."""

    verb, topic, record, op_class = "vm.recovered", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer, role, since = Effect.ORDERED, Writer.ACCOUNT, Role.MANAGER, "0.2.0"

    node_id: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """The node that may claim the VM; empty: any node."""
    disk_id: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The retained disks on that node to start from; empty: new disks."""


class VmRecoveredFromPoint(Event, frozen=True, kw_only=True):
    """The owner ends a VM's placement, so that it starts again from a backup point. No disk is deleted."""

    verb, topic, record, op_class = "vm.recovered_from_point", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer, role, since = Effect.ORDERED, Writer.ACCOUNT, Role.MANAGER, "0.2.0"

    node_id: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """The node that may claim the VM; empty: any node."""
    point: PointRef
    """One of the VM's points. Its owner may also name a point of another of its sets."""
    only_volumes: Annotated[tuple[Name, ...], msgspec.Meta(max_length=APP_VM_VOLUME_COUNT_MAX)] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    """The volumes of an app VM that return to the point. It then keeps its placement and its other disks."""

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return (self.only_volumes,)


class VmCopiesSet(VmChange, frozen=True, kw_only=True):
    """The owner chooses how a VM's disks are copied. Managers may not, because a shorter retention deletes backups."""

    verb, role, is_delegable, since = "vm.copies_set", Role.OWNER, False, "0.2.0"

    policy: CopyPolicy


class SnapshotWished(VmChange, frozen=True, kw_only=True):
    """The owner requests a snapshot of a VM."""

    verb = "snapshot.wished"

    name: Annotated[str, msgspec.Meta(max_length=63)]


class SnapshotRemoved(VmChange, frozen=True, kw_only=True):
    """The owner deletes a snapshot."""

    verb = "snapshot.removed"

    name: Annotated[str, msgspec.Meta(max_length=63)]

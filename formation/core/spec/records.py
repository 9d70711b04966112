"""Desired and observed state of VMs, and the other records of the replicated state.

The owner writes `VmSpec` and the lease holder writes `VmStatus`. No field has both as writers.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, UnsetType

from formation.core.health import HealthCheck
from formation.core.model.copies import CopyPolicy, CopyStatus, PointRef
from formation.core.model.process import ProcessSpec
from formation.core.model.vm_networks import DEFAULT_NETWORK
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.attached import (
    NasMount,
    SerialDevice,
)
from formation.core.model.workload.host.lan import LanStatus
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.model.workload.runs import JobStatus
from formation.core.model.workload.sizing import FIXED, MILLIS_PER_CPU, Sizing
from formation.core.model.workload.trial import Revert, Trial, TrialTimeout
from formation.core.scaling import Scaling
from formation.core.share import ShareSpec

VCPUS_MAX = 128
MEMORY_MIB_MIN = 128
MEMORY_MIB_MAX = 256_000
DISK_GIB_MAX = 65_535
GROWING_DISK_GIB = 64
"""The first size of a growing disk's device. It takes 5 MiB, and e2fsck needs 0.2 s for it; both grow with the size."""
# The lease holder must renew or stop the VM within the lease, and a busy voter can take seconds to respond.
FAILOVER_S_MIN = 15
FAILOVER_S_MAX = 86_400
# Longer than a node's restart, upgrade or reboot, so that those do not trigger failover.
FAILOVER_S_DEFAULT = 300
# The lease of a VM without failover. It is long enough for a node's restart or upgrade.
PLACEMENT_TTL_MS = 300_000
# Limits of node labels and placement requirements, which every node keeps in memory.
LABEL_COUNT_MAX = 32
LABEL_VALUE_LENGTH_MAX = 63
# Enough for a twelve-factor application, and small enough for a record that every node stores.
ENV_COUNT_MAX = 128
ENV_SIZE_MAX_BYTES = 16 * 1024
PUBLISH_COUNT_MAX = 64
# Each volume takes one of the guest's 32 PCI slots.
VOLUME_COUNT_MAX = 8
# The length limit of a virtio disk's serial number.
VOLUME_NAME_LENGTH_MAX = 20

PORT_MAX = 65_535

# Each snapshot can be as large as the VM's disks and memory together.
SNAPSHOT_COUNT_MAX = 16
ROOT_DISK = "root"
"""The name of the disk that every VM has. All other disks are volumes."""

Port = Annotated[int, msgspec.Meta(ge=0, le=PORT_MAX)]
Transport = Literal["tcp", "udp"]


class VmPhase(StrEnum):
    """The lifecycle phase of a VM."""

    PENDING = "pending"
    PLACING = "placing"
    FETCHING = "fetching"
    ATTACHING = "attaching"
    BOOTING = "booting"
    RUNNING = "running"
    PAUSED = "paused"
    STOPPING = "stopping"
    STOPPED = "stopped"
    STANDBY = "standby"
    """A replica that its service does not currently need. It has no placement and no disk."""
    DELETING = "deleting"
    GONE = "gone"
    FAILED = "failed"
    UNKNOWN = "unknown"


class Desired(StrEnum):
    """The state that the owner requests for a VM."""

    RUNNING = "running"
    PAUSED = "paused"
    """Suspended in memory. If its process is lost while paused, the VM is stopped rather than booted again."""
    STOPPED = "stopped"


class Restart(StrEnum):
    """The restart policy for a VM that exits unexpectedly. A plain VM whose first start fails is not restarted."""

    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    """Restart unless the guest powered itself off."""
    NEVER = "never"


class WhenCutOff(StrEnum):
    """What a VM with failover does when its node cannot renew the lease."""

    STOP = "stop"
    """It shuts down before the lease ends, so it never runs twice."""
    RUN = "run"
    """It keeps running, so it can run twice until its node reconnects."""


class Cordon(StrEnum):
    """Whether a node accepts VMs, as set by its operator."""

    OPEN = "open"
    CORDONED = "cordoned"
    """The node accepts no new VMs and keeps its current ones."""
    DRAINING = "draining"
    """The node accepts no new VMs and migrates its VMs and their disks away. A VM that cannot migrate stays."""


class PortMap(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A guest port published on the node's address."""

    guest_port: Annotated[int, msgspec.Meta(ge=1, le=PORT_MAX)]
    transport: Transport
    host_port: Port
    """In a spec, 0 means any free port. In a status, this is the assigned port."""


class Resources(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The resources that a VM needs or a node offers."""

    vcpus: int
    memory_mib: int
    disk_gib: int
    gpus: dict[str, int] = {}
    """The number of GPUs of each model."""
    pinned_cpus: int = 0
    """Host CPUs dedicated to a VM. For a node, the number of host CPUs."""


class FractionalResources(Resources, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Resources with a part of a vCPU. They are computed for placement, and are never in the replicated state."""

    cpu_millis: int
    """Thousandths of a vCPU. `vcpus` is this amount, rounded up."""


def cpu_millis_of(resources: Resources) -> int:
    """Return the exact amount of vCPUs, in thousandths."""
    return resources.cpu_millis if isinstance(resources, FractionalResources) else resources.vcpus * MILLIS_PER_CPU


def with_cpu_millis(resources: Resources, cpu_millis: int) -> Resources:
    """Return the resources with this amount of vCPUs."""
    vcpus, part = divmod(cpu_millis, MILLIS_PER_CPU)
    if not part and vcpus == resources.vcpus and type(resources) is Resources:
        return resources
    others = {name: getattr(resources, name) for name in Resources.__struct_fields__ if name != "vcpus"}
    return FractionalResources(vcpus=vcpus + 1, cpu_millis=cpu_millis, **others) if part else Resources(vcpus=vcpus, **others)


class VolumeSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An additional disk with a filesystem. It moves with its VM and persists until it is removed."""

    name: str
    """A DNS label of at most 20 characters, unique within the VM."""
    size_gib: Annotated[int, msgspec.Meta(ge=1, le=DISK_GIB_MAX)]
    path: str
    """The absolute mount point in the guest."""
    is_read_only: bool = False
    is_growing: bool | UnsetType = UNSET
    """Whether it grows as it fills, and counts by its data. `size_gib` is then only a minimum. Absent: no."""


class SnapshotPoint(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The point of an app VM that is a snapshot of one of its containers. See `Point`."""

    number: int
    taken_ms: int
    size_bytes: int


class SnapshotWish(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A snapshot that the owner has requested."""

    name: str
    """A DNS label, unique within the VM."""
    revision: int
    """The spec revision that requested it. The snapshot is taken once, at that revision, and is not retaken if lost."""
    saved: SnapshotPoint | msgspec.UnsetType = msgspec.UNSET
    """Present once a container's snapshot has been taken."""


class Snapshot(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A snapshot stored on the VM's node."""

    name: str
    taken_ms: int
    """Milliseconds since the Unix epoch."""
    size_bytes: int
    """Disk space used on the node."""
    has_memory: bool
    """Whether it includes memory, so that a restored VM resumes instead of booting."""


class FailoverPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What happens to a VM when its node is cut off or lost."""

    failover_s: Annotated[int, msgspec.Meta(ge=0, le=FAILOVER_S_MAX)]
    """0: failover is off."""
    when_cut_off: WhenCutOff


class Recovery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The owner's request to give up a VM's placement and start the VM again."""

    fence: tuple[int, int]
    """Position of the request in the final order. Disks of an earlier placement are no longer the VM's."""
    signer: str
    """The account that requested it."""
    node_id: str
    """The node that may claim the VM; empty: any node."""
    disk_id: str
    """The retained disks on that node to start from; empty: new disks."""


class Definition(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fields of a `VmSpec` that an update replaces and a revert restores.

    No field may have narrower bounds than in `VmSpec`, because any spec's values can become its previous definition.
    """

    image: str
    image_name: str
    vcpus: Annotated[int, msgspec.Meta(ge=1, le=VCPUS_MAX)]
    memory_mib: Annotated[int, msgspec.Meta(ge=MEMORY_MIB_MIN, le=MEMORY_MIB_MAX)]
    publish: tuple[PortMap, ...] = ()
    local_ports: tuple[PortMap, ...] = ()
    expose: tuple[tuple[Port, Transport], ...] = ()
    env: dict[str, str] = {}
    secrets: str = ""
    shares: tuple[ShareSpec, ...] = ()
    health: HealthCheck | None = None
    process: ProcessSpec | None = None
    guest: GuestOptions | None = None
    job: JobSpec | None = None
    depends_on: tuple[Dependency, ...] = ()
    restart: Restart = Restart.ON_FAILURE
    require: dict[str, str] = {}
    """Like `apart` and `spread`, it applies from the VM's next placement."""
    apart: str = ""
    spread: str = ""
    sizing: Sizing | UnsetType = UNSET
    architecture: str | UnsetType = UNSET
    other_images: dict[str, str] | UnsetType = UNSET


class VmSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The desired state of a VM, written by its owner."""

    name: str
    """DNS label, unique within the account."""
    image: str
    """Digest of the image's manifest, so that rebuilding an image never changes an existing VM."""
    image_name: str
    """The image reference that the user gave, for display."""
    vcpus: Annotated[int, msgspec.Meta(ge=1, le=VCPUS_MAX)]
    memory_mib: Annotated[int, msgspec.Meta(ge=MEMORY_MIB_MIN, le=MEMORY_MIB_MAX)]
    disk_gib: Annotated[int, msgspec.Meta(ge=1, le=DISK_GIB_MAX)]
    publish: tuple[PortMap, ...] = ()
    networks: tuple[str, ...] = (DEFAULT_NETWORK,)
    """Names of the owner's networks that the VM is attached to. With none, it is isolated from all other VMs."""
    expose: tuple[tuple[Port, Transport], ...] = ()
    """The image's exposed ports, which are open to networks joined with the VM's networks."""
    env: dict[str, str] = {}
    volumes: tuple[VolumeSpec, ...] = ()
    named_volumes: tuple[str, ...] = ()
    """The names of those volumes that are the owner's named volumes, and outlive the VM."""
    shares: tuple[ShareSpec, ...] = ()
    """Host directories to mount. The node must offer them."""
    health: HealthCheck | None = None
    """The VM is ready once this check passes. If it turns unhealthy, `restart` applies. None: no check."""
    failover_s: int = FAILOVER_S_DEFAULT
    """Seconds after the loss of its node until another node starts it, from its newest copy if any; 0: failover is off."""
    when_cut_off: WhenCutOff | None = None
    """None: the owner did not choose, and `policy_of` derives the default."""
    next_failover: FailoverPolicy | None = None
    """A requested policy that takes effect when the lease holder confirms it."""
    recovery: Recovery | None = None
    """The most recent recovery."""
    copies: CopyPolicy | None = None
    """None: the owner never chose, and no points are taken automatically."""
    process: ProcessSpec | None = None
    """None: the service runs as its image specifies."""
    guest: GuestOptions | None = None
    job: JobSpec | None = None
    """None: the VM's service is expected to keep running."""
    depends_on: tuple[Dependency, ...] = ()
    app: AppMember | None = None
    stands_in_for: str = ""
    """The name of a VM of the same owner whose traffic this one shares during an update; empty: none."""
    local_ports: tuple[PortMap, ...] = ()
    """Ports that are published only on the loopback address of the VM's node."""
    sleep_after_s: int = 0
    """Seconds without traffic after which the VM is saved to disk until the next connection; 0: never."""
    restart: Restart = Restart.ON_FAILURE
    require: dict[str, str] = {}
    """Labels that the node must have, with exactly these values."""
    only_on: tuple[str, ...] = ()
    """Ids of the only nodes that may have the VM's placement, disks and secrets. Empty: any node."""
    apart: str = ""
    """An anti-affinity group: no two of the owner's VMs in it run on the same node. Empty: none."""
    spread: str = ""
    """A spread group: the VM prefers the node with the fewest of the owner's VMs in it. Empty: none."""
    gpus: dict[str, int] = {}
    """The number of dedicated GPUs of each model."""
    cpu_pin: bool = False
    """Whether each vCPU gets a dedicated host CPU close to the VM's memory."""
    replica: int = 0
    """The VM's number within its service, from 1; 0: not a replica."""
    scaling: Scaling | None = None
    """The service's policy. None if and only if the VM is not a replica."""
    source: str = ""
    """`VM_ID/SNAPSHOT` of the same owner to clone the disks from; empty: new disks."""
    from_point: PointRef | None = None
    """The backup point from which the VM was created. Nodes restore the head of the VM's set, which starts as this point."""
    secrets: str = ""
    """The salted digest of the VM's secrets; empty: none."""
    desired: Desired = Desired.RUNNING
    generation: int = 0
    """Incremented by each start, stop and pause, so that a start after a failure is a new request."""
    boot_generation: int = 0
    """A VM that was booted for an earlier generation is restarted. This is how a restart is requested."""
    restore: str = ""
    """The snapshot to restore when `boot_generation` starts; empty: keep the current disks."""
    snapshots: tuple[SnapshotWish, ...] = ()
    revision: int = 0
    """Incremented by each change to definition, size, volumes or snapshots. The lease holder reports it back in the status."""
    previous: Definition | None = None
    """The last definition before the current one that did not fail its trial. None after a revert."""
    trial: Trial | None = None
    """Set until the lease holder has confirmed or reverted the current definition."""
    next_trial_s: TrialTimeout | None = None
    """The trial that was requested for the next `vm.updated`."""
    reverted: Revert | None = None
    """Set if the most recent update was reverted."""
    boot_revision: int = 0
    """The revision of the last redefinition that needs a boot."""
    root_revision: int = 0
    """The revision of the last redefinition with a fresh root disk; 0: none."""
    chosen_revision: int = 0
    """The revision at which the owner last chose the VM's disks. Earlier requests for a fresh root do not apply to them."""
    sizing: Sizing | UnsetType = UNSET
    """Absent: as `FIXED`. It is then not encoded at all, because version 0.2.0 rejects unknown fields."""
    is_root_growing: bool | UnsetType = UNSET
    """Whether the root disk grows as it fills; see `VolumeSpec.is_growing`."""
    maintenance_generation: int | UnsetType = UNSET
    """The generation that boots the guest without its service. Any later request therefore ends the maintenance."""
    architecture: str | UnsetType = UNSET
    """The architecture of `image`. Absent: amd64."""
    other_images: dict[str, str] | UnsetType = UNSET
    """The digests of the same software for other architectures, by their names. Only a VM without data has any."""
    placed_architecture: str | UnsetType = UNSET
    """With `other_images`, the architecture of its latest placement. The state machine sets it. Absent: that of `image`."""
    is_app_vm: bool | UnsetType = UNSET
    """Whether the VM runs an app's services as containers. It has their volumes and shares, and reserves for them."""
    runs_in: str | UnsetType = UNSET
    """The name of the app VM in which this service is a container. Its placement is that VM's, and it has no disks."""
    runs_in_id: str | UnsetType = UNSET
    """That VM's id. A release has only the name."""
    root_of: str | UnsetType = UNSET
    """The id of the container whose root this VM gets if it starts from a point of an app VM. Absent: that with its name."""
    returning: dict[str, PointRef] | UnsetType = UNSET
    """A container's root, or an app VM's unnamed volumes, with the points from which the node has yet to restore them."""
    restore_failure: str | UnsetType = UNSET
    """Why the state machine could not begin a container's `restore`. That start then fails."""
    clone_of: str | UnsetType = UNSET
    """The app of which this VM's app is a clone. The VM gets only the memory and disk space that no other VM needs."""
    is_sealed: bool | UnsetType = UNSET
    """Whether its node keeps it from affecting anything outside its app; see `core.spec.sealing`. No update changes this."""

    @property
    def app_name(self) -> str:
        """The name of its app, or ""."""
        return self.app.app if self.app else ""

    @property
    def is_in_maintenance(self) -> bool:
        """Whether the guest is to run without its service."""
        return self.maintenance_generation == self.generation and self.desired is Desired.RUNNING

    @property
    def active_job(self) -> JobSpec | None:
        """`job`, except in maintenance, when a boot is no run."""
        return None if self.is_in_maintenance else self.job

    @property
    def disk_sizes_gib(self) -> dict[str, int]:
        """The sizes of the root disk and the volumes, by name."""
        return {ROOT_DISK: self.disk_gib} | {volume.name: volume.size_gib for volume in self.volumes}

    @property
    def growing_disks(self) -> tuple[str, ...]:
        """The names of the disks that grow as they fill."""
        volumes = tuple(volume.name for volume in self.volumes if volume.is_growing)
        return (ROOT_DISK, *volumes) if self.is_root_growing else volumes

    @property
    def effective_sizing(self) -> Sizing:
        """`sizing`, or its default."""
        return FIXED if self.sizing is UNSET else self.sizing

    @property
    def has_cpu_ceiling(self) -> bool:
        """Whether its node chooses how many vCPUs the guest sees. Dedicated CPUs are counted one by one."""
        return self.effective_sizing.is_cpu_unlimited and not self.cpu_pin

    @property
    def has_memory_ceiling(self) -> bool:
        """Whether its node chooses how much memory the guest sees. With a GPU, all of it would stay resident."""
        return self.effective_sizing.is_memory_unlimited and not self.gpus

    @property
    def reserves_least(self) -> bool:
        """Whether its owner has asked for no particular amount of memory."""
        return self.has_memory_ceiling and 0 < self.effective_sizing.reserved_memory_mib <= MEMORY_MIB_MIN

    @property
    def may_borrow_memory(self) -> bool:
        """Whether its guest may see more memory than it reserves."""
        return self.has_memory_ceiling or self.reserved().memory_mib < self.memory_mib

    @property
    def nas_mounts(self) -> tuple[NasMount, ...]:
        """A container's volumes on a NAS."""
        return self.guest.container.nas_mounts if self.guest and self.guest.container else ()

    @property
    def serial_devices(self) -> tuple[SerialDevice, ...]:
        """A container's serial ports."""
        return self.guest.container.serial_devices if self.guest and self.guest.container else ()

    @property
    def on_host(self) -> OnHost | None:
        """Set for an app VM that should run on its host's kernel, and for a container that needs more of that host."""
        return (self.guest.on_host or None) if self.guest else None

    @property
    def has_attachments(self) -> bool:
        """Whether a container has any of these three. Its VM then stays awake, because it would lose its locks or its input."""
        return bool(self.nas_mounts or self.serial_devices or (self.runs_in and self.on_host))

    @property
    def outside_paths(self) -> tuple[str, ...]:
        """The mount points at which it can change files that are in no volume: on its host, or on a NAS."""
        shared = (each.path for each in self.shares if not each.is_read_only)
        return (*shared, *(each.path for each in self.nas_mounts if not each.is_read_only))

    @property
    def host_ports(self) -> tuple[PortMap, ...]:
        """The published ports and the local ones, which share the node's port numbers."""
        return (*self.publish, *self.local_ports)

    @property
    def resources(self) -> Resources:
        """The VM's size. Its growing disks count for 1 GiB together, until its status shows more."""
        growing = self.growing_disks
        disk_gib = sum(size_gib for name, size_gib in self.disk_sizes_gib.items() if name not in growing)
        if growing:
            disk_gib += 1
        return Resources(
            vcpus=self.vcpus,
            memory_mib=self.memory_mib,
            disk_gib=disk_gib,
            gpus=self.gpus,
            pinned_cpus=self.vcpus if self.cpu_pin else 0,
        )

    def reserved(self, size: Resources | None = None, *, is_awake: bool = False) -> Resources:
        """Return the part of a size that counts against a node's capacity. By default, that is the spec's size.

        Args:
          is_awake: return what the running guest is entitled to. That is more for a VM without a limit that sleeps when idle.
        """
        if self.runs_in:
            return Resources(vcpus=0, memory_mib=0, disk_gib=0)
        size, sizing = self.resources if size is None else size, self.sizing
        if self.sleep_after_s and self.growing_disks:
            # A VM that is mostly asleep needs no margin for its disks to grow into.
            size = msgspec.structs.replace(size, disk_gib=max(0, size.disk_gib - 1))
        if sizing is UNSET:
            return size
        # A guest that is still larger than its spec has reserved all of that.
        if sizing.reserved_memory_mib and size.memory_mib <= self.memory_mib and not self.gpus:
            share = 2 if self.sleep_after_s and self.reserves_least and not is_awake else 1
            size = msgspec.structs.replace(size, memory_mib=min(size.memory_mib, -(-sizing.reserved_memory_mib // share)))
        if sizing.reserved_cpu_millis and size.vcpus <= self.vcpus and not self.cpu_pin:
            size = with_cpu_millis(size, min(cpu_millis_of(size), sizing.reserved_cpu_millis))
        return size


class VmStatus(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The observed state of a VM, as last reported by its lease holder."""

    phase: VmPhase
    reason: str = ""
    """An explanation of the phase. Always set for `failed`."""
    since_ms: int = 0
    """Milliseconds since the Unix epoch."""
    generation: int = 0
    """The spec generation that this status refers to."""
    address: str = ""
    """The node address at which the published ports are reached."""
    ports: tuple[PortMap, ...] = ()
    local_ports: tuple[PortMap, ...] = ()
    """The ports on the loopback address of the node."""
    boot_ms: int = 0
    """Time from the start of the hypervisor until the guest reported that it is ready."""
    revision: int = 0
    """The last spec revision that the node applied, fully or in part."""
    has: Resources | None = None
    """The VM's resources including volumes, now or at its next start. None: it was never provisioned."""
    rest: str = ""
    """The changes of that revision that need a restart, and why; empty: none."""
    snapshots: tuple[Snapshot, ...] = ()
    """The snapshots stored on the node, sorted by name."""
    unkept: str = ""
    """Why the most recently requested snapshot is missing; empty: no error."""
    cpu_percent: int | None = None
    """Recent vCPU usage of a running replica. None: not measured yet."""
    cpu_peak_percent: int | None = None
    """Peak vCPU usage within the service's scale-in cooldown."""
    copy: CopyStatus = CopyStatus()
    exit_status: int | None = None
    """How the service ended, if it has ended since the VM was last started or redefined, and is not restarted."""
    exit_generation: int = 0
    """The spec generation in which it ended."""
    job: JobStatus = JobStatus()
    is_asleep: bool = False
    """Whether the VM is saved to disk until the next connection. Its phase stays `running`."""
    reserved_percent: int = 100
    """The share of its memory and vCPUs that stays reserved while it sleeps."""
    lan: LanStatus | UnsetType = UNSET


class Placement(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The node that runs a VM, and its lease."""

    node_id: str
    why: str
    hlc: int
    """Timestamp of the winning claim."""
    fence: tuple[int, int]
    """The fencing token: (height, index) of the winning claim. It increases with every new placement."""
    expires_ms: int
    """When the lease ends in consensus time, in milliseconds since the Unix epoch; 0: it has ended."""


class VmRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM's record in the replicated state."""

    vm_id: str
    owner: str
    """AccountId."""
    trace_id: str
    created_ms: int
    spec: VmSpec
    placement: Placement | None
    """The latest placement, even if its lease has expired."""
    status: VmStatus
    labels: tuple[str, ...] = ()
    descriptions: tuple[str, ...] = ()
    """Concurrent writes leave more than one description."""


class ValueRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry in an account's key-value store."""

    account: str
    key: str
    value: bytes | None
    """None: the value was removed, or the key is only a counter."""
    count: int
    seen: tuple[bytes, ...]
    """Ids of the current writes, which a removal must list."""


class MeshEnd(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's WireGuard endpoint."""

    key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    """The Ed25519 key from which the WireGuard key is derived."""
    proof: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
    """That key's signature of the node id, which prevents a node from claiming another's key."""
    port: Annotated[int, msgspec.Meta(ge=1, le=PORT_MAX)]
    """The UDP port."""


LOCAL_MESH_LABELS = {"mesh-scope": "node"}
"""The automatic labels of a node that has the mesh but no WireGuard."""


class NodeRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's self-reported description."""

    node_id: str
    name: str
    addresses: tuple[str, ...]
    """Multiaddrs where peers reach it."""
    public_address: str
    """The hostname or IP address at which its VMs' published ports are reached."""
    capacity: Resources
    """The resources offered to VMs: the host's total minus a reserve."""
    hypervisor: str
    """The hypervisor's name, for example `qemu/kvm` or `qemu/tcg`; empty: the node runs no VMs."""
    version: str
    cordon: Cordon = Cordon.OPEN
    labels: dict[str, str] = {}
    """Labels set by the operator, and automatic ones such as `arch`."""
    mesh: MeshEnd | None = None
    """None: the node has no tunnels."""

    @property
    def has_vm_mesh(self) -> bool:
        """Whether its VMs have a mesh interface. Without `mesh`, they reach only each other."""
        return self.mesh is not None or LOCAL_MESH_LABELS.items() <= self.labels.items()


class ImageRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An image's record in the replicated state."""

    digest: str
    name: str
    size_bytes: int
    built_by: str
    """NodeId."""
    built_ms: int
    resources: Resources
    """Defaults from its Formfile."""
    expose: tuple[tuple[int, str], ...]
    """(port, transport) from its Formfile."""
    health: HealthCheck | None = None
    """The health check that the image's Formfile defines."""
    holders: tuple[str, ...]
    """NodeIds of the nodes that store all of its blobs."""
    architecture: str | UnsetType = UNSET
    """The architecture as the node that first recorded the image stated it. Absent: amd64."""


class AccountRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A registered account."""

    account_id: str
    label: str

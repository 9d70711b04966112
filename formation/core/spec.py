"""Desired and observed state of VMs, and the other records of the replicated state.

The owner writes `VmSpec` and the lease holder writes `VmStatus`. No field has both as writers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Annotated, Literal

import msgspec

from formation.core.errors import UsageError
from formation.core.health import HealthCheck, check_health
from formation.core.ids import check_digest, check_label, is_vm_id
from formation.core.model.copies import CopyPolicy, CopyStatus, PointRef
from formation.core.model.gpu import check_gpus
from formation.core.model.guest_path import check_guest_path
from formation.core.model.process import ProcessSpec, check_process
from formation.core.model.restriction import check_only_on
from formation.core.model.vm_networks import DEFAULT_NETWORK, check_networks
from formation.core.scaling import REPLICA_COUNT_MAX, Scaling, check_scaling
from formation.core.share import ShareSpec, check_shares

VCPUS_MAX = 128
MEMORY_MIB_MIN = 128
MEMORY_MIB_MAX = 256_000
DISK_GIB_MAX = 65_535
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

_LABEL_VALUE = re.compile(r"[A-Za-z0-9._/-]+")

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
    """The restart policy for a VM that exits unexpectedly. A VM that never became ready fails under any policy."""

    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    """Restart unless the guest powered itself off. The VM fails after many consecutive failures."""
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


class VolumeSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An additional disk with a filesystem. It moves with its VM and persists until it is removed."""

    name: str
    """A DNS label of at most 20 characters, unique within the VM."""
    size_gib: Annotated[int, msgspec.Meta(ge=1, le=DISK_GIB_MAX)]
    path: str
    """The absolute mount point in the guest."""
    is_read_only: bool = False


class SnapshotWish(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A snapshot that the owner has requested."""

    name: str
    """A DNS label, unique within the VM."""
    revision: int
    """The spec revision that requested it. The snapshot is taken once, at that revision, and is not retaken if lost."""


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
    """Incremented by each change to size, volumes or snapshots. The lease holder reports it back in the status."""

    @property
    def resources(self) -> Resources:
        """The node resources that the VM uses."""
        return Resources(
            vcpus=self.vcpus,
            memory_mib=self.memory_mib,
            disk_gib=self.disk_gib + sum(volume.size_gib for volume in self.volumes),
            gpus=self.gpus,
            pinned_cpus=self.vcpus if self.cpu_pin else 0,
        )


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
    """For example `qemu/kvm` or `qemu/tcg`; empty: the node runs no VMs."""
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
    """From its Formfile."""
    holders: tuple[str, ...]
    """NodeIds of the nodes that store all of its blobs."""


class AccountRecord(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A registered account."""

    account_id: str
    label: str


def check_vm_spec(spec: VmSpec) -> VmSpec:
    """Return `spec`, or raise UsageError naming the invalid field."""
    check_label(spec.name, what="name")
    check_digest(spec.image)
    _check_ranges(spec)
    check_labels(spec.require, what="require")
    check_only_on(spec.only_on)
    check_gpus(spec.gpus, what="gpus")
    for field, group in (("apart", spec.apart), ("spread", spec.spread)):
        if group:
            check_label(group, what=field)
    if spec.scaling is not None:
        check_scaling(spec.scaling)
    if not (0 if spec.scaling is None else 1) <= spec.replica <= (0 if spec.scaling is None else REPLICA_COUNT_MAX):
        raise UsageError(
            f"replica: invalid replica number {spec.replica}",
            hint=f"use 1 to {REPLICA_COUNT_MAX} with a scaling policy, otherwise 0",
        )
    if len(spec.env) > ENV_COUNT_MAX or sum(_size_bytes(k) + _size_bytes(v) for k, v in spec.env.items()) > ENV_SIZE_MAX_BYTES:
        raise UsageError(
            f"env: more than {ENV_COUNT_MAX} variables or {ENV_SIZE_MAX_BYTES} bytes",
            hint="put large settings into the image with COPY",
        )
    for key, value in spec.env.items():
        if not key or "=" in key or "\0" in key + value or "\n" in key:
            raise UsageError(f"env: {key[:40]!r} cannot be an environment variable", hint="write NAME=value")
    if spec.process is not None:
        check_process(spec.process)
    check_volumes(spec.volumes)
    if len({volume.name for volume in spec.volumes}.intersection(spec.named_volumes)) != len(spec.named_volumes):
        raise UsageError("named_volumes: a name is repeated, or is not in volumes", hint="list each named volume in both")
    check_shares(spec.shares, volume_paths=[volume.path for volume in spec.volumes])
    if spec.health is not None:
        check_health(spec.health, what="health")
    if spec.source:
        vm_id, _, begun_with = spec.source.partition("/")
        if not is_vm_id(vm_id):
            raise UsageError(
                f"source: {spec.source[:80]!r} is not a valid snapshot reference",
                hint="use VM_ID/SNAPSHOT, or run formation vm clone",
            )
        check_label(begun_with, what="source: snapshot name")
    if spec.from_point is not None and (spec.source or not is_vm_id(spec.from_point.set_id)):
        raise UsageError(
            "from_point: not a valid backup point, or combined with a snapshot source", hint="use formation backup restore"
        )
    if spec.secrets:
        check_digest(spec.secrets)
    if len(spec.snapshots) > SNAPSHOT_COUNT_MAX:
        raise UsageError(
            f"snapshots: too many ({len(spec.snapshots)})", hint=f"a VM can have at most {SNAPSHOT_COUNT_MAX}; remove one first"
        )
    for snapshot in spec.snapshots:
        check_label(snapshot.name, what="snapshot")
    check_networks(spec.networks)
    if len(spec.expose) > PUBLISH_COUNT_MAX:
        raise UsageError(f"expose: more than {PUBLISH_COUNT_MAX} ports", hint="open the other ports with formation net allow")
    if len(spec.publish) > PUBLISH_COUNT_MAX:
        raise UsageError(f"publish: more than {PUBLISH_COUNT_MAX} ports", hint="publish fewer ports")
    guests = [(p.guest_port, p.transport) for p in spec.publish]
    if len(set(guests)) != len(guests):
        raise UsageError("publish: duplicate guest port", hint="publish each guest port once")
    hosts = [(p.host_port, p.transport) for p in spec.publish if p.host_port]
    if len(set(hosts)) != len(hosts):
        raise UsageError("publish: duplicate host port", hint="publish each host port once")
    return spec


def check_single_line_env(env: Mapping[str, str]) -> None:
    """Reject multi-line values in the events of version 0.1.0, whose nodes would void them.

    Raises:
      UsageError: names the variable.
    """
    for key, value in env.items():
        if "\n" in value:
            raise UsageError(
                f"env: {key[:40]!r} cannot be an environment variable",
                hint="a value with a newline needs the event vm.submitted or vm.reconfigured",
            )


def check_volumes(volumes: tuple[VolumeSpec, ...]) -> None:
    """Raise UsageError if a volume is invalid or there are too many."""
    if len(volumes) > VOLUME_COUNT_MAX:
        raise UsageError(f"volumes: too many ({len(volumes)})", hint=f"a VM can have at most {VOLUME_COUNT_MAX}")
    for volume in volumes:
        check_label(volume.name, what="volume")
        if len(volume.name) > VOLUME_NAME_LENGTH_MAX or volume.name == ROOT_DISK:
            raise UsageError(
                f"volume: name {volume.name!r} is too long or reserved",
                hint=f"use at most {VOLUME_NAME_LENGTH_MAX} characters, and not the name {ROOT_DISK}",
            )
        if not 1 <= volume.size_gib <= DISK_GIB_MAX:
            raise UsageError(f"volume {volume.name}: {volume.size_gib}GiB is out of range", hint=f"give 1 to {DISK_GIB_MAX}GiB")
        check_guest_path(volume.path, what=f"volume {volume.name}")
    for what, values in (("name", [v.name for v in volumes]), ("path", [v.path for v in volumes])):
        if len(set(values)) != len(values):
            raise UsageError(f"volumes: duplicate {what}", hint=f"give each volume a unique {what}")


def check_labels(labels: Mapping[str, str], *, what: str) -> dict[str, str]:
    """Return a copy of node labels or placement requirements, or raise UsageError if one is invalid."""
    if len(labels) > LABEL_COUNT_MAX:
        raise UsageError(f"{what}: too many labels ({len(labels)})", hint=f"give at most {LABEL_COUNT_MAX}")
    for key, value in labels.items():
        check_label(key, what=f"{what}: label name")
        if not value or len(value) > LABEL_VALUE_LENGTH_MAX or not _LABEL_VALUE.fullmatch(value):
            raise UsageError(
                f"{what}: {key}={value[:80]!r} is not a label",
                hint=f"a value has 1 to {LABEL_VALUE_LENGTH_MAX} characters from a-z, A-Z, 0-9 and ._/-",
            )
    return dict(labels)


def parse_labels(texts: Iterable[str], *, what: str) -> dict[str, str]:
    """Parse `NAME=VALUE` labels, or raise UsageError. The last value of a repeated name wins."""
    labels: dict[str, str] = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator:
            raise UsageError(f"{what}: {text[:80]!r} is not a label", hint="write NAME=VALUE, such as region=eu")
        labels[name] = value
    return check_labels(labels, what=what)


def _check_ranges(spec: VmSpec) -> None:
    """Check numeric limits, which msgspec enforces when decoding but not for a spec built from flags."""
    limits = (("vcpus", 1, VCPUS_MAX), ("memory_mib", MEMORY_MIB_MIN, MEMORY_MIB_MAX), ("disk_gib", 1, DISK_GIB_MAX))
    for field, low, high in limits:
        amount = getattr(spec, field)
        if not low <= amount <= high:
            raise UsageError(f"{field}: {amount} is out of range", hint=f"give {low} to {high}")
    for failover_s in (spec.failover_s, spec.next_failover.failover_s if spec.next_failover else 0):
        if failover_s and not FAILOVER_S_MIN <= failover_s <= FAILOVER_S_MAX:
            raise UsageError(
                f"failover_s: {failover_s} is out of range",
                hint=f"give {FAILOVER_S_MIN} to {FAILOVER_S_MAX}, or 0 to turn failover off",
            )
    for port in spec.publish:
        if not (1 <= port.guest_port <= PORT_MAX and 0 <= port.host_port <= PORT_MAX):
            raise UsageError(
                f"publish: {port.host_port}:{port.guest_port} has a port out of range",
                hint=f"a port is a number from 1 to {PORT_MAX}",
            )


def _size_bytes(text: str) -> int:
    try:
        return len(text.encode())
    except UnicodeEncodeError as exc:
        raise UsageError("env: a name or value is not UTF-8", hint="check the terminal's encoding") from exc

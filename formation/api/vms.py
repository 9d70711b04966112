"""VMs: their records, placement, secrets and sleep."""

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from formation.api import Operation
from formation.api.records import CopySummaryJson, KernelBuildJson, RunLogChunkJson, VmRecordJson, VmUseJson


class Service(TypedDict):
    """Scaling status of the service that a replica belongs to."""

    name: str
    held_count: int
    needed_count: int
    cpu_percent: int | None
    why: str
    wait_s: float


class FullDisk(TypedDict):
    """A warning about a VM or a volume, such as a nearly full disk, and the command that fixes it."""

    text: str
    hint: str


class AppVm(TypedDict):
    """The VM in which a container runs, and what the container has through it."""

    vm_id: str
    name: str
    spec: dict[str, Any]
    """Fields of a spec: the volumes that the service mounts, and the VM's snapshots and policies."""
    status: dict[str, Any]
    """The corresponding fields of a status."""


class ShownVm(VmRecordJson):
    """A VM's record, with its current status as seen from this node."""

    stays: str
    """Why the VM cannot leave a draining node; empty if it can."""
    phase: str
    """Differs from `status.phase` when the VM is not placed or its node is unreachable."""
    mesh_address: str
    """The IPv6 address on the mesh; empty unless the VM is placed on a node with the mesh."""
    mesh_ipv4: NotRequired[str]
    """The IPv4 address on the mesh; also empty if the VM has none, or its guest runs without it."""
    serving: NotRequired[bool]
    """Whether the VM is running, healthy and not being drained, so that ingress nodes and DNS prefer it."""
    reason: str
    node: str
    """Name of the VM's node; empty if the VM is not placed."""
    disks_on: NotRequired[str]
    """Id of the VM's node or, for a standby replica, of the node that keeps its volumes; empty if there is none."""
    owner_handle: NotRequired[str]
    """The owner's handle; empty if the account has none."""
    is_pinned: NotRequired[bool]
    """Its failover is suspended, because no other node could take it over."""
    architecture: NotRequired[str]
    """Absent if the VM and all nodes are amd64."""
    no_standby: NotRequired[FullDisk]
    """Present if only its architecture, or their lack of its image, keeps the other nodes from taking it over."""
    is_image_missing: NotRequired[bool]
    """No reachable node stores its image."""
    only_on_names: NotRequired[list[str]]
    """The current names of the nodes in `spec.only_on`, in the same order."""
    next_tick_ms: NotRequired[int]
    """The next tick of a job's schedule; 0 or absent if it has none, or is stopped."""
    service: Service | None
    copies: NotRequired[CopySummaryJson]
    """The newest good copy of its disks, and any problem."""
    use: NotRequired[VmUseJson | None]
    """Measured every 10 s. Null if the VM is unplaced or new, or its node is unreachable or does not report it."""
    kernel: NotRequired[KernelBuildJson | None]
    """What its guest runs. Null if there is none, or that is not known."""
    next_kernel: NotRequired[KernelBuildJson | None]
    """The newer one that a restart would bring."""
    app_vm: NotRequired[AppVm]
    """Present for a container. Its fields are also in `spec` and `status`, except in lists for Formation's own clients."""
    warnings: NotRequired[list[FullDisk]]
    names: NotRequired[Sequence[str]]
    """The DNS names that lead other VMs to it. Lists of VMs omit them."""


class NodeVerdict(TypedDict):
    """Whether one node can take a VM."""

    node_id: str
    fits: bool
    why: str
    """The reason if it cannot; otherwise its free capacity."""
    name: str


class PlacementPreview(TypedDict):
    """Where a VM would be placed now."""

    vm_id: str
    name: str
    next_node: str
    """Empty if no node fits."""
    next_why: str
    nodes: list[NodeVerdict]


class PlacementExplanation(PlacementPreview, total=False):
    """Also where an existing VM is, and why."""

    phase: str
    reason: str
    node: str
    why: str
    service: Service | None


class MigrationTarget(TypedDict):
    """The node to which a VM has moved."""

    vm_id: str
    node_id: str
    node: str


class Kept(TypedDict):
    """Stored secrets, which an intent can reference by digest."""

    digest: str


class ChangedSecrets(TypedDict):
    """The result of a change to a VM's secrets."""

    digest: str
    """Empty if no secret is left."""
    proof: str
    """In hex: the HMAC of the digest under the change's key."""


LIST_VMS = Operation("GET", "/v1/vms", list[ShownVm])
GET_VM = Operation("GET", "/v1/vms/{ref}", ShownVm)
EXPLAIN_PLACEMENT = Operation("GET", "/v1/vms/{ref}/why", PlacementExplanation)
PREVIEW_PLACEMENT = Operation("POST", "/v1/placement", PlacementPreview)
# The node responds only when the migration ends, and its own timeout is shorter than this.
MIGRATE_VM = Operation("POST", "/v1/vms/{ref}/migrate", MigrationTarget, timeout_s=2 * 3600.0 + 60.0)
# Longer than the node's own limit, so that its error arrives first.
SLEEP_VM = Operation("POST", "/v1/vms/{ref}/sleep", ShownVm, timeout_s=150.0)
WAKE_VM = Operation("POST", "/v1/vms/{ref}/wake", ShownVm, timeout_s=150.0)
READ_RUN_LOG = Operation("GET", "/v1/vms/{ref}/run-log", RunLogChunkJson)
CHANGE_SECRETS = Operation("POST", "/v1/secrets/{id}/changes", ChangedSecrets)
STORE_SECRETS = Operation("POST", "/v1/secrets", Kept)

"""Response schemas of the main API routes.

Handlers build plain dicts. These types only generate `schemas/openapi.json`, and a test validates real responses against them.
"""

from __future__ import annotations

from typing import Any

import msgspec

from formation.core.model.copies import CopySummary
from formation.core.model.images.kernel import KernelBuild
from formation.core.model.workload.use import VmUse
from formation.core.spec import Cordon, ImageRecord, NodeRecord, Resources, VmPhase, VmRecord


class _Shape(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    pass


class Problem(_Shape):
    """An error response (RFC 9457)."""

    type: str
    """Always `about:blank`; `code` identifies the error."""
    title: str
    status: int
    detail: str
    code: str
    """Stable, machine-readable error code; see docs/reference/exit-codes.md."""
    hint: str
    """How to fix the problem."""


class Service(_Shape):
    """Scaling status of the service that a replica belongs to."""

    name: str
    held_count: int
    needed_count: int
    cpu_percent: int | None
    why: str
    wait_s: float


class FullDisk(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A warning that a disk is nearly full, and the command that fixes it."""

    text: str
    hint: str


class ShownVm(VmRecord, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM's record, with its current status as seen from this node."""

    phase: VmPhase
    """Differs from `status.phase` when the VM is not placed or its node is unreachable."""
    reason: str
    stays: str
    """Why the VM cannot leave a draining node; empty if it can."""
    serving: bool = False
    """Whether the VM is running, healthy and not being drained, so that ingress nodes and DNS prefer it."""
    node: str
    """Name of the VM's node; empty if the VM is not placed."""
    disks_on: str = ""
    """Id of the VM's node or, for a standby replica, of the node that keeps its volumes; empty if there is none."""
    owner_handle: str = ""
    """The owner's handle; empty if the account has none."""
    mesh_address: str
    """The IPv6 address on the mesh; empty unless the VM is placed on a node with the mesh."""
    mesh_ipv4: str
    """The IPv4 address on the mesh; also empty if the VM has none, or its guest runs without it."""
    only_on_names: tuple[str, ...] = ()
    """The current names of the nodes in `spec.only_on`, in the same order."""
    is_pinned: bool = False
    """Its failover is suspended, because no other node could take it over."""
    service: Service | None
    copies: CopySummary | None = None
    """The newest good copy of its disks, and any problem. Nodes of version 0.1.0 omit it."""
    next_tick_ms: int = 0
    """The next tick of a job's schedule; 0 if it has none, or is stopped."""
    names: tuple[str, ...] = ()
    """The DNS names that lead other VMs to it. Lists of VMs omit them."""
    use: VmUse | None = None
    """Measured every 10 s. Null if the VM is unplaced or new, or its node is unreachable or older than 0.3.0."""
    kernel: KernelBuild | None = None
    """What its guest runs. Null if there is none, or that is not known."""
    next_kernel: KernelBuild | None = None
    """The newer one that a restart would bring."""
    warnings: tuple[FullDisk, ...] = ()


class Promised(Resources, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Reserved resources."""

    cpu_millis: int | msgspec.UnsetType = msgspec.UNSET
    """The exact amount in thousandths of a vCPU, if `vcpus` is rounded up."""


class ShownNode(NodeRecord, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's advertised record, and whether this node can reach it."""

    live: bool
    silent_s: float
    vms: int
    promised: Promised
    """What its VMs reserve."""
    feature_level: str = ""
    """A release whose features the cluster uses, whatever `version` this node advertises; may be empty."""


class Tag(_Shape):
    """An image tag that belongs to an account."""

    name: str
    account: str
    account_label: str


class Builder(_Shape):
    """An account that has built or imported an image."""

    account: str
    handle: str


class ShownImage(ImageRecord, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An image's record, with its tags and locations."""

    nodes: tuple[str, ...]
    """Names of the nodes that store the image."""
    built_on: str
    builders: tuple[Builder, ...] = ()
    tags: tuple[Tag, ...]


class Token(_Shape):
    """The position of a write: block `seq` of a lane."""

    lane: str
    seq: int


class Accepted(_Shape):
    """An intent that has taken effect."""

    object_id: str
    """Id of the affected object; for a VM request, the new VM's id."""
    trace_id: str
    token: Token


class Kept(_Shape):
    """Stored secrets, which an intent can reference by digest."""

    digest: str


class ChangedSecrets(_Shape):
    """The result of a change to a VM's secrets."""

    digest: str
    """Empty if no secret is left."""
    proof: str
    """In hex: the HMAC of the digest under the change's key."""


class Myself(_Shape):
    """The responding node."""

    id: str
    name: str
    version: str
    uptime_s: float
    data_dir: str
    task_count: int


class Sight(_Shape):
    """How many voters this node can reach."""

    seen_count: int
    voter_count: int
    partitioned_s: float | None
    """How long too few voters have been reachable; null while enough are."""


class Tolerance(_Shape):
    """The faults under which the cluster stays correct and accepts writes. A Byzantine voter also counts as a failure."""

    failure_count: int
    byzantine_count: int
    failure_count_now: int
    """In addition to the voters that are offline or banned."""
    byzantine_count_now: int
    text: str
    advice: str
    """What would improve it."""
    command: str


class Network(_Shape):
    """The cluster that the node belongs to."""

    id: str
    name: str
    voters: int
    quorum_size: int
    fault_count_max: int
    """Byzantine voters that a committee of this size tolerates."""
    offline_count_max: int
    tolerance: Tolerance
    sight: Sight


class Peer(_Shape):
    """Summary of a peer; `/v1/peers` has the details."""

    node_id: str
    name: str
    connected: bool
    linked: bool


class Host(_Shape):
    """The host's hypervisor and capacity."""

    hypervisor: str
    version: str
    accelerator: str
    why: str
    hint: str
    cordon: Cordon
    capacity: Resources
    free: Resources
    gpus: list[dict[str, Any]]


class Trouble(_Shape):
    """A warning and its fix."""

    text: str
    hint: str
    kind: str = ""
    """The kind of problem, as in docs/reference/notifications.md. Advice, which causes no notification, has none."""


class Status(_Shape):
    """Summary of the node and its cluster."""

    node: Myself
    network: Network
    state: dict[str, Any]
    """Summary of the replicated state; `/v1/state` has the details."""
    peers: list[Peer]
    host: Host
    vms: dict[str, int]
    """Number of VMs in each phase."""
    sole_backups: list[dict[str, Any]]
    """The backup sets with points that only this node holds."""
    warnings: list[Trouble]
    stranded_vms: dict[str, str] = {}
    """The ids of the VMs that wait for an unreachable node, each with the name of that node."""
    sleeping_count: int = 0
    """How many of the running VMs are asleep."""

"""The interfaces that the VM manager needs from lower packages. The real services and their fakes implement them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, Protocol

from formation.core.app import AppRecord
from formation.core.event import Event
from formation.core.event.pins import Pin
from formation.core.ids import Digest, NodeId
from formation.core.model.copies import BackupSet, Point
from formation.core.model.sharing import Sharing
from formation.core.model.volume import VolumeRecord
from formation.core.model.workload.workflow import Workflow
from formation.core.spec import ImageRecord, NodeRecord, Placement, ValueRecord, VmRecord
from formation.p2p.router.rpc import RequestHandler
from formation.p2p.transport import ByteStream, StreamHandler
from formation.pack.manifest import ImageManifest
from formation.state.change_feed import Level
from formation.state.status import StateStatus


class StateView(Protocol):
    """Typed records of the replicated state."""

    def vms(self, level: Level = Level.CERTIFIED) -> tuple[VmRecord, ...]:
        """Return all VMs that are not deleted."""

    def vm(self, vm_id: str, level: Level = Level.CERTIFIED) -> VmRecord | None:
        """Return a VM; None if it is unknown or deleted."""

    def vm_is_deleted(self, vm_id: str, level: Level = Level.CERTIFIED) -> bool:
        """Whether the owner has deleted the VM."""

    def pin(self, vm_id: str) -> Pin:
        """Return the pin of a VM's placement from the final state."""

    def has_run(self, vm_id: str) -> bool:
        """Whether a VM's guest has been ready. Earlier placements count only for a VM with dependencies."""

    def app(self, owner: str, name: str) -> AppRecord | None:
        """Return an account's app."""

    def workflow(self, owner: str, name: str) -> Workflow | None:
        """Return an account's workflow."""

    def apps(self) -> tuple[AppRecord, ...]:
        """Return all apps from the final state."""

    def workflows(self) -> tuple[Workflow, ...]:
        """Return all workflows from the final state."""

    def claim(self, vm_id: str) -> Placement | None:
        """Return a VM's current or last placement, even if the VM is deleted."""

    def deleted_at(self, node_id: str) -> tuple[str, ...]:
        """Return the deleted VMs that this node held last, and has not yet reported as gone."""

    def backup_set(self, set_id: str, level: Level = Level.CERTIFIED) -> BackupSet | None:
        """Return a backup set. Only ordered operations change sets, so all levels give the same result."""

    def backup_sets(self, level: Level = Level.CERTIFIED) -> tuple[BackupSet, ...]:
        """Return all backup sets, sorted by id, including those of deleted VMs."""

    def backup_set_is_removed(self, set_id: str, level: Level = Level.CERTIFIED) -> bool:
        """Whether a backup set has expired or was removed. False if it is merely unknown."""

    def volumes(self) -> tuple[VolumeRecord, ...]:
        """Return all named volumes from the final state, including removed ones whose files may still exist."""

    def volume(self, owner: str, name: str) -> VolumeRecord | None:
        """Return an account's named volume."""

    def volumes_of(self, vm_id: str) -> tuple[VolumeRecord, ...]:
        """Return the named volumes that are attached to a VM, or that it has not released yet."""

    def volume_point(self, volume: VolumeRecord) -> Point | None:
        """Return the newest point that contains a named volume."""

    def value(self, account_id: str, key: str, level: Level = Level.CERTIFIED) -> ValueRecord | None:
        """Return one of an account's values."""

    def account_keys(self, account: str) -> tuple[bytes, ...]:
        """Return an account's signing key, followed by its recovery key if it has one."""

    def ipv4_address(self, owner_id: str) -> IPv4Address | None:
        """Return the IPv4 mesh address of a VM or node, if it has one."""

    def guest_ipv4_address(self, vm_id: str) -> IPv4Address | None:
        """Return a VM's IPv4 address, unless its guest is recorded as running without it."""

    def ipv4_range(self) -> IPv4Network | None:
        """Return the range of all IPv4 mesh addresses, if the cluster has one."""

    def has_level(self, level: str) -> bool:
        """Whether the cluster's feature level has reached this release."""

    def may_write(self, node_id: str) -> bool:
        """Whether a node votes or is admitted, and is not banned."""

    def nodes(self, level: Level = Level.CERTIFIED) -> tuple[NodeRecord, ...]:
        """Return all nodes that have published a description."""

    def node(self, node_id: str, level: Level = Level.CERTIFIED) -> NodeRecord | None:
        """Return a node, if it is known."""

    def sharing(self, node_id: str, level: Level = Level.CERTIFIED) -> Sharing:
        """Return the sharing policy that a node has published; by default, everything is allowed."""

    def image(self, digest: str, level: Level = Level.CERTIFIED) -> ImageRecord | None:
        """Return an image, if it is known."""


def node_name(view: StateView, node_id: str) -> str:
    """Return a node's name, or its id if it has not advertised itself."""
    node = view.node(node_id)
    return node_id if node is None else node.name


class State(Protocol):
    """Read and write access to the replicated state."""

    @property
    def view(self) -> StateView:
        """The current records."""

    @property
    def is_settled(self) -> bool:
        """Whether every operation that this node sent before its last restart is final here, or never will be."""

    def status(self) -> StateStatus:
        """The committee and the quorum, as this node sees them."""

    async def catch_up(self) -> object:
        """Wait briefly until this node has what the cluster had finalized before the call."""

    async def append_event(self, event: Event, object_id: str, *, level: Level = Level.OBSERVED) -> Any:
        """Append an event, and wait until it is durable here or has reached `level`. The caller sets the timeout.

        Raises:
          ConflictError: at level FINAL, the event is void.
          FormationError: the event was rejected.
        """

    def append_event_nowait(self, event: Event, object_id: str) -> None:
        """Append an event in order, without waiting; a crash may lose it. Raises `FormationError` if it is rejected."""

    def lease_deadline_s(self, space: str, key: str, *, sent_ms: int, sent_s: float) -> float | None:
        """Return when this node must start to stop using a lease, on trio's clock; None if it does not hold the lease.

        Args:
          sent_ms, sent_s: the wall clock and trio's clock when the granting operation was sent.
        """


class Streams(Protocol):
    """Direct communication between nodes, as `P2pService` provides it."""

    async def open_stream(self, node_id: NodeId, protocol: str) -> ByteStream:
        """Open a stream to a peer. Raises `UnavailableError` if it is unreachable or lacks the protocol."""

    def serve_stream(self, protocol: str, handler: StreamHandler, *, is_bulk: bool = False) -> None:
        """Handle a protocol's streams. With `is_bulk`, their traffic has a lower priority."""

    async def request(self, node_id: NodeId, protocol: str, payload: bytes, *, response_size_max_bytes: int) -> bytes:
        """Send a request to a peer. The caller sets the timeout.

        Raises:
          UnavailableError: the peer is unreachable or lacks the protocol.
          FormationError: the peer rejected the request.
        """

    def provide(self, key: bytes) -> None:
        """Announce this node as a provider of a key."""

    def stop_providing(self, key: bytes) -> None:
        """Stop announcing a key."""

    async def find_providers(self, key: bytes, *, count_max: int) -> tuple[NodeId, ...]:
        """Return the nodes that claim to provide a key; the claims are not verified."""

    def serve_requests(self, protocol: str, handler: RequestHandler, *, request_size_max_bytes: int) -> None:
        """Handle a protocol's requests."""

    def on_peer(self, callback: Callable[[NodeId, bool], None]) -> None:
        """Register a callback for when a peer connects (True) or disconnects."""


class Image(Protocol):
    """An image that is complete and verified on this node."""

    @property
    def kernel_path(self) -> Path:
        """PVH ELF file."""

    @property
    def initrd_paths(self) -> tuple[Path, ...]:
        """Archives (newc cpio), to be concatenated."""

    @property
    def layer_paths(self) -> tuple[Path, ...]:
        """EROFS layers of the guest's root file system, lowest first."""

    @property
    def manifest(self) -> ImageManifest:
        """The image's content and run configuration."""

    @property
    def cached(self) -> bool:
        """Whether the image was already on this node."""

    @property
    def pulled_bytes(self) -> int:
        """The bytes transferred by this call."""

    @property
    def pulled_from(self) -> str:
        """The provider's NodeId; empty if nothing was pulled."""


class Pack(Protocol):
    """The part of the image manager that VMs need."""

    async def resolve_image(self, digest: Digest, *, holders: Sequence[NodeId], progress: Callable[[Any], None]) -> Image:
        """Return a local copy of the image, pulling it if needed."""

"""Status events that a VM's lease holder reports."""

from __future__ import annotations

from typing import ClassVar

from formation.core.event.base import Effect, Event, Percent, RecordKind, Topic, Writer
from formation.core.model.workload.host.lan import LanStatus
from formation.core.spec import PortMap, Resources, Snapshot, VmPhase


class HolderEvent(Event, frozen=True, kw_only=True):
    """Base class of status events from a VM's lease holder."""

    record: ClassVar[RecordKind] = RecordKind.VM
    effect: ClassVar[Effect] = Effect.SET
    writer: ClassVar[Writer] = Writer.HOLDER

    trace_id: str
    generation: int
    reason: str = ""
    """An optional explanation. Every status event overwrites it, so a reason never outlives its phase."""


class VmScheduled(HolderEvent, frozen=True, kw_only=True):
    """The node's claim was certified, so it will run the VM."""

    verb, topic, phase = "vm.scheduled", Topic.VM, VmPhase.FETCHING

    node_id: str


class ImageReady(HolderEvent, frozen=True, kw_only=True):
    """The VM's image is complete and verified on the node."""

    verb, topic, phase = "image.ready", Topic.IMAGE, VmPhase.ATTACHING

    digest: str
    cached: bool
    pulled_bytes: int
    pulled_from: str
    """The NodeId that served the image; empty if it was cached."""


class NetLeased(HolderEvent, frozen=True, kw_only=True):
    """The VM has an IP address and its published ports are reserved."""

    verb, topic, phase = "net.leased", Topic.NET, VmPhase.BOOTING

    address: str
    ports: tuple[PortMap, ...]


class LanReported(HolderEvent, frozen=True, kw_only=True):
    """A container's addresses on the LAN, or the ports on which it listens there, have changed. The phase is unchanged."""

    verb, topic, since = "net.lan_reported", Topic.NET, "0.4.0"

    lan: LanStatus


class VmCreated(HolderEvent, frozen=True, kw_only=True):
    """The hypervisor process has started with the VM's devices."""

    verb, topic, phase = "vm.created", Topic.VM, VmPhase.BOOTING

    hypervisor: str
    revision: int
    has: Resources
    rest: str = ""


class VmFitted(HolderEvent, frozen=True, kw_only=True):
    """The node applied as much of a spec change as it can without a restart. The phase is unchanged."""

    verb, topic = "vm.fitted", Topic.VM

    revision: int
    has: Resources
    rest: str
    snapshots: tuple[Snapshot, ...] = ()
    unkept: str = ""


class VmBooted(HolderEvent, frozen=True, kw_only=True):
    """The guest's vCPUs are running."""

    verb, topic, phase = "vm.booted", Topic.VM, VmPhase.BOOTING


class VmReady(HolderEvent, frozen=True, kw_only=True):
    """The guest reported that it is ready."""

    verb, topic, phase = "vm.ready", Topic.VM, VmPhase.RUNNING

    address: str
    ports: tuple[PortMap, ...]
    boot_ms: int


class VmPaused(HolderEvent, frozen=True, kw_only=True):
    """The guest is paused and keeps its memory."""

    verb, topic, phase = "vm.paused", Topic.VM, VmPhase.PAUSED


class VmMoving(HolderEvent, frozen=True, kw_only=True):
    """The VM is migrating to another node and keeps running meanwhile."""

    verb, topic, phase = "vm.moving", Topic.VM, VmPhase.RUNNING

    to_node: str
    """NodeId."""


class VmMoved(HolderEvent, frozen=True, kw_only=True):
    """The VM was live-migrated to this node and is running."""

    verb, topic, phase = "vm.moved", Topic.VM, VmPhase.RUNNING

    address: str
    ports: tuple[PortMap, ...]
    boot_ms: int
    from_node: str
    """NodeId."""
    took_ms: int
    """Total duration of the migration."""
    stood_ms: int
    """How long the guest was paused during the migration."""


class VmStopping(HolderEvent, frozen=True, kw_only=True):
    """The guest was asked to shut down."""

    verb, topic, phase = "vm.stopping", Topic.VM, VmPhase.STOPPING


class VmStopped(HolderEvent, frozen=True, kw_only=True):
    """The hypervisor process has exited. The disks are kept."""

    verb, topic, phase = "vm.stopped", Topic.VM, VmPhase.STOPPED


class VmFailed(HolderEvent, frozen=True, kw_only=True):
    """The VM failed and needs intervention; `reason` gives the cause."""

    verb, topic, phase = "vm.failed", Topic.VM, VmPhase.FAILED


class VmParked(HolderEvent, frozen=True, kw_only=True):
    """The service scaled down: the node released this replica and deleted its data."""

    verb, topic, phase = "vm.parked", Topic.VM, VmPhase.STANDBY

    cpu_percent: None = None
    cpu_peak_percent: None = None


class VmUsed(HolderEvent, frozen=True, kw_only=True):
    """A replica's CPU usage, reported when it changes. The phase is unchanged."""

    verb, topic = "vm.used", Topic.VM

    cpu_percent: Percent
    cpu_peak_percent: Percent


class VmGone(Event, frozen=True, kw_only=True):
    """The node has removed all data of a deleted VM."""

    verb, topic, record = "vm.gone", Topic.VM, RecordKind.VM
    effect, writer = Effect.NOTE, Writer.NODE

    trace_id: str
    name: str

"""Parses Cloud Hypervisor's events and error responses. Does no I/O.

A guest that escapes controls these bytes, so all input is bounded and validated.

Errors are classified by operation and cause, not by HTTP status: v52 returns 500 for nearly everything, v53 adds 404, later
versions add 409, and the published OpenAPI file lists others.
A change that is already in effect is not an error.

Events are consecutive pretty-printed JSON objects. Only top-level braces start a line, so the decoder can resynchronize after
lost bytes.

Sources: cloud-hypervisor, vmm/src/api/http/mod.rs and docs/event-monitor.md; responses of a running process.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Any

import msgspec

from formation.core.ids import check_label
from formation.pack.guest import layer_serial
from formation.pack.manifest import LAYER_COUNT_MAX
from formation.vmm.guest.exit_reason import REASON_LENGTH_MAX, printable
from formation.vmm.hypervisor.hardware import is_layer_serial

VERSION_MIN = 52
"""The first version with `--no-shutdown`, which distinguishes a guest power-off from a hypervisor failure."""

# The longest known event has 300 bytes.
EVENT_SIZE_MAX_BYTES = 64 * 1024
_CAUSE_COUNT_MAX = 16
_TOO_MANY_REQUESTS = 429
_EVENT_END = b"\n}"
_FIRST_CAUSE = "Error from API"
# A line of the numbered chain that a failing process prints (cloud-hypervisor/src/lib.rs).
_PRINTED_CAUSE = re.compile(r"^  \d+: (.*)$", re.MULTILINE)
# A healthy process prints these too, such as one for each read-only disk (cloud-hypervisor/src/logger.rs).
_PRINTED_WARNING = re.compile(r"^cloud-hypervisor: .{,64}> WARN:.*\n?", re.MULTILINE)
LAYER_IDS = frozenset(map(layer_serial, range(LAYER_COUNT_MAX)))
"""Ids of the disks that hold image layers."""
WORLD_ID = "world.0"
"""Id of the primary NIC. Device state is saved by id, so ids must not be assigned automatically."""
MESH_ID = "mesh.0"
"""Id of the mesh NIC; not a valid volume name."""

Count = Annotated[int, msgspec.Meta(ge=0)]


@dataclass(frozen=True, slots=True)
class VmmEvent:
    """An event such as `vm.shutdown`."""

    name: str
    """`SOURCE.EVENT`."""
    properties: Mapping[str, Any]


class EventDecoder:
    """Decodes one process's event stream."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes) -> list[VmmEvent]:
        """Return the events that these bytes complete, skipping invalid ones."""
        *wholes, rest = (self._buffer + data).split(_EVENT_END)
        # Drop the start of an oversized event; decoding resumes at the next one.
        self._buffer = rest[-EVENT_SIZE_MAX_BYTES:]
        return [event for whole in wholes if (event := _parse_event(whole + _EVENT_END)) is not None]


def _parse_event(text: bytes) -> VmmEvent | None:
    try:
        item = msgspec.json.decode(text[text.rfind(b"\n{") + 1 :])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None  # The start of the event was lost.
    match item:
        case {"source": str(source), "event": str(event), **rest}:
            properties = rest.get("properties")
            return VmmEvent(f"{source}.{event}", properties if isinstance(properties, dict) else {})
    return None


class Cpus(msgspec.Struct, frozen=True):
    """The vCPU settings of `VmConfig`. These structs list only the fields that we read."""

    boot_vcpus: int
    """The current count, including hot-plugged vCPUs."""
    max_vcpus: int


class Memory(msgspec.Struct, frozen=True):
    """Memory settings, in bytes."""

    size: Count
    """Memory at boot."""
    hotplug_size: int | None = None
    """Maximum memory that can be hot-plugged."""
    hotplugged_size: Count | None = None
    """Requested amount of hot-plugged memory."""


class Disk(msgspec.Struct, frozen=True):
    """A disk's settings."""

    id: str
    readonly: bool = False
    pci_segment: Count = 0


class Platform(msgspec.Struct, frozen=True):
    """The machine's settings."""

    num_pci_segments: int = 1


class Vsock(msgspec.Struct, frozen=True):
    """The vsock device for the guest agent."""

    id: str | None = None
    """Assigned by the hypervisor."""


class VmConfig(msgspec.Struct, frozen=True):
    """A VM's configuration."""

    cpus: Cpus
    memory: Memory
    disks: tuple[Disk, ...] = ()
    net: tuple[dict[str, Any], ...] | None = None
    vsock: Vsock | None = None
    fs: tuple[dict[str, Any], ...] | None = None
    """Shared directories."""
    devices: tuple[dict[str, Any], ...] | None = None
    """Host devices that are passed through."""
    platform: Platform | None = None

    @property
    def is_app_vm(self) -> bool:
        """Whether the guest has the hardware of an app VM."""
        return self.platform is not None and self.platform.num_pci_segments > 1

    @property
    def plugged_layers(self) -> dict[str, int]:
        """The PCI segment of each plugged layer, by serial."""
        return {disk.id: disk.pci_segment for disk in self.disks if is_layer_serial(disk.id)}

    @property
    def is_on_mesh(self) -> bool:
        """Whether the VM has a mesh interface."""
        return any(device.get("id") == MESH_ID for device in self.net or ())

    def disk_names(self) -> tuple[str, ...]:
        """Return the names of the disks other than image layers. They become file names, so invalid ones raise `UsageError`."""
        layers = LAYER_IDS.union(self.plugged_layers)
        return tuple(check_label(disk.id, what="disk") for disk in self.disks if disk.id not in layers)


class VmInfo(msgspec.Struct, frozen=True):
    """The response to `vm.info`."""

    config: VmConfig
    state: str
    """`Created` (no guest), `Running`, `Paused`, or briefly `Shutdown`."""
    memory_actual_size: int
    device_tree: dict[str, Any] | None = None


class Refusal(Enum):
    """The meaning of an error response."""

    ALREADY = "it is so already"
    NOT_RUNNING = "there is no VM that runs"
    BUSY = "the guest is still at the last change"
    FAILED = "it cannot"


# (operation or empty for any, substring of a cause, meaning); the first match wins.
_MEANINGS = (
    ("vm.pause", "InvalidStateTransition(Paused, Paused)", Refusal.ALREADY),
    ("vm.pause", "Paused to Paused", Refusal.ALREADY),
    ("vm.resume", "InvalidStateTransition(Running, Running)", Refusal.ALREADY),
    ("vm.resume", "Running to Running", Refusal.ALREADY),
    ("vm.add-disk", "is not unique", Refusal.ALREADY),
    ("vm.remove-device", "Failed to find device corresponding to the given identifier", Refusal.ALREADY),
    ("vm.remove-device", "No device with id", Refusal.ALREADY),
    ("vm.resize", "pending removed vCPU", Refusal.BUSY),
    ("", "VM is not running", Refusal.NOT_RUNNING),
    ("", "VM is not created", Refusal.NOT_RUNNING),
    ("", "VM config is missing", Refusal.NOT_RUNNING),
)


def refusal(operation: str, status: int, causes: tuple[str, ...]) -> Refusal:
    """Classify an error response."""
    if status == _TOO_MANY_REQUESTS:
        return Refusal.BUSY
    for wanted, text, meaning in _MEANINGS:
        if wanted in ("", operation) and any(text.lower() in cause.lower() for cause in causes):
            return meaning
    return Refusal.FAILED


def causes_of(body: bytes) -> tuple[str, ...]:
    """Return the printable causes in an error response, the root cause last.

    The body is an array of strings since v48, and plain text before. The HTTP layer sends `{"error": "…"}`, which is not always
    valid JSON.
    """
    try:
        item = msgspec.json.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        item = body.decode(errors="replace").strip()
    match item:
        case {"error": str(text)}:
            found = [text]
        case list():
            found = [text for text in item if isinstance(text, str)]
        case str():
            found = [item]
        case _:
            found = []
    return tuple(text for cause in found[-_CAUSE_COUNT_MAX:] if (text := printable(cause.encode())))


def printed_causes(stderr: str) -> tuple[str, ...]:
    """Return the printable causes in the output of a process that failed, the root cause last."""
    return tuple(printable(cause.encode()) for cause in _PRINTED_CAUSE.findall(stderr)[-_CAUSE_COUNT_MAX:])


def printed_errors(stderr: str) -> str:
    """Return the chain of causes that a process has printed, or else its output without the warnings."""
    return describe_causes(printed_causes(stderr)) or _PRINTED_WARNING.sub("", stderr)


def describe_causes(causes: Sequence[str]) -> str:
    """Join a chain of causes; the last one alone is often only an errno. A long chain loses its outermost causes."""
    text = ""
    for cause in reversed(causes):
        # A cause often ends with the text of the next one.
        longer = cause if cause.endswith(text) else f"{cause}: {text}"
        if cause == _FIRST_CAUSE or len(longer) > REASON_LENGTH_MAX:
            break
        text = longer
    return text


def is_supported(version: str) -> bool:
    """Whether this driver supports a version such as `53.0`."""
    return int(version.partition(".")[0]) >= VERSION_MIN

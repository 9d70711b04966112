"""The virtual hardware that a guest sees. A guest can move between two QEMU processes only if their shapes match.

The shape is read from QEMU, so it includes hot-plugged devices. It is stored in snapshots and sent to migration targets as
JSON, where it is validated as untrusted input.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated

import msgspec

from formation.core.errors import ConflictError, UsageError
from formation.core.ids import check_label
from formation.core.linux.architecture import AMD64, ARCHITECTURES, Architecture
from formation.core.spec import VOLUME_NAME_LENGTH_MAX
from formation.core.units import GIB, MIB
from formation.vmm.host.processor import Processor, interrupt_controller, read_processor
from formation.vmm.hypervisor.hardware import PLUGGED_LAYER_COUNT_MAX, ROOT_DISK, Volume, is_layer_serial
from formation.vmm.hypervisor.interface import UNKNOWN_NEEDS, BootRequest, Capabilities, check_kind
from formation.vmm.hypervisor.qemu.arguments import BALLOON, EXTRAS, LAYER_BUS, MESH_NIC
from formation.vmm.hypervisor.qemu.boards import BOARDS, DISK_SLOT_COUNT_MAX, board_of
from formation.vmm.hypervisor.qemu.disks import list_disks, slots_of
from formation.vmm.hypervisor.qemu.layers import list_layers
from formation.vmm.hypervisor.qemu.machine_types import read_machine_version
from formation.vmm.hypervisor.qemu.qmp_connection import QmpConnection
from formation.vmm.hypervisor.qemu.resize import has_device, list_extras, read_size

# Increment this whenever `qemu_arguments` changes the devices that all VMs have.
LAYOUT = 2
_FIRST_CPU = "/machine/unattached/device[0]"


class DiskShape(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A disk's name, size and position."""

    name: str
    size_bytes: Annotated[int, msgspec.Meta(gt=0)]
    is_read_only: bool = False
    slot: Annotated[int, msgspec.Meta(ge=0, le=DISK_SLOT_COUNT_MAX)] = 0
    """0 for the root disk, which is in no hot-plug slot."""


class HostShape(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The properties of the host that a guest depends on."""

    layout: int
    version: str
    """The version of the machine type. Formation 0.1.0 always used the one of its QEMU release."""
    accelerator: str
    processor: str
    """A digest of the host CPU's model and flags under KVM; empty under emulation."""
    release: tuple[int, int] | None = None
    """Under KVM, QEMU's major and minor version if it differs from `version`. Newer releases pass on more CPU features."""
    hides_nesting: bool = False
    """Under KVM, whether the guest sees no `vmx` or `svm`. One that Formation 0.1.0 booted may, and keeps them until it
    stops."""
    architecture: str = AMD64.name
    interrupts: str = ""
    """Under KVM on Arm, the host's interrupt controller, which the guest has too."""

    @property
    def is_emulated(self) -> bool:
        """Whether QEMU emulates the CPU."""
        return self.accelerator == "tcg"


class Shape(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM's virtual hardware."""

    host: HostShape
    vcpus: Annotated[int, msgspec.Meta(gt=0)]
    memory_mib: Annotated[int, msgspec.Meta(gt=0)]
    """Memory at boot."""
    added_memory_mib: Annotated[int, msgspec.Meta(ge=0)]
    extras: tuple[str, ...]
    """Those of `EXTRAS` that the guest has. Formation 0.2.0 rejects a guest with a `BALLOON`."""
    disks: tuple[DiskShape, ...]
    is_on_mesh: bool = False
    """Whether the VM has a mesh interface."""
    layers: dict[str, Annotated[int, msgspec.Meta(ge=1, le=PLUGGED_LAYER_COUNT_MAX)]] | msgspec.UnsetType = msgspec.UNSET
    """The LUN of each plugged layer of an app VM, by serial."""

    @property
    def is_app_vm(self) -> bool:
        """Whether the guest has the hardware of an app VM."""
        return LAYER_BUS in self.extras


class Needs(msgspec.Struct, frozen=True, kw_only=True):
    """What a running guest needs of its next host."""

    host: HostShape
    processor: Processor


async def read_needs(qmp: QmpConnection, can: Capabilities) -> bytes:
    """See `BootedVm.describe_needs`."""
    return msgspec.json.encode(Needs(host=await _read_host(qmp, can), processor=_processor(can)))


def find_mismatch(data: bytes, can: Capabilities, versions: Sequence[str]) -> str:
    """See `Hypervisor.find_mismatch`. Blocks."""
    try:
        needs = msgspec.json.decode(data, type=Needs)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return UNKNOWN_NEEDS
    has_processor = _processor(can).can_replace(needs.processor)
    mismatch = _host_mismatch(needs.host, can, versions, has_processor=has_processor, node="that node")
    return mismatch and f"it needs {mismatch}"


async def read_shape(qmp: QmpConnection, can: Capabilities) -> Shape:
    """Read the shape of a running VM. Raises `HostError`."""
    size = await read_size(qmp)
    added_mib = (await qmp.execute("query-memory-size-summary"))["plugged-memory"] // MIB
    disks = await list_disks(qmp)
    extras = await list_extras(qmp)
    is_app_vm = LAYER_BUS in extras
    slots = await slots_of(qmp, board_of(can.architecture, is_app_vm=is_app_vm).slots, disks)
    return Shape(
        host=await _read_host(qmp, can),
        vcpus=size.vcpus,
        memory_mib=size.memory_mib - added_mib,
        added_memory_mib=added_mib,
        extras=extras,
        disks=tuple(
            DiskShape(name=name, size_bytes=disk.size_bytes, is_read_only=disk.is_read_only, slot=slots.get(name, 0))
            for name, disk in disks.items()
        ),
        is_on_mesh=await has_device(qmp, MESH_NIC),
        layers=await list_layers(qmp) if is_app_vm else msgspec.UNSET,
    )


def parse_shape(data: bytes, *, what: str) -> Shape:
    """Parse and validate a shape. Raises `ConflictError`."""
    try:
        shape = msgspec.json.decode(data, type=Shape)
        names = {disk.name for disk in shape.disks}
        slots = {disk.slot: disk.name for disk in shape.disks}
        for name in names - {ROOT_DISK}:
            check_label(name, what="disk")
    except (msgspec.MsgspecError, UnicodeDecodeError, UsageError) as exc:
        raise ConflictError(
            f"{what} has an invalid machine description: {exc}", hint="use the Formation version that created it"
        ) from exc
    extras = {*shape.extras}
    are_distinct = len(names) == len(slots) == len(shape.disks) and len(extras) == len(shape.extras)
    are_known = slots.get(0) == ROOT_DISK and max(map(len, names)) <= VOLUME_NAME_LENGTH_MAX and extras <= {*EXTRAS}
    if not (are_distinct and are_known and _fits_board(shape) and _has_valid_layers(shape)):
        raise ConflictError(f"{what} describes an unsupported machine", hint="use the Formation version that created it")
    return shape


def _fits_board(shape: Shape) -> bool:
    if (architecture := architecture_of(shape)) is None:
        return False
    slot_count = board_of(architecture, is_app_vm=shape.is_app_vm).slots.disk_slot_count
    return all(disk.slot <= slot_count for disk in shape.disks)


def _has_valid_layers(shape: Shape) -> bool:
    if not shape.layers:
        return True
    return shape.is_app_vm and all(map(is_layer_serial, shape.layers)) and len({*shape.layers.values()}) == len(shape.layers)


def architecture_of(shape: Shape) -> Architecture | None:
    """Return the guest's architecture, which is never None for a result of `parse_shape`."""
    return next((each for each in ARCHITECTURES if each.name == shape.host.architecture), None)


def check_shape(shape: Shape, request: BootRequest, can: Capabilities, *, versions: Sequence[str], what: str) -> None:
    """Raise `ConflictError` unless a guest of this shape can run on this host within the VM's resources.

    Args:
      can: for the architecture of the VM's image.
      versions: the result of `machine_versions`.
    """
    if shape.host.architecture != request.architecture.name:
        raise ConflictError(
            f"{what} is of an {shape.host.architecture} machine, but the VM's image is for {request.architecture}",
            hint="use an image of the same architecture",
        )
    check_kind(request, is_app_vm=shape.is_app_vm, what=what)
    has_processor = request.is_processor_checked or shape.host.processor == _processor(can).digest
    if mismatch := _host_mismatch(shape.host, can, versions, has_processor=has_processor):
        raise ConflictError(f"{what} needs {mismatch}", hint="use a node with the same hardware and QEMU")
    memory_mib = shape.memory_mib + shape.added_memory_mib
    if shape.vcpus > request.vcpus or memory_mib > request.memory_mib:
        had, may = f"{shape.vcpus} vCPUs and {memory_mib}MiB", f"{request.vcpus} vCPUs and {request.memory_mib}MiB"
        raise ConflictError(f"{what} needs {had}, but the VM has {may}", hint="resize the VM first")
    if shape.is_on_mesh and (request.nic is None or request.nic.mesh is None):
        raise ConflictError(
            f"{what} needs the mesh network, but this node is not on it", hint="run formation doctor on that node"
        )


def initial_extras(request: BootRequest) -> tuple[str, ...]:
    """Return those of `EXTRAS` that a new guest has."""
    # A GPU would keep writing to the pages that the balloon has returned.
    balloon = () if request.gpus or request.suits_older_nodes else (BALLOON,)
    return (*balloon, LAYER_BUS) if request.is_app_vm else balloon


def volumes_of(shape: Shape) -> dict[int, Volume]:
    """Return the volumes by slot."""
    return {
        disk.slot: Volume(name=disk.name, size_gib=-(-disk.size_bytes // GIB), is_read_only=disk.is_read_only)
        for disk in shape.disks
        if disk.slot
    }


async def _read_host(qmp: QmpConnection, can: Capabilities) -> HostShape:
    version = await read_machine_version(qmp, BOARDS[can.architecture])
    is_implied = can.accelerator != "kvm" or qmp.release == _release_of(version)
    return HostShape(
        layout=LAYOUT,
        version=version,
        accelerator=can.accelerator,
        processor=_processor(can).digest,
        release=None if is_implied else qmp.release,
        hides_nesting=can.accelerator == "kvm" and await _hides_nesting(qmp, can.architecture),
        architecture=can.architecture.name,
        interrupts=_interrupts(can),
    )


async def _hides_nesting(qmp: QmpConnection, architecture: Architecture) -> bool:
    names = BOARDS[architecture].nesting_flags
    return all([await qmp.execute("qom-get", {"path": _FIRST_CPU, "property": name}) is not True for name in names])


def _host_mismatch(
    host: HostShape, can: Capabilities, versions: Sequence[str], *, has_processor: bool, node: str = "this node"
) -> str:
    """Describe what the guest needs and this host lacks; empty if there is nothing."""
    if host.layout != LAYOUT:
        return f"machine layout {host.layout}, but this version of Formation has layout {LAYOUT}"
    if host.accelerator != can.accelerator:
        return f"QEMU with {host.accelerator[:40]}, but {node} has QEMU with {can.accelerator}"
    if host.version not in versions:
        return f"the machine type {BOARDS[can.architecture].prefix}{host.version[:40]}, which {node}'s QEMU {can.version} lacks"
    if host.interrupts != (interrupts := _interrupts(can)):
        return f"the interrupt controller that it ran on ({host.interrupts[:40]}), but {node} has another ({interrupts})"
    if not has_processor:
        return f"the CPU model and flags that it ran on, but {node} has another CPU, microcode or kernel"
    release = host.release or _release_of(host.version)
    if not host.is_emulated and release > _release_of(can.version):
        return f"the CPU features of QEMU {release[0]}.{release[1]} or later, but {node} has QEMU {can.version}"
    return ""


def _release_of(version: str) -> tuple[int, int]:
    """Return the major and minor version; zeros for a distribution's own machine type, such as `noble`."""
    found = re.match(r"(\d{1,4})\.(\d{1,4})", version)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def _processor(can: Capabilities) -> Processor:
    return read_processor(can.architecture) if can.accelerator == "kvm" else Processor()


def _interrupts(can: Capabilities) -> str:
    return interrupt_controller() if can.accelerator == "kvm" else ""

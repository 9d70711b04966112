"""The machine that QEMU gives the guests of each architecture. Does no I/O.

Saved and migrating guests depend on these values: see `LAYOUT` before changing one.

Sources: QEMU, docs/system/arm/virt.rst, hw/arm/virt.c and docs/pcie.txt.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from formation.core.linux.architecture import AMD64, ARM64, Architecture
from formation.core.model.workload.container import APP_VM_VOLUME_COUNT_MAX
from formation.core.spec import VOLUME_COUNT_MAX
from formation.vmm.hypervisor.hardware import Feature

PLUG_BUS = "plug"
DISK_SLOT_COUNT_MAX = 29
# PCI has 8 functions per device, and the root ports take the last devices of the root bus.
_FUNCTION_COUNT = 8
_DEVICE_LAST = 0x1F
_GICV2_VCPU_COUNT_MAX = 8


class Bridge:
    """Hot-plug slots on one PCI bridge, which needs ACPI. Slot 0 is reserved for its controller."""

    disk_slot_count = DISK_SLOT_COUNT_MAX
    slot_property = "addr"
    is_powered_when_empty = True
    """Whether a saved guest finds a disk that its next process has in a formerly empty slot."""

    def devices(self) -> tuple[str, ...]:
        """Return the `-device` values that create the slots."""
        return (f"pci-bridge,id={PLUG_BUS},chassis_nr=1",)

    def place(self, slot: int) -> dict[str, str]:
        """Return the properties that put a device into a slot. Disks have those from 1 up, and added memory the next."""
        return {"bus": PLUG_BUS, "addr": f"{slot:x}"}

    def balloon_place(self) -> str:
        """Return the properties that give the balloon its address."""
        return f"bus={PLUG_BUS},addr=1f"

    def parse_slot(self, value: object) -> int | None:
        """Convert a device's `slot_property`; None if it is invalid."""
        # Device number and function: 5 and 3 bits.
        return value >> 3 if isinstance(value, int) else None


class RootPorts(Bridge):
    """One PCI Express root port per slot, for a guest without ACPI. Each prolongs the boot, so there are no spare ones."""

    slot_property = "parent_bus"
    is_powered_when_empty = False

    def __init__(self, disk_slot_count: int) -> None:
        self.disk_slot_count = disk_slot_count
        self._first_device = _DEVICE_LAST - disk_slot_count // _FUNCTION_COUNT

    def devices(self) -> tuple[str, ...]:
        """See `Bridge`."""
        first = self._first_device * _FUNCTION_COUNT
        places = (divmod(first + index, _FUNCTION_COUNT) for index in range(self.disk_slot_count + 1))
        return tuple(
            f"pcie-root-port,id={PLUG_BUS}{slot},chassis={slot},addr={device:x}.{function},multifunction=on"
            for slot, (device, function) in enumerate(places, 1)
        )

    def place(self, slot: int) -> dict[str, str]:
        """See `Bridge`."""
        return {"bus": f"{PLUG_BUS}{slot}"}

    def balloon_place(self) -> str:
        """See `Bridge`."""
        return f"addr={self._first_device - 1:x}"

    def parse_slot(self, value: object) -> int | None:
        """See `Bridge`."""
        number = str(value).rpartition(f"/{PLUG_BUS}")[2]
        return int(number) if number.isdecimal() and len(number) <= 2 else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Board:
    """What differs between the machines."""

    alias: str
    """The machine type that stands for the newest version."""
    prefix: str
    """The names of QEMU's versioned machine types start with this prefix."""
    options: str
    kvm_options: str = ""
    emulated_options: tuple[tuple[int, str], ...] = ()
    """Further options, of which the last applies whose number of vCPUs the guest exceeds."""
    flaw_register: str = ""
    """The CPU flag of the register that lists the processor's flaws. Some hosts advertise it, but then reject it."""
    nesting_flags: tuple[str, ...] = ()
    """The CPU flags that offer nested virtualisation."""
    emulated_cpu: str
    memory_block: str
    """QEMU's default name for the boot memory."""
    blank_blocks: tuple[str, ...] = ()
    """Other memory that has only zeros in a new process."""
    slots: Bridge
    features: frozenset[Feature]
    has_firmware: bool
    """Whether firmware loads the kernel. Its files are then part of the guest's state."""
    kernel_arguments: str
    """They skip probes for hardware that the machine lacks or does not use. Each probe is an exit to QEMU."""
    emulation_shortcuts: str
    """Kernel arguments that skip work which is slow only under emulation."""


# The emulated CPU is QEMU 7.2's `max`, spelled out because `max` grows with each release, and a guest must find the same CPU
# after a move. It omits `erms`, so that the guest kernel copies eight bytes at a time instead of one, which shortens a boot by
# 10%. Linux hangs on a CPU that has `fsrm` without `erms`.
_X86_FEATURES = (
    *("3dnow", "3dnowext", "abm", "acpi", "adx", "aes", "arat", "avx", "avx2", "bmi1", "bmi2", "clflushopt", "clwb"),
    *("cr8legacy", "f16c", "fma", "fsgsbase", "la57", "mmxext", "monitor", "movbe", "mpx", "npt", "pclmulqdq", "pdpe1gb"),
    *("pks", "pku", "popcnt", "rdrand", "rdtscp", "smap", "smep", "ss", "sse4.1", "sse4.2", "sse4a", "ssse3"),
    *("svme-addr-chk", "umip", "vaes", "vgif", "xgetbv1", "xsave", "xsaveopt"),
)
# Do not look up the symbol of every traceable function (0.1 s). Tracing still works, but the kernel logs one warning when the
# list of those functions is first read.
_NO_TRACER_CHECK = "initcall_blacklist=ftrace_check_for_weak_functions"

BOARDS: dict[Architecture, Board] = {
    AMD64: Board(
        alias="q35",
        prefix="pc-q35-",
        # Unused controllers are disabled, because probing them costs firmware and kernel 0.2 s.
        options="sata=off,smbus=off,usb=off,vmport=off",
        flaw_register="arch-capabilities",
        nesting_flags=("vmx", "svm"),
        emulated_cpu=",+".join(("qemu64", *_X86_FEATURES)),
        memory_block="pc.ram",
        slots=Bridge(),
        features=frozenset(Feature) - {Feature.REMOVE_VCPUS},
        has_firmware=True,
        # `pci=lastbus=0`: do not search 255 buses for further host bridges (16,000 exits). Those behind bridges are found.
        kernel_arguments="pci=lastbus=0 i8042.nokbd i8042.noaux 8250.nr_uarts=1",
        # `noreplace-smp`: do not patch out the lock prefixes in a guest with one vCPU (0.15 s).
        emulation_shortcuts=f"noreplace-smp {_NO_TRACER_CHECK}",
    ),
    ARM64: Board(
        alias="virt",
        prefix="virt-",
        # Without UEFI firmware, Linux reads only the device tree.
        options="acpi=off",
        # KVM offers only the host's interrupt controller. A Raspberry Pi has version 2.
        kvm_options="gic-version=host",
        emulated_options=((0, "gic-version=2"), (_GICV2_VCPU_COUNT_MAX, "gic-version=3")),
        # Armv8.2, as in a Raspberry Pi 5 and most servers. Later models have pointer authentication, which is slow to emulate.
        # Emulated performance counters would be updated at every system call and interrupt.
        emulated_cpu="neoverse-n1,pmu=off",
        memory_block="mach-virt.ram",
        blank_blocks=("virt.flash0", "virt.flash1"),
        slots=RootPorts(VOLUME_COUNT_MAX),
        features=frozenset(Feature) - {Feature.ADD_VCPUS, Feature.REMOVE_VCPUS},
        has_firmware=False,
        kernel_arguments="pci=noaer",
        # An emulated CPU does not speculate. `kpti=0` is needed too, because a randomised kernel address turns it on.
        emulation_shortcuts=f"mitigations=off kpti=0 {_NO_TRACER_CHECK}",
    ),
}
_APP_VM_BOARDS = BOARDS | {ARM64: replace(BOARDS[ARM64], slots=RootPorts(APP_VM_VOLUME_COUNT_MAX))}


def board_of(architecture: Architecture, *, is_app_vm: bool) -> Board:
    """Return a VM's machine. That of an app VM differs from `BOARDS` only in its slots."""
    return (_APP_VM_BOARDS if is_app_vm else BOARDS)[architecture]

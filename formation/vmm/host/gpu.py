"""Decides which of a host's GPUs are offered to VMs, and under which model names. Does no I/O.

Rules:
1. Without `node.gpus`, a GPU is offered only if it is bound to vfio-pci, or has no driver and is not the boot display.
2. The kernel isolates IOMMU groups, so a GPU is passed through with its whole group. A group with another device that the host
uses is not offered, and of two GPUs in one group only one is.
3. A GPU that cannot be reset is not offered, because it could leak one VM's data to the next.

Source: Linux, Documentation/driver-api/vfio.rst.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from formation.core.errors import UsageError
from formation.core.model.gpu import GPU_MODEL_LENGTH_MAX, is_gpu_model

VFIO_DRIVER = "vfio-pci"
NOT_NAMED = "not listed in node.gpus"
# PCI base class of display controllers: VGA, XGA, 3D, other.
_DISPLAY_CLASS = 0x03
# PCI-to-PCI bridges stay with the host; the kernel allows passing through a group that contains them.
_BRIDGE_CLASSES = (0x0604, 0x0609)
# Drivers that do not prevent passing through the rest of a group.
_HARMLESS_DRIVERS = ("", VFIO_DRIVER, "pci-stub")

_ADDRESS = re.compile(r"(?:([0-9a-f]{4}):)?([0-9a-f]{2}:[0-9a-f]{2}\.[0-7])")
_IDS = re.compile(r"[0-9a-f]{4}:[0-9a-f]{4}")
# Brand words that are omitted from model names.
_BRANDS = frozenset({"nvidia", "amd", "intel", "geforce", "tesla", "quadro", "radeon", "instinct", "arc"})
_VARIANT = re.compile(r"pcie|sxm\d*|nvl|oem|lhr|max-q|mobile|laptop|gpu|graphics|generation|\d+gb", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class PciDevice:
    """A PCI function, as sysfs describes it."""

    address: str
    """The PCI address, for example `0000:01:00.0`."""
    class_: int
    """24 bits: base class, subclass, interface."""
    vendor: int
    device: int
    group: int | None
    """The IOMMU group, if any."""
    driver: str
    """The bound driver; empty for none."""
    is_boot_screen: bool = False
    can_reset: bool = True
    numa_node: int | None = None

    @property
    def ids(self) -> str:
        """The vendor and device ids, such as `10de:2b85`."""
        return f"{self.vendor:04x}:{self.device:04x}"

    @property
    def slot(self) -> str:
        """The address without the function number."""
        return self.address.partition(".")[0]

    @property
    def is_gpu(self) -> bool:
        """Whether it is a display controller."""
        return self.class_ >> 16 == _DISPLAY_CLASS

    @property
    def is_bridge(self) -> bool:
        """Whether it is a PCI-to-PCI bridge."""
        return self.class_ >> 8 in _BRIDGE_CLASSES


@dataclass(frozen=True, slots=True, kw_only=True)
class Gpu:
    """A GPU of this host."""

    address: str
    model: str
    """The model's name, for example `RTX5090`, or `10DE-2B85` if the name is unknown."""
    why_not: str = ""
    """Why the GPU is not offered to VMs; empty if it is."""
    group: tuple[str, ...] = ()
    """Addresses of all devices that are passed through with it, including itself."""
    numa_node: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuSelector:
    """One entry of `node.gpus`: a GPU, or all GPUs of one kind."""

    which: str
    """An address, or `vendor:device`."""
    model: str
    """Overrides the model name unless empty."""


def parse_gpu_selectors(texts: Iterable[str], *, what: str) -> tuple[GpuSelector, ...] | None:
    """Parse entries such as `01:00.0` or `10de:2b85=RTX5090`; None if there are none. Raises `UsageError`."""
    named: list[GpuSelector] = []
    texts = tuple(texts)
    for text in texts:
        if text == "none":
            continue
        which, separator, model = text.partition("=")
        which, model = which.lower(), model.upper()
        match = _ADDRESS.fullmatch(which)
        if match is not None:
            which = f"{match[1] or '0000'}:{match[2]}"
        if (match is None and not _IDS.fullmatch(which)) or (separator and not is_gpu_model(model)):
            raise UsageError(
                f"{what}: {text[:80]!r} is not a valid GPU",
                hint=("use a PCI address or vendor:device ids, optionally with a name (01:00.0, 10de:2b85=RTX5090), or none"),
            )
        named.append(GpuSelector(which=which, model=model))
    return tuple(named) if texts else None


def find_gpus(
    devices: Collection[PciDevice], *, named: Sequence[GpuSelector] | None, names: Mapping[str, str]
) -> tuple[Gpu, ...]:
    """Return all GPUs of a host, sorted by address, and whether each is offered.

    Args:
      named: the entries of `node.gpus`; None if it is not set.
      names: `vendor:device` -> product name from the PCI id database.
    """
    groups: dict[int | None, list[PciDevice]] = {}
    for device in sorted(devices, key=lambda device: device.address):
        groups.setdefault(device.group, []).append(device)
    entries = {device.address: each for device in devices for each in named or () if each.which in (device.address, device.ids)}
    found: list[Gpu] = []
    offered: dict[int | None, str] = {}
    for device in sorted((device for device in devices if device.is_gpu), key=lambda device: device.address):
        members = [member for member in groups[device.group] if not member.is_bridge]
        why_not = _why_not_given(device, entries, is_configured=named is not None) or _why_not_isolated(
            device, members, entries
        )
        if not why_not and device.group in offered:
            why_not = f"it shares an IOMMU group with {offered[device.group]}, and is passed through with that GPU"
        if not why_not:
            offered[device.group] = device.address
        entry = entries.get(device.address)
        model = (entry.model if entry else "") or model_of(names.get(device.ids, "")) or device.ids.replace(":", "-").upper()
        group = tuple(member.address for member in members) if device.group is not None else ()
        found.append(Gpu(address=device.address, model=model, why_not=why_not, group=group, numa_node=device.numa_node))
    return tuple(found)


def count_models(gpus: Iterable[Gpu]) -> dict[str, int]:
    """Count the offered GPUs by model."""
    counts: dict[str, int] = {}
    for gpu in gpus:
        if not gpu.why_not:
            counts[gpu.model] = counts.get(gpu.model, 0) + 1
    return counts


def choose_gpus(
    gpus: Iterable[Gpu], wanted: Mapping[str, int], *, taken: Collection[str], near: int | None = None
) -> tuple[Gpu, ...] | None:
    """Choose free GPUs for a VM; None if there are too few.

    Args:
      taken: addresses that are unavailable.
      near: the NUMA node of the VM's CPUs, whose GPUs are preferred.
    """
    chosen: list[Gpu] = []
    for model, count in sorted(wanted.items()):
        free = [gpu for gpu in gpus if gpu.model == model and not gpu.why_not and not set(gpu.group) & set(taken)]
        free.sort(key=lambda gpu: (near is not None and gpu.numa_node != near, gpu.address))
        if len(free) < count:
            return None
        chosen += free[:count]
    return tuple(chosen)


def model_of(name: str) -> str:
    """Shorten a product name: `GB202 [GeForce RTX 5090]` -> `RTX5090`. Empty if no valid model name results."""
    inner = re.search(r"\[([^]]+)]", name)
    # Products that share an id are separated by slashes; use the first.
    words = (inner[1] if inner else name).split("/")[0].split()
    kept = [word for word in words if word.lower() not in _BRANDS and not _VARIANT.fullmatch(word)]
    model = re.sub(r"[^A-Z0-9._-]", "", "".join(kept or words).upper())[:GPU_MODEL_LENGTH_MAX]
    return model if is_gpu_model(model) else ""


def read_names(lines: Iterable[str], wanted: Collection[str]) -> dict[str, str]:
    """Look up the `wanted` `vendor:device` ids in the lines of the PCI id database (pci.ids(5))."""
    names: dict[str, str] = {}
    vendor = ""
    vendors = {ids[:4] for ids in wanted}
    for line in lines:
        if line[:1] not in ("\t", "#", "\n"):
            vendor = line[:4]
        elif vendor in vendors and line[:1] == "\t" and line[1:2] != "\t":
            ids = f"{vendor}:{line[1:5]}"
            if ids in wanted:
                names[ids] = line[5:].strip()
    return names


def _why_not_given(device: PciDevice, entries: Mapping[str, GpuSelector], *, is_configured: bool) -> str:
    """Explain why the operator's settings withhold a GPU; empty if they offer it."""
    if device.address in entries or (not is_configured and device.driver == VFIO_DRIVER):
        return ""
    if is_configured:
        return NOT_NAMED
    if device.driver not in _HARMLESS_DRIVERS:
        return f"the host uses it ({device.driver}): list it in node.gpus to offer it to VMs"
    return "it drives the host's screen: list it in node.gpus to offer it to VMs" if device.is_boot_screen else ""


def _why_not_isolated(device: PciDevice, members: Sequence[PciDevice], entries: Mapping[str, GpuSelector]) -> str:
    """Explain why a GPU cannot be isolated for a VM; empty if it can."""
    if device.group is None:
        return "it has no IOMMU group: enable the IOMMU in the firmware, and boot with intel_iommu=on if needed"
    for member in members:
        # A graphics card's audio and USB controllers are functions of the same slot, and are passed through with it.
        if member.slot != device.slot and member.driver not in _HARMLESS_DRIVERS and member.address not in entries:
            return f"its IOMMU group also contains {member.address}, which the host uses ({member.driver})"
    if not device.can_reset:
        return "it cannot be reset, so it could leak one VM's data to the next"
    return ""

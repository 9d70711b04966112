"""Table columns for what accounts, VMs and volumes use. A measured cell is empty while that is unknown."""

from __future__ import annotations

from collections.abc import Iterable

from formation.api.records import DiskFillJson, VmSpecJson, VmUseJson
from formation.api.vms import ShownVm
from formation.cli.framework.output import Column, Printer, Row
from formation.core.units import GIB, MIB, format_size

_GROUP_NAMES = {"others": "(each unlisted)", "others-total": "(all unlisted)"}


def account_text(row: Row) -> str:
    """Name a row's account by its handle, or else by its id. Labels are not used, because anyone can choose any label."""
    return str(row["handle"] or _GROUP_NAMES.get(row["account"], row["account"]))


def _amount(row: Row, used: str, limit: str, unit_bytes: int = 0) -> str:
    def text(amount: int, unit_bytes: int) -> str:
        return format_size(amount * unit_bytes) if unit_bytes and amount else str(amount)

    allowed = (row["limits"] or {}).get(limit)
    in_use = "-" if row[used] is None else text(row[used], unit_bytes and MIB)
    return in_use if allowed is None else f"{in_use}/{text(allowed, unit_bytes)}"


ACCOUNT_COLUMN = Column("ACCOUNT", account_text, whole=True)
NODE_COLUMN: Column[Row] = Column("NODE", lambda row: str(row["node"]))
AMOUNT_COLUMNS: tuple[Column[Row], ...] = (
    Column("VMS", lambda row: "-" if row["vms"] is None else str(row["vms"])),
    Column("CPUS", lambda row: _amount(row, "vcpus", "vcpus")),
    Column("MEMORY", lambda row: _amount(row, "memory_mib", "memory_mib", MIB)),
    Column("DISK", lambda row: _amount(row, "disk_mib", "disk_gib", GIB)),
    Column("ACCESS", lambda row: "denied" if row["limits"] is None else "listed" if row["is_listed"] else "unlisted"),
    Column("OVER LIMIT", lambda row: ", ".join(row["over"]), style=lambda _: "red"),
    Column("ID", lambda row: str(row["account"]), wide=True),
)


def cpu_cell(use: VmUseJson | None) -> str:
    """Return the share of one host CPU, such as `140%`."""
    return f"{use['cpu_percent']}%" if use and use["memory_bytes"] else ""


def memory_cell(use: VmUseJson | None) -> str:
    """Return the host memory of a VM that has a process."""
    return format_size(use["memory_bytes"]) if use and use["memory_bytes"] else ""


def disks_cell(use: VmUseJson | None) -> str:
    """Return the data on all of a VM's disks."""
    disks = _disks(use)
    return format_size(sum(disk["used_bytes"] for disk in disks)) if disks else ""


def root_cell(use: VmUseJson | None) -> str:
    """Return how full a VM's root disk is."""
    return next((fill_text(disk) for disk in _disks(use) if disk["name"] == "root"), "")


def use_text(use: VmUseJson | None) -> str:
    """Describe a VM's use, with a line for each disk."""
    process = [f"{cpu_cell(use)} CPU, {memory_cell(use)} memory"] if memory_cell(use) else []
    disks = (f"{disk['name']}: {fill_text(disk)}, {format_size(disk['free_bytes'])} free" for disk in _disks(use))
    return "\n".join((*process, *disks))


def kernel_text(vm: ShownVm) -> str:
    """Describe the kernel that a guest runs, and a newer one that is waiting for it."""
    kernel, waiting = vm.get("kernel"), vm.get("next_kernel")
    text = f"{kernel['version']} ({kernel['release']}, built {kernel['built']})" if kernel else ""
    return f"{text}; {waiting['version']} from its next start" if waiting else text


def fill_text(disk: DiskFillJson) -> str:
    """Return the data on a disk, and its share of a fixed size, such as `1.2GiB (31%)`."""
    used, free = disk["used_bytes"], disk["free_bytes"]
    return format_size(used) + (f" ({100 * used // max(1, used + free)}%)" if disk["limit"] == "size" else "")


def size_cell(volume: Row) -> str:
    """Return a volume's size, or `auto` if it grows as it fills."""
    return "auto" if volume.get("is_growing") else size_gib_cell(volume)


def size_gib_cell(volume: Row) -> str:
    """Return a volume's size as scripts parse it, also if it grows."""
    return f"{volume.get('size_gib', '')}GiB"


def root_size_cell(spec: VmSpecJson) -> str:
    """Like `size_cell`, for the root disk of a VM's spec."""
    return "auto" if spec.get("is_root_growing") else f"{spec['disk_gib']}GiB"


def volume_use_cell(volume: Row) -> str:
    """Return the data on a volume; for a detached one, the space that its file takes."""
    if volume.get("use"):
        return fill_text(volume["use"])
    return format_size(volume["used_mib"] << 20) if volume.get("used_mib") else ""


def print_warnings(out: Printer, rows: Iterable[Row]) -> None:
    """Print the warnings of VMs or volumes, each with its fix."""
    for warning in (warning for row in rows for warning in row.get("warnings") or ()):
        if out.is_for_people:
            out.warn(f"{warning['text']}; to fix that: {warning['hint']}")


def _disks(use: VmUseJson | None) -> list[DiskFillJson]:
    return use["disks"] if use else []


SIZE_COLUMN = Column("SIZE", size_cell, released_text=size_gib_cell)
USED_COLUMN = Column("USED", volume_use_cell, style=lambda row: "red" if row.get("warnings") else "")

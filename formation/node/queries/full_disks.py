"""Decides which of a VM's disks are too full, and how its owner fixes that. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from formation.core.model.workload.use import DiskFill, DiskLimit, VmUse
from formation.core.own_names import own_name
from formation.core.spec import ROOT_DISK, VmRecord
from formation.core.units import format_size
from formation.node.owner.problem import Problem


def full_disks(
    vm: VmRecord, use: VmUse | None, *, node_name: str, name_of: Callable[[str], str] = str, others: Sequence[VmRecord] = ()
) -> list[Problem]:
    """Return a problem for each writable disk that is nearly full and cannot grow.

    Args:
      name_of: returns what the owner calls a volume.
      others: all VMs.
    """
    writable = (ROOT_DISK, *(volume.name for volume in vm.spec.volumes if not volume.is_read_only))
    return [
        Problem(
            kind="volume",
            subject=f"{vm.vm_id}/{disk.name}",
            text=_text(vm, disk, node_name, name_of),
            hint=_clone_hint(vm, disk, others) or _hint(vm, disk, node_name),
            account=vm.owner,
            app=vm.spec.app_name,
            is_shared=True,
        )
        for disk in (() if use is None else use.disks)
        if disk.is_nearly_full and disk.name in writable
    ]


def _text(vm: VmRecord, disk: DiskFill, node_name: str, name_of: Callable[[str], str]) -> str:
    subject = f"{'the root disk' if disk.name == ROOT_DISK else f'volume {name_of(disk.name)}'} of {own_name(vm.spec.name)}"
    if disk.inode_percent > disk.percent:
        return f"{subject} is {disk.inode_percent}% full by its number of files"
    causes = {
        DiskLimit.SIZE: "",
        DiskLimit.NODE: f", and {node_name} has no space for it to grow",
        DiskLimit.ACCOUNT: f", and the account has reached its limit on {node_name}",
    }
    return f"{subject} is {disk.percent}% full ({format_size(disk.free_bytes)} free){causes[disk.limit]}"


def _clone_hint(vm: VmRecord, disk: DiskFill, others: Sequence[VmRecord]) -> str:
    """A node stops a clone that is in the way, but only its owner may delete its data before it expires."""
    if disk.limit is DiskLimit.SIZE or vm.placement is None:
        return ""
    beside = (
        each for each in others if each.owner == vm.owner and each.placement and each.placement.node_id == vm.placement.node_id
    )
    clones = sorted(each.spec.app.app for each in beside if each.spec.clone_of and each.spec.app)
    return f"remove the clone that takes space there: formation down -p {clones[0]}" if clones else ""


def _hint(vm: VmRecord, disk: DiskFill, node_name: str) -> str:
    name = vm.spec.name
    if disk.limit is DiskLimit.NODE:
        return f"free space on {node_name}, as with formation image prune, or move the VM: formation vm migrate {name}"
    if disk.limit is DiskLimit.ACCOUNT:
        return f"delete data, or ask the operator of {node_name} to run: formation node allow {vm.owner} --disk SIZE"
    if disk.name in vm.spec.growing_disks:
        return f"its guest has not enlarged the file system; try: formation vm restart {name}"
    if disk.name == ROOT_DISK:
        return f"formation vm resize {name} --disk auto"
    return f"formation vm volume grow {name} {disk.name} auto"

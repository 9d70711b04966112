"""`formation vm resize|rename|volume`: change a VM's resources, while it runs where possible."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.records import VolumeSpecJson
from formation.api.vms import ShownVm
from formation.cli.actions.flags import Name, NoWait, Timeout, disk_size_gib, size_in_units, vcpu_count
from formation.cli.actions.lookup import find_vm
from formation.cli.actions.named_volumes import named_volumes, volumes_of
from formation.cli.actions.usage_columns import SIZE_COLUMN
from formation.cli.actions.vm_columns import print_vm
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import Yes, command, new_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.vms.condition import is_change_applied, label_of
from formation.client.vms.containers import app_vm_name
from formation.core.errors import EXIT_PENDING, ConflictError, UsageError
from formation.core.own_names import own_name
from formation.core.units import MIB, parse_duration_s

if TYPE_CHECKING:
    from formation.core.event import Event

volume_group = new_group("Manage a VM's volumes.")
group.add_typer(volume_group, name="volume")


VolumeName = Annotated[str, typer.Argument(metavar="NAME", help="The volume's name.")]
VolumeSize = Annotated[str, typer.Argument(metavar="SIZE", help="Size, such as 10GiB, or auto to grow as it fills.")]
MountPath = Annotated[str, typer.Option("--path", metavar="PATH", help="Mount point in the guest. Default: /mnt/NAME.")]
ReadOnly = Annotated[bool, typer.Option("--read-only", help="Mount the volume read-only.")]

VOLUME_COLUMNS: tuple[Column[VolumeSpecJson], ...] = (
    Column("NAME", lambda row: row["name"]),
    SIZE_COLUMN,
    Column("PATH", lambda row: row["path"]),
    Column("ACCESS", lambda row: "read-only" if row["is_read_only"] else "read-write"),
)


@command(
    group,
    "resize",
    examples=(
        "formation vm resize web --memory 1GiB             immediately, if the hypervisor supports it",
        "formation vm resize web --cpus 4 --disk 20GiB     disks can only grow",
    ),
)
def resize_vm(
    cli: Cli,
    vm: Name,
    cpus: Annotated[int | None, typer.Option("--cpus", "-c", metavar="COUNT", help="Number of vCPUs.")] = None,
    memory: Annotated[str | None, typer.Option("--memory", "-m", metavar="SIZE", help="Memory size, such as 512MiB.")] = None,
    disk: Annotated[
        str | None,
        typer.Option("--disk", "-d", metavar="SIZE", help="Root disk size, such as 10GiB, or auto to grow as it fills."),
    ] = None,
    no_wait: NoWait = False,
    timeout: Timeout = "1m",
) -> int:
    """Resize a VM.

    Changes its vCPUs, memory or root disk. A change that cannot be applied to the running VM takes effect at the next start.
    """
    from msgspec import UNSET

    from formation.core.event import VmResized
    from formation.core.spec import MEMORY_MIB_MAX, MEMORY_MIB_MIN

    if cpus is None and memory is None and disk is None:
        raise UsageError("no change was specified", hint=f"formation vm resize {vm} --memory 1GiB")
    disk_gib = 0 if disk is None else disk_size_gib(disk, "--disk")
    event = VmResized(
        vcpus=0 if cpus is None else vcpu_count(cpus),
        memory_mib=0 if memory is None else size_in_units(memory, "--memory", MIB, "MiB", MEMORY_MIB_MIN, MEMORY_MIB_MAX),
        disk_gib=disk_gib or 0,
        is_root_growing=disk_gib is None or UNSET,
    )
    return _change(cli, find_vm(cli, vm), event, no_wait=no_wait, timeout=timeout)


@command(group, "rename", examples=("formation vm rename web shop",))
def rename_vm(
    cli: Cli, vm: Name, name: Annotated[str, typer.Argument(metavar="NEW_NAME", help="Unique in your account.")]
) -> int:
    """Rename a VM.

    The guest sees the new name at its next start.
    """
    from formation.core.event import VmRenamed
    from formation.core.ids import check_label

    return _change(cli, find_vm(cli, vm), VmRenamed(name=check_label(name, what="NEW_NAME")), no_wait=False, timeout="1m")


@command(
    volume_group,
    "add",
    examples=(
        "formation vm volume add web data 10GiB                       mounted at /mnt/data",
        "formation vm volume add web data 10GiB --path /var/lib/data  mounted at this path",
        "formation vm volume add web data                             the named volume data",
    ),
)
def add_volume(
    cli: Cli,
    vm: Name,
    name: VolumeName,
    size: Annotated[
        str | None, typer.Argument(metavar="[SIZE]", help="Size, such as 10GiB, or auto. Omit it to attach a named volume.")
    ] = None,
    path: MountPath = "",
    read_only: ReadOnly = False,
    no_wait: NoWait = False,
    timeout: Timeout = "1m",
) -> int:
    """Add a volume to a VM.

    A volume is a disk with a file system. It persists across restarts until you remove it or delete the VM. A named volume
    (formation volume create) also outlives the VM.
    """
    from formation.client.volumes import size_fields
    from formation.core.event import VolumeAdded
    from formation.core.event.volumes import VolumeAttached
    from formation.core.spec import VolumeSpec, check_volumes

    if size is None:
        found, volumes = find_vm(cli, vm), volumes_of(cli)
        named = volumes.get(name)
        event = VolumeAttached(volume=named.mounted_at(path, is_read_only=read_only))
        if found["placement"] and not named.vm_id and not no_wait:
            volumes.wait_released(named.id, timeout_s=parse_duration_s(timeout, what="--timeout"))
        return _change(cli, found, event, no_wait=no_wait, timeout=timeout)
    volume = VolumeSpec(
        name=name, **size_fields(disk_size_gib(size, "SIZE")), path=path or f"/mnt/{name}", is_read_only=read_only
    )
    check_volumes((volume,))
    return _change(cli, find_vm(cli, vm), VolumeAdded(volume=volume), no_wait=no_wait, timeout=timeout)


@command(volume_group, "list", examples=("formation vm volume list web",), aliases=("ls",))
def list_volumes(cli: Cli, vm: Name) -> None:
    """List a VM's volumes."""
    found = find_vm(cli, vm)
    hint = f"{label_of(found)} has no volumes. Add one: formation vm volume add {label_of(found)} data 10GiB"
    cli.out.rows(found["spec"]["volumes"], VOLUME_COLUMNS, name="name", empty=hint)


@command(volume_group, "grow", examples=("formation vm volume grow web data 20GiB",))
def grow_volume(
    cli: Cli, vm: Name, name: VolumeName, size: VolumeSize, no_wait: NoWait = False, timeout: Timeout = "1m"
) -> int:
    """Grow a volume.

    Its file system grows with it. Volumes cannot shrink.
    """
    from formation.client.volumes import size_fields
    from formation.core.event import VolumeGrown

    size_gib, found = disk_size_gib(size, "SIZE"), find_vm(cli, vm)
    has_gib = next((one["size_gib"] for one in found["spec"]["volumes"] if one["name"] == name), 1)
    return _change(
        cli, found, VolumeGrown(name=name, **size_fields(size_gib, has_gib=has_gib)), no_wait=no_wait, timeout=timeout
    )


@command(
    volume_group,
    "remove",
    examples=("formation vm volume remove web data        asks first, on a terminal",),
    aliases=("rm", "delete"),
)
def remove_volume(
    cli: Cli,
    vm: Name,
    name: VolumeName,
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = "1m",
) -> int:
    """Delete a volume and its data."""
    from formation.core.event import VolumeRemoved

    found = find_vm(cli, vm)
    if name in named_volumes(found):
        raise ConflictError(
            f"{name} is a named volume, which is deleted only once it is detached",
            hint=f"formation volume detach {name}, then formation volume remove {name}",
        )
    question = f"Delete volume {name} of {own_name(label_of(found))} with all data?"
    refusal = UsageError(f"this would delete all data on volume {name}", hint="confirm it: --yes")
    if not yes and not is_confirmed(cli, question, refusal=refusal, declined="Nothing was deleted."):
        return 1
    return _change(cli, found, VolumeRemoved(name=name), no_wait=no_wait, timeout=timeout)


def _change(cli: Cli, vm: ShownVm, event: Event, *, no_wait: bool, timeout: str) -> int:
    """Submit a change, wait until the VM's node has applied what it can, and report what is deferred."""
    changed = apply_change(cli, vm, event, no_wait=no_wait, timeout=timeout)
    print_vm(cli, changed, f"{own_name(label_of(changed))} {'accepted' if no_wait else 'is updated'}")
    if no_wait:
        return EXIT_PENDING
    if cli.out.is_for_people and (later := _deferred_text(cli, changed)):
        cli.out.remark(later)
    return 0


def apply_change(cli: Cli, vm: ShownVm, event: Event, *, no_wait: bool, timeout: str) -> ShownVm:
    """Submit a change, and return the VM once its node has processed it, or at once if no node can."""
    from formation.client.vms.waiting import await_change, await_restart

    timeout_s = parse_duration_s(timeout, what="--timeout")
    cli.account.submit(event, vm["vm_id"])
    if no_wait:
        return find_vm(cli, vm["vm_id"])
    changed = await_change(cli.client, vm["vm_id"], timeout_s=timeout_s)
    # A container restarts for changes that a VM takes while it runs, and the next command expects a running service.
    is_restarted = app_vm_name(vm) and vm["phase"] == "running" != changed["phase"]
    return await_restart(cli.client, vm["vm_id"], timeout_s=timeout_s) if is_restarted else changed


def _deferred_text(cli: Cli, vm: ShownVm) -> str:
    from formation.apps.engine.origins import reported_text

    is_inherited = "app_vm" in vm and "rest" in vm["app_vm"]["status"]
    rest, name = vm["status"]["rest"], app_vm_name(vm) if is_inherited else label_of(vm)
    if not is_change_applied(vm):
        when = "when the VM resumes" if vm["phase"] == "paused" else "when the VM starts"
        return f"The change takes effect {when}."
    return (
        f"Deferred until the next start: {reported_text(cli.client, vm, rest)}. To apply now: formation vm restart {name}"
        if rest
        else ""
    )

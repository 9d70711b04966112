"""`formation volume`: named volumes, which outlive the VMs that use them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.volumes import ShownVolume, VolumeUser
from formation.cli.actions.flags import Name, NoWait, Timeout, disk_size_gib
from formation.cli.actions.lookup import find_vm, own_account, resolver_of
from formation.cli.actions.named_volumes import new_volume_name, volumes_of
from formation.cli.actions.usage_columns import (
    SIZE_COLUMN,
    USED_COLUMN,
    print_warnings,
    size_cell,
    size_gib_cell,
    volume_use_cell,
)
from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.command import Yes, command, root_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.vms.resize import MountPath, ReadOnly, VolumeName, VolumeSize, add_volume, grow_volume
from formation.client.vms.waiting import await_change
from formation.core.errors import EXIT_PENDING, ConflictError, QuorumError, UsageError
from formation.core.own_names import own_name
from formation.core.units import format_duration, parse_duration_s

if TYPE_CHECKING:
    from formation.client.volumes import Volume

# A node records the release of a volume within one sweep of unplugging it.
_RELEASE_DELAY_S = 10.0

group = root_group("volume")


_STATE_TEXTS = {
    "new": "new: no VM has used it",
    "attaching": "attaching: its VM gets it when it starts, or shortly if it runs",
    "releasing": "releasing: its last VM still has it",
    "recovered": "recovered: the next VM gets it from its copy",
    "lost": "lost: no node has its file; see formation volume recover",
}


def _node(row: ShownVolume) -> str:
    return f"{row['node']} (unreachable)" if row["node"] and not row["is_node_up"] else row["node"]


def _copy_age(row: ShownVolume) -> str:
    copy = row["copy"]
    if copy is None or not set(copy["holders"]) - {row["node"] if row["state"] != "recovered" else ""}:
        return "-" if row["state"] == "new" else "none"
    return "current" if copy["is_current"] else f"{since_text(copy['taken_ms'])} old"


def _copy(row: ShownVolume) -> str:
    copy = row["copy"]
    if copy is None:
        return "" if row["state"] == "new" else "none"
    text = f"point {copy['number']} of {copy['set_id']}, {since_text(copy['taken_ms'])} old"
    text += f", on {', '.join(copy['holders']) or 'no node'}"
    if copy["is_current"] is False:
        text += f"; it lacks the last {format_duration((row['written_ms'] - copy['taken_ms']) / 1000)} of writes"
    elif copy["is_current"]:
        text += "; it has every write"
    return f"none on another node ({text})" if _copy_age(row) == "none" else text


def _mount(row: ShownVolume) -> str:
    return "\n".join(f"{each['vm']} at {each['path']}{', read-only' if each['is_read_only'] else ''}" for each in _users(row))


def _users(row: ShownVolume) -> Sequence[VolumeUser]:
    return row.get("services") or ([row] if row["vm"] else [])


VOLUME_COLUMNS: tuple[Column[ShownVolume], ...] = (
    Column("NAME", lambda row: row["name"]),
    SIZE_COLUMN,
    Column("STATE", lambda row: row["state"] if row["is_named"] else "part of VM"),
    Column("VM", lambda row: ",".join(each["vm"] for each in _users(row)) or "-"),
    Column("NODE", lambda row: _node(row) or "-"),
    Column("COPY", _copy_age),
    Column("PATH", lambda row: ",".join(dict.fromkeys(each["path"] for each in _users(row))), wide=True),
    Column("ID", lambda row: row["volume_id"], wide=True),
    Column("OWNER", lambda row: row["owner"], wide=True),
    USED_COLUMN,
)
VOLUME_FIELDS: tuple[Column[ShownVolume], ...] = (
    Column("Name", lambda row: row["name"]),
    Column("Id", lambda row: row["volume_id"]),
    Column("Size", size_cell, released_text=size_gib_cell),
    Column("Used", volume_use_cell),
    Column("State", lambda row: _STATE_TEXTS.get(row["state"], row["state"]) if row["is_named"] else "deleted with its VM"),
    Column("VM", _mount),
    Column("Node", _node),
    Column("Copy", _copy),
    Column("Disk", lambda row: row["disk_id"]),
    Column("Only on", lambda row: "\n".join(row["only_on"])),
    Column("Owner", lambda row: row["owner"]),
)


@command(
    group,
    "create",
    examples=("formation volume create data           it grows as it fills", "formation volume create data 10GiB"),
)
def create_volume(cli: Cli, name: VolumeName, size: VolumeSize = "auto") -> None:
    """Create a named volume.

    It outlives the VMs that use it, and takes no space until the first one does.
    """
    volume = volumes_of(cli).create(new_volume_name(name), disk_size_gib(size, "SIZE"))
    _report(cli, volume, f"volume {volume.name} is created")
    cli.out.hint(f"Use it: formation vm create IMAGE --volume {volume.name}:/data")


@command(group, "list", examples=("formation volume list", "formation volume list --all -o wide"), aliases=("ls",))
def list_volumes(
    cli: Cli, everyone: Annotated[bool, typer.Option("--all", "-a", help="Include other accounts' volumes.")] = False
) -> None:
    """List volumes.

    Those that are part of a VM are deleted with it. COPY is the age of the newest copy on another node.
    """
    account = "" if everyone else own_account(cli).get("account", "")
    volumes = (volume for volume in volumes_of(cli).list() if account in ("", volume.owner))
    rows = [volume.record for volume in sorted(volumes, key=lambda one: (not one.is_named, one.name, one.record["vm"]))]
    cli.out.rows(rows, VOLUME_COLUMNS, name="volume_id", empty="No volumes. Create one: formation volume create data 10GiB")
    print_warnings(cli.out, rows)


@command(group, "show", examples=("formation volume show data",), aliases=("inspect",))
def show_volume(cli: Cli, name: VolumeName) -> None:
    """Show a volume, its node and its copy."""
    volumes = volumes_of(cli)
    account = own_account(cli).get("account")
    matches = [volume for volume in volumes.list() if (volume.owner, volume.name) == (account, name)]
    cli.out.record((matches[0] if len(matches) == 1 else volumes.get(name)).record, VOLUME_FIELDS, name="volume_id")


@command(group, "attach", examples=("formation volume attach data web --path /var/lib/data",))
def attach_volume(
    cli: Cli,
    name: VolumeName,
    vm: Name,
    path: MountPath = "",
    read_only: ReadOnly = False,
    no_wait: NoWait = False,
    timeout: Timeout = "2m",
) -> int:
    """Attach a named volume to a VM.

    The VM must be on the node that has the volume's data. A VM that has not started yet is placed there.
    """
    return add_volume(cli, vm, name, None, path, read_only, no_wait, timeout)


@command(group, "detach", examples=("formation volume detach data",))
def detach_volume(cli: Cli, name: VolumeName, no_wait: NoWait = False, timeout: Timeout = "2m") -> int:
    """Detach a named volume from its VM.

    Its data stays on the VM's node. If a program in the guest uses the volume, it is released when the VM stops.
    """
    timeout_s, volumes = parse_duration_s(timeout, what="--timeout"), volumes_of(cli)
    before = volumes.get(name)
    volume = volumes.detach(before.id)
    if no_wait:
        _report(cli, volume, f"volume {volume.name} is {volume.state}")
        return EXIT_PENDING if volume.state == "releasing" else 0
    if before.vm_id and volume.state == "releasing":
        vm, label = await_change(cli.client, before.vm_id, timeout_s=timeout_s), before.record["vm"]
        rest = vm["status"].get("rest", "")
        if vm["phase"] in ("paused", "unknown") or (rest and not _is_released_soon(cli, volume)):
            from formation.apps.engine.origins import reported_text

            cause = reported_text(cli.client, vm, rest) or f"the VM is {vm['phase']}"
            raise ConflictError(
                f"{own_name(label)} has not released volume {volume.name}: {cause}",
                hint=f"it is released when the VM next stops or restarts: formation vm restart {label}",
            )
    volume = volumes.wait_released(volume.id, timeout_s=timeout_s)
    _report(cli, volume, f"volume {volume.name} is detached" + (f"; its data is on {volume.node}" if volume.node else ""))
    return 0


def _is_released_soon(cli: Cli, volume: Volume) -> bool:
    """Whether the changes that wait for a restart of the volume's VM are only other ones."""
    try:
        volumes_of(cli).wait_released(volume.id, timeout_s=_RELEASE_DELAY_S)
    except QuorumError:
        return False
    return True


@command(
    group,
    "grow",
    examples=("formation volume grow data 20GiB", "formation volume grow data auto      from now on it grows as it fills"),
)
def grow_named_volume(cli: Cli, name: VolumeName, size: VolumeSize, no_wait: NoWait = False, timeout: Timeout = "1m") -> int:
    """Grow a named volume.

    Its file system grows at once if it is attached, and otherwise in the next VM. Volumes cannot shrink.
    """
    size_gib, volumes = disk_size_gib(size, "SIZE"), volumes_of(cli)
    volume = volumes.get(name)
    if volume.vm_id:
        return grow_volume(cli, volume.vm_id, volume.name, size, no_wait, timeout)
    _report(
        cli,
        volumes.grow(volume.id, size_gib),
        f"volume {volume.name} {f'has {size_gib}GiB' if size_gib else 'grows as it fills'}",
    )
    return 0


@command(group, "keep", examples=("formation volume keep web data      then web can be deleted without it",))
def keep_volume(cli: Cli, vm: Name, name: VolumeName) -> None:
    """Turn a VM's own volume into a named volume.

    It stays attached, and now outlives the VM.
    """
    volume = volumes_of(cli).keep(find_vm(cli, vm)["vm_id"], name)
    _report(cli, volume, f"volume {volume.name} now outlives {own_name(volume.record['vm'])}")


@command(
    group,
    "recover",
    examples=(
        "formation volume recover data             from its newest copy, on a node that holds it",
        "formation volume recover data --to n2     on this node",
    ),
)
def recover_volume(
    cli: Cli,
    name: VolumeName,
    to: Annotated[str, typer.Option("--to", metavar="NODE", help="Where its next VM runs. Default: a copy holder.")] = "",
    empty: Annotated[bool, typer.Option("--empty", help="Start again without data.")] = False,
    yes: Yes = False,
    disk: Annotated[str, typer.Option("--disk", metavar="ID", help="Use its file in these retained disks.")] = "",
) -> int:
    """Recover a named volume whose node is lost.

    The next VM gets the volume from its newest copy. If the old node returns, its file is retained: see formation disk list.
    """
    if empty and to:
        raise UsageError("--empty and --to exclude each other", hint="an empty volume goes wherever its next VM runs")
    if disk and (empty or to):
        raise UsageError("--disk excludes --empty and --to", hint="the volume stays on the node that has those disks")
    volumes = volumes_of(cli)
    if disk:
        volume = volumes.recover_from_disk(name, disk)
        _report(cli, volume, f"volume {volume.name} continues on {volume.node} from {disk}")
        return 0
    with resolver_of(cli).suggesting_apps(name):
        volume = volumes.get(name)
    if volume.state == "attached" and not empty and not volume.record["is_node_up"]:
        vm = volume.record["vm"]
        raise ConflictError(f"volume {volume.name} is one of the disks of {own_name(vm)}", hint=f"formation vm recover {vm}")
    copy, node_id = volume.record["copy"], "" if empty or volume.record["copy"] is None else _target(cli, volume, to)
    if not yes and (empty or (copy is not None and not copy["is_current"] and volume.state != "attached")):
        what = "no data" if empty else f"its copy: {_copy(volume.record)}"
        refusal = UsageError(f"volume {volume.name} would continue with {what}", hint="confirm it: --yes")
        if not is_confirmed(cli, f"Continue volume {volume.name} with {what}?", refusal=refusal, declined="Nothing changed."):
            return 1
    if empty:
        _report(cli, volumes.recover_empty(volume.id), f"volume {volume.name} starts empty in a VM that lacks its file")
    elif (volume := volumes.recover(volume.id, node_id)).state == "attached":
        _report(cli, volume, f"{volume.node} has the keys of the copy of volume {volume.name}")
        cli.out.hint(f"If the VM has failed: formation vm start {volume.record['vm']}")
    else:
        _report(cli, volume, f"volume {volume.name} continues on {volume.node} from {_copy(volume.record)}")
    return 0


def _target(cli: Cli, volume: Volume, wanted: str) -> str:
    """Return the id of the node on which to recover a volume: the named one, its VM's, or a reachable holder of its copy."""
    from formation.client.vms.restriction import resolve_only_on

    if wanted:
        return resolve_only_on(cli.client, (wanted,))[0]
    if volume.vm_id and (vm := find_vm(cli, volume.vm_id))["placement"] and vm["phase"] != "unknown":
        return str(vm["placement"]["node_id"])
    return volumes_of(cli).recovery_node(volume)


@command(group, "remove", examples=("formation volume remove data        asks first, on a terminal",), aliases=("rm", "delete"))
def remove_volumes(
    cli: Cli, names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Named volumes.")], yes: Yes = False
) -> int:
    """Delete named volumes and their data.

    A volume must be detached first. Backups that contain it remain until they expire.
    """
    volumes = volumes_of(cli)
    found = list({volume.id: volume for volume in map(volumes.get, names)}.values())
    for volume in found:
        if vm := volume.record["vm"]:
            fix = (
                f"formation volume detach {volume.name}"
                if volume.is_named
                else f"formation vm volume remove {vm} {volume.name}"
            )
            raise ConflictError(f"volume {volume.name} is attached to {own_name(vm)}; nothing was deleted", hint=fix)
    what = ", ".join(volume.name for volume in found)
    refusal = UsageError(f"this would delete all data on volume {what}; nothing was deleted", hint="confirm it: --yes")
    if not yes and not is_confirmed(
        cli, f"Delete volume {what} with all data?", refusal=refusal, declined="Nothing was deleted."
    ):
        return 1
    for volume in found:
        volumes.remove(volume.id)
        if cli.out.is_for_people:
            cli.out.line(f"volume {volume.name} is deleted")
        if volume.node and not volume.record["is_node_up"]:
            cli.out.remark(f"{volume.node} is unreachable, and deletes the file when it returns.")
    if not cli.out.is_for_people:
        cli.out.rows([volume.record for volume in found], VOLUME_COLUMNS, name="volume_id")
    return 0


def _report(cli: Cli, volume: Volume, text: str) -> None:
    cli.out.result(text, volume.record, VOLUME_FIELDS, name="volume_id")

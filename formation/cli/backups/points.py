"""`formation backup list|create|remove`, and the arguments that all backup commands share."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.vms import LIST_VMS
from formation.cli.actions.flags import Name
from formation.cli.actions.lookup import find_vm, resolver_of
from formation.cli.backups.output import POINT_COLUMNS, SET_COLUMNS, holders_text, point_text, set_text, shown_progress
from formation.cli.framework.command import Yes, command, root_group
from formation.cli.framework.completion import complete_backups, complete_points
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.copies.lookup import describe_sets, time_text
from formation.client.vms.condition import label_of, node_id_of
from formation.core.errors import FormationError, UsageError
from formation.core.own_names import own_name
from formation.core.units import format_count, format_size

if TYPE_CHECKING:
    from formation.api.backups import ShownBackups, ShownPoint
    from formation.client.backups.api import Backups, PointOfSet
    from formation.core.crypto.keys import KeyPair

    class _Removed(PointOfSet):
        is_removed: bool


group = root_group("backup")

# `app backup` takes its points just before it captures the volumes for a target.
POINT_LEAD_MS_MAX = 5000

_SET_HELP = "VM name, or the id that formation backup list shows."
SetName = Annotated[str, typer.Argument(metavar="VM", help=_SET_HELP, autocompletion=complete_backups)]
KeyFile = Annotated[
    Path | None,
    typer.Option("--key", metavar="FILE", help="Decrypt with these saved words or this key file, such as a recovery key."),
]


def backups_of(cli: Cli) -> Backups:
    """Return the client for backups."""
    from formation.client.backups.api import Backups

    return Backups(cli.client, cli.signer)


def decryption_key(cli: Cli, file: Path | None) -> KeyPair:
    """Return the key in the file of `--key`, or else the account's."""
    return cli.keystore.key() if file is None else cli.keystore_at(file).saved_key()


def warn_of_later_backup(cli: Cli, backups: ShownBackups, point: ShownPoint) -> None:
    """Warn if a target has later data than a VM's newest point."""
    # Older nodes have no targets.
    with suppress(FormationError):
        if not (app := resolver_of(cli, needs_key=True).app_with(backups["name"])):
            return
        results = [(row["apps"][app]["done_ms"], row["name"]) for row in backups_of(cli).targets.list() if app in row["apps"]]
        done_ms, target = max(results, default=(0, ""))
        if done_ms > point["taken_ms"] + POINT_LEAD_MS_MAX:
            cli.out.warn(f"{target} has a later backup, from {time_text(done_ms)}; to use that: formation app restore {app}")


@command(
    group,
    "list",
    examples=(
        "formation backup list       the backups of all VMs, also of deleted ones",
        "formation backup list db    the points of one VM",
    ),
)
def list_backups(
    cli: Cli,
    vm: Annotated[str | None, typer.Argument(metavar="[VM]", help=_SET_HELP, autocompletion=complete_backups)] = None,
) -> None:
    """List backups, or the points of one VM.

    SIZE is what a point takes after compression. Points share unchanged data, so together they take less than their sum.
    """
    sets = sorted(backups_of(cli).list(), key=lambda each: (each["name"], each["deleted_ms"], each["set_id"]))
    if vm is None:
        cli.out.rows(sets, SET_COLUMNS, name="set_id", empty="No backups. Take one: formation backup create VM")
        return
    resolver = resolver_of(cli)
    history = resolver.history(vm)
    found, set_ids = history.sets[-1], {each["set_id"] for each in history.sets}
    points: list[PointOfSet] = [{"set_id": backups["set_id"], **point} for backups, point in history.points()]
    id_column: Column[PointOfSet] = Column("VM ID", lambda row: row["set_id"], whole=True, wide=len(set_ids) == 1)
    cli.out.rows(points, (*POINT_COLUMNS, id_column), name="number", empty=f"{own_name(found['name'])} has no points.")
    if app_command := resolver.app_command(found["name"]):
        cli.out.hint(f"To restore its app, choose a time from: {app_command}")
    elif found["state"] != "active":
        vms = cli.client.fetch(LIST_VMS) if history.vm is None else ()
        is_taken = any((each["spec"]["name"], each["owner"]) == (found["name"], found["owner"]) for each in vms)
        restore = f"formation backup restore {history.name}" + (" --as NAME" if is_taken else "")
        cli.out.hint(f"These are the points of {set_text(found)}. Restore it: {restore}")
    if others := [
        each for each in sets if each["set_id"] not in set_ids and (each["name"], each["owner"]) == (vm, found["owner"])
    ]:
        cli.out.hint(f"Other backups of this name: {describe_sets(others)}")


@command(
    group,
    "create",
    examples=(
        "formation backup create db                          named after the current time",
        "formation backup create db --name before-upgrade",
    ),
)
def create_backup(
    cli: Cli,
    vm: Name,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help="The point's name. Default: the time.")] = None,
) -> None:
    """Back up a VM now.

    Takes a point of all its disks, whether it runs or is stopped. The point is kept until you remove it.
    """
    found = find_vm(cli, vm)
    label = label_of(found)
    warnings: list[str] = []
    with shown_progress(cli, f"backed up {own_name(label)}") as on_progress:
        point = backups_of(cli).create(found["vm_id"], name=name, on_progress=on_progress, warn=warnings.append)
    for warning in warnings:
        cli.out.warn(warning)
    size = format_size(point["size_bytes"])
    text = f"Point {point['number']} of {own_name(label)} is saved as {point['name']}: {size} on {holders_text(point)}"
    cli.out.result(text, point, POINT_COLUMNS, name="number")
    if app_vm := found["spec"].get("runs_in"):
        cli.out.remark(f"{own_name(label)} runs in {own_name(app_vm)}, so the point has the volumes of all services there.")
    if point["holders"] == [node_id_of(found)]:
        cli.out.warn(
            f"the backup is only on {holders_text(point)}, which also runs {own_name(label)}, and would be lost with that node"
        )
        cli.out.hint(f"Keep a copy elsewhere: formation backup export {label} {point['name']} {label}.backup")


@command(
    group,
    "remove",
    examples=(
        "formation backup remove db before-upgrade    one point",
        "formation backup remove db                   all points; asks first, on a terminal",
    ),
    aliases=("rm", "delete"),
)
def remove_backup(
    cli: Cli,
    vm: SetName,
    point: Annotated[
        str | None, typer.Argument(metavar="[POINT]", help="Number or name. Default: all.", autocompletion=complete_points)
    ] = None,
    yes: Yes = False,
) -> int:
    """Delete a point, or all backups of a VM.

    The VM and its disks are not affected.
    """
    client, resolver = backups_of(cli), resolver_of(cli, needs_key=True)
    history = resolver.history(vm)
    if point is None:
        backups = client.get_own(vm)
        points, what = backups["points"], f"{format_count(len(backups['points']), 'point')} of {set_text(backups)}"
    else:
        backups, found = resolver.point(history, point, is_exact=True)
        points, what = [found], point_text(backups, found)
        what += f" for all services in {own_name(backups['app_vm'])}" if "app_vm" in backups else ""
    refusal = UsageError(f"this would delete {what}; nothing was deleted", hint="confirm it: --yes")
    if not yes and not is_confirmed(cli, f"Delete {what} permanently?", refusal=refusal, declined="Nothing was deleted."):
        return 1
    is_removed = client.remove(backups["set_id"], None if point is None else points[0]["number"])
    if not cli.out.is_for_people:
        rows: list[_Removed] = [{"set_id": backups["set_id"], **each, "is_removed": is_removed} for each in points]
        cli.out.rows(rows, POINT_COLUMNS, name="number")
        return 0
    if not is_removed:
        cli.out.line(f"Point {points[0]['number']} has lost its name. It stays until newer points replace it.")
        cli.out.hint(f"{own_name(backups['name'])} would start from it after a failure. To delete it now, remove all points.")
        return 0
    cli.out.line(f"Deleted {what}")
    if point is None and "app_vm" in backups:
        cli.out.warn(
            "its data stays in any point that another service or a snapshot has; "
            f"delete those with formation backup remove {backups['app_vm_id']}"
        )
    if point is None and (earlier := history.sets[:-1]):
        cli.out.hint(f"The points of the VMs that it has replaced stay. Remove them by id: {describe_sets(earlier)}")
    if point is None and backups["state"] == "active" and backups["policy"]["count"]:
        cli.out.hint(f"New points are still taken. To stop that: formation vm update {backups['name']} --copies 0")
    return 0

"""`formation vm snapshot|restore|clone`: save a VM's state, return to it, or copy it."""

from __future__ import annotations

import secrets
import time
from typing import Annotated

import typer

from formation.api.records import SnapshotJson
from formation.api.vms import ShownVm
from formation.cli.actions.copy_flags import choose_copies
from formation.cli.actions.flags import Name, NoWait, Timeout
from formation.cli.actions.lookup import find_vm, resolver_of
from formation.cli.actions.vm_columns import print_vm, since_text
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import Yes, command, new_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.vms.lifecycle import change_vm
from formation.cli.vms.resize import apply_change
from formation.client.vms.condition import is_change_applied, label_of
from formation.client.vms.containers import app_vm_name
from formation.core.errors import EXIT_PENDING, ConflictError, HostError, UsageError
from formation.core.own_names import own_name
from formation.core.units import format_size, parse_duration_s

snapshot_group = new_group("Manage a VM's snapshots.")
group.add_typer(snapshot_group, name="snapshot")

SnapshotName = Annotated[str, typer.Argument(metavar="SNAPSHOT", help="The snapshot's name.")]

SNAPSHOT_COLUMNS: tuple[Column[SnapshotJson], ...] = (
    Column("NAME", lambda row: row["name"]),
    Column("AGE", lambda row: since_text(row["taken_ms"])),
    Column("SIZE", lambda row: format_size(row["size_bytes"])),
    Column("CONTENTS", lambda row: "disks and memory" if row["has_memory"] else "disks", released="KEEPS"),
)


@command(
    snapshot_group,
    "create",
    examples=(
        "formation vm snapshot create web                    named after the current time",
        "formation vm snapshot create web before-upgrade",
    ),
)
def create_snapshot(
    cli: Cli,
    vm: Name,
    name: Annotated[str | None, typer.Argument(metavar="[SNAPSHOT]", help="Snapshot name. Default: the current time.")] = None,
    no_wait: NoWait = False,
    timeout: Timeout = "10m",
) -> int:
    """Take a snapshot of a VM.

    Saves the VM's disks, and its memory if it is running. The snapshot is stored on the VM's node and is deleted with the VM.
    """
    from formation.core.event import SnapshotWished
    from formation.core.ids import check_label

    name = check_label(time.strftime("at-%Y%m%d-%H%M%S") if name is None else name, what="SNAPSHOT")
    found = find_vm(cli, vm)
    changed = apply_change(cli, found, SnapshotWished(name=name), no_wait=no_wait, timeout=timeout)
    taken = None if no_wait else _taken(cli, changed, name)
    if taken is None:
        cli.out.remark(
            f"The snapshot will be taken when {own_name(label_of(changed))} "
            f"{'resumes' if changed['phase'] == 'paused' else 'is available'}."
        )
        return EXIT_PENDING
    if (app_vm := app_vm_name(found)) and found["phase"] == "running" and not taken["has_memory"]:
        cli.out.remark(
            f"This saves the files of {own_name(label_of(found))}. "
            f"For its memory, take a snapshot of all of {own_name(app_vm)}."
        )
    cli.out.result(f"{name} is saved: {format_size(taken['size_bytes'])}", taken, SNAPSHOT_COLUMNS, name="name")
    return 0


@command(snapshot_group, "list", examples=("formation vm snapshot list web",), aliases=("ls",))
def list_snapshots(cli: Cli, vm: Name) -> None:
    """List a VM's snapshots."""
    found = find_vm(cli, vm)
    hint = f"{label_of(found)} has no snapshots. Take one: formation vm snapshot create {label_of(found)}"
    cli.out.rows(found["status"]["snapshots"], SNAPSHOT_COLUMNS, name="name", empty=hint)


@command(snapshot_group, "remove", examples=("formation vm snapshot remove web before-upgrade",), aliases=("rm", "delete"))
def remove_snapshot(cli: Cli, vm: Name, name: SnapshotName, no_wait: NoWait = False, timeout: Timeout = "1m") -> int:
    """Remove a snapshot."""
    from formation.core.event import SnapshotRemoved

    found = find_vm(cli, vm)
    changed = apply_change(cli, found, SnapshotRemoved(name=name), no_wait=no_wait, timeout=timeout)
    print_vm(cli, changed, f"{name} {'will be' if no_wait else 'is'} removed")
    return EXIT_PENDING if no_wait else 0


@command(group, "restore", examples=("formation vm restore web before-upgrade        asks first, on a terminal",))
def restore_vm(
    cli: Cli, vm: Name, name: SnapshotName, yes: Yes = False, no_wait: NoWait = False, timeout: Timeout = "10m"
) -> int:
    """Restore a VM from a snapshot.

    The VM runs from the snapshot. Its current state is lost unless you take a snapshot first. The name of a backup works as
    with `formation vm recover --point`.
    """
    from formation.cli.vms.recover import explain_service_restore, recover_vm
    from formation.client.vms.recovery import restore_scope

    resolver = resolver_of(cli)
    with resolver.suggesting_apps(vm):
        found = find_vm(cli, vm)
    if resolver.names_point(found, name):
        return recover_vm(cli, found["vm_id"], point=name, yes=yes, no_wait=no_wait, timeout=timeout)
    if app_vm_name(found) and (scope := restore_scope(cli.client, found, is_snapshot=True)).others:
        explain_service_restore(cli, scope)
        cli.out.remark("It restarts without its memory, which belongs to the VM that it shares with other services.")
    label = label_of(found)
    refusal = UsageError(f"this would discard the current state of {own_name(label)}", hint="confirm it: --yes")
    if not yes and not is_confirmed(cli, f"Restore {own_name(label)} to {name} and discard its state?", refusal=refusal):
        return 1
    timeout_s = parse_duration_s(timeout, what="--timeout")
    return change_vm(cli, found, "running", restore=name, no_wait=no_wait, timeout_s=timeout_s)


@command(
    group,
    "clone",
    examples=(
        "formation vm clone web web-test                       copy its current disks into a new VM",
        "formation vm clone web web-old --snapshot before-upgrade",
    ),
)
def clone_vm(
    cli: Cli,
    vm: Name,
    name: Annotated[str, typer.Argument(metavar="NEW_NAME", help="Unique in your account.")],
    snapshot: Annotated[str, typer.Option("--snapshot", metavar="SNAPSHOT", help="Copy the disks of this snapshot.")] = "",
    timeout: Timeout = "10m",
) -> int:
    """Clone a VM and its disks.

    The clone starts on the same node and publishes its ports on new host ports.
    """
    import msgspec

    from formation.cli.vms.launch import launch_vm
    from formation.client.vm_request import request_like
    from formation.client.vms.updates import spec_of
    from formation.core.event import SnapshotRemoved, SnapshotWished
    from formation.core.ids import check_label
    from formation.core.spec import Desired, VmSpec
    from formation.core.spec.containers import as_own_vm, check_may_clone

    started_s, timeout_s = time.monotonic(), parse_duration_s(timeout, what="--timeout")
    check_label(name, what="NEW_NAME")
    found = find_vm(cli, vm)
    check_may_clone(spec_of(found))
    vm_id = found["vm_id"]
    taken = snapshot or f"clone-{secrets.token_hex(4)}"
    if not snapshot:
        changed = apply_change(cli, found, SnapshotWished(name=taken), no_wait=False, timeout=timeout)
        if _taken(cli, changed, taken) is None:
            cli.account.submit(SnapshotRemoved(name=taken), vm_id)
            raise ConflictError(f"cannot clone {vm} while it is {changed['phase']}", hint=f"formation vm show {vm}")
    try:
        source = msgspec.convert(find_vm(cli, vm_id)["spec"], VmSpec)
        if source.runs_in:
            source = as_own_vm(source)
        overrides = {
            "name": name,
            "publish": tuple(msgspec.structs.replace(port, host_port=0) for port in source.publish),
            "local_ports": tuple(msgspec.structs.replace(port, host_port=0) for port in source.local_ports),
            "source": f"{vm_id}/{taken}",
            "desired": Desired.RUNNING,
            "replica": 0,
            "scaling": None,
        }
        return launch_vm(cli, choose_copies(cli, request_like(source, **overrides)), started_s=started_s, timeout_s=timeout_s)
    finally:
        if not snapshot:
            cli.account.submit(SnapshotRemoved(name=taken), vm_id)


def _taken(cli: Cli, vm: ShownVm, name: str) -> SnapshotJson | None:
    """Return the requested snapshot, or None while it is pending. If it failed, release its name and raise HostError."""
    from formation.core.event import SnapshotRemoved

    if not is_change_applied(vm):
        return None
    for snapshot in vm["status"]["snapshots"]:
        if snapshot.get("name") == name:
            return snapshot
    cli.account.submit(SnapshotRemoved(name=name), vm["vm_id"])
    why = vm["status"]["unkept"] or f"snapshot {name} was not taken"
    raise HostError(why, hint=f"formation vm show {label_of(vm)}")

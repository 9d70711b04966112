"""`formation vm recover`: start a VM from a copy of its disks, from retained disks, or with empty ones."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.vms import ShownVm
from formation.cli.actions.flags import NoWait, Timeout
from formation.cli.actions.lookup import find_node_id, find_vm, resolver_of
from formation.cli.actions.vm_columns import print_vm
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import Yes, command
from formation.cli.framework.completion import complete_vms
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.vms.inspect import wait_until
from formation.cli.vms.lifecycle import change_vm
from formation.client.vms.condition import label_of
from formation.core.errors import EXIT_PENDING, ConflictError, DeniedError, UsageError
from formation.core.own_names import former_vm_title, own_name, own_volume, own_volumes
from formation.core.units import format_duration, parse_duration_s

if TYPE_CHECKING:
    from collections.abc import Collection

    from formation.api.backups import ShownBackups, ShownPoint
    from formation.client.copies.resolver import Source
    from formation.client.vms.recovery import ServiceRestore
    from formation.core.crypto.keys import KeyPair
    from formation.core.event import Event


@command(
    group,
    "recover",
    examples=(
        "formation vm recover db                          its node is lost: start it elsewhere, from its newest copy",
        "formation vm recover --all                       the same for all your apps, VMs and volumes on lost nodes",
        "formation vm recover db --point 12               start it from an earlier point: formation backup list db",
        "formation vm recover db --disk disk-ab3de5gh7j   start it from retained disks, on their node",
    ),
)
def recover_vm(
    cli: Cli,
    vm: Annotated[
        str, typer.Argument(metavar="[VM]", help="VM name, id, or unique id prefix.", autocompletion=complete_vms)
    ] = "",
    disk: Annotated[
        str, typer.Option("--disk", metavar="DISK", help="Retained disks to start from: formation disk list.")
    ] = "",
    to: Annotated[
        str, typer.Option("--to", metavar="NODE", help="The node to start on. Default: one that has a copy, or any.")
    ] = "",
    yes: Yes = False,
    no_wait: NoWait = False,
    timeout: Timeout = "10m",
    point: Annotated[
        str, typer.Option("--point", metavar="POINT", help="The point's number, name or time. Default: the newest.")
    ] = "",
    empty: Annotated[bool, typer.Option("--empty", help="Start with empty disks even if there is a copy.")] = False,
    is_all: Annotated[bool, typer.Option("--all", help="Recover all your VMs and volumes on unreachable nodes.")] = False,
) -> int:
    """Recover a VM.

    Starts the VM from the newest copy of its disks that a reachable node holds, or with empty disks if it has no copies. Its
    current disks are retained. If its node is only cut off, the old instance keeps running until that node reconnects.
    """
    from formation.client.copies.resolver import Resolver
    from formation.client.vms.recovery import (
        check_needs_recovery,
        fitting_nodes,
        is_back_with_app_vm,
        is_reachable,
        prepare_empty_start,
        prepare_recovery,
        vm_to_recover,
    )
    from formation.core.event import VmRecovered

    if is_all:
        from formation.cli.vms.stranded import recover_all

        if vm or disk or to or point or empty:
            raise UsageError("--all excludes a VM, --disk, --to, --point and --empty", hint="formation vm recover --all")
        return recover_all(cli, yes=yes, no_wait=no_wait, timeout_s=parse_duration_s(timeout, what="--timeout"))
    if not vm:
        raise UsageError("no VM was given", hint="formation vm recover VM, or formation vm recover --all")
    timeout_s = parse_duration_s(timeout, what="--timeout")
    with resolver_of(cli).suggesting_apps(vm):
        found = find_vm(cli, vm)
    label, resolver = label_of(found), Resolver(cli.client, found["owner"])
    if disk and to:
        raise UsageError("--disk and --to exclude each other", hint="a VM starts on the node that has the retained disks")
    given_sources = [option for option in (disk, point, empty) if option]
    if len(given_sources) > 1:
        raise UsageError("--disk, --point and --empty exclude each other", hint="give one of them")
    if not (disk or to or point):
        if not empty and is_back_with_app_vm(cli.client, found):
            cli.out.remark(f"{own_name(label)} was recovered with {own_name(found['spec']['runs_in'])}.")
            return _start(cli, found, no_wait=no_wait, timeout_s=timeout_s)
        check_needs_recovery(cli.client, found)
    node_id, disk_id = find_node_id(cli, to), ""
    if (app_vm_name := found["spec"].get("runs_in")) and not point:
        found = vm_to_recover(cli.client, found, to=node_id, is_empty=empty, has_disk=bool(disk))
        if "runs_in" not in found["spec"]:
            cli.out.warn(f"{own_name(label)} runs in {own_name(app_vm_name)}, so this recovers all services there")
        elif not is_reachable(cli.client, found):
            cli.out.warn(
                f"{own_name(label)} runs in {own_name(app_vm_name)}, whose other services start from their newest copy"
            )
        label = label_of(found)
    if disk:
        node_id, disk_id = _retained(cli, found, disk)
    source = None if disk or empty else resolver.start_point(found, point)
    if source and "runs_in" in found["spec"]:
        return restore_service(cli, found, source, cli.signer().key, to=node_id, yes=yes, no_wait=no_wait, timeout_s=timeout_s)
    fitting_nodes(cli.client, found, to=node_id, disk_id=disk_id)
    if source and source[0]["newest_disks"] and source[1]["number"] == source[0]["last_number"]:
        _warn_of_absent(cli, found, source[0]["newest_disks"], source=f"point {source[1]['number']}")
    start = _from_point(*source) if source else f"from {disk_id}" if disk_id else "with empty disks"
    refusal = UsageError(f"{own_name(label)} would start {start}; nothing was changed", hint="confirm it: --yes")
    question = f"{own_name(label)} would start {start}. Its current disks are retained. Continue?"
    if not yes and not is_confirmed(cli, question, refusal=refusal):
        return 1
    key = cli.signer().key
    if source is None:
        fresh = (
            VmRecovered(node_id=node_id, disk_id=disk_id) if disk else prepare_empty_start(cli.client, found, key, to=node_id)
        )
        return start_recovered(cli, found, fresh, no_wait=no_wait, timeout_s=timeout_s)
    event = prepare_recovery(cli.client, found, source, key, to=node_id)
    if not point:
        # A guest that still runs may have produced a newer point, and the retention rule may drop this one.
        _stop(cli, found, timeout_s=timeout_s)
        found = find_vm(cli, found["vm_id"])
        if (newest := resolver.start_point(found)) is not None and newest[1]["number"] != source[1]["number"]:
            source, event = newest, prepare_recovery(cli.client, found, newest, key, to=event.node_id)
    cli.out.remark(f"{own_name(label)} starts {_from_point(*source)}.")
    return start_recovered(cli, found, event, no_wait=no_wait, timeout_s=timeout_s)


def explain_service_restore(cli: Cli, plan: ServiceRestore) -> None:
    """Say what the restore of a container changes."""
    from formation.apps.engine.origins import origins_of_vm

    origins = origins_of_vm(cli.client, plan.vm)
    parts = f"its root, {own_volumes(plan.volumes, origins)}" if plan.volumes else "its root"
    cli.out.remark(
        f"{own_name(label_of(plan.vm))} runs in {own_name(plan.vm['spec']['runs_in'])}, so this restores only {parts}."
    )
    for warning in plan.warnings(origins):
        cli.out.warn(warning)


def restore_service(
    cli: Cli, vm: ShownVm, source: Source, key: KeyPair, *, to: str, yes: bool, no_wait: bool, timeout_s: float
) -> int:
    """Return a container's root and volumes to a point, after asking. Return the exit status."""
    from formation.client.backups.api import Backups
    from formation.client.vms.recovery import plan_service_restore, prepare_service_restore

    plan = plan_service_restore(cli.account, vm, source, key, to=to)
    explain_service_restore(cli, plan)
    effect = f"{own_name(label_of(vm))} would restart {_from_point(*source)}"
    refusal = UsageError(f"{effect}; nothing was changed", hint="confirm it: --yes")
    if not yes and not is_confirmed(cli, f"{effect}. Its current volumes are retained. Continue?", refusal=refusal):
        return 1
    with Backups(cli.client, cli.signer).keeping(*source):
        event = prepare_service_restore(cli.account, plan, source, key)
        status = start_recovered(cli, vm, event, no_wait=no_wait, timeout_s=timeout_s)
    cli.out.hint("To undo this, see formation disk list, take the app down, and run: formation volume recover NAME --disk ID")
    return status


def start_recovered(cli: Cli, vm: ShownVm, event: Event, *, no_wait: bool, timeout_s: float) -> int:
    """Stop a VM, submit its recovery and start it, without asking. Return the exit status."""
    _stop(cli, vm, timeout_s=timeout_s)
    cli.account.submit(event, vm["vm_id"])
    return _start(cli, find_vm(cli, vm["vm_id"]), no_wait=no_wait, timeout_s=timeout_s)


def _start(cli: Cli, vm: ShownVm, *, no_wait: bool, timeout_s: float) -> int:
    from formation.client.vms.recovery import check_has_image

    if not no_wait:
        check_has_image(vm)
    if vm["spec"]["desired"] != "running":
        return change_vm(cli, vm, "running", no_wait=no_wait, timeout_s=timeout_s)
    # A node may have claimed the VM already, and a start would then be rejected.
    if not no_wait:
        wait_until(cli, vm, "ready", timeout_s=timeout_s)
    print_vm(cli, find_vm(cli, vm["vm_id"]), f"{own_name(label_of(vm))} {'accepted' if no_wait else 'is running'}")
    return EXIT_PENDING if no_wait else 0


def _stop(cli: Cli, vm: ShownVm, *, timeout_s: float) -> None:
    from formation.client.vms.recovery import is_reachable

    if vm["phase"] in ("running", "paused") and is_reachable(cli.client, vm):
        change_vm(cli, vm, "stopped", no_wait=False, timeout_s=timeout_s, is_silent=True)


def _from_point(backups: ShownBackups, point: ShownPoint) -> str:
    age = format_duration(max(0, int(time.time()) - point["taken_ms"] // 1000))
    number, newest = point["number"], backups["points"][-1]["number"]
    if backups["state"] != "active":
        return f"from point {number} of {former_vm_title(backups['name'], backups['state'])}, which is {age} old"
    return f"from point {number}, which is {age} old" + (f" (the newest is {newest})" if newest != number else "")


def _retained(cli: Cli, vm: ShownVm, wanted: str) -> tuple[str, str]:
    from formation.cli.vms.disk import find_disks

    row = find_disks(cli, wanted)
    if row["vm_id"] != vm["vm_id"] and not row["owner"] == vm["owner"] == cli.signer().account_id:
        raise DeniedError(f"{row['id']} is from another VM, and you must own both", hint="formation disk list -o wide")
    volumes = {volume["name"] for volume in vm["spec"]["volumes"]}
    if not row["vm_id"] and "root" not in row["disks"]:
        # An earlier file of a named volume. The VM's other disks start empty.
        if row["name"] not in volumes:
            raise ConflictError(f"the VM has no volume {row['name']}", hint=f"formation volume attach {row['name']} VM")
    elif "root" not in row["disks"] and not (row["vm_id"] == vm["vm_id"] and volumes.intersection(row["disks"])):
        hint = f"formation vm volume add {row['name']} {row['disks'][0]} SIZE attaches it again" if row["disks"] else ""
        raise ConflictError(
            f"{row['id']} has no root disk to start from", hint=hint or f"formation vm restore {row['name']} NAME"
        )
    _warn_of_absent(cli, vm, row["disks"], source=row["id"])
    return row["node_id"], row["id"]


def _warn_of_absent(cli: Cli, vm: ShownVm, disks: Collection[str], *, source: str) -> None:
    from formation.apps.engine.origins import origins_of_vm

    for name in ("root", *(volume["name"] for volume in vm["spec"]["volumes"])):
        if name not in disks:
            is_named = name in vm["spec"].get("named_volumes", ())
            effect = "comes from its own newest point, if it has one" if is_named else "will be empty"
            cli.out.warn(f"disk {own_volume(name, origins_of_vm(cli.client, vm))} is not in {source}, so it {effect}")

"""`formation vm …`: list, inspect, start, stop and delete VMs."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.api.node import LIST_NODES
from formation.api.vms import EXPLAIN_PLACEMENT, LIST_VMS, ShownVm
from formation.cli.actions.copy_columns import outliving_text
from formation.cli.actions.flags import Follow, Lines, Name, Names, NoWait, Since, Timeout, log_query
from formation.cli.actions.lookup import (
    find_guest,
    find_vm,
    find_vms,
    own_id,
    with_image,
)
from formation.cli.actions.usage_columns import print_warnings
from formation.cli.actions.vm_columns import VM_FIELDS, list_columns, nested_order, note_whole_vm, print_vm
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import Yes, command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import DataWriter
from formation.cli.vms.placement import print_placement
from formation.cli.vms.service import SERVICE_FIELDS, find_service, roll
from formation.client.vms.condition import STARTING_PHASES, app_of, is_standby, label_of, schedule_of, shown_phase
from formation.client.vms.containers import app_vm_name, check_has_no_containers, is_app_vm, with_inherited
from formation.core.errors import EXIT_PENDING, ConflictError
from formation.core.model.workload.sleep import SLEEPING
from formation.core.own_names import own_name, own_volumes
from formation.core.units import parse_duration_s
from formation.releases import Capability

if TYPE_CHECKING:
    from formation.core.event import VmDeleted, VmDesired

# The log may come from another node. After this long, that node is taken to be unreachable.
_LOG_TIMEOUT_S = 30.0
RETAINED_TEXT = "Its disks are retained, because --yes was not given: formation disk list"

LIST_EXAMPLES = (
    "formation ps                       name, phase, node, ports",
    "formation ps -o wide               also size, boot time, id",
    "formation ps --app shop            only the VMs of one app",
    "formation vm list -o json          for scripts",
)
LOGS_EXAMPLES = (
    "formation logs web                 the last 200 lines of the guest's console",
    "formation logs -f -n 20 web        the last 20 lines, then new ones",
    "formation logs -t --since 10m web  with timestamps",
)


@command(group, "list", examples=LIST_EXAMPLES, aliases=("ls", "ps"))
@command(root, "ps", examples=LIST_EXAMPLES)
def list_vms(
    cli: Cli,
    all_: Annotated[
        bool, typer.Option("--all", "-a", help="No effect: stopped and failed VMs are always listed.", hidden=True)
    ] = False,
    app: Annotated[str | None, typer.Option("--app", metavar="APP", help="List only the VMs of this app of yours.")] = None,
) -> None:
    """List the cluster's VMs."""
    # A script that stops or deletes one after another must reach an app VM after its containers.
    rows = sorted(map(with_inherited, cli.client.fetch(LIST_VMS)), key=lambda vm: (is_app_vm(vm), label_of(vm), vm["vm_id"]))
    if app is not None:
        owner = own_id(cli)
        rows = [vm for vm in rows if app and app_of(vm) == app and vm["owner"] == owner]
    if cli.out.is_terminal:
        rows.sort(key=lambda vm: (app_of(vm), vm["owner"] if app_of(vm) else "", nested_order(vm)))
    cli.out.rows(
        rows,
        list_columns(rows, cli.out),
        name="vm_id",
        empty="No VMs yet. Create one: formation create IMAGE" if app is None else f"You have no VMs in an app named {app}.",
    )
    print_warnings(cli.out, rows)


@command(group, "show", examples=("formation vm show web", "formation vm show web -o json"), aliases=("inspect", "info"))
def show_vm(cli: Cli, vm: Name) -> None:
    """Show a VM or a service."""
    if (service := find_service(cli, vm)) is not None:
        cli.out.record(service, SERVICE_FIELDS, name="name")
        return
    cli.out.record(with_image(cli, find_vm(cli, vm)), VM_FIELDS, name="vm_id")


@command(group, "why", examples=("formation vm why web",))
def explain_vm(cli: Cli, vm: Name) -> None:
    """Explain a VM's placement.

    Shows why the VM is on its node, where it would be placed now, and whether each node fits. For a service, explains the
    replica count.
    """
    if (service := find_service(cli, vm)) is not None:
        cli.out.record(service, SERVICE_FIELDS, name="name")
        return
    found = find_vm(cli, vm)
    note_whole_vm(cli, found)
    print_placement(cli, cli.client.fetch(EXPLAIN_PLACEMENT, found["vm_id"]))


@command(group, "start", examples=("formation vm start web", "formation vm start web db --timeout 2m"))
def start_vm(cli: Cli, vms: Names, no_wait: NoWait = False, timeout: Timeout = "5m") -> int:
    """Start stopped or failed VMs.

    Waits until each guest is ready. A sleeping VM is woken.
    """
    return _change_each(cli, vms, "running", no_wait=no_wait, timeout=timeout)


@command(group, "stop", examples=("formation vm stop web", "formation vm stop web --no-wait"))
def stop_vm(cli: Cli, vms: Names, no_wait: NoWait = False, timeout: Timeout = "2m") -> int:
    """Stop VMs, keeping their disks."""
    return _change_each(cli, vms, "stopped", no_wait=no_wait, timeout=timeout)


@command(group, "restart", examples=("formation vm restart web", "formation vm restart web db"))
def restart_vm(cli: Cli, vms: Names, no_wait: NoWait = False, timeout: Timeout = "5m") -> int:
    """Restart VMs, keeping their disks.

    A VM that is not running is started. A service restarts one replica at a time.
    """
    return _change_each(cli, vms, "running", no_wait=no_wait, timeout=timeout, is_restart=True)


@command(group, "pause", examples=("formation vm pause web            keeps its memory and uses no CPU",))
def pause_vm(cli: Cli, vms: Names, no_wait: NoWait = False, timeout: Timeout = "1m") -> int:
    """Pause VMs.

    If the host reboots, paused VMs stop and keep their disks.
    """
    return _change_each(cli, vms, "paused", no_wait=no_wait, timeout=timeout)


@command(group, "resume", examples=("formation vm resume web",), aliases=("unpause",))
def resume_vm(cli: Cli, vms: Names, no_wait: NoWait = False, timeout: Timeout = "1m") -> int:
    """Resume paused VMs."""
    for vm in find_vms(cli, vms):
        if vm["phase"] not in ("paused", "running") and not is_standby(vm):
            name = label_of(vm)
            raise ConflictError(
                f"cannot resume {own_name(name)}: it is {vm['phase']}, not paused",
                hint=f"start it instead: formation vm start {name}",
            )
    return _change_each(cli, vms, "running", no_wait=no_wait, timeout=timeout)


@command(group, "sleep", examples=("formation vm sleep web            uses no memory or CPU until the next connection",))
def sleep_vm(cli: Cli, vms: Names) -> None:
    """Put VMs to sleep.

    Saves each VM's memory to disk and ends its process. The next connection wakes it, as do exec, ssh, cp and console.
    """
    for vm in find_vms(cli, vms):
        _sleep_or_wake(cli, vm, "sleep")


@command(group, "wake", examples=("formation vm wake web",))
def wake_vm(cli: Cli, vms: Names) -> None:
    """Wake sleeping VMs."""
    for vm in find_vms(cli, vms):
        _sleep_or_wake(cli, vm, "wake")


def _sleep_or_wake(cli: Cli, vm: ShownVm, action: Literal["sleep", "wake"]) -> None:
    from formation.client.vms.sleep import request_sleep_action

    if is_standby(vm):
        cli.out.remark(f"{own_name(label_of(vm))} is on standby")
        return
    note_whole_vm(cli, vm)
    changed = request_sleep_action(cli.client, vm["vm_id"], action, permit=cli.permit(f"vm.{action}", vm["vm_id"]))
    print_vm(cli, changed, f"{own_name(label_of(vm))} is {shown_phase(changed)}")


@command(
    group,
    "delete",
    examples=(
        "formation vm delete web            asks first, on a terminal",
        "formation vm delete web db --yes   does not ask",
        "formation vm delete web --force    does not ask, or wait for an unreachable node",
    ),
    aliases=("rm",),
)
def delete_vm(
    cli: Cli,
    vms: Names,
    yes: Yes = False,
    force: Annotated[
        bool,
        typer.Option("--force", help="Do not ask, and do not wait for an unreachable node; it cleans up when it returns."),
    ] = False,
    no_wait: NoWait = False,
    timeout: Timeout = "2m",
) -> int:
    """Delete VMs and their disks.

    Waits until the disks are deleted. Without a terminal, --yes or --force, a running VM is refused, and the disks of
    any other are retained. Named volumes and retained disks are not deleted: see formation volume list and formation disk
    list. Backups stay for the time that --keep-deleted set: see formation backup list.
    """
    from formation.cli.actions.named_volumes import named_volumes, take_last_point
    from formation.core.event import VmDeleted

    timeout_s = parse_duration_s(timeout, what="--timeout")
    found = sorted(find_vms(cli, vms), key=is_app_vm)
    deleted_ids = {vm["vm_id"] for vm in found}
    for vm in filter(is_app_vm, found):
        check_has_no_containers(vm, (each for each in cli.client.fetch(LIST_VMS) if each["vm_id"] not in deleted_ids))
    names = ", ".join(own_name(label_of(vm)) for vm in found)
    if not (yes or force) and cli.is_interactive():
        kept = " except named volumes" if any(map(named_volumes, found)) else ""
        if not typer.confirm(f"Delete {names} with all data{kept}?", err=True):
            cli.out.remark("Nothing was deleted.")
            return 1
    event = VmDeleted()
    if not (yes or force or cli.is_interactive()) and (with_disks := list(filter(may_have_disks, found))):
        event = VmDeleted(retains_disks=True)
        running = [vm for vm in with_disks if vm["phase"] in ("running", "paused")]
        if running or not can_retain_disks(cli):
            vm = (running or with_disks)[0]
            raise ConflictError(
                f"{own_name(label_of(vm))} is {shown_phase(vm)}; nothing was deleted", hint="delete it with its disks: --yes"
            )
    status = 0
    for vm in found:
        if not no_wait:
            take_last_point(
                cli, vm, stop=partial(change_vm, cli, vm, "stopped", no_wait=False, timeout_s=timeout_s, is_silent=True)
            )
        is_silent = force and vm["phase"] == "unknown"
        done = _submit(cli, vm, event, "gone", no_wait=no_wait or is_silent, timeout_s=timeout_s)
        if is_silent and not no_wait:
            cli.out.remark("The VM's node is unreachable and will clean up when it returns.")
        else:
            status = status or done
        _say_what_is_kept(cli, vm, event)
    return status


def _say_what_is_kept(cli: Cli, vm: ShownVm, event: VmDeleted) -> None:
    if app_vm_name(vm):
        if added := sorted({each["name"] for each in vm["spec"]["volumes"]}.difference(vm["spec"]["named_volumes"])):
            cli.out.remark(f"These volumes stay in {own_name(app_vm_name(vm))}: {', '.join(added)}")
    elif event.retains_disks and may_have_disks(vm):
        cli.out.remark(RETAINED_TEXT)
    if named_volumes := vm["spec"].get("named_volumes"):
        from formation.apps.engine.origins import origins_of_vm

        cli.out.remark(f"Named volumes are kept: {own_volumes(named_volumes, origins_of_vm(cli.client, vm))}")
    if not app_vm_name(vm) and (backups := outliving_text(vm)):
        cli.out.remark(backups)


@command(group, "logs", examples=LOGS_EXAMPLES, output=False)
@command(root, "logs", examples=LOGS_EXAMPLES, output=False)
def show_logs(
    cli: Cli,
    vm: Name,
    follow: Follow = False,
    lines: Lines = None,
    since: Since = None,
    timestamps: Annotated[bool, typer.Option("--timestamps", "-t", help="Prefix each line with its time in UTC.")] = False,
) -> None:
    """Show a VM's console log."""
    query = log_query(follow=follow, lines=lines, since=since) | ({"timestamps": "1"} if timestamps else {})
    vm_id = find_vm(cli, vm)["vm_id"]
    # An idle guest may write nothing for hours, so a followed log has no timeout.
    timeout_s = None if follow else _LOG_TIMEOUT_S
    output = DataWriter()
    for data in cli.client.stream(f"/v1/vms/{vm_id}/logs", query, permit=cli.permit("vm.attach", vm_id), timeout_s=timeout_s):
        output.write(data)


@command(group, "console", examples=("formation vm console web           Ctrl-] detaches",), output=False)
def open_console(cli: Cli, vm: Name) -> None:
    """Attach to a VM's console.

    Ctrl-] detaches and leaves the guest running.
    """
    from formation.cli.guest.console import run_console

    run_console(cli, find_guest(cli, vm))


def may_have_disks(vm: ShownVm) -> bool:
    """Whether deleting the VM may delete data: it is placed, or it is a standby replica with volumes or snapshots."""
    return bool(vm["placement"] or (vm["phase"] == "standby" and (vm["spec"]["volumes"] or vm["spec"]["snapshots"])))


def can_retain_disks(cli: Cli) -> bool:
    """Whether every member can retain a deleted VM's disks, which a script gets unless it confirms their loss."""
    from formation.client.vm_request import nodes_older_than

    return not nodes_older_than(Capability.RETAINING_DELETION.since, cli.client.fetch(LIST_NODES))


def _change_each(cli: Cli, wanted: list[str], phase: str, *, no_wait: bool, timeout: str, is_restart: bool = False) -> int:
    timeout_s, found = parse_duration_s(timeout, what="--timeout"), find_vms(cli, wanted)
    # No replica of a service that never ran is placed, so wait for its minimum number of replicas.
    is_new = all(is_standby(vm) for vm in found)
    has_app_vm = any(is_app_vm(vm) or app_vm_name(vm) for vm in found)
    # An app VM starts before its containers, and stops after them.
    found.sort(key=lambda vm: is_app_vm(vm) is not (phase == "running"))

    def change_one(vm: ShownVm) -> int:
        if has_app_vm:
            # An app VM and its containers start and stop each other.
            vm = find_vm(cli, vm["vm_id"])
        spec = vm["spec"]
        if is_standby(vm) and (phase == "paused" or spec["desired"] == phase):
            cli.out.remark(f"{own_name(label_of(vm))} is on standby")
            return 0
        if shown_phase(vm) == SLEEPING and spec["desired"] == phase == "running" and not is_restart:
            _sleep_or_wake(cli, vm, "wake")
            return 0
        if vm["phase"] == phase and spec["desired"] == phase and not is_restart:
            cli.out.remark(f"{own_name(label_of(vm))} is already {phase}")
            if not cli.out.is_for_people:
                cli.out.record(vm, VM_FIELDS, name="vm_id")
            return 0
        if app_vm_name(vm) and spec["desired"] == phase == "running" and vm["phase"] in STARTING_PHASES and not is_restart:
            return _await_container(cli, vm, no_wait=no_wait, timeout_s=timeout_s)
        is_needed = spec["scaling"] is not None and spec["replica"] <= spec["scaling"]["replicas_min"]
        is_waited_for = not is_standby(vm) or (is_new and phase == "running" and is_needed)
        done = change_vm(cli, vm, phase, no_wait=no_wait or not is_waited_for, timeout_s=timeout_s, is_restart=is_restart)
        return done if is_waited_for else 0

    if is_restart:
        return roll(cli, found, change_one, no_wait=no_wait, timeout_s=timeout_s)
    # Start standby replicas last and stop them first; otherwise they would replace the replicas that stop.
    return max(map(change_one, sorted(found, key=lambda vm: is_standby(vm) is (phase == "running"))), default=0)


def _await_container(cli: Cli, vm: ShownVm, *, no_wait: bool, timeout_s: float) -> int:
    """Wait for a container that is already starting, as all do when one of them starts their app VM."""
    from formation.client.vms.waiting import await_phase

    if not (no_wait or vm["spec"].get("job")):
        vm = await_phase(cli.client, vm["vm_id"], "running", timeout_s=timeout_s)
    print_vm(cli, vm, f"{own_name(label_of(vm))} is {shown_phase(vm)}")
    return EXIT_PENDING if no_wait else 0


def change_vm(
    cli: Cli,
    vm: ShownVm,
    phase: str,
    *,
    no_wait: bool,
    timeout_s: float,
    is_restart: bool = False,
    restore: str = "",
    is_silent: bool = False,
) -> int:
    """Set a VM's desired phase (running, paused or stopped) and wait until it is reached.

    Args:
      is_restart: start a new hypervisor process even if the VM is running.
      restore: the snapshot that the new process starts from; empty for none.
      is_silent: print no result, because this is one step of another command.
    """
    from formation.client.vm_request import desire_of

    event = desire_of(vm, phase, is_restart=is_restart, restore=restore)
    state = phase if phase != "running" or not vm["spec"].get("job") else "scheduled" if schedule_of(vm) else ""
    return _submit(cli, vm, event, state, no_wait=no_wait, timeout_s=timeout_s, is_silent=is_silent)


def _submit(
    cli: Cli, vm: ShownVm, event: VmDesired | VmDeleted, state: str, *, no_wait: bool, timeout_s: float, is_silent: bool = False
) -> int:
    from formation.cli.actions.follow import follow_change

    changed = follow_change(cli, vm, event, no_wait=no_wait, timeout_s=timeout_s)
    if is_silent:
        return 0
    print_vm(cli, changed, f"{own_name(label_of(vm))} {'accepted' if no_wait else f'is {state}' if state else 'has started'}")
    return EXIT_PENDING if no_wait else 0

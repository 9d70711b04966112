"""`formation vm migrate`: move a running or stopped VM to another node."""

from __future__ import annotations

import threading
import time
from base64 import urlsafe_b64encode
from typing import Annotated

import typer

from formation.api.vms import MIGRATE_VM, MigrationTarget, ShownVm
from formation.cli.actions.flags import Name, Timeout
from formation.cli.actions.lookup import find_node_id, find_vm
from formation.cli.actions.progress import FRAME_S, Progress
from formation.cli.actions.vm_columns import note_whole_vm, print_vm
from formation.cli.actions.vm_group import group
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.client.vms.condition import label_of, node_id_of
from formation.core.errors import ConflictError, FormationError, InterruptedByUserError, QuorumError
from formation.core.model.workload.reasons import reports_arrival
from formation.core.own_names import own_name
from formation.core.units import format_duration, parse_duration_s

# The target reports the migration as soon as the VM runs. The report needs one consensus round and one poll.
_REPORT_TIMEOUT_S = 10.0

To = Annotated[str, typer.Option("--to", metavar="NODE", help="Target node: name, id or id prefix. Default: the best fit.")]


@command(
    group,
    "migrate",
    examples=(
        "formation vm migrate web                 to the node that fits best",
        "formation vm migrate web --to berlin     to this node",
    ),
    aliases=("move",),
)
def migrate_vm(
    cli: Cli,
    vm: Name,
    to: To = "",
    timeout: Timeout = "1h",
) -> None:
    """Move a VM to another node.

    A running VM moves with its memory and disks, and the guest does not reboot. Published ports move to the new node's address,
    which closes connections through them. Both nodes need the same hypervisor and CPU model, unless the VM is stopped. If the
    migration fails, the VM stays where it is.
    """
    from formation.client.polling import SHORT_INTERVAL_S
    from formation.client.vms.waiting import watch_vm

    timeout_s, found = parse_duration_s(timeout, what="--timeout"), find_vm(cli, vm)
    note_whole_vm(cli, found)
    named, named_id = found, found["vm_id"]
    if "app_vm" in found:
        found = find_vm(cli, found["app_vm"]["vm_id"])
    label, vm_id = label_of(found), found["vm_id"]
    if not found["placement"]:
        raise ConflictError(f"{own_name(label)} has not been placed on a node yet", hint=f"formation vm why {label}")
    permit = cli.permit("vm.migrate", named_id, from_node=node_id_of(found), to_node=find_node_id(cli, to))
    is_stopped, began_s = found["spec"]["desired"] == "stopped", time.monotonic()
    target = _wait(cli, named, {"to": to, "permit": urlsafe_b64encode(permit).decode()}, timeout_s=timeout_s)
    # The target of a stopped VM still has to write the disks, if the VM has any.
    left_s = began_s + timeout_s - time.monotonic() if is_stopped and found["status"]["has"] else 0.0
    for moved in watch_vm(cli.client, vm_id, timeout_s=max(left_s, _REPORT_TIMEOUT_S), interval_s=SHORT_INTERVAL_S):
        if node_id_of(moved) == target["node_id"] and reports_arrival(moved["reason"]):
            break
    named = moved if named_id == vm_id else find_vm(cli, named_id)
    is_stopped = is_stopped or named["spec"]["desired"] == "stopped"
    state = "stopped" if is_stopped else "starting" if named["phase"] == "booting" else "running"
    print_vm(cli, named, f"{own_name(label_of(named))} is {state} on {target['node']}")
    if cli.out.is_for_people and reports_arrival(reason := moved["reason"]):
        cli.out.remark(f"{reason[:1].upper()}{reason[1:]}.")


def _wait(cli: Cli, vm: ShownVm, body: dict[str, str], *, timeout_s: float) -> MigrationTarget:
    """Request the migration and return the response. A timeout or Ctrl-C ends the wait but not the migration."""
    responses: list[MigrationTarget | FormationError] = []

    def request() -> None:
        try:
            responses.append(cli.client.post(MIGRATE_VM, vm["vm_id"], body=body))
        except FormationError as exc:
            responses.append(exc)

    label, began_s = label_of(vm), time.monotonic()
    thread = threading.Thread(target=request, daemon=True)
    thread.start()
    try:
        with Progress(cli.out) as progress:
            while thread.is_alive() and time.monotonic() < began_s + timeout_s:
                progress.tick(f"{own_name(label)} to migrate", began_s)
                thread.join(FRAME_S)
    except KeyboardInterrupt as exc:
        raise InterruptedByUserError("interrupted; the migration continues", hint=f"formation vm show {label}") from exc
    if not responses:
        raise QuorumError(
            f"{own_name(label)} is still migrating after {format_duration(timeout_s)}", hint=f"formation vm show {label}"
        )
    if isinstance(responses[0], FormationError):
        raise responses[0]
    return responses[0]

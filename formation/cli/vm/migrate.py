"""`formation vm migrate`: move a running or stopped VM to another node."""

from __future__ import annotations

import threading
import time
from typing import Annotated, Any

import typer

from formation.cli.actions.flags import Name
from formation.cli.actions.lookup import find_vm, label_of
from formation.cli.actions.vm_columns import VM_FIELDS
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.vm.group import group
from formation.core.errors import ConflictError, FormationError, InterruptedByUserError, QuorumError
from formation.core.model.workload.reasons import reports_arrival
from formation.core.units import format_duration, parse_duration_s

# The node responds only when the migration ends, and its own timeout is shorter than this.
_REQUEST_TIMEOUT_S = 2 * 3600.0 + 60.0
# The target reports the migration as soon as the VM runs. The report needs one consensus round and one poll.
_REPORT_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.1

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
    timeout: Annotated[str, typer.Option("--timeout", metavar="DURATION", help="How long to wait.")] = "1h",
) -> None:
    """Move a VM to another node.

    A running VM moves with its memory and disks, and the guest does not reboot. Published ports move to the new node's address,
    which closes connections through them. Both nodes need the same hypervisor, unless the VM is stopped. If the migration
    fails, the VM stays where it is.
    """
    timeout_s, found = parse_duration_s(timeout, what="--timeout"), find_vm(cli, vm)
    label, placement = label_of(found), found.get("placement")
    if not placement:
        raise ConflictError(f"{label} has not been placed on a node yet", hint=f"formation vm why {label}")
    body = {"to": to, "permit": _permit(cli, found, to)}
    is_stopped, began_s = found["spec"].get("desired") == "stopped", time.monotonic()
    target = _wait(cli, label, f"/v1/vms/{found['vm_id']}/migrate", body, timeout_s=timeout_s)
    # The target of a stopped VM still has to write the disks, if the VM has any.
    has_disks = is_stopped and (found.get("status") or {}).get("has")
    deadline_s = max(began_s + timeout_s if has_disks else 0.0, time.monotonic() + _REPORT_TIMEOUT_S)
    moved = _await_report(cli, str(found["vm_id"]), str(target.get("node_id", "")), deadline_s=deadline_s)
    if not cli.out.is_for_people:
        cli.out.record(moved, VM_FIELDS, name="vm_id")
        return
    state = "stopped" if is_stopped else "starting" if moved.get("phase") == "booting" else "running"
    cli.out.line(f"{label} is {state} on {target.get('node', '')}")
    if reason := str(moved.get("reason") or ""):
        cli.out.remark(f"{reason[:1].upper()}{reason[1:]}.")


def _permit(cli: Cli, vm: dict[str, Any], to: str) -> str:
    """Sign a migration permit, as base64url. It is empty without a usable key; the node's local operator needs none."""
    from base64 import urlsafe_b64encode

    from formation.cli.actions.signing import make_migrate_permit, node_names
    from formation.core.ids import pick_by_name_or_prefix

    to_node = pick_by_name_or_prefix(to, candidates=node_names(cli).items(), what="node") if to else ""
    from_node = str(vm["placement"]["node_id"])
    return urlsafe_b64encode(make_migrate_permit(cli, str(vm["vm_id"]), from_node=from_node, to_node=to_node)).decode()


def _wait(cli: Cli, label: str, path: str, body: dict[str, str], *, timeout_s: float) -> dict[str, Any]:
    """Request the migration and return the response. A timeout or Ctrl-C ends the wait but not the migration."""
    from formation.cli.actions.progress import FRAME_S, Progress

    responses: list[dict[str, Any] | FormationError] = []

    def request() -> None:
        try:
            responses.append(cli.client.post_json(path, body, timeout_s=_REQUEST_TIMEOUT_S))
        except FormationError as exc:
            responses.append(exc)

    began_s = time.monotonic()
    thread = threading.Thread(target=request, daemon=True)
    thread.start()
    try:
        with Progress(cli.out) as progress:
            while thread.is_alive() and time.monotonic() < began_s + timeout_s:
                progress.tick(f"{label} to migrate", began_s)
                thread.join(FRAME_S)
    except KeyboardInterrupt as exc:
        raise InterruptedByUserError("interrupted; the migration continues", hint=f"formation vm show {label}") from exc
    if not responses:
        raise QuorumError(f"{label} is still migrating after {format_duration(timeout_s)}", hint=f"formation vm show {label}")
    if isinstance(responses[0], FormationError):
        raise responses[0]
    return responses[0]


def _await_report(cli: Cli, vm_id: str, node_id: str, *, deadline_s: float) -> dict[str, Any]:
    """Return the VM once its new node has reported the migration, or at the deadline."""
    while True:
        vm = find_vm(cli, vm_id)
        is_there = (vm.get("placement") or {}).get("node_id") == node_id
        is_reported = is_there and reports_arrival(str(vm.get("reason")))
        if is_reported or time.monotonic() > deadline_s:
            return vm
        time.sleep(_POLL_INTERVAL_S)

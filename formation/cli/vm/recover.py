"""`formation vm recover`: start a VM from retained disks, or on another node with empty ones."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from formation.cli.actions.flags import Name, NoWait, Timeout
from formation.cli.actions.lookup import find_vm, label_of
from formation.cli.framework.command import command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.vm.group import group
from formation.cli.vm.lifecycle import change_vm
from formation.core.errors import ConflictError, DeniedError, UsageError
from formation.core.units import parse_duration_s


@command(
    group,
    "recover",
    examples=(
        "formation vm recover db                          its node is lost: start it elsewhere, with empty disks",
        "formation vm recover db --disk disk-ab3de5gh7j   start it from retained disks, on their node",
    ),
)
def recover_vm(
    cli: Cli,
    vm: Name,
    disk: Annotated[
        str, typer.Option("--disk", metavar="DISK", help="Retained disks to start from: formation disk list.")
    ] = "",
    to: Annotated[str, typer.Option("--to", metavar="NODE", help="The node for a start with empty disks. Default: any.")] = "",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    no_wait: NoWait = False,
    timeout: Timeout = "10m",
) -> int:
    """Recover a VM.

    Starts the VM from retained disks, or with empty disks on another node. Its current disks are retained. If its node is only
    cut off, the old instance keeps running until that node reconnects.
    """
    from formation.cli.actions.signing import make_intent
    from formation.client.intents import submit_with_retry
    from formation.core.event import VmRecovered

    timeout_s, found = parse_duration_s(timeout, what="--timeout"), find_vm(cli, vm)
    vm_id, label = str(found["vm_id"]), label_of(found)
    if disk and to:
        raise UsageError("--disk and --to exclude each other", hint="a VM starts on the node that has the retained disks")
    nodes = {str(node["node_id"]): node for node in cli.client.rows("/v1/nodes", "nodes")}
    is_reachable = bool(found.get("placement")) and nodes.get(found["placement"]["node_id"], {}).get("live", False)
    if disk:
        node_id, disk_id = _retained(cli, found, disk)
    else:
        node_id, disk_id = _target(nodes, to), ""
        if is_reachable and not to:
            raise ConflictError(
                f"{label} does not need to be recovered: its node {found['node']} is reachable",
                hint=f"move it with its data: formation vm migrate {label}; or start it empty elsewhere: --to NODE",
            )
    _check_fits(cli, found, node_id, disk_id)
    effect = f"{label} would start {f'from {disk_id}' if disk_id else 'with empty disks'}"
    refusal = UsageError(f"{effect}; nothing was changed", hint="confirm it: --yes")
    question = f"{effect}. Its current disks are retained. Continue?"
    if not yes and not is_confirmed(cli, question, refusal=refusal):
        return 1
    if is_reachable and found.get("phase") in ("running", "paused"):
        change_vm(cli, found, "stopped", no_wait=False, timeout_s=timeout_s, is_silent=True)
    submit_with_retry(cli.client, make_intent(cli, VmRecovered(node_id=node_id, disk_id=disk_id), object_id=vm_id).intent)
    return change_vm(cli, find_vm(cli, vm_id), "running", no_wait=no_wait, timeout_s=timeout_s)


def _retained(cli: Cli, vm: dict[str, Any], wanted: str) -> tuple[str, str]:
    from formation.cli.vm.disk import find_disks

    row = find_disks(cli, wanted)
    if row["vm_id"] != vm["vm_id"] and not row["owner"] == vm["owner"] == cli.signer().account_id:
        raise DeniedError(f"{row['id']} is from another VM, and you must own both", hint="formation disk list -o wide")
    if "root" not in row["disks"]:
        hint = f"formation vm volume add {row['name']} {row['disks'][0]} SIZE attaches it again" if row["disks"] else ""
        raise ConflictError(
            f"{row['id']} has no root disk to start from", hint=hint or f"formation vm restore {row['name']} NAME"
        )
    return row["node_id"], row["id"]


def _target(nodes: dict[str, Any], to: str) -> str:
    from formation.core.ids import pick_by_name_or_prefix

    return (
        pick_by_name_or_prefix(to, candidates=((key, node["name"]) for key, node in nodes.items()), what="node") if to else ""
    )


def _check_fits(cli: Cli, vm: dict[str, Any], node_id: str, disk_id: str) -> None:
    """Raise ConflictError unless the target fits, so that the VM does not give up its placement in vain."""
    label = label_of(vm)
    explained = cli.client.get(f"/v1/vms/{vm['vm_id']}/why", {"disk": disk_id} if disk_id else None)
    verdicts = [one for one in explained["nodes"] if node_id in ("", one["node_id"])]
    if not any(one["fits"] for one in verdicts):
        why = "; ".join(f"{one['name']}: {one['why']}" for one in verdicts) or "that node is unreachable"
        raise ConflictError(f"cannot recover {label}: {why}", hint=f"formation vm why {label}")

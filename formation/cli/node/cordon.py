"""`formation cordon|uncordon|drain`: control whether the node accepts VMs."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer

from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.core.errors import ConflictError, QuorumError
from formation.core.units import format_duration, parse_duration_s

CORDON_EXAMPLES = ("formation cordon             accept no new VMs; existing ones stay",)
UNCORDON_EXAMPLES = ("formation uncordon           accept new VMs again",)
DRAIN_EXAMPLES = (
    "formation drain              move all VMs away before maintenance",
    "formation drain --timeout 10m",
)
# Moving a VM takes many seconds, so polling once a second is enough.
_POLL_S = 1.0


@command(root, "cordon", examples=CORDON_EXAMPLES, output=False)
def cordon_node(cli: Cli) -> None:
    """Stop accepting new VMs.

    Existing VMs stay on the node. The setting survives a restart.
    """
    _set(cli, "cordoned")
    cli.out.remark("This node no longer accepts new VMs.")
    cli.out.hint("To undo: formation uncordon")


@command(root, "uncordon", examples=UNCORDON_EXAMPLES, output=False)
def uncordon_node(cli: Cli) -> None:
    """Accept new VMs again."""
    _set(cli, "open")
    cli.out.remark("This node accepts new VMs.")


@command(root, "drain", examples=DRAIN_EXAMPLES, output=False)
def drain_node(
    cli: Cli, timeout: Annotated[str, typer.Option("--timeout", metavar="DURATION", help="How long to wait.")] = "10m"
) -> None:
    """Move all VMs off this node.

    Cordons the node and live-migrates its VMs with their disks. A VM leaves only when another node has capacity for it. A VM
    that cannot migrate stays with its data; the command then gives the reason and fails. Only a replica without volumes is
    stopped and started elsewhere instead.
    """
    timeout_s = parse_duration_s(timeout, what="--timeout")
    name = str(cli.client.get("/v1/status")["node"]["name"])
    moved_count, staying = drain(cli, timeout_s=timeout_s)
    if staying:
        raise ConflictError(
            f"{name} is not drained: {moved_count} moved, {len(staying)} still here with their disks",
            hint="fix the cause and drain again, or service the machine with them on it; to undo the drain: formation uncordon",
        )
    cli.out.remark(f"{name} is drained: {moved_count} moved.")
    cli.out.hint("To accept VMs again: formation uncordon")


def drain(cli: Cli, *, timeout_s: float) -> tuple[int, dict[str, str]]:
    """Drain the node. Return how many VMs moved, and the names of those that stay, with the reasons."""
    deadline_s = time.monotonic() + timeout_s
    node = cli.client.get("/v1/status")["node"]
    name = str(node["name"])
    _set(cli, "draining")
    reported: set[str] = set()
    while moving := _migrating_vms(cli, node["id"]):
        for vm in moving:
            if (label := str(vm["spec"]["name"])) not in reported:
                reported.add(label)
                cli.out.remark(f"{label} is moving")
        if time.monotonic() > deadline_s:
            names = ", ".join(str(vm["spec"]["name"]) for vm in moving)
            raise QuorumError(
                f"VMs remain on {name} after {format_duration(timeout_s)}: {names}",
                hint=f"formation vm why {moving[0]['spec']['name']}   or undo the drain: formation uncordon",
            )
        time.sleep(_POLL_S)
    staying = {str(vm["spec"]["name"]): vm["stays"] for vm in _vms_of(cli, node["id"])}
    moved_count = len(reported - staying.keys())
    for label, why in staying.items():
        cli.out.remark(f"{label} stays: {why}")
    return moved_count, staying


def _set(cli: Cli, cordon: str) -> None:
    cli.client.post_json("/v1/cordon", {"cordon": cordon})


def _vms_of(cli: Cli, node_id: str) -> list[dict[str, Any]]:
    vms = cli.client.rows("/v1/vms", "vms")
    return [vm for vm in vms if (vm.get("placement") or {}).get("node_id") == node_id or vm.get("stays")]


def _migrating_vms(cli: Cli, node_id: str) -> list[dict[str, Any]]:
    return [vm for vm in _vms_of(cli, node_id) if not vm["stays"]]

"""`formation cordon|uncordon|drain`: control whether the node accepts VMs."""

from __future__ import annotations

import time

from formation.api.node import GET_STATUS, SET_CORDON, SoleBackup
from formation.api.vms import LIST_VMS, ShownVm
from formation.api.volumes import LIST_VOLUMES, ShownVolume
from formation.cli.actions.flags import Timeout
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.client.vms.condition import node_id_of
from formation.core.errors import ConflictError, NotFoundError, QuorumError
from formation.core.units import format_duration, format_names, parse_duration_s

CORDON_EXAMPLES = ("formation cordon             accept no new VMs; existing ones stay",)
UNCORDON_EXAMPLES = ("formation uncordon           accept new VMs again",)
DRAIN_EXAMPLES = (
    "formation drain              move all VMs away before maintenance",
    "formation drain --timeout 10m",
)
# Moving a VM takes many seconds, so polling once a second is enough.
_POLL_S = 1.0
# The time in which a set's runner or holders choose a successor, if any node can be one.
_CHOICE_WAIT_S = 30.0
# Backups named in one warning.
_NAMED_COUNT_MAX = 10


@command(root, "cordon", examples=CORDON_EXAMPLES, output=False)
def cordon_node(cli: Cli) -> None:
    """Stop accepting new VMs.

    Existing VMs stay on the node. The setting survives a restart.
    """
    cli.client.post(SET_CORDON, body={"cordon": "cordoned"})
    cli.out.remark("This node no longer accepts new VMs.")
    cli.out.hint("To undo: formation uncordon")


@command(root, "uncordon", examples=UNCORDON_EXAMPLES, output=False)
def uncordon_node(cli: Cli) -> None:
    """Accept new VMs again."""
    cli.client.post(SET_CORDON, body={"cordon": "open"})
    cli.out.remark("This node accepts new VMs.")


@command(root, "drain", examples=DRAIN_EXAMPLES, output=False)
def drain_node(cli: Cli, timeout: Timeout = "10m") -> None:
    """Move all VMs off this node.

    Cordons the node and migrates its running and stopped VMs with their disks. A VM leaves only when another node has room. One
    that cannot migrate stays with its data; the command then gives the reason and fails. Only a replica without volumes is
    stopped and started elsewhere instead. Backups that only this node holds are copied to another node, or named in a warning.
    """
    timeout_s = parse_duration_s(timeout, what="--timeout")
    name, deadline_s = cli.client.fetch(GET_STATUS)["node"]["name"], time.monotonic() + timeout_s
    moved_count, staying = drain(cli, timeout_s=timeout_s)
    if staying:
        raise ConflictError(
            f"{name} is not drained: {moved_count} moved, {len(staying)} still here with their disks",
            hint="fix the cause and drain again, or service the machine with them on it; to undo the drain: formation uncordon",
        )
    warn_of_sole_backups(cli, hand_over_backups(cli, deadline_s=deadline_s))
    cli.out.remark(f"{name} is drained: {moved_count} moved.")
    stored = (row for row in _volumes(cli) if row["node"] == name and row["state"] != "attached")
    if volume_names := ", ".join(row["name"] for row in stored):
        cli.out.remark(f"Detached volumes stay here, and no VM can start with them until you uncordon: {volume_names}")
    cli.out.hint("To accept VMs again: formation uncordon")


def drain(cli: Cli, *, timeout_s: float) -> tuple[int, dict[str, str]]:
    """Drain the node. Return how many VMs moved, and the names of those that stay, with the reasons."""
    from formation.client.polling import poll

    node = cli.client.fetch(GET_STATUS)["node"]
    cli.client.post(SET_CORDON, body={"cordon": "draining"})
    reported: set[str] = set()
    for vms in poll(lambda: _vms_of(cli, node["id"]), timeout_s=timeout_s):
        if not (moving := [vm["spec"]["name"] for vm in vms if not vm["stays"]]):
            break
        for label in moving:
            if label not in reported:
                reported.add(label)
                cli.out.remark(f"{label} is moving")
    else:
        raise QuorumError(
            f"VMs remain on {node['name']} after {format_duration(timeout_s)}: {', '.join(moving)}",
            hint=f"formation vm why {moving[0]}   or undo the drain: formation uncordon",
        )
    staying = {vm["spec"]["name"]: vm["stays"] for vm in vms}
    moved_count = len(reported - staying.keys())
    for label, why in staying.items():
        cli.out.remark(f"{label} stays: {why}")
    return moved_count, staying


def hand_over_backups(cli: Cli, *, deadline_s: float) -> list[SoleBackup]:
    """Wait until other nodes hold the backups of this draining node, and return those that none holds yet."""
    chosen_by_s = time.monotonic() + _CHOICE_WAIT_S
    reported: set[str] = set()
    while True:
        sole = cli.client.fetch(GET_STATUS).get("sole_backups", [])
        awaited = ("running", "possible") if time.monotonic() < chosen_by_s else ("running",)
        if time.monotonic() > deadline_s or not any(one["handover"] in awaited for one in sole):
            return sole
        for one in sole:
            if one["handover"] == "running" and one["set_id"] not in reported:
                reported.add(one["set_id"])
                cli.out.remark(f"the backups of {one['name']} are being copied to another node")
        time.sleep(_POLL_S)


def warn_of_sole_backups(cli: Cli, sole: list[SoleBackup]) -> None:
    """Name the backups that are unavailable without this node."""
    if sole:
        names = format_names(sorted(one["name"] for one in sole), count_max=_NAMED_COUNT_MAX)
        cli.out.warn(f"only this node holds backups of {names}. Their owners can save them with formation backup export")


def _volumes(cli: Cli) -> list[ShownVolume]:
    try:
        return cli.client.fetch(LIST_VOLUMES)
    except NotFoundError:
        return []  # The node runs version 0.1.0.


def _vms_of(cli: Cli, node_id: str) -> list[ShownVm]:
    vms = cli.client.fetch(LIST_VMS)
    return [vm for vm in vms if node_id_of(vm) == node_id or vm["stays"]]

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
from formation.client.vms.containers import app_vm_name
from formation.core.errors import ConflictError, NotFoundError, QuorumError
from formation.core.failover import HANDED_OVER
from formation.core.model.workload.reasons import NO_TARGET_YET, reports_move_with_restart
from formation.core.own_names import own_name, own_volumes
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
# The phases between the shutdown of a guest and its boot on another node.
_DOWN_PHASES = ("stopping", "placing", "fetching", "attaching")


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

    Cordons the node and migrates its running and stopped VMs with their disks. A VM leaves only when another node has room. If
    no node can take a guest while it runs, as between different CPUs, it is shut down, moved and started again. A VM that
    cannot move stays with its data; the command then gives the reason and fails. Backups that only this node holds are copied
    to another node, or named in a warning.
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
    if volume_names := _volume_names(cli, [row for row in _volumes(cli) if row["node"] == name and row["state"] != "attached"]):
        cli.out.remark(f"Detached volumes stay here, and no VM can start with them until you uncordon: {volume_names}")
    cli.out.hint("To accept VMs again: formation uncordon")


def drain(cli: Cli, *, timeout_s: float) -> tuple[int, dict[str, str]]:
    """Drain the node. Return how many VMs moved, and the names of those that stay, with the reasons."""
    from formation.client.polling import poll

    node = cli.client.fetch(GET_STATUS)["node"]
    progress = _DrainProgress(cli, node["id"], _movable(cli))
    cli.client.post(SET_CORDON, body={"cordon": "draining"})
    for vms in poll(lambda: _movable(cli), timeout_s=timeout_s):
        progress.report(vms)
        moving = [vm["spec"]["name"] for vm in vms if node_id_of(vm) == node["id"] and not vm["stays"]]
        starting = [vm["spec"]["name"] for vm in vms if progress.is_starting_elsewhere(vm)]
        if not (moving or starting):
            break
    else:
        what = f"remain on {node['name']}" if moving else "have not started on their new nodes"
        names = moving or starting
        raise QuorumError(
            f"VMs {what} after {format_duration(timeout_s)}: {', '.join(map(own_name, names))}",
            hint=f"formation vm why {names[0]}   or undo the drain: formation uncordon",
        )
    staying = {vm["spec"]["name"]: vm["stays"] for vm in vms if vm["stays"]}
    for label, why in staying.items():
        cli.out.remark(f"{own_name(label)} stays: {why}")
    progress.check_started(vms)
    return len(progress.moving - {vm["vm_id"] for vm in vms if vm["stays"]}), staying


def _movable(cli: Cli) -> list[ShownVm]:
    """Containers move with their app VM."""
    return [vm for vm in cli.client.fetch(LIST_VMS) if not app_vm_name(vm)]


class _DrainProgress:
    """Tells the user once of each VM that waits for a target, moves, or restarts for its move."""

    def __init__(self, cli: Cli, node_id: str, before: list[ShownVm]) -> None:
        self.moving: set[str] = set()
        self._cli, self._node_id = cli, node_id
        self._phases_before = {vm["vm_id"]: vm["phase"] for vm in before if node_id_of(vm) == node_id}
        self._waiting: set[str] = set()
        self._restarting: set[str] = set()

    def report(self, vms: list[ShownVm]) -> None:
        """Print what is new."""
        for vm in vms:
            vm_id, name = vm["vm_id"], own_name(vm["spec"]["name"])
            if vm["stays"] or not (vm_id in self._phases_before or node_id_of(vm) == self._node_id):
                continue
            if vm["reason"].startswith(NO_TARGET_YET):
                if vm_id not in self._waiting:
                    self._waiting.add(vm_id)
                    self._cli.out.remark(f"{name}: {vm['reason']}")
            elif vm_id not in self.moving:
                self.moving.add(vm_id)
                self._cli.out.remark(f"{name} is moving")
            if vm_id not in self._restarting and (text := self._describe_restart(vm)):
                self._restarting.add(vm_id)
                self._cli.out.remark(f"{name}: {text}")

    def _describe_restart(self, vm: ShownVm) -> str:
        if reports_move_with_restart(vm["reason"]):
            return vm["reason"]
        # The reason may have come and gone between two polls.
        has_moved = vm["placement"] is not None and vm["placement"]["why"] == HANDED_OVER and node_id_of(vm) != self._node_id
        is_down = vm["phase"] in (*_DOWN_PHASES, "booting") and vm["spec"]["desired"] == "running"
        was_up = self._phases_before.get(vm["vm_id"]) == "running"
        return f"it restarts on {vm['node']}" if has_moved and is_down and was_up else ""

    def is_starting_elsewhere(self, vm: ShownVm) -> bool:
        """Whether a VM that was shut down for its move is not yet as far as it was before."""
        if vm["vm_id"] not in self._restarting or node_id_of(vm) == self._node_id:
            return False
        return vm["phase"] in (*_DOWN_PHASES, "booting", "unknown") and not self._was_never_healthy(vm)

    def _was_never_healthy(self, vm: ShownVm) -> bool:
        return vm["phase"] == self._phases_before.get(vm["vm_id"]) == "booting"

    def check_started(self, vms: list[ShownVm]) -> None:
        """Raise `ConflictError` if a VM has failed after it was shut down for its move."""
        for vm in vms:
            if vm["vm_id"] in self._restarting and vm["phase"] == "failed":
                name = vm["spec"]["name"]
                raise ConflictError(
                    f"{own_name(name)} has its disks on {vm['node']}, but did not start there: {vm['reason']}",
                    hint=f"fix the cause, then: formation vm start {name}",
                )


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
                cli.out.remark(f"the backups of {own_name(one['name'])} are being copied to another node")
        time.sleep(_POLL_S)


def warn_of_sole_backups(cli: Cli, sole: list[SoleBackup]) -> None:
    """Name the backups that are unavailable without this node."""
    if sole:
        names = format_names(sorted(own_name(one["name"]) for one in sole), count_max=_NAMED_COUNT_MAX)
        cli.out.warn(f"only this node holds backups of {names}. Their owners can save them with formation backup export")


def _volume_names(cli: Cli, volumes: list[ShownVolume]) -> str:
    from formation.apps.engine.origins import origins_of_volumes

    names: dict[str, list[str]] = {}
    for row in volumes:
        names.setdefault(row["owner"], []).append(row["name"])
    return ", ".join(own_volumes(each, origins_of_volumes(cli.client, owner, each)) for owner, each in names.items())


def _volumes(cli: Cli) -> list[ShownVolume]:
    try:
        return cli.client.fetch(LIST_VOLUMES)
    except NotFoundError:
        return []  # The node runs version 0.1.0.

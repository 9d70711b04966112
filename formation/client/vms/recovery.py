"""Prepares the recovery of a VM: chooses its node, and gives that node the keys."""

from __future__ import annotations

from collections.abc import Sequence

from formation.api.node import LIST_NODES
from formation.api.vms import EXPLAIN_PLACEMENT, ShownVm
from formation.client.backup_keys import send_keys
from formation.client.backup_sets import set_of
from formation.client.backup_sets.resolver import Source
from formation.client.node import Client
from formation.client.vms.condition import app_of, node_id_of
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DeniedError
from formation.core.event import VmRecoveredFromPoint
from formation.core.model.copies import PointRef
from formation.core.model.workload.reasons import Reason, parse_reason, reports_unusable_disk


def is_reachable(api: Client, vm: ShownVm) -> bool:
    """Whether the VM is placed on a reachable node."""
    return node_id_of(vm) in _live_nodes(api)


def check_needs_recovery(api: Client, vm: ShownVm) -> None:
    """Raise `ConflictError` if the VM's node is reachable, unless that node cannot restore or use the VM's disks."""
    name, problem = vm["spec"]["name"], vm["status"].get("copy", {}).get("problem", "")
    if reports_unusable_disk(problem) or reports_unusable_disk(vm["status"]["reason"]):
        return
    if is_reachable(api, vm) and parse_reason(problem) is not Reason.CANNOT_RESTORE:
        raise ConflictError(
            f"{name} does not need to be recovered: its node {vm['node']} is reachable",
            hint=f"move it with its data: formation vm migrate {name}; or give up its current disks: --to NODE",
        )


def check_has_image(vm: ShownVm) -> None:
    """Raise `ConflictError` if a recovered VM would wait for its image. Only such a VM can be given another one."""
    if vm.get("is_image_missing"):
        name = vm["spec"]["name"]
        command = "formation up --pull always --build" if app_of(vm) else f"formation vm update {name} --image IMAGE"
        if not app_of(vm) and vm["spec"]["desired"] != "running":
            command += f" && formation vm start {name}"
        raise ConflictError(
            f"{name} keeps its data, but cannot start: no reachable node has its image {vm['spec']['image_name']}",
            hint=f"start a node that has it, or pull or build it again: {command}",
        )


def prepare_recovery(api: Client, vm: ShownVm, source: Source, key: KeyPair, *, to: str = "") -> VmRecoveredFromPoint:
    """Choose a node, give it the keys, and return the event that starts the VM there from a point.

    Args:
      to: a node id. By default the VM's own node if it is reachable, then a holder of the point, then any node.

    Raises:
      ConflictError: the VM fits on no such node, or no reachable node holds the point.
      DeniedError: `key` does not open the set's keys.
    """
    backup_set, number = set_of(source[0]), source[1]["number"]
    point = backup_set.point(number)
    assert point is not None
    if not _live_nodes(api).intersection(point.holders):
        raise ConflictError(
            f"no reachable node holds point {number}; nothing was changed", hint=f"formation backup list {backup_set.name}"
        )
    fitting = [one for one in fitting_nodes(api, vm, to=to) if not backup_set.only_on or one in backup_set.only_on]
    if not fitting:
        raise ConflictError(
            f"cannot recover {vm['spec']['name']} there: the backups of {backup_set.name} are restricted to other nodes",
            hint=f"formation backup list {backup_set.name}",
        )
    node_id = max(fitting, key=lambda one: (one == node_id_of(vm), one in point.holders))
    try:
        send_keys(api, backup_set, node_id, key)
    except DeniedError:
        # A standby has the keys already, so a manager, who cannot open them, can recover the VM there.
        if not (vm["spec"].get("failover_s") and backup_set.set_id == vm["vm_id"] and node_id in point.copy_holders):
            raise
    return VmRecoveredFromPoint(node_id=node_id, point=PointRef(backup_set.set_id, number))


def fitting_nodes(api: Client, vm: ShownVm, *, to: str = "", disk_id: str = "") -> Sequence[str]:
    """Return the nodes that can take a VM. Raises `ConflictError` if none can, so that it keeps its placement."""
    name = vm["spec"]["name"]
    explained = api.fetch(EXPLAIN_PLACEMENT, vm["vm_id"], query={"disk": disk_id} if disk_id else None)
    verdicts = [one for one in explained["nodes"] if to in ("", one["node_id"])]
    if fitting := [one["node_id"] for one in verdicts if one["fits"]]:
        return fitting
    why = "; ".join(f"{one['name']}: {one['why']}" for one in verdicts) or "that node is unreachable"
    raise ConflictError(f"cannot recover {name}: {why}", hint=f"formation vm why {name}")


def _live_nodes(api: Client) -> set[str]:
    return {node["node_id"] for node in api.fetch(LIST_NODES) if node["live"]}

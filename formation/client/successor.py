"""Describes the move of a node to a successor cluster, and waits for it."""

from __future__ import annotations

import time
from contextlib import suppress

from formation.api.cluster import AffectedVm, NamedNode, RecoveryPlan
from formation.api.node import GET_STATUS
from formation.client.node import Client
from formation.core.errors import DeniedError, UnavailableError
from formation.core.own_names import own_name
from formation.core.units import format_duration

_POLL_S = 0.2
_CHANGES = {
    "deleted": "deleted by its owner; its disks will be deleted",
    "unknown": "not in the successor; it will be shut down, and its disks retained",
    "moved": "no longer placed on this node; it will be shut down, and its disks retained",
    "owner": "has another owner in the successor",
    "spec": "has other settings in the successor",
}


def effect_of(plan: RecoveryPlan) -> str:
    """Describe a plan for an owner who need not know what a voter is."""
    if plan["action"] == "found":
        lines = ["This machine takes the cluster over. A lost one that returns must run formation recover too."]
    else:
        lines = [f"This machine follows {node_names(plan['voters'])}, which has taken the cluster over, and trusts its state."]
        if plan["dropped_height_count"]:
            lines.append("Changes that were made only through this machine since then are dropped.")
    lines += (f"  {changed_vm_text(vm)}" for vm in plan["changed_vms"])
    lines += (f"  {lost_vm_text(vm)}" for vm in plan["lost_vms"] if vm["failover_s"])
    return "\n".join(lines)


def wait_for_restart(api: Client, plan: RecoveryPlan, timeout_s: float) -> None:
    """Wait until the node runs in the successor."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        # A new socket is closed to the operators' group for a moment.
        with suppress(UnavailableError, DeniedError):
            if api.fetch(GET_STATUS)["network"]["id"] == plan["network_id"]:
                return
        time.sleep(_POLL_S)
    raise UnavailableError(
        f"the node has moved to the successor, but did not come back within {format_duration(timeout_s)}",
        hint="read its log, and start it if it is not running: formation node",
    )


def admission_text(plan: RecoveryPlan) -> str:
    """Tell the owner of a node that has followed a successor, but is no member of it, what to do."""
    command = f"formation voter admit {plan['node_id']}"
    return f"this node is read-only until it is admitted. On {node_names(plan['voters'][:1])}, run: {command}"


def node_names(nodes: list[NamedNode]) -> str:
    """Join the names of nodes."""
    return ", ".join(node["name"] for node in nodes)


def changed_vm_text(vm: AffectedVm) -> str:
    """Say what becomes of one of this node's VMs."""
    return f"{own_name(vm['name'])}: {_CHANGES[vm['change']]}"


def lost_vm_text(vm: AffectedVm) -> str:
    """Say what becomes of a lost node's VM."""
    if not vm["failover_s"]:
        return f"{own_name(vm['name'])} on {vm['node']}: waits for that node, or for formation vm recover"
    disks = (
        "from its newest copy" if vm["has_points"] else "with EMPTY disks" if vm.get("keeps_data", True) else "from its image"
    )
    return f"{own_name(vm['name'])} on {vm['node']}: starts elsewhere {disks} after {format_duration(vm['failover_s'])}"

"""Looks up and displays services: groups of replica VMs with a common name.

A service name stands for all its replicas wherever a VM is expected, unless a VM has that name. The order in which replicas are
changed matters, because a standby replica replaces the first one that stops.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from formation.cli.actions.tracker import port_texts, reason_of
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.client.vms.condition import shown_state
from formation.core.errors import ConflictError, NotFoundError
from formation.core.model.workload.sleep import SLEEPING
from formation.core.units import format_duration

Vm = dict[str, Any]


def find_replicas(cli: Cli, service: str) -> list[Vm]:
    """Return a service's replicas by number, if any. Raises ConflictError if the name matches only several other accounts."""
    vms = [vm for vm in cli.client.rows("/v1/vms", "vms") if _scaling(vm).get("service") == service]
    owners = {str(vm.get("owner", "")) for vm in vms}
    if len(owners) > 1:
        from formation.cli.actions.lookup import own_id

        owner = own_id(cli)
        if owner not in owners:
            raise ConflictError(f"{len(owners)} accounts have a service named {service}", hint="give the ids of its VMs")
        vms = [vm for vm in vms if vm.get("owner") == owner]
    return sorted(vms, key=lambda vm: (replica_number(vm), str(vm.get("vm_id", ""))))


def find_vms(cli: Cli, wanted: Sequence[str]) -> list[Vm]:
    """Look up VMs by name, id or id prefix. A service expands to all its replicas, unplaced ones first."""
    from formation.cli.actions.lookup import find_vm

    found: dict[str, Vm] = {}
    for name in wanted:
        try:
            vms = [find_vm(cli, name)]
        except NotFoundError:
            vms = sorted(find_replicas(cli, name), key=lambda vm: bool(vm.get("placement")))
            if not vms:
                raise
        found |= {str(vm["vm_id"]): vm for vm in vms}
    return list(found.values())


def find_service(cli: Cli, wanted: str) -> dict[str, Any] | None:
    """Look up a service and its replicas. Return None if there is none, or if a VM has this name."""
    from formation.cli.actions.lookup import find_vm

    try:
        find_vm(cli, wanted)
    except NotFoundError:
        replicas = find_replicas(cli, wanted)
        return service_record(replicas) if replicas else None
    return None


def min_replica_count(vm: Vm) -> int:
    """Return the minimum number of replicas of the VM's service."""
    return int(_scaling(vm).get("replicas_min", 0))


def replica_number(vm: Vm) -> int:
    """Return the VM's replica number, or 0 if it is not a replica."""
    number = (vm.get("spec") or {}).get("replica")
    return number if isinstance(number, int) else 0


def is_standby(vm: Vm) -> bool:
    """Whether the VM is an unplaced replica, for which there is nothing to wait for."""
    return replica_number(vm) > 0 and not vm.get("placement")


def service_record(replicas: Sequence[Vm]) -> dict[str, Any]:
    """Build the record that commands print for a service."""
    first = replicas[0]
    return {**(first.get("service") or {}), "policy": _scaling(first), "replicas": list(replicas)}


def _scaling(vm: Vm) -> Mapping[str, Any]:
    scaling = (vm.get("spec") or {}).get("scaling")
    return scaling if isinstance(scaling, Mapping) else {}


def _policy(service: Row) -> Mapping[str, Any]:
    policy = service.get("policy")
    return policy if isinstance(policy, Mapping) else {}


def range_text(policy: Mapping[str, Any]) -> str:
    """Format the replica range as `1..5`, or as `3` if it is fixed."""
    low, high = policy.get("replicas_min"), policy.get("replicas_max")
    return str(low) if low == high else f"{low}..{high}"


def _target(service: Row) -> str:
    policy = _policy(service)
    if policy.get("replicas_min") == policy.get("replicas_max"):
        return ""
    return (
        f"at most {policy.get('target_cpu_percent')}% CPU; cooldown {format_duration(policy.get('cooldown_out_s', 0))} "
        f"to scale out, {format_duration(policy.get('cooldown_in_s', 0))} to scale in"
    )


def _percent(value: Any) -> str:
    return f"{value}%" if isinstance(value, int) else ""


def _replica_line(vm: Vm) -> str:
    status = vm.get("status") or {}
    name, phase = str((vm.get("spec") or {}).get("name", "")), shown_state(vm)
    use = _percent(status.get("cpu_percent")) if phase == "running" else ""
    is_up = phase in ("running", SLEEPING)
    parts = [f"{name:<12} {phase:<8}", str(vm.get("node") or ""), ", ".join(port_texts(vm)) if is_up else ""]
    more = [f"{use} CPU" if use else "", "" if is_up or phase == "standby" else reason_of(vm)]
    return "  ".join(part for part in (*parts, *more) if part)


SERVICE_FIELDS = (
    Column("Service", lambda service: str(service.get("name", ""))),
    Column("Replicas", lambda service: f"{service.get('held_count')} of {range_text(_policy(service))}"),
    Column("Needed", lambda service: str(service.get("needed_count", ""))),
    Column("Why", lambda service: str(service.get("why", ""))),
    Column("Used", lambda service: _percent(service.get("cpu_percent"))),
    Column("Target", _target),
    Column("VMs", lambda service: "\n".join(map(_replica_line, service.get("replicas", ())))),
)

"""Displays and restarts services: groups of replica VMs with a common name."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

from formation.api.records import ScalingJson
from formation.api.vms import Service, ShownVm
from formation.cli.actions.lookup import find_replicas, find_vm
from formation.cli.actions.tracker import port_texts
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.client.vms.condition import label_of, reason_of, shown_state
from formation.core.errors import NotFoundError
from formation.core.model.workload.sleep import SLEEPING
from formation.core.units import format_duration

if TYPE_CHECKING:
    from formation.client.vms.rollout import ServiceRollout


class ShownService(Service):
    """What commands print for a service. The fields of `Service` are missing until the node has counted the replicas."""

    policy: ScalingJson
    replicas: list[ShownVm]


def find_service(cli: Cli, wanted: str) -> ShownService | None:
    """Look up a service and its replicas. Return None if there is none, or if a VM has this name."""
    try:
        find_vm(cli, wanted)
    except NotFoundError:
        replicas = find_replicas(cli, wanted)
        return service_record(replicas) if replicas else None
    return None


def service_record(replicas: list[ShownVm]) -> ShownService:
    """Build the record that commands print for a service."""
    first = replicas[0]
    return cast("ShownService", {**(first["service"] or {}), "policy": first["spec"]["scaling"], "replicas": replicas})


@contextmanager
def service_rollout(cli: Cli, *, timeout_s: float) -> Iterator[ServiceRollout]:
    """Yield a rollout that shows its progress."""
    from formation.cli.actions.progress import Progress
    from formation.client.vms.rollout import ServiceRollout

    with Progress(cli.out) as progress:
        yield ServiceRollout(
            account=cli.account, timeout_s=timeout_s, note=progress.print_message, warn=cli.out.warn, tick=progress.ticker()
        )


def roll(cli: Cli, vms: Sequence[ShownVm], restart: Callable[[ShownVm], int], *, no_wait: bool, timeout_s: float) -> int:
    """Call `restart` for each VM, and for a service's replicas one at a time. Return the last exit status that is not 0."""
    with service_rollout(cli, timeout_s=timeout_s) as rollout:
        return rollout.restart_each(vms, restart, is_waited_for=not no_wait)


def _replica_count(service: ShownService) -> str:
    low, high = service["policy"]["replicas_min"], service["policy"]["replicas_max"]
    return f"{service.get('held_count', 0)} of {low if low == high else f'{low}..{high}'}"


def _target(service: ShownService) -> str:
    policy = service["policy"]
    if policy["replicas_min"] == policy["replicas_max"]:
        return ""
    return (
        f"at most {policy['target_cpu_percent']}% CPU; cooldown {format_duration(policy['cooldown_out_s'])} "
        f"to scale out, {format_duration(policy['cooldown_in_s'])} to scale in"
    )


def _percent(value: int | None) -> str:
    return "" if value is None else f"{value}%"


def _replica_line(vm: ShownVm) -> str:
    phase = shown_state(vm)
    use = _percent(vm["status"]["cpu_percent"]) if phase == "running" else ""
    is_up = phase in ("running", SLEEPING)
    parts = [f"{label_of(vm):<12} {phase:<8}", vm["node"], ", ".join(port_texts(vm)) if is_up else ""]
    more = [f"{use} CPU" if use else "", "" if is_up or phase == "standby" else reason_of(vm)]
    return "  ".join(part for part in (*parts, *more) if part)


SERVICE_FIELDS: tuple[Column[ShownService], ...] = (
    Column("Service", lambda service: service["policy"]["service"]),
    Column("Replicas", _replica_count),
    Column("Needed", lambda service: str(service.get("needed_count", ""))),
    Column("Why", lambda service: service.get("why", "")),
    Column("Used", lambda service: _percent(service.get("cpu_percent"))),
    Column("Target", _target),
    Column("VMs", lambda service: "\n".join(map(_replica_line, service["replicas"]))),
)

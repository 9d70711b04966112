"""Restarts VMs without losing requests. A service restarts one replica at a time, so that one always serves."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from formation.cli.actions.lookup import find_vm, label_of, own_id
from formation.cli.actions.tracker import reason_of
from formation.cli.framework.context import Cli
from formation.cli.vm.service import Vm, is_standby, min_replica_count, replica_number
from formation.client.vms.condition import start_failure
from formation.core.errors import DeniedError, FormationError
from formation.core.units import format_duration

# A guest takes seconds to boot, so a quarter of a second more is not noticed.
_POLL_INTERVAL_S = 0.25
# A node claims a needed replica within a few seconds, unless none has capacity for it.
PLACEMENT_WAIT_S_MAX = 20.0


def roll(cli: Cli, vms: Sequence[Vm], restart: Callable[[Vm], int], *, no_wait: bool, timeout_s: float) -> int:
    """Call `restart` for each VM, and return the last exit status that is not 0.

    If a service was serving, each of its replicas must serve again before the next one is restarted. Standby replicas come
    last, so that they can replace one that fails to start again.
    """
    groups: dict[tuple[str, str], list[Vm]] = {}
    for vm in sorted(vms, key=lambda vm: (is_standby(vm), bool(vm.get("serving")))):
        service = (vm["spec"].get("scaling") or {}).get("service")
        groups.setdefault((str(vm.get("owner")), service or vm["vm_id"]), []).append(vm)
    status = 0
    for group in groups.values():
        is_gated = not no_wait and len(group) > 1 and any(vm.get("serving") for vm in group)
        if not (no_wait or is_gated) and sum(vm.get("phase") == "running" and "serving" in vm for vm in group) > 1:
            cli.out.warn("no replica serves now, so a broken one will not stop the others from being restarted")
        extra = _extra_replica(group) if is_gated else None
        if extra is not None:
            status = restart(extra) or status
        with _started(cli, extra, group, timeout_s=timeout_s):
            for vm in group:
                if vm is not extra:
                    status = restart(vm) or status
                    if is_gated:
                        _await_serving(cli, vm, timeout_s=timeout_s)
    return status


def _extra_replica(replicas: Sequence[Vm]) -> Vm | None:
    """Return the standby replica to start first, if only one replica runs."""
    able = sorted(
        (vm for vm in replicas if _shall_run(vm) and vm.get("phase") not in ("stopped", "failed")), key=replica_number
    )
    # The autoscaler starts the lowest number and stops the highest. It must not keep a broken new replica in place of the old.
    if len(able) < 2 or is_standby(able[0]) or not all(map(is_standby, able[1:])):
        return None
    spec = able[0]["spec"]
    # Another replica would serve from other volumes.
    is_possible = (
        not spec.get("volumes") and min_replica_count(able[0]) == 1 and len(replicas) == spec["scaling"]["replicas_max"]
    )
    return able[1] if is_possible else None


@contextmanager
def _started(cli: Cli, extra: Vm | None, replicas: Sequence[Vm], *, timeout_s: float) -> Iterator[None]:
    """Keep a standby replica running during the block."""
    # The first replica's policy is the service's.
    first = min(replicas, key=replica_number)
    # The block waits three times: for the extra replica, for the restart of the other one, and until that serves.
    if extra is None or not _keep_two(cli, first, for_s=PLACEMENT_WAIT_S_MAX + 3 * timeout_s):
        yield
        return
    try:
        cli.out.remark(f"Starting {label_of(extra)} first, so that the service stays available.")
        deadline_s = time.monotonic() + min(timeout_s, PLACEMENT_WAIT_S_MAX)
        while is_standby(find_vm(cli, str(extra["vm_id"]))):
            if time.monotonic() > deadline_s:
                cli.out.warn(f"no node has capacity for {label_of(extra)}; the service is unavailable while it restarts")
                break
            time.sleep(_POLL_INTERVAL_S)
        _await_serving(cli, extra, timeout_s=timeout_s)
        yield
    finally:
        _keep_two(cli, first, for_s=0)


def _keep_two(cli: Cli, first: Vm, *, for_s: float) -> bool:
    """Make the nodes run two replicas for this long, which ends even if this process is killed. Return whether they will."""
    import msgspec

    from formation.cli.actions.signing import submit_event
    from formation.client.intents import now_ms
    from formation.client.vms.copy_policy import nodes_older_than
    from formation.core.event import ValuePut
    from formation.core.model.activity import ROLLOUT_SINCE, Activity, rollout_key

    if nodes_older_than(ROLLOUT_SINCE, cli.client.rows("/v1/nodes", "nodes")) or first["owner"] != own_id(cli):
        # Older nodes know only the minimum, and only the owner can write the activity.
        return _change_minimum(cli, str(first["vm_id"]), before=1 if for_s else 2, after=2 if for_s else 1)
    value = msgspec.json.encode(Activity(until_ms=now_ms() + round(for_s * 1000) if for_s else 0))
    submit_event(cli, ValuePut(value=value), f"{first['owner']}/{rollout_key(first['spec']['scaling']['service'])}")
    return True


def _change_minimum(cli: Cli, vm_id: str, *, before: int, after: int) -> bool:
    """Change a service's minimum, unless someone else has changed it or this account may not. Return whether it changed."""
    import msgspec

    from formation.cli.actions.signing import submit_event
    from formation.core.event import VmScaled
    from formation.core.scaling import Scaling

    scaling = msgspec.convert(find_vm(cli, vm_id)["spec"]["scaling"], Scaling)
    if scaling.replicas_min != before:
        return False
    event = VmScaled(scaling=msgspec.structs.replace(scaling, replicas_min=after))
    try:
        submit_event(cli, event, vm_id)
    except DeniedError:
        return False
    return True


def _await_serving(cli: Cli, vm: Vm, *, timeout_s: float) -> None:
    """Wait until a replica gets traffic, unless it is not meant to run."""
    from formation.cli.actions.progress import Progress

    name, started_s = label_of(vm), time.monotonic()
    with Progress(cli.out) as progress:
        while not (vm := find_vm(cli, str(vm["vm_id"]))).get("serving") and _shall_run(vm) and not is_standby(vm):
            why = reason_of(vm) or "its published port does not accept connections from outside the VM"
            hint = f"the remaining replicas were not changed; see the cause with: formation vm logs {name}"
            if failure := start_failure(vm):
                raise FormationError(failure, hint=hint)
            if vm.get("phase") in ("stopped", "failed"):
                raise FormationError(f"{name} failed: {why}", hint=hint)
            if time.monotonic() - started_s > timeout_s:
                raise FormationError(f"{name} does not serve after {format_duration(timeout_s)}: {why}", hint=hint)
            progress.tick(f"{name} to serve ({why if vm.get('phase') == 'running' else vm.get('phase')})", started_s)
            time.sleep(_POLL_INTERVAL_S)


def _shall_run(vm: Vm) -> bool:
    return bool(vm["spec"].get("desired") == "running")

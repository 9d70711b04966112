"""Eviction rules: which VMs may leave their node, and how.

A drain live-migrates a VM with its memory and disks. If no node can take the running guest, it is shut down and boots from its
disks on another node. Only a VM with no data to lose gets new disks instead. `migration_blocker` names what ties a
running guest to its node.
"""

from __future__ import annotations

from formation.core.spec import Desired, Restart, VmPhase, VmRecord, VmSpec
from formation.core.spec.kept_data import is_disposable

# A VM in these phases stays down until its owner starts a new generation.
_RESTING = (VmPhase.STOPPED, VmPhase.FAILED)


def shall_run(record: VmRecord) -> bool:
    """Whether a VM should be running, and has not stopped or failed in this generation."""
    is_resting = record.status.generation == record.spec.generation and record.status.phase in _RESTING
    return record.spec.desired is Desired.RUNNING and not is_resting


def is_idle(record: VmRecord) -> bool:
    """Whether a VM needs no process for now: its owner has stopped it, or it is a job between or after its runs."""
    is_idle_job = record.spec.job is not None and record.status.job.open_run is None and not shall_run(record)
    return is_idle_job or record.spec.desired is Desired.STOPPED


def may_begin_elsewhere(record: VmRecord) -> bool:
    """Whether a drain may start a VM on another node with new disks: it is disposable, or has never booted.

    So may a service with several images, which has no data and cannot migrate to another architecture.
    """
    is_new = record.status.has is None and not record.spec.named_volumes
    may_stop = shall_run(record) and record.status.job.open_run is None
    return (
        bool(record.spec.failover_s) and may_stop and (is_disposable(record.spec) or is_new or bool(record.spec.other_images))
    )


def may_restart_to_move(record: VmRecord) -> bool:
    """Whether a drain may shut a guest down to move its disks. A job's run or a repair in maintenance would be cut short."""
    spec = record.spec
    is_tied = bool(spec.snapshots or spec.shares)
    is_busy = spec.job is not None or spec.is_in_maintenance
    return shall_run(record) and not (is_tied or is_busy or may_begin_elsewhere(record))


def stopped_move_hint(name: str, *, to: str = "") -> str:
    """Return the commands that move a VM whose guest cannot migrate."""
    migrate = f"formation vm migrate {name} --to {to}" if to else f"formation vm migrate {name}"
    return f"to move it with a restart: formation vm stop {name} && {migrate}; formation vm start {name}"


def outlives_holder(record: VmRecord, *, is_member: bool) -> bool:
    """Whether a VM starts on another node when its own is lost.

    Only the lost node vouches for a stopped or failed status, and it may be faulty or lying. So the VM is retried by its
    restart policy, unless it was ready there and that node may return; its disks are then worth waiting for.

    Args:
      is_member: the holder has been neither banned nor dismissed.
    """
    spec, status = record.spec, record.status
    if spec.job is not None:
        # The next node keeps the schedule going, or closes the interrupted run. It never repeats a run.
        is_unfinished = bool(spec.job.schedule) or shall_run(record) or status.job.open_run is not None
        return bool(spec.failover_s) and spec.desired is Desired.RUNNING and is_unfinished
    is_retried = spec.restart is Restart.ALWAYS or (spec.restart is Restart.ON_FAILURE and status.phase is VmPhase.FAILED)
    has_data = is_member and status.boot_ms > 0
    return bool(spec.failover_s) and spec.desired is Desired.RUNNING and (shall_run(record) or (is_retried and not has_data))


def migration_blocker(spec: VmSpec) -> tuple[str, str]:
    """Return what prevents a live migration, and a hint; both are empty if nothing does."""
    if spec.snapshots:
        return (
            "its snapshots exist only on its current node",
            f"formation vm snapshot remove {spec.name} {spec.snapshots[0].name}",
        )
    if spec.gpus:
        return "the state of its GPU cannot be copied", stopped_move_hint(spec.name)
    if spec.shares:
        return "it uses a shared directory of its node", "stop the VM first"
    return "", ""

"""Explains why a VM waits, stays or does not fit. Changes nothing."""

from __future__ import annotations

import msgspec

from formation.core.model.workload.reasons import LAPSED_REASON, NO_TARGET_YET, SPARE_REASON, STALLED
from formation.core.spec import Cordon, Desired, VmRecord, VmSpec
from formation.core.spec.containers import enclosing_vm_id
from formation.core.spec.mirrors import recover_command
from formation.core.units import format_duration
from formation.state.change_feed import Level
from formation.vmm.allocator.autoscaler import Scaler
from formation.vmm.allocator.replicas import ScalingDecision
from formation.vmm.allocator.scoring import Decision, Verdict, describe_shortfall, disk_only, fits, larger
from formation.vmm.dependencies import node_name
from formation.vmm.eviction import is_idle, may_begin_elsewhere, shall_run
from formation.vmm.lifecycle.context import LifecycleContext
from formation.vmm.machine.status import is_retrying
from formation.vmm.plan import Goal, ReportedStatus


class Explanations:
    """The explanations that the API shows."""

    def __init__(self, context: LifecycleContext, scaler: Scaler) -> None:
        self._node_id, self._state, self._observer = context.node_id, context.state, context.observer
        self._places, self._reservations, self._migration = context.placer, context.reservations, context.migration
        self._scaler = scaler

    def dependency_wait(self, vm_id: str) -> str:
        """Return what a local VM's boot is waiting for; empty if it is not waiting."""
        runtime = self._observer.runtimes.get(vm_id)
        return "" if runtime is None else runtime.dependency_wait

    def stall_reason(self, vm_id: str) -> str:
        """Return why the hypervisor has paused a local guest; empty if it has not."""
        vm = runtime.live_vm if (runtime := self._observer.runtimes.get(vm_id)) else None
        return STALLED + vm.stall_reason if vm is not None and vm.stall_reason else ""

    def pending_reason(self, vm_id: str) -> str:
        """Explain why a VM is not placed yet; empty if it is placed or unknown."""
        record = self._state.view.vm(vm_id)
        if record is None:
            return "" if self._state.view.vm(vm_id, Level.OBSERVED) is None else "waiting for a quorum to certify the request"
        if record.spec.runs_in_id:
            return self.pending_reason(record.spec.runs_in_id)
        if record.placement is not None and not self._places.is_lost(record):
            return ""
        if record.spec.desired is not Desired.RUNNING:
            return "the VM's desired state is not running"
        if not self._scaler.is_needed(record):
            return SPARE_REASON
        runtime = self._observer.runtimes.get(vm_id)
        if runtime is not None and runtime.claim_needs is not None:
            return "claimed by this node; waiting for a quorum to finalize the claim"
        decision = self._places.decide(record)
        if decision.node_id is None:
            return decision.why
        return f"waiting for {node_name(self._state.view, decision.node_id)} to claim it"

    def explain(self, vm_id: str, owner: str, spec: VmSpec) -> tuple[Decision, tuple[Verdict, ...]]:
        """Return where a VM would be placed now, and the verdict on each live node. The VM need not exist."""
        return self._places.explain(vm_id, owner, spec)

    def capacity_shortfall(self, record: VmRecord, spec: VmSpec) -> str:
        """Return why a placed VM's node would not let it grow to `spec`; empty if it would, or the VM does not grow."""
        held = self._reservations.held(record)
        # Growth that was requested earlier must not block other changes.
        if record.placement is None or record.spec.runs_in or fits(spec.resources, larger(held, record.spec.resources)):
            return ""
        if held.vcpus:
            return self._reservations.shortfall(record, had=held, needs=spec.resources, spec=spec)
        # A stopped VM gets its vCPUs and memory when it starts, which is possible only if the node has that many at all.
        node = self._state.view.node(record.placement.node_id)
        too_large = "" if node is None else describe_shortfall(spec.reserved(), larger(node.capacity, record.spec.reserved()))
        return self._reservations.shortfall(record, had=held, needs=disk_only(spec.resources)) or too_large

    def start_shortfall(self, record: VmRecord) -> str:
        """Return why a stopped VM's node would not start it now; empty if it would, or if another node may."""
        record = self._state.view.vm(enclosing_vm_id(record)) or record
        held = self._reservations.held(record)
        if record.placement is None or held.vcpus or not self._places.is_up(record.placement.node_id):
            return ""
        # A VM whose disks cannot grow starts with those that it has.
        needs = msgspec.structs.replace(record.spec.resources, disk_gib=held.disk_gib)
        return self._reservations.shortfall(record, had=held, needs=needs)

    def scaling(self, vm_id: str) -> ScalingDecision | None:
        """Return the scaling decision for a VM's service; None if the VM is unknown or not a replica."""
        record = self._state.view.vm(vm_id)
        return None if record is None else self._scaler.count(record)

    def failover_reason(self, vm_id: str) -> str:
        """Explain what happens to a VM whose node is unreachable; empty if it is unplaced or should not run."""
        record = self._state.view.vm(vm_id)
        if record is not None and record.spec.runs_in_id:
            return self.failover_reason(record.spec.runs_in_id)
        if record is None or record.placement is None or record.spec.desired is not Desired.RUNNING:
            return ""
        if not self._places.may_fail_over(record):
            if why := self._places.restriction_blocker(record):
                return f"waiting for that node to return; {why}"
            cause = ""
            if self._places.is_pinned(record):
                cause = "it may still run there, because no other node could take it over; "
            return f"{cause}waiting for that node to return, or for: {recover_command(record.spec)}"
        if not self._state.status().has_quorum:
            return "failover needs a quorum"
        if (left_s := self._places.failover_in_s(record)) > 0:
            return f"fails over in {format_duration(left_s)} if its node stays unreachable"
        return self.pending_reason(vm_id)

    def expiry_reason(self, vm_id: str) -> str:
        """Return `LAPSED_REASON` if a local VM is down because its lease expired; otherwise empty."""
        record = self._state.view.vm(vm_id)
        if record is None or self._observer.goal(vm_id) is not Goal.LAPSED:
            return ""
        is_down = self._observer.reported(vm_id, record.spec.generation) in (
            ReportedStatus.UNDER_WAY,
            ReportedStatus.READY,
            ReportedStatus.PAUSED,
        )
        return LAPSED_REASON if is_down else ""

    def stay_reason(self, vm_id: str) -> str:
        """Explain why a VM stays on this draining node; empty if it can leave or is not here."""
        record = self._state.view.vm(vm_id)
        if self._places.cordon is not Cordon.DRAINING or record is None:
            return ""
        if record.spec.runs_in_id:
            return self.stay_reason(record.spec.runs_in_id)
        if record.placement is None:
            return (
                "it is a standby replica with volumes on this node" if self._places.parked_at(record) == self._node_id else ""
            )
        if record.placement.node_id != self._node_id:
            return ""
        is_stuck = is_retrying(record.status) and self._observer.goal(vm_id) is Goal.RUNNING and not may_begin_elsewhere(record)
        if is_stuck or not (shall_run(record) or is_idle(record)):
            return f"it is not running; to move it, first: formation vm stop {record.spec.name}"
        if why := self._places.restriction_blocker(record) or self._places.architecture_blocker(record):
            return why
        if is_idle(record):
            return self._stopped_stay_reason(record)
        if may_begin_elsewhere(record) and not record.spec.snapshots:
            return ""
        return self._migration.why_not(vm_id)

    def wait_reason(self, record: VmRecord) -> str:
        """Explain why a running VM on this draining node has no target yet; empty if it has one or is not here."""
        record = self._state.view.vm(enclosing_vm_id(record)) or record
        is_here = record.placement is not None and record.placement.node_id == self._node_id
        if self._places.cordon is not Cordon.DRAINING or not is_here or self._migration.is_requested(record.vm_id):
            return ""
        decision = self._places.decide(record)
        return "" if decision.node_id else f"{NO_TARGET_YET}{decision.why}"

    def _stopped_stay_reason(self, record: VmRecord) -> str:
        if record.spec.shares:
            return "it uses a shared directory of its node"
        if self._observer.retention.head_to_restore(record) is not None:
            return "its disks have not been restored on this node yet"
        if self._migration.is_requested(record.vm_id):
            return ""
        decision = self._places.decide(record)
        return self._migration.why_not_stopped(record) or ("" if decision.node_id else f"it is stopped, and {decision.why}")

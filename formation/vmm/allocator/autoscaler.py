"""The autoscaler of one node: computes which replicas are needed, and reports the CPU usage of local ones.

`count_replicas` has the policy, and `Meter` limits the reports. The reconciler then claims and releases replicas like any other
VM.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

import msgspec
import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import FormationError
from formation.core.event import VmUsed
from formation.core.model.activity import parse_activity, rollout_key
from formation.core.model.workload.sizing import MILLIS_PER_CPU
from formation.core.spec import VmRecord
from formation.vmm.allocator.cpu_meter import MEASURE_INTERVAL_S, Meter
from formation.vmm.allocator.replicas import Replica, ScalingDecision, count_replicas, is_let_go, policy_of, read_replica
from formation.vmm.dependencies import State
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.runtime_state import RuntimeState

log = structlog.get_logger(__name__)

# A hypervisor responds in milliseconds; a hung one must not delay measuring the others.
USE_DEADLINE_S = 2.0


class Scaler:
    """Caches scaling decisions, and measures the local replicas.

    Args:
      runtimes: the in-memory state by VM id, with the processes to measure.
      is_lost: whether a VM may fail over to another node.
    """

    def __init__(
        self, *, state: State, clock: Clock, runtimes: Mapping[str, RuntimeState], is_lost: Callable[[VmRecord], bool]
    ) -> None:
        self._is_lost = is_lost
        self._state = state
        self._clock = clock
        self._runtimes = runtimes
        self._counts: dict[tuple[str, str], ScalingDecision] | None = None
        """Cached decisions by (owner, service); None if they must be recomputed."""
        self._meters: dict[str, tuple[BootedVm, Meter]] = {}

    def invalidate(self) -> None:
        """Discard the cached decisions, because the state or the time has changed."""
        self._counts = None

    def count(self, vm: VmRecord) -> ScalingDecision | None:
        """Return the scaling decision for a VM's service; None if the VM is not a replica."""
        if vm.spec.scaling is None:
            return None
        if self._counts is None:
            self._counts = self._count_all()
        return self._counts.get((vm.owner, vm.spec.scaling.service))

    def is_needed(self, vm: VmRecord) -> bool:
        """Whether a replica should run; always True for other VMs."""
        count = self.count(vm)
        return count is None or vm.vm_id in count.needed

    def is_surplus(self, vm: VmRecord) -> bool:
        """Whether the holder should release a replica. A stopped or failed one stays where it is."""
        if vm.spec.scaling is None:
            return False
        return is_let_go(vm) or (not self.is_needed(vm) and read_replica(vm).is_able)

    async def run(self) -> None:
        """Measure the local replicas until cancelled."""
        while True:
            await trio.sleep(MEASURE_INTERVAL_S)
            for vm_id, runtime in list(self._runtimes.items()):
                vm, record = runtime.vm, self._state.view.vm(vm_id)
                if (
                    vm is not None
                    and not vm.has_ended
                    and vm.boot_ms is not None
                    and record is not None
                    and record.spec.scaling
                    and not record.spec.runs_in
                ):
                    await self._measure(record, vm)
            self._meters = {vm_id: known for vm_id, known in self._meters.items() if not known[0].has_ended}

    async def _measure(self, record: VmRecord, vm: BootedVm) -> None:
        vm_id, scaling, now_s = record.vm_id, record.spec.scaling, trio.current_time()
        assert scaling is not None
        known, meter = self._meters.get(vm_id, (None, None))
        if known is not vm or meter is None:
            status = record.status
            is_told = status.cpu_percent is not None and status.cpu_peak_percent is not None
            told = (status.cpu_percent or 0, status.cpu_peak_percent or 0) if is_told else None
            meter = Meter(told=told, now_s=now_s)
            self._meters[vm_id] = (vm, meter)
        try:
            with trio.fail_after(USE_DEADLINE_S):
                use = await vm.use()
            # Include the time spent waiting for a CPU, or replicas on a saturated host could never trigger a scale-out.
            vcpus = record.spec.effective_sizing.cpu_limit_millis / MILLIS_PER_CPU or record.spec.vcpus
            report = meter.read(use.cpu_s + use.waited_s, now_s=now_s, vcpus=vcpus, scaling=scaling)
            if report is not None:
                event = VmUsed(
                    trace_id=record.trace_id,
                    generation=record.spec.generation,
                    cpu_percent=report[0],
                    cpu_peak_percent=report[1],
                )
                await self._state.append_event(event, vm_id)
                meter.note_reported(report)
        except (FormationError, trio.TooSlowError) as exc:
            # The VM may have just exited. Otherwise the next reading covers this interval.
            log.info("vm.not_measured", vm_id=vm_id, reason=str(exc))

    def _count_all(self) -> dict[tuple[str, str], ScalingDecision]:
        services: dict[tuple[str, str], list[VmRecord]] = {}
        for vm in self._state.view.vms():
            if vm.spec.scaling is not None:
                services.setdefault((vm.owner, vm.spec.scaling.service), []).append(vm)
        now_ms = self._clock.now_ns() // NS_PER_MS
        return {key: self._count(vms, now_ms) for key, vms in services.items()}

    def _count(self, vms: list[VmRecord], now_ms: int) -> ScalingDecision:
        policy = policy_of(vms)
        if vms[0].spec.runs_in:
            # A container is placed with its app VM, so it is never on standby.
            policy = msgspec.structs.replace(policy, replicas_min=policy.replicas_max)
        rollout = self._state.view.value(vms[0].owner, rollout_key(policy.service))
        if rollout is not None and parse_activity(rollout.value).is_live(now_ms) and policy.replicas_max > 1:
            policy = msgspec.structs.replace(policy, replicas_min=max(2, policy.replicas_min))
        return count_replicas(policy, map(self._read, vms), now_ms=now_ms)

    def _read(self, vm: VmRecord) -> Replica:
        """Read a replica, treating a failed one that may fail over as standby."""
        replica = read_replica(vm)
        return replace(replica, is_able=True, node_id="") if not replica.is_able and self._is_lost(vm) else replica

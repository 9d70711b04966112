"""Scaling, as one node does it: it knows how many replicas each service needs, and tells what those here use.

The rules are `replicas`', the limits of telling `meter`'s. What follows from them is done where it is done for any VM: the
service claims what is needed, the reconciler lets go of what is not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

import structlog
import trio

from formation.core.clock import NS_PER_MS, Clock
from formation.core.errors import FormationError
from formation.core.event import VmUsed
from formation.core.spec import VmRecord
from formation.vmm.hypervisor import BootedVm
from formation.vmm.memory import Memory
from formation.vmm.meter import MEASURE_INTERVAL_S, Meter
from formation.vmm.needs import State
from formation.vmm.replicas import Count, Replica, count_replicas, is_let_go, policy_of, read_replica

log = structlog.get_logger(__name__)

# A hypervisor answers in milliseconds; one that hangs must not keep the others from being measured for long.
USE_DEADLINE_S = 2.0


class Scaler:
    """See the module.

    Args:
      memories: of the VMs that this node may hold; their processes are measured.
      is_lost: whether another node than its own may start a VM.
    """

    def __init__(
        self, *, state: State, clock: Clock, memories: Mapping[str, Memory], is_lost: Callable[[VmRecord], bool]
    ) -> None:
        self._is_lost = is_lost
        self._state = state
        self._clock = clock
        self._memories = memories
        self._counts: dict[tuple[str, str], Count] | None = None
        """By owner and service, as of the last look; None: look anew."""
        self._meters: dict[str, tuple[BootedVm, Meter]] = {}

    def look_anew(self) -> None:
        """The state may have changed, or time gone on. Until this is called, answers stay."""
        self._counts = None

    def count(self, vm: VmRecord) -> Count | None:
        """How many replicas of a VM's service are needed; None: it is none's."""
        if vm.spec.scaling is None:
            return None
        if self._counts is None:
            self._counts = self._count_all()
        return self._counts.get((vm.owner, vm.spec.scaling.service))

    def is_needed(self, vm: VmRecord) -> bool:
        """Whether a VM shall run as far as its service is concerned: always, if it is none's replica."""
        count = self.count(vm)
        return count is None or vm.vm_id in count.needed

    def is_spare(self, vm: VmRecord) -> bool:
        """Whether whoever holds a VM shall let go of it. One that was stopped, or failed, rests where it is."""
        if vm.spec.scaling is None:
            return False
        return is_let_go(vm) or (not self.is_needed(vm) and read_replica(vm).is_able)

    async def run(self) -> None:
        """Measure until cancelled."""
        while True:
            await trio.sleep(MEASURE_INTERVAL_S)
            for vm_id, memory in list(self._memories.items()):
                vm, record = memory.vm, self._state.view.vm(vm_id)
                if (
                    vm is not None
                    and not vm.has_ended
                    and vm.boot_ms is not None
                    and record is not None
                    and record.spec.scaling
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
            # What it would have used had its host had it to give: else replicas on a full host could never ask for help.
            said = meter.read(use.cpu_s + use.waited_s, now_s=now_s, vcpus=record.spec.vcpus, scaling=scaling)
            if said is not None:
                event = VmUsed(
                    trace_id=record.trace_id,
                    generation=record.spec.generation,
                    cpu_percent=said[0],
                    cpu_peak_percent=said[1],
                )
                await self._state.append_event(event, vm_id)
                meter.note_told(said)
        except (FormationError, trio.TooSlowError) as exc:
            # It may have ended just now; else the next reading covers this one's time.
            log.info("vm.not_measured", vm_id=vm_id, reason=str(exc))

    def _count_all(self) -> dict[tuple[str, str], Count]:
        services: dict[tuple[str, str], list[VmRecord]] = {}
        for vm in self._state.view.vms():
            if vm.spec.scaling is not None:
                services.setdefault((vm.owner, vm.spec.scaling.service), []).append(vm)
        now_ms = self._clock.now_ns() // NS_PER_MS
        return {key: count_replicas(policy_of(vms), map(self._read, vms), now_ms=now_ms) for key, vms in services.items()}

    def _read(self, vm: VmRecord) -> Replica:
        """One that has failed and may begin elsewhere is as good as one that stands by."""
        replica = read_replica(vm)
        return replace(replica, is_able=True, node_id="") if not replica.is_able and self._is_lost(vm) else replica

"""Property tests of the scaling policy."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from formation.core.scaling import Scaling
from formation.vmm.allocator.cpu_meter import MEASURE_INTERVAL_S, Meter
from formation.vmm.allocator.replicas import Replica, count_replicas

policies = st.builds(
    lambda low, more, target, out_s, in_s: Scaling(
        service="web",
        replicas_min=low,
        replicas_max=low + more,
        target_cpu_percent=target,
        cooldown_out_s=out_s,
        cooldown_in_s=in_s,
    ),
    st.integers(1, 6),
    st.integers(0, 14),
    st.integers(20, 95),
    st.integers(15, 120),
    st.integers(15, 240),
)
percents = st.none() | st.integers(0, 100)
replicas = st.builds(
    Replica,
    vm_id=st.uuids().map(str),
    number=st.integers(1, 20),
    node_id=st.sampled_from(["", "a", "b", "c", "d"]),
    is_able=st.booleans(),
    changed_ms=st.integers(0, 1_000_000),
    cpu_percent=percents,
    cpu_peak_percent=percents,
)


@given(policies, st.lists(replicas, max_size=20, unique_by=lambda one: one.vm_id), st.integers(0, 2_000_000))
def test_replica_count_stays_within_the_policy_limits(policy: Scaling, every: list[Replica], now_ms: int) -> None:
    """The minimum applies only if enough replicas can run. The order of the replicas is irrelevant."""
    count = count_replicas(policy, every, now_ms=now_ms)
    able = {replica.vm_id for replica in every if replica.is_able}
    assert count.needed <= able
    assert min(policy.replicas_min, len(able)) <= len(count.needed) <= policy.replicas_max
    assert count == count_replicas(policy, every[::-1], now_ms=now_ms)
    held = {replica.vm_id for replica in every if replica.is_able and replica.node_id}
    assert held <= count.needed or count.needed < held, "no replica is stopped in order to start another"


@given(policies, st.integers(3, 8), st.integers(0, 100), st.integers(0, 100), st.integers(0, 100))
def test_one_false_report_among_three_or_more_nodes_changes_nothing(
    policy: Scaling, size: int, use: int, lie: int, peak: int
) -> None:
    honest = [
        Replica(vm_id=str(n), number=n, node_id=f"n{n}", changed_ms=1, cpu_percent=use, cpu_peak_percent=use)
        for n in range(1, size + 1)
    ]
    lying = [replace(honest[0], cpu_percent=lie, cpu_peak_percent=peak), *honest[1:]]
    now_ms = 1 + 1000 * max(policy.cooldown_in_s, policy.cooldown_out_s)
    told, truth = (count_replicas(policy, every, now_ms=now_ms) for every in (lying, honest))
    assert told == truth


class Service:
    """Replicas on separate nodes that share a load evenly and use the real `Meter`."""

    def __init__(self, policy: Scaling) -> None:
        self.policy = policy
        self.now_s = 1_000.0
        self.changes: list[tuple[float, int]] = []
        self._running: dict[int, tuple[Meter, float]] = {}
        """Replica number -> (meter, CPU seconds)."""
        self._told: dict[int, tuple[int, int]] = {}
        self._changed_s = 0.0

    @property
    def size(self) -> int:
        return len(self._running)

    def step(self, load: float) -> None:
        """Advance by one measurement. `load` is the number of replicas that the work would keep busy."""
        self.now_s += MEASURE_INTERVAL_S
        for number, (meter, cpu_s) in list(self._running.items()):
            cpu_s += min(1.0, load / self.size) * MEASURE_INTERVAL_S
            said = meter.read(cpu_s, now_s=self.now_s, vcpus=1, scaling=self.policy)
            self._running[number] = (meter, cpu_s)
            if said is not None:
                self._told[number] = said
                meter.note_reported(said)
        every = [self._replica(number) for number in range(1, self.policy.replicas_max + 1)]
        needed = {int(one) for one in count_replicas(self.policy, every, now_ms=round(self.now_s * 1000)).needed}
        if needed == set(self._running):
            return
        for number in set(self._running) - needed:
            del self._running[number]
            self._told.pop(number, None)
        for number in needed - set(self._running):
            self._running[number] = (Meter(told=None, now_s=self.now_s), 0.0)
        self._changed_s = self.now_s
        self.changes.append((self.now_s, self.size))

    def _replica(self, number: int) -> Replica:
        told = self._told.get(number, (None, None))
        return Replica(
            vm_id=str(number),
            number=number,
            node_id=f"n{number}" if number in self._running else "",
            changed_ms=round(self._changed_s * 1000),
            cpu_percent=told[0],
            cpu_peak_percent=told[1],
        )


@settings(deadline=None, max_examples=80)
@given(policies, st.floats(0, 12), st.floats(0, 12))
@pytest.mark.slow
def test_replica_count_settles_under_a_constant_load(policy: Scaling, before: float, load: float) -> None:
    """The final count is enough for the load and within the dead band."""
    service = Service(policy)
    rounds = 6 * (policy.cooldown_in_s + policy.cooldown_out_s) // int(MEASURE_INTERVAL_S) + 40
    for _ in range(rounds):
        service.step(before)
    for _ in range(rounds):
        service.step(load)
    settled = len(service.changes)
    for _ in range(rounds):
        service.step(load)
    assert len(service.changes) == settled, "the replica count flaps"
    target = policy.target_cpu_percent / 100
    assert service.size == policy.replicas_max or load / service.size <= target * 1.06
    if load == 0:
        assert service.size == policy.replicas_min
    if service.size > policy.replicas_min:
        # With one replica fewer, usage would exceed four fifths of the target, minus the meter's rounding.
        assert load / (service.size - 1) >= target * 0.7 or service.size <= 2


@settings(deadline=None, max_examples=60)
@given(policies, st.lists(st.floats(0, 12), min_size=10, max_size=200))
def test_changes_are_at_least_a_cooldown_apart(policy: Scaling, loads: list[float]) -> None:
    service = Service(policy)
    for load in loads:
        service.step(load)
    for (before_s, before), (at_s, size) in zip(service.changes, service.changes[1:], strict=False):
        cooldown_s = policy.cooldown_out_s if size > before else policy.cooldown_in_s
        assert at_s - before_s >= cooldown_s

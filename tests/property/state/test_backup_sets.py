"""Whatever one faulty node writes, an honest holder's completed points and the owner's keys stay, in a bounded record."""

from __future__ import annotations

import random
from typing import Any

import pytest

from formation.core.codec import encode
from formation.core.event import ClaimReleased, CopiesPlanned, HoldersChosen, KeysSealed, PointNamed, PointsHeld, PointsLost
from formation.core.event.copies import box_id
from formation.core.model.copies import CopyPolicy, Point
from formation.state.machine.copies import retention, rules
from formation.state.machine.copies.sets import charge_of
from tests.unit.state.machine.copied_vm import CLAIM, HOLDER, OTHER, CopiedVm, box
from tests.unit.state.machine.test_apply import ADA, Chain
from tests.unit.state.replicas import node_id, verify

pytestmark = pytest.mark.slow

FAULTY = OTHER
STEP_COUNT = 150


def faulty_event(rng: random.Random, vm: CopiedVm) -> Any:
    numbers = tuple(rng.sample(vm.numbers, rng.randint(0, len(vm.numbers))))
    holders = tuple(node_id(rng.randrange(7)) for _ in range(rng.randrange(4)))
    boxes = tuple(box(rng.randbytes(rng.choice((8, 2048)))) for _ in range(rng.randrange(3)))
    # The honest holder stores rubbish too, since it cannot read it, but it does not verify it.
    points = (vm.point(FAULTY, is_verified=True), vm.point(HOLDER), vm.point(HOLDER, root=rng.choice(vm.backups.points).root))
    others = (
        CopiesPlanned(fence=vm.fence, holders=holders, sealed_keys=boxes),
        KeysSealed(sealed_keys=boxes, replaces=rng.choice(((), (box_id(box()),)))),
        PointsHeld(numbers=numbers),
        PointsLost(numbers=numbers),
        HoldersChosen(holders=holders),
        ClaimReleased(),
        CLAIM,
        CLAIM,
    )
    return rng.choice((*points, *points, *others))


def attack(seed: int) -> None:
    rng = random.Random(seed)
    vm = CopiedVm(copies=CopyPolicy(every_s=rng.choice((5, 60, 3600))))
    for _ in range(rng.randrange(1, 20)):
        assert not vm.record(is_verified=rng.random() < 0.7, after_ms=rng.choice((1000, 60_000, 1_800_000)))
    assert not vm.submit(PointNamed(number=rng.choice(vm.numbers), name="kept"))
    # The attack lasts less than half a day, so with the default rule no hour expires.
    reasons = retention.kept_reasons(vm.backups.points, vm.backups.policy, now_ms=vm.state.time_ms)
    lasting = {"named", "newest", "hourly", "daily", "verified"}
    safe: list[Point] = [point for point in vm.backups.points if lasting & set(reasons.get(point.number, ()))]
    assert not vm.write(ClaimReleased())
    assert not vm.write(CLAIM, author=FAULTY)
    other_bytes = vm.state.quotas.used(ADA)[1] - charge_of(vm.backups)

    for _ in range(STEP_COUNT):
        vm.write(faulty_event(rng, vm), author=FAULTY, after_ms=rng.choice((1, 1, 5000, 280_000)))
        backups = vm.backups
        for point in safe:
            kept = backups.point(point.number)
            assert kept is not None, f"point {point.number} was pruned"
            assert kept.root == point.root
            assert node_id(HOLDER) in kept.holders
        assert box() in backups.sealed_keys
        assert backups.head is not None
        assert backups.point(backups.head.number) is not None
        assert vm.numbers == sorted(set(vm.numbers))
        assert len(vm.numbers) < 64
        assert vm.state.quotas.used(ADA)[1] == other_bytes + charge_of(backups)
    assert len(encode(vm.backups)) <= charge_of(vm.backups) < 2 * rules.NODE_BOXES_SIZE_MAX_BYTES + 32 * 1024

    loaded = Chain(verify)
    loaded.state.load_items((*item, value) for item, value in vm.chain.items().items())
    assert loaded.state.backups.all() == vm.state.backups.all()


@pytest.mark.parametrize("seed", range(20))
def test_faulty_runner_takes_nothing_away(seed: int) -> None:
    attack(seed)


def test_the_check_fails_if_retention_keeps_the_last_point_of_each_period(monkeypatch: pytest.MonkeyPatch) -> None:
    def last_of_periods(points: list[Point], period_ms: int, count: int) -> list[Point]:
        return list({point.recorded_ms // period_ms: point for point in points}.values())[-count:]

    monkeypatch.setattr(retention, "_first_of_periods", last_of_periods)
    monkeypatch.setattr(retention, "FENCE_COUNT_MAX", 0)
    with pytest.raises(AssertionError, match="was pruned"):
        list(map(attack, range(20)))

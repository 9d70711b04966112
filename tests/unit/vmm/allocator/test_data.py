"""Which points a VM may start from, and what that means for its placement."""

import pytest

from formation.core.model.copies import BackupSet, Point, PointRef
from formation.core.model.restore_choice import start_points
from formation.core.spec import VmSpec
from formation.vmm.allocator.data import copy_ranks, data_blocker


def point(number, *holders):
    return Point(
        number=number, fence=(1, 0), root=bytes(32), taken_ms=0, recorded_ms=0, size_bytes=1, image="", holders=holders
    )


POINTS = (point(1, "a", "b"), point(2, "b"), point(3, "b", "c"))
SET = BackupSet(set_id="vm", owner="", name="db", points=POINTS)


@pytest.mark.parametrize(
    ("number", "vm_id", "expected"), [(3, "vm", [3, 2, 1]), (2, "vm", [2]), (3, "another", [3]), (4, "vm", [])]
)
def test_only_a_vms_own_newest_point_has_substitutes(number, vm_id, expected):
    assert [one.number for one in start_points(PointRef("vm", number), SET, vm_id=vm_id)] == expected


def test_holders_of_the_head_rank_first():
    ranks = copy_ranks(POINTS[::-1])
    assert ranks["b"] == ranks["c"] > ranks["a"] > 0


@pytest.mark.parametrize(
    ("up", "needs_standby", "expected"), [("", False, "a copy"), ("a", True, "the keys"), ("a", False, ""), ("ac", True, "")]
)
def test_a_failover_needs_a_reachable_holder_that_may_have_the_keys(up, needs_standby, expected):
    spec = VmSpec(name="db", image="", image_name="", vcpus=1, memory_mib=128, disk_gib=1, only_on=("c", "d"))
    why = data_blocker(POINTS[::-1], spec, is_up=set(up).__contains__, needs_standby=needs_standby)
    assert expected in why if expected else not why

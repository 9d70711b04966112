"""Which dependencies hold, and how long a VM waits for the others."""

import math

import pytest
from msgspec.structs import replace

from formation.core.model.workload.member import Condition, Dependency
from formation.core.spec import Desired, VmPhase
from formation.net.dns.index import Presence
from formation.vmm.machine.start_order import BRIEF_WAIT_S_MAX, LEVEL_COUNT_MAX, LEVEL_WAIT_S, WAIT_S_MAX, find_unmet
from tests.unit.net.zones import BOB, vm

DB = vm(1, "db")
STARTED, HEALTHY, COMPLETED = (Dependency(name="db", condition=condition) for condition in Condition)


def changed(record, **fields):
    return replace(record, spec=replace(record.spec, **fields))


def unmet(dependency, *vms, presence=Presence.DOWN, has_run=True):
    """`presence` is that of the last VM. All others are down."""
    web = changed(vm(0, "web"), depends_on=(dependency,))
    found = find_unmet(
        web, (web, *vms), has_run=lambda _: has_run, presence_of=lambda each: presence if each is vms[-1] else Presence.DOWN
    )
    return [(each.text, each.wait_s_max) for each in found]


def test_conditions_follow_the_announcement_and_not_the_status():
    met = {
        presence: [each.condition.value for each in (STARTED, HEALTHY, COMPLETED) if not unmet(each, DB, presence=presence)]
        for presence in (None, *Presence)
    }
    assert met == {None: [], Presence.DOWN: [], Presence.STARTED: ["started"], Presence.SERVING: ["started", "healthy"]}


def test_one_replica_or_stand_in_is_enough_but_not_another_owners_vm():
    assert not unmet(HEALTHY, vm(1, "db-1", service="db"), vm(2, "db-2", service="db"), presence=Presence.SERVING)
    assert not unmet(HEALTHY, DB, vm(2, "db-next", stands_in_for="db"), presence=Presence.SERVING)
    assert unmet(HEALTHY, vm(1, "db", owner=BOB), presence=Presence.SERVING)


@pytest.mark.parametrize(
    ("vms", "text", "wait_s_max"),
    [
        ((), "db to complete (it does not exist)", BRIEF_WAIT_S_MAX),
        ((changed(DB, desired=Desired.STOPPED),), "db to complete (it is not running)", BRIEF_WAIT_S_MAX),
        ((vm(1, "db", phase=VmPhase.FAILED),), "db to complete (it has failed)", BRIEF_WAIT_S_MAX),
        ((DB,), "db to complete (its node is unreachable)", WAIT_S_MAX),
    ],
)
def test_only_a_first_boot_waits_without_a_limit_and_only_if_required(vms, text, wait_s_max):
    assert unmet(COMPLETED, *vms, presence=None) == [(text, wait_s_max)]
    assert unmet(COMPLETED, *vms, presence=None, has_run=False) == [(text, math.inf)]
    assert unmet(replace(COMPLETED, is_required=False), *vms, presence=None, has_run=False) == [(text, BRIEF_WAIT_S_MAX)]


@pytest.mark.parametrize(("below", "level_count"), [("disk", 1), ("web", LEVEL_COUNT_MAX)], ids=["chain", "cycle"])
def test_a_vm_waits_longer_than_its_dependency_but_not_for_ever(below, level_count):
    db = changed(DB, depends_on=(Dependency(name=below),))
    assert unmet(STARTED, db) == [("db to start", WAIT_S_MAX + LEVEL_WAIT_S * level_count)]


def test_a_new_replica_of_a_service_that_has_run_does_not_wait_for_ever():
    old, new = (changed(vm(number, f"web-{number}", service="web"), depends_on=(COMPLETED,)) for number in (2, 3))
    (found,) = find_unmet(new, (old, new), has_run=old.vm_id.__eq__, presence_of=lambda _: None)
    assert found.wait_s_max == BRIEF_WAIT_S_MAX

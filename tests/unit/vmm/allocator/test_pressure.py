"""What a node does when memory runs short, as pure logic."""

import random

import pytest

from formation.core.model.sharing import OPEN_POLICY, Limits, SharingPolicy
from formation.vmm.allocator import pressure as rules
from formation.vmm.allocator.pressure import OVERHEAD_MIB, SETTLE_S, Relief, Remedy, VmMemory, is_low, pools_of
from formation.vmm.host.memory import HostMemory

TOTAL_MIB, OFFER_MIB = 8192, 7168


def vm(name, used_mib, *, reserved_mib=128, owner="me", may_borrow=True):
    sizes = {"used_mib": used_mib, "reserved_mib": reserved_mib, "size_mib": max(512, reserved_mib)}
    return VmMemory(vm_id=name, owner=owner, may_borrow=may_borrow, **sizes)


def step(relief, now_s, *vms, available_mib=4096, policy=OPEN_POLICY):
    pools = list(pools_of(vms, host=HostMemory(TOTAL_MIB, available_mib), offer_mib=OFFER_MIB, policy=policy))
    return [(action.remedy, action.vm.vm_id) for action in relief.step(pools, now_s=now_s)]


def test_it_reclaims_then_refuses_then_kills_the_vm_that_is_furthest_above():
    relief = Relief()
    vms = (vm("idle", 200), vm("big", 3000, reserved_mib=2500), vm("hog", 2000), vm("sized", 2500, may_borrow=False))
    assert step(relief, 0, *vms, available_mib=2000) == []
    assert step(relief, 1, *vms, available_mib=900) == [(Remedy.RECLAIM, name) for name in ("idle", "big", "hog")]
    assert [is_low(HostMemory(TOTAL_MIB, left_mib)) for left_mib in (900, 400)] == [False, True]
    assert step(relief, 2, *vms, available_mib=200) == []
    remedies = [step(relief, 1 + SETTLE_S * count, *vms, available_mib=200) for count in (1, 1.5, 2, 3)]
    assert remedies == [[(Remedy.KILL_PROCESS, "hog")], [], [(Remedy.KILL_PROCESS, "hog")], [(Remedy.KILL_VM, "hog")]]


def test_a_vm_that_gives_memory_back_is_never_killed_whole():
    relief, remedies = Relief(), []
    for now_s in range(200):
        is_full = now_s % 20 < 9
        remedies += step(relief, now_s, vm("hog", 4000 if is_full else 200), available_mib=200 if is_full else 4000)
    assert {remedy for remedy, _ in remedies} == {Remedy.RECLAIM, Remedy.KILL_PROCESS}


@pytest.mark.parametrize(("grown_mib", "remedy"), [(20, Remedy.KILL_PROCESS), (70, Remedy.KILL_VM)])
def test_a_second_process_is_killed_only_if_the_host_would_outlast_that(grown_mib, remedy):
    relief = Relief()
    assert (Remedy.KILL_PROCESS, "hog") in step(relief, 0, vm("hog", 4000), available_mib=120)
    assert step(relief, SETTLE_S / 2, vm("hog", 4000 + grown_mib), available_mib=120 - grown_mib) == [(remedy, "hog")]


def test_no_other_vm_pays_while_the_memory_of_a_dead_runaway_returns():
    relief = Relief()
    step(relief, 0, vm("hog", 3000), vm("db", 2500), available_mib=200)
    assert step(relief, SETTLE_S, vm("hog", 2400), vm("db", 2500), available_mib=200) == []
    assert step(relief, 2 * SETTLE_S, vm("hog", 2400), vm("db", 2500), available_mib=200) == [(Remedy.KILL_PROCESS, "db")]


def test_a_guest_cannot_put_off_a_kill_by_freeing_and_allocating_in_turn():
    relief = Relief()
    remedies = [step(relief, now_s, vm("hog", 3000 + now_s % 2 * 100), available_mib=200) for now_s in range(20)]
    assert remedies.index([(Remedy.KILL_PROCESS, "hog")]) == rules.RETURN_WAIT_S_MAX


def test_many_small_borrowers_do_not_leave_the_choice_to_the_kernel():
    relief, vms = Relief(), (vm("db", 2000, reserved_mib=2048), *(vm(f"s{n}", 260 + n) for n in range(15)))
    assert {remedy for now_s in range(20) for remedy, _ in step(relief, now_s, *vms, available_mib=200)} == {Remedy.RECLAIM}
    assert step(relief, 20, *vms, available_mib=100) == [(Remedy.KILL_PROCESS, "s14")]


def test_a_host_that_is_about_to_fail_does_not_wait_for_the_cache():
    assert (Remedy.KILL_PROCESS, "hog") in step(Relief(), 0, vm("hog", 4000), available_mib=50)


@pytest.mark.parametrize(
    "policy",
    [
        SharingPolicy(accounts={"friend": Limits(memory_mib=1024)}),
        SharingPolicy(accounts={"me": Limits()}, others_total=Limits(memory_mib=1024)),
    ],
)
def test_an_account_pays_for_its_own_excess(policy):
    relief, mine = Relief(), vm("mine", 3000)
    within = (mine, vm("a", 500 + OVERHEAD_MIB, owner="friend"), vm("b", 200, owner="friend"))
    assert step(relief, 0, *within, policy=policy) == []
    over = (mine, vm("a", 700 + OVERHEAD_MIB, owner="friend"), vm("b", 500 + OVERHEAD_MIB, owner="friend"))
    assert step(relief, 1, *over, policy=policy) == [(Remedy.RECLAIM, "a"), (Remedy.RECLAIM, "b")]
    assert step(relief, 1 + SETTLE_S, *over, policy=policy) == [(Remedy.KILL_PROCESS, "a")]


def test_a_lowered_limit_leaves_a_vm_its_size():
    relief, policy = Relief(), SharingPolicy(others=Limits(memory_mib=128))
    remedies = [step(relief, now_s, vm("a", 500 + OVERHEAD_MIB), policy=policy) for now_s in range(20)]
    assert [each for each in remedies if each] == [[(Remedy.RECLAIM, "a")]]


def harms_the_innocent(seed):
    rng, relief = random.Random(seed), Relief()
    shapes = [(f"vm{n}", rng.choice((128, 512, 2048)), rng.random() < 0.7) for n in range(rng.randint(1, 8))]
    for now_s in range(60):
        vms = {
            name: vm(name, rng.choice((100, 250, 2100, 4000)), reserved_mib=mib, may_borrow=may) for name, mib, may in shapes
        }
        available_mib = rng.choice((0, 200, 600, 5000))
        for remedy, name in step(relief, now_s, *vms.values(), available_mib=available_mib):
            above = {key: each.used_mib - each.reserved_mib for key, each in vms.items() if each.may_borrow}
            if above.get(name, 0) <= 0 or (remedy is not Remedy.RECLAIM and above[name] < max(above.values())):
                return True
    return False


def test_only_a_vm_above_its_reservation_is_touched(monkeypatch):
    assert not any(map(harms_the_innocent, range(100)))
    monkeypatch.setattr(rules.VmMemory, "borrowed_mib", property(lambda self: self.used_mib))
    assert any(map(harms_the_innocent, range(100)))

"""Steps of spine time cost no backup and shorten no lease."""

import pytest

from formation.core.event import VmDeleted
from formation.core.model.copies import CopyPolicy
from formation.state.machine.time_steps import GAP_MS_MAX
from tests.unit.state.machine.copied_vm import CLAIM, DAY_S, CopiedVm

STEPS_S = [365 * DAY_S, -365 * DAY_S, 5 * 3600, -5 * 3600]


def run_for(vm, duration_s):
    for _ in range(duration_s * 1000 // GAP_MS_MAX):
        vm.wait(GAP_MS_MAX // 1000)


@pytest.fixture
def vm():
    made = CopiedVm(copies=CopyPolicy(hourly=6, daily=1, keep_deleted_s=2 * 3600))
    made.state.features.record("0.3.0")
    assert not made.record()
    return made


@pytest.mark.parametrize("step_s", STEPS_S)
def test_the_backups_of_a_deleted_vm_expire_only_while_the_cluster_runs(vm, step_s):
    assert not vm.submit(VmDeleted())
    vm.wait(step_s)
    run_for(vm, 3600)
    vm.wait(-step_s)
    assert vm.numbers == [1]
    run_for(vm, 3600)
    assert vm.state.backups.is_removed(vm.vm_id)


@pytest.mark.parametrize("step_s", STEPS_S)
def test_points_with_a_wrong_date_displace_no_history(vm, step_s):
    for _ in range(5):
        run_for(vm, 3600)
        assert vm.write(CLAIM) == vm.record() == ""
    before = vm.numbers
    for each in (step_s, -step_s):
        vm.wait(each)
        assert vm.write(CLAIM) == vm.record() == ""
    assert vm.numbers[: len(before)] == before


def test_a_lease_keeps_its_remaining_time_across_a_step_back(vm):
    left_ms = vm.state.placement(vm.vm_id).expires_ms - vm.state.time_ms
    for step_s in (-DAY_S, DAY_S + 5):
        vm.wait(step_s)
        assert vm.state.placement(vm.vm_id).expires_ms - vm.state.time_ms == left_ms
    vm.wait(DAY_S)
    assert vm.state.placement(vm.vm_id) is None


def test_a_step_forward_forgets_no_intent_that_its_correction_would_revive(vm):
    seen = set(vm.state.intents.ids())
    for step_s in (DAY_S, 1, 1, -DAY_S):
        vm.wait(step_s)
    assert set(vm.state.intents.ids()) == seen != set()
    run_for(vm, 3600)
    assert not set(vm.state.intents.ids())


def test_a_checkpoint_remembers_the_last_step(vm):
    vm.wait(DAY_S)
    other = CopiedVm().state
    other.load_items([("step", "", vm.state.take_dirty()["step", ""])])
    assert other.backups.doubts(vm.state.time_ms)
    assert not other.backups.doubts(vm.state.time_ms + 7 * DAY_S * 1000)

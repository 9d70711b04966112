"""A service with a restart policy comes back by itself, however long its boots fail."""

import pytest
import trio

from formation.core.errors import HostError, NotFoundError, UnavailableError
from formation.core.event import VmDesired, VmResized
from formation.core.health import HealthCheck
from formation.core.model.workload.member import AppMember
from formation.core.spec import Desired, VmPhase
from formation.testing.host import FakeVm
from tests.sim.machines import cluster
from tests.unit.node.nodes import NO_IMAGE, eventually, requested
from tests.unit.vmm.fakes import VM, make_rig, record
from tests.unit.vmm.lifecycle.test_health_monitor import until_process
from tests.unit.vmm.lifecycle.test_pause import process
from tests.unit.vmm.lifecycle.test_problem_monitor import CRASH_LOOP, report
from tests.unit.vmm.test_service import fake_hypervisor, running, until_phase

pytestmark = pytest.mark.slow

APP = AppMember(app="shop", service="web")
FAULTS = {
    "image away": lambda rig, patch: patch.setattr(rig.pack, "faults", [UnavailableError("broken")] * 1000),
    "image missing": lambda rig, patch: patch.setattr(rig.pack, "faults", [NotFoundError("broken")] * 1000),
    "no process": lambda rig, patch: patch.setitem(rig.hypervisor.faults, "boot", [HostError("broken")] * 1000),
    "init fails": lambda _, patch: patch.setattr(FakeVm, "report_ready", lambda vm: vm.report_failed("broken")),
    "panic": lambda _, patch: patch.setattr(FakeVm, "report_ready", lambda vm: vm.crash("broken")),
    "hang": lambda _, patch: patch.setattr(FakeVm, "report_ready", lambda _: None),
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("is_first_start_of_app", [False, True])
async def test_boots_are_retried_until_the_fault_ends(fault, is_first_start_of_app, tmp_path, autojump_clock, monkeypatch):
    rig = make_rig(tmp_path, fake_hypervisor())
    rig.view.vm_records[VM] = record(app=APP if is_first_start_of_app else None)
    if not is_first_start_of_app:
        async with running(rig):
            await until_phase(rig, VmPhase.RUNNING)
        process(rig).crash("the power was cut")
        rig = make_rig(tmp_path, fake_hypervisor(rig.hypervisor.world), view=rig.view)
    with monkeypatch.context() as patch:
        FAULTS[fault](rig, patch)
        async with running(rig):
            await trio.sleep(500)
            cause = "not ready within" if fault == "hang" else "broken"
            assert any(cause in reason and "; restarting in" in reason for _, _, reason in rig.state.said)
            patch.undo()
            await until_phase(rig, VmPhase.RUNNING)
    assert "vm.failed" not in rig.state.verbs()


async def test_service_that_ends_before_it_is_ready_is_restarted_by_its_guest(tmp_path, autojump_clock):
    rig = make_rig(tmp_path, fake_hypervisor(ready=False))
    rig.view.vm_records[VM] = record(app=APP)
    async with running(rig):
        await until_phase(rig, VmPhase.BOOTING)
        await trio.sleep(1)
        first = process(rig)
        await report(rig, CRASH_LOOP)
        first.report_failed("the service ended with status 3")
        await trio.sleep(600)
        status = rig.view.vm_records[VM].status
        assert (status.phase, status.reason, first.has_ended) == (VmPhase.BOOTING, CRASH_LOOP, False)
        first.report_ready()
        await until_phase(rig, VmPhase.RUNNING)


async def test_boot_deadline_does_not_run_while_the_disk_is_full(tmp_path, autojump_clock):
    rig = make_rig(tmp_path, fake_hypervisor(ready=False))
    rig.view.vm_records[VM] = record()
    async with running(rig):
        await until_process(rig)
        first = process(rig)
        first.stall_reason = "its node's disk is full"
        await trio.sleep(300)
        first.stall_reason = ""
        await trio.sleep(100)
        first.report_ready()
        await until_phase(rig, VmPhase.RUNNING)


async def test_start_ends_the_backoff(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        nodes[0].vmm.context.hypervisor.faults["boot"] = [HostError("broken")] * 6
        nodes.worlds[0].processes[vm_id].crash("killed")
        await eventually(lambda: "7th time" in nodes.record(vm_id).status.reason, 100)
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=1), vm_id)
        await nodes.settle(vm_id, within_s=10)


async def test_vm_that_has_worked_is_retried_after_a_failover(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=15)
        with monkeypatch.context() as patch:
            FAULTS["panic"](None, patch)
            await nodes.cut_power(nodes.holder(vm_id))
            await eventually(lambda: "2nd time" in nodes.record(vm_id).status.reason, 100)
        await nodes.settle(vm_id)


async def test_service_that_keeps_running_out_of_memory_can_be_resized(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path, voters=1) as nodes:
        vm_id = await nodes.run_vm()
        monkeypatch.setattr(FakeVm, "report_ready", lambda vm: vm.report_failed("the service ran out of memory"))
        nodes.worlds[0].processes[vm_id].crash("killed")
        await eventually(lambda: "out of memory" in nodes.record(vm_id).status.reason)
        await nodes.submit(VmResized(memory_mib=1024), vm_id)
        await eventually(lambda: nodes.worlds[0].processes[vm_id].size.memory_mib == 1024)


async def test_migration_and_a_node_restart_do_not_let_a_check_stop_a_first_start(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=2) as nodes:
        check = HealthCheck(command=("missing",), interval_s=2, start_period_s=0)
        vm_id = await nodes.submit(requested(NO_IMAGE, "db", health=check))
        await eventually(lambda: "failed 3 times" in nodes.record(vm_id).status.reason)
        source = nodes.holder(vm_id)
        await nodes[source].vmm.move_vm(vm_id)
        await eventually(lambda: "live-migrated" in nodes.record(vm_id).status.reason)
        nodes.protect(vm_id)
        await nodes.kill(1 - source)
        await nodes.boot_machines(1 - source)
        await trio.sleep(20)
        assert nodes.record(vm_id).status.phase is VmPhase.BOOTING

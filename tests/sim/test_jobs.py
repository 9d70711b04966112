"""Jobs on complete nodes in virtual time. `Boots` watches the hosts, and knows nothing of the replicated state.

J1  No two guests of a job run at once.
J2  A job boots at most once between two ticks.
"""

from contextlib import asynccontextmanager

import pytest
import trio

from formation.client.vm_request import request_like
from formation.core.errors import ConflictError, DeniedError
from formation.core.event import VmDesired, VmUpdated
from formation.core.event.jobs import JobEnded, JobRequested, JobStarted
from formation.core.model.workload.guest import GuestOptions, ServiceRestart
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.runs import RunOutcome, has_completed
from formation.core.spec import Cordon, Desired, Restart, VolumeSpec
from formation.node.features.guest.attach import RunLogRequest
from formation.state.change_feed import Level
from formation.vmm.guest.run_log import RunLog
from formation.vmm.lifecycle.jobs import UNRECORDED_END
from formation.vmm.lifecycle.observer import VmObserver
from tests.sim.machines import InvariantError, cluster
from tests.unit.node.nodes import NO_IMAGE, OTHER, USER, eventually, now_ms, requested

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
EACH_MINUTE = JobSpec(schedule="* * * * *")


class Boots:
    """Records each boot on any host."""

    def __init__(self, nodes):
        self.all = []
        """(time, process)"""
        self.overlaps = []
        boots = self

        class Processes(dict):
            def __setitem__(self, vm_id, process):
                if process.request.boot_ms is None:
                    if nodes.runs_on(vm_id):
                        boots.overlaps.append(now_ms())
                    boots.all.append((now_ms(), process))
                super().__setitem__(vm_id, process)

        for world in nodes.worlds:
            world.processes = Processes()

    async def next(self, within_s=200):
        count = len(self.all)
        await eventually(lambda: len(self.all) > count, within_s)
        return self.all[-1][1]

    def check(self):
        if self.overlaps:
            raise InvariantError(f"J1: a second guest booted at {self.overlaps}")
        minutes = [at_ms // MINUTE_MS for at_ms, _ in self.all]
        if len(set(minutes)) != len(minutes):
            raise InvariantError(f"J2: two boots for one tick among {minutes}")


@asynccontextmanager
async def job_cluster(folder, job, *, voters=1, **fields):
    async with cluster(folder, voters=voters) as nodes:
        boots = Boots(nodes)
        yield nodes, boots, await nodes.submit(request_like(requested(NO_IMAGE, "job").spec, job=job, **fields))


def runs(nodes, vm_id):
    return nodes.record(vm_id).status.job.runs


async def rest(nodes, vm_id, phase="stopped"):
    await eventually(lambda: nodes.record(vm_id).status.phase == phase and not nodes.runs_on(vm_id), 200)


async def desire(nodes, vm_id, desired):
    await nodes.submit(VmDesired(desired=desired, generation=nodes.record(vm_id).spec.generation + 1), vm_id)


async def first_guest(boots):
    await eventually(lambda: boots.all)
    return boots.all[0][1]


async def test_a_job_runs_once_per_start_whatever_happens_to_its_node(tmp_path, autojump_clock):
    async with job_cluster(tmp_path, JobSpec(), restart=Restart.ALWAYS) as (nodes, boots, vm_id):
        guest = await first_guest(boots)
        await nodes.kill(0)
        guest.report_exit(0)
        await nodes.boot_machines(0)
        await rest(nodes, vm_id)
        assert has_completed(nodes.record(vm_id))
        assert nodes.record(vm_id).status.reason == "exited (0)"
        assert nodes[0].vmm.reservations.held(nodes.record(vm_id)).memory_mib == 0
        await nodes.cut_power(0)
        await nodes.boot_machines(0)
        await trio.sleep(20)
        assert (len(boots.all), has_completed(nodes.record(vm_id))) == (1, True)

        await desire(nodes, vm_id, Desired.RUNNING)
        assert not has_completed(nodes.record(vm_id))
        await nodes.settle(vm_id)
        await nodes.cut_power(0)
        await nodes.boot_machines(0)
        await rest(nodes, vm_id, "failed")

        await nodes.submit(VmUpdated(env={"FIXED": "1"}), vm_id)
        await nodes.settle(vm_id)
        await desire(nodes, vm_id, Desired.STOPPED)
        await rest(nodes, vm_id)

        await desire(nodes, vm_id, Desired.RUNNING)
        await nodes.settle(vm_id)
        boots.all[-1][1].report_exit(137, "out of memory")
        await rest(nodes, vm_id, "failed")
        await trio.sleep(20)
        assert [run.outcome for run in runs(nodes, vm_id)] == ["exited", "interrupted", "stopped", "exited"]
        assert (len(boots.all), nodes.record(vm_id).status.reason) == (4, "exited (137): out of memory")


async def test_a_hung_guest_times_out_and_a_temporary_job_is_removed(tmp_path, autojump_clock):
    async with job_cluster(tmp_path, JobSpec(timeout_s=5, remove_after_s=20)) as (nodes, _, vm_id):
        RunLog(tmp_path / "n0" / "vms", vm_id, 1).append(b"output")
        await rest(nodes, vm_id, "failed")
        assert runs(nodes, vm_id)[0].result == "exited (124): timed out"
        await eventually(lambda: nodes.record(vm_id) is None and not nodes.worlds[0].disks)
        await eventually(lambda: not (tmp_path / "n0" / "vms" / "runs" / vm_id).exists())


@pytest.mark.parametrize(("status", "phase"), [(0, "stopped"), (3, "failed")])
async def test_a_service_that_its_guest_does_not_restart_ends_the_vm(tmp_path, autojump_clock, status, phase):
    guest = GuestOptions(service_restart=ServiceRestart.NEVER)
    async with job_cluster(tmp_path, None, guest=guest, restart=Restart.ALWAYS) as (nodes, boots, vm_id):
        (await first_guest(boots)).report_exit(status)
        await rest(nodes, vm_id, phase)
        await trio.sleep(10)
        assert (nodes.record(vm_id).status.exit_status, len(boots.all)) == (status, 1)
        await desire(nodes, vm_id, Desired.RUNNING)
        await nodes.settle(vm_id)
        assert nodes.record(vm_id).status.exit_status is None


async def test_a_service_that_has_ended_does_not_run_again_after_a_power_cut_during_its_shutdown(tmp_path, autojump_clock):
    options = GuestOptions(service_restart=ServiceRestart.NEVER)
    async with job_cluster(tmp_path, None, guest=options) as (nodes, boots, vm_id):
        guest = await first_guest(boots)
        await nodes.settle(vm_id)

        async def hang(**_):
            await trio.sleep_forever()

        guest.stop = hang
        guest.report_exit(0)
        await eventually(lambda: has_completed(nodes.record(vm_id)))
        await nodes.cut_power(0)
        await nodes.boot_machines(0)
        await rest(nodes, vm_id)
        assert len(boots.all) == 1


async def test_ticks_are_skipped_while_busy_or_suspended_and_merged_after_an_outage(tmp_path, autojump_clock):
    async with job_cluster(tmp_path, EACH_MINUTE, memory_mib=4096) as (nodes, boots, vm_id):
        guest = await boots.next()
        first_ms = runs(nodes, vm_id)[0].tick_ms
        assert 0 <= boots.all[0][0] - first_ms < 2000
        with pytest.raises(ConflictError, match="has not ended"):
            await nodes.submit(JobRequested(number=2), vm_id)
        await trio.sleep(70)
        guest.report_exit(1)
        (await boots.next()).report_exit(0)
        await rest(nodes, vm_id)

        await nodes.cut_power(0)
        await trio.sleep(3 * 60)
        await nodes.boot_machines(0)
        await eventually(lambda: len(boots.all) == 3)
        boots.all[-1][1].report_exit(0)
        await rest(nodes, vm_id)

        await desire(nodes, vm_id, Desired.STOPPED)
        await trio.sleep(60)
        await desire(nodes, vm_id, Desired.RUNNING)
        hog = await nodes.run_vm("hog", memory_mib=6000)
        await eventually(lambda: "waits for room" in nodes.record(vm_id).status.reason, 70)
        await nodes.delete(hog)
        (await boots.next()).report_exit(0)
        await rest(nodes, vm_id)
        await nodes.submit(JobRequested(number=5), vm_id)
        await eventually(lambda: nodes.runs_on(vm_id))
        ticks = [run.tick_ms and (run.tick_ms - first_ms) // MINUTE_MS + 1 for run in runs(nodes, vm_id)]
        assert ticks == [1, 3, 6, 8, 0]


async def test_the_cluster_voids_what_would_run_a_tick_twice(tmp_path, autojump_clock):
    async with job_cluster(tmp_path, EACH_MINUTE, voters=2) as (nodes, boots, vm_id):
        guest, home = await boots.next(), nodes.holder(vm_id)
        tick_ms, fence = nodes[home].state.view.vm(vm_id).status.job.last_tick_ms, nodes.record(vm_id).placement.fence

        async def is_void(reason, index=home, **changes):
            event = JobStarted(**{"number": 2, "generation": 0, "tick_ms": tick_ms + 1, "fence": fence} | changes)
            with pytest.raises(ConflictError, match=reason):
                await nodes[index].state.append_event(event, vm_id, level=Level.FINAL)

        await is_void("has not ended")
        ended = JobEnded(number=1, ended_ms=0, outcome=RunOutcome.STOPPED)
        with pytest.raises(ConflictError, match="not the holder"):
            await nodes[1 - home].state.append_event(ended, vm_id, level=Level.FINAL)
        guest.report_exit(0)
        await rest(nodes, vm_id)
        await is_void("already had a run", tick_ms=tick_ms)
        await is_void("already had a run", tick_ms=tick_ms - MINUTE_MS)
        await is_void("in the future", tick_ms=tick_ms + MINUTE_MS)
        await is_void("no run was requested", tick_ms=0)
        await is_void("fence has ended", fence=(0, 0))
        await is_void("not the holder", 1 - home)

        RunLog(tmp_path / f"n{home}" / "vms", vm_id, 1).append(b"output")
        other, path = nodes.client(1 - home), f"/v1/vms/{vm_id}/run-log"
        assert (await other.get(path)).error() == (403, "denied")

        async def read_as(key):
            permit = nodes.sign(object_id=vm_id, verb="vm.attach", key=key).signed.raw
            return await nodes[1 - home].attach.read_run_log(nodes.record(vm_id), RunLogRequest(1, 3, permit))

        assert (await read_as(USER)).data == b"put"
        with pytest.raises(DeniedError, match="does not allow"):
            await read_as(OTHER)
        assert (await nodes.client(home).get(path, "run=2")).error() == (404, "not_found")


async def test_a_drain_moves_an_idle_job_with_its_data_and_a_running_one_live(tmp_path, autojump_clock):
    data = VolumeSpec(name="data", size_gib=1, path="/data")
    async with job_cluster(tmp_path, EACH_MINUTE, voters=2, volumes=(data,), failover_s=0) as (nodes, boots, vm_id):
        guest = await boots.next()
        home, row = nodes.holder(vm_id), nodes.write(vm_id)
        guest.report_exit(0)
        await rest(nodes, vm_id)
        await nodes[home].vmm.set_cordon(Cordon.DRAINING)
        await boots.next()
        await nodes.settle(vm_id)
        assert (nodes.holder(vm_id), nodes.rows(vm_id)) == (1 - home, [row])
        await nodes[home].vmm.set_cordon(Cordon.OPEN)
        await nodes[1 - home].vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: nodes.runs_on(vm_id) == [home] == [nodes.holder(vm_id)])
        nodes.worlds[home].processes[vm_id].report_exit(0)
        await rest(nodes, vm_id)
        assert [run.exit_status for run in runs(nodes, vm_id)] == [0, 0]
        boots.check()


async def suffer(folder, faults, *, voters=4):
    """Apply each fault to a job's holder around a tick, and return its runs."""
    async with job_cluster(folder, EACH_MINUTE, voters=voters, failover_s=15) as (nodes, boots, vm_id):
        await rest(nodes, vm_id)
        for fault, delay_s, outage_s in faults:
            await trio.sleep((MINUTE_MS - now_ms() % MINUTE_MS) / 1000 + delay_s)
            home = nodes.holder(vm_id)
            if fault == "partition":
                nodes.partition(home)
            else:
                await getattr(nodes, fault)(home)
            await trio.sleep(outage_s)
            nodes.partition()
            await nodes.boot_machines(home)
            await trio.sleep(10)
            for _, guest in boots.all:
                guest.report_exit(0)
            boots.check()
        (await boots.next()).report_exit(0)
        await rest(nodes, vm_id)
        boots.check()
        return runs(nodes, vm_id)


async def test_no_tick_runs_twice_under_partitions_restarts_and_failover(tmp_path, autojump_clock):
    faults = [("partition", 3, 30), ("cut_power", 3, 2), ("kill", 0.02, 2), ("partition", -0.01, 30)]
    history = await suffer(tmp_path, faults)
    assert "was lost" in history[0].reason
    assert [history[1].outcome, history[-1].outcome] == ["interrupted", "exited"]
    assert len({run.node_id for run in history}) > 1


async def test_the_checker_catches_a_node_that_resumes_an_open_run(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(VmObserver, "_may_boot_run", lambda _, record: record.status.job.open_run is not None)
    with pytest.raises(InvariantError, match="J2"):
        await suffer(tmp_path, [("cut_power", 3, 2)], voters=1)


async def test_a_finished_job_is_not_shown_as_running_while_a_wrong_clock_blocks_its_result(tmp_path, autojump_clock):
    async with job_cluster(tmp_path, JobSpec(), voters=2) as (nodes, boots, vm_id):
        guest = await first_guest(boots)
        await nodes.settle(vm_id)
        holder = nodes.holder(vm_id)
        nodes[holder].local.clock.ahead_s = -365 * 24 * 3600
        guest.report_exit(0)
        await trio.sleep(15)
        assert nodes.record(vm_id).status.job.open_run is not None
        for node in nodes.running.values():
            assert node.vm_views.phase(node.state.view.vm(vm_id)) == ("stopping", UNRECORDED_END)
        nodes[holder].local.clock.ahead_s = 0
        await rest(nodes, vm_id)
        assert has_completed(nodes.record(vm_id))

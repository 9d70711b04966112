"""VMs sleep and wake on complete nodes in virtual time."""

import pytest
import trio

from formation.core.errors import ConflictError, HostError, UnavailableError
from formation.core.event import VmDesired, VmSleepSet
from formation.core.event.volumes import VolumeCreated
from formation.core.health import HealthCheck
from formation.core.model.workload.sleep import SLOW_HINT, is_sleeping
from formation.core.spec import VolumeSpec
from formation.pack.guest import AGENT_PROGRAM, BUSYBOX_PROGRAM
from formation.testing.host import FakeVm
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.guest.activity import SILENT_CLIENT_S_MAX
from formation.vmm.lifecycle.sleeper import REQUEST_S_MAX, SAVE_RETRY_S, WAKE_ATTEMPT_COUNT_MAX
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import commit, copied_vm, desire, reason
from tests.unit.node.features.vms.test_volumes import run
from tests.unit.node.nodes import NO_IMAGE, USER, eventually, requested

pytestmark = pytest.mark.slow

AFTER_S = 20
LISTENER = "   0: 00000000:0050 00000000:0000 0A 00000000:00000000\n"
CLIENT = "   1: 0F02000A:0050 0202000A:C350 01 00000000:00000000\n"


class Guest:
    """A VM whose kernel counters the test controls."""

    def __init__(self, nodes, vm_id):
        self.nodes, self.vm_id, self.home = nodes, vm_id, nodes.holder(vm_id)
        self.world = nodes.worlds[self.home]
        self.packet_count, self.sockets = 0, LISTENER
        self.process.memory = "cache"
        self.process.guest.programs[BUSYBOX_PROGRAM] = self._busybox

    async def _busybox(self, run):
        if run.program.arguments[1] == "grep":
            await run.write(f"{self.sockets}  eth0: 1 {self.packet_count}\nIp: 2 64 {self.packet_count}\n".encode())
        return 0

    @property
    def process(self):
        return self.world.processes.get(self.vm_id)

    @property
    def vmm(self):
        return self.nodes[self.home].vmm

    @property
    def hypervisor(self):
        return self.vmm.context.hypervisor

    async def sleep(self):
        await self.vmm.guests.sleep_vm(self.vm_id)
        assert self.process is None

    async def call(self):
        """Act as a client, and return the process that serves it."""
        self.hypervisor.traffic[self.vm_id].arrive()
        await eventually(lambda: self.process is not None)
        return self.process


async def running_guest(nodes, *, after_s=0, name="db", **fields):
    guest = Guest(nodes, await nodes.run_vm(name, **fields))
    if after_s:
        await nodes.submit(VmSleepSet(sleep_after_s=after_s), guest.vm_id)
    return guest


async def test_a_vm_sleeps_only_once_it_is_idle_and_wakes_with_its_memory(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes, after_s=AFTER_S)
        for _ in range(6):
            guest.packet_count += 1
            await trio.sleep(AFTER_S - 2)
            assert guest.process is not None
        with guest.vmm.guests.keep_awake(guest.vm_id):
            await trio.sleep(3 * AFTER_S)
        await trio.sleep(AFTER_S - 2)
        assert guest.process is not None
        await eventually(lambda: is_sleeping(nodes.record(guest.vm_id)), AFTER_S)
        assert guest.process is None
        assert (await guest.call()).memory == "cache"
        await eventually(lambda: not is_sleeping(nodes.record(guest.vm_id)))
        assert nodes.record(guest.vm_id).status.phase == "running"
        await eventually(lambda: guest.process is None, 2 * AFTER_S)


async def test_guests_are_read_in_turn(tmp_path, autojump_clock):
    reading, counts = [], []

    async def read_slowly(run):
        if run.program.arguments[1] == "grep":
            reading.append(run)
            counts.append(len(reading))
            await trio.sleep(AFTER_S / 4)
            reading.remove(run)
        return 0

    async with cluster(tmp_path, voters=1) as nodes:
        guests = [await running_guest(nodes, name=name) for name in ("a", "b", "c")]
        for guest in guests:
            guest.process.guest.programs[BUSYBOX_PROGRAM] = read_slowly
            await nodes.submit(VmSleepSet(sleep_after_s=AFTER_S), guest.vm_id)
        await trio.sleep(AFTER_S)
        assert set(counts) == {1}
        await eventually(lambda: all(guest.process is None for guest in guests), 5 * AFTER_S)


async def test_a_silent_client_delays_the_sleep(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr("formation.vmm.guest.activity.SILENT_CLIENT_S_MAX", 5 * AFTER_S)
    assert SILENT_CLIENT_S_MAX > 5 * AFTER_S
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes, after_s=AFTER_S)
        guest.sockets += CLIENT
        await trio.sleep(4 * AFTER_S)
        assert guest.process is not None
        await eventually(lambda: guest.process is None, 2 * AFTER_S)


async def test_the_traffic_of_a_health_check_does_not_count(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes, after_s=AFTER_S, health=HealthCheck(port=80, interval_s=2))

        async def query_database(_run):
            guest.packet_count += 1
            return 0

        guest.process.guest.programs[AGENT_PROGRAM] = query_database
        await eventually(lambda: guest.process is None, 2 * AFTER_S)
        count = guest.packet_count
        await trio.sleep(3 * AFTER_S)
        assert (guest.process, guest.packet_count) == (None, count)
        assert count > 5


async def test_sleep_and_wake_need_no_quorum_and_survive_a_power_cut(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        guest = await running_guest(nodes, failover_s=0)
        others = set(range(4)) - {guest.home}
        await nodes.kill(*others)
        await guest.sleep()
        await nodes.cut_power(guest.home)
        await nodes.boot_machines(guest.home)
        await trio.sleep(60)
        assert guest.process is None
        assert (await guest.call()).memory == "cache"
        await guest.sleep()
        await nodes.boot_machines(*others)
        await eventually(lambda: is_sleeping(nodes.record(guest.vm_id)), 120)


async def test_a_sleeping_vm_that_has_failed_over_never_wakes_on_its_old_node(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        guest = Guest(nodes, await copied_vm(nodes))
        await guest.sleep()
        nodes.worlds[guest.home].data[guest.vm_id] = ["flushed"]
        await commit(nodes, guest.vm_id)
        assert guest.process is None
        nodes.partition(guest.home)
        await eventually(lambda: nodes.holder(guest.vm_id) != guest.home, 120)
        await nodes.settle(guest.vm_id)
        assert nodes.rows(guest.vm_id) == ["flushed"]
        guest.hypervisor.traffic[guest.vm_id].arrive()
        await trio.sleep(10)
        nodes.partition()
        with trio.fail_after(120):
            while guest.vm_id in guest.world.saved:
                assert guest.process is None
                await trio.sleep(0.05)
        assert guest.process is None


async def test_a_lease_that_lapses_and_returns_leaves_the_memory(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        guest = await running_guest(nodes, failover_s=20)
        await guest.sleep()
        others = set(range(4)) - {guest.home}
        await nodes.kill(*others)
        await trio.sleep(60)
        await nodes.boot_machines(*others)
        await trio.sleep(60)
        assert nodes.holder(guest.vm_id) == guest.home
        assert (await guest.call()).memory == "cache"


@pytest.mark.parametrize("fault", ["damaged", "no process"])
async def test_unusable_memory_boots_the_disks_whatever_the_restart_policy(tmp_path, autojump_clock, fault):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes, restart="never")
        row = nodes.write(guest.vm_id)
        await guest.sleep()
        guest.hypervisor.faults["wake"] = [HostError("no process")] * (WAKE_ATTEMPT_COUNT_MAX - 1)
        assert (await guest.call()).memory == "cache"
        await guest.sleep()
        if fault == "damaged":
            guest.world.saved[guest.vm_id] = None
        else:
            guest.hypervisor.faults["wake"] = [HostError("no process")] * WAKE_ATTEMPT_COUNT_MAX
        assert (await guest.call()).memory == ""
        await eventually(lambda: "saved memory is unusable" in reason(nodes, guest.vm_id))
        assert nodes.rows(guest.vm_id) == [row]


async def test_a_failed_save_is_reported_and_tried_again(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes, after_s=AFTER_S)
        guest.hypervisor.faults["sleep"] = [HostError("the disk is full")]
        await eventually(lambda: reason(nodes, guest.vm_id) == "it cannot sleep: the disk is full")
        assert guest.process is not None
        await eventually(lambda: is_sleeping(nodes.record(guest.vm_id)), 2 * SAVE_RETRY_S)
        assert reason(nodes, guest.vm_id) == ""


async def test_a_stop_and_a_move_wake_the_guest_first(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        guest = await running_guest(nodes)
        await guest.sleep()
        await guest.vmm.move_vm(guest.vm_id)
        await nodes.settle(guest.vm_id)
        assert not guest.world.saved
        assert nodes.worlds[nodes.holder(guest.vm_id)].processes[guest.vm_id].memory == "cache"
        guest = Guest(nodes, guest.vm_id)
        await guest.sleep()
        guest.hypervisor.faults["wake"] = [HostError("once")]
        await desire(nodes, guest.vm_id, "stopped")
        assert not guest.hypervisor.faults["wake"]
        assert not guest.world.saved
        with pytest.raises(ConflictError, match="not running"):
            await guest.vmm.guests.sleep_vm(guest.vm_id)


async def test_a_copy_delays_an_idle_vms_sleep_but_not_a_requested_one(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes, after_s=AFTER_S)
        guest.process.is_captured = True
        await trio.sleep(5 * AFTER_S)
        guest.process.is_captured = False
        await eventually(lambda: guest.process is None)
        (await guest.call()).is_captured = True
        await nodes.settle(guest.vm_id)
        await guest.sleep()


async def test_a_slow_save_continues_and_can_be_awaited_again(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes)
        save = guest.hypervisor.sleep_vm

        async def slowly(request, *, prepare):
            await prepare()
            await trio.sleep(1.5 * REQUEST_S_MAX)
            return await save(request, prepare=trio.lowlevel.checkpoint)

        guest.hypervisor.sleep_vm = slowly
        with pytest.raises(UnavailableError) as raised:
            await guest.sleep()
        assert raised.value.hint == SLOW_HINT
        await guest.sleep()


async def test_a_cancelled_request_leaves_the_guest_running(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        guest = await running_guest(nodes)
        process = guest.process
        with trio.move_on_after(0) as request:
            await guest.vmm.guests.sleep_vm(guest.vm_id)
        assert request.cancelled_caught
        await trio.sleep(60)
        assert (guest.process, reason(nodes, guest.vm_id)) == (process, "")
        await guest.sleep()


async def test_a_move_fails_if_the_guest_has_no_room_to_wake(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path) as nodes:
        guest = await running_guest(nodes)
        await guest.sleep()
        with monkeypatch.context() as patch:
            patch.setattr(guest.vmm.steps.sleeper._reservations, "wake_shortfall", lambda _: "it needs more memory")
            with pytest.raises(ConflictError, match="no room"):
                await guest.vmm.move_vm(guest.vm_id)
        await trio.sleep(60)
        assert (nodes.holder(guest.vm_id), guest.process) == (guest.home, None)
        assert (await guest.call()).memory == "cache"


@pytest.mark.parametrize("percent", [100, 25])
async def test_memory_is_overcommitted_only_by_the_setting(tmp_path, autojump_clock, percent):
    async with cluster(tmp_path, voters=1) as nodes:
        nodes[0].vmm.steps.sleeper._reserved_percent = percent
        first = await running_guest(nodes, memory_mib=6000)
        await first.sleep()
        second_id = await nodes.submit(requested(NO_IMAGE, "second", memory_mib=6000))
        await trio.sleep(20)
        assert (nodes.runs_on(second_id) == [0]) == (percent == 25)
        if percent == 100:
            return
        first.hypervisor.traffic[first.vm_id].arrive()
        await eventually(lambda: "it cannot wake: its node has no room" in reason(nodes, first.vm_id))
        await eventually(lambda: is_sleeping(nodes.record(first.vm_id)))
        assert first.hypervisor.traffic[first.vm_id].rejected_count == 1
        with pytest.raises(ConflictError, match=r"it needs 6000 ?MiB of memory|it needs 5.9"):
            await first.vmm.guests.wake_vm(first.vm_id)
        await Guest(nodes, second_id).sleep()
        assert (await first.call()).memory == "cache"
        await eventually(lambda: reason(nodes, first.vm_id) == "")
        # Its owner can always stop it.
        await nodes.submit(VmDesired(desired="stopped", generation=1), second_id)
        await eventually(lambda: nodes.record(second_id).status.phase == "stopped")


async def crowded(nodes, **fields):
    """Return a sleeping guest, and one that has taken its memory."""
    nodes[0].vmm.steps.sleeper._reserved_percent = 0
    first = await running_guest(nodes, memory_mib=6000, **fields)
    await first.sleep()
    return first, await running_guest(nodes, name="second", memory_mib=6000)


async def test_a_higher_reserved_share_does_not_let_every_vm_wake(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        first, second = await crowded(nodes)
        await second.sleep()
        await nodes.kill(0)
        await nodes.boot_machines(0)
        await eventually(lambda: nodes.record(first.vm_id).status.reserved_percent == 100)
        await second.call()
        with pytest.raises(ConflictError, match="no room"):
            await first.vmm.guests.wake_vm(first.vm_id)


async def test_a_change_that_waits_for_memory_says_so_and_keeps_the_guest(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        first, second = await crowded(nodes)
        await nodes.submit(VmDesired(desired="paused", generation=1), first.vm_id)
        await eventually(lambda: "no room" in reason(nodes, first.vm_id))
        await trio.sleep(60)
        first.hypervisor.faults["wake"] = [HostError("once")]
        await second.sleep()
        await eventually(lambda: nodes.record(first.vm_id).status.phase == "paused", 120)
        assert first.process.memory == "cache"


async def test_a_guest_that_is_unhealthy_after_a_late_wake_is_restarted(tmp_path, autojump_clock):
    async with cluster(tmp_path, voters=1) as nodes:
        nodes[0].vmm.steps.sleeper._reserved_percent = 0
        first = await running_guest(nodes, memory_mib=6000, health=HealthCheck(port=80, interval_s=2), restart="always")
        failing = first.process.guest.programs
        await first.sleep()
        second = await running_guest(nodes, name="second", memory_mib=6000)
        first.hypervisor.traffic[first.vm_id].arrive()
        await eventually(lambda: "no room" in reason(nodes, first.vm_id))
        await second.sleep()

        async def fail(_run):
            return 1

        failing[AGENT_PROGRAM] = fail
        woken = await first.call()
        await eventually(lambda: first.process not in (None, woken), 120)


async def test_deleted_vms_wake_in_turn_to_shut_down(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path, voters=1) as nodes:
        nodes[0].vmm.steps.sleeper._reserved_percent, guests, stops, stop = 0, [], [], FakeVm.stop
        for name in ("one", "two", "three"):
            await nodes.submit(VolumeCreated(name=name, size_gib=1), USER.account_id)
            volume = VolumeSpec(name=name, size_gib=1, path="/data")
            guests.append(Guest(nodes, await run(nodes, name, memory_mib=6000, volumes=(volume,), named_volumes=(name,))))
            await guests[-1].sleep()

        async def stop_slowly(vm, *, ask_guest):
            if ask_guest:
                await trio.sleep(10)
                stops.append((vm.memory, len(nodes.worlds[0].processes)))
            return await stop(vm, ask_guest=ask_guest)

        monkeypatch.setattr(FakeVm, "stop", stop_slowly)
        for guest in guests:
            await nodes.delete(guest.vm_id)
        await eventually(lambda: len(stops) == len(guests), 120)
        assert stops == [("cache", 1)] * len(guests)


async def test_a_guest_that_was_replaced_and_then_deleted_never_wakes(tmp_path, autojump_clock, monkeypatch):
    async with cluster(tmp_path) as nodes:
        guest = Guest(nodes, await copied_vm(nodes))
        await guest.sleep()
        await nodes.cut_power(guest.home)
        await eventually(lambda: nodes.holder(guest.vm_id) != guest.home, 120)
        await nodes.settle(guest.vm_id)
        # The state forgets a deleted VM once its holder has removed it.
        Guest(nodes, guest.vm_id).hypervisor.faults["remove"] = [HostError("not yet")] * 100
        await nodes.delete(guest.vm_id)
        await trio.sleep(10)
        adopt = FakeHypervisor.adopt_vm

        async def adopt_after_catching_up(hypervisor, vm_id):
            await trio.sleep(15)
            return await adopt(hypervisor, vm_id)

        monkeypatch.setattr(FakeHypervisor, "adopt_vm", adopt_after_catching_up)
        monkeypatch.setattr(FakeHypervisor, "wake_vm", lambda *_, **__: pytest.fail("the old guest was woken"))
        await nodes.boot_machines(guest.home)
        await eventually(lambda: guest.vm_id not in guest.world.saved, 120)

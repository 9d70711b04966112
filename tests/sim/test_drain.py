"""Draining and health gating on complete nodes. Only the ingress's data plane is replaced, by a counter of requests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from structlog.testing import capture_logs
from trio.abc import Clock

from formation import __version__
from formation.api.node import SET_CORDON
from formation.client.vm_request import request_like
from formation.core.codec import encode
from formation.core.errors import ConflictError, FormationError, HostError, UnavailableError
from formation.core.event import ClaimMade, Event, VmDeleted, VmDesired, VmScaled, VmUpdated
from formation.core.health import HealthCheck
from formation.core.ids import vm_id_of
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.reasons import NO_TARGET_YET, POWERED_OFF, reports_move_with_restart
from formation.core.scaling import Scaling
from formation.core.spec import Cordon, Desired, PortMap, Restart, VolumeSpec
from formation.net.rotation.announcer import NON_MEMBER_WAIT_S_MAX
from formation.net.rotation.wire import PROTOCOL, Watch
from formation.node.wiring.node import Node
from formation.p2p.router.framing import send_frame
from formation.pack.guest import AGENT_PROGRAM
from formation.state.change_feed import Level
from formation.testing.guest_agent import FakeProgram
from formation.testing.host import FakeVm
from formation.vmm.lifecycle.traffic import DRAIN_S_MAX, SHORT_DRAIN_S_MAX
from formation.vmm.migration.attempts import SHUTDOWN_COUNT_MAX
from formation.vmm.migration.wire import MOVING_TO
from tests.runner.tiers import sweep
from tests.sim.machines import cluster
from tests.unit.node.features.vms.test_restore import DATA, backups, copied_vm
from tests.unit.node.nodes import NO_IMAGE, Nodes, advertised, eventually, requested
from tests.unit.vmm.fakes import FakePack

pytestmark = pytest.mark.slow

HOLDER, INGRESS, TARGET, FOLLOWER = 0, 1, 2, 4
STOP = VmDesired(desired=Desired.STOPPED, generation=1)
# Virtual time in which every message arrives, and no limit is reached.
SOON_S = 2.0


class Requests:
    """An ingress on which every VM has a request in flight until `finished` is set."""

    def __init__(self) -> None:
        self.drained: set[str] = set()
        self.finished = trio.Event()

    async def drain(self, vm_id: str) -> None:
        self.drained.add(vm_id)
        await self.finished.wait()

    def resume(self, vm_id: str) -> None:
        self.drained.discard(vm_id)


class Shop(Nodes):
    """Four voters and a follower. The replicas run on HOLDER, and INGRESS has `requests`."""

    nursery: trio.Nursery
    requests: Requests
    ids: list[str]

    def make(self, index: int) -> Node:
        node = super().make(index)
        node.pack.resolve_image = FakePack().resolve_image
        if index == INGRESS:
            node.network.rotation.ingress = self.requests = Requests()
        return node

    def advertisement(self, index: int, node: Node) -> Event:
        return advertised(node, version=__version__)

    def guest(self, number: int = 0) -> FakeVm:
        return self.worlds[HOLDER].processes[self.ids[number]]

    def is_live(self, number: int = 0, *, at: int = INGRESS) -> bool:
        names = self[at].network.dns.zone.names
        return (machine := names.machine(self.ids[number])) is not None and names.is_live(machine)

    async def submit(self, event: Event, object_id: str = "") -> str:
        intent = self.sign(event, object_id)
        with trio.fail_after(60):
            await self[HOLDER].state.append_intent(intent, level=Level.FINAL)
        return object_id or vm_id_of(intent.digest)

    async def begin_stop(self) -> FakeVm:
        guest = self.guest()
        await self.submit(STOP, self.ids[0])
        await eventually(lambda: self.ids[0] in self.requests.drained)
        return guest


@asynccontextmanager
async def shop(folder: Path, *, count: int = 2, is_published: bool = True, **changes: Any) -> AsyncIterator[Shop]:
    nodes = Shop(folder, voters=4, observers=1, hosts=frozenset({HOLDER, TARGET}))
    async with trio.open_nursery() as nodes.nursery:
        await nodes.start(nodes.nursery, HOLDER, INGRESS, 3)
        policy = Scaling(service="web", replicas_min=count, replicas_max=count)
        if is_published:
            await nodes.submit(ClaimMade(ttl_ms=0, note="to=web:80"), "ingress/shop.example.org")
        fields = {"scaling": policy, "publish": (PortMap(80, "tcp", 0),), **changes}
        nodes.ids = [await nodes.submit(requested(NO_IMAGE, f"web-{n}", replica=n, **fields)) for n in range(1, count + 1)]
        await eventually(lambda: all(map(nodes.is_live, range(count))))
        await nodes.start(nodes.nursery, TARGET)
        await trio.sleep(SOON_S)
        yield nodes
        nodes.nursery.cancel_scope.cancel()


def answer_checks(guest: FakeVm, status: int) -> None:
    async def check(_run: FakeProgram) -> int:
        return status

    guest.guest.programs[AGENT_PROGRAM] = check


@pytest.mark.parametrize(
    "event",
    [
        STOP,
        VmDesired(desired=Desired.PAUSED, generation=1),
        VmDesired(desired=Desired.RUNNING, generation=1, boot_generation=1),
        VmUpdated(env={"VERSION": "2"}),
        VmDeleted(),
        VmScaled(scaling=Scaling(service="web", replicas_min=1, replicas_max=1)),
    ],
    ids=["stop", "pause", "restart", "update", "delete", "scale-in"],
)
async def test_a_guest_is_not_touched_until_its_requests_have_finished(
    tmp_path: Path, autojump_clock: Clock, event: Event
) -> None:
    async with shop(tmp_path) as nodes:
        number = 1 if isinstance(event, VmScaled) else 0
        guest = nodes.guest(number)
        await nodes.submit(event, nodes.ids[0])
        await trio.sleep(DRAIN_S_MAX / 2)
        assert nodes.requests.drained == {guest.vm_id}
        assert not guest.has_ended
        assert not guest.is_paused
        # Nodes without an ingress leave it out of their DNS answers too.
        assert (nodes.is_live(number, at=3), nodes.is_live(1 - number, at=3)) == (False, True)
        nodes.requests.finished.set()
        await trio.sleep(SOON_S)
        assert guest.has_ended or guest.is_paused
        assert nodes.requests.drained == (set() if guest.has_ended else {guest.vm_id})


@pytest.mark.parametrize(("count", "limit_s"), [(2, DRAIN_S_MAX), (1, SHORT_DRAIN_S_MAX)])
async def test_an_endless_request_delays_a_stop_only_until_the_limit(
    tmp_path: Path, autojump_clock: Clock, count: int, limit_s: float
) -> None:
    async with shop(tmp_path, count=count) as nodes:
        guest = await nodes.begin_stop()
        await trio.sleep(limit_s - SOON_S)
        assert not guest.has_ended
        await trio.sleep(2 * SOON_S)
        assert guest.has_ended


async def test_an_unpublished_vm_waits_for_nobody(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path, is_published=False) as nodes:
        guest = nodes.guest()
        await nodes.submit(STOP, guest.vm_id)
        await trio.sleep(SOON_S)
        assert guest.has_ended


async def test_the_previous_target_of_a_hostname_is_drained_too(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        await nodes.submit(ClaimMade(ttl_ms=0, note="to=web-2:80"), "ingress/shop.example.org")
        guest = await nodes.begin_stop()
        await trio.sleep(SOON_S)
        assert not guest.has_ended
        nodes.requests.finished.set()
        await trio.sleep(SOON_S)
        assert guest.has_ended


async def test_a_dead_ingress_node_is_not_waited_for(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        guest = await nodes.begin_stop()
        await nodes.stop(INGRESS)
        await trio.sleep(SOON_S)
        assert guest.has_ended


async def test_a_silent_peer_that_is_no_member_delays_a_drain_briefly(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        await nodes.start(nodes.nursery, FOLLOWER)
        stream = await nodes[FOLLOWER].p2p.open_stream(nodes.keys[HOLDER].node_id, PROTOCOL)
        await send_frame(stream, encode(Watch(True)))
        guest = await nodes.begin_stop()
        nodes.requests.finished.set()
        await trio.sleep(SOON_S)
        assert not guest.has_ended
        await trio.sleep(NON_MEMBER_WAIT_S_MAX)
        assert guest.has_ended


async def test_only_the_holder_can_drain_a_vm(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        nodes[3].network.rotation.announcer.begin_drain(nodes.ids[0], has_successor=False)
        await trio.sleep(SOON_S)
        assert nodes.is_live()
        assert not nodes.requests.drained


async def test_a_drain_ends_when_the_stop_is_withdrawn(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        guest = await nodes.begin_stop()
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=2), guest.vm_id)
        await eventually(lambda: nodes.is_live() and not nodes.requests.drained)
        assert not guest.has_ended


async def test_a_drain_ends_when_the_holder_dies_and_begins_again_when_it_returns(
    tmp_path: Path, autojump_clock: Clock
) -> None:
    async with shop(tmp_path) as nodes:
        guest = await nodes.begin_stop()
        await nodes.stop(HOLDER)
        await eventually(lambda: not nodes.requests.drained)
        assert not guest.has_ended
        await nodes.start(nodes.nursery, HOLDER)
        await eventually(lambda: guest.has_ended and nodes.is_live(1))


async def test_a_restarted_ingress_node_learns_of_a_drain(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        nodes.requests.finished.set()
        await nodes.submit(VmDesired(desired=Desired.PAUSED, generation=1), nodes.ids[0])
        await nodes.phase(nodes.ids[0], "paused")
        await nodes.stop(INGRESS)
        await nodes.start(nodes.nursery, INGRESS)
        await eventually(lambda: nodes.requests.drained == {nodes.ids[0]})
        await nodes.submit(VmDesired(desired=Desired.RUNNING, generation=2), nodes.ids[0])
        await eventually(lambda: nodes.is_live() and not nodes.requests.drained)


async def test_a_holder_without_the_protocol_is_judged_by_its_status(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path) as nodes:
        await nodes.stop(INGRESS)
        nodes[HOLDER].p2p._transport.unserve_stream(PROTOCOL)
        await nodes.start(nodes.nursery, INGRESS)
        await eventually(nodes.is_live)
        await nodes.submit(STOP, nodes.ids[0])
        await eventually(lambda: not nodes.is_live())


async def test_an_unhealthy_guest_is_drained_and_restarted_without_a_quorum(tmp_path: Path, autojump_clock: Clock) -> None:
    """The replicated status stays `running` throughout."""
    health = HealthCheck(port=80, interval_s=1, retries=2)
    async with shop(tmp_path, health=health, restart=Restart.ALWAYS, failover_s=0) as nodes:
        await nodes.stop(TARGET)
        await nodes.stop(3)
        guest = nodes.guest()
        answer_checks(guest, 1)
        await eventually(lambda: nodes.requests.drained == {guest.vm_id})
        assert not guest.has_ended
        nodes.requests.finished.set()
        await eventually(lambda: guest.has_ended)
        assert not nodes.is_live()
        await eventually(lambda: nodes.is_live() and not nodes.requests.drained)


async def test_an_unhealthy_guest_that_keeps_running_is_only_a_last_resort(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path, health=HealthCheck(port=80, interval_s=1, retries=2), restart=Restart.NEVER) as nodes:
        answer_checks(nodes.guest(), 1)
        await eventually(lambda: not nodes.is_live())
        assert not nodes.requests.drained
        answer_checks(nodes.guest(), 0)
        await eventually(nodes.is_live)


async def test_a_guest_serves_only_once_its_published_port_accepts(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path, is_published=False) as nodes:
        answer_checks(nodes.guest(), 1)
        await nodes.submit(ClaimMade(ttl_ms=0, note="to=web:80"), "ingress/shop.example.org")
        await trio.sleep(10)
        shown = [(await nodes.client(3).get(f"/v1/vms/{vm_id}")).json() for vm_id in nodes.ids]
        assert [(vm["phase"], vm["serving"]) for vm in shown] == [("running", False), ("running", True)]
        answer_checks(nodes.guest(), 0)
        await eventually(nodes.is_live)


async def test_a_drain_does_not_delay_the_end_of_a_lease(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path, failover_s=30, volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),)) as nodes:
        guest = nodes.guest()
        await nodes.stop(TARGET)
        await nodes.stop(3)
        await eventually(lambda: guest.vm_id in nodes.requests.drained or guest.has_ended)
        await trio.sleep(0.3)
        assert guest.has_ended
        assert trio.current_time() < guest.runs_until_s


async def test_a_failed_migration_is_undone(tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with shop(tmp_path) as nodes:
        drained_meanwhile: set[str] = set()

        async def fail(_open_channel: object, **_: object) -> int:
            drained_meanwhile.update(nodes.requests.drained)
            raise ConflictError("the copy failed")

        monkeypatch.setattr(nodes.guest(), "send", fail)
        nodes.requests.finished.set()
        with pytest.raises(FormationError, match="the copy failed"):
            await nodes[HOLDER].vmm.move_vm(nodes.ids[0])
        assert drained_meanwhile == {nodes.ids[0]}
        await eventually(lambda: nodes.is_live() and not nodes.requests.drained)


async def test_a_migrating_replica_returns_to_the_rotation_if_the_other_fails(
    tmp_path: Path, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never_answer(_open_channel, **_) -> None:
        await trio.sleep_forever()

    async with shop(tmp_path, restart=Restart.NEVER) as nodes:
        monkeypatch.setattr(nodes.guest(), "send", never_answer)
        nodes.requests.finished.set()
        nodes.nursery.start_soon(nodes[HOLDER].vmm.move_vm, nodes.ids[0])
        await eventually(lambda: nodes.requests.drained == {nodes.ids[0]})
        nodes.guest(1).crash("the kernel panicked")
        await eventually(lambda: nodes.is_live() and not nodes.requests.drained, 10)


async def test_the_last_replica_keeps_its_route_while_it_migrates(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path, count=1) as nodes:
        names = nodes[INGRESS].network.dns.zone.names
        nodes.nursery.start_soon(nodes[HOLDER].vmm.move_vm, nodes.ids[0])
        with trio.fail_after(60):
            while (machine := names.machine(nodes.ids[0])).node_id != nodes.keys[TARGET].node_id or not nodes.is_live():
                assert machine.reach.ports
                assert not nodes.requests.drained
                await trio.sleep(0.001)


async def test_a_node_drain_moves_one_replica_at_a_time(tmp_path: Path, autojump_clock: Clock) -> None:
    async with shop(tmp_path, count=3) as nodes:
        nodes.requests.finished.set()
        await nodes[HOLDER].vmm.set_cordon(Cordon.DRAINING)
        with trio.fail_after(120):
            while len(nodes.worlds[TARGET].processes) < 3 or not all(map(nodes.is_live, range(3))):
                assert sum(nodes.is_live(number, at=HOLDER) for number in range(3)) >= 2
                await trio.sleep(0.005)


@pytest.mark.deep("faults")
async def test_requests_finish_before_a_restart_and_replicas_restart_one_at_a_time(tmp_path, autojump_clock):
    async with shop(tmp_path, volumes=(DATA,)) as nodes:
        nodes.worlds[TARGET].processor = "another"
        await nodes[HOLDER].vmm.set_cordon(Cordon.DRAINING)
        await trio.sleep(DRAIN_S_MAX / 2)
        assert len(nodes.worlds[HOLDER].processes) == 2
        nodes.requests.finished.set()
        with trio.fail_after(120):
            while len(nodes.worlds[TARGET].processes) < 2:
                assert any(nodes.is_live(number, at=HOLDER) for number in range(2))
                await trio.sleep(0.005)


class UnlikeMachines:
    """A VM with data in a cluster whose machines all have different CPUs. Its guest writes a last row as it shuts down."""

    SHUTDOWN_S = 5.0

    def __init__(self, nodes, vm_id):
        self.nodes, self.vm_id, self.source = nodes, vm_id, nodes.holder(vm_id)
        for index, world in enumerate(nodes.worlds):
            world.processor = f"model {index}"
        self.others = [index for index in nodes.running if index != self.source]
        self.rows = [nodes.write(vm_id)]
        self.guest = nodes.worlds[self.source].processes[vm_id]
        self.guest.memory, self.guest.stop = "warm", self._stop
        self.is_stopping = False

    async def _stop(self, *, ask_guest):
        assert ask_guest or self.guest.is_paused or self.guest.has_ended, "the guest was killed"
        if not ask_guest:
            self.guest.crash("killed")
        elif not self.is_stopping:
            self.is_stopping = True
            # The shutdown continues if the node dies.
            self.nodes._nursery.start_soon(self._power_off)
        await self.guest.wait_exit()

    async def _power_off(self):
        await trio.sleep(self.SHUTDOWN_S)
        if not self.guest.has_ended:
            self.rows.append(self.nodes.write(self.vm_id))
            self.guest.crash(POWERED_OFF)

    @property
    def vmm(self):
        return self.nodes[self.source].vmm

    @property
    def reason(self):
        return self.nodes[self.source].state.view.vm(self.vm_id, Level.OBSERVED).status.reason

    def point_count(self):
        found = backups(self.nodes, self.vm_id)
        return found.last_number if found else 0

    async def reach(self, moment):
        with trio.fail_after(60):
            while not MOMENTS[moment](self):  # noqa: ASYNC110 - some moments last for one message
                await trio.sleep(0.001)

    async def runs_with_its_data(self):
        """Wait until the VM runs, and return its guest."""
        await self.nodes.settle(self.vm_id, 300)
        assert self.nodes.rows(self.vm_id) == self.rows
        return self.nodes.worlds[self.nodes.holder(self.vm_id)].processes[self.vm_id]

    async def runs_elsewhere(self):
        await eventually(lambda: self.nodes.holder(self.vm_id) != self.source, 300)
        return await self.runs_with_its_data()


MOMENTS = {
    "shutting down": lambda on: on.is_stopping,
    "announced": lambda on: reports_move_with_restart(on.reason),
    "first point": lambda on: on.point_count() >= 1,
    "down": lambda on: on.guest.has_ended,
    "last point": lambda on: on.point_count() >= 2,
    "handing over": lambda on: on.vmm.copies.context.ledger.get(on.vm_id).goes_to,
    "handed over": lambda on: on.nodes.holder(on.vm_id) != on.source,
}


@asynccontextmanager
async def unlike_machines(folder, *, restart=Restart.NEVER, **fields):
    async with cluster(folder) as nodes:
        yield UnlikeMachines(nodes, await nodes.run_vm(failover_s=0, volumes=(DATA,), restart=restart, **fields))


async def test_a_drain_restarts_a_guest_on_another_cpu_and_a_migration_does_not(tmp_path, autojump_clock):
    async with unlike_machines(tmp_path) as on:
        with pytest.raises(ConflictError, match="cannot take the running guest: it needs the CPU") as caught:
            await on.vmm.move_vm(on.vm_id)
        assert "formation vm stop db && formation vm migrate db; formation vm start db" in caught.value.hint
        assert await on.runs_with_its_data() is on.guest
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach("shutting down")
        assert "with a restart" in on.reason
        assert not on.vmm.why.stay_reason(on.vm_id)
        assert (await on.runs_elsewhere()).memory == ""
        assert len(on.rows) == 2
        assert not any(on.nodes[index].vmm.copies.context.hypervisor.arriving for index in on.others)
        await eventually(lambda: not on.nodes.retained_rows())


@pytest.mark.parametrize("number", sweep([2, 0, 1], "faults"))
async def test_a_drain_prefers_the_node_on_which_the_guest_keeps_running(tmp_path, autojump_clock, number):
    async with unlike_machines(tmp_path) as on:
        on.nodes.worlds[on.others[number]].processor = on.nodes.worlds[on.source].processor
        await on.vmm.set_cordon(Cordon.DRAINING)
        assert (await on.runs_elsewhere()).memory == "warm"
        assert on.nodes.holder(on.vm_id) == on.others[number]


@pytest.mark.parametrize("cause", sweep(["old targets", "accelerator", "no migration"], "faults"))
async def test_a_drain_restarts_a_guest_whatever_prevents_its_migration(tmp_path, autojump_clock, cause):
    async def reject(*_, **__):
        rejected.append(cause)
        raise HostError("the target node rejected the guest")

    rejected = []
    async with unlike_machines(tmp_path) as on:
        if cause == "old targets":
            on.guest.send = reject
            for index in on.others:
                on.nodes.versions[index] = "0.3.0"
                await on.nodes.kill(index)
                await on.nodes.boot_machines(index)
            await trio.sleep(10)
        else:
            change = {"name": "fake/kvm"} if cause == "accelerator" else {"features": frozenset()}
            on.guest.capabilities = replace(on.guest.capabilities, **change)
        await on.vmm.set_cordon(Cordon.DRAINING)
        assert (await on.runs_elsewhere()).memory == ""
        assert len(rejected) == (len(on.others) if cause == "old targets" else 0)


@pytest.mark.parametrize("moment", sweep(list(MOMENTS), "faults"))
@pytest.mark.parametrize("fault", sweep(["kill", "cut_power"], "faults"))
@pytest.mark.parametrize("victim", ["source", "target"])
async def test_a_move_with_a_restart_survives_the_death_of_either_node(tmp_path, autojump_clock, victim, fault, moment):
    """A node returns only if it may hold the lease. Otherwise the VM must do without it."""
    # A guest that loses its power before it is asked to stop has crashed, so its restart policy decides.
    crashes = (victim, fault) == ("source", "cut_power") and moment in ("announced", "first point")
    async with unlike_machines(tmp_path, restart=Restart.ON_FAILURE if crashes else Restart.NEVER) as on:
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach("announced")
        (target,) = (index for index in on.others if f"to n{index} " in on.reason)
        await on.reach(moment)
        dead = on.source if victim == "source" else target
        await getattr(on.nodes, fault)(dead)
        await trio.sleep(SOON_S)
        if on.nodes.holder(on.vm_id) == dead or moment == "handing over":
            await on.nodes.boot_machines(dead)
        await on.runs_elsewhere()


@pytest.mark.parametrize("moment", sweep(["shutting down", "announced", "down"], "faults"))
async def test_a_vm_runs_on_its_node_again_after_an_uncordon(tmp_path, autojump_clock, moment):
    async with unlike_machines(tmp_path) as on:
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach(moment)
        await on.vmm.set_cordon(Cordon.OPEN)
        await trio.sleep(2 * on.SHUTDOWN_S)
        assert (await on.runs_with_its_data() is on.guest) == (moment == "announced")
        assert on.nodes.holder(on.vm_id) == on.source


@pytest.mark.deep("faults")
async def test_a_vm_boots_again_if_the_quorum_is_lost_during_its_shutdown(tmp_path, autojump_clock):
    async with unlike_machines(tmp_path) as on:
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach("shutting down")
        await on.nodes.kill(*on.others)
        await eventually(lambda: on.guest.has_ended and on.nodes.runs_on(on.vm_id) == [on.source], 60)
        assert on.nodes.rows(on.vm_id) == on.rows


@pytest.mark.deep("faults")
async def test_a_vm_with_copies_and_failover_restarts_with_its_last_write(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        on = UnlikeMachines(nodes, await copied_vm(nodes, every_s=60))
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.runs_elsewhere()
        await eventually(lambda: not nodes.retained_rows(), 120)


@pytest.mark.deep("faults")
async def test_a_sleeping_guest_is_woken_and_shut_down_for_its_move(tmp_path, autojump_clock):
    async with unlike_machines(tmp_path, publish=(PortMap(80, "tcp", 0),)) as on:
        del on.guest.stop
        await on.vmm.guests.sleep_vm(on.vm_id)
        assert on.vm_id in on.nodes.worlds[on.source].saved
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach("announced")
        woken = on.nodes.worlds[on.source].processes[on.vm_id]
        await on.runs_elsewhere()
        assert await woken.wait_exit() == POWERED_OFF


@pytest.mark.deep("faults")
async def test_a_guest_keeps_running_if_its_target_could_not_boot_it(tmp_path, autojump_clock):
    async def fail(*_, **__):
        raise HostError("nobody has the image")

    async with unlike_machines(tmp_path) as on:
        for index in on.others:
            on.nodes[index].pack.resolve_image = fail
        await on.vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: "nobody has the image" in on.vmm.why.stay_reason(on.vm_id))
        assert await on.runs_with_its_data() is on.guest


async def test_a_guest_keeps_running_while_another_program_has_its_port_on_the_target(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr("formation.net.service.is_port_free", lambda *_: True)
    async with unlike_machines(tmp_path, publish=(PortMap(80, "tcp", 8080),)) as on:
        monkeypatch.setattr("formation.net.service.is_port_free", lambda *_: False)
        await on.vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: "8080/tcp is already in use" in on.vmm.why.stay_reason(on.vm_id))
        assert await on.runs_with_its_data() is on.guest


@pytest.mark.deep("faults")
async def test_the_target_reserves_capacity_while_the_guest_is_down(tmp_path, autojump_clock):
    async with unlike_machines(tmp_path) as on:

        def reserved():
            promises = (on.nodes[index].vmm.reservations.promises().get(on.nodes.keys[index].node_id) for index in on.others)
            return [one.memory_mib for one in promises if one and one.memory_mib]

        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach("shutting down")
        assert reserved() == [on.guest.request.memory_mib]
        await on.vmm.set_cordon(Cordon.OPEN)
        await eventually(lambda: not reserved(), 90)


async def test_a_restarted_node_does_not_take_the_shutdown_for_the_guests_own_choice(tmp_path, autojump_clock):
    async with unlike_machines(tmp_path) as on:
        await on.vmm.set_cordon(Cordon.DRAINING)
        await on.reach("shutting down")
        await on.nodes.kill(on.source)
        await on.nodes.boot_machines(on.source)
        await on.vmm.set_cordon(Cordon.OPEN)
        assert not on.guest.has_ended
        await on.guest.wait_exit()
        assert await on.runs_with_its_data() is not on.guest


@pytest.mark.parametrize("way", sweep(["restart", "live"], "faults"))
async def test_a_drain_passes_over_a_target_on_which_another_program_has_the_port(tmp_path, autojump_clock, monkeypatch, way):
    def is_port_free(*_):
        return f"{MOVING_TO}{best.name}" not in on.reason

    monkeypatch.setattr("formation.net.service.is_port_free", lambda *_: True)
    async with unlike_machines(tmp_path, publish=(PortMap(80, "tcp", 8080),)) as on:
        if way == "live":
            for index in on.others:
                on.nodes.worlds[index].processor = on.nodes.worlds[on.source].processor
        best = on.vmm.why._places.pick(on.nodes.record(on.vm_id), "")
        monkeypatch.setattr("formation.net.service.is_port_free", is_port_free)
        await on.vmm.set_cordon(Cordon.DRAINING)
        assert (await on.runs_elsewhere()).memory == ("warm" if way == "live" else "")
        assert on.nodes.record(on.vm_id).placement.node_id != best.node_id


async def test_a_failing_drain_restarts_a_guest_only_twice(tmp_path, autojump_clock, monkeypatch):
    shutdowns = []

    async def fail_while_down(_copies, vm_id, target):
        if not on.nodes.runs_on(vm_id):
            shutdowns.append(target)
            raise UnavailableError("the disks are busy")

    async with unlike_machines(tmp_path) as on:
        monkeypatch.setattr("formation.vmm.migration.restart.send_point", fail_while_down)
        await on.vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: "the disks are busy" in on.vmm.why.stay_reason(on.vm_id), 300)
        await on.runs_with_its_data()
        assert len(shutdowns) == SHUTDOWN_COUNT_MAX


async def test_a_drain_says_why_no_node_has_room_and_continues_once_one_has(tmp_path, autojump_clock):
    async with unlike_machines(tmp_path) as on:
        for index in on.others:
            await on.nodes.client(index).post(SET_CORDON.path, b'{"cordon": "cordoned"}')
        await trio.sleep(2)
        await on.vmm.set_cordon(Cordon.DRAINING)
        shown = on.nodes[on.source].vm_views.show(on.nodes.record(on.vm_id))
        assert shown["reason"].startswith(NO_TARGET_YET)
        assert "cordoned" in shown["reason"]
        assert not shown["stays"]
        await on.nodes.client(on.others[0]).post(SET_CORDON.path, b'{"cordon": "open"}')
        await on.runs_elsewhere()


async def test_a_job_moves_to_another_cpu_when_its_run_has_ended(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        spec = requested(NO_IMAGE, "job", failover_s=0, volumes=(DATA,), restart=Restart.NEVER).spec
        vm_id = await nodes.submit(request_like(spec, job=JobSpec()))
        await nodes.settle(vm_id)
        on = UnlikeMachines(nodes, vm_id)
        await on.vmm.set_cordon(Cordon.DRAINING)
        await eventually(lambda: "when its run has ended" in on.vmm.why.stay_reason(on.vm_id))
        assert not on.guest.has_ended
        on.guest.crash(POWERED_OFF)
        await eventually(lambda: on.nodes.holder(on.vm_id) != on.source, 120)


@pytest.mark.parametrize("restarted", ["source", "target"])
async def test_a_move_waits_for_a_node_that_has_just_restarted(tmp_path, autojump_clock, restarted):
    async def connect_soon(nodes):
        await trio.sleep(0.5)
        nodes.partition()

    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        source = nodes.holder(vm_id)
        target = next(index for index in nodes.running if index != source)
        absent = source if restarted == "source" else target
        await nodes.kill(absent)
        nodes.partition(absent)
        await nodes.boot_machines(absent)
        await trio.sleep(2)
        nodes._nursery.start_soon(connect_soon, nodes)
        target_id = nodes.keys[target].node_id
        assert not nodes[source].local.liveness.is_live(target_id)
        assert await nodes[source].vmm.move_vm(vm_id, target_id) == target_id


async def test_an_invalid_move_is_rejected_without_waiting_for_a_target(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        other = next(index for index in nodes.running if index != nodes.holder(vm_id))
        await nodes.kill(other)
        nodes.partition(other)
        await nodes.boot_machines(other)
        await trio.sleep(2)
        with trio.fail_after(0.1), pytest.raises(FormationError):
            await nodes[other].vmm.move_vm(vm_id)


async def test_a_round_of_copying_just_after_a_move_is_no_failure(tmp_path, autojump_clock):
    async with cluster(tmp_path) as nodes:
        vm_id = await copied_vm(nodes, every_s=5)
        source = nodes[nodes.holder(vm_id)].vmm
        job = source.copies.copier._entries[vm_id].job
        with capture_logs() as logs:
            await source.move_vm(vm_id)
            for _ in range(20):
                job.wake()
                await trio.sleep(0.01)
        assert {each["event"] for each in logs if each["event"] in ("copy.failed", "copy.interrupted")} == {"copy.interrupted"}
        assert source.copies.copier.statistics.failure_count == 0

"""Whole nodes whose clocks are wrong by hours or years, and are then corrected."""

from contextlib import asynccontextmanager, nullcontext

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from formation import __version__
from formation.client.transport.consistency import parse_times_ms
from formation.core.clock import NS_PER_MS
from formation.core.errors import ConflictError, QuorumError
from formation.core.event import NodeAdmitted, ValuePut
from formation.core.model.copies import BackupSet, CopyPolicy
from formation.core.spec import VolumeSpec
from formation.state.change_feed import Level
from formation.state.driver.clocks import ClockWatch
from formation.state.machine.quota import Quotas
from tests.sim.machines import cluster
from tests.sim.nodes.run import play_story
from tests.sim.test_jobs import EACH_MINUTE, job_cluster, rest, runs
from tests.unit.node.nodes import OTHER, USER, advertised, eventually
from tests.unit.vmm.copies.test_keeping import point

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

HOUR_S = 3600
YEAR_S = 365 * 24 * HOUR_S
DEEP = pytest.mark.deep("seeds")
ERRORS_S = [YEAR_S, *(pytest.param(each, marks=DEEP) for each in (-YEAR_S, 3 * HOUR_S, -3 * HOUR_S, 90, -50 * YEAR_S))]
# (voters, other members, the nodes with the wrong clock)
SHAPES = [
    (1, 1, (0,)),
    (2, 0, (1,)),
    *(pytest.param(*each, marks=DEEP) for each in ((1, 0, (0,)), (1, 1, (1,)), (3, 0, (0,)), (3, 0, (0, 1)))),
]


@asynccontextmanager
async def members(folder, voters, others=0, version=__version__):
    async with cluster(folder, voters=voters, observers=others, old=range(voters) if version != __version__ else ()) as nodes:
        for index in range(voters, voters + others):
            await nodes[0].state.append_event(NodeAdmitted(), nodes.keys[index].node_id, level=Level.FINAL)
        await trio.sleep(3)
        await advertise(nodes, version)
        yield nodes


async def advertise(nodes, version=__version__, **fields):
    for index, node in nodes.running.items():
        nodes.versions[index] = version
        await node.state.append_event(advertised(node, version=version, **fields), node.key.node_id)
    await trio.sleep(3)


async def set_clocks(nodes, indices, ahead_s, *, restarts=False):
    await nodes.kill(*indices * restarts)
    for index in indices:
        nodes.ahead_s[index] = ahead_s
        if not restarts:
            nodes[index].local.clock.ahead_s = ahead_s
    await nodes.boot_machines(*indices)
    await trio.sleep(1)


async def put(nodes, index, value):
    """Write as a client on that machine would, and check that a write that is reported as done has had its effect."""
    node = nodes[index]
    await trio.sleep(0.01)
    intent = nodes.sign(ValuePut(value=value), f"{USER.account_id}/note", created_ms=node.local.clock.now_ns() // NS_PER_MS)
    await node.submitter.submit(intent.signed.raw)
    assert node.state.view.value(USER.account_id, "note", Level.FINAL).value == value


async def try_puts(nodes):
    for index in list(nodes.running):
        try:
            await put(nodes, index, b"during %d" % index)
        except (ConflictError, QuorumError) as exc:
            assert "clock" in exc.message  # noqa: PT017 - the write may also succeed


async def check_recovered(nodes):
    await trio.sleep(20)
    await advertise(nodes, public_address="192.0.2.9")
    for index, node in nodes.running.items():
        await put(nodes, index, b"after %d" % index)
        assert abs(node.state.status().spine_time_ms - node.local.clock.now_ns() // NS_PER_MS) < 2000
        assert {each.public_address for each in node.state.view.nodes(Level.FINAL)} == {"192.0.2.9"}
        assert node.state.is_settled
        assert node.state.clocks.problem() is None


@pytest.mark.parametrize("restarts", [True, pytest.param(False, marks=DEEP)])
@pytest.mark.parametrize(("voters", "others", "wrong"), SHAPES)
@pytest.mark.parametrize("error_s", ERRORS_S)
async def test_writes_and_leases_work_again_once_the_clock_is_right(tmp_path, voters, others, wrong, error_s, restarts):
    async with members(tmp_path, voters, others) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        nodes.protect(vm_id)
        await put(nodes, 0, b"before")
        await set_clocks(nodes, wrong, error_s, restarts=restarts)
        await advertise(nodes, public_address="192.0.2.1")
        assert {each.public_address for each in nodes[0].state.view.nodes()} == {"192.0.2.1"}
        await try_puts(nodes)
        await set_clocks(nodes, wrong, 0, restarts=restarts)
        await check_recovered(nodes)
        await eventually(
            lambda: 0 < nodes.record(vm_id).placement.expires_ms - nodes[0].local.clock.now_ns() // NS_PER_MS <= 300_000, 90
        )


@pytest.mark.parametrize(("voters", "others", "wrong"), SHAPES)
async def test_an_upgrade_repairs_a_cluster_that_an_earlier_version_left_in_the_future(
    tmp_path, monkeypatch, voters, others, wrong
):
    async def compare_nothing(_):
        pass

    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(ClockWatch, "compare", compare_nothing)
        async with members(tmp_path, voters, others, version="0.2.0") as nodes:
            for error_s in (YEAR_S, 0):
                await set_clocks(nodes, wrong, error_s, restarts=True)
                await advertise(nodes, "0.2.0")
            with pytest.raises(QuorumError, match="nothing was written"):
                await put(nodes, wrong[0], b"lost")
            earlier_version.undo()
            await set_clocks(nodes, tuple(nodes.running), 0, restarts=True)
            await advertise(nodes)
            await trio.sleep(20)
            await check_recovered(nodes)


@DEEP
async def test_a_vm_with_failover_keeps_running_on_a_voter_whose_clock_is_ahead(tmp_path):
    async with members(tmp_path, 3) as nodes:
        vm_id = await nodes.run_vm(failover_s=20, volumes=(VolumeSpec(name="data", size_gib=1, path="/data"),))
        nodes.protect(vm_id)
        await set_clocks(nodes, (nodes.holder(vm_id),), YEAR_S)
        await trio.sleep(60)
        assert nodes.runs_on(vm_id) == [nodes.holder(vm_id)]


@DEEP
@pytest.mark.parametrize(("voters", "others"), [(1, 0), (1, 1), (2, 0)])
@pytest.mark.parametrize("has_lost_time", [False, True])
async def test_a_machine_without_a_clock_runs_its_vm_through_the_correction(tmp_path, voters, others, has_lost_time):
    """It boots three days behind: at the time of its last shutdown, or before the cluster's time."""
    behind_s = -72 * HOUR_S if has_lost_time else 0
    async with members(tmp_path, voters, others) as nodes:
        vm_id = await nodes.run_vm(failover_s=0)
        holder, indices = nodes.holder(vm_id), tuple(nodes.running)
        await nodes.cut_power(*indices)
        nodes.ahead_s.update(dict.fromkeys(indices, behind_s + 72 * HOUR_S) | {holder: behind_s})
        await nodes.boot_machines(*indices)
        await eventually(lambda: nodes.runs_on(vm_id) == [holder], 120)
        nodes.protect(vm_id)
        await set_clocks(nodes, (holder,), behind_s + 72 * HOUR_S)
        await trio.sleep(400)
        await check_recovered(nodes)
        assert nodes.runs_on(vm_id) == [holder]


async def test_an_idle_cluster_expires_backups_but_not_for_the_month_that_it_was_off(tmp_path):
    async with members(tmp_path, 1) as nodes:
        state = nodes[0].state.replica.state
        policy = CopyPolicy(keep_deleted_s=HOUR_S)
        state.backups.force(
            BackupSet(
                set_id="vm", owner=USER.account_id, name="db", policy=policy, points=(point(1),), deleted_ms=state.time_ms
            )
        )
        for idle_s in range(0, HOUR_S + 1, 900):
            assert state.backups.get("vm") is not None
            nodes[0].local.clock.ahead_s = 30 * 24 * HOUR_S + idle_s
            await trio.sleep(10)
        assert state.backups.is_removed("vm")


@pytest.mark.parametrize("hlc", [(1 << 64) - 1, pytest.param((1 << 63) - 1, marks=DEEP)])
async def test_a_member_that_dates_a_block_at_the_end_of_time_stops_nobody(tmp_path, hlc):
    async with members(tmp_path, 1, 1) as nodes:
        nodes[1].state.replica.lanes.next_hlc = lambda _: hlc
        await advertise(nodes)
        await set_clocks(nodes, (0,), 0, restarts=True)
        await put(nodes, 0, b"after")


async def test_doctor_and_status_name_the_voter_whose_clock_differs(tmp_path):
    async with members(tmp_path, 2) as nodes:
        await set_clocks(nodes, (1,), 3 * HOUR_S + 30)
        text = "this host's clock is 3h00m behind that of n1"
        with pytest.raises(QuorumError, match=text):
            await put(nodes, 0, b"late")
        assert text in [finding.text for finding in nodes[0].diagnostics.check().values() if finding.mark == "fail"]
        assert text in [warning["text"] for warning in nodes[0].status.summary()["warnings"]]


async def test_a_commutative_write_that_the_final_order_voids_is_an_error(tmp_path, monkeypatch):
    async with cluster(tmp_path, voters=1) as nodes:
        monkeypatch.setattr(Quotas, "charge", lambda *_, **__: "over quota")
        with pytest.raises(ConflictError, match="over quota"):
            await put(nodes, 0, b"too much")


@pytest.mark.parametrize("error_s", [YEAR_S, pytest.param(-3 * HOUR_S, marks=DEEP)])
async def test_a_schedule_follows_the_clock_and_repeats_no_tick(tmp_path, error_s):
    async with job_cluster(tmp_path, EACH_MINUTE) as (nodes, boots, vm_id):
        for ahead_s in (0, error_s, 0):
            nodes[0].local.clock.ahead_s = ahead_s
            with trio.fail_after(130):
                (await boots.next()).report_exit(0)
            await rest(nodes, vm_id)
            assert 0 <= nodes[0].local.clock.now_ns() // NS_PER_MS - runs(nodes, vm_id)[-1].tick_ms < 70_000
        assert len({run.tick_ms for run in runs(nodes, vm_id)}) == 3


@pytest.mark.parametrize("behind_s", [2, pytest.param(25, marks=DEEP)])
def test_a_client_whose_clock_is_behind_loses_no_write(behind_s):
    async def story(world, user):
        await world.found()
        terminal = user._terminal
        await terminal.run(lambda cloud: cloud.put("colour", b"red"), 0)
        terminal.time = lambda: terminal.time_ns() / 1e9 - behind_s
        await terminal.run(lambda cloud: cloud.put("colour", b"blue"), 0)
        assert world[0].state.view.value(USER.account_id, "colour").value == b"blue"

    play_story(story, node_count=1)


def test_a_client_whose_clock_is_ahead_costs_no_later_write():
    async def story(world, user):
        await world.found()
        terminal, node = user._terminal, world[0]
        node.submitter.latest.note(OTHER.account_id, node.local.now_ms() + 50_000, now_ms=node.local.now_ms())
        for error_s, value in ((10, b"red"), (0, b"blue")):
            terminal.time = lambda error_s=error_s: terminal.time_ns() / 1e9 + error_s
            await terminal.run(lambda cloud, value=value: cloud.put("colour", value), 0)
        assert node.state.view.value(USER.account_id, "colour").value == b"blue"

    play_story(story, node_count=1)


@given(st.text("a=, 19-²٣"))
def test_a_malformed_list_of_times_hides_no_valid_item(text):
    assert parse_times_ms(f"{text}, own=7")["own"] == 7


@pytest.mark.parametrize(("behind_s", "is_written"), [(2, True), (45, False)])
def test_a_slow_client_loses_no_write_to_one_through_another_node(behind_s, is_written):
    async def story(world, user):
        await world.found()
        terminal = user._terminal
        await terminal.run(lambda cloud: cloud.put("colour", b"red"), 0)
        terminal.time = lambda: terminal.time_ns() / 1e9 - behind_s
        with nullcontext() if is_written else pytest.raises(QuorumError, match=r"nothing was written.*machine's clock"):
            await terminal.run(lambda cloud: cloud.put("colour", b"blue"), 1)
        assert world[1].state.view.value(USER.account_id, "colour").value == (b"blue" if is_written else b"red")

    play_story(story, node_count=2)

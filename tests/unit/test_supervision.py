"""Restarts of tasks, and the record of their faults."""

from itertools import pairwise

import pytest
import trio
from structlog.testing import capture_logs

from formation.supervision import RECOVERY_S, Faults, Service, contain, supervise

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def fail():
    await trio.lowlevel.checkpoint()
    raise KeyError("a secret")


async def test_the_pause_grows_up_to_a_limit_and_shrinks_after_a_good_run(task_faults):
    starts_s, faults = [], Faults()

    async def run():
        starts_s.append(trio.current_time())
        await trio.sleep(100 if len(starts_s) == 10 else 0)
        if len(starts_s) < 11:
            await fail()

    with faults.collecting(), capture_logs() as logs:
        await supervise("graphs", run)
    assert [later - earlier for earlier, later in pairwise(starts_s)] == [0.5, 1, 2, 4, 8, 16, 32, 60, 60, 100.5]
    assert [(fault.task, fault.count, fault.error_type) for fault in faults.recent()] == [("graphs", 10, "KeyError")]
    assert [entry["count"] for entry in logs] == [1, 8, 9, 10]
    assert task_faults.read() == "graphs: KeyError\n" * 10
    await trio.sleep(RECOVERY_S)
    assert (faults.recent(), faults.total_count) == ([], 10)


@pytest.mark.parametrize("wrap", [supervise, contain])
async def test_outside_a_node_an_error_propagates(wrap):
    with pytest.raises(KeyError):
        await wrap("graphs", fail)


async def test_an_error_during_cancellation_is_no_fault_and_causes_no_restart():
    async def run():
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError

    with (faults := Faults()).collecting(), trio.move_on_after(1) as scope:
        await supervise("graphs", run)
    assert (scope.cancelled_caught, faults.total_count) == (True, 0)


async def test_a_service_fails_its_first_start_but_is_retried_once_it_was_ready(task_faults):
    steps = ["refused", "fails", "refused", "works"]

    async def run(*, task_status):
        if (step := steps.pop(0)) == "refused":
            raise OSError
        task_status.started()
        if step == "fails":
            await fail()

    with Faults().collecting():
        async with trio.open_nursery() as nursery:
            with pytest.raises(OSError):
                await Service("DNS", run).start(nursery)
            await Service("DNS", run).start(nursery)
    assert (steps, task_faults.read()) == ([], "DNS: KeyError\nDNS: OSError\n")


async def test_a_nodes_process_also_contains_the_errors_below_a_system_task(task_faults):
    Faults().collect_everywhere()
    trio.lowlevel.spawn_system_task(contain, "stream", fail)
    await trio.sleep(1)
    assert task_faults.read() == "stream: KeyError\n"

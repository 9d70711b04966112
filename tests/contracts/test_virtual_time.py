"""A run in virtual time depends only on its seed."""

import secrets
import time

import pytest
import trio

from tests.runner.virtual_time import virtual_time
from tests.sim.machines import cluster


def run_seeded(seed, function, *arguments):
    with virtual_time(seed):
        return trio.run(function, *arguments)


async def race():
    order = []
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(trio.to_thread.run_sync, order.append, number)
    return order, secrets.token_hex()


def test_the_seed_decides_the_order_of_tasks_and_random_bytes():
    first, again, other = (run_seeded(seed, race) for seed in (1, 1, 2))
    assert first == again
    assert first[0] != other[0]
    assert first[1] != other[1]


class Steps(list):
    """A trio instrument that records which task runs when."""

    __hash__ = object.__hash__

    def before_task_step(self, task):
        self.append((trio.current_time(), task.coro.__qualname__))


async def fail_over(directory):
    trio.lowlevel.add_instrument(steps := Steps())
    async with cluster(directory) as nodes:
        vm_id = await nodes.run_vm(failover_s=20)
        await nodes.cut_power(nodes.holder(vm_id))
        await nodes.settle(vm_id)
        return hash(tuple(steps))


@pytest.mark.slow
def test_complete_nodes_repeat_every_step(tmp_path_factory):
    first, again, other = (run_seeded(seed, fail_over, tmp_path_factory.mktemp("nodes")) for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.usefixtures("autojump_clock")
async def test_a_blocking_call_takes_no_time():
    with trio.fail_after(0.001):
        await trio.to_thread.run_sync(time.sleep, 0.02)
    assert trio.current_time() == 0


async def test_a_blocking_call_can_wait_for_the_clock_and_be_cancelled(autojump_clock):
    limiter, times_s = trio.CapacityLimiter(1), []

    def work():
        while True:
            trio.from_thread.run(trio.sleep, 10)
            times_s.append(trio.from_thread.run_sync(trio.current_time))
            assert limiter.borrowed_tokens == 1

    with trio.move_on_after(25):
        await trio.to_thread.run_sync(work, limiter=limiter)
    assert (times_s, limiter.borrowed_tokens) == ([10, 20], 0)

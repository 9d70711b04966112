"""The store's thread."""

import threading

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from formation.state.driver.worker import Worker


async def test_calls_share_a_thread_that_survives_errors_and_ends_on_close():
    worker = Worker("test")
    for _ in range(2):
        thread = await worker.run(threading.current_thread)
        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 / 0)
        assert await worker.run(threading.current_thread) is thread is not threading.current_thread()
        worker.close()
        thread.join(60)
        assert not thread.is_alive()


async def test_cancellation_waits_for_the_running_call_and_starts_no_other():
    worker, may_end, results = Worker("test"), threading.Event(), []

    async def call_twice():
        results.append(await worker.run(may_end.wait))
        await worker.run(results.clear)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call_twice)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        may_end.set()
    worker.close()
    assert results == [True]

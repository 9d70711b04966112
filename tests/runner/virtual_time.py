"""The `autojump_clock` fixture, which runs a trio test in virtual time from a seed. It replaces pytest-trio's.

The clock jumps as soon as all tasks wait, so it would race a real thread. A call of `trio.to_thread.run_sync` therefore runs in
a greenlet of the calling task, and takes no virtual time. The seed decides the order of tasks and the bytes of `os.urandom`.
"""

import contextvars
import os
import random
from contextlib import contextmanager, nullcontext
from functools import partial

import greenlet
import outcome
import pytest
import trio
from trio._core import _run
from trio.testing import MockClock


@pytest.fixture
def autojump_clock(request):
    """Virtual time. `--seed N` chooses another order of tasks."""
    with virtual_time(request.config.getoption("seed")) as clock:
        yield clock


@contextmanager
def virtual_time(seed):
    """Make `trio.run` use the yielded clock, and depend only on the seed."""
    clock, entropy = MockClock(autojump_threshold=0), random.Random(f"entropy {seed}")
    with pytest.MonkeyPatch.context() as patch:
        # pytest-trio passes on only a clock that is an argument of the test, and not one from `usefixtures`.
        patch.setattr(_run, "SystemClock", lambda: clock)
        patch.setattr(_run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr(_run, "_r", random.Random(seed))
        patch.setattr(os, "urandom", entropy.randbytes)
        # The source of `secrets` and `random.SystemRandom`.
        patch.setattr(random, "_urandom", entropy.randbytes)
        patch.setattr(trio.to_thread, "run_sync", _run_in_greenlet)
        # `trio.Path` has imported the function by name.
        patch.setattr("trio._path.run_sync", _run_in_greenlet)
        patch.setattr("formation.state.driver.worker.Worker.run", lambda _, call: _run_in_greenlet(call))
        patch.setattr(trio.from_thread, "run", _await_in_task)
        patch.setattr(trio.from_thread, "run_sync", lambda call, *args, **_: call(*args))
        patch.setattr(trio.from_thread, "check_cancelled", partial(_await_in_task, trio.lowlevel.checkpoint_if_cancelled))
        yield clock


async def _run_in_greenlet(call, *args, limiter=None, **_):
    await trio.lowlevel.checkpoint()
    async with limiter or nullcontext():
        worker = greenlet.greenlet(call)
        worker.gr_context = contextvars.copy_context()
        result = worker.switch(*args)
        while not worker.dead:
            result = worker.switch(await outcome.acapture(result))
        return result


def _await_in_task(call, *args, **_):
    return greenlet.getcurrent().parent.switch(partial(call, *args)).unwrap()


def pytest_addoption(parser):
    parser.addoption("--seed", type=int, default=0, help="the seed of tests in virtual time")

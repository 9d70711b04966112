"""A pytest plugin that makes a timeout cancel a trio test's tasks.

pytest-timeout raises from a signal handler. Inside trio's loop that abandons all tasks. Their finalizers break later tests,
and print thousands of lines after the list of failures.
"""

import signal
from functools import partial

import pytest
import trio

# After this, a test that blocks the loop or ignores the cancellation is interrupted wherever it is.
CANCEL_TIMEOUT_S = 20
TIMERS = {signal.SIGALRM: signal.ITIMER_REAL, signal.SIGPROF: signal.ITIMER_PROF}


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer():
    result = yield
    for number, timer in TIMERS.items():
        if signal.getitimer(timer)[0]:
            signal.signal(number, partial(_cancel_tasks, signal.getsignal(number)))
    return result


def _cancel_tasks(fail, number, frame):
    if not trio.lowlevel.in_trio_run():
        fail(number, frame)
        return
    signal.signal(number, fail)
    signal.setitimer(TIMERS[number], CANCEL_TIMEOUT_S)
    # trio cancels all tasks if this call raises, and then raises TrioInternalError from it.
    trio.lowlevel.current_trio_token().run_sync_soon(fail, number, frame)

"""A forked process that takes over if the command is killed, as when its terminal closes."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def standby(take_over: Callable[[], None]) -> Iterator[None]:
    """Call `take_over` in a forked process unless the block ends normally. That process shares this one's locks."""
    reading, writing = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    if not (pid := os.fork()):
        try:
            os.close(writing)
            _detach()
            if not os.read(reading, 1):
                take_over()
        finally:
            os._exit(0)
    os.close(reading)
    try:
        yield
        with suppress(OSError):
            os.write(writing, b".")
    finally:
        os.close(writing)
        os.waitpid(pid, 0)


def _detach() -> None:
    os.setsid()
    # Unlike an ignored signal, a handler is not inherited by the node.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    nothing = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(nothing, fd)

"""The loop in which the client and the command line wait for something on a node."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from formation.client.connections import CURRENT_TRACKER
from formation.core.errors import UnavailableError

T = TypeVar("T")

# The node responds from memory, and a guest takes seconds to boot.
POLL_INTERVAL_S = 0.25
# For what a node does at once, such as applying a change.
SHORT_INTERVAL_S = 0.1
# Long enough for the upgrade of a node, during which its VMs keep running.
ABSENCE_S_MAX = 120.0


def poll(
    read: Callable[[], T],
    *,
    timeout_s: float = math.inf,
    interval_s: float = POLL_INTERVAL_S,
    pause: Callable[[], None] | None = None,
) -> Iterator[T]:
    """Yield the result of `read` at least once, and again and again until the timeout. The node may restart meanwhile.

    Args:
      pause: passes the time between two reads in place of the interval, for a caller that knows better when to read.

    Raises:
      UnavailableError: the node is unreachable at the timeout, or has been for `ABSENCE_S_MAX`.
    """
    seen_s = time.monotonic()
    deadline_s = seen_s + timeout_s
    while True:
        try:
            value = read()
        except UnavailableError:
            is_cancelled = (tracker := CURRENT_TRACKER.get()) is not None and tracker.is_over
            if is_cancelled or time.monotonic() >= min(deadline_s, seen_s + ABSENCE_S_MAX):
                raise
        else:
            yield value
            if (seen_s := time.monotonic()) >= deadline_s:
                return
        if pause is None:
            time.sleep(interval_s)
        else:
            pause()

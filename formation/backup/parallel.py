"""A bounded, ordered map over threads. Hashing, compression and file I/O release the GIL."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import TypeVar

# More threads would take cores from the guests, and outrun most disks.
THREAD_COUNT_MAX = 4
# Enough to keep the threads busy while one of them waits for the disk.
AHEAD_COUNT = 32

T = TypeVar("T")
R = TypeVar("R")


@contextmanager
def map_in_threads(function: Callable[[T], R], items: Iterable[T], *, ahead_count: int = AHEAD_COUNT) -> Iterator[Iterator[R]]:
    """Provide the results in order. When the block ends, no call is running and no further one starts.

    Args:
      ahead_count: the most items that are started before the caller takes their results.
    """
    core_count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    # The additional thread uses the core of one that waits for the disk.
    pool = ThreadPoolExecutor(min(THREAD_COUNT_MAX, core_count + 1), thread_name_prefix="backup")

    def results() -> Iterator[R]:
        queued: deque[Future[R]] = deque()
        for item in items:
            queued.append(pool.submit(function, item))
            if len(queued) >= ahead_count:
                yield queued.popleft().result()
        while queued:
            yield queued.popleft().result()

    try:
        yield results()
    finally:
        pool.shutdown(cancel_futures=True)

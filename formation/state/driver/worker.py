"""A thread for frequent, short calls that block.

`trio.to_thread.run_sync` takes three scheduler rounds and renames its thread twice, which costs more CPU than a commit. Here
the caller waits for an eventfd, in one round.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from typing import TypeVar

import trio

T = TypeVar("T")


class Worker:
    """Runs one call at a time. The thread starts with the first call, and ends with `close`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._done_fd: int | None = None

    async def run(self, call: Callable[[], T]) -> T:
        """Return the result of a call, or raise its exception. Cancellation waits for the call to end."""
        results: list[T] = []
        errors: list[BaseException] = []

        def job() -> None:
            try:
                results.append(call())
            except BaseException as exc:  # noqa: BLE001 - raised in the caller
                errors.append(exc)

        await trio.lowlevel.checkpoint_if_cancelled()
        if self._done_fd is None:
            self._done_fd = self._start()
        self._jobs.put(job)
        with trio.CancelScope(shield=True):
            await trio.lowlevel.wait_readable(self._done_fd)
        os.eventfd_read(self._done_fd)
        if errors:
            raise errors.pop()
        return results[0]

    def close(self) -> None:
        """End the thread. No call may be running."""
        self._jobs.put(None)
        self._jobs, self._done_fd = SimpleQueue(), None

    def _start(self) -> int:
        done_fd = os.eventfd(0)
        Thread(target=_serve, args=(self._jobs, done_fd), name=self._name, daemon=True).start()
        return done_fd


def _serve(jobs: SimpleQueue[Callable[[], None] | None], done_fd: int) -> None:
    while (job := jobs.get()) is not None:
        job()
        # A job may hold a whole snapshot.
        del job
        os.eventfd_write(done_fd, 1)
    os.close(done_fd)

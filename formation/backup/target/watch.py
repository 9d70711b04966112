"""Tells a target that hangs from one that is slow, and keeps its callers from hanging with it.

Each call runs in a daemon thread, which the caller can abandon. While a call is overdue, the target is probed. One that
responds to the probes is only slow.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, TypeVar

from formation.backup.target.storage import Disk, Storage
from formation.core.errors import UnavailableError
from formation.core.units import KIB

T = TypeVar("T")

OVERDUE_S = 5.0
# A transfer is not overdue at this rate, because a probe may wait behind it.
RATE_MIN_BYTES_PER_S = 128 * KIB
PROBE_TIMEOUT_S = 25.0
PROBE_EVERY_S = 15.0
# Half an hour: a frozen file system responds to probes for ever.
PROBE_COUNT_MAX = 120
TICK_S = 0.1
# For each location. Closing a storage ends its calls, unless the kernel cannot interrupt them.
ABANDONED_COUNT_MAX = 16

_abandoned: dict[Future[Any], str] = {}


class SilentTargetError(UnavailableError):
    """A target does not respond."""

    def __init__(self, location: str) -> None:
        super().__init__(f"{location} does not respond", hint="check its disk or its server, and the network")


class Watched:
    """Implements `Storage` on top of another. Once it is closed, or its target hangs, all calls fail."""

    def __init__(self, inner: Storage) -> None:
        self.location, self._inner = inner.location, inner
        self._is_closed = self._is_silent = False

    def list(self, folder: str) -> dict[str, int]:
        """See `Storage`."""
        return self._call(partial(self._inner.list, folder))

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Storage`."""
        return self._call(partial(self._inner.read, path, offset, size_bytes), size_bytes)

    def read_starts(self, files: Mapping[str, int]) -> Sequence[bytes]:
        """See `Storage`."""
        return self._call(partial(self._inner.read_starts, files), sum(files.values()))

    def write(self, path: str, pieces: Sequence[bytes]) -> None:
        """See `Storage`."""
        self._call(partial(self._inner.write, path, pieces), sum(map(len, pieces)))

    def copy(self, source: str, destination: str, paths: Sequence[str]) -> bool:
        """See `Storage`."""
        return self._call(partial(self._inner.copy, source, destination, paths))

    def delete(self, path: str) -> None:
        """See `Storage`."""
        self._call(partial(self._inner.delete, path))

    def probe(self) -> Disk | None:
        """See `Storage`."""
        return self._call(self._inner.probe)

    def prepare(self, *, may_create: bool) -> tuple[str, ...]:
        """See `Storage`."""
        return self._call(partial(self._inner.prepare, may_create=may_create))

    def close(self) -> None:
        """See `Storage`."""
        self._is_closed = True
        self._inner.close()

    def _call(self, work: Callable[[], T], size_bytes: int = 0) -> T:
        self._check_open()
        if tuple(_abandoned.values()).count(self.location) >= ABANDONED_COUNT_MAX:
            raise SilentTargetError(self.location)
        call = _start(work)
        probe: Future[Any] = call
        try:
            patience_s = OVERDUE_S + size_bytes / RATE_MIN_BYTES_PER_S
            for _ in range(PROBE_COUNT_MAX):
                if self._wait([call], patience_s):
                    return call.result()
                probe, patience_s = _start(self._inner.probe), PROBE_EVERY_S
                if not self._wait([call, probe], PROBE_TIMEOUT_S):
                    break
            self._is_silent = True
            self.close()
            raise SilentTargetError(self.location)
        finally:
            for future in {call, probe}:
                _abandoned[future] = self.location
                future.add_done_callback(_abandoned.pop)

    def _wait(self, futures: Sequence[Future[Any]], timeout_s: float) -> bool:
        """Return whether one of them ends in time. It counts ticks, so a stall of this process is not blamed on the target."""
        for _ in range(round(timeout_s / TICK_S)):
            done, _ = wait(futures, TICK_S, "FIRST_COMPLETED")
            self._check_open()
            if done:
                return True
        return False

    def _check_open(self) -> None:
        if self._is_silent:
            raise SilentTargetError(self.location)
        if self._is_closed:
            raise UnavailableError("the transfer was interrupted", hint="try again")


def _start(work: Callable[[], T]) -> Future[T]:
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as exc:  # noqa: BLE001 - the caller raises it
            future.set_exception(exc)

    # Python waits for the threads of an executor when it exits.
    threading.Thread(target=run, name="target", daemon=True).start()
    return future

"""Keeps concurrent imports from counting on the same free space."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.units import format_size
from formation.pack.store.blobs import DISK_RESERVE_BYTES

Needs = Callable[[], Mapping[str, int]]
"""Returns the bytes that an import has yet to write, by layer, so that a shared layer counts once. It may block."""


class SpaceReservations:
    """The space that a node's running imports still need in its cache."""

    def __init__(self) -> None:
        self._running: list[Needs] = []
        self._checking = trio.Lock()

    @asynccontextmanager
    async def reserved(self, needs: Needs, directory: Path, *, what: str) -> AsyncIterator[None]:
        """Reserve space for the block. Raises HostError if `what` does not fit beside the others, and may raise OSError."""
        async with self._checking:
            await trio.to_thread.run_sync(_check, needs, tuple(self._running), directory, what)
            self._running.append(needs)
        try:
            yield
        finally:
            self._running.remove(needs)


def _check(needs: Needs, running: Sequence[Needs], directory: Path, what: str) -> None:
    free_bytes = max(0, shutil.disk_usage(directory).free - DISK_RESERVE_BYTES)
    own = needs()
    others = {layer: size for each in running for layer, size in each().items() if layer not in own}
    own_bytes, other_bytes = sum(own.values()), sum(others.values())
    if own_bytes > max(0, free_bytes - other_bytes):
        reserved = f", of which other pulls need {format_size(other_bytes)}" if other_bytes else ""
        raise HostError(
            f"not enough disk space for {what}: it needs at least {format_size(own_bytes)}, and {directory} has "
            f"{format_size(free_bytes)} available{reserved}",
            hint="free some space, as with formation image prune, or set node.cache_dir to a directory on another disk",
        )

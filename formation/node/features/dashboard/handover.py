"""Carries a confirmed recovery across the restart with which the node takes its cluster over."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import trio

from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_file
from formation.node.features.dashboard.sessions import Identity

FILE_NAME = "dashboard-recovery.json"
# The restart takes seconds. A confirmation must not start anything long after its owner has left.
LIFETIME_MS = 15 * 60_000


class HandedOver(msgspec.Struct, frozen=True, kw_only=True):
    """A recovery whose owner has answered."""

    task_id: str
    identity: Identity
    confirmed: tuple[str, ...]
    network_id: str
    """That of the cluster without a quorum."""
    stored_ms: int


class Handover:
    """The file that has it."""

    def __init__(self, data_dir: Path, *, network_id: str, now_ms: Callable[[], int]) -> None:
        self._path, self._network_id, self._now_ms = data_dir / FILE_NAME, network_id, now_ms

    async def store(self, task_id: str, identity: Identity, confirmed: tuple[str, ...]) -> None:
        """Raises HostError."""
        stored = HandedOver(
            task_id=task_id, identity=identity, confirmed=confirmed, network_id=self._network_id, stored_ms=self._now_ms()
        )
        with disk_errors(self._path):
            await trio.to_thread.run_sync(partial(replace_durably, self._path, encode_file(stored), mode=0o600))

    async def take(self) -> HandedOver | None:
        """Remove the recovery, and return it if the takeover has just happened."""
        with suppress(UnreadableFileError, OSError):
            stored = await trio.to_thread.run_sync(partial(read_file, self._path, HandedOver, fix=""))
            if stored is not None:
                await trio.to_thread.run_sync(self._path.unlink)
                if stored.network_id != self._network_id and abs(self._now_ms() - stored.stored_ms) < LIFETIME_MS:
                    return stored
        return None

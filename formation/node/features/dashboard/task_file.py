"""Keeps the dashboard's actions across a restart of the node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from formation.api.dashboard import Beginning, Failure, Result, Step
from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_list
from formation.node.features.dashboard.sessions import Identity

log = structlog.get_logger(__name__)

FILE_NAME = "dashboard-actions.json"


class StoredTask(msgspec.Struct, frozen=True, kw_only=True):
    """An action, without the texts of its form."""

    id: str
    identity: Identity
    kind: str
    app: str
    is_confirmed: bool
    warnings: list[Step]
    beginning: Beginning | None
    result: Result | None
    error: Failure | None
    ended_ms: int


class TaskFile:
    """An action must work on a full disk too, so errors are only logged."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        self._lock = trio.Lock()

    async def read(self) -> list[StoredTask]:
        """Return the stored tasks."""
        try:
            return await trio.to_thread.run_sync(partial(read_list, self._path, "tasks", StoredTask, fix=""))
        except UnreadableFileError as exc:
            log.warning("dashboard.actions_unreadable", error=exc.message)
            return []

    async def write(self, tasks: Callable[[], Sequence[StoredTask]]) -> None:
        """Store the tasks as they are once earlier writes have ended."""
        async with self._lock:
            try:
                with disk_errors(self._path):
                    await trio.to_thread.run_sync(
                        partial(replace_durably, self._path, encode_file({"tasks": tasks()}), mode=0o600)
                    )
            except HostError as exc:
                log.warning("dashboard.actions_not_saved", error=exc.message)

"""One target while the node runs: its state, its connection, and whose turn it is."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio
from msgspec.structs import replace

from formation.api.backups import BackupProgress
from formation.backup.target.record import SavedFolder
from formation.backup.target.watch import SilentTargetError
from formation.core.errors import ConflictError, FormationError, NotFoundError
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.settings import AppResult, Health, StoredTarget

# Jobs that follow each other share their logins, of which `ufw limit` counts those within 30 s.
IDLE_S_MAX = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class AppFolders:
    """The host folders that an app's records name."""

    records: frozenset[tuple[str, int]]
    """The names and sizes of the app's record files, as the target listed them."""
    folders: tuple[SavedFolder, ...]
    is_complete: bool
    """Whether every record could be read."""


@dataclass(slots=True)
class Entry:
    """Only the job whose turn it is may change `target` or use the connection."""

    target: StoredTarget
    folder: Path
    """The directory of all targets."""
    status: BackupProgress = field(default_factory=BackupProgress)
    deleting: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(1))
    """Taken to delete from the target, and by a restore to prevent that."""
    lending: trio.Lock = field(default_factory=trio.Lock)
    """Taken to read for the repair of another target."""
    attempts: dict[str, deque[frozenset[str]]] = field(default_factory=dict)
    """Maps each app to the packs that its latest failed backups needed."""
    app_folders: dict[Path, AppFolders] = field(default_factory=dict)
    """Caches what `Visit.saved_folders` has read, by the path of the app's index."""
    is_scheduled: bool = False
    is_removed: bool = False
    _turn: trio.Lock = field(default_factory=trio.Lock)
    _scopes: list[trio.CancelScope] = field(default_factory=list)
    _connection: Connection | None = None
    _used_s: float = 0.0
    _silence_count: int = 0

    @property
    def cache(self) -> Path:
        """The directory for what this node knows of the current disk."""
        return self.folder / self.target.cache_name

    def update(self, **changes: Any) -> None:
        """Change fields of the target."""
        self.target = replace(self.target, **changes)

    def update_result(self, app: str, **changes: Any) -> None:
        """Change fields of an app's result."""
        self.update(apps=self.target.apps | {app: replace(self.target.apps.get(app, AppResult()), **changes)})

    def update_health(self, app: str, **changes: Any) -> None:
        """Change fields of an app's health."""
        self.update(health=self.target.health | {app: replace(self.target.health.get(app, Health()), **changes)})

    def connect(self) -> Connection:
        """Return an open connection."""
        if self._connection is None or self._connection.is_closed:
            self._connection = Connection(self.target.access)
        return self._connection

    def disconnect(self) -> None:
        """Close the connection, if there is one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def disconnect_if_idle(self) -> None:
        """Close a connection that no job has used lately."""
        if not self._turn.locked() and trio.current_time() - self._used_s >= IDLE_S_MAX:
            self.disconnect()

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Interrupt the block with an error if the target is changed or removed."""
        self._scopes.append(scope := trio.CancelScope())
        try:
            with scope:
                yield
        finally:
            self._scopes.remove(scope)
        if scope.cancelled_caught:
            raise ConflictError(f"target {self.target.name} was changed meanwhile", hint="try again")

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for the earlier jobs. If the target hangs for one of them, fail without waiting for it again."""
        silence_count = self._silence_count
        with self.unchanged():
            async with self._turn:
                if self.is_removed:
                    raise NotFoundError(f"target {self.target.name} was removed", hint="formation backup target list")
                if silence_count != self._silence_count:
                    raise SilentTargetError(self.target.access.location)
                try:
                    yield
                except FormationError as exc:
                    self.disconnect()
                    if isinstance(exc, SilentTargetError):
                        self._silence_count += 1
                    raise
                finally:
                    self.status, self._used_s = {}, trio.current_time()

    @asynccontextmanager
    async def seized(self) -> AsyncIterator[None]:
        """Take the turn without waiting for the other jobs, which may take days."""
        for scope in self._scopes:
            scope.cancel()
        self.disconnect()
        async with self._turn:
            yield

"""Verifies and prunes the folders at a target. The caller has the target's lock.

A snapshot stays as long as a record names it, so folders follow the retention of their apps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from formation.backup.folders.refill import Refill, Version
from formation.backup.folders.repository import ResticRepository, known_repositories
from formation.backup.target.record import AppBackup, FolderRepository, SavedFolder, WriterKey
from formation.backup.target.storage import TargetFullError
from formation.core.errors import FormationError, HostError
from formation.node.features.backups.folders.serving import TargetConnection
from formation.node.queries.local import LocalNode

TakePiece = Callable[[bytes], Awaitable[None]]
Donor = Callable[[str, Sequence[Version], TakePiece], Awaitable[None]]
"""Takes the last three arguments of `lend_files`."""


class OwnTarget(Protocol):
    """A target of this node."""

    @property
    def id(self) -> str:
        """The name of its directory on this node."""

    @property
    def key(self) -> WriterKey:
        """The key with which this node writes to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FolderHealth:
    """The result of a verification."""

    damaged: frozenset[str]
    """The ids of the snapshots that cannot be restored whole."""
    read_bytes: int
    size_bytes: int


async def verify_folders(
    local: LocalNode, connection: TargetConnection, target: OwnTarget, saved: Iterable[SavedFolder], *, share: float
) -> FolderHealth:
    """Look for lost files, and read the next share of the stored data. `saved` comes from all of the writer's records."""
    damaged, read_bytes, size_bytes = set[str](), 0, 0
    for known, snapshots in _by_repository(saved).values():
        repository = await open_repository(local, connection, target, known)
        read_bytes += await connection.run(repository.verify, share)
        damaged |= await connection.run(repository.damaged, snapshots)
        size_bytes += repository.size_bytes
    return FolderHealth(damaged=frozenset(damaged), read_bytes=read_bytes, size_bytes=size_bytes)


async def repair_folders(
    local: LocalNode, connection: TargetConnection, target: OwnTarget, saved: Iterable[SavedFolder], donor: Donor
) -> None:
    """Complete the damaged snapshots from another target."""
    for known, snapshots in _by_repository(saved).values():
        repository = await open_repository(local, connection, target, known)
        damaged = await connection.run(repository.damaged, snapshots)
        if not damaged or not (files := await connection.run(repository.lost_files, damaged)):
            continue
        refill = await connection.run(repository.begin_refill, files)
        try:
            await donor(known.name.partition(".")[2], files, partial(_store_piece, connection, refill))
        finally:
            with trio.CancelScope(shield=True):
                await connection.run(repository.end_refill, refill)


async def _store_piece(connection: TargetConnection, refill: Refill, piece: bytes) -> None:
    await connection.run(refill.take, piece)


async def lend_files(
    local: LocalNode, connection: TargetConnection, target: OwnTarget, source: str, files: Sequence[Version], take: TakePiece
) -> None:
    """Read files for the repair of another target. `source` is the part of a repository's name after its writer."""
    repository = await open_repository(local, connection, target, FolderRepository(name=f"{target.key.writer}.{source}"))
    await connection.run(repository.lend, files, partial(trio.from_thread.run, take))


async def prune_folders(
    local: LocalNode,
    connection: TargetConnection,
    target: OwnTarget,
    saved: Iterable[SavedFolder],
    *,
    is_urgent: bool = False,
) -> None:
    """Forget the snapshots that `saved` does not name. Their data goes at once if `is_urgent`, and otherwise within a day."""
    own = (name for name in known_repositories(_cache(local, target)) if name.startswith(target.key.writer))
    unused = {name: (FolderRepository(name=name), set[str]()) for name in own}
    for known, snapshots in (unused | _by_repository(saved)).values():
        repository = await open_repository(local, connection, target, known)
        await connection.run(repository.prune, snapshots, now_ms=local.now_ms(), is_urgent=is_urgent)


def folder_failure(backup: AppBackup) -> FormationError | None:
    """Return the error of a backup that lacks files of a folder which it should have."""
    if not (failed := [folder for folder in backup.folders if folder.error]):
        return None
    causes = "; ".join(f"cannot back up {folder.path}: {folder.error}" for folder in failed)
    error = TargetFullError if any(folder.is_target_full for folder in failed) else HostError
    return error(f"{causes}; the rest of the app is backed up", hint=failed[0].hint)


async def open_repository(
    local: LocalNode, connection: TargetConnection, target: OwnTarget, known: FolderRepository
) -> ResticRepository:
    """List a repository's files, and compare them with its ledger."""
    return await connection.run(ResticRepository, connection.storage, known, target.key, _cache(local, target))


def _cache(local: LocalNode, target: OwnTarget) -> Path:
    """It lies in the directory that is deleted with the target."""
    return local.settings.data_dir / "backup-targets" / target.id / "folders"


def _by_repository(saved: Iterable[SavedFolder]) -> dict[str, tuple[FolderRepository, set[str]]]:
    found: dict[str, tuple[FolderRepository, set[str]]] = {}
    for folder in saved:
        if folder.repository is not None:
            _, snapshots = found.setdefault(folder.repository.name, (folder.repository, set()))
            snapshots.update(snapshot.id for snapshot in folder.snapshots)
    return found

"""Puts a repaired store in the place of a damaged one, so that an interruption at any point can be resumed.

state.partial/        the new store while it is written; discarded
state.repaired/       the complete new store; from here on, `finish_replacement` does the rest
state.damaged-N/      the old store and its spare, which are never deleted
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

from formation.core.files.atomic_write import sync_directory
from formation.state.store.disk import DiskStore
from formation.state.store.interface import Record
from formation.state.store.spare import spare_of

# Files that a node writes only after it has opened its store.
_TRACES = ("state/feed", "peers.cbor", "vms/held.json", "images/blobs")


def replace_store(
    folder: Path, network_id: bytes, *, meta: bytes, buckets: Mapping[int, bytes], records: Sequence[Record]
) -> Path | None:
    """Replace a store that no process has open. Return where its files are now, if it had any. Raises OSError or HostError."""
    partial = folder.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    try:
        write_store(partial, network_id, meta=meta, buckets=buckets, records=records)
        partial.rename(folder.with_suffix(".repaired"))
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return finish_replacement(folder)


def write_store(
    folder: Path, network_id: bytes, *, meta: bytes, buckets: Mapping[int, bytes], records: Sequence[Record]
) -> None:
    """Create a store with these contents. Raises HostError."""
    store = DiskStore(folder)
    store.open(network_id)
    try:
        store.checkpoint(meta, buckets, records)
    finally:
        store.close()


def finish_replacement(folder: Path) -> Path | None:
    """Move a complete new store into place, if there is one. Return where the old files went, if anywhere."""
    repaired, spare, kept = folder.with_suffix(".repaired"), spare_of(folder), None
    if not repaired.exists():
        return None
    sync_directory(folder.parent)
    if spare.exists():
        folder.mkdir(mode=0o700, exist_ok=True)
        shutil.move(spare, folder / spare.name)
    if folder.exists():
        names = (folder.with_suffix(f".damaged-{number}") for number in count(1))
        kept = folder.rename(next(name for name in names if not name.exists()))
    repaired.rename(folder)
    sync_directory(folder.parent)
    return kept


def damaged_stores(folder: Path) -> list[Path]:
    """Return the directories that earlier repairs have kept."""
    return sorted(folder.parent.glob(f"{folder.name}.damaged-*"))


def is_lost(folder: Path, data_dir: Path, *, has_run: bool = False) -> bool:
    """Whether a node that has run has no database. A node of an earlier release is recognised by its other files."""
    database = folder / "state.db"
    if database.exists() and database.stat().st_size:
        return False
    if has_run or folder.parent != data_dir or spare_of(folder).exists() or damaged_stores(folder):
        return True
    return any((data_dir / name).exists() for name in _TRACES)

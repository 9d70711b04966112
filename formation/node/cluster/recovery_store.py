"""Writes a successor's manifest and first checkpoint, and makes the node start from them. See `core.model.recovered`."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.core.files.atomic_write import disk_errors, replace_durably, sync_directory
from formation.core.manifest import Manifest
from formation.core.model.recovered import CURRENT, FOLDER, MANIFEST_NAME, STATE_NAME, successor_folder
from formation.state.store.disk import DiskStore
from formation.state.store.interface import Record

_PARTIAL = "partial"


@dataclass(frozen=True, slots=True, kw_only=True)
class Successor:
    """All that a node needs to start in a successor cluster."""

    manifest: Manifest
    meta: bytes
    buckets: Mapping[int, bytes]
    records: Sequence[Record] = ()


def switch_to(successor: Successor, data_dir: Path) -> None:
    """Make the next start use the successor. Blocks. After a crash or a `HostError`, call it again."""
    base, folder = data_dir / FOLDER, successor_folder(data_dir, successor.manifest)
    with disk_errors(base):
        base.mkdir(mode=0o700, exist_ok=True)
        sync_directory(data_dir)
        # An existing directory is complete. It is kept, because the node may have voted from it.
        if not folder.exists():
            _write(successor, base / _PARTIAL)
            (base / _PARTIAL).rename(folder)
            sync_directory(base)
        link = base / f"{CURRENT}.tmp"
        link.unlink(missing_ok=True)
        link.symlink_to(folder.name)
        link.replace(base / CURRENT)
        sync_directory(base)


def _write(successor: Successor, folder: Path) -> None:
    if folder.exists():
        shutil.rmtree(folder)
    folder.mkdir()
    store = DiskStore(folder / STATE_NAME)
    store.open(bytes(successor.manifest.network_id))
    try:
        store.checkpoint(successor.meta, successor.buckets, successor.records)
    finally:
        store.close()
    replace_durably(folder / MANIFEST_NAME, successor.manifest.to_toml().encode())

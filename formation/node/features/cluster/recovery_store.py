"""Builds a successor's manifest and first checkpoint, and makes the node start from them. See `core.model.recovered`."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DeniedError
from formation.core.event.state import Seat
from formation.core.files.atomic_write import disk_errors, replace_durably, sync_directory
from formation.core.manifest import (
    ANCESTOR_COUNT_MAX,
    FORMAT,
    Founding,
    Manifest,
    Predecessor,
    SuccessorGenesis,
    Voter,
    move_addresses_to_hints,
    unknown_address,
)
from formation.core.model.recovered import CURRENT, FOLDER, MANIFEST_NAME, STATE_NAME, successor_folder
from formation.state.replica.replica import Replica
from formation.state.store.interface import Record
from formation.state.store.replacement import write_store
from formation.state.succession import InitialState

_PARTIAL = "partial"


@dataclass(frozen=True, slots=True, kw_only=True)
class Successor:
    """All that a node needs to start in a successor cluster."""

    manifest: Manifest
    meta: bytes
    buckets: Mapping[int, bytes]
    records: Sequence[Record] = ()


def check_may_found(old: Manifest, replica: Replica, key: KeyPair) -> None:
    """Raise DeniedError or ConflictError if this node cannot found a successor."""
    if replica.state.is_banned(key.public_key):
        raise DeniedError("this node's key is banned, so it cannot found a successor", hint="run the command on another node")
    if len(old.ancestors) >= ANCESTOR_COUNT_MAX:
        raise ConflictError(
            f"the cluster has been recovered {ANCESTOR_COUNT_MAX} times, which is the limit",
            hint="create a new cluster, and move the data with formation disk export",
        )


def founder_seat(replica: Replica, key: KeyPair, *, name: str) -> Seat:
    """Return this node's seat, or a new one with this name."""
    seats = {seat.public_key: seat for seat in replica.state.committee.seats}
    return seats.get(key.public_key) or Seat(name, key.public_key, (unknown_address(key.node_id),))


def successor_of(
    old: Manifest, initial: InitialState, *, key: KeyPair, seat: Seat, addresses: tuple[str, ...], now_ms: int
) -> Successor:
    """Sign the genesis of a successor whose only voter is this node."""
    ancestors = (*old.ancestors, old.network_id)
    predecessor = Predecessor(ancestors=ancestors, last_height=initial.last_height, height=initial.height, root=initial.root)
    voters, hints = move_addresses_to_hints((Voter(seat.name, seat.public_key, addresses),))
    genesis = SuccessorGenesis(FORMAT, old.name, now_ms, voters, predecessor)
    manifest = Manifest(genesis, Founding(genesis).sign(key).signatures, hints=hints)
    return Successor(manifest=manifest, meta=initial.meta, buckets=initial.buckets)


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
    network_id = successor.manifest.network_id
    write_store(folder / STATE_NAME, network_id, meta=successor.meta, buckets=successor.buckets, records=successor.records)
    replace_durably(folder / MANIFEST_NAME, successor.manifest.to_toml().encode())

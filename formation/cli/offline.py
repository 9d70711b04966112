"""Operations that need no running node: verify evidence, import state, and clean up after killed nodes.

This module imports `formation.state` and `formation.net`, so commands import it only when they need it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import trio

from formation.core.clock import hlc_ms
from formation.core.codec import verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, DecodeError, DeniedError, NotFoundError, UsageError
from formation.core.event import event_fields
from formation.core.files.atomic_write import disk_errors
from formation.core.files.user_file import MissingFileError, open_user_file
from formation.core.ids import NodeId, node_id_of
from formation.core.manifest import Manifest, read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.net.host.resolver import HostFiles as HostFiles
from formation.state.checkpoint.tree import BUCKET_COUNT
from formation.state.proofs.bundles import (
    FILE_SIZE_MAX_BYTES,
    OpEvidence,
    Quorum,
    StateEvidence,
    verify_op,
    verify_state,
)
from formation.state.repair.replay import replay
from formation.state.replica.abstention import Abstention
from formation.state.replica.replica import empty_replica
from formation.state.replica.snapshot_join import Snapshot
from formation.state.store.disk import DiskStore
from formation.state.store.replacement import is_lost, replace_store


def remove_mesh_of(node_id: NodeId) -> None:
    """Remove the mesh interface of a node that will not return, if any. Raises HostError without the privilege."""
    from formation.net.host.cleanup import interface_of, remove_end

    remove_end(interface_of(node_id))


def clean_mesh(*, with_vms: bool) -> tuple[int, list[str]]:
    """Remove unused mesh interfaces; return their count and why others were kept. Raises HostError if unprivileged."""
    from formation.net.host.cleanup import list_ends, remove_end, unused_ends
    from formation.net.host.kernel_ports import remove_orphaned_rules

    removed = [end for end in unused_ends(with_vms=with_vms) if remove_end(end.name)]
    if os.geteuid() == 0:
        trio.run(remove_orphaned_rules)
    kept = [
        f"kept {end.name}: its node is running"
        if end.has_node
        else f"kept {end.name}: {end.vm_count} VMs use it (--all removes it)"
        for end in list_ends()
    ]
    return len(removed), kept


def verify_state_file(path: Path, manifest: Path | None) -> dict[str, Any]:
    """Verify a state export and return what it proves.

    Raises:
      NotFoundError, UsageError: the file is missing or unreadable.
      DeniedError: verification failed, or the file is from another cluster.
    """
    return _shown_state(_state(path, manifest)) | _trust(manifest)


def verify_op_file(path: Path, manifest: Path | None) -> dict[str, Any]:
    """Verify an operation bundle and return what it proves. Raises like `verify_state_file`."""
    with _verifying(path) as file:
        found = verify_op(file, verify=verify_ed25519)
    _check_network(path, found.manifest, manifest)
    return _shown_op(found) | _trust(manifest)


def import_state(path: Path, *, data_dir: Path, manifest: Path, key: KeyPair) -> dict[str, Any]:
    """Load an export into a stopped node's state store, keeping the node's record of what it has signed.

    Raises:
      NotFoundError, UsageError: a file is missing or unreadable, or the store belongs to another cluster.
      DeniedError: verification failed, or the file is from another cluster.
      ConflictError: the store is already at or beyond the export's height.
      HostError: the store is in use, or a disk operation failed.
    """
    found = _state(path, manifest_in_force(manifest, data_dir))
    _install(found, data_dir, key)
    return _shown_state(found) | {"data_dir": str(data_dir)}


def _install(found: StateEvidence, data_dir: Path, key: KeyPair) -> None:
    from formation.state.sync.rejoin import met_peers

    folder, network_id = state_folder(data_dir, found.manifest), found.manifest.network_id
    replica = empty_replica(found.manifest, key)
    with disk_errors(folder):
        members, peers = _members(found, key), met_peers(data_dir, key.node_id)
        if is_lost(folder, data_dir, has_run=key.node_id in members):
            replace_store(folder, network_id, meta=b"", buckets={}, records=[Abstention(height=1, peers=peers).record()])
    store = DiskStore(folder)
    store.open(bytes(network_id))
    try:
        replay(replica, store.load(), name=str(folder))
        if replica.state.height >= found.ref.height:
            raise ConflictError(
                f"the state store is already at height {replica.state.height}; the file is at {found.ref.height}",
                hint="no import is needed: start the node with formation node",
            )
        held = [number for number in range(BUCKET_COUNT) if store.read_bucket(number)]
        buckets = dict.fromkeys(held, b"") | dict(found.buckets)
        snapshot = Snapshot(ref=found.ref, offer=found.offer, buckets=buckets)
        if replica.abstention is not None and members == {key.node_id} and not peers:
            # Nobody else knows of the later history, which the operator has chosen to give up.
            replica = empty_replica(found.manifest, key)
        meta, records = replica.install_plan(snapshot)
        store.checkpoint(meta, buckets, records)
    finally:
        store.close()


def _members(found: StateEvidence, key: KeyPair) -> set[str]:
    replica = empty_replica(found.manifest, key)
    snapshot = Snapshot(ref=found.ref, offer=found.offer, buckets=dict(found.buckets))
    replica.recover_checkpoint(replica.install_plan(snapshot)[0], snapshot.buckets.items())
    return set(replica.view.member_ids())


def _state(path: Path, manifest: Path | None) -> StateEvidence:
    with _verifying(path) as file:
        found = verify_state(file, verify=verify_ed25519)
    _check_network(path, found.manifest, manifest)
    return found


@contextmanager
def _verifying(path: Path) -> Iterator[IO[bytes]]:
    """Open an export or a bundle, and report a DecodeError in the block as a failed verification."""
    hint = "create one with formation state export or formation op bundle"
    try:
        with open_user_file(path, hint=hint) as file:
            if os.fstat(file.fileno()).st_size > FILE_SIZE_MAX_BYTES:
                raise UsageError(f"{path} is larger than {FILE_SIZE_MAX_BYTES} bytes", hint="check the path")
            yield file
    except MissingFileError as exc:
        raise NotFoundError(f"{path} does not exist", hint=hint) from exc
    except DecodeError as exc:
        raise DeniedError(f"{path} failed verification: {exc.message}", hint="export it again from another node") from exc


def _check_network(path: Path, found: Manifest, wanted: Path | None) -> None:
    if wanted is None:
        return
    own = read_manifest(wanted)
    if own.network_id != found.network_id:
        raise DeniedError(
            f"{path} is from cluster {found.name!r} ({found.network_id.hex()[:16]}…), but {wanted} describes {own.name!r} "
            f"({own.network_id.hex()[:16]}…)",
            hint="check both paths",
        )


def _trust(manifest: Path | None) -> dict[str, Any]:
    return {"is_checked_against": "" if manifest is None else str(manifest)}


def _shown_state(found: StateEvidence) -> dict[str, Any]:
    return {
        "network": found.manifest.name,
        "network_id": found.manifest.network_id.hex(),
        "height": found.ref.height,
        "root": found.ref.root.hex(),
        "time_ms": found.time_ms,
        **_shown_quorum(found.manifest, found.quorum),
        "item_count": sum(found.item_counts.values()),
        "items": dict(found.item_counts),
        "size_bytes": found.size_bytes,
    }


def _shown_op(found: OpEvidence) -> dict[str, Any]:
    op = found.op
    return {
        "network": found.manifest.name,
        "network_id": found.manifest.network_id.hex(),
        "op": f"{op.lane.hex()}-{op.seq}-{op.index}",
        "verb": op.verb,
        "object_id": op.object_id,
        "class": "O" if op.is_ordered else "C",
        "fields": {} if op.event is None else _plain(event_fields(op.event)),
        "node_id": op.node_id,
        "account": op.account,
        "at_ms": hlc_ms(op.hlc),
        "block_hash": found.entry.hash.hex(),
        "void": op.void,
        "certified": None if found.certified is None else _shown_quorum(found.manifest, found.certified),
        "final": None if found.final is None else _shown_quorum(found.manifest, found.final),
        "final_height_max": found.final_height,
    }


def _shown_quorum(manifest: Manifest, quorum: Quorum) -> dict[str, Any]:
    return {
        "epoch": quorum.epoch,
        "signers": _names(manifest, quorum),
        "voter_count": len(quorum.committee.voters),
        "quorum_size": quorum.committee.quorum_size,
    }


def _names(manifest: Manifest, quorum: Quorum) -> list[str]:
    """Name the signers. Voters added after the founding get their node id, because the proof does not contain their names."""
    names = {voter.public_key: voter.name for voter in manifest.voters}
    keys = [quorum.committee.voters[voter] for voter in quorum.voters]
    return [names.get(key, node_id_of(key)) for key in keys]


def _plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        return {name: _plain(item) for name, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, list | tuple) else value

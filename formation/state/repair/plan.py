"""Turns the remains of a store into one that a replica can load. Pure.

The checkpoint and the journal up to its first gap are kept as they are. After the gap, the consensus records are kept too, so
the votes that survived still bind the node. An `Abstention` covers those that did not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from formation.core.codec import decode, encode, verify_ed25519
from formation.core.errors import DecodeError
from formation.state.consensus.finality_proof import parse_final_chain
from formation.state.consensus.messages import ProposalEntry, parse_final, parse_proposal, proposal_signature_holds
from formation.state.log.block import block_signature_holds, parse_block
from formation.state.replica.abstention import Abstention
from formation.state.replica.journal import SPINE_RECORDS, JournalKind
from formation.state.replica.replica import REPLAY_ERRORS, Replica
from formation.state.store.interface import NewerStoreError, Record
from formation.state.store.salvage import Salvage

_KEPT_AFTER_GAP = SPINE_RECORDS | {JournalKind.VOTES, JournalKind.FINAL, JournalKind.FREEZE}
_UPGRADE_HINT = "upgrade Formation on this node"
# Where a checkpoint's metadata counts the records with which its journal begins.
_BASE_COUNT_INDEX = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The contents of the repaired store."""

    meta: bytes
    buckets: dict[int, bytes]
    records: list[Record]
    replica: Replica
    """The state at the gap, or at the journal's end."""
    abstention: Abstention | None
    """None if nothing is lost."""
    finals: dict[int, ProposalEntry]
    """Height → the final proposals that are known above the replica's height."""


def plan_repair(found: Salvage, make_replica: Callable[[], Replica], *, peers: tuple[str, ...]) -> Plan:
    """Replay the remains, and add to `found` what that reveals. Raises NewerStoreError for contents of an unknown kind."""
    if any(record.kind > max(JournalKind) for record in (*found.records, *found.later)):
        raise NewerStoreError("a newer version of Formation wrote the journal", hint=_UPGRADE_HINT)
    while (replica := _replay(found, make_replica())) is None:
        pass
    meta, buckets = (found.checkpoint.meta, dict(found.checkpoint.buckets)) if found.checkpoint else (b"", {})
    later = [*found.later, *_signed(found.doubtful, replica)]
    records, abstention = list(found.records), replica.abstention
    finals = _finals((*records, *later), above=replica.state.height)
    if not found.is_complete:
        earlier = [decode(body, Abstention) for body in _bodies(later, JournalKind.ABSTENTION) if body]
        earlier += [abstention] if abstention else []
        abstention = Abstention(
            height=max(1, replica.state.height, *finals, *(each.height for each in earlier)),
            blocks=(*(raw for each in earlier for raw in each.blocks), *_bodies(later, JournalKind.BLOCK)),
            acks=(*(raw for each in earlier for raw in each.acks), *_bodies(later, JournalKind.ACK)),
            peers=() if found.has_end and not earlier else peers,
        )
        meta = _with_base_count_max(meta, len(records))
        records += [Record(JournalKind.PROPOSAL, entry.raw) for entry in finals.values()]
        records += [*(record for record in later if record.kind in _KEPT_AFTER_GAP), abstention.record()]
    return Plan(meta=meta, buckets=buckets, records=records, replica=replica, abstention=abstention, finals=finals)


def _replay(found: Salvage, replica: Replica) -> Replica | None:
    """Load the replica. If a part fails although its checksum holds, take it out of `found` and return None."""
    if found.checkpoint is not None:
        try:
            replica.recover_checkpoint(found.checkpoint.meta, found.checkpoint.buckets)
        except REPLAY_ERRORS as exc:
            raise NewerStoreError(f"the checkpoint is intact, but cannot be loaded: {exc}", hint=_UPGRADE_HINT) from exc
        refs = (parse_final_chain(raw).first.proposal.checkpoint for raw in _bodies(found.records, JournalKind.PROOF))
        if any(ref and ref.height == replica.state.height and ref.root != replica.tree.root() for ref in refs):
            found.note_gap("the checkpoint is not the one that the voters signed")
            found.checkpoint, found.records, found.later = None, [], found.records + found.later
            return None
    for index, record in enumerate(found.records):
        try:
            replica.recover(record, is_repeat=False)
        except REPLAY_ERRORS as exc:
            found.note_gap(f"journal: record {index + 1} cannot be replayed: {exc}")
            found.records, found.later = found.records[:index], found.records[index + 1 :] + found.later
            return None
    return replica


def _signed(records: Sequence[Record], replica: Replica) -> Iterator[Record]:
    """Yield the blocks and applied proposals whose signatures hold."""
    network_id, committee = replica.network_id, replica.state.committee.committee
    for record in records:
        with suppress(DecodeError):
            if record.kind == JournalKind.BLOCK:
                entry = parse_block(record.body, network_id=network_id)
                if block_signature_holds(verify_ed25519, entry, network_id=network_id):
                    yield record
            elif record.kind == JournalKind.APPLIED and proposal_signature_holds(
                verify_ed25519, committee, parse_proposal(record.body), network_id=network_id
            ):
                yield record


def _finals(records: Sequence[Record], *, above: int) -> dict[int, ProposalEntry]:
    entries = [parse_final(raw).proposal for raw in _bodies(records, JournalKind.FINAL)]
    entries += map(parse_proposal, _bodies(records, JournalKind.APPLIED))
    return {entry.proposal.height: entry for entry in entries if entry.proposal.height > above}


def _bodies(records: Iterable[Record], kind: JournalKind) -> Iterator[bytes]:
    return (record.body for record in records if record.kind == kind)


def _with_base_count_max(meta: bytes, count: int) -> bytes:
    if not meta:
        return meta
    values = decode(meta, list[Any], what="checkpoint")
    values[_BASE_COUNT_INDEX] = min(values[_BASE_COUNT_INDEX], count)
    return encode(values)

"""Proofs that a voter signed two conflicting messages, and the resulting ban.

The conflicts are: two proposal headers for one view; two notarize or two finalize votes for different proposals in one view; a
nullify and a finalize vote in one view. Each message is about 120 bytes. Verifying a proof needs only the cluster id, because
no correct node signs such a pair, whatever its role in that view.

1. A node that gets a proof journals it, broadcasts it and asks for a new height. Only one proof per member is kept, which
   bounds memory.
2. The leader includes pending proofs in its proposal, and voters notarise it only if all are valid. The key is thus banned
   at the same height everywhere, and the proof stays in the state.
3. A banned key cannot write, and the spine closes its lanes; certified blocks stay. Voters skip the views that it leads.
4. It stays in the committee until operators replace it, and its votes, acks and freezes still count. Safety already allows
   for f Byzantine voters, and a replica that ignored them would reject certificates that others accepted. A ban therefore
   never makes a quorum harder to reach.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec

from formation.core.codec import Context, Signed, Verify, decode, encode, is_signature_valid
from formation.core.errors import DecodeError
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, NetworkId
from formation.state.consensus.messages import (
    CONTEXT_OF,
    EQUIVOCATION_COUNT_MAX,
    EQUIVOCATION_SIZE_MAX_BYTES,
    Kind,
    parse_proposal_header,
    parse_vote,
)


class Equivocation(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Two conflicting messages signed by one key, in ascending order of (kind, bytes)."""

    key: bytes
    """32-byte key that signed both."""
    one_kind: int
    one: bytes
    """COSE_Sign1 of a vote or a proposal header."""
    other_kind: int
    other: bytes


@dataclass(frozen=True, slots=True)
class _Message:
    """The fields of a signed message that decide whether it conflicts with another."""

    kind: Kind
    epoch: int
    view: int
    voter: int
    """-1 for a proposal, whose leader follows from the view."""
    hash: bytes
    signed: Signed


@dataclass(frozen=True, slots=True, eq=False)
class EquivocationEntry:
    """A parsed proof."""

    key: bytes
    messages: tuple[_Message, _Message]
    raw: bytes


def make_equivocation(key: bytes, one: tuple[Kind, bytes], other: tuple[Kind, bytes]) -> bytes:
    """Encode a proof from two messages signed by `key`, each given as (kind, COSE_Sign1 of a vote or proposal header)."""
    first, second = sorted((one, other))
    return encode(Equivocation(key, int(first[0]), first[1], int(second[0]), second[1]))


def parse_equivocation(raw: bytes) -> EquivocationEntry:
    """Parse a proof without verifying its signatures.

    Raises:
      DecodeError: the proof is malformed, or the messages do not conflict.
    """
    if len(raw) > EQUIVOCATION_SIZE_MAX_BYTES:
        raise DecodeError(f"equivocation of {len(raw)} bytes, the limit is {EQUIVOCATION_SIZE_MAX_BYTES}")
    value = decode(raw, Equivocation)
    if len(value.key) != PUBLIC_KEY_SIZE_BYTES:
        raise DecodeError("equivocation: the key is not 32 bytes")
    if (value.one_kind, value.one) >= (value.other_kind, value.other):
        raise DecodeError("equivocation: the two messages are not in ascending order")
    one, other = _parse_message(value.one_kind, value.one), _parse_message(value.other_kind, value.other)
    if (one.epoch, one.view, one.voter) != (other.epoch, other.view, other.voter) or not _is_contradiction(one, other):
        raise DecodeError("equivocation: the two messages do not conflict")
    return EquivocationEntry(value.key, (one, other), raw)


def equivocation_holds(verify: Verify, entry: EquivocationEntry, *, network_id: NetworkId) -> bool:
    """Whether the key signed both messages for this cluster."""
    return all(
        is_signature_valid(
            verify,
            entry.key,
            message.signed,
            CONTEXT_OF.get(message.kind, Context.PROPOSAL),
            network_id=network_id,
            epoch=message.epoch,
        )
        for message in entry.messages
    )


def _parse_message(kind: int, raw: bytes) -> _Message:
    if kind == Kind.PROPOSAL:
        signed, header = parse_proposal_header(raw)
        return _Message(Kind.PROPOSAL, header.epoch, header.view, -1, header.hash, signed)
    if kind not in CONTEXT_OF:
        raise DecodeError("equivocation: a message is neither a vote nor a proposal")
    entry = parse_vote(Kind(kind), raw)
    vote = entry.vote
    return _Message(entry.kind, vote.epoch, vote.view, vote.voter, vote.hash, entry.signed)


def _is_contradiction(one: _Message, other: _Message) -> bool:
    if one.kind is other.kind:
        # Two signatures of one header make two proposals (see ProposalEntry.hash); two of one vote do not conflict.
        return one.kind is Kind.PROPOSAL or (one.kind is not Kind.NULLIFY and one.hash != other.hash)
    return {one.kind, other.kind} == {Kind.NULLIFY, Kind.FINALIZE}


class Members(Protocol):
    """The membership queries that `Equivocations` needs from the final state."""

    def is_member(self, public_key: bytes) -> bool:
        """Whether the key is a voter or an admitted node."""

    def is_banned(self, public_key: bytes) -> bool:
        """Whether the key is banned in the final state."""


class Equivocations:
    """Known proofs that are not final yet: at most one per member."""

    __slots__ = ("_by_key", "_members", "_network_id", "_verify")

    def __init__(self, members: Members, *, network_id: NetworkId, verify: Verify) -> None:
        self._members = members
        self._network_id = network_id
        self._verify = verify
        self._by_key: dict[bytes, bytes] = {}

    def take(self, raw: bytes) -> bool:
        """Accept a proof from a peer or our own spine. Return whether it is new and must be journalled and forwarded.

        Raises:
          DecodeError: the proof is invalid.
        """
        entry = parse_equivocation(raw)
        if not self._is_open(entry.key) or entry.key in self._by_key:
            return False
        if not equivocation_holds(self._verify, entry, network_id=self._network_id):
            raise DecodeError("equivocation: the two messages are not both signed by the accused key")
        self._by_key[entry.key] = raw
        return True

    def recover(self, raw: bytes) -> None:
        """Restore a proof from the journal."""
        self._by_key[parse_equivocation(raw).key] = raw

    def pending(self) -> tuple[bytes, ...]:
        """Return proofs against members not yet banned, sorted by key, up to the limit for one proposal."""
        if not self._by_key:
            return ()
        for key in [key for key in self._by_key if not self._is_open(key)]:
            del self._by_key[key]
        return tuple(raw for _, raw in sorted(self._by_key.items()))[:EQUIVOCATION_COUNT_MAX]

    def holds(self, raws: Sequence[bytes]) -> bool:
        """Whether a proposal may carry these proofs: all valid, one per key, sorted by key.

        A proof against an already banned key is allowed, because the leader may not know of the ban yet.
        """
        try:
            entries = [parse_equivocation(raw) for raw in raws]
        except DecodeError:
            return False
        keys = [entry.key for entry in entries]
        return sorted(set(keys)) == keys and all(
            self._by_key.get(entry.key) == entry.raw or equivocation_holds(self._verify, entry, network_id=self._network_id)
            for entry in entries
        )

    def _is_open(self, key: bytes) -> bool:
        return self._members.is_member(key) and not self._members.is_banned(key)

"""Consensus messages: proposals, votes and certificates.

A proposal carries a *cut*: a certified head for each lane that advanced since its parent. A vote names one proposal hash in one
view. Its kind (notarize, nullify or finalize) is its COSE context, so one kind cannot pass for another. A quorum of matching
votes forms a certificate. A finalize certificate and its proposal prove finality to anyone who knows the committee.

The leader signs a small header with the proposal's hash, so a proof of two proposals in one view takes only 300 bytes.

The parsers raise DecodeError if a message is malformed or exceeds a limit.

Source: Chan & Pass, "Simplex Consensus" (TCC 2023). `Spine` implements the voting rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import pairwise

import msgspec

from formation.core.codec import (
    HASH_SIZE_BYTES,
    Context,
    Hash,
    Sign,
    Signed,
    Verify,
    decode,
    encode,
    is_signature_valid,
    parse_signed,
    sha256,
    sign_value,
)
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.core.manifest import VOTER_COUNT_MAX
from formation.state.log.ack import EPOCH_MAX
from formation.state.log.block import LANE_ID_SIZE_BYTES, NO_HASH, SEQ_MAX, Head, check_head
from formation.state.log.committee import Committee

# As many heads as one ack can name; 90 KiB. The next height covers any others.
CUT_LANE_COUNT_MAX = 1024
HANDOVER_SIZE_MAX_BYTES = 128 * 1024
# With a certificate's votes (4.5 KiB for 31 voters) this stays under the p2p frame limit of 320 KiB. A full cut and a full
# handover fit; if there are also many closes, the leader omits heads.
PROPOSAL_SIZE_MAX_BYTES = 288 * 1024
# A vote or proposal header encodes to at most 126 bytes; the rest is margin.
VOTE_SIZE_MAX_BYTES = 160
# f for the largest committee. Further proofs wait for the next height.
EQUIVOCATION_COUNT_MAX = 10
# A key, two kinds and two signed messages.
EQUIVOCATION_SIZE_MAX_BYTES = 2 * (VOTE_SIZE_MAX_BYTES + 3) + 40
_VOTES_SIZE_MAX_BYTES = VOTER_COUNT_MAX * (VOTE_SIZE_MAX_BYTES + 3)
VOTES_SIZE_MAX_BYTES = _VOTES_SIZE_MAX_BYTES + 16
FINAL_SIZE_MAX_BYTES = PROPOSAL_SIZE_MAX_BYTES + _VOTES_SIZE_MAX_BYTES + 16
HEAD_SIZE_MAX_BYTES = 1 + (2 + LANE_ID_SIZE_BYTES) + 9 + (2 + HASH_SIZE_BYTES)
"""Encoded size of a Head."""


class Kind(IntEnum):
    """Spine message types, used as the frame's kind byte and as the journal record kind."""

    PROPOSAL = 4
    """CBOR of a SignedProposal; in an Equivocation the COSE_Sign1 of its header."""
    NOTARIZE = 5
    NULLIFY = 6
    FINALIZE = 7
    """COSE_Sign1 of a Vote, in the context of its kind."""
    VOTES = 9
    """CBOR of Votes."""
    FINAL = 10
    """CBOR of a FinalCertificate."""


CONTEXT_OF = {Kind.NOTARIZE: Context.NOTARIZE, Kind.NULLIFY: Context.NULLIFY, Kind.FINALIZE: Context.FINALIZE}
"""The signature context of each kind of vote."""


class CheckpointRef(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The state root at a final height."""

    height: int
    root: bytes
    """32-byte root of the state's Merkle tree."""


class Proposal(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A leader's proposal for the next height."""

    epoch: int
    view: int
    """Views are numbered from 1 in each epoch."""
    height: int
    """The parent's height + 1."""
    parent: bytes
    """The parent's hash; for an epoch's first proposal, the hash in its `SpineBase`."""
    time_ms: int
    """Spine time in Unix milliseconds, never earlier than the parent's."""
    cut: tuple[Head, ...]
    """Lanes that advanced since the parent's cut, ascending."""
    closes: tuple[Head, ...]
    """Lanes that are covered up to this head and closed, ascending, and not also in `cut`.

    Seq 0 with a zero hash closes a lane in which nothing was certified.
    """
    checkpoint: CheckpointRef | None
    handover: bytes | None
    """CBOR of a `Handover`, which makes this the epoch's last proposal."""
    equivocations: tuple[bytes, ...]
    """CBOR of each `Equivocation`, sorted by key. These keys are banned from this height on."""


class ProposalHeader(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The part of a proposal that the leader signs, in context `proposal` with the epoch."""

    epoch: int
    view: int
    hash: bytes
    """SHA-256 of the proposal's CBOR."""


class SignedProposal(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A proposal with its signed header, as sent and stored."""

    content: bytes
    """CBOR of the Proposal."""
    header: bytes
    """COSE_Sign1 of its ProposalHeader."""


class Vote(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A vote, signed in the context of its kind with the epoch."""

    epoch: int
    view: int
    voter: int
    """Index in the epoch's committee."""
    hash: bytes
    """The proposal's hash; 32 zero bytes in a nullify vote."""


class Votes(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Votes with the same kind, view and hash, sorted by voter. A quorum of them forms a certificate."""

    kind: int
    votes: tuple[bytes, ...]
    """COSE_Sign1 of each vote."""


class FinalCertificate(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A proposal and a quorum of finalize votes, sorted by voter. Proves that the proposal and its ancestors are final."""

    proposal: bytes
    """CBOR of the SignedProposal."""
    votes: tuple[bytes, ...]
    """COSE_Sign1 of each vote."""


@dataclass(frozen=True, slots=True, eq=False)
class ProposalEntry:
    """A parsed proposal with its bytes."""

    proposal: Proposal
    header: Signed
    hash: Hash
    """SHA-256 of `raw`, including the leader's signature. Votes and child proposals refer to this."""
    raw: bytes
    """CBOR of the SignedProposal as received."""


@dataclass(frozen=True, slots=True, eq=False)
class VoteEntry:
    """A parsed vote with its kind and signed bytes."""

    kind: Kind
    vote: Vote
    signed: Signed

    @property
    def raw(self) -> bytes:
        """COSE_Sign1 bytes as received."""
        return self.signed.raw


@dataclass(frozen=True, slots=True, eq=False)
class FinalEntry:
    """A parsed final certificate."""

    proposal: ProposalEntry
    votes: tuple[VoteEntry, ...]
    raw: bytes


# ── proposals ───────────────────────────────────────────────────────────────────────────────────────────────────────


def sign_proposal(sign: Sign, proposal: Proposal, *, network_id: NetworkId) -> ProposalEntry:
    """Sign one of our own proposals."""
    content = encode(proposal)
    header = ProposalHeader(proposal.epoch, proposal.view, sha256(content))
    signed = sign_value(sign, Context.PROPOSAL, network_id=network_id, payload=encode(header), epoch=proposal.epoch)
    raw = encode(SignedProposal(content, signed.raw))
    return ProposalEntry(proposal, signed, sha256(raw), raw)


def parse_proposal(raw: bytes) -> ProposalEntry:
    """Parse a proposal. The signature, epoch and position in the chain are not verified."""
    if len(raw) > PROPOSAL_SIZE_MAX_BYTES:
        raise DecodeError(f"proposal of {len(raw)} bytes, the limit is {PROPOSAL_SIZE_MAX_BYTES}")
    led = decode(raw, SignedProposal)
    signed, header = parse_proposal_header(led.header)
    proposal = decode(led.content, Proposal)
    _check_round("proposal", proposal.epoch, proposal.view)
    if proposal.height not in range(1, SEQ_MAX + 1) or proposal.time_ms not in range(SEQ_MAX + 1):
        raise DecodeError("proposal: height or time out of bounds")
    if len(proposal.parent) != HASH_SIZE_BYTES:
        raise DecodeError("proposal: parent is not a hash")
    _check_heads(proposal.cut, "cut", is_close=False)
    _check_heads(proposal.closes, "closes", is_close=True)
    if not {head.lane for head in proposal.cut}.isdisjoint(head.lane for head in proposal.closes):
        raise DecodeError("proposal: a lane is both advanced and closed")
    ref = proposal.checkpoint
    if ref is not None and (ref.height not in range(SEQ_MAX + 1) or len(ref.root) != HASH_SIZE_BYTES):
        raise DecodeError("proposal: checkpoint out of bounds")
    if proposal.handover is not None and len(proposal.handover) not in range(1, HANDOVER_SIZE_MAX_BYTES + 1):
        raise DecodeError(f"proposal: handover of {len(proposal.handover)} bytes")
    if header != ProposalHeader(proposal.epoch, proposal.view, sha256(led.content)):
        raise DecodeError("proposal: the header's hash does not match")
    if len(proposal.equivocations) > EQUIVOCATION_COUNT_MAX:
        raise DecodeError(f"proposal: {len(proposal.equivocations)} equivocations, the limit is {EQUIVOCATION_COUNT_MAX}")
    if any(len(each) > EQUIVOCATION_SIZE_MAX_BYTES for each in proposal.equivocations):
        raise DecodeError(f"proposal: an equivocation above {EQUIVOCATION_SIZE_MAX_BYTES} bytes")
    return ProposalEntry(proposal, signed, sha256(raw), raw)


def parse_proposal_header(raw: bytes) -> tuple[Signed, ProposalHeader]:
    """Parse a proposal's header without verifying its signature."""
    if len(raw) > VOTE_SIZE_MAX_BYTES:
        raise DecodeError(f"proposal: a header of {len(raw)} bytes, the limit is {VOTE_SIZE_MAX_BYTES}")
    signed = parse_signed(raw)
    header = decode(signed.payload, ProposalHeader)
    _check_round("proposal", header.epoch, header.view)
    if len(header.hash) != HASH_SIZE_BYTES:
        raise DecodeError("proposal: the header has an invalid hash")
    return signed, header


def proposal_signature_holds(verify: Verify, committee: Committee, entry: ProposalEntry, *, network_id: NetworkId) -> bool:
    """Whether the view's leader signed this proposal for this cluster and epoch."""
    proposal = entry.proposal
    if proposal.epoch != committee.epoch:
        return False
    key = committee.voters[committee.leader(proposal.view)]
    return is_signature_valid(verify, key, entry.header, Context.PROPOSAL, network_id=network_id, epoch=proposal.epoch)


def is_chain(entries: Sequence[ProposalEntry]) -> bool:
    """Whether each proposal is the parent of the next, so that finality of the last implies finality of all."""
    return all(
        after.proposal.parent == before.hash
        and after.proposal.height == before.proposal.height + 1
        and after.proposal.view > before.proposal.view
        and after.proposal.epoch == before.proposal.epoch
        for before, after in pairwise(entries)
    )


# ── votes ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def sign_vote(sign: Sign, kind: Kind, vote: Vote, *, network_id: NetworkId) -> VoteEntry:
    """Sign one of our own votes."""
    signed = sign_value(sign, CONTEXT_OF[kind], network_id=network_id, payload=encode(vote), epoch=vote.epoch)
    return VoteEntry(kind, vote, signed)


def parse_vote(kind: Kind, raw: bytes) -> VoteEntry:
    """Parse a vote of this kind. The signature, epoch and voter are not verified."""
    if kind not in CONTEXT_OF:
        raise DecodeError(f"vote: {kind} is not a kind of vote")
    if len(raw) > VOTE_SIZE_MAX_BYTES:
        raise DecodeError(f"vote of {len(raw)} bytes, the limit is {VOTE_SIZE_MAX_BYTES}")
    signed = parse_signed(raw)
    vote = decode(signed.payload, Vote)
    _check_round("vote", vote.epoch, vote.view)
    if vote.voter not in range(VOTER_COUNT_MAX) or len(vote.hash) != HASH_SIZE_BYTES:
        raise DecodeError("vote: voter or hash out of bounds")
    if (vote.hash == NO_HASH) != (kind is Kind.NULLIFY):
        raise DecodeError("vote: the hash must be zero for nullify votes, and only for those")
    return VoteEntry(kind, vote, signed)


def vote_signature_holds(verify: Verify, committee: Committee, entry: VoteEntry, *, network_id: NetworkId) -> bool:
    """Whether the named voter signed this vote for this cluster and epoch."""
    vote = entry.vote
    if vote.epoch != committee.epoch or vote.voter >= len(committee.voters):
        return False
    key = committee.voters[vote.voter]
    return is_signature_valid(verify, key, entry.signed, CONTEXT_OF[entry.kind], network_id=network_id, epoch=vote.epoch)


def encode_votes(votes: Sequence[VoteEntry]) -> bytes:
    """Encode votes with the same kind, view and hash as `Votes`."""
    ordered = sorted(votes, key=lambda entry: entry.vote.voter)
    return encode(Votes(ordered[0].kind, tuple(entry.raw for entry in ordered)))


def parse_votes(raw: bytes) -> tuple[VoteEntry, ...]:
    """Parse one or more matching votes from distinct voters, without verifying signatures.

    Raises:
      DecodeError: the votes are malformed or do not match.
    """
    if len(raw) > VOTES_SIZE_MAX_BYTES:
        raise DecodeError(f"votes of {len(raw)} bytes, the limit is {VOTES_SIZE_MAX_BYTES}")
    value = decode(raw, Votes)
    if value.kind not in CONTEXT_OF:
        raise DecodeError("votes: unknown kind")
    return _parse_alike(Kind(value.kind), value.votes)


# ── final certificates ──────────────────────────────────────────────────────────────────────────────────────────────


def make_final(proposal: ProposalEntry, votes: Sequence[VoteEntry]) -> FinalEntry:
    """Build a final certificate from a proposal and its finalize votes."""
    ordered = tuple(sorted(votes, key=lambda entry: entry.vote.voter))
    return FinalEntry(proposal, ordered, encode(FinalCertificate(proposal.raw, tuple(entry.raw for entry in ordered))))


def parse_final(raw: bytes) -> FinalEntry:
    """Parse a final certificate. Signatures and the number of votes are not verified.

    Raises:
      DecodeError: the certificate is malformed, or its votes are for another proposal.
    """
    if len(raw) > FINAL_SIZE_MAX_BYTES:
        raise DecodeError(f"final certificate of {len(raw)} bytes, the limit is {FINAL_SIZE_MAX_BYTES}")
    value = decode(raw, FinalCertificate)
    proposal = parse_proposal(value.proposal)
    votes = _parse_alike(Kind.FINALIZE, value.votes)
    one = votes[0].vote
    if (one.epoch, one.view, one.hash) != (proposal.proposal.epoch, proposal.proposal.view, proposal.hash):
        raise DecodeError("final certificate: votes for another proposal")
    return FinalEntry(proposal, votes, raw)


def final_holds(verify: Verify, committee: Committee, entry: FinalEntry, *, network_id: NetworkId) -> bool:
    """Whether a quorum of this committee finalised the proposal. The leader's signature needs no check."""
    return len(entry.votes) >= committee.quorum_size and all(
        vote_signature_holds(verify, committee, vote, network_id=network_id) for vote in entry.votes
    )


def _parse_alike(kind: Kind, raws: tuple[bytes, ...]) -> tuple[VoteEntry, ...]:
    if len(raws) not in range(1, VOTER_COUNT_MAX + 1):
        raise DecodeError(f"votes: {len(raws)}, allowed are 1 to {VOTER_COUNT_MAX}")
    votes = tuple(parse_vote(kind, raw) for raw in raws)
    one = votes[0].vote
    if any((v.vote.epoch, v.vote.view, v.vote.hash) != (one.epoch, one.view, one.hash) for v in votes):
        raise DecodeError("votes: not all for the same epoch, view and hash")
    if any(after.vote.voter <= before.vote.voter for before, after in pairwise(votes)):
        raise DecodeError("votes: voters are not ascending")
    return votes


def _check_round(what: str, epoch: int, view: int) -> None:
    if epoch not in range(EPOCH_MAX + 1) or view not in range(1, SEQ_MAX + 1):
        raise DecodeError(f"{what}: epoch or view out of bounds")


def _check_heads(heads: tuple[Head, ...], what: str, *, is_close: bool) -> None:
    if len(heads) > CUT_LANE_COUNT_MAX:
        raise DecodeError(f"proposal: {len(heads)} lanes in {what}, the limit is {CUT_LANE_COUNT_MAX}")
    last = b""
    for head in heads:
        if head.lane <= last:
            raise DecodeError(f"proposal: lanes of {what} are not ascending")
        last = head.lane
        if is_close and head.seq == 0:
            if len(head.lane) != LANE_ID_SIZE_BYTES or head.hash != NO_HASH:
                raise DecodeError("proposal: a lane closed at number 0 needs a valid lane id and a zero hash")
        else:
            check_head(head.lane, head.seq, head.hash)

"""Bundles: files that prove a whole state, or one operation, to someone who has only the cluster's manifest.

A file is a CBOR sequence (RFC 8742) of byte strings that each hold one CBOR value, so a generic reader can split and hash it:

    state   [format], origin, links, proof, head, then each non-empty bucket as [number, content], ascending
    op      [format], origin, links, OpBundle
    origin  [genesis, [[key, signature]…]]: the manifest; the cluster id is SHA-256 of the genesis
    links   [FinalChain…]: one per committee change, starting at the handover proposal
    proof   FinalChain whose first proposal carries the checkpoint's height and root
    head    SnapshotHead: all piece hashes, which give the root

The chain of trust is the same as for a joining node: the genesis names the founders, each link is signed by a quorum of the
previous committee, and a quorum of the newest committee signed the proof. The user must check that the genesis is that of the
right cluster, by comparing its id or supplying a manifest.

An op bundle holds the operation's block and its hash-linked successors, up to one that has acks from a quorum of one epoch
(*certified*), or is named by a final cut (*final* at or before that height), or both. It does not prove that the operation took
effect; that needs the whole state. All input is untrusted.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import IO

import msgspec

from formation.core.codec import Verify, decode, encode
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.core.manifest import VOTER_COUNT_MAX, Manifest, parse_manifest
from formation.state.checkpoint.transfer import SnapshotAssembly, parse_snapshot_head
from formation.state.checkpoint.tree import BUCKET_COUNT, StateTree
from formation.state.consensus.finality_proof import final_chain_holds, parse_final_chain
from formation.state.consensus.links import parse_link, verify_links
from formation.state.consensus.messages import CheckpointRef, Proposal
from formation.state.log.ack import ack_signature_holds, parse_ack
from formation.state.log.block import LANE_ID_SIZE_BYTES, SEQ_MAX, Entry, Head, ValidatedOp, block_signature_holds, parse_block
from formation.state.log.committee import Committee
from formation.state.log.validate import IntentVerifier, validate_block
from formation.state.replica.handover import covered_heads
from formation.state.replica.snapshot_join import verify_offer
from formation.state.replica.sync_wire import LINK_COUNT_MAX, SnapshotOffer

STATE_FORMAT = ("formation-state", 1)
OP_FORMAT = ("formation-op", 1)
# A file's buckets are held in memory. This is above every node's memory limit (200,000 objects take 60 MB).
FILE_SIZE_MAX_BYTES = 2 * 1024 * 1024 * 1024
# Blocks from the operation's to the proven one. A busy lane writes a few hundred before it is acknowledged or covered.
OP_BLOCK_COUNT_MAX = 1_024
OP_BLOCKS_SIZE_MAX_BYTES = 32 * 1024 * 1024

# Values that are read before any signature is verified. The largest is an op bundle with its acks and proof.
_UNVERIFIED_SIZE_MAX_BYTES = 2 * OP_BLOCKS_SIZE_MAX_BYTES
_FORMAT_SIZE_MAX_BYTES = 256
_READ_SIZE_BYTES = 1024 * 1024

_BYTES_MAJOR = 2 << 5


class Format(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A file's type and version."""

    name: str
    version: int


class Bucket(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """One bucket of the state."""

    number: int
    content: bytes


class OpBundle(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """One operation with the proof that it is certified or final."""

    lane: bytes
    seq: int
    index: int
    """The operation's index in its block."""
    blocks: tuple[bytes, ...]
    """COSE_Sign1 of the operation's block and its successors."""
    acks: tuple[bytes, ...]
    """COSE_Sign1 of acks from distinct voters of one epoch, each naming one of the blocks; empty if not proven certified."""
    final: bytes
    """CBOR of a FinalChain whose first proposal covers one of the blocks; empty if not proven final."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Quorum:
    """The signers of a certificate, and their committee."""

    epoch: int
    committee: Committee
    voters: tuple[int, ...]
    """Indices in the committee, ascending; at least a quorum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StateEvidence:
    """What a state bundle proves."""

    manifest: Manifest
    ref: CheckpointRef
    time_ms: int
    """Spine time of the proposal that carries the root. The state is slightly older."""
    quorum: Quorum
    offer: SnapshotOffer
    buckets: Mapping[int, bytes]
    """All non-empty buckets."""
    item_counts: Mapping[str, int]
    """Item count per section."""
    size_bytes: int
    """Total size of the items."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpEvidence:
    """What an op bundle proves."""

    manifest: Manifest
    op: ValidatedOp
    """Validated in isolation, so its `void` omits reasons that depend on state."""
    entry: Entry
    certified: Quorum | None
    final: Quorum | None
    final_height: int
    """The operation is final at or before this height; 0 if not proven."""


# ── file format ─────────────────────────────────────────────────────────────────────────────────────────────────────


def join_sequence(values: Iterable[bytes]) -> Iterator[bytes]:
    """Wrap each CBOR value in a byte string, as stored in a file."""
    return map(encode, values)


class _Values:
    """Reads a file one value at a time, so that a wrong file is rejected at its first bytes, whatever its size."""

    def __init__(self, source: bytes | IO[bytes]) -> None:
        if isinstance(source, bytes) and len(source) > FILE_SIZE_MAX_BYTES:
            raise DecodeError(f"file of {len(source)} bytes, the limit is {FILE_SIZE_MAX_BYTES}")
        self._file = io.BytesIO(source) if isinstance(source, bytes) else source
        self._left_bytes = FILE_SIZE_MAX_BYTES

    def __iter__(self) -> Iterator[bytes]:
        while (value := self.read(FILE_SIZE_MAX_BYTES)) is not None:
            yield value

    def take(self, size_max_bytes: int = _UNVERIFIED_SIZE_MAX_BYTES) -> bytes:
        """Return the next value, which must exist."""
        value = self.read(size_max_bytes)
        if value is None:
            raise DecodeError("file: truncated, a value is missing")
        return value

    def read(self, size_max_bytes: int) -> bytes | None:
        """Return the next value, or None at the end."""
        if not (first := self._file.read(1)):
            return None
        size_bytes = self._length(first[0] - _BYTES_MAJOR)
        if size_bytes > min(size_max_bytes, self._left_bytes):
            raise DecodeError(f"file: a value of {size_bytes} bytes is above the limit")
        self._left_bytes -= size_bytes
        value = io.BytesIO()
        while value.tell() < size_bytes:
            if not value.write(self._file.read(min(size_bytes - value.tell(), _READ_SIZE_BYTES))):
                raise DecodeError("file: truncated in the middle of a value")
        return value.getvalue()

    def _length(self, short: int) -> int:
        if 0 <= short < 24:
            return short
        if short not in range(24, 28):
            raise DecodeError("file: not a sequence of byte strings")
        size = 1 << (short - 24)
        number = self._file.read(size)
        length = int.from_bytes(number, "big")
        if len(number) != size or length < (24, 1 << 8, 1 << 16, 1 << 32)[short - 24]:
            raise DecodeError("file: a length is not in its shortest form")
        return length


def _begin(data: bytes | IO[bytes], wanted: tuple[str, int]) -> tuple[Manifest, tuple[bytes, ...], _Values]:
    """Parse a file's preamble, and return the manifest, the links and the remaining values."""
    values = _Values(data)
    found = decode(values.take(_FORMAT_SIZE_MAX_BYTES), Format, what="file format")
    if (found.name, found.version) != wanted:
        raise DecodeError(
            f"file: expected format {wanted[0]!r} version {wanted[1]}, found {found.name[:40]!r} version {found.version}"
        )
    manifest = parse_manifest(values.take())
    links = decode(values.take(), tuple[bytes, ...], what="links")
    if len(links) > LINK_COUNT_MAX:
        raise DecodeError(f"file: {len(links)} links, the limit is {LINK_COUNT_MAX}")
    return manifest, links, values


def _head_values(wanted: tuple[str, int], manifest: Manifest, links: Sequence[bytes]) -> tuple[bytes, ...]:
    return encode(Format(*wanted)), manifest.to_cbor(), encode(list(links))


def founders_of(manifest: Manifest) -> Committee:
    """Return the committee of epoch 0."""
    return Committee(0, tuple(voter.public_key for voter in manifest.voters))


# ── a whole state ───────────────────────────────────────────────────────────────────────────────────────────────────


def state_bundle_head(manifest: Manifest, offer: SnapshotOffer) -> bytes:
    """Encode the part of a state bundle that precedes the buckets."""
    values = (*_head_values(STATE_FORMAT, manifest, offer.links), offer.proof, offer.head)
    return b"".join(join_sequence(values))


def bucket_values(buckets: Iterable[tuple[int, bytes]]) -> bytes:
    """Encode buckets, given in ascending order, for a state bundle. Empty ones are skipped."""
    return b"".join(join_sequence(encode(Bucket(number, content)) for number, content in buckets if content))


def verify_state(data: bytes | IO[bytes], *, verify: Verify) -> StateEvidence:
    """Verify a state bundle, which proves a cluster's whole state at one height.

    Raises:
      DecodeError: verification failed. The message names the step.
    """
    manifest, links, values = _begin(data, STATE_FORMAT)
    offer = SnapshotOffer(links, values.take(), values.take())
    network_id = manifest.network_id
    ref = verify_offer(offer, founders=founders_of(manifest), verify=verify, network_id=network_id)
    head = parse_snapshot_head(offer.head, root=ref.root)
    if head.height != ref.height:
        raise DecodeError("file: the snapshot head and the proof have different heights")
    found = [decode(value, Bucket) for value in islice(values, BUCKET_COUNT + 1)]
    if any(after.number <= before.number for before, after in pairwise(found)):
        raise DecodeError("file: buckets are not ascending")
    if any(bucket.number not in range(BUCKET_COUNT) or not bucket.content for bucket in found):
        raise DecodeError("file: a bucket is empty or has an invalid number")
    buckets = {bucket.number: bucket.content for bucket in found}
    assembly = SnapshotAssembly(head, held=buckets.items())
    if not assembly.is_complete or len(assembly.kept) != len(buckets):
        raise DecodeError("file: the buckets do not match the state root")
    tree = StateTree()
    for number, content in buckets.items():
        tree.load_bucket(number, content)
    item_counts: dict[str, int] = {}
    for item in tree.items():
        item_counts[item.section] = item_counts.get(item.section, 0) + 1
    proven = parse_final_chain(offer.proof)
    return StateEvidence(
        manifest=manifest,
        ref=ref,
        time_ms=proven.first.proposal.time_ms,
        quorum=_final_quorum(offer.proof, links, manifest, verify),
        offer=offer,
        buckets=buckets,
        item_counts=dict(sorted(item_counts.items())),
        size_bytes=tree.size_bytes,
    )


# ── one operation ───────────────────────────────────────────────────────────────────────────────────────────────────


def encode_op_bundle(manifest: Manifest, links: Sequence[bytes], bundle: OpBundle) -> bytes:
    """Encode a complete op bundle file."""
    return b"".join(join_sequence((*_head_values(OP_FORMAT, manifest, links), encode(bundle))))


def verify_op(data: bytes | IO[bytes], *, verify: Verify) -> OpEvidence:
    """Verify an op bundle.

    Raises:
      DecodeError: the bundle contains no proof, or any proof in it is invalid. The message names the step.
    """
    manifest, links, values = _begin(data, OP_FORMAT)
    bundle = decode(values.take(), OpBundle)
    if values.read(_UNVERIFIED_SIZE_MAX_BYTES) is not None:
        raise DecodeError("file: unexpected data after the bundle")
    chain = _parse_chain(bundle, manifest.network_id)
    if not block_signature_holds(verify, chain[0], network_id=manifest.network_id):
        raise DecodeError("bundle: the block's signature is invalid")
    if not bundle.acks and not bundle.final:
        raise DecodeError("bundle: contains neither acks nor a final cut")
    certified = _check_acks(bundle, chain, links, manifest, verify) if bundle.acks else None
    final, height = _check_final(bundle, chain, links, manifest, verify) if bundle.final else (None, 0)
    judged = validate_block(chain[0], IntentVerifier(verify, network_id=manifest.network_id))
    return OpEvidence(
        manifest=manifest, op=judged[bundle.index], entry=chain[0], certified=certified, final=final, final_height=height
    )


def is_covered_by(proposal: Proposal, hashes: Mapping[int, bytes], lane: bytes) -> bool:
    """Whether a proposal's cut, closes or handover names one of the lane's blocks, given as seq → hash."""
    heads: Iterable[Head] = (*proposal.cut, *proposal.closes, *covered_heads(proposal.handover)[0])
    return any(head.lane == lane and hashes.get(head.seq) == head.hash for head in heads)


def _parse_chain(bundle: OpBundle, network_id: NetworkId) -> tuple[Entry, ...]:
    if len(bundle.lane) != LANE_ID_SIZE_BYTES or bundle.seq not in range(1, SEQ_MAX + 1):
        raise DecodeError("bundle: invalid lane id or block number")
    if len(bundle.blocks) not in range(1, OP_BLOCK_COUNT_MAX + 1):
        raise DecodeError(f"bundle: {len(bundle.blocks)} blocks, allowed are 1 to {OP_BLOCK_COUNT_MAX}")
    chain = tuple(parse_block(raw, network_id=network_id) for raw in bundle.blocks)
    first = chain[0].block
    if (first.lane, first.seq) != (bundle.lane, bundle.seq):
        raise DecodeError("bundle: the first block is not the operation's block")
    for before, after in pairwise(chain):
        if (after.block.lane, after.block.seq, after.block.prev) != (bundle.lane, before.block.seq + 1, before.hash):
            raise DecodeError("bundle: a block does not follow the one before it")
    if bundle.index not in range(len(first.ops)):
        raise DecodeError(f"bundle: operation index out of range, the block has {len(first.ops)} operations")
    return chain


def _hashes(chain: Sequence[Entry]) -> dict[int, bytes]:
    return {entry.block.seq: entry.hash for entry in chain}


def _check_acks(bundle: OpBundle, chain: Sequence[Entry], links: Sequence[bytes], manifest: Manifest, verify: Verify) -> Quorum:
    if len(bundle.acks) > VOTER_COUNT_MAX:
        raise DecodeError(f"bundle: {len(bundle.acks)} acks, the limit is {VOTER_COUNT_MAX}")
    entries = [parse_ack(raw) for raw in bundle.acks]
    epoch = entries[0].ack.epoch
    committee = _committee_of(epoch, links, manifest, verify)
    hashes = _hashes(chain)
    voters = set()
    for entry in entries:
        ack = entry.ack
        if ack.epoch != epoch or ack.voter >= len(committee.voters):
            raise DecodeError("bundle: an ack has a different epoch or an unknown voter")
        if not any(head.lane == bundle.lane and hashes.get(head.seq) == head.hash for head in ack.heads):
            raise DecodeError(f"bundle: the ack of voter {ack.voter} names none of the blocks")
        if not ack_signature_holds(verify, committee.voters[ack.voter], entry, network_id=manifest.network_id):
            raise DecodeError(f"bundle: the ack of voter {ack.voter} has an invalid signature")
        voters.add(ack.voter)
    if len(voters) < committee.quorum_size:
        raise DecodeError(f"bundle: acks from {len(voters)} voters, but a certificate needs {committee.quorum_size}")
    return Quorum(epoch=epoch, committee=committee, voters=tuple(sorted(voters)))


def _check_final(
    bundle: OpBundle, chain: Sequence[Entry], links: Sequence[bytes], manifest: Manifest, verify: Verify
) -> tuple[Quorum, int]:
    proposal = parse_final_chain(bundle.final).first.proposal
    if not is_covered_by(proposal, _hashes(chain), bundle.lane):
        raise DecodeError("bundle: the final proposal names none of the blocks")
    return _final_quorum(bundle.final, links, manifest, verify), proposal.height


def _final_quorum(raw: bytes, links: Sequence[bytes], manifest: Manifest, verify: Verify) -> Quorum:
    proven = parse_final_chain(raw)
    committee = _committee_of(proven.epoch, links, manifest, verify)
    if not final_chain_holds(verify, committee, proven, network_id=manifest.network_id):
        raise DecodeError("file: no quorum signed the final certificate")
    voters = tuple(vote.vote.voter for vote in proven.certificate.votes)
    return Quorum(epoch=committee.epoch, committee=committee, voters=voters)


def _committee_of(epoch: int, links: Sequence[bytes], manifest: Manifest, verify: Verify) -> Committee:
    if epoch > len(links):
        raise DecodeError(f"file: a certificate is from epoch {epoch}, but the links only reach epoch {len(links)}")
    parsed = map(parse_link, links[:epoch])
    return verify_links(founders_of(manifest), parsed, verify=verify, network_id=manifest.network_id)

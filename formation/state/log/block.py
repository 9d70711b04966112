"""Blocks: their format, signing and stateless validation.

Each incarnation of a node appends signed blocks to its own hash chain, its lane. A lane id is the node's 32-byte key plus a
10-byte incarnation (8 bytes of HLC at process start, 2 random bytes). So an unclean restart or a cloned disk opens a new lane
instead of signing two blocks with one seq. A block's hash is SHA-256 of its COSE_Sign1 bytes as received.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NewType

import msgspec

from formation.core.codec import (
    HASH_SIZE_BYTES,
    Context,
    Hash,
    Sign,
    Signed,
    Verify,
    convert,
    decode,
    decode_arrays,
    decode_own,
    encode,
    encode_arrays,
    encode_plain,
    is_signature_valid,
    parse_signed,
    sha256,
    sign_value,
)
from formation.core.errors import DecodeError
from formation.core.event import (
    EVENT_BY_VERB,
    Effect,
    Event,
    RecordKind,
    Topic,
)
from formation.core.ids import (
    PUBLIC_KEY_SIZE_BYTES,
    NetworkId,
    trace_id_of,
)
from formation.state.crdt import Stamp
from formation.state.log.op import OP_SIZE_MAX_BYTES, has_no_order

LaneId = NewType("LaneId", bytes)

INCARNATION_SIZE_BYTES = 10
LANE_ID_SIZE_BYTES = PUBLIC_KEY_SIZE_BYTES + INCARNATION_SIZE_BYTES
# Together with an ack in the same frame, a block stays under the p2p limit of 320 KiB.
BLOCK_SIZE_MAX_BYTES = 256 * 1024
BLOCK_OP_COUNT_MAX = 1024
# Twice the largest committee. Dependencies that do not fit go into the next block.
DEPS_COUNT_MAX = 64
SEQ_MAX = (1 << 63) - 1
"""SQLite's largest integer: 290 million years at 1,000 blocks per second."""
NO_HASH = Hash(bytes(HASH_SIZE_BYTES))
"""`prev` of a lane's first block."""
_TOPICS = {topic.value: topic for topic in Topic}
_RECORD_OF_TOPIC = {
    Topic.NODE: RecordKind.NODE,
    Topic.ACCOUNT: RecordKind.ACCOUNT,
    Topic.IMAGE: RecordKind.IMAGE,
    Topic.VM: RecordKind.VM,
    Topic.NET: RecordKind.VM,
    Topic.VALUE: RecordKind.VALUE,
    Topic.CLAIM: RecordKind.CLAIM,
    Topic.COMMITTEE: RecordKind.COMMITTEE,
}
assert set(_RECORD_OF_TOPIC) == set(Topic)
assert all(cls.effect in Effect for cls in EVENT_BY_VERB.values())


class Head(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A reference to one block."""

    lane: bytes
    seq: int
    hash: bytes


class SpineRef(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A final spine height and its proposal's hash. The genesis is (0, cluster id)."""

    height: int
    hash: bytes


class Block(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A batch of operations, signed by the lane's author in context `block`."""

    lane: bytes
    seq: int
    """A lane's blocks are numbered from 1, without gaps."""
    prev: bytes
    """Hash of the previous block; 32 zero bytes in the first."""
    hlc: int
    spine_ref: SpineRef
    deps: tuple[Head, ...]
    """Certified heads of other lanes that advanced since the author's last block."""
    kind: str
    """The topic of all events in this block, which is also its gossip topic."""
    ops: tuple[Any, ...]
    """Unvalidated `PlainOp` arrays."""


@dataclass(slots=True, eq=False)
class Entry:
    """A parsed block with its signed bytes."""

    block: Block
    signed: Signed
    hash: Hash
    judged: tuple[ValidatedOp, ...] | None = field(default=None)
    """The validated operations, computed on first use."""

    @property
    def raw(self) -> bytes:
        """COSE_Sign1 bytes as received."""
        return self.signed.raw


class Evidence(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Proof of a fork: the COSE_Sign1 bytes of two different blocks with the same lane and seq."""

    one: bytes
    other: bytes


def lane_id(public_key: bytes, incarnation: bytes) -> LaneId:
    """Return the lane id of one incarnation of a node."""
    assert len(public_key) == PUBLIC_KEY_SIZE_BYTES
    assert len(incarnation) == INCARNATION_SIZE_BYTES
    return LaneId(public_key + incarnation)


def make_incarnation(hlc: int, random_bits: int) -> bytes:
    """Return 10 bytes: the big-endian HLC at process start, then 16 random bits."""
    return hlc.to_bytes(8, "big") + random_bits.to_bytes(2, "big")


def lane_key(lane: bytes) -> bytes:
    """Return the 32-byte key of the lane's author."""
    return lane[:PUBLIC_KEY_SIZE_BYTES]


def lane_incarnation(lane: bytes) -> bytes:
    """Return the lane's 10-byte incarnation. Newer ones compare higher."""
    return lane[PUBLIC_KEY_SIZE_BYTES:]


def sign_block(sign: Sign, block: Block, *, network_id: NetworkId) -> Entry:
    """Sign one of our own blocks, and decode it from its bytes so that we apply exactly what other nodes will read."""
    payload = encode_arrays(block) if all(map(has_no_order, block.ops)) else encode(block)
    signed = sign_value(sign, Context.BLOCK, network_id=network_id, payload=payload)
    # We just encoded it canonically, so the encoding needs no check.
    return Entry(convert(decode_own(signed.payload), Block, what="block"), signed, sha256(signed.raw))


def parse_block(raw: bytes, *, network_id: NetworkId) -> Entry:
    """Parse a peer's block. The signature and its position in the chain are not verified.

    Raises:
      DecodeError: the block is malformed or exceeds a limit.
    """
    if len(raw) > BLOCK_SIZE_MAX_BYTES:
        raise DecodeError(f"block of {len(raw)} bytes, the limit is {BLOCK_SIZE_MAX_BYTES}")
    signed = parse_signed(raw)
    block = decode_arrays(signed.payload, Block)
    check_head(block.lane, block.seq, block.prev)
    if not 0 <= block.hlc < 1 << 64:
        raise DecodeError("block: hlc out of range")
    ref = block.spine_ref
    if ref.height not in range(SEQ_MAX + 1) or len(ref.hash) != HASH_SIZE_BYTES:
        raise DecodeError("block: spine_ref out of bounds")
    if ref.height == 0 and ref.hash != network_id:
        raise DecodeError("block: spine_ref is not the genesis of this cluster")
    if block.kind not in _KINDS:
        raise DecodeError("block: unknown kind")
    if len(block.deps) > DEPS_COUNT_MAX:
        raise DecodeError(f"block: {len(block.deps)} deps, the limit is {DEPS_COUNT_MAX}")
    for dep in block.deps:
        check_head(dep.lane, dep.seq, dep.hash)
        if dep.lane == block.lane:
            raise DecodeError("block: depends on its own lane")
    if len(block.ops) not in range(1, BLOCK_OP_COUNT_MAX + 1):
        raise DecodeError(f"block: {len(block.ops)} operations, allowed are 1 to {BLOCK_OP_COUNT_MAX}")
    if len(raw) > OP_SIZE_MAX_BYTES and max(len(encode_plain(op)) for op in block.ops) > OP_SIZE_MAX_BYTES:
        raise DecodeError(f"block: an operation above {OP_SIZE_MAX_BYTES} bytes")
    return Entry(block, signed, sha256(raw))


def check_head(lane: bytes, seq: int, hash_: bytes) -> None:
    """Check the fields of a block reference.

    Raises:
      DecodeError: a length or number is out of bounds.
    """
    if len(lane) != LANE_ID_SIZE_BYTES or not 0 < seq <= SEQ_MAX or len(hash_) != HASH_SIZE_BYTES:
        raise DecodeError("head: lane, number or hash out of bounds")


def block_signature_holds(verify: Verify, entry: Entry, *, network_id: NetworkId) -> bool:
    """Whether the lane's key signed this block for this cluster."""
    return is_signature_valid(verify, lane_key(entry.block.lane), entry.signed, Context.BLOCK, network_id=network_id)


def parse_evidence(verify: Verify, raw: bytes, *, network_id: NetworkId) -> tuple[Entry, Entry]:
    """Parse and fully verify evidence of a fork.

    Raises:
      DecodeError: the evidence is invalid.
    """
    if len(raw) > 2 * BLOCK_SIZE_MAX_BYTES + 64:
        raise DecodeError("evidence: too large")
    value = decode(raw, Evidence)
    one, other = parse_block(value.one, network_id=network_id), parse_block(value.other, network_id=network_id)
    if (one.block.lane, one.block.seq) != (other.block.lane, other.block.seq) or one.hash == other.hash:
        raise DecodeError("evidence: not two different blocks with the same lane and number")
    for entry in (one, other):
        if not block_signature_holds(verify, entry, network_id=network_id):
            raise DecodeError("evidence: a signature is invalid")
    return one, other


_KINDS = frozenset(topic.value for topic in Topic)


class ValidatedOp(msgspec.Struct, frozen=True, gc=False):
    """A decoded operation after stateless validation.

    One is created per operation, so it is built positionally and is not tracked by the garbage collector. It must therefore not
    refer back to its `Entry`.
    """

    block: Block
    """The block that carries the operation."""
    index: int
    node_id: str
    """Author of the block."""
    verb: str
    object_id: str
    event: Event | None
    """None if the operation could not be decoded."""
    account: str
    """AccountId on whose behalf it was written; empty for a node's own operation."""
    key: bytes
    """32-byte key that signed the intent; empty without one."""
    digest: bytes
    """The intent's digest; empty without one."""
    expires_ms: int
    """The intent's expiry; 0 without one."""
    stamp: Stamp
    is_ordered: bool
    """Class O: takes effect only when final."""
    void: str
    """Why the operation is void regardless of state; empty if it is valid."""

    @property
    def hlc(self) -> int:
        """Taken from the block."""
        return self.block.hlc

    @property
    def lane(self) -> bytes:
        """Taken from the block."""
        return self.block.lane

    @property
    def seq(self) -> int:
        """Taken from the block."""
        return self.block.seq

    @property
    def topic(self) -> Topic:
        """Taken from the block."""
        return _TOPICS[self.block.kind]

    @property
    def record(self) -> RecordKind:
        """The kind of record that the operation changes."""
        return self.event.record if self.event is not None else _RECORD_OF_TOPIC[self.topic]

    @property
    def trace_id(self) -> str:
        """The intent's trace id, or the one in a lease holder's event; may be empty."""
        return trace_id_of(self.digest) if self.digest else str(getattr(self.event, "trace_id", ""))[:64]

    @property
    def actor(self) -> str:
        """The AccountId or NodeId on whose behalf the operation was written."""
        return self.account or self.node_id

    @property
    def is_delegated(self) -> bool:
        """Whether the block's author wrote it for an account, without the account's signature."""
        return bool(self.account) and not self.digest

"""The cross-cell proof protocol: messages, client verification and server responses. No I/O.

A `ProofResponse` is verified in this order:

    links         from a trusted committee to the newest, each signed by the previous one
    certificate   a quorum of the newest committee finalised a proposal that carries (height, state root)
    Merkle path   item → piece → bucket → root (`verify_item`)
    item          its bytes, or its absence, which is provable because items are sorted

The trusted committee comes from the cell's record in the root, or from a manifest that the user supplies. Signatures cover the
cluster id and epoch. A malicious server can stay silent or serve an old checkpoint, but cannot forge a value.

**Freshness.** A proof shows the server's newest stored checkpoint, which in an active cell is about 5 to 90 s old. An idle cell
makes no checkpoints, so its newest can be days old and still current. The reader sets a maximum age (`age_ms_max`), and rejects
heights below one that it has seen (`height_min`), so reads are monotonic. Fresher reads need a follower in that cell.

The server is stateless. A request is at most 4 KiB. A response holds one item (at most 960 KiB), two 32 KiB pieces, one
certificate and up to 1 MiB of links; the reader requests further links separately.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from enum import StrEnum

import msgspec

from formation.core.codec import HASH_SIZE_BYTES, Verify, decode, encode
from formation.core.errors import DecodeError, UnavailableError
from formation.core.ids import NetworkId
from formation.state.checkpoint.transfer import SnapshotSource
from formation.state.checkpoint.tree import ITEM_SIZE_MAX_BYTES, PIECE_SIZE_BYTES, ItemProof, SnapshotHead, verify_item
from formation.state.consensus.finality_proof import (
    FINAL_CHAIN_SIZE_MAX_BYTES,
    FinalChainEntry,
    final_chain_holds,
    parse_final_chain,
)
from formation.state.consensus.links import parse_link, verify_links
from formation.state.consensus.messages import CheckpointRef
from formation.state.log.ack import EPOCH_MAX
from formation.state.log.committee import Committee

PROTOCOL = "/formation/proof/1"
SECTION_LENGTH_MAX = 32
# The longest item id is a record kind plus a 256-character object id.
ID_LENGTH_MAX = 512
REQUEST_SIZE_MAX_BYTES = 4 * 1024
# A few hundred changes of a committee of 31. A reader that needs more sends another request.
LINKS_SIZE_MAX_BYTES = 1024 * 1024
LINKS_COUNT_MAX = 256
# The last term is a crowded bucket's hash list. A whole state has at most 32,000 pieces.
PROOF_SIZE_MAX_BYTES = ITEM_SIZE_MAX_BYTES + 2 * PIECE_SIZE_BYTES + 1024 * 1024
ANSWER_SIZE_MAX_BYTES = LINKS_SIZE_MAX_BYTES + FINAL_CHAIN_SIZE_MAX_BYTES + PROOF_SIZE_MAX_BYTES + 4096
# Requests to one server for one item: 4,096 committee changes at 256 per response.
REQUEST_COUNT_MAX = 16
# Allows for voters' clocks and spine time leading ours. More than this means that a clock is wrong.
AHEAD_MS_MAX = 60_000


class ProofRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """A request for one item, from a reader that trusts the committee of `epoch`."""

    network_id: bytes
    epoch: int
    section: str
    id: str


class ProofResponse(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The response to a `ProofRequest`. If it holds only links, repeat the request from the epoch that they reach."""

    network_id: bytes
    links: tuple[bytes, ...]
    """CBOR of one FinalChain per committee change since the requested epoch."""
    checkpoint: bytes
    """CBOR of the FinalChain whose first proposal carries the newest stored checkpoint."""
    item: bytes
    """CBOR of the ItemProof under that checkpoint's root."""


class ProofFault(StrEnum):
    """Why a proof was rejected."""

    FORM = "form"
    NETWORK = "network"
    LINK = "link"
    EPOCH = "epoch"
    CERTIFICATE = "certificate"
    CHECKPOINT = "checkpoint"
    PATH = "path"
    AGE = "age"
    ROLLBACK = "rollback"
    TIME = "time"


class ProofError(DecodeError):
    """A proof is invalid or does not meet the reader's requirements."""

    def __init__(self, flaw: ProofFault, message: str) -> None:
        super().__init__(f"{flaw}: {message}", hint=_HINTS[flaw])
        self.flaw = flaw


_ANOTHER = "try another node of that cell: formation cell show lists them"
_HINTS = {
    ProofFault.FORM: "that node may run a different version; " + _ANOTHER,
    ProofFault.NETWORK: (
        "the address belongs to a node of another cluster: the cell's owner can update the record with formation cell add"
    ),
    ProofFault.LINK: _ANOTHER,
    ProofFault.EPOCH: "that node has not caught up with a committee change: try again in a minute, or " + _ANOTHER,
    ProofFault.CERTIFICATE: _ANOTHER,
    ProofFault.CHECKPOINT: _ANOTHER,
    ProofFault.PATH: _ANOTHER,
    ProofFault.AGE: "an idle cell makes no checkpoints: raise --max-age, or " + _ANOTHER,
    ProofFault.ROLLBACK: "that node is behind one that responded earlier: try again in a minute",
    ProofFault.TIME: "synchronise this machine's clock with NTP; if it is correct, the clocks of that cell's voters are wrong",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadItem:
    """A verified item."""

    value: bytes | None
    """Canonical CBOR; None if the item is proven absent."""
    height: int
    """Height of the state."""
    root: bytes
    time_ms: int
    """Spine time of the proposal that carries the root. The state is no newer than this."""
    committee: Committee
    """The committee that signed, which the next read can trust."""
    signers: tuple[int, ...]
    """Voters in the certificate."""


def parse_proof_request(raw: bytes) -> ProofRequest:
    """Parse an untrusted request.

    Raises:
      DecodeError: the request is malformed.
    """
    ask = decode(raw, ProofRequest, what="proof request")
    if len(ask.network_id) != HASH_SIZE_BYTES or not 0 <= ask.epoch <= EPOCH_MAX:
        raise DecodeError("proof request: invalid cluster id or epoch")
    if not 0 < len(ask.section) <= SECTION_LENGTH_MAX or len(ask.id) > ID_LENGTH_MAX:
        raise DecodeError("proof request: section or id out of bounds")
    return ask


def parse_proof_response(raw: bytes) -> ProofResponse:
    """Parse an untrusted response.

    Raises:
      ProofError: the response is malformed (FORM).
    """
    try:
        answer = decode(raw, ProofResponse, what="proof")
    except DecodeError as exc:
        raise ProofError(ProofFault.FORM, exc.message) from exc
    if len(answer.network_id) != HASH_SIZE_BYTES or len(answer.links) > LINKS_COUNT_MAX:
        raise ProofError(ProofFault.FORM, "cluster id or links out of bounds")
    if bool(answer.checkpoint) != bool(answer.item) or not (answer.checkpoint or answer.links):
        raise ProofError(ProofFault.FORM, "the response must contain both certificate and item, or links alone")
    return answer


# ── the reader ──────────────────────────────────────────────────────────────────────────────────────────────────────


def read_item(
    section: str,
    object_id: str,
    *,
    network_id: NetworkId,
    trusted: Committee,
    verify: Verify,
    now_ms: int,
    age_ms_max: int | None,
    height_min: int = 0,
) -> Generator[ProofRequest, ProofResponse, ReadItem]:
    """Yield requests to one server until its responses prove the item.

    Args:
      trusted: a committee of that cluster that the reader trusts.
      now_ms: the reader's clock, in Unix milliseconds.
      age_ms_max: maximum age of the checkpoint; None for no limit.
      height_min: highest checkpoint of this cluster seen so far.

    Raises:
      ProofError: the proof was rejected.
    """
    committee = trusted
    for _ in range(REQUEST_COUNT_MAX):
        answer = yield ProofRequest(network_id, committee.epoch, section, object_id)
        if answer.network_id != network_id:
            raise ProofError(
                ProofFault.NETWORK,
                f"requested cluster {network_id.hex()[:16]}…, but the response is from {answer.network_id.hex()[:16]}…",
            )
        committee = follow_links(committee, answer.links, verify=verify, network_id=network_id)
        if answer.checkpoint:
            found = prove(
                answer.checkpoint, answer.item, section, object_id, committee=committee, verify=verify, network_id=network_id
            )
            _check_age(found, now_ms=now_ms, age_ms_max=age_ms_max, height_min=height_min)
            return found
    raise ProofError(ProofFault.LINK, f"the chain of committees did not end after {REQUEST_COUNT_MAX} responses")


def follow_links(known: Committee, links: Sequence[bytes], *, verify: Verify, network_id: NetworkId) -> Committee:
    """Verify links and return the committee that they lead to.

    Raises:
      ProofError: a link is malformed, out of sequence or not signed by a quorum (LINK).
    """
    try:
        return verify_links(known, map(parse_link, links), verify=verify, network_id=network_id)
    except DecodeError as exc:
        raise ProofError(ProofFault.LINK, exc.message) from exc


def prove(
    checkpoint: bytes, item: bytes, section: str, object_id: str, *, committee: Committee, verify: Verify, network_id: NetworkId
) -> ReadItem:
    """Verify a checkpoint certificate from this committee, and an item proof under its root.

    Raises:
      ProofError: verification failed. The flaw names the step.
    """
    proven, ref = _certified(checkpoint, committee, verify, network_id)
    try:
        value = verify_item(ref.root, section, object_id, decode(item, ItemProof, what="item proof"))
    except DecodeError as exc:
        raise ProofError(ProofFault.PATH, f"{section} {object_id[:64]!r}: {exc.message}") from exc
    return ReadItem(
        value=value,
        height=ref.height,
        root=ref.root,
        time_ms=proven.first.proposal.time_ms,
        committee=committee,
        signers=tuple(vote.vote.voter for vote in proven.certificate.votes),
    )


def _certified(
    raw: bytes, committee: Committee, verify: Verify, network_id: NetworkId
) -> tuple[FinalChainEntry, CheckpointRef]:
    try:
        proven = parse_final_chain(raw)
    except DecodeError as exc:
        raise ProofError(ProofFault.FORM, exc.message) from exc
    if proven.epoch != committee.epoch:
        raise ProofError(
            ProofFault.EPOCH, f"the certificate is from epoch {proven.epoch}, but the links lead to epoch {committee.epoch}"
        )
    if not final_chain_holds(verify, committee, proven, network_id=network_id):
        raise ProofError(
            ProofFault.CERTIFICATE,
            f"no quorum of epoch {committee.epoch} of cluster {network_id.hex()[:16]}… signed the certificate "
            "(it is forged, or from another cluster)",
        )
    ref = proven.first.proposal.checkpoint
    if ref is None:
        raise ProofError(
            ProofFault.CHECKPOINT, f"the signed proposal at height {proven.first.proposal.height} carries no state root"
        )
    return proven, ref


def _check_age(found: ReadItem, *, now_ms: int, age_ms_max: int | None, height_min: int) -> None:
    if found.height < height_min:
        raise ProofError(
            ProofFault.ROLLBACK, f"the checkpoint has height {found.height}, but height {height_min} was already seen"
        )
    if found.time_ms > now_ms + AHEAD_MS_MAX:
        raise ProofError(ProofFault.TIME, f"the checkpoint is dated {(found.time_ms - now_ms) // 1000} s in the future")
    if age_ms_max is not None and now_ms - found.time_ms > age_ms_max:
        raise ProofError(
            ProofFault.AGE, f"the checkpoint is {(now_ms - found.time_ms) // 1000} s old, the limit is {age_ms_max // 1000} s"
        )


# ── the server ──────────────────────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedCheckpoint:
    """A consistent snapshot of the replica data needed to serve proofs."""

    network_id: NetworkId
    links: Sequence[bytes]
    """Links from the founders on. Those after the checkpoint's epoch are not served."""
    checkpoint: bytes
    """Empty if no checkpoint is stored."""
    head: SnapshotHead | None


class ProofSource:
    """Proves items of one checkpoint, hashing its tree only once."""

    __slots__ = ("_content", "_source", "head")

    def __init__(self, head: SnapshotHead) -> None:
        self.head = head
        self._content = b""
        self._source = SnapshotSource(head, lambda _: self._content)

    def prove(self, section: str, object_id: str, content: bytes) -> ItemProof | None:
        """Prove an item from its bucket's content; None if the store now holds another checkpoint."""
        self._content = content
        return self._source.prove(section, object_id)


def make_proof_response(
    ask: ProofRequest, served: ServedCheckpoint, prove_item: Callable[[str, str], ItemProof | None]
) -> ProofResponse:
    """Build the response to a proof request.

    Raises:
      UnavailableError: this node has no suitable checkpoint, or belongs to another cluster.
    """
    if ask.network_id != served.network_id:
        raise UnavailableError(
            f"this node belongs to cluster {served.network_id.hex()[:16]}…, not to {ask.network_id.hex()[:16]}…",
            hint=_HINTS[ProofFault.NETWORK],
        )
    if not served.checkpoint or served.head is None:
        raise UnavailableError(
            "this node has not stored a checkpoint yet", hint="the cluster makes one after a minute of activity: try again then"
        )
    epoch = parse_final_chain(served.checkpoint).epoch
    if ask.epoch > epoch:
        raise UnavailableError(
            f"this node's checkpoint is from epoch {epoch}, older than the requested epoch {ask.epoch}",
            hint=_HINTS[ProofFault.EPOCH],
        )
    links = served.links[ask.epoch : epoch]
    fitting = _fitting(links)
    if len(fitting) < len(links):
        return ProofResponse(served.network_id, fitting, b"", b"")
    item = prove_item(ask.section, ask.id)
    if item is None:
        raise UnavailableError("a newer checkpoint is being stored", hint="try again in a moment")
    return ProofResponse(served.network_id, fitting, served.checkpoint, encode(item))


def _fitting(links: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the leading links that fit in one response, at least one."""
    fitting: list[bytes] = []
    size_bytes = 0
    for link in links[:LINKS_COUNT_MAX]:
        size_bytes += len(link)
        if fitting and size_bytes > LINKS_SIZE_MAX_BYTES:
            break
        fitting.append(link)
    return tuple(fitting)

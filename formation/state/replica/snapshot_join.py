"""Joining from a snapshot: from the manifest to a state signed by a quorum, through untrusted peers.

The manifest names the founders. Each committee signs the handover to the next (`verify_links`). The newest committee finalised
a proposal with the checkpoint's root, and the root fixes every piece's hash. A malicious peer can therefore only delay a join.

`join` is a generator that yields requests to one peer and receives the responses. If that peer misbehaves or moves to a newer
checkpoint, the caller tries again with another.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from dataclasses import dataclass

from formation.core.codec import Verify, encode, sha256
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.core.manifest import TrustedCommittee
from formation.state.checkpoint.transfer import SnapshotAssembly, parse_snapshot_chunk, parse_snapshot_head
from formation.state.consensus.finality_proof import final_chain_holds, parse_final_chain
from formation.state.consensus.links import following_committee, parse_link, verify_links
from formation.state.consensus.messages import CheckpointRef
from formation.state.log.committee import Committee
from formation.state.replica import sync_wire


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A complete, verified checkpoint."""

    ref: CheckpointRef
    offer: sync_wire.SnapshotOffer
    buckets: Mapping[int, bytes]
    """The checkpoint's buckets, with b"" for locally held buckets that are now empty."""


def verify_offer(
    offer: sync_wire.SnapshotOffer, *, founders: Committee, verify: Verify, network_id: NetworkId
) -> CheckpointRef:
    """Verify an offer and return the checkpoint that it proves.

    Raises:
      DecodeError: the offer is invalid.
    """
    committee = verify_links(founders, map(parse_link, offer.links), verify=verify, network_id=network_id)
    proven = parse_final_chain(offer.proof)
    if proven.epoch != committee.epoch:
        raise DecodeError("offer: the links do not lead to the epoch of the proof")
    if not final_chain_holds(verify, committee, proven, network_id=network_id):
        raise DecodeError("offer: no quorum signed the proof")
    ref = proven.first.proposal.checkpoint
    if ref is None:
        raise DecodeError("offer: the first proposal carries no checkpoint")
    return ref


def includes_committee(offer: sync_wire.SnapshotOffer, trusted: TrustedCommittee) -> bool:
    """Whether a verified offer's history reaches the trusted committee.

    Raises:
      DecodeError: the history has another committee in that epoch, so former voters' keys have forged it.
    """
    if len(offer.links) < trusted.epoch:
        return False
    if sha256(encode(following_committee(parse_link(offer.links[trusted.epoch - 1])))) != trusted.hash:
        raise DecodeError(f"offer: the committee of epoch {trusted.epoch} is not the trusted one in the manifest file")
    return True


def join(
    *,
    founders: Committee,
    verify: Verify,
    network_id: NetworkId,
    above_height: int,
    held: Mapping[int, bytes],
    offer: sync_wire.SnapshotOffer | None = None,
) -> Generator[sync_wire.Request, sync_wire.Answer, Snapshot | None]:
    """Fetch a newer checkpoint from one peer.

    Args:
      above_height: our final height. Returns None unless the peer's checkpoint is higher.
      held: buckets already stored locally, from any state.
      offer: the peer's offer, if already fetched.

    Raises:
      DecodeError: the peer sent invalid data.
    """
    if offer is None:
        answer = yield sync_wire.SnapshotRequest()
        assert isinstance(answer, sync_wire.SnapshotOffer)
        offer = answer
    if not offer.proof:
        return None
    ref = verify_offer(offer, founders=founders, verify=verify, network_id=network_id)
    if ref.height <= above_height:
        return None
    head = parse_snapshot_head(offer.head, root=ref.root)
    if head.height != ref.height:
        raise DecodeError("offer: the snapshot head and the proof have different heights")
    assembly = SnapshotAssembly(head, held=held.items())
    found = {number: content for number, content in held.items() if number in assembly.kept}
    while not assembly.is_complete:
        (wanted,) = assembly.wanted(1)
        answer = yield sync_wire.PiecePull(wanted.height, wanted.first, wanted.count)
        assert isinstance(answer, sync_wire.PiecesPulled)
        if not answer.chunk:
            # The peer has stored a newer checkpoint meanwhile, so the caller must start again.
            assembly.give_back(wanted)
            return None
        found.update(assembly.take(wanted, parse_snapshot_chunk(answer.chunk)))
    gone = {number: b"" for number in held if number not in found}
    return Snapshot(ref=ref, offer=offer, buckets={**gone, **found})

"""The chain of committees.

A joining node follows the handover certificates from the founders on (`verify_links`). It must trust that no past committee's
keys have since leaked, since they could sign another history. A node that has joined once therefore starts from the newest
committee it knows.
"""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.codec import (
    Verify,
)
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.consensus.finality_proof import FinalChainEntry, final_chain_holds, parse_final_chain
from formation.state.consensus.handover import parse_handover
from formation.state.log.committee import Committee


def parse_link(raw: bytes) -> FinalChainEntry:
    """Parse a link: the final chain that starts at a handover and so proves the next committee. See `verify_links`.

    Raises:
      DecodeError: the chain is malformed or does not start with a handover.
    """
    proven = parse_final_chain(raw)
    following_committee(proven)
    return proven


def verify_links(founders: Committee, links: Iterable[FinalChainEntry], *, verify: Verify, network_id: NetworkId) -> Committee:
    """Verify that each link is signed by a quorum of the previous committee, and return the last committee.

    Args:
      founders: the manifest's committee, or a later one that is already trusted.
      links: one per epoch, starting at the epoch of `founders`.

    Raises:
      DecodeError: a link is invalid.
    """
    committee = founders
    for link in links:
        following = following_committee(link)
        if following.epoch != committee.epoch + 1 or link.epoch != committee.epoch:
            raise DecodeError(
                f"link: leads from epoch {link.epoch} to {following.epoch}, but must start at epoch {committee.epoch}"
            )
        if not final_chain_holds(verify, committee, link, network_id=network_id):
            raise DecodeError(f"link: no quorum of epoch {committee.epoch} signed it")
        committee = following
    return committee


def following_committee(link: FinalChainEntry) -> Committee:
    """Return the committee that a link names, without verifying it. Raises DecodeError if it names none."""
    raw = link.first.proposal.handover
    if raw is None:
        raise DecodeError("link: the first proposal is not a handover")
    return parse_handover(raw).next

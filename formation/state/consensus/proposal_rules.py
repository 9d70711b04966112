"""How a leader builds a proposal, and on which parent a proposal may be built. Pure."""

from __future__ import annotations

from formation.core.clock import NS_PER_MS
from formation.state.consensus.effects import (
    Extras,
    Oracle,
    Verdict,
)
from formation.state.consensus.messages import (
    CUT_LANE_COUNT_MAX,
    HEAD_SIZE_MAX_BYTES,
    PROPOSAL_SIZE_MAX_BYTES,
    Proposal,
)
from formation.state.consensus.votes import Overlay, VoteStore
from formation.state.log.block import Head

_PROPOSAL_REST_SIZE_BYTES = 1024
"""Upper bound for the size of a proposal without its heads and handover."""


def make_proposal(oracle: Oracle, parent: bytes, overlay: Overlay, *, epoch: int, view: int, now_ns: int) -> Proposal:
    """Build a leader's proposal on `parent`, with as many certified heads as fit."""
    height = overlay.height + 1
    extras = Extras()
    cut: tuple[Head, ...] = ()
    if not overlay.is_ending:
        extras = oracle.extras(parent, height)
        cut = () if extras.omits_cut else oracle.next_cut(overlay.seq)
    # The oracle may suggest closing a lane at a block that is not certified yet. No voter may vote for that.
    certified = (head for head in extras.closes if head.seq == 0 or oracle.is_certified(head))
    closes = tuple(head for head in certified if overlay.may_close(head))[:CUT_LANE_COUNT_MAX]
    closed = {head.lane for head in closes}
    room = PROPOSAL_SIZE_MAX_BYTES - _PROPOSAL_REST_SIZE_BYTES - len(extras.handover or b"")
    room -= sum(len(each) + 3 for each in extras.equivocations)
    room_count = min(CUT_LANE_COUNT_MAX, room // HEAD_SIZE_MAX_BYTES - len(closes))
    now_ms = now_ns // NS_PER_MS
    return Proposal(
        epoch=epoch,
        view=view,
        height=height,
        parent=parent,
        time_ms=now_ms if overlay.is_step_back(now_ms) and oracle.may_step_back() else max(overlay.time_ms, now_ms),
        cut=tuple(head for head in cut if head.lane not in closed and overlay.may_advance(head))[:room_count],
        closes=closes,
        checkpoint=extras.checkpoint,
        handover=extras.handover,
        equivocations=extras.equivocations,
    )


def check_parent(book: VoteStore, proposal: Proposal, *, may_step_back: bool) -> tuple[Verdict, int | None]:
    """Check that a proposal validly extends its parent. With WAIT, also return the first view of which data is missing."""
    if proposal.parent == book.final.hash:
        parent_view = book.final.view
    else:
        parent = book.entries.get(proposal.parent)
        if parent is None:
            return Verdict.WAIT, book.final.view + 1
        parent_view = parent.view
        if parent_view >= proposal.view:
            return Verdict.REFUSE, None
    if book.notarised(parent_view) != proposal.parent:
        return Verdict.WAIT, book.final.view + 1
    # All views above the highest notarised one are nullified; otherwise this voter would not be in this view.
    for view in range(parent_view + 1, min(book.top, proposal.view - 1) + 1):
        if not book.is_nullified(view):
            return Verdict.WAIT, view
    chain = book.chain(proposal.parent)
    if chain is None:
        return Verdict.WAIT, book.final.view + 1
    return Verdict.ACCEPT if Overlay(book, chain).may_carry(proposal, may_step_back=may_step_back) else Verdict.REFUSE, None

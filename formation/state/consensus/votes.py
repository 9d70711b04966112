"""One replica's record of the spine: proposals, votes, certificates and the final chain. `Spine` acts on it.

A view has at most one notarised proposal, and may also be nullified. Memory is O(voters) per recent view above the final one.
Older views without a notarised proposal are compacted to their nullification and our own votes: 1.8 KiB with 4 voters, about 4
KiB with 31. A day of failed views takes 20 to 45 MiB, which the next final height frees.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field

from formation.core.clock import STEP_MS_MIN
from formation.core.codec import Hash
from formation.state.consensus.messages import CONTEXT_OF, Kind, Proposal, ProposalEntry, VoteEntry, encode_votes, make_final
from formation.state.log.block import Head, LaneId

Frame = tuple[Kind, bytes]
"""(kind, encoded value)."""
FinalProposal = tuple[ProposalEntry, tuple[VoteEntry, ...]]
"""A final proposal, with any finalize votes for that proposal itself."""

# Final proposals kept for lagging peers: a minute of a busy spine, which is the checkpoint interval. Peers further behind use a
# snapshot.
FINAL_KEPT_COUNT = 4_096
# A cut takes 1 KiB in a small cluster, and 90 KiB with 1,024 lanes.
FINAL_KEPT_SIZE_MAX_BYTES = 32 * 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class SpineBase:
    """The final state that the spine starts from, at a new epoch or a restart."""

    height: int
    hash: bytes
    """Hash of the proposal at that height; the cluster id at height 0."""
    time_ms: int
    cut: Mapping[bytes, int]
    """Lane → seq of its last covered block."""
    closed: Collection[bytes] = ()
    """Lanes that may never advance again."""
    view: int = 0
    """View of the proposal at that height; 0 if it belongs to the previous epoch."""


@dataclass(slots=True, eq=False)
class PendingProposal:
    """A non-final proposal and its validation progress."""

    entry: ProposalEntry
    seqs: dict[bytes, int]
    """Lane → covered seq, for the lanes that the proposal advances or closes."""
    is_journalled: bool = False
    is_refused: bool = False
    is_sound: bool = False
    """The proposal validly extends its parent."""
    certified_count: int = 0
    """Number of its heads already found certified, which need no second check."""

    @property
    def view(self) -> int:
        """The proposal's view."""
        return self.entry.proposal.view


@dataclass(slots=True, eq=False)
class ViewRecord:
    """Proposals, votes and certificates of one non-final view."""

    proposals: dict[Hash, PendingProposal] = field(default_factory=dict)
    votes: dict[Kind, dict[int, VoteEntry]] = field(default_factory=lambda: {kind: {} for kind in CONTEXT_OF})
    """Kind → voter → that voter's first vote of the kind."""
    notarised: bytes | None = None
    """Hash of the proposal that a quorum notarised. We may not have its content."""
    notarisation: bytes = b""
    """CBOR of the notarising Votes."""
    nullification: bytes = b""
    """CBOR of the nullifying Votes; empty if there is no such certificate yet."""
    own: dict[Kind, VoteEntry] = field(default_factory=dict)
    """Our own votes, durable or not. They must never be contradicted."""
    own_proposal: ProposalEntry | None = None
    is_compact: bool = False

    def compact(self) -> None:
        """Drop the proposals and individual votes of a finished view."""
        # The empty tables can be shared, since no more votes are counted in this view.
        self.proposals, self.votes = {}, _NO_VOTES
        self.is_compact = True


_NO_VOTES: dict[Kind, dict[int, VoteEntry]] = {kind: {} for kind in CONTEXT_OF}


@dataclass(frozen=True, slots=True)
class FinalHead:
    """The last final proposal."""

    height: int
    hash: bytes
    time_ms: int
    view: int


class VoteStore:
    """All consensus data of one epoch."""

    __slots__ = ("closed", "entries", "final", "final_seqs", "final_votes", "kept", "kept_size_bytes", "top", "views")

    def __init__(self, base: SpineBase) -> None:
        self.final = FinalHead(base.height, base.hash, base.time_ms, base.view)
        self.final_seqs: dict[bytes, int] = dict(base.cut)
        self.closed: set[bytes] = set(base.closed)
        self.final_votes: bytes = b""
        """CBOR of the Votes that finalised the final head; empty if that is the base."""
        self.kept: deque[FinalProposal] = deque()
        self.kept_size_bytes = 0
        """Total size of `kept`, the newest final proposals in ascending order."""
        self.entries: dict[bytes, PendingProposal] = {}
        """Hash → non-final proposal."""
        self.views: dict[int, ViewRecord] = {}
        self.top = base.view
        """Highest view with a notarised proposal, or else the final view."""

    def facts(self, view: int) -> ViewRecord:
        """Return a view's record, creating it if needed."""
        found = self.views.get(view)
        if found is None:
            assert view > self.final.view
            found = self.views[view] = ViewRecord()
        return found

    def is_nullified(self, view: int) -> bool:
        """Whether a quorum nullified the view."""
        found = self.views.get(view)
        return found is not None and bool(found.nullification)

    def notarised(self, view: int) -> bytes | None:
        """Return the hash notarised in a view; for the final view, the final head's hash."""
        if view == self.final.view:
            return self.final.hash
        found = self.views.get(view)
        return None if found is None else found.notarised

    def add(self, entry: ProposalEntry) -> PendingProposal:
        """Store a proposal."""
        known = self.entries.get(entry.hash)
        if known is None:
            proposal = entry.proposal
            known = PendingProposal(entry, {head.lane: head.seq for head in (*proposal.cut, *proposal.closes)})
            self.entries[entry.hash] = known
            self.facts(proposal.view).proposals[entry.hash] = known
        return known

    def forget_content(self, view: int) -> None:
        """Compact an old view in which nothing was notarised."""
        facts = self.views.get(view)
        if facts is not None and facts.notarised is None:
            for hash_ in facts.proposals:
                del self.entries[hash_]
            facts.compact()

    def chain(self, hash_: bytes) -> list[PendingProposal] | None:
        """Return the proposals after the final head up to `hash_`; None if one is missing or they do not extend that head."""
        found: list[PendingProposal] = []
        while hash_ != self.final.hash:
            known = self.entries.get(hash_)
            if known is None or known.entry.proposal.height <= self.final.height:
                return None
            found.append(known)
            hash_ = known.entry.proposal.parent
        found.reverse()
        return found

    def finalise(self, chain: list[PendingProposal], tail: list[PendingProposal], votes: tuple[VoteEntry, ...]) -> None:
        """Advance the final head to the end of `chain`. `tail` holds later proposals that serve only as proof."""
        for known in chain:
            proposal = known.entry.proposal
            self.final_seqs.update(known.seqs)
            self.closed.update(head.lane for head in proposal.closes)
        last, proof = chain[-1].entry, (tail or chain)[-1]
        self.kept.extend((known.entry, votes if known is proof else ()) for known in (*chain, *tail))
        self.kept_size_bytes += sum(len(known.entry.raw) for known in (*chain, *tail))
        while len(self.kept) > FINAL_KEPT_COUNT or (len(self.kept) > 1 and self.kept_size_bytes > FINAL_KEPT_SIZE_MAX_BYTES):
            self.kept_size_bytes -= len(self.kept.popleft()[0].raw)
        self.final_votes = encode_votes(votes)
        self.final = FinalHead(last.proposal.height, last.hash, last.proposal.time_ms, proof.view)
        self.top = max(self.top, self.final.view)
        for view in [view for view in self.views if view <= self.final.view]:
            for hash_ in self.views.pop(view).proposals:
                del self.entries[hash_]

    def forget_lanes(self, is_closed: Callable[[LaneId], bool]) -> None:
        """Drop the records of closed lanes."""
        self.final_seqs = {lane: seq for lane, seq in self.final_seqs.items() if not is_closed(LaneId(lane))}
        self.closed = {lane for lane in self.closed if not is_closed(LaneId(lane))}

    # ── for peers ───────────────────────────────────────────────────────────────────────────────────────────────────

    def last_final_frames(self, *, view: int) -> list[Frame]:
        """Return the newest certificate, preceded by the final proposals from `view` on."""
        if not self.kept:
            return []
        *before, (last, votes) = self.kept
        frames = [(Kind.PROPOSAL, entry.raw) for entry, _ in before if entry.proposal.view >= view]
        return [*frames, (Kind.FINAL, make_final(last, votes).raw)]

    def open_frames(self, *, view: int) -> Iterable[Frame]:
        """Yield the notarised non-final proposals, then the nullifications and loose votes from `view` on."""
        views = sorted(self.views)
        for number in views:
            facts = self.views[number]
            if facts.notarised is not None:
                known = self.entries.get(facts.notarised)
                if known is not None:
                    yield Kind.PROPOSAL, known.entry.raw
                yield Kind.VOTES, facts.notarisation
        for number in views:
            facts = self.views[number]
            if number >= view and facts.nullification:
                yield Kind.VOTES, facts.nullification
        for number in views:
            facts = self.views[number]
            if number < view and facts.notarised is None:
                continue
            for known in facts.proposals.values():
                if known.entry.hash != facts.notarised:
                    yield Kind.PROPOSAL, known.entry.raw
            for kind, votes in facts.votes.items():
                certified = facts.notarised if kind is Kind.NOTARIZE else facts.nullification or None
                if votes and not (certified and kind is not Kind.FINALIZE):
                    for hash_ in sorted({entry.vote.hash for entry in votes.values()}):
                        yield Kind.VOTES, encode_votes([e for e in votes.values() if e.vote.hash == hash_])


def final_frames(kept: Iterable[FinalProposal], *, height: int, size_max_bytes: int) -> list[Frame]:
    """Return the final proposals above `height`, ending with a certificate; empty if they are no longer kept.

    The result is cut at a certificate to fit the size limit, but always reaches the first one.
    """
    frames: list[Frame] = []
    fitting: list[Frame] = []
    size_bytes = 0
    for entry, votes in kept:
        if entry.proposal.height <= height:
            continue
        if not frames and not fitting and entry.proposal.height != height + 1:
            return []
        size_bytes += len(entry.raw)
        if not votes:
            frames.append((Kind.PROPOSAL, entry.raw))
            continue
        frames.append((Kind.FINAL, make_final(entry, votes).raw))
        if fitting and size_bytes > size_max_bytes:
            break
        fitting = list(frames)
    return fitting


class Overlay:
    """The lanes covered and closed by a chain of non-final proposals."""

    __slots__ = ("_book", "_closed", "_seqs", "height", "is_ending", "time_ms")

    def __init__(self, book: VoteStore, chain: list[PendingProposal]) -> None:
        self._book = book
        self._seqs: dict[bytes, int] = {}
        self._closed: set[bytes] = set()
        self.is_ending = any(known.entry.proposal.handover is not None for known in chain)
        self.height, self.time_ms = book.final.height + len(chain), book.final.time_ms
        for known in chain:
            self._seqs.update(known.seqs)
            self._closed.update(head.lane for head in known.entry.proposal.closes)
            self.time_ms = known.entry.proposal.time_ms

    def seq(self, lane: bytes) -> int:
        """Return the seq up to which a lane is covered."""
        found = self._seqs.get(lane)
        return self._book.final_seqs.get(lane, 0) if found is None else found

    def _is_closed(self, lane: bytes) -> bool:
        return lane in self._closed or lane in self._book.closed

    def may_advance(self, head: Head) -> bool:
        """Whether the next cut may include this head."""
        return head.seq > self.seq(head.lane) and not self._is_closed(head.lane)

    def may_close(self, head: Head) -> bool:
        """Whether the next proposal may close the lane at this head."""
        return head.seq >= self.seq(head.lane) and not self._is_closed(head.lane)

    def is_step_back(self, time_ms: int) -> bool:
        """Whether a time precedes the chain's by more than correct clocks can differ."""
        return 0 < time_ms < self.time_ms - STEP_MS_MIN

    def may_carry(self, proposal: Proposal, *, may_step_back: bool = False) -> bool:
        """Whether the proposal validly extends the chain, ignoring lane contents."""
        return (
            proposal.height == self.height + 1
            and (proposal.time_ms >= self.time_ms or (may_step_back and self.is_step_back(proposal.time_ms)))
            and all(map(self.may_advance, proposal.cut))
            and all(map(self.may_close, proposal.closes))
            and (is_empty(proposal) or not self.is_ending)
        )


def is_empty(proposal: Proposal) -> bool:
    """Whether the proposal changes nothing, and so serves only to finalise its parent."""
    moves = (proposal.cut, proposal.closes, proposal.checkpoint, proposal.handover, proposal.equivocations)
    return not any(moves)

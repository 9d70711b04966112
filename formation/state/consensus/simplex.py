"""The spine (the consensus log): Simplex consensus over cuts, without I/O, clock or randomness. One instance per epoch.

    spine.on_vote(kind, raw, now_ns); for effect in spine.drain(): …

Source: Chan & Pass, "Simplex Consensus" (TCC 2023). Views are its iterations, and a nullified view is its dummy block. See also
docs/internals/protocol.md. A voter follows these rules:

1. *Notarize* at most one proposal per view, during that view. Its parent must be notarised, all views in between nullified, and
   every head in its cut certified here. It must not regress in any lane.
2. On a quorum of notarize votes, enter the next view and, unless this voter nullified the view, *finalize* it.
3. On timeout or f+1 nullify votes, *nullify*, unless this voter finalized the view, and never finalize it afterwards. On a
   quorum of nullify votes, enter the next view.
4. A quorum of finalize votes makes the proposal and its ancestors final.
5. Store every signed message before it is sent or counted (`Promise`): a notarize vote with its proposal, and a finalize vote
   with its notarisation. After any crash, even of all voters, either a correct voter can prove why it must not nullify a view
   or all can nullify it, so the view ends. With only the votes stored, one Byzantine voter and a power cut could stall
   consensus for ever (the simulator's mutants "no notarisation kept" and "no proposal kept").

Safety: no correct voter both finalizes and nullifies a view, so a view with a final proposal has no nullification. Every later
notarised proposal therefore descends from that view, which has only one notarised proposal. None of this depends on the order,
timing or number of messages.

Liveness: a notarisation can skip views but a nullification advances only one, so a voter always has a parent for its view. A
waiting voter repeats its votes and the certificate with which it entered the view. A voter that has left a view responds to
nullify votes for it with the certificates that the sender lacks. A leader sends proof of a parent that may be disputed.
Anything else is requested with `ChainWanted` and served by `frames_since`. Certificates (`Votes`) never trigger a response, so
every exchange ends.

The timer runs and a leader proposes only while `Oracle.is_wanted`. An empty proposal is allowed only on a parent that is not
final, because it may be the only way to finalise that parent.

The timeout adapts. A nullified view doubles it, unless the leader appears to be down, and a final view halves it. It stays at
least TIMER_MARGIN times the duration of the last notarised view. Otherwise notarisations that arrive just after the timeout
would leave view after view neither final nor nullified, with the timeout unchanged.

The views of a banned leader are nullified as soon as a height is needed, but its votes still count. A proposal with a handover
is the epoch's last: its descendants are empty and only serve to finalise it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from formation.core.clock import NS_PER_MS
from formation.core.codec import Sign, Verify
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.consensus.effects import (
    ChainWanted,
    Effect,
    Journal,
    Oracle,
    Promise,
    Send,
    SendTo,
    Verdict,
    WakeAt,
)
from formation.state.consensus.learner import VIEW_AHEAD_MAX, Learner
from formation.state.consensus.messages import (
    PROPOSAL_SIZE_MAX_BYTES,
    Kind,
    ProposalEntry,
    Vote,
    VoteEntry,
    parse_vote,
    parse_votes,
    sign_proposal,
    sign_vote,
    vote_signature_holds,
)
from formation.state.consensus.previous_epoch import PreviousEpoch
from formation.state.consensus.proposal_rules import check_parent, make_proposal
from formation.state.consensus.resend import journal_rows, justification, own_frames, resend_frames, with_open_views
from formation.state.consensus.votes import (
    FinalHead,
    Frame,
    Overlay,
    PendingProposal,
    SpineBase,
    ViewRecord,
    VoteStore,
    final_frames,
    is_empty,
)
from formation.state.log.block import NO_HASH, LaneId
from formation.state.log.committee import Committee

DELTA_MS = 100
"""The initial estimate of the longest message delay between correct voters."""
TIMER_MS_MIN = 3 * DELTA_MS
# Three times the longest delay at which heights still become final. It allows for two continents and a full disk queue.
TIMER_MS_MAX = 8000
# With one distant voter, a view takes one to three of its delays, depending on the leader and on who entered first.
TIMER_MARGIN = 4
# The interval at which a waiting voter resends, and the minimum gap between responses to one peer for one view.
RESEND_MS = 1000
# A proposal dated further ahead of this voter's clock waits until it is within this limit.
AHEAD_MS_MAX = 500
# Past views for which individual votes and unnotarised proposals are kept.
VIEW_DETAIL_COUNT = 64
# The limit for one response to a lagging voter: two full proposals with their votes.
CATCH_UP_SIZE_MAX_BYTES = 640 * 1024


class Spine:
    """One epoch's consensus. Call `recover` for each journal record, then `poke`, then pass it inputs.

    Inputs produce effects, which `drain` returns. An input raises DecodeError only if its sender is at fault, and then changes
    nothing.
    """

    def __init__(
        self,
        committee: Committee,
        *,
        network_id: NetworkId,
        voter: int | None,
        base: SpineBase,
        oracle: Oracle,
        sign: Sign,
        verify: Verify,
    ) -> None:
        self._committee = committee
        self._network_id = network_id
        self.voter = voter
        """This node's index in the committee; None for a follower, which never votes."""
        self._oracle = oracle
        self._sign = sign
        self._verify = verify
        self._book = VoteStore(base)
        self.view = base.view + 1
        self._is_entered = False
        """Whether the steps for entering the current view have run."""
        self._entered_ns = 0
        self._is_wanted = False
        self._has_news = False
        """Whether a `Finalised` has not been drained yet, which makes the oracle's results stale."""
        self._timer_ms = TIMER_MS_MIN
        self._needed_ms = TIMER_MS_MIN
        """The minimum timeout, derived from the last notarised view."""
        self._waits_since_ns = 0
        self._deadline_ns: int | None = None
        self._due_ns: int | None = None
        """The earliest time at which a step that waits only for the clock can proceed."""
        self._wake_ns: int | None = None
        self._requested_ns: int | None = None
        """The time of the last `ChainWanted`."""
        self._missing_view: int | None = None
        """The first view of which data needed for the current view's proposal is missing."""
        self._responded: dict[int, tuple[int, int]] = {}
        """Voter → (view, time) of the last catch-up response to it."""
        self._out: list[Effect] = []
        self._learner = Learner(
            self._book, committee, self._out, network_id=network_id, voter=voter, verify=verify, on_final=self._on_final
        )

    @property
    def epoch(self) -> int:
        """The committee's epoch."""
        return self._committee.epoch

    @property
    def final(self) -> FinalHead:
        """Height, hash, time and view of the last final proposal."""
        return self._book.final

    @property
    def final_height(self) -> int:
        """The height of the last final proposal."""
        return self._book.final.height

    @property
    def final_hash(self) -> bytes:
        """The hash of the last final proposal."""
        return self._book.final.hash

    @property
    def is_ended(self) -> bool:
        """Whether a handover is final, after which this instance no longer votes."""
        return self._learner.is_ended

    @property
    def is_waiting(self) -> bool:
        """Whether the current view's timer is running."""
        return self._deadline_ns is not None

    def proposal(self, hash_: bytes) -> ProposalEntry | None:
        """Return a proposal above the final head; None if it is unknown."""
        known = self._book.entries.get(hash_)
        return None if known is None else known.entry

    def missing_voters(self) -> tuple[int, ...]:
        """Return the voters with no vote in the current view, which is all of them while the spine is idle."""
        facts = self._book.views.get(self.view)
        voted = set() if facts is None else {voter for votes in facts.votes.values() for voter in votes}
        return tuple(voter for voter in range(len(self._committee.voters)) if voter not in voted)

    def reaches(self, height: int) -> bool:
        """Whether the final heights above this one are all in memory."""
        kept = self._book.kept
        return height >= self.final_height or (bool(kept) and kept[0][0].proposal.height <= height + 1)

    def frames_since(self, *, view: int, height: int, size_max_bytes: int) -> tuple[Frame, ...]:
        """Respond to a peer's `ChainWanted` with frames for its `take_frames`.

        The result has no final heights if the peer is behind those in memory (see `reaches`); it then needs a checkpoint.
        """
        is_behind = height < self.final_height
        frames = final_frames(self._book.kept, height=height, size_max_bytes=size_max_bytes) if is_behind else []
        return with_open_views(self._book, frames, view=view, size_max_bytes=size_max_bytes)

    def final_frames(self, *, height: int, size_max_bytes: int) -> tuple[Frame, ...]:
        """Return as many final proposals above `height` as fit, ending in a certificate; none if the first is not in memory."""
        return tuple(final_frames(self._book.kept, height=height, size_max_bytes=size_max_bytes))

    @property
    def lowest_height(self) -> int:
        """The lowest final height in memory; one above the final height if there is none."""
        kept = self._book.kept
        return kept[0][0].proposal.height if kept else self.final_height + 1

    def forget_lanes(self, is_closed: Callable[[LaneId], bool]) -> None:
        """Forget the lanes whose closure has been applied. The oracle rejects them from then on, as after a restart."""
        self._book.forget_lanes(is_closed)

    def retire(self) -> PreviousEpoch:
        """Return the last heights of this ended epoch, for lagging peers."""
        return PreviousEpoch(self.epoch, final_height=self.final_height, kept=tuple(self._book.kept))

    def journal_rows(self) -> tuple[Frame, ...]:
        """Return the records for a journal that starts at the final head: every message that binds this voter,
        with its proof.
        """
        return () if self.is_ended else journal_rows(self._book)

    def drain(self) -> tuple[Effect, ...]:
        """Return the effects since the last call, in execution order. Call `poke` after handling a `Finalised`."""
        out = tuple(self._out)
        self._out.clear()
        self._has_news = False
        return out

    # ── inputs ──────────────────────────────────────────────────────────────────────────────────────────────────────

    def recover(self, kind: Kind, raw: bytes) -> None:
        """Replay one journal record. Records must come in order."""
        self._learner.recover(kind, raw)

    def on_frame(self, kind: Kind, raw: bytes, now_ns: int) -> None:
        """Process a peer's consensus frame. Raises DecodeError if it is malformed, out of bounds or has an
        invalid signature.
        """
        match kind:
            case Kind.PROPOSAL:
                self.on_proposal(raw, now_ns)
            case Kind.VOTES:
                self.on_votes(raw, now_ns)
            case Kind.FINAL:
                self.on_final(raw, now_ns)
            case _:
                self.on_vote(kind, raw, now_ns)

    def on_proposal(self, raw: bytes, now_ns: int) -> None:
        """Process a proposal. Raises as `on_frame` does."""
        self._learner.learn_proposal(raw, self.view)
        self._settle(now_ns)

    def on_vote(self, kind: Kind, raw: bytes, now_ns: int) -> None:
        """Process a direct or relayed vote. Raises as `on_frame` does."""
        entry = parse_vote(kind, raw)
        vote = entry.vote
        if not self._learner.is_ours(entry) or vote.voter == self.voter:
            return
        if vote.view > self.view + VIEW_AHEAD_MAX and not self._learner.is_ended:
            self._request_chain(self.view, now_ns)
            return
        if vote.view > self.final.view and not self._learner.is_ended:
            self._learner.learn_votes((entry,))
        self._settle(now_ns)
        # The sender timed out in a view that this node has left or has no use for, so it lacks something that this node has.
        if kind is Kind.NULLIFY and (vote.view < self.view or not self._is_wanted):
            self._respond(entry, now_ns)

    def on_votes(self, raw: bytes, now_ns: int) -> None:
        """Process a batch of votes with one kind, view and hash, without responding. Raises as `on_frame` does."""
        votes = parse_votes(raw)
        one = votes[0]
        if not all(map(self._learner.is_ours, votes)) or one.vote.view <= self.final.view or self._learner.is_ended:
            return
        # A nullification advances only one view, so one far ahead is useless. Other certificates can skip views.
        can_leap = one.kind is not Kind.NULLIFY and len(votes) >= self._committee.quorum_size
        if one.vote.view <= self.view + VIEW_AHEAD_MAX or can_leap:
            self._learner.learn_votes(votes)
            self._settle(now_ns)

    def on_final(self, raw: bytes, now_ns: int) -> None:
        """Process a final certificate, and emit `ChainWanted` if its chain is missing. Raises as `on_frame` does."""
        self._learner.learn_final(raw, ())
        self._settle(now_ns)

    def take_frames(self, frames: Sequence[Frame], now_ns: int) -> None:
        """Process the result of a peer's `frames_since`.

        For final heights only the certificates' signatures are verified, because hashes bind the preceding proposals to them.
        The proposals ascend from at most one above the local final head; those already final are skipped.

        Raises:
          DecodeError: as in `on_frame`, or the proposals do not link the final head to their certificate. Frames before the
            invalid one have been processed.
        """
        chain: list[bytes] = []
        try:
            for kind, raw in frames:
                if kind is Kind.PROPOSAL:
                    chain.append(raw)
                elif kind is Kind.FINAL:
                    self._learner.learn_final(raw, chain)
                    self._settle(now_ns)
                    chain = []
                elif kind is Kind.VOTES:
                    for proposal in chain:
                        self._learner.learn_proposal(proposal, self.view)
                    chain = []
                    self.on_votes(raw, now_ns)
                else:
                    raise DecodeError(f"sync: unexpected frame of kind {kind}")
            for proposal in chain:
                self._learner.learn_proposal(proposal, self.view)
        finally:
            self._settle(now_ns)

    def poke(self, now_ns: int) -> None:
        """Re-evaluate at start-up and whenever the oracle's results may have changed."""
        self._settle(now_ns)

    def tick(self, now_ns: int) -> None:
        """Handle the deadline requested with `WakeAt`."""
        self._wake_ns = None
        self._settle(now_ns)

    def stored(self, promise: Promise, now_ns: int) -> None:
        """Count and send a promise, now that it is durable."""
        entry = promise.entry
        view = entry.proposal.view if isinstance(entry, ProposalEntry) else entry.vote.view
        # Send a finalize vote even if the view is final here, because other voters may still need it.
        if view > self.final.view or promise.kind is Kind.FINALIZE:
            self._out.append(Send(promise.kind, entry.raw))
        if view > self.final.view:
            if isinstance(entry, ProposalEntry):
                self._book.add(entry).is_journalled = True
                self._out.extend(Send(kind, raw) for kind, raw in justification(self._book, entry.proposal))
            else:
                self._learner.count(entry)
        self._settle(now_ns)

    # ── acting ──────────────────────────────────────────────────────────────────────────────────────────────────────

    def _settle(self, now_ns: int) -> None:
        """Take every step that the known messages and the time allow."""
        self._due_ns = None
        self._entered_ns = min(self._entered_ns, now_ns)
        if self._learner.pending:
            self._learner.retry_pending()
        self._advance(now_ns)
        if self.voter is not None and not self._learner.is_ended:
            self._finalize()
            if self._has_news:
                self._due_at(now_ns)
            else:
                self._is_wanted = self._oracle.is_wanted()
                self._propose(now_ns)
                self._notarize(now_ns)
                self._run_timer(now_ns)
        else:
            self._learner.fresh.clear()
            self._is_wanted, self._deadline_ns = False, None
        if self._learner.pending and not self._learner.is_ended:
            self._request_chain(self.final.view + 1, now_ns)
        self._wake()

    def _on_final(self) -> None:
        self._timer_ms = max(self._needed_ms, self._timer_ms // 2)
        self._has_news = True

    def _advance(self, now_ns: int) -> None:
        """Enter the view after the highest notarised one and any consecutive nullified ones, and adapt the timeout."""
        book, view = self._book, max(self.view, self._book.top + 1)
        if view > self.view and self.is_waiting:
            wanted_ms = TIMER_MARGIN * (now_ns - self._waits_since_ns) // NS_PER_MS
            # One outage or slow leader at most doubles the timeout, as a nullified view does.
            self._needed_ms = min(TIMER_MS_MAX, 2 * self._timer_ms, max(TIMER_MS_MIN, wanted_ms))
            self._timer_ms = max(self._timer_ms, self._needed_ms)
        while book.is_nullified(view):
            if self._may_be_too_short(view):
                self._timer_ms = min(TIMER_MS_MAX, self._timer_ms * 2)
            view += 1
        if view == self.view and self._is_entered:
            return
        for old in range(max(self.view, book.final.view + VIEW_DETAIL_COUNT) - VIEW_DETAIL_COUNT, view - VIEW_DETAIL_COUNT):
            book.forget_content(old)
        self.view, self._is_entered = view, True
        self._entered_ns, self._deadline_ns, self._missing_view = now_ns, None, None
        # After a restart this voter re-enters views in which it voted, and others may be waiting for those votes.
        self._out.extend(Send(kind, raw) for kind, raw in own_frames(self._book, view, self.voter))

    def _may_be_too_short(self, view: int) -> bool:
        """Whether a longer timeout might have saved this nullified view. Up to n - q leaders in a row may simply be down."""
        if self._oracle.is_banned(self._committee.leader(view)):
            return False
        return bool(self._book.facts(view).proposals) or view - self.final.view > self._committee.offline_count_max

    def _finalize(self) -> None:
        """Apply rule 2 to each new notarisation, in arrival order."""
        fresh, self._learner.fresh = self._learner.fresh, []
        for view in fresh:
            facts = self._book.views.get(view)
            if facts is None or facts.nullification or Kind.NULLIFY in facts.own or Kind.FINALIZE in facts.own:
                continue
            assert facts.notarised is not None
            self._out.append(Journal(Kind.VOTES, facts.notarisation))
            self._promise_vote(Kind.FINALIZE, view, facts.notarised)

    def _propose(self, now_ns: int) -> None:
        if not self._is_wanted or self._committee.leader(self.view) != self.voter:
            return
        facts = self._book.facts(self.view)
        if facts.own_proposal is not None or facts.own or self._oracle.is_banned(self.voter):
            return
        parent = self._book.notarised(self._book.top)
        chain = None if parent is None else self._book.chain(parent)
        if parent is None or chain is None:
            self._missing_view = self.final.view + 1
            return
        overlay = Overlay(self._book, chain)
        proposal = make_proposal(self._oracle, parent, overlay, epoch=self.epoch, view=self.view, now_ns=now_ns)
        if is_empty(proposal):
            # Normally the parent becomes final one message delay after this view was entered.
            later_ns = self._entered_ns + self._timer_ms * NS_PER_MS // 3
            if not chain or now_ns < later_ns:
                self._due_at(later_ns if chain else None)
                return
        entry = sign_proposal(self._sign, proposal, network_id=self._network_id)
        assert len(entry.raw) <= PROPOSAL_SIZE_MAX_BYTES
        facts.own_proposal = entry
        self._out.append(Promise(Kind.PROPOSAL, entry))
        self._promise_vote(Kind.NOTARIZE, self.view, entry.hash)

    def _notarize(self, now_ns: int) -> None:
        facts = self._book.views.get(self.view)
        if facts is None or Kind.NOTARIZE in facts.own or self._oracle.is_banned(self._committee.leader(self.view)):
            return
        for known in facts.proposals.values():
            if not known.is_refused and self._validate(known, now_ns) is Verdict.ACCEPT:
                if not known.is_journalled:
                    known.is_journalled = True
                    self._out.append(Journal(Kind.PROPOSAL, known.entry.raw))
                self._promise_vote(Kind.NOTARIZE, self.view, known.entry.hash)
                return

    def _run_timer(self, now_ns: int) -> None:
        facts = self._book.views.get(self.view)
        # One of f+1 votes is a correct voter's timeout.
        if facts is not None and len(facts.votes[Kind.NULLIFY]) > self._committee.fault_count_max:
            self._nullify()
        if self._is_wanted and self._is_view_futile(facts):
            self._nullify()
        if not self._is_wanted:
            self._deadline_ns = None
        elif self._deadline_ns is None or self._deadline_ns > now_ns + self._timer_ms * NS_PER_MS:
            # The timer has not started in this view, or the clock was set back.
            self._waits_since_ns, self._deadline_ns = now_ns, now_ns + self._timer_ms * NS_PER_MS
        elif self._deadline_ns <= now_ns:
            self._deadline_ns = now_ns + min(self._timer_ms, RESEND_MS) * NS_PER_MS
            self._nullify()
            self._resend()
            if self._missing_view is not None:
                self._request_chain(self._missing_view, now_ns)

    def _resend(self) -> None:
        self._out.extend(Send(kind, raw) for kind, raw in resend_frames(self._book, self.view, self.voter))

    def _is_view_futile(self, facts: ViewRecord | None) -> bool:
        """Whether the view is futile: its leader is banned, and this voter did not notarize its proposal before the ban."""
        has_voted = facts is not None and Kind.NOTARIZE in facts.own
        return not has_voted and self._oracle.is_banned(self._committee.leader(self.view))

    def _nullify(self) -> None:
        own = self._book.facts(self.view).own
        if Kind.NULLIFY not in own and Kind.FINALIZE not in own:
            self._promise_vote(Kind.NULLIFY, self.view, NO_HASH)

    def _promise_vote(self, kind: Kind, view: int, hash_: bytes) -> None:
        assert self.voter is not None
        own = self._book.facts(view).own
        assert kind not in own
        vote = Vote(self.epoch, view, self.voter, hash_)
        own[kind] = sign_vote(self._sign, kind, vote, network_id=self._network_id)
        self._out.append(Promise(kind, own[kind]))

    def _due_at(self, at_ns: int | None) -> None:
        if at_ns is not None:
            self._due_ns = at_ns if self._due_ns is None else min(self._due_ns, at_ns)

    def _request_chain(self, view: int, now_ns: int) -> None:
        """Request the missing data from this view on, at most once per RESEND_MS."""
        if self._requested_ns is None or not _is_recent(self._requested_ns, now_ns):
            self._requested_ns = now_ns
            self._out.append(ChainWanted(view, self.final_height))
        if self._learner.pending:
            self._due_at(self._requested_ns + RESEND_MS * NS_PER_MS)

    def _wake(self) -> None:
        self._due_at(self._deadline_ns)
        if self._due_ns is not None and self._due_ns != self._wake_ns:
            self._out.append(WakeAt(self._due_ns))
        self._wake_ns = self._due_ns

    # ── validating a proposal of the current view ───────────────────────────────────────────────────────────────────

    def _validate(self, known: PendingProposal, now_ns: int) -> Verdict:
        proposal = known.entry.proposal
        if not known.is_sound:
            verdict = self._validate_parent(known)
            if verdict is not Verdict.ACCEPT:
                known.is_refused = verdict is Verdict.REFUSE
                return verdict
            known.is_sound = True
        if is_empty(proposal) and proposal.parent == self.final_hash:
            # The leader does not know that the parent is final.
            self._catch_up(self._committee.leader(proposal.view), proposal.view, now_ns)
            known.is_refused = True
            return Verdict.REFUSE
        due_ns = (proposal.time_ms - AHEAD_MS_MAX) * NS_PER_MS
        if now_ns < due_ns and not (proposal.time_ms == self.final.time_ms and self._oracle.may_stand_still()):
            self._due_at(due_ns)
            return Verdict.WAIT
        heads = (*proposal.cut, *proposal.closes)
        while known.certified_count < len(heads):
            head = heads[known.certified_count]
            if head.seq > 0 and not self._oracle.is_certified(head):
                return Verdict.WAIT
            known.certified_count += 1
        verdict = self._oracle.check_extras(proposal, now_ns // NS_PER_MS)
        known.is_refused = verdict is Verdict.REFUSE
        return verdict

    def _validate_parent(self, known: PendingProposal) -> Verdict:
        verdict, missing_view = check_parent(self._book, known.entry.proposal, may_step_back=self._oracle.may_step_back())
        if missing_view is not None:
            self._missing_view = missing_view
        return verdict

    # ── helping lagging voters ──────────────────────────────────────────────────────────────────────────────────────

    def _respond(self, entry: VoteEntry, now_ns: int) -> None:
        """Respond to a lagging voter's nullify vote, if its signature is valid."""
        vote = entry.vote
        if self._may_catch_up(vote.voter, vote.view, now_ns) and vote_signature_holds(
            self._verify, self._committee, entry, network_id=self._network_id
        ):
            self._catch_up(vote.voter, vote.view, now_ns)

    def _may_catch_up(self, voter: int, view: int, now_ns: int) -> bool:
        last_view, last_ns = self._responded.get(voter, (0, 0))
        return voter != self.voter and (view > last_view or not _is_recent(last_ns, now_ns))

    def _catch_up(self, voter: int, view: int, now_ns: int) -> None:
        """Send a voter that is in `view` the proposals and certificates that it needs to catch up."""
        if not self._may_catch_up(voter, view, now_ns):
            return
        self._responded[voter] = (view, now_ns)
        frames = with_open_views(
            self._book, self._book.last_final_frames(view=view), view=view, size_max_bytes=CATCH_UP_SIZE_MAX_BYTES
        )
        if frames:
            self._out.append(SendTo(voter, frames))


def _is_recent(at_ns: int, now_ns: int) -> bool:
    """Whether `at_ns` was less than RESEND_MS ago; False if the clock has been set back before it."""
    return at_ns <= now_ns < at_ns + RESEND_MS * NS_PER_MS

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec
import pytest

from formation.core.clock import NS_PER_MS
from formation.core.codec import encode
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.consensus import messages as values
from formation.state.consensus import votes as spine_book
from formation.state.consensus.effects import (
    ChainWanted,
    Effect,
    Extras,
    Finalised,
    Journal,
    Promise,
    Send,
    SendTo,
    VoterEvidence,
    WakeAt,
)
from formation.state.consensus.learner import PROPOSALS_PER_VIEW_MAX, VIEW_AHEAD_MAX
from formation.state.consensus.messages import (
    CheckpointRef,
    FinalCertificate,
    Kind,
    Proposal,
    ProposalEntry,
    Vote,
    VoteEntry,
    encode_votes,
    final_holds,
    is_chain,
    make_final,
    parse_final,
    parse_proposal,
    parse_vote,
    parse_votes,
    sign_proposal,
    sign_vote,
)
from formation.state.consensus.resend import JUSTIFY_VIEW_COUNT_MAX
from formation.state.consensus.simplex import RESEND_MS, TIMER_MS_MAX, TIMER_MS_MIN, VIEW_DETAIL_COUNT, Spine
from formation.state.consensus.votes import Frame, SpineBase
from formation.state.log.block import NO_HASH, Head
from tests.sim.spine_world import (
    NETWORK_ID,
    START_NS,
    FakeOracle,
    committee_of,
    fake_sign,
    fake_verify,
    head_of,
    lane_name,
    public_key,
)

E = TypeVar("E")
COMMITTEE = committee_of(4)
LANE, OTHER_LANE = lane_name(1), lane_name(2)
START_MS = START_NS // NS_PER_MS
BASE = SpineBase(height=0, hash=NETWORK_ID, time_ms=0, cut={})
LATE_MS = 60_000


def vote(kind: Kind, voter: int, view: int, hash_: bytes = NO_HASH, *, epoch: int = 0) -> VoteEntry:
    return sign_vote(fake_sign(public_key(voter)), kind, Vote(epoch, view, voter, hash_), network_id=NETWORK_ID)


def propose(
    view: int, *, parent: bytes = NETWORK_ID, height: int = 1, signer: int | None = None, **fields: Any
) -> ProposalEntry:
    given: dict[str, Any] = {
        "epoch": 0,
        "time_ms": START_MS,
        "cut": (head_of(LANE, height),),
        "closes": (),
        "checkpoint": None,
        "handover": None,
        "equivocations": (),
    }
    proposal = Proposal(view=view, parent=parent, height=height, **given | fields)
    leader = COMMITTEE.leader(view) if signer is None else signer
    return sign_proposal(fake_sign(public_key(leader)), proposal, network_id=NETWORK_ID)


def votes_of(kind: Kind, view: int, hash_: bytes = NO_HASH, voters: tuple[int, ...] = (1, 2, 3)) -> tuple[VoteEntry, ...]:
    return tuple(vote(kind, voter, view, hash_) for voter in voters)


def bundle(votes: tuple[VoteEntry, ...]) -> Frame:
    return Kind.VOTES, encode_votes(votes)


def forged(kind: Kind, voter: int, view: int, hash_: bytes = NO_HASH) -> VoteEntry:
    return sign_vote(fake_sign(b"?"), kind, Vote(0, view, voter, hash_), network_id=NETWORK_ID)


def own_proposal(effects: tuple[Effect, ...] | list[Effect]) -> Proposal:
    return next(
        parse_proposal(effect.raw).proposal
        for effect in effects
        if isinstance(effect, Promise) and effect.kind is Kind.PROPOSAL
    )


def certificate(entry: ProposalEntry, voters: tuple[int, ...] = (1, 2, 3)) -> bytes:
    return make_final(entry, votes_of(Kind.FINALIZE, entry.proposal.view, entry.hash, voters)).raw


def final_frames(proposals: list[ProposalEntry], final: bytes) -> list[Frame]:
    """Return the frames in which a peer sends final heights."""
    return [*((Kind.PROPOSAL, entry.raw) for entry in proposals), (Kind.FINAL, final)]


class Lab:
    """One `Spine` of a committee of four, by default voter 0 (leader of views 4, 8, …), and the effects that it emitted."""

    def __init__(self, voter: int | None = 0, *, base: SpineBase = BASE, is_wanted: bool = True, count: int = 4) -> None:
        self.oracle = FakeOracle()
        if is_wanted:
            self.oracle.certified[LANE] = 9
        self.now_ns = START_NS
        self.said: list[Effect] = []
        self.spine = Spine(
            committee_of(count),
            network_id=NETWORK_ID,
            voter=voter,
            base=base,
            oracle=self.oracle,
            sign=fake_sign(public_key(voter or 0)),
            verify=fake_verify,
        )

    def take(self, *, stores: bool = True) -> tuple[Effect, ...]:
        """Return the effects since the last call. With `stores`, each promise is reported as stored at once."""
        found: list[Effect] = []
        while effects := self.spine.drain():
            found.extend(effects)
            for effect in effects:
                if isinstance(effect, Finalised):
                    for entry in effect.proposals:
                        self.oracle.apply(entry)
                    self.spine.poke(self.now_ns)
                if isinstance(effect, Promise) and stores:
                    self.spine.stored(effect, self.now_ns)
        self.said.extend(found)
        return tuple(found)

    def give(self, *frames: Frame | VoteEntry | ProposalEntry, stores: bool = True) -> tuple[Effect, ...]:
        for frame in frames:
            match frame:
                case VoteEntry(kind, _, signed):
                    self.spine.on_frame(kind, signed.raw, self.now_ns)
                case ProposalEntry():
                    self.spine.on_frame(Kind.PROPOSAL, frame.raw, self.now_ns)
                case (kind, raw):
                    self.spine.on_frame(kind, raw, self.now_ns)
        return self.take(stores=stores)

    def poke(self, *, stores: bool = True) -> tuple[Effect, ...]:
        self.spine.poke(self.now_ns)
        return self.take(stores=stores)

    def later(self, ms: float, *, stores: bool = True) -> tuple[Effect, ...]:
        self.now_ns += int(ms * NS_PER_MS)
        self.spine.tick(self.now_ns)
        return self.take(stores=stores)

    def enter(self, view: int, *, stores: bool = True) -> tuple[Effect, ...]:
        """Advance to `view` through nullifications by other voters. Return the effects of the last step."""
        effects: tuple[Effect, ...] = ()
        for below in range(self.spine.view, view):
            effects = self.give(bundle(votes_of(Kind.NULLIFY, below)), stores=stores)
        assert self.spine.view == view
        self.said.clear()
        return effects

    def lead(self, view: int = 4) -> Proposal:
        """Enter a view that this voter leads, and return its proposal."""
        return own_proposal(self.enter(view))

    def finalise(self, count: int) -> list[ProposalEntry]:
        """Finalise `count` heights, one per view, with the votes of other voters."""
        chain: list[ProposalEntry] = []
        for _ in range(count):
            final = self.spine.final
            self.oracle.certified[LANE] = max(9, final.height + 1)
            entry = propose(self.spine.view, parent=final.hash, height=final.height + 1)
            self.give((Kind.FINAL, certificate(entry)))
            chain.append(entry)
        self.said.clear()
        return chain


def of(effects: tuple[Effect, ...] | list[Effect], kind: type[E]) -> list[E]:
    return [effect for effect in effects if isinstance(effect, kind)]


def sent(effects: tuple[Effect, ...] | list[Effect]) -> list[Kind]:
    return [effect.kind for effect in of(effects, Send)]


def promised(effects: tuple[Effect, ...] | list[Effect]) -> list[Kind]:
    return [effect.kind for effect in of(effects, Promise)]


# ── values ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_signed_messages_round_trip() -> None:
    entry = propose(3, checkpoint=CheckpointRef(0, bytes(32)), handover=b"x", closes=(Head(OTHER_LANE, 0, NO_HASH),))
    parsed = parse_proposal(entry.raw)
    assert (parsed.proposal, parsed.hash) == (entry.proposal, entry.hash)
    for kind, hash_ in ((Kind.NOTARIZE, b"h" * 32), (Kind.NULLIFY, NO_HASH), (Kind.FINALIZE, b"h" * 32)):
        one = vote(kind, 2, 5, hash_)
        assert parse_vote(kind, one.raw).vote == one.vote
        assert [v.vote for v in parse_votes(encode_votes((one, vote(kind, 1, 5, hash_))))] == [
            vote(kind, 1, 5, hash_).vote,
            one.vote,
        ]
    final = parse_final(certificate(entry))
    assert (final.proposal.hash, [v.vote.voter for v in final.votes]) == (entry.hash, [1, 2, 3])


FIELDS_OUT_OF_BOUNDS: dict[str, dict[str, Any]] = {
    "view 0": {"view": 0},
    "epoch": {"epoch": -1},
    "height": {"height": 0},
    "time": {"time_ms": -1},
    "parent": {"parent": b"short"},
    "cut not ascending": {"cut": (head_of(OTHER_LANE, 1), head_of(LANE, 1))},
    "lane twice": {"cut": (head_of(LANE, 1), head_of(LANE, 2))},
    "cut at nothing": {"cut": (Head(LANE, 0, NO_HASH),)},
    "lane name": {"closes": (Head(b"short", 0, NO_HASH),)},
    "closed at nothing, with a hash": {"closes": (Head(LANE, 0, b"h" * 32),)},
    "advanced and closed": {"closes": (head_of(LANE, 1),)},
    "too many lanes": {"cut": tuple(Head(i.to_bytes(42, "big"), 1, NO_HASH) for i in range(1, 1026))},
    "checkpoint": {"checkpoint": CheckpointRef(0, b"short")},
    "empty handover": {"handover": b""},
    "long handover": {"handover": bytes(values.HANDOVER_SIZE_MAX_BYTES + 1)},
    "too large": {"handover": bytes(values.PROPOSAL_SIZE_MAX_BYTES)},
}


@pytest.mark.parametrize("what", FIELDS_OUT_OF_BOUNDS)
def test_a_proposal_out_of_bounds_does_not_parse(what: str) -> None:
    fields = FIELDS_OUT_OF_BOUNDS[what]
    proposal = msgspec.structs.replace(propose(1).proposal, **fields)
    raw = sign_proposal(fake_sign(b""), proposal, network_id=NETWORK_ID).raw
    with pytest.raises(DecodeError):
        parse_proposal(raw)


def test_votes_out_of_bounds_do_not_parse() -> None:
    good = vote(Kind.NOTARIZE, 1, 1, b"h" * 32)

    def several(*votes: VoteEntry) -> bytes:
        return encode(values.Votes(Kind.NOTARIZE, tuple(entry.raw for entry in votes)))

    bad: list[Callable[[], object]] = [
        lambda: parse_vote(Kind.PROPOSAL, good.raw),
        lambda: parse_vote(Kind.NOTARIZE, good.raw + bytes(100)),
        lambda: parse_vote(Kind.NULLIFY, good.raw),
        lambda: parse_vote(Kind.FINALIZE, vote(Kind.NULLIFY, 1, 1).raw),
        lambda: parse_vote(Kind.NOTARIZE, vote(Kind.NOTARIZE, 1, 1, b"short").raw),
        lambda: parse_vote(
            Kind.NOTARIZE, sign_vote(fake_sign(b""), Kind.NOTARIZE, Vote(0, 1, 31, b"h" * 32), network_id=NETWORK_ID).raw
        ),
        lambda: parse_votes(bytes(values.VOTES_SIZE_MAX_BYTES + 1)),
        lambda: parse_votes(encode(values.Votes(4, (good.raw,)))),
        lambda: parse_votes(several()),
        lambda: parse_votes(several(good, good)),
        lambda: parse_votes(several(good, vote(Kind.NOTARIZE, 2, 2, b"h" * 32))),
        lambda: parse_final(bytes(values.FINAL_SIZE_MAX_BYTES + 1)),
        lambda: parse_final(encode(FinalCertificate(propose(1).raw, (vote(Kind.FINALIZE, 1, 1, b"h" * 32).raw,)))),
    ]
    for parse in bad:
        with pytest.raises(DecodeError):
            parse()


def test_the_largest_values_fit_their_limits() -> None:
    big = 2**63 - 1
    cut = tuple(Head(i.to_bytes(42, "big"), big, b"h" * 32) for i in range(1, values.CUT_LANE_COUNT_MAX + 1))
    full = propose(1, cut=cut, handover=bytes(values.HANDOVER_SIZE_MAX_BYTES))
    assert parse_proposal(full.raw).hash == full.hash
    assert len(encode(cut[0])) == values.HEAD_SIZE_MAX_BYTES
    votes = tuple(
        sign_vote(fake_sign(b""), Kind.NOTARIZE, Vote(2**32 - 1, big, voter, b"h" * 32), network_id=NETWORK_ID)
        for voter in range(31)
    )
    assert max(len(v.raw) for v in votes) <= values.VOTE_SIZE_MAX_BYTES
    assert len(parse_votes(encode_votes(votes))) == 31


def test_signature_is_bound_to_kind_voter_epoch_and_cluster() -> None:
    """Invariant I11."""
    one = vote(Kind.NOTARIZE, 1, 1, b"h" * 32)

    def holds(entry: VoteEntry, network_id: NetworkId = NETWORK_ID, epoch: int = 0) -> bool:
        return values.vote_signature_holds(fake_verify, committee_of(4, epoch=epoch), entry, network_id=network_id)

    assert holds(one)
    assert not holds(VoteEntry(Kind.FINALIZE, one.vote, one.signed))
    assert not holds(one, NetworkId(b"o" * 32))
    assert not holds(one, epoch=1)
    assert not holds(vote(Kind.NOTARIZE, 4, 1, b"h" * 32))
    entry = propose(1)
    for committee, network_id, expected in (
        (COMMITTEE, NETWORK_ID, True),
        (COMMITTEE, NetworkId(b"o" * 32), False),
        (committee_of(4, epoch=1), NETWORK_ID, False),
    ):
        assert values.proposal_signature_holds(fake_verify, committee, entry, network_id=network_id) is expected


def test_a_final_certificate_needs_a_quorum_of_the_committee() -> None:
    entry = propose(1)

    def holds(raw: bytes, epoch: int = 0) -> bool:
        return final_holds(fake_verify, committee_of(4, epoch=epoch), parse_final(raw), network_id=NETWORK_ID)

    assert holds(certificate(entry))
    assert holds(certificate(entry, (0, 1, 2, 3)))
    assert not holds(certificate(entry, (1, 2)))
    assert not holds(certificate(entry), epoch=1)
    false = forged(Kind.FINALIZE, 3, 1, entry.hash)
    assert not holds(make_final(entry, (*votes_of(Kind.FINALIZE, 1, entry.hash, (1, 2)), false)).raw)


def test_a_chain_is_linked_by_hash_height_and_view() -> None:
    one = propose(1)
    two = propose(3, parent=one.hash, height=2)
    assert is_chain([one])
    assert is_chain([one, two])
    assert not is_chain([two, one])
    assert not is_chain([one, propose(3, parent=one.hash, height=3)])
    assert not is_chain([one, propose(1, parent=one.hash, height=2)])


# ── notarize ────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_valid_proposal_is_journalled_and_the_vote_is_sent_once_stored() -> None:
    """The vote is neither sent nor counted before it is stored (I9)."""
    lab = Lab()
    lab.poke()
    entry = propose(1)
    effects = lab.give(entry, stores=False)
    assert [type(effect) for effect in effects] == [Journal, Promise]
    journal, promise = effects
    assert isinstance(journal, Journal)
    assert isinstance(promise, Promise)
    assert (journal.kind, journal.raw, promise.kind) == (Kind.PROPOSAL, entry.raw, Kind.NOTARIZE)
    assert lab.spine.missing_voters() == (0, 1, 2, 3)
    lab.spine.stored(promise, lab.now_ns)
    assert of(lab.take(), Send) == [Send(Kind.NOTARIZE, promise.raw)]
    assert lab.spine.missing_voters() == (1, 2, 3)


def test_only_one_proposal_per_view_is_notarized() -> None:
    """The second proposal produces evidence against the leader, once."""
    lab = Lab()
    lab.poke()
    one, other, third = propose(1), propose(1, time_ms=START_MS + 1), propose(1, time_ms=START_MS + 2)
    effects = lab.give(one, other, third)
    assert promised(effects) == [Kind.NOTARIZE]
    (evidence,) = of(effects, VoterEvidence)
    assert (evidence.voter, evidence.view) == (1, 1)
    assert {evidence.one, evidence.other} == {(Kind.PROPOSAL, one.header.raw), (Kind.PROPOSAL, other.header.raw)}


REFUSED: dict[str, dict[str, Any]] = {
    "height": {"height": 3, "cut": (head_of(LANE, 3),)},
    "time before the parent's": {"time_ms": 0},
    "regressing cut": {"cut": (head_of(LANE, 1),)},
    "cut that does not advance": {"cut": (head_of(LANE, 2),)},
    "regressing close": {"cut": (), "closes": (head_of(LANE, 1),)},
    "closed lane": {"cut": (head_of(OTHER_LANE, 2),)},
    "closed again": {"closes": (head_of(OTHER_LANE, 1),)},
}


@pytest.mark.parametrize("what", REFUSED)
def test_a_proposal_that_breaks_a_rule_gets_no_vote(what: str) -> None:
    base = SpineBase(height=7, hash=b"b" * 32, time_ms=START_MS, cut={LANE: 2, OTHER_LANE: 1}, closed={OTHER_LANE})
    good: dict[str, Any] = {"parent": base.hash, "height": 8, "cut": (head_of(LANE, 3),)}
    lab = Lab(base=base)
    lab.oracle.certified[OTHER_LANE] = 2
    lab.oracle.closing = {LANE: 1, OTHER_LANE: 1}
    lab.poke()
    assert promised(lab.give(propose(1, **good | REFUSED[what]))) == []
    # Without that one change, the proposal gets a vote.
    assert promised(lab.give(propose(1, **good))) == [Kind.NOTARIZE]


def test_proposal_gets_no_vote_until_its_heads_are_certified_locally() -> None:
    lab = Lab(is_wanted=False)
    lab.poke()
    assert promised(lab.give(propose(1, cut=(head_of(LANE, 1), head_of(OTHER_LANE, 1))))) == []
    lab.oracle.certified[LANE] = 1
    assert promised(lab.poke()) == []
    lab.oracle.certified[OTHER_LANE] = 1
    assert promised(lab.poke()) == [Kind.NOTARIZE]


def test_head_with_a_certified_number_but_another_hash_gets_no_vote() -> None:
    lab = Lab()
    lab.poke()
    assert promised(lab.give(propose(1, cut=(Head(LANE, 1, b"x" * 32),)))) == []


def test_proposal_with_a_future_time_waits_until_it_is_due() -> None:
    """A time up to 500 ms ahead is accepted at once."""
    lab = Lab(is_wanted=False)
    lab.oracle.certified[LANE] = 1
    lab.oracle.is_over = True
    lab.poke()
    assert promised(lab.give(propose(1, time_ms=START_MS + 500))) == [Kind.NOTARIZE]
    lab = Lab()
    lab.oracle.is_over = True
    lab.poke()
    effects = lab.give(propose(1, time_ms=START_MS + 700))
    assert promised(effects) == []
    assert of(effects, WakeAt) == [WakeAt(START_NS + 200 * NS_PER_MS)]
    assert promised(lab.later(199)) == []
    assert promised(lab.later(1)) == [Kind.NOTARIZE]


def test_empty_proposal_on_a_final_parent_is_rejected_and_its_leader_caught_up() -> None:
    """A leader that proposes an empty height on a final parent must lack the parent's certificate."""
    lab = Lab()
    lab.finalise(1)
    effects = lab.give(propose(2, parent=lab.spine.final_hash, height=2, cut=()))
    assert promised(effects) == []
    (answer,) = of(effects, SendTo)
    assert answer.voter == 2
    assert Kind.FINAL in [kind for kind, _ in answer.frames]
    assert of(lab.poke(), SendTo) == []
    lab.later(2 * RESEND_MS)
    assert [answer.voter for answer in of(lab.said, SendTo)] == [2]


def test_an_empty_proposal_may_make_its_parent_final() -> None:
    """An empty proposal is valid if its parent is notarised but not final."""
    lab = Lab()
    lab.poke()
    one = propose(1)
    lab.give(one, *votes_of(Kind.NOTARIZE, 1, one.hash))
    assert promised(lab.give(propose(2, parent=one.hash, height=2, cut=()))) == [Kind.NOTARIZE]


def test_oracle_validates_checkpoints_and_handovers() -> None:
    """REFUSE is permanent. WAIT is checked again at the next poke."""
    lab = Lab()
    lab.oracle.roots[0] = b"r" * 32
    lab.poke()
    assert promised(lab.give(propose(1, checkpoint=CheckpointRef(0, b"z" * 32)))) == []
    lab.oracle.roots[0] = b"z" * 32
    assert promised(lab.poke()) == []
    lab = Lab()
    lab.poke()
    assert promised(lab.give(propose(1, handover=b"next"))) == []
    lab.oracle.handover = b"next"
    assert promised(lab.poke()) == [Kind.NOTARIZE]


# ── views ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_notarisation_advances_the_view_and_triggers_a_finalize_vote() -> None:
    """The notarisation is journalled before the finalize vote."""
    lab = Lab()
    lab.poke()
    one = propose(1)
    lab.give(one)
    effects = lab.give(*votes_of(Kind.NOTARIZE, 1, one.hash, (1, 2)))
    assert lab.spine.view == 2
    assert lab.spine._book.top == 1
    assert lab.spine._book.notarised(1) == one.hash
    journal = next(index for index, effect in enumerate(effects) if isinstance(effect, Journal))
    promise = next(index for index, effect in enumerate(effects) if isinstance(effect, Promise))
    assert journal < promise
    proof = of(effects, Journal)[0]
    assert {v.vote.voter for v in parse_votes(proof.raw)} == {0, 1, 2}
    assert promised(effects) == [Kind.FINALIZE]
    assert sent(effects) == [Kind.FINALIZE]


def test_no_finalize_after_nullify() -> None:
    """Invariant I4."""
    lab = Lab()
    lab.poke()
    assert promised(lab.later(TIMER_MS_MIN)) == [Kind.NULLIFY]
    one = propose(1)
    effects = lab.give(one, *votes_of(Kind.NOTARIZE, 1, one.hash))
    # Notarizing after a nullify is safe and may save the view.
    assert promised(effects) == [Kind.NOTARIZE]
    assert lab.spine.view == 2


def test_no_finalize_in_a_view_known_to_be_nullified() -> None:
    """The view can no longer become final."""
    lab = Lab()
    lab.poke()
    lab.give(bundle(votes_of(Kind.NULLIFY, 1)))
    one = propose(1)
    effects = lab.give(one, bundle(votes_of(Kind.NOTARIZE, 1, one.hash)))
    assert lab.spine.view == 2
    assert lab.spine._book.top == 1
    assert promised(effects) == []


def test_no_nullify_of_a_view_that_we_finalized() -> None:
    """The stored finalize vote also prevents a nullify after a restart (I4)."""
    lab = Lab()
    one = propose(1)
    lab.spine.recover(Kind.PROPOSAL, one.raw)
    lab.spine.recover(Kind.FINALIZE, vote(Kind.FINALIZE, 0, 1, one.hash).raw)
    lab.poke()
    assert lab.spine.view == 1
    effects = lab.later(TIMER_MS_MIN)
    assert promised(effects) == [Kind.NOTARIZE] or promised(effects) == []
    assert Kind.NULLIFY not in promised(lab.said)
    assert Kind.FINALIZE in sent(lab.said)


def test_the_timer_nullifies_once_and_then_repeats() -> None:
    """The voter nullifies after 3Δ, then resends the same votes at each timeout."""
    lab = Lab()
    lab.enter(2)
    lab.poke()
    lab.take()
    assert promised(lab.later(TIMER_MS_MIN - 1)) == []
    effects = lab.later(1)
    assert promised(effects) == [Kind.NULLIFY]
    own = next(promise.raw for promise in of(effects, Promise))
    repeated = of(lab.later(TIMER_MS_MIN), Send)
    assert Send(Kind.NULLIFY, own) in repeated
    assert repeated[-1].kind is Kind.VOTES
    assert {v.vote.view for v in parse_votes(repeated[-1].raw)} == {1}
    assert promised(lab.said) == [Kind.NULLIFY]


def test_the_timer_doubles_with_nullified_views_and_halves_with_final_ones() -> None:
    """The range is 300 ms to 8 s. The first timeout does not double it, because that leader may just be down."""
    lab = Lab()
    lab.poke()

    def timer_ms() -> float:
        lab.poke()
        wakes = of(lab.said, WakeAt)
        return (wakes[-1].at_ns - lab.now_ns) / NS_PER_MS

    assert timer_ms() == TIMER_MS_MIN
    for doubled in (TIMER_MS_MIN, 600, 1200, 2400, 4800, TIMER_MS_MAX, TIMER_MS_MAX):
        lab.give(bundle(votes_of(Kind.NULLIFY, lab.spine.view)))
        assert timer_ms() == doubled
    for halved in (4000, 2000, 1000, 500, TIMER_MS_MIN, TIMER_MS_MIN):
        lab.finalise(1)
        lab.oracle.certified[LANE] = 99
        lab.spine.tick(lab.now_ns)
        lab.take()
        assert timer_ms() == halved


def test_voter_nullifies_after_f_plus_1_nullify_votes() -> None:
    """At least one of f+1 votes is honest."""
    lab = Lab(is_wanted=False)
    lab.poke()
    assert promised(lab.give(vote(Kind.NULLIFY, 1, 1))) == []
    assert promised(lab.give(vote(Kind.NULLIFY, 2, 1))) == [Kind.NULLIFY]
    assert lab.spine.view == 2


def test_nullification_advances_one_view_and_notarisation_skips_ahead() -> None:
    """Nullified views are entered without gaps, so a valid parent is always known."""
    lab = Lab()
    lab.poke()
    lab.give(bundle(votes_of(Kind.NULLIFY, 2)))
    assert lab.spine.view == 1
    lab.give(bundle(votes_of(Kind.NULLIFY, 1)))
    assert lab.spine.view == 3
    far = propose(50)
    lab.give(bundle(votes_of(Kind.NOTARIZE, 50, far.hash)))
    assert lab.spine.view == 51


def test_older_parent_needs_all_views_in_between_nullified() -> None:
    """Without the nullification of view 1, a proposal could have become final in it."""
    lab = Lab()
    lab.poke()
    one = propose(1)
    lab.give(bundle(votes_of(Kind.NOTARIZE, 1, one.hash)))
    two = propose(2)
    assert promised(lab.give(two)) == []
    effects = lab.later(TIMER_MS_MIN)
    assert of(effects, ChainWanted) == [ChainWanted(1, 0)]
    assert promised(effects) == [Kind.NULLIFY]
    assert promised(lab.give(bundle(votes_of(Kind.NULLIFY, 1)))) == [Kind.NOTARIZE]


def test_a_parent_must_be_known_and_notarised() -> None:
    """The voter requests both the parent's bytes and its certificate."""
    lab = Lab()
    lab.enter(2)
    one = propose(1)
    two = propose(2, parent=one.hash, height=2)
    assert promised(lab.give(two)) == []
    assert of(lab.later(2 * TIMER_MS_MIN), ChainWanted) == [ChainWanted(1, 0)]
    assert promised(lab.give(one)) == []
    assert promised(lab.give(bundle(votes_of(Kind.NOTARIZE, 1, one.hash)))) == [Kind.NOTARIZE]


def test_parent_from_the_same_view_is_rejected() -> None:
    lab = Lab()
    lab.poke()
    one = propose(1, cut=(Head(LANE, 1, b"x" * 32),))
    lab.give(one)
    assert promised(lab.give(propose(1, parent=one.hash, height=2))) == []
    assert [known.is_refused for known in lab.spine._book.facts(1).proposals.values()] == [False, True]


def test_proposal_waits_for_a_missing_grandparent() -> None:
    lab = Lab()
    lab.poke()
    one, other = propose(1), propose(2, parent=b"?" * 32, height=2)
    lab.give(other, bundle(votes_of(Kind.NOTARIZE, 2, other.hash)))
    assert lab.spine.view == 3
    assert promised(lab.give(propose(3, parent=other.hash, height=3))) == []
    assert of(lab.later(TIMER_MS_MIN), ChainWanted) == [ChainWanted(1, 0)]
    lab.give(one)


# ── leading ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_leader_proposes_the_certified_heads_once() -> None:
    """The leader journals the proposal before sending it, and votes for it."""
    lab = Lab()
    effects = lab.enter(4, stores=False)
    assert promised(effects) == [Kind.PROPOSAL, Kind.NOTARIZE]
    assert sent(effects) == []
    for promise in of(effects, Promise):
        lab.spine.stored(promise, lab.now_ns)
    effects = lab.take()
    own = parse_proposal(next(effect.raw for effect in of(effects, Send) if effect.kind is Kind.PROPOSAL))
    assert own.proposal == propose(4, cut=(head_of(LANE, 9),)).proposal
    assert promised(lab.poke()) == []
    # The parent is not from the previous view, so the nullifications are sent too.
    bundles = [parse_votes(effect.raw) for effect in of(effects, Send) if effect.kind is Kind.VOTES]
    assert [(b[0].kind, b[0].vote.view) for b in bundles] == [(Kind.NULLIFY, 1), (Kind.NULLIFY, 2), (Kind.NULLIFY, 3)]


def test_idle_leader_sends_nothing_and_sets_no_timer() -> None:
    lab = Lab(is_wanted=False)
    lab.enter(4)
    lab.poke()
    lab.later(LATE_MS)
    assert lab.said == []
    assert not lab.spine.is_waiting


def test_timer_stops_when_no_work_remains() -> None:
    lab = Lab()
    lab.poke()
    was_waiting = lab.spine.is_waiting
    lab.oracle.certified.clear()
    lab.poke()
    assert (was_waiting, lab.spine.is_waiting) == (True, False)
    assert of(lab.later(LATE_MS), Send) == []


def test_the_leader_advances_no_closed_lane_and_closes_none_backwards() -> None:
    """The leader drops invalid heads that the oracle offers."""
    lab = Lab(base=SpineBase(height=0, hash=NETWORK_ID, time_ms=0, cut={lane_name(3): 5}, closed=(lane_name(4),)))
    lab.oracle.certified = {LANE: 2, lane_name(4): 3}
    lab.oracle.closing = {LANE: 2, lane_name(3): 4, lane_name(4): 1}
    own = lab.lead()
    assert own.cut == ()
    assert own.closes == (head_of(LANE, 2),)


def test_leader_closes_a_lane_only_at_a_locally_certified_head() -> None:
    """The leader's own vote counts, so it must apply the same rule as other voters."""
    lab = Lab()
    lab.oracle.closing = {OTHER_LANE: 2}
    assert lab.lead().closes == ()
    lab = Lab()
    lab.oracle.certified[OTHER_LANE] = 2
    lab.oracle.closing = {OTHER_LANE: 2}
    assert lab.lead().closes == (head_of(OTHER_LANE, 2),)


def test_own_proposal_fits_its_size_limit() -> None:
    """The cut is truncated if the closes and the handover have their maximum size."""
    lab = Lab()
    count = values.CUT_LANE_COUNT_MAX
    lab.oracle.certified = {i.to_bytes(42, "big"): 1 << 62 for i in range(1, count + 1)}
    lab.oracle.closing = {(i + 5000).to_bytes(42, "big"): 0 for i in range(1, count + 9)}
    lab.oracle.handover = bytes(values.HANDOVER_SIZE_MAX_BYTES)
    own = lab.lead()
    assert len(own.closes) == count
    assert 500 < len(own.cut) < count


def test_spine_time_does_not_go_back() -> None:
    """A leader with a slow clock uses the parent's time."""
    lab = Lab(base=SpineBase(height=0, hash=NETWORK_ID, time_ms=START_MS + 400, cut={}))
    assert lab.lead().time_ms == START_MS + 400


def test_leader_proposes_an_empty_height_on_a_notarised_parent_that_is_not_final() -> None:
    """It does so a third of the timeout after entering the view, and resends the notarised parent."""
    lab = Lab()
    lab.enter(3)
    three = propose(3, cut=(head_of(LANE, 9),))
    lab.give(three, vote(Kind.NULLIFY, 2, 3), *votes_of(Kind.NOTARIZE, 3, three.hash))
    assert lab.spine.view == 4
    assert Kind.PROPOSAL not in promised(lab.said)
    effects = lab.later(TIMER_MS_MAX)
    own = own_proposal(effects)
    assert (own.cut, own.parent, own.height) == ((), three.hash, 2)
    assert Send(Kind.PROPOSAL, three.raw) in effects


def test_leader_requests_a_notarised_parent_that_it_never_received() -> None:
    lab = Lab()
    lab.enter(3)
    lab.give(bundle(votes_of(Kind.NOTARIZE, 3, propose(3).hash)))
    assert lab.spine.view == 4
    lab.poke()
    effects = lab.later(TIMER_MS_MAX)
    assert Kind.PROPOSAL not in promised(effects)
    assert of(effects, ChainWanted) == [ChainWanted(1, 0)]


def test_leader_resends_its_proposal_while_it_waits() -> None:
    lab = Lab()
    lab.enter(4)
    assert Kind.PROPOSAL in sent(lab.later(TIMER_MS_MAX))


def test_nullifications_sent_with_a_proposal_are_bounded() -> None:
    """Peers request the rest."""
    lab = Lab()
    view = 4 * (JUSTIFY_VIEW_COUNT_MAX // 4 + 3)
    assert sent(lab.enter(view)).count(Kind.VOTES) == JUSTIFY_VIEW_COUNT_MAX


# ── final ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_two_thirds_of_finalize_votes_make_a_height_final() -> None:
    """The certificate is valid, and the journal holds the votes needed to recover it."""
    lab = Lab()
    lab.poke()
    one = propose(1)
    lab.give(one, *votes_of(Kind.NOTARIZE, 1, one.hash, (1, 2)))
    lab.give(vote(Kind.FINALIZE, 1, 1, one.hash))
    effects = lab.give(vote(Kind.FINALIZE, 2, 1, one.hash))
    (final,) = of(effects, Finalised)
    assert [entry.hash for entry in final.proposals] == [one.hash]
    assert final.tail == ()
    assert final_holds(fake_verify, COMMITTEE, parse_final(final.certificate.raw), network_id=NETWORK_ID)
    spine = lab.spine
    assert (spine.final_height, spine.final_hash, spine.final.time_ms, spine.final.view) == (1, one.hash, START_MS, 1)
    assert spine._book.final_seqs.get(LANE, 0) == 1
    assert [effect.kind for effect in of(effects, Journal)] == [Kind.VOTES]


def test_a_final_height_makes_its_ancestors_final() -> None:
    lab = Lab()
    lab.poke()
    one = propose(1)
    two = propose(2, parent=one.hash, height=2)
    lab.give(one, two, *votes_of(Kind.NOTARIZE, 1, one.hash))
    effects = lab.give(*votes_of(Kind.FINALIZE, 2, two.hash))
    (final,) = of(effects, Finalised)
    assert [entry.hash for entry in final.proposals] == [one.hash, two.hash]
    assert lab.spine.view == 3


def test_nothing_is_final_until_its_chain_has_arrived() -> None:
    """The certificate is kept, the chain is requested repeatedly, and both heights then become final together."""
    lab = Lab()
    lab.poke()
    one = propose(1)
    two = propose(2, parent=one.hash, height=2)
    effects = lab.give((Kind.FINAL, certificate(two)))
    assert of(effects, ChainWanted) == [ChainWanted(1, 0)]
    assert of(effects, Finalised) == []
    assert lab.spine.view == 3
    assert of(lab.give((Kind.FINAL, certificate(two))), ChainWanted) == []
    assert of(lab.later(RESEND_MS), ChainWanted) == [ChainWanted(1, 0)]
    (final,) = of(lab.give(one), Finalised)
    assert [entry.hash for entry in final.proposals] == [one.hash, two.hash]
    assert of(lab.later(LATE_MS), ChainWanted) == []


def test_lower_certificate_is_accepted_without_displacing_a_pending_one() -> None:
    lab = Lab()
    lab.poke()
    one = propose(1)
    two = propose(2, parent=one.hash, height=2)
    three = propose(3, parent=two.hash, height=3)
    lab.give((Kind.FINAL, certificate(three)))
    lab.give((Kind.FINAL, certificate(two)))
    assert lab.spine.final_height == 0
    lab.give((Kind.FINAL, certificate(one)))
    assert lab.spine.final_height == 3


def test_finalize_votes_alone_make_a_known_proposal_final() -> None:
    lab = Lab()
    lab.poke()
    one = propose(1)
    lab.give(one, bundle(votes_of(Kind.FINALIZE, 1, one.hash)))
    assert lab.spine.final_height == 1


def test_final_chain_is_accepted_as_a_whole() -> None:
    """Only the certificate's signatures are verified. Known heights are skipped."""
    other = Lab()
    chain = other.finalise(20)
    lab = Lab(voter=None)
    lab.spine.take_frames(final_frames(chain[:3], certificate(chain[2])), lab.now_ns)
    lab.take()
    assert lab.spine.final_height == 3
    lab.spine.take_frames(final_frames(chain[:-1], certificate(chain[-1])), lab.now_ns)
    lab.take()
    assert lab.spine.final_hash == other.spine.final_hash
    assert sum(len(final.proposals) for final in of(lab.said, Finalised)) == 20
    # Repeating the chain has no effect.
    lab.said.clear()
    lab.spine.take_frames(final_frames(chain, certificate(chain[-1])), lab.now_ns)
    assert lab.take() == ()


def test_invalid_final_chain_is_rejected_as_a_whole() -> None:
    """Cases: a gap, an unknown parent, too few votes."""
    chain = Lab().finalise(4)
    lab = Lab()
    lab.poke()
    lab.take()

    def take(proposals: list[ProposalEntry], final: bytes) -> None:
        with pytest.raises(DecodeError):
            lab.spine.take_frames(final_frames(proposals, final), lab.now_ns)
        assert lab.spine.final_height == 0
        assert lab.spine._book.entries == {}

    take([chain[0], chain[2]], certificate(chain[3]))
    take([chain[1], chain[2]], certificate(chain[3]))
    take(chain, certificate(chain[3], (1, 2)))
    take([propose(1, parent=b"?" * 32)], certificate(chain[1]))
    lab.finalise(1)
    fork = propose(1, parent=lab.spine.final_hash, height=2)
    with pytest.raises(DecodeError, match="contradicts"):
        lab.spine.on_final(certificate(fork), lab.now_ns)


def test_only_the_latest_final_heights_stay_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are kept for lagging peers, and limited by count and size."""
    monkeypatch.setattr(spine_book, "FINAL_KEPT_COUNT", 64)
    lab = Lab()
    lab.finalise(100)
    book = lab.spine._book
    assert (len(book.kept), len(book.entries), len(book.views)) == (64, 0, 0)
    assert lab.spine.reaches(36)
    assert not lab.spine.reaches(35)
    monkeypatch.setattr(spine_book, "FINAL_KEPT_SIZE_MAX_BYTES", book.kept_size_bytes // 2)
    lab.finalise(1)
    assert 20 < len(book.kept) < 40
    assert book.kept_size_bytes == sum(len(entry.raw) for entry, _ in book.kept)


def test_a_handover_is_the_last_height() -> None:
    """Later proposals only serve to prove the handover final. The voter then stops voting."""
    lab = Lab()
    lab.oracle.handover = b"next"
    lab.poke()
    one = propose(1, handover=b"next")
    two = propose(2, parent=one.hash, height=2, cut=())
    lab.give(one, *votes_of(Kind.NOTARIZE, 1, one.hash))
    assert promised(lab.give(propose(2, parent=one.hash, height=2, cut=(head_of(LANE, 2),)))) == []
    assert promised(lab.give(two)) == [Kind.NOTARIZE]
    (final,) = of(lab.give((Kind.FINAL, certificate(two))), Finalised)
    assert ([e.hash for e in final.proposals], [e.hash for e in final.tail]) == ([one.hash], [two.hash])
    assert final.certificate.proposal.hash == two.hash
    assert lab.spine.is_ended
    assert (lab.spine.final_height, lab.spine.final_hash) == (1, one.hash)
    lab.said.clear()
    three = propose(3, parent=two.hash, height=3, cut=())
    lab.give(three, bundle(votes_of(Kind.NOTARIZE, 3, three.hash)), (Kind.FINAL, certificate(three)))
    lab.give(*votes_of(Kind.NOTARIZE, 3, three.hash))
    lab.later(LATE_MS)
    assert lab.said == []
    assert lab.spine.journal_rows() == ()
    # It still helps peers that missed the handover to catch up.
    (answer,) = of(lab.give(vote(Kind.NULLIFY, 1, 99)), SendTo)
    other = Lab(voter=None)
    other.spine.take_frames(answer.frames, other.now_ns)
    other.spine.take_frames(lab.spine.frames_since(view=0, height=0, size_max_bytes=10**6), other.now_ns)
    assert other.spine.is_ended
    assert other.spine.final_hash == one.hash


def test_leader_proposes_only_an_empty_height_after_a_handover() -> None:
    lab = Lab()
    lab.enter(3)
    lab.oracle.handover = b"next"
    three = propose(3, handover=b"next")
    lab.give(three, *votes_of(Kind.NOTARIZE, 3, three.hash))
    effects = lab.later(TIMER_MS_MAX)
    own = own_proposal(effects)
    assert (own.cut, own.handover) == ((), None)


# ── invalid input from peers ──────────────────────────────────────────────────────────────────────────────────────────


def test_invalid_signature_raises_and_changes_nothing() -> None:
    lab = Lab()
    lab.poke()
    lab.take()
    far = tuple(forged(Kind.NOTARIZE, voter, 999, b"h" * 32) for voter in (1, 2, 3))
    bad: list[Frame] = [
        (Kind.PROPOSAL, propose(1, signer=2).raw),
        (Kind.NOTARIZE, forged(Kind.NOTARIZE, 1, 1, b"h" * 32).raw),
        bundle((*votes_of(Kind.NULLIFY, 1, voters=(1, 2)), forged(Kind.NULLIFY, 3, 1))),
        bundle(far),
    ]
    for kind, raw in bad:
        with pytest.raises(DecodeError):
            lab.spine.on_frame(kind, raw, lab.now_ns)
    assert lab.take() == ()
    # A forged notarisation of a distant view allocates no memory.
    assert set(lab.spine._book.views) == {1}
    assert lab.spine._book.facts(1).votes[Kind.NULLIFY] == {}
    with pytest.raises(DecodeError):
        lab.spine.on_frame(Kind.FINAL, b"", lab.now_ns)


def test_messages_of_other_epochs_and_unknown_voters_have_no_effect() -> None:
    """Invariant I11. It is not a fault, because the sender may be an epoch ahead."""
    lab = Lab()
    lab.poke()
    lab.take()
    entry = propose(1, epoch=1)
    outsider = sign_vote(fake_sign(public_key(4)), Kind.NOTARIZE, Vote(0, 1, 4, b"h" * 32), network_id=NETWORK_ID)
    later = make_final(entry, tuple(vote(Kind.FINALIZE, v, 1, entry.hash, epoch=1) for v in (1, 2, 3)))
    effects = lab.give(
        entry,
        outsider,
        vote(Kind.NOTARIZE, 1, 1, b"h" * 32, epoch=1),
        (Kind.VOTES, encode_votes((vote(Kind.NOTARIZE, 1, 1, b"h" * 32, epoch=1),))),
        (Kind.FINAL, later.raw),
    )
    assert effects == ()
    assert lab.spine.missing_voters() == (0, 1, 2, 3)


def test_views_far_ahead_trigger_a_request_and_are_not_stored() -> None:
    """Only views in [final, current + 8] are stored. The missing chain is requested once per second."""
    lab = Lab(is_wanted=False)
    lab.poke()
    far = 1 + VIEW_AHEAD_MAX + 1
    effects = lab.give(
        propose(far),
        vote(Kind.NULLIFY, 1, far),
        vote(Kind.NULLIFY, 2, far),
        bundle(votes_of(Kind.NULLIFY, far)),
    )
    assert of(effects, ChainWanted) == [ChainWanted(1, 0)]
    assert far not in lab.spine._book.views
    lab.give(propose(far - 1), vote(Kind.NOTARIZE, 1, far - 1, b"h" * 32))
    assert len(lab.spine._book.views[far - 1].proposals) == 1


def test_messages_for_final_views_are_ignored() -> None:
    lab = Lab()
    lab.finalise(2)
    assert lab.give(propose(2), vote(Kind.NOTARIZE, 1, 2, b"h" * 32), bundle(votes_of(Kind.NULLIFY, 2))) == ()
    assert lab.spine._book.views == {}


def test_proposals_per_view_are_bounded() -> None:
    """The limit is four, plus one that a quorum has notarized."""
    lab = Lab()
    lab.poke()
    entries = [propose(2, time_ms=START_MS + i) for i in range(PROPOSALS_PER_VIEW_MAX + 2)]
    lab.give(*entries)
    book = lab.spine._book
    assert len(book.facts(2).proposals) == PROPOSALS_PER_VIEW_MAX
    lab.give(bundle(votes_of(Kind.NOTARIZE, 2, entries[-1].hash)), entries[-1])
    assert len(book.facts(2).proposals) == PROPOSALS_PER_VIEW_MAX + 1
    assert entries[-1].hash in book.entries


def test_first_of_two_conflicting_votes_counts_and_both_are_evidence() -> None:
    """Evidence is O(1) per voter. A certificate that contains the second vote is still valid."""
    lab = Lab(is_wanted=False)
    lab.poke()
    one, other = propose(1), propose(1, time_ms=START_MS + 1)
    effects = lab.give(vote(Kind.NOTARIZE, 1, 1, one.hash), vote(Kind.NOTARIZE, 1, 1, other.hash))
    (evidence,) = of(effects, VoterEvidence)
    assert (evidence.voter, evidence.one[0], evidence.other[0]) == (1, Kind.NOTARIZE, Kind.NOTARIZE)
    lab.give(vote(Kind.NOTARIZE, 2, 1, other.hash), vote(Kind.NOTARIZE, 3, 1, other.hash))
    assert lab.spine.view == 1
    effects = lab.give(bundle(votes_of(Kind.NOTARIZE, 1, other.hash)))
    assert lab.spine.view == 2
    assert of(effects, VoterEvidence) == []


@pytest.mark.parametrize("kinds", [(Kind.NULLIFY, Kind.FINALIZE), (Kind.FINALIZE, Kind.NULLIFY)])
def test_nullify_and_finalize_in_one_view_are_evidence(kinds: tuple[Kind, Kind]) -> None:
    lab = Lab(is_wanted=False)
    lab.poke()
    effects = lab.give(*(vote(kind, 3, 1, NO_HASH if kind is Kind.NULLIFY else b"h" * 32) for kind in kinds))
    (evidence,) = of(effects, VoterEvidence)
    assert (evidence.voter, evidence.one[0], evidence.other[0]) == (3, kinds[1], kinds[0])


def test_each_vote_signature_is_verified_once() -> None:
    lab = Lab(is_wanted=False)
    checks = 0

    def verify(key: bytes, message: bytes, signature: bytes) -> bool:
        nonlocal checks
        checks += 1
        return fake_verify(key, message, signature)

    lab.spine._verify = lab.spine._learner._verify = verify
    lab.poke()
    one = propose(1)
    votes = votes_of(Kind.NOTARIZE, 1, one.hash)
    lab.give(votes[0], votes[0], votes[1], (Kind.VOTES, encode_votes(votes)), (Kind.VOTES, encode_votes(votes)), votes[2])
    assert checks == 3
    lab.give(one, one)
    assert checks == 4
    lab.give((Kind.FINAL, certificate(propose(3, parent=b"?" * 32, height=3))))
    before = checks
    lab.give((Kind.FINAL, certificate(propose(3, parent=b"?" * 32, height=3))))
    assert checks == before


def test_unverified_signature_on_a_counted_vote_is_not_forwarded() -> None:
    """A locally built certificate contains only locally verified signatures."""
    lab = Lab(is_wanted=False)
    lab.poke()
    one = propose(1)
    good = votes_of(Kind.NOTARIZE, 1, one.hash)
    lab.give(good[0])
    false = VoteEntry(
        Kind.NOTARIZE, good[0].vote, sign_vote(fake_sign(b"?"), Kind.NOTARIZE, good[0].vote, network_id=NETWORK_ID).signed
    )
    lab.give((Kind.VOTES, encode_votes((false, *good[1:]))))
    assert lab.spine._book.facts(1).notarisation == encode_votes(good)


def test_own_votes_received_from_peers_are_remembered() -> None:
    """A voter that lost its disk does not contradict an old vote once it has seen that vote."""
    lab = Lab()
    lab.poke()
    one, other = propose(1), propose(1, time_ms=START_MS + 1)
    lab.give((Kind.VOTES, encode_votes((vote(Kind.NOTARIZE, 0, 1, other.hash),))))
    assert promised(lab.give(one)) == []
    # An own vote outside a bundle is ignored.
    assert lab.give(vote(Kind.NULLIFY, 0, 1)) == ()


# ── catch-up responses ────────────────────────────────────────────────────────────────────────────────────────────────


def test_peer_that_nullifies_an_old_view_is_caught_up() -> None:
    """It gets at most one response per view and second."""
    lab = Lab()
    lab.finalise(2)
    lab.enter(5)
    (answer,) = of(lab.give(vote(Kind.NULLIFY, 2, 1)), SendTo)
    assert answer.voter == 2
    peer = Lab(voter=2)
    peer.poke()
    for frame in answer.frames:
        peer.give(frame)
    assert (peer.spine.view, peer.spine.final_height) == (5, 2)
    assert of(lab.give(vote(Kind.NULLIFY, 2, 1)), SendTo) == []
    assert len(of(lab.give(vote(Kind.NULLIFY, 2, 2)), SendTo)) == 1
    lab.now_ns += RESEND_MS * NS_PER_MS
    assert len(of(lab.give(vote(Kind.NULLIFY, 2, 1)), SendTo)) == 1
    # A response is still sent after the clock is set back.
    lab.now_ns -= 10 * RESEND_MS * NS_PER_MS
    assert len(of(lab.give(vote(Kind.NULLIFY, 2, 1)), SendTo)) == 1


def test_forged_vote_gets_no_catch_up_response() -> None:
    lab = Lab()
    lab.finalise(2)
    assert of(lab.give(forged(Kind.NULLIFY, 2, 1)), SendTo) == []


def test_idle_voter_catches_up_a_peer_in_its_current_view() -> None:
    """A peer that nullifies a view in which we have no work lacks our certificate. If we also have work, we send nothing."""
    lab = Lab(is_wanted=False)
    chain = lab.finalise(1)
    lab.oracle.certified = {LANE: 1}
    lab.poke()
    (answer,) = of(lab.give(vote(Kind.NULLIFY, 2, 2)), SendTo)
    assert (Kind.FINAL, certificate(chain[0])) in answer.frames
    lab.oracle.certified = {LANE: 2}
    lab.poke()
    assert of(lab.give(vote(Kind.NULLIFY, 3, 2)), SendTo) == []


def test_other_votes_and_bundles_get_no_response() -> None:
    """Otherwise responses would trigger responses."""
    lab = Lab()
    lab.finalise(2)
    lab.enter(4)
    one = b"h" * 32
    effects = lab.give(
        vote(Kind.NOTARIZE, 1, 3, one),
        vote(Kind.FINALIZE, 1, 3, one),
        bundle(votes_of(Kind.NULLIFY, 3)),
        bundle(votes_of(Kind.NULLIFY, 1)),
    )
    assert of(effects, SendTo) == []


def test_empty_catch_up_response_is_not_sent() -> None:
    lab = Lab(is_wanted=False)
    lab.poke()
    lab.spine._catch_up(2, 1, lab.now_ns)
    assert lab.take() == ()
    lab.spine._catch_up(2, 1, lab.now_ns)
    assert lab.take() == ()


def test_catch_up_response_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that is far behind catches up in several steps."""
    monkeypatch.setattr("formation.state.consensus.simplex.CATCH_UP_SIZE_MAX_BYTES", 2000)
    lab = Lab(is_wanted=False)
    lab.enter(40)
    (answer,) = of(lab.give(vote(Kind.NULLIFY, 2, 1)), SendTo)
    assert 0 < sum(len(raw) for _, raw in answer.frames) <= 2000
    assert [parse_votes(raw)[0].vote.view for _, raw in answer.frames] == list(range(1, len(answer.frames) + 1))


# ── sync ────────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_frames_since_catch_a_peer_up() -> None:
    """The frames cover final heights, notarisations, nullifications and single votes."""
    lab = Lab()
    lab.finalise(5)
    lab.enter(7)
    seven = propose(7, parent=lab.spine.final_hash, height=6)
    lab.give(seven, *votes_of(Kind.NOTARIZE, 7, seven.hash))
    lab.give(vote(Kind.NULLIFY, 1, 8), propose(8, parent=seven.hash, height=7, cut=(Head(LANE, 9, b"x" * 32),)))
    peer = Lab(voter=None)
    peer.poke()
    frames = lab.spine.frames_since(view=1, height=0, size_max_bytes=10**6)
    peer.spine.take_frames(frames, peer.now_ns)
    peer.take()
    assert (peer.spine.view, peer.spine.final_height, peer.spine._book.top) == (8, 5, 7)
    assert peer.spine.missing_voters() == (2, 3)
    # Heights that the peer already has are not sent again.
    again = lab.spine.frames_since(view=8, height=5, size_max_bytes=10**6)
    assert Kind.FINAL not in [kind for kind, _ in again]
    assert len(again) < len(frames)


def test_frames_since_are_bounded_and_always_make_progress() -> None:
    lab = Lab()
    lab.finalise(30)
    peer = Lab(voter=None)
    rounds = 0
    while peer.spine.final_height < 30:
        rounds += 1
        frames = lab.spine.frames_since(view=peer.spine.final.view + 1, height=peer.spine.final_height, size_max_bytes=3000)
        assert sum(kind is Kind.FINAL for kind, _ in frames) < 15
        peer.spine.take_frames(frames, peer.now_ns)
        peer.take()
    assert peer.spine.final_height == 30
    assert rounds >= 3


def test_frames_since_are_empty_for_heights_no_longer_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store serves those heights. Frames that do not link to the peer's head would be useless."""
    monkeypatch.setattr(spine_book, "FINAL_KEPT_COUNT", 64)
    lab = Lab()
    lab.finalise(70)
    assert lab.spine.frames_since(view=1, height=0, size_max_bytes=10**6) == ()
    assert lab.spine.frames_since(view=1, height=6, size_max_bytes=10**6) != ()


def test_frames_above_the_final_head_are_bounded() -> None:
    lab = Lab(is_wanted=False)
    lab.enter(40)
    frames = lab.spine.frames_since(view=1, height=0, size_max_bytes=2000)
    assert 0 < sum(len(raw) for _, raw in frames) <= 2000


def test_invalid_sync_frame_raises_and_earlier_frames_still_count() -> None:
    lab = Lab()
    chain = lab.finalise(2)
    peer = Lab(voter=None)
    with pytest.raises(DecodeError):
        peer.spine.take_frames([(Kind.FINAL, certificate(chain[0])), (Kind.NOTARIZE, b"")], peer.now_ns)
    assert peer.spine.final_height == 1
    with pytest.raises(DecodeError):
        peer.spine.take_frames([(Kind.PROPOSAL, chain[0].raw), (Kind.FINAL, certificate(propose(3, height=9)))], peer.now_ns)


def test_sync_response_may_end_with_a_proposal() -> None:
    lab = Lab()
    entry = propose(1)
    lab.spine.take_frames([(Kind.PROPOSAL, entry.raw)], lab.now_ns)
    found = lab.spine.proposal(entry.hash)
    assert found is not None
    assert found.raw == entry.raw
    assert lab.spine.proposal(b"?" * 32) is None


# ── restart ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def restarted(lab: Lab, rows: list[Frame], *, base: SpineBase = BASE) -> Lab:
    again = Lab(base=base)
    again.now_ns = lab.now_ns
    for kind, raw in rows:
        again.spine.recover(kind, raw)
    return again


def journalled(lab: Lab) -> list[Frame]:
    return [(effect.kind, effect.raw) for effect in lab.said if isinstance(effect, Journal | Promise)]


def test_restarted_voter_does_not_contradict_itself() -> None:
    """It resends its stored messages, and makes no second notarize or proposal and no nullify after finalize (I4)."""
    lab = Lab()
    for view in (1, 2, 3):
        lab.give(bundle(votes_of(Kind.NULLIFY, view)))
    lab.poke()
    own = next(parse_proposal(effect.raw) for effect in of(lab.said, Promise) if effect.kind is Kind.PROPOSAL)
    lab.give(*votes_of(Kind.NOTARIZE, 4, own.hash, (1, 2)))
    assert Kind.FINALIZE in promised(lab.said)
    again = restarted(lab, journalled(lab))
    again.poke()
    # The notarisation was journalled, so the voter resumes in the same view.
    assert again.spine.view == 5
    assert promised(again.said) == []
    rows = [row for row in journalled(lab) if row[0] is not Kind.VOTES]
    again = restarted(lab, rows)
    for view in (1, 2, 3):
        again.give(bundle(votes_of(Kind.NULLIFY, view)))
    assert again.spine.view == 4
    assert {Kind.PROPOSAL, Kind.NOTARIZE, Kind.FINALIZE} <= set(sent(again.said))
    again.later(TIMER_MS_MAX)
    assert promised(again.said) == []


def test_restarted_voter_resends_its_votes_view_by_view() -> None:
    """This lets the cluster recover when all voters restart at once."""
    lab = Lab(is_wanted=False)
    lab.poke()
    for view in (1, 2):
        lab.give(vote(Kind.NULLIFY, 1, view), vote(Kind.NULLIFY, 2, view))
    again = restarted(lab, journalled(lab))
    again.oracle.certified.clear()
    assert sent(again.poke()) == [Kind.NULLIFY]
    effects = again.give(vote(Kind.NULLIFY, 1, 1), vote(Kind.NULLIFY, 2, 1))
    assert again.spine.view == 2
    assert sent(effects) == [Kind.NULLIFY]


def test_leader_that_crashed_after_proposing_votes_for_its_stored_proposal() -> None:
    lab = Lab()
    rows: list[Frame] = [
        (effect.kind, effect.raw) for effect in lab.enter(4) if isinstance(effect, Promise) and effect.kind is Kind.PROPOSAL
    ]
    again = restarted(lab, rows)
    for view in (1, 2, 3):
        again.give(bundle(votes_of(Kind.NULLIFY, view)))
    assert [kind for kind in promised(again.said) if kind is not Kind.NULLIFY] == [Kind.NOTARIZE]


def test_final_heights_are_recovered_from_the_journal() -> None:
    """They are reported as final again but not journalled again."""
    lab = Lab()
    lab.poke()
    one = propose(1)
    lab.give(one, *votes_of(Kind.NOTARIZE, 1, one.hash))
    lab.give(*votes_of(Kind.FINALIZE, 1, one.hash))
    rows = journalled(lab)
    again = restarted(lab, rows)
    effects = again.take()
    assert [final.proposals[-1].hash for final in of(effects, Finalised)] == [one.hash]
    assert of(effects, Journal) == []
    # Rows and certificates of views that are already final are skipped.
    for kind, raw in (*rows, (Kind.FINAL, certificate(one)), (Kind.FINAL, certificate(one))):
        again.spine.recover(kind, raw)
    assert of(again.take(), Finalised) == []
    assert len(again.spine._book.kept) == 1


def test_a_journal_may_begin_at_the_final_head() -> None:
    """`journal_rows` and a `SpineBase` of the same moment contain everything that the voter must not contradict."""
    lab = Lab()
    lab.finalise(2)
    own = next(parse_proposal(e.raw) for e in lab.enter(4) if isinstance(e, Promise) and e.kind is Kind.PROPOSAL)
    lab.give(*votes_of(Kind.NOTARIZE, 4, own.hash, (1, 2)))
    lab.later(TIMER_MS_MAX)
    final = lab.spine.final
    base = SpineBase(height=final.height, hash=final.hash, time_ms=final.time_ms, cut={LANE: 2}, view=final.view)
    rows = list(lab.spine.journal_rows())
    assert len(rows) == len(set(rows))
    again = restarted(lab, rows, base=base)
    again.poke()
    assert (again.spine.view, again.spine.final_height) == (5, 2)
    assert set(again.spine.journal_rows()) == set(rows)
    assert promised(again.said) == []
    # It still serves the certificate of its base.
    assert next(kind for kind, _ in again.spine.frames_since(view=4, height=1, size_max_bytes=10**6)) is Kind.FINAL


def test_a_certificate_above_the_base_is_recovered_with_its_ancestors() -> None:
    chain = Lab().finalise(3)
    lab = Lab()
    for entry in chain[:2]:
        lab.spine.recover(Kind.PROPOSAL, entry.raw)
    lab.spine.recover(Kind.FINAL, certificate(chain[2]))
    (final,) = of(lab.take(), Finalised)
    assert [entry.hash for entry in final.proposals] == [entry.hash for entry in chain]


# ── memory and time ─────────────────────────────────────────────────────────────────────────────────────────────────


def test_memory_stays_small_over_many_failed_views() -> None:
    """Only the nullification of an old view is kept. A late certificate for that view still counts."""
    lab = Lab(is_wanted=False)
    lab.poke()
    lab.give(propose(1, cut=(Head(LANE, 1, b"x" * 32),)), vote(Kind.NOTARIZE, 1, 1, b"h" * 32))
    lab.enter(VIEW_DETAIL_COUNT + 20)
    book = lab.spine._book
    assert book.entries == {}
    assert book.views[1].is_compact
    assert all(not votes for votes in book.views[1].votes.values())
    lab.give(vote(Kind.NOTARIZE, 1, 1, b"h" * 32), propose(1))
    assert (book.entries, book.views[1].votes[Kind.NOTARIZE]) == ({}, {})
    one = propose(1)
    lab.give(bundle(votes_of(Kind.NOTARIZE, 1, one.hash)), one)
    assert (book.views[1].notarised, lab.spine.view) == (one.hash, VIEW_DETAIL_COUNT + 20)
    assert one.hash in book.entries


def test_clock_set_back_does_not_delay_the_timer() -> None:
    lab = Lab()
    lab.poke()
    lab.now_ns -= 600_000 * NS_PER_MS
    lab.poke()
    assert promised(lab.later(TIMER_MS_MIN)) == [Kind.NULLIFY]


def test_nothing_is_proposed_before_the_oracle_has_seen_the_final_height() -> None:
    """The oracle's pending work is stale until the `Finalised` effect has been drained."""
    lab = Lab()
    lab.finalise(2)
    lab.enter(3)
    three = propose(3, parent=lab.spine.final_hash, height=3, cut=(head_of(LANE, 9),))
    lab.spine.on_final(certificate(three), lab.now_ns)
    assert lab.spine.view == 4
    effects = lab.spine.drain()
    assert promised(effects) == []
    assert WakeAt(lab.now_ns) in effects


def test_single_voter_finalises_alone() -> None:
    lab = Lab(count=1)
    lab.poke()
    assert promised(lab.said) == [Kind.PROPOSAL, Kind.NOTARIZE, Kind.FINALIZE]
    assert lab.spine.final_height == 1


def test_follower_learns_final_heights_and_sends_nothing() -> None:
    lab = Lab(voter=None)
    lab.poke()
    one = propose(1)
    lab.give(one, *votes_of(Kind.NOTARIZE, 1, one.hash), *votes_of(Kind.FINALIZE, 1, one.hash))
    lab.later(LATE_MS)
    assert lab.spine.final_height == 1
    assert {type(effect) for effect in lab.said} == {Journal, Finalised}
    assert lab.spine.epoch == 0


def test_extras_have_defaults() -> None:
    assert Extras() == Extras((), None, None)


# ── banned leaders ──────────────────────────────────────────────────────────────────────────────────────────────────


def test_view_of_a_banned_leader_is_nullified_at_once() -> None:
    """Its proposals get no vote, and the timeout does not grow."""
    lab = Lab()
    lab.oracle.banned = {1}
    assert promised(lab.poke()) == [Kind.NULLIFY]
    assert promised(lab.give(propose(1))) == []
    lab.give(bundle(votes_of(Kind.NULLIFY, 1, voters=(0, 2, 3))))
    assert lab.spine.view == 2
    assert lab.spine._timer_ms == TIMER_MS_MIN
    assert promised(lab.give(propose(2))) == [Kind.NOTARIZE]


def test_banned_leader_causes_no_messages_in_an_idle_cluster() -> None:
    lab = Lab(is_wanted=False)
    lab.oracle.banned = {1}
    assert promised(lab.poke()) == []


def test_voter_that_notarized_before_the_ban_waits_for_the_timer() -> None:
    """Votes of a banned voter still count towards certificates."""
    lab = Lab()
    lab.poke()
    entry = propose(1)
    assert promised(lab.give(entry)) == [Kind.NOTARIZE]
    lab.oracle.banned = {1}
    assert promised(lab.poke()) == []
    effects = lab.give(*votes_of(Kind.NOTARIZE, 1, entry.hash, voters=(1, 2)))
    assert promised(effects) == [Kind.FINALIZE]


def test_a_banned_voter_proposes_nothing() -> None:
    lab = Lab()
    lab.oracle.banned = {0}
    assert Kind.PROPOSAL not in promised(lab.enter(4))

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from formation.state.consensus import votes as spine_book
from formation.state.consensus.effects import Effect, Journal, Send, Verdict
from formation.state.consensus.messages import Kind, Proposal, parse_votes
from formation.state.consensus.simplex import TIMER_MS_MIN, Spine
from formation.state.consensus.votes import Overlay, PendingProposal
from tests.runner.tiers import sweep
from tests.sim.spine_world import Faults, World, lane_name, run

pytestmark = pytest.mark.slow

LIES = Faults(loss=0.1, duplicate=0.1, liar_count=1, skew_ms=200)
TROUBLES = {
    "calm": Faults(),
    "half lost": Faults(loss=0.5, duplicate=0.2),
    "partitions": Faults(loss=0.1, partition_count=3),
    "crashes": Faults(loss=0.1, crash_count=4, crash_at_commit=0.05, compact=0.1),
    "power cut": Faults(loss=0.2, duplicate=0.1, crash_at_commit=0.05, crash_all=True, compact=0.1),
    "liars": LIES,
    "banned liars": replace(LIES, bans=True, loss=0.2, crash_count=2, partition_count=1),
    "power cut and liars": replace(LIES, loss=0.2, crash_at_commit=0.05, crash_all=True),
    "no sync": replace(LIES, has_sync=False, liar_count=0, loss=0.4, partition_count=2),
    "long": replace(LIES, op_count=60, gst_ms=6000, partition_count=3, crash_at_commit=0.02, crash_count=3, delay_ms_max=60),
    "handover": Faults(loss=0.2, liar_count=1, crash_count=2, partition_count=1, handover=True, closes=True),
    "all": Faults(
        loss=0.2,
        duplicate=0.1,
        liar_count=1,
        skew_ms=200,
        crash_count=2,
        crash_at_commit=0.03,
        crash_all=True,
        partition_count=2,
        compact=0.1,
        closes=True,
        checkpoint_interval=3,
        clock_jump_ms=30_000,
    ),
}
SEED_COUNT = 5
"""Seeds per fault profile."""
SEED_COUNT_SLOW = 105


def check_seeds(trouble: str, seeds: range, *, count: int = 4) -> None:
    faults = TROUBLES[trouble]
    if faults.liar_count:
        faults = replace(faults, liar_count=(count - 1) // 3)
    for seed in seeds:
        try:
            run(seed, faults, count=count)
        except AssertionError as exc:
            raise AssertionError(f"seed {seed}, {trouble}, {count} voters: {exc}") from exc


@pytest.mark.parametrize("trouble", TROUBLES)
def test_final_chains_agree_and_all_work_becomes_final(trouble: str) -> None:
    """Checks I2, I4 and I9 after every event, I7 after GST, and that an idle cluster sends nothing."""
    check_seeds(trouble, range(SEED_COUNT))


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.deep("seeds")
def test_invariants_hold_for_more_seeds(trouble: str) -> None:
    check_seeds(trouble, range(SEED_COUNT, SEED_COUNT + SEED_COUNT_SLOW))


@pytest.mark.parametrize("trouble", sweep(TROUBLES, full=list(TROUBLES)[-2:]))
def test_invariants_hold_with_seven_voters_of_which_two_are_byzantine(trouble: str) -> None:
    check_seeds(trouble, range(15), count=7)


def test_invariants_hold_with_one_and_thirteen_voters() -> None:
    for count in (1, 13):
        check_seeds("crashes", range(4), count=count)
    check_seeds("liars", range(3), count=13)


@pytest.mark.parametrize("is_after", [False, True])
def test_invariants_hold_after_a_crash_at_any_commit(is_after: bool) -> None:
    for number in range(1, 61):
        run(number, Faults(loss=0.05, crash_number=number, crash_is_after=is_after))


def test_peers_that_lag_beyond_memory_are_served_from_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spine_book, "FINAL_KEPT_COUNT", 1)
    for seed in range(20):
        run(seed, TROUBLES["partitions"])


def waits_ms(*, delay_ms: float, count: int, down_count: int = 0) -> list[float]:
    """Return the time to finality of twelve blocks, with constant latency. The voters that are down lead first."""
    world = World(1, Faults(stable_delay_ms=(0.9 * delay_ms, 1.1 * delay_ms)), count=count)
    world.is_stable = True
    for view in range(1, down_count + 1):
        world.hosts[world.committee.leader(view)].is_up = False
    up, found = [host for host in world.hosts.values() if host.is_up], []
    for seq in range(1, 13):
        began_ms = world.now_ms
        for host in up:
            world.certify(host, lane_name(0), seq)
        world.run_until(began_ms + 60_000, is_done=lambda: not any(host.oracle.is_wanted() for host in up))
        found.append(world.now_ms - began_ms)
        assert found[-1] < 59_000, "nothing becomes final"
        world.run_until(world.now_ms + 2000)
    return found


@pytest.mark.parametrize("delay_ms", [100, 140, 170, 200, 280, 400, 700, 2000])
def test_finality_takes_three_message_delays_on_slow_links(delay_ms: int) -> None:
    """Proposal, notarize and finalize take one delay each, once the timeout has adapted."""
    assert max(waits_ms(delay_ms=delay_ms, count=4)[1:]) < 3.5 * delay_ms


@pytest.mark.parametrize(
    ("count", "down_count"), [(3, 1), (6, 2), (9, 3), pytest.param(31, 10, marks=pytest.mark.deep("seeds"))]
)
def test_each_leader_that_is_down_costs_one_timeout(count: int, down_count: int) -> None:
    """The timeout does not double for n - q consecutive failed leaders, as in the outage of one site."""
    assert max(waits_ms(delay_ms=5, count=count, down_count=down_count)) < (down_count + 1) * TIMER_MS_MIN


# ── mutants: each breaks one rule ──


class FinalizesAfterNullify(Spine):
    def _finalize(self) -> None:
        for facts in self._book.views.values():
            facts.own.pop(Kind.NULLIFY, None)
        super()._finalize()


class NullifiesAfterFinalize(Spine):
    def _nullify(self) -> None:
        below = self._book.views.get(self.view - 1)
        if below is not None and Kind.NULLIFY not in below.own and Kind.FINALIZE in below.own:
            self._promise_vote(Kind.NULLIFY, self.view - 1, bytes(32))
        super()._nullify()


class NotarizesTwice(Spine):
    def _notarize(self, now_ns: int) -> None:
        facts = self._book.views.get(self.view)
        own = None if facts is None else facts.own.pop(Kind.NOTARIZE, None)
        if facts is not None and own is not None:
            known = facts.proposals.pop(own.vote.hash, None)  # type: ignore[call-overload]
            super()._notarize(now_ns)
            if known is not None:
                facts.proposals[known.entry.hash] = known
            facts.own.setdefault(Kind.NOTARIZE, own)
        else:
            super()._notarize(now_ns)


class AcceptsAnyParent(Spine):
    """Requires neither the parent's notarisation nor the nullifications above it."""

    def _validate_parent(self, known: PendingProposal) -> Verdict:
        verdict = super()._validate_parent(known)
        chain = self._book.chain(known.entry.proposal.parent)
        if verdict is Verdict.WAIT and chain is not None and Overlay(self._book, chain).may_carry(known.entry.proposal):
            return Verdict.ACCEPT
        return verdict


class SendsBeforeStored(Spine):
    def _promise_vote(self, kind: Kind, view: int, hash_: bytes) -> None:
        super()._promise_vote(kind, view, hash_)
        self._out.append(Send(kind, self._book.facts(view).own[kind].raw))


class CountsBeforeStored(Spine):
    """Counts its own vote before storing it, so a certificate may contain a vote that a crash loses."""

    def _promise_vote(self, kind: Kind, view: int, hash_: bytes) -> None:
        super()._promise_vote(kind, view, hash_)
        self._learner.count(self._book.facts(view).own[kind])


class LeadsTwice(Spine):
    def _propose(self, now_ns: int) -> None:
        facts = self._book.facts(self.view)
        if facts.own_proposal is not None and facts.own_proposal.hash in self._book.entries and now_ns % 3 == 0:
            own, facts.own = facts.own, {}
            facts.own_proposal = None
            super()._propose(now_ns)
            facts.own = own | facts.own
        else:
            super()._propose(now_ns)


class KeepsNoProof(Spine):
    """Finalizes without journalling the notarisation."""

    def drain(self) -> tuple[Effect, ...]:
        return tuple(effect for effect in super().drain() if not _is_notarisation(effect))


class KeepsNoProposal(Spine):
    """Votes for proposals without journalling them."""

    def drain(self) -> tuple[Effect, ...]:
        return tuple(e for e in super().drain() if not (isinstance(e, Journal) and e.kind is Kind.PROPOSAL))


class NeverCatchesUp(Spine):
    def _catch_up(self, voter: int, view: int, now_ns: int) -> None:
        pass


class NeverResends(Spine):
    def _resend(self) -> None:
        pass


class SendsWhenIdle(Spine):
    def _run_timer(self, now_ns: int) -> None:
        self._is_wanted = True
        super()._run_timer(now_ns)


class BelievesTheLeader(Spine):
    """Does not validate heads, time or extras."""

    def _validate(self, known: PendingProposal, now_ns: int) -> Verdict:
        return Verdict.ACCEPT if known.is_sound else self._validate_parent_only(known)

    def _validate_parent_only(self, known: PendingProposal) -> Verdict:
        return self._validate_parent(known)


class LetsLanesRegress(Spine):
    def _validate_parent(self, known: PendingProposal) -> Verdict:
        verdict = super()._validate_parent(known)
        return Verdict.ACCEPT if verdict is Verdict.REFUSE and _has_valid_height(self, known.entry.proposal) else verdict


def _has_valid_height(spine: Spine, proposal: Proposal) -> bool:
    chain = spine._book.chain(proposal.parent)
    return chain is not None and proposal.height == spine.final_height + len(chain) + 1


def _is_notarisation(effect: Effect) -> bool:
    return isinstance(effect, Journal) and effect.kind is Kind.VOTES and parse_votes(effect.raw)[0].kind is Kind.NOTARIZE


MUTANTS: dict[str, tuple[str, dict[str, Any], str]] = {
    "quorum of 2f": ("half lost", {"quorum_size": 2}, "I2"),
    "finalize after nullify": ("half lost", {"spine_class": FinalizesAfterNullify}, "I4"),
    "nullify after finalize": ("half lost", {"spine_class": NullifiesAfterFinalize}, "I4"),
    "second notarize": ("liars", {"spine_class": NotarizesTwice}, "I4"),
    "restart without the journal": ("power cut", {"is_forgetful": True}, "I4"),
    "any parent": ("long", {"spine_class": AcceptsAnyParent}, "I2"),
    "send before stored": ("calm", {"spine_class": SendsBeforeStored}, "I9"),
    "count before stored": ("power cut", {"spine_class": CountsBeforeStored}, "I"),
    "two proposals": ("half lost", {"spine_class": LeadsTwice}, "I4"),
    "no notarisation kept": ("power cut and liars", {"spine_class": KeepsNoProof}, "I7"),
    "no proposal kept": ("power cut and liars", {"spine_class": KeepsNoProposal}, "I7"),
    "no answers": ("power cut and liars", {"spine_class": NeverCatchesUp}, "I7"),
    "nothing said twice": ("half lost", {"spine_class": NeverResends}, "I7"),
    "timers always": ("calm", {"spine_class": SendsWhenIdle}, "an idle network talks"),
    "uncertified heads": ("liars", {"spine_class": BelievesTheLeader}, "not certified"),
    "regressing cuts": ("liars", {"spine_class": LetsLanesRegress}, "regresses"),
}
# The search for a rare failure starts at a seed that is known to show it.
FIRST_SEEDS = {
    "second notarize": 97,
    "any parent": 130,
    "no proposal kept": 271,
    "uncertified heads": 82,
    "regressing cuts": 47,
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_each_mutation_is_caught(mutant: str) -> None:
    """The checker of the broken rule must report it. The rarest mutant shows in one seed of 150."""
    trouble, options, reason = MUTANTS[mutant]
    for seed in range(FIRST_SEEDS.get(mutant, 0), 1000):
        found = failure(seed, TROUBLES[trouble], options)
        if reason in found:
            print(f"{mutant}: seed {seed}: {found}")
            return
    pytest.fail(f"{mutant} was never caught by {reason}")


def failure(seed: int, faults: Faults, options: dict[str, Any]) -> str:
    try:
        run(seed, faults, **options)
    except AssertionError as exc:
        return str(exc) or "an assertion"
    return ""


def test_checkers_detect_more_than_f_byzantine_voters() -> None:
    faults = replace(LIES, liar_count=2, partition_count=4, loss=0)
    assert any(failure(seed, faults, {}).startswith("I2") for seed in range(300))

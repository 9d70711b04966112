"""Mutations that each break one protocol rule, to show that the checkers detect it.

A mutation replaces attributes for the duration of a run, names the scenario most likely to expose it, and may adjust that
scenario's plan.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from formation.core.ids import NodeId
from formation.core.quorum import byzantine_count_max
from formation.state.consensus import equivocation, learner
from formation.state.consensus import handover as handover_rules
from formation.state.consensus.effects import Extras, Verdict
from formation.state.consensus.equivocation import Equivocations
from formation.state.consensus.handover import Handover, plan_handover
from formation.state.consensus.learner import Learner
from formation.state.consensus.membership import CommitteeState
from formation.state.consensus.messages import Kind
from formation.state.consensus.simplex import Spine
from formation.state.log import chain
from formation.state.log.block import NO_HASH, Entry, Head
from formation.state.log.chain import Lane
from formation.state.log.committee import Committee
from formation.state.machine import accounts
from formation.state.machine.accounts import Accounts, Intents
from formation.state.machine.addresses import Addresses
from formation.state.machine.claims import Claims, Lease
from formation.state.machine.vms import VmRules
from formation.state.replica import acks as replica_acks
from formation.state.replica import gossip, handover, lanes
from formation.state.replica.acks import Acks
from formation.state.replica.block_gate import BlockGate
from formation.state.replica.journal import JournalKind
from formation.state.replica.lane_table import LaneTable
from formation.state.replica.lanes import Lanes
from formation.state.replica.proposals import CutOracle
from formation.state.replica.replica import Replica
from formation.state.sync import catchup
from tests.sim.cluster import SimulationError, run
from tests.sim.faults import SCENARIOS, Plan

SAFETY = ("I1", "I2", "I3", "I4", "I5", "I6", "I9", "I10", "I11", "I12")
Change = Callable[[Plan], Plan]


@dataclass(frozen=True, kw_only=True)
class Mutation:
    """One broken rule."""

    name: str
    scenario: str
    patches: tuple[tuple[Any, str, Any], ...]
    """(owner, attribute, replacement)."""
    change: Change = lambda plan: plan
    first_seed: int = 0
    """A seed that exposed the mutation. If a protocol change alters what it does, the search continues with the others."""
    seed_count_max: int = 60
    invariants: tuple[str, ...] = SAFETY
    """The run must violate one of these. A stall (I7) counts only for mutations of liveness rules."""


MUTATIONS: list[Mutation] = []


def _mutation(
    name: str,
    scenario: str,
    *patches: tuple[Any, str, Any],
    change: Change | None = None,
    first_seed: int = 0,
    seeds: int = 60,
    invariants: tuple[str, ...] = SAFETY,
) -> None:
    MUTATIONS.append(
        Mutation(
            name=name,
            scenario=scenario,
            patches=patches,
            change=change or (lambda plan: plan),
            first_seed=first_seed,
            seed_count_max=seeds,
            invariants=invariants,
        )
    )


@contextmanager
def applied(mutation: Mutation) -> Iterator[None]:
    """Apply the mutation to all nodes for the duration of the context."""
    before = [(owner, name, owner.__dict__[name]) for owner, name, _ in mutation.patches]
    try:
        for owner, name, mutant in mutation.patches:
            setattr(owner, name, mutant)
        yield
    finally:
        for owner, name, original in before:
            setattr(owner, name, original)


def hunt(mutation: Mutation) -> str:
    """Return the failure that exposes the mutation, or "" if none of its seeds does."""
    seeds = range(mutation.seed_count_max)
    with applied(mutation):
        for seed in (*seeds[mutation.first_seed :], *seeds[: mutation.first_seed]):
            plan = mutation.change(SCENARIOS[mutation.scenario](random.Random(f"{mutation.scenario}/{seed}")))
            try:
                run(mutation.scenario, seed, plan=plan)
            except SimulationError as exc:
                if exc.invariant in mutation.invariants:
                    return str(exc)
    return ""


# ── votes and certificates ──────────────────────────────────────────────────────────────────────────────────────────


_mutation(
    "a quorum of 2f",
    "partition",
    (Committee, "quorum_size", property(lambda self: 2 * self.fault_count_max)),
    change=lambda plan: replace(plan, partition_count=3, voter_count=4, loss=0.0, is_asymmetric=False),
    first_seed=30,
)


for _count in (2, 3, 5, 6):
    _mutation(
        f"a quorum of 2f+1 among {_count}",
        f"size-{_count}",
        (Committee, "quorum_size", property(lambda self: 2 * self.fault_count_max + 1)),
        change=lambda plan: _split(plan, liar_count=int(plan.voter_count == 5)),
        invariants=("I1", "I2"),
    )
for _count in (5, 7):
    _mutation(
        f"a quorum of a majority among {_count}",
        f"size-{_count}",
        (Committee, "quorum_size", property(lambda self: len(self.voters) // 2 + 1)),
        change=lambda plan: _split(plan, liar_count=byzantine_count_max(plan.voter_count)),
        invariants=("I1", "I2"),
    )
_mutation(
    "a quorum of n - f",
    "size-3",
    (Committee, "quorum_size", property(lambda self: len(self.voters) - self.fault_count_max)),
    change=lambda plan: replace(plan, limit_ms=8000),
    invariants=("I7",),
)


def _split(plan: Plan, *, liar_count: int) -> Plan:
    """Divide the voters into two sides: by partitions, or by Byzantine twins that vote on both."""
    twins = (("twins",),) * liar_count
    return replace(
        plan, behaviours=twins, partition_count=0 if twins else 3, is_asymmetric=False, lost=(), loss=0.0, gst_ms=2500
    )


def _finalize_always(self: Spine) -> None:
    fresh, self._learner.fresh = self._learner.fresh, []
    for view in fresh:
        facts = self._book.views.get(view)
        if facts is not None and facts.notarised is not None and Kind.FINALIZE not in facts.own:
            self._promise_vote(Kind.FINALIZE, view, facts.notarised)


_mutation("finalize after nullify", "lossy", (Spine, "_finalize", _finalize_always))


def _nullify_always(self: Spine) -> None:
    if Kind.NULLIFY not in self._book.facts(self.view - 1 if self.view - 1 > self.final.view else self.view).own:
        view = self.view - 1 if self.view - 1 > self.final.view else self.view
        self._promise_vote(Kind.NULLIFY, view, NO_HASH)


_mutation("nullify after finalize", "lossy", (Spine, "_nullify", _nullify_always), first_seed=4)


def _recover_no_vote(self: Learner, kind: Kind, raw: bytes) -> None:
    return None


_mutation(
    "recovery forgets own votes",
    "crash-at-commit",
    (Learner, "recover_vote", _recover_no_vote),
    change=lambda plan: replace(plan, crash_at_commit=0.2, power_cut=True),
    first_seed=3,
)


def _place_any(self: Lanes, lane: Any, entry: Entry, now_ns: int) -> None:
    own = lane.chain.get(entry.block.seq)
    if own is None or own.hash == entry.hash or own.block.prev != entry.block.prev or self.voter is None:
        _PLACE(self, lane, entry, now_ns)
        return
    lane.cut_chain(entry.block.seq)
    lane.acked_seq = min(lane.acked_seq, entry.block.seq - 1)
    lane.tally.heads[self.voter] = None
    self._accept(lane, entry)


_PLACE = Lanes._place_block
_mutation("two acks for one number", "twins", (Lanes, "_place_block", _place_any))


def _forget_acks(self: Lanes) -> None:
    _FINISH(self)
    self.acks._own_acks = {}
    for lane in self:
        if lane.head_seq > lane.certified_seq:
            lane.cut_chain(lane.certified_seq + 1)
        lane.acked_seq = lane.certified_seq
        if self.voter is not None:
            lane.tally.heads[self.voter] = None


_FINISH = Lanes.finish_recovery
_mutation(
    "recovery forgets own acks",
    "twins",
    (Lanes, "finish_recovery", _forget_acks),
    change=lambda plan: replace(plan, crash_count=6, delay_ms_max=40.0, loss=0.05),
    first_seed=53,
    seeds=200,
)


def _deps_on_heads(self: Lanes) -> tuple[Head, ...]:
    return tuple(lane.head for lane in self if lane is not self.own and lane.head_seq > lane.final_seq)[:16]


_mutation(
    "deps on what is not certified",
    "lossy",
    (Lanes, "_take_deps", _deps_on_heads),
    (BlockGate, "_is_dep_met", lambda self, dep: True),
)


_mutation(
    "a dep's hash is not compared",
    "byzantine",
    (BlockGate, "_is_dep_met", lambda self, dep: self._table.certified_seq(dep.lane) >= dep.seq),
    change=lambda plan: replace(plan, behaviours=(("bad-deps",),), voter_count=4),
    first_seed=3,
)


# ── the journal ─────────────────────────────────────────────────────────────────────────────────────────────────────


def _stored_before_sync(self: Replica) -> None:
    known = set(self.journal._in_commit)
    _READY(self)
    for number in set(self.journal._in_commit) - known:
        _STORED(self, number)


def _stored_once(self: Replica, number: int) -> None:
    if number in self.journal._in_commit:
        _STORED(self, number)


_READY, _STORED = Replica._on_commit_ready, Replica._on_stored
_mutation(
    "sync after send",
    "calm",
    (Replica, "_on_commit_ready", _stored_before_sync),
    (Replica, "_on_stored", _stored_once),
    seeds=3,
)


# ── claims, leases, accounts ────────────────────────────────────────────────────────────────────────────────────────


def _last_wins(self: Claims, space: str, key: str, owner: str, **more: Any) -> str:
    held = self.holder(space, key, more["now_ms"])
    if held is not None and held.owner != owner:
        self._drop(space, key)
    return _CLAIM(self, space, key, owner, **more)


def _same_fence(self: Claims, space: str, key: str, owner: str, **more: Any) -> str:
    return _CLAIM(self, space, key, owner, **(more | {"fence": (1, 0)}))


def _held_by_anyone(self: Claims, space: str, key: str, owner: str, now_ms: int) -> tuple[str, Lease | None]:
    lease = self.holder(space, key, now_ms)
    return ("", lease) if lease is not None else ("nobody holds this key", None)


_CLAIM = Claims.claim
_mutation("the last claim wins", "calm", (Claims, "claim", _last_wins), change=lambda plan: replace(plan, mix="claims"))
_mutation("fences do not rise", "calm", (Claims, "claim", _same_fence), change=lambda plan: replace(plan, mix="claims"))


def _place_once(self: VmRules, op: Any, event: Any, fence: tuple[int, int]) -> str:
    cell = self.objects.find("vm", op.object_id)
    before = None if cell is None else cell.placed
    void = _PLACE_VM(self, op, event, fence)
    if cell is not None and before is not None and before[0] == op.node_id:
        cell.placed = before
    return void


_PLACE_VM = VmRules.place
_mutation("the same holder keeps its old fence", "leases", (VmRules, "place", _place_once))
_mutation(
    "leases do not end",
    "leases",
    (Lease, "is_live", lambda self, now_ms: True),
    (Claims, "expire", lambda self, now_ms, count_max: ()),
    first_seed=4,
)
_mutation("anybody renews", "calm", (Claims, "_held_by", _held_by_anyone), change=lambda plan: replace(plan, mix="claims"))
_mutation(
    "one may hold any number",
    "calm",
    (Claims, "_void_count", lambda *_: ""),
    change=lambda plan: replace(plan, mix="claims"),
    first_seed=3,
)
_mutation(
    "roles are not asked for",
    "calm",
    (Accounts, "_void_role", lambda *_: ""),
    change=lambda plan: replace(plan, mix="accounts"),
)
_mutation(
    "any key signs",
    "calm",
    (accounts, "_void_key", lambda *_: ""),
    change=lambda plan: replace(plan, mix="accounts", op_count=60),
)


def _endless(self: Accounts, account_id: str, node_id: str, event: Any, now_ms: int) -> tuple[str, str]:
    return _DELEGATED(self, account_id, node_id, event, 0)


_DELEGATED = Accounts.delegated_prefix
_mutation("delegations do not end", "calm", (Accounts, "delegated_prefix", _endless))
_mutation(
    "intents act twice",
    "calm",
    (Intents, "check", lambda *_: ""),
    change=lambda plan: replace(plan, mix="accounts", op_count=60),
)


# ── closing, handing over, checkpoints ──────────────────────────────────────────────────────────────────────────────


_mutation(
    "a lane is closed below what was acknowledged",
    "byzantine",
    (CutOracle, "_check_close", lambda self, head: Verdict.ACCEPT),
    (LaneTable, "older", lambda self, lane: []),
    change=lambda plan: replace(plan, behaviours=(("lead-close",),), voter_count=4),
    first_seed=6,
)


def _lock_nothing(self: Replica, proposal: Any) -> None:
    return None


_mutation(
    "a vote for a lane's end does not bind",
    "byzantine",
    (Replica, "_lock", _lock_nothing),
    change=lambda plan: replace(
        plan,
        behaviours=(("flood", "vote-all", "ack-all", "sync-lies"),),
        voter_count=4,
        close_quiet_ms=50,
        delay_ms_max=80.0,
        slow_share=0.2,
        # Needs a long, busy run: the bug shows only if a lane is written just as it closes.
        gst_ms=4000,
        op_count=150,
    ),
    first_seed=65,
    seeds=100,
)


_mutation(
    "acks after the freeze",
    "committee",
    (Lanes, "has_acks_to_sign", property(lambda self: self.acks.has_pending)),
    (Lanes, "sign_own_acks", lambda self: self.acks.sign(is_frozen=False)),
)


def _handover_of_nothing(*arguments: Any, **more: Any) -> Handover | None:
    planned = plan_handover(*arguments, **more)
    return None if planned is None else msgspec.structs.replace(planned, cut=(), closed=())


def _busy_change(plan: Plan, **more: Any) -> Plan:
    """Keep many blocks in flight during the change, so that only some voters know their certificates."""
    return replace(plan, change_op_count=40, behaviours=(), lost=(), **more)


_SUPPORT_MIN, _EXTRAS, _RECOVER = handover_rules._support_min, CutOracle.extras, Replica.recover
_mutation(
    "the handover needs |S| - 2f freezes",
    "resize-3-4",
    (handover_rules, "_support_min", lambda committee, named: len(named) - 2 * committee.fault_count_max),
    change=_busy_change,
    invariants=("I5",),
)
_mutation(
    "the handover needs one more freeze",
    "resize-3-2",
    (handover_rules, "_support_min", lambda committee, named: _SUPPORT_MIN(committee, named) + 1),
    change=_busy_change,
    invariants=("I5",),
)


def _extras_with_a_cut(self: CutOracle, parent_hash: bytes, height: int) -> Extras:
    return replace(_EXTRAS(self, parent_hash, height), omits_cut=False)


def _lose_and_restart(plan: Plan) -> Plan:
    return replace(_busy_change(plan, change_fault="power-cut", loss=0.2, limit_ms=20_000), lost=(2,), lost_after_handover=())


_mutation(
    "frozen voters need certificates that nobody stored",
    "resize-3-4",
    (CutOracle, "extras", _extras_with_a_cut),
    (Acks, "peers_certifying_acks", lambda self: ()),
    change=_lose_and_restart,
    first_seed=46,
    invariants=("I7",),
    seeds=200,
)
_mutation(
    "a voter does not sync with the incoming voters",
    "resize-2-3",
    (CommitteeState, "current_and_next", lambda self: (self.committee,)),
    change=lambda plan: replace(plan, lost_after_handover=(0,), loss=0.2, limit_ms=20_000),
    first_seed=10,
    invariants=("I7",),
    seeds=200,
)


def _recover_without_keeping_links(self: Replica, record: Any, *, is_repeat: bool) -> Any:
    rows = _RECOVER(self, record, is_repeat=is_repeat)
    if record.kind == JournalKind.LINK and self.journal.capture is not None:
        self.journal.capture.records.remove(record)
    return rows


_mutation(
    "a checkpoint after a restart omits the last handover",
    "resize-2-3",
    (Replica, "recover", _recover_without_keeping_links),
    change=lambda plan: replace(plan, crash_count=8),
    first_seed=36,
    seeds=200,
    invariants=("I10",),
)
_mutation(
    "the handover asks no freezes",
    "resize-3-4",
    (handover, "plan_handover", _handover_of_nothing),
    (handover, "check_handover", lambda *_, **__: Verdict.ACCEPT),
    change=_busy_change,
)
_mutation(
    "any root is a checkpoint's",
    "byzantine",
    (CutOracle, "_check_checkpoint", lambda self, ref: Verdict.ACCEPT),
    change=lambda plan: replace(plan, behaviours=(("lead-root",),), checkpoint_op_count=4, voter_count=4),
    first_seed=24,
)


_mutation(
    "a ban needs no proof",
    "equivocation",
    (Equivocations, "holds", lambda self, raws: True),
    change=lambda plan: replace(plan, behaviours=(("lead-ban",),), voter_count=4, committee="", observer_count=0),
    first_seed=14,
)
_mutation(
    "any two words are a contradiction",
    "equivocation",
    (equivocation, "_is_contradiction", lambda one, other: True),
    change=lambda plan: replace(plan, behaviours=(("lead-ban", "ban-lies"),), voter_count=4, committee="", observer_count=0),
    first_seed=8,
    seeds=120,
)


# ── gossip, eclipse, back-pressure ──────────────────────────────────────────────────────────────────────────────────────


_mutation(
    "gossip is taken from strangers",
    "followers",
    (gossip, "take_message", lambda author, data, voters: gossip.unpack_frames(data)),
    change=lambda plan: replace(plan, behaviours=(("gossip-lies",),), voter_count=4, gossip_loss=0.0),
)
_mutation(
    "acks that came by gossip are not checked",
    "followers",
    (replica_acks, "ack_signature_holds", lambda *_, **__: True),
    change=lambda plan: replace(plan, behaviours=(("gossip-lies",),), voter_count=4),
)


def _pull_nothing(peer: NodeId, ranges: object) -> Iterator[Any]:
    yield from ()


_mutation(
    "without gossip, nothing is pulled",
    "followers",
    (catchup, "_pull", _pull_nothing),
    change=lambda plan: replace(plan, gossip_loss=1.0, behaviours=(), checkpoint_op_count=0, final_kept_count=0, limit_ms=6000),
    seeds=10,
    invariants=("I7",),
)
_mutation(
    "an eclipsed follower believes a final certificate",
    "eclipse-follower",
    (learner, "final_holds", lambda *_, **__: True),
    change=lambda plan: replace(plan, voter_count=4, behaviours=(("sync-forge",),)),
)
_mutation(
    "an eclipsed voter believes acks",
    "eclipse-voter",
    (replica_acks, "ack_signature_holds", lambda *_, **__: True),
    change=lambda plan: replace(plan, voter_count=4, behaviours=(("sync-forge",),)),
)


def _sign_when_full(self: Lanes) -> Any:
    signed = _SIGN_OWN_ACKS(self)
    if self.table.is_tail_full:
        self.acks._to_ack = {}
    return signed


_SIGN_OWN_ACKS = Lanes.sign_own_acks
_mutation(
    "a full tail forgets what there is to acknowledge",
    "back-pressure",
    (Lanes, "sign_own_acks", _sign_when_full),
    change=lambda plan: replace(plan, tail_count_max=4, limit_ms=8000, behaviours=()),
    seeds=10,
    invariants=("I7",),
)
_mutation(
    "a lane takes more than its window",
    "back-pressure",
    (Lane, "is_full", property(lambda self: False)),
    (lanes, "WINDOW_COUNT_MAX", 5_000),
    (chain, "WINDOW_COUNT_MAX", 5_000),
    change=lambda plan: replace(plan, tail_count_max=4, behaviours=(), burst_count=6_000, slow_disk_ms=400),
    seeds=5,
    invariants=("I8",),
)


# ── bytes ───────────────────────────────────────────────────────────────────────────────────────────────────────────


_mutation(
    "signatures are not checked",
    "byzantine",
    (lanes, "block_signature_holds", lambda *_, **__: True),
    (replica_acks, "ack_signature_holds", lambda *_, **__: True),
    change=lambda plan: replace(plan, behaviours=(("foreign",),), voter_count=4),
)


# ── IPv4 addresses ──────────────────────────────────────────────────────────────────────────────────────────────────

_assign, _load_address = Addresses._assign, Addresses.load


def _assign_by_count(self: Addresses, network: Any, owner: str, sponsor: str, *, is_configured: bool) -> bool:
    """Number the addresses by how many there are, which repeats one after a deletion."""
    taken, self._taken, self._next = self._taken, set(), int(network.network_address) + len(self.assigned) + 1
    try:
        return _assign(self, network, owner, sponsor, is_configured=is_configured)
    finally:
        self._taken |= taken


def _load_without_position(self: Addresses, identity: str, value: Any) -> None:
    _load_address(self, identity, value)
    self._next = 0


_mutation("addresses are numbered by count", "addresses", (Addresses, "_assign", _assign_by_count))
_mutation("a checkpoint forgets the next address", "addresses", (Addresses, "load", _load_without_position))

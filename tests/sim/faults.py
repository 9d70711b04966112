"""Named fault scenarios for the simulator.

A scenario is a function from a seeded generator to a `Plan`. The plan and the seed determine a run, so a scenario name and a
seed replay it exactly.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from formation.core.quorum import byzantine_count_max, offline_count_max


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Parameters of one run. Times are virtual milliseconds; faults end at `gst_ms`."""

    voter_count: int = 4
    observer_count: int = 0
    gst_ms: int = 1200
    limit_ms: int = 90_000
    """Time after GST within which all replicas must finalise and converge."""
    op_count: int = 24
    mix: str = "plain"
    """The operation mix, a key of `workload.MIXES`."""
    delay_ms_max: float = 20.0
    slow_share: float = 0.05
    """Share of messages that take ten times as long before GST."""
    loss: float = 0.0
    duplicate: float = 0.0
    replay: float = 0.0
    """Chance that a frame is delivered once more, up to two seconds later."""
    disk_ms_max: float = 3.0
    partition_count: int = 0
    is_asymmetric: bool = False
    pause_count: int = 0
    skew_ms: int = 0
    jump_ms: int = 0
    """Maximum offset by which one node's clock jumps before GST. Large offsets are corrected at GST."""
    crash_count: int = 0
    crash_at_commit: float = 0.0
    """Probability that a commit before GST crashes its node, before or after it is durable."""
    power_cut: bool = False
    """All correct nodes crash at one moment."""
    full_disk_count: int = 0
    old_copy: bool = False
    """One node's disk is restored from an earlier copy. The node counts as Byzantine."""
    clone: bool = False
    """A second host runs with a copy of one node's disk and key. Both count as one Byzantine voter."""
    lying_disk: bool = False
    """One node's disk loses synced writes. The node counts as Byzantine."""
    behaviours: tuple[tuple[str, ...], ...] = ()
    """The behaviours of each Byzantine voter, as implemented by `ByzantineVoter`."""
    checkpoint_op_count: int = 0
    """Operations between checkpoints. 0 keeps the product's value, which no short run reaches."""
    committee: str = ""
    """Committee changes, joined by '+': 'grow' (by 3), 'shrink' (by 3), 'replace' (one voter), 'drop-first' (one voter), or a
    number: that many voters, added or removed at the end."""
    is_upgraded: bool = False
    """The version gate on committee sizes is open from the start, even if a Byzantine or lost voter never advertises itself."""
    newcomer_behaviours: tuple[str, ...] = ()
    """The behaviours of the first follower, which is the next node to become a voter."""
    lost: tuple[int, ...] = ()
    """Voters that crash before GST and never return."""
    lost_after_handover: tuple[int, ...] = ()
    """Nodes that crash for good as soon as one remaining voter has stored the first handover."""
    change_fault: str = ""
    """The fault that hits each committee change: 'crash', 'power-cut', 'partition' or 'mute' (a voter can only receive)."""
    change_op_count: int = 0
    """Additional writes around the moment at which a change is decided."""
    final_kept_count: int = 0
    """Final heights that a voter keeps for its peers. 0 keeps the product's value."""
    close_quiet_ms: int = 0
    """Idle time before an abandoned lane is closed. 0 keeps the product's value."""
    admits: bool = False
    """A follower is admitted and also writes."""
    misses_handover: bool = False
    """One voter is isolated during the handover, and all others restart before it returns."""
    dismisses: bool = False
    """The admitted node is dismissed again before GST."""
    late_node_count: int = 0
    """Nodes that are down from the start until GST."""
    gossip_loss: float = 0.2
    """Share of gossip that a follower loses, also after GST. 1.0 disables gossip."""
    eclipse: str = ""
    """'voter' or 'follower': such a node reaches only Byzantine nodes for `eclipse_ms`, then also one honest voter."""
    eclipse_ms: int = 0
    tail_count_max: int = 0
    """Certified blocks that may wait for the spine. 0 keeps the product's value, which no short run reaches."""
    burst_count: int = 0
    """Number of writes submitted at the same moment."""
    slow_disk_ms: int = 0
    """Duration of each commit on one correct voter's disk."""
    stop_ms: int = 0
    """Duration of one long pause (SIGSTOP) of a correct voter, in addition to the short pauses."""


Recipe = Callable[[random.Random], Plan]
SCENARIOS: dict[str, Recipe] = {}


def scenario(recipe: Recipe) -> Recipe:
    SCENARIOS[recipe.__name__.replace("_", "-")] = recipe
    return recipe


def _rough(rng: random.Random, **more: object) -> Plan:
    """Return a plan with random loss, duplication, replay, delays and disk latency."""
    plan = Plan(
        loss=rng.choice((0.0, 0.05, 0.2, 0.5)),
        duplicate=rng.choice((0.0, 0.2)),
        replay=rng.choice((0.0, 0.05)),
        delay_ms_max=rng.choice((5.0, 20.0, 80.0)),
        slow_share=rng.choice((0.0, 0.05, 0.2)),
        disk_ms_max=rng.choice((0.5, 3.0, 30.0)),
        close_quiet_ms=rng.choice((0, 50, 200)),
    )
    return replace(plan, **more)  # type: ignore[arg-type] # its own fields


def _count(rng: random.Random) -> int:
    return 7 if rng.random() < 0.1 else 4


@scenario
def calm(rng: random.Random) -> Plan:
    return Plan(mix=rng.choice(("plain", "claims", "accounts")))


@scenario
def lossy(rng: random.Random) -> Plan:
    return _rough(rng, voter_count=_count(rng), mix=rng.choice(("plain", "claims", "accounts")))


@scenario
def partition(rng: random.Random) -> Plan:
    return _rough(
        rng, voter_count=_count(rng), partition_count=rng.randint(1, 3), is_asymmetric=rng.random() < 0.5, mix="claims"
    )


@scenario
def backups(rng: random.Random) -> Plan:
    """Points are recorded across partitions, while nodes restart from checkpoints."""
    return _rough(
        rng,
        mix="backups",
        op_count=120,
        loss=rng.choice((0.0, 0.05)),
        partition_count=rng.randint(0, 1),
        crash_count=rng.randint(1, 2),
        checkpoint_op_count=8,
    )


@scenario
def addresses(rng: random.Random) -> Plan:
    """VMs are created on both sides of partitions, while nodes restart from checkpoints or join from a snapshot."""
    is_late = rng.random() < 0.3
    return _rough(
        rng,
        mix="addresses",
        op_count=60,
        loss=rng.choice((0.0, 0.05)),
        partition_count=rng.randint(1, 2),
        crash_count=0 if is_late else rng.randint(1, 2),
        checkpoint_op_count=8,
        late_node_count=int(is_late),
        final_kept_count=4 if is_late else 0,
    )


@scenario
def pause(rng: random.Random) -> Plan:
    return _rough(rng, pause_count=rng.randint(1, 3), mix="claims")


@scenario
def clocks(rng: random.Random) -> Plan:
    return _rough(rng, skew_ms=rng.choice((100, 400, 2000)), jump_ms=rng.choice((0, 1000, 600_000)), mix="claims")


@scenario
def crash(rng: random.Random) -> Plan:
    return _rough(rng, voter_count=_count(rng), crash_count=rng.randint(1, 4), mix=rng.choice(("plain", "claims")))


@scenario
def crash_at_commit(rng: random.Random) -> Plan:
    return _rough(
        rng, crash_at_commit=rng.choice((0.03, 0.1, 0.2)), power_cut=rng.random() < 0.3, full_disk_count=rng.randint(0, 1)
    )


@scenario
def disks(rng: random.Random) -> Plan:
    kind = rng.choice(("old_copy", "clone", "lying_disk"))
    return _rough(rng, voter_count=_count(rng), crash_count=rng.randint(0, 2), mix="claims", **{kind: True})


@scenario
def twins(rng: random.Random) -> Plan:
    return _rough(rng, voter_count=_count(rng), behaviours=(("twins",),), crash_count=rng.choice((0, 0, 1)), mix="claims")


AUTHORS = ("fork", "bad-deps", "bad-clock", "garbage", "bad-intents", "flood", "ground", "foreign")
VOTERS = ("ack-all", "ack-wrong", "ack-some", "ack-none", "vote-all", "freeze-lies", "sync-lies", "ban-lies")
LEADERS = (
    "lead-two",
    "lead-back",
    "lead-parent",
    "lead-time",
    "lead-censor",
    "lead-root",
    "lead-close",
    "lead-ban",
    "lead-none",
)


@scenario
def byzantine(rng: random.Random) -> Plan:
    behaviours = tuple(rng.sample(AUTHORS + VOTERS + LEADERS, rng.randint(1, 4)))
    return _rough(
        rng,
        voter_count=_count(rng),
        behaviours=(behaviours,),
        mix=rng.choice(("plain", "claims", "accounts")),
        crash_count=rng.choice((0, 0, 2)),
        checkpoint_op_count=rng.choice((0, 6)),
    )


@scenario
def workflows(rng: random.Random) -> Plan:
    """Nodes take a workflow from each other, while a malicious one uses the keys of its turns for other ends."""
    return _rough(
        rng,
        behaviours=(("usurp",),),
        mix="workflows",
        op_count=70,
        loss=rng.choice((0.0, 0.05)),
        delay_ms_max=5.0,
        disk_ms_max=0.5,
        crash_count=rng.randint(0, 2),
        checkpoint_op_count=16,
    )


@scenario
def equivocation(rng: random.Random) -> Plan:
    """A voter equivocates on the spine and is banned, while evidence and recent commits get lost."""
    lies = (rng.choice(("vote-all", "lead-two")), rng.choice(("ban-lies", "lead-ban", "fork", "sync-lies", "ack-some")))
    change = rng.random() < 0.3
    return _rough(
        rng,
        voter_count=_count(rng),
        observer_count=3 if change else 0,
        behaviours=(lies,),
        crash_count=rng.choice((0, 0, 2)),
        power_cut=rng.random() < 0.3,
        checkpoint_op_count=rng.choice((0, 6)),
        committee="replace" if change else "",
        mix=rng.choice(("plain", "claims")),
        gst_ms=1600,
    )


@scenario
def byzantine_seven(rng: random.Random) -> Plan:
    behaviours = tuple(("twins",) if rng.random() < 0.3 else tuple(rng.sample(AUTHORS + VOTERS + LEADERS, 3)) for _ in range(2))
    return _rough(rng, voter_count=7, behaviours=behaviours, mix="claims", op_count=16)


@scenario
def checkpoints(rng: random.Random) -> Plan:
    return _rough(
        rng,
        checkpoint_op_count=rng.choice((3, 8)),
        crash_count=rng.randint(0, 3),
        crash_at_commit=rng.choice((0.0, 0.05)),
        behaviours=rng.choice(((), (), (("lead-root",),), (("sync-lies",),))),
        mix=rng.choice(("claims", "accounts")),
    )


@scenario
def snapshot(rng: random.Random) -> Plan:
    return _rough(
        rng,
        loss=0.0,
        observer_count=1,
        late_node_count=rng.randint(1, 2),
        checkpoint_op_count=3,
        final_kept_count=8,
        op_count=40,
        gst_ms=1600,
        crash_count=rng.randint(0, 1),
        behaviours=rng.choice(((), (("sync-lies",),))),
        mix=rng.choice(("claims", "accounts")),
    )


@scenario
def committee(rng: random.Random) -> Plan:
    change = rng.choice(("grow", "replace", "grow+shrink", "replace+replace", "shrink"))
    return _rough(
        rng,
        loss=rng.choice((0.0, 0.05, 0.2)),
        voter_count=7 if change == "shrink" else 4,
        observer_count=3,
        committee=change,
        mix="claims",
        crash_count=rng.choice((0, 0, 1, 2)),
        partition_count=rng.choice((0, 0, 1)),
        gst_ms=1600,
        admits=rng.random() < 0.3,
    )


@scenario
def missed_handover(rng: random.Random) -> Plan:
    """A voter with all blocks misses the end of an epoch, and all its peers restart before it returns."""
    return Plan(
        observer_count=3,
        committee="grow",
        misses_handover=True,
        op_count=rng.randint(4, 16),
        loss=rng.choice((0.0, 0.05)),
        delay_ms_max=rng.choice((20.0, 60.0)),
        gst_ms=8000,
        limit_ms=20_000,
    )


@scenario
def committee_byzantine(rng: random.Random) -> Plan:
    behaviours = tuple(rng.sample(("fork", "freeze-lies", "ack-all", "ack-some", "lead-two", "sync-lies", "vote-all"), 2))
    return _rough(
        rng,
        loss=rng.choice((0.0, 0.05, 0.2)),
        observer_count=3,
        committee=rng.choice(("grow", "replace", "replace+replace")),
        behaviours=(rng.choice((("twins",), behaviours)),),
        checkpoint_op_count=rng.choice((0, 6)),
        gst_ms=1600,
    )


@scenario
def leases(rng: random.Random) -> Plan:
    return _rough(
        rng,
        loss=rng.choice((0.0, 0.1, 0.3)),
        skew_ms=rng.choice((0, 200)),
        mix="leases",
        op_count=40,
        gst_ms=7000,
        partition_count=rng.randint(0, 2),
        crash_count=rng.randint(0, 2),
        behaviours=rng.choice(((), (), (("lead-time",),), (("lead-censor",),))),
    )


@scenario
def observers(rng: random.Random) -> Plan:
    return _rough(rng, observer_count=2, admits=True, mix="claims", crash_count=rng.randint(0, 2))


ECLIPSERS = ("sync-forge", "sync-lies", "gossip-lies", "ack-all", "vote-all", "foreign", "lead-time", "lead-root", "fork")


@scenario
def followers(rng: random.Random) -> Plan:
    """Followers with lossy, forged or no gossip."""
    return _rough(
        rng,
        voter_count=_count(rng),
        observer_count=2,
        gossip_loss=rng.choice((0.0, 0.3, 0.9, 1.0, 1.0)),
        behaviours=rng.choice(((), (("gossip-lies",),), (("gossip-lies", "fork"),), (("gossip-lies", "sync-lies"),))),
        **rng.choice(({}, {"checkpoint_op_count": 3}, {"checkpoint_op_count": 3, "final_kept_count": 8})),
        crash_count=rng.choice((0, 0, 2)),
        late_node_count=rng.choice((0, 0, 1)),
        mix=rng.choice(("plain", "claims", "accounts")),
    )


@scenario
def eclipse_voter(rng: random.Random) -> Plan:
    """A voter is temporarily connected only to the f Byzantine voters."""
    count = _count(rng)
    behaviours = tuple(("sync-forge", *rng.sample(ECLIPSERS, 2)) for _ in range(byzantine_count_max(count)))
    gst_ms = 2400
    return _rough(
        rng,
        voter_count=count,
        behaviours=behaviours,
        gst_ms=gst_ms,
        eclipse="voter",
        eclipse_ms=rng.randint(200, 1200),
        checkpoint_op_count=rng.choice((0, 6)),
        mix="claims",
    )


@scenario
def eclipse_follower(rng: random.Random) -> Plan:
    """A follower is connected only to the f Byzantine voters, even after GST, and later also to one honest voter."""
    count = _count(rng)
    behaviours = tuple(("sync-forge", *rng.sample(ECLIPSERS, 2)) for _ in range(byzantine_count_max(count)))
    return _rough(
        rng,
        voter_count=count,
        observer_count=1,
        behaviours=behaviours,
        eclipse="follower",
        eclipse_ms=rng.choice((800, 3000, 12_000)),
        gossip_loss=rng.choice((0.2, 1.0)),
        **rng.choice(({}, {"checkpoint_op_count": 3}, {"checkpoint_op_count": 3, "final_kept_count": 8})),
        op_count=40,
        mix=rng.choice(("claims", "accounts")),
    )


@scenario
def back_pressure(rng: random.Random) -> Plan:
    """Writes overload the cluster while one voter is paused or has a slow or full disk."""
    return _rough(
        rng,
        voter_count=4,
        tail_count_max=rng.choice((4, 12, 60)),
        burst_count=rng.choice((300, 500)),
        slow_disk_ms=rng.choice((0, 150, 400)),
        stop_ms=rng.choice((0, 0, 900)),
        full_disk_count=rng.randint(0, 1),
        observer_count=rng.choice((0, 1)),
        gossip_loss=1.0,
        partition_count=rng.choice((0, 1)),
        behaviours=rng.choice(((), (("lead-none",),), (("flood", "ack-none"),), (("lead-censor",),))),
        gst_ms=1800,
    )


@scenario
def dismissal(rng: random.Random) -> Plan:
    """A node is admitted and dismissed with writes in flight, while a Byzantine voter withholds or splits its acks."""
    return _rough(
        rng,
        loss=rng.choice((0.05, 0.2, 0.5)),
        observer_count=2,
        admits=True,
        dismisses=True,
        op_count=40,
        behaviours=rng.choice(((), (("ack-none",),), (("ack-some", "sync-lies"),), (("ack-all", "garbage"),))),
        crash_count=rng.choice((0, 0, 1)),
        close_quiet_ms=rng.choice((50, 200)),
    )


@scenario
def too_many_liars(_: random.Random) -> Plan:
    """More than f Byzantine voters. The checkers must find a violation, so this is not in MUST_HOLD."""
    return Plan(behaviours=(("twins",), ("twins",)), mix="claims", delay_ms_max=40.0, gst_ms=2500, limit_ms=8000)


# ── committees of every size ──

SIZES = range(1, 8)
STEPS = (*((count, count + 1) for count in SIZES[:-1]), *((count + 1, count) for count in SIZES[:-1]))
CHANGE_FAULTS = ("crash", "power-cut", "partition", "mute")
_CHANGE_LIES = ("fork", "freeze-lies", "ack-all", "ack-some", "lead-two", "sync-lies", "vote-all")


def of_size(count: int, rng: random.Random) -> Plan:
    """As many voters are Byzantine or lost for good as the size tolerates, and the others crash and are partitioned."""
    liar_count = byzantine_count_max(count) if rng.random() < 0.6 else 0
    lies = AUTHORS + VOTERS + LEADERS
    return _rough(
        rng,
        voter_count=count,
        behaviours=tuple(rng.choice((("twins",), tuple(rng.sample(lies, 3)))) for _ in range(liar_count)),
        lost=tuple(rng.sample(range(count - liar_count), offline_count_max(count) - liar_count)),
        crash_count=rng.randint(0, 2),
        partition_count=rng.randint(0, 2),
        is_asymmetric=rng.random() < 0.3,
        checkpoint_op_count=rng.choice((0, 6)),
        mix="claims",
        op_count=16,
    )


def resize(before: int, after: int, rng: random.Random) -> Plan:
    """A fault hits a committee change, while both committees have as many Byzantine or lost voters as they tolerate."""
    drops_first = after == before - 1 and rng.random() < 0.5
    old, new = set(range(before)), set(range(drops_first, after + drops_first))

    def fill(faulty: set[int], order: list[int], limit: Callable[[int], int], *committees: set[int]) -> tuple[int, ...]:
        added = []
        for index in order:
            if index not in faulty and all(len((faulty | {index}) & each) <= limit(len(each)) for each in committees):
                faulty.add(index)
                added.append(index)
        return tuple(added)

    faulty: set[int] = set()
    liars: tuple[int, ...] = ()
    if rng.random() < 0.5:
        # The last founders are the Byzantine ones, and possibly the first newcomer.
        newcomers = [before] if after > before and rng.random() < 0.5 else []
        last = reversed(range(before)[before - byzantine_count_max(after if drops_first else before) :])
        liars = fill(faulty, [*newcomers, *last], byzantine_count_max, old, new)
    lost = fill(faulty, rng.sample(sorted(old), before), offline_count_max, old, new) if rng.random() < 0.4 else ()
    order = rng.sample(sorted(old | new), len(old | new))
    lost_later = fill(faulty, order, offline_count_max, new) if rng.random() < 0.6 else ()
    lies = tuple(rng.sample(_CHANGE_LIES, 2))
    return _rough(
        rng,
        loss=rng.choice((0.0, 0.05, 0.2)),
        voter_count=before,
        observer_count=max(0, after - before),
        committee="drop-first" if drops_first else str(after),
        is_upgraded=True,
        behaviours=tuple(rng.choice((("twins",), lies, lies)) for index in liars if index < before),
        newcomer_behaviours=lies if before in liars else (),
        lost=lost,
        lost_after_handover=lost_later,
        change_fault=rng.choice(CHANGE_FAULTS),
        change_op_count=12,
        op_count=8,
        mix="claims",
        gst_ms=2000,
    )


SIZE_SCENARIOS: dict[str, Recipe] = {
    **{f"size-{count}": partial(of_size, count) for count in SIZES},
    **{f"resize-{before}-{after}": partial(resize, before, after) for before, after in STEPS},
    "resize-any": lambda rng: resize(*rng.sample(SIZES, 2), rng),
    "resize-up-and-down": lambda rng: _rough(
        rng,
        loss=rng.choice((0.0, 0.05)),
        voter_count=1,
        observer_count=6,
        committee="2+3+4+5+6+7" + "+drop-first" * 6,
        is_upgraded=True,
        change_fault=rng.choice(CHANGE_FAULTS),
        change_op_count=3,
        gst_ms=20_000,
    ),
}
SCENARIOS.update(SIZE_SCENARIOS)

MUST_HOLD = tuple(name for name in SCENARIOS if name != "too-many-liars")


@dataclass
class Counts:
    """Event counts by name, which show whether a scenario exercised its target."""

    by_name: dict[str, int] = field(default_factory=dict)

    def add(self, name: str, count: int = 1) -> None:
        self.by_name[name] = self.by_name.get(name, 0) + count

"""Simulated clusters satisfy all invariants in every scenario, for a fixed range of seeds."""

from __future__ import annotations

import pytest

from formation.state.machine.apply import State
from formation.state.replica.journal import JournalKind
from formation.state.replica.replica import Replica
from formation.state.store.interface import Record
from tests.runner.tiers import sweep
from tests.sim.cluster import Cluster, SimulationError, run
from tests.sim.faults import MUST_HOLD, SIZE_SCENARIOS

pytestmark = pytest.mark.slow

SEED_COUNT = 42
SEEDS_PER_TEST = 14
# The scenarios of sizes resemble each other, so each gets fewer seeds. The longest changes the committee twelve times.
SEED_COUNTS = {**dict.fromkeys(SIZE_SCENARIOS, SEEDS_PER_TEST), "resize-up-and-down": 4}
# Its runs are long and all follow one script.
SEED_COUNTS["missed-handover"] = SEEDS_PER_TEST
# These cost the most per seed. `nox -s sim -- --scenario NAME --seeds N` runs more.
COSTLY = ("backups", "addresses", "byzantine-seven", "committee", "committee-byzantine", "observers", "followers")
SEED_COUNTS |= dict.fromkeys(
    (*COSTLY, "back-pressure", "eclipse-voter", "eclipse-follower", "snapshot", "leases", "workflows"), SEEDS_PER_TEST
)
BATCHES = [
    pytest.param(scenario, seeds[first : first + SEEDS_PER_TEST], id=f"{scenario}-{first}")
    for scenario in MUST_HOLD
    for seeds in (range(SEED_COUNTS.get(scenario, SEED_COUNT)),)
    for first in seeds[::SEEDS_PER_TEST]
]
assert sum(len(batch.values[1]) for batch in BATCHES) >= 1_000


@pytest.mark.parametrize("scenario", MUST_HOLD)
def test_first_seeds_satisfy_all_invariants(scenario: str) -> None:
    assert run(scenario, 0).counts.by_name["heights"]


@pytest.mark.deep("seeds")
# Each test runs its clusters for about a second each. The timeout only has to catch a hang.
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("scenario", "seeds"), BATCHES)
def test_scenario_satisfies_all_invariants(scenario: str, seeds: range) -> None:
    happened: dict[str, int] = {}
    for seed in seeds:
        for name, count in run(scenario, seed).counts.by_name.items():
            happened[name] = happened.get(name, 0) + count
    assert happened["heights"] >= SEEDS_PER_TEST
    for name in REQUIRED_EVENTS.get(scenario, ()):
        assert happened.get(name), f"{scenario} no longer exercises this event: {name}"


@pytest.mark.parametrize("seed", sweep(range(SEEDS_PER_TEST)))
def test_invariants_hold_when_cluster_time_follows_the_clocks(seed, monkeypatch):
    # The workload records no feature level, which would bring these rules.
    monkeypatch.setattr(State, "follows_clocks", True)
    for scenario in ("clocks", "byzantine", "twins", "leases", "crash", "snapshot"):
        assert run(scenario, seed).counts.by_name["heights"]


def test_the_model_notices_a_turn_without_a_scope(monkeypatch):
    monkeypatch.setattr("formation.state.machine.workflows.authority.Authority.void_reason", lambda *_: "")
    with pytest.raises(SimulationError, match="I6"):
        [run("workflows", seed) for seed in range(SEEDS_PER_TEST)]


# Events that each scenario must produce, or it would test nothing.
REQUIRED_EVENTS: dict[str, tuple[str, ...]] = {
    "crash": ("crashes", "closes"),
    "workflows": ("workflow.claimed", "value.put", "void", "stored checkpoints"),
    "crash-at-commit": ("crashes",),
    "addresses": ("addresses", "vm.deleted", "crashes", "stored checkpoints"),
    "backups": ("point.recorded", "points.lost", "crashes", "stored checkpoints"),
    "checkpoints": ("checkpoints", "stored checkpoints"),
    "snapshot": ("joins", "installs"),
    "committee": ("handovers",),
    "committee-byzantine": ("handovers", "faults"),
    "leases": ("runs", "claim.renewed"),
    "byzantine": ("faults",),
    "observers": ("node.admitted",),
    "equivocation": ("bans", "faults"),
    "dismissal": ("dismissals",),
    "missed-handover": ("missed handovers", "restarted after a handover"),
    "followers": ("gossip", "foreign"),
    "eclipse-voter": ("eclipses", "forged answers", "heights missed"),
    "eclipse-follower": ("eclipses", "forged answers", "heights missed"),
    "back-pressure": ("refused",),
    **{name: ("handovers", "disturbed changes") for name in SIZE_SCENARIOS if name.startswith("resize-")},
    **dict.fromkeys(("size-3", "size-4", "size-5"), ("lost",)),
    **dict.fromkeys(("size-6", "size-7"), ("lost", "faults")),
}


def _failure(scenario: str, seed: int) -> SimulationError | None:
    try:
        run(scenario, seed)
    except SimulationError as exc:
        return exc
    return None


def test_checkers_detect_more_than_f_byzantine_voters() -> None:
    found = [exc for seed in range(8) if (exc := _failure("too-many-liars", seed)) is not None]
    assert sum(bool(exc.invariant) for exc in found) >= 4


def test_run_is_deterministic() -> None:

    def trace(cluster: Cluster) -> tuple[object, ...]:
        return cluster.event_count, cluster.now_ns, [height.hash for height in cluster.checkers.heights], cluster.counts.by_name

    for scenario in ("byzantine", "committee"):
        assert trace(run(scenario, 3)) == trace(run(scenario, 3))


def test_failure_message_contains_the_replay_command() -> None:
    seed, failure = next((seed, exc) for seed in range(8) if (exc := _failure("too-many-liars", seed)) is not None)
    text = str(failure)
    assert failure.invariant in text
    assert f"python -m tests.sim --scenario too-many-liars --seed {seed}" in text


@pytest.mark.parametrize("forgets", [False, True], ids=["kept", "forgotten"])
def test_voter_that_missed_a_handover_needs_no_snapshot(forgets: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """All its peers have restarted, so this holds only if they journal the end of the epoch."""
    whole = Replica._base_records

    def without_former(self: Replica) -> list[Record]:
        return [record for record in whole(self) if record.kind != JournalKind.FORMER]

    if forgets:
        monkeypatch.setattr(Replica, "_base_records", without_former)
    counts = [run("missed-handover", seed).counts.by_name for seed in range(4, 8)]
    assert sum(each.get("restarted after a handover", 0) for each in counts) > 0
    assert (sum(each.get("installs", 0) for each in counts) > 0) is forgets


def test_forked_lane_of_a_banned_key_is_not_synced_forever() -> None:
    """With this seed, one voter drops the lane while others have acknowledged part of it."""
    assert _failure("byzantine-seven", 2036) is None


@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        pytest.param("twins", 7310006, id="evidence precedes the first block in the journal"),
        pytest.param("eclipse-follower", 7310001, id="a follower misses the evidence against a banned key"),
        pytest.param("byzantine", 9000053, id="a block joins a lane that the same height closes"),
        pytest.param("equivocation", 9000048, id="the Byzantine voter is first in a new epoch"),
    ],
)
def test_regression_seed_passes(scenario: str, seed: int) -> None:
    """Protocol changes alter what a seed does, so each bug of the replica also has a direct test in tests/unit/state."""
    run(scenario, seed)

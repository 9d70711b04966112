"""The checker accepts a correct history, and each rule alone detects its own violations."""

from __future__ import annotations

import subprocess
import sys
from itertools import combinations, permutations
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from tests.chaos.check import RULES, violations
from tests.chaos.history import (
    FAILOVER_OFF,
    Beat,
    Booted,
    Call,
    Disks,
    Failure,
    Fault,
    Found,
    Lease,
    Outcome,
    Point,
    Record,
    Recorder,
    Rest,
    Verb,
)
from tests.chaos.ledger import ledger_of
from tests.chaos.locks import why_not_linearizable


def call(user: str, verb: Verb, key: str, begin_s: float, outcome: Outcome = "ok", *, node: str = "n1") -> Call:
    return Call(user=user, node=node, verb=verb, key=key, value="v", begin_s=begin_s, end_s=begin_s + 1, outcome=outcome)


LEASE = Lease(at_s=1, node="n1", life=1, key="l", holder="n1", fence=(1, 0), granted_ms=0, expires_ms=50, may_yield=False)
NEXT_LEASE = replace(LEASE, at_s=2, holder="n2", fence=(2, 0), granted_ms=50, expires_ms=100)
BEAT = Beat(at_s=1, node="n1", vm="web", boot="first", number=1)
REST = Rest(node="n1", names={"shop": "c"}, values={"k": "v"}, vms={"web": "n1"}, running=("web",))
LIFE: list[Record] = [
    Fault(begin_s=0, end_s=3, kind="kill", node="n2"),
    call("a", "claim", "shop", 0.5),
    call("b", "claim", "shop", 0, "refused"),
    call("c", "claim", "shop", 2, "unknown"),
    call("a", "release", "shop", 4),
    call("b", "claim", "shop", 6, "refused"),
    call("a", "put", "k", 4, node="n2"),
    call("a", "put", "maybe", 0, "unknown"),
    call("a", "create", "web", 0),
    call("a", "create", "old", 0),
    call("a", "delete", "old", 2, "unknown"),
    LEASE,
    NEXT_LEASE,
    replace(LEASE, at_s=3, life=2),
    replace(LEASE, key="moved", may_yield=True),
    replace(NEXT_LEASE, key="moved", granted_ms=10),
    Booted(at_s=0, vm="web", pids=(7,)),
    BEAT,
    replace(BEAT, at_s=2, node="n2", number=2),
    replace(BEAT, at_s=3, boot="second"),
    replace(BEAT, vm="old", boot="deleted"),
    Disks(at_s=9, boots=("first", "second")),
]


def ending(rest: Rest) -> list[Record]:
    return [*LIFE, rest, replace(rest, node="n2", running=())]


def failover(volume: str, root: str) -> list[Record]:
    """Boot `a` writes six entries, with a point after the third. Boot `b` finds entries of these boots."""
    beats = [Beat(at_s=10 + n, node="n1", vm="db", boot="a", number=n, written=n) for n in range(7)]
    return [
        *ending(REST),
        Found(at_s=10, node="n1", vm="db", boot="a", volume=ledger_of(""), root=ledger_of("")),
        *beats,
        Point(vm="db", number=1, taken_s=13.5),
        Found(at_s=30, node="n2", vm="db", boot="b", volume=ledger_of(volume), root=ledger_of(root)),
    ]


GOOD = ending(REST)
WITHOUT_FAILOVER = replace(call("a", "create", "web", 0), value=FAILOVER_OFF)
BAD: dict[str, tuple[str, list[Record]]] = {
    "a value is lost": ("nothing_lost", ending(replace(REST, values={}))),
    "a value is forged": ("nothing_lost", ending(replace(REST, values={"k": "v", "maybe": "theft"}))),
    "a VM is lost": ("nothing_lost", [*GOOD, call("a", "create", "db", 0)]),
    "a deleted VM is back": ("nothing_lost", [*GOOD, call("a", "delete", "web", 2)]),
    "two hold a name": ("linearizable", [*GOOD, call("b", "claim", "shop", 2)]),
    "a free name is refused": ("linearizable", [*GOOD, call("b", "claim", "free", 2, "refused")]),
    "a name is lost": ("linearizable", ending(replace(REST, names={}))),
    "a name is forged": ("linearizable", ending(replace(REST, names={"shop": "c", "other": "c"}))),
    "a fence has two holders": ("one_holder", [*GOOD, replace(LEASE, node="n2", holder="n2")]),
    "a renewal is forgotten": ("one_holder", [*GOOD, replace(LEASE, node="n2", expires_ms=51)]),
    "a fence falls": ("one_holder", [*GOOD, replace(LEASE, at_s=3)]),
    "two processes boot": ("one_instance", [*GOOD, Booted(at_s=1, vm="web", pids=(7, 8))]),
    "an old boot goes on": ("one_instance", [*GOOD, replace(BEAT, at_s=4, number=3)]),
    "a guest is left behind": ("one_instance", [*GOOD, replace(BEAT, at_s=2, number=2)]),
    "synced data is gone": ("data_kept", [*GOOD, Disks(at_s=10, boots=("second",))]),
    "a failover starts empty": ("disks_restored", failover("", "")),
    "a failover starts from an older point": ("disks_restored", failover("aa", "aa")),
    "a restored disk is damaged": ("disks_restored", failover("axa", "aaa")),
    "the disks are of different moments": ("disks_restored", failover("aaaaa", "aaa")),
    "a VM without failover boots again": ("never_stopped", [*GOOD, WITHOUT_FAILOVER]),
    "states differ": ("equal_at_rest", [*LIFE, REST, replace(REST, node="n2", vms={"web": "n2"})]),
    "a process is left": ("equal_at_rest", ending(replace(REST, running=("web", "old")))),
    "a VM does not run": ("equal_at_rest", ending(replace(REST, running=()))),
    "nothing happened": ("equal_at_rest", []),
    "a node ended": ("recovers", [*GOOD, Failure(at_s=1, what="n1 ended")]),
    "nobody is served": ("recovers", [*GOOD, Fault(begin_s=8, end_s=9, kind="kill", node="n1")]),
}


def test_a_valid_history_is_accepted() -> None:
    """It has overlapping calls, calls that take effect after a timeout, a migration, a failover and a node restart."""
    assert violations(GOOD) == {}
    assert violations(failover("aaa", "aaa")) == violations(failover("aaaa", "aaa")) == {}
    assert violations([*GOOD, WITHOUT_FAILOVER, Fault(begin_s=2.5, end_s=3, kind="crash", node="n2")]) == {}


@pytest.mark.parametrize("name", BAD)
def test_each_violation_breaks_only_its_own_rule(name: str) -> None:
    rule, history = BAD[name]
    assert list(violations(history)) == [rule]


def test_every_rule_has_a_failing_case() -> None:
    assert {rule for rule, _ in BAD.values()} == {rule.__name__ for rule in RULES}


def explains(order: tuple[Call, ...], last_holder: str | None) -> bool:
    holder = None
    for each in order:
        is_granted = holder == each.user or (holder is None and each.verb == "claim")
        if each.outcome == ("refused" if is_granted else "ok"):
            return False
        if is_granted:
            holder = each.user if each.verb == "claim" else None
    return holder == last_holder and all(b.outcome == "unknown" or a.begin_s <= b.end_s for a, b in combinations(order, 2))


@pytest.mark.slow
def test_the_linearizability_search_agrees_with_brute_force() -> None:
    rng, verdicts = Random(1), set()
    verbs: tuple[Verb, ...] = ("claim", "release")
    outcomes: tuple[Outcome, ...] = ("ok", "refused", "unknown")
    for _ in range(500):
        calls = [call(rng.choice("ab"), rng.choice(verbs), "k", rng.uniform(0, 4), rng.choice(outcomes)) for _ in range(5)]
        last_holder, answered = rng.choice(("a", "b", None)), {each for each in calls if each.outcome != "unknown"}
        orders = (order for count in range(6) for order in permutations(calls, count) if answered <= set(order))
        is_linearizable = any(explains(order, last_holder) for order in orders)
        assert is_linearizable == (not why_not_linearizable(calls, last_holder=last_holder)), calls
        verdicts.add(is_linearizable)
    assert verdicts == {True, False}


@pytest.mark.slow
def test_the_exit_status_distinguishes_good_bad_and_malformed_files(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    command, recorder = [sys.executable, "-m", "tests.chaos.check", str(path)], Recorder(path)
    for record in GOOD:
        recorder.note(record)
    assert subprocess.call(command) == 0
    recorder.note(Failure(at_s=1, what="n1 ended"))
    assert subprocess.call(command) == 1
    path.write_text('{"type": "call"}\n')
    assert subprocess.call(command) == 2

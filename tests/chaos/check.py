"""Check a history: python -m tests.chaos.check FILE. Needs only msgspec, not Formation.

Exits with 0 if all rules hold, 1 if one is violated, and 2 if the file is not a history.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby, pairwise
from pathlib import Path
from typing import TypeVar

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
    Point,
    Record,
    Rest,
    only,
    read_history,
)
from tests.chaos.ledger import disks_restored
from tests.chaos.locks import why_not_linearizable

# One bug can violate a rule hundreds of times.
SHOWN_COUNT_MAX = 5
T = TypeVar("T")


def nothing_lost(history: list[Record]) -> Iterator[str]:
    """The final state contains every acknowledged write, and nothing that was not requested."""
    calls = _by(lambda call: call.verb, (call for call in only(Call, history) if call.outcome != "refused"))
    put = {(call.key, call.value) for call in calls["put"]}
    must_exist = _acknowledged(calls["create"]) - {call.key for call in calls["delete"]}
    may_exist = {call.key for call in calls["create"]} - _acknowledged(calls["delete"])
    for rest in only(Rest, history):
        for call in calls["put"]:
            if call.outcome == "ok" and rest.values.get(call.key) != call.value:
                yield f"{rest.node} lost {call}"
        yield from (f"{rest.node} has {item}, which nobody put" for item in sorted(rest.values.items() - put))
        yield from (f"{rest.node} lost {vm}" for vm in sorted(must_exist - rest.vms.keys()))
        yield from (f"{rest.node} has {vm}, which was deleted or never made" for vm in sorted(rest.vms.keys() - may_exist))


def linearizable(history: list[Record]) -> Iterator[str]:
    """Each name behaves as a linearizable lock."""
    calls = _by(lambda call: call.key, (call for call in only(Call, history) if call.verb in ("claim", "release")))
    rests = only(Rest, history)
    for key in sorted({*calls, *(key for rest in rests for key in rest.names)}):
        for holder in {rest.names.get(key) for rest in rests}:
            if why := why_not_linearizable(calls[key], last_holder=holder):
                yield f"{key}: {why}"


def one_holder(history: list[Record]) -> Iterator[str]:
    """Each fence has one holder, a lease begins only after the previous one ends, and no node returns to an older lease."""
    for leases in _by(lambda lease: lease.key, only(Lease, history)).values():
        for one, other in pairwise(sorted(leases, key=lambda lease: (lease.fence, lease.expires_ms))):
            if one.fence == other.fence and one.holder != other.holder:
                yield f"one fence, two holders: {one} and {other}"
            if one.fence != other.fence and not one.may_yield and other.granted_ms < one.expires_ms:
                yield f"{other} began before the end of {one}"
        for said in _by(lambda lease: f"{lease.node} {lease.life}", leases).values():
            for one, other in pairwise(sorted(said, key=lambda lease: lease.at_s)):
                if other.fence < one.fence:
                    yield f"the fence fell from {one} to {other}"


def one_instance(history: list[Record]) -> Iterator[str]:
    """No VM has two concurrent boots, or continues on two nodes after a migration."""
    yield from (f"two processes: {booted}" for booted in only(Booted, history) if len(booted.pids) > 1)
    for vm, beats in _by(lambda beat: beat.vm, only(Beat, history)).items():
        ended = set()
        for boot, run in groupby(sorted(beats, key=lambda beat: beat.at_s), key=lambda beat: beat.boot):
            if boot in ended:
                yield f"two boots of {vm} took turns: {next(run)}"
            ended.add(boot)
        for same in _by(lambda beat: f"{beat.boot} {beat.number}", beats).values():
            if len({beat.node for beat in same}) > 1:
                yield f"one guest went on in two places: {same}"


def data_kept(history: list[Record]) -> Iterator[str]:
    """Synced data that its owner did not delete is still on some disk."""
    for disks in only(Disks, history):
        deleted = {call.key for call in only(Call, history) if call.verb == "delete" and call.begin_s <= disks.at_s}
        synced = {(beat.vm, beat.boot) for beat in only(Beat, history) if beat.at_s < disks.at_s and beat.vm not in deleted}
        yield from (f"what boot {boot} of {vm} synced is on no disk" for vm, boot in sorted(synced) if boot not in disks.boots)


def never_stopped(history: list[Record]) -> Iterator[str]:
    """A VM with failover off boots again only after its guest was killed on purpose."""
    protected = {call.key for call in only(Call, history) if (call.verb, call.value) == ("create", FAILOVER_OFF)}
    crashes_s = [fault.begin_s for fault in only(Fault, history) if fault.kind == "crash"]
    for vm, beats in _by(lambda beat: beat.vm, (beat for beat in only(Beat, history) if beat.vm in protected)).items():
        firsts = [next(run) for _, run in groupby(sorted(beats, key=lambda beat: beat.at_s), key=lambda beat: beat.boot)]
        for one, other in pairwise(firsts):
            if not any(one.at_s <= at_s <= other.at_s for at_s in crashes_s):
                yield f"{vm} has failover off, and was stopped before {other}"


def equal_at_rest(history: list[Record]) -> Iterator[str]:
    """All nodes end with the same state, and each runs exactly the VMs that the state assigns to it."""
    rests = only(Rest, history)
    if len(rests) < 2:
        yield "the history does not end with the state of two nodes or more"
    for one, other in pairwise(rests):
        for part in ("names", "values", "vms"):
            if differing := getattr(one, part).items() ^ getattr(other, part).items():
                yield f"{one.node} and {other.node} differ in {part}: {sorted(differing)[:SHOWN_COUNT_MAX]}"
    for rest in rests:
        held = sorted(vm for vm, node in rest.vms.items() if node == rest.node)
        if held != sorted(rest.running):
            yield f"{rest.node} holds {held} and runs {sorted(rest.running)}"


def recovers(history: list[Record]) -> Iterator[str]:
    """No node exits by itself, and the cluster works after the faults have ended."""
    yield from (f"at {failure.at_s:.1f} s: {failure.what}" for failure in only(Failure, history))
    calm_s = max((fault.end_s for fault in only(Fault, history)), default=0.0)
    served = {call.node for call in only(Call, history) if call.outcome == "ok" and call.begin_s >= calm_s}
    yield from (f"{rest.node} served nobody after the last fault" for rest in only(Rest, history) if rest.node not in served)


RULES = (
    nothing_lost,
    linearizable,
    one_holder,
    one_instance,
    data_kept,
    disks_restored,
    never_stopped,
    equal_at_rest,
    recovers,
)


def violations(history: list[Record]) -> dict[str, list[str]]:
    """Return the violations by rule name."""
    return {rule.__name__: found for rule in RULES if (found := list(rule(history)))}


def summary(history: list[Record]) -> Iterator[str]:
    """Summarise how much data the rules had to check."""
    yield f"faults: {_counts(fault.kind for fault in only(Fault, history))}"
    for verb, calls in sorted(_by(lambda call: call.verb, only(Call, history)).items()):
        yield f"{verb}: {_counts(call.outcome for call in calls)}"
    yield f"leases: {len({(lease.key, lease.fence) for lease in only(Lease, history)})}"
    beats = only(Beat, history)
    yield f"guests: {len(beats)} beats of {len({beat.boot for beat in beats})} boots of {len({beat.vm for beat in beats})} VMs"
    inherited = sum(found.volume.length > 0 for found in only(Found, history))
    yield f"disks: {len(only(Point, history))} points, {inherited} boots that found a ledger"


def report(history: list[Record]) -> int:
    """Print the verdict and return the exit status."""
    print(*summary(history), sep="\n")
    broken = violations(history)
    for rule in RULES:
        found = broken.get(rule.__name__, [])
        print(f"{rule.__name__}: {f'BROKEN ({len(found)})' if found else 'holds'}", *found[:SHOWN_COUNT_MAX], sep="\n  ")
    return 1 if broken else 0


def _by(key: Callable[[T], str], items: Iterable[T]) -> defaultdict[str, list[T]]:
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


def _acknowledged(calls: Iterable[Call]) -> set[str]:
    return {call.key for call in calls if call.outcome == "ok"}


def _counts(words: Iterable[str]) -> str:
    return ", ".join(f"{count} {word}" for word, count in sorted(Counter(words).items()))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    try:
        history = read_history(parser.parse_args().file)
    except (OSError, ValueError) as exc:
        parser.error(str(exc))
    return report(history)


if __name__ == "__main__":
    sys.exit(main())

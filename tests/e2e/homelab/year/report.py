"""Prints what a year had, and the verdict."""

from __future__ import annotations

from collections import Counter

from tests.e2e.homelab.year.check import CHECKS, GROWTH_MAX, History, calm_samples, median_of
from tests.e2e.homelab.year.history import Happening, Message, Reading, Write, only


def report(history: History) -> int:
    """Return the exit status."""
    outcomes = Counter((each.kind, each.outcome) for each in only(Happening, history))
    for (kind, outcome), count in sorted(outcomes.items()):
        print(f"{count:4} {kind}: {outcome}")
    print(f"{len(only(Message, history)):4} messages")
    for app, last in {each.app: each for each in only(Reading, history)}.items():
        names = {each.name for each in only(Write, history) if each.app == app and each.at_s < last.at_s}
        print(f"{len(names):4} writes to {app}, of which {len(names - last.names)} are lost")
    if all(calm := calm_samples(history)):
        for resource in GROWTH_MAX:
            print("     {}: {} before, {} after".format(resource, *(median_of(samples, resource) for samples in calm)))
    violations = {promise: list(check(history)) for promise, check in CHECKS.items()}
    for promise, found in violations.items():
        print(f"{'FAIL' if found else 'ok':>4} {promise}", *(f"       {each}" for each in found), sep="\n")
    return int(any(violations.values()))

"""How long sixteen nodes take to find one another from one bootstrap address, beside js-libp2p with its Kademlia.

Sixteen processes listen and know nobody. At one moment each but the first is told that one's address, and each the ids of
all others. A node has found another when it is connected to it: it looks the id's addresses up with whom it knows by then
(`P2pService.ping` here, which also waits for an answer; `dial` by id in js), and tries again after RETRY_S if nobody could
tell. One definition for both; our nodes by themselves stop at a few neighbours.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from bench.macro.p2p_network import JS, OURS, all_do, present_kinds, running_peers
from bench.macro.state_network import cpu_s
from bench.sheet import CannotMeasureError, Sheet

FIND_TIMEOUT_S = 50.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How much is measured."""

    rounds: int
    node_count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One network."""

    first_node_s: float
    """Until one node had found all others."""
    median_pair_s: float
    all_s: float
    """Until each had."""
    cpu_s: float
    """Of all together, until then."""


def record(plan: Plan, sheet: Sheet) -> None:
    """Run a plan."""
    for kind in sheet.turns(plan.rounds, present_kinds((OURS, JS), sheet)):
        with sheet.attempt(kind):
            sample = find_all(kind, plan.node_count, seed=str(sheet.round))
            sheet.add("all found all", sample.all_s, "s", system=kind)
            sheet.add("the first found all", sample.first_node_s, "s", system=kind)
            sheet.add("one found another, p50", sample.median_pair_s, "s", system=kind)
            sheet.add("CPU of all together", sample.cpu_s, "s", system=kind)


def find_all(kind: str, node_count: int, *, seed: str = "") -> Sample:
    """One network.

    Raises:
      CannotMeasureError: not all found all in FIND_TIMEOUT_S.
    """
    with running_peers([kind] * node_count, seed=seed, discovers=True) as peers:
        before_s = sum(cpu_s(peer.pid) for peer in peers)
        # Answered by all, so that they begin at a time.
        all_do(peers, "connected")
        first = {"peer": peers[0].node_id, "addresses": peers[0].addresses}
        numbers = [
            peer.begin(
                "find",
                bootstrap=None if peer is peers[0] else first,
                peers=[other.node_id for other in peers if other is not peer],
                timeout_s=FIND_TIMEOUT_S,
            )
            for peer in peers
        ]
        found = [peer.result(number) for peer, number in zip(peers, numbers, strict=True)]
        used_s = sum(cpu_s(peer.pid) for peer in peers) - before_s
    missing = sum(node_count - 1 - len(one) for one in found)
    if missing:
        raise CannotMeasureError(f"{missing} of {node_count * (node_count - 1)} pairs not connected in {FIND_TIMEOUT_S:.0f} s")
    whole_s = [max(one.values()) for one in found]
    return Sample(
        first_node_s=min(whole_s),
        median_pair_s=statistics.median(at_s for one in found for at_s in one.values()),
        all_s=max(whole_s),
        cpu_s=used_s,
    )

"""Chooses the nodes that hold a set's points. Pure.

Rules:
1. A node with a problem is not chosen. A holder that is only away for a while, as in a reboot, keeps its place.
2. A draining node comes last. The named nodes of a restricted VM come first, and with failover so do those that could run it.
3. Otherwise the data stays where it is, because moving it takes the bandwidth of a first copy.
4. Among new nodes, prefer one that could start the VM now, and then one in another failure domain.
5. A replaced holder that still works keeps receiving points until its successors have one.
6. A holder without a replacement keeps its place, because it may recover. If no other node is usable, the runner holds the
points itself.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from formation.core.model.copies import COPY_COUNT_MAX

DOMAIN_LABELS = ("region", "zone", "site", "rack", "host")
"""Node labels whose equal values mean that nodes may fail together."""
# A holder is awaited for as long as a new copy would take at 20 Mbit/s, but at least for a restart and at most for a reboot.
AWAY_BYTES_PER_S = 2_500_000
AWAY_S_MIN = 60.0
AWAY_S_MAX = 600.0
# While no holder is reachable every write is at risk, which is worth a copy that turns out to be needless.
UNCOPIED_BYTES_PER_S = 12_500_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A member other than the runner."""

    node_id: str
    problem: str = ""
    """Why it cannot hold points, as a phrase that follows its name; empty if it can."""
    is_away: bool = False
    """It is unreachable, but not for long enough to be replaced."""
    is_leaving: bool = False
    """It is being drained."""
    is_named: bool = True
    """The VM's restriction permits it."""
    can_run: bool = True
    """It could run the VM if it had free capacity."""
    has_capacity: bool = True
    has_data: bool = False
    """It holds one of the set's points."""
    domains: Mapping[str, str] = field(default_factory=dict)


def away_limit_s(size_bytes: int) -> float:
    """Return how long a holder of this much data may be unreachable or failing before it is replaced."""
    return min(max(size_bytes / AWAY_BYTES_PER_S, AWAY_S_MIN), AWAY_S_MAX)


def uncopied_limit_s(size_bytes: int, every_s: float) -> float:
    """Like `away_limit_s`, for a VM none of whose holders is reachable. A small one waits for one interval."""
    return min(max(size_bytes / UNCOPIED_BYTES_PER_S, min(every_s, AWAY_S_MIN)), AWAY_S_MAX)


def domains_of(labels: Mapping[str, str], public_address: str) -> dict[str, str]:
    """Return a node's failure domains. Nodes with one public address share at least an uplink."""
    return {name: labels[name] for name in DOMAIN_LABELS if name in labels} | {"address": public_address}


def choose_holders(
    set_id: str,
    candidates: Iterable[Candidate],
    *,
    count: int,
    current: Sequence[str],
    runner: str = "",
    runner_domains: Mapping[str, str] | None = None,
    has_failover: bool = False,
) -> tuple[str, ...]:
    """Return the nodes that are to hold the points, sorted.

    Args:
      current: the present holders.
      runner: the node to fall back on; empty if the set has none.
    """
    known = sorted(candidates, key=lambda one: one.node_id)
    usable = [one for one in known if not one.problem and (not one.is_away or one.node_id in current)]
    chosen: list[Candidate] = []

    def rank(one: Candidate) -> tuple[int | bytes, ...]:
        taken = [runner_domains or {}, *(other.domains for other in chosen)]
        shared_count = sum(len(one.domains.items() & domains.items()) for domains in taken)
        return (
            not one.is_leaving,
            one.is_named,
            one.can_run and has_failover,
            one.has_data,
            one.node_id in current,
            one.can_run and one.has_capacity,
            one.can_run,
            -shared_count,
            hashlib.sha256(f"{set_id}\0{one.node_id}".encode()).digest(),
        )

    while usable and len(chosen) < count:
        chosen.append(max(usable, key=rank))
        usable.remove(chosen[-1])
    outgoing = [one for one in usable if one.node_id in current and one.has_data]
    failing = [one for one in known if one.node_id in current and one.problem]
    kept = outgoing[: sum(not one.has_data for one in chosen)] + failing[: count - len(chosen)]
    holders = [runner] if runner and not chosen else []
    return tuple(sorted([*holders, *(one.node_id for one in (*chosen, *kept))][:COPY_COUNT_MAX]))

"""Iterative Kademlia lookup: queries ever closer peers until it finds the closest to a key. No I/O.

The driver queries the peers that `next_asks` returns, at most ALPHA at a time, and reports the results. The influence of
dishonest peers is bounded:

- There are PATH_COUNT disjoint paths (Baumgart & Mies 2007, "S/Kademlia", section 4.4). A peer is queried only on the path that
  found it, and a path ends when its PATH_WIDTH closest peers have responded, so capturing one path does not end the others.
  The lookup then continues until the K closest live peers of all paths have responded, as the specification requires.
- At most K peers are taken from one response. A peer that reported DEAD_COUNT_MAX unresponsive peers and no responsive one is
  no longer trusted, though candidates that others also reported remain.
- At most GROUP_COUNT_MAX peers of one public network are queried, and ASKED_COUNT_MAX in total.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto

from formation.core.ids import NodeId
from formation.p2p.kad.routing_table import group_of_address, is_counted
from formation.p2p.kad.wire import K, PeerEntry, position_of_node

ALPHA = 3
PATH_COUNT = 3
# Three paths of 8 find about the K closest peers.
PATH_WIDTH = 8
# Addresses tried per peer; each false one costs time.
WALK_ADDRESS_COUNT_MAX = 3
DEAD_COUNT_MAX = 3
GROUP_COUNT_MAX = 10
# In simulation, a lookup among 10,000 nodes takes about 40 queries, and twice that if a third are dishonest.
ASKED_COUNT_MAX = 100
# Across all paths.
CANDIDATE_COUNT_MAX = 1024


class _Status(Enum):
    NEW = auto()
    ASKED = auto()
    ANSWERED = auto()
    FAILED = auto()


@dataclass(slots=True)
class _Candidate:
    node_id: NodeId
    distance: int
    path: int
    addresses: tuple[str, ...]
    reporters: set[NodeId] = field(default_factory=set)
    """Peers that reported this candidate; empty for a seed."""
    condition: _Status = _Status.NEW


@dataclass(slots=True)
class _Reporter:
    dead_count: int = 0
    alive_count: int = 0

    @property
    def is_believed(self) -> bool:
        return self.alive_count > 0 or self.dead_count < DEAD_COUNT_MAX


class Lookup:
    """The state of one lookup.

    Args:
      place: the target's position in the key space (`position_of`).
      seeds: the initial peers, closest first.
      own_id: this node, which is never queried.
    """

    __slots__ = ("_asked_count", "_candidates", "_groups", "_own_id", "_place", "_reporters", "_seed_count")

    def __init__(self, place: int, seeds: Iterable[PeerEntry], *, own_id: NodeId) -> None:
        self._place = place
        self._own_id = own_id
        self._candidates: dict[NodeId, _Candidate] = {}
        self._reporters: dict[NodeId, _Reporter] = {}
        self._groups: Counter[str] = Counter()
        self._asked_count = 0
        for index, seed in enumerate(seeds):
            self._hear(seed, index % PATH_COUNT, None)
        self._seed_count = len(self._candidates)

    def next_asks(self) -> tuple[PeerEntry, ...]:
        """Return the peers to query now and mark them as queried. The lookup is over when none is returned or pending."""
        asks: list[PeerEntry] = []
        under_way = sum(candidate.condition is _Status.ASKED for candidate in self._candidates.values())
        # Serve the paths round-robin, so that a captured path cannot use up the others' slots.
        fronts = [self._front((path,), PATH_WIDTH) for path in range(PATH_COUNT)]
        if not any(fronts):
            fronts = [self._front(range(PATH_COUNT), K)]
        while any(fronts) and under_way < ALPHA and self._asked_count < ASKED_COUNT_MAX:
            for front in fronts:
                if front and under_way < ALPHA and self._asked_count < ASKED_COUNT_MAX:
                    candidate = front.pop(0)
                    if not self._is_eligible(candidate):  # a query issued just now may have exhausted its network's quota
                        continue
                    candidate.condition = _Status.ASKED
                    self._groups[_group(candidate)] += 1
                    self._asked_count += 1
                    under_way += 1
                    asks.append(PeerEntry(node_id=candidate.node_id, addresses=candidate.addresses))
        return tuple(asks)

    def _front(self, paths: Container[int], width_max: int) -> list[_Candidate]:
        """Return the unqueried peers among the closest eligible ones on these paths, closest first."""
        front: list[_Candidate] = []
        width = 0
        for candidate in sorted(self._candidates.values(), key=lambda each: each.distance):
            if candidate.path not in paths or candidate.condition is _Status.FAILED:
                continue
            if candidate.condition is _Status.NEW:
                if not self._is_eligible(candidate):
                    continue
                front.append(candidate)
            width += 1
            if width == width_max:
                break
        return front

    def _is_eligible(self, candidate: _Candidate) -> bool:
        group = _group(candidate)
        if is_counted(group) and self._groups[group] >= GROUP_COUNT_MAX:
            return False
        return not candidate.reporters or any(self._reporters[reporter].is_believed for reporter in candidate.reporters)

    def answered(self, node_id: NodeId, told: Iterable[PeerEntry]) -> None:
        """Record a peer's response and the peers that it reported."""
        candidate = self._candidates[node_id]
        assert candidate.condition is _Status.ASKED
        candidate.condition = _Status.ANSWERED
        for reporter in candidate.reporters:
            self._reporters[reporter].alive_count += 1
        self._reporters.setdefault(node_id, _Reporter())
        # With fewer seeds than paths, distribute the peers that the seeds report across the paths.
        is_dealt = self._seed_count < PATH_COUNT and not candidate.reporters
        for index, each in enumerate(told):
            if index < K:
                self._hear(each, index % PATH_COUNT if is_dealt else candidate.path, node_id)

    def failed(self, node_id: NodeId) -> None:
        """Record that a queried peer was unreachable or sent an invalid response."""
        candidate = self._candidates[node_id]
        assert candidate.condition is _Status.ASKED
        candidate.condition = _Status.FAILED
        for reporter in candidate.reporters:
            self._reporters[reporter].dead_count += 1

    def _hear(self, told: PeerEntry, path: int, reporter: NodeId | None) -> None:
        known = self._candidates.get(told.node_id)
        if known is None:
            place = position_of_node(told.node_id)
            if place is None or told.node_id == self._own_id or len(self._candidates) >= CANDIDATE_COUNT_MAX:
                return
            known = self._candidates[told.node_id] = _Candidate(told.node_id, place ^ self._place, path, ())
        if reporter is not None:
            known.reporters.add(reporter)
        if known.condition is _Status.NEW:
            # Take one new address from each later report, so that an early false report cannot hide the others.
            fresh = [address for address in told.addresses if address not in known.addresses]
            known.addresses = (known.addresses + tuple(fresh[:1] if known.addresses else fresh))[:WALK_ADDRESS_COUNT_MAX]

    def closest(self, *, count_max: int = K) -> tuple[NodeId, ...]:
        """Return the closest peers that responded, closest first."""
        answered = (c for c in self._candidates.values() if c.condition is _Status.ANSWERED)
        return tuple(c.node_id for c in sorted(answered, key=lambda c: c.distance)[:count_max])


def _group(candidate: _Candidate) -> str:
    return group_of_address(candidate.addresses[0]) if candidate.addresses else ""

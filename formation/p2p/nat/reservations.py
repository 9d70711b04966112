"""Accounting for a relay's reservations and circuits. No I/O; times are seconds on a monotonic clock.

A reservation lasts while its peer is connected, up to its TTL. Untrusted peers' reservations are limited in total and per
source address, so one machine with many keys gets only a few. *Favoured* peers (members of this cluster) have a separate quota.
Circuits are limited in total, per peer at either end, and per source address. Circuits between favoured peers are counted
separately, so untrusted peers cannot crowd them out, and they may carry more.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TypeVar

from formation.core.ids import NodeId
from formation.p2p.limits.rate import Rate
from formation.p2p.nat.wire import Limit, Status

K = TypeVar("K")

# Enough for state and small images. A peer that hits the limit may open another circuit.
_CIRCUIT = Limit(duration_s=3600, size_bytes=64 << 20)
_FAVOURED_CIRCUIT = Limit(duration_s=24 * 3600, size_bytes=4 << 30)


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """The limits of a relay."""

    # Each reservation uses an existing connection and about 200 bytes.
    reservation_count_max: int = 128
    # Nodes behind one NAT share an address.
    reservations_per_group_max: int = 8
    # As in the circuit relay v2 specification.
    reservation_ttl_s: float = 3600.0
    # Each circuit holds two streams with a window of up to 1 MiB each. go-libp2p also allows 16 per peer.
    circuit_count_max: int = 128
    circuits_per_peer_max: int = 16
    # Per source address, so that it takes four machines to use up all circuits, however many keys they have.
    circuits_per_group_max: int = 32
    # Attempts per source address and in total; each one causes work on another peer.
    connects_per_minute_max: int = 60
    connects_per_minute_total_max: int = 1200
    circuit: Limit = _CIRCUIT
    favoured_circuit: Limit = _FAVOURED_CIRCUIT
    # Per circuit and direction, so that 128 circuits cannot saturate a gigabit link for long.
    circuit_rate_bytes_s: int = 8 << 20


@dataclass(slots=True)
class _Reservation:
    group: str
    is_favoured: bool
    until_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CircuitEnds:
    """The two ends of a circuit."""

    source: NodeId
    source_group: str
    """The network that the request came from (`group_of`)."""
    target: NodeId
    is_favoured: bool
    """Whether both ends belong to this cluster."""


class ReservationTable:
    """Tracks one relay's reservations and circuits."""

    def __init__(self, limits: RelayLimits) -> None:
        self.limits = limits
        self._places: dict[NodeId, _Reservation] = {}
        self._circuits: Counter[bool] = Counter()
        self._per_peer: Counter[tuple[NodeId, bool]] = Counter()
        self._per_group: Counter[str] = Counter()
        self._connects = Rate(count_max=limits.connects_per_minute_total_max, per_key_max=limits.connects_per_minute_max)
        self.reservation_refused_count = 0
        self.circuit_refused_count = 0

    @property
    def reservation_count(self) -> int:
        """The number of reservations, including expired ones that have not been removed yet."""
        return len(self._places)

    @property
    def circuit_count(self) -> int:
        """The number of open circuits."""
        return self._circuits.total()

    def reserve(self, node_id: NodeId, group: str, *, is_favoured: bool, now_s: float) -> Status:
        """Grant or renew a peer's reservation."""
        self._expire(now_s)
        others = [place for holder, place in self._places.items() if holder != node_id and place.is_favoured == is_favoured]
        is_full = len(others) >= self.limits.reservation_count_max
        if not is_favoured:
            is_full = is_full or sum(place.group == group for place in others) >= self.limits.reservations_per_group_max
        if is_full:
            self.reservation_refused_count += 1
            return Status.RESERVATION_REFUSED
        self._places[node_id] = _Reservation(group, is_favoured, now_s + self.limits.reservation_ttl_s)
        return Status.OK

    def release(self, node_id: NodeId) -> None:
        """Release a disconnected peer's reservation."""
        self._places.pop(node_id, None)

    def has_reservation(self, node_id: NodeId, *, now_s: float) -> bool:
        """Return whether a peer has a reservation."""
        self._expire(now_s)
        return node_id in self._places

    def open(self, ends: CircuitEnds, *, now_s: float) -> Status:
        """Admit and count a circuit. If the status is OK, the caller must call `close` later."""
        status = self._may_open(ends, now_s)
        if status is not Status.OK:
            self.circuit_refused_count += 1
            return status
        self._circuits[ends.is_favoured] += 1
        for node_id in (ends.source, ends.target):
            self._per_peer[node_id, ends.is_favoured] += 1
        if not ends.is_favoured:
            self._per_group[ends.source_group] += 1
        return status

    def close(self, ends: CircuitEnds) -> None:
        """Release a circuit."""
        self._circuits[ends.is_favoured] -= 1
        for node_id in (ends.source, ends.target):
            _take_one(self._per_peer, (node_id, ends.is_favoured))
        if not ends.is_favoured:
            _take_one(self._per_group, ends.source_group)

    def _may_open(self, ends: CircuitEnds, now_s: float) -> Status:
        if not self._connects.take(ends.source_group, now_s=now_s):
            return Status.RESOURCE_LIMIT_EXCEEDED
        if ends.source == ends.target:
            return Status.PERMISSION_DENIED
        if not self.has_reservation(ends.target, now_s=now_s):
            return Status.NO_RESERVATION
        busiest = max(self._per_peer[node_id, ends.is_favoured] for node_id in (ends.source, ends.target))
        is_full = (
            self._circuits[ends.is_favoured] >= self.limits.circuit_count_max or busiest >= self.limits.circuits_per_peer_max
        )
        if not ends.is_favoured:
            is_full = is_full or self._per_group[ends.source_group] >= self.limits.circuits_per_group_max
        return Status.RESOURCE_LIMIT_EXCEEDED if is_full else Status.OK

    def _expire(self, now_s: float) -> None:
        for node_id in [node_id for node_id, place in self._places.items() if place.until_s <= now_s]:
            del self._places[node_id]


def _take_one(counts: Counter[K], key: K) -> None:
    """Decrement a count and remove it at zero."""
    counts[key] -= 1
    if not counts[key]:
        del counts[key]

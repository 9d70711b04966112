"""Kademlia provider records: storage for other peers, ranking of lookup results, and the republish schedule. No I/O.

Only a peer itself may claim that it provides a key, so a false record costs one dial. Records live in memory for RECORD_TTL_S
on the monotonic clock. When a key or the store is full, the newest record of the largest network is evicted (within a network,
of the largest host, then the largest identity), so a flood only evicts itself. Responses rotate through networks and hosts,
oldest record first, so announcing more often gains nothing.

Lookup results are ranked by the number of reports, then by position within a response. The K closest peers store each record,
so genuine providers are reported many times and a dishonest peer's inventions rank last.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice, zip_longest

from formation.core.ids import NodeId
from formation.p2p.kad.wire import PeerEntry

# The specification uses 22 h and 48 h, for millions of nodes with thousands of keys each. Nodes here have tens of keys, so
# frequent republishing is cheap and repairs stale or lost records within a day.
REPROVIDE_INTERVAL_S = 4 * 3600.0
# A record survives one failed republish.
RECORD_TTL_S = 9 * 3600.0
# A new cluster may still be growing, so the first republish comes soon and the interval then doubles.
REPROVIDE_FIRST_S = 15.0
# A lookup needs only a handful of providers.
PER_KEY_COUNT_MAX = 32
PER_PROVIDER_COUNT_MAX = 1024
# About 5 MB.
RECORD_COUNT_MAX = 8192
# Minimum interval between expiry scans of a full store, so that a flood does not trigger one per record.
SWEEP_INTERVAL_S = 60.0
# Addresses kept per provider, most reported first.
TALLY_ADDRESS_COUNT_MAX = 3
# Enough for one node's images and a few roles.
OWN_KEY_COUNT_MAX = 1024


@dataclass(slots=True)
class _Record:
    told: PeerEntry
    network: str
    host: str
    expires_s: float


class _Shares:
    """Counts records per network, per host and per identity."""

    __slots__ = ("_counts",)

    def __init__(self, records: Iterable[_Record] = ()) -> None:
        self._counts: tuple[Counter[tuple[str, ...]], ...] = (Counter(), Counter(), Counter())
        for record in records:
            self.count(record, 1)

    def count(self, record: _Record, step: int) -> None:
        for counts, owner in zip(self._counts, _owners(record), strict=True):
            counts[owner] += step
            if not counts[owner]:
                del counts[owner]

    def largest(self, newcomer: _Record) -> tuple[str, ...]:
        """Return the network, host or identity that must lose a record, or () if none does."""
        for counts, owner in zip(self._counts, _owners(newcomer), strict=True):
            # Compare within the new record's parent level, which was found not to be smaller than any other.
            inside = ((n, each) for each, n in counts.items() if each[:-1] == owner[:-1])
            size, largest = max(inside, default=(0, ()))
            if size > counts[owner] + 1:
                return largest
        return ()


def _owners(record: _Record) -> tuple[tuple[str, ...], ...]:
    network, host, node_id = record.network, record.host, record.told.node_id
    return (network,), (network, host), (network, host, node_id)


class ProviderStore:
    """Stores the provider records of other peers."""

    __slots__ = ("_keys", "_per_provider", "_shares", "_swept_s")

    def __init__(self) -> None:
        self._keys: dict[bytes, dict[NodeId, _Record]] = {}
        self._per_provider: Counter[NodeId] = Counter()
        self._shares = _Shares()
        self._swept_s = float("-inf")

    def __len__(self) -> int:
        return self._per_provider.total()

    def add(self, key: bytes, told: PeerEntry, *, network: str, host: str, now_s: float) -> bool:
        """Add a peer's provider record, received from this host and network. Return whether it was stored."""
        self._expire_key(key, now_s)
        record = _Record(told, network, host, now_s + RECORD_TTL_S)
        known = self._keys.get(key, {}).get(told.node_id)
        if known is not None:
            # A renewed record keeps its position and its original network.
            known.told, known.expires_s = told, record.expires_s
            return True
        if self._per_provider[told.node_id] >= PER_PROVIDER_COUNT_MAX or not self._evict_if_full(key, record, now_s):
            return False
        self._keys.setdefault(key, {})[told.node_id] = record
        self._per_provider[told.node_id] += 1
        self._shares.count(record, 1)
        return True

    def _evict_if_full(self, key: bytes, record: _Record, now_s: float) -> bool:
        records = self._keys.get(key, {})
        if len(records) >= PER_KEY_COUNT_MAX:  # evicting a record of this key also frees a slot in the store
            largest = _Shares(records.values()).largest(record)
            if largest:
                self._drop(key, next(n for n in reversed(records) if _is_of(records[n], largest)))
            return bool(largest)
        if len(self) >= RECORD_COUNT_MAX and now_s - self._swept_s >= SWEEP_INTERVAL_S:
            self.expire(now_s=now_s)
        if len(self) >= RECORD_COUNT_MAX:
            largest = self._shares.largest(record)
            found = ((k, n) for k in reversed(self._keys) for n in self._keys[k] if _is_of(self._keys[k][n], largest))
            if not largest:
                return False
            self._drop(*next(found))
        return True

    def get(self, key: bytes, *, now_s: float, count_max: int) -> tuple[PeerEntry, ...]:
        """Return a key's providers, round-robin across networks and their hosts, oldest record first."""
        self._expire_key(key, now_s)
        networks: dict[str, dict[str, list[PeerEntry]]] = {}
        for record in self._keys.get(key, {}).values():
            networks.setdefault(record.network, {}).setdefault(record.host, []).append(record.told)
        return tuple(islice(_in_turn(_in_turn(hosts.values()) for hosts in networks.values()), count_max))

    def forget(self, node_id: NodeId) -> None:
        """Remove all records of a peer."""
        for key in [key for key, records in self._keys.items() if node_id in records]:
            self._drop(key, node_id)

    def expire(self, *, now_s: float) -> None:
        """Remove expired records."""
        self._swept_s = now_s
        for key in tuple(self._keys):
            self._expire_key(key, now_s)

    def _expire_key(self, key: bytes, now_s: float) -> None:
        for node_id in [n for n, record in self._keys.get(key, {}).items() if record.expires_s <= now_s]:
            self._drop(key, node_id)

    def _drop(self, key: bytes, node_id: NodeId) -> None:
        records = self._keys[key]
        self._shares.count(records.pop(node_id), -1)
        if not records:
            del self._keys[key]
        self._per_provider[node_id] -= 1
        if not self._per_provider[node_id]:
            del self._per_provider[node_id]


def _is_of(record: _Record, owner: tuple[str, ...]) -> bool:
    return owner in _owners(record)


def _in_turn(each: Iterable[Iterable[PeerEntry]]) -> Iterator[PeerEntry]:
    """Interleave the entries round-robin."""
    return filter(None, chain.from_iterable(zip_longest(*each)))


@dataclass(slots=True)
class _Votes:
    order: int
    """The earliest position in any response."""
    reporters: set[str] = field(default_factory=set)
    addresses: Counter[str] = field(default_factory=Counter)


class ProviderTally:
    """Ranks the providers that peers report during a lookup."""

    __slots__ = ("_named", "_own_id")

    def __init__(self, own_id: NodeId) -> None:
        self._own_id = own_id
        self._named: dict[NodeId, _Votes] = {}

    def hear(self, voice: str, providers: Iterable[PeerEntry]) -> None:
        """Record reported providers. Reports with the same `voice` count as one vote."""
        for order, told in enumerate(providers):
            if told.node_id == self._own_id:
                continue
            named = self._named.setdefault(told.node_id, _Votes(order))
            named.order = min(named.order, order)
            if voice not in named.reporters:
                named.reporters.add(voice)
                named.addresses.update(told.addresses[:TALLY_ADDRESS_COUNT_MAX])

    def best(self, *, count_max: int, shuffle: Callable[[list[NodeId]], None]) -> tuple[PeerEntry, ...]:
        """Return providers by number of votes, then by earliest position in a response, then in random order."""
        names = sorted(self._named)
        shuffle(names)
        names.sort(key=lambda node_id: (-len(self._named[node_id].reporters), self._named[node_id].order))
        return tuple(
            PeerEntry(
                node_id=node_id,
                addresses=tuple(a for a, _ in self._named[node_id].addresses.most_common(TALLY_ADDRESS_COUNT_MAX)),
            )
            for node_id in names[:count_max]
        )


@dataclass(slots=True)
class _Due:
    at_s: float
    wait_s: float


class OwnKeys:
    """The keys that this node provides, and when each must be republished."""

    __slots__ = ("_due",)

    def __init__(self) -> None:
        self._due: dict[bytes, _Due] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._due

    def __len__(self) -> int:
        return len(self._due)

    def add(self, key: bytes, *, now_s: float) -> None:
        """Start providing a key. Above OWN_KEY_COUNT_MAX, the oldest key is dropped."""
        if key in self._due:
            return
        if len(self._due) >= OWN_KEY_COUNT_MAX:
            del self._due[next(iter(self._due))]
        self._due[key] = _Due(now_s, REPROVIDE_FIRST_S)

    def remove(self, key: bytes) -> None:
        """Stop providing a key. Records on other peers expire by themselves."""
        self._due.pop(key, None)

    def take_due(self, *, now_s: float, jitter: float) -> bytes | None:
        """Return a key that is due, and schedule its next republish.

        Args:
          jitter: 0 to 1; scales the delay from half to full.
        """
        for key, due in self._due.items():
            if due.at_s <= now_s:
                due.at_s = now_s + due.wait_s * (0.5 + 0.5 * jitter)
                due.wait_s = min(2 * due.wait_s, REPROVIDE_INTERVAL_S)
                return key
        return None

    def again(self, *, now_s: float) -> None:
        """Restart the schedule for all keys, after a large change in the set of peers."""
        for due in self._due.values():
            due.at_s, due.wait_s = min(due.at_s, now_s + REPROVIDE_FIRST_S), REPROVIDE_FIRST_S

    def next_at_s(self) -> float:
        """Return the time of the next republish, or infinity if there are no keys."""
        return min((due.at_s for due in self._due.values()), default=float("inf"))

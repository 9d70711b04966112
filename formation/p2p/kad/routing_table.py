"""Kademlia routing table. No I/O; times are seconds on a monotonic clock.

There is one bucket of K peers per common prefix length (Maymounkov & Mazières 2002; fixed buckets as in go-libp2p-kad-dht).

- Only authenticated peers that responded to a query are added.
- One public network (/24, /48 or domain) gets at most GROUP_BUCKET_COUNT_MAX entries per bucket and GROUP_TABLE_COUNT_MAX in
  total, because identities are cheap and networks are not (Heilman 2015). The connection's address determines the network, not
  an announced one. Private networks are exempt, because a LAN is a single network.
- A full bucket evicts the newest entry of its largest network for a peer from a smaller one. Otherwise the least recently seen
  contact is probed and stays if it responds: long-lived peers tend to stay up, and a flood of identities changes nothing.
- *Pinned* peers (from the manifest or the committee) take priority, and are removed only when they stop responding.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from heapq import nsmallest

from formation.core.ids import NodeId
from formation.p2p.kad.address_filter import Scope, scope_of
from formation.p2p.kad.wire import K, PeerEntry, position_of_node
from formation.p2p.peers.address_book import is_dialable, prefix_of

PLACE_BITS = 256
# A data centre's nodes may share a /24, and a quarter of a bucket cannot dominate it.
GROUP_BUCKET_COUNT_MAX = 5
# A quarter of a table with 8 full buckets (a few hundred nodes).
GROUP_TABLE_COUNT_MAX = 40
# A peer may miss one query because of a restart or packet loss.
FAILURE_COUNT_MAX = 2
# A bucket that was idle this long is refreshed. The paper uses an hour; this follows go-libp2p, because churn is higher.
STALE_AFTER_S = 600.0


@dataclass(slots=True)
class Contact:
    """A routing table entry."""

    node_id: NodeId
    place: int
    addresses: tuple[str, ...]
    group: str
    """The network that the peer connected from; "" if unknown."""
    seen_s: float
    is_pinned: bool
    failure_count: int = 0


class RoutingTable:
    """One node's k-buckets."""

    __slots__ = ("_buckets", "_groups", "_own_place", "_touched_s")

    def __init__(self, own_id: NodeId) -> None:
        # A test node without a real id has no position, so its table stays empty.
        self._own_place = position_of_node(own_id)
        self._buckets: dict[int, dict[NodeId, Contact]] = {}
        self._groups: Counter[str] = Counter()
        self._touched_s: dict[int, float] = {}

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values()))

    def __contains__(self, node_id: NodeId) -> bool:
        return self.get(node_id) is not None

    def get(self, node_id: NodeId) -> Contact | None:
        """Return a peer's entry, if it has one."""
        return next((bucket[node_id] for bucket in self._buckets.values() if node_id in bucket), None)

    def contacts(self) -> tuple[Contact, ...]:
        """Return all entries."""
        return tuple(contact for bucket in self._buckets.values() for contact in bucket.values())

    def add(
        self, node_id: NodeId, addresses: Iterable[str], *, seen_at: str, now_s: float, is_pinned: bool = False
    ) -> tuple[bool, Contact | None]:
        """Add or refresh a connected peer that has responded.

        Args:
          addresses: dialable addresses, best first; if empty, the existing ones are kept.
          seen_at: the remote multiaddr of its connection; "" if unknown.

        Returns:
          Whether the peer is in the table, and otherwise a contact to probe (if that fails, `remove` it and add again).
        """
        place = position_of_node(node_id)
        if place is None or self._own_place is None or place == self._own_place:
            return False, None
        addresses = tuple(addresses)
        index = self.bucket_of(place)
        bucket = self._buckets.get(index, {})
        if (known := bucket.pop(node_id, None)) is not None:
            bucket[node_id] = known  # most recently seen last
            known.addresses = addresses or known.addresses
            known.seen_s, known.failure_count, known.is_pinned = now_s, 0, is_pinned
            # A response from this bucket is as good as a lookup in it.
            self._touched_s[index] = now_s
            return True, None
        group = group_of_address(seen_at or next(iter(addresses), ""))
        if not is_pinned and is_counted(group):
            in_bucket = sum(contact.group == group for contact in bucket.values())
            if in_bucket >= GROUP_BUCKET_COUNT_MAX or self._groups[group] >= GROUP_TABLE_COUNT_MAX:
                return False, None
        if len(bucket) >= K and not self._evict_if_full(bucket, group, is_pinned):
            return False, next((contact for contact in bucket.values() if not contact.is_pinned), None)
        contact = Contact(node_id, place, addresses, group, now_s, is_pinned)
        self._buckets.setdefault(index, {})[node_id] = contact
        self._touched_s.setdefault(index, now_s)
        self._groups[group] += 1
        return True, None

    def _evict_if_full(self, bucket: dict[NodeId, Contact], group: str, is_pinned: bool) -> bool:
        """Evict the newest entry of the largest network, if that network is larger than the new peer's would be."""
        loose = [contact for contact in bucket.values() if not contact.is_pinned]
        sizes = Counter(contact.group for contact in loose)
        if not sizes:
            return False
        largest, size = max(sizes.items(), key=lambda item: (item[1], item[0]))
        if not is_pinned and size <= sizes[group] + 1:
            return False
        self.remove(next(contact for contact in reversed(loose) if contact.group == largest).node_id)
        return True

    def failed(self, node_id: NodeId) -> bool:
        """Record that a contact did not respond. Return whether it was removed as a result."""
        contact = self.get(node_id)
        if contact is None:
            return False
        contact.failure_count += 1
        if contact.failure_count < FAILURE_COUNT_MAX:
            return False
        self.remove(node_id)
        return True

    def remove(self, node_id: NodeId) -> None:
        """Remove a contact. Idempotent."""
        for index, bucket in self._buckets.items():
            if (contact := bucket.pop(node_id, None)) is not None:
                self._groups[contact.group] -= 1
                self._groups += Counter()  # drops zero counts
                if not bucket:
                    del self._buckets[index], self._touched_s[index]
                return

    def closest(self, place: int, *, count_max: int = K) -> tuple[Contact, ...]:
        """Return the contacts closest to a position in the key space, closest first."""
        return tuple(nsmallest(count_max, self.contacts(), key=lambda contact: contact.place ^ place))

    def bucket_of(self, place: int) -> int:
        """Return the bucket index of a position: the number of leading bits that it shares with this node's."""
        assert self._own_place is not None
        return PLACE_BITS - (place ^ self._own_place).bit_length()

    def touch(self, place: int, *, now_s: float) -> None:
        """Record a lookup in the bucket of this position."""
        if self._own_place is not None and (index := self.bucket_of(place)) in self._touched_s:
            self._touched_s[index] = now_s

    def stale_buckets(self, *, now_s: float) -> tuple[int, ...]:
        """Return the buckets without a lookup or a response for STALE_AFTER_S."""
        return tuple(sorted(index for index, touched_s in self._touched_s.items() if now_s - touched_s >= STALE_AFTER_S))


def group_of_address(address: str) -> str:
    """Return a multiaddr's network (`prefix_of`), with private networks marked, or "" if it is not dialable."""
    if not is_dialable(address):
        return ""
    return prefix_of(address) if scope_of(address) is Scope.PUBLIC else f"private {prefix_of(address)}"


def host_of_address(address: str) -> str:
    """Return a multiaddr's host, or "" if it is not dialable."""
    return address.split("/")[2] if is_dialable(address) else ""


def is_counted(group: str) -> bool:
    """Return whether per-network limits apply to a group."""
    return bool(group) and not group.startswith("private ")


def as_peer_entry(contact: Contact) -> PeerEntry:
    """Convert a contact to the form that is sent to other peers."""
    return PeerEntry(node_id=contact.node_id, addresses=contact.addresses)

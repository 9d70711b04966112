"""Address book that survives restarts, so that a node can rejoin without any bootstrap node. No I/O.

An address is stored only if a dial authenticated the peer there, which makes the peer *proven*, or if a connected peer
announced it for itself. Third-party reports are never stored. Unproven peers are evicted first, so inbound identities cannot
displace a proven one, then the least recently seen. One prefix (IPv4 /24, IPv6 /48 or domain) holds at most
PREFIX_PEER_COUNT_MAX entries. A peer is forgotten after FAILURE_COUNT_MAX consecutive failures and a week's absence.

File format: CBOR [version, [[node id, [multiaddr, …], seen ms, failures, proven], …], [manually banned node id, …]]. Times are
wall-clock milliseconds.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

from formation.core.codec import decode, encode
from formation.core.errors import DecodeError, UsageError
from formation.core.ids import NodeId, public_key_of_node
from formation.p2p.peers.table import ADDRESS_COUNT_MAX, ADDRESS_LENGTH_MAX
from formation.p2p.score import MANUAL_BAN_COUNT_MAX
from formation.p2p.wire.multiaddrs import is_direct, parse_circuit

VERSION = 1
# A few hundred kilobytes at most, read in one piece at startup.
PEER_COUNT_MAX = 1024
PREFIX_PEER_COUNT_MAX = 64
FAILURE_COUNT_MAX = 10
FORGOTTEN_AFTER_MS = 7 * 24 * 3600 * 1000
# A newer timestamp alone is saved once in each such period, because a rewrite costs 80 KiB of disk writes on ext4.
SEEN_RESOLUTION_MS = 6 * 3600 * 1000


@dataclass(slots=True)
class BookEntry:
    """An address book entry."""

    addresses: tuple[str, ...]
    """Multiaddrs, newest first. For a proven peer, the first is where it was reached."""
    seen_ms: int
    """When the peer was last connected, by the local clock."""
    failure_count: int = 0
    """Consecutive failed dials."""
    is_proven: bool = False
    """Whether this node has dialled the peer successfully."""


class PeerBook:
    """The remembered peers and manual bans. `is_changed` stays set until `encode` is called."""

    def __init__(self, own_id: NodeId) -> None:
        self._own_id = own_id
        self._peers: dict[NodeId, BookEntry] = {}
        self._banned: tuple[NodeId, ...] = ()
        self.is_changed = False

    def __len__(self) -> int:
        return len(self._peers)

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._peers

    @property
    def banned(self) -> tuple[NodeId, ...]:
        """The manually banned peers."""
        return self._banned

    def set_banned(self, banned: Iterable[NodeId]) -> None:
        """Replace the stored manual bans."""
        self._banned = tuple(sorted(banned))
        self.is_changed = True

    def note_reached(self, node_id: NodeId, address: str, *, now_ms: int) -> None:
        """Record a successful dial to a peer at this address."""
        self._note(node_id, (address,), now_ms)
        known = self._peers.get(node_id)
        if known is not None and known.addresses[0] == address and not known.is_proven:
            known.is_proven = self.is_changed = True

    def note_seen(self, node_id: NodeId, told: Iterable[str], *, now_ms: int) -> None:
        """Record that a peer is connected and announces these addresses. Existing addresses are kept."""
        known = self._peers.get(node_id)
        reached = known.addresses[:1] if known is not None and known.is_proven else ()
        self._note(node_id, (*reached, *told), now_ms)

    def _note(self, node_id: NodeId, addresses: Iterable[str], now_ms: int) -> None:
        usable = tuple(a for a in addresses if is_dialable(a))
        known = self._peers.get(node_id)
        if node_id == self._own_id or (known is None and not usable):
            return
        if known is None:
            self._evict_if_full(usable)
            known = self._peers[node_id] = BookEntry((), now_ms)
            self.is_changed = True
        merged = tuple(dict.fromkeys(usable + known.addresses))[:ADDRESS_COUNT_MAX]
        if merged != known.addresses or known.failure_count or now_ms - now_ms % SEEN_RESOLUTION_MS > known.seen_ms:
            self.is_changed = True
        known.addresses, known.failure_count, known.seen_ms = merged, 0, max(known.seen_ms, now_ms)

    def note_failed(self, node_id: NodeId, *, now_ms: int) -> None:
        """Record a failed dial."""
        known = self._peers.get(node_id)
        if known is None:
            return
        known.failure_count += 1
        self.is_changed = True
        if known.failure_count > FAILURE_COUNT_MAX and now_ms - known.seen_ms > FORGOTTEN_AFTER_MS:
            del self._peers[node_id]

    def addresses(self, node_id: NodeId) -> tuple[str, ...]:
        """Return a peer's stored addresses, or () if it is unknown."""
        known = self._peers.get(node_id)
        return () if known is None else known.addresses

    def is_proven(self, node_id: NodeId) -> bool:
        """Return whether this node has ever dialled the peer successfully."""
        known = self._peers.get(node_id)
        return known is not None and known.is_proven

    def candidates(self) -> tuple[NodeId, ...]:
        """Return all peers, ordered by fewest failures, then by most recently seen."""
        return tuple(sorted(self._peers, key=lambda n: (self._peers[n].failure_count, -self._peers[n].seen_ms, n)))

    def _evict_if_full(self, addresses: tuple[str, ...]) -> None:
        prefix = prefix_of(addresses[0])
        neighbours = [n for n, known in self._peers.items() if prefix_of(known.addresses[0]) == prefix]
        if len(neighbours) >= PREFIX_PEER_COUNT_MAX:
            self._drop_least(neighbours)
        elif len(self._peers) >= PEER_COUNT_MAX:
            self._drop_least(self._peers)

    def _drop_least(self, node_ids: Iterable[NodeId]) -> None:
        del self._peers[min(node_ids, key=lambda n: (self._peers[n].is_proven, self._peers[n].seen_ms, n))]

    def encode(self) -> bytes:
        """Encode the address book and clear `is_changed`."""
        self.is_changed = False
        rows = [[n, list(k.addresses), k.seen_ms, k.failure_count, k.is_proven] for n, k in sorted(self._peers.items())]
        return encode([VERSION, rows, list(self._banned)])

    def read(self, data: bytes, *, now_ms: int) -> None:
        """Load an encoded address book. Timestamps in the future are clamped to now.

        Raises:
          DecodeError: the data is invalid; the address book is unchanged.
        """
        version, rows, banned = decode(
            data, tuple[int, list[tuple[str, list[str], int, int, bool]], list[str]], what="peer book"
        )
        if version != VERSION:
            raise DecodeError(f"peer book has unsupported version {version}, expected {VERSION}")
        found: dict[NodeId, BookEntry] = {}
        for text, addresses, seen_ms, failure_count, is_proven in rows[:PEER_COUNT_MAX]:
            usable = tuple(a for a in addresses if is_dialable(a))[:ADDRESS_COUNT_MAX]
            if usable and text != self._own_id:
                seen_ms = max(0, min(seen_ms, now_ms))
                found[_node_id(text)] = BookEntry(usable, seen_ms, max(0, failure_count), is_proven)
        self._banned = tuple(sorted(map(_node_id, banned[:MANUAL_BAN_COUNT_MAX])))
        self._peers, self.is_changed = found, False


def _node_id(text: str) -> NodeId:
    try:
        public_key_of_node(NodeId(text))
    except UsageError as exc:
        raise DecodeError(f"peer book contains the invalid node id {text[:60]!r}") from exc
    return NodeId(text)


def is_dialable(address: str) -> bool:
    """Return whether a multiaddr is a valid direct TCP address or relay circuit.

    `/memory/NAME`, used by the in-memory transport, is also accepted; dialling it on a real network fails at once.
    """
    parts = address.split("/")
    if parts[:2] == ["", "memory"]:
        return len(parts) == 3 and 0 < len(parts[2]) <= 253
    return len(address) <= ADDRESS_LENGTH_MAX and (is_direct(address) or parse_circuit(address) is not None)


# Each new peer causes a scan of the whole address book.
@lru_cache(maxsize=2 * PEER_COUNT_MAX)
def prefix_of(address: str) -> str:
    """Return a dialable address's network: the IPv4 /24, the IPv6 /48, or the last two labels of the DNS name."""
    kind, host = address.split("/")[1:3]
    if kind == "ip4":
        return str(ipaddress.ip_network((host, 24), strict=False))
    if kind == "ip6":
        return str(ipaddress.ip_network((host, 48), strict=False))
    return host if kind == "memory" else ".".join(host.lower().split(".")[-2:])

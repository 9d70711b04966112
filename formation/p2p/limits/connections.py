"""Eviction policy for a full table of connection slots. No I/O.

Pending handshakes and established connections each have a table. When one is full, the largest *group* (source network) loses a
slot, because keys and addresses within one network are cheap and networks are not. An attacker with few networks therefore only
evicts itself (compare Bitcoin Core's network groups; Heilman 2015, "Eclipse Attacks on Bitcoin's Peer-to-Peer Network").

The oldest handshake is evicted, because an honest one takes milliseconds. The newest connection is evicted, possibly the
incoming one, because long-lived connections are worth more. Reserved slots (known peers) belong to no group and are never
evicted.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Hashable
from typing import Generic, TypeVar

# An IPv6 host commonly owns a whole /64.
IPV6_PREFIX_BITS = 64
_MAPPED_PREFIX = "::ffff:"

K = TypeVar("K", bound=Hashable)


class SlotTable(Generic[K]):
    """A fixed number of slots, shared fairly between source networks.

    Args:
      count_max: the number of slots.
      gives_way_oldest: evict the oldest entry of the largest group instead of the newest.
    """

    __slots__ = ("_count_max", "_gives_way_oldest", "_groups", "_of", "_reserved", "displaced_count", "refused_count")

    def __init__(self, count_max: int, *, gives_way_oldest: bool) -> None:
        self._count_max = count_max
        self._gives_way_oldest = gives_way_oldest
        self._groups: dict[str, dict[K, None]] = {}
        self._of: dict[K, str] = {}
        self._reserved: set[K] = set()
        self.displaced_count = 0
        """Entries that were evicted."""
        self.refused_count = 0

    def __len__(self) -> int:
        return len(self._of) + len(self._reserved)

    def take(self, key: K, group: str, *, is_reserved: bool = False) -> tuple[bool, K | None]:
        """Request a slot. Return whether it was granted, and the evicted entry, which the caller must close."""
        assert key not in self._of
        assert key not in self._reserved
        displaced: K | None = None
        if len(self._of) + len(self._reserved) >= self._count_max:
            largest = self._largest(group)
            members = self._groups.get(largest)
            # The largest group has no members if all slots are reserved.
            if not is_reserved and (not members or (not self._gives_way_oldest and largest == group)):
                self.refused_count += 1
                return False, None
            if members:
                displaced = next(iter(members)) if self._gives_way_oldest else next(reversed(members))
                self.release(displaced)
                self.displaced_count += 1
        if is_reserved:
            self._reserved.add(key)
        else:
            self._groups.setdefault(group, {})[key] = None
            self._of[key] = group
        return True, displaced

    def release(self, key: K) -> None:
        """Free a slot. Idempotent."""
        self._reserved.discard(key)
        if (group := self._of.pop(key, None)) is None:
            return
        members = self._groups[group]
        del members[key]
        if not members:
            del self._groups[group]

    def _largest(self, newcomer: str) -> str:
        """Return the largest group, counting the new entry. Its group wins a tie."""
        largest, size = newcomer, len(self._groups.get(newcomer, ())) + 1
        for group, members in self._groups.items():
            if len(members) > size:
                largest, size = group, len(members)
        return largest


def group_of(host: str | None) -> str:
    """Return the group of an IP address: the address itself for IPv4, its /64 for IPv6."""
    if host is None:
        return ""
    text = host.partition("%")[0].removeprefix(_MAPPED_PREFIX)
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return ""
    if address.version == 4:
        return str(address)
    return str(ipaddress.ip_network((address, IPV6_PREFIX_BITS), strict=False))

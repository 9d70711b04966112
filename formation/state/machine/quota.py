"""Quotas on the objects and bytes that each owner keeps in the replicated state.

Every node stores every object. Charges are made in final order, so every replica voids the same over-quota operation. An owner
is an account, or a node for its own events.

Accounts are free, so there is also a limit on all of them together. Without it the state could outgrow a snapshot
(`SNAPSHOT_HEAD_SIZE_MAX_BYTES`) and eventually the voters' memory. A full cluster keeps running with what it has. Nodes have a
separate total, so that accounts cannot stop them from advertising themselves.
"""

from __future__ import annotations

from collections.abc import Iterable

# One account's fleet. At 4 KiB per record this matches the byte quota.
OBJECT_COUNT_MAX = 4_096
# About a twentieth of the 300 MB in which a voter holds 200,000 objects.
SIZE_BYTES_MAX = 16 * 1024 * 1024
# With names, keys, remembered intents and uncharged per-object overhead, the state stays below 512 MB.
ACCOUNTS_SIZE_BYTES_MAX = 192 * 1024 * 1024
# Enough for 30,000 images, or the records of far more nodes than a cluster admits.
NODES_SIZE_BYTES_MAX = 64 * 1024 * 1024
# Beyond these limits, for the workflows that take apps down: a few of the largest for each owner.
RESERVE_BYTES = 256 * 1024
CLUSTER_RESERVE_BYTES = 16 * 1024 * 1024
FULL = "the cluster's state has reached its size limit"
_ACCOUNT_PREFIX = "did:key:"


class Quotas:
    """Final-state section with each owner's usage. Charging methods return a void reason, or "" on success."""

    __slots__ = ("_count_max", "_left_bytes", "_size_bytes_max", "_used", "dirty")

    name = "quota"

    def __init__(
        self,
        *,
        object_count_max: int = OBJECT_COUNT_MAX,
        size_bytes_max: int = SIZE_BYTES_MAX,
        accounts_size_bytes_max: int = ACCOUNTS_SIZE_BYTES_MAX,
        nodes_size_bytes_max: int = NODES_SIZE_BYTES_MAX,
    ) -> None:
        """The limits must be the same on every replica."""
        self.dirty: set[str] = set()
        """Owners changed since the caller last cleared this set."""
        self._count_max = object_count_max
        self._size_bytes_max = size_bytes_max
        self._used: dict[str, tuple[int, int]] = {}
        """Owner -> (objects, bytes); no entry for (0, 0)."""
        self._left_bytes = {True: accounts_size_bytes_max, False: nodes_size_bytes_max}
        """Remaining cluster-wide bytes for accounts (True) and nodes (False)."""

    def used(self, owner: str) -> tuple[int, int]:
        """Return the owner's (objects, bytes)."""
        return self._used.get(owner, (0, 0))

    def charge(self, owner: str, *, objects: int, size_bytes: int, uses_reserve: bool = False) -> str:
        """Charge for a new object (objects = 1) or a size change (objects = 0). Shrinking always succeeds."""
        count, size = self._used.get(owner, (0, 0))
        own_reserve, cluster_reserve = (RESERVE_BYTES, CLUSTER_RESERVE_BYTES) if uses_reserve else (0, 0)
        if objects > 0 and count + objects > self._count_max:
            return f"the quota of {self._count_max} objects is used up"
        if size_bytes > 0 and size + size_bytes > self._size_bytes_max + own_reserve:
            return f"the quota of {self._size_bytes_max} bytes is used up"
        if size_bytes > 0 and size_bytes > self._left_bytes[owner.startswith(_ACCOUNT_PREFIX)] + cluster_reserve:
            return FULL
        self.set(owner, count + objects, size + size_bytes)
        return ""

    def refund(self, owner: str, *, objects: int, size_bytes: int) -> None:
        """Refund a deletion."""
        count, size = self.used(owner)
        self.set(owner, count - objects, size - size_bytes)

    def overdraw(self, owner: str, *, size_bytes: int) -> None:
        """Charge even beyond the limits, for a change of bounded size that must not fail."""
        count, size = self.used(owner)
        self.set(owner, count, size + size_bytes)

    def move(self, owner: str, *, to: str, objects: int, size_bytes: int) -> str:
        """Move a charge to another owner, whose quota must allow it."""
        if to == owner:
            return ""
        before = self.used(owner)
        # Refund first, so that a transfer works in a full cluster.
        self.refund(owner, objects=objects, size_bytes=size_bytes)
        void = self.charge(to, objects=objects, size_bytes=size_bytes)
        if void:
            self.set(owner, *before)
        return void

    def ids(self) -> Iterable[str]:
        """Return the owners with any usage."""
        return self._used.keys()

    def dump(self, owner: str) -> list[int] | None:
        """Return [objects, bytes], or None for no usage."""
        used = self._used.get(owner)
        return None if used is None else [*used]

    def load(self, owner: str, value: list[int]) -> None:
        """Load a value produced by `dump`."""
        self.set(owner, value[0], value[1])

    def set(self, owner: str, count: int, size: int) -> None:
        """Set an owner's usage."""
        # Refunds equal earlier charges, so neither number can be negative.
        assert count >= 0
        assert size >= 0
        self._left_bytes[owner.startswith(_ACCOUNT_PREFIX)] -= size - self.used(owner)[1]
        if count or size:
            self._used[owner] = (count, size)
        else:
            self._used.pop(owner, None)
        self.dirty.add(owner)

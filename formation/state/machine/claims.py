"""Claims and leases: exclusive ownership of keys.

A *claim* gives one owner a key in a *space*. A claim with a time to live (TTL) is a *lease*.

1. Operations are applied in final order. The first claim of a free key wins, and its position (height, index) is the
   **fence**. A later lease of a key always has a higher fence. The holder attaches the fence to every side effect, and a
   receiver that sees two rejects the lower (Kleppmann 2016, "How to do distributed locking").
2. A lease ends when spine time reaches `expires_ms`, whether or not `expire` has removed it yet.
3. A claim by the current holder is a renewal: it keeps the fence and replaces the TTL and note.
4. A renewal moves the expiry to now + TTL, never earlier. A transfer gives a new fence and a full TTL.
5. A losing claim is not stored. Its void reason names the holder.

| space | owner | TTL | key |
|---|---|---|---|
| placement | node | required | VM id |
| handle | account, one each | none | DNS label |
| name | account | none | DNS name |
| address | node | optional | IPv4 address from the pool |
| seat | node, one each | none | label of a committee seat |
| ingress | account | none | published hostname or TCP port |

**When a holder that cannot renew must stop.** A takeover happens at a height h with time T(h) >= expires_ms, and a correct
voter notarises h only if T(h) <= its clock + 500 ms. The holder therefore starts to stop 1 s early: 500 ms for that lead, and
500 ms to kill the hypervisor. `stop_after_ms` takes the earlier of two deadlines, so it is safe if either assumption holds:

- *Wall clock* (`stop_deadline_ms`): expires_ms - 1 s - skew. This assumes that the holder's clock is within `skew` of every
  correct voter's and is not stepped backwards.
- *Monotonic clock*: TTL - 1 s - B after the holder sent the claim or renewal that became final at height g. One correct voter
  notarised both g and h. By its clock h came at least T(h) - T(g) - 500 ms - B after g, where B (`SPINE_BEHIND_MS_MAX`)
  bounds how far T(g) lags that clock; T(h) - T(g) >= TTL; and g came after the sending. This assumes only that clocks run at
  the right rate and that a voter's is not stepped forwards. The spine must enforce B, or a Byzantine leader could grant a
  lease that has already expired. Across a committee change the two quorums may share no voter, so voter skew counts again.
  Expiries move with a step back of spine time, and with the step that undoes it (`shift`), so neither counts in T(h) - T(g).

The holder restarts the count only when a renewal is *final*, from the time it sent that renewal.

**Transfer.** The old holder stops using a placement before it sends the transfer. The receiver must not count from when it
learns of the transfer, which may be much later. It may count from any moment known to precede the sending, such as just before
it sent the message to which the transfer responds: the argument above only needs g to come after that moment. It can then act
as soon as the transfer is final. (A Byzantine holder that sends the transfer early could equally keep using the key.) Without
such a moment, the receiver waits until its own first renewal is final.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush
from typing import Any

from formation.core.errors import UsageError
from formation.core.event.base import TTL_MS_MAX, TTL_MS_MIN
from formation.core.ids import check_label, is_vm_id
from formation.core.model.ingress import why_not_published

Fence = tuple[int, int]
"""(height, index of the operation within that height)."""

# How far spine time may lead a correct voter's clock.
SPINE_AHEAD_MS_MAX = 500
# How far spine time may lag the clock of a voter that notarises it. The spine enforces this; a view takes far less.
SPINE_BEHIND_MS_MAX = 1_000
# Time for a killed hypervisor process to exit: milliseconds, plus margin for a loaded host.
STOP_MS_MAX = 500
STOP_MARGIN_MS = SPINE_AHEAD_MS_MAX + STOP_MS_MAX
# Accounts are free and their claims never expire, so the total is limited to about 100,000 names.
NAMES_SIZE_BYTES_MAX = 32 * 1024 * 1024
_NAME_CHARGE_BYTES = 256
# The heap is rebuilt when it exceeds twice the number of leases by this many entries.
_STALE_COUNT_MAX = 1_024
_DNS_NAME_LENGTH_MAX = 253
_ACCOUNT_PREFIX = "did:key:"
_PLACEMENT = "placement"


@dataclass(frozen=True, slots=True)
class Lease:
    """A granted claim."""

    owner: str
    """NodeId or AccountId."""
    fence: Fence
    granted_ms: int
    """Spine time at the fence."""
    expires_ms: int
    """The lease expires at this consensus time; 0 means never."""
    ttl_ms: int
    """Duration that a renewal grants; 0 means permanent."""
    note: str

    def is_live(self, now_ms: int) -> bool:
        """Whether the lease is valid at this spine time."""
        return not self.expires_ms or now_ms < self.expires_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class Space:
    """The rules of one space."""

    is_of_accounts: bool
    """True if accounts own the keys, False if nodes do."""
    is_ttl_allowed: bool
    is_ttl_required: bool
    count_max: int
    """Maximum keys per owner."""
    check_key: Callable[[str], str]
    """Returns why a key is invalid, or ""."""


def stop_deadline_ms(lease: Lease, *, skew_ms: int) -> int | None:
    """Return the wall-clock time at which the holder must start to stop unless a renewal is final; None for never.

    Args:
      skew_ms: maximum difference between the holder's clock and any correct voter's.
    """
    return lease.expires_ms - STOP_MARGIN_MS - skew_ms if lease.expires_ms else None


def stop_after_ms(lease: Lease, *, sent_ms: int, skew_ms: int) -> int | None:
    """Return how long after sending its claim or renewal the holder must start to stop, by its monotonic clock.

    Zero or less means at once, and None means never.

    Args:
      lease: the lease after that operation became final.
      sent_ms: the holder's wall-clock time when it sent the operation.
      skew_ms: maximum difference between the holder's clock and any correct voter's.
    """
    deadline_ms = stop_deadline_ms(lease, skew_ms=skew_ms)
    return None if deadline_ms is None else min(lease.ttl_ms - STOP_MARGIN_MS - SPINE_BEHIND_MS_MAX, deadline_ms - sent_ms)


def claim_id(space: str, key: str) -> str:
    """Return a claim's record id, `SPACE/KEY`."""
    return f"{space}/{key}"


class Claims:
    """Final-state section with all claims, by `SPACE/KEY`. Mutating methods return a void reason, or "" on success."""

    __slots__ = ("_ended", "_heap", "_known_ms", "_leases", "_names_bytes", "_owned", "_queued", "_renewed", "dirty", "moved")

    name = "claim"

    def __init__(self) -> None:
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.moved: set[str] = set()
        """VMs whose placement changed or was renewed since the caller last cleared this set."""
        self._leases: dict[str, Lease] = {}
        self._names_bytes = 0
        """Total size of the claims held by accounts."""
        self._owned: dict[tuple[str, str], set[str]] = {}
        """(space, owner) -> keys, including expired ones that are not removed yet."""
        # (expires_ms, id): one valid entry per expiring lease, at or before its true expiry. A renewal leaves the heap alone,
        # and the entry is requeued when popped, so frequent renewals cost no memory.
        self._heap: list[tuple[int, str]] = []
        self._queued: dict[str, int] = {}
        """Id -> expires_ms of its valid heap entry."""
        # Results of scans over an owner's leases, valid for one spine time. Without this cache, any member could write a block
        # of such operations that takes each replica half a minute.
        self._known_ms = 0
        self._renewed: set[tuple[str, str]] = set()
        """(space, owner) pairs that already renewed all their leases."""
        self._ended: dict[tuple[str, str], int] = {}
        """(space, owner) -> number of expired leases not yet removed; only for owners at their limit."""

    def claim(self, space: str, key: str, owner: str, *, ttl_ms: int, note: str, fence: Fence, now_ms: int) -> str:
        """Claim a key, or renew it if the owner already holds it."""
        void = _void_claim(space, key, owner, ttl_ms)
        if void:
            return void
        held = self.holder(space, key, now_ms)
        if SPACES[space].is_of_accounts:
            growth = _charge_of(note) - (0 if held is None else _charge_of(held.note))
            if growth > 0 and self._names_bytes + growth > NAMES_SIZE_BYTES_MAX:
                return "the cluster's storage limit for names is reached"
        expires_ms = now_ms + ttl_ms if ttl_ms else 0
        if held is None:
            void = self._void_count(space, owner, now_ms)
            if not void:
                self._put(space, key, Lease(owner, fence, now_ms, expires_ms, ttl_ms, note))
            return void
        if held.owner != owner:
            return f"held by {held.owner} since height {held.fence[0]}"
        self._put(
            space, key, replace(held, expires_ms=expires_ms and max(held.expires_ms, expires_ms), ttl_ms=ttl_ms, note=note)
        )
        return ""

    def renew(self, space: str, key: str, owner: str, *, now_ms: int) -> str:
        """Renew one lease, or all of the owner's leases in the space if `key` is empty."""
        if space not in SPACES:
            return _no_space(space)
        if not key:
            return self._renew_all(space, owner, now_ms)
        void, one = self._held_by(space, key, owner, now_ms)
        if one is not None:
            self._renew(space, key, one, now_ms)
        return void

    def transfer(self, space: str, key: str, owner: str, *, to: str, fence: Fence, now_ms: int) -> str:
        """Transfer a key to another owner."""
        void, lease = self._held_by(space, key, owner, now_ms)
        if lease is None:
            return void
        if to == owner:
            return "cannot transfer a claim to its current holder"
        void = _void_owner(space, to) or self._void_count(space, to, now_ms)
        if not void:
            assert fence > lease.fence
            expires_ms = now_ms + lease.ttl_ms if lease.ttl_ms else 0
            self._put(space, key, Lease(to, fence, now_ms, expires_ms, lease.ttl_ms, lease.note))
        return void

    def release(self, space: str, key: str, owner: str, *, now_ms: int) -> str:
        """Release a key."""
        void, lease = self._held_by(space, key, owner, now_ms)
        if lease is not None:
            self._drop(space, key)
        return void

    def expire(self, now_ms: int, count_max: int) -> tuple[tuple[str, Lease], ...]:
        """Remove up to `count_max` expired leases, earliest first, and return them as (id, lease).

        Called once per height, with the same limit on every replica. Expired leases that remain have no effect.
        """
        ended: list[tuple[str, Lease]] = []
        while self._heap and self._heap[0][0] <= now_ms and len(ended) < count_max:
            expires_ms, identity = heappop(self._heap)
            if self._queued.get(identity) != expires_ms:
                continue
            del self._queued[identity]
            lease = self._leases.get(identity)
            if lease is None or not lease.expires_ms:
                continue
            # Requeue at the true expiry, so that a limited sweep does not depend on when entries were pushed.
            if lease.expires_ms > expires_ms:
                self._queue(identity, lease.expires_ms)
                continue
            ended.append((identity, lease))
            self._drop(*_split(identity))
        return tuple(ended)

    def shift(self, now_ms: int, *, step_ms: int) -> None:
        """Move all expiries by a step that spine time has made, so that each lease keeps its remaining time."""
        self._forget_known(now_ms)
        for identity, lease in list(self._leases.items()):
            if lease.expires_ms:
                self._put(*_split(identity), replace(lease, expires_ms=max(1, lease.expires_ms + step_ms)))

    def holder(self, space: str, key: str, now_ms: int) -> Lease | None:
        """Return the key's live lease at this spine time, if any."""
        lease = self._leases.get(claim_id(space, key))
        return lease if lease is not None and lease.is_live(now_ms) else None

    def of_owner(self, space: str, owner: str, now_ms: int) -> tuple[tuple[str, Lease], ...]:
        """Return the owner's live (key, lease) pairs in a space, sorted by key."""
        keys = sorted(self._owned.get((space, owner), ()))
        leases = ((key, self._leases[claim_id(space, key)]) for key in keys)
        return tuple((key, lease) for key, lease in leases if lease.is_live(now_ms))

    def ids(self) -> Iterable[str]:
        """Return all claim ids, including expired ones that are not removed yet."""
        return self._leases.keys()

    def dump(self, identity: str) -> list[Any] | None:
        """Return [owner, height, index, granted_ms, expires_ms, ttl_ms, note], or None for an unknown id."""
        lease = self._leases.get(identity)
        if lease is None:
            return None
        return [lease.owner, *lease.fence, lease.granted_ms, lease.expires_ms, lease.ttl_ms, lease.note]

    def load(self, identity: str, value: list[Any]) -> None:
        """Load a value produced by `dump`."""
        owner, height, index, granted_ms, expires_ms, ttl_ms, note = value
        space, key = _split(identity)
        if identity in self._leases:
            self._drop(space, key)
        self._put(space, key, Lease(owner, (height, index), granted_ms, expires_ms, ttl_ms, note))

    def _held_by(self, space: str, key: str, owner: str, now_ms: int) -> tuple[str, Lease | None]:
        if space not in SPACES:
            return _no_space(space), None
        lease = self.holder(space, key, now_ms)
        if lease is None:
            return "nobody holds this key", None
        if lease.owner != owner:
            return f"not the holder: held by {lease.owner} since height {lease.fence[0]}", None
        return "", lease

    def _void_count(self, space: str, owner: str, now_ms: int) -> str:
        """Return a void reason if the owner is at the space's key limit, else ""."""
        limit, at = SPACES[space].count_max, (space, owner)
        self._forget_known(now_ms)
        held_count = len(self._owned.get(at, ()))
        # The sets include expired leases. Count those only when the limit appears to be reached.
        if held_count >= limit and at not in self._ended:
            self._ended[at] = held_count - len(self.of_owner(space, owner, now_ms))
        return (
            ""
            if held_count - self._ended.get(at, 0) < limit
            else f"the owner has reached the limit of {limit} claims in {space}"
        )

    def _note_over(self, space: str, lease: Lease) -> None:
        """Update the cached count of expired leases when this lease is replaced or dropped."""
        at = (space, lease.owner)
        if at in self._ended and not lease.is_live(self._known_ms):
            self._ended[at] -= 1

    def _forget_known(self, now_ms: int) -> None:
        if now_ms != self._known_ms:
            self._known_ms = now_ms
            self._renewed.clear()
            self._ended.clear()

    def _renew_all(self, space: str, owner: str, now_ms: int) -> str:
        at = (space, owner)
        self._forget_known(now_ms)
        if at in self._renewed:
            # Leases acquired since then have a full TTL, but the owner may have released them all.
            keys = self._owned.get(at, ())
            is_held = any(self._leases[claim_id(space, key)].is_live(now_ms) for key in keys)
        else:
            held = self.of_owner(space, owner, now_ms)
            for key, lease in held:
                self._renew(space, key, lease, now_ms)
            is_held = bool(held)
            if is_held:
                self._renewed.add(at)
        return "" if is_held else f"the owner holds no claims in {space}"

    def _renew(self, space: str, key: str, lease: Lease, now_ms: int) -> None:
        if lease.expires_ms:
            self._put(space, key, replace(lease, expires_ms=max(lease.expires_ms, now_ms + lease.ttl_ms)))

    def _put(self, space: str, key: str, lease: Lease) -> None:
        identity = claim_id(space, key)
        before = self._leases.get(identity)
        assert before is None or before.fence <= lease.fence
        if before is None or before.owner != lease.owner:
            if before is not None:
                assert before.fence < lease.fence
                self._drop(space, key)
            self._owned.setdefault((space, lease.owner), set()).add(key)
        else:
            self._note_over(space, before)
        if SPACES[space].is_of_accounts:
            replaced = self._leases.get(identity)
            self._names_bytes += _charge_of(lease.note) - (0 if replaced is None else _charge_of(replaced.note))
        self._leases[identity] = lease
        self.dirty.add(identity)
        if space == _PLACEMENT:
            self.moved.add(key)
        if lease.expires_ms and self._queued.get(identity, lease.expires_ms + 1) > lease.expires_ms:
            self._queue(identity, lease.expires_ms)

    def _drop(self, space: str, key: str) -> None:
        identity = claim_id(space, key)
        lease = self._leases.pop(identity)
        if space == _PLACEMENT:
            self.moved.add(key)
        self._note_over(space, lease)
        if SPACES[space].is_of_accounts:
            self._names_bytes -= _charge_of(lease.note)
        keys = self._owned[(space, lease.owner)]
        keys.discard(key)
        if not keys:
            del self._owned[(space, lease.owner)]
        self.dirty.add(identity)

    def _queue(self, identity: str, expires_ms: int) -> None:
        self._queued[identity] = expires_ms
        heappush(self._heap, (expires_ms, identity))
        if len(self._heap) > 2 * len(self._leases) + _STALE_COUNT_MAX:
            self._queued = {each: lease.expires_ms for each, lease in self._leases.items() if lease.expires_ms}
            self._heap = [(end_ms, each) for each, end_ms in self._queued.items()]
            heapify(self._heap)


def _charge_of(note: str) -> int:
    return _NAME_CHARGE_BYTES + len(note.encode())


def _split(identity: str) -> tuple[str, str]:
    space, _, key = identity.partition("/")
    return space, key


def _no_space(space: str) -> str:
    return f"unknown claim space {space[:32]!r}"


def _void_claim(space: str, key: str, owner: str, ttl_ms: int) -> str:
    """Return why this claim is invalid regardless of state, or ""."""
    rules = SPACES.get(space)
    if rules is None:
        return _no_space(space)
    void = _void_owner(space, owner) or rules.check_key(key)
    if void:
        return void
    if not ttl_ms:
        return f"{space} needs a time to live" if rules.is_ttl_required else ""
    if not rules.is_ttl_allowed:
        return f"claims in {space} are permanent and take no time to live"
    return "" if TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX else f"the time to live must be {TTL_MS_MIN} to {TTL_MS_MAX} ms"


def _void_owner(space: str, owner: str) -> str:
    is_of_accounts = SPACES[space].is_of_accounts
    if owner.startswith(_ACCOUNT_PREFIX) == is_of_accounts:
        return ""
    return f"only {'an account' if is_of_accounts else 'a node'} may hold a key of {space}"


def _check_vm_id(key: str) -> str:
    return "" if is_vm_id(key) else "not a VM id"


def _check_label(key: str) -> str:
    try:
        check_label(key, what="key")
    except UsageError as exc:
        return exc.message
    return ""


def _check_dns_name(key: str) -> str:
    if len(key) > _DNS_NAME_LENGTH_MAX:
        return f"a DNS name has at most {_DNS_NAME_LENGTH_MAX} characters"
    return next(filter(None, map(_check_label, key.split("."))), "")


def _check_ipv4(key: str) -> str:
    parts = key.split(".")
    is_canonical = (
        len(key) <= 15
        and len(parts) == 4
        and all(part.isascii() and part.isdigit() and str(int(part)) == part and int(part) <= 255 for part in parts)
    )
    return "" if is_canonical else "not an IPv4 address"


SPACES: dict[str, Space] = {
    # Ten times the VMs that the largest hosts run. Bounds the work of renewing all leases.
    "placement": Space(
        is_of_accounts=False, is_ttl_allowed=True, is_ttl_required=True, count_max=4_096, check_key=_check_vm_id
    ),
    # One handle per account, so that nobody collects the short ones.
    "handle": Space(is_of_accounts=True, is_ttl_allowed=False, is_ttl_required=False, count_max=1, check_key=_check_label),
    # Enough for the services of one account; global names are scarce.
    "name": Space(is_of_accounts=True, is_ttl_allowed=False, is_ttl_required=False, count_max=256, check_key=_check_dns_name),
    # A /24, which one node could route as a single prefix.
    "address": Space(is_of_accounts=False, is_ttl_allowed=True, is_ttl_required=False, count_max=256, check_key=_check_ipv4),
    # One seat per node.
    "seat": Space(is_of_accounts=False, is_ttl_allowed=False, is_ttl_required=False, count_max=1, check_key=_check_label),
    # Each claim is an entry in every ingress node's routing table.
    "ingress": Space(
        is_of_accounts=True, is_ttl_allowed=False, is_ttl_required=False, count_max=64, check_key=why_not_published
    ),
}

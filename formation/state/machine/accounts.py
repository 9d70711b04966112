"""Accounts and authorisation. The same check runs at the API, on certified operations and in the final order.

Rules:
1. `Accounts.authorise` reads only final state, so every replica settles a race between a use and a revocation the same way.
   A certified class-C operation is void when final only if a revocation of its actor (key rotation, end of a delegation or
   grant, transfer, deletion) was ordered before it, or if another copy of its intent already took effect.
2. An account id is its first key (did:key); no registration is needed. That key signs until it is rotated. Rotation ends all
   delegations, because a thief of the old key may have created some.
3. The recovery key can only rotate the signing key and replace or remove itself. The signing key cannot replace it, or a
   stolen signing key would take the account permanently. The two keys always differ.
4. An object has one owner, who grants roles to other accounts; a transfer ends all grants. A transfer needs
   `owner.transferred` from the owner and then from the receiver, because a VM pushed into an account would reach that
   account's private network and secrets.
5. A delegation lets one node write chosen verbs on chosen objects for an account until it expires in spine time. A newer
   delegation to the same node replaces it. Changes to keys, roles and delegations cannot be delegated (`Event.is_delegable`).
6. An intent takes effect at most once (`Intents`).

A node's own events are checked by id (SELF) or by a callback (VOTER). A status (HOLDER) needs no check: it is stored under the
node that wrote it, and readers use only the lease holder's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import heappop, heappush
from typing import Any

from formation.core.errors import UsageError
from formation.core.event import (
    AccountKeyRotated,
    AccountRecoverySet,
    DelegationGiven,
    DelegationRevoked,
    Event,
    GrantGiven,
    GrantRevoked,
    OwnershipTransferred,
    RecordKind,
    Writer,
)
from formation.core.grants import Role
from formation.core.ids import public_key_of_account
from formation.core.intent import LIFETIME_MS

# Per account: twice the largest committee, and a record of at most 200 KiB.
DELEGATION_COUNT_MAX = 64
# Accounts with a role on one VM. A larger group should share an account.
GRANT_COUNT_MAX = 64
# Accounts are free and these records count against no quota, so they have cluster-wide limits: one for delegations and roles,
# and a higher one that also leaves space for rotated keys (300,000 accounts).
PERMISSIONS_SIZE_BYTES_MAX = 32 * 1024 * 1024
KEYS_SIZE_BYTES_MAX = 64 * 1024 * 1024
_ACCOUNT_CHARGE_BYTES = 192
_PERMISSION_CHARGE_BYTES = 128
# A forgotten delegation expires by itself, and yearly renewal is no burden.
DELEGATION_MS_MAX = 366 * 24 * 3600 * 1000
# How long after an intent expires its certified operation may still become final. That normally takes a second or two; a longer
# consensus stall voids it. Equal to the intent lifetime, so the replay table at most doubles.
INTENT_FINAL_MS_MAX = LIFETIME_MS
# Each intent takes 600 bytes on every node for half an hour; this allows a sustained 600 per second. Busier writers use a
# delegation, which needs no replay entry.
INTENT_COUNT_MAX = 1 << 20
# Accounts active at once in one cluster. Decoding base58 is ten times slower than a cache hit.
_KEY_CACHE_COUNT_MAX = 8_192

ALREADY_APPLIED = "the intent took effect already"
"""Void reason for a duplicate intent. Callers treat it as success."""
FULL = "the cluster's storage limit for keys, delegations and roles is reached"
NOT_CURRENT_KEY = "signed by a key that is not the account's current key"
OTHER_OBJECTS = "the delegation does not cover this object"
# Enum members are looked up once, not per operation.
_ACCOUNT, _ANY, _SELF, _VOTER = Writer.ACCOUNT, Writer.ANY, Writer.SELF, Writer.VOTER
_RECORD_ACCOUNT, _RECORD_VALUE = RecordKind.ACCOUNT, RecordKind.VALUE


@dataclass(slots=True, kw_only=True)
class Actor:
    """The author of an operation. Can be reused for consecutive operations by one writer."""

    node_id: str
    """The block's author; at the API, the node that would write the block."""
    account_id: str = ""
    """Empty if the node writes on its own behalf."""
    key: bytes = b""
    """32-byte key that signed the intent (the caller verified the signature); empty under a delegation."""
    is_delegated: bool = False
    """The node writes on the account's behalf, without the account's signature."""


@dataclass(frozen=True, slots=True)
class Delegation:
    """What a node may write on an account's behalf."""

    verbs: frozenset[str]
    prefix: str
    expires_ms: int

    @property
    def size_bytes(self) -> int:
        """Approximate stored size."""
        return _PERMISSION_CHARGE_BYTES + len(self.prefix.encode()) + sum(2 + len(verb.encode()) for verb in self.verbs)


@dataclass(slots=True)
class _Account:
    """State of an account that differs from the default implied by its id."""

    key: bytes
    recovery_key: bytes = b""
    delegations: dict[str, Delegation] = field(default_factory=dict)
    """Maps a node's id to the delegation that the account has given it."""
    kept_bytes: int = 0
    """Size counted against the cluster-wide limit."""


@dataclass(slots=True)
class _Object:
    owner: str
    grants: dict[str, Role] = field(default_factory=dict)
    heir: str = ""
    """The account to which the object is offered."""


class Accounts:
    """Final-state section with each account's keys and delegations, and each object's owner and grants.

    Ids are `account/ACCOUNT_ID` and `object/OBJECT_ID`. Mutating methods return a void reason, or "" on success.
    """

    __slots__ = ("_accounts", "_is_voter", "_kept_bytes", "_objects", "dirty", "on_new_key")

    name = "account"

    def __init__(self, *, is_voter: Callable[[str], bool]) -> None:
        """`is_voter` tells whether a node is in the current committee, according to the same final state."""
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.on_new_key: Callable[[str], None] = lambda _account_id: None
        """Ends whatever else an account's former signing key has authorised."""
        self._is_voter = is_voter
        self._accounts: dict[str, _Account] = {}
        self._kept_bytes = 0
        """Approximate size of all accounts and grants."""
        self._objects: dict[str, _Object] = {}

    def authorise(self, actor: Actor, event: Event | type[Event], object_id: str, now_ms: int) -> str:
        """Return why the actor may not write this event at spine time `now_ms`, or "" if it may.

        The caller checks that `object_id` has the right form for the event.
        """
        writer = event.writer
        account_id = actor.account_id
        if not account_id:
            if writer is _ACCOUNT:
                return "this operation must be authorised by an account"
            if writer is _SELF and object_id != actor.node_id:
                return "a node can only write its own record"
            if writer is _VOTER and not self._is_voter(actor.node_id):
                return "not a voter"
            return ""
        if writer is not _ACCOUNT and writer is not _ANY:
            return "only a node can write this event, not an account"
        if actor.is_delegated:
            void, prefix = self.delegated_prefix(account_id, actor.node_id, event, now_ms)
            void = void or ("" if object_id.startswith(prefix) else OTHER_OBJECTS)
        else:
            void = _void_key(self._accounts.get(account_id), account_id, actor.key, event)
        if void or writer is _ANY:
            return void
        if event.role is not None:
            if event.verb == OwnershipTransferred.verb and self.heir_of(object_id) == account_id:
                return ""
            return self._void_role(account_id, event.role, object_id)
        record = event.record
        if record is _RECORD_VALUE:
            # An account id contains no slash, so the first slash ends it.
            is_own = object_id.startswith(account_id) and 0 < object_id.find("/") == len(account_id) < len(object_id) - 1
            return "" if is_own else "an account can only write values whose id begins with its own account id"
        if record is _RECORD_ACCOUNT:
            return "" if object_id == account_id else "an account can only write its own record"
        return self._void_made(account_id, object_id)

    def delegated_prefix(self, account_id: str, node_id: str, event: Event | type[Event], now_ms: int) -> tuple[str, str]:
        """Check whether the account has delegated this kind of event to the node at spine time `now_ms`.

        Returns:
          (void reason or "", the prefix that object ids must have). The result can be reused until an account changes.
        """
        account = self._accounts.get(account_id)
        given = None if account is None else account.delegations.get(node_id)
        if given is None:
            return "the account has not delegated anything to this node", ""
        if now_ms >= given.expires_ms:
            return "the delegation has expired", ""
        if not event.is_delegable or event.verb not in given.verbs:
            return f"{event.verb} is not delegated to this node", ""
        return "", given.prefix

    def apply(self, account_id: str, event: Event, object_id: str, now_ms: int) -> str:
        """Apply an event that `authorise` allowed. Events of other sections are ignored."""
        match event:
            case AccountKeyRotated():
                return self.rotate(account_id, event.new_key)
            case AccountRecoverySet():
                return self.set_recovery(account_id, event.recovery_key)
            case DelegationGiven():
                given = Delegation(frozenset(event.verbs), event.prefix, event.expires_ms)
                return self.delegate(account_id, event.node_id, given, now_ms)
            case DelegationRevoked():
                return self.end_delegation(account_id, event.node_id)
            case GrantGiven():
                return self.grant(object_id, event.account, Role(event.level))
            case GrantRevoked():
                return self.revoke(object_id, event.account)
            case OwnershipTransferred():
                return self.transfer(object_id, event.to, by=account_id)
        return ""

    def key_in_force(self, account_id: str) -> bytes:
        """Return the account's current 32-byte signing key; empty for an invalid account id."""
        account = self._accounts.get(account_id)
        return _first_key(account_id) if account is None else account.key

    def recovery_key(self, account_id: str) -> bytes:
        """Return the 32-byte recovery key; empty if there is none."""
        account = self._accounts.get(account_id)
        return b"" if account is None else account.recovery_key

    def keys_of(self, account_id: str) -> tuple[bytes, ...]:
        """Return the signing key, followed by the recovery key if there is one."""
        return tuple(filter(None, (self.key_in_force(account_id), self.recovery_key(account_id))))

    def delegations(self, account_id: str) -> tuple[tuple[str, Delegation], ...]:
        """Return (node id, delegation) pairs, sorted. Expired ones stay until their slot is needed."""
        account = self._accounts.get(account_id)
        return () if account is None else tuple(sorted(account.delegations.items()))

    def owner_of(self, object_id: str) -> str:
        """Return the object's owner; empty if the object does not exist."""
        known = self._objects.get(object_id)
        return "" if known is None else known.owner

    def heir_of(self, object_id: str) -> str:
        """Return the account to which the object is offered; empty if none."""
        known = self._objects.get(object_id)
        return "" if known is None else known.heir

    def role_of(self, object_id: str, account_id: str) -> Role | None:
        """Return the account's role on the object."""
        known = self._objects.get(object_id)
        if known is None:
            return None
        return Role.OWNER if known.owner == account_id else known.grants.get(account_id)

    def grants(self, object_id: str) -> tuple[tuple[str, Role], ...]:
        """Return sorted (account, role) pairs, excluding the owner."""
        known = self._objects.get(object_id)
        return () if known is None else tuple(sorted(known.grants.items()))

    def own(self, object_id: str, account_id: str) -> str:
        """Record that the account created the object."""
        void = self._void_made(account_id, object_id)
        if not void and object_id not in self._objects:
            self._objects[object_id] = _Object(account_id)
            self.dirty.add(_object_item(object_id))
        return void

    def disown(self, object_id: str) -> None:
        """Forget an object and its grants."""
        known = self._objects.pop(object_id, None)
        if known is not None:
            self._kept_bytes -= _PERMISSION_CHARGE_BYTES * len(known.grants)
            self.dirty.add(_object_item(object_id))

    def rotate(self, account_id: str, new_key: bytes) -> str:
        """Replace the signing key and end all of the account's delegations."""
        if new_key == self.key_in_force(account_id):
            return "that key is already the signing key"
        if new_key == self.recovery_key(account_id):
            return "the recovery key must differ from the signing key"
        if self._is_full_for(account_id):
            return FULL
        account = self._account(account_id)
        account.key = new_key
        account.delegations.clear()
        self.on_new_key(account_id)
        self._settle(account_id, account)
        return ""

    def set_recovery(self, account_id: str, recovery_key: bytes) -> str:
        """Set the recovery key (32 bytes), or remove it (empty)."""
        if len(recovery_key) not in (0, 32):
            return "a key must be 32 bytes long"
        if recovery_key == self.key_in_force(account_id):
            return "the recovery key must differ from the signing key"
        if self._is_full_for(account_id):
            return FULL
        account = self._account(account_id)
        account.recovery_key = recovery_key
        self._settle(account_id, account)
        return ""

    def has_own_keys(self, account_id: str) -> bool:
        """Whether the account has a rotated key or a recovery key in this cluster."""
        account = self._accounts.get(account_id)
        return account is not None and (bool(account.recovery_key) or account.key != _first_key(account_id))

    def adopt(self, account_id: str, *, key: bytes, recovery_key: bytes) -> None:
        """Set the keys imported from the root cell. An empty key means the account's first key."""
        account = self._account(account_id)
        key = key or _first_key(account_id)
        if account.key != key:
            account.delegations.clear()
            self.on_new_key(account_id)
        account.key, account.recovery_key = key, recovery_key
        self._settle(account_id, account)

    def delegate(self, account_id: str, node_id: str, given: Delegation, now_ms: int) -> str:
        """Give a node a delegation, replacing its previous one."""
        if given.expires_ms <= now_ms:
            return "the delegation's expiry time is in the past"
        if given.expires_ms > now_ms + DELEGATION_MS_MAX:
            return f"a delegation lasts at most {DELEGATION_MS_MAX} ms"
        account = self._account(account_id)
        held = account.delegations
        growth = given.size_bytes - (held[node_id].size_bytes if node_id in held else 0)
        if growth > 0 and self._kept_bytes + growth > PERMISSIONS_SIZE_BYTES_MAX:
            return FULL
        if node_id not in held and len(held) >= DELEGATION_COUNT_MAX:
            for ended in [each for each, old in held.items() if old.expires_ms <= now_ms]:
                del held[ended]
            if len(held) >= DELEGATION_COUNT_MAX:
                return f"the account has reached the limit of {DELEGATION_COUNT_MAX} delegations"
        held[node_id] = given
        self._settle(account_id, account)
        return ""

    def end_delegation(self, account_id: str, node_id: str) -> str:
        """Revoke a node's delegation."""
        account = self._accounts.get(account_id)
        if account is None or account.delegations.pop(node_id, None) is None:
            return "no delegation to this node"
        self._settle(account_id, account)
        return ""

    def grant(self, object_id: str, account_id: str, role: Role) -> str:
        """Give an account a role, replacing its previous one."""
        assert role is not Role.OWNER
        known = self._objects.get(object_id)
        if known is None:
            return "no such object"
        if account_id == known.owner:
            return "cannot grant a role to the owner"
        if not _first_key(account_id):
            return "not an account id"
        if account_id not in known.grants and len(known.grants) >= GRANT_COUNT_MAX:
            return f"the object has reached the limit of {GRANT_COUNT_MAX} accounts with a role"
        if account_id not in known.grants:
            if self._kept_bytes + _PERMISSION_CHARGE_BYTES > PERMISSIONS_SIZE_BYTES_MAX:
                return FULL
            self._kept_bytes += _PERMISSION_CHARGE_BYTES
        known.grants[account_id] = role
        self.dirty.add(_object_item(object_id))
        return ""

    def revoke(self, object_id: str, account_id: str) -> str:
        """Revoke an account's role."""
        known = self._objects.get(object_id)
        if known is None or known.grants.pop(account_id, None) is None:
            return "the account has no role on this object"
        self._kept_bytes -= _PERMISSION_CHARGE_BYTES
        self.dirty.add(_object_item(object_id))
        return ""

    def transfer(self, object_id: str, to: str, *, by: str) -> str:
        """Offer an object (by the owner), withdraw the offer (by offering it to oneself), or accept it (by the receiver).

        Accepting ends all grants on the object.
        """
        known = self._objects.get(object_id)
        if known is None:
            return "no such object"
        if by == known.owner:
            # An object owned by an invalid id could never be deleted.
            if not _first_key(to):
                return "not an account id"
            if to == known.owner and not known.heir:
                return "the account already owns this object"
            known.heir = "" if to == known.owner else to
        elif by == to == known.heir:
            known.owner, known.heir = to, ""
            self._kept_bytes -= _PERMISSION_CHARGE_BYTES * len(known.grants)
            known.grants.clear()
        else:
            return "only the owner can offer this object to another account"
        self.dirty.add(_object_item(object_id))
        return ""

    def withdraw(self, object_id: str) -> None:
        """Withdraw any offer of the object."""
        known = self._objects.get(object_id)
        if known is not None and known.heir:
            known.heir = ""
            self.dirty.add(_object_item(object_id))

    def ids(self) -> Iterable[str]:
        """Yield the ids of all stored accounts and objects."""
        yield from map(_account_item, self._accounts)
        yield from map(_object_item, self._objects)

    def dump(self, identity: str) -> list[Any] | None:
        """Return an account as [key, recovery key, [[node, [verb…], prefix, expires_ms]…]].

        An object is [owner, [[account, role]…], account it is offered to].
        """
        kind, _, name = identity.partition("/")
        if kind == "account":
            account = self._accounts.get(name)
            if account is None:
                return None
            given = [[node, sorted(d.verbs), d.prefix, d.expires_ms] for node, d in sorted(account.delegations.items())]
            return [account.key, account.recovery_key, given]
        known = self._objects.get(name)
        if known is None:
            return None
        grants = [[each, int(role)] for each, role in sorted(known.grants.items())]
        return [known.owner, grants, known.heir]

    def load(self, identity: str, value: list[Any]) -> None:
        """Load a value produced by `dump`."""
        kind, _, name = identity.partition("/")
        self.dirty.add(identity)
        if kind == "account":
            key, recovery_key, given = value
            delegations = {node: Delegation(frozenset(verbs), prefix, end_ms) for node, verbs, prefix, end_ms in given}
            kept_bytes = self._account(name).kept_bytes
            self._accounts[name] = account = _Account(key, recovery_key, delegations, kept_bytes)
            self._count(account)
        else:
            owner, grants, heir = value
            self._kept_bytes += _PERMISSION_CHARGE_BYTES * (len(grants) - len(self.grants(name)))
            self._objects[name] = _Object(owner, {each: Role(role) for each, role in grants}, heir)

    def _account(self, account_id: str) -> _Account:
        return self._accounts.get(account_id) or _Account(_first_key(account_id))

    def _settle(self, account_id: str, account: _Account) -> None:
        """Store an account only while it differs from the default, so that equal states encode to equal bytes."""
        if account.delegations or account.recovery_key or account.key != _first_key(account_id):
            self._accounts[account_id] = account
            self._count(account)
        elif self._accounts.pop(account_id, None) is not None:
            self._kept_bytes -= account.kept_bytes
        self.dirty.add(_account_item(account_id))

    def _count(self, account: _Account) -> None:
        size_bytes = _ACCOUNT_CHARGE_BYTES + sum(given.size_bytes for given in account.delegations.values())
        self._kept_bytes += size_bytes - account.kept_bytes
        account.kept_bytes = size_bytes

    def _is_full_for(self, account_id: str) -> bool:
        """Whether storing one more account would exceed the size limit."""
        return account_id not in self._accounts and self._kept_bytes + _ACCOUNT_CHARGE_BYTES > KEYS_SIZE_BYTES_MAX

    def _void_role(self, account_id: str, role: Role, object_id: str) -> str:
        known = self._objects.get(object_id)
        if known is None:
            return "no such object"
        if known.owner == account_id:
            return ""
        held = known.grants.get(account_id)
        if held is not None and held >= role:
            return ""
        return f"needs the role {role.name.lower()} on this object"

    def _void_made(self, account_id: str, object_id: str) -> str:
        known = self._objects.get(object_id)
        return "" if known is None or known.owner == account_id else "the object belongs to another account"


class Intents:
    """Final-state section that prevents replay: the intents that took effect, by hex digest.

    An intent is remembered until spine time passes `expires_ms + INTENT_FINAL_MS_MAX`, and is rejected as too old after that.
    So it takes effect at most once, without relying on the block's timestamp, which the author chooses. If spine time
    steps back to the lifetime of a forgotten intent, that no longer holds (see `time_steps`).

    The caller may pass the time of the *previous* height, so that operations certified before a consensus outage are
    checked against the time before the outage.
    """

    __slots__ = ("_heap", "_seen", "dirty")

    name = "intent"

    def __init__(self) -> None:
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self._seen: dict[bytes, int] = {}
        """Digest -> expires_ms."""
        self._heap: list[tuple[int, bytes]] = []

    def has_acted(self, digest: bytes) -> bool:
        """Whether an intent has taken effect, as far as that is remembered."""
        return digest in self._seen

    def check(self, digest: bytes, expires_ms: int, now_ms: int) -> str:
        """Return why the intent can no longer take effect, or "" if it can."""
        if digest in self._seen:
            return ALREADY_APPLIED
        if len(self._seen) >= INTENT_COUNT_MAX:
            return "too many intents in the last half hour: the cluster's replay protection table is full"
        return "the intent expired too long ago" if now_ms > expires_ms + INTENT_FINAL_MS_MAX else ""

    def take(self, digest: bytes, expires_ms: int, now_ms: int) -> str:
        """Record that an authorised intent (32-byte digest) takes effect. Return a void reason, or "" on success."""
        void = self.check(digest, expires_ms, now_ms)
        if not void:
            self._put(digest, expires_ms)
        return void

    def forget(self, now_ms: int, count_max: int) -> int:
        """Forget up to `count_max` intents that are too old to be accepted, oldest first, and return how many.

        Called once per height, with the same limit on every replica.
        """
        count = 0
        while self._heap and count < count_max and self._heap[0][0] + INTENT_FINAL_MS_MAX < now_ms:
            expires_ms, digest = heappop(self._heap)
            # Loading a known digest leaves two heap entries.
            if self._seen.get(digest) == expires_ms:
                del self._seen[digest]
                self.dirty.add(digest.hex())
                count += 1
        return count

    def ids(self) -> Iterable[str]:
        """Return the digests in hex."""
        return (digest.hex() for digest in self._seen)

    def dump(self, identity: str) -> int | None:
        """Return the intent's `expires_ms`; None if it is unknown or forgotten."""
        return self._seen.get(bytes.fromhex(identity))

    def load(self, identity: str, value: int) -> None:
        """Load a value produced by `dump`."""
        self._put(bytes.fromhex(identity), value)

    def _put(self, digest: bytes, expires_ms: int) -> None:
        self._seen[digest] = expires_ms
        heappush(self._heap, (expires_ms, digest))
        self.dirty.add(digest.hex())


def _void_key(account: _Account | None, account_id: str, key: bytes, event: Event | type[Event]) -> str:
    in_force = _first_key(account_id) if account is None else account.key
    recovery_key = b"" if account is None else account.recovery_key
    verb = event.verb
    if key == in_force and key:
        if recovery_key and verb == AccountRecoverySet.verb:
            return "only the recovery key can replace the recovery key"
        return ""
    if key == recovery_key and key:
        if verb in (AccountKeyRotated.verb, AccountRecoverySet.verb):
            return ""
        return "the recovery key may only rotate the signing key or replace itself"
    return NOT_CURRENT_KEY


@lru_cache(_KEY_CACHE_COUNT_MAX)
def _first_key(account_id: str) -> bytes:
    """Return the key encoded in an account id; empty if the id is invalid."""
    try:
        return public_key_of_account(account_id)
    except UsageError:
        return b""


def _account_item(account_id: str) -> str:
    return f"account/{account_id}"


def _object_item(object_id: str) -> str:
    return f"object/{object_id}"

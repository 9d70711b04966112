"""A cell's link to its root cell, and the account keys imported from there.

Accounts and global names live in the root. Names are read there on demand. Keys must be copied, because a cell checks every
intent's signature in its own final order without querying anyone. Rules, applied in final order:

1. A quorum of voters chooses the root by submitting the same manifest (`root.named`). The choice is permanent, since another
   root could have other keys for the same accounts. Submitting it again updates `servers` and, by `links`, the committee.
2. `account.imported` carries a proof of the root's item `account/ACCOUNT_ID`, so any writer may submit it. It sets the
   account's signing and recovery keys. Proof that the item is absent restores the account's first key.
3. The proof's height must exceed that of the account's last import, so an old proof cannot restore a rotated key. Its age is
   not limited: an idle root makes no checkpoints, and an old first import is no worse than none.
4. In a cell with a root, key rotation and recovery key changes are void, since changes in two places could not be merged.
   Imports are void for an account that changed its keys in the cell before the root was set, or a thief of the first key
   could take the account over through the root.
5. An import that changes the key ends the account's delegations, like a rotation. The root's delegations are not imported,
   because they name the root's nodes.
6. The link remembers the newest proven root committee. Older links are skipped, and an older epoch's certificate is void.

An import costs each replica at most 16 links and one certificate, of up to 21 signatures each, and must fit in a 64 KiB
operation. If the root's proposal or bucket is too large for that, the import must wait for the root's next checkpoint. The old
key stays valid in a cell until the import, so after a theft, rotate and then import in every cell at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from formation.core.codec import Verify, decode, encode, sha256
from formation.core.errors import DecodeError
from formation.core.event import AccountImported, RootNamed
from formation.core.event.state import Seat
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, NetworkId
from formation.core.manifest import Manifest, parse_manifest
from formation.state.cell_proof import prove
from formation.state.consensus.membership import dump_seats, load_seats
from formation.state.log.committee import Committee
from formation.state.machine.cells.directory import check_servers, newer_committee

OBJECT_ID = "root"
ACCOUNT_SECTION = "account"
"""The root's state section for accounts (`Accounts.name`)."""
_CURRENT, _VOTER, _ACCOUNT = "current", "voter/", "account/"


@dataclass(frozen=True, slots=True, kw_only=True)
class Root:
    """This cell's record of its root."""

    manifest_raw: bytes
    network_id: NetworkId
    committee: Committee
    """The newest proven committee."""
    servers: tuple[Seat, ...]

    @property
    def manifest(self) -> Manifest:
        """The root's manifest. Its signatures were verified when the root was set."""
        return parse_manifest(self.manifest_raw, verify=lambda *_: True)

    def addresses(self) -> tuple[Seat, ...]:
        """Return the servers to query: the recorded ones, or else the founders."""
        founders = (Seat(voter.name, voter.public_key, voter.addresses) for voter in self.manifest.voters)
        return self.servers or tuple(founders)


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportedKeys:
    """An account's keys as proven by the root."""

    height: int
    """Height of the root's state."""
    key: bytes
    """32 bytes; empty if the root has no item for the account, so that its first key applies."""
    recovery_key: bytes
    committee: Committee
    """The root committee that signed the proof."""


def account_item(account_id: str) -> str:
    """Return the id of an account's item in section `account`."""
    return f"{_ACCOUNT}{account_id}"


class RootLink:
    """Final-state section with ids `current`, `voter/KEY` (a pending vote) and `account/ACCOUNT_ID` (the last import)."""

    __slots__ = ("_heights", "_named", "dirty", "root")

    name = "root"

    def __init__(self) -> None:
        self.dirty: set[str] = set()
        """Ids changed since the caller last cleared this set."""
        self.root: Root | None = None
        self._named: dict[bytes, bytes] = {}
        """Voter key → SHA-256 of the manifest and servers that it voted for."""
        self._heights: dict[str, int] = {}
        """Account → root height of its last import."""

    def imported_height(self, account_id: str) -> int:
        """Return the root height of the account's last import; 0 if there was none."""
        return self._heights.get(account_id, 0)

    def pending_voters(self) -> tuple[bytes, ...]:
        """Return the keys of voters whose vote for a root has no quorum yet."""
        return tuple(sorted(self._named))

    def name_root(self, voter_key: bytes, event: RootNamed, *, committee: Committee, own: NetworkId, verify: Verify) -> str:
        """Apply a voter's vote for the root, replacing its earlier one. Return a void reason, or ""."""
        try:
            root = self._proposed_root(event, verify)
        except DecodeError as exc:
            return exc.message
        if root.network_id == own:
            return "a cluster cannot be its own root"
        for gone in [key for key in self._named if key not in committee.index_of]:
            self._forget(gone)
        self._named[voter_key] = digest = sha256(encode([event.manifest, dump_seats(event.servers)]))
        self.dirty.add(_VOTER + voter_key.hex())
        if Counter(self._named.values())[digest] < committee.quorum_size:
            return ""
        for key in list(self._named):
            self._forget(key)
        self._set(root)
        return ""

    def _proposed_root(self, event: RootNamed, verify: Verify) -> Root:
        """Return the root record that this event proposes.

        Raises:
          DecodeError: the event is invalid.
        """
        manifest = parse_manifest(event.manifest, verify=verify)
        network_id, known = manifest.network_id, Committee(0, tuple(voter.public_key for voter in manifest.voters))
        if self.root is not None:
            if self.root.network_id != network_id:
                raise DecodeError("this cluster already has a root cell, which cannot be changed")
            known = self.root.committee
        check_servers(event.servers)
        committee = newer_committee(known, event.links, verify=verify, network_id=network_id)
        return Root(manifest_raw=event.manifest, network_id=network_id, committee=committee, servers=event.servers)

    def read_import(self, account_id: str, event: AccountImported, *, verify: Verify) -> ImportedKeys:
        """Verify an import and return the account's keys, without changing any state.

        Raises:
          DecodeError: the import is void.
        """
        root = self.root
        if root is None:
            raise DecodeError("this cluster has no root cell")
        committee = newer_committee(root.committee, event.links, verify=verify, network_id=root.network_id)
        found = prove(
            event.checkpoint,
            event.item,
            ACCOUNT_SECTION,
            account_item(account_id),
            committee=committee,
            verify=verify,
            network_id=root.network_id,
        )
        last = self._heights.get(account_id, 0)
        if found.height <= last:
            raise DecodeError(f"the proof is for root height {found.height}, but height {last} was already imported")
        if found.value is None and not last:
            raise DecodeError("nothing to import: the account has not changed its keys in the root cell")
        key, recovery_key = (b"", b"") if found.value is None else _keys_of(found.value)
        return ImportedKeys(height=found.height, key=key, recovery_key=recovery_key, committee=committee)

    def note_import(self, account_id: str, keys: ImportedKeys) -> None:
        """Record that an import took effect."""
        assert self.root is not None
        self._heights[account_id] = keys.height
        self.dirty.add(account_item(account_id))
        if keys.committee.epoch > self.root.committee.epoch:
            self._set(replace(self.root, committee=keys.committee))

    def ids(self) -> Iterable[str]:
        """Yield all ids."""
        if self.root is not None:
            yield _CURRENT
        yield from (_VOTER + key.hex() for key in self._named)
        yield from map(account_item, self._heights)

    def dump(self, identity: str) -> Any:
        """Return [manifest, [epoch, [key…]], [seat…]] for `current`, a voter's SHA-256, an account's height, or None."""
        if identity == _CURRENT:
            root = self.root
            if root is None:
                return None
            return [root.manifest_raw, [root.committee.epoch, list(root.committee.voters)], dump_seats(root.servers)]
        if identity.startswith(_VOTER):
            return self._named.get(bytes.fromhex(identity.removeprefix(_VOTER)))
        return self._heights.get(identity.removeprefix(_ACCOUNT))

    def load(self, identity: str, value: Any) -> None:
        """Load a value produced by `dump`."""
        self.dirty.add(identity)
        if identity == _CURRENT:
            raw, (epoch, voters), servers = value
            network_id = parse_manifest(raw, verify=lambda *_: True).network_id
            committee = Committee(epoch, tuple(voters))
            self._set(Root(manifest_raw=raw, network_id=network_id, committee=committee, servers=load_seats(servers)))
        elif identity.startswith(_VOTER):
            self._named[bytes.fromhex(identity.removeprefix(_VOTER))] = value
        else:
            self._heights[identity.removeprefix(_ACCOUNT)] = value

    def _set(self, root: Root) -> None:
        self.root = root
        self.dirty.add(_CURRENT)

    def _forget(self, voter_key: bytes) -> None:
        del self._named[voter_key]
        self.dirty.add(_VOTER + voter_key.hex())


def _keys_of(value: bytes) -> tuple[bytes, bytes]:
    """Return (key, recovery key) from the root's account item.

    Raises:
      DecodeError: the format is unknown, so the root runs another version.
    """
    plain = decode(value, list[Any], what="the root's account")
    if len(plain) != 3 or not all(isinstance(key, bytes) for key in plain[:2]):
        raise DecodeError("the root's account record has a format that this version does not know")
    key, recovery_key = plain[0], plain[1]
    if len(key) != PUBLIC_KEY_SIZE_BYTES or len(recovery_key) not in (0, PUBLIC_KEY_SIZE_BYTES):
        raise DecodeError("the root's account record has keys of an invalid size")
    return key, recovery_key

"""Keeps the secret settings of this node's owners, and exchanges them with the owners' other nodes.

An account *owns* a node if both agree: the account has signed the node's id, and the node's operator has stored that.
So an account cannot make someone else's node act on its settings, and no other node can obtain them. Nothing here enters the
replicated state or needs a quorum.

In `/formation/owner-settings/1`, request and response are both an `Exchange`. Each side includes its entries only after it has
verified the other's ownership, so the first contact takes two requests. A node that the account does not own responds with
nothing. A verified node stays trusted after a rotation of the account's key, for as long as it is a member.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from formation.core.codec import decode, encode
from formation.core.crypto.ownership import OWNERSHIP_FILE_NAME, Ownership
from formation.core.errors import DeniedError, FormationError, HostError, UsageError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_file, read_list
from formation.core.ids import NodeId
from formation.node.owner.entries import Entry, Kind, merged, values_of, written
from formation.node.owner.problem import Problem
from formation.p2p.service import P2pService
from formation.state.service import StateService

PROTOCOL = "/formation/owner-settings/1"
FILE_NAME = "owner-settings.json"
HOME_ADDRESS_NAME = "ipv4"
# All kinds of settings at their limits.
MESSAGE_SIZE_MAX_BYTES = 1024 * 1024
# Two round trips and a synchronous write.
EXCHANGE_TIMEOUT_S = 8.0
POLL_S = 5.0
# The pause after a failed exchange, which may be with a node of an earlier version.
RETRY_S = 30.0
# Each owner costs an exchange with every member that connects.
OWNER_COUNT_MAX = 16


class Exchange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The sender's proof of ownership, and its entries for that account."""

    ownership: Ownership
    entries: tuple[Entry, ...]


class _Owner(msgspec.Struct, frozen=True, kw_only=True):
    ownership: Ownership
    peers: frozenset[str] = frozenset()
    """The account's other nodes."""
    entries: tuple[Entry, ...] = ()


class OwnerSettings:
    """Small secret documents, by account, kind and name."""

    def __init__(self, data_dir: Path, *, node_id: NodeId, state: StateService, p2p: P2pService) -> None:
        self._path, self._first_path, self.node_id = data_dir / FILE_NAME, data_dir / OWNERSHIP_FILE_NAME, node_id
        self._state, self._p2p = state, p2p
        self._owners: dict[str, _Owner] = {}
        self._lock = trio.Lock()
        self._seen: dict[str, dict[str, tuple[Entry, ...] | None]] = {}
        """By connected member and account, the entries that the member has; None: the account does not own it."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the owners, or the settings that `put` stores, may have changed."""
        self.before_disown: Callable[[str], Awaitable[None]] | None = None
        """Gets an owner whose settings are about to be deleted here. If it raises, they stay."""
        self._retry_s: dict[str, float] = {}
        self._unreadable: UnreadableFileError | None = None
        try:
            fix = "move the file away, restart the node, and add any missing notification URLs again"
            self._owners = {one.ownership.account: one for one in read_list(self._path, "owners", _Owner, fix=fix)}
        except UnreadableFileError as exc:
            self._unreadable = exc
        # This file holds nothing that the next `claim` does not replace.
        with contextlib.suppress(UnreadableFileError):
            if first := read_file(self._first_path, Ownership, fix=""):
                known = self._owners.setdefault(first.account, _Owner(ownership=first))
                if not known.ownership.is_for(node_id):
                    self._owners[first.account] = replace(known, ownership=first)
        self._saved = dict(self._owners)
        p2p.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
        p2p.on_peer(self._on_peer)

    def accounts(self) -> list[str]:
        """Return the accounts that own this node."""
        return list(self._owners)

    def ownerships(self) -> tuple[Ownership, ...]:
        """Return the owners' signatures of this node."""
        return tuple(owner.ownership for owner in self._owners.values())

    def owners_of(self, peer: NodeId, proofs: Collection[Ownership]) -> set[str] | None:
        """Return the accounts that own a member, by these proofs or by earlier ones; None if it is no member."""
        if peer not in self._state.view.member_ids() or not self._state.view.may_write(peer):
            return None
        known = {account for account, owner in self._owners.items() if peer in owner.peers}
        return known | {proof.account for proof in proofs if self.is_valid(proof, peer)}

    def get(self, account: str, kind: Kind) -> dict[str, bytes]:
        """Return an account's documents of one kind, by name."""
        return values_of(self._owners[account].entries, kind) if account in self.accounts() else {}

    def home_address(self, account: str) -> str:
        """Return an account's home address; empty if it has none, or one that this version cannot read."""
        with contextlib.suppress(ValueError):
            return str(IPv4Address(self.get(account, Kind.HOME_ADDRESS).get(HOME_ADDRESS_NAME, b"").decode()))
        return ""

    def nodes(self, account: str) -> list[NodeId]:
        """Return this node and the other members that an owner is known to own, sorted by id."""
        return sorted({self.node_id, *map(NodeId, filter(self._state.view.may_write, self.verified_peers(account)))})

    def verified_peers(self, account: str) -> frozenset[str]:
        """Return the other nodes that have proved to be an owner's, also those that have left the cluster since."""
        return self._owners[account].peers if account in self._owners else frozenset()

    def ownership(self, account: str) -> Ownership:
        """Return the proof that an owner owns this node."""
        return self._owner(account).ownership

    def nodes_behind(self, account: str) -> list[NodeId]:
        """Return the owner's nodes that have not confirmed the current settings."""
        others = (peer for peer in self.nodes(account) if peer != self.node_id)
        return [peer for peer in others if self._seen.get(peer, {}).get(account) != self._owners[account].entries]

    def problems(self) -> list[Problem]:
        """Report a file that cannot be read."""
        error = self._unreadable
        return [] if error is None else [Problem(kind="settings", text=error.message, hint=error.hint)]

    async def claim(self, ownership: Ownership) -> None:
        """Make an account an owner, and fetch its settings. Raises DeniedError or UsageError."""
        account = ownership.account
        if not self.is_valid(ownership, self.node_id):
            raise DeniedError(
                "cannot claim this node: the signature is not by the account's current key", hint="formation account show"
            )
        if account not in self._owners and len(self.accounts()) >= OWNER_COUNT_MAX:
            raise UsageError(f"cannot claim this node: it has {OWNER_COUNT_MAX} owners", hint="use one of their accounts")
        async with self._lock:
            known = self._owners.get(account, _Owner(ownership=ownership))
            self._owners[account] = replace(known, ownership=ownership)
        self.on_change()
        self._seen.clear()
        self._retry_s.clear()
        await self._sync(account)
        await self._save()

    async def disown(self, account: str) -> None:
        """End an account's ownership, and delete its settings here. Its other nodes keep theirs. Raises `HostError`."""
        if account in self._owners and self.before_disown is not None:
            await self.before_disown(account)
        async with self._lock:
            if account not in self._owners:
                return
            owners = {each: owner for each, owner in self._owners.items() if each != account}
            with trio.CancelScope(shield=True):
                # Otherwise the next start would restore the first owner. Only this file may have that one's proof.
                await self._write(self._owners)
                await trio.to_thread.run_sync(self._remove_first, account)
                await self._write(owners)
            self._owners = owners
        self.on_change()

    async def put(self, account: str, kind: Kind, name: str, value: bytes | None) -> None:
        """Store an owner's document durably, or remove it with None, and pass that on to the owner's reachable nodes.

        Raises:
          UsageError, HostError: a limit is exceeded, or the write failed. Nothing has changed.
          DeniedError: the account has just been forgotten.
        """
        async with self._lock:
            owner = self._owner(account)
            owners = self._owners | {account: replace(owner, entries=written(owner.entries, str(kind), {name: value}))}
            with trio.CancelScope(shield=True):
                await self._write(owners)
            self._owners = owners
        self.on_change()
        await self._sync(account)

    async def note(self, account: str, kind: Kind, changes: Mapping[str, bytes | None]) -> None:
        """Like `put`, but on a full disk the changes take effect anyway, and are saved later."""
        async with self._lock:
            if (owner := self._owners.get(account)) is not None:
                self._owners[account] = replace(owner, entries=written(owner.entries, str(kind), changes))
        await self._save()
        await self._sync(account)

    async def run(self) -> None:
        """Keep the owners' nodes connected and up to date, and repeat failed writes."""
        while True:
            await trio.sleep(POLL_S)
            for account in self.accounts():
                # Even without settings, the owner's nodes must know each other, to route the ports of its apps.
                await self._sync(account, dial=self.verified_peers(account))
            await self._save()

    def _owner(self, account: str) -> _Owner:
        """An owner can be forgotten at any wait."""
        if (owner := self._owners.get(account)) is None:
            raise DeniedError("the account does not own this node", hint="formation node accounts")
        return owner

    def _remove_first(self, account: str) -> None:
        """Another account's file stays, because it also says whose key may upgrade this machine."""
        with contextlib.suppress(UnreadableFileError):
            if (first := read_file(self._first_path, Ownership, fix="")) and first.account != account:
                return
        with disk_errors(self._first_path):
            self._first_path.unlink(missing_ok=True)

    def _on_peer(self, node_id: NodeId, _is_up: bool) -> None:
        self._seen.pop(node_id, None)
        self._retry_s.pop(node_id, None)

    async def _sync(self, account: str, *, dial: frozenset[str] = frozenset()) -> None:
        if account not in self._owners:
            return
        now_s, entries = trio.current_time(), self._owners[account].entries
        async with trio.open_nursery() as nursery:
            for peer in map(NodeId, self._state.view.member_ids()):
                seen = self._seen.get(peer, {})
                is_current = account in seen and seen[account] in (None, entries)
                is_reachable = peer in dial or self._p2p.is_connected(peer)
                if not is_current and is_reachable and self._retry_s.get(peer, now_s) <= now_s:
                    nursery.start_soon(self._exchange, account, peer)

    async def _exchange(self, account: str, peer: NodeId) -> None:
        try:
            with trio.fail_after(EXCHANGE_TIMEOUT_S):
                was_known = peer in self.nodes(account)
                await self._request(account, peer)
                if not was_known and peer in self.nodes(account):
                    await self._request(account, peer)
        except (FormationError, trio.TooSlowError):
            self._retry_s[peer] = trio.current_time() + RETRY_S

    async def _request(self, account: str, peer: NodeId) -> None:
        request = self._message(account, peer)
        response = await self._p2p.request(peer, PROTOCOL, request, response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
        if response:
            await self._accept(account, peer, decode(response, Exchange))
            return
        self._seen.setdefault(peer, {})[account] = None
        async with self._lock:
            self._owners[account] = replace(self._owner(account), peers=self.verified_peers(account) - {peer})

    async def _serve(self, caller: NodeId, payload: bytes) -> bytes:
        if not self._state.view.may_write(caller):
            raise DeniedError("only members may exchange settings", hint="formation node list")
        request = decode(payload, Exchange)
        account = request.ownership.account
        if account not in self.accounts():
            return b""
        await self._accept(account, caller, request)
        return self._message(account, caller)

    def _message(self, account: str, peer: NodeId) -> bytes:
        owner = self._owner(account)
        return encode(Exchange(ownership=owner.ownership, entries=owner.entries if peer in self.nodes(account) else ()))

    async def _accept(self, account: str, peer: NodeId, message: Exchange) -> None:
        is_owned = peer in self.verified_peers(account) or self.is_valid(message.ownership, peer)
        if message.ownership.account != account or not is_owned or not self._state.view.may_write(peer):
            raise DeniedError("the account has not claimed that node", hint="run formation notify list on it")
        async with self._lock:
            owner = self._owner(account)
            entries = merged((*owner.entries, *message.entries))
            if len(encode(entries)) > MESSAGE_SIZE_MAX_BYTES:
                raise UsageError("the account's settings are too large", hint="remove some")
            self._owners[account] = replace(owner, peers=owner.peers | {peer}, entries=entries)
        self.on_change()
        self._seen.setdefault(peer, {})[account] = message.entries
        await self._save()

    def is_valid(self, ownership: Ownership, node_id: str) -> bool:
        """Return whether an account's current key has declared a node to be its own."""
        return ownership.key == self._state.replica.state.accounts.key_in_force(ownership.account) and ownership.is_for(node_id)

    async def _save(self) -> None:
        if self._owners != self._saved:
            async with self._lock:
                with contextlib.suppress(HostError):
                    await self._write(self._owners)

    async def _write(self, owners: dict[str, _Owner]) -> None:
        if self._unreadable is not None:
            raise HostError(self._unreadable.message, hint=self._unreadable.hint)
        data = encode_file({"owners": list(owners.values())})
        with disk_errors(self._path):
            await trio.to_thread.run_sync(partial(replace_durably, self._path, data, mode=0o600))
        self._saved = dict(owners)

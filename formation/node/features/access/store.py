"""Stores the apps' permissions, and keeps `AllowedAccess` up to date.

Rules:
1. An app of one of this node's owners has its grant among the `OwnerSettings`, so it applies on all of that owner's nodes.
2. A device, the host's kernel, and anything for another account's app, is in `access.json`, and applies only here.
3. Nothing in the replicated state grants access, so no release, role, delegation or workflow can.
4. A grant ends when its app's record is removed.
5. When an owner is forgotten, its apps on this node keep their grants, as another account's.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial

import msgspec
import structlog
import trio
from msgspec.structs import replace

from formation.core.errors import FormationError, HostError, UsageError
from formation.core.event.apps import AppRemoved
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_list
from formation.core.model.saved_settings import SavedSettings
from formation.core.model.workload.host.access import is_local
from formation.net.access import AllowedAccess
from formation.node.features.access.grants import Grant, read_shared, understood, with_allowed, with_denied
from formation.node.owner.entries import Kind
from formation.node.owner.problem import Problem
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.state.service import ChangeFilter, Gap, Level

log = structlog.get_logger(__name__)

KIND = Kind.ACCESS
FILE_NAME = "access.json"
# As many as an owner's settings can have.
APP_COUNT_MAX = 128

_Key = tuple[str, str]
_REMOVALS = ChangeFilter(records=frozenset({AppRemoved.record}), levels=frozenset({Level.FINAL}))


class _Stored(msgspec.Struct, frozen=True):
    owner: str
    app: str
    grant: Grant


class AccessStore:
    """The grants that apply on this node."""

    def __init__(self, local: LocalNode, owners: OwnerSettings, access: AllowedAccess) -> None:
        self._local, self._owners, self._access = local, owners, access
        self._path, self._lock = local.settings.data_dir / FILE_NAME, trio.Lock()
        self._here: dict[_Key, Grant] = {}
        self._shared: dict[_Key, Grant] = {}
        self._unreadable: UnreadableFileError | None = None
        try:
            fix = "move the file away, restart the node, and repeat formation app allow"
            stored = read_list(self._path, "apps", _Stored, fix=fix)
            self._here = {(each.owner, each.app): understood(each.grant) for each in stored}
        except UnreadableFileError as exc:
            self._unreadable = exc
        owners.on_change, access.owner_nodes = self._refresh, owners.verified_peers
        owners.before_disown = self._keep_here
        self._refresh()

    def problems(self) -> Iterator[Problem]:
        """Report a file that cannot be read."""
        if error := self._unreadable:
            yield Problem(kind="settings", subject=FILE_NAME, text=error.message, hint=error.hint)

    def denied(self, owner: str, app: str) -> list[str]:
        """Return the permissions that someone has withdrawn from an app."""
        denied: set[str] = set()
        for grant in self._grants((owner, app)):
            denied.update(grant.denied)
        return sorted(denied)

    def add_settings(self, saved: SavedSettings, owner: str, app: str) -> SavedSettings:
        """Add an app's permissions to a backup."""
        allowed = self._access.by_app.get((owner, app), ())
        return replace(saved, allowed=tuple(sorted(allowed)), denied=tuple(self.denied(owner, app)))

    async def change(
        self, owner: str, app: str, *, allow: Collection[str], deny: Collection[str], is_reset: bool, user: int | None
    ) -> None:
        """Forget all earlier decisions if `is_reset`, then deny, then allow. The caller has checked who may do that.

        Raises:
          UsageError, ConflictError, HostError: see `grants`; or the change cannot be stored.
        """
        async with self._lock:
            key, is_owner = (owner, app), owner in self._access.owners
            shared, here = (Grant(), Grant()) if is_reset else self._grants(key)
            shareable = [each for each in allow if is_owner and not is_local(each)]
            here = with_allowed(with_denied(here, deny), [each for each in allow if each not in shareable], user=user)
            if is_owner:
                await self._store_shared(key, with_allowed(with_denied(shared, deny), shareable, user=None))
            await self._store_here(key, replace(here, denied=()) if is_owner else here)
        log.info("app.access_changed", owner=owner, app=app, allowed=sorted(self._access.by_app.get(key, ())), uid=user)

    async def follow_removals(self) -> None:
        """Apply rule 4 until cancelled. It starts with the oldest known change, for a removal just before a restart."""
        async for change in self._local.state.changes(since=0, wanted=_REMOVALS):
            if not isinstance(change, Gap) and isinstance(change.event, AppRemoved) and not change.void:
                try:
                    await self._forget((change.account, change.event.name), removed_ms=change.at_ms)
                except FormationError as exc:
                    log.warning("app.access_not_forgotten", app=change.event.name, error=exc.message, hint=exc.hint)

    async def _forget(self, key: _Key, *, removed_ms: int) -> None:
        async with self._lock:
            shared, here = self._grants(key)
            # A node that is behind must not overwrite the grant of the next app, so only one node removes it.
            is_in_charge = shared.node_id == self._local.node_id or not self._local.is_live_member(shared.node_id)
            if key in self._shared and shared.changed_ms < removed_ms and is_in_charge:
                await self._store_shared(key, Grant())
            if here.changed_ms < removed_ms:
                await self._store_here(key, Grant())

    async def _keep_here(self, owner: str) -> None:
        """Apply rule 5."""
        local = self._local
        placed = (vm for vm in local.state.view.vms() if vm.placement and vm.placement.node_id == local.node_id)
        async with self._lock:
            for key in sorted({(vm.owner, vm.spec.app_name) for vm in placed if vm.owner == owner} & self._shared.keys()):
                shared, here = self._grants(key)
                kept = with_allowed(here, shared.allowed.keys() - here.allowed.keys(), user=None)
                await self._store_here(key, replace(kept, denied=shared.denied))

    def _grants(self, key: _Key) -> tuple[Grant, Grant]:
        return self._shared.get(key, Grant()), self._here.get(key, Grant())

    def _stamped(self, grant: Grant) -> Grant:
        return replace(grant, node_id=grant.node_id or self._local.node_id, changed_ms=self._local.now_ms())

    async def _store_shared(self, key: _Key, grant: Grant) -> None:
        if grant != self._shared.get(key, Grant()):
            value = msgspec.json.encode(self._stamped(grant)) if grant.allowed or grant.denied else None
            await self._owners.put(key[0], KIND, key[1], value)

    async def _store_here(self, key: _Key, grant: Grant) -> None:
        if grant == self._here.get(key, Grant()):
            return
        if error := self._unreadable:
            raise HostError(error.message, hint=error.hint)
        kept = {name: each for name, each in (self._here | {key: self._stamped(grant)}).items() if each.allowed or each.denied}
        if len(kept) > APP_COUNT_MAX:
            raise UsageError(f"this node already has permissions for {APP_COUNT_MAX} apps", hint="remove one of those apps")
        data = encode_file({"apps": [_Stored(*name, each) for name, each in kept.items()]})
        with disk_errors(self._path):
            await trio.to_thread.run_sync(partial(replace_durably, self._path, data, mode=0o600))
        self._here = kept
        self._refresh()

    def _refresh(self) -> None:
        owners, access = self._owners.accounts(), self._access
        shared_grants = {}
        for owner in owners:
            for app, value in self._owners.get(owner, KIND).items():
                shared_grants[owner, app] = read_shared(value)
        self._shared = shared_grants
        grants = {key: self._grants(key) for key in sorted({*self._shared, *self._here})}
        access.owners = frozenset(owners)
        confirmed_here, allowed_by_app = set(), {}
        for key, (shared, here) in grants.items():
            if self._local.node_id in (shared.node_id, here.node_id):
                confirmed_here.add(key)
            if allowed := shared.allowed | here.allowed:
                allowed_by_app[key] = allowed
        access.confirmed_here = confirmed_here
        access.replace(allowed_by_app, {key: denied for key in grants if (denied := self.denied(*key))})

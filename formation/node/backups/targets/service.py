"""Stores this node's targets, and backs up their owners' apps on schedule and on request.

A target belongs to the node on which it was added, and its credentials never leave that node.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import structlog
import trio
from msgspec.structs import asdict, replace

from formation.api.backups import BackupProgress, CheckedBackups
from formation.backup.store import storage_errors
from formation.backup.target.entries import APP_VERB, KEY_PREFIX, split_target_key
from formation.backup.target.messages import AddTarget, CheckTarget
from formation.backup.target.storage import check_writable, read_marker
from formation.core.app import AppRecord
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.files.atomic_write import replace_durably, sync_directory
from formation.core.files.formats import encode_file, read_file
from formation.core.ids import NodeId
from formation.node.backups.access import check_permit
from formation.node.backups.targets.connection import Connection
from formation.node.backups.targets.remote import Sent, request_backup, serve_backups
from formation.node.backups.targets.settings import AppResult, Target, is_due, problem_of, removed_release_ms, target_id
from formation.node.backups.targets.sources import Sources, target_nodes
from formation.node.backups.targets.upload import Upload, check_target, damage_error
from formation.node.owner.problem import Problem
from formation.node.proxy.permit import parse_permit
from formation.node.queries.node import NodeQueries
from formation.pack.service import PackService

log = structlog.get_logger(__name__)

TARGETS_FOLDER = "backup-targets"
# Each may have an upload with its packs in memory.
TARGET_COUNT_MAX = 16
SWEEP_S = 10.0
_FIX = "run formation backup target add again, with the same name"


@dataclass(slots=True)
class _Entry:
    target: Target
    lock: trio.Lock = field(default_factory=trio.Lock)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancels the work that has the lock."""
    status: BackupProgress = field(default_factory=BackupProgress)
    is_scheduled: bool = False


class BackupTargets:
    """The targets in the data directory. A damaged file is reported, and does not keep the node from starting."""

    def __init__(self, reads: NodeQueries, pack: PackService) -> None:
        self._reads, self._pack, self._sources = reads, pack, Sources(reads)
        self._folder = reads.settings.data_dir / TARGETS_FOLDER
        self._entries: dict[str, _Entry] = {}
        self._unreadable: dict[str, Problem] = {}
        self._orphans: list[Problem] = []
        self._changing = trio.Lock()
        for path in sorted(self._folder.glob("*.json")):
            try:
                if (target := read_file(path, Target, fix=_FIX)) is not None:
                    self._entries[target.id] = _Entry(target)
            except FormationError as exc:
                text = f"a backup target gets no backups: {exc.message}"
                self._unreadable[path.stem] = Problem(kind="backup", subject=path.stem, text=text, hint=exc.hint)
        serve_backups(reads, partial(self.back_up, reads.node_id))
        reads.problems.add_source(self._problems)

    async def run(self) -> None:
        """Make the backups that are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(SWEEP_S)
                self._orphans = list(self._find_orphans())
                for entry in self._entries.values():
                    if not entry.is_scheduled:
                        entry.is_scheduled = True
                        nursery.start_soon(self._back_up_due, entry)

    def locations(self, account: str) -> list[tuple[str, str]]:
        """Return the node id and the name of each of an account's targets in the cluster."""
        own = [(self._reads.node_id, each.target.name) for each in self._entries.values() if each.target.account == account]
        return sorted({*own, *target_nodes(self._reads, account)})

    def get(self, account: str, name: str) -> Target:
        """Return a target of this node, or raise `NotFoundError`."""
        return self._entry(account, name).target

    def status(self, account: str, name: str) -> BackupProgress:
        """Return the progress of the work on a target of this node; empty if there is none."""
        entry = self._entries.get(target_id(account, name))
        return {} if entry is None else entry.status

    def apps_of(self, account: str) -> list[AppRecord]:
        """Return the apps that an account's targets back up."""
        return [app for app in self._reads.state.view.apps() if app.owner == account and app.releases]

    async def add(self, account: str, name: str, settings: AddTarget) -> None:
        """Add a target once it has proved to be writable, or change the credentials or the schedule of one."""
        async with self._changing:
            old, location = self._entries.get(target_id(account, name)), settings.access.location
            if old is not None and old.target.access.location != location:
                hint = f"choose another name, or run formation backup target remove {name}"
                raise ConflictError(f"target {name} is at {old.target.access.location}", hint=hint)
            if old is None and len(self._entries) >= TARGET_COUNT_MAX:
                raise ConflictError(f"a node can have {TARGET_COUNT_MAX} targets", hint="formation backup target remove NAME")
            with closing(Connection(settings.access)) as connection:
                # An existing target without its marker is an unmounted disk.
                marker = await connection.run(read_marker, connection.storage, may_create=old is None)
                await connection.run(check_writable, connection.storage)
            for other in (each.target for each in self._entries.values() if each is not old and each.target.account == account):
                if marker == other.marker or location == other.access.location:
                    raise ConflictError(f"{location} is already the target {other.name}", hint="formation backup target list")
            entry = old or _Entry(Target(**asdict(settings), account=account, name=name, marker=marker))
            async with self._seized(entry):
                known = entry.target.apps if (marker, settings.key) == (entry.target.marker, entry.target.key) else {}
                apps = {app: replace(result, tried_ms=0) for app, result in known.items()}
                await self._save(target := replace(entry.target, **asdict(settings), marker=marker, apps=apps))
                entry.target, self._entries[target.id] = target, entry
                self._unreadable.pop(target.id, None)

    async def remove(self, account: str, name: str) -> None:
        """Forget a target, if this node has it. Its backups stay."""
        identity = target_id(account, name)

        def delete() -> None:
            with storage_errors("write to", self._folder), suppress(FileNotFoundError):
                (self._folder / f"{identity}.json").unlink()
                sync_directory(self._folder)
                shutil.rmtree(self._folder / identity)

        async with self._changing:
            if (entry := self._entries.get(identity)) is not None:
                async with self._seized(entry):
                    del self._entries[identity]
            await trio.to_thread.run_sync(delete)
            self._unreadable.pop(identity, None)

    async def check(self, account: str, name: str, options: CheckTarget) -> list[CheckedBackups]:
        """See `check_target`. A finding makes a backup due."""
        async with self._using(entry := self._entry(account, name)):
            rows = await check_target(entry.target, self._folder / entry.target.id, options, entry.status)
            for row in (row for row in rows if row["damaged_ms"] or row["whole_count"] == 0):
                error = damage_error(entry.target, max(1, len(row["damaged_ms"])))
                await self._note(entry, row["app"], tried_ms=0, error=error.message, hint=error.hint)
            return rows

    @asynccontextmanager
    async def paused(self, account: str, name: str) -> AsyncIterator[None]:
        """Keep a target from being pruned during a restore."""
        async with self._using(self._entry(account, name)):
            yield

    async def back_up(self, node_id: str, name: str, permit: bytes) -> Sent:
        """Back up the app that a permit names to a target of any node."""
        reads, app_name = self._reads, parse_permit(permit).intent.object_id
        if node_id != reads.node_id:
            return await request_backup(reads, NodeId(node_id), name, permit)
        account = check_permit(reads, permit, verb=APP_VERB, object_id=app_name).account_id
        async with self._using(entry := self._entry(account, name)):
            return await self._upload(entry, self.find_app(account, app_name))

    def find_app(self, account: str, name: str) -> AppRecord:
        """Return an app, or raise `NotFoundError`."""
        if (app := self._reads.state.view.app(account, name)) is None:
            raise NotFoundError(f"there is no app named {name[:64]!r}", hint="formation app list")
        return app

    async def _back_up_due(self, entry: _Entry) -> None:
        for app in self.apps_of(entry.target.account):
            with suppress(FormationError):
                async with self._using(entry):
                    current, keys = self.find_app(app.owner, app.name), self._reads.state.view.account_keys(app.owner)
                    if is_due(entry.target, current, keys, self._reads.now_ms()):
                        await self._upload(entry, current)
        entry.is_scheduled = False

    async def _upload(self, entry: _Entry, app: AppRecord) -> Sent:
        target, tried_ms, failure = entry.target, self._reads.now_ms(), None
        keys = self._reads.state.view.account_keys(app.owner)
        is_down = all(
            vm.owner != app.owner or not vm.spec.app or vm.spec.app.app != app.name for vm in self._reads.state.view.vms()
        )
        upload = Upload(
            reads=self._reads,
            pack=self._pack,
            sources=self._sources,
            target=target,
            cache=self._folder / target.id,
            app=app,
            status=entry.status,
        )
        try:
            await upload.run()
        except FormationError as exc:
            failure = exc
        except Exception:
            log.exception("backup.fault", target=target.name, app=app.name)
            failure = FormationError("an internal error occurred", hint="formation node logs")
        changes: dict[str, Any] = {"error": failure.message if failure else "", "hint": failure.hint if failure else ""}
        if upload.backup is not None:
            changes |= {"done_ms": upload.backup.taken_ms, "removed_release_ms": removed_release_ms(app) if is_down else 0}
            changes["warnings"] = upload.backup.warnings
        await self._note(entry, app.name, tried_ms=tried_ms, keys=keys, **changes)
        if failure is not None:
            log.warning("backup.failed", target=target.name, app=app.name, error=failure.message)
            raise failure
        log.info("backup.done", target=target.name, app=app.name, sent_bytes=upload.sent_bytes)
        backup = upload.backup
        assert backup is not None
        return Sent(taken_ms=backup.taken_ms, sent_bytes=upload.sent_bytes, pause_ms=backup.pause_ms, warnings=backup.warnings)

    async def _note(self, entry: _Entry, app: str, **changes: Any) -> None:
        apps = entry.target.apps | {app: replace(entry.target.apps.get(app, AppResult()), **changes)}
        existing = {each.name for each in self.apps_of(entry.target.account)}
        entry.target = replace(entry.target, apps={name: result for name, result in apps.items() if name in existing})
        # Losing a result only brings the next backup forward.
        with suppress(HostError):
            await self._save(entry.target)

    async def _save(self, target: Target) -> None:
        def write() -> None:
            with storage_errors("write to", self._folder):
                if not self._folder.exists():
                    self._folder.mkdir(mode=0o700)
                    sync_directory(self._folder.parent)
                replace_durably(self._folder / f"{target.id}.json", encode_file(target), mode=0o600)

        await trio.to_thread.run_sync(write)

    @asynccontextmanager
    async def _using(self, entry: _Entry) -> AsyncIterator[None]:
        async with entry.lock:
            if self._entries.get(entry.target.id) is not entry:
                raise NotFoundError(f"target {entry.target.name} was removed", hint="formation backup target list")
            try:
                with trio.CancelScope() as entry.scope:
                    yield
            finally:
                entry.status = {}
            if entry.scope.cancelled_caught:
                raise ConflictError(f"target {entry.target.name} was changed meanwhile", hint="try again")

    @asynccontextmanager
    async def _seized(self, entry: _Entry) -> AsyncIterator[None]:
        """Take a target's lock without waiting for an upload, which may take days."""
        entry.scope.cancel()
        async with entry.lock:
            yield

    def _entry(self, account: str, name: str) -> _Entry:
        if (entry := self._entries.get(target_id(account, name))) is None:
            message = f"node {self._reads.settings.name} has no backup target {name[:64]!r}"
            raise NotFoundError(message, hint="formation backup target list shows each target's node")
        return entry

    def _problems(self) -> Iterator[Problem]:
        yield from (*self._unreadable.values(), *self._orphans)
        for target in (entry.target for entry in self._entries.values()):
            if target.key.signer not in self._reads.state.view.account_keys(target.account):
                text = f"your former key still opens the images and definitions in new backups at {target.name}"
                hint = f"{_FIX}; keep the former key for the earlier backups"
                yield Problem(kind="backup", subject=target.id, text=text, hint=hint, account=target.account)
            yield from filter(None, (problem_of(target, app, self._reads.now_ms()) for app in self.apps_of(target.account)))

    def _find_orphans(self) -> Iterator[Problem]:
        """Yield the targets that the cluster knows, but that no member serves."""
        reads, view = self._reads, self._reads.state.view
        for record in view.values_below(KEY_PREFIX):
            node_id, name = split_target_key(record.key)
            is_lost = node_id == reads.node_id and target_id(record.account, name) not in (*self._entries, *self._unreadable)
            if record.value is not None and (is_lost or view.node(node_id) is None or not view.may_write(node_id)):
                yield Problem(
                    kind="backup",
                    subject=f"{record.account}/{record.key}",
                    text=f"the target {name!r} gets no backups, because its node has left or has lost its settings",
                    hint="add it again with formation backup target add, or remove it",
                    account=record.account,
                    is_shared=not is_lost,
                )

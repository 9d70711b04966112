"""Stores this node's targets, and backs up their owners' apps on schedule and on request.

A target belongs to the node on which it was added, and its credentials never leave that node.
"""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

import structlog
import trio
from msgspec.structs import asdict, replace

from formation.api.backups import AddedTarget, BackupProgress, CheckedBackups, PrunedBackups
from formation.backup.store import storage_errors
from formation.backup.target.entries import APP_VERB, KEY_PREFIX, split_target_key
from formation.backup.target.messages import AddTarget, CheckTarget
from formation.backup.target.repository import OTHER_WRITER_NOTE, list_backups
from formation.backup.target.storage import AbsentTargetError, Storage, TargetFullError, check_writable, read_marker
from formation.core.app import AppRecord, is_clone
from formation.core.errors import ConflictError, FormationError, HostError, NotFoundError
from formation.core.files.atomic_write import replace_durably, sync_directory
from formation.core.files.formats import encode_file, read_file
from formation.core.ids import NodeId
from formation.core.model.copies import RESTORING, CopyStatus
from formation.core.model.recovery import Part, pending_key
from formation.core.model.saved_settings import SavedSettings, SettingsSource
from formation.node.features.backups.access import check_permit, target_nodes
from formation.node.features.backups.capture.coordinator import members_of
from formation.node.features.backups.targets.connection import Connection
from formation.node.features.backups.targets.entry import Entry
from formation.node.features.backups.targets.remote import AwayError, Sent, request_backup, serve_backups
from formation.node.features.backups.targets.saved_settings import saved_target
from formation.node.features.backups.targets.settings import StoredTarget, is_due, target_id
from formation.node.features.backups.targets.sources import Sources
from formation.node.features.backups.targets.transfers import Transfers
from formation.node.features.backups.targets.upkeep.findings import (
    ADD_AGAIN,
    access_problems,
    backup_problems,
    target_notes,
    target_problems,
)
from formation.node.features.backups.targets.upkeep.inspection import check_target
from formation.node.features.backups.targets.upkeep.repair import Repairs
from formation.node.features.backups.targets.upkeep.routine import is_sweep_due, sweep
from formation.node.features.backups.targets.upkeep.space import prune_target
from formation.node.features.backups.targets.upkeep.visit import Visit
from formation.node.features.backups.targets.upload import Upload
from formation.node.owner.problem import Problem
from formation.node.proxy.permit import parse_permit
from formation.node.queries.absences import with_backup_cause
from formation.node.queries.local import LocalNode
from formation.pack.service import PackService
from formation.supervision import contain
from formation.vmm.copies.service import Copies
from formation.vmm.devices.folders.offers import FolderOffers
from formation.vmm.disks.sets import DiskSets

log = structlog.get_logger(__name__)

TARGETS_FOLDER = "backup-targets"
# Each may have an upload with its packs in memory.
TARGET_COUNT_MAX = 16
SWEEP_S = 10.0
RESTORE_POLL_S = 1.0


class BackupTargets:
    """The targets in the data directory. A damaged file is reported, and does not keep the node from starting."""

    def __init__(
        self, local: LocalNode, copies: Copies, disk_sets: DiskSets, host_folders: FolderOffers | None, pack: PackService
    ) -> None:
        self._local = local
        self._copies = copies
        self._disk_sets = disk_sets
        self._host_folders = host_folders
        self._pack = pack
        self.sources = Sources(local, copies)
        self.settings_sources: list[SettingsSource] = []
        """Those of all features."""
        self._folder = local.settings.data_dir / TARGETS_FOLDER
        self._entries: dict[str, Entry] = {}
        self._unreadable: dict[str, Problem] = {}
        self._orphans: list[Problem] = []
        self._repairs = Repairs(local, self.sources, self._entry)
        self._changing = trio.Lock()
        self.transfers = Transfers(
            local.settings.data_dir, copies, lambda account: [each.access for each in self._targets_of(account)]
        )
        for path in sorted(self._folder.glob("*.json")):
            try:
                if (target := read_file(path, StoredTarget, fix=ADD_AGAIN)) is not None:
                    self._entries[target.id] = Entry(target, self._folder)
            except FormationError as exc:
                text = f"a backup target gets no backups: {exc.message}"
                self._unreadable[path.stem] = Problem(kind="backup", subject=path.stem, text=text, hint=exc.hint)
        serve_backups(local, partial(self.back_up, local.node_id))

    async def run(self) -> None:
        """Make the backups that are due, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    await trio.sleep(SWEEP_S)
                    await self.transfers.remove_unused_caches()
                    self._orphans = list(self._find_orphans())
                    for entry in self._entries.values():
                        entry.disconnect_if_idle()
                        if not entry.is_scheduled:
                            entry.is_scheduled = True
                            nursery.start_soon(self._take_turn, entry)
        finally:
            for entry in self._entries.values():
                entry.disconnect()

    def locations(self, account: str) -> list[tuple[str, str]]:
        """Return the node id and the name of each of an account's targets in the cluster."""
        own = [(self._local.node_id, each.target.name) for each in self._entries.values() if each.target.account == account]
        return sorted({*own, *target_nodes(self._local, account)})

    def get(self, account: str, name: str) -> StoredTarget:
        """Return a target of this node, or raise `NotFoundError`."""
        return self._entry(account, name).target

    def status(self, account: str, name: str) -> BackupProgress:
        """Return the progress of the work on a target of this node; empty if there is none."""
        entry = self._entries.get(target_id(account, name))
        return {} if entry is None else entry.status

    def apps_of(self, account: str) -> list[AppRecord]:
        """Return the apps that an account's targets back up."""
        return [app for app in self._local.state.view.apps() if app.owner == account and app.releases and not is_clone(app)]

    async def add(self, account: str, name: str, request: AddTarget) -> AddedTarget:
        """Add a target once it has proved to be writable, or change the settings of one."""
        location = request.access.location
        is_new = self._check_addition(account, name, location, marker="") is None
        with closing(Connection(request.access)) as connection:
            storage = connection.storage
            marker, notes = await connection.run(_set_up, storage, is_new=is_new, creates=request.creates)
            may_delete = await connection.run(_may_delete, storage, is_new=is_new)
            disk = await connection.run(storage.probe)
            if is_new and any(each.writer != request.key.writer for each in await connection.run(list_backups, storage)):
                notes += (OTHER_WRITER_NOTE,)
        settings = {key: value for key, value in asdict(request).items() if key != "creates" and value is not None}
        async with self._changing:
            old = self._check_addition(account, name, location, marker=marker)
            entry = old or Entry(StoredTarget(**settings, account=account, name=name, marker=marker), self._folder)
            async with entry.seized():
                target = replace(entry.target, **settings, may_delete=may_delete)
                target = replace(target, seen_ms=self._local.now_ms(), is_absent=False, access_error="")
                if (marker, request.key) != (target.disk, entry.target.key):
                    target = replace(target, apps={}, health={})
                apps = {app: replace(result, tried_ms=0, is_too_large=False) for app, result in target.apps.items()}
                health = {app: replace(each, given_up_ms=0) for app, each in target.health.items()}
                await self._save(target := replace(target, apps=apps, health=health))
                entry.target, self._entries[target.id] = target, entry
                self._unreadable.pop(target.id, None)
        return {
            "is_on_data_disk": disk is not None and disk.device == self._local.settings.data_dir.stat().st_dev,
            "notes": [*notes, *target_notes(target, self._local.now_ms())],
        }

    def _check_addition(self, account: str, name: str, location: str, *, marker: str) -> Entry | None:
        """Return the target that would be changed, if any, or raise `ConflictError`."""
        old = self._entries.get(target_id(account, name))
        if old is not None and old.target.access.location != location:
            hint = f"choose another name, or run formation backup target remove {name}"
            raise ConflictError(f"target {name} is at {old.target.access.location}", hint=hint)
        if old is None and len(self._entries) >= TARGET_COUNT_MAX:
            raise ConflictError(f"a node can have {TARGET_COUNT_MAX} targets", hint="formation backup target remove NAME")
        for other in self._targets_of(account):
            if other.name != name and (marker in (other.marker, other.disk) or location == other.access.location):
                hint = f"for a second disk that takes turns with the first, add {other.name} again with --create"
                raise ConflictError(f"{location} is already the target {other.name}", hint=hint)
        return old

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
                async with entry.seized():
                    entry.is_removed = True
                    del self._entries[identity]
            await trio.to_thread.run_sync(delete)
            self._unreadable.pop(identity, None)

    async def check(self, account: str, name: str, options: CheckTarget) -> list[CheckedBackups]:
        """See `check_target`. A finding makes a repair due."""
        async with self._visiting(self._entry(account, name)) as visit:
            return await check_target(visit, options)

    async def prune(self, account: str, name: str) -> list[PrunedBackups]:
        """See `prune_target`. Backups that have failed are then due."""
        async with self._visiting(entry := self._entry(account, name)) as visit:
            rows = await prune_target(visit)
            for app in [app for app, result in entry.target.apps.items() if result.error]:
                entry.update_result(app, tried_ms=0)
            return rows

    @asynccontextmanager
    async def paused(self, account: str, name: str) -> AsyncIterator[None]:
        """Keep a target from being pruned during a restore. It does not wait for an upload."""
        with (entry := self._entry(account, name)).unchanged():
            async with entry.deleting:
                yield

    async def back_up(self, node_id: str, name: str, permit: bytes) -> Sent:
        """Back up the app that a permit names to a target of any node."""
        local, app_name = self._local, parse_permit(permit).intent.object_id
        if node_id != local.node_id:
            return await request_backup(local, NodeId(node_id), name, permit)
        account = check_permit(local, permit, verb=APP_VERB, object_id=app_name).account_id
        while any(not each.problem for each in self._restores(account, app_name)):  # noqa: ASYNC110 - it may take hours
            await trio.sleep(RESTORE_POLL_S)
        async with self._visiting(self._entry(account, name)) as visit:
            try:
                return await self._upload(visit, self.find_app(account, app_name), is_requested=True)
            except AbsentTargetError as exc:
                if visit.target.is_away(app_name, local.now_ms()):
                    raise AwayError from exc
                raise

    def find_app(self, account: str, name: str) -> AppRecord:
        """Return an app, or raise `NotFoundError`."""
        if (app := self._local.state.view.app(account, name)) is None:
            raise NotFoundError(f"there is no app named {name[:64]!r}", hint="formation app list")
        return app

    async def _take_turn(self, entry: Entry) -> None:
        try:
            await contain("backups", self._do_due_work, entry)
        finally:
            entry.is_scheduled = False

    async def _do_due_work(self, entry: Entry) -> None:
        for app in self.apps_of(entry.target.account):
            with suppress(FormationError):
                if self._is_due(entry, app.name):
                    async with self._visiting(entry) as visit:
                        if self._is_due(entry, app.name):
                            await self._upload(visit, self.find_app(app.owner, app.name), is_requested=False)
        if is_sweep_due(entry.target, self._local.now_ms()):
            await self._sweep(entry)

    def _is_due(self, entry: Entry, app: str) -> bool:
        account = entry.target.account
        keys = self._local.state.view.account_keys(account)
        return is_due(entry.target, self.find_app(account, app), keys, self._local.now_ms()) and not self._restores(
            account, app
        )

    def _restores(self, account: str, app: str) -> list[CopyStatus]:
        """Return the restores that an app's backup must wait for. It does so without the turn, which other apps need."""
        vms = members_of(self._local, account, app)
        placed = (vm for vm in vms if vm.placement is not None and self._local.is_live_member(vm.placement.node_id))
        return [vm.status.copy for vm in placed if vm.status.copy.activity == RESTORING]

    async def _upload(self, visit: Visit, app: AppRecord, *, is_requested: bool) -> Sent:
        targets = self._targets_of(app.owner)
        return await Upload(
            visit=visit,
            pack=self._pack,
            sources=self.sources,
            repairs=self._repairs,
            app=app,
            settings=self._settings(app),
            saved_targets=tuple(saved_target(self._local, each, has_record=each.id == visit.target.id) for each in targets),
            is_requested=is_requested,
        ).run()

    def _settings(self, app: AppRecord) -> SavedSettings:
        saved = SavedSettings()
        for add_part in self.settings_sources:
            saved = add_part(saved, app.owner, app.name)
        return saved

    async def _sweep(self, entry: Entry) -> None:
        try:
            async with self._visiting(entry) as visit:
                await sweep(visit, self._repairs)
        except FormationError as exc:
            log.info("backup.not_verified", target=entry.target.name, error=exc.message)

    @asynccontextmanager
    async def _visiting(self, entry: Entry) -> AsyncIterator[Visit]:
        """Wait for a target's turn, and afterwards save what the job has found."""
        async with entry.turn():
            try:
                yield Visit(self._local, self._copies, self._disk_sets, self._host_folders, self.transfers, entry)
            finally:
                existing = {each.name for each in self.apps_of(entry.target.account)}
                entry.update(apps={name: result for name, result in entry.target.apps.items() if name in existing})
                # Losing a result only brings the next backup forward.
                with suppress(HostError):
                    await self._save(entry.target)

    async def _save(self, target: StoredTarget) -> None:
        def write() -> None:
            with storage_errors("write to", self._folder):
                if not self._folder.exists():
                    self._folder.mkdir(mode=0o700)
                    sync_directory(self._folder.parent)
                replace_durably(self._folder / f"{target.id}.json", encode_file(target), mode=0o600)

        await trio.to_thread.run_sync(write)

    def _targets_of(self, account: str) -> list[StoredTarget]:
        return [entry.target for entry in self._entries.values() if entry.target.account == account]

    def _entry(self, account: str, name: str) -> Entry:
        if (entry := self._entries.get(target_id(account, name))) is None:
            message = f"node {self._local.settings.name} has no backup target {name[:64]!r}"
            raise NotFoundError(message, hint="formation backup target list shows each target's node")
        return entry

    def problems(self) -> Iterator[Problem]:
        """Yield what keeps an app from having a good backup."""
        yield from (*self._unreadable.values(), *self._orphans)
        for target in (entry.target for entry in self._entries.values()):
            if target.key.signer not in self._local.state.view.account_keys(target.account):
                text = f"your former key still opens the images and definitions in new backups at {target.name}"
                hint = f"{ADD_AGAIN}; keep the former key for the earlier backups"
                yield Problem(kind="backup", subject=target.id, text=text, hint=hint, account=target.account)
            yield from target_problems(target, self._local.now_ms())
        for account in sorted({entry.target.account for entry in self._entries.values()}):
            app_problems = list(self._app_problems(account))
            for target in self._targets_of(account):
                yield from access_problems(target, app_problems, self._local.now_ms())
            yield from app_problems

    def _app_problems(self, account: str) -> Iterator[Problem]:
        for app in self.apps_of(account):
            for problem in backup_problems(self._targets_of(account), app, self._local.now_ms()):
                text = self._local.text_about_app(account, app.name, problem.text)
                yield with_backup_cause(self._local, dataclasses.replace(problem, text=text))

    def _find_orphans(self) -> Iterator[Problem]:
        """Yield the targets that the cluster knows, but that no member serves. A recovery reports those that it will add."""
        local, view = self._local, self._local.state.view
        for record in view.values_below(KEY_PREFIX):
            node_id, name = split_target_key(record.key)
            if (pending := view.value(record.account, pending_key(Part.TARGET, name))) is not None and pending.value:
                continue
            is_lost = node_id == local.node_id and target_id(record.account, name) not in (*self._entries, *self._unreadable)
            if record.value is not None and (is_lost or view.node(node_id) is None or not view.may_write(node_id)):
                yield Problem(
                    kind="backup",
                    subject=f"{record.account}/{record.key}",
                    text=f"the target {name!r} gets no backups, because its node has left or has lost its settings",
                    hint="add it again with formation backup target add, or remove it",
                    account=record.account,
                    is_shared=not is_lost,
                )


def _set_up(storage: Storage, *, is_new: bool, creates: bool | None) -> tuple[str, tuple[str, ...]]:
    """Return a location's marker, and what its owner should know."""
    notes = storage.prepare(may_create=is_new if creates is None else creates)
    try:
        # An existing target without its marker may be an unmounted disk.
        return read_marker(storage, may_create=is_new or bool(creates)), notes
    except AbsentTargetError as exc:
        exc.hint += "; to start on another, empty disk, add --create"
        raise


def _may_delete(storage: Storage, *, is_new: bool) -> bool:
    """Test the credentials. A target that has backups must accept a shorter retention when it is full."""
    try:
        return check_writable(storage)
    except TargetFullError:
        if is_new and not list_backups(storage):
            raise
        return True

"""Makes one backup of an app at a target, and notes its result."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import structlog

from formation.apps.planning.origins import text_about
from formation.backup.target.pack import PACK_SIZE_BYTES
from formation.backup.target.record import AppBackup, SavedFolder, SavedTarget
from formation.backup.target.storage import AbsentTargetError, TargetFullError
from formation.backup.target.watch import SilentTargetError
from formation.core.app import AppRecord
from formation.core.errors import FormationError
from formation.core.model.saved_settings import SavedSettings
from formation.core.units import MIB
from formation.node.features.backups.capture.coordinator import members_of
from formation.node.features.backups.folders.upkeep import folder_failure
from formation.node.features.backups.targets.contents import Contents
from formation.node.features.backups.targets.remote import Sent
from formation.node.features.backups.targets.settings import RETRY_S, AppResult, Upkeep, removed_release_ms
from formation.node.features.backups.targets.sources import Sources
from formation.node.features.backups.targets.upkeep.findings import stored_problems
from formation.node.features.backups.targets.upkeep.repair import Repairs
from formation.node.features.backups.targets.upkeep.routine import prune_app, repair_app, verify_app
from formation.node.features.backups.targets.upkeep.space import Need, Shortage
from formation.node.features.backups.targets.upkeep.visit import Visit
from formation.node.legacy.separate_view import repeatable_release
from formation.pack.service import PackService
from formation.supervision import report_fault

log = structlog.get_logger(__name__)

# Each attempt frees twice as much as the one before.
ATTEMPT_COUNT_MAX = 32
# A backup that does not fit starts from nothing each time, so it may take only a tenth of the time.
FULL_PAUSE_FACTOR = 10
# The size of restic's packs.
FOLDER_STEP_BYTES = 16 * MIB
# History is not given up for a backup that can never fit. The part that is left may compress better than expected.
ESTIMATE_MARGIN = 2
SAMPLE_SHARE = 0.05
# An attempt may fail before it has looked for all that the earlier ones have sent.
SPARED_ATTEMPT_COUNT = 3


@dataclass(slots=True, kw_only=True)
class Upload:
    """One backup."""

    visit: Visit
    pack: PackService
    sources: Sources
    repairs: Repairs
    app: AppRecord
    settings: SavedSettings
    saved_targets: tuple[SavedTarget, ...]
    is_requested: bool
    _remarks: set[str] = field(default_factory=set)
    _sent_bytes: int = 0
    _committed: AppBackup | None = None
    _total_bytes: dict[str, int] = field(default_factory=dict)
    _folder_failure: FormationError | None = None
    _has_stored: bool = False
    _used: frozenset[str] = frozenset()
    """The packs that the last attempt needed."""

    async def run(self) -> Sent:
        """Verify, send what the target lacks, write the record, repair and prune."""
        visit, app, local = self.visit, self.app, self.visit.local
        tried_ms, keys = local.now_ms(), local.state.view.account_keys(app.owner)
        try:
            backup = await self._back_up(tried_ms, keys)
        except FormationError as exc:
            # The node that reads the disks knows only their stored names.
            specs = [service.spec for service in app.releases[-1].services] if app.releases else []
            exc.message = text_about(exc.message, specs, partial(local.origins, app.owner))
            failure = exc
        except Exception as exc:  # noqa: BLE001 - supervision boundary
            report_fault("backups", exc)
            failure = FormationError("an internal error occurred", hint="formation node logs")
        else:
            log.info("backup.done", target=visit.target.name, app=app.name, sent_bytes=self._sent_bytes)
            warnings = (*backup.warnings, *self._findings(), *sorted(self._remarks))
            return Sent(taken_ms=backup.taken_ms, sent_bytes=self._sent_bytes, pause_ms=backup.pause_ms, warnings=warnings)
        pause_s = FULL_PAUSE_FACTOR * (local.now_ms() - tried_ms) // 1000 if isinstance(failure, TargetFullError) else 0
        if failure is self._folder_failure:
            # The volumes are saved. A record every few minutes would displace the earlier backups.
            pause_s = visit.target.schedule.every_s
        visit.entry.update_result(
            app.name, tried_ms=tried_ms, keys=keys, error=failure.message, hint=failure.hint, retry_s=max(RETRY_S, pause_s)
        )
        if not visit.target.is_away(app.name, tried_ms):
            log.warning("backup.failed", target=visit.target.name, app=app.name, error=failure.message)
        raise failure

    async def _back_up(self, tried_ms: int, keys: tuple[bytes, ...]) -> AppBackup:
        visit, app = self.visit, self.app
        is_down = not members_of(visit.local, app.owner, app.name)
        await visit.begin()
        await verify_app(visit, app.name, is_requested=self.is_requested)
        try:
            backup = await self._send_making_room()
        except (SilentTargetError, AbsentTargetError):
            raise
        except FormationError as exc:
            with suppress(FormationError):
                await self._clean_up(is_full=isinstance(exc, TargetFullError))
            raise
        visit.entry.attempts.pop(app.name, None)
        failure = self._folder_failure = folder_failure(backup)
        before = visit.target.apps.get(app.name, AppResult())
        result = AppResult(
            done_ms=backup.taken_ms,
            removed_release_ms=removed_release_ms(app) if is_down else 0,
            tried_ms=tried_ms,
            keys=keys,
            warnings=backup.warnings,
            is_repeated=bool(backup.warnings) and not before.warnings,
            is_too_large=failure is not None and before.is_too_large,
            error="" if failure is None else failure.message,
            hint="" if failure is None else failure.hint,
        )
        visit.entry.update(apps=visit.target.apps | {app.name: result})
        try:
            await repair_app(visit, app.name, self.repairs, is_requested=self.is_requested)
            await prune_app(visit, app.name)
        except FormationError as exc:
            visit.entry.update_health(app.name, error=f"{Upkeep.PRUNED}: {exc.message}", failed_upkeep=Upkeep.PRUNED)
            visit.entry.disconnect()
        # Pruning reads data, and may have found the new backup damaged.
        if (result := visit.target.apps[app.name]).error:
            raise failure or FormationError(result.error, hint=result.hint)
        return backup

    async def _send_making_room(self) -> AppBackup:
        visit, name = self.visit, self.app.name
        is_too_large = visit.target.apps.get(name, AppResult()).is_too_large
        shortage = Shortage(visit, name, may_give_up=self.is_requested or not is_too_large)
        for _ in range(ATTEMPT_COUNT_MAX):
            try:
                backup = await self._send()
            except TargetFullError as exc:
                error, need = exc, Need(size_bytes=exc.size_bytes, rest_bytes=self._estimate_rest())
            else:
                if not (full := [folder for folder in backup.folders if folder.is_target_full]):
                    return backup
                need = self._need_of(full)
            await visit.begin()
            if not await shortage.relieve(need, self._used):
                break
        if shortage.has_given_up:
            visit.entry.update_result(name, is_too_large=True)
        if self._committed is not None:
            return self._committed
        if shortage.has_given_up:
            error.message += ", even after older backups were deleted"
        raise error

    async def _send(self) -> AppBackup:
        """Make one attempt. Of those for which a folder does not fit, only the first gets a record, to save the volumes."""
        visit, app = self.visit, self.app
        async with visit.repository(app.name) as repository:
            contents = Contents(
                local=visit.local,
                copies=visit.copies,
                disk_sets=visit.disk_sets,
                host_folders=visit.host_folders,
                pack=self.pack,
                sources=self.sources,
                target=visit.target,
                app=app,
                settings=self.settings,
                saved_targets=self.saved_targets,
                is_requested=self.is_requested,
                remarks=self._remarks,
                report=self._report,
            )
            try:
                backup = await contents.send(visit.connection, repository)
                self._sent_bytes += sum(folder.sent_bytes for folder in backup.folders)
                if self._committed is None or not any(folder.is_target_full for folder in backup.folders):
                    older = repeatable_release(app.name, backup.release)
                    await visit.run(repository.commit, backup, visit.local.state.view.account_keys(app.owner), older)
                    self._committed = backup
                return backup
            finally:
                self._sent_bytes += repository.packs.sent_bytes
                self._has_stored |= repository.packs.has_stored
                self._used = frozenset(repository.packs.used)

    def _report(self, activity: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        self._total_bytes[activity] = max(total_bytes, self._total_bytes.get(activity, 0))
        self.visit.report(activity, done_bytes, total_bytes)

    def _estimate_rest(self) -> int:
        """Extrapolate what the interrupted transfer has yet to send, once it has sent enough to judge by."""
        status = self.visit.entry.status
        done_bytes, total_bytes = status["done_bytes"], status["total_bytes"]
        sent_bytes = min(self._sent_bytes, done_bytes)
        if sent_bytes < max(PACK_SIZE_BYTES, self.visit.target.size_bytes * SAMPLE_SHARE):
            return 0
        return (total_bytes - done_bytes) * sent_bytes // done_bytes // ESTIMATE_MARGIN

    def _need_of(self, folders: Sequence[SavedFolder]) -> Need:
        """Folders need about as much space as they have grown since their last snapshots."""
        now_bytes = sum(self._total_bytes.get(f"sending {folder.path} to", 0) for folder in folders)
        before_bytes = sum(folder.snapshots[0].size_bytes for folder in folders if folder.snapshots)
        sent_bytes = sum(folder.sent_bytes for folder in folders)
        rest_bytes = max(0, now_bytes - before_bytes - sent_bytes) // ESTIMATE_MARGIN
        return Need(size_bytes=FOLDER_STEP_BYTES, rest_bytes=rest_bytes, discarded_bytes=sent_bytes)

    async def _clean_up(self, *, is_full: bool) -> None:
        """Keep only what lets the next attempt continue. A backup that does not fit leaves the space to the other apps."""
        visit = self.visit
        await visit.begin()
        await repair_app(visit, self.app.name, self.repairs, is_requested=self.is_requested)
        if is_full:
            await prune_app(visit, self.app.name)
        elif self._has_stored:
            attempts = visit.entry.attempts.setdefault(self.app.name, deque(maxlen=SPARED_ATTEMPT_COUNT))
            attempts.append(self._used)
            if len(attempts) == SPARED_ATTEMPT_COUNT:
                await prune_app(visit, self.app.name, frozenset().union(*attempts))

    def _findings(self) -> list[str]:
        """Return the problems of this app's backups, and what has lately happened to those of others."""
        target, now_ms = self.visit.target, self.visit.local.now_ms()
        findings = []
        for app in sorted(target.health):
            problems = stored_problems(target, app, now_ms)
            findings += [f"{each.text} ({each.hint})" for each in problems if app == self.app.name or each.is_event]
        return findings

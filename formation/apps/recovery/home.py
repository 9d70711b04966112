"""Plans and carries out the return of a home from the backups at one target.

Rules:
1. An app of which this cluster has data is left to `AppRecovery`, which chooses between its copy and its backup.
2. Nothing is done that was not shown. If a later plan of an app has another question, that app is left to its owner.
3. A failure does not hold up the rest. What is not back stays among the account's entries of `core.model.recovery`.
4. A later recovery of the same machine takes up only those entries. Its owner may have removed anything else on purpose.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from formation.apps.backups.catalog import Found
from formation.apps.backups.choice import unfinished
from formation.apps.backups.plan import RestorePlan, plan_restore
from formation.apps.backups.restore import Restore
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import list_apps
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError
from formation.apps.project.contents import KeptProject
from formation.apps.project.storage import saved_project
from formation.apps.recovery.account_settings import Setting, missing_settings
from formation.apps.recovery.ages import age_text, data_times_ms
from formation.apps.recovery.app_settings import (
    restore_names,
    restore_updates,
    restore_with_settings,
    undecided_permissions,
)
from formation.apps.recovery.ingress_role import missing_role
from formation.apps.recovery.order import Outline, attempt_each, check_confirmed, in_working_order, outline_of
from formation.apps.recovery.outcome import Shortfall
from formation.apps.recovery.project_files import describe_places, write_files
from formation.apps.recovery.saved_home import SavedHome
from formation.backup.target.repository import OTHER_WRITER_NOTE
from formation.client.intents import Account
from formation.core.app import Outcome
from formation.core.errors import ConflictError, DeniedError, FormationError
from formation.core.model.recovery import Part, begun_key, part_of, pending_key
from formation.core.model.workload.host.access import allow_command
from formation.core.units import format_count


@dataclass(slots=True, kw_only=True)
class PlannedApp:
    """An app that comes back."""

    found: Found = field(repr=False)
    plan: RestorePlan | None = field(default=None, repr=False)
    error: FormationError | None = None
    """Why it has no plan. It is planned again after the apps before it, whose volumes or networks it may need."""
    project: KeptProject | None = field(default=None, repr=False)
    was_started: bool = False

    @property
    def questions(self) -> tuple[str, ...]:
        """What its owner confirms."""
        return () if self.plan is None else _questions_of(self.plan)

    def describe(self) -> Iterator[str]:
        """Yield the details of its plan."""
        if self.plan is not None:
            yield from (*self.plan.folders.notes, *self.plan.notes)
            # Those are among the warnings.
            yield from (each for each in self.questions if each not in self.plan.rivals)
        if self.error is not None:
            yield f"not possible so far: {self.error.message}"
        if self.project is not None:
            yield describe_places(self.project)


def describe_setting(setting: Setting) -> str:
    """Return a setting's line in the plan."""
    verb = "It restores" if setting.is_possible else "It cannot restore"
    return f"{verb} {setting.part} {setting.name}" + (f": {setting.details}" if setting.details else "")


def pending_entries(account: Account) -> set[str]:
    """Return the keys of what earlier recoveries have left."""
    return set(filter(part_of, account.value_keys()))


class HomeRecovery:
    """One command. Making it changes nothing, and `apps`, `settings` and `notes` are then its plan."""

    def __init__(
        self,
        account: Account,
        home: SavedHome,
        *,
        lost_apps: Collection[str] = (),
        stranded_apps: Collection[str] = (),
        timeout_s: float | None,
        is_attended: bool,
    ) -> None:
        """Plan it.

        Args:
          lost_apps: they are deployed here, but cannot continue as they are. Rule 1 applies to them too.
          stranded_apps: all that have a part on a lost machine.
          is_attended: a person confirms the plan. Otherwise an app stays down if the choice of its backup is a guess.
        """
        self._lost_apps, self._stranded_apps, self._is_attended = lost_apps, stranded_apps, is_attended
        self._report = Reporter(None)
        self._account, self._source, self._key, self._timeout_s = account, home.source, home.key, timeout_s
        self._home = home
        keys = account.value_keys()
        self._pending = set(filter(part_of, keys))
        self._has_begun = begun_key(self._home.writer) in keys
        self._recorded = {app.name: app for app in list_apps(account.api, account.account_id)}
        planned = {name: self._plan_app(found) for name, found in self._home.apps.items() if self._lacks_app(name)}
        self.apps = {name: planned[name] for name in in_working_order({name: _outline(app) for name, app in planned.items()})}
        self.unreadable = {name: error for name, error in self._home.unreadable.items() if self._lacks_app(name)}
        self.settings = list(self._plan_settings())
        self.notes = list(self._notes())

    def _is_wanted(self, part: Part, name: str) -> bool:
        return not self._has_begun or pending_key(part, name) in self._pending

    def _lacks_app(self, name: str) -> bool:
        if name in self._lost_apps:
            return not data_times_ms(self._session(name), self._key)
        if (app := self._recorded.get(name)) is None:
            return self._is_wanted(Part.APP, name)
        if pending_key(Part.APP, name) not in self._pending:
            return False
        has_run = any(each.outcome in (Outcome.APPLIED, Outcome.REMOVED) for each in app.releases)
        attempt = unfinished(self._session(name))
        return not has_run or (attempt is not None and attempt.replaced is not None)

    def _plan_app(self, found: Found) -> PlannedApp:
        app = PlannedApp(found=found)
        try:
            app.plan = self._plan_restore(found.backup.app)
            app.found = app.plan.found
        except FormationError as exc:
            app.error = exc
        # The restore warns of files that cannot be read.
        with suppress(FormationError):
            app.project = saved_project(app.found.backup, [self._key, self._account.signer.key])
        return app

    def _plan_restore(self, name: str) -> RestorePlan:
        plan = plan_restore(self._session(name), self._source, None, self._key)
        if plan.contest and not self._is_attended:
            hint = f"choose with formation app restore {name} --from … --machine NAME, and then run this again"
            raise ConflictError(plan.contest, hint=hint)
        return plan

    def _plan_settings(self) -> Iterator[Setting]:
        # Of a file that several apps share, the latest release has the latest version.
        for name, found in sorted(self._home.apps.items(), key=lambda item: -item[1].backup.release.created_ms):
            if name in self.apps or (name in self._recorded and pending_key(Part.SETTINGS, name) in self._pending):
                yield Setting(Part.SETTINGS, name, "", partial(self._finish_app, found))
        if (saved := self._home.settings) is not None:
            missing = missing_settings(self._account, saved, self._home.targets, self._source)
            role = missing_role(self._account, saved.ingress)
            yield from (each for each in (role, *missing) if each and self._is_wanted(each.part, each.name))

    def _notes(self) -> Iterator[str]:
        for name, app in self.apps.items():
            yield from (f"{text}, in formation app restore {name} --from …" for text in (app.plan.rivals if app.plan else ()))
        for name in sorted(self._home.apps.keys() - self._recorded.keys() - self.apps.keys()):
            yield f"{name} was removed or given up since its recovery; formation app restore {name} --from … starts it"
        if not self.apps:
            return
        if any(each.part is Part.TARGET for each in self.settings):
            yield OTHER_WRITER_NOTE
        for name in (each for each in self._home.idle_apps if each not in self._recorded):
            yield f"{name} was down or removed, and stays in its backup; formation app restore {name} --from … starts it"
        for name in sorted(self._home.apps.keys() & self._recorded.keys() - {*self.apps, *self._stranded_apps}):
            yield f"{name} is deployed here already, and keeps its present data"

    def describe(self) -> Iterator[str]:
        """Yield the lines of the plan."""
        for name, app in self.apps.items():
            yield f"{name} comes from its backup of {age_text(app.found.backup.taken_ms)} ago: {app.found.contents}"
            yield from (f"  {line}" for line in app.describe())
        yield from (describe_setting(each) for each in self.settings if each.name not in self.apps or each.details)

    def begin(self, account: Account) -> None:
        """Record all that is planned. The cluster may have been taken over since the plan, so `account` is a new one."""
        self._account = account
        self._record_pending()

    def apply(self, report: Reporter) -> list[Shortfall]:
        """After `begin`, bring back all that is planned, and return what is not as before."""
        self._report = report
        errors = self.unreadable | attempt_each(self.apps, self._restore_app, may_need_others=self._may_need_others)
        shortfalls = [Shortfall(f"{name} is not back: {error.message}", error.hint) for name, error in errors.items()]
        for setting in (each for each in self.settings if not (each.part is Part.SETTINGS and each.name in errors)):
            shortfalls += restore_setting(self._account, setting, report)
        return [*shortfalls, *self._lasting_losses()]

    def _record_pending(self) -> None:
        """Also remove the entries of what is back already. Those of another target's apps stay."""
        wanted = {(Part.APP, name) for name in (*self.apps, *self.unreadable)}
        wanted.update((each.part, each.name) for each in self.settings)
        for part, name in sorted(wanted):
            if pending_key(part, name) not in self._pending:
                self._account.put(pending_key(part, name), name.encode())
        if self._home.writer and not self._has_begun:
            self._account.put(begun_key(self._home.writer), b"")
        for part, name in sorted(set(self._home.parts()) - wanted):
            if pending_key(part, name) in self._pending:
                self._account.put(pending_key(part, name), None)

    def _may_need_others(self, name: str, error: FormationError) -> bool:
        return error.code == ServiceError.code or self.apps[name].plan is None

    def _restore_app(self, name: str) -> None:
        app, session, report = self.apps[name], self._session(name), self._report.about(name)
        plan = self._plan_restore(name)
        if plan.objection is not None:
            raise plan.objection
        # After an attempt, all that it replaces comes from that one.
        check_confirmed(_questions_of(plan), (*app.questions, *plan.questions) if app.was_started else app.questions)
        app.plan, app.found, app.was_started = plan, plan.found, True
        restore = Restore(session, plan, report, self._timeout_s)
        restore_with_settings(session, restore, report, lambda: None)
        if waiting := ", ".join(sorted(restore.plan.conversion.waiting)):
            report("warning", "", f"to start {waiting}, run formation up in the project's directory")
        self._account.put(pending_key(Part.APP, name), None)

    def _finish_app(self, found: Found, _account: Account) -> None:
        """Write an app's files, and raise unless it has its settings. Its restore has only warned of those."""
        name = found.backup.app
        backup = (self.apps[name].found if name in self.apps else found).backup
        session, report = self._session(name), self._report.about(name)
        if (project := saved_project(backup, [self._key, self._account.signer.key])) is not None:
            write_files(project, report)
        if (saved := backup.settings) is None:
            return
        restore_names(session, backup, saved)
        restore_updates(session, saved, report)
        if lacking := undecided_permissions(session, saved.allowed):
            raise DeniedError("it lacks permissions that it had", hint=allow_command(name, lacking))

    def _lasting_losses(self) -> Iterator[Shortfall]:
        if not self.apps:
            return
        if self._home.settings is None:
            text = "an earlier version has made these backups, so they have no Compose files and no settings"
            yield Shortfall(text, "set permissions, updates, backup targets, notifications and domains again")
        elif count := self._home.settings.omitted_count:
            yield Shortfall(f"{format_count(count, 'large value')} did not fit in the backup", "formation value put KEY VALUE")

    def _session(self, name: str) -> AppSession:
        return AppSession(self._account.api, lambda: self._account.signer, name)


def restore_setting(account: Account, setting: Setting, report: Reporter) -> list[Shortfall]:
    """Take one step, and remove its entry. Return its failure, if any."""
    try:
        with report.task("", f"restored {setting.part} {setting.name}"):
            setting.restore(account)
        account.put(pending_key(setting.part, setting.name), None)
    except FormationError as exc:
        return [Shortfall(f"cannot restore {setting.part} {setting.name}: {exc.message}", exc.hint)]
    return []


def _questions_of(plan: RestorePlan) -> tuple[str, ...]:
    return (*plan.questions, *plan.saved_access.questions)


def _outline(app: PlannedApp) -> Outline:
    return outline_of(app.found.backup.release.services, app.plan.secrets.values() if app.plan else (), app.project)

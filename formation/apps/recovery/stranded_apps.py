"""Brings back the apps that need a restore: those with host folders on the lost machine, and those with a newer backup.

VMs with host folders cannot start elsewhere as they are, because they require that machine. So each such app is restored on the
connected node from its newest points, which creates and offers its state folders there.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from formation.api.vms import ShownVm
from formation.apps.access.plan import AccessPlan, apply_access, needs_on_host, plan_access
from formation.apps.backups.catalog import CLUSTER, Source
from formation.apps.backups.plan import RestorePlan, plan_restore
from formation.apps.backups.restore import Restore
from formation.apps.engine.arrival import DamagedDataError
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.waiting import ServiceError
from formation.apps.project.storage import present_project
from formation.apps.recovery.ages import age_text, data_times_ms, is_newer
from formation.apps.recovery.app_settings import restore_with_settings, warn_of_failure
from formation.apps.recovery.order import Outline, attempt_each, check_confirmed, in_working_order, outline_of
from formation.apps.recovery.outcome import is_left_stopped
from formation.apps.recovery.saved_home import SavedHome
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.stranded import Stranded, StrandedRecovery
from formation.client.vms.condition import app_of, service_of
from formation.core.errors import ConflictError, DecodeError, DeniedError, FormationError, NotFoundError
from formation.core.own_names import own_name
from formation.core.share import is_folder_name

_DAMAGE = (NotFoundError, DecodeError, DamagedDataError)


class AppRecovery(StrandedRecovery):
    """Recovers all else as its base class does."""

    def __init__(
        self,
        api: Client,
        signer: Signer,
        *,
        saved: SavedHome | None = None,
        may_grant_access: bool = True,
        timeout_s: float | None = None,
    ) -> None:
        """`saved` is at a location that is no target of the node. Of its older backups, only the libraries are used."""
        super().__init__(api, signer)
        self.report = Reporter(None)
        """Receives the progress of `apply` and `wait_until_back`."""
        self._saved, self._may_grant_access, self._timeout_s = saved, may_grant_access, timeout_s
        self._plans: dict[str, RestorePlan] = {}
        self._host_access: dict[str, AccessPlan] = {}
        self._attempted: set[str] = set()
        self._stopped: dict[str, frozenset[str]] = {}
        self.damage: dict[str, str] = {}
        """What is wrong with the backup of each app that continues from its older copy instead."""
        self._compared: set[str] = set()
        self._newer: dict[str, Source] = {}
        """The source of each saved backup that is newer than its app's copy."""

    def origin_of(self, item: Stranded) -> str:
        """Say what a planned item continues from."""
        if item.app not in self._newer:
            return origin_text(item.taken_ms)
        return f"from its backup of {age_text(item.taken_ms)} ago, which is newer than its copy"

    def notes(self) -> Iterator[str]:
        """Yield what else the owner should know about the planned restores."""
        for app, plan in self._plans.items():
            contents = [f"its backup has {plan.found.contents}"] if plan.found.source is not None else []
            yield from (f"{app}: {text}" for text in (*contents, *plan.folders.notes, *plan.notes))

    def damage_warnings(self) -> list[str]:
        """Name the apps whose copies are used, although they have newer backups."""
        return [
            f"{app} continues from its older copy, because its last backup is damaged: {damage}"
            for app, damage in self.damage.items()
        ]

    def consequences(self) -> list[str]:
        """Return what the owner must confirm about the backups, host folders and permissions of the planned apps."""
        questions = {
            app: (*plan.rivals, *plan.folders.questions, *_access_questions(plan)) for app, plan in self._plans.items()
        }
        questions |= {app: access.questions for app, access in self._host_access.items()}
        return [f"{app}: {text}" for app, texts in questions.items() for text in texts]

    def apply(self, plan: Sequence[Stranded]) -> list[Stranded]:
        """Restore the apps last. That waits for their services, which may need what the rest has."""
        others = [item for item in plan if item.problem or item.app not in self._plans]
        for app in sorted({item.app for item in others if not item.problem} & self._host_access.keys()):
            self._allow_on_host(app)
        results = {item.id: item for item in super().apply(others)}
        errors = self._restore_all()
        for item in plan:
            if item.id in results:
                continue
            if error := errors.get(item.app):
                results[item.id] = replace(item, problem=error.message, hint=error.hint)
            else:
                results[item.id] = replace(item, taken_ms=self._plans[item.app].taken_ms)
        return [results[item.id] for item in plan]

    def wait_until_back(self, items: Sequence[Stranded], timeout_s: float) -> dict[str, str]:
        """Report the progress, and return the states of the VMs that are not back in time, by name."""
        started_s, before = time.monotonic(), dict[str, str]()
        for late in self.wait(items):
            for name in sorted(before.keys() - late.keys()):
                self.report("done", "", f"{own_name(name)} is back", since_s=started_s)
            before = late
            if not late or time.monotonic() - started_s > timeout_s:
                break
            awaited = ", ".join(f"{own_name(name)} ({state})" for name, state in late.items())
            self.report("waiting", "", awaited, since_s=started_s)
        return before

    def _plan_host_access(self, app: str) -> AccessPlan:
        """An app's permissions on the host were lost with its machine, so this one is asked for them."""
        session = self._session(app)
        observed = session.observe()
        needs = needs_on_host([vm.spec for vm in observed.vms.values() if vm.spec.app_name == app])
        return plan_access(session, needs, observed, {}, may_grant=self._may_grant_access)

    def _allow_on_host(self, app: str) -> None:
        report = self.report.about(app)
        session, access = self._session(app), self._host_access[app]
        warn_of_failure(report, "its permissions on the host", lambda: apply_access(session, access, report))

    def _with_copy(self, item: Stranded) -> Stranded:
        lost, members = self._stranded(), [vm for vm in self._vms() if item.app and app_of(vm) == item.app]
        shares = (share for vm in members if vm["vm_id"] in lost for share in vm["spec"]["shares"])
        if item.app not in self._compared:
            self._stopped[item.app] = frozenset(service_of(vm) for vm in members if is_left_stopped(vm))
            self._plan_newer_backup(item.app)
            self._compared.add(item.app)
        if item.app not in self._plans and not any(is_folder_name(share["name"]) for share in shares):
            planned = super()._with_copy(item)
            if item.app not in self._host_access and any(map(_is_on_host, members)):
                self._host_access[item.app] = self._plan_host_access(item.app)
            return planned
        hint = f"to use this node's folders instead: formation app restore {item.app} --at 0s"
        if any(vm["spec"]["volumes"] and vm["vm_id"] not in lost for vm in members):
            raise ConflictError(
                f"its host folders are on {item.node}, and a restore would replace data on other nodes", hint=hint
            )
        if item.app not in self._plans:
            self._plans[item.app] = self._plan_restore(item.app, None)
        return replace(item, taken_ms=self._plans[item.app].taken_ms)

    def _plan_newer_backup(self, app: str) -> None:
        """Plan the restore of an app's saved backup, unless the copies are as good. Only damage gives its data up."""
        if self._saved is None or (found := self._saved.own_backup(app)) is None:
            return
        if not is_newer(found.backup, data_times_ms(self._session(app), self._saved.key)):
            return
        try:
            self._plans[app] = self._plan_restore(app, self._saved.source)
        except _DAMAGE as exc:
            self.damage[app] = _first_line(exc)
        except FormationError as exc:
            hints = (exc.hint, "to use the older copy, run formation recover without --from")
            message = f"its backup is newer than its copy, but cannot be used: {exc.message}"
            raise ConflictError(message, hint="; or ".join(filter(None, hints))) from exc
        else:
            self._newer[app] = self._saved.source

    def _restore_all(self) -> dict[str, FormationError]:
        """Restore the planned apps, and return the errors of those that are not back."""
        # The plan may have waited for an answer, while its node has returned.
        lost = self._stranded()
        apps = {app_of(vm) for vm in self._vms() if vm["vm_id"] in lost} & self._plans.keys()
        ordered = in_working_order({app: self._outline(app) for app in apps})
        return attempt_each(ordered, self._restore, may_need_others=lambda _, error: error.code == ServiceError.code)

    def _outline(self, app: str) -> Outline:
        plan, session, project = self._plans[app], self._session(app), None
        # The recovery warns of files that cannot be read.
        with suppress(FormationError):
            recorded = session.observe().app
            project = present_project(session, recorded) if recorded else None
        return outline_of(plan.target.services, plan.secrets.values(), project)

    def _restore(self, app: str) -> None:
        """A target's backup is chosen if it is newer than the copy, but may be damaged."""
        if app in self._attempted:
            self._plans[app] = self._plan_again(app, CLUSTER if app in self.damage else self._newer.get(app))
        self._attempted.add(app)
        try:
            self._apply_restore(self._plans[app])
        except _DAMAGE as exc:
            if (plan := self._plan_from_copy(app)) is None:
                raise
            self._plans[app], self.damage[app] = plan, _first_line(exc)
            self._apply_restore(plan)

    def _plan_from_copy(self, app: str) -> RestorePlan | None:
        """Return None if the copy was tried already, is missing, or needs a permission that the owner has not confirmed."""
        if self._plans[app].found.source is None:
            return None
        try:
            return self._plan_again(app, CLUSTER)
        except FormationError:
            return None

    def _plan_again(self, app: str, source: Source | None) -> RestorePlan:
        plan, confirmed = self._plan_restore(app, source), _access_questions(self._plans[app])
        check_confirmed(_access_questions(plan), confirmed)
        return plan

    def _plan_restore(self, app: str, source: Source | None) -> RestorePlan:
        session, saved = self._session(app), self._saved
        if saved is not None and source == saved.source:
            plan = plan_restore(session, source, None, saved.key, machine=saved.apps[app].writer)
        else:
            plan = plan_restore(session, source, "0s", self._signer.key, libraries=saved.apps.get(app) if saved else None)
        needs = [*(each.path for each in plan.folders.offers), *(need.permission for need in plan.access.granted)]
        if needs and not self._may_grant_access:
            message = f"it needs access to the host ({', '.join(needs)}), which a browser cannot grant"
            raise DeniedError(message, hint="run formation recover on this machine")
        plan = plan if self._may_grant_access else plan.unconfirmed()
        return replace(plan, target=replace(plan.target, stopped=plan.target.stopped | self._stopped[app]))

    def _apply_restore(self, plan: RestorePlan) -> None:
        if plan.objection is not None:
            raise plan.objection
        session, report = self._session(plan.name), self.report.about(plan.name)
        restore_with_settings(session, Restore(session, plan, report, self._timeout_s), report, lambda: None)

    def _session(self, app: str) -> AppSession:
        return AppSession(self._api, lambda: self._signer, app)


def _is_on_host(vm: ShownVm) -> bool:
    return "on_host" in (vm["spec"].get("guest") or {})


def _first_line(error: FormationError) -> str:
    return error.message.partition("\n")[0]


def _access_questions(plan: RestorePlan) -> tuple[str, ...]:
    return (*plan.access.questions, *plan.saved_access.questions)


def origin_text(taken_ms: int) -> str:
    """Say what a VM or a volume continues from."""
    if not taken_ms:
        return "from its image, with a new root disk"
    return f"from a copy that is {age_text(taken_ms)} old"

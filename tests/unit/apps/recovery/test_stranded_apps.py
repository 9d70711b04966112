"""How `vm recover --all` restores the apps that have host folders."""

from types import SimpleNamespace

import pytest

from formation.apps.access.plan import AccessPlan
from formation.apps.backups.catalog import CLUSTER
from formation.apps.engine.arrival import DamagedDataError
from formation.apps.engine.waiting import ServiceError
from formation.apps.recovery.order import Outline
from formation.apps.recovery.stranded_apps import AppRecovery
from formation.client.stranded import StrandedRecovery
from formation.core.errors import DecodeError, UnavailableError

FOLDER = {"name": "folder-" + "a" * 24}
BACKUP_MS, COPY_MS = 2000, 1000


class Home(AppRecovery):
    """Each app has two VMs on the lost node, and a backup that is newer than its copy."""

    def __init__(self, needs, *, without_folders=(), backup_error=None, copy_questions=()):
        super().__init__(SimpleNamespace(), SimpleNamespace(account_id="owner"))
        self.needs, self.without_folders = needs, without_folders
        self.backup_error, self.copy_questions = backup_error, copy_questions
        self.running, self.attempts = set(), []

    def _stranded(self):
        return {vm["vm_id"]: "attic" for vm in self._vms()}

    def _vms(self):
        spec = {"desired": "running", "volumes": [], "shares": [FOLDER]}
        names = [(f"{app}-{part}", app) for app in self.needs for part in ("vm", "web")]
        return [{"vm_id": name, "spec": spec | {"name": name, "app": {"app": app, "service": name}}} for name, app in names]

    def _own_volumes(self):
        return []

    def _with_copy(self, item):
        return item if item.app in self.without_folders else super()._with_copy(item)

    def _recover(self, item):
        self.running.add(item.app)
        return item

    def _plan_restore(self, app, source):
        is_copy = source == CLUSTER
        return SimpleNamespace(
            name=app,
            taken_ms=COPY_MS if is_copy else BACKUP_MS,
            found=SimpleNamespace(source=None if is_copy else "usb"),
            access=SimpleNamespace(questions=self.copy_questions if is_copy else ()),
            saved_access=AccessPlan(),
        )

    def _outline(self, app):
        """No app names those that it needs."""
        return Outline(names=frozenset({app}), words=frozenset())

    def _apply_restore(self, plan):
        self.attempts.append(plan.name)
        if self.backup_error and plan.found.source:
            raise self.backup_error
        if not self.running.issuperset(self.needs[plan.name]):
            raise ServiceError("it has no database")
        self.running.add(plan.name)

    def outcomes(self):
        return {(item.app, item.problem or item.taken_ms) for item in self.apply(self.plan())}


def test_apps_come_back_although_they_need_apps_with_later_names():
    home = Home({"auth": ["ldap"], "ldap": ["postgres"], "postgres": ["vault"], "vault": []}, without_folders=["vault"])
    assert home.outcomes() == {("auth", BACKUP_MS), ("ldap", BACKUP_MS), ("postgres", BACKUP_MS), ("vault", 0)}


def test_an_app_whose_service_fails_is_tried_again_only_after_a_success_and_keeps_its_newest_data():
    home = Home({"broken": ["nothing"], "wiki": []})
    assert home.outcomes() == {("broken", "it has no database"), ("wiki", BACKUP_MS)}
    assert (home.attempts, home.damage) == (["broken", "wiki", "broken"], {})


@pytest.mark.parametrize("error", [DecodeError("bad object"), DamagedDataError("bad object\nIt pauses.")])
def test_the_copy_replaces_a_damaged_backup(error):
    home = Home({"auth": ["ldap"], "ldap": []}, backup_error=error)
    assert home.outcomes() == {("auth", COPY_MS), ("ldap", COPY_MS)}
    assert home.damage == {"auth": "bad object", "ldap": "bad object"}


@pytest.mark.parametrize(
    ("error", "questions"), [(UnavailableError("failed"), ()), (DecodeError("failed"), ("opens the LAN",))]
)
def test_the_copy_is_not_used_while_a_backup_may_still_arrive_or_if_it_needs_a_further_permission(error, questions):
    assert Home({"wiki": []}, backup_error=error, copy_questions=questions).outcomes() == {("wiki", "failed")}


def test_a_second_attempt_gets_no_permission_that_the_owner_has_not_confirmed():
    class ChangingHome(Home):
        def _plan_restore(self, app, source):
            plan = super()._plan_restore(app, source)
            plan.access.questions = ("opens the LAN",) if self.attempts else ()
            return plan

    outcomes = ChangingHome({"auth": ["ldap"], "ldap": []}).outcomes()
    assert outcomes == {("auth", "it needs another confirmation: opens the LAN"), ("ldap", BACKUP_MS)}


def test_only_apps_on_the_host_are_asked_for_it_and_one_that_fails_stops_no_other(monkeypatch):
    class MixedHome(Home):
        def _vms(self):
            vms = super()._vms()
            for vm in vms:
                vm["spec"] |= {"shares": [], "guest": {} if vm["vm_id"].startswith("wiki") else {"on_host": {}}}
            return vms

        def _plan_host_access(self, app):
            if app != "films":
                raise UnavailableError("the node does not respond")
            return AccessPlan()

    monkeypatch.setattr(StrandedRecovery, "_with_copy", lambda _, item: item)
    problems = {(item.app, item.problem) for item in MixedHome({"camera": (), "films": (), "wiki": ()}).plan()}
    assert problems == {("camera", "the node does not respond"), ("films", ""), ("wiki", "")}

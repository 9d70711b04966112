"""Lets `formation vm recover --all` bring back the apps that have host folders on the lost machine.

Their VMs cannot start elsewhere as they are, because they require that machine. So each such app is restored on the connected
node from its newest points, which creates and offers its state folders there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from formation.apps.backups.catalog import CLUSTER
from formation.apps.backups.plan import RestorePlan
from formation.apps.engine.arrival import DamagedDataError
from formation.apps.engine.waiting import ServiceError
from formation.client.apps.api import Apps
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.stranded import Stranded, StrandedRecovery
from formation.client.vms.condition import app_of
from formation.core.errors import ConflictError, DecodeError, FormationError, NotFoundError
from formation.core.share import is_folder_name


class AppRecovery(StrandedRecovery):
    """Recovers all else as its base class does."""

    def __init__(self, api: Client, signer: Signer, apps: Apps) -> None:
        super().__init__(api, signer)
        self._apps = apps
        self._plans: dict[str, RestorePlan] = {}
        self.damage: dict[str, str] = {}
        """What is wrong with the backup of each app that was restored from its older copy instead."""

    def consequences(self) -> list[str]:
        """Return what the owner must confirm about the host folders of the planned apps."""
        return [
            f"{app}: {text}" for app, plan in self._plans.items() for text in (*plan.folders.questions, *plan.access.questions)
        ]

    def apply(self, plan: Sequence[Stranded]) -> list[Stranded]:
        """Restore the apps last. That waits for their services, which may need what the rest has."""
        others = [item for item in plan if item.problem or item.app not in self._plans]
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

    def _with_copy(self, item: Stranded) -> Stranded:
        lost, members = self._stranded(), [vm for vm in self._vms() if item.app and app_of(vm) == item.app]
        shares = (share for vm in members if vm["vm_id"] in lost for share in vm["spec"]["shares"])
        if not any(is_folder_name(share["name"]) for share in shares):
            return super()._with_copy(item)
        hint = f"to use this node's folders instead: formation app restore {item.app} --at 0s"
        if any(vm["spec"]["desired"] != "running" for vm in members if not vm["spec"].get("job")):
            raise ConflictError(f"its host folders are on {item.node}, and a restore would start what is stopped", hint=hint)
        if any(vm["spec"]["volumes"] and vm["vm_id"] not in lost for vm in members):
            raise ConflictError(
                f"its host folders are on {item.node}, and a restore would replace data on other nodes", hint=hint
            )
        if item.app not in self._plans:
            self._plans[item.app] = self._apps.plan_restore(item.app, at="0s")
        return replace(item, taken_ms=self._plans[item.app].taken_ms)

    def _restore_all(self) -> dict[str, FormationError]:
        """Restore the planned apps, and return the errors of those that are not back.

        Nothing records that a service needs another app's database, so those that fail get another attempt after any success.
        """
        errors: dict[str, FormationError] = {}
        # The plan may have waited for an answer, while its node has returned.
        lost = self._stranded()
        waiting = sorted({app_of(vm) for vm in self._vms() if vm["vm_id"] in lost} & self._plans.keys())
        while waiting:
            failed: list[str] = []
            may_recover = False
            for app in waiting:
                try:
                    self._restore(app, is_repeated=errors.pop(app, None) is not None)
                    may_recover = bool(failed)
                except FormationError as exc:
                    errors[app] = exc
                    if exc.code == ServiceError.code:
                        failed.append(app)
            waiting = failed if may_recover else []
        return errors

    def _restore(self, app: str, *, is_repeated: bool) -> None:
        """A target's backup is chosen if it is newer than the copy, but may be damaged."""
        if is_repeated:
            self._plans[app] = self._apps.plan_restore(app, at="0s", source=CLUSTER if app in self.damage else None)
        try:
            self._apps.apply_restore(self._plans[app], yes=True)
        except (NotFoundError, DecodeError, DamagedDataError) as exc:
            if (plan := self._plan_from_copy(app)) is None:
                raise
            self._plans[app], self.damage[app] = plan, exc.message.partition("\n")[0]
            self._apps.apply_restore(plan, yes=True)

    def _plan_from_copy(self, app: str) -> RestorePlan | None:
        """Return None if the copy was tried already, is missing, or needs a permission that the owner has not confirmed."""
        confirmed = self._plans[app]
        if confirmed.found.source is None:
            return None
        try:
            plan = self._apps.plan_restore(app, at="0s", source=CLUSTER)
        except FormationError:
            return None
        return plan if set(plan.access.questions).issubset(confirmed.access.questions) else None

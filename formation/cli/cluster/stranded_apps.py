"""Lets `formation vm recover --all` bring back the apps that have host folders on the lost machine.

Their VMs cannot start elsewhere as they are, because they require that machine. So each such app is restored on the connected
node from its newest points, which creates and offers its state folders there.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from formation.client.apps.api import Apps
from formation.client.apps.backups.catalog import CLUSTER
from formation.client.apps.backups.plan import RestorePlan
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.vms.condition import app_of
from formation.client.vms.stranded import Stranded, StrandedRecovery
from formation.core.errors import ConflictError, FormationError, UnavailableError
from formation.core.share import is_folder_name


class AppRecovery(StrandedRecovery):
    """Recovers all else as its base class does."""

    def __init__(self, api: Client, signer: Signer, apps: Apps) -> None:
        super().__init__(api, signer)
        self._apps = apps
        self._plans: dict[str, RestorePlan] = {}
        self._restored: set[str] = set()

    def consequences(self) -> list[str]:
        """Return what the owner must confirm about the host folders of the planned apps."""
        return [
            f"{app}: {text}" for app, plan in self._plans.items() for text in (*plan.folders.questions, *plan.access.questions)
        ]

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

    def _recover(self, item: Stranded) -> Stranded:
        if item.app not in self._plans:
            return super()._recover(item)
        if item.app not in self._restored and item.id in self._stranded():
            try:
                self._apps.apply_restore(self._plans[item.app], yes=True)
            except FormationError as exc:
                if not self._restore_copy_instead(item.app):
                    raise UnavailableError(exc.message, hint=exc.hint) from exc
            self._restored.add(item.app)
        return replace(item, taken_ms=self._plans[item.app].taken_ms)

    def _restore_copy_instead(self, app: str) -> bool:
        """A target's backup is chosen if it is newer than the copy, but may be damaged. Return whether this has worked."""
        if self._plans[app].found.source is not None:
            with suppress(FormationError):
                self._plans[app] = self._apps.plan_restore(app, at="0s", source=CLUSTER)
                self._apps.apply_restore(self._plans[app], yes=True)
                return True
        return False

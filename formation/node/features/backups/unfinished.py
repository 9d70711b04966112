"""The problems of restores and recoveries that have not come to their end."""

from __future__ import annotations

from collections.abc import Iterator

from formation.backup.target import entries
from formation.core.app import AppRecord, Outcome, release_in_use
from formation.core.model import recovery
from formation.core.model.activity import restore_key
from formation.core.model.recovery import Part
from formation.core.model.vm_networks import device_key
from formation.core.model.workload.workflow import change_name
from formation.core.spec import Desired
from formation.node.owner.problem import Problem
from formation.node.queries.local import LocalNode

# A recovery that is still running lacks the same things, and restores the owner's destinations before it is done.
RECOVERY_DELAY_S = 3600.0
_NAME_LENGTH_MAX = 253
_HINT = "run formation recover again, with the same --from"
_URLS_HINT = "formation recover tries them again, and names the cause"


def interrupted_restores(local: LocalNode) -> Iterator[Problem]:
    """Report each app that a restore has stopped and then left. One whose release is unfinished has a problem already."""
    view = local.state.view
    for app in view.apps():
        attempt = view.value(app.owner, restore_key(app.name))
        if attempt is None or attempt.value is None or app.releases[-1].outcome in (Outcome.APPLYING, Outcome.REMOVED):
            continue
        change = view.workflow(app.owner, change_name(app.name))
        if (change is None or not change.is_active) and _has_stopped_service(local, app):
            yield Problem(
                kind="release",
                subject=f"{app.owner}/{app.name}",
                text=f"the restore of {app.name} is unfinished, and its services are stopped",
                hint=f"repeat its formation app restore {app.name} command, or start it on its present data with formation up",
                account=app.owner,
                app=app.name,
                is_shared=True,
            )


def _has_stopped_service(local: LocalNode, app: AppRecord) -> bool:
    running = {vm.spec.name for vm in local.state.view.vms() if vm.owner == app.owner and vm.spec.desired is Desired.RUNNING}
    return any(each.spec.name not in running for each in release_in_use(app.releases).services if not each.spec.job)


def unfinished_recoveries(local: LocalNode) -> Iterator[Problem]:
    """Report what `formation recover` has not brought back, unless its owner has done that in another way."""
    for entry in local.state.view.values_below(recovery.KEY_PREFIX):
        part, name = recovery.part_of(entry.key), (entry.value or b"").decode(errors="replace")[:_NAME_LENGTH_MAX]
        if part is not None and name and not _is_back(local, entry.account, part, name):
            yield Problem(
                kind="recovery",
                subject=f"{entry.account}/{entry.key}",
                text=f"the recovery has not brought back {part} {name}",
                hint=f"{_URLS_HINT if part is Part.URLS else _HINT}; to do without it: formation recover --forget",
                account=entry.account,
                delay_s=RECOVERY_DELAY_S,
                is_shared=True,
            )


def _is_back(local: LocalNode, account: str, part: Part, name: str) -> bool:
    view = local.state.view
    if part is Part.APP:
        app = view.app(account, name)
        return app is not None and any(each.outcome in (Outcome.APPLIED, Outcome.REMOVED) for each in app.releases)
    if part is Part.URLS:
        app = view.app(account, name)
        return app is None or app.releases[-1].outcome is Outcome.REMOVED
    if part is Part.TARGET:
        targets = (each for each in view.values_below(entries.KEY_PREFIX) if each.account == account and each.value is not None)
        return any(entries.split_target_key(each.key) == (local.node_id, name) for each in targets)
    if part is Part.DEVICE:
        network, _, device = name.partition("/")
        entry = view.value(account, device_key(network, device))
        return entry is not None and entry.value is not None
    return part is Part.VM and any((vm.owner, vm.spec.name) == (account, name) for vm in view.vms())

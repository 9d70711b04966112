"""Gives an app the settings from the backup of another cluster. What is set in this one stays."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from formation.api.host import SET_LOGINS
from formation.apps.access.permissions import app_access, change_access
from formation.apps.access.plan import AccessPlan, apply_access
from formation.apps.backups.releases import networks_of
from formation.apps.backups.restore import Restore
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.updates.control import PolicyPlan, apply_policy, find_workflow, request_of
from formation.apps.updates.request import UpdateRequest
from formation.backup.folders import choice
from formation.backup.target.record import AppBackup
from formation.client.intents import Account
from formation.core.crypto.registry_login import AppLogins
from formation.core.errors import FormationError
from formation.core.model.saved_settings import SavedSettings
from formation.core.model.vm_networks import network_key
from formation.core.model.workload.docker_names import project_names_key
from formation.core.model.workload.host.access import is_covered
from formation.core.spec.mirrors import KIND_KEY_PREFIX
from formation.core.workflows.journal import unpack


def restore_with_settings(session: AppSession, restore: Restore, report: Reporter, on_running: Callable[[], None]) -> int:
    """Run a restore, and return the number of its release. A setting that fails is only a warning."""
    plan, saved = restore.plan, restore.plan.settings
    if saved is None:
        warn_of_failure(report, "its permissions", lambda: apply_access(session, plan.saved_access, report))
        return restore.run(on_running)
    warn_of_failure(report, "its names and networks", lambda: restore_names(session, plan.found.backup, saved))
    warn_of_failure(report, "its permissions", lambda: _restore_access(session, plan.saved_access, saved, report))
    number = restore.run(on_running)
    warn_of_failure(report, "its unattended updates", lambda: restore_updates(session, saved, report))
    return number


def warn_of_failure(report: Reporter, what: str, step: Callable[[], object]) -> None:
    """Restore something that the app can run without. `what` is a plural noun."""
    try:
        step()
    except FormationError as exc:
        report("warning", "", f"{what} are not restored: {exc.message} ({exc.hint})")


def restore_names(session: AppSession, backup: AppBackup, saved: SavedSettings) -> None:
    """Restore the values that concern an app: its external networks, Docker's names, and the choices about its folders."""
    put_missing_values(session, dict(_values_of_app(backup, saved)))


def _restore_access(session: AppSession, confirmed: AccessPlan, saved: SavedSettings, report: Reporter) -> None:
    apply_access(session, confirmed, report)
    if undecided := undecided_permissions(session, saved.denied):
        change_access(session.api, lambda: session.signer, session.name, owner=session.owner, deny=undecided)


def undecided_permissions(session: AppSession, permissions: Iterable[str]) -> list[str]:
    """Return those that are neither allowed nor denied in this cluster, not even in part."""
    nodes = app_access(session.api, session.owner, session.name)
    decided = [each for node in nodes for each in (*node["allowed"], *node["denied"])]
    return [each for each in permissions if not any(_overlap(each, other) for other in decided)]


def _overlap(left: str, right: str) -> bool:
    return is_covered(left, [right]) or is_covered(right, [left])


def _values_of_app(backup: AppBackup, saved: SavedSettings) -> Iterator[tuple[str, bytes]]:
    """The release creates its own networks, so that `down` removes them again."""
    services = backup.release.services
    networks = networks_of(services)
    keys = {project_names_key(backup.app), *(network_key(name) for name in networks if name not in backup.release.networks)}
    for service in services:
        keys.update(prefix + share.name for share in service.spec.shares for prefix in (KIND_KEY_PREFIX, choice.KEY_PREFIX))
    of_networks = tuple(f"{network_key(name)}/" for name in networks)
    return ((key, value) for key, value in saved.values.items() if key in keys or key.startswith(of_networks))


def put_missing_values(account: Account, values: Mapping[str, bytes]) -> None:
    """Write those of these values that the account lacks."""
    for key in sorted(values.keys() - account.value_keys()):
        account.put(key, values[key])


def restore_updates(session: AppSession, saved: SavedSettings, report: Reporter) -> None:
    """Turn a deployed app's unattended updates on again, unless they are on."""
    if not saved.updates or request_of(find_workflow(session)) is not None:
        return
    request = msgspec.structs.replace(unpack(saved.updates, UpdateRequest), asked="")
    apply_policy(session, report, PolicyPlan("create", request))
    if saved.logins:
        session.api.post(SET_LOGINS, session.owner, body=msgspec.to_builtins(AppLogins(session.name, saved.logins)))
    report("note", "", f"its unattended updates are on again: {request.policy}")

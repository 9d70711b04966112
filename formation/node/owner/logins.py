"""Keeps the registry logins of an owner's unattended updates among that owner's secret settings."""

from __future__ import annotations

import msgspec
import structlog

from formation.core.crypto.registry_login import ANONYMOUS, AppLogins, Credentials, RegistryLogin, parse_login
from formation.core.errors import FormationError
from formation.core.event.apps import AppRemoved
from formation.core.ids import check_label
from formation.node.owner.entries import Kind
from formation.node.owner.settings import OwnerSettings
from formation.state.service import ChangeFilter, Gap, Level, StateService

log = structlog.get_logger(__name__)

_KIND = Kind.LOGIN
_REMOVALS = ChangeFilter(records=frozenset({AppRemoved.record}), levels=frozenset({Level.FINAL}))


async def store_logins(owners: OwnerSettings, account: str, wanted: AppLogins) -> None:
    """Replace an app's logins. Raises like `OwnerSettings.put`."""
    prefix, stored = f"{check_label(wanted.app, what='app')} ", owners.get(account, _KIND)
    for name in stored:
        if name.startswith(prefix) and name.removeprefix(prefix) not in wanted.logins:
            await owners.put(account, _KIND, name, None)
    for repository, credentials in wanted.logins.items():
        value = msgspec.json.encode(RegistryLogin(repository.partition("/")[0], credentials))
        if credentials != ANONYMOUS and value != stored.get(prefix + repository):
            await owners.put(account, _KIND, prefix + repository, value)


async def forget_logins_of_removed_apps(owners: OwnerSettings, state: StateService) -> None:
    """Run until cancelled. It starts with the oldest known change, for a removal just before a restart."""
    async for change in state.changes(since=0, wanted=_REMOVALS):
        if isinstance(change, Gap) or not isinstance(change.event, AppRemoved) or change.void:
            continue
        # Any other node than the removal's author may be behind, and would delete the logins of the next app of that name.
        if change.node_id == owners.node_id and state.view.app(change.account, change.event.name) is None:
            try:
                await store_logins(owners, change.account, AppLogins(change.event.name, {}))
            except FormationError as exc:
                log.warning("app.logins_not_forgotten", app=change.event.name, error=exc.message, hint=exc.hint)


def stored_logins(owners: OwnerSettings, account: str, app: str) -> dict[str, Credentials]:
    """Return all of an app's logins, by HOST/REPOSITORY."""
    stored = owners.get(account, _KIND).items()
    return {name.partition(" ")[2]: parse_login(value).credentials for name, value in stored if name.startswith(f"{app} ")}


def stored_login(owners: OwnerSettings, account: str, *, app: str, repository: str) -> RegistryLogin | None:
    """Return an app's login for HOST/REPOSITORY, if its account owns this node and has stored one."""
    value = owners.get(account, _KIND).get(f"{app} {repository}")
    return parse_login(value) if value else None

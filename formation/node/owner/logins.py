"""Keeps the registry logins of an owner's unattended updates among that owner's secret settings."""

from __future__ import annotations

import msgspec

from formation.core.crypto.registry_login import ANONYMOUS, AppLogins, Credentials, RegistryLogin, parse_login
from formation.core.ids import check_label
from formation.node.owner.entries import Kind
from formation.node.owner.settings import OwnerSettings

_KIND = Kind.LOGIN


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


def stored_logins(owners: OwnerSettings, account: str, app: str) -> dict[str, Credentials]:
    """Return all of an app's logins, by HOST/REPOSITORY."""
    stored = owners.get(account, _KIND).items()
    return {name.partition(" ")[2]: parse_login(value).credentials for name, value in stored if name.startswith(f"{app} ")}


def stored_login(owners: OwnerSettings, account: str, *, app: str, repository: str) -> RegistryLogin | None:
    """Return an app's login for HOST/REPOSITORY, if its account owns this node and has stored one."""
    value = owners.get(account, _KIND).get(f"{app} {repository}")
    return parse_login(value) if value else None

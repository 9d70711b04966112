"""Seals the keys of an account's backups to the account's current keys."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from formation.api.accounts import GET_ACCOUNT
from formation.apps.engine.records import list_apps
from formation.apps.engine.session import AppSession
from formation.apps.project.storage import reseal_projects
from formation.cli.framework.context import Cli
from formation.client.copies import list_sets
from formation.client.copies.keys import reseal
from formation.client.intents import network_id_of, sign_and_submit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, NotFoundError
from formation.core.event import Event
from formation.core.own_names import own_name


def reseal_backups(cli: Cli, signer: Signer, others: Sequence[KeyPair] = ()) -> tuple[int, list[str]]:
    """Reseal every backup set and project of an account. Return how many were opened, and the names of the rest.

    Args:
      signer: the account with its key in force, which the key file may not hold yet.
      others: former keys and recovery keys.
    """
    client = Client(cli.address, find_signer=lambda: signer)
    try:
        sets = [backup_set for backup_set in list_sets(client) if backup_set.owner == signer.account_id]
    except NotFoundError:
        # A node of version 0.1.0 has no backups.
        return 0, []
    account = client.fetch(GET_ACCOUNT, signer.account_id)
    recipients = [bytes.fromhex(key) for key in (account["key"], account["recovery_key"]) if key]
    opened_count, unopened = 0, []
    for backup_set in sets:
        submit = partial(_submit, client, signer, backup_set.set_id)
        try:
            is_sealed = reseal(backup_set, (signer.key, *others), recipients, submit)
        except ConflictError as exc:
            # A rotation must finish even so: until it has, the key file is not valid, and the owner cannot remove the cause.
            cli.out.warn(f"cannot reseal the backups of {own_name(backup_set.name)}: {exc.message}")
            is_sealed = False
        if is_sealed:
            opened_count += 1
        else:
            unopened.append(backup_set.name)
    for app in list_apps(client, signer.account_id):
        session = AppSession(client, lambda: signer, app.name)
        if not reseal_projects(session, app.releases, others):
            unopened.append(f"{app.name}'s Compose files")
    return opened_count, unopened


def warn_unopened(cli: Cli, names: Sequence[str]) -> None:
    """Name the sets that could not be resealed, if there are any."""
    if names:
        cli.out.remark(f"The backups of {', '.join(sorted(names))} were not resealed, and may need a former key.")
        cli.out.hint("If you have a former key of the account: formation account reseal --with FILE")


def _submit(client: Client, signer: Signer, set_id: str, event: Event) -> None:
    sign_and_submit(client, signer, network_id_of(client), event, set_id)

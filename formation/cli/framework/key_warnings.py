"""Warns while this machine's account key would not bring the account's data back: it has no backup, or it was replaced."""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import NamedTuple

from formation.cli.framework.context import Cli
from formation.core.errors import FormationError


class KeyWarning(NamedTuple):
    """A problem with the key, and what ends it."""

    text: str
    fix: str


UNSAVED = KeyWarning(
    "your account key has not been backed up here; without it, nobody can restore your data",
    "run formation key backup words.txt, and keep the words away from this machine",
)


def find_key_warning(cli: Cli, *, asks_node: bool) -> KeyWarning | None:
    """Return what is wrong with the key, if anything. A missing or unreadable key is left to the commands that need it."""
    store = cli.keystore
    try:
        is_saved = store.is_saved()
    except FormationError:
        return None
    if not (asks_node and _is_replaced(cli)):
        return None if is_saved else UNSAVED
    if store.next_path.exists():
        return KeyWarning("the rotation of your account key is not finished", "formation account rotate")
    move = shlex.join(("mv", str(store.path), str(store.old_path)))
    return KeyWarning(
        "your account key was rotated elsewhere, so this machine can neither manage nor recover your VMs",
        f"run formation key backup words.txt there, and then here: {move} && formation key restore words.txt",
    )


def print_key_warning(cli: Cli, *, asks_node: bool = False) -> None:
    """Print the warning, with table output only."""
    if cli.out.is_for_people and (warning := find_key_warning(cli, asks_node=asks_node)):
        cli.out.warn(warning.text)
        cli.out.remark(f"Hint: {warning.fix}")


def _is_replaced(cli: Cli) -> bool:
    from formation.api.accounts import GET_ACCOUNT

    with suppress(FormationError):
        account = cli.own_client.fetch(GET_ACCOUNT, cli.keystore.account_id())
        return account["is_rotated"] and account["key"] != cli.keystore.public_key().hex()
    return False

"""`formation account`: an account's keys, delegations, handle and usage.

Changes are ordered intents, so each command waits until its intent is final.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Annotated, Literal

import typer

from formation.api.accounts import GET_ACCOUNT, ShownAccount, ShownDelegation
from formation.api.cells import IMPORT_ACCOUNT, ImportedAccount
from formation.api.host import LIST_USAGE
from formation.cli.actions.lookup import find_account, find_node_id, node_names, own_id
from formation.cli.actions.usage_columns import ACCOUNT_COLUMN, AMOUNT_COLUMNS, NODE_COLUMN
from formation.cli.framework.command import command, root_group
from formation.cli.framework.completion import complete_nodes
from formation.cli.framework.context import Cli
from formation.cli.framework.key_warnings import print_key_warning
from formation.cli.framework.output import Column
from formation.client import intents
from formation.client.keystore import Signer
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, QuorumError, UsageError
from formation.core.ids import pick_by_name_or_prefix
from formation.core.units import format_duration, format_size, parse_duration_s

group = root_group("account")

# The connected node may apply a final intent slightly later than the voters.
FOLLOW_TIMEOUT_S = 10.0
_FOLLOW_PAUSE_S = 0.1

Account = Annotated[str, typer.Argument(metavar="ACCOUNT", help="Account id (did:key:…) or handle.")]
Node = Annotated[str, typer.Argument(metavar="NODE", help="Node name, id or id prefix.")]

ACCOUNT_FIELDS: tuple[Column[ShownAccount], ...] = (
    Column("Account", lambda account: account["account_id"]),
    Column("Label", lambda account: account["label"]),
    Column("Handle", lambda account: account["handle"]),
    Column("Current key", lambda account: _key(account), released="Key in force"),
    Column("Recovery key", lambda account: account["recovery_key"] or "none: a lost key cannot be replaced"),
    Column("Delegations", lambda account: "\n".join(map(_delegation, account["delegations"])) or "none"),
    Column(
        "Usage",
        lambda account: f"{account['object_count']} objects, {format_size(account['size_bytes'])}",
        released="Uses",
    ),
)
IMPORT_FIELDS: tuple[Column[ImportedAccount], ...] = (
    Column("Account", lambda account: account["account_id"]),
    Column("Current key", lambda account: account["key"], released="Key in force"),
    Column("Recovery key", lambda account: account["recovery_key"] or "none"),
    Column("As of", lambda account: f"height {account['root_height']} of the root cell"),
)


@command(group, "show", examples=("formation account show", "formation account show alice -o json"))
def show_account(
    cli: Cli, account: Annotated[str | None, typer.Argument(metavar="[ACCOUNT]", help="Default: your own account.")] = None
) -> None:
    """Show an account's keys and usage."""
    account_id = find_account(cli, account)
    shown = cli.client.fetch(GET_ACCOUNT, account_id)
    cli.out.record(shown, ACCOUNT_FIELDS, name="account_id")
    if account is None:
        _hint_keys(cli, shown)


@command(
    group,
    "rotate",
    examples=(
        "formation account rotate                                 replace the key and invalidate the old one",
        "formation account rotate --recovery-key paper.key        the key was lost or stolen",
    ),
)
def rotate(
    cli: Cli,
    recovery_key: Annotated[
        Path | None, typer.Option("--recovery-key", metavar="FILE", help="Sign with the account's recovery key.")
    ] = None,
    account: Annotated[
        str | None, typer.Option("--account", metavar="ID", help="The account to recover, if its key file is lost.")
    ] = None,
) -> None:
    """Rotate the account key.

    This ends all of the account's delegations, and seals the keys of its backups to the new key. If the command is interrupted,
    run it again to resume.
    """
    from formation.cli.account.reseal import reseal_backups, warn_unopened
    from formation.core.event import AccountKeyRotated

    store = cli.keystore
    if recovery_key is None and not store.next_path.exists() and store.borrowed:
        raise UsageError(f"cannot rotate {store.where} from another machine", hint="run the command on the key's machine")
    account_id = account or store.account_id()
    before = _record_while_rotating(cli, account_id)
    former_key = store.key if recovery_key is None else cache(cli.keystore_at(recovery_key).saved_key)
    if not store.next_path.exists() or before["key"] != store.next_key().public_key.hex():
        signing = former_key()
        _check_signs(before, signing.public_key.hex(), is_recovery=recovery_key is not None)
        store.remember_id(account_id)
        # A user who needs the recovery key may have lost the passphrase.
        new_key = store.next_key(is_encrypted=recovery_key is None and store.is_encrypted())
        intents.Account(cli.own_client, lambda: Signer(account_id, signing)).submit(
            AccountKeyRotated(new_key=new_key.public_key), account_id
        )
        _await_account(cli, account_id, "key", new_key.public_key.hex())
    store.remember_id(account_id)
    # This comes before the key files change, so that a repeated command still has the old key, unless that was lost.
    old_keys = []
    with suppress(NotFoundError, DeniedError, UsageError):
        old_keys.append(former_key())
    _, unopened = reseal_backups(cli, Signer(account_id, store.next_key()), old_keys)
    store.finish_rotation()
    _print_account(cli, account_id, f"The account has a new key: {store.path}")
    cli.out.hint(f"The old key ({store.old_path}) and all copies of it are no longer valid.")
    print_key_warning(cli)
    warn_unopened(cli, unopened)


@command(
    group,
    "reseal",
    examples=(
        "formation account reseal",
        "formation account reseal --with account.key.old          for backups that only a former key opens",
    ),
    output=False,
)
def reseal_keys(
    cli: Cli,
    with_: Annotated[
        list[Path] | None, typer.Option("--with", metavar="FILE", help="A former key or the recovery key; may be repeated.")
    ] = None,
) -> None:
    """Seal backups to the account's current keys.

    `account rotate` and `account recovery` do this themselves, for the backups that their keys open.
    """
    from formation.cli.account.reseal import reseal_backups

    opened_count, unopened = reseal_backups(cli, cli.signer(), [cli.keystore_at(path).saved_key() for path in with_ or ()])
    cli.out.remark(f"Backup sets that are sealed to the account's current keys: {opened_count}")
    if unopened:
        raise DeniedError(
            f"the backups of {', '.join(sorted(unopened))} were not resealed",
            hint="give a former key of the account, or its recovery key: --with FILE",
        )


@command(group, "import", examples=("formation account import", "formation account import did:key:z6Mk… -o json"))
def import_account(
    cli: Cli, account: Annotated[str | None, typer.Argument(metavar="[ACCOUNT]", help="Default: your own account.")] = None
) -> None:
    """Import keys from the root cell.

    The account's keys are verified with a proof. After a rotation in the root cell, run this in each cell that uses the
    account.
    """
    account_id = find_account(cli, account)
    shown = cli.client.post(IMPORT_ACCOUNT, account_id, body={})
    cli.out.record(shown, IMPORT_FIELDS, name="account_id")


@command(
    group,
    "recovery",
    examples=(
        "formation account recovery paper.key                     creates the key file if needed",
        "formation account recovery new.key --with paper.key      replace it; the current one must sign",
        "formation account recovery --none --with paper.key       remove it",
    ),
)
def set_recovery(
    cli: Cli,
    file: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="The recovery key file.")] = None,
    none: Annotated[bool, typer.Option("--none", help="Remove the recovery key.")] = False,
    with_: Annotated[Path | None, typer.Option("--with", metavar="FILE", help="Sign with the current recovery key.")] = None,
) -> None:
    """Set the account's recovery key.

    The recovery key can replace the account key if that is lost or stolen, and it opens the account's backups.
    """
    from formation.cli.account.reseal import reseal_backups, warn_unopened
    from formation.core.crypto.keys import KeyPair, write_key_file
    from formation.core.event import AccountRecoverySet

    if none == (file is not None):
        raise UsageError("give either a key file or --none", hint="formation account recovery FILE")
    store = cli.keystore
    account_id = store.account_id()
    before = cli.client.fetch(GET_ACCOUNT, account_id)
    if before["recovery_key"] and with_ is None:
        raise DeniedError("only the current recovery key can replace it", hint="formation account recovery FILE --with CURRENT")
    if file is not None and not file.exists():
        write_key_file(file, KeyPair.generate())
    key = b"" if file is None else cli.keystore_at(file).public_key()
    signer = store.signer() if with_ is None else Signer(account_id, cli.keystore_at(with_).saved_key())
    intents.Account(cli.own_client, lambda: signer).submit(AccountRecoverySet(recovery_key=key), account_id)
    _await_account(cli, account_id, "recovery_key", key.hex())
    _print_account(cli, account_id, "The recovery key is removed." if file is None else f"The recovery key is {file}.")
    try:
        warn_unopened(cli, reseal_backups(cli, store.signer(), (signer.key,))[1])
    except FormationError as exc:
        raise type(exc)(f"cannot seal the backups to the new keys: {exc.message}", hint="formation account reseal") from exc
    if file is not None:
        cli.out.hint("Store it somewhere other than this machine.")


@command(
    group,
    "delegate",
    examples=(
        "formation account delegate node2 --verb value.put --verb value.counted",
        "formation account delegate node2 --verb vm.desired --prefix vm-abcd --for 24h",
    ),
)
def delegate(
    cli: Cli,
    node: Node,
    verb: Annotated[list[str], typer.Option("--verb", metavar="VERB", help="An event verb to allow; may be repeated.")],
    prefix: Annotated[str, typer.Option("--prefix", metavar="TEXT", help="Limit to object ids with this prefix.")] = "",
    for_: Annotated[str, typer.Option("--for", metavar="DURATION", help="How long the delegation lasts.")] = "720h",
) -> None:
    """Delegate writes to a node.

    The node can then write events with these verbs for the account, without a signature on each. Replaces its earlier
    delegation.
    """
    from formation.core.event import EVENT_TYPES, DelegationGiven

    allowed = sorted(cls.verb for cls in EVENT_TYPES if cls.is_delegable)
    for each in verb:
        if each not in allowed:
            raise UsageError(f"{each[:40]!r} cannot be delegated", hint=f"delegable verbs: {', '.join(allowed)}")
    account_id = own_id(cli)
    # Expiry is checked against spine time, which does not advance in an idle cluster. Use the later of the two clocks.
    now_ms = max(int(time.time() * 1000), cli.client.fetch(GET_ACCOUNT, account_id)["spine_time_ms"])
    expires_ms = now_ms + int(parse_duration_s(for_, what="--for") * 1000)
    node_id = _find_node(cli, node)
    event = DelegationGiven(node_id=node_id, verbs=tuple(verb), prefix=prefix, expires_ms=expires_ms)
    cli.account.submit(event, account_id)
    _print_account(cli, account_id, f"{node} may write {', '.join(verb)} for the account, for {for_}.")


@command(group, "revoke-delegation", examples=("formation account revoke-delegation node2",))
def revoke_delegation(cli: Cli, node: Node) -> None:
    """Revoke a node's delegation."""
    from formation.core.event import DelegationRevoked

    account_id = own_id(cli)
    cli.account.submit(DelegationRevoked(node_id=_find_node(cli, node)), account_id)
    _print_account(cli, account_id, f"{node} can no longer write for the account.")


@command(group, "handle", examples=("formation account handle alice", "formation account handle --release"))
def set_handle(
    cli: Cli,
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="A DNS label that is not taken.")] = None,
    release: Annotated[bool, typer.Option("--release", help="Release the account's handle.")] = False,
) -> None:
    """Claim a handle for the account.

    A handle is a readable name for an account. Each account can have one, and the first account to claim a handle owns it.
    """
    from formation.core.event import ClaimMade, ClaimReleased
    from formation.core.ids import check_label

    account_id = own_id(cli)
    if release == (name is not None):
        raise UsageError("give either a name or --release", hint="formation account handle NAME")
    handle = cli.client.fetch(GET_ACCOUNT, account_id)["handle"]
    if name is not None:
        if handle not in ("", check_label(name, what="NAME")):
            raise ConflictError(
                f"the account already has the handle {handle!r}", hint="release it first: formation account handle --release"
            )
        cli.account.submit(ClaimMade(ttl_ms=0), f"handle/{name}")
        _print_account(cli, account_id, f"The account's handle is {name}.")
        return
    if not handle:
        raise NotFoundError("the account has no handle", hint="formation account handle NAME")
    cli.account.submit(ClaimReleased(), f"handle/{handle}")
    _print_account(cli, account_id, f"The handle {handle} is released.")


@command(group, "usage", examples=("formation account usage", "formation account usage alice --node attic -o json"))
def show_usage(
    cli: Cli,
    account: Annotated[str, typer.Argument(metavar="[ACCOUNT]", help="Account id or handle. Default: all accounts.")] = "",
    node: Annotated[str, typer.Option("--node", metavar="NODE", help="Only this node.", autocompletion=complete_nodes)] = "",
) -> None:
    """Show who uses what on which node.

    Amounts are shown as used/limit where the node has a limit. A stopped VM uses only disk. DISK counts root disks and volumes
    at their stated size, or by their data if they grow, plus snapshots and retained disks.
    """
    account_id = account and find_account(cli, account)
    node_id = find_node_id(cli, node)
    rows = [row for row in cli.client.fetch(LIST_USAGE) if account_id in ("", row["account"])]
    rows = [row for row in rows if node_id in ("", row["node_id"])]
    cli.out.rows(rows, (ACCOUNT_COLUMN, NODE_COLUMN, *AMOUNT_COLUMNS), name="account", empty="Nothing is in use.")


def _record_while_rotating(cli: Cli, account_id: str) -> ShownAccount:
    """Fetch the account, retrying with the next key: over TLS, only that key is accepted once the rotation is final."""
    from formation.client.node import Client

    try:
        return cli.client.fetch(GET_ACCOUNT, account_id)
    except DeniedError:
        if not cli.keystore.next_path.exists():
            raise
    client = Client(cli.address, find_signer=lambda: Signer(account_id, cli.keystore.next_key()))
    return client.fetch(GET_ACCOUNT, account_id)


def _await_account(cli: Cli, account_id: str, field: Literal["key", "recovery_key"], value: str) -> None:
    """Wait until the node shows the change, because only then may the key files change. Raises QuorumError on timeout."""
    deadline_s = time.monotonic() + FOLLOW_TIMEOUT_S
    while _record_while_rotating(cli, account_id)[field] != value:
        if time.monotonic() > deadline_s:
            raise QuorumError(
                "the change was submitted but is not final on this node yet", hint="run the command again to resume"
            )
        time.sleep(_FOLLOW_PAUSE_S)


def _check_signs(account: ShownAccount, public_key: str, *, is_recovery: bool) -> None:
    wanted = account["recovery_key"] if is_recovery else account["key"]
    if public_key == wanted:
        return
    if is_recovery:
        raise DeniedError("the given key is not the account's recovery key", hint="see the current one: formation account show")
    raise DeniedError(
        "this machine's key is no longer the account's key",
        hint="it was rotated on another machine: copy the key from there, or use --recovery-key FILE",
    )


def _find_node(cli: Cli, wanted: str) -> str:

    candidates = node_names(cli).items()
    try:
        return pick_by_name_or_prefix(wanted, candidates=candidates, what="node")
    except NotFoundError as exc:
        raise NotFoundError(exc.message, hint="formation node list") from exc


def _print_account(cli: Cli, account_id: str, text: str) -> None:
    if cli.out.is_for_people:
        cli.out.line(text)
    else:
        cli.out.record(cli.client.fetch(GET_ACCOUNT, account_id), (), name="account_id")


def _hint_keys(cli: Cli, account: ShownAccount) -> None:
    store = cli.keystore
    if store.next_path.exists() and store.next_key().public_key.hex() == account["key"]:
        cli.out.hint("\nA key rotation is final but incomplete on this machine. Finish it: formation account rotate")
    elif store.public_key().hex() != account["key"]:
        cli.out.hint(f"\nThe key in {store.where} is no longer valid: it was rotated on another machine.")


def _key(account: ShownAccount) -> str:
    return account["key"] + ("" if not account["is_rotated"] else "\nrotated: the account id derives from an earlier key")


def _delegation(given: ShownDelegation) -> str:
    left_s = (given["expires_ms"] - time.time() * 1000) / 1000
    end = "ended" if given["has_ended"] or left_s <= 0 else f"expires in {format_duration(left_s)}"
    about = f" for {given['prefix']}…" if given["prefix"] else ""
    return f"{given['name']}: {', '.join(given['verbs'])}{about}, {end}"

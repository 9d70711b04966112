"""`formation key`: manage the account keys that sign intents.

The main key is at `client.account_key`. Additional keys are in the `keys/` directory beside it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.cli.framework.passphrase import ask_new_passphrase
from formation.client.keystore import Keystore, read_key_copy, read_passphrase
from formation.core.errors import FormationError, UsageError
from formation.core.ids import check_label

group = root_group("key")

ACCOUNT = "account"
_SUFFIX = ".key"

KEY_COLUMNS: tuple[Column[Row], ...] = (
    Column("NAME", lambda key: str(key["name"])),
    Column("ACCOUNT", lambda key: str(key["account_id"]) or "unusable", whole=True),
    Column("FILE", lambda key: str(key["path"]), whole=True),
    Column("PROBLEM", lambda key: str(key["problem"]), whole=True),
)
KEY_FIELDS: tuple[Column[Row], ...] = (
    Column("Name", lambda key: str(key["name"])),
    Column("Account", lambda key: str(key["account_id"])),
    Column("Public key", lambda key: str(key["public_key"])),
    Column("Encrypted", lambda key: "yes" if key["is_encrypted"] else ""),
    Column("File", lambda key: str(key["path"])),
)

Name = Annotated[str, typer.Argument(metavar="[NAME]", help="Key name; `account` is the key in use.")]


@command(
    group,
    "new",
    examples=(
        "formation key new                  create the account key",
        "formation key new work             create an additional key",
    ),
)
def new_key(cli: Cli, name: Name = ACCOUNT) -> None:
    """Create a key.

    An existing key is never overwritten.
    """
    from formation.core.crypto.keys import KeyPair, write_key_file

    path = key_path(cli, name)
    write_key_file(path, KeyPair.generate())
    cli.out.record(_shown(name, Keystore(path)), KEY_FIELDS, name="account_id")
    cli.out.hint("\nKeep the file safe: anyone who has it controls the account, and it cannot be reissued.")
    if name != ACCOUNT:
        cli.out.hint(f"Use it: FORMATION_ACCOUNT_KEY={path} formation …")


@command(group, "list", examples=("formation key list", "formation key list -q"), aliases=("ls",))
def list_keys(cli: Cli) -> None:
    """List the keys on this machine."""
    first = cli.path("client.account_key")
    paths = [(ACCOUNT, first)] if first.exists() else []
    paths += [(path.stem, path) for path in sorted((first.parent / "keys").glob(f"*{_SUFFIX}"))]
    rows = [_listed(name, Keystore(path)) for name, path in paths]
    if not first.exists() and cli.address.startswith("ssh://"):
        rows.insert(0, _listed(ACCOUNT, cli.keystore))
    cli.out.rows(rows, KEY_COLUMNS, name="account_id", empty="No keys yet: formation key new")


@command(group, "show", examples=("formation key show", "formation key show work -o json"))
def show_key(cli: Cli, name: Name = ACCOUNT) -> None:
    """Show a key's public part."""
    cli.out.record(_shown(name, _store_of(cli, name)), KEY_FIELDS, name="account_id")


@command(
    group, "encrypt", examples=("formation key encrypt", "formation key encrypt work --passphrase-file pass.txt"), common=False
)
def encrypt_key(
    cli: Cli,
    name: Name = ACCOUNT,
    file: Annotated[
        Path | None, typer.Option("--passphrase-file", metavar="FILE", help="Read the new passphrase from a file.")
    ] = None,
) -> None:
    """Set or change a key's passphrase."""
    store = cli.keystore_at(key_path(cli, name))
    # Prompt for the current passphrase before the new one.
    store.key()
    passphrase = read_passphrase(file) if file else ask_new_passphrase() if store.ask_passphrase else ""
    if not passphrase:
        raise UsageError("no passphrase was given", hint="enter one on a terminal, or use --passphrase-file FILE")
    store.set_passphrase(passphrase)
    show_key(cli, name)
    cli.out.hint("\nThe key is unusable without the passphrase. Keep a paper backup: formation key backup FILE")


@command(group, "decrypt", examples=("formation key decrypt",), common=False)
def decrypt_key(cli: Cli, name: Name = ACCOUNT) -> None:
    """Remove a key's passphrase."""
    cli.keystore_at(key_path(cli, name)).set_passphrase("")
    show_key(cli, name)


@command(group, "backup", examples=("formation key backup words.txt",), output=False, common=False)
def back_up_key(
    cli: Cli, file: Annotated[Path, typer.Argument(metavar="FILE", help="Must not exist.")], name: Name = ACCOUNT
) -> None:
    """Back up a key as words.

    Writes the account id and 24 words (BIP 39) to a file that only you can read.
    """
    from formation.core.crypto.key_words import words_text
    from formation.core.crypto.keys import write_key_text

    if str(file) == "-":
        raise UsageError("a private key is never written to stdout", hint="formation key backup words.txt")
    store = _store_of(cli, name)
    signer = store.signer()
    write_key_text(file, words_text(signer.key, signer.account_id))
    store.note_saved()
    cli.out.remark(f"Copy {file} to paper, then delete it: anyone who has these words controls the account.")


@command(group, "restore", examples=("formation key restore words.txt", "formation key restore - work"), common=False)
def restore_key(
    cli: Cli,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The words or a key file, or - for stdin.")],
    name: Name = ACCOUNT,
) -> None:
    """Restore a key from a backup.

    An existing key is never overwritten. Type the account id too: it reveals a wrong word, and a rotated key needs it.
    """
    copy, store = read_key_copy(file), Keystore(key_path(cli, name))
    store.install(copy)
    if copy.warning:
        cli.out.warn(copy.warning)
    store.note_saved()
    show_key(cli, name)


def key_path(cli: Cli, name: str) -> Path:
    """Return the path of the named key. Raises UsageError if the name is invalid."""
    account = cli.path("client.account_key")
    return account if name == ACCOUNT else account.parent / "keys" / f"{check_label(name, what='NAME')}{_SUFFIX}"


def _store_of(cli: Cli, name: str) -> Keystore:
    """The account key may be borrowed from an SSH host."""
    return cli.keystore if name == ACCOUNT else cli.keystore_at(key_path(cli, name))


def _listed(name: str, store: Keystore) -> dict[str, Any]:
    try:
        return _shown(name, store) | {"problem": ""}
    except FormationError as error:
        return {"name": name, "account_id": "", "public_key": "", "path": str(store.path), "problem": error.message}


def _shown(name: str, store: Keystore) -> dict[str, Any]:
    return {
        "name": name,
        "account_id": store.account_id(),
        "public_key": store.public_key().hex(),
        "path": store.where,
        "is_encrypted": store.is_encrypted(),
    }

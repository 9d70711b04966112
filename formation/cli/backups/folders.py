"""`formation folder`: the directories of this machine that an account's services may mount."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.apps import LIST_FOLDERS, OFFER_FOLDER, WITHDRAW_FOLDER, ShownFolder
from formation.cli.actions.lookup import find_account, own_id
from formation.cli.framework.command import command, root_group
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import NotFoundError, UsageError
from formation.core.own_names import own_name
from formation.releases import Capability

if TYPE_CHECKING:
    from formation.client.backups.folders import AppFolder

group = root_group("folder")

Directory = Annotated[Path, typer.Argument(metavar="PATH", help="A directory on the node's machine.")]

COLUMNS: tuple[Column[ShownFolder], ...] = (
    Column("PATH", lambda row: row["path"], whole=True),
    Column("ACCESS", lambda row: "read-only" if row["is_read_only"] else "writable"),
    Column("ACCOUNT", lambda row: row["account"]),
    Column("UID", lambda row: str(row["user"])),
    Column("USED BY", lambda row: ", ".join(row["vms"])),
    Column("STATE", lambda row: row["missing"] or "present"),
)


@command(
    group,
    "offer",
    examples=(
        "formation folder offer /mnt/photos                        read-only, to your own account",
        "formation folder offer /mnt/inbox --write --account alice",
    ),
)
def offer_folder(
    cli: Cli,
    path: Directory,
    account: Annotated[str, typer.Option("--account", metavar="ACCOUNT", help="Account id or handle. Default: yours.")] = "",
    write: Annotated[bool, typer.Option("--write", help="Also let it change and delete files.")] = False,
) -> None:
    """Let an account's services mount a directory.

    Run this on the node's machine, or with an ssh:// host. The services get at most your own rights to the files, or
    with sudo those of root.
    """
    real, account = _node_path(cli, path), find_account(cli, account) if account else own_id(cli)
    if not real.isprintable():
        raise UsageError(f"cannot offer {real!r}: its name is not printable text", hint="rename the directory")
    body = {"path": real, "account": account, "is_read_only": not write}
    result = cli.client.post(OFFER_FOLDER, body=body)
    if not cli.out.is_for_people:
        cli.out.record({**body, **result}, (), name="share")
        return
    cli.out.line(f"{real} is offered {'for writing' if write else 'read-only'} to {account}")
    if result["owners"]:
        cli.out.remark(f"Note: {result['owners']}")


@command(group, "list", examples=("formation folder list",))
def list_folders(cli: Cli) -> None:
    """List the directories that this node offers."""
    cli.out.rows(cli.client.fetch(LIST_FOLDERS)["folders"], COLUMNS, name="path")


@command(group, "withdraw", examples=("formation folder withdraw /mnt/photos",))
def withdraw_folder(
    cli: Cli,
    path: Directory,
    account: Annotated[str, typer.Option("--account", metavar="ACCOUNT", help="Account id or handle. Default: all.")] = "",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before services are shut down.")] = False,
) -> None:
    """Stop offering a directory.

    The services that use it shut down, and wait until it is offered again. No file is deleted.
    """
    rows, account = cli.client.fetch(LIST_FOLDERS)["folders"], account and find_account(cli, account)
    # The offered path may have become a link since.
    offered = os.path.abspath(path) if any(row["path"] == os.path.abspath(path) for row in rows) else _node_path(cli, path)
    users: list[str] = []
    for row in rows:
        if row["path"] == offered and account in ("", row["account"]):
            users += map(own_name, row["vms"])
    refusal = UsageError(f"this would shut down {', '.join(users)}", hint="confirm it with --yes")
    if users and not yes and not is_confirmed(cli, f"Shut down {', '.join(users)}?", refusal=refusal):
        return
    gone = cli.client.post(WITHDRAW_FOLDER, body={"path": offered, "account": account})
    if cli.out.is_for_people:
        cli.out.line(f"{offered} is no longer offered")
    else:
        cli.out.rows(gone, COLUMNS, name="path")


@command(
    group,
    "backup",
    examples=(
        "formation folder backup /mnt/photos",
        "formation folder backup /mnt/films --off    leave it out",
        "formation folder backup /srv/notes --state",
    ),
)
def back_up_folder(
    cli: Cli,
    path: Directory,
    off: Annotated[bool, typer.Option("--off", help="Leave it out. Earlier backups keep it until they expire.")] = False,
    state: Annotated[bool, typer.Option("--state", help="Back it up, undo it and copy it with the volumes.")] = False,
    library: Annotated[bool, typer.Option("--library", help="Back it up file by file, and never take it back.")] = False,
) -> None:
    """Include a host folder in your backups.

    From their next backup on, it is part of all your apps that mount it.
    """
    from formation.client.backups.folders import choose_folder, choose_kind
    from formation.client.intents import Account
    from formation.core.share import folder_share_name
    from formation.core.spec.mirrors import FolderKind

    if off + state + library > 1:
        raise UsageError("--off, --state and --library exclude each other", hint="give one of them")
    kind = FolderKind.STATE if state else FolderKind.LIBRARY if library else None
    mounted, real = _app_folders(cli, "", with_files=True), os.path.abspath(path)
    # This machine's links mean nothing for a folder on another node.
    if all(row["share"] != folder_share_name(Path(real)) for row in mounted):
        real = _node_path(cli, path)
    share = folder_share_name(Path(real))
    apps = sorted({row["app"] for row in mounted if row["share"] == share})
    if not (apps or off or kind):
        raise NotFoundError(
            f"none of your apps mounts {real!r} as a host folder", hint="formation app show APP lists its folders"
        )
    if apps and not off and all(row["share"] != share for row in _app_folders(cli, "")):
        if library:
            raise UsageError(f"{real} is a file, and cannot be a library", hint="choose --state or --off")
        state, kind = True, FolderKind.STATE
    choose_folder(Account(cli.client, cli.signer), share, is_included=not off)
    if kind is not None:
        choose_kind(Account(cli.client, cli.signer), share, kind)
    if not cli.out.is_for_people:
        cli.out.record({"path": real, "is_included": not off, "apps": apps}, (), name="path")
    elif not apps:
        outcome = "left out of backups" if off else "state" if state else "a library"
        cli.out.warn(f"none of your apps mounts exactly {real}; if one does later, it will be {outcome}")
    elif kind is not None:
        cli.out.line(f"{real} is {'state' if state else 'a library'} from the next backup of {', '.join(apps)} on")
        cli.out.hint(f"See what holds for it: formation app show {apps[0]}")
    else:
        cli.out.line(f"{real} is {'left out of' if off else 'included in'} the next backups of {', '.join(apps)}")


def warn_of_left_out(cli: Cli, app: str = "") -> None:
    """Name the host folders of one app, or of the account, that no backup gets."""
    from formation.backup.folders.choice import include_command

    for row in _app_folders(cli, app):
        if not row["is_included"]:
            cli.out.warn(
                f"{row['path']} is left out of the backups of {row['app']}; to include it: {include_command(row['path'])}"
            )
        elif not row["has_target"]:
            cli.out.warn(
                f"{row['path']} is not backed up until a node of version {Capability.FOLDER_BACKUPS.since} "
                "or later has a backup target"
            )


def _app_folders(cli: Cli, app: str, *, with_files: bool = False) -> list[AppFolder]:
    from formation.apps.engine.records import list_apps
    from formation.client.backups.folders import app_folders

    owner = own_id(cli)
    apps = (each for each in list_apps(cli.client, owner) if app in ("", each.name))
    return app_folders(cli.client, owner, apps, with_files=with_files)


def _node_path(cli: Cli, path: str | os.PathLike[str]) -> str:
    """This machine's links and working directory mean nothing on another."""
    if not cli.is_remote:
        return os.path.realpath(path)
    if not os.path.isabs(path):
        raise UsageError(f"{path} is a relative path, and the node is on another machine", hint="give its absolute path there")
    return os.path.normpath(path)

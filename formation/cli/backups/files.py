"""`formation backup export|import|extract`: backups as files."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, TypedDict

import typer

from formation.api.images import GET_IMAGE
from formation.api.node import LIST_NODES
from formation.api.vms import LIST_VMS
from formation.cli.backups.output import SET_COLUMNS, holders_text, point_text, shown_progress
from formation.cli.backups.points import KeyFile, SetName, backups_of, decryption_key, group, warn_of_later_backup
from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_points
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.framework.terminal_text import DataWriter
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.own_names import own_name
from formation.core.units import format_size

Source = Annotated[Path, typer.Argument(metavar="FILE", help="An exported file, or - for standard input.")]
_SOURCE_HINT = "give a file that formation backup export wrote"


class _Disk(TypedDict):
    path: str
    size_bytes: int


_DISK_COLUMNS: tuple[Column[_Disk], ...] = (
    Column("FILE", lambda row: row["path"], whole=True),
    Column("SIZE", lambda row: format_size(row["size_bytes"])),
)


@command(
    group,
    "export",
    examples=(
        "formation backup export db db.backup                   the newest point",
        "formation backup export db before-upgrade db.backup",
        "formation backup export db -                           to a pipe",
    ),
)
def export_backup(
    cli: Cli,
    vm: SetName,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="[POINT] FILE",
            help="Number, name or time (default: the newest point), and the file, or - for standard output.",
            autocompletion=complete_points,
        ),
    ],
    no_image: Annotated[bool, typer.Option("--no-image", help="Omit the VM's image. Restoring then needs it.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    key: KeyFile = None,
) -> None:
    """Export a point to a file.

    The file and your key are enough to restore the VM in any cluster. Its disks, configuration and secrets are encrypted.
    """
    if len(words) > 2:
        raise UsageError("too many arguments", hint="formation backup export VM [POINT] FILE")
    client, path, pipe = backups_of(cli), Path(words[-1]), DataWriter() if words[-1] == "-" else None
    if pipe is not None and pipe.is_terminal:
        raise UsageError("a backup is not written to a terminal", hint="give a file, or redirect the output")
    if pipe is None and path.exists() and not (force and path.is_file()):
        hint = "choose another name, or use --force" if path.is_file() else "choose another name"
        raise ConflictError(f"{path} already exists", hint=hint)
    backups, point = client.point(vm, words[0] if len(words) == 2 else None)
    if pipe is None and len(words) == 1 and any(words[0] in (str(each["number"]), each["name"]) for each in backups["points"]):
        raise UsageError(f"{words[0]} is a point, and FILE is missing", hint=f"for a file of that name, write ./{words[0]}")
    if len(words) == 1:
        warn_of_later_backup(cli, backups, point)
    if "app_vm" not in backups and backups.get("containers") and not no_image:
        cli.out.warn("the file will lack the images of the services; export a service, or back up the app to a target")
    secret = decryption_key(cli, key)
    with shown_progress(cli, f"exported and verified {point_text(backups, point)}") as on_progress:
        exported = client.export(
            backups["set_id"],
            path if pipe is None else pipe.write,
            point=point["number"],
            has_image=not no_image,
            key=secret,
            on_progress=on_progress,
        )
    if warning := exported.get("warning"):
        cli.out.warn(warning)
    if pipe is None:
        summary = f"{path}, {format_size(exported['size_bytes'])}"
        cli.out.record({"path": str(path), **exported}, (Column("Wrote", lambda _: summary),), name="path")
        cli.out.hint("Only your key opens it, so keep that safe too: formation key backup FILE")


@command(
    group,
    "import",
    examples=(
        "formation backup import db.backup",
        "formation backup import db.backup --key paper.key    with the recovery key, or a former key",
    ),
)
def import_backup(
    cli: Cli,
    file: Source,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help="List it under this name.")] = None,
    key: KeyFile = None,
) -> None:
    """Import an exported backup.

    The connected node stores the point and its image for your account. It is kept until you remove it.
    """
    from formation.client.images.platforms import Needs, architecture_in, choose, node_hint, nodes_text
    from formation.core.files.user_file import open_user_file

    secret, path = decryption_key(cli, key), _source_path(file)
    what = str(path or "standard input")
    with open_user_file(path, hint=_SOURCE_HINT) as source, shown_progress(cli, f"verified and imported {what}") as on_progress:
        backups = backups_of(cli).import_file(source, name=name, key=secret, what=what, on_progress=on_progress)
    point = backups["points"][0]
    size = format_size(point["size_bytes"])
    text = f"Imported {own_name(backups['name'])} as {backups['set_id']}: {size} on {holders_text(point)}"
    cli.out.result(text, backups, SET_COLUMNS, name="set_id")
    try:
        image = cli.client.fetch(GET_IMAGE, point["image"])
        architecture, offered = architecture_in(image), choose(cli.client.fetch(LIST_NODES), "", Needs()).nodes
        if offered and architecture not in offered:
            cli.out.warn(f"it ran on linux/{architecture}, but {nodes_text(offered)}; to restore it, {node_hint(architecture)}")
    except NotFoundError:
        cli.out.warn(f"the file has no image; before you restore it, import or build {point['image']}")
    is_taken = any(vm["spec"]["name"] == backups["name"] for vm in cli.client.fetch(LIST_VMS))
    rename_option = " --as NAME" if is_taken else ""
    cli.out.hint(f"Restore it: formation backup restore {backups['set_id']}{rename_option}")


@command(group, "extract", examples=("formation backup extract db.backup db-disks",), common=False)
def extract_backup(
    cli: Cli,
    file: Source,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The directory to create.")],
    key: KeyFile = None,
) -> None:
    """Decrypt the disks of an exported backup.

    Needs no node. Writes sparse raw ext4 images (disk.raw and volume-NAME.raw), and the VM's image as image.tar.
    """
    from formation.client.backups.files import VerifiedFile, extract_disks, read_chunks
    from formation.core.files.user_file import open_user_file

    if directory.exists():
        raise ConflictError(f"{directory} already exists", hint="choose another name")
    secret, path = decryption_key(cli, key), _source_path(file)
    what = str(path or "standard input")
    with open_user_file(path, hint=_SOURCE_HINT) as source, shown_progress(cli, f"decrypted {what}") as on_progress:
        paths = extract_disks(VerifiedFile(read_chunks(source, what), secret, what=what), directory, on_progress)
    cli.out.rows([_Disk(path=str(each), size_bytes=each.stat().st_size) for each in paths], _DISK_COLUMNS, name="path")


def _source_path(file: Path) -> Path | None:
    """Return None for standard input."""
    if str(file) != "-":
        return file
    if sys.stdin.isatty():
        raise UsageError("a backup is not read from a terminal", hint="give a file, or redirect the input")
    return None

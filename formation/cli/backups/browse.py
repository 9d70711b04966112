"""`formation backup ls|cp`: single files of a point, or of a backup at a target."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Annotated, TypedDict

import typer

from formation.api.backups import ShownBackups, ShownPoint
from formation.cli.actions.lookup import resolver_of
from formation.cli.actions.named_volumes import volumes_of
from formation.cli.backups.choice import From, Machine
from formation.cli.backups.output import point_text, shown_progress
from formation.cli.backups.points import KeyFile, backups_of, decryption_key, group, list_backups
from formation.cli.backups.targets import Credentials
from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_backups
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.framework.terminal_text import DataWriter
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UsageError
from formation.core.units import format_count, format_size

if TYPE_CHECKING:
    from formation.apps.backups.folder_files import FolderPath
    from formation.client.backups.guest_files import GuestFile, GuestFiles
    from formation.core.crypto.keys import KeyPair

_SOURCE_HELP = "A VM, a named volume, an app or an exported file, and a path in the guest."
At = Annotated[
    str | None,
    typer.Option("--at", "--point", metavar="POINT", help="Number, name, or a time such as 2h. Default: the newest point."),
]
IsVolume = Annotated[bool, typer.Option("--volume", help="SOURCE is a named volume, even if a VM has that name.")]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """The options that choose a backup."""

    at: str | None
    is_volume: bool
    key: Path | None
    from_: str | None
    machine: str
    credentials: Path | None


class _FileRow(TypedDict):
    name: str
    path: str
    disk: str
    mode: str
    uid: int
    gid: int
    size_bytes: int
    modified_ms: int
    target: str


def _modified(row: _FileRow) -> str:
    if not row["disk"]:
        return ""
    return time.strftime("%F %R", time.localtime(row["modified_ms"] // 1000))


_COLUMNS: tuple[Column[_FileRow], ...] = (
    Column("MODE", lambda row: row["mode"]),
    Column("OWNER", lambda row: f"{row['uid']}:{row['gid']}"),
    Column("SIZE", lambda row: format_size(row["size_bytes"]) if row["mode"][0] == "-" else ""),
    Column("MODIFIED", _modified),
    Column("NAME", lambda row: row["name"] + (f" -> {row['target']}" if row["target"] else ""), whole=True),
)


@command(
    group,
    "ls",
    examples=(
        "formation backup ls db:/data              a directory in the newest point",
        "formation backup ls notes:/ --at 2h       a named volume, two hours ago",
        "formation backup ls db.backup:/data       in an exported file; needs no node",
        "formation backup ls shop:/ --from /mnt/usb/formation --key words.txt",
    ),
)
def list_files(
    cli: Cli,
    vm: Annotated[
        str | None, typer.Argument(metavar="[SOURCE:PATH]", help=_SOURCE_HELP, autocompletion=complete_backups)
    ] = None,
    at: At = None,
    volume: IsVolume = False,
    key: KeyFile = None,
    from_: From = None,
    machine: Machine = "",
    credentials: Credentials = None,
) -> None:
    """List the files in a backup.

    A point has the VM's volumes and its changes to the image. Without :PATH, this is formation backup list.
    With --from LOCATION it needs only the key, and no node.
    """
    if from_ is not None and vm is None:
        from formation.cli.backups.target_browse import open_place, print_backups

        with open_place(cli, from_, credentials) as place:
            print_backups(cli, place, decryption_key(cli, key))
        return
    if not (at or volume or key or from_ or machine) and (vm is None or not (":" in vm or _is_file(vm))):
        list_backups(cli, vm)
        return
    source, path = _split(vm or "")
    options = _Options(at=at, is_volume=volume, key=key, from_=from_, machine=machine, credentials=credentials)
    with _open(cli, source, path, options) as files:
        listed, damaged = _entries(files, path)
    _warn_of_damage(cli, damaged)
    empty = "No entry can be read." if damaged else "The directory is empty."
    cli.out.rows([_row(one) for one in listed], _COLUMNS, name="path", empty=empty)


@command(
    group,
    "cp",
    examples=(
        "formation backup cp db:/data/report.pdf .",
        "formation backup cp db:/data/uploads old-uploads --at before-upgrade",
        "formation backup cp db.backup:/etc/app.conf -      from an exported file to standard output",
        "formation backup cp shop-db:/data . --from /mnt/usb/formation --key words.txt",
    ),
)
def copy_files(
    cli: Cli,
    location: Annotated[str, typer.Argument(metavar="SOURCE:PATH", help=_SOURCE_HELP, autocompletion=complete_backups)],
    target: Annotated[
        str, typer.Argument(metavar="TARGET", help="A new name, an existing directory, or - for standard output.")
    ],
    at: At = None,
    volume: IsVolume = False,
    follow_link: Annotated[bool, typer.Option("--follow-link", "-L", help="If PATH is a link, copy its target.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    key: KeyFile = None,
    from_: From = None,
    machine: Machine = "",
    credentials: Credentials = None,
) -> None:
    """Copy a file or directory out of a backup.

    It is written to this machine, with its permissions and times. formation vm cp puts it back into a VM.
    """
    from formation.client.backups.file_copy import copy_out
    from formation.client.backups.guest_files import GuestFiles
    from formation.core.files.safe_tar import is_unpacked_link

    if ":" not in location:
        raise UsageError("the path in the backup is missing", hint="formation backup cp VM:PATH TARGET")
    if ":" in target.partition("/")[0]:
        raise UsageError("TARGET must be on this machine", hint="copy it here, then run formation vm cp; or write ./a:b")
    (source, path), place = _split(location), Path(target)
    if target != "-" and (target.endswith("/") or (place.is_dir() and not is_unpacked_link(place))):
        place /= PurePosixPath(os.path.normpath(f"/{path}")).name or Path(source).stem
    if not place.parent.is_dir():
        raise NotFoundError(f"the directory {place.parent} does not exist", hint="create it first")
    options = _Options(at=at, is_volume=volume, key=key, from_=from_, machine=machine, credentials=credentials)
    with _open(cli, source, path, options) as files:
        if target == "-":
            writer = DataWriter()
            for chunk in _content(files, path) if isinstance(files, GuestFiles) else files.content():
                writer.write(chunk)
            return
        if isinstance(files, GuestFiles):
            copied = copy_out(files, files.find(path, follows_link=follow_link), place, replaces=force)
        else:
            copied = files.copy(place, replaces=force)
    if copied.skipped_count:
        cli.out.warn(f"skipped {format_count(copied.skipped_count, 'special file')}: sockets, pipes or devices")
    row = {"path": _text(os.fsencode(place)), "file_count": copied.file_count, "size_bytes": copied.size_bytes}
    summary = f"{row['path']}: {format_count(copied.file_count, 'file')}, {format_size(copied.size_bytes)}"
    cli.out.record(row, (Column("Wrote", lambda _: summary),), name="path")
    _warn_of_damage(cli, copied.damaged)
    if copied.damaged:
        message = f"the copy is incomplete, because the backup has {format_count(len(copied.damaged), 'damaged path')}"
        raise NotFoundError(message, hint="get those from another backup, with --at TIME or --from LOCATION")


def _warn_of_damage(cli: Cli, paths: Iterable[str]) -> None:
    for path in sorted(paths):
        cli.out.warn(f"damaged: {_text(os.fsencode(path))}")


def _entries(files: GuestFiles | FolderPath, path: str) -> tuple[list[GuestFile], set[str]]:
    """Return what `ls` lists, and the paths that are known to be damaged."""
    from formation.client.backups.guest_files import GuestFiles

    if not isinstance(files, GuestFiles):
        return list(files.entries()), set()
    found = files.find(path)
    listed = files.describe(files.children([found]) if found.is_directory else [found])
    return listed, {str(one.path) for one in (*files.describe([found]), *listed) if files.is_damaged(one)}


def _content(files: GuestFiles, path: str) -> Iterator[bytes]:
    from formation.client.backups.guest_files import damage_error

    (file,) = files.describe([files.find(path, follows_link=True)])
    if files.is_damaged(file):
        raise damage_error(file)
    if not stat.S_ISREG(file.entry.mode):
        raise UsageError(f"{file.path} is not a regular file", hint="give a name instead of -")
    for _, chunks in files.read([file]):
        for chunk in chunks:
            if files.is_damaged(file):
                raise damage_error(file)
            yield chunk


def _split(location: str) -> tuple[str, str]:
    """Split SOURCE:PATH. A file's name may have colons, as in a time, if the path is absolute."""
    source, _, path = location.partition(":/" if ":/" in location else ":")
    if not source:
        raise UsageError("the VM, volume or file is missing", hint="write it before the path, as in db:/data")
    return source, f"/{path}"


def _is_file(source: str) -> bool:
    """No VM or volume has these characters in its name."""
    return "/" in source or "." in source


@contextmanager
def _open(cli: Cli, source: str, path: str, options: _Options) -> Iterator[GuestFiles | FolderPath]:
    from formation.client.backups.guest_files import GuestFiles

    if options.machine and options.from_ is None:
        raise UsageError("--machine chooses among the backups at one target", hint="add --from LOCATION")
    key = decryption_key(cli, options.key)
    with ExitStack() as stack:
        if options.from_ is not None:
            files = _open_target(cli, stack, source, path, options, key)
        elif _is_file(source):
            files = _open_exported(cli, stack, source, options, key)
        else:
            files = _open_newest(cli, stack, source, path, options, key)
        try:
            yield files
        finally:
            for warning in files.warnings if isinstance(files, GuestFiles) else ():
                cli.out.warn(warning)


def _open_target(
    cli: Cli, stack: ExitStack, source: str, path: str, options: _Options, key: KeyPair
) -> GuestFiles | FolderPath:
    from formation.apps.backups.selection import Wanted, parse_at
    from formation.cli.backups.target_browse import choose, open_choice, open_place
    from formation.client.intents import now_ms

    wanted = Wanted(until_ms=parse_at(options.at, now_ms()), machine=options.machine)
    place = stack.enter_context(open_place(cli, options.from_ or "", options.credentials))
    return open_choice(cli, stack, place, choose(place, source, wanted, key), source, path, key, is_volume=options.is_volume)


def _open_exported(cli: Cli, stack: ExitStack, source: str, options: _Options, key: KeyPair) -> GuestFiles:
    from formation.client.backups.files import VerifiedFile, read_chunks
    from formation.client.backups.guest_files import open_files
    from formation.core.files.user_file import open_user_file

    if options.at or options.is_volume:
        raise UsageError("an exported file has one point of one VM", hint="omit --at and --volume")
    with (
        open_user_file(Path(source), hint="give a file that formation backup export wrote") as stream,
        shown_progress(cli, f"read {source}") as on_progress,
    ):
        file = VerifiedFile(read_chunks(stream, source), key, what=source)
        return stack.enter_context(open_files(file, on_progress=on_progress))


def _open_newest(
    cli: Cli, stack: ExitStack, source: str, path: str, options: _Options, key: KeyPair
) -> GuestFiles | FolderPath:
    """Open a point of the cluster, unless one of this node's targets has a newer backup of the path."""
    from formation.cli.backups.target_browse import newer_at_targets, open_choice
    from formation.client.backups.guest_files import open_files

    try:
        backups, point, volume = _find_point(cli, source, options.at, is_volume=options.is_volume)
    except (NotFoundError, ConflictError):
        if (newer := newer_at_targets(cli, source, path, options.at, key, than_ms=0)) is None:
            raise
    else:
        newer = newer_at_targets(cli, source, path, options.at, key, than_ms=point["taken_ms"])
    if newer is not None:
        return open_choice(cli, stack, *newer, source, path, key, is_volume=options.is_volume)
    with shown_progress(cli, f"read {point_text(backups, point)}") as on_progress:
        file = backups_of(cli).read_point(backups, point, has_image=False, key=key, on_progress=on_progress, is_whole=True)
        return stack.enter_context(open_files(file, volume=volume, on_progress=on_progress))


def _find_point(cli: Cli, name: str, at: str | None, *, is_volume: bool) -> tuple[ShownBackups, ShownPoint, str]:
    """Return a set and its point, and the volume's name if `name` is that of a named volume and not of a VM with backups."""
    resolver = resolver_of(cli, needs_key=True)
    try:
        volume = volumes_of(cli).get(name)
    except NotFoundError:
        if is_volume:
            raise
        return *resolver.point_to_read(name, at), ""
    if not is_volume:
        with suppress(DeniedError, NotFoundError):
            return *resolver.point_to_read(name, at), ""
    return *resolver.point_of_volume(volume.record, at), volume.name


def _row(file: GuestFile) -> _FileRow:
    entry = file.entry
    return {
        "name": _text(entry.name),
        "path": _text(os.fsencode(file.path)),
        "disk": file.disk,
        "mode": stat.filemode(entry.mode),
        "uid": entry.user,
        "gid": entry.group,
        "size_bytes": entry.size_bytes,
        "modified_ms": entry.modified_s * 1000,
        "target": _text(entry.target),
    }


def _text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")

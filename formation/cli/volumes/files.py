"""`formation volume import|export|mount`: a volume's files, from and to this machine."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.named_volumes import new_volume_name
from formation.cli.actions.progress import Progress
from formation.cli.framework.command import Yes, command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.framework.termination import interrupted_by_termination
from formation.cli.volumes.commands import group
from formation.core.errors import ConflictError, InterruptedByUserError, NotFoundError, UsageError
from formation.core.own_names import own_name
from formation.core.units import format_count, format_names, format_size

if TYPE_CHECKING:
    from formation.client.trees.progress import TreeProgress
    from formation.client.trees.transfer import Transferred
    from formation.client.volumes.api import Content, VolumesWithFiles

# Without a terminal, each report is a line of its own.
_PLAIN_INTERVAL_S = 10.0
_NAMED_COUNT_MAX = 3

VolumeOrPath = Annotated[
    str,
    typer.Argument(
        metavar="VOLUME", help="A volume, by its name here or in Docker; or a bind mount of the project, as ./data."
    ),
]
AppName = Annotated[str | None, typer.Option("--project-name", "-p", metavar="APP", help="The app. Default: this directory's.")]


@command(
    group,
    "import",
    examples=(
        "formation volume import data ./backup            a directory, or a tar file",
        "formation volume import shop_db - --create       a tar archive on standard input",
        "formation volume import ./data old.tar --replace",
    ),
)
def import_files(
    cli: Cli,
    name: VolumeOrPath,
    source: Annotated[
        str, typer.Argument(metavar="[SOURCE]", help="A directory, a tar file, or - for standard input.", show_default=False)
    ] = "",
    create: Annotated[bool, typer.Option("--create", help="Create the volume if it does not exist.")] = False,
    replace: Annotated[bool, typer.Option("--replace", help="Delete the files that the volume has.")] = False,
    abort: Annotated[bool, typer.Option("--abort", help="Discard an incomplete import instead.")] = False,
    node: Annotated[str, typer.Option("--on", metavar="NODE", help="The node for a new volume. Default: this one.")] = "",
    app: AppName = None,
    yes: Yes = False,
) -> int:
    """Import files into a volume.

    Owners, modes, times and links are kept. Services that use the volume stop meanwhile. After an interruption, the same
    command continues, and the volume has its old content until the import is complete.
    """
    if abort == bool(source):
        raise UsageError("give either SOURCE or --abort", hint="formation volume import VOLUME DIRECTORY")
    if source == "-" and sys.stdin.isatty():
        raise UsageError("standard input is a terminal", hint="tar -C DIRECTORY -c . | formation volume import VOLUME -")
    volumes = _volumes_of(cli)
    content = _find_content(cli, volumes, name, app, may_create=create and not abort, missing_hint="create it with --create")
    if abort:
        with _shown(cli, interrupted="run the command again") as (_, show):
            was_incomplete = volumes.abort_import(content, on_progress=show)
        cli.out.remark(f"{name} has its old content again." if was_incomplete else f"No import into {name} is incomplete.")
        return 0
    stopped: list[str] = []
    with _shown(cli, interrupted="run the command again to continue, or with --abort to go back") as (progress, show):

        def may_stop(names: Sequence[str]) -> bool:
            progress.clear()
            stopped[:] = map(own_name, names)
            refusal = UsageError(f"the import would stop {', '.join(stopped)} until it is complete", hint="confirm it: --yes")
            if not yes and not is_confirmed(cli, f"Stop {', '.join(stopped)} for the import?", refusal=refusal):
                raise _DeclinedError
            return True

        try:
            data = sys.stdin.buffer if source == "-" else Path(source)
            result = volumes.import_files(
                content, data, replaces=replace, may_stop=may_stop, node=node, on_progress=show, on_warning=cli.out.warn
            )
        except _DeclinedError:
            return 1
    _report(cli, content, result, f"Imported {_totals(result)} into {_label(name, content)}.")
    if stopped:
        cli.out.hint(f"Starting {', '.join(stopped)} again: formation ps")
    return 0


@command(
    group,
    "export",
    examples=(
        "formation volume export data ./copy              a new or empty directory",
        "formation volume export ./data data.tar.gz       a bind mount of this project",
        "formation volume export data - | tar -t",
    ),
)
def export_files(
    cli: Cli,
    name: VolumeOrPath,
    destination: Annotated[
        str, typer.Argument(metavar="DEST", help="A directory, a .tar or .tar.gz file, or - for standard output.")
    ],
    app: AppName = None,
) -> None:
    """Export a volume's files.

    A running service is not stopped, so stop a database first. An archive keeps all owners and modes. In a directory, only
    root can restore owners, and no file is setuid or setgid.
    """
    if destination == "-" and sys.stdout.isatty():
        raise UsageError("an archive is not written to a terminal", hint="give a file, or redirect the output")
    volumes = _volumes_of(cli)
    content = _find_content(cli, volumes, name, app, may_create=False, missing_hint="formation volume list")
    with _shown(cli, interrupted="run the command again") as (_, show):
        result = volumes.export_files(content, sys.stdout.buffer if destination == "-" else Path(destination), on_progress=show)
    text = f"Exported {_totals(result)} from {_label(name, content)}."
    _report(cli, content, result, text, has_output=destination != "-")
    if result.is_live:
        cli.out.warn("the volume was in use, so files that changed meanwhile may not fit together; stop a database first")
    if destination != "-" and os.geteuid() and Path(destination).is_dir():
        cli.out.hint("The files belong to you. To keep their owners, export to a .tar file.")


@command(
    group,
    "mount",
    examples=(
        "formation volume mount ./data ~/data             read-only, until Ctrl-C",
        "formation volume mount shop_config /mnt --write",
    ),
    output=False,
)
def mount_files(
    cli: Cli,
    name: VolumeOrPath,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="An empty directory.")],
    write: Annotated[bool, typer.Option("--write", help="Allow changes. New files belong to root.")] = False,
    app: AppName = None,
) -> None:
    """Show a volume's live files in a directory.

    The mount lasts until you press Ctrl-C or unmount it, and services keep running. It needs sshfs. Locks do not reach the
    service, so do not open a database that it is using.
    """
    volumes = _volumes_of(cli)
    content = _find_content(cli, volumes, name, app, may_create=False, missing_hint="formation volume list")
    with _shown(cli, interrupted="run the command again") as (progress, show):

        def announce() -> None:
            progress.clear()
            access = "" if write else ", read-only"
            cli.out.remark(f"Mounted {_label(name, content)} at {directory}{access}. Press Ctrl-C to unmount it.")

        volumes.mount(content, directory, may_write=write, on_progress=show, on_mounted=announce)
    cli.out.remark(f"Unmounted {directory}.")


class _DeclinedError(Exception):
    """The user has answered no."""


def _volumes_of(cli: Cli) -> VolumesWithFiles:
    from formation.client.volumes.api import VolumesWithFiles

    return VolumesWithFiles(cli.client, cli.signer)


def _find_content(
    cli: Cli, volumes: VolumesWithFiles, name: str, app: str | None, *, may_create: bool, missing_hint: str
) -> Content:
    if "/" in name or name.startswith("."):
        return _find_bind_mount(volumes, name, app)
    with suppress(NotFoundError):
        return volumes.content(name)
    if own := [each for each in volumes.list() if (each.owner, each.name) == (cli.signer().account_id, name)]:
        if len(own) > 1:
            raise ConflictError(f"several VMs have a volume {name}", hint="give its id: formation volume list -o wide")
        return volumes.content(own[0].id)
    if not may_create:
        raise NotFoundError(f"there is no volume named {name[:64]!r}", hint=missing_hint)
    return volumes.content(volumes.create(new_volume_name(name, app or "")).name)


def _find_bind_mount(volumes: VolumesWithFiles, name: str, app: str | None) -> Content:
    """A release has paths relative to its project's directory, which is this one or one above it."""
    from formation.compose.load.project import project_name
    from formation.compose.names import app_label

    path, here = os.path.realpath(name), Path.cwd()
    app = app_label(app or project_name((), directory=here, environ=os.environ)[0])
    for directory in (here, *here.parents):
        with suppress(NotFoundError):
            return volumes.content(os.path.relpath(path, directory), app=app)
    with suppress(NotFoundError):
        return volumes.content(path, app=app)
    raise NotFoundError(f"app {app} has no volume for {name}", hint="the first `formation up` creates it from that path")


@contextmanager
def _shown(cli: Cli, *, interrupted: str) -> Iterator[tuple[Progress, Callable[[TreeProgress], None]]]:

    started_s = shown_s = time.monotonic()
    with Progress(cli.out) as progress, interrupted_by_termination():

        def show(report: TreeProgress) -> None:
            nonlocal shown_s
            if progress.moves:
                progress.tick(f"the volume: {report}", started_s)
            elif time.monotonic() - shown_s >= _PLAIN_INTERVAL_S:
                shown_s = time.monotonic()
                progress.print_message(str(report))

        try:
            yield progress, show
        except KeyboardInterrupt as exc:
            raise InterruptedByUserError("the transfer was interrupted", hint=interrupted) from exc


def _label(name: str, content: Content) -> str:
    return f"volume {name}" if name == content.volume.name else f"the volume of {name}"


def _totals(result: Transferred) -> str:
    return f"{format_count(result.file_count, 'file')} ({format_size(result.size_bytes)})"


def _report(cli: Cli, content: Content, result: Transferred, text: str, *, has_output: bool = True) -> None:
    if result.skipped:
        cli.out.remark(f"Skipped sockets and devices: {format_names(result.skipped, count_max=_NAMED_COUNT_MAX)}")
    if not has_output:
        cli.out.remark(text)
        return
    name = content.volume.name
    shown = {"volume": name, "file_count": result.file_count, "size_bytes": result.size_bytes, "is_live": result.is_live}
    cli.out.result(text, shown, (Column("Volume", lambda _: name),), name="volume")

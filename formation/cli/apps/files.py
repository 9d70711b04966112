"""`formation app files`: write the files that a release was made from."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from formation.cli.apps.applying import apps_of
from formation.cli.apps.group import group
from formation.cli.apps.project import find_app_name
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli


@command(
    group,
    "files",
    examples=(
        "formation app files shop                         to the directory where they were",
        "formation app files shop /tmp/old --release 3    those of a release from formation app history",
    ),
)
def write_files(
    cli: Cli,
    app: Annotated[str, typer.Argument(metavar="APP", help="App name.")],
    directory: Annotated[Path | None, typer.Argument(metavar="[DIRECTORY]", help="Default: their original places.")] = None,
    release: Annotated[int | None, typer.Option("--release", metavar="NUMBER", help="Default: the one that runs.")] = None,
) -> None:
    """Write an app's Compose files.

    Each release keeps them, with its variable files, secrets and small configuration files. No existing file is replaced.
    """
    written = apps_of(cli).write_files(find_app_name(app), directory, release=release)
    if cli.out.is_for_people:
        for path in written.files:
            cli.out.line(str(path))
        cli.out.hint(f"Deploy them: cd {shlex.quote(str(written.directory))} && {written.command}")
    else:
        cli.out.record(msgspec.to_builtins(written, enc_hook=str), (), name="name")
    for path in written.omitted:
        if not path.exists():
            cli.out.warn(f"up also reads {path}, which was too large to keep, or unreadable")

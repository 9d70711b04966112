"""`formation image build|fmt`: build an image from a Formfile, and format Formfiles."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated, Any

import typer

from formation.cli.actions.lookup import own_account
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.image.manage import stream_image_operation
from formation.cli.image.show import group, print_image
from formation.core.errors import NotFoundError, UnavailableError, UsageError
from formation.core.units import MIB, format_size

FORMFILE_NAME = "Formfile"

BUILD_EXAMPLES = (
    "formation image build ./web                build from ./web/Formfile",
    "formation image build . --name web         with another image name",
    "formation image build . -f deploy/Formfile with another Formfile",
    "formation image build . --check            check for errors without building",
    "formation image build . --on n2            on another node that you operate",
)


@command(root, "pack", examples=BUILD_EXAMPLES, hidden=True)
def build_image(
    cli: Cli,
    directory: Annotated[Path, typer.Argument(metavar="[DIRECTORY]", help="The build context, with the Formfile.")] = Path(),
    name: Annotated[
        str | None, typer.Option("--name", "-t", metavar="NAME", help="Image name. Default: from the Formfile.")
    ] = None,
    file: Annotated[Path | None, typer.Option("--file", "-f", metavar="FILE", help="Formfile to build.")] = None,
    check: Annotated[bool, typer.Option("--check", help="Only check for errors; needs no node.")] = False,
) -> None:
    """Build an image from a Formfile.

    The node builds the image, and every node can then run it.
    """
    from formation.cli.actions.progress import Progress
    from formation.cli.image.build_output import BuildLines
    from formation.cli.image.formfile import (
        checked_build,
        context_items,
        describe_file,
        remark_left_out,
        show_check,
        unused_name,
    )
    from formation.cli.image.ownership import record_build
    from formation.cli.image.upload import send_context
    from formation.core.ids import check_label

    started_s = time.monotonic()
    query = {} if name is None else {"name": check_label(name, what="--name")}
    formfile = _formfile(directory, file)
    if check:
        show_check(cli, directory, formfile)
        return
    checked = checked_build(directory, formfile)
    remark_left_out(cli, checked)
    real = formfile.resolve()
    is_inside = real.is_relative_to(directory.resolve())
    inside = real.relative_to(directory.resolve()).as_posix() if is_inside else unused_name(formfile.name, checked)
    items = context_items(directory, inside, checked, read_from=real)
    if inside != FORMFILE_NAME:
        query["formfile"] = inside
    image: dict[str, Any] | None = None
    with Progress(cli.out) as progress:
        if not is_inside:
            # The node keeps files by their hash, so the upload of the directory will not ask for this one.
            send_context(cli, real.parent, [describe_file(real)], progress)
        sent = send_context(cli, directory, items, progress)
        if sent.size_bytes >= MIB:
            progress.print_message(f"sent {format_size(sent.sent_bytes)} of {format_size(sent.size_bytes)}")
        lines = BuildLines(progress)
        for line in stream_image_operation(cli, "build", query | {"context": sent.context_id} | own_account(cli)):
            if isinstance(line.get("image"), dict):
                image = line["image"]
            elif line.get("step") != "done":
                lines.take(line)
        lines.finish()
        if image is None:
            raise UnavailableError(
                "the node ended the build without a result", hint="see formation node logs, then build again"
            )
        progress.step(f"built {image.get('name', '')}", time.monotonic() - started_s)
    print_image(cli, record_build(cli, image))
    cli.out.hint(f"\nStart it: formation create {image.get('name', '')}")


def _formfile(directory: Path, file: Path | None) -> Path:
    if not directory.is_dir():
        raise UsageError(f"{directory} is not a directory", hint="formation image build DIRECTORY (the one with the Formfile)")
    formfile = file or directory / FORMFILE_NAME
    if not formfile.exists():
        cause = f": it is a link to {formfile.readlink()}, which does not exist" if formfile.is_symlink() else ""
        raise NotFoundError(
            f"no Formfile at {formfile}{cause}",
            hint="write a Formfile, beginning with NAME and FROM lines, or give its path with --file",
        )
    return formfile


command(group, "build", examples=BUILD_EXAMPLES, forwarded=True)(build_image)
command(group, "pack", examples=BUILD_EXAMPLES, hidden=True, forwarded=True)(build_image)


@command(
    group,
    "fmt",
    examples=(
        "formation image fmt                  ./Formfile",
        "formation image fmt examples/*       the Formfile in each directory",
        "formation image fmt --check web      change nothing; exit 1 if it is not formatted",
        "formation image fmt - < Formfile     for editors: from stdin to stdout",
    ),
    aliases=("format",),
    output=False,
    common=False,
)
def format_images(
    cli: Cli,
    paths: Annotated[list[Path] | None, typer.Argument(metavar="[PATH...]", help="Formfiles or directories.")] = None,
    check: Annotated[bool, typer.Option("--check", help="Only list the files that would change.")] = False,
) -> None:
    """Format Formfiles, keeping comments."""
    from formation.cli.image.formfile import format_files

    format_files(cli, paths or [Path()], is_check=check)

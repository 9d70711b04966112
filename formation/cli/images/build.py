"""`formation image build|fmt`: build an image from a Formfile or a Dockerfile, and format Formfiles."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.images.show import Platforms, group, print_image
from formation.client.images.context import find_build_file, is_dockerfile
from formation.core.errors import NotFoundError, UsageError
from formation.core.files.user_file import read_user_bytes
from formation.core.units import MIB

if TYPE_CHECKING:
    from formation.api.images import FoundImage
    from formation.client.images.session import ImageSession, OnLine

# BuildKit's limit is 500 KB.
_SECRET_SIZE_MAX_BYTES = 1 * MIB

BUILD_EXAMPLES = (
    "formation image build ./web                from ./web/Formfile, or else ./web/Dockerfile",
    "formation image build . --name web         with another image name",
    "formation image build . -f deploy/Formfile with another file",
    "formation image build . --check            check a Formfile without building",
    "formation image build . --on n2            on another node that you operate",
    "formation image build . --platform linux/amd64,linux/arm64",
    "formation image build . --target app --build-arg VERSION=2",
)


@command(root, "pack", examples=BUILD_EXAMPLES, hidden=True)
def build_image(
    cli: Cli,
    directory: Annotated[Path, typer.Argument(metavar="[DIRECTORY]", help="The build context.")] = Path(),
    name: Annotated[
        str | None,
        typer.Option("--name", "-t", metavar="NAME", help="Image name. Default: the Formfile's NAME, or the directory's."),
    ] = None,
    file: Annotated[Path | None, typer.Option("--file", "-f", metavar="FILE", help="Formfile or Dockerfile to build.")] = None,
    check: Annotated[bool, typer.Option("--check", help="Only check a Formfile for errors; needs no node.")] = False,
    build_args: Annotated[
        list[str] | None,
        typer.Option("--build-arg", metavar="NAME[=VALUE]", help="Set a Dockerfile's ARG; without a value, from your shell."),
    ] = None,
    target: Annotated[str | None, typer.Option("--target", metavar="STAGE", help="The Dockerfile's stage to build.")] = None,
    secrets: Annotated[
        list[str] | None,
        typer.Option("--secret", metavar="id=ID,src=FILE", help="A secret for a Dockerfile's RUN; or id=ID,env=VARIABLE."),
    ] = None,
    no_cache: Annotated[bool, typer.Option("--no-cache", help="Run all of a Dockerfile's steps again.")] = False,
    pull: Annotated[bool, typer.Option("--pull", help="Pull a Dockerfile's base images again.")] = False,
    builder: Annotated[
        Literal["auto", "docker", "podman", "buildah"] | None,
        typer.Option("--builder", help="The program that builds a Dockerfile. Default: client.builder."),
    ] = None,
    platform: Platforms = None,
) -> None:
    """Build an image from a Formfile or Dockerfile.

    The node builds a Formfile. A Dockerfile or Containerfile is built on this machine by docker, podman or buildah. Every node
    of the image's architecture can then run it.
    """
    from formation.cli.actions.progress import Progress
    from formation.cli.images.build_output import BuildLines
    from formation.cli.images.session import sessions_per_platform, warn_about_variants
    from formation.client.images.dockerfile import build_dockerfile
    from formation.client.images.names import label_from
    from formation.compose.definition import Build
    from formation.core.ids import check_label

    name = "" if name is None else check_label(name, what="--name")
    path, build = _build_file(directory, file), None
    if is_dockerfile(path):
        if check:
            raise UsageError(f"--check applies to Formfiles, and {path} is a Dockerfile", hint="omit --check to build it")
        build = Build(
            context=directory.resolve(),
            dockerfile=str(path.absolute()),
            target=target or "",
            args=_build_arguments(build_args or []),
            secrets=dict(map(_read_secret, secrets or [])),
            no_cache=no_cache,
            pull=pull,
        )
    else:
        flags = {"--build-arg": build_args, "--target": target, "--secret": secrets, "--no-cache": no_cache, "--pull": pull}
        if given := [flag for flag, value in flags.items() if value]:
            raise UsageError(
                f"{given[0]} applies to Dockerfiles, and {path} is a Formfile", hint="omit it, or name a Dockerfile with --file"
            )
        if check:
            from formation.cli.images.formfile import show_check

            show_check(cli, directory, path)
            return
    for session in sessions_per_platform(cli, platform, builder=builder):
        started_s = time.monotonic()
        with Progress(cli.out) as progress:
            lines = BuildLines(progress, cli.out.warn)
            if build is None:
                image = _build_formfile(cli, session, directory, path, name, lines.take)
            else:
                image = build_dockerfile(session, build, name=name or label_from(directory.resolve().name), on_line=lines.take)
            lines.finish()
            progress.step(f"built {image['name']}", time.monotonic() - started_s)
        print_image(cli, image)
    warn_about_variants(cli, image["name"])
    cli.out.hint(f"\nStart it: formation create {image['name']}")


def _build_formfile(cli: Cli, session: ImageSession, directory: Path, formfile: Path, name: str, on_line: OnLine) -> FoundImage:
    """Upload only the files that the Formfile uses, and build it."""
    from formation.cli.images.formfile import checked_build, context_items, remark_left_out, unused_name
    from formation.client.images.operations import build_formfile

    checked = checked_build(directory, formfile)
    remark_left_out(cli, checked)
    real = formfile.resolve()
    is_inside = real.is_relative_to(directory.resolve())
    inside = real.relative_to(directory.resolve()).as_posix() if is_inside else unused_name(formfile.name, checked)
    items = context_items(directory, inside, checked, read_from=real)
    return build_formfile(session, directory, items, name=name, formfile=inside, read_from=real, on_line=on_line)


def _build_file(directory: Path, file: Path | None) -> Path:

    if not directory.is_dir():
        raise UsageError(
            f"{directory} is not a directory", hint="formation image build DIRECTORY (the one with the Formfile or Dockerfile)"
        )
    path = file or find_build_file(directory)
    if not path.exists():
        kind = "Formfile" if "formfile" in path.name.lower() else "file"
        cause = f": it is a link to {path.readlink()}, which does not exist" if path.is_symlink() else ""
        raise NotFoundError(f"no {kind} at {path}{cause}", hint="give the path of a Formfile or Dockerfile with --file")
    return path


def _build_arguments(texts: list[str]) -> dict[str, str]:
    """As with Docker, a name without a value takes it from the environment, and is left out if it is not set there."""
    parts = (text.partition("=") for text in texts)
    return {name: value if equals else os.environ[name] for name, equals, value in parts if equals or name in os.environ}


def _read_secret(text: str) -> tuple[str, bytes]:

    hint = "write --secret id=ID,src=FILE or --secret id=ID,env=VARIABLE"
    fields = {}
    for part in text.split(","):
        key, _, value = part.partition("=")
        fields[key] = value
    # The text is not quoted, in case the user wrote the secret itself.
    if not fields.get("id") or fields.keys() - {"id", "type", "src", "source", "env"}:
        raise UsageError("--secret: expected an id, and a file or a variable", hint=hint)
    name, source = fields["id"], fields.get("src") or fields.get("source")
    is_variable = "env" in fields or fields.get("type") == "env" or (not source and name in os.environ)
    if not is_variable:
        path = Path(source or name).expanduser()
        return name, read_user_bytes(path, size_max_bytes=_SECRET_SIZE_MAX_BYTES, hint=hint, prefix="--secret: ")
    if (variable := fields.get("env") or source or name) not in os.environ:
        raise UsageError(f"--secret: the variable of {name} is not set", hint="export it, or give a file with src=FILE")
    return name, os.fsencode(os.environ[variable])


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
    from formation.cli.images.formfile import format_files

    format_files(cli, paths or [Path()], is_check=check)

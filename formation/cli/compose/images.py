"""`formation compose pull|build`: make the images that the next `up` deploys."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.compose.group import verb
from formation.cli.compose.project import Project, Services
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli

if TYPE_CHECKING:
    from formation.compose.definition import AppDefinition

Quiet = Annotated[bool, typer.Option("--quiet", "-q", help="Print no progress.")]
Ignored = Annotated[bool, typer.Option("--parallel", "--no-parallel", "--force-rm", "--no-rm", "--compress", hidden=True)]


@verb("pull", examples=("formation compose pull && formation compose up -d",), has_dry_run=True)
def pull_images(
    project: Project,
    services: Services = None,
    quiet: Quiet = False,
    include_deps: Annotated[bool, typer.Option("--include-deps", help="Also pull for their dependencies.")] = False,
    ignore_buildable: Annotated[bool, typer.Option("--ignore-buildable", help="Skip images that can be built.")] = False,
    ignore_pull_failures: Annotated[bool, typer.Option("--ignore-pull-failures", help="Pull what is possible.")] = False,
    policy: Annotated[Literal["missing", "always"], typer.Option("--policy", help="When to pull.")] = "always",
    ignored: Ignored = False,
) -> None:
    """Pull the services' images.

    Nothing that runs changes until the next up.
    """
    cli, app = replace(project.cli, quiet=quiet or project.cli.quiet), project.definition(services)
    names = () if include_deps else services or ()
    if project.is_dry_run:
        images = dict.fromkeys(each.image for each in app.services if each.image and (not names or each.name in names))
        cli.out.remark(f"This would pull {', '.join(images) or 'nothing'}.")
        return
    with live_progress(cli, app.name) as on_progress:
        pulled = project.apps.pull(
            app,
            names,
            only_missing=policy == "missing",
            ignore_buildable=ignore_buildable,
            ignore_failures=ignore_pull_failures,
            on_progress=on_progress,
        )
    _say_what_is_new(project, cli, pulled)


@verb(
    "build",
    examples=("formation compose build && formation compose up -d", "formation compose build --no-cache --pull web"),
    has_dry_run=True,
    unsupported={
        "--push": "omit it: every node can run an image once it is built",
        "--ssh": "pass the key under build.secrets",
        "--builder": "choose the program with the setting client.builder",
        "--check --print": "formation plan --check validates the project",
        "-m --memory --provenance --sbom": "omit it, or build with docker and use formation image import",
    },
)
def build_images(
    project: Project,
    services: Services = None,
    quiet: Quiet = False,
    no_cache: Annotated[bool, typer.Option("--no-cache", help="Run every step again.")] = False,
    pull: Annotated[bool, typer.Option("--pull", help="Take the newest base images.")] = False,
    build_args: Annotated[
        list[str] | None, typer.Option("--build-arg", metavar="NAME[=VALUE]", help="Set a build argument. Repeatable.")
    ] = None,
    with_dependencies: Annotated[bool, typer.Option("--with-dependencies", help="Also build their dependencies.")] = False,
    ignored: Ignored = False,
) -> None:
    """Build the services' images.

    Nothing that runs changes until the next up.
    """
    cli, app = replace(project.cli, quiet=quiet or project.cli.quiet), project.definition(services)
    names = () if with_dependencies else services or ()
    if project.is_dry_run:
        buildable = [each.name for each in app.services if each.build and (not names or each.name in names)]
        cli.out.remark(f"This would build {', '.join(buildable) or 'nothing'}.")
        return
    if not _may_read_outside(project, cli, app, names):
        raise typer.Exit(1)
    pairs = (each.partition("=") for each in build_args or ())
    args = {name: value if equals else os.environ[name] for name, equals, value in pairs if equals or name in os.environ}
    with live_progress(cli, app.name) as on_progress:
        built = project.apps.build(app, names, args=args, no_cache=no_cache, pull=pull, on_progress=on_progress)
    if not built:
        cli.out.warn("no service has an image to build")
    _say_what_is_new(project, cli, built)


def _may_read_outside(project: Project, cli: Cli, app: AppDefinition, services: Sequence[str]) -> bool:
    """As with `up`, a terminal asks, and a script is warned."""
    from formation.apps.deploy.data.outside_paths import outside_build_paths

    session = project.session
    paths = outside_build_paths(app, services, session.observe(), session.signer.key)
    for path in paths:
        cli.out.warn(f"the build can use the content of {path}, which is outside its project")
    return not paths or is_confirmed(cli, "Build it?", refusal=None)


def _say_what_is_new(project: Project, cli: Cli, digests: Mapping[str, str]) -> None:
    applied = project.session.observe().applied
    running = {each.name: each.bases.values() for each in applied.services} if applied else {}
    if new := [name for name, digest in digests.items() if digest not in running.get(name, (digest,))]:
        cli.out.hint(f"There is a new image for {', '.join(new)}. Deploy it: {project.options.up()}")

"""`formation down`: delete an app's VMs, routes and networks."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.live_progress import live_progress
from formation.cli.apps.applying import parse_timeout_s
from formation.cli.apps.options import EnvFiles, Files, Profiles, ProjectDirectory, ProjectName
from formation.cli.apps.suggestions import ProjectOptions
from formation.cli.framework.command import Yes, command, root
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.core.app import is_clone
from formation.core.errors import UsageError
from formation.core.own_names import own_name, own_volumes

if TYPE_CHECKING:
    from formation.apps.deploy.removal import Removal


@command(
    root,
    "down",
    examples=(
        "formation down                      the app of this directory; its data stays",
        "formation down -p shop              needs no file",
        "formation down --volumes            also deletes its named volumes; asks first",
        "formation down --to-docker          move the project to Docker with its data",
    ),
    unsupported={"--rmi": "remove unused images with formation image prune"},
)
def remove_app(
    cli: Cli,
    files: Files = None,
    name: ProjectName = "",
    profiles: Profiles = None,
    env_files: EnvFiles = None,
    project_directory: ProjectDirectory = None,
    volumes: Annotated[
        bool, typer.Option("--volumes", "-v", help="Also delete its volumes, except external ones and bind mounts.")
    ] = False,
    remove_orphans: Annotated[bool, typer.Option("--remove-orphans", help="No effect: all services are removed.")] = False,
    to_docker: Annotated[
        bool, typer.Option("--to-docker", help="Copy its images and data to Docker, and start the project there.")
    ] = False,
    yes: Yes = False,
    timeout: Annotated[
        str | None, typer.Option("--timeout", "-t", metavar="DURATION", help="How long to wait for each VM to stop.")
    ] = None,
) -> int:
    """Stop and remove an app.

    Stops its services in reverse order, and deletes its VMs, routes and networks. Its volumes stay for the next up.
    """
    from formation.apps.deploy.removal import prepare_removal, remove
    from formation.apps.engine.session import AppSession
    from formation.cli.apps.project import find_project, named_volumes

    timeout_s = parse_timeout_s(timeout)
    options = ProjectOptions(name=name, profiles=profiles, files=files, env_files=env_files, directory=project_directory)
    if to_docker:
        from formation.cli.apps.to_docker import move_to_docker

        if volumes:
            hint = "check the app in Docker first, and then run: formation down --volumes"
            raise UsageError("--to-docker keeps the app's volumes, so it does not take --volumes", hint=hint)
        return move_to_docker(cli, options, yes=yes, timeout_s=timeout_s)
    app, directory = find_project(options)
    session = AppSession(cli.client, cli.signer, app)
    removal = prepare_removal(session, volumes=volumes, named=named_volumes(app, options) if volumes else ())
    if not (yes or is_removal_confirmed(cli, removal, directory)):
        return 1
    with live_progress(cli, app) as on_progress:
        remove(session, removal, yes=True, timeout_s=timeout_s, on_progress=on_progress)
    if not cli.out.is_for_people:
        lists = {key: list(getattr(removal, key)) for key in ("vms", "deleted_volumes", "kept_volumes")}
        cli.out.record({"name": app, **lists}, (), name="name")
    else:
        print_removal(cli, removal)
    return 0


def is_removal_confirmed(cli: Cli, removal: Removal, directory: Path | None, *, asks_about_volumes: bool = True) -> bool:
    """Ask if a removal deletes data, or may concern another project than that of `directory`."""
    from formation.apps.deploy.data.renaming import origin_of
    from formation.apps.planning.targets import is_from_elsewhere

    app = removal.name
    is_doubtful = bool(removal.vms or removal.deleted_volumes) and is_from_elsewhere(removal.observed, origin_of(directory))
    asks_about_volumes &= not (removal.observed.app and is_clone(removal.observed.app))
    lost = removal.describe_losses(with_volumes=asks_about_volumes or is_doubtful)
    doubts = []
    if is_doubtful:
        doubts.append(f"the app {app} was deployed from another directory or machine, and may be another project")
    doubts += [f"this would delete {', '.join(lost)} with all data"] if lost else []
    if not (text := "; ".join(doubts)):
        return True
    refusal = UsageError(f"{text}; nothing was changed", hint="confirm it with --yes" + ("" if lost else f" or -p {app}"))
    return is_confirmed(cli, f"{text[0].upper()}{text[1:]}. Continue?", refusal=refusal)


def print_removal(cli: Cli, removal: Removal) -> None:
    """Say that an app is down, and where its data stays."""
    if removal.observed.app is None and not removal.vms:
        cli.out.warn(f"there is no app named {removal.name}; formation app list shows yours")
    elif removal.observed.app and is_clone(removal.observed.app) and not removal.kept_volumes:
        cli.out.line(f"The clone {removal.name} is removed with its data.")
    else:
        paths, kept = removal.paths.keys() & removal.kept_volumes, own_volumes(removal.kept_volumes, removal.observed.origins)
        cli.out.line(f"{own_name(removal.name)} is down." + (f" Its data stays in {kept}." if kept else ""))
        if paths:
            cli.out.hint(f"Bind-mounted data always stays, as in Docker. To delete it: formation volume remove {min(paths)}")

"""`formation plan` and `formation up`: preview and deploy the app of a Compose file."""

from __future__ import annotations

import os
import shlex
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.cli.apps.applying import IgnoreBackupFailure, Timeout, Yes, apply_plan, apps_of, parse_timeout_s, print_plan
from formation.cli.apps.options import EnvFiles, Files, Profiles, ProjectDirectory, ProjectName, Strict, check, load_definition
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli

if TYPE_CHECKING:
    from formation.client.apps.proposal import AppPlan
    from formation.compose.definition import AppDefinition

Pull = Literal["missing", "always", "never"]
Services = Annotated[
    list[str] | None, typer.Argument(metavar="[SERVICE]...", help="Only these services, and those that they depend on.")
]
Build = Annotated[bool, typer.Option("--build", help="Build images even if their inputs have not changed.")]
PullFlag = Annotated[
    Pull | None, typer.Option("--pull", help="When to pull images. Default: a tag stays pinned to its first image.")
]
Recreate = Annotated[bool, typer.Option("--force-recreate", help="Restart unchanged services too, with fresh root disks.")]
NoDeps = Annotated[bool, typer.Option("--no-deps", help="Leave the dependencies of the named services as they are.")]
Prefer = Annotated[
    Literal["local", "service"] | None,
    typer.Option("--prefer", help="Whose version counts if both you and a service have changed a bind-mounted file."),
]
RemoveOrphans = Annotated[
    bool, typer.Option("--remove-orphans", help="Do not ask even if every existing service has left the file.")
]


@command(
    root,
    "plan",
    examples=(
        "formation plan                      what formation up would do here",
        "formation plan --check              only validate the file; needs no node",
        "formation plan -f prod.yaml -o json",
    ),
)
def plan_app(
    cli: Cli,
    services: Services = None,
    files: Files = None,
    name: ProjectName = "",
    profiles: Profiles = None,
    env_files: EnvFiles = None,
    project_directory: ProjectDirectory = None,
    is_check: Annotated[bool, typer.Option("--check", help="Only validate the files, without a node (exit 2).")] = False,
    strict: Strict = False,
    build: Build = False,
    pull: PullFlag = None,
    force_recreate: Recreate = False,
    no_deps: NoDeps = False,
    remove_orphans: RemoveOrphans = False,
    prefer: Prefer = None,
) -> int:
    """Show what up would change.

    Lists what would be pulled, built, created, changed and removed, with placement and total size. Changes nothing.
    """
    load = check if is_check else load_definition
    loaded = load(
        cli,
        files=files,
        name=name,
        profiles=profiles,
        env_files=env_files,
        project_directory=project_directory,
        services=services,
        strict=strict,
    )
    if isinstance(loaded, int):
        return loaded
    plan = _plan(
        cli,
        loaded,
        services,
        no_deps=no_deps,
        build=build,
        pull=pull,
        recreate=force_recreate,
        orphans=remove_orphans,
        prefer=prefer,
    )
    print_plan(cli, plan)
    plan.check()
    cli.out.hint("Apply it: formation up" if plan.has_changes else "Nothing would change.")
    return 0


@command(
    root,
    "up",
    examples=(
        "formation up                        deploy compose.yaml, or update its app",
        "formation up --build web            only web, with a new build",
        "formation up --pull always          take the newest image of each tag",
        "formation up -f prod.yaml -p shop",
    ),
    unsupported={
        "--scale": "set deploy.replicas in the file",
        "--abort-on-container-exit": "up returns once the app is healthy; follow it with formation app logs -f",
        "--exit-code-from": "up fails if a job does; to run one command, use formation run --rm",
    },
)
def deploy_app(
    cli: Cli,
    services: Services = None,
    files: Files = None,
    name: ProjectName = "",
    profiles: Profiles = None,
    env_files: EnvFiles = None,
    project_directory: ProjectDirectory = None,
    strict: Strict = False,
    build: Build = False,
    pull: PullFlag = None,
    force_recreate: Recreate = False,
    no_deps: NoDeps = False,
    remove_orphans: RemoveOrphans = False,
    prefer: Prefer = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")] = False,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="No effect: up returns once the app is healthy.")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="No effect: up always waits.")] = False,
    ignore_backup_failure: IgnoreBackupFailure = False,
    yes: Yes = False,
    timeout: Timeout = None,
) -> int:
    """Deploy an app from a Compose file.

    Shows the plan, applies it, and prints the app's URLs. An update that does not become healthy is reverted. Run it again to
    resume after an interruption, or to repair the app.
    """
    timeout_s = parse_timeout_s(timeout)
    app = load_definition(
        cli,
        files=files,
        name=name,
        profiles=profiles,
        env_files=env_files,
        project_directory=project_directory,
        services=services,
        strict=strict,
    )
    plan = _plan(
        cli,
        app,
        services,
        no_deps=no_deps,
        build=build,
        pull=pull,
        recreate=force_recreate,
        orphans=remove_orphans,
        prefer=prefer,
    )
    if not dry_run:
        paths = {"-f": files, "--env-file": env_files, "--project-directory": [project_directory] if project_directory else []}
        flags = {"--no-deps": no_deps, "--remove-orphans": remove_orphans, "--force-recreate": force_recreate, "--build": build}
        words = [
            "formation",
            "up",
            "-p",
            app.name,
            *(["--pull", pull] if pull else []),
            *(["--prefer", prefer] if prefer else []),
        ]
        words += [word for flag, given in paths.items() for path in given or () for word in (flag, os.path.relpath(path))]
        words += [*(f"--profile={each}" for each in profiles or ()), *(flag for flag, is_set in flags.items() if is_set)]
        plan = replace(plan, command=shlex.join([*words, *(services or ())]).encode(errors="replace").decode())
        return apply_plan(cli, plan, yes=yes, ignore_backup_failure=ignore_backup_failure, timeout_s=timeout_s)
    print_plan(cli, plan)
    plan.check()
    return 0


def _plan(
    cli: Cli,
    app: AppDefinition,
    services: list[str] | None,
    *,
    no_deps: bool,
    build: bool,
    pull: Pull | None,
    recreate: bool,
    orphans: bool,
    prefer: Literal["local", "service"] | None,
) -> AppPlan:
    if no_deps and services:
        app = app.without([service.name for service in app.services if service.name not in services])
    return apps_of(cli).plan(
        app, build=build, pull=pull, force_recreate=recreate and (services or True), remove_orphans=orphans, prefer=prefer
    )
